//! The follower role: accepts entries from the leader, and campaigns if the leader times out. A learner is a follower
//! that never campaigns.

use d3b::{ReplicaId, Slot};

use crate::acceptor::AcceptRequest;
use crate::common::Common;
use crate::interface::{ConfirmedRead, CoreSettings, Reply, Storage};
use crate::message::Message;
use crate::reads::FollowerReads;
use crate::replica::{Replica, RoleState};
use crate::types::{Ballot, LogTime, ReadId, Ticks};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Follower {
    /// The current leader, if known.
    pub(crate) leader: Option<ReplicaId>,
    /// When the election timeout expires.
    pub(crate) deadline: Ticks,
    /// The first slot of the last promise chunk that the candidate requested.
    chunk_requested: Slot,
    pub(crate) reads: FollowerReads,
}

impl Follower {
    pub(crate) fn new<S>(common: &mut Common<S>, leader: Option<ReplicaId>) -> Follower {
        let deadline = common.election_deadline();
        Follower { leader, deadline, chunk_requested: Slot::ZERO, reads: FollowerReads::default() }
    }

    /// Fails the reads that are waiting for the former leader.
    pub(crate) fn leave<S>(self, common: &mut Common<S>) {
        common.fail_reads(self.reads.into_ids());
    }

    pub(crate) fn read<S>(&mut self, common: &mut Common<S>, id: ReadId) {
        match self.leader {
            Some(_) => self.reads.push(id),
            None => common.reply(Reply::ReadFailed { id }),
        }
    }

    /// Sends the next read-index request, if one is due.
    pub(crate) fn ready<S: Storage>(&mut self, common: &mut Common<S>) {
        if self.leader.is_some()
            && let Some(read) = self.reads.begin(common.settings.seed, common.now.ticks)
        {
            self.request_index(common, read);
        }
    }

    fn request_index<S: Storage>(&self, common: &mut Common<S>, read: ReadId) {
        if let Some(leader) = self.leader {
            let ballot = common.acceptor.promised();
            common.send(leader, Message::ReadIndex { read, ballot: Some(ballot) });
        }
    }

    /// Restarts the timeouts while a transfer to or from the leader delays its messages. A read-index request keeps its ID, so
    /// that a late response still counts. It is repeated in case it was lost.
    pub(crate) fn await_transfer<S: Storage>(&mut self, common: &mut Common<S>) {
        self.deadline = common.election_deadline();
        common.expect_leader(self.leader);
        if let Some(read) = self.reads.renew(common.now.ticks, common.settings.election_timeout_min) {
            self.request_index(common, read);
        }
    }

    pub(crate) fn on_read_index_reply<S>(
        &mut self,
        common: &mut Common<S>,
        from: ReplicaId,
        read: ReadId,
        index: Option<Slot>,
    ) {
        if self.leader != Some(from) {
            return;
        }
        let Some(ids) = self.reads.end(read) else { return };
        match index {
            Some(index) => common.outbox.reads.extend(ids.into_iter().map(|id| ConfirmedRead { id, index })),
            None => {
                // The peer is not the leader. Reads fail until a new leader is known.
                self.leader = None;
                common.fail_reads(ids);
            }
        }
    }

    /// Handles a notice that the leader has compacted slots that this replica needs.
    pub(crate) fn on_behind<S: Storage>(&self, common: &mut Common<S>, from: ReplicaId, ballot: Ballot, base: Slot) {
        if self.leader == Some(from) && common.acceptor.run_ballot() == ballot && base > common.acceptor.upto().next() {
            common.reply(Reply::Behind { peer: from, base });
        }
    }

    pub(crate) fn next_deadline<S>(&self, common: &Common<S>) -> Ticks {
        let reads = self.reads.deadline(common.settings.election_timeout_max);
        reads.map_or(self.deadline, |reads| reads.min(self.deadline))
    }

    /// Handles timeouts. Returns whether the election timeout has expired.
    pub(crate) fn tick<S: Storage>(&mut self, common: &mut Common<S>) -> bool {
        common.fail_reads(self.reads.expire(common.now.ticks, common.settings.election_timeout_max));
        if common.now.ticks < self.deadline {
            return false;
        }
        if common.acceptor.is_promising() {
            // The promise is sent only once it is durable, so the candidate has not had a chance to win yet.
            self.deadline = common.election_deadline();
            return false;
        }
        true
    }
}

impl<S: Storage> Replica<S> {
    /// Becomes a follower of `leader`, which may be unknown.
    pub(crate) fn follow(&mut self, leader: Option<ReplicaId>) {
        let follower = Follower::new(&mut self.common, leader);
        self.change_role(RoleState::Follower(follower));
    }

    /// Handles an Accept, rejecting it if a higher ballot was promised.
    pub(crate) fn on_accept(&mut self, from: ReplicaId, request: AcceptRequest, time: LogTime) {
        let ballot = request.ballot;
        if self.common.acceptor.rejects(ballot) {
            self.send_nack(from, ballot, request.round);
            return;
        }
        self.common.expect_leader(Some(from));
        self.common.campaigns_failed = 0;
        let same_ballot = self.common.acceptor.run_ballot() == ballot;
        let deadline = self.common.election_deadline();
        match &mut self.state {
            RoleState::Follower(follower) if follower.leader == Some(from) && same_ballot => {
                follower.deadline = deadline
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) | RoleState::Leader(_) => {
                self.follow(Some(from));
            }
        }
        self.common.log_time.0 = Some((time, self.common.now.ticks));
        let CoreSettings { inflight_bytes_max, message_bytes_max, .. } = self.common.settings;
        if !self.common.acceptor.accept(request, inflight_bytes_max.saturating_add(message_bytes_max)) {
            self.send_nack(from, ballot, self.common.acceptor.round());
        }
    }

    /// Rejects a message with `ballot`, and reports the promise and the next slot that this replica needs.
    fn send_nack(&mut self, to: ReplicaId, ballot: Ballot, round: u64) {
        let promised = self.common.acceptor.promised();
        let want = self.common.acceptor.upto().next();
        self.common.send(to, Message::Nack { ballot, promised, want, round });
    }

    /// Handles a Prepare, rejecting it if a higher ballot was promised.
    pub(crate) fn on_prepare(&mut self, from: ReplicaId, ballot: Ballot, start: Slot) {
        let promised = self.common.acceptor.promised();
        if ballot < promised {
            self.send_nack(from, ballot, 0);
            return;
        }
        if ballot > promised {
            self.common.acceptor.promise(ballot);
            // Only a higher ballot resets the election timeout. Otherwise a candidate that can send but not receive
            // could block all other campaigns.
            self.common.expect_leader(None);
            self.follow(None);
        }
        self.common.acceptor.queue_promise(from, ballot, start);
    }

    /// Handles a request for the next chunk of a promise. Ignored unless it is for the promised ballot.
    pub(crate) fn on_promise_more(&mut self, from: ReplicaId, ballot: Ballot, start: Slot) {
        if ballot != self.common.acceptor.promised() {
            return;
        }
        self.common.acceptor.queue_promise(from, ballot, start);
        let deadline = self.common.election_deadline();
        if let RoleState::Follower(follower) = &mut self.state
            && follower.leader.is_none()
            && start > follower.chunk_requested
        {
            // The candidate has received the previous chunks, so its campaign is making progress.
            follower.chunk_requested = start;
            follower.deadline = deadline;
            self.common.expect_leader(None);
        }
    }

    /// Handles a lost connection, which may mean that the peer has crashed. If the peer is the leader, campaigns after
    /// a short random delay.
    pub(crate) fn on_leader_reset(&mut self, peer: ReplicaId) {
        if self.common.contact.leader == Some(peer) {
            self.common.contact.disconnected = true;
        }
        let jitter = self.common.jitter(Ticks(0), self.common.settings.heartbeat);
        let soon = self.common.now.ticks.after(jitter);
        if let RoleState::Follower(follower) = &mut self.state
            && follower.leader == Some(peer)
        {
            follower.deadline = follower.deadline.min(soon);
        }
    }
}
