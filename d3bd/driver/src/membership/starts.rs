//! Exchanges start IDs with the other members to detect disk rollback. A replica votes only after enough members have
//! persisted its start ID. See [`d3b_paxos::starts`] for the protocol.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DiskId, ReplicaId, Slot, mutant};
use d3b_paxos::formation::Hello;
use d3b_paxos::starts::{OwnStarts, StartCheck, StartId, StartMessage, Starts, is_known};
use d3b_paxos::types::{Configuration, Epoch, Ticks};
use d3b_paxos::{CoreSettings, Input, Replica, Storage, StorageError};

use crate::message::PeerMessage;
use crate::{DurabilityProof, Effect, Local, Stage};

/// This process's start ID, and the members that have recorded it.
#[derive(Debug, Default)]
struct CurrentStart {
    /// The latest start ID of this process. Until `is_checked`, that of the history on its disk.
    id: StartId,
    /// Whether a quorum has responded to that history without objection, so that this process has added a start.
    is_checked: bool,
    /// Whether that history was empty. The disk has then never voted, unless a member knows of a start.
    is_first: bool,
    /// When the ID was generated, or the process started.
    began: Ticks,
    /// The members that have persisted any start ID from this process. Until `is_checked`, those that have responded.
    recorded_by: BTreeSet<ReplicaId>,
    /// The members that have persisted the latest start ID and have stayed connected since. The announcement is resent
    /// to all others.
    latest_recorded_by: BTreeSet<ReplicaId>,
    /// Unreachable members.
    unreachable: BTreeSet<ReplicaId>,
    /// Whether this replica may vote.
    votes: bool,
    /// Whether voting has been enabled at any time since the process started.
    has_voted: bool,
}

/// The start IDs of this replica and its peers, and the state of the exchange.
#[derive(Debug, Default)]
pub(crate) struct StartState {
    /// All known start IDs, including those still being persisted.
    known: Starts,
    /// The start IDs that are durable.
    durable: Starts,
    /// `None` until the consensus core is running.
    current: Option<CurrentStart>,
    /// A configuration newer than the adopted one. Its members must record the start ID.
    newer: Option<Configuration>,
    /// Members to acknowledge once their start IDs are durable.
    pending_acks: BTreeMap<ReplicaId, StartId>,
}

impl StartState {
    pub(crate) fn new(starts: Starts) -> StartState {
        StartState { durable: starts.clone(), known: starts, ..StartState::default() }
    }

    /// Returns the reason that this replica may never vote again, if another member has detected a disk rollback.
    pub(crate) fn outdated(&self) -> Option<&String> {
        self.known.outdated.as_ref()
    }

    /// Returns whether this replica is still waiting for enough members to record its start ID.
    pub(crate) fn is_waiting(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !current.votes)
    }

    /// Returns whether this process may still turn out to run on a stale disk without having harmed the current one.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !current.is_checked)
    }

    /// Records a configuration that is newer than the adopted one.
    pub(crate) fn learn(&mut self, configuration: &Configuration) {
        if self.newer.as_ref().is_none_or(|known| known.epoch < configuration.epoch) {
            self.newer = Some(configuration.clone());
        }
    }

    /// Returns the configuration whose members must record the start ID. `own` is the adopted configuration.
    fn target_configuration<'a>(&'a self, own: &'a Configuration) -> &'a Configuration {
        self.newer.as_ref().filter(|newer| newer.epoch > own.epoch).unwrap_or(own)
    }

    /// Handles a lost or refused connection. The start ID is announced to the peer again later, because this whole
    /// machine may have been restored to an earlier state without the process noticing.
    pub(crate) fn lose(&mut self, peer: ReplicaId) {
        if let Some(current) = &mut self.current {
            current.latest_recorded_by.remove(&peer);
            current.unreachable.insert(peer);
        }
    }

    /// Records that a peer is reachable again.
    pub(crate) fn meet(&mut self, peer: ReplicaId) {
        if let Some(current) = &mut self.current {
            current.unreachable.remove(&peer);
        }
    }
}

/// Exchanges start IDs with the other members.
pub(crate) struct StartExchange<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) starts: &'a mut StartState,
}

impl<S: Storage + Clone, D: DurabilityProof> StartExchange<'_, S, D> {
    pub(crate) fn handle_start_message(
        &mut self,
        from: ReplicaId,
        message: StartMessage,
        checksum: u64,
    ) -> Result<(), StorageError> {
        if PeerMessage::checksum_of(&message) != checksum {
            return Ok(());
        }
        match message {
            StartMessage::Started { disk, starts, epoch } => {
                self.exchange_configuration(from, epoch);
                self.handle_started(from, disk, &starts);
            }
            StartMessage::Recorded { disk, start, held } => self.handle_start_recorded(from, disk, start, held)?,
            StartMessage::RolledBack { start } => self.handle_rollback_report(from, start)?,
        }
        Ok(())
    }

    // The local start ID.

    /// Announces the disk's history, and disables voting until enough members have checked it and recorded a new start.
    pub(crate) fn begin_start(&mut self) -> Result<(), StorageError> {
        let id = self.starts.known.own.id(self.local.start.settings.disk);
        let is_first = self.starts.known.own.last().is_none();
        self.starts.current =
            Some(CurrentStart { id, is_first, began: self.local.now.ticks, ..CurrentStart::default() });
        if mutant!(StartAddedUnchecked) {
            self.add_start();
        }
        self.announce_start();
        self.local.step(Input::Vote(false))
    }

    /// Renews the start ID once it has expired. Members that recorded an earlier ID from this process still count, so
    /// voting is not interrupted.
    pub(crate) fn renew_start(&mut self) {
        let now = self.local.now.ticks.0;
        let lifetime = self.local.start.start_lifetime.0;
        let is_old = |current: &CurrentStart| current.votes && now >= current.began.0 + lifetime;
        if self.starts.current.as_ref().is_some_and(is_old) {
            self.add_start();
        }
    }

    /// Generates a new start ID and persists it.
    fn add_start(&mut self) {
        let Some(current) = &mut self.starts.current else { return };
        let mut seed = self.local.start.settings.seed ^ self.local.now.ticks.0;
        current.id = StartId(d3b::splitmix64(&mut seed));
        current.began = self.local.now.ticks;
        current.latest_recorded_by.clear();
        if !std::mem::replace(&mut current.is_checked, true) {
            current.recorded_by.clear();
        }
        self.starts.known.own.begin(current.id);
        self.local.effects.push(Effect::PersistStarts(Box::new(self.starts.known.clone())));
    }

    /// Handles persisted start IDs: acknowledges the waiting members, and announces the local ID.
    pub(crate) fn handle_starts_persisted(&mut self, starts: Starts) -> Result<(), StorageError> {
        self.starts.durable = starts;
        for (to, id) in std::mem::take(&mut self.starts.pending_acks) {
            self.acknowledge_start(to, id);
        }
        self.announce_start();
        self.review_start()
    }

    /// Announces the start ID, once it is durable, to every member that may not have it.
    pub(crate) fn announce_start(&mut self) {
        let Some(current) = &self.starts.current else { return };
        let own = &self.starts.durable.own;
        // A sole voter needs no response to add a start, but it may still be a copy.
        if own.id(self.local.start.settings.disk) != current.id
            || current.is_checked && self.local.may_be_copy() && !mutant!(StartAddedUnchecked)
        {
            return;
        }
        let Some(core) = self.local.stage.core() else { return };
        let configuration = self.starts.target_configuration(core.configuration());
        let disk = self.local.start.settings.disk;
        let epoch = configuration.epoch;
        let message = PeerMessage::start(StartMessage::Started { disk, starts: own.clone(), epoch });
        let me = self.local.start.settings.id;
        for to in configuration.members.keys().filter(|id| **id != me && !current.latest_recorded_by.contains(id)) {
            self.local.effects.push(Effect::Send { to: *to, message: message.clone() });
        }
    }

    /// Adds this process's start once a quorum has checked the disk's history, and enables or disables voting, depending on
    /// whether a quorum has recorded that start.
    ///
    /// The check waits briefly for all reachable members, since only one of them may be able to detect a rollback. A sole voter
    /// also waits, for members that it does not know: its disk may be a copy from before they joined, or may replace a lost one.
    ///
    /// Neither is done while a member reaches another process at this replica's address.
    pub(crate) fn review_start(&mut self) -> Result<(), StorageError> {
        let me = self.local.me();
        let now = self.local.now.ticks;
        let Some(core) = self.local.core() else { return Ok(()) };
        let configuration = self.starts.target_configuration(core.configuration()).clone();
        let Some(current) = &mut self.starts.current else { return Ok(()) };
        let missing =
            |id: ReplicaId| id != me && !current.recorded_by.contains(&id) && !current.unreachable.contains(&id);
        let is_alone = configuration.voters().eq([me]);
        let CoreSettings { election_timeout_min, election_timeout_max, .. } = &self.local.start.settings;
        let timeout = if is_alone { election_timeout_max } else { election_timeout_min };
        let before_timeout = now.0 < current.began.0 + timeout.0;
        let is_accepted = is_known(&configuration, me, &current.recorded_by) && !self.local.links.has_duplicate();
        if !current.is_checked {
            let must_wait = before_timeout && (is_alone || configuration.without_readers().any(missing));
            if is_accepted && !must_wait {
                self.add_start();
            }
            return Ok(());
        }
        let votes = is_accepted && (current.has_voted || self.starts.durable.own.last() == Some(current.id));
        if votes == current.votes {
            return Ok(());
        }
        current.votes = votes;
        current.has_voted = true;
        self.local.step(Input::Vote(votes))
    }

    /// Handles a member's acknowledgement of the start ID. `held` is the last slot that the member knows this replica
    /// to have stored.
    fn handle_start_recorded(
        &mut self,
        from: ReplicaId,
        disk: DiskId,
        start: StartId,
        held: Slot,
    ) -> Result<(), StorageError> {
        let Some(core) = self.local.core() else { return Ok(()) };
        let is_member = self.starts.target_configuration(core.configuration()).has_member(from, disk);
        // Entries that have arrived since would hide what the disk has lost.
        let last = if self.starts.is_unchecked() { self.local.start.last } else { core.last() };
        let is_new_ack = |current: &&mut CurrentStart| {
            is_member && current.id == start && !current.latest_recorded_by.contains(&from)
        };
        let Some(current) = self.starts.current.as_mut().filter(is_new_ack) else { return Ok(()) };
        if held > last && (current.has_voted || !current.is_first) {
            let what = format!("its log ends at slot {last}, but replica {from} reports that it once held slot {held}");
            return self.evict_stale_disk(&what);
        }
        current.recorded_by.insert(from);
        current.latest_recorded_by.insert(from);
        self.review_start()
    }

    /// Handles a member's report that the local history is missing a start ID that it has recorded.
    fn handle_rollback_report(&mut self, from: ReplicaId, start: StartId) -> Result<(), StorageError> {
        let Some(core) = self.local.core() else { return Ok(()) };
        let is_member = self.starts.target_configuration(core.configuration()).members.contains_key(&from);
        if is_member && self.starts.current.as_ref().is_some_and(|current| current.id == start) {
            return self.evict_stale_disk(&format!("replica {from} has recorded a later start of this replica"));
        }
        Ok(())
    }

    /// Permanently evicts this replica because its disk was rolled back, losing promises and accepted entries.
    fn evict_stale_disk(&mut self, what: &str) -> Result<(), StorageError> {
        if mutant!(OldDiskVotes) {
            return self.local.step(Input::Vote(true));
        }
        let reason = format!(
            "the disk of replica {} was rolled back: {what}; this copy must never vote again; put the newest data \
             directory back, or run d3bd rejoin (see d3b-recovery(7))",
            self.local.me()
        );
        self.starts.known.outdated = Some(reason.clone());
        self.local.effects.push(Effect::PersistStarts(Box::new(self.starts.known.clone())));
        self.local.leave(reason);
        Ok(())
    }

    // Peer start IDs.

    /// Passes the newer configuration between this replica and a peer that is at epoch `known`.
    fn exchange_configuration(&mut self, peer: ReplicaId, known: Epoch) {
        let Some(own) = self.local.core().map(|core| core.configuration().epoch) else { return };
        if own > known {
            // The members that the peer is contacting may be gone.
            self.local.send_configuration(peer);
        } else if own < known && self.local.leader().is_none() {
            // It cannot arrive through the log, and its members may be waiting for this replica to record their start IDs.
            let hello = Hello { disk: self.local.start.settings.disk, formed: None };
            self.local.send(peer, PeerMessage::Formation(hello));
        }
    }

    /// Handles another replica's start announcement: records and acknowledges it, or reports a disk rollback.
    fn handle_started(&mut self, from: ReplicaId, disk: DiskId, starts: &OwnStarts) {
        let configuration = match &self.local.stage {
            Stage::Active(active) if active.removed.is_none() => Some(active.core.configuration()),
            Stage::Quarantined(quarantine) => Some(&quarantine.configuration),
            Stage::Forming(_) | Stage::Adopting => None,
            Stage::Active(_) | Stage::Evicted(_) => return,
        };
        let is_member = match configuration {
            Some(configuration) => configuration.has_member(from, disk),
            None => self.local.start.replicas.contains_key(&from),
        };
        if !is_member {
            return;
        }
        let id = starts.id(disk);
        match self.starts.known.hear(from, disk, starts) {
            StartCheck::Known => self.acknowledge_start(from, id),
            StartCheck::New => {
                if let Some(configuration) = configuration {
                    self.starts.known.keep(configuration);
                }
                self.starts.pending_acks.insert(from, id);
                self.local.effects.push(Effect::PersistStarts(Box::new(self.starts.known.clone())));
            }
            StartCheck::RolledBack => {
                tracing::warn!(peer = %from, start = id.0, recurring = true, "a peer's disk was rolled back: its last recorded start is missing from its history");
                self.local.send(from, PeerMessage::start(StartMessage::RolledBack { start: id }));
            }
            StartCheck::Invalid => {}
        }
    }

    /// Acknowledges a start ID, along with the last slot that its replica is known to have stored. The acknowledgement
    /// is deferred until the ID is durable.
    fn acknowledge_start(&mut self, to: ReplicaId, start: StartId) {
        if self.starts.durable.noted(to) != Some(start) {
            self.starts.pending_acks.insert(to, start);
            return;
        }
        let acknowledged = self.local.core().and_then(|replica| replica.status().peers.get(&to).map(|peer| peer.upto));
        // Use the highest slot ever reported, since the latest gossip may already come from a rolled-back disk.
        let applied = self.local.peers.held(to);
        let last = self.local.core().map_or(Slot::ZERO, Replica::last);
        // Ignore slots beyond the local log, which this replica cannot confirm.
        let held = acknowledged.max(applied).unwrap_or(Slot::ZERO).min(last);
        let message = StartMessage::Recorded { disk: self.local.start.settings.disk, start, held };
        self.local.send(to, PeerMessage::start(message));
    }
}

#[cfg(test)]
mod tests {
    use d3b_paxos::message::{Envelope, Message};
    use d3b_paxos::types::{Ballot, LogTime};

    use super::*;
    use crate::health::quarantine::tests::{DISK, Empty, Written, now, start};
    use crate::{DialFailure, Driver, Event, Phase, Repair, Start};

    type Tested = Driver<Empty, Written>;

    /// Returns the driver for replica 1 with the given stored start IDs.
    fn driver(voters: u32, starts: Starts) -> Tested {
        Driver::new(Start { starts, ..start(voters, Repair::default()) }, Empty, now(0)).unwrap()
    }

    /// Completes all writes until the driver is idle. Returns the messages that it sent.
    fn write_starts(driver: &mut Tested, at: u64) -> Vec<(ReplicaId, PeerMessage)> {
        let mut sent = Vec::new();
        loop {
            let effects = driver.decide(now(at)).unwrap();
            if effects.is_empty() {
                return sent;
            }
            for effect in effects {
                match effect {
                    Effect::PersistStarts(starts) => driver.handle(now(at), Event::StartsPersisted(starts)).unwrap(),
                    Effect::Persist(_) => driver.handle(now(at), Event::Durable(Written)).unwrap(),
                    Effect::Send { to, message } => sent.push((to, message)),
                    Effect::SendDependent { messages, .. } => sent.extend(messages),
                    _ => {}
                }
            }
        }
    }

    fn announced_id(sent: &[(ReplicaId, PeerMessage)]) -> StartId {
        let starts = sent.iter().rev().find_map(|(_, message)| match message {
            PeerMessage::Start { message: StartMessage::Started { starts, disk, .. }, .. } => Some(starts.id(*disk)),
            _ => None,
        });
        starts.expect("a start ID was announced")
    }

    fn receive(driver: &mut Tested, at: u64, from: u32, message: PeerMessage) -> Vec<(ReplicaId, PeerMessage)> {
        driver.handle(now(at), Event::Peer { from: ReplicaId(from), message }).unwrap();
        write_starts(driver, at)
    }

    fn noted(by: u8, start: StartId, held: u64) -> PeerMessage {
        PeerMessage::start(StartMessage::Recorded { disk: DiskId([by; 16]), start, held: Slot(held) })
    }

    /// Returns a heartbeat from the leader, replica 2.
    fn heartbeat(driver: &Tested, round: u64) -> PeerMessage {
        let configuration = driver.local.core().unwrap().configuration();
        let ballot = Ballot { round: 1, replica: ReplicaId(2) };
        let message = Message::Accept {
            ballot,
            start: Slot(1),
            entries: Vec::new(),
            commit: Slot(0),
            round,
            time: LogTime::default(),
        };
        let cluster = configuration.cluster;
        let epoch = configuration.epoch;
        PeerMessage::Paxos(Envelope { cluster, epoch, from: ReplicaId(2), to: ReplicaId(1), message })
    }

    fn acknowledges(sent: &[(ReplicaId, PeerMessage)]) -> bool {
        let is_vote = |message: &PeerMessage| match message {
            PeerMessage::Paxos(envelope) => matches!(envelope.message, Message::Accepted { .. }),
            _ => false,
        };
        sent.iter().any(|(_, message)| is_vote(message))
    }

    fn has_added_start(driver: &Tested) -> bool {
        driver.starts.known.own.last().is_some()
    }

    #[test]
    fn does_not_vote_until_history_is_checked_and_start_is_recorded() {
        let mut driver = driver(3, Starts::default());
        let found = announced_id(&write_starts(&mut driver, 0));
        let beat = heartbeat(&driver, 1);
        assert!(!acknowledges(&receive(&mut driver, 1, 2, beat)));
        receive(&mut driver, 2, 2, noted(2, found, 0));
        assert!(!has_added_start(&driver), "replica 3 appears to be reachable");
        receive(&mut driver, 3, 3, noted(9, found, 0));
        assert!(!has_added_start(&driver), "the disk ID does not match");
        let sent = receive(&mut driver, 4, 3, noted(3, found, 0));
        assert!(has_added_start(&driver) && !acknowledges(&sent));
        assert!(!acknowledges(&receive(&mut driver, 5, 2, noted(2, found, 0))), "that is not the new start");
        let recorded = noted(2, announced_id(&sent), 0);
        assert!(acknowledges(&receive(&mut driver, 6, 2, recorded)), "the deferred acknowledgement is sent");
    }

    #[test]
    fn does_not_wait_for_unreachable_member() {
        let check = |is_refused: bool, at: u64| {
            let mut driver = driver(3, Starts::default());
            let found = announced_id(&write_starts(&mut driver, 0));
            if is_refused {
                driver.handle(now(1), Event::ConnectionReset(ReplicaId(3))).unwrap();
            }
            receive(&mut driver, 2, 2, noted(2, found, 0));
            write_starts(&mut driver, at);
            has_added_start(&driver)
        };
        assert!(check(true, 2));
        assert!(!check(false, 299));
        assert!(check(false, 300));
    }

    #[test]
    fn sole_voter_waits_for_unknown_members() {
        let votes = |at: u64| {
            let mut driver = driver(1, Starts::default());
            write_starts(&mut driver, 0);
            write_starts(&mut driver, at);
            !driver.starts.is_waiting()
        };
        assert!(!votes(599));
        assert!(votes(600));
    }

    #[test]
    fn does_not_vote_next_to_another_process_with_its_id() {
        let mut driver = driver(3, Starts::default());
        let dial = |driver: &mut Tested, at, is_duplicate: bool| {
            let failure = is_duplicate.then(|| DialFailure { reason: "refused".to_owned(), is_duplicate });
            driver.handle(now(at), Event::Dialed { peer: ReplicaId(3), address: String::new(), failure }).unwrap();
            write_starts(driver, at)
        };
        let found = announced_id(&dial(&mut driver, 0, true));
        receive(&mut driver, 1, 2, noted(2, found, 0));
        write_starts(&mut driver, 5_000);
        assert!(!has_added_start(&driver));
        let start = announced_id(&dial(&mut driver, 5_001, false));
        receive(&mut driver, 5_002, 2, noted(2, start, 0));
        assert!(!driver.starts.is_waiting());
        dial(&mut driver, 5_003, true);
        assert!(driver.starts.is_waiting());
    }

    #[test]
    fn rolled_back_disk_stays_evicted_after_restart() {
        let check = |response: fn(StartId) -> PeerMessage| {
            let mut starts = Starts::default();
            starts.own.begin(StartId(7));
            let mut tested = driver(3, starts.clone());
            let start = announced_id(&write_starts(&mut tested, 0));
            tested.handle(now(1), Event::Peer { from: ReplicaId(3), message: response(start) }).unwrap();
            assert!(matches!(tested.status().phase, Phase::Evicted { .. }));
            assert_eq!(tested.starts.known.own, starts.own, "the newer disk is still valid");
            let written = std::mem::take(&mut tested.local.effects).into_iter().find_map(|effect| match effect {
                Effect::PersistStarts(starts) => Some(*starts),
                _ => None,
            });
            let mut again = driver(3, written.expect("the eviction is persisted"));
            assert!(matches!(again.status().phase, Phase::Evicted { .. }));
            assert!(write_starts(&mut again, 0).is_empty());
        };
        check(|start| PeerMessage::start(StartMessage::RolledBack { start }));
        check(|start| noted(3, start, 1));
    }

    #[test]
    fn confirms_offered_files_only_on_a_checked_disk() {
        let confirms = |driver: &mut Tested| {
            let reference = d3b::BlobReference { digest: d3b::Digest::of(b"cat"), size: 3 };
            receive(driver, 2, 2, PeerMessage::BlobOffer(reference));
            driver.handle(now(2), Event::BlobFetched { from: ReplicaId(2), reference, result: Ok(()) }).unwrap();
            write_starts(driver, 2).iter().any(|(_, message)| matches!(message, PeerMessage::BlobHeld { .. }))
        };
        let mut current = driver(3, Starts::default());
        let found = announced_id(&write_starts(&mut current, 0));
        assert!(!confirms(&mut current));
        receive(&mut current, 2, 2, noted(2, found, 0));
        let start = announced_id(&receive(&mut current, 2, 3, noted(3, found, 0)));
        assert!(confirms(&mut current));
        receive(&mut current, 2, 3, PeerMessage::start(StartMessage::RolledBack { start }));
        assert!(!confirms(&mut current));
    }

    #[test]
    fn counts_confirmations_of_a_file_only_on_a_checked_disk() {
        let blob = d3b::BlobReference { digest: d3b::Digest::of(b"cat"), size: 3 };
        let mut driver = driver(3, Starts::default());
        let found = announced_id(&write_starts(&mut driver, 0));
        let upload = crate::WriteRequest {
            ticket: d3b::Ticket(1),
            command: bytes::Bytes::new(),
            need: crate::Need::Little,
            blob: Some(blob),
            busy_until: None,
            deadline: Ticks(9_000),
            extension: Ticks(0),
        };
        driver.handle(now(1), Event::Write(upload)).unwrap();
        let completes = |driver: &mut Tested| {
            let message = PeerMessage::BlobHeld { digest: blob.digest };
            driver.handle(now(2), Event::Peer { from: ReplicaId(2), message }).unwrap();
            driver.local.effects.iter().any(|effect| matches!(effect, Effect::WriteDone { result: Ok(_), .. }))
        };
        assert!(!completes(&mut driver));
        receive(&mut driver, 2, 2, noted(2, found, 0));
        receive(&mut driver, 2, 3, noted(3, found, 0));
        assert!(completes(&mut driver));
    }

    #[test]
    fn reports_rollback_to_peer() {
        let mut driver = driver(3, Starts::default());
        let announce = |driver: &mut Tested, ids: &[u64]| {
            let mut starts = OwnStarts::default();
            ids.iter().for_each(|id| starts.begin(StartId(*id)));
            let sent = receive(
                driver,
                1,
                2,
                PeerMessage::start(StartMessage::Started { disk: DiskId([2; 16]), starts, epoch: Epoch(0) }),
            );
            sent.into_iter().map(|(_, message)| message).collect::<Vec<_>>()
        };
        let noted =
            |start| PeerMessage::start(StartMessage::Recorded { disk: DISK, start: StartId(start), held: Slot(0) });
        assert!(announce(&mut driver, &[5, 6]).contains(&noted(6)));
        assert!(announce(&mut driver, &[5, 6]).contains(&noted(6)), "the first response may be lost");
        assert!(
            announce(&mut driver, &[5, 7])
                .contains(&PeerMessage::start(StartMessage::RolledBack { start: StartId(7) }))
        );
    }

    /// The member may be waiting for former voters to record its start.
    #[test]
    fn leader_sends_configuration_to_member_that_acknowledges_nothing() {
        let mut start = start(1, Repair::default());
        let id = ReplicaId(2);
        let add = d3b_paxos::types::Change::Add { id, disk: DiskId([2; 16]), peer: String::new(), replaces: None };
        start.configuration = start.configuration.map(|alone| alone.changed(&add, Slot::ZERO).unwrap());
        let mut driver: Tested = Driver::new(start, Empty, now(0)).unwrap();
        let about = PeerMessage::About(driver.local.about());
        receive(&mut driver, 600, 2, about.clone());
        assert_eq!(driver.status().phase, Phase::Leader);
        let sent = receive(&mut driver, 2_000, 2, about);
        assert!(
            sent.iter().any(|(_, message)| matches!(message, PeerMessage::Formation(Hello { formed: Some(_), .. })))
        );
    }

    #[test]
    fn keeps_voting_while_renewing_start_id() {
        let mut driver = driver(1, Starts::default());
        write_starts(&mut driver, 600);
        assert_eq!(driver.status().phase, Phase::Leader);
        let first = driver.starts.durable.own.last();
        driver.local.now = now(20_000);
        driver.tick().unwrap();
        assert_eq!(driver.status().phase, Phase::Leader);
        write_starts(&mut driver, 20_000);
        assert_ne!(driver.starts.durable.own.last(), first);
    }
}
