//! Snapshot catch-up. A replica that needs records that a peer has compacted requests a snapshot from that peer,
//! downloads it, and restarts from it. The peer takes a new snapshot if it has no suitable one.

use d3b::api::{CatchingUp, SnapshotProblem};
use d3b::{BlobReference, Digest, ReplicaId, Slot, SqliteVersion, mutant};
use d3b_paxos::Storage;
use d3b_paxos::types::Ticks;

use crate::message::PeerMessage;
use crate::{DurabilityProof, Effect, Local, Stage};

/// A catch-up is aborted after this long without progress.
const SNAPSHOT_TIMEOUT: Ticks = Ticks(30_000);

/// The delay after a failed snapshot download.
const RETRY_INTERVAL: Ticks = Ticks(5_000);

/// The delay before resending a snapshot request that was rejected or got no response.
const REQUEST_INTERVAL: Ticks = Ticks(1_000);

const NOT_ACTIVE: &str = "this replica is not an active member";

/// A snapshot that this replica has requested or is downloading.
#[derive(Debug, Clone)]
pub(crate) struct CatchUp {
    /// The peer that provides the snapshot.
    from: ReplicaId,
    pub(crate) progress: CatchingUp,
    /// When the catch-up is aborted unless it makes progress.
    deadline: Ticks,
    /// When the request may be resent, if the peer has not responded or had no snapshot yet.
    request_at: Ticks,
    /// The blob that lists the snapshot's files, or `None` until the peer has a snapshot.
    manifest: Option<Digest>,
    /// Whether the snapshot rebuilds a quarantined replica. If so, it may be older than the local applied slot.
    rebuild: bool,
    /// See [`PeerMessage::SnapshotReady`].
    vouched: Option<SqliteVersion>,
    /// Whether the catch-up has failed, and only waits for its deadline.
    has_failed: bool,
}

/// Serves snapshots to peers, and obtains them for this replica.
pub(crate) struct Snapshots<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) catch_up: &'a mut Option<CatchUp>,
}

impl<S: Storage + Clone, D: DurabilityProof> Snapshots<'_, S, D> {
    /// Requests a snapshot from a peer, unless a suitable catch-up is already in progress.
    pub(crate) fn begin_catch_up(&mut self, from: ReplicaId, rebuild: bool) {
        let from = self.local.upgrade.snapshot_source(from);
        let now = self.local.now.ticks;
        let request_at = now.after(REQUEST_INTERVAL);
        // An ordinary catch-up cannot stand in for a rebuild, because it may discard its snapshot as too old.
        if let Some(current) = self.catch_up.as_mut().filter(|it| now < it.deadline && (it.rebuild || !rebuild)) {
            let should_resend = current.from == from && current.manifest.is_none() && now >= current.request_at;
            if should_resend {
                current.request_at = request_at;
                self.local.send(from, PeerMessage::SnapshotRequest);
            }
            return;
        }
        tracing::info!(peer = %from, "requesting a snapshot");
        let deadline = now.after(SNAPSHOT_TIMEOUT);
        let progress = CatchingUp { from: from.0, bytes: 0, total_bytes: 0 };
        *self.catch_up = Some(CatchUp {
            from,
            progress,
            deadline,
            request_at,
            manifest: None,
            rebuild,
            vouched: None,
            has_failed: false,
        });
        self.local.send(from, PeerMessage::SnapshotRequest);
    }

    /// Skips an entry that this replica cannot apply by requesting a snapshot from a member that has applied it. Either
    /// it is a poison entry, or no reachable member has its file. Members delete such a file once they have all
    /// applied the entry, but a replica that joins later still finds the entry in the log.
    pub(crate) fn skip_by_snapshot(&mut self, slot: Slot) {
        // A removed member may still be reachable, but it neither gossips nor serves snapshots.
        let can_serve =
            |id: ReplicaId| self.local.is_reachable(id) && self.local.peers.is_active(id, self.local.now.ticks);
        // A member that has only parked the entry has its file, but its snapshot does not get past a poison entry.
        let is_poison = self.local.stalled().is_some_and(|stall| stall.slot == slot);
        let has_passed =
            |id| if is_poison { self.local.has_executed(id, slot) } else { self.local.peers.applied(id) >= Some(slot) };
        let has_applied = |id: &ReplicaId| can_serve(*id) && has_passed(*id);
        let members = self.local.core().into_iter().flat_map(|core| core.configuration().members.keys().copied());
        if let Some(snapshot_source) = members.filter(has_applied).min_by_key(|id| self.local.is_reader(*id)) {
            self.begin_catch_up(snapshot_source, false);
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
            return self.reply_to_snapshot_request(from, Err(NOT_ACTIVE.to_owned()));
        };
        let configuration = core.configuration().clone();
        // An active peer's applied slot is known, and a snapshot is only useful to it if it goes beyond that slot.
        let applied = self.local.peers.applied(from).filter(|_| self.local.peers.is_active(from, self.local.now.ticks));
        let above = self.local.stall_of(from).map(|stall| stall.slot.previous()).max(applied).unwrap_or(Slot::ZERO);
        self.local.effects.push(Effect::TakeSnapshot { to: from, configuration, above });
    }

    /// Sends the result of a snapshot request to the peer.
    pub(crate) fn reply_to_snapshot_request(&mut self, to: ReplicaId, result: Result<(Slot, BlobReference), String>) {
        let message = match result {
            // This replica was quarantined while taking the snapshot, so the snapshot cannot be trusted.
            Ok(_) if !matches!(self.local.stage, Stage::Active(_)) => {
                PeerMessage::SnapshotUnavailable { reason: NOT_ACTIVE.to_owned() }
            }
            Ok((slot, manifest)) => {
                PeerMessage::SnapshotReady { slot, manifest, vouched: self.local.upgrade.vouches_for(slot) }
            }
            Err(reason) => PeerMessage::SnapshotUnavailable { reason },
        };
        self.local.send(to, message);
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
            // This replica has since caught up from the log.
            *self.catch_up = None;
            return;
        }
        let base = self.local.inactive_log.base;
        if matches!(self.local.stage, Stage::Quarantined(_)) && slot < base {
            // There would be a gap between this snapshot and the log. The peer takes a newer snapshot once no replica
            // is downloading this one.
            tracing::warn!(peer = %from, %slot, %base, recurring = true, "offered snapshot ends before the start of the log");
            return self.fail_rebuild();
        }
        catch_up.manifest = Some(manifest.digest);
        catch_up.vouched = vouched;
        catch_up.deadline = now.after(SNAPSHOT_TIMEOUT);
        self.local.effects.push(Effect::FetchSnapshot { from, manifest, rebuild: catch_up.rebuild });
    }

    pub(crate) fn handle_snapshot_unavailable(&mut self, from: ReplicaId, reason: &str) {
        let Some(rejected) = self.catch_up.as_ref().filter(|it| it.from == from && it.manifest.is_none()) else {
            return;
        };
        tracing::warn!(peer = %from, reason, recurring = true, "peer cannot provide a snapshot");
        self.local.snapshot_failure = Some(format!("replica {from}: {reason}").into());
        // An ordinary catch-up needs no action: the leader keeps reporting that this replica is behind, which triggers
        // a retry.
        if rejected.rebuild {
            // The peer may have been removed. If it is still a member, its next gossip restores this value.
            self.local.peers.entry(from).applied = None;
            self.fail_rebuild();
        }
    }

    /// Handles a peer that has no snapshot usable for a rebuild. The next peer is tried only after the request
    /// interval, to avoid a busy loop when all peers reject.
    fn fail_rebuild(&mut self) {
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.manifest = None;
            catch_up.deadline = catch_up.request_at;
            catch_up.has_failed = true;
        }
    }

    /// Backs off after a failed download. If the disk is too small for the snapshot, an immediate retry would also
    /// fail.
    fn pause_catch_up(&mut self) {
        let until = self.local.now.ticks.after(RETRY_INTERVAL);
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.deadline = until;
            catch_up.request_at = until;
            catch_up.has_failed = true;
        }
    }

    pub(crate) fn handle_snapshot_progress(&mut self, manifest: Digest, bytes: u64, total_bytes: u64) {
        let now = self.local.now.ticks;
        if let Some(catch_up) = self.catch_up.as_mut().filter(|it| it.manifest == Some(manifest)) {
            self.local.snapshot_failure.take_if(|_| bytes > catch_up.progress.bytes);
            catch_up.progress = CatchingUp { bytes, total_bytes, ..catch_up.progress };
            catch_up.deadline = now.after(SNAPSHOT_TIMEOUT);
        }
    }

    /// Handles the result of a snapshot download.
    pub(crate) fn handle_snapshot_staged(&mut self, manifest: Digest, result: Result<Slot, SnapshotProblem>) {
        let Some(catch_up) = self.catch_up.as_ref().filter(|it| it.manifest == Some(manifest)) else { return };
        let is_safe = |slot| match &self.local.stage {
            _ if catch_up.vouched.is_some() => true,
            Stage::Quarantined(quarantine) => self.local.upgrade.may_start_log_at(slot, &quarantine.configuration),
            _ => self.local.upgrade.is_covered_by(catch_up.from),
        };
        let unverified = || "the snapshot may have been produced by an inactive SQLite version".to_owned().into();
        match result.and_then(|slot| is_safe(slot).then_some(slot).ok_or_else(unverified)) {
            Ok(slot) if slot > self.local.applied || catch_up.rebuild => {
                tracing::info!(%slot, peer = %catch_up.from, "snapshot downloaded; restarting to install it");
                self.local.upgrade.begin_install(catch_up.vouched, &mut self.local.effects);
                self.local.effects.push(Effect::InstallSnapshot { manifest });
            }
            Ok(_) => *self.catch_up = None,
            Err(problem) => {
                let reason = &problem.cause;
                tracing::warn!(peer = %catch_up.from, reason, recurring = true, "failed to download a snapshot");
                self.local.snapshot_failure = Some(problem);
                self.local.upgrade.cancel_install();
                if catch_up.rebuild { self.fail_rebuild() } else { self.pause_catch_up() }
            }
        }
    }

    /// Requests a snapshot from the healthy member with the next ID above `after`, wrapping around if necessary.
    pub(crate) fn rebuild_from_after(&mut self, after: ReplicaId) {
        let others = self.healthy_members();
        let next = others.iter().find(|id| **id > after).or(others.first()).copied();
        if let Some(from) = next {
            self.begin_catch_up(from, true);
        }
    }

    /// Repeats a rebuild's request, and aborts a catch-up that has timed out. A lagging replica asks again when the leader next
    /// reports that it is behind; a rebuild moves on to the next peer.
    pub(crate) fn expire_catch_up(&mut self) {
        let Some(CatchUp { from, rebuild, deadline, has_failed, .. }) = self.catch_up.clone() else { return };
        if self.local.now.ticks < deadline {
            // A rebuild starts at startup, before it is known which peers are up.
            if rebuild && !has_failed {
                self.repeat_rebuild_request(from);
            }
            return;
        }
        *self.catch_up = None;
        if !has_failed {
            tracing::warn!(peer = %from, recurring = true, "no progress with a snapshot for {} ms", SNAPSHOT_TIMEOUT.0);
            self.local.snapshot_failure = Some(format!("replica {from} has not responded").into());
        }
        if rebuild {
            self.rebuild_from_after(from);
        }
    }

    /// Asks the same peer again, or another one if it is not among the healthy members.
    fn repeat_rebuild_request(&mut self, from: ReplicaId) {
        let now = self.local.now.ticks;
        if !self.catch_up.as_ref().is_some_and(|it| it.manifest.is_none() && now >= it.request_at) {
            return;
        }
        if self.healthy_members().contains(&from) {
            self.begin_catch_up(from, true);
        } else {
            *self.catch_up = None;
            self.rebuild_from_after(from);
        }
    }
}
