//! The state of a replica whose consensus core runs. It is dropped as a whole when the replica is quarantined or leaves
//! the cluster.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use d3b::entry::FailedEntry;
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Now, PersistId, ProposalId, Ticks};
use d3b_paxos::{Input, Ready, Replica, Reply, Storage, StorageError};

use crate::apply::batching::Gathering;
use crate::peers::leadership::Leadership;
use crate::requests::offers::Offers;
use crate::requests::reads::Reads;
use crate::requests::turns::{TurnRequests, Turns};
use crate::requests::writes::{Source, Writes};
use crate::{Disks, DurabilityProof, Effect, PeerMessage, Peers, Releases, Start};

/// The consensus core, and the requests that are under way.
pub(crate) struct Active<S> {
    pub(crate) core: Replica<S>,
    /// Why this replica is no member any more; set when it adopts a configuration without itself. Its core keeps
    /// running, to tell other replicas of that configuration.
    pub(crate) removed: Option<String>,
    pub(crate) leadership: Leadership,
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) offers: Offers,
    /// The turns that this replica gives while it leads.
    pub(crate) turns: Turns,
    pub(crate) turn_requests: TurnRequests,
    /// Proposals that the core has not answered yet, and where each came from.
    pub(crate) proposals: BTreeMap<ProposalId, Source>,
    last_proposal: u64,
    /// Messages that must wait until a batch of the log is durable.
    pub(crate) dependent: BTreeMap<PersistId, Vec<Envelope>>,
    /// When the log began the write that is under way; `None` while there is none.
    pub(crate) writing_since: Option<Ticks>,
    /// Chosen entries that the engine has not been given yet.
    pub(crate) to_apply: Option<RangeInclusive<Slot>>,
    pub(crate) gathering: Gathering,
    /// The end of the last range that the engine has taken. It gets the next one when this equals `handed`.
    pub(crate) taken: Slot,
    /// The last slot that the engine was given, or that was applied before this process started.
    pub(crate) handed: Slot,
}

/// The part of [`Local`](crate::Local) that the methods of [`Active`] can access.
pub(crate) struct Context<'a, D> {
    pub(crate) start: &'a Start,
    pub(crate) now: Now,
    pub(crate) applied: Slot,
    pub(crate) failed: &'a [FailedEntry],
    pub(crate) disks: &'a Disks,
    pub(crate) releases: &'a Releases,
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
            core,
            removed: None,
            leadership: Leadership::new(),
            writes: Writes::default(),
            reads: Reads::default(),
            offers: Offers::default(),
            turns: Turns::default(),
            turn_requests: TurnRequests::default(),
            proposals: BTreeMap::new(),
            last_proposal: 0,
            dependent: BTreeMap::new(),
            writing_since: None,
            to_apply: None,
            gathering: Gathering::default(),
            taken: applied,
            handed: applied,
        }
    }

    pub(crate) fn next_proposal(&mut self) -> ProposalId {
        self.last_proposal += 1;
        ProposalId(self.last_proposal)
    }

    /// Turns what the core wants done into effects. Returns its replies.
    pub(crate) fn handle_ready<D>(&mut self, ctx: &mut Context<'_, D>, ready: Ready) -> Vec<Reply> {
        let Ready { persist, send_now, send_after_persist, apply, reads, replies } = ready;
        for envelope in send_now {
            ctx.send(envelope.to, PeerMessage::Paxos(envelope));
        }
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
                debug_assert_eq!(waiting.end().next(), *range.start(), "entries are applied without gaps");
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

    /// Follows the core's view of the leader. When the leader changes, writes that the last one was given are handed
    /// over again.
    pub(crate) fn update_leadership<D>(&mut self, ctx: &mut Context<'_, D>) {
        if self.leadership.update(&self.core, ctx.me(), ctx.now.ticks) {
            self.writes.leader_changed();
            self.turn_requests.send_again();
        }
    }

    /// Passes a message to the core, unless its sender claims to be another replica.
    pub(crate) fn handle_paxos<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        from: ReplicaId,
        envelope: Envelope,
    ) -> Result<(), StorageError> {
        let dropped = self.core.dropped();
        let speaks_for_itself = envelope.from == from;
        if speaks_for_itself {
            // The core forgets this when it stops leading.
            if let Message::Accepted { applied, .. } = envelope.message {
                ctx.peers.note_held(from, applied);
            }
            self.core.step(ctx.now, Input::Message(envelope))?;
        }
        let makes_sense = speaks_for_itself && self.core.dropped() == dropped;
        if !makes_sense && ctx.peers.may_complain(from, ctx.now.ticks) {
            tracing::warn!(peer = %from, "dropped a consensus message that makes no sense");
        }
        Ok(())
    }
}
