//! Rolling SQLite upgrades. Two SQLite versions may compute different results, so the configuration records the active
//! version. A replica is **authoritative** if it runs the active version and its databases match that version's
//! results. Only authoritative replicas execute client requests. The others still vote and apply entries, but relay
//! their clients' requests.
//!
//! 1. Before a replica applies an entry with an inactive version, it persists a [`UpgradeMarker`]. From then on, every
//!    database that it modifies is **unverified**.
//! 2. Once its version is active or runs on a majority of voters, the replica compares the hash chains of those
//!    databases with an authoritative replica. Any database that differs is [repaired](crate::health::repair) from the
//!    authoritative copy.
//! 3. When that majority has caught up, the leader asks the authoritative replicas to pause new requests. Once the
//!    majority has verified every entry in the log, the leader proposes [`Change::Sqlite`]. The pause only lets
//!    verification finish; correctness does not depend on it.
//! 4. If all replicas were upgraded at once, none is authoritative, and the leader waits for every member. The one that
//!    applied the most entries with the old version has every result that clients received, and becomes the first
//!    authoritative replica. The leader waits for a read replica only while it keeps up with the log.

use std::collections::{BTreeMap, BTreeSet};

use d3b::entry::FingerprintRead;
use d3b::{DatabaseId, ReplicaId, Slot, SqliteVersion};
use d3b_paxos::types::{ActiveSqlite, Change, Configuration, Ticks};

use super::pace::Pace;
use crate::event::{ApplyReport, Effect, UpgradeMarker};
use crate::health::fingerprints::Fingerprints;
use crate::message::{PeerMessage, UpgradeStatus};
use crate::peers::is_recent;

/// The interval between verification rounds.
const ROUND_INTERVAL: Ticks = Ticks(100);
/// The maximum number of databases verified per round.
const ROUND_MAX: usize = 512;
/// The initial and maximum pause. If a pause is too short for the remaining repairs, the next one is twice as long.
const PAUSE_MIN: Ticks = Ticks(2_000);
const PAUSE_MAX: Ticks = Ticks(64_000);
/// After an unsuccessful pause, clients are served for this multiple of its length.
const PAUSE_COOLDOWN_FACTOR: u64 = 3;

/// Tracks whether this replica is authoritative, and drives its verification.
#[derive(Debug)]
pub(crate) struct SqliteUpgrade {
    me: ReplicaId,
    own: SqliteVersion,
    mark: UpgradeMarker,
    /// The marker as last persisted.
    stored: UpgradeMarker,
    /// `None` until the cluster is formed.
    active: Option<ActiveSqlite>,
    /// The last slot that this replica has applied.
    applied: Slot,
    /// See [`ApplyReport::executed`].
    executed: Slot,
    /// See [`UpgradeStatus::durable`].
    durable: Slot,
    /// The value of [`UpgradeStatus::exact`] while this replica is unverified.
    exact: Slot,
    /// `None` until verification is needed.
    comparison: Option<Comparison>,
    /// The replicas, possibly including this one, on whose behalf hash chains are being read.
    reading: BTreeSet<ReplicaId>,
    /// The latest status from each other member, and when it arrived.
    peer_states: BTreeMap<ReplicaId, (UpgradeStatus, Ticks)>,
    /// See [`UpgradeStatus::pause_for`].
    pause_for: Option<SqliteVersion>,
    /// The leader's progress in activating another version.
    switch: Option<Switch>,
}

#[derive(Debug, Default)]
struct Comparison {
    unverified: BTreeMap<DatabaseId, Unverified>,
    /// Whether `unverified` includes the databases modified before verification began.
    is_complete: bool,
    rounds: usize,
    next_at: Ticks,
}

/// A database that may differ from the authoritative copy.
#[derive(Debug)]
struct Unverified {
    /// The database was correct as of this slot.
    exact: Slot,
    /// The last entry that may have had an incorrect effect. A matching hash chain at or after this slot verifies the
    /// database.
    suspect: Slot,
    /// The slot and hash chain last read from the file, or `None` if it is unread or unreadable.
    read: Option<(Slot, [u8; 16])>,
}

#[derive(Debug)]
struct Switch {
    release: SqliteVersion,
    /// The next pause starts once a majority has verified everything up to this slot.
    goal: Slot,
    /// The length of the last pause, which ends at `until`.
    pause: Ticks,
    until: Ticks,
}

impl SqliteUpgrade {
    /// `applied` is the slot up to which the databases are durable.
    pub(crate) fn new(me: ReplicaId, own: SqliteVersion, stored: UpgradeMarker, applied: Slot) -> SqliteUpgrade {
        let mut mark = stored;
        if stored.version != Some(own) {
            // Entries after `applied` will be reapplied with a different version.
            let exact = if stored.unverified { stored.verified_slot.min(applied) } else { applied };
            mark = UpgradeMarker { version: Some(own), verified_slot: exact, ..stored };
        }
        SqliteUpgrade {
            me,
            own,
            mark,
            stored,
            active: None,
            applied,
            executed: applied,
            durable: applied,
            exact: mark.verified_slot,
            comparison: None,
            reading: BTreeSet::new(),
            peer_states: BTreeMap::new(),
            pause_for: None,
            switch: None,
        }
    }

    pub(crate) fn is_authoritative(&self) -> bool {
        !self.mark.unverified
    }

    pub(crate) fn standing(&self) -> UpgradeStatus {
        let SqliteUpgrade { own: release, applied, exact, pause_for, .. } = *self;
        let exact = if self.is_authoritative() { applied.max(self.mark.verified_slot) } else { exact };
        UpgradeStatus {
            release,
            is_authoritative: self.is_authoritative(),
            applied,
            executed: self.executed,
            durable: self.durable,
            exact,
            pause_for,
        }
    }

    /// Returns a member's latest upgrade status.
    pub(crate) fn status_of(&self, id: ReplicaId) -> Option<UpgradeStatus> {
        if id == self.me { Some(self.standing()) } else { Some(self.peer_states.get(&id)?.0) }
    }

    pub(crate) fn observe(&mut self, from: ReplicaId, standing: UpgradeStatus, now: Ticks) {
        self.peer_states.insert(from, (standing, now));
    }

    pub(crate) fn expire_peers(&mut self, now: Ticks) {
        self.peer_states.retain(|_, (_, at)| is_recent(Some(*at), now));
    }

    /// Returns whether a replica recently reported that it is not authoritative, or runs a version that is no longer
    /// active.
    pub(crate) fn is_unverified(&self, id: ReplicaId) -> bool {
        let is_outdated = |release| self.is_authoritative() && release != self.own;
        self.status_of(id).is_some_and(|standing| !standing.is_authoritative || is_outdated(standing.release))
    }

    /// Returns the other replicas that recently reported being authoritative.
    fn authoritative(&self) -> Vec<ReplicaId> {
        self.peer_states.iter().filter(|(_, (standing, _))| standing.is_authoritative).map(|(id, _)| *id).collect()
    }

    /// Returns the version that a majority of voters runs, if any.
    fn of_majority(&self, configuration: &Configuration) -> Option<SqliteVersion> {
        let upgrade = || configuration.voters().filter_map(|id| Some(self.status_of(id)?.release));
        upgrade().find(|one| upgrade().filter(|other| other == one).count() >= configuration.majority())
    }

    /// Returns whether this replica should verify its databases. Unless its version is or will become active, it would
    /// repair the same databases repeatedly.
    pub(crate) fn is_comparing(&self, configuration: &Configuration) -> bool {
        self.mark.unverified
            && self.mark.version.is_some()
            && (self.own == configuration.sqlite.release || self.of_majority(configuration) == Some(self.own))
    }

    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.comparison.as_ref().map(|comparison| comparison.next_at)
    }

    /// Updates the state from the configuration and leader, and advances verification. The driver calls this before
    /// applying any entry under a new configuration. Returns whether the status changed and should be broadcast
    /// immediately.
    pub(crate) fn review<D>(
        &mut self,
        configuration: &Configuration,
        leader: Option<ReplicaId>,
        now: Ticks,
        effects: &mut Vec<Effect<D>>,
    ) -> bool {
        let before = self.standing();
        if self.active != Some(configuration.sqlite) {
            self.adopt(configuration.sqlite);
        }
        if leader == Some(self.me) {
            self.pause_for = self.switch.as_ref().filter(|switch| now < switch.until).map(|switch| switch.release);
        } else {
            self.pause_for = leader.and_then(|id| self.status_of(id)?.pause_for);
            self.switch = None;
        }
        if self.mark.unverified && self.next_deadline().is_none_or(|at| at <= now) {
            self.compare(configuration, now, effects);
        }
        self.store(effects);
        self.standing() != before
    }

    fn adopt(&mut self, active: ActiveSqlite) {
        let ActiveSqlite { release, since, source, exact } = active;
        // After a restart, the source's databases may no longer be the ones that the leader selected.
        let is_source = self.active.replace(active).is_some() && source == self.me && self.exact >= exact;
        if is_source && self.mark.version == Some(release) {
            self.mark_verified(since);
        } else if self.is_authoritative() && (self.own != release || self.mark.verified_slot.max(self.applied) < since)
        {
            tracing::warn!(own = %self.own, active = %release, "SQLite upgrade in progress: relaying requests to other replicas");
            self.exact = self.mark.verified_slot.max(self.applied);
            self.mark.verified_slot = self.exact;
            self.mark.unverified = true;
        }
    }

    fn mark_verified(&mut self, exact: Slot) {
        tracing::info!(release = %self.own, "this replica's SQLite version is active and verified; serving requests");
        self.mark.verified_slot = exact;
        self.mark.unverified = false;
        self.comparison = None;
    }

    fn store<D>(&mut self, effects: &mut Vec<Effect<D>>) {
        if std::mem::replace(&mut self.stored, self.mark) != self.mark {
            effects.push(Effect::PersistUpgradeMarker(self.mark));
        }
    }

    // Verification.

    /// Starts a round by reading the local hash chains, which also applies deferred entries. An authoritative replica
    /// is queried afterwards.
    fn compare<D>(&mut self, configuration: &Configuration, now: Ticks, effects: &mut Vec<Effect<D>>) {
        let is_comparing = self.is_comparing(configuration);
        if !is_comparing && self.comparison.is_none() {
            return;
        }
        let Comparison { unverified, is_complete, rounds, next_at } = self.comparison.get_or_insert_default();
        *next_at = Ticks(now.0 + ROUND_INTERVAL.0);
        if *is_complete {
            self.exact = unverified.values().map(|entry| entry.exact).fold(self.executed, Slot::min).max(self.exact);
        }
        if *is_complete
            && unverified.is_empty()
            && self.own == configuration.sqlite.release
            && self.executed >= configuration.sqlite.since
        {
            self.mark_verified(self.applied);
        } else if is_comparing && self.reading.insert(self.me) {
            *rounds += 1;
            let some = unverified.keys().cycle().skip(*rounds * ROUND_MAX % unverified.len().max(1));
            let databases = is_complete.then(|| some.take(ROUND_MAX.min(unverified.len())).copied().collect());
            effects.push(Effect::ReadChains { asker: self.me, databases });
        }
    }

    /// Marks the databases modified by newly applied entries as unverified.
    pub(crate) fn record_applied(&mut self, report: &ApplyReport) {
        self.applied = report.applied;
        self.executed = self.executed.max(report.executed);
        let (Some(comparison), Some(active)) = (&mut self.comparison, self.active) else { return };
        for &(database, slot, _) in &report.fingerprints {
            if slot > self.mark.verified_slot && (self.own != active.release || slot <= active.since) {
                let new = Unverified { exact: slot.previous(), suspect: slot, read: None };
                let entry = comparison.unverified.entry(database).or_insert(new);
                entry.suspect = entry.suspect.max(slot);
            }
        }
    }

    /// Records that a database was replaced with a copy as of `slot`. The copy must also be verified, because its
    /// source may have been upgraded in the meantime.
    pub(crate) fn record_copy(&mut self, database: DatabaseId, slot: Slot) {
        if let Some(comparison) = &mut self.comparison {
            let suspect = comparison.unverified.get(&database).map_or(slot, |entry| entry.suspect);
            comparison.unverified.insert(database, Unverified { exact: slot.previous(), suspect, read: None });
        }
    }

    /// Handles another replica's request for hash chains.
    pub(crate) fn handle_request<D>(&mut self, asker: ReplicaId, databases: Vec<DatabaseId>) -> Option<Effect<D>> {
        (self.is_authoritative() && asker != self.me && databases.len() <= ROUND_MAX && self.reading.insert(asker))
            .then_some(Effect::ReadChains { asker, databases: Some(databases) })
    }

    /// Handles hash chains read from disk. Returns either the response to the requesting replica, or a request to an
    /// authoritative one.
    pub(crate) fn handle_read<D>(
        &mut self,
        asker: ReplicaId,
        found: Option<Vec<(DatabaseId, FingerprintRead)>>,
        chains: &Fingerprints,
    ) -> Option<Effect<D>> {
        self.reading.remove(&asker);
        let found = found?;
        if asker != self.me {
            let mut reported = Vec::new();
            for (database, read) in found {
                if let FingerprintRead::After(slot, chain) = read {
                    // Under load, the samples are the only slots that both replicas retain.
                    reported.extend(chains.samples(database).chain([(database, slot, chain)]));
                }
            }
            return self
                .is_authoritative()
                .then_some(Effect::Send { to: asker, message: PeerMessage::Chains(reported) });
        }
        let authoritative = self.authoritative();
        let Comparison { unverified, is_complete, rounds, .. } = self.comparison.as_mut()?;
        let mut databases = Vec::new();
        for (database, read) in found {
            if !*is_complete && !matches!(read, FingerprintRead::After(slot, _) if slot <= self.mark.verified_slot) {
                let new = Unverified { exact: Slot::ZERO, suspect: Slot::ZERO, read: None };
                unverified.entry(database).or_insert(new).exact = self.mark.verified_slot;
            }
            match (read, unverified.get_mut(&database)) {
                (FingerprintRead::Gone, _) => drop(unverified.remove(&database)),
                (FingerprintRead::After(slot, chain), Some(entry)) => {
                    if entry.read.replace((slot, chain)).is_none() {
                        entry.suspect = entry.suspect.max(slot);
                    }
                    databases.push(database);
                }
                (FingerprintRead::Unserved, Some(entry)) => entry.read = None,
                (_, None) => {}
            }
        }
        *is_complete = true;
        databases.truncate(ROUND_MAX);
        let to = *authoritative.get(*rounds % authoritative.len().max(1))?;
        Some(Effect::Send { to, message: PeerMessage::ChainsRequest(databases) })
    }

    /// Compares an authoritative hash chain with the local one. Returns whether they differ.
    pub(crate) fn differs(&mut self, database: DatabaseId, slot: Slot, there: [u8; 16], chains: &Fingerprints) -> bool {
        let Some(Comparison { unverified, .. }) = &mut self.comparison else { return false };
        let Some(Unverified { exact, suspect, read: Some(read) }) = unverified.get_mut(&database) else { return false };
        let Some(here) = (read.0 == slot).then_some(read.1).or_else(|| chains.find(database, slot)) else {
            return false;
        };
        if here == there && slot >= *suspect {
            unverified.remove(&database);
        } else if here == there {
            *exact = slot.max(*exact);
        }
        here != there
    }

    // Snapshots. A single replica may be the only one with the results that clients received. No snapshot may overwrite
    // its databases.

    /// Records that the local databases are durable up to `slot`.
    pub(crate) fn record_durable(&mut self, slot: Slot) {
        self.durable = self.durable.max(slot);
    }

    /// Limits a log compaction to `base` so that an authoritative replica can catch up without a snapshot of unverified
    /// databases, even after a crash.
    pub(crate) fn limit_compaction(&self, base: Slot) -> Option<Slot> {
        let authoritative = self.peer_states.values().filter(|(standing, _)| standing.is_authoritative);
        if self.is_authoritative() {
            Some(base)
        } else {
            authoritative.map(|(standing, _)| standing.durable.min(base)).max()
        }
    }

    /// Returns whether an unverified snapshot may replace the log up to `base`. If other voters are authoritative, they
    /// must still have a way to catch up: from what remains of the log, or from the snapshot of an authoritative member that
    /// is past `base`, which may be a read replica. Unlike in [`Self::limit_compaction`], this replica does not count.
    pub(crate) fn may_start_log_at(&self, base: Slot, configuration: &Configuration) -> bool {
        let members = || self.peer_states.iter().filter(|(id, _)| configuration.members.contains_key(id));
        let authoritative = || members().filter(|(_, (it, _))| it.is_authoritative);
        authoritative().all(|(id, _)| !configuration.votes(*id))
            || authoritative().any(|(_, (it, _))| it.durable >= base)
    }

    /// Returns the snapshot source to use: `first`, or if it is unverified, the replica that is verified up to the
    /// highest slot.
    pub(crate) fn snapshot_source(&self, first: ReplicaId) -> ReplicaId {
        let best = self.peer_states.iter().max_by_key(|(_, (standing, _))| (standing.exact, standing.is_authoritative));
        best.filter(|_| self.is_unverified(first)).map_or(first, |(id, _)| *id)
    }

    /// Returns whether another replica is verified at least as far as this one.
    pub(crate) fn is_covered_by(&self, id: ReplicaId) -> bool {
        self.status_of(id).is_some_and(|standing| standing.exact >= self.standing().exact)
    }

    /// Returns the local SQLite version if this replica was authoritative when it took the snapshot at `slot`.
    pub(crate) fn vouches_for(&self, slot: Slot) -> Option<SqliteVersion> {
        (self.is_authoritative() && slot > self.mark.verified_slot).then_some(self.own)
    }

    /// Prepares to install a snapshot. Unless it came from an authoritative replica on the same version, the next
    /// process treats all databases as unverified and rebuilds their indexes.
    pub(crate) fn begin_install<D>(&mut self, vouched: Option<SqliteVersion>, effects: &mut Vec<Effect<D>>) {
        if vouched != Some(self.own) {
            self.mark = UpgradeMarker { version: None, verified_slot: Slot::ZERO, unverified: true };
            self.exact = Slot::ZERO;
            self.comparison = None;
            self.store(effects);
        }
    }

    pub(crate) fn cancel_install(&mut self) {
        self.mark.version = Some(self.own);
    }

    // Leader.

    /// Returns whether the furthest-verified replica needs entries before `base`. It will not install a snapshot, so it
    /// needs a different leader.
    pub(crate) fn strands_best(&self, base: Slot) -> bool {
        let best = self.status_of(self.snapshot_source(self.me));
        best.is_some_and(|best| best.exact > self.standing().exact && best.applied.next() < base)
    }

    /// Returns the members that an upgrade waits for: all except lagging read replicas.
    fn awaited(&self, configuration: &Configuration, pace: &Pace) -> Vec<ReplicaId> {
        let keeps_up = |id| self.status_of(id).map(|standing| standing.applied) >= pace.due;
        configuration.members.keys().copied().filter(|id| !configuration.is_reader(*id) || keeps_up(*id)).collect()
    }

    /// Returns the change that activates a version, if one is due. `last` is the slot just before the one that the
    /// change would occupy.
    pub(crate) fn next_change(
        &mut self,
        configuration: &Configuration,
        last: Slot,
        pace: &Pace,
        now: Ticks,
    ) -> Option<Change> {
        let awaited = self.awaited(configuration, pace);
        let known = awaited.iter().filter_map(|id| Some((*id, self.status_of(*id)?)));
        let known: Vec<(ReplicaId, UpgradeStatus)> = known.collect();
        let wanted = self.of_majority(configuration);
        let change =
            |&(source, UpgradeStatus { release, exact, .. }): &(_, _)| Change::Sqlite { release, source, exact };
        let exact_upto = |slot: Slot| {
            let voters = known.iter().filter(|(id, _)| configuration.votes(*id));
            voters.filter(move |(_, it)| Some(it.release) == wanted && it.exact >= slot)
        };
        let mut authoritative = known.iter().filter(|(_, it)| it.is_authoritative).peekable();
        if authoritative.peek().is_none() {
            // An unresponsive or lagging member may have returned results that the others do not have.
            let all = known.iter().filter(|(_, it)| it.applied >= last).count() == awaited.len();
            let best = known
                .iter()
                .max_by_key(|(id, it)| (it.exact, Some(it.release) == wanted, !configuration.is_reader(*id)));
            return exact_upto(last).next().or(best.filter(|_| all)).map(change);
        }
        let Some(release) = wanted.filter(|wanted| *wanted != configuration.sqlite.release) else {
            // The pause outlasts the change, because the previously authoritative replicas may not have seen it yet.
            self.switch.take_if(|switch| switch.until <= now);
            return None;
        };
        self.switch.take_if(|switch| switch.release != release);
        let switch = self.switch.get_or_insert(Switch { release, goal: last, pause: Ticks(0), until: now });
        let is_compared = |slot: Slot| exact_upto(slot).count() >= configuration.majority();
        if now < switch.until {
            switch.goal = last;
            let is_due = authoritative.all(|(id, it)| it.pause_for == wanted || configuration.is_reader(*id))
                && is_compared(last);
            return exact_upto(last).next().filter(|_| is_due).map(change);
        }
        if now.0 >= switch.until.0 + PAUSE_COOLDOWN_FACTOR * switch.pause.0 && is_compared(switch.goal) {
            switch.pause = Ticks(2 * switch.pause.0).clamp(PAUSE_MIN, PAUSE_MAX);
            switch.until = Ticks(now.0 + switch.pause.0);
            tracing::info!(%release, ms_max = switch.pause.0, "pausing requests to activate a new SQLite version");
        }
        None
    }
}
