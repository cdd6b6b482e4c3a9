//! State shared by all driver subsystems: the current stage, the time, peer state and pending effects.

use d3b::api::SnapshotProblem;
use d3b::entry::{FailedEntry, HoldReport};
use d3b::{ReplicaId, Slot, mutant};
use d3b_paxos::formation::Hello;
use d3b_paxos::types::{Ballot, Configuration, Now, Ticks};
use d3b_paxos::{Input, Replica, Status, Storage, StorageError};

use crate::active::{Active, Context};
use crate::message::About;
use crate::peers::connectivity::PeerLinks;
use crate::{Disks, DurabilityProof, Effect, PeerMessage, Peers, SqliteUpgrade, Stage, Start, Unavailable, missing};

/// The promise and the extent of a replica's log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogState {
    pub(crate) promised: Ballot,
    /// The first slot in the log.
    pub(crate) base: Slot,
    /// The last slot in the log.
    pub(crate) last: Slot,
}

/// The local replica's shared state.
pub(crate) struct Local<S, D> {
    pub(crate) start: Start,
    pub(crate) stage: Stage<S>,
    /// The log while no core runs: as it was at startup, or as the core has left it.
    pub(crate) inactive_log: LogState,
    pub(crate) now: Now,
    pub(crate) effects: Vec<Effect<D>>,
    pub(crate) peers: Peers,
    pub(crate) links: PeerLinks,
    pub(crate) disks: Disks,
    pub(crate) upgrade: SqliteUpgrade,
    /// The earliest configuration that this process has seen with the current members.
    pub(crate) first_with_members: Option<Configuration>,
    /// Every entry up to this slot is applied or deferred.
    pub(crate) applied: Slot,
    /// The entries that the engine repeatedly fails to apply, in slot order.
    pub(crate) failed: Vec<FailedEntry>,
    pub(crate) hold_report: HoldReport,
    /// See [`About::unserved`].
    pub(crate) unserved: u64,
    /// Whether any peer has sent something to this process.
    pub(crate) has_heard: bool,
    /// See [`DriverStatus::snapshot_failure`](crate::DriverStatus::snapshot_failure).
    pub(crate) snapshot_failure: Option<SnapshotProblem>,
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    /// Borrows the active stage together with its context. Returns `None` in any other stage.
    pub(crate) fn active(&mut self) -> Option<(&mut Active<S>, Context<'_, D>)> {
        let Local { stage: Stage::Active(active), start, now, applied, failed, disks, upgrade, peers, effects, .. } =
            self
        else {
            return None;
        };
        Some((active, Context { start, now: *now, applied: *applied, failed, disks, upgrade, peers, effects }))
    }

    /// Calls `f` if the replica is active.
    pub(crate) fn with_active(&mut self, f: impl FnOnce(&mut Active<S>, &mut Context<'_, D>)) {
        if let Some((active, mut ctx)) = self.active() {
            f(active, &mut ctx);
        }
    }

    /// Calls `f` if the replica is active. Returns the default value in any other stage.
    pub(crate) fn try_with_active<T: Default>(
        &mut self,
        f: impl FnOnce(&mut Active<S>, &mut Context<'_, D>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.active().map_or_else(|| Ok(T::default()), |(active, mut ctx)| f(active, &mut ctx))
    }

    pub(crate) fn step(&mut self, input: Input) -> Result<(), StorageError> {
        self.try_with_active(|active, ctx| active.core.step(ctx.now, input))
    }

    pub(crate) fn send(&mut self, to: ReplicaId, message: PeerMessage) {
        self.effects.push(Effect::Send { to, message });
    }

    pub(crate) fn send_to_members(&mut self, message: &PeerMessage) {
        self.with_active(|active, ctx| active.send_to_members(ctx, message));
    }

    /// Returns whether this process may run on a copy of a member's disk, at another address. Peers send to the member's
    /// address, so any message proves otherwise.
    pub(crate) fn may_be_copy(&self) -> bool {
        !self.has_heard && self.start.configuration.is_some()
    }

    /// Takes the pending effects. While it [may be a copy](Local::may_be_copy), a process only introduces itself: peers would take
    /// anything else for the original's word.
    pub(crate) fn take_effects(&mut self) -> Vec<Effect<D>> {
        let mut effects = std::mem::take(&mut self.effects);
        if self.may_be_copy() && !mutant!(CopySpeaksForOriginal) {
            effects.retain(|effect| match effect {
                Effect::Send { message, .. } => {
                    matches!(message, PeerMessage::Start { .. } | PeerMessage::Formation(_))
                }
                Effect::SendDependent { .. } => false,
                _ => true,
            });
        }
        effects
    }

    /// Returns whether `id` is a read replica. For the local replica, the disk ID decides even before it joins.
    pub(crate) fn is_reader(&self, id: ReplicaId) -> bool {
        let by_disk = || id == self.me() && self.start.settings.disk.is_for_reader();
        self.configuration().map_or_else(by_disk, |configuration| configuration.is_reader(id))
    }

    /// Returns the last adopted configuration of an active or quarantined replica.
    pub(crate) fn configuration(&self) -> Option<&Configuration> {
        match &self.stage {
            Stage::Active(active) => Some(active.core.configuration()),
            Stage::Quarantined(quarantine) => Some(&quarantine.configuration),
            Stage::Forming(_) | Stage::Adopting | Stage::Evicted(_) => None,
        }
    }

    pub(crate) fn me(&self) -> ReplicaId {
        self.start.settings.id
    }

    pub(crate) fn core(&self) -> Option<&Replica<S>> {
        self.stage.core()
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.stage.as_active()?.leadership.leader
    }

    pub(crate) fn is_removed(&self) -> bool {
        matches!(&self.stage, Stage::Active(active) if active.removed.is_some())
    }

    /// Returns whether a peer was heard from recently and accepts connections.
    pub(crate) fn is_reachable(&self, id: ReplicaId) -> bool {
        self.peers.is_reachable(id, self.now.ticks) && !self.links.is_broken(id)
    }

    /// Returns whether a member is this replica or a reachable peer.
    pub(crate) fn is_present(&self, id: ReplicaId) -> bool {
        id == self.me() || self.is_reachable(id)
    }

    /// Returns the reason that this replica does not accept requests, if any.
    pub(crate) fn unavailable(&self) -> Option<Unavailable> {
        match &self.stage {
            Stage::Active(active) => active.removed.clone().map(|reason| Unavailable::Evicted { reason }),
            Stage::Forming(formation) => Some(Unavailable::Forming { missing: missing(formation) }),
            Stage::Adopting => Some(Unavailable::Forming { missing: Vec::new() }),
            Stage::Evicted(reason) => Some(Unavailable::Evicted { reason: reason.clone() }),
            Stage::Quarantined(quarantine) => Some(Unavailable::Quarantined { reason: quarantine.reason.clone() }),
        }
    }

    /// Sends the current configuration to a replica. A process that [may be a copy](Local::may_be_copy) sends the one from its
    /// disk instead, because a copy of a sole voter chooses later ones that the original does not have.
    pub(crate) fn send_configuration(&mut self, to: ReplicaId) {
        let Some(replica) = self.core() else { return };
        let inherited =
            self.start.configuration.as_ref().filter(|_| self.may_be_copy() && !mutant!(CopyAnnouncesOwnConfiguration));
        let configuration = inherited.unwrap_or(replica.configuration()).clone();
        let hello = Hello { disk: self.start.settings.disk, formed: Some(configuration) };
        self.send(to, PeerMessage::Formation(hello));
    }

    /// Permanently evicts this replica.
    pub(crate) fn leave(&mut self, reason: String) {
        tracing::error!(reason, "this replica has been evicted (see d3b-recovery(7))");
        self.end_active(Stage::Evicted(reason));
    }

    /// A slot since which the members have been those of `configuration`. Voids do not advance it, because a client can cause any
    /// number of them.
    pub(crate) fn members_since(&self, configuration: &Configuration) -> Slot {
        let first = self.first_with_members.as_ref().filter(|first| first.members == configuration.members);
        first.unwrap_or(configuration).slot
    }

    /// Returns the number of files that this replica still has to fetch, or `None` if unknown. On a learner, a scan
    /// from before the last change of members proves nothing, because its databases may still have been empty.
    fn missing_files(&self) -> Option<u64> {
        let me = self.me();
        let is_stale = self.core().map(Replica::configuration).is_some_and(|configuration| {
            !configuration.votes(me)
                && !configuration.is_reader(me)
                && self.disks.files_scanned < self.members_since(configuration)
        });
        self.disks.missing_files.filter(|count| *count > 0 || !is_stale || mutant!(StaleFileCount))
    }

    /// Describes this replica's capabilities and disk state.
    pub(crate) fn about(&self) -> About {
        let sqlite = self.upgrade.standing();
        About {
            execution: self.start.execution,
            missing_files: self.missing_files(),
            unserved: self.disks.is_audited.then_some(self.unserved),
            disk: self.disks.disk,
            sqlite,
            log_base: self.core().map_or(self.inactive_log.base, |core| core.status().base),
            stall: self.stalled(),
        }
    }

    /// Returns a slot before which no member's log starts.
    pub(crate) fn lowest_log_base(&self) -> Slot {
        let members = self.configuration().into_iter().flat_map(|it| it.members.keys());
        members.map(|id| self.about_member(*id).map_or(Slot::ZERO, |about| about.log_base)).min().unwrap_or_default()
    }

    /// Returns a member's last known [`Local::about`].
    pub(crate) fn about_member(&self, id: ReplicaId) -> Option<About> {
        if id == self.me() { Some(self.about()) } else { self.peers.about(id) }
    }

    /// Sends [`Local::about`] to a newly connected peer without waiting for the next gossip round.
    pub(crate) fn send_about(&mut self, to: ReplicaId) {
        if self.core().is_some_and(|replica| replica.configuration().members.contains_key(&to)) {
            self.send(to, PeerMessage::About(self.about()));
        }
    }

    /// Sends [`Local::about`] to the other members.
    pub(crate) fn broadcast_about(&mut self) {
        self.disks.disk_reported = self.disks.disk;
        self.send_to_members(&PeerMessage::About(self.about()));
    }

    /// Leaves the active stage, failing all in-flight requests.
    pub(crate) fn end_active(&mut self, next: Stage<S>) {
        let Stage::Active(mut active) = std::mem::replace(&mut self.stage, next) else { return };
        let Status { promised, base, last, .. } = active.core.status();
        self.inactive_log = LogState { promised, base, last };
        let Some(unavailable) = self.unavailable() else { return };
        for (ticket, failure) in active.writes.take_all(&unavailable) {
            self.effects.push(Effect::WriteDone { ticket, result: Err(failure) });
        }
        active.fail_waiters(Ticks(u64::MAX), &unavailable, &mut self.effects);
    }
}
