//! Changes of the members: those that operators request, and those that the leader makes by itself. The leader promotes
//! a learner that has caught up, removes the member that a new voter replaces, voids an entry at which every member is
//! stalled, raises the execution version when every voter and learner has it, and makes another release of SQLite count.

pub(crate) mod formation;
pub(crate) mod sqlite_upgrade;
pub(crate) mod starts;

use std::collections::BTreeMap;

use d3b::{DiskId, ReplicaId, Slot, Ticket, mutant};
use d3b_paxos::types::{Change, Configuration, ProposalId, Ticks};
use d3b_paxos::{Input, Replica, Storage, StorageError};

use crate::message::{About, MemberFailure, MemberRequest, PeerMessage};
use crate::{DurabilityProof, Effect, Local, Stage, StartBook};

/// How many requests may wait for an answer from the leader.
const ASKED_MAX: usize = 64;
/// How many slots a learner may lag when it is promoted. It catches up with those within a round trip or two.
const CLOSE: u64 = 256;
/// How often the leader looks for a change to make.
pub(crate) const MEMBERS_INTERVAL: Ticks = Ticks(200);

/// Where a request came from, and where its answer goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestOrigin {
    Client(Ticket),
    Peer(ReplicaId, Ticket),
    /// The leader makes the change by itself.
    Leader,
}

/// Requests that are under way, and what the leader needs for its own changes.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// On the leader: changes that the core has not answered yet.
    proposed: BTreeMap<ProposalId, RequestOrigin>,
    /// Requests that were sent to the leader, and when each times out.
    asked: BTreeMap<Ticket, Ticks>,
    /// When the leader next looks for a change to make.
    pub(crate) look_at: Ticks,
    /// The configuration of the last [`Effect::Connect`].
    last_connected: Option<Configuration>,
}

impl Members {
    /// Whether a proposal is a change of the configuration, and not a write.
    pub(crate) fn is_ours(&self, id: ProposalId) -> bool {
        self.proposed.contains_key(&id)
    }

    /// How many requests are under way.
    pub(crate) fn len(&self) -> usize {
        self.proposed.len() + self.asked.len()
    }

    /// When the next request times out.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.asked.values().min().copied()
    }
}

/// Changes the configuration, and follows its changes.
pub(crate) struct Membership<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) members: &'a mut Members,
    pub(crate) starts: &'a mut StartBook,
}

impl<S: Storage + Clone, D: DurabilityProof> Membership<'_, S, D> {
    /// Takes a request from an operator. If another replica leads, it is sent there.
    pub(crate) fn begin_member_request(
        &mut self,
        ticket: Ticket,
        request: MemberRequest,
        deadline: Ticks,
    ) -> Result<(), StorageError> {
        let leader = self.local.leader().filter(|_| self.local.unavailable().is_none());
        match leader {
            None => self.end_member_request(RequestOrigin::Client(ticket), Err(MemberFailure::NoLeader)),
            Some(leader) if leader == self.local.me() => self.ask_core(RequestOrigin::Client(ticket), request)?,
            Some(_) if self.members.asked.len() >= ASKED_MAX => {
                self.end_member_request(RequestOrigin::Client(ticket), Err(MemberFailure::Overloaded));
            }
            Some(leader) => {
                self.members.asked.insert(ticket, deadline);
                let message = PeerMessage::MemberRequest { ticket, request };
                self.local.effects.push(Effect::Send { to: leader, message });
            }
        }
        Ok(())
    }

    /// Takes a request that a peer has forwarded to this leader.
    pub(crate) fn handle_member_request(
        &mut self,
        from: ReplicaId,
        ticket: Ticket,
        request: MemberRequest,
    ) -> Result<(), StorageError> {
        let asker = RequestOrigin::Peer(from, ticket);
        if self.local.leader() != Some(self.local.me()) {
            self.end_member_request(asker, Err(MemberFailure::NoLeader));
            return Ok(());
        }
        if self.members.proposed.len() >= ASKED_MAX {
            self.end_member_request(asker, Err(MemberFailure::Overloaded));
            return Ok(());
        }
        self.ask_core(asker, request)
    }

    /// The leader has answered a request that this replica forwarded.
    pub(crate) fn handle_member_reply(&mut self, ticket: Ticket, result: Result<Slot, MemberFailure>) {
        if self.members.asked.remove(&ticket).is_some() {
            self.local.effects.push(Effect::MemberRequestDone { ticket, result });
        }
    }

    /// Checks a request and passes it to the core.
    fn ask_core(&mut self, asker: RequestOrigin, request: MemberRequest) -> Result<(), StorageError> {
        let change = match request {
            MemberRequest::Transfer(to) => {
                self.local.step(Input::Transfer(to))?;
                let commit = self.local.core().map_or(Slot::ZERO, |replica| replica.status().commit);
                self.end_member_request(asker, Ok(commit));
                return Ok(());
            }
            MemberRequest::Change(change) => change,
        };
        if change == (Change::Remove { id: self.local.me() })
            && self.local.core().is_some_and(|it| it.configuration().voters().count() > 1)
        {
            self.local.step(Input::Transfer(None))?;
            self.end_member_request(asker, Err(MemberFailure::HandingOver));
            return Ok(());
        }
        if let Err(failure) = self.check_change(&change) {
            self.end_member_request(asker, Err(failure));
            return Ok(());
        }
        self.local.try_with_active(|active, ctx| {
            let id = active.next_proposal();
            self.members.proposed.insert(id, asker);
            active.core.step(ctx.now, Input::Reconfigure { id, change })
        })
    }

    /// The core has answered a change.
    pub(crate) fn end_change(&mut self, id: ProposalId, result: Result<Slot, MemberFailure>) {
        if let Some(asker) = self.members.proposed.remove(&id) {
            self.end_member_request(asker, result);
        }
    }

    fn end_member_request(&mut self, asker: RequestOrigin, result: Result<Slot, MemberFailure>) {
        match asker {
            RequestOrigin::Client(ticket) => self.local.effects.push(Effect::MemberRequestDone { ticket, result }),
            RequestOrigin::Peer(to, ticket) => {
                let message = PeerMessage::MemberReply { ticket, result };
                self.local.effects.push(Effect::Send { to, message });
            }
            RequestOrigin::Leader => {
                if let Err(failure) = result {
                    tracing::debug!(%failure, "a change of the configuration must wait");
                }
            }
        }
    }

    /// Checks what the core cannot know: which members are reachable, and which files they have.
    fn check_change(&self, change: &Change) -> Result<(), MemberFailure> {
        let Some(replica) = self.local.core() else { return Err(MemberFailure::NoLeader) };
        let configuration = replica.configuration();
        let next = configuration.changed(change, Slot::ZERO).map_err(MemberFailure::Refused)?;
        if let Change::Void { slot } = change {
            return self.local.check_void(configuration, *slot);
        }
        let reachable = next.voters().filter(|id| *id == self.local.me() || self.local.is_reachable(*id)).count();
        let voters = next.voters().count();
        let needed = next.majority();
        // Adding a learner does not change who votes.
        let votes_change = !matches!(change, Change::Add { .. } | Change::Execution { .. });
        if votes_change && reachable < needed {
            return Err(MemberFailure::Quorum { reachable, voters, needed });
        }
        // If all remaining voters are stalled, the leaving member may be the only one that has applied the entry. The
        // others need its snapshot.
        if let Change::Remove { id } = change
            && self.local.is_reachable(*id)
            && self.local.stall_of(*id).is_none()
            && next.voters().all(|voter| self.local.stall_of(voter).is_some())
        {
            return Err(MemberFailure::UnderWay);
        }
        if let Change::Remove { id } = change
            && (*id == self.local.me() || self.local.is_reachable(*id))
            && self.has_all_files(*id, configuration.slot)
            && !next.voters().any(|voter| self.has_all_files(voter, configuration.slot))
        {
            return Err(MemberFailure::Files(*id));
        }
        Ok(())
    }

    /// On the leader: makes the next change that follows from the configuration, if any.
    pub(crate) fn look_after_members(&mut self) -> Result<(), StorageError> {
        let Some(replica) = self.local.stage.core() else { return Ok(()) };
        let status = replica.status();
        if status.role != d3b_paxos::Role::Leader || !status.barrier_chosen || status.changing {
            return Ok(());
        }
        if self.local.releases.strands_best(status.base) {
            return self.local.step(Input::Transfer(None));
        }
        let last = if mutant!(SqliteUpgradeUnverified) { Slot::ZERO } else { status.last };
        match self
            .next_change(replica)
            .or_else(|| self.local.releases.next_change(replica.configuration(), last, self.local.now.ticks))
        {
            Some(change) => {
                tracing::info!(?change, "changes the configuration");
                self.ask_core(RequestOrigin::Leader, MemberRequest::Change(change))
            }
            None => Ok(()),
        }
    }

    fn next_change(&self, replica: &Replica<S>) -> Option<Change> {
        let configuration = replica.configuration();
        let status = replica.status();
        if let Some(void) = self.local.next_void(replica) {
            return Some(void);
        }
        for (id, member) in &configuration.members {
            if member.votes {
                let replaced = member.replaces.filter(|old| configuration.members.contains_key(old));
                if let Some(replaced) = replaced.filter(|_| self.has_all_files(*id, configuration.slot)) {
                    return Some(Change::Remove { id: replaced });
                }
                continue;
            }
            let peer = status.peers.get(id)?;
            let close = |slot: Slot| slot.0 + CLOSE >= status.commit.0;
            let applied = peer.applied.max(self.local.peers.applied(*id).unwrap_or(Slot::ZERO));
            if member.is_reader() {
                let has_caught_up = peer.reachable && close(applied) && applied >= configuration.slot;
                match member.replaces.filter(|_| has_caught_up) {
                    Some(replaced) => return Some(Change::Remove { id: replaced }),
                    None => continue,
                }
            }
            // In a cluster with few entries, a member that has applied nothing is close as well.
            if peer.reachable && close(peer.upto) && close(applied) && self.has_all_files(*id, configuration.slot) {
                return Some(Change::Promote { id: *id });
            }
        }
        if mutant!(ExecutionWaitsForReaders)
            && configuration.members.iter().any(|(id, member)| member.is_reader() && !self.local.is_reachable(*id))
        {
            return None;
        }
        // A reader without the new version stops at the first entry that needs it, until it is updated.
        let others = configuration.without_readers().filter(|id| *id != self.local.me());
        let mut executions = others.map(|id| self.local.peers.about(id).map(|about| about.execution));
        if mutant!(ExecutionUpgradeByMajority) {
            let newer = executions.clone().flatten().filter(|version| *version > configuration.execution).count();
            let risen =
                self.local.start.execution > configuration.execution && 2 * (newer + 1) > configuration.members.len();
            return risen.then_some(Change::Execution { version: self.local.start.execution });
        }
        let lowest = executions.try_fold(self.local.start.execution, |lowest, one| Some(lowest.min(one?)))?;
        (lowest > configuration.execution).then_some(Change::Execution { version: lowest })
    }

    /// Whether a member has applied the log up to a slot and lacks no file. Files of the last entries before it became
    /// a voter may exist only on the member that it replaces.
    fn has_all_files(&self, id: ReplicaId, upto: Slot) -> bool {
        let (missing_files, applied) = if id == self.local.me() {
            (self.local.disks.missing_files, self.local.applied)
        } else {
            let missing_files = self.local.peers.about(id).and_then(|about| about.missing_files);
            (missing_files, self.local.peers.applied(id).unwrap_or(Slot::ZERO))
        };
        missing_files == Some(0) && applied >= upto
    }

    /// Reports a newly adopted configuration: logs it, and has the replica connect with its members.
    pub(crate) fn notice_configuration(&mut self) {
        let Some(replica) = self.local.core() else { return };
        let configuration = replica.configuration();
        if self.members.last_connected.as_ref() == Some(configuration) {
            return;
        }
        let configuration = configuration.clone();
        let me = self.local.me();
        if let Some(before) = self.members.last_connected.replace(configuration.clone()) {
            let join = |configuration: &Configuration| {
                configuration.voters().map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
            };
            let voters = join(&configuration);
            let before = join(&before);
            tracing::info!(epoch = configuration.epoch.0, voters, before, "the configuration has changed");
        }
        self.local.peers.retain_members(&configuration);
        self.local.links.retain_members(&configuration);
        if !configuration.members.contains_key(&me) {
            // This replica may be the only one that knows the new configuration: its core keeps running, to tell the
            // others.
            let reason = format!("replica {me} was removed from the cluster (epoch {})", configuration.epoch.0);
            tracing::error!(reason, "this replica takes no part any more");
            self.local.with_active(|active, _| active.removed = Some(reason));
        }
        self.local.effects.push(Effect::Connect(configuration));
    }

    /// A member knows a newer configuration. This replica adopts it when the log brings it. If the configuration does
    /// not name this replica, no leader will send it the log any more, so it leaves.
    pub(crate) fn handle_superseded(&mut self, configuration: &Configuration) {
        let me = self.local.me();
        let named = configuration.members.get(&me).map(|member| member.disk);
        if named == Some(self.local.start.settings.disk) {
            self.starts.learn(configuration);
            self.local.effects.push(Effect::Connect(configuration.clone()));
            // If there is a leader, the log brings the configuration. If there is none, the others may need this
            // replica's vote in that configuration to elect one: it takes the configuration over as a joining replica
            // does.
            let newer = self.local.core().is_some_and(|replica| replica.configuration().epoch < configuration.epoch);
            if newer && self.local.leader().is_none() {
                self.local.effects.push(Effect::StartOver(configuration.clone()));
            }
        } else {
            self.local.leave(format!("replica {me} was removed from the cluster (epoch {})", configuration.epoch.0));
        }
    }

    /// A replica tells what its build can do. A replica that was removed may not know that, because no member sends it
    /// anything, and a learner asks for no votes. So it is told the configuration.
    pub(crate) fn handle_about(&mut self, from: ReplicaId, about: About) {
        self.local.releases.hear(from, about.sqlite, self.local.now.ticks);
        if let Stage::Forming(formation) = &mut self.local.stage {
            return formation.hear_execution(from, about.execution);
        }
        let Some(replica) = self.local.core() else { return };
        let configuration = replica.configuration();
        if configuration.members.contains_key(&from) {
            self.local.peers.entry(from).about = Some(about);
            self.local.find_least_room();
        } else if from < configuration.next_id {
            self.local.tell_configuration(from);
        }
    }

    /// A replica tells the configuration that is in effect there.
    pub(crate) fn hear_configuration(&mut self, from: ReplicaId, disk: DiskId, configuration: &Configuration) {
        let Some(replica) = self.local.core() else { return };
        let known = replica.configuration();
        // All members that this replica knows may have been replaced, so a member of the new configuration counts as
        // well.
        let is_member = |of: &Configuration| of.members.get(&from).is_some_and(|member| member.disk == disk);
        let is_peer = is_member(known) || is_member(configuration);
        if is_peer && configuration.cluster == known.cluster && configuration.epoch > known.epoch {
            self.handle_superseded(configuration);
        }
    }

    /// On the leader: tells the configuration to the members that are silent. They may know an earlier one, and so no
    /// address of a current member to which they could speak.
    pub(crate) fn tell_silent_members(&mut self) {
        let Some(replica) = self.local.core().filter(|replica| replica.leader() == Some(self.local.me())) else {
            return;
        };
        let others = replica.configuration().members.keys().copied().filter(|id| *id != self.local.me());
        let silent = others.filter(|id| self.local.peers.about(*id).is_none() || !self.local.is_reachable(*id));
        for id in silent.collect::<Vec<_>>() {
            self.local.tell_configuration(id);
        }
    }

    pub(crate) fn expire_member_requests(&mut self) {
        let now = self.local.now.ticks;
        let expired: Vec<Ticket> =
            self.members.asked.iter().filter(|(_, deadline)| **deadline <= now).map(|(ticket, _)| *ticket).collect();
        for ticket in expired {
            self.members.asked.remove(&ticket);
            self.local.effects.push(Effect::MemberRequestDone { ticket, result: Err(MemberFailure::NoLeader) });
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::SqliteVersion;

    use super::*;
    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::membership::sqlite_upgrade::Releases;
    use crate::{DiskRoom, Driver, Event, ReleaseMark, Repair, Start};

    const READER: ReplicaId = ReplicaId(2);

    /// What replica 1 starts with as the only voter, beside a reader.
    fn with_reader() -> Start {
        let mut start = start(1, Repair::default());
        let add = Change::Add { id: READER, disk: DiskId([2; 16]).for_reader(), peer: String::new(), replaces: None };
        start.configuration = start.configuration.map(|alone| alone.changed(&add, Slot::ZERO).unwrap());
        start
    }

    #[test]
    fn the_disk_of_a_reader_limits_no_write() {
        let mut driver: Driver<Empty, Written> = Driver::new(with_reader(), Empty, now(0)).unwrap();
        let room = |writes| DiskRoom { writes, deletions: writes, ..DiskRoom::default() };
        driver.handle(now(0), Event::Disk(room(1 << 30))).unwrap();
        let about = About { execution: 1, missing_files: None, disk: Some(room(9)), sqlite: driver.status().sqlite };
        driver.handle(now(0), Event::Peer { from: READER, message: PeerMessage::About(about) }).unwrap();
        assert_eq!(driver.status().least_room, Some((ReplicaId(1), room(1 << 30))));
    }

    #[test]
    fn an_update_of_all_voters_waits_only_for_a_reader_that_keeps_up() {
        let configuration = with_reader().configuration.unwrap();
        let new = SqliteVersion(SqliteVersion::FIRST.0 + 1);
        let switches_at = |reader_has: Option<Slot>| {
            let mut releases = Releases::new(ReplicaId(1), new, ReleaseMark::FIRST, Slot(7));
            releases.review::<Written>(&configuration, Some(ReplicaId(1)), Ticks(0), &mut Vec::new());
            let report = crate::ApplyReport::new(
                crate::Process { replica: ReplicaId(1), incarnation: 0 },
                Slot(9),
                Vec::new(),
                true,
            );
            releases.note_applied(&report);
            if let Some(applied) = reader_has {
                releases.hear(
                    READER,
                    Releases::new(READER, SqliteVersion::FIRST, ReleaseMark::FIRST, applied).standing(),
                    Ticks(0),
                );
            }
            (0..30).find(|second| releases.next_change(&configuration, Slot(9), Ticks(second * 1_000)).is_some())
        };
        assert_eq!(switches_at(None), Some(10));
        assert_eq!(switches_at(Some(Slot(3))), Some(10));
        assert_eq!(switches_at(Some(Slot(9))), None, "the voter must first compare its databases with this witness");
    }
}
