//! Single-database repair. A database that is locally corrupt, or has diverged from a majority of voters, is taken out
//! of service and replaced with another voter's copy. The replica keeps voting and serving its other databases.
//!
//! 1. The engine reports which databases are out of service, either because it detected corruption or because the
//!    driver emitted [`Effect::StopServing`].
//! 2. The driver picks one of them and a source replica, and emits [`Effect::RepairDatabase`].
//! 3. [`Event::DatabaseRepaired`](crate::Event::DatabaseRepaired) reports the result. After a failure, the driver tries
//!    the next voter, with exponential backoff.
//!
//! If no voter has an intact copy, the read replicas are tried too. Until one has, clients can still read whatever remains of the database.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_paxos::Storage;
use d3b_paxos::types::Ticks;
use xxhash_rust::xxh3::xxh3_64;

use crate::{DurabilityProof, Effect, Health, RepairFailure, Stage};

/// The initial and maximum backoff after a failed attempt.
const BACKOFF: (Ticks, Ticks) = (Ticks(1_000), Ticks(300_000));
/// The initial backoff during a SQLite upgrade, when several replicas use the same source and clients may be waiting.
const UPGRADE_BACKOFF: Ticks = Ticks(50);

/// An error is logged if a repair cannot start for this long.
const STUCK_TIMEOUT: Ticks = Ticks(10_000);

/// The pause after a failed attempt, with `failed` earlier ones. Jitter shortens it by up to a quarter: two replicas that
/// repair a database from each other at the same moment both refuse, and would do so at every retry.
fn backoff(first: Ticks, failed: u32, me: ReplicaId) -> Ticks {
    let longest = (first.0 << failed.min(16)).min(BACKOFF.1.0);
    Ticks(longest - xxh3_64([me.0, failed].map(u32::to_le_bytes).as_flattened()) % (longest / 4))
}

/// Pending and running database repairs.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    /// The databases that are out of service on this replica.
    corrupt: BTreeMap<DatabaseId, Attempts>,
    /// The database being repaired, and the source replica.
    in_progress: Option<(DatabaseId, ReplicaId)>,
}

#[derive(Debug, Clone, Default)]
struct Attempts {
    failed: u32,
    /// Whether the last one failed because the disk had no space.
    lacks_space: bool,
    /// The voters whose copy is also corrupt.
    corrupt_on: BTreeSet<ReplicaId>,
    /// When the next attempt may start, or `None` until the engine has stopped serving the database.
    next_at: Option<Ticks>,
}

impl Repairs {
    pub(crate) fn has(&self, database: DatabaseId) -> bool {
        self.corrupt.contains_key(&database)
    }

    /// The databases that are out of service on this replica.
    pub(crate) fn corrupt(&self) -> impl Iterator<Item = DatabaseId> {
        self.corrupt.keys().copied()
    }

    /// Those of them for whose copy the disk has no space.
    pub(crate) fn lacking_space(&self) -> Vec<DatabaseId> {
        self.corrupt.iter().filter(|(_, attempts)| attempts.lacks_space).map(|(id, _)| *id).collect()
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Health<'_, S, D> {
    /// Handles the engine's complete list of out-of-service databases.
    pub(crate) fn handle_corrupt(&mut self, databases: &BTreeSet<DatabaseId>) {
        self.local.unserved = databases.iter().map(|id| xxh3_64(id.to_string().as_bytes())).fold(0, u64::wrapping_add);
        let corrupt = &mut self.repairs.corrupt;
        let before = corrupt.len();
        corrupt.retain(|database, attempts| attempts.next_at.is_none() || databases.contains(database));
        self.fingerprints.incidents += (before - corrupt.len()) as u64;
        for database in databases {
            corrupt.entry(*database).or_default().next_at.get_or_insert(self.local.now.ticks);
            self.fingerprints.forget(*database);
        }
        self.repair_next();
    }

    /// Takes a database out of service. The repair starts once the engine confirms this.
    pub(crate) fn stop_serving(&mut self, database: DatabaseId, reason: String) {
        self.fingerprints.forget(database);
        if !self.repairs.has(database) {
            self.repairs.corrupt.insert(database, Attempts::default());
            self.local.effects.push(Effect::StopServing { database, reason });
        }
    }

    /// Starts the next repair, unless one is already running.
    pub(crate) fn repair_next(&mut self) {
        if self.repairs.in_progress.is_some()
            || !matches!(self.local.stage, Stage::Active(_))
            || self.local.is_removed()
        {
            return;
        }
        let due = |(database, attempts): (&DatabaseId, &Attempts)| {
            let next_at = attempts.next_at.filter(|at| *at <= self.local.now.ticks)?;
            Some((next_at, *database, self.source(*database, attempts)?))
        };
        if let Some((_, database, from)) = self.repairs.corrupt.iter().filter_map(due).min() {
            tracing::info!(%database, peer = %from, "repairing a corrupt database from a peer's copy");
            self.repairs.in_progress = Some((database, from));
            self.local.effects.push(Effect::RepairDatabase { database, from });
            return;
        }
        for (database, attempts) in &self.repairs.corrupt {
            if attempts.next_at.is_some_and(|at| at.0 + STUCK_TIMEOUT.0 <= self.local.now.ticks.0) {
                tracing::error!(
                    %database,
                    recurring = true,
                    "cannot repair a corrupt database: no replica with a copy is reachable, or no majority \
                     agrees on its contents (see d3b-recovery(7))"
                );
            }
        }
    }

    /// Picks the replica to copy from, rotating after each failure. A voter that disagrees with others is eligible only
    /// if a majority agrees with it.
    fn source(&self, database: DatabaseId, attempts: &Attempts) -> Option<ReplicaId> {
        let voters: Vec<ReplicaId> = self.local.core()?.configuration().voters().collect();
        let others: Vec<ReplicaId> = voters.iter().copied().filter(|id| *id != self.local.me()).collect();
        let is_trusted = |id: &&ReplicaId| {
            let against = self.fingerprints.opponents(database, **id, &others);
            against == 0 || against < (voters.len() - 1) / 2
        };
        let is_active = |id: &&ReplicaId| self.local.peers.is_active(**id, self.local.now.ticks);
        // If this is the only authoritative replica, a copy from a different SQLite version is the best available.
        let is_last =
            self.local.upgrade.is_authoritative() && others.iter().all(|id| self.local.upgrade.is_unverified(*id));
        let is_verified = |id: &&ReplicaId| is_last || !self.local.upgrade.is_unverified(**id);
        let mut sources: Vec<ReplicaId> =
            others.iter().filter(is_active).filter(is_verified).filter(is_trusted).copied().collect();
        // A read replica may have the only intact copy, or the only authoritative one if all voters were upgraded at once.
        if others.iter().all(|id| attempts.corrupt_on.contains(id))
            || sources.is_empty() && !self.local.upgrade.is_authoritative()
        {
            let members = self.local.core()?.configuration().members.keys();
            let is_usable = |id: &&ReplicaId| self.local.is_reader(**id) && !self.local.upgrade.is_unverified(**id);
            sources.extend(members.filter(|id| **id != self.local.me()).filter(is_usable).filter(is_active));
        }
        sources.get(attempts.failed as usize % sources.len().max(1)).copied()
    }

    pub(crate) fn handle_repaired(&mut self, database: DatabaseId, result: Result<(Slot, [u8; 16]), RepairFailure>) {
        let Some((_, from)) = self.repairs.in_progress.take_if(|(in_progress, _)| *in_progress == database) else {
            return;
        };
        let now = self.local.now.ticks;
        let me = self.local.me();
        let voters: Vec<ReplicaId> =
            self.local.core().map(|core| core.configuration().voters().collect()).unwrap_or_default();
        match (result, self.repairs.corrupt.get_mut(&database)) {
            (Ok((slot, chain)), _) => {
                self.repairs.corrupt.remove(&database);
                self.fingerprints.incidents += 1;
                self.local.upgrade.record_copy(database, slot);
                // Lets the peers see that the divergence is resolved.
                self.fingerprints.record_chain(database, slot, chain);
            }
            (Err(failure), Some(attempts)) => {
                tracing::warn!(%database, peer = %from, %failure, recurring = true, "database repair failed; will retry (see d3b-recovery(7))");
                let first = if self.local.upgrade.is_authoritative() { BACKOFF.0 } else { UPGRADE_BACKOFF };
                attempts.next_at = Some(now.after(backoff(first, attempts.failed, me)));
                attempts.failed += 1;
                attempts.lacks_space = failure == RepairFailure::NoSpace;
                if matches!(failure, RepairFailure::Corrupt(_)) {
                    attempts.corrupt_on.insert(from);
                    if voters.iter().all(|id| *id == me || attempts.corrupt_on.contains(id)) {
                        self.local.effects.push(Effect::ServeRemains { database });
                    }
                }
            }
            // The database was dropped during the repair.
            (Err(_), None) => {}
        }
        self.repair_next();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::quarantine::Repair;
    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::{Driver, Event, PeerMessage};

    fn shop() -> DatabaseId {
        DatabaseId::derive(&d3b::DatabaseName::new("shop").unwrap(), "")
    }

    /// Returns replica 1 of a cluster whose other members have gossiped these fingerprints for the same database and
    /// slot.
    fn driver(voters: u32, reported: &[u8]) -> Driver<Empty, Written> {
        let mut driver = Driver::new(start(voters, Repair::default()), Empty, now(0)).unwrap();
        for (from, fingerprint) in (2..).map(ReplicaId).zip(reported) {
            let fingerprints = vec![(shop(), Slot(5), [*fingerprint; 16])];
            let message = PeerMessage::Gossip { applied: Slot(5), fingerprints };
            driver.handle(now(1), Event::Peer { from, message }).unwrap();
        }
        driver
    }

    /// Returns the replica from which a copy was requested.
    fn requested_source(driver: &mut Driver<Empty, Written>) -> Option<u32> {
        std::mem::take(&mut driver.local.effects).into_iter().find_map(|effect| match effect {
            Effect::RepairDatabase { from, .. } => Some(from.0),
            _ => None,
        })
    }

    fn fail(driver: &mut Driver<Empty, Written>, ticks: u64, failure: RepairFailure) {
        driver.handle(now(ticks), Event::DatabaseRepaired { database: shop(), result: Err(failure) }).unwrap();
    }

    #[test]
    fn replicas_that_fail_together_drift_apart() {
        let mut driver = driver(3, &[1, 1]);
        driver.handle(now(2), Event::Corrupt([shop()].into())).unwrap();
        fail(&mut driver, 10, RepairFailure::Other("refused".to_owned()));
        assert_eq!(driver.repairs.corrupt[&shop()].next_at, Some(Ticks(10).after(backoff(BACKOFF.0, 0, ReplicaId(1)))));

        // A retry that is due may wait for the next gossip round.
        let rounds = |me, failed| backoff(BACKOFF.0, failed, ReplicaId(me)).0.div_ceil(crate::GOSSIP_INTERVAL.0);
        for (one, other) in [(1, 2), (1, 3), (2, 3), (1, 9)] {
            assert!((0..6).any(|failed| rounds(one, failed) != rounds(other, failed)), "{one} and {other}");
        }
    }

    #[test]
    fn serves_remains_if_no_voter_has_intact_copy() {
        let mut driver = driver(3, &[1, 1]);
        driver.handle(now(2), Event::Corrupt([shop()].into())).unwrap();
        for (ticks, expected) in [(10, false), (2_000, true)] {
            driver.local.now = now(ticks);
            driver.health().repair_next();
            fail(&mut driver, ticks, RepairFailure::Corrupt("torn page".to_owned()));
            let serves = |effect: &Effect<Written>| matches!(effect, Effect::ServeRemains { .. });
            assert_eq!(std::mem::take(&mut driver.local.effects).iter().any(serves), expected);
        }
    }

    #[test]
    fn source_must_agree_with_majority() {
        let check = |voters: u32, reported: &[u8], expected: &[u32]| {
            let mut driver = driver(voters, reported);
            driver.handle(now(2), Event::Corrupt([shop()].into())).unwrap();
            let mut found = BTreeSet::new();
            for attempt in 0_u64..8 {
                found.extend(requested_source(&mut driver));
                fail(&mut driver, 2 + attempt, RepairFailure::Other("timed out".to_owned()));
                driver.repairs.corrupt.get_mut(&shop()).unwrap().next_at = Some(Ticks(0));
                driver.health().repair_next();
            }
            assert_eq!(found.into_iter().collect::<Vec<_>>(), expected, "{reported:?}");
        };
        check(3, &[1, 1], &[2, 3]);
        check(3, &[1, 2], &[]);
        check(3, &[1], &[2]);
        check(2, &[1], &[2]);
        check(5, &[1, 1, 2, 1], &[2, 3, 5]);
        check(5, &[1, 1, 2, 2], &[]);
        check(1, &[], &[]);
    }

    #[test]
    fn repairs_databases_sequentially() {
        let mut driver = driver(3, &[1, 1]);
        let other = DatabaseId::derive(&d3b::DatabaseName::new("other").unwrap(), "");
        driver.handle(now(2), Event::Corrupt([shop(), other].into())).unwrap();
        assert!(requested_source(&mut driver).is_some());
        let (first, _) = driver.repairs.in_progress.unwrap();
        driver.handle(now(3), Event::Corrupt([shop(), other].into())).unwrap();
        assert_eq!(requested_source(&mut driver), None);
        driver.handle(now(4), Event::DatabaseRepaired { database: first, result: Ok((Slot(5), [1; 16])) }).unwrap();
        assert!(requested_source(&mut driver).is_some());
        assert_ne!(driver.repairs.in_progress.map(|(database, _)| database), Some(first));
    }
}
