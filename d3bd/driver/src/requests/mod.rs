//! The lifecycle of client requests: writes and their blobs, write locks, and reads.

pub(crate) mod cancellation;
pub(crate) mod deadlines;
pub(crate) mod locks;
pub(crate) mod offers;
pub(crate) mod reads;
pub(crate) mod serials;
pub(crate) mod writes;

use d3b::{BlobReference, Digest, OperationResult, ReplicaId, Ticket, mutant};
use d3b_paxos::types::{ProposalId, Ticks};
use d3b_paxos::{Input, Proposal, Storage, StorageError};

use crate::active::{Active, Context};
use crate::message::{ForwardResult, LockOwner, LockResult, LockUpdate, PeerMessage, Requester};
use crate::requests::locks::{Admission, PendingCommand};
use crate::requests::writes::RoutedWrite;
use crate::{
    DurabilityProof, Effect, Local, LockFailure, LockRequest, ReadRequest, Stage, Unavailable, WriteFailure,
    WriteRequest,
};

/// The number of pending proposals at which forwarded commands are rejected.
const FORWARDED_MAX: usize = 65_536;
/// Maximum number of write locks in one message.
const HANDOVER_LOCKS_MAX: usize = 256;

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

    pub(crate) fn request_lock(&mut self, request: LockRequest) {
        let ticket = request.ticket;
        let failure = match (self.serving_blocker(), &mut self.stage) {
            (None, Stage::Active(active)) => (!active.lock_requests.add(request)).then_some(LockFailure::Busy),
            (reason, _) => Some(LockFailure::Unavailable(reason.unwrap_or(Unavailable::NoQuorum))),
        };
        self.effects.extend(failure.map(|failure| Effect::LockDone { ticket, result: Err(failure) }));
    }

    pub(crate) fn handle_forward(&mut self, write: PendingCommand, hold: Option<Ticks>) -> Result<(), StorageError> {
        let (from, ticket) = write.source;
        let result = match self.active() {
            Some((active, _)) if active.proposals.len() >= FORWARDED_MAX => ForwardResult::Overloaded,
            Some((active, mut ctx)) if active.removed.is_none() => return active.propose(&mut ctx, write, hold),
            Some(_) | None => ForwardResult::NotLeader,
        };
        self.send(from, PeerMessage::ForwardReply { ticket, result });
        Ok(())
    }

    /// Tells a peer whether the blob that it offered is now stored locally.
    pub(crate) fn reply_to_offer(&mut self, from: ReplicaId, reference: BlobReference, result: Result<(), String>) {
        let digest = reference.digest;
        let message = match result {
            Ok(()) => PeerMessage::BlobHeld { digest },
            Err(reason) => PeerMessage::BlobFetchFailed { digest, reason },
        };
        self.send(from, message);
    }
}

impl<S: Storage> Active<S> {
    /// Passes queued writes, write lock requests and reads to the leader.
    pub(crate) fn route_requests<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        if self.writes.len() + self.reads.len() > 0
            || self.lock_requests.pending.len() > 0
            || self.leadership.leader == Some(ctx.me())
        {
            self.batching.suspend(ctx.now.ticks);
        }
        self.route_writes(ctx)?;
        self.route_lock_requests(ctx);
        self.run_locks(ctx)?;
        // All queued reads share one read index.
        let read = self.leadership.leader.and_then(|_| self.reads.next_request());
        read.map_or(Ok(()), |id| self.core.step(ctx.now, Input::Read(id)))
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
        for RoutedWrite { ticket, command, need, hold } in routable.commands {
            if leader == ctx.me() {
                self.propose(ctx, PendingCommand { source: (leader, ticket), command, need }, hold)?;
            } else {
                ctx.send(leader, PeerMessage::Forward { ticket, command, need, hold_ms: hold.map(|hold| hold.0) });
            }
        }
        Ok(())
    }

    /// Records that a long transfer to or from a peer is making progress.
    pub(crate) fn note_transfer(&mut self, peer: ReplicaId, now: Ticks) {
        if self.leadership.leader == Some(peer) {
            self.writes.transfer_at = now;
        }
    }

    /// Resends writes and blob offers that were rejected or have timed out.
    pub(crate) fn retry_writes<D>(&mut self, ctx: &mut Context<'_, D>) {
        self.writes.retry_rejected();
        self.writes.retry_unacknowledged(ctx.now.ticks);
        for reference in self.offers.due(ctx.me(), ctx.now.ticks, |reference| self.writes.wants_blob(reference)) {
            self.send_offer(ctx, reference);
        }
    }

    /// Proposes a command, or holds it for at most `hold` while a transaction has its database's write lock.
    fn propose<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        write: PendingCommand,
        hold: Option<Ticks>,
    ) -> Result<(), StorageError> {
        match self.locks.admit(write, hold, ctx.now.ticks) {
            Admission::Propose(write) => self.propose_now(ctx, write)?,
            Admission::Commit(write, owner) => {
                let slot = self.core.last().next();
                self.propose_now(ctx, write)?;
                // If the core has refused the commit, its transaction keeps the lock for a retry.
                if self.core.last() == slot {
                    self.locks.unlock(&owner);
                }
            }
            Admission::Held => {}
            Admission::Overloaded(source) => self.reply_to_write(ctx, source, ForwardResult::Overloaded),
        }
        Ok(())
    }

    fn propose_now<D>(&mut self, ctx: &mut Context<'_, D>, write: PendingCommand) -> Result<(), StorageError> {
        let PendingCommand { source, command, need } = write;
        let budget = ctx.disks.budget_of(&command, need, self.core.last().0.saturating_sub(self.consumed.0));
        let earliest_ms = d3b::command::earliest_ms(&command);
        let id = self.next_proposal();
        self.proposals.insert(id, source);
        let seed = ctx.start.settings.seed ^ id.0.rotate_left(32);
        self.core.step(ctx.now, Input::Propose(Proposal { id, command, seed, budget, earliest_ms }))
    }

    /// Routes the core's reply to a proposal back to the write's origin.
    pub(crate) fn end_proposal<D>(&mut self, ctx: &mut Context<'_, D>, id: ProposalId, result: ForwardResult) {
        if let Some(source) = self.proposals.remove(&id) {
            self.reply_to_write(ctx, source, result);
        }
    }

    fn reply_to_write<D>(&mut self, ctx: &mut Context<'_, D>, (to, ticket): Requester, result: ForwardResult) {
        if to == ctx.me() {
            self.handle_forward_reply(ctx, to, ticket, result);
        } else {
            ctx.send(to, PeerMessage::ForwardReply { ticket, result });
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
        let failure = match result {
            ForwardResult::Proposed { slot } => return self.writes.proposed(ticket, by, slot),
            ForwardResult::NotLeader => return self.writes.not_proposed(ticket, by),
            ForwardResult::Overloaded => self.writes.overloaded(ticket, by),
            ForwardResult::Locked => self.writes.locked(ticket, by, ctx.now.ticks),
        };
        ctx.effects.extend(failure.map(|failure| Effect::WriteDone { ticket, result: Err(failure) }));
    }

    // Write locks. See the `locks` module.

    /// Sends queued lock requests to the leader, if there is one.
    fn route_lock_requests<D>(&mut self, ctx: &mut Context<'_, D>) {
        let Some(leader) = self.leadership.leader else { return };
        for LockRequest { ticket, owner, busy_until, .. } in self.lock_requests.take_unsent() {
            let timeout_ms = deadlines::lock_wait(busy_until, ctx.now.ticks).0;
            if leader == ctx.me() {
                self.queue_lock_request(ctx, (leader, ticket), owner, timeout_ms);
            } else {
                ctx.send(leader, PeerMessage::LockRequest { ticket, owner, timeout_ms });
            }
        }
    }

    /// Queues a lock request on the leader. Other replicas ignore it, and the sender retries with the next leader.
    pub(crate) fn queue_lock_request<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        requester: Requester,
        owner: LockOwner,
        timeout_ms: u64,
    ) {
        let until = ctx.now.ticks.after(Ticks(timeout_ms));
        if self.leadership.leader == Some(ctx.me())
            && let Some(result) = self.locks.request(requester, owner, until, ctx.now.ticks)
        {
            self.reply_to_lock_request(ctx, requester, result);
        }
    }

    /// Expires leases and waits, proposes the writes that were waiting for a lock, and grants the free locks.
    fn run_locks<D>(&mut self, ctx: &mut Context<'_, D>) -> Result<(), StorageError> {
        if self.locks.is_empty() {
            return Ok(());
        }
        for lock in std::mem::take(&mut self.locks.ended) {
            self.send_to_members(ctx, &PeerMessage::HandedOverLockEnded(lock));
        }
        let now = ctx.now.ticks;
        let is_leader = self.leadership.leader == Some(ctx.me());
        let released = if is_leader { self.locks.release(now) } else { self.locks.release_all(now) };
        for write in released.writes {
            self.propose_now(ctx, write)?;
        }
        for source in released.busy_writes {
            self.reply_to_write(ctx, source, ForwardResult::Locked);
        }
        for (requester, result) in released.requests {
            self.reply_to_lock_request(ctx, requester, result);
        }
        // The leader's own requests may have been returned.
        self.route_lock_requests(ctx);
        let base = if mutant!(GrantOmitsProposals) { self.core.commit() } else { self.core.last() };
        let leader = (!self.core.is_transferring()).then(|| (self.core.promised(), base));
        for (requester, grant) in self.locks.grant(leader, now) {
            self.reply_to_lock_request(ctx, requester, LockResult::Granted(grant));
        }
        Ok(())
    }

    /// Sends the held locks to all members. This precedes every request to take over, because an earlier one may have been lost.
    pub(crate) fn hand_over_locks<D>(&mut self, ctx: &mut Context<'_, D>) {
        for locks in self.locks.hand_over().chunks(HANDOVER_LOCKS_MAX) {
            self.send_to_members(ctx, &PeerMessage::LocksHandedOver(locks.to_vec()));
        }
    }

    fn reply_to_lock_request<D>(&mut self, ctx: &mut Context<'_, D>, (to, ticket): Requester, result: LockResult) {
        if to == ctx.me() {
            self.handle_lock_reply(ctx, to, ticket, result);
        } else {
            ctx.send(to, PeerMessage::LockReply { ticket, result });
        }
    }

    pub(crate) fn handle_lock_reply<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        by: ReplicaId,
        ticket: Ticket,
        result: LockResult,
    ) {
        // The request has been resent to a later leader, which may not know of an earlier grant.
        if self.leadership.last_leader() != Some(by) {
            return;
        }
        let result = match result {
            LockResult::Granted(grant) => Ok(grant),
            LockResult::Busy => Err(LockFailure::Busy),
            LockResult::Returned => return self.lock_requests.returned(ticket),
        };
        if self.lock_requests.remove(ticket) {
            ctx.effects.push(Effect::LockDone { ticket, result });
        }
    }

    /// Passes a local transaction's lock update to the leader.
    pub(crate) fn update_lock<D>(&mut self, ctx: &mut Context<'_, D>, owner: LockOwner, update: LockUpdate) {
        if update == LockUpdate::Release
            && let Some(ticket) = self.lock_requests.withdraw(&owner.key)
        {
            ctx.effects.push(Effect::LockDone { ticket, result: Err(LockFailure::Busy) });
        }
        self.locks.update(&owner, update, ctx.now.ticks);
        if let Some(leader) = self.leadership.last_leader().filter(|leader| *leader != ctx.me()) {
            ctx.send(leader, PeerMessage::LockUpdate(owner, update));
        }
    }

    /// Handles a closed peer connection, which may have lost lock requests.
    pub(crate) fn lose_locks(&mut self, peer: ReplicaId) {
        self.locks.lose(peer);
        if self.leadership.leader == Some(peer) {
            self.lock_requests.send_again();
        }
    }

    // Blobs. A majority must store a blob before its write is proposed.

    /// Offers a blob to the other members, unless it is already on offer.
    fn offer<D>(&mut self, ctx: &mut Context<'_, D>, reference: BlobReference) {
        if self.offers.begin(reference, ctx.me(), ctx.now.ticks) {
            self.send_offer(ctx, reference);
        }
        // A sole voter is a majority.
        self.handle_blob_held(ctx, ctx.me(), &reference.digest);
    }

    fn send_offer<D>(&mut self, ctx: &mut Context<'_, D>, reference: BlobReference) {
        // Read replicas do not count toward the majority, and would compete for bandwidth. They fetch the blob when its
        // entry arrives.
        for to in self.core.configuration().without_readers().filter(|id| *id != ctx.start.settings.id) {
            ctx.send(to, PeerMessage::BlobOffer(reference));
        }
    }

    /// Records that a member has stored an offered blob. A majority unblocks the writes that were waiting for it, and
    /// completes those without a command.
    pub(crate) fn handle_blob_held<D>(&mut self, ctx: &mut Context<'_, D>, from: ReplicaId, digest: &Digest) {
        let Some(held) = self.offers.held_by(digest, from, self.core.configuration()) else { return };
        for ticket in self.writes.blob_held_by_majority(&held, ctx.now.ticks) {
            let result = Ok((ctx.applied, Ok(OperationResult::Results(Vec::new()))));
            ctx.effects.push(Effect::WriteDone { ticket, result });
        }
    }

    // Timeouts.

    /// Fails the requests that have timed out. `is_repairing` says whether a database is waiting for a repair.
    pub(crate) fn expire_requests<D>(&mut self, ctx: &mut Context<'_, D>, is_repairing: bool) {
        // A chosen write that cannot be applied here should be retried on another replica.
        if !is_repairing && ctx.failed.is_empty() && !ctx.disks.is_disk_full {
            self.writes.extend_chosen(self.core.commit(), ctx.now.ticks);
        }
        for (ticket, failure) in self.writes.take_expired(ctx.now.ticks) {
            ctx.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
        self.lock_requests.extend_waiting(self.leadership.leader.is_some(), ctx.now.ticks);
        self.fail_waiters(ctx.now.ticks, &Unavailable::NoQuorum, ctx.effects);
    }

    /// Fails the lock requests and reads whose deadline is at or before `until`.
    pub(crate) fn fail_waiters<D>(&mut self, until: Ticks, reason: &Unavailable, effects: &mut Vec<Effect<D>>) {
        for ticket in self.lock_requests.pending.due(until) {
            self.lock_requests.remove(ticket);
            effects.push(Effect::LockDone { ticket, result: Err(LockFailure::Unavailable(reason.clone())) });
        }
        for ticket in self.reads.take_expired(until) {
            effects.push(Effect::ReadDone { ticket, result: Err(reason.clone()) });
        }
    }
}
