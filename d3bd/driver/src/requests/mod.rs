//! The lifecycle of client requests: writes and their blobs, write locks, and reads.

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

/// The number of pending proposals at which forwarded commands are rejected.
const FORWARDED_MAX: usize = 65_536;

// Requests can arrive in any stage, and are rejected unless the replica is active.
impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    pub(crate) fn begin_write(&mut self, request: WriteRequest) {
        let ticket = request.ticket;
        let unavailable =
            self.serving_blocker().or((!self.upgrade.is_authoritative()).then_some(Unavailable::SqliteUpgrade));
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
        let rejection = match (self.serving_blocker(), &mut self.stage) {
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
    pub(crate) fn reply_to_offer(&mut self, from: ReplicaId, reference: BlobReference, result: Result<(), String>) {
        let digest = reference.digest;
        let message = match result {
            Ok(()) => PeerMessage::BlobHeld { digest },
            Err(reason) => PeerMessage::BlobFetchFailed { digest, reason },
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
            self.batching.suspend(ctx.now.ticks);
        }
        self.route_writes(ctx)?;
        self.route_turns(ctx);
        self.run_turns(ctx)?;
        self.request_read_index(ctx)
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

    /// Sends queued writes to the leader, if there is one.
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

    /// Resends writes and blob offers that were rejected or have timed out.
    pub(crate) fn retry_writes<D>(&mut self, ctx: &mut Context<'_, D>) {
        self.writes.retry_rejected();
        self.writes.retry_unacknowledged(ctx.now.ticks);
        for reference in self.offers.due(ctx.me(), ctx.now.ticks, |reference| self.writes.wants_blob(reference)) {
            self.send_offer(ctx, reference);
        }
    }

    /// Proposes a command, or defers it while a transaction holds its database's write lock.
    fn propose<D>(&mut self, ctx: &mut Context<'_, D>, source: Source, command: Bytes) -> Result<(), StorageError> {
        match self.turns.admit(source, command) {
            Some((source, command)) => self.propose_now(ctx, source, command),
            None => Ok(()),
        }
    }

    fn propose_now<D>(&mut self, ctx: &mut Context<'_, D>, source: Source, command: Bytes) -> Result<(), StorageError> {
        let budget = ctx.disks.budget_of(&command, self.core.last().0.saturating_sub(self.consumed.0));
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

    /// Routes the core's reply to a proposal back to the write's origin.
    pub(crate) fn end_proposal<D>(&mut self, ctx: &mut Context<'_, D>, id: ProposalId, result: ForwardResult) {
        match self.proposals.remove(&id) {
            Some(Source::Client(ticket)) => self.handle_forward_reply(ctx, ctx.me(), ticket, result),
            Some(Source::Peer(to, ticket)) => ctx.send(to, PeerMessage::ForwardReply { ticket, result }),
            None => {}
        }
    }

    /// Handles the reply to a forwarded write. `by` may be this replica.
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

    // Write locks. See the `turns` module.

    /// Sends queued lock requests to the leader, if there is one.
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

    /// Queues a lock request on the leader. Other replicas ignore it, and the sender retries with the next leader.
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
            self.reply_to_turn(ctx, from, ticket, None);
        }
    }

    /// Releases expired locks, proposes the writes that were waiting for them, and grants the next locks.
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
            self.reply_to_turn(ctx, to, ticket, Some(slot));
        }
        Ok(())
    }

    fn reply_to_turn<D>(&mut self, ctx: &mut Context<'_, D>, to: ReplicaId, ticket: Ticket, slot: Option<Slot>) {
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

    /// Releases or cancels a local transaction's lock, and notifies the leader.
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

    /// Handles a closed peer connection, which may have lost lock requests.
    pub(crate) fn lose_turns(&mut self, peer: ReplicaId) {
        self.turns.lose(peer);
        if self.leadership.leader == Some(peer) {
            self.turn_requests.send_again();
        }
    }

    // Blobs. A majority must store a blob before its write is proposed.

    /// Offers a blob to the other members, unless it is already on offer.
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
        // Read replicas do not count toward the majority, and would compete for bandwidth. They fetch the blob when its
        // entry arrives.
        let message = PeerMessage::BlobOffer { digest: reference.digest, size: reference.size };
        for to in self.core.configuration().without_readers().filter(|id| *id != ctx.start.settings.id) {
            ctx.send(to, message.clone());
        }
    }

    /// Handles a member's confirmation that it has stored an offered blob.
    pub(crate) fn handle_blob_held<D>(&mut self, ctx: &mut Context<'_, D>, from: ReplicaId, digest: &Digest) {
        if let Some(reference) = self.offers.held_by(digest, from, self.core.configuration()) {
            self.blob_held_by_majority(ctx, &reference);
        }
    }

    /// Unblocks the writes that were waiting for a blob. Writes without a command are now complete.
    fn blob_held_by_majority<D>(&mut self, ctx: &mut Context<'_, D>, held: &BlobReference) {
        for ticket in self.writes.blob_held_by_majority(held, ctx.now.ticks) {
            let result = Ok((ctx.applied, Ok(OperationResult::Results(Vec::new()))));
            ctx.effects.push(Effect::WriteDone { ticket, result });
        }
    }

    // Reads.

    /// Requests a single read index for all queued reads.
    fn request_read_index<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        if self.leadership.leader.is_none() {
            return Ok(());
        }
        match self.reads.next_request() {
            Some(id) => self.core.step(ctx.now, Input::Read(id)),
            None => Ok(()),
        }
    }

    // Timeouts.

    /// Fails the requests that have timed out.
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
