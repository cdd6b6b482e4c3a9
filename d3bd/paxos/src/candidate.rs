//! The candidate role: collects pre-votes, then runs phase 1.
//!
//! A pre-vote is not a promise and is never persisted. Phase 1 collects promises from a quorum, along with every record
//! that those acceptors hold above the candidate's commit index.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{ReplicaId, Slot, mutant};

use crate::common::Common;
use crate::interface::{Reply, Storage, StorageError};
use crate::leader::Leader;
use crate::message::{Envelope, Message};
use crate::replica::{Replica, RoleState};
use crate::types::{Ballot, Record, Ticks, mix};

/// Collects pre-votes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PreCandidate {
    /// Identifies the request.
    nonce: u64,
    /// The other voters that granted their pre-vote.
    grants: BTreeSet<ReplicaId>,
    /// When to resend the request. Messages can be lost, and a voter's decision can change.
    pub(crate) repeat_at: Ticks,
    /// When the grants expire.
    pub(crate) deadline: Ticks,
}

/// The promise chunks received from one member so far.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct MemberPromise {
    /// The first slot of the next chunk. `None` when the promise is complete.
    next: Option<Slot>,
    /// The member's commit index.
    pub(crate) commit: Slot,
    /// The member's wall clock.
    pub(crate) clock_ms: u64,
    /// The last slot in the member's log, at any ballot.
    pub(crate) last: Slot,
}

/// Collects promises (phase 1).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Candidate {
    ballot: Ballot,
    /// The first slot covered by phase 1: the local commit index plus one at the start of the campaign.
    from: Slot,
    promises: BTreeMap<ReplicaId, MemberPromise>,
    /// The highest-ballot record from any promise, for each slot starting at `from`. It has no gaps, because no
    /// member's log has gaps.
    merged: Vec<Record>,
    /// Whether to send a request to each member whose promise is incomplete.
    requests_due: bool,
    /// When to resend the requests.
    pub(crate) repeat_at: Ticks,
    /// When the campaign times out. Extended whenever it makes progress.
    pub(crate) deadline: Ticks,
}

/// The result of phase 1, used to initialize the leader.
#[derive(Debug)]
pub(crate) struct PhaseOneResult {
    pub(crate) ballot: Ballot,
    /// The values to re-propose, in slot order and without gaps. They may start below the local commit index.
    pub(crate) found: Vec<Record>,
    /// The complete promises of the other members.
    pub(crate) promises: BTreeMap<ReplicaId, MemberPromise>,
}

/// Merges a member's records into `merged`, keeping the record with the highest ballot in each slot.
fn merge(merged: &mut Vec<Record>, from: Slot, records: Vec<Record>) {
    for record in records {
        let Some(index) = record.slot.0.checked_sub(from.0).and_then(|index| usize::try_from(index).ok()) else {
            continue;
        };
        // Chunks arrive in order and without gaps, so a new slot is always the next one.
        if index == merged.len() {
            merged.push(record);
        } else if let Some(held) = merged.get_mut(index)
            && (record.ballot > held.ballot) != mutant!(AnyValueInPhaseOne)
        {
            *held = record;
        }
    }
}

impl PreCandidate {
    fn send_requests<S: Storage>(&self, common: &mut Common<S>) {
        let round = common.next_round();
        let commit = common.acceptor.commit();
        for id in common.voters() {
            common.send(id, Message::PreVote { round, commit, nonce: self.nonce });
        }
    }

    /// Handles timeouts. Returns whether to restart the pre-vote.
    pub(crate) fn tick<S: Storage>(&mut self, common: &mut Common<S>) -> bool {
        let now = common.now.ticks;
        if now >= self.deadline {
            return true;
        }
        if now >= self.repeat_at {
            self.repeat_at = now.after(common.settings.heartbeat);
            self.send_requests(common);
        }
        false
    }

    /// Records a pre-vote response. Returns whether a quorum has granted the pre-vote.
    pub(crate) fn on_pre_vote_reply<S: Storage>(
        &mut self,
        common: &Common<S>,
        from: ReplicaId,
        nonce: u64,
        granted: bool,
    ) -> bool {
        if self.nonce != nonce || !common.configuration.votes(from) {
            return false;
        }
        if granted {
            self.grants.insert(from);
        } else {
            self.grants.remove(&from);
        }
        self.grants.len() + 1 >= common.majority()
    }
}

impl Candidate {
    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Returns the requests that are due. They must not be sent until the candidate's ballot is durable.
    pub(crate) fn requests<S: Storage>(&mut self, common: &Common<S>) -> Vec<Envelope> {
        if !std::mem::take(&mut self.requests_due) {
            return Vec::new();
        }
        let mut envelopes = Vec::new();
        for id in common.voters() {
            let message = match self.promises.get(&id).map(|promised| promised.next) {
                None => Message::Prepare { ballot: self.ballot, from: self.from },
                Some(Some(next)) => Message::PromiseMore { ballot: self.ballot, from: next },
                Some(None) => continue,
            };
            envelopes.push(common.envelope(id, message));
        }
        envelopes
    }

    /// Extends the campaign while a promise is in transit. Each repeated request would queue another copy behind it.
    pub(crate) fn await_transfer<S: Storage>(&mut self, common: &mut Common<S>) {
        self.deadline = self.deadline.max(common.election_deadline());
        self.repeat_at = common.now.ticks.after(Ticks(common.settings.election_timeout_min.0 / 2));
        common.expect_leader(None);
    }

    /// Handles timeouts. Returns whether the campaign has failed. The timeout starts when the candidate's ballot is
    /// durable, so that a slow disk cannot cause endless campaigns.
    pub(crate) fn tick<S: Storage>(&mut self, common: &mut Common<S>) -> bool {
        let now = common.now.ticks;
        if now >= self.repeat_at {
            self.repeat_at = now.after(common.settings.heartbeat);
            self.requests_due = true;
        }
        if now < self.deadline {
            return false;
        }
        if common.acceptor.is_promising() {
            self.deadline = common.election_deadline();
            return false;
        }
        common.campaigns_failed = common.campaigns_failed.saturating_add(1);
        true
    }
}

impl<S: Storage> Replica<S> {
    // Pre-vote.

    /// Asks the other voters for their pre-votes. A sole voter campaigns immediately.
    pub(crate) fn start_pre_vote(&mut self) -> Result<(), StorageError> {
        if !self.common.may_campaign() {
            self.follow(None);
            return Ok(());
        }
        if self.common.is_sole_voter() {
            return self.start_campaign();
        }
        let deadline = self.common.election_deadline();
        let round = self.common.next_round();
        let now = self.common.now.ticks;
        let nonce = mix(self.common.settings.seed, &[now.0, round]);
        let repeat_at = now.after(self.common.settings.heartbeat);
        self.change_role(RoleState::PreCandidate(PreCandidate { nonce, grants: BTreeSet::new(), repeat_at, deadline }));
        if let RoleState::PreCandidate(pre) = &self.state {
            pre.send_requests(&mut self.common);
        }
        Ok(())
    }

    /// Handles a pre-vote request.
    ///
    /// A member with a higher commit index rejects the request, so that an up-to-date candidate wins. It then starts
    /// its own pre-vote early, since it may be the only other member to notice that there is no leader. After a longer
    /// period without a leader it grants its pre-vote to any candidate: the most up-to-date replica may be partitioned,
    /// and phase 1 brings any other up to date.
    pub(crate) fn on_pre_vote(&mut self, from: ReplicaId, commit: Slot, nonce: u64) {
        // A second campaign would only abort the current one. With slow disks, this could livelock.
        let busy = match &self.state {
            RoleState::Leader(_) => true,
            RoleState::Candidate(candidate) => self.common.now.ticks < candidate.deadline,
            RoleState::Follower(_) | RoleState::PreCandidate(_) => false,
        };
        let is_open = !busy && !self.common.acceptor.is_promising() && self.common.allows_campaign(from);
        let own = self.common.acceptor.commit();
        let granted = is_open && (commit >= own || self.common.accepts_any_candidate());
        let promised = self.common.acceptor.promised();
        self.common.send(from, Message::PreVoteReply { nonce, granted, promised, commit: own });
        if is_open && !granted {
            let soon = self.common.now.ticks.after(self.common.settings.heartbeat);
            if let RoleState::Follower(follower) = &mut self.state {
                follower.deadline = follower.deadline.min(soon);
            }
        }
    }

    // Phase 1.

    pub(crate) fn start_campaign(&mut self) -> Result<(), StorageError> {
        let round = self.common.next_round();
        if round > Ballot::ROUND_MAX || !self.common.may_campaign() {
            self.follow(None);
            return Ok(());
        }
        let ballot = Ballot { round, replica: self.common.id() };
        self.common.acceptor.promise(ballot);
        let now = self.common.now.ticks;
        self.common.expect_leader(None);
        let candidate = Candidate {
            ballot,
            from: self.common.acceptor.commit().next(),
            promises: BTreeMap::new(),
            merged: Vec::new(),
            requests_due: true,
            repeat_at: now.after(self.common.settings.heartbeat),
            deadline: self.common.election_deadline(),
        };
        self.change_role(RoleState::Candidate(candidate));
        self.lead_if_promised()
    }

    /// Restarts the campaign timeout once the local promise is durable. Until then, a candidate cannot request promises
    /// and a follower cannot send its promise.
    pub(crate) fn restart_campaign_timeout(&mut self, durable_before: Ballot) {
        let promised = self.common.acceptor.promised();
        if durable_before >= promised || self.common.acceptor.is_promising() {
            return;
        }
        let deadline = self.common.election_deadline();
        match &mut self.state {
            RoleState::Candidate(candidate) => {
                candidate.deadline = deadline.after(self.common.campaign_backoff());
                self.common.expect_leader(None);
            }
            RoleState::Follower(follower) if follower.leader.is_none() => {
                follower.deadline = deadline;
                self.common.expect_leader(None);
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Leader(_) => {}
        }
    }

    /// Handles one chunk of a promise.
    pub(crate) fn on_promise(&mut self, from: ReplicaId, chunk: Message) -> Result<(), StorageError> {
        let Message::Promise { ballot, commit, log_start, from: start, records, next, clock_ms } = chunk else {
            return Ok(());
        };
        let deadline = self.common.election_deadline();
        let RoleState::Candidate(candidate) = &mut self.state else { return Ok(()) };
        if candidate.ballot != ballot || !self.common.configuration.votes(from) {
            return Ok(());
        }
        if log_start > candidate.from {
            // The member has compacted slots that this replica is missing. They are chosen, so this replica must catch
            // up before it can lead.
            self.common.reply(Reply::Behind { peer: from, base: log_start });
            self.follow(None);
            return Ok(());
        }
        let expected = candidate.promises.get(&from).map_or(Some(candidate.from), |promised| promised.next);
        let end = start.previous().0 + records.len() as u64;
        let is_valid = next.map_or(end >= commit.0, |next| next.0 == end + 1 && next > start);
        if expected != Some(start) || !is_valid {
            return Ok(());
        }
        merge(&mut candidate.merged, candidate.from, records);
        candidate.promises.insert(from, MemberPromise { next, commit, clock_ms, last: Slot(end) });
        candidate.deadline = candidate.deadline.max(deadline);
        self.common.expect_leader(None);
        if let Some(next) = next {
            self.common.send(from, Message::PromiseMore { ballot, from: next });
        }
        self.lead_if_promised()
    }

    /// Becomes the leader if a quorum has promised. The local promise counts only once it is durable.
    pub(crate) fn lead_if_promised(&mut self) -> Result<(), StorageError> {
        let RoleState::Candidate(candidate) = &self.state else { return Ok(()) };
        if self.common.acceptor.adoptable().is_some() {
            // A new configuration was chosen during the campaign, and governs the slots that the campaign covers.
            self.follow(None);
            return Ok(());
        }
        let complete = candidate.promises.values().filter(|promised| promised.next.is_none()).count();
        if self.common.acceptor.promised_durable() < candidate.ballot || complete + 1 < self.common.majority() {
            return Ok(());
        }
        let Candidate { ballot, from, promises, mut merged, .. } = candidate.clone();
        merge(&mut merged, from, local_records(&self.common, from)?);
        let promises = promises.into_iter().filter(|(_, promised)| promised.next.is_none()).collect();
        let leader = Leader::new(&mut self.common, PhaseOneResult { ballot, found: merged, promises })?;
        self.change_role(RoleState::Leader(leader));
        Ok(())
    }
}

/// Reads all locally accepted records starting at `from`.
fn local_records<S: Storage>(common: &Common<S>, from: Slot) -> Result<Vec<Record>, StorageError> {
    let acceptor = &common.acceptor;
    let mut records: Vec<Record> = Vec::new();
    let mut slot = from;
    while slot <= acceptor.last() {
        records.extend(acceptor.read(slot, acceptor.last(), common.settings.message_bytes_max)?);
        slot = records.last().map_or(slot, |record| record.slot).next();
    }
    Ok(records)
}
