//! Takes clients' requests from their arrival to their answer: writes, the files that they name, and reads.

use bytes::Bytes;
use d3b::{BlobReference, Digest, OperationResult, ReplicaId, Slot, Ticket, mutant};
use d3b_paxos::types::{ProposalId, Ticks};
use d3b_paxos::{Input, Proposal, Storage, StorageError};

use crate::active::Active;
use crate::message::{ForwardResult, PeerMessage, Turn};
use crate::writes::Source;
use crate::{DurabilityProof, Effect, Local, ReadRequest, Stage, TurnRequest, Unavailable, WriteRequest};

/// How many proposals may wait for a slot before peers' commands are refused.
const FORWARDED_MAX: usize = 65_536;

/// Moves the requests of the [`Active`] stage on.
pub(crate) struct Requests<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
}

impl<S: Storage + Clone, D: DurabilityProof> Requests<'_, S, D> {
    // Writes.

    pub(crate) fn begin_write(&mut self, request: WriteRequest) {
        let ticket = request.ticket;
        let blob = request.blob;
        let unanswering =
            self.local.unanswering().or((!self.local.releases.is_witness()).then_some(Unavailable::Release));
        let added = match (&mut self.local.stage, unanswering) {
            (Stage::Active(active), None) => active.writes.add(request),
            (_, reason) => Err(reason.unwrap_or(Unavailable::NoQuorum).into()),
        };
        match (added, blob) {
            (Ok(()), Some(reference)) => self.offer(reference),
            (Ok(()), None) => {}
            (Err(failure), _) => self.local.effects.push(Effect::WriteDone { ticket, result: Err(failure) }),
        }
    }

    /// Gives the waiting writes to the leader, if there is one.
    pub(crate) fn route_writes(&mut self) -> Result<(), StorageError> {
        let me = self.local.me();
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        let Some(leader) = active.leadership.leader.filter(|_| active.writes.has_routable()) else { return Ok(()) };
        let routable = active.writes.take_routable(leader, self.local.now.ticks);
        for reference in routable.blobs {
            self.offer(reference);
        }
        for (ticket, command) in routable.commands {
            if leader == me {
                self.propose(Source::Client(ticket), command)?;
            } else {
                let message = PeerMessage::Forward { ticket, command };
                self.local.effects.push(Effect::Send { to: leader, message });
            }
        }
        Ok(())
    }

    /// Sends writes and offers again that were refused, or not answered in time.
    pub(crate) fn retry_writes(&mut self) {
        let me = self.local.me();
        let Stage::Active(active) = &mut self.local.stage else { return };
        active.writes.retry_refused();
        active.writes.retry_unacknowledged(self.local.now.ticks);
        let Active { offers, writes, .. } = &mut **active;
        for reference in offers.due(me, self.local.now.ticks, |reference| writes.wants_blob(reference)) {
            self.send_offer(reference);
        }
    }

    /// Proposes a command, or holds it back while a transaction has the turn in its database.
    fn propose(&mut self, source: Source, command: Bytes) -> Result<(), StorageError> {
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        match active.turns.admit(source, command) {
            Some((source, command)) => self.propose_now(source, command),
            None => Ok(()),
        }
    }

    fn propose_now(&mut self, source: Source, command: Bytes) -> Result<(), StorageError> {
        let budget = self.local.budget_of(&command);
        let earliest_ms = d3b::command::earliest_ms(&command);
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        let id = active.next_proposal();
        active.proposals.insert(id, source);
        let seed = self.local.start.settings.seed ^ id.0.rotate_left(32);
        self.local.step(Input::Propose(Proposal { id, command, seed, budget, earliest_ms }))
    }

    pub(crate) fn propose_for_peer(
        &mut self,
        from: ReplicaId,
        ticket: Ticket,
        command: Bytes,
    ) -> Result<(), StorageError> {
        let refused = match &self.local.stage {
            Stage::Active(active) if active.proposals.len() >= FORWARDED_MAX => Some(ForwardResult::Overloaded),
            Stage::Active(active) if active.removed.is_none() => None,
            _ => Some(ForwardResult::NotLeader { leader: None }),
        };
        match refused {
            Some(result) => {
                self.local
                    .effects
                    .push(Effect::Send { to: from, message: PeerMessage::ForwardReply { ticket, result } });
                Ok(())
            }
            None => self.propose(Source::Peer(from, ticket), command),
        }
    }

    /// The core has answered whether it proposed a write.
    pub(crate) fn end_proposal(&mut self, id: ProposalId, result: ForwardResult) {
        let Stage::Active(active) = &mut self.local.stage else { return };
        match active.proposals.remove(&id) {
            Some(Source::Client(ticket)) => self.handle_forward_reply(self.local.me(), ticket, result),
            Some(Source::Peer(to, ticket)) => {
                self.local.effects.push(Effect::Send { to, message: PeerMessage::ForwardReply { ticket, result } });
            }
            None => {}
        }
    }

    /// A replica, perhaps this one, has answered whether it proposed a write.
    pub(crate) fn handle_forward_reply(&mut self, by: ReplicaId, ticket: Ticket, result: ForwardResult) {
        let Stage::Active(active) = &mut self.local.stage else { return };
        match result {
            ForwardResult::Proposed { .. } => active.writes.proposed(ticket, by),
            ForwardResult::NotLeader { .. } => active.writes.not_proposed(ticket, by),
            ForwardResult::Overloaded => {
                if let Some(failure) = active.writes.overloaded(ticket, by) {
                    self.local.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
                }
            }
        }
    }

    // Turns of transactions, see [`crate::turns`].

    pub(crate) fn ask_turn(&mut self, request: TurnRequest) {
        let ticket = request.ticket;
        let added = match &mut self.local.stage {
            Stage::Active(active) => active.turn_requests.add(request),
            _ => false,
        };
        if !added {
            self.local.effects.push(Effect::TurnDone { ticket, result: None });
        }
    }

    /// Gives the waiting requests for turns to the leader, if there is one.
    pub(crate) fn route_turns(&mut self) {
        let me = self.local.me();
        let now = self.local.now.ticks;
        let Stage::Active(active) = &mut self.local.stage else { return };
        let Some(leader) = active.leadership.leader.filter(|_| active.turn_requests.has_unsent()) else { return };
        for (ticket, turn, timeout_ms) in active.turn_requests.take_unsent(now) {
            if leader == me {
                self.queue_turn((me, ticket), turn, timeout_ms);
            } else {
                let message = PeerMessage::TurnRequest { ticket, turn, timeout_ms };
                self.local.effects.push(Effect::Send { to: leader, message });
            }
        }
    }

    /// The leader queues a transaction. Another replica ignores it: the sender will ask the next leader.
    pub(crate) fn queue_turn(&mut self, (from, ticket): (ReplicaId, Ticket), turn: Turn, timeout_ms: u64) {
        let me = self.local.me();
        let until = Ticks(self.local.now.ticks.0.saturating_add(timeout_ms));
        let Stage::Active(active) = &mut self.local.stage else { return };
        if active.leadership.leader == Some(me) && !active.turns.ask((from, ticket), turn, until) {
            self.answer_turn((from, ticket), None);
        }
    }

    /// Ends the turns whose time is over, proposes the writes that waited for them, and gives the next turns.
    pub(crate) fn run_turns(&mut self) -> Result<(), StorageError> {
        let me = self.local.me();
        let now = self.local.now.ticks;
        let ends = !mutant!(WriteLockNeverExpires);
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        if active.turns.is_empty() {
            return Ok(());
        }
        let leads = active.leadership.leader == Some(me);
        let released =
            if leads { active.turns.release(if ends { now } else { Ticks(0) }) } else { active.turns.take_all() };
        for (source, command) in released {
            self.propose_now(source, command)?;
        }
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        let slot = active.core.last();
        for asker in active.turns.grant(now) {
            self.answer_turn(asker, Some(slot));
        }
        Ok(())
    }

    fn answer_turn(&mut self, (to, ticket): (ReplicaId, Ticket), slot: Option<Slot>) {
        if to == self.local.me() {
            self.handle_turn_reply(ticket, slot);
        } else {
            self.local.effects.push(Effect::Send { to, message: PeerMessage::TurnReply { ticket, slot } });
        }
    }

    pub(crate) fn handle_turn_reply(&mut self, ticket: Ticket, result: Option<Slot>) {
        if let Stage::Active(active) = &mut self.local.stage
            && active.turn_requests.remove(ticket)
        {
            self.local.effects.push(Effect::TurnDone { ticket, result });
        }
    }

    /// A transaction of this replica does not need its turn any more. The leader must know that.
    pub(crate) fn end_turn(&mut self, turn: Turn, committed: bool) {
        let me = self.local.me();
        let Stage::Active(active) = &mut self.local.stage else { return };
        if let Some(ticket) = active.turn_requests.forget(&turn.key) {
            self.local.effects.push(Effect::TurnDone { ticket, result: None });
        }
        match active.leadership.leader {
            Some(leader) if leader == me => self.handle_turn_end(&turn, committed),
            Some(to) => self.local.effects.push(Effect::Send { to, message: PeerMessage::TurnEnd { turn, committed } }),
            None => {}
        }
    }

    pub(crate) fn handle_turn_end(&mut self, turn: &Turn, committed: bool) {
        if let Stage::Active(active) = &mut self.local.stage {
            active.turns.end(turn, committed, self.local.now.ticks);
        }
    }

    /// A connection to a peer has ended. Requests that it carried may be lost.
    pub(crate) fn lose_turns(&mut self, peer: ReplicaId) {
        let Stage::Active(active) = &mut self.local.stage else { return };
        active.turns.lose(peer);
        if active.leadership.leader == Some(peer) {
            active.turn_requests.send_again();
        }
    }

    // Files of writes: a majority holds them before the write is proposed.

    /// Offers a file to the other members, unless it is offered already.
    fn offer(&mut self, reference: BlobReference) {
        let me = self.local.me();
        let Stage::Active(active) = &mut self.local.stage else { return };
        let is_new = active.offers.begin(reference, me, self.local.now.ticks);
        let held = active.offers.enough(&reference.digest, active.core.configuration());
        if is_new {
            self.send_offer(reference);
        }
        if let Some(held) = held {
            self.blob_held_by_majority(&held);
        }
    }

    fn send_offer(&mut self, reference: BlobReference) {
        // Readers do not count, and would take bandwidth from those that do. They fetch the file when its entry comes.
        self.local.send_without_readers(&PeerMessage::BlobOffer { digest: reference.digest, size: reference.size });
    }

    /// A member holds a file that this replica offers.
    pub(crate) fn handle_blob_held(&mut self, from: ReplicaId, digest: &Digest) {
        if let Stage::Active(active) = &mut self.local.stage
            && let Some(reference) = active.offers.held_by(digest, from, active.core.configuration())
        {
            self.blob_held_by_majority(&reference);
        }
    }

    /// The writes that waited for the file go on. A write without a command only waited for the file, and is done.
    fn blob_held_by_majority(&mut self, held: &BlobReference) {
        let Stage::Active(active) = &mut self.local.stage else { return };
        for ticket in active.writes.blob_held_by_majority(held, self.local.now.ticks) {
            let result = Ok((self.local.applied, Ok(OperationResult::Results(Vec::new()))));
            self.local.effects.push(Effect::WriteDone { ticket, result });
        }
    }

    /// A file that a peer offered is on this disk, or could not be fetched.
    pub(crate) fn answer_offer(&mut self, from: ReplicaId, reference: BlobReference, result: Result<(), String>) {
        let digest = reference.digest;
        let message = match result {
            Ok(()) => PeerMessage::BlobHeld { digest },
            Err(reason) => PeerMessage::BlobRefused { digest, reason },
        };
        self.local.effects.push(Effect::Send { to: from, message });
    }

    // Reads.

    pub(crate) fn begin_read(&mut self, request: &ReadRequest) {
        if mutant!(QuarantinedServesReads) && matches!(self.local.stage, Stage::Quarantined(_)) {
            self.local.effects.push(Effect::ReadDone { ticket: request.ticket, result: Ok(self.local.applied) });
            return;
        }
        let refused = match (self.local.unanswering(), &mut self.local.stage) {
            (None, Stage::Active(active)) => (!active.reads.add(request)).then_some(Unavailable::Overloaded),
            (reason, _) => reason,
        };
        if let Some(reason) = refused {
            self.local.effects.push(Effect::ReadDone { ticket: request.ticket, result: Err(reason) });
        }
    }

    /// Asks the core for one read index for all reads that have arrived.
    pub(crate) fn ask_reads(&mut self) -> Result<(), StorageError> {
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        if active.leadership.leader.is_none() {
            return Ok(());
        }
        match active.reads.ask() {
            Some(id) => self.local.step(Input::Read(id)),
            None => Ok(()),
        }
    }

    // Time-outs.

    /// Answers the requests that have timed out.
    pub(crate) fn expire_requests(&mut self) {
        let Stage::Active(active) = &mut self.local.stage else { return };
        for (ticket, failure) in active.writes.take_expired(self.local.now.ticks) {
            self.local.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
        for ticket in active.turn_requests.take_expired(self.local.now.ticks) {
            self.local.effects.push(Effect::TurnDone { ticket, result: None });
        }
        for ticket in active.reads.take_expired(self.local.now.ticks) {
            self.local.effects.push(Effect::ReadDone { ticket, result: Err(Unavailable::NoQuorum) });
        }
    }
}
