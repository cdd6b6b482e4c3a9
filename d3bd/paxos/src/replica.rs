//! The core's entry point: dispatches inputs to the current role and collects output for the driver.

use std::collections::BTreeMap;

use d3b::{ReplicaId, Slot, mutant};

use crate::acceptor::{AcceptRequest, Acceptor, Persisted};
use crate::candidate::{Candidate, PreCandidate};
use crate::common::{Common, MessageAction};
use crate::follower::Follower;
use crate::interface::{CoreSettings, Input, Ready, Reply, Restored, Role, Status, Storage, StorageError};
use crate::leader::Leader;
use crate::message::{Envelope, Message};
use crate::reads::IndexRequest;
use crate::types::{Ballot, Configuration, LogTime, Now, PersistId, ReadId, Record, Ticks};

/// The current role and its state.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum RoleState {
    Follower(Follower),
    PreCandidate(PreCandidate),
    Candidate(Candidate),
    Leader(Leader),
}

impl RoleState {
    fn as_leader(&mut self) -> Option<&mut Leader> {
        match self {
            RoleState::Leader(leader) => Some(leader),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }
}

/// The consensus state machine for one replica. It performs no I/O other than reading the log through `S`.
///
/// `Eq` and `Hash` ignore batch IDs and statistics, so that a model checker can recognize equivalent states.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Replica<S> {
    pub(crate) common: Common<S>,
    pub(crate) state: RoleState,
    /// A log inconsistency detected at startup. Every call returns it.
    fault: Option<StorageError>,
}

impl<S: Storage> Replica<S> {
    /// Creates the replica at process startup. No batch from a previous process may still be in progress, because the
    /// replica would mistake its [`Input::Persisted`] for one of its own.
    #[must_use]
    pub fn new(settings: CoreSettings, restored: Restored, storage: S, now: Now) -> Replica<S> {
        let lost = restored.applied > restored.last && restored.applied.next() > restored.base;
        let fault = lost.then(|| StorageError {
            message: format!(
                "slot {} was applied, but the log ends at slot {}: acknowledged entries have been lost",
                restored.applied, restored.last
            ),
        });
        let acceptor = Acceptor::new(&restored, storage);
        let mut common = Common::new(settings, restored.configuration, acceptor, now);
        common.applied = restored.applied;
        common.apply_released = restored.applied;
        let follower = Follower::new(&mut common, None);
        Replica { common, state: RoleState::Follower(follower), fault }
    }

    /// Handles one event.
    ///
    /// # Errors
    ///
    /// Fails if the log is unreadable or inconsistent. The replica must stop.
    pub fn step(&mut self, now: Now, input: Input) -> Result<(), StorageError> {
        self.common.now = now;
        self.check()?;
        match input {
            Input::Message(envelope) => return self.on_message(envelope),
            Input::Persisted(id) => return self.on_persisted(id),
            Input::Propose(proposal) => match self.state.as_leader() {
                Some(leader) => leader.propose(&mut self.common, proposal),
                None => self.common.reply(Reply::NotLeader { id: proposal.id, leader: self.leader() }),
            },
            Input::Applied(slot) => {
                debug_assert!(
                    slot <= self.common.apply_released,
                    "a slot was applied before it was released to the driver"
                );
                self.common.applied = self.common.applied.max(slot);
            }
            Input::Read(id) => self.on_read(id),
            Input::ConnectionReset(peer) => {
                self.on_leader_reset(peer);
                if let Some(leader) = self.state.as_leader() {
                    leader.on_follower_reset(peer);
                }
            }
            Input::Receiving(peer) => {
                if self.common.is_participant() && self.restart_timeout_for(peer) {
                    self.common.send(peer, Message::Receiving { ballot: self.promised() });
                }
            }
            Input::Transfer(target) => match self.state.as_leader() {
                Some(leader) => leader.begin_transfer(&mut self.common, target),
                None => self.common.reply(Reply::TransferEnded { handed_over: true }),
            },
            Input::Reconfigure { id, change } => match self.state.as_leader() {
                Some(leader) => leader.reconfigure(&mut self.common, id, &change),
                None => self.common.reply(Reply::NotLeader { id, leader: self.leader() }),
            },
            Input::Vote(may) => {
                self.common.voting_disabled = !may && !mutant!(OldDiskVotes);
            }
            Input::Compact(base) => self.common.acceptor.compact(base),
        }
        Ok(())
    }

    /// Handles expired timeouts.
    ///
    /// # Errors
    ///
    /// Fails if the log is unreadable or inconsistent. The replica must stop.
    pub fn tick(&mut self, now: Now) -> Result<(), StorageError> {
        self.common.now = now;
        self.check()?;
        if !self.common.is_participant() {
            return Ok(());
        }
        let campaign = match &mut self.state {
            RoleState::Follower(follower) => follower.tick(&mut self.common),
            RoleState::PreCandidate(pre) => pre.tick(&mut self.common),
            RoleState::Candidate(candidate) => candidate.tick(&mut self.common),
            RoleState::Leader(leader) => {
                let has_quorum = leader.tick(&mut self.common);
                leader.advance(&mut self.common);
                if !has_quorum {
                    self.follow(None);
                }
                false
            }
        };
        if campaign { self.start_pre_vote() } else { Ok(()) }
    }

    /// Returns when [`Replica::tick`] is next due, assuming no further input, or `None` if no timer is running.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Ticks> {
        if !self.common.is_participant() {
            return None;
        }
        Some(match &self.state {
            RoleState::Follower(follower) => follower.next_deadline(&self.common),
            RoleState::PreCandidate(pre) => pre.repeat_at.min(pre.deadline),
            RoleState::Candidate(candidate) => candidate.repeat_at.min(candidate.deadline),
            RoleState::Leader(leader) => leader.next_deadline(),
        })
    }

    /// Returns the pending work for the driver. Call this after each batch of inputs.
    ///
    /// # Errors
    ///
    /// Fails if the log is unreadable or inconsistent. The replica must stop.
    pub fn ready(&mut self) -> Result<Ready, StorageError> {
        self.check()?;
        if self.common.is_participant() {
            // A sole voter does not need to wait for an election timeout.
            if self.common.is_sole_voter() && self.common.may_campaign() && self.role() == Role::Follower {
                self.start_campaign()?;
            }
            match &mut self.state {
                RoleState::Follower(follower) => follower.ready(&mut self.common),
                RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
                RoleState::Leader(leader) => leader.ready(&mut self.common)?,
            }
        }
        let mut ready = Ready::default();
        self.ready_to_persist(&mut ready)?;
        self.common.ready_to_apply(&mut ready);
        let outbox = std::mem::take(&mut self.common.outbox);
        ready.send_now.extend(outbox.send_now);
        ready.reads = outbox.reads;
        ready.replies = outbox.replies;
        if self.common.voting_disabled {
            for messages in [&mut ready.send_now, &mut ready.send_after_persist] {
                let allowed = std::mem::take(messages).into_iter().filter_map(|mut envelope| {
                    envelope.message = envelope.message.without_vote()?;
                    Some(envelope)
                });
                messages.extend(allowed);
            }
        }
        Ok(ready)
    }

    /// Adds the next batch to `ready`, along with the messages that depend on it or on an earlier batch.
    fn ready_to_persist(&mut self, ready: &mut Ready) -> Result<(), StorageError> {
        let common = &mut self.common;
        ready.persist = common.acceptor.begin_batch(common.settings.message_bytes_max);
        let started = ready.persist.is_some();
        // Responses are deferred until voting is enabled.
        if !common.voting_disabled {
            let responses = common.acceptor.responses(started, &common.reply_header())?;
            let envelope = |(to, message)| common.envelope(to, message);
            ready.send_now.extend(responses.now.into_iter().map(envelope));
            ready.send_after_persist.extend(responses.after.into_iter().map(envelope));
        }
        if let RoleState::Candidate(candidate) = &mut self.state {
            if common.acceptor.promised_durable() >= candidate.ballot() {
                ready.send_now.extend(candidate.requests(common));
            } else if started {
                ready.send_after_persist.extend(candidate.requests(common));
            }
        }
        if mutant!(SendBeforePersist) {
            ready.send_now.append(&mut ready.send_after_persist);
        }
        Ok(())
    }

    // Dispatch.

    fn on_message(&mut self, envelope: Envelope) -> Result<(), StorageError> {
        let too_far = |common: &mut Common<S>| {
            envelope.message.raises_ballot_to().is_some_and(|ballot| common.is_too_far_ahead(ballot))
        };
        match self.common.admit(&envelope) {
            MessageAction::Accept if !too_far(&mut self.common) => {}
            MessageAction::Accept | MessageAction::Drop => {
                self.common.dropped.0 += 1;
                return Ok(());
            }
            MessageAction::Superseded => {
                let configuration = Box::new(self.common.configuration.clone());
                self.common.send(envelope.from, Message::Superseded { configuration });
                return Ok(());
            }
        }
        let from = envelope.from;
        match envelope.message {
            Message::PreVote { round: _, commit, nonce } => self.on_pre_vote(from, commit, nonce),
            Message::PreVoteReply { nonce, granted, promised, commit: _ } => {
                self.common.observe_ballot(promised);
                if let RoleState::PreCandidate(pre) = &mut self.state
                    && pre.on_pre_vote_reply(&self.common, from, nonce, granted)
                {
                    return self.start_campaign();
                }
            }
            Message::Prepare { ballot, from: start } => self.on_prepare(from, ballot, start),
            message @ Message::Promise { .. } => return self.on_promise(from, message),
            Message::PromiseMore { ballot, from: start } => self.on_promise_more(from, ballot, start),
            Message::Accept { ballot, start, entries, commit, round, time } => {
                self.on_accept(from, AcceptRequest { ballot, start, entries, commit, round }, time);
            }
            message @ Message::Accepted { .. } => {
                if let Some(leader) = self.state.as_leader() {
                    leader.on_accepted(&mut self.common, from, &message);
                }
            }
            Message::Nack { ballot, promised, want, round } => {
                self.common.observe_ballot(promised);
                return self.on_nack(from, ballot, promised, want, round);
            }
            Message::ReadIndex { read, ballot } => match self.state.as_leader() {
                Some(leader) => leader.on_read_index(&mut self.common, from, read, ballot),
                None => self.common.send(from, Message::ReadIndexReply { ballot: self.promised(), read, index: None }),
            },
            Message::ReadIndexReply { ballot: _, read, index } => {
                if let RoleState::Follower(follower) = &mut self.state {
                    follower.on_read_index_reply(&mut self.common, from, read, index);
                }
            }
            Message::TimeoutNow { ballot } => {
                // The leader is transferring leadership to this replica.
                if self.leader() == Some(from) && ballot == self.promised() {
                    return self.start_campaign();
                }
            }
            Message::Behind { ballot, base } => {
                if let RoleState::Follower(follower) = &self.state {
                    follower.on_behind(&mut self.common, from, ballot, base);
                }
            }
            Message::Superseded { configuration } => {
                // This replica may have adopted the configuration since it sent the request.
                if envelope.epoch > self.common.configuration.epoch {
                    self.common.reply(Reply::Superseded { configuration });
                }
            }
            Message::Receiving { ballot } => {
                if ballot == self.promised() {
                    self.restart_timeout_for(from);
                }
            }
        }
        Ok(())
    }

    /// Restarts the timeout that waits for `peer`, because a transfer to or from it is making progress. Returns false if
    /// this replica is not waiting for it.
    fn restart_timeout_for(&mut self, peer: ReplicaId) -> bool {
        let has_promised = self.promised().replica == peer;
        match &mut self.state {
            RoleState::Follower(follower) if has_promised => follower.await_transfer(&mut self.common),
            RoleState::Candidate(candidate) if self.common.configuration.votes(peer) => {
                candidate.await_transfer(&mut self.common);
            }
            RoleState::Leader(leader) => leader.hear_from(peer, self.common.now.ticks),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => return false,
        }
        true
    }

    fn on_read(&mut self, id: ReadId) {
        match &mut self.state {
            RoleState::Leader(leader) => leader.read(IndexRequest::Own(id)),
            RoleState::Follower(follower) => follower.read(&mut self.common, id),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => self.common.reply(Reply::ReadFailed { id }),
        }
    }

    fn on_persisted(&mut self, id: PersistId) -> Result<(), StorageError> {
        let before = self.common.acceptor.promised_durable();
        let adopted = match self.common.acceptor.persisted(id) {
            Persisted::Nothing => return Ok(()),
            Persisted::Records => None,
            Persisted::Adopted(configuration) => Some(configuration),
        };
        self.restart_campaign_timeout(before);
        if let Some(configuration) = adopted {
            self.adopt(configuration)?;
        }
        self.lead_if_promised()?;
        if let Some(leader) = self.state.as_leader() {
            leader.advance(&mut self.common);
        }
        Ok(())
    }

    /// Switches to a configuration that is chosen and locally durable. A ballot belongs to a single membership, so a
    /// leader must win a new one if the members change. It must also do so if it only found the configuration in phase 1,
    /// because it has then ignored the later slots.
    fn adopt(&mut self, configuration: Configuration) -> Result<(), StorageError> {
        let keeps_members = configuration.members == self.common.configuration.members;
        self.common.configuration = configuration;
        match &mut self.state {
            RoleState::Leader(leader)
                if keeps_members && (leader.barrier_chosen() || mutant!(BallotKeptWithoutBarrier)) =>
            {
                leader.begin_epoch(&mut self.common);
                Ok(())
            }
            RoleState::Leader(_) => self.start_campaign(),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.follow(None);
                Ok(())
            }
            RoleState::Follower(_) => Ok(()),
        }
    }

    /// Changes the role, failing any requests that are waiting on the old one.
    pub(crate) fn change_role(&mut self, state: RoleState) {
        match std::mem::replace(&mut self.state, state) {
            RoleState::Follower(follower) => follower.leave(&mut self.common),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
            RoleState::Leader(leader) => leader.leave(&mut self.common),
        }
    }

    fn check(&self) -> Result<(), StorageError> {
        self.fault.clone().map_or(Ok(()), Err)
    }

    // Queries.

    /// Returns the log time last announced by a leader and when it was announced, or `None` if no leader has been heard
    /// from.
    #[must_use]
    pub fn log_time(&self) -> Option<(LogTime, Ticks)> {
        match &self.state {
            RoleState::Leader(leader) => Some((leader.log_time(&self.common), self.common.now.ticks)),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => self.common.log_time.0,
        }
    }

    /// Whether this replica is the leader, and is transferring leadership.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        matches!(&self.state, RoleState::Leader(leader) if leader.transferring())
    }

    /// Returns the current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<ReplicaId> {
        match &self.state {
            RoleState::Follower(follower) => follower.leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
            RoleState::Leader(leader) => Some(leader.ballot().replica),
        }
    }

    #[must_use]
    pub fn role(&self) -> Role {
        match &self.state {
            RoleState::Follower(_) => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// Returns the highest ballot that this replica has promised, durable or not.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.common.acceptor.promised()
    }

    /// Returns the number of messages dropped since startup because they were malformed or had the wrong cluster, epoch
    /// or recipient.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.common.dropped.0
    }

    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        &self.common.configuration
    }

    /// Returns the ID of the batch that is being persisted, if any.
    #[must_use]
    pub fn outstanding(&self) -> Option<PersistId> {
        self.common.acceptor.outstanding()
    }

    /// Returns the last slot that this replica should have, according to its leader. Returns `None` if there is no
    /// leader, or if this replica is the leader and its barrier is not yet chosen.
    #[must_use]
    pub fn expected_upto(&self) -> Option<Slot> {
        match &self.state {
            RoleState::Follower(follower) => follower.leader.map(|_| self.common.acceptor.expected_upto()),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
            RoleState::Leader(leader) => leader.barrier_chosen().then(|| self.common.acceptor.leader_commit()),
        }
    }

    /// Returns the last slot that is locally durable at the leader's ballot.
    #[must_use]
    pub fn upto_durable(&self) -> Slot {
        self.common.acceptor.upto_durable()
    }

    /// Returns the last slot in the log, at any ballot.
    #[must_use]
    pub fn last(&self) -> Slot {
        self.common.acceptor.last()
    }

    /// Returns the local commit index.
    #[must_use]
    pub fn commit(&self) -> Slot {
        self.common.acceptor.commit()
    }

    #[must_use]
    pub fn status(&self) -> Status {
        let acceptor = &self.common.acceptor;
        let leader = if let RoleState::Leader(leader) = &self.state { Some(leader) } else { None };
        Status {
            role: self.role(),
            leader: self.leader(),
            promised: acceptor.promised(),
            commit: acceptor.commit(),
            applied: self.common.applied,
            last: if leader.is_some() { acceptor.upto() } else { acceptor.last() },
            base: acceptor.base(),
            barrier_chosen: leader.is_some_and(Leader::barrier_chosen),
            peers: leader.map_or_else(BTreeMap::new, |leader| leader.peer_status(&self.common)),
            transferring: self.is_transferring(),
            votes: self.common.votes() && !self.common.voting_disabled,
            changing: acceptor.is_changing(),
            dropped: self.common.dropped.0,
        }
    }

    /// Returns the record in `slot`, durable or not, or `None` if the slot is outside the log.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn record(&self, slot: Slot) -> Result<Option<Record>, StorageError> {
        self.common.acceptor.record(slot)
    }

    #[must_use]
    pub fn storage(&self) -> &S {
        &self.common.acceptor.storage
    }

    /// Gives mutable access to storage, for tests that simulate the disk.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.common.acceptor.storage
    }
}
