//! Tells the start of this process to the other members, and notes theirs. A replica votes only when enough members
//! have written its start down. They tell it if its disk is an old copy ([`d3b_paxos::starts`] says why that matters).

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DiskId, ReplicaId, Slot, mutant};
use d3b_paxos::formation::Hello;
use d3b_paxos::starts::{Heard, OwnStarts, StartId, StartMessage, Starts, is_known};
use d3b_paxos::types::{Configuration, Epoch, Ticks};
use d3b_paxos::{CoreSettings, Input, Replica, Storage, StorageError};

use crate::message::PeerMessage;
use crate::{DurabilityProof, Effect, Local, Stage};

/// The start of this process, and the members that know of it.
#[derive(Debug)]
struct CurrentStart {
    /// The newest start of this process.
    id: StartId,
    /// When the process took it.
    began: Ticks,
    /// The members that have any start of this process on disk.
    noted_by: BTreeSet<ReplicaId>,
    /// The members that have the newest start on disk, and whose connection has not broken since. The others are told
    /// again.
    newest_noted_by: BTreeSet<ReplicaId>,
    /// Members that cannot be reached.
    gone: BTreeSet<ReplicaId>,
    /// Whether this replica may vote.
    votes: bool,
    /// Whether this replica could ever vote since the process began.
    has_voted: bool,
}

/// The starts of this replica and of others, and the state of telling them.
#[derive(Debug, Default)]
pub(crate) struct StartBook {
    /// The known starts, including those that are still being written to disk.
    known: Starts,
    /// The starts that are on disk.
    durable: Starts,
    /// The start of this process; `None` until the consensus core runs.
    current: Option<CurrentStart>,
    /// A configuration that is newer than the one of the log. Its members must know of the start.
    newer: Option<Configuration>,
    /// Members to answer once these starts of theirs are on this disk.
    asked: BTreeMap<ReplicaId, StartId>,
    /// The starts of old copies of disks that were reported to the operator.
    reported: BTreeMap<ReplicaId, StartId>,
}

impl StartBook {
    pub(crate) fn new(starts: Starts) -> StartBook {
        StartBook { durable: starts.clone(), known: starts, ..StartBook::default() }
    }

    /// Why this disk never votes again, if another member has recognised it as an old copy.
    pub(crate) fn outdated(&self) -> Option<&String> {
        self.known.outdated.as_ref()
    }

    /// Whether this replica still waits until enough members know of its start.
    pub(crate) fn is_waiting(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !current.votes)
    }

    /// Notes a configuration that is newer than the one of the log.
    pub(crate) fn learn(&mut self, configuration: &Configuration) {
        if self.newer.as_ref().is_none_or(|known| known.epoch < configuration.epoch) {
            self.newer = Some(configuration.clone());
        }
    }

    /// The configuration whose members must know of the start. `own` is the one of the log.
    fn asked_of<'a>(&'a self, own: &'a Configuration) -> &'a Configuration {
        self.newer.as_ref().filter(|newer| newer.epoch > own.epoch).unwrap_or(own)
    }

    /// Notes that a connection broke or was refused. The peer is told of the start again later: this whole machine may
    /// have been set back to an earlier state meanwhile, and the process would not notice.
    pub(crate) fn lose(&mut self, peer: ReplicaId) {
        if let Some(current) = &mut self.current {
            current.newest_noted_by.remove(&peer);
            current.gone.insert(peer);
        }
    }

    /// Notes that a message of a peer has come.
    pub(crate) fn meet(&mut self, peer: ReplicaId) {
        if let Some(current) = &mut self.current {
            current.gone.remove(&peer);
        }
    }
}

/// Exchanges starts with the other members.
pub(crate) struct StartExchange<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) starts: &'a mut StartBook,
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
                self.tell_newer(from, epoch);
                self.ask_for_newer(from, epoch);
                self.handle_started(from, disk, &starts);
            }
            StartMessage::Noted { disk, start, held } => self.handle_start_noted(from, disk, start, held)?,
            StartMessage::Forgotten { start } => self.handle_start_forgotten(from, start)?,
        }
        Ok(())
    }

    // The start of this replica.

    /// Takes the first start of this process. The core sends nothing that counts as a vote until enough members know of
    /// it.
    pub(crate) fn begin_start(&mut self) -> Result<(), StorageError> {
        let id = self.take_start();
        self.starts.current = Some(CurrentStart {
            id,
            began: self.local.now.ticks,
            noted_by: BTreeSet::new(),
            newest_noted_by: BTreeSet::new(),
            gone: BTreeSet::new(),
            votes: false,
            has_voted: false,
        });
        self.local.step(Input::Vote(false))
    }

    /// Takes another start when the last one is old. Members that know an earlier start of this process still count, so
    /// the replica goes on voting.
    pub(crate) fn renew_start(&mut self) {
        let now = self.local.now.ticks.0;
        let lifetime = self.local.start.start_lifetime.0;
        let is_old = |current: &CurrentStart| current.votes && now >= current.began.0 + lifetime;
        if !self.starts.current.as_ref().is_some_and(is_old) {
            return;
        }
        let id = self.take_start();
        if let Some(current) = &mut self.starts.current {
            current.id = id;
            current.began = self.local.now.ticks;
            current.newest_noted_by.clear();
        }
    }

    /// Takes a new start and has it written to disk.
    fn take_start(&mut self) -> StartId {
        let mut seed = self.local.start.settings.seed ^ self.local.now.ticks.0;
        let id = StartId(d3b::splitmix64(&mut seed));
        self.starts.known.own.begin(id);
        self.local.effects.push(Effect::PersistStarts(Box::new(self.starts.known.clone())));
        id
    }

    /// The known starts are on disk: answers the members that wait for that, and tells them the own start.
    pub(crate) fn handle_starts_persisted(&mut self, starts: Starts) -> Result<(), StorageError> {
        self.starts.durable = starts;
        for (to, id) in std::mem::take(&mut self.starts.asked) {
            self.answer_start(to, id);
        }
        self.tell_start();
        self.review_start()
    }

    /// Tells the start to every member that may not know it, once it is on this disk.
    pub(crate) fn tell_start(&mut self) {
        let Some(current) = &self.starts.current else { return };
        let own = &self.starts.durable.own;
        if own.last() != Some(current.id) {
            return;
        }
        let Some(core) = self.local.stage.core() else { return };
        let configuration = self.starts.asked_of(core.configuration());
        let disk = self.local.start.settings.disk;
        let epoch = configuration.epoch;
        let message = PeerMessage::start(StartMessage::Started { disk, starts: own.clone(), epoch });
        let me = self.local.start.settings.id;
        for to in configuration.members.keys().filter(|id| **id != me && !current.newest_noted_by.contains(id)) {
            self.local.effects.push(Effect::Send { to: *to, message: message.clone() });
        }
    }

    /// Lets this replica vote if enough members know of its start, else keeps it from voting. The first time, it waits
    /// a short while for all members that can be reached: perhaps only one of them knows that this disk is an old copy.
    /// The only voter waits as well: its disk may be a copy from before the others joined, and then their leader tells
    /// it of them. A cluster that was founded by this process has no such copies.
    pub(crate) fn review_start(&mut self) -> Result<(), StorageError> {
        let me = self.local.me();
        let now = self.local.now.ticks;
        let Some(core) = self.local.core() else { return Ok(()) };
        let configuration = self.starts.asked_of(core.configuration()).clone();
        let Some(current) = &mut self.starts.current else { return Ok(()) };
        let missing = |id: ReplicaId| id != me && !current.noted_by.contains(&id) && !current.gone.contains(&id);
        let is_alone = self.local.start.last > Slot::ZERO && configuration.voters().eq([me]);
        let CoreSettings { election_timeout_min, election_timeout_max, .. } = &self.local.start.settings;
        let patience = if is_alone { election_timeout_max } else { election_timeout_min };
        let patient = now.0 < current.began.0 + patience.0;
        let waits = !current.has_voted && patient && (is_alone || configuration.without_readers().any(missing));
        let is_written = current.has_voted || self.starts.durable.own.last() == Some(current.id);
        let votes = is_written && is_known(&configuration, me, &current.noted_by) && !waits;
        if votes == current.votes {
            return Ok(());
        }
        current.votes = votes;
        current.has_voted = true;
        self.local.step(Input::Vote(votes))
    }

    /// A member has written this replica's start to disk. It also tells up to which slot this replica has held the log,
    /// as far as the member knows.
    fn handle_start_noted(
        &mut self,
        from: ReplicaId,
        disk: DiskId,
        start: StartId,
        held: Slot,
    ) -> Result<(), StorageError> {
        let Some(core) = self.local.core() else { return Ok(()) };
        let configuration = self.starts.asked_of(core.configuration());
        let is_member = configuration.members.get(&from).is_some_and(|member| member.disk == disk);
        let last = core.last();
        let counts =
            |current: &&mut CurrentStart| is_member && current.id == start && !current.newest_noted_by.contains(&from);
        let Some(current) = self.starts.current.as_mut().filter(counts) else { return Ok(()) };
        if held > last {
            let what = format!("its log ends at slot {last}, and replica {from} knows that it held slot {held}");
            return self.outdate(&what);
        }
        current.noted_by.insert(from);
        current.newest_noted_by.insert(from);
        self.review_start()
    }

    /// A member remembers a start of this replica that this disk does not remember.
    fn handle_start_forgotten(&mut self, from: ReplicaId, start: StartId) -> Result<(), StorageError> {
        let is_member =
            self.local.core().is_some_and(|it| self.starts.asked_of(it.configuration()).members.contains_key(&from));
        if is_member && self.starts.current.as_ref().is_some_and(|current| current.id == start) {
            return self.outdate(&format!("replica {from} remembers a later start of this replica"));
        }
        Ok(())
    }

    /// This disk is an old copy: it has forgotten what the replica has promised and accepted since. The replica leaves
    /// for good.
    fn outdate(&mut self, what: &str) -> Result<(), StorageError> {
        if mutant!(OldDiskVotes) {
            return self.local.step(Input::Vote(true));
        }
        let reason = format!(
            "the disk of replica {} went back in time: {what}; it has forgotten what it promised since, and never votes \
             again; put the newer directory back, or replace the replica (see d3b-recovery(7))",
            self.local.me()
        );
        self.starts.known.outdated = Some(reason.clone());
        self.local.effects.push(Effect::PersistStarts(Box::new(self.starts.known.clone())));
        self.local.leave(reason);
        Ok(())
    }

    // The starts of other replicas.

    /// Tells a replica the configuration in effect if it knows an older one only: the members that it asks may be gone.
    fn tell_newer(&mut self, to: ReplicaId, known: Epoch) {
        if self.local.core().is_some_and(|replica| replica.configuration().epoch > known) {
            self.local.tell_configuration(to);
        }
    }

    /// Asks a replica that knows a newer configuration for it. Without a leader no log brings it, and the members of the newer
    /// configuration may wait for this replica to note their starts.
    fn ask_for_newer(&mut self, from: ReplicaId, known: Epoch) {
        if self.local.core().is_some_and(|core| core.configuration().epoch < known) && self.local.leader().is_none() {
            let hello = Hello { disk: self.local.start.settings.disk, formed: None };
            self.local.effects.push(Effect::Send { to: from, message: PeerMessage::Formation(hello) });
        }
    }

    /// Another replica tells its start: notes it and answers, or tells that the disk is an old copy.
    fn handle_started(&mut self, from: ReplicaId, disk: DiskId, starts: &OwnStarts) {
        let configuration = match &self.local.stage {
            Stage::Active(active) if active.removed.is_none() => Some(active.core.configuration()),
            Stage::Quarantined(quarantine) => Some(&quarantine.configuration),
            Stage::Forming(_) | Stage::Adopting => None,
            Stage::Active(_) | Stage::Evicted(_) => return,
        };
        let is_member = match configuration {
            Some(configuration) => configuration.members.get(&from).is_some_and(|member| member.disk == disk),
            None => self.local.start.replicas.contains_key(&from),
        };
        let Some(id) = starts.last().filter(|_| is_member) else { return };
        match self.starts.known.hear(from, disk, starts) {
            Heard::Known if self.starts.durable.noted(from) == Some(id) => self.answer_start(from, id),
            Heard::Known => drop(self.starts.asked.insert(from, id)),
            Heard::New => {
                if let Some(configuration) = configuration {
                    self.starts.known.keep(configuration);
                }
                self.starts.asked.insert(from, id);
                self.local.effects.push(Effect::PersistStarts(Box::new(self.starts.known.clone())));
            }
            Heard::Forgotten => {
                if self.starts.reported.insert(from, id) != Some(id) {
                    tracing::warn!(peer = %from, "a replica does not remember its last start: its disk went back in time");
                }
                self.local.effects.push(Effect::Send {
                    to: from,
                    message: PeerMessage::start(StartMessage::Forgotten { start: id }),
                });
            }
            Heard::Nonsense => {}
        }
    }

    /// Answers that a start is on this disk, and up to which slot its replica is known to have held the log. If the
    /// start is not on disk yet, the answer waits.
    fn answer_start(&mut self, to: ReplicaId, start: StartId) {
        if self.starts.durable.noted(to) != Some(start) {
            self.starts.asked.insert(to, start);
            return;
        }
        let acknowledged = self.local.core().and_then(|replica| replica.status().peers.get(&to).map(|peer| peer.upto));
        // If its disk is an old copy, its last gossip may come from that copy already.
        let applied = self.local.peers.held(to);
        let last = self.local.core().map_or(Slot::ZERO, Replica::last);
        // Count no slot beyond the end of this log: this replica cannot know whether it holds anything.
        let held = acknowledged.max(applied).unwrap_or(Slot::ZERO).min(last);
        let message = StartMessage::Noted { disk: self.local.start.settings.disk, start, held };
        self.local.effects.push(Effect::Send { to, message: PeerMessage::start(message) });
    }
}

#[cfg(test)]
mod tests {
    use d3b_paxos::message::{Envelope, Message};
    use d3b_paxos::types::{Ballot, LogTime};

    use super::*;
    use crate::health::quarantine::tests::{DISK, Empty, Written, now, start};
    use crate::{Driver, Event, Phase, Repair, Start};

    type Tested = Driver<Empty, Written>;

    /// The driver of replica 1, on a disk that remembers these starts.
    fn driver(voters: u32, starts: Starts) -> Tested {
        Driver::new(Start { starts, ..start(voters, Repair::default()) }, Empty, now(0)).unwrap()
    }

    /// Carries out all writes, until the driver wants nothing more. Returns the messages that it sent meanwhile.
    fn write_starts(driver: &mut Tested, at: u64) -> Vec<(ReplicaId, PeerMessage)> {
        let mut said = Vec::new();
        loop {
            let effects = driver.decide(now(at)).unwrap();
            if effects.is_empty() {
                return said;
            }
            for effect in effects {
                match effect {
                    Effect::PersistStarts(starts) => driver.handle(now(at), Event::StartsPersisted(starts)).unwrap(),
                    Effect::Persist(_) => driver.handle(now(at), Event::Durable(Written)).unwrap(),
                    Effect::Send { to, message } => said.push((to, message)),
                    Effect::SendDependent { messages, .. } => said.extend(messages),
                    _ => {}
                }
            }
        }
    }

    fn told(said: &[(ReplicaId, PeerMessage)]) -> StartId {
        let starts = said.iter().rev().find_map(|(_, message)| match message {
            PeerMessage::Start { message: StartMessage::Started { starts, .. }, .. } => starts.last(),
            _ => None,
        });
        starts.expect("a start that is told")
    }

    fn hear(driver: &mut Tested, at: u64, from: u32, message: PeerMessage) -> Vec<(ReplicaId, PeerMessage)> {
        driver.handle(now(at), Event::Peer { from: ReplicaId(from), message }).unwrap();
        write_starts(driver, at)
    }

    fn noted(by: u8, start: StartId, held: u64) -> PeerMessage {
        PeerMessage::start(StartMessage::Noted { disk: DiskId([by; 16]), start, held: Slot(held) })
    }

    /// A heartbeat of replica 2, the leader.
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

    fn acknowledges(said: &[(ReplicaId, PeerMessage)]) -> bool {
        let is_vote = |message: &PeerMessage| match message {
            PeerMessage::Paxos(envelope) => matches!(envelope.message, Message::Accepted { .. }),
            _ => false,
        };
        said.iter().any(|(_, message)| is_vote(message))
    }

    #[test]
    fn a_replica_does_not_vote_before_a_majority_knows_of_its_start() {
        let mut driver = driver(3, Starts::default());
        let start = told(&write_starts(&mut driver, 0));
        let beat = heartbeat(&driver, 1);
        assert!(!acknowledges(&hear(&mut driver, 1, 2, beat)));
        // Replica 3 seems to be there, so the driver waits for it.
        assert!(!acknowledges(&hear(&mut driver, 2, 2, noted(2, start, 0))));
        assert!(!acknowledges(&hear(&mut driver, 3, 3, noted(9, start, 0))), "on another disk than the member's");
        assert!(acknowledges(&hear(&mut driver, 4, 3, noted(3, start, 0))), "the vote that was held back is sent");
    }

    #[test]
    fn a_member_that_cannot_be_reached_is_not_waited_for() {
        let check = |is_refused: bool, at: u64| {
            let mut driver = driver(3, Starts::default());
            let start = told(&write_starts(&mut driver, 0));
            let beat = heartbeat(&driver, 1);
            hear(&mut driver, 1, 2, beat);
            if is_refused {
                driver.handle(now(1), Event::ConnectionReset(ReplicaId(3))).unwrap();
            }
            let mut votes = acknowledges(&hear(&mut driver, 2, 2, noted(2, start, 0)));
            votes |= acknowledges(&write_starts(&mut driver, at));
            votes
        };
        assert!(check(true, 2));
        assert!(!check(false, 299));
        assert!(check(false, 300));
    }

    #[test]
    fn the_only_voter_waits_for_others_that_it_may_have_forgotten() {
        let votes = |last: u64, at: u64| {
            let mut driver = driver(1, Starts::default());
            driver.local.start.last = Slot(last);
            write_starts(&mut driver, 0);
            driver.local.now = now(at);
            driver.start_exchange().review_start().unwrap();
            !driver.starts.is_waiting()
        };
        assert!(votes(0, 0), "the cluster is new");
        assert!(!votes(1, 599));
        assert!(votes(1, 600));
    }

    #[test]
    fn an_old_disk_never_votes_not_even_after_a_restart() {
        let check = |answer: fn(StartId) -> PeerMessage| {
            let mut tested = driver(3, Starts::default());
            let start = told(&write_starts(&mut tested, 0));
            tested.handle(now(1), Event::Peer { from: ReplicaId(3), message: answer(start) }).unwrap();
            assert!(matches!(tested.status().phase, Phase::Evicted { .. }));
            let written = std::mem::take(&mut tested.local.effects).into_iter().find_map(|effect| match effect {
                Effect::PersistStarts(starts) => Some(*starts),
                _ => None,
            });
            let mut again = driver(3, written.expect("it is written down"));
            assert!(matches!(again.status().phase, Phase::Evicted { .. }));
            assert!(write_starts(&mut again, 0).is_empty());
        };
        check(|start| PeerMessage::start(StartMessage::Forgotten { start }));
        check(|start| noted(3, start, 1));
    }

    #[test]
    fn another_replica_hears_that_its_disk_is_old() {
        let mut driver = driver(3, Starts::default());
        let tell = |driver: &mut Tested, ids: &[u64]| {
            let mut starts = OwnStarts::default();
            ids.iter().for_each(|id| starts.begin(StartId(*id)));
            let said = hear(
                driver,
                1,
                2,
                PeerMessage::start(StartMessage::Started { disk: DiskId([2; 16]), starts, epoch: Epoch(0) }),
            );
            said.into_iter().map(|(_, message)| message).collect::<Vec<_>>()
        };
        let noted =
            |start| PeerMessage::start(StartMessage::Noted { disk: DISK, start: StartId(start), held: Slot(0) });
        assert!(tell(&mut driver, &[5, 6]).contains(&noted(6)));
        assert!(tell(&mut driver, &[5, 6]).contains(&noted(6)), "the first answer may be lost");
        assert!(
            tell(&mut driver, &[5, 7]).contains(&PeerMessage::start(StartMessage::Forgotten { start: StartId(7) }))
        );
    }

    #[test]
    fn a_process_that_runs_for_long_takes_another_start_and_goes_on_to_vote() {
        let mut driver = driver(1, Starts::default());
        write_starts(&mut driver, 0);
        assert_eq!(driver.status().phase, Phase::Leader);
        let first = driver.starts.durable.own.last();
        driver.local.now = now(20_000);
        driver.tick().unwrap();
        assert_eq!(driver.status().phase, Phase::Leader);
        write_starts(&mut driver, 20_000);
        assert_ne!(driver.starts.durable.own.last(), first);
    }
}
