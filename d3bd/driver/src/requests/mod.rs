//! Takes clients' requests from their arrival to their answer: writes, the files that they name, and reads.

pub(crate) mod offers;
pub(crate) mod reads;
pub(crate) mod serials;
pub(crate) mod turns;
pub(crate) mod writes;

use bytes::Bytes;
use d3b::{BlobReference, Digest, OperationResult, ReplicaId, Slot, Ticket, mutant};
use d3b_paxos::types::{ProposalId, Ticks};
use d3b_paxos::{Input, Proposal, Storage, StorageError};

use crate::active::{Active, Context};
use crate::message::{ForwardResult, PeerMessage, Turn};
use crate::requests::writes::Source;
use crate::{DurabilityProof, Effect, Local, ReadRequest, Stage, TurnRequest, Unavailable, WriteFailure, WriteRequest};

/// How many proposals may wait for a slot before peers' commands are refused.
const FORWARDED_MAX: usize = 65_536;

// Requests can arrive in any stage, and are rejected unless the replica is active.
impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    pub(crate) fn begin_write(&mut self, request: WriteRequest) {
        let ticket = request.ticket;
        let unavailable = self.unanswering().or((!self.releases.is_witness()).then_some(Unavailable::Release));
        let added = match (self.active(), unavailable) {
            (Some((active, mut ctx)), None) => active.add_write(&mut ctx, request),
            (_, reason) => Err(reason.unwrap_or(Unavailable::NoQuorum).into()),
        };
        if let Err(failure) = added {
            self.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
    }

    pub(crate) fn begin_read(&mut self, request: &ReadRequest) {
        if mutant!(QuarantinedServesReads) && matches!(self.stage, Stage::Quarantined(_)) {
            self.effects.push(Effect::ReadDone { ticket: request.ticket, result: Ok(self.applied) });
            return;
        }
        let rejection = match (self.unanswering(), &mut self.stage) {
            (None, Stage::Active(active)) => (!active.reads.add(request)).then_some(Unavailable::Overloaded),
            (reason, _) => reason,
        };
        if let Some(reason) = rejection {
            self.effects.push(Effect::ReadDone { ticket: request.ticket, result: Err(reason) });
        }
    }

    pub(crate) fn ask_turn(&mut self, request: TurnRequest) {
        let ticket = request.ticket;
        if !self.active().is_some_and(|(active, _)| active.turn_requests.add(request)) {
            self.effects.push(Effect::TurnDone { ticket, result: None });
        }
    }

    pub(crate) fn handle_forward(
        &mut self,
        from: ReplicaId,
        ticket: Ticket,
        command: Bytes,
    ) -> Result<(), StorageError> {
        if let Some((active, mut ctx)) = self.active() {
            return active.propose_for_peer(&mut ctx, from, ticket, command);
        }
        let result = ForwardResult::NotLeader { leader: None };
        self.effects.push(Effect::Send { to: from, message: PeerMessage::ForwardReply { ticket, result } });
        Ok(())
    }

    /// Tells a peer whether the blob that it offered is now stored locally.
    pub(crate) fn answer_offer(&mut self, from: ReplicaId, reference: BlobReference, result: Result<(), String>) {
        let digest = reference.digest;
        let message = match result {
            Ok(()) => PeerMessage::BlobHeld { digest },
            Err(reason) => PeerMessage::BlobRefused { digest, reason },
        };
        self.effects.push(Effect::Send { to: from, message });
    }
}

impl<S: Storage> Active<S> {
    /// Passes queued writes, write lock requests and reads to the leader.
    pub(crate) fn route_requests<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        if self.writes.len() + self.reads.len() > 0
            || self.turn_requests.next_deadline().is_some()
            || self.leadership.leader == Some(ctx.me())
        {
            self.gathering.hurry(ctx.now.ticks);
        }
        self.route_writes(ctx)?;
        self.route_turns(ctx);
        self.run_turns(ctx)?;
        self.ask_reads(ctx)
    }

    // Writes.

    fn add_write<D>(&mut self, ctx: &mut Context<'_, D>, request: WriteRequest) -> Result<(), WriteFailure> {
        let blob = request.blob;
        self.writes.add(request)?;
        if let Some(reference) = blob {
            self.offer(ctx, reference);
        }
        Ok(())
    }

    /// Gives the waiting writes to the leader, if there is one.
    fn route_writes<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        let Some(leader) = self.leadership.leader.filter(|_| self.writes.has_routable()) else { return Ok(()) };
        let routable = self.writes.take_routable(leader, ctx.now.ticks);
        for reference in routable.blobs {
            self.offer(ctx, reference);
        }
        for (ticket, command) in routable.commands {
            if leader == ctx.me() {
                self.propose(ctx, Source::Client(ticket), command)?;
            } else {
                ctx.send(leader, PeerMessage::Forward { ticket, command });
            }
        }
        Ok(())
    }

    /// Sends writes and offers again that were refused, or not answered in time.
    pub(crate) fn retry_writes<D>(&mut self, ctx: &mut Context<'_, D>) {
        self.writes.retry_refused();
        self.writes.retry_unacknowledged(ctx.now.ticks);
        for reference in self.offers.due(ctx.me(), ctx.now.ticks, |reference| self.writes.wants_blob(reference)) {
            self.send_offer(ctx, reference);
        }
    }

    /// Proposes a command, or holds it back while a transaction has the turn in its database.
    fn propose<D>(&mut self, ctx: &mut Context<'_, D>, source: Source, command: Bytes) -> Result<(), StorageError> {
        match self.turns.admit(source, command) {
            Some((source, command)) => self.propose_now(ctx, source, command),
            None => Ok(()),
        }
    }

    fn propose_now<D>(&mut self, ctx: &mut Context<'_, D>, source: Source, command: Bytes) -> Result<(), StorageError> {
        let budget = ctx.disks.budget_of(&command, self.core.last().0.saturating_sub(self.taken.0));
        let earliest_ms = d3b::command::earliest_ms(&command);
        let id = self.next_proposal();
        self.proposals.insert(id, source);
        let seed = ctx.start.settings.seed ^ id.0.rotate_left(32);
        self.core.step(ctx.now, Input::Propose(Proposal { id, command, seed, budget, earliest_ms }))
    }

    fn propose_for_peer<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        from: ReplicaId,
        ticket: Ticket,
        command: Bytes,
    ) -> Result<(), StorageError> {
        let result = if self.proposals.len() >= FORWARDED_MAX {
            ForwardResult::Overloaded
        } else if self.removed.is_some() {
            ForwardResult::NotLeader { leader: None }
        } else {
            return self.propose(ctx, Source::Peer(from, ticket), command);
        };
        ctx.send(from, PeerMessage::ForwardReply { ticket, result });
        Ok(())
    }

    /// The core has answered whether it proposed a write.
    pub(crate) fn end_proposal<D>(&mut self, ctx: &mut Context<'_, D>, id: ProposalId, result: ForwardResult) {
        match self.proposals.remove(&id) {
            Some(Source::Client(ticket)) => self.handle_forward_reply(ctx, ctx.me(), ticket, result),
            Some(Source::Peer(to, ticket)) => ctx.send(to, PeerMessage::ForwardReply { ticket, result }),
            None => {}
        }
    }

    /// A replica, perhaps this one, has answered whether it proposed a write.
    pub(crate) fn handle_forward_reply<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        by: ReplicaId,
        ticket: Ticket,
        result: ForwardResult,
    ) {
        match result {
            ForwardResult::Proposed { .. } => self.writes.proposed(ticket, by),
            ForwardResult::NotLeader { .. } => self.writes.not_proposed(ticket, by),
            ForwardResult::Overloaded => {
                if let Some(failure) = self.writes.overloaded(ticket, by) {
                    ctx.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
                }
            }
        }
    }

    // Turns of transactions, see [`crate::requests::turns`].

    /// Gives the waiting requests for turns to the leader, if there is one.
    fn route_turns<D>(&mut self, ctx: &mut Context<'_, D>) {
        let now = ctx.now.ticks;
        let Some(leader) = self.leadership.leader.filter(|_| self.turn_requests.has_unsent()) else { return };
        for (ticket, turn, timeout_ms) in self.turn_requests.take_unsent(now) {
            if leader == ctx.me() {
                self.queue_turn(ctx, ctx.me(), ticket, turn, timeout_ms);
            } else {
                ctx.send(leader, PeerMessage::TurnRequest { ticket, turn, timeout_ms });
            }
        }
    }

    /// The leader queues a transaction. Another replica ignores it: the sender will ask the next leader.
    pub(crate) fn queue_turn<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        from: ReplicaId,
        ticket: Ticket,
        turn: Turn,
        timeout_ms: u64,
    ) {
        let until = Ticks(ctx.now.ticks.0.saturating_add(timeout_ms));
        if self.leadership.leader == Some(ctx.me()) && !self.turns.ask((from, ticket), turn, until) {
            self.answer_turn(ctx, from, ticket, None);
        }
    }

    /// Ends the turns whose time is over, proposes the writes that waited for them, and gives the next turns.
    fn run_turns<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        let now = ctx.now.ticks;
        if self.turns.is_empty() {
            return Ok(());
        }
        let released = if self.leadership.leader == Some(ctx.me()) {
            self.turns.release(if mutant!(WriteLockNeverExpires) { Ticks(0) } else { now })
        } else {
            self.turns.take_all()
        };
        for (source, command) in released {
            self.propose_now(ctx, source, command)?;
        }
        let slot = self.core.last();
        for (to, ticket) in self.turns.grant(now) {
            self.answer_turn(ctx, to, ticket, Some(slot));
        }
        Ok(())
    }

    fn answer_turn<D>(&mut self, ctx: &mut Context<'_, D>, to: ReplicaId, ticket: Ticket, slot: Option<Slot>) {
        if to == ctx.me() {
            self.handle_turn_reply(ctx, ticket, slot);
        } else {
            ctx.send(to, PeerMessage::TurnReply { ticket, slot });
        }
    }

    pub(crate) fn handle_turn_reply<D>(&mut self, ctx: &mut Context<'_, D>, ticket: Ticket, result: Option<Slot>) {
        if self.turn_requests.remove(ticket) {
            ctx.effects.push(Effect::TurnDone { ticket, result });
        }
    }

    /// A transaction of this replica does not need its turn any more. The leader must know that.
    pub(crate) fn end_turn<D>(&mut self, ctx: &mut Context<'_, D>, turn: Turn, committed: bool) {
        if let Some(ticket) = self.turn_requests.forget(&turn.key) {
            ctx.effects.push(Effect::TurnDone { ticket, result: None });
        }
        match self.leadership.leader {
            Some(leader) if leader == ctx.me() => self.turns.end(&turn, committed, ctx.now.ticks),
            Some(to) => ctx.send(to, PeerMessage::TurnEnd { turn, committed }),
            None => {}
        }
    }

    /// A connection to a peer has ended. Requests that it carried may be lost.
    pub(crate) fn lose_turns(&mut self, peer: ReplicaId) {
        self.turns.lose(peer);
        if self.leadership.leader == Some(peer) {
            self.turn_requests.send_again();
        }
    }

    // Files of writes: a majority holds them before the write is proposed.

    /// Offers a file to the other members, unless it is offered already.
    fn offer<D>(&mut self, ctx: &mut Context<'_, D>, reference: BlobReference) {
        let is_new = self.offers.begin(reference, ctx.me(), ctx.now.ticks);
        let held = self.offers.enough(&reference.digest, self.core.configuration());
        if is_new {
            self.send_offer(ctx, reference);
        }
        if let Some(held) = held {
            self.blob_held_by_majority(ctx, &held);
        }
    }

    fn send_offer<D>(&mut self, ctx: &mut Context<'_, D>, reference: BlobReference) {
        // Readers do not count, and would take bandwidth from those that do. They fetch the file when its entry comes.
        let message = PeerMessage::BlobOffer { digest: reference.digest, size: reference.size };
        for to in self.core.configuration().without_readers().filter(|id| *id != ctx.start.settings.id) {
            ctx.send(to, message.clone());
        }
    }

    /// A member holds a file that this replica offers.
    pub(crate) fn handle_blob_held<D>(&mut self, ctx: &mut Context<'_, D>, from: ReplicaId, digest: &Digest) {
        if let Some(reference) = self.offers.held_by(digest, from, self.core.configuration()) {
            self.blob_held_by_majority(ctx, &reference);
        }
    }

    /// The writes that waited for the file go on. A write without a command only waited for the file, and is done.
    fn blob_held_by_majority<D>(&mut self, ctx: &mut Context<'_, D>, held: &BlobReference) {
        for ticket in self.writes.blob_held_by_majority(held, ctx.now.ticks) {
            let result = Ok((ctx.applied, Ok(OperationResult::Results(Vec::new()))));
            ctx.effects.push(Effect::WriteDone { ticket, result });
        }
    }

    // Reads.

    /// Asks the core for one read index for all reads that have arrived.
    fn ask_reads<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        if self.leadership.leader.is_none() {
            return Ok(());
        }
        match self.reads.ask() {
            Some(id) => self.core.step(ctx.now, Input::Read(id)),
            None => Ok(()),
        }
    }

    // Time-outs.

    /// Answers the requests that have timed out.
    pub(crate) fn expire_requests<D>(&mut self, ctx: &mut Context<'_, D>) {
        for (ticket, failure) in self.writes.take_expired(ctx.now.ticks) {
            ctx.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
        for ticket in self.turn_requests.take_expired(ctx.now.ticks) {
            ctx.effects.push(Effect::TurnDone { ticket, result: None });
        }
        for ticket in self.reads.take_expired(ctx.now.ticks) {
            ctx.effects.push(Effect::ReadDone { ticket, result: Err(Unavailable::NoQuorum) });
        }
    }
}
