//! Membership changes, both operator-requested and automatic. The leader automatically promotes a learner that has
//! caught up, removes the member that a new one replaces, voids an entry at which every member is stalled, ends a hold,
//! raises the execution version once all voters and learners support it, and activates a new SQLite version.

pub(crate) mod formation;
pub(crate) mod join;
mod pace;
pub(crate) mod sqlite_upgrade;
pub(crate) mod starts;

use std::collections::BTreeMap;

use d3b::{ReplicaId, Slot, Ticket, mutant};
use d3b_paxos::types::{Change, Configuration, Epoch, ProposalId, Ticks};
use d3b_paxos::{Input, Replica, Status, Storage, StorageError};

use crate::event::list_ids;
use crate::message::{About, MemberFailure, MemberRequest, PeerMessage, Requester};
use crate::requests::cancellation::HOLD_TIMEOUT;
use crate::requests::deadlines::Deadlines;
use crate::{DurabilityProof, Effect, Local, Stage};
use pace::Pace;

/// The maximum number of pending membership requests.
const PENDING_MAX: usize = 64;
/// The maximum lag, in slots, at which a learner is promoted. It can close this gap in one or two round trips.
const PROMOTION_LAG_MAX: u64 = 256;
/// How often the leader checks for automatic changes.
pub(crate) const MEMBERS_INTERVAL: Ticks = Ticks(200);

/// Voids go before other automatic changes, but only this many in a row: a client can cause any number of them.
const VOIDS_IN_A_ROW_MAX: u32 = 8;

/// Who receives the response to a request. `None` for an automatic change by the leader.
type RequestOrigin = Option<Requester>;

/// Pending membership requests, and the leader's state for automatic changes.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Leader only: changes awaiting a reply from the core.
    proposed: BTreeMap<ProposalId, RequestOrigin>,
    /// Requests forwarded to the leader, with their deadlines.
    forwarded: Deadlines,
    /// When the leader next checks for automatic changes.
    pub(crate) next_check_at: Ticks,
    /// The configuration of the last [`Effect::Connect`].
    last_connected: Option<Configuration>,
    /// Leader only: the voids since the last other automatic change.
    voids_in_a_row: u32,
    /// Leader only: its epoch, and when it first checked for automatic changes in that epoch.
    epoch_seen: (Epoch, Ticks),
    /// Leader only.
    pace: Pace,
}

impl Members {
    /// Returns whether a proposal is a configuration change rather than a write.
    pub(crate) fn owns_proposal(&self, id: ProposalId) -> bool {
        self.proposed.contains_key(&id)
    }

    /// Returns the number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.proposed.len() + self.forwarded.len()
    }

    /// Returns the earliest request deadline.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.forwarded.next_deadline()
    }
}

/// Explains why a replica is evicted by a configuration that does not list it.
pub(crate) fn removal_reason(me: ReplicaId, configuration: &Configuration) -> String {
    format!("replica {me} was removed from the cluster (epoch {})", configuration.epoch.0)
}

/// Proposes configuration changes and reacts to new configurations.
pub(crate) struct Membership<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) members: &'a mut Members,
}

impl<S: Storage + Clone, D: DurabilityProof> Membership<'_, S, D> {
    /// Handles an operator request, forwarding it to the leader if necessary.
    pub(crate) fn begin_member_request(
        &mut self,
        ticket: Ticket,
        request: MemberRequest,
        deadline: Ticks,
    ) -> Result<(), StorageError> {
        let origin = Some((self.local.me(), ticket));
        match self.local.leader().filter(|_| self.local.unavailable().is_none()) {
            None => self.end_member_request(origin, Err(MemberFailure::NoLeader)),
            Some(leader) if leader == self.local.me() => self.submit(origin, request)?,
            Some(_) if self.members.forwarded.len() >= PENDING_MAX => {
                self.end_member_request(origin, Err(MemberFailure::Overloaded));
            }
            Some(leader) => {
                self.members.forwarded.insert(ticket, deadline, ());
                self.local.send(leader, PeerMessage::MemberRequest { ticket, request });
            }
        }
        Ok(())
    }

    /// Handles a request forwarded by a peer.
    pub(crate) fn handle_member_request(
        &mut self,
        from: Requester,
        request: MemberRequest,
    ) -> Result<(), StorageError> {
        if self.local.leader() != Some(self.local.me()) {
            self.end_member_request(Some(from), Err(MemberFailure::NoLeader));
        } else if self.members.proposed.len() >= PENDING_MAX {
            self.end_member_request(Some(from), Err(MemberFailure::Overloaded));
        } else {
            self.submit(Some(from), request)?;
        }
        Ok(())
    }

    /// Handles the leader's response to a forwarded request.
    pub(crate) fn handle_member_reply(&mut self, ticket: Ticket, result: Result<Slot, MemberFailure>) {
        if self.members.forwarded.remove(ticket).is_some() {
            self.local.effects.push(Effect::MemberRequestDone { ticket, result });
        }
    }

    /// Validates a request and submits it to the core.
    fn submit(&mut self, origin: RequestOrigin, request: MemberRequest) -> Result<(), StorageError> {
        let change = match request {
            MemberRequest::Transfer(to) => {
                self.local.step(Input::Transfer(to))?;
                let commit = self.local.core().map_or(Slot::ZERO, |replica| replica.status().commit);
                self.end_member_request(origin, Ok(commit));
                return Ok(());
            }
            MemberRequest::Change(change) => change,
            MemberRequest::Void(slot) => self.local.void_change(slot),
            MemberRequest::Cancel(slots) => match self.local.hold_change(slots) {
                Ok(change) => change,
                Err(failure) => {
                    self.end_member_request(origin, Err(failure));
                    return Ok(());
                }
            },
            MemberRequest::Join(request) => {
                let configuration = self.local.core().map(Replica::configuration).ok_or(MemberFailure::NoLeader);
                match configuration.and_then(|it| Ok((self.next_join_change(it, request)?, it.slot))) {
                    Ok((Some(change), _)) => change,
                    done => {
                        self.end_member_request(origin, done.map(|(_, slot)| slot));
                        return Ok(());
                    }
                }
            }
        };
        if change == (Change::Remove { id: self.local.me() })
            && self.local.core().is_some_and(|it| it.configuration().voters().count() > 1)
        {
            self.local.step(Input::Transfer(None))?;
            self.end_member_request(origin, Err(MemberFailure::TransferringLeadership));
            return Ok(());
        }
        if let Err(failure) = self.check_change(&change) {
            self.end_member_request(origin, Err(failure));
            return Ok(());
        }
        self.local.try_with_active(|active, ctx| {
            let id = active.next_proposal();
            self.members.proposed.insert(id, origin);
            active.core.step(ctx.now, Input::Reconfigure { id, change })
        })
    }

    /// Completes a change with the core's reply.
    pub(crate) fn end_change(&mut self, id: ProposalId, result: Result<Slot, MemberFailure>) {
        if let Some(origin) = self.members.proposed.remove(&id) {
            self.end_member_request(origin, result);
        }
    }

    fn end_member_request(&mut self, origin: RequestOrigin, result: Result<Slot, MemberFailure>) {
        match (origin, result) {
            (Some((to, ticket)), result) if to == self.local.me() => {
                self.local.effects.push(Effect::MemberRequestDone { ticket, result })
            }
            (Some((to, ticket)), result) => self.local.send(to, PeerMessage::MemberReply { ticket, result }),
            (None, Err(failure)) => tracing::debug!(%failure, "automatic configuration change deferred"),
            (None, Ok(_)) => {}
        }
    }

    /// Checks the preconditions that the core cannot: member reachability and file availability.
    fn check_change(&self, change: &Change) -> Result<(), MemberFailure> {
        let Some(replica) = self.local.core() else { return Err(MemberFailure::NoLeader) };
        let configuration = replica.configuration();
        let next = configuration.changed(change, Slot::ZERO).map_err(MemberFailure::Rejected)?;
        if let Change::Void { voids, .. } = change {
            let mut unpromised = voids.iter().filter(|void| !void.unpromised.is_empty());
            return unpromised.try_for_each(|void| self.local.check_void(configuration, void.slot));
        }
        let reachable = next.voters().filter(|id| self.local.is_present(*id)).count();
        let voters = next.voters().count();
        let needed = next.majority();
        // Adding a learner does not change the set of voters.
        let votes_change = !matches!(change, Change::Add { .. } | Change::Execution { .. });
        if votes_change && reachable < needed {
            return Err(MemberFailure::Quorum { reachable, voters, needed });
        }
        // If all remaining voters are stalled or silent, the departing member may be the only one that has applied the entry,
        // and they need its snapshot.
        if let Change::Remove { id } = change
            && self.local.is_reachable(*id)
            && self.local.stall_of(*id).is_none()
            && next.voters().all(|voter| !self.local.is_present(voter) || self.local.stall_of(voter).is_some())
        {
            return Err(MemberFailure::InProgress);
        }
        if let Change::Remove { id } = change
            && self.local.is_present(*id)
            && !configuration.is_reader(*id)
            && self.has_all_files(*id, configuration)
            && !next.voters().any(|voter| self.has_all_files(voter, configuration) && self.has_databases_of(voter, *id))
        {
            return Err(MemberFailure::Files(*id));
        }
        Ok(())
    }

    /// Leader only: proposes the next automatic change, if any.
    pub(crate) fn propose_automatic_change(&mut self) -> Result<(), StorageError> {
        let Some(replica) = self.local.stage.core() else { return Ok(()) };
        let status = replica.status();
        if status.role != d3b_paxos::Role::Leader {
            self.members.pace = Pace::default();
            return Ok(());
        }
        self.members.pace.advance(status.last, self.local.now.ticks);
        if !status.barrier_chosen || status.changing {
            return Ok(());
        }
        if self.local.upgrade.strands_best(status.base) {
            return self.local.step(Input::Transfer(None));
        }
        let last = if mutant!(SqliteUpgradeUnverified) { Slot::ZERO } else { status.last };
        let configuration = replica.configuration();
        let now = self.local.now.ticks;
        if self.members.epoch_seen.0 != configuration.epoch {
            self.members.epoch_seen = (configuration.epoch, now);
        }
        let has_timed_out = now.0 >= self.members.epoch_seen.1.0 + HOLD_TIMEOUT.0;
        let void = self.local.next_void(replica).or_else(|| self.local.end_of_hold(configuration, has_timed_out));
        let urgent = void.clone().filter(|_| self.members.voids_in_a_row < VOIDS_IN_A_ROW_MAX);
        let change = urgent.or_else(|| self.next_change(replica, void.is_some()));
        let upgrade = || self.local.upgrade.next_change(configuration, last, &self.members.pace, now);
        let change = change.or_else(upgrade).or(void);
        let is_void = matches!(change, Some(Change::Void { .. }));
        self.members.voids_in_a_row = if is_void { self.members.voids_in_a_row.saturating_add(1) } else { 0 };
        let Some(change) = change else { return Ok(()) };
        tracing::info!(?change, "proposing a configuration change");
        self.submit(None, MemberRequest::Change(change))
    }

    /// Removes no member while an entry `awaits_void`, because only an operator could void it afterwards.
    fn next_change(&self, replica: &Replica<S>, awaits_void: bool) -> Option<Change> {
        let configuration = replica.configuration();
        let status = replica.status();
        let mut changes =
            configuration.members.keys().filter_map(|id| self.next_change_for(*id, configuration, &status));
        if let Some(change) = changes.find(|change| !awaits_void || !matches!(change, Change::Remove { .. })) {
            return Some(change);
        }
        if mutant!(ExecutionWaitsForReaders)
            && configuration.members.iter().any(|(id, member)| member.is_reader() && !self.local.is_reachable(*id))
        {
            return None;
        }
        // Read replicas are not waited for. One without the new version stops at the first entry that needs it,
        // until it is upgraded.
        let others = configuration.without_readers().filter(|id| *id != self.local.me());
        let mut executions = others.map(|id| self.local.peers.about(id).map(|about| about.execution));
        if mutant!(ExecutionUpgradeByMajority) {
            let newer = executions.clone().flatten().filter(|version| *version > configuration.execution).count();
            let is_raised =
                self.local.start.execution > configuration.execution && 2 * (newer + 1) > configuration.members.len();
            return is_raised.then_some(Change::Execution { version: self.local.start.execution });
        }
        let lowest = executions.try_fold(self.local.start.execution, |lowest, one| Some(lowest.min(one?)))?;
        (lowest > configuration.execution).then_some(Change::Execution { version: lowest })
    }

    /// Returns the change that is due once a member has caught up: removing the member that it replaces, or promoting it.
    fn next_change_for(&self, id: ReplicaId, configuration: &Configuration, status: &Status) -> Option<Change> {
        let member = &configuration.members[&id];
        if !self.has_caught_up(id, configuration, status) || mutant!(LostLearnerKept) && member.votes {
            return None;
        }
        let displaced = if mutant!(PromotedBeforeRemoval) { Vec::new() } else { self.displaced_by(configuration, id) };
        if let Some(old) = displaced.iter().find(|old| !self.responds(**old) || mutant!(LiveMemberReplaced)) {
            // Only a successful connection proves that the address leads to this member.
            return self.local.is_present(id).then_some(Change::Remove { id: *old });
        }
        if !displaced.is_empty() {
            return None;
        }
        if !member.votes && !member.is_reader() {
            return Some(Change::Promote { id });
        }
        let old = member.replaces.filter(|old| configuration.members.contains_key(old))?;
        (!self.local.is_present(old) || self.has_databases_of(id, old)).then_some(Change::Remove { id: old })
    }

    /// Returns whether a member serves every database that `other` serves. If both lack different ones, repairs will change that.
    fn has_databases_of(&self, id: ReplicaId, other: ReplicaId) -> bool {
        let unserved = |id| self.local.about_member(id).and_then(|about| about.unserved);
        unserved(id).is_some_and(|hash| hash == 0 || Some(hash) == unserved(other))
    }

    fn has_caught_up(&self, id: ReplicaId, configuration: &Configuration, status: &Status) -> bool {
        if configuration.votes(id) {
            return self.has_all_files(id, configuration);
        }
        let Some(peer) = status.peers.get(&id).filter(|peer| peer.reachable) else { return false };
        if mutant!(ReplacedBeforeCatchUp) {
            return true;
        }
        let is_recent = |slot: Slot| slot.0 + PROMOTION_LAG_MAX >= status.commit.0;
        let applied = peer.applied.max(self.local.peers.applied(id).unwrap_or(Slot::ZERO));
        // Next to a slow database, the applied slot only advances with checkpoints, so it may never be recent.
        let keeps_up = is_recent(applied) || self.members.pace.due.is_some_and(|due| applied >= due);
        if configuration.is_reader(id) {
            return keeps_up && applied >= self.local.members_since(configuration);
        }
        // With a short log, even a member that has applied nothing is within the lag limit.
        is_recent(peer.upto) && keeps_up && self.has_all_files(id, configuration)
    }

    /// Returns whether a member has applied the last change of members and has no missing files. Files for the last entries
    /// before its promotion may exist only on the member that it replaces.
    fn has_all_files(&self, id: ReplicaId, configuration: &Configuration) -> bool {
        // Both values must come from the same report.
        let Some(About { missing_files, sqlite, .. }) = self.local.about_member(id) else { return false };
        (missing_files == Some(0) || mutant!(ReplacedWithoutFiles))
            && sqlite.applied >= self.local.members_since(configuration)
    }

    /// If a new configuration was adopted, logs it and connects to its members.
    pub(crate) fn handle_new_configuration(&mut self) {
        let Some(replica) = self.local.core() else { return };
        let configuration = replica.configuration();
        if self.members.last_connected.as_ref() == Some(configuration) {
            return;
        }
        let configuration = configuration.clone();
        let me = self.local.me();
        if self.local.first_with_members.as_ref().is_none_or(|first| first.members != configuration.members) {
            self.local.first_with_members = Some(configuration.clone());
        }
        if let Some(before) = self.members.last_connected.replace(configuration.clone()) {
            let [voters, before] = [&configuration, &before].map(|it| list_ids(it.voters()));
            tracing::info!(epoch = configuration.epoch.0, voters, before, "configuration changed");
        }
        self.local.peers.set_members(&configuration, self.local.now.ticks);
        self.local.links.retain_members(&configuration);
        if !configuration.members.contains_key(&me) {
            // This replica may be the only one that has the new configuration, so its core keeps running to inform the
            // others.
            let reason = removal_reason(me, &configuration);
            tracing::error!(reason, "this replica has been evicted");
            self.local.with_active(|active, _| active.removed = Some(reason));
        }
        self.local.effects.push(Effect::Connect(configuration));
    }

    /// Handles a replica's capability report, and sends the configuration to a removed replica. It might otherwise
    /// never learn of its removal: no member contacts it, and a learner never requests votes.
    pub(crate) fn handle_about(&mut self, from: ReplicaId, about: About) {
        self.local.upgrade.observe(from, about.sqlite, self.local.now.ticks);
        if let Stage::Forming(formation) = &mut self.local.stage {
            return formation.record_execution(from, about.execution);
        }
        let Some(replica) = self.local.core() else { return };
        let configuration = replica.configuration();
        if configuration.members.contains_key(&from) {
            self.local.peers.record_about(from, about, self.local.now.ticks);
            self.local.update_limiting_disk();
        } else if from < configuration.next_id {
            self.local.send_configuration(from);
        }
    }

    /// Leader only: sends the configuration to unresponsive members. They may have an old one that lists no current
    /// member's address, or whose voters are gone and so cannot record their start, without which they acknowledge nothing.
    pub(crate) fn notify_unresponsive_members(&mut self) {
        let Some(replica) = self.local.core().filter(|replica| replica.leader() == Some(self.local.me())) else {
            return;
        };
        for (id, peer) in replica.status().peers {
            if !peer.reachable || !self.local.is_reachable(id) || self.local.peers.about(id).is_none() {
                self.local.send_configuration(id);
            }
        }
    }

    pub(crate) fn expire_member_requests(&mut self) {
        for ticket in self.members.forwarded.take_due(self.local.now.ticks) {
            self.local.effects.push(Effect::MemberRequestDone { ticket, result: Err(MemberFailure::NoLeader) });
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::{DiskId, SqliteVersion};

    use super::*;
    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::membership::sqlite_upgrade::SqliteUpgrade;
    use crate::{DiskReport, Driver, Event, Repair, Start, UpgradeMarker};

    const READER: ReplicaId = ReplicaId(2);

    /// Returns the startup state of replica 1 as the only voter, with one read replica.
    fn with_reader() -> Start {
        let mut start = start(1, Repair::default());
        let add = Change::Add { id: READER, disk: DiskId([2; 16]).for_reader(), peer: String::new(), replaces: None };
        start.configuration = start.configuration.map(|alone| alone.changed(&add, Slot::ZERO).unwrap());
        start
    }

    #[test]
    fn read_replica_disk_does_not_limit_writes() {
        let mut driver: Driver<Empty, Written> = Driver::new(with_reader(), Empty, now(0)).unwrap();
        let space = |writes| DiskReport { writes, deletions: writes, ..DiskReport::default() };
        driver.handle(now(0), Event::Disk(space(1 << 30))).unwrap();
        let about = About { disk: Some(space(9)), ..driver.local.about() };
        driver.handle(now(0), Event::Peer { from: READER, message: PeerMessage::About(about) }).unwrap();
        assert_eq!(driver.status().limiting_disk, Some((ReplicaId(1), space(1 << 30))));
    }

    #[test]
    fn member_is_not_removed_while_the_others_lack_its_databases() {
        let [stays, leaves] = [ReplicaId(2), ReplicaId(3)];
        let refused = Err(MemberFailure::Files(leaves));
        for (unserved, expected) in [
            ([Some(0), Some(0)], Ok(())),
            ([Some(7), Some(7)], Ok(())),
            ([Some(7), Some(0)], refused.clone()),
            ([None, Some(0)], refused),
        ] {
            let mut driver: Driver<Empty, Written> = Driver::new(start(3, Repair::default()), Empty, now(0)).unwrap();
            for (from, unserved) in [stays, leaves].into_iter().zip(unserved) {
                let about = About { missing_files: Some(0), unserved, ..driver.local.about() };
                driver.handle(now(0), Event::Peer { from, message: PeerMessage::About(about) }).unwrap();
            }
            assert_eq!(driver.membership().check_change(&Change::Remove { id: leaves }), expected, "{unserved:?}");
        }
    }

    #[test]
    fn member_is_not_removed_while_the_others_are_stalled_or_silent() {
        let stall = Some(crate::Stall { slot: Slot(1), certain: true });
        let start = Start { stall, last: Slot(1), ..start(4, Repair::default()) };
        let mut driver: Driver<Empty, Written> = Driver::new(start, Empty, now(0)).unwrap();
        for (from, stall) in [(ReplicaId(2), stall), (ReplicaId(4), None)] {
            let message = PeerMessage::About(About { stall, ..driver.local.about() });
            driver.handle(now(0), Event::Peer { from, message }).unwrap();
        }
        let removal = Change::Remove { id: ReplicaId(4) };
        assert_eq!(driver.membership().check_change(&removal), Err(MemberFailure::InProgress));
    }

    #[test]
    fn learner_is_promoted_although_a_slow_database_holds_back_its_applied_slot() {
        let id = ReplicaId(2);
        let add = Change::Add { id, disk: DiskId([2; 16]), peer: String::new(), replaces: None };
        for (upto, applied, ticks, is_promoted) in [
            (9_900, 9_900, 0, true),
            (9_900, 5_000, 9_999, false),
            (9_900, 5_000, 10_000, true),
            (9_900, 4_999, 10_000, false),
            (9_000, 9_000, 10_000, false),
        ] {
            let mut start = start(1, Repair::default());
            let configuration = start.configuration.unwrap().changed(&add, Slot(5)).unwrap();
            start.configuration = Some(configuration.clone());
            start.last = Slot(5);
            let mut driver: Driver<Empty, Written> = Driver::new(start, Empty, now(0)).unwrap();
            let sqlite = SqliteUpgrade::new(id, SqliteVersion::FIRST, UpgradeMarker::FIRST, Slot(applied)).standing();
            let about = About { missing_files: Some(0), unserved: Some(0), sqlite, ..driver.local.about() };
            driver.handle(now(0), Event::Peer { from: id, message: PeerMessage::About(about) }).unwrap();
            let peer = d3b_paxos::PeerStatus { upto: Slot(upto), applied: Slot(applied), reachable: true };
            let status =
                Status { commit: Slot(10_000), peers: [(id, peer)].into(), ..driver.local.core().unwrap().status() };
            driver.members.pace.advance(Slot(5_000), Ticks(0));
            driver.members.pace.advance(status.commit, Ticks(ticks));
            let change = driver.membership().next_change_for(id, &configuration, &status);
            assert_eq!(
                change,
                is_promoted.then_some(Change::Promote { id }),
                "log {upto}, applied {applied}, after {ticks} ms"
            );
        }
    }

    /// Returns a leader whose barrier is never chosen, because only its promise becomes durable.
    fn leader_with_stalled_log() -> Driver<Empty, Written> {
        let mut driver: Driver<Empty, Written> = Driver::new(start(1, Repair::default()), Empty, now(0)).unwrap();
        let mut promise = Some(Written);
        for now in (0..30_000).step_by(100).map(now) {
            for effect in driver.decide(now).unwrap() {
                let done = match effect {
                    Effect::PersistStarts(starts) => Some(Event::StartsPersisted(starts)),
                    Effect::Persist(_) => promise.take().map(Event::Durable),
                    _ => None,
                };
                done.into_iter().for_each(|event| driver.handle(now, event).unwrap());
            }
        }
        driver
    }

    #[test]
    fn inactive_replica_reports_its_log_as_the_core_has_left_it() {
        for phase in ["evicted", "quarantined"] {
            let mut driver = leader_with_stalled_log();
            let before = driver.status();
            assert!(before.last > driver.local.start.last && before.ballot > driver.local.start.promised);
            match phase {
                "evicted" => driver.local.leave(String::new()),
                _ => driver.snapshots().quarantine(String::new()),
            }
            let after = driver.status();
            assert_eq!((after.phase.name(), after.last, after.ballot), (phase, before.last, before.ballot));
        }
    }

    #[test]
    fn leader_records_its_pace_while_it_cannot_propose_changes() {
        let driver = leader_with_stalled_log();
        let status = driver.local.core().unwrap().status();
        assert_eq!((status.role, status.barrier_chosen), (d3b_paxos::Role::Leader, false));
        assert_eq!(driver.members.pace.due, Some(status.last));
    }

    #[test]
    fn unverified_replica_keeps_the_entries_that_an_authoritative_one_can_lose() {
        let unverified = UpgradeMarker { unverified: true, ..UpgradeMarker::FIRST };
        let mut here = SqliteUpgrade::new(ReplicaId(1), SqliteVersion::FIRST, unverified, Slot(30));
        let mut there = SqliteUpgrade::new(ReplicaId(2), SqliteVersion::FIRST, UpgradeMarker::FIRST, Slot(10));
        let process = crate::Process { replica: ReplicaId(2), incarnation: 0 };
        there.record_applied(&crate::ApplyReport::new(process, Slot(30), Slot::ZERO, Vec::new(), true));
        for (durable, base) in [(10, 10), (20, 20), (30, 25)] {
            there.record_durable(Slot(durable));
            here.observe(ReplicaId(2), there.standing(), Ticks(0));
            assert_eq!(here.limit_compaction(Slot(25)), Some(Slot(base)));
        }
    }

    #[test]
    fn unverified_snapshot_may_strand_a_voter_only_if_an_authoritative_member_is_past_it() {
        let (voter, reader) = (ReplicaId(2), ReplicaId(3));
        let add = Change::Add { id: reader, disk: DiskId([3; 16]).for_reader(), peer: String::new(), replaces: None };
        let configuration = start(2, Repair::default()).configuration.unwrap().changed(&add, Slot::ZERO).unwrap();
        let at = |id, slot| SqliteUpgrade::new(id, SqliteVersion::FIRST, UpgradeMarker::FIRST, Slot(slot));
        let mut here = at(ReplicaId(1), 70);
        let mut allows_after = |id, slot| {
            here.observe(id, at(id, slot).standing(), Ticks(0));
            here.may_start_log_at(Slot(70), &configuration)
        };
        assert!(allows_after(reader, 25), "a lagging read replica holds nothing back");
        assert!(!allows_after(voter, 25));
        assert!(!allows_after(ReplicaId(4), 70), "a removed replica serves no snapshots");
        assert!(allows_after(reader, 70), "the voter can catch up from the read replica");
    }

    #[test]
    fn upgrade_waits_only_for_up_to_date_read_replica() {
        let configuration = with_reader().configuration.unwrap();
        let new = SqliteVersion(SqliteVersion::FIRST.0 + 1);
        let switches_at = |reader_has: Option<Slot>| {
            let mut upgrade = SqliteUpgrade::new(ReplicaId(1), new, UpgradeMarker::FIRST, Slot(7));
            upgrade.review::<Written>(&configuration, Some(ReplicaId(1)), Ticks(0), &mut Vec::new());
            let report = crate::ApplyReport::new(
                crate::Process { replica: ReplicaId(1), incarnation: 0 },
                Slot(9),
                Slot::ZERO,
                Vec::new(),
                true,
            );
            upgrade.record_applied(&report);
            if let Some(applied) = reader_has {
                upgrade.observe(
                    READER,
                    SqliteUpgrade::new(READER, SqliteVersion::FIRST, UpgradeMarker::FIRST, applied).standing(),
                    Ticks(0),
                );
            }
            let mut pace = Pace::default();
            (0..30).find(|second| {
                let now = Ticks(second * 1_000);
                pace.advance(Slot(9), now);
                upgrade.next_change(&configuration, Slot(9), &pace, now).is_some()
            })
        };
        assert_eq!(switches_at(None), Some(10));
        assert_eq!(switches_at(Some(Slot(3))), Some(10));
        assert_eq!(
            switches_at(Some(Slot(9))),
            None,
            "the voter must first verify its databases against the read replica"
        );
    }
}
