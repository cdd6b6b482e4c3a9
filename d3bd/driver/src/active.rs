//! The state of a replica whose consensus core is running. It is dropped when the replica is quarantined or evicted.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use d3b::entry::{FailedEntry, Hold};
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Configuration, Now, PersistId, ProposalId, Ticks};
use d3b_paxos::{Input, Ready, Replica, Reply, Storage, StorageError};

use crate::apply::batching::Batching;
use crate::message::Requester;
use crate::peers::leadership::Leadership;
use crate::requests::locks::{LockRequests, Locks};
use crate::requests::offers::Offers;
use crate::requests::reads::Reads;
use crate::requests::writes::Writes;
use crate::{Disks, DurabilityProof, Effect, PeerMessage, Peers, SqliteUpgrade, Start};

/// The consensus core and all in-flight requests.
pub(crate) struct Active<S> {
    pub(crate) core: Replica<S>,
    /// The reason that this replica was removed, set when it adopts a configuration that excludes it. The core keeps
    /// running so that it can inform other replicas of that configuration.
    pub(crate) removed: Option<String>,
    pub(crate) leadership: Leadership,
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) offers: Offers,
    /// The write locks that this replica grants while it is the leader.
    pub(crate) locks: Locks,
    pub(crate) lock_requests: LockRequests,
    /// Proposals awaiting a reply from the core, with their origins.
    pub(crate) proposals: BTreeMap<ProposalId, Requester>,
    last_proposal: u64,
    /// Messages that must not be sent until their log batch is durable.
    pub(crate) dependent: BTreeMap<PersistId, Vec<Envelope>>,
    /// When the current log write started, or `None` if the log is idle.
    pub(crate) writing_since: Option<Ticks>,
    /// Chosen entries that have not been dispatched to the engine yet.
    pub(crate) to_apply: Option<RangeInclusive<Slot>>,
    pub(crate) batching: Batching,
    /// The end of the last range that the engine has consumed. The next range is dispatched once this equals
    /// `dispatched`.
    pub(crate) consumed: Slot,
    /// The last slot that was dispatched to the engine, or applied before this process started.
    pub(crate) dispatched: Slot,
    /// The last hold that was passed to the engine.
    pub(crate) hold: Hold,
    /// The newest configuration whose voids were checked against the dispatched entries. The core adopts it once it is durable.
    pub(crate) checked: Configuration,
}

/// The part of [`Local`](crate::Local) that the methods of [`Active`] can access.
pub(crate) struct Context<'a, D> {
    pub(crate) start: &'a Start,
    pub(crate) now: Now,
    pub(crate) applied: Slot,
    pub(crate) failed: &'a [FailedEntry],
    pub(crate) disks: &'a Disks,
    pub(crate) upgrade: &'a SqliteUpgrade,
    pub(crate) peers: &'a mut Peers,
    pub(crate) effects: &'a mut Vec<Effect<D>>,
}

impl<D> Context<'_, D> {
    pub(crate) fn me(&self) -> ReplicaId {
        self.start.settings.id
    }

    pub(crate) fn send(&mut self, to: ReplicaId, message: PeerMessage) {
        self.effects.push(Effect::Send { to, message });
    }
}

impl<S: Storage> Active<S> {
    pub(crate) fn new(core: Replica<S>, applied: Slot) -> Active<S> {
        Active {
            checked: core.configuration().clone(),
            core,
            removed: None,
            leadership: Leadership::default(),
            writes: Writes::default(),
            reads: Reads::default(),
            offers: Offers::default(),
            locks: Locks::default(),
            lock_requests: LockRequests::default(),
            proposals: BTreeMap::new(),
            last_proposal: 0,
            dependent: BTreeMap::new(),
            writing_since: None,
            to_apply: None,
            batching: Batching::default(),
            consumed: applied,
            dispatched: applied,
            hold: Hold::default(),
        }
    }

    pub(crate) fn send_to_members<D>(&self, ctx: &mut Context<'_, D>, message: &PeerMessage) {
        for &id in self.core.configuration().members.keys() {
            if id != ctx.me() {
                ctx.send(id, message.clone());
            }
        }
    }

    pub(crate) fn next_proposal(&mut self) -> ProposalId {
        self.last_proposal += 1;
        ProposalId(self.last_proposal)
    }

    /// Converts the core's output into effects, and returns the core's replies.
    pub(crate) fn handle_ready<D>(&mut self, ctx: &mut Context<'_, D>, ready: Ready) -> Vec<Reply> {
        let Ready { persist, send_now, send_after_persist, apply, reads, replies } = ready;
        for envelope in send_now {
            if let Message::TimeoutNow { .. } = envelope.message {
                self.hand_over_locks(ctx);
            }
            ctx.send(envelope.to, PeerMessage::Paxos(envelope));
        }
        debug_assert!(persist.is_some() || send_after_persist.is_empty(), "dependent messages need a log write");
        if let Some(batch) = persist {
            self.dependent.insert(batch.id, send_after_persist);
            self.writing_since = Some(ctx.now.ticks);
            ctx.effects.push(Effect::Persist(batch));
        }
        for read in reads {
            let done = |ticket| Effect::ReadDone { ticket, result: Ok(read.index) };
            ctx.effects.extend(self.reads.confirm(read.id).into_iter().map(done));
        }
        if let Some(range) = apply {
            let start = self.to_apply.as_ref().map_or(*range.start(), |waiting| {
                debug_assert_eq!(waiting.end().next(), *range.start(), "ranges to apply must be contiguous");
                *waiting.start()
            });
            self.to_apply = Some(start..=*range.end());
            self.apply_next(ctx);
        }
        replies
    }

    /// Releases the messages that depended on a log write. Returns whether a new configuration was adopted.
    pub(crate) fn handle_durable<D: DurabilityProof>(
        &mut self,
        ctx: &mut Context<'_, D>,
        proof: D,
    ) -> Result<bool, StorageError> {
        let id = proof.id();
        self.writing_since = None;
        let envelopes = self.dependent.remove(&id).unwrap_or_default();
        if !envelopes.is_empty() {
            let messages = envelopes.into_iter().map(|envelope| (envelope.to, PeerMessage::Paxos(envelope))).collect();
            ctx.effects.push(Effect::SendDependent { proof, messages });
        }
        let epoch = self.core.configuration().epoch;
        self.core.step(ctx.now, Input::Persisted(id))?;
        Ok(self.core.configuration().epoch != epoch)
    }

    /// Syncs with the core's view of the leader. After a leader change, pending writes are resent.
    pub(crate) fn update_leadership<D>(&mut self, ctx: &mut Context<'_, D>) {
        if self.leadership.update(&self.core, ctx.me(), ctx.now.ticks) {
            self.writes.leader_changed();
            self.lock_requests.send_again();
        }
    }

    /// Passes a message to the core, unless its sender field does not match the connection.
    pub(crate) fn handle_paxos<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        from: ReplicaId,
        envelope: Envelope,
    ) -> Result<(), StorageError> {
        let dropped = self.core.dropped();
        let sender_matches = envelope.from == from;
        if sender_matches {
            // Tracked here because the core discards it when it steps down.
            if let Message::Accepted { applied, .. } = envelope.message {
                ctx.peers.record_held(from, applied);
            }
            if let Message::Receiving { .. } = envelope.message {
                self.note_transfer(from, ctx.now.ticks);
            }
            self.core.step(ctx.now, Input::Message(envelope))?;
        }
        if !sender_matches || self.core.dropped() != dropped {
            tracing::warn!(peer = %from, recurring = true, "dropped an invalid consensus message");
        }
        Ok(())
    }
}
