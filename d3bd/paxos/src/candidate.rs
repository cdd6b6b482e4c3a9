//! The candidate: asks for pre-votes, then runs phase one.
//!
//! A pre-vote promises nothing and leaves no trace on any disk. Phase one collects a quorum of promises, together with
//! everything that their senders have accepted above the candidate's commit.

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
    /// When to ask again, since messages get lost and members change their mind.
    pub(crate) repeat_at: Ticks,
    /// When the grants expire.
    pub(crate) deadline: Ticks,
}

/// What one member has promised so far.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct MemberPromise {
    /// The first slot of the next chunk. `None` when the promise is complete.
    next: Option<Slot>,
    /// The member's commit.
    pub(crate) commit: Slot,
    /// The member's wall clock.
    pub(crate) clock_ms: u64,
    /// The last slot of the member's log, at any ballot.
    pub(crate) last: Slot,
}

/// Collects promises: phase one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Candidate {
    ballot: Ballot,
    /// The first slot that phase one asks about: the own commit plus one at the start of the campaign.
    from: Slot,
    promises: BTreeMap<ReplicaId, MemberPromise>,
    /// For every slot from `from` on, the record with the highest ballot that any promise contained. It has no gaps,
    /// because no member's log has any.
    merged: Vec<Record>,
    /// Whether to send a request to each member whose promise is not complete.
    requests_due: bool,
    /// When to ask again.
    pub(crate) repeat_at: Ticks,
    /// When the campaign has failed. Each sign of progress moves it.
    pub(crate) deadline: Ticks,
}

/// The result of phase one, with which a leader begins.
#[derive(Debug)]
pub(crate) struct PhaseOneResult {
    pub(crate) ballot: Ballot,
    /// The values to propose again, by ascending slot and without gaps. They may begin below the own commit.
    pub(crate) found: Vec<Record>,
    /// The complete promises of the other members.
    pub(crate) promises: BTreeMap<ReplicaId, MemberPromise>,
}

/// Merges a member's records into `merged`. For each slot the record of the higher ballot wins.
fn merge(merged: &mut Vec<Record>, from: Slot, records: Vec<Record>, lowest: bool) {
    for record in records {
        let Some(index) = record.slot.0.checked_sub(from.0).and_then(|index| usize::try_from(index).ok()) else {
            continue;
        };
        // Chunks arrive in order and without gaps, so a slot that is not there yet is the next one.
        if index == merged.len() {
            merged.push(record);
        } else if let Some(held) = merged.get_mut(index)
            && (record.ballot > held.ballot) != lowest
        {
            *held = record;
        }
    }
}

impl PreCandidate {
    fn ask<S: Storage>(&self, common: &mut Common<S>) {
        let round = common.next_round();
        let commit = common.acceptor.commit();
        for id in common.voters() {
            common.send(id, Message::PreVote { round, commit, nonce: self.nonce });
        }
    }

    /// Handles the pre-candidate's timeouts. Returns whether to start over.
    pub(crate) fn tick<S: Storage>(&mut self, common: &mut Common<S>) -> bool {
        let now = common.now.ticks;
        if now >= self.deadline {
            return true;
        }
        if now >= self.repeat_at {
            self.repeat_at = now.after(common.settings.heartbeat);
            self.ask(common);
        }
        false
    }

    /// Counts an answer. Returns whether a quorum has granted its pre-votes.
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

    /// The requests that are due. They may only be sent when the own ballot is durable.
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

    pub(crate) fn has_requests(&self) -> bool {
        self.requests_due
    }

    /// Handles the candidate's timeouts. Returns whether the campaign has failed. The time counts from when the own
    /// ballot is durable, so that a slow disk does not make a replica campaign for ever.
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

    /// Asks the other voters whether they would promise. A single voter campaigns at once.
    pub(crate) fn start_pre_vote(&mut self) -> Result<(), StorageError> {
        if !self.common.may_campaign() {
            self.follow(None);
            return Ok(());
        }
        if self.common.is_alone() {
            return self.start_campaign();
        }
        let deadline = self.common.election_deadline();
        let round = self.common.next_round();
        let now = self.common.now.ticks;
        let nonce = mix(self.common.settings.seed, &[now.0, round]);
        let repeat_at = now.after(self.common.settings.heartbeat);
        self.change_role(RoleState::PreCandidate(PreCandidate { nonce, grants: BTreeSet::new(), repeat_at, deadline }));
        if let RoleState::PreCandidate(pre) = &self.state {
            pre.ask(&mut self.common);
        }
        Ok(())
    }

    /// Answers a pre-vote request. A member with a higher commit refuses, so that an up-to-date candidate wins. It then
    /// soon asks for pre-votes itself, since it may be the only one that notices that there is no leader. After a while
    /// it grants its pre-vote to any candidate: the most up-to-date one may be cut off, and phase one brings any other
    /// up to date.
    pub(crate) fn on_pre_vote(&mut self, from: ReplicaId, commit: Slot, nonce: u64) {
        // A second campaign would only end the current one. With slow disks that could repeat for ever.
        let busy = match &self.state {
            RoleState::Leader(_) => true,
            RoleState::Candidate(candidate) => self.common.now.ticks < candidate.deadline,
            RoleState::Follower(_) | RoleState::PreCandidate(_) => false,
        };
        let quiet = !busy && !self.common.acceptor.is_promising() && self.common.welcomes_campaign(from);
        let own = self.common.acceptor.commit();
        let granted = quiet && (commit >= own || self.common.accepts_any_candidate());
        let promised = self.common.acceptor.promised();
        self.common.send(from, Message::PreVoteReply { nonce, granted, promised, commit: own });
        if quiet && !granted {
            let soon = self.common.now.ticks.after(self.common.settings.heartbeat);
            if let RoleState::Follower(follower) = &mut self.state {
                follower.deadline = follower.deadline.min(soon);
            }
        }
    }

    // Phase one.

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

    /// Restarts the timeout of a campaign when this replica's promise has become durable. Only now can the own campaign
    /// ask the others for promises, and only now does another candidate get this one.
    pub(crate) fn begin_waiting(&mut self, durable_before: Ballot) {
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
            // The member has cut slots that this replica does not have. They are chosen, so it must catch up before it
            // leads.
            self.common.reply(Reply::Behind { peer: from, base: log_start });
            self.follow(None);
            return Ok(());
        }
        let expected = candidate.promises.get(&from).map_or(Some(candidate.from), |promised| promised.next);
        let end = start.previous().0 + records.len() as u64;
        let whole = next.map_or(end >= commit.0, |next| next.0 == end + 1 && next > start);
        if expected != Some(start) || !whole {
            return Ok(());
        }
        let lowest = mutant!(AnyValueInPhaseOne);
        merge(&mut candidate.merged, candidate.from, records, lowest);
        candidate.promises.insert(from, MemberPromise { next, commit, clock_ms, last: Slot(end) });
        candidate.deadline = candidate.deadline.max(deadline);
        self.common.expect_leader(None);
        if let Some(next) = next {
            self.common.send(from, Message::PromiseMore { ballot, from: next });
        }
        self.lead_if_promised()
    }

    /// Leads if a quorum has promised. The own promise counts when it is durable.
    pub(crate) fn lead_if_promised(&mut self) -> Result<(), StorageError> {
        let RoleState::Candidate(candidate) = &self.state else { return Ok(()) };
        if self.common.acceptor.adoptable().is_some() {
            // Another configuration was chosen meanwhile. It governs the slots of this campaign.
            self.follow(None);
            return Ok(());
        }
        let own = usize::from(self.common.acceptor.promised_durable() >= candidate.ballot);
        let complete = |promised: &&MemberPromise| promised.next.is_none();
        if own == 0 || candidate.promises.values().filter(complete).count() + own < self.common.majority() {
            return Ok(());
        }
        let Candidate { ballot, from, promises, mut merged, .. } = candidate.clone();
        let lowest = mutant!(AnyValueInPhaseOne);
        merge(&mut merged, from, own_records(&self.common, from)?, lowest);
        let promises = promises.into_iter().filter(|(_, promised)| promised.next.is_none()).collect();
        let leader = Leader::new(&mut self.common, PhaseOneResult { ballot, found: merged, promises })?;
        self.change_role(RoleState::Leader(leader));
        Ok(())
    }
}

/// Everything that this replica has accepted from a slot on.
fn own_records<S: Storage>(common: &Common<S>, from: Slot) -> Result<Vec<Record>, StorageError> {
    let acceptor = &common.acceptor;
    let mut records: Vec<Record> = Vec::new();
    let mut slot = from;
    while slot <= acceptor.last() {
        records.extend(acceptor.read(slot, acceptor.last(), common.settings.message_bytes_max)?);
        slot = records.last().map_or(slot, |record| record.slot).next();
    }
    Ok(records)
}
