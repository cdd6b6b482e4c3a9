//! Catching up by a snapshot. A replica that needs records which a peer's log no longer holds asks that peer for a
//! snapshot, fetches it, and restarts with it. The peer takes a snapshot if it has none to offer.

use d3b::api::CatchingUp;
use d3b::{BlobReference, Digest, ReplicaId, Slot, SqliteVersion, mutant};
use d3b_paxos::Storage;
use d3b_paxos::types::Ticks;

use crate::message::PeerMessage;
use crate::{DurabilityProof, Effect, Local, Stage};

/// How long a catch-up may go without progress before it is given up.
const SNAPSHOT_TIMEOUT: Ticks = Ticks(30_000);

/// How long this replica waits after a snapshot could not be fetched.
const RETRY_INTERVAL: Ticks = Ticks(5_000);

/// How long this replica waits before it repeats an unanswered or refused request for a snapshot.
const ASK_INTERVAL: Ticks = Ticks(1_000);

/// A snapshot that this replica waits for, or fetches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatchUp {
    /// The peer that gives the snapshot.
    pub from: ReplicaId,
    /// The bytes of the snapshot that are still missing: from how many are here to how many it has.
    pub missing: std::ops::Range<u64>,
    /// When the catch-up is given up if it makes no progress.
    deadline: Ticks,
    /// When the request may be repeated, if the peer did not answer or had no snapshot yet.
    ask_at: Ticks,
    /// The blob that lists the snapshot's files; `None` until the peer has a snapshot.
    manifest: Option<Digest>,
    /// Whether the snapshot replaces the databases of a quarantined replica. Then it may be older than what this
    /// replica has applied.
    rebuild: bool,
    /// See [`PeerMessage::SnapshotReady`].
    vouched: Option<SqliteVersion>,
}

impl CatchUp {
    /// The progress, as the API shows it.
    #[must_use]
    pub fn to_api(&self) -> CatchingUp {
        CatchingUp { from: self.from.0, bytes: self.missing.start, of: self.missing.end }
    }
}

/// Gives snapshots to peers, and gets one for this replica.
pub(crate) struct Snapshots<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) catch_up: &'a mut Option<CatchUp>,
}

impl<S: Storage + Clone, D: DurabilityProof> Snapshots<'_, S, D> {
    /// Asks a peer for a snapshot, unless a catch-up is under way that serves as well.
    pub(crate) fn begin_catch_up(&mut self, from: ReplicaId, rebuild: bool) {
        let from = self.local.releases.giver(from);
        let now = self.local.now.ticks;
        let ask_at = Ticks(now.0 + ASK_INTERVAL.0);
        // A catch-up that is under way for missing records does not serve a rebuild: its snapshot may be refused as too
        // old.
        if let Some(under_way) = self.catch_up.as_mut().filter(|it| now < it.deadline && (it.rebuild || !rebuild)) {
            let waits = under_way.from == from && under_way.manifest.is_none() && now >= under_way.ask_at;
            if waits {
                under_way.ask_at = ask_at;
                self.local.effects.push(Effect::Send { to: from, message: PeerMessage::SnapshotRequest });
            }
            return;
        }
        tracing::info!(peer = %from, "asks for a snapshot");
        let deadline = Ticks(now.0 + SNAPSHOT_TIMEOUT.0);
        *self.catch_up =
            Some(CatchUp { from, missing: 0..0, deadline, ask_at, manifest: None, rebuild, vouched: None });
        self.local.effects.push(Effect::Send { to: from, message: PeerMessage::SnapshotRequest });
    }

    /// Skips an entry that this replica cannot apply: asks a member that has applied the entry for a snapshot. Either
    /// the entry has stalled this replica, or no member has its file any more. Members drop such a file when all of
    /// them have applied the entry, and a replica that joins later still finds the entry in the log.
    pub(crate) fn skip_by_snapshot(&mut self, slot: Slot) {
        // A member that was removed meanwhile can still be reached, but it sends no gossip and gives no snapshot.
        let gives =
            |id: ReplicaId| self.local.is_reachable(id) && self.local.peers.takes_part(id, self.local.now.ticks);
        let has_applied = |id: &ReplicaId| gives(*id) && self.local.peers.applied(*id) >= Some(slot);
        let members = self.local.core().into_iter().flat_map(|core| core.configuration().members.keys().copied());
        if let Some(giver) = members.filter(has_applied).min_by_key(|id| self.local.is_reader(*id)) {
            self.begin_catch_up(giver, false);
        }
    }

    pub(crate) fn handle_snapshot_request(&mut self, from: ReplicaId) {
        if let Stage::Quarantined(quarantine) = &self.local.stage
            && mutant!(QuarantinedServesSnapshots)
        {
            let configuration = quarantine.configuration.clone();
            return self.local.effects.push(Effect::TakeSnapshot { to: from, configuration, above: Slot::ZERO });
        }
        let Some(core) = self.local.core().filter(|_| !self.local.is_removed()) else {
            let message = PeerMessage::SnapshotRefused { reason: "this replica takes no part".to_owned() };
            self.local.effects.push(Effect::Send { to: from, message });
            return;
        };
        let configuration = core.configuration().clone();
        // If the peer takes part, its applied slot is known. A snapshot that does not go beyond that slot is useless to
        // it.
        let applied =
            self.local.peers.applied(from).filter(|_| self.local.peers.takes_part(from, self.local.now.ticks));
        let above = self.local.stall_of(from).map(|stall| stall.slot.previous()).max(applied).unwrap_or(Slot::ZERO);
        self.local.effects.push(Effect::TakeSnapshot { to: from, configuration, above });
    }

    /// The snapshot that a peer asked for has been taken, or could not be: tells the peer.
    pub(crate) fn answer_snapshot_request(&mut self, to: ReplicaId, result: Result<(Slot, BlobReference), String>) {
        let message = match result {
            // This replica was quarantined while the snapshot was taken, so the copies are as wrong as its databases.
            Ok(_) if !matches!(self.local.stage, Stage::Active(_)) => {
                PeerMessage::SnapshotRefused { reason: "this replica takes no part".to_owned() }
            }
            Ok((slot, manifest)) => PeerMessage::SnapshotReady {
                slot,
                digest: manifest.digest,
                size: manifest.size,
                vouched: self.local.releases.vouches_for(slot),
            },
            Err(reason) => PeerMessage::SnapshotRefused { reason },
        };
        self.local.effects.push(Effect::Send { to, message });
    }

    pub(crate) fn handle_snapshot_ready(
        &mut self,
        from: ReplicaId,
        slot: Slot,
        manifest: BlobReference,
        vouched: Option<SqliteVersion>,
    ) {
        let now = self.local.now.ticks;
        let applied = self.local.applied;
        let Some(catch_up) = self.catch_up.as_mut().filter(|it| it.from == from && it.manifest.is_none()) else {
            return;
        };
        if slot <= applied && !catch_up.rebuild {
            // This replica has caught up by the log meanwhile.
            *self.catch_up = None;
            return;
        }
        if let Stage::Quarantined(quarantine) = &self.local.stage
            && slot < quarantine.base
        {
            // Between such a snapshot and the log, records would be missing. The peer takes a later snapshot when no
            // replica fetches from this one any more.
            tracing::warn!(peer = %from, %slot, base = %quarantine.base, "a snapshot ends before the log begins");
            return self.fail_rebuild();
        }
        catch_up.manifest = Some(manifest.digest);
        catch_up.vouched = vouched;
        catch_up.deadline = Ticks(now.0 + SNAPSHOT_TIMEOUT.0);
        self.local.effects.push(Effect::FetchSnapshot { from, manifest });
    }

    pub(crate) fn handle_snapshot_refused(&mut self, from: ReplicaId, reason: &str) {
        let Some(refused) = self.catch_up.as_ref().filter(|it| it.from == from && it.manifest.is_none()) else {
            return;
        };
        tracing::warn!(peer = %from, reason, "a peer cannot give a snapshot");
        // A replica that is behind hears so from the leader again and again, and asks again at intervals.
        if refused.rebuild {
            // The peer may have been removed. If it is still a member, its next gossip sets this again.
            self.local.peers.entry(from).applied = None;
            self.fail_rebuild();
        }
    }

    /// The peer has no snapshot that this replica can be rebuilt from. The next peer is asked only when this one's time
    /// to answer is over, so that peers which all refuse are not asked all the time.
    fn fail_rebuild(&mut self) {
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.manifest = None;
            catch_up.deadline = catch_up.ask_at;
        }
    }

    /// Gives up a snapshot that could not be fetched. The disk may be too small for it, and then the next one fails as well.
    fn pause_catch_up(&mut self) {
        let until = Ticks(self.local.now.ticks.0 + RETRY_INTERVAL.0);
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.deadline = until;
            catch_up.ask_at = until;
        }
    }

    pub(crate) fn handle_snapshot_progress(&mut self, manifest: Digest, missing: std::ops::Range<u64>) {
        let now = self.local.now.ticks;
        if let Some(catch_up) = self.catch_up.as_mut().filter(|it| it.manifest == Some(manifest)) {
            catch_up.missing = missing;
            catch_up.deadline = Ticks(now.0 + SNAPSHOT_TIMEOUT.0);
        }
    }

    /// The snapshot has been fetched and can be installed, or could not be fetched.
    pub(crate) fn handle_snapshot_staged(&mut self, manifest: Digest, result: Result<Slot, String>) {
        let Some(catch_up) = self.catch_up.as_ref().filter(|it| it.manifest == Some(manifest)) else { return };
        let is_safe =
            catch_up.vouched.is_some() || catch_up.rebuild || self.local.releases.is_covered_by(catch_up.from);
        let doubted = || "a release of SQLite that does not count may have computed it".to_owned();
        match result.and_then(|slot| is_safe.then_some(slot).ok_or_else(doubted)) {
            Ok(slot) if slot > self.local.applied || catch_up.rebuild => {
                tracing::info!(%slot, peer = %catch_up.from, "a snapshot has been fetched; restarts with it");
                self.local.releases.begin_install(catch_up.vouched, &mut self.local.effects);
                self.local.effects.push(Effect::InstallSnapshot { manifest });
            }
            Ok(_) => *self.catch_up = None,
            Err(reason) => {
                tracing::warn!(peer = %catch_up.from, reason, "a snapshot could not be fetched");
                self.local.releases.cancel_install();
                if catch_up.rebuild { self.fail_rebuild() } else { self.pause_catch_up() }
            }
        }
    }

    /// The catch-up has failed. A replica that is behind begins another when its leader says so again; a replica that
    /// is to be rebuilt asks the next peer.
    fn end_catch_up(&mut self) {
        let Some(failed) = self.catch_up.take() else { return };
        if failed.rebuild {
            self.rebuild_from_after(failed.from);
        }
    }

    /// Asks the healthy member with the next higher id than `after` for a snapshot, or the first one if there is none.
    pub(crate) fn rebuild_from_after(&mut self, after: ReplicaId) {
        let others = self.healthy_members();
        let next = others.iter().find(|id| **id > after).or(others.first()).copied();
        if let Some(from) = next {
            self.begin_catch_up(from, true);
        }
    }

    /// Gives up a catch-up that makes no progress.
    pub(crate) fn expire_catch_up(&mut self) {
        if self.catch_up.as_ref().is_some_and(|it| self.local.now.ticks >= it.deadline) {
            self.end_catch_up();
        }
    }
}
