//! Takes clients' requests from their arrival to their answer: writes, the files that they name, and reads.

use bytes::Bytes;
use d3b::{Answer, BlobReference, Digest, ReplicaId, Slot, Ticket};
use d3b_paxos::types::{ChangeError, Ticks};
use d3b_paxos::{Input, Proposal, Reply, Storage, StorageError};

use crate::active::Active;
use crate::message::{ForwardResult, MemberFailure, PeerMessage, Turn};
use crate::writes::Source;
use crate::{Driver, Effect, Proof, ReadRequest, Stage, TurnRequest, Unavailable, WriteRequest};

/// How many proposals may wait for a slot before peers' commands are refused.
const FORWARDED_MAX: usize = 65_536;

impl<S: Storage + Clone, D: Proof> Driver<S, D> {
    // Writes.

    pub(crate) fn begin_write(&mut self, request: WriteRequest) {
        let (ticket, blob) = (request.ticket, request.blob);
        let unanswering = self.unanswering().or((!self.releases.is_witness()).then_some(Unavailable::Release));
        let added = match (&mut self.stage, unanswering) {
            (Stage::Active(active), None) => active.writes.add(request),
            (_, reason) => Err(reason.unwrap_or(Unavailable::NoQuorum).into()),
        };
        match (added, blob) {
            (Ok(()), Some(reference)) => self.offer(reference),
            (Ok(()), None) => {}
            (Err(failure), _) => self.effects.push(Effect::WriteDone { ticket, result: Err(failure) }),
        }
    }

    /// Gives the waiting writes to the leader, if there is one.
    pub(crate) fn route_writes(&mut self) -> Result<(), StorageError> {
        let me = self.me();
        let Stage::Active(active) = &mut self.stage else { return Ok(()) };
        let Some(leader) = active.leadership.leader.filter(|_| active.writes.has_routable()) else { return Ok(()) };
        let routable = active.writes.take_routable(leader, self.now.ticks);
        for reference in routable.blobs {
            self.offer(reference);
        }
        for (ticket, command) in routable.commands {
            if leader == me {
                self.propose(Source::Client(ticket), command)?;
            } else {
                let message = PeerMessage::Forward { ticket, command };
                self.effects.push(Effect::Send { to: leader, message });
            }
        }
        Ok(())
    }

    /// Sends writes and offers again that were refused, or not answered in time.
    pub(crate) fn retry_writes(&mut self) {
        let me = self.me();
        let Stage::Active(active) = &mut self.stage else { return };
        active.writes.retry_refused();
        active.writes.retry_unacknowledged(self.now.ticks);
        let Active { offers, writes, .. } = &mut **active;
        for reference in offers.due(me, self.now.ticks, |reference| writes.wants_blob(reference)) {
            self.send_offer(reference);
        }
    }

    /// Proposes a command, or holds it back while a transaction has the turn in its database.
    fn propose(&mut self, source: Source, command: Bytes) -> Result<(), StorageError> {
        let Stage::Active(active) = &mut self.stage else { return Ok(()) };
        match active.turns.admit(source, command) {
            Some((source, command)) => self.propose_now(source, command),
            None => Ok(()),
        }
    }

    fn propose_now(&mut self, source: Source, command: Bytes) -> Result<(), StorageError> {
        let (budget, earliest_ms) = (self.budget_of(&command), d3b::command::earliest_ms(&command));
        let Stage::Active(active) = &mut self.stage else { return Ok(()) };
        let id = active.next_proposal();
        active.proposals.insert(id, source);
        let seed = self.start.settings.seed ^ id.0.rotate_left(32);
        self.step(Input::Propose(Proposal { id, command, seed, budget, earliest_ms }))
    }

    pub(crate) fn propose_for_peer(
        &mut self,
        from: ReplicaId,
        ticket: Ticket,
        command: Bytes,
    ) -> Result<(), StorageError> {
        let refused = match &self.stage {
            Stage::Active(active) if active.proposals.len() >= FORWARDED_MAX => Some(ForwardResult::Overloaded),
            Stage::Active(active) if active.removed.is_none() => None,
            _ => Some(ForwardResult::NotLeader { leader: None }),
        };
        match refused {
            Some(result) => {
                self.effects.push(Effect::Send { to: from, message: PeerMessage::ForwardReply { ticket, result } });
                Ok(())
            }
            None => self.propose(Source::Peer(from, ticket), command),
        }
    }

    /// The core has answered a proposal, a change of the configuration or a read, or has news for the driver.
    pub(crate) fn handle_reply(&mut self, reply: Reply) {
        let (id, result) = match reply {
            Reply::Proposed { id, slot, .. } if self.members.is_ours(id) => return self.end_change(id, Ok(slot)),
            Reply::NotLeader { id, .. } | Reply::Overloaded { id } if self.members.is_ours(id) => {
                return self.end_change(id, Err(MemberFailure::NoLeader));
            }
            Reply::Refused { id, error: ChangeError::UnderWay } => {
                return self.end_change(id, Err(MemberFailure::UnderWay));
            }
            Reply::Refused { id, error } => return self.end_change(id, Err(MemberFailure::Refused(error))),
            Reply::Behind { peer, .. } => return self.begin_catch_up(peer, false),
            Reply::Superseded { configuration } => return self.handle_superseded(&configuration),
            Reply::Proposed { id, slot, .. } => (id, ForwardResult::Proposed { slot }),
            Reply::NotLeader { id, leader } => (id, ForwardResult::NotLeader { leader }),
            Reply::Overloaded { id } => (id, ForwardResult::Overloaded),
            Reply::ReadFailed { id } => {
                if let Stage::Active(active) = &mut self.stage {
                    active.reads.fail(id);
                }
                return;
            }
            Reply::TransferEnded { .. } => return,
        };
        let Stage::Active(active) = &mut self.stage else { return };
        match active.proposals.remove(&id) {
            Some(Source::Client(ticket)) => self.handle_forward_reply(self.me(), ticket, result),
            Some(Source::Peer(to, ticket)) => {
                self.effects.push(Effect::Send { to, message: PeerMessage::ForwardReply { ticket, result } });
            }
            None => {}
        }
    }

    /// A replica, perhaps this one, has answered whether it proposed a write.
    pub(crate) fn handle_forward_reply(&mut self, by: ReplicaId, ticket: Ticket, result: ForwardResult) {
        let Stage::Active(active) = &mut self.stage else { return };
        match result {
            ForwardResult::Proposed { .. } => active.writes.proposed(ticket, by),
            ForwardResult::NotLeader { .. } => active.writes.not_proposed(ticket, by),
            ForwardResult::Overloaded => {
                if let Some(failure) = active.writes.overloaded(ticket, by) {
                    self.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
                }
            }
        }
    }

    // Turns of transactions, see [`crate::turns`].

    pub(crate) fn ask_turn(&mut self, request: TurnRequest) {
        let ticket = request.ticket;
        let added = match &mut self.stage {
            Stage::Active(active) => active.turn_requests.add(request),
            _ => false,
        };
        if !added {
            self.effects.push(Effect::TurnDone { ticket, result: None });
        }
    }

    /// Gives the waiting requests for turns to the leader, if there is one.
    pub(crate) fn route_turns(&mut self) {
        let (me, now) = (self.me(), self.now.ticks);
        let Stage::Active(active) = &mut self.stage else { return };
        let Some(leader) = active.leadership.leader.filter(|_| active.turn_requests.has_unsent()) else { return };
        for (ticket, turn, patience_ms) in active.turn_requests.take_unsent(now) {
            if leader == me {
                self.queue_turn((me, ticket), turn, patience_ms);
            } else {
                let message = PeerMessage::TurnRequest { ticket, turn, patience_ms };
                self.effects.push(Effect::Send { to: leader, message });
            }
        }
    }

    /// The leader queues a transaction. Another replica ignores it: the sender will ask the next leader.
    pub(crate) fn queue_turn(&mut self, (from, ticket): (ReplicaId, Ticket), turn: Turn, patience_ms: u64) {
        let (me, until) = (self.me(), Ticks(self.now.ticks.0.saturating_add(patience_ms)));
        let Stage::Active(active) = &mut self.stage else { return };
        if active.leadership.leader == Some(me) && !active.turns.ask((from, ticket), turn, until) {
            self.answer_turn((from, ticket), None);
        }
    }

    /// Ends the turns whose time is over, proposes the writes that waited for them, and gives the next turns.
    pub(crate) fn run_turns(&mut self) -> Result<(), StorageError> {
        let (me, now) = (self.me(), self.now.ticks);
        #[cfg(feature = "planted-bugs")]
        let ends = !self.breaks(crate::Planted::TurnsWithoutEnd);
        #[cfg(not(feature = "planted-bugs"))]
        let ends = true;
        let Stage::Active(active) = &mut self.stage else { return Ok(()) };
        if active.turns.is_empty() {
            return Ok(());
        }
        let leads = active.leadership.leader == Some(me);
        let released =
            if leads { active.turns.release(if ends { now } else { Ticks(0) }) } else { active.turns.take_all() };
        for (source, command) in released {
            self.propose_now(source, command)?;
        }
        let Stage::Active(active) = &mut self.stage else { return Ok(()) };
        let slot = active.core.last();
        for asker in active.turns.grant(now) {
            self.answer_turn(asker, Some(slot));
        }
        Ok(())
    }

    fn answer_turn(&mut self, (to, ticket): (ReplicaId, Ticket), slot: Option<Slot>) {
        if to == self.me() {
            self.handle_turn_reply(ticket, slot);
        } else {
            self.effects.push(Effect::Send { to, message: PeerMessage::TurnReply { ticket, slot } });
        }
    }

    pub(crate) fn handle_turn_reply(&mut self, ticket: Ticket, result: Option<Slot>) {
        if let Stage::Active(active) = &mut self.stage
            && active.turn_requests.remove(ticket)
        {
            self.effects.push(Effect::TurnDone { ticket, result });
        }
    }

    /// A transaction of this replica does not need its turn any more. The leader must know that.
    pub(crate) fn end_turn(&mut self, turn: Turn, committed: bool) {
        let me = self.me();
        let Stage::Active(active) = &mut self.stage else { return };
        if let Some(ticket) = active.turn_requests.forget(&turn.key) {
            self.effects.push(Effect::TurnDone { ticket, result: None });
        }
        match active.leadership.leader {
            Some(leader) if leader == me => self.handle_turn_end(&turn, committed),
            Some(to) => self.effects.push(Effect::Send { to, message: PeerMessage::TurnEnd { turn, committed } }),
            None => {}
        }
    }

    pub(crate) fn handle_turn_end(&mut self, turn: &Turn, committed: bool) {
        if let Stage::Active(active) = &mut self.stage {
            active.turns.end(turn, committed, self.now.ticks);
        }
    }

    /// A connection to a peer has ended. Requests that it carried may be lost.
    pub(crate) fn lose_turns(&mut self, peer: ReplicaId) {
        let Stage::Active(active) = &mut self.stage else { return };
        active.turns.lose(peer);
        if active.leadership.leader == Some(peer) {
            active.turn_requests.send_again();
        }
    }

    // Files of writes: a majority holds them before the write is proposed.

    /// Offers a file to the other members, unless it is offered already.
    fn offer(&mut self, reference: BlobReference) {
        let me = self.me();
        let Stage::Active(active) = &mut self.stage else { return };
        let is_new = active.offers.begin(reference, me, self.now.ticks);
        let held = active.offers.enough(&reference.digest, active.core.configuration());
        if is_new {
            self.send_offer(reference);
        }
        if let Some(held) = held {
            self.blob_held_by_majority(&held);
        }
    }

    fn send_offer(&mut self, reference: BlobReference) {
        self.send_to_members(|_| true, &PeerMessage::BlobOffer { digest: reference.digest, size: reference.size });
    }

    /// A member holds a file that this replica offers.
    pub(crate) fn handle_blob_held(&mut self, from: ReplicaId, digest: &Digest) {
        if let Stage::Active(active) = &mut self.stage
            && let Some(reference) = active.offers.held_by(digest, from, active.core.configuration())
        {
            self.blob_held_by_majority(&reference);
        }
    }

    /// The writes that waited for the file go on. A write without a command only waited for the file, and is done.
    fn blob_held_by_majority(&mut self, held: &BlobReference) {
        let Stage::Active(active) = &mut self.stage else { return };
        for ticket in active.writes.blob_held_by_majority(held, self.now.ticks) {
            let result = Ok((self.applied, Ok(Answer::Results(Vec::new()))));
            self.effects.push(Effect::WriteDone { ticket, result });
        }
    }

    /// A file that a peer offered is on this disk, or could not be fetched.
    pub(crate) fn answer_offer(&mut self, from: ReplicaId, reference: BlobReference, result: Result<(), String>) {
        let digest = reference.digest;
        let message = match result {
            Ok(()) => PeerMessage::BlobHeld { digest },
            Err(reason) => PeerMessage::BlobRefused { digest, reason },
        };
        self.effects.push(Effect::Send { to: from, message });
    }

    // Reads.

    pub(crate) fn begin_read(&mut self, request: &ReadRequest) {
        #[cfg(feature = "planted-bugs")]
        if self.breaks(crate::Planted::QuarantinedAnswers) && matches!(self.stage, Stage::Quarantined(_)) {
            self.effects.push(Effect::ReadDone { ticket: request.ticket, result: Ok(self.applied) });
            return;
        }
        let refused = match (self.unanswering(), &mut self.stage) {
            (None, Stage::Active(active)) => (!active.reads.add(request)).then_some(Unavailable::Overloaded),
            (reason, _) => reason,
        };
        if let Some(reason) = refused {
            self.effects.push(Effect::ReadDone { ticket: request.ticket, result: Err(reason) });
        }
    }

    /// Asks the core for one read index for all reads that have arrived.
    pub(crate) fn ask_reads(&mut self) -> Result<(), StorageError> {
        let Stage::Active(active) = &mut self.stage else { return Ok(()) };
        if active.leadership.leader.is_none() {
            return Ok(());
        }
        match active.reads.ask() {
            Some(id) => self.step(Input::Read(id)),
            None => Ok(()),
        }
    }

    // Time-outs, and the end of taking part.

    /// Answers the requests that have timed out.
    pub(crate) fn expire_requests(&mut self) {
        let Stage::Active(active) = &mut self.stage else { return };
        for (ticket, failure) in active.writes.take_expired(self.now.ticks) {
            self.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
        for ticket in active.turn_requests.take_expired(self.now.ticks) {
            self.effects.push(Effect::TurnDone { ticket, result: None });
        }
        for ticket in active.reads.take_expired(self.now.ticks) {
            self.effects.push(Effect::ReadDone { ticket, result: Err(Unavailable::NoQuorum) });
        }
    }

    /// Replaces the active stage by another one. Requests that are under way get an answer, and the state of the active
    /// stage is dropped.
    pub(crate) fn end_active(&mut self, next: Stage<S>) {
        let Stage::Active(mut active) = std::mem::replace(&mut self.stage, next) else { return };
        let Some(unavailable) = self.unavailable() else { return };
        for (ticket, failure) in active.writes.take_all(&unavailable) {
            self.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
        for ticket in active.turn_requests.take_all() {
            self.effects.push(Effect::TurnDone { ticket, result: None });
        }
        for ticket in active.reads.take_all() {
            self.effects.push(Effect::ReadDone { ticket, result: Err(unavailable.clone()) });
        }
    }
}
