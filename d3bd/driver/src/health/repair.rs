//! Repair of single databases. A database that is damaged here, or that holds other data than on a majority of the voters,
//! leaves service on this replica, and the copy of another voter takes its place. The rest of the replica votes and answers.
//!
//! 1. The engine says which databases it does not serve: it has met damage itself, or the driver has said
//!    [`Effect::StopServing`].
//! 2. The driver chooses one of them and a giver: [`Effect::RepairDatabase`].
//! 3. [`Event::DatabaseRepaired`] tells the result. After a failure the next voter is asked, at longer and longer intervals.
//!
//! If no voter has the database whole, clients can still read what is left of it.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_paxos::Storage;
use d3b_paxos::types::Ticks;

use crate::{DurabilityProof, Effect, Health, RepairFailure, Stage};

/// The first and the longest pause after a failed attempt.
const PAUSE: (Ticks, Ticks) = (Ticks(1_000), Ticks(300_000));
/// The first pause during an update of SQLite: several replicas ask the same giver, and clients may wait for them.
const PAUSE_IN_UPDATE: Ticks = Ticks(50);

/// When a repair has been due for so long, the log says why it does not begin.
const STUCK: Ticks = Ticks(10_000);

/// What this replica does to be able to serve all databases.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    /// The databases that are not served here.
    corrupt: BTreeMap<DatabaseId, Attempts>,
    /// The database that is being repaired, and the giver.
    under_way: Option<(DatabaseId, ReplicaId)>,
}

#[derive(Debug, Clone, Default)]
struct Attempts {
    failed: u32,
    /// Whether the log says that no voter can give a copy now.
    is_stuck: bool,
    /// The voters on which the database is damaged, too.
    corrupt_on: BTreeSet<ReplicaId>,
    /// When the next one may begin; `None` until the engine has stopped serving the database.
    next_at: Option<Ticks>,
}

impl Repairs {
    pub(crate) fn has(&self, database: DatabaseId) -> bool {
        self.corrupt.contains_key(&database)
    }

    /// The databases that are not served here.
    pub(crate) fn corrupt(&self) -> impl Iterator<Item = DatabaseId> {
        self.corrupt.keys().copied()
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Health<'_, S, D> {
    /// The engine does not serve these databases, and no others.
    pub(crate) fn handle_corrupt(&mut self, databases: &BTreeSet<DatabaseId>) {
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

    /// Stops serving a database of this replica, whose repair begins when the engine confirms that.
    pub(crate) fn stop_serving(&mut self, database: DatabaseId, problem: String) {
        self.fingerprints.forget(database);
        if !self.repairs.has(database) {
            self.repairs.corrupt.insert(database, Attempts::default());
            self.local.effects.push(Effect::StopServing { database, problem });
        }
    }

    /// Begins to repair the next database, unless one is being repaired.
    pub(crate) fn repair_next(&mut self) {
        if self.repairs.under_way.is_some() || !matches!(self.local.stage, Stage::Active(_)) || self.local.is_removed()
        {
            return;
        }
        let due = |(database, Attempts { failed, next_at, .. }): (&DatabaseId, &Attempts)| {
            let next_at = next_at.filter(|at| *at <= self.local.now.ticks)?;
            Some((next_at, *database, self.giver(*database, *failed)?))
        };
        if let Some((_, database, from)) = self.repairs.corrupt.iter().filter_map(due).min() {
            tracing::info!(%database, peer = %from, "a damaged database is repaired with the copy of a peer");
            self.repairs.under_way = Some((database, from));
            self.local.effects.push(Effect::RepairDatabase { database, from });
            return;
        }
        for (database, attempts) in self.repairs.corrupt.iter_mut().filter(|(_, attempts)| !attempts.is_stuck) {
            if attempts.next_at.is_some_and(|at| at.0 + STUCK.0 <= self.local.now.ticks.0) {
                attempts.is_stuck = true;
                tracing::error!(
                    %database,
                    "a damaged database is not repaired: no replica that has it can be reached, or no majority agrees about it (see \
                     d3b-recovery(7))"
                );
            }
        }
    }

    /// The voter that is to give a copy: another one after each failure. A voter whose data differs from that of others gives
    /// none, unless a majority agrees with it.
    fn giver(&self, database: DatabaseId, failed: u32) -> Option<ReplicaId> {
        let voters: Vec<ReplicaId> = self.local.core()?.configuration().voters().collect();
        let others: Vec<ReplicaId> = voters.iter().copied().filter(|id| *id != self.local.me()).collect();
        let is_right = |id: &&ReplicaId| {
            let against = self.fingerprints.opponents(database, **id, &others);
            against == 0 || against < (voters.len() - 1) / 2
        };
        let takes_part = |id: &&ReplicaId| self.local.peers.takes_part(**id, self.local.now.ticks);
        // If this replica is the only witness, nothing better is left than what another release of SQLite has computed.
        let is_last = self.local.releases.is_witness() && others.iter().all(|id| self.local.releases.is_doubted(*id));
        let counts = |id: &&ReplicaId| is_last || !self.local.releases.is_doubted(**id);
        let givers: Vec<ReplicaId> =
            others.iter().filter(takes_part).filter(counts).filter(is_right).copied().collect();
        // After all voters were updated at once, a reader may be the only witness.
        let is_needed = |id: &&ReplicaId| {
            !self.local.releases.is_witness() && self.local.is_reader(**id) && !self.local.releases.is_doubted(**id)
        };
        let readers = self.local.core()?.configuration().members.keys().filter(is_needed).filter(takes_part);
        let givers = if givers.is_empty() { readers.copied().collect() } else { givers };
        givers.get(failed as usize % givers.len().max(1)).copied()
    }

    pub(crate) fn handle_repaired(&mut self, database: DatabaseId, result: Result<(Slot, [u8; 16]), RepairFailure>) {
        let Some((_, from)) = self.repairs.under_way.take_if(|(under_way, _)| *under_way == database) else { return };
        let now = self.local.now.ticks;
        let me = self.local.me();
        let voters: Vec<ReplicaId> =
            self.local.core().map(|core| core.configuration().voters().collect()).unwrap_or_default();
        match (result, self.repairs.corrupt.get_mut(&database)) {
            (Ok((slot, chain)), _) => {
                self.repairs.corrupt.remove(&database);
                self.fingerprints.incidents += 1;
                self.local.releases.note_copy(database, slot);
                // The peers learn that it does not differ any more.
                self.fingerprints.record_chain(database, slot, chain);
            }
            (Err(failure), Some(attempts)) => {
                tracing::warn!(%database, peer = %from, %failure, "a damaged database is not repaired yet");
                let first = if self.local.releases.is_witness() { PAUSE.0 } else { PAUSE_IN_UPDATE };
                let pause = (first.0 << attempts.failed.min(16)).min(PAUSE.1.0);
                attempts.next_at = Some(Ticks(now.0 + pause));
                attempts.failed = attempts.failed + 1;
                attempts.is_stuck = false;
                if matches!(failure, RepairFailure::Corrupt(_)) {
                    attempts.corrupt_on.insert(from);
                    if voters.iter().all(|id| *id == me || attempts.corrupt_on.contains(id)) {
                        self.local.effects.push(Effect::ServeRemains { database });
                    }
                }
            }
            // It was dropped meanwhile.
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

    /// Replica 1 of a cluster in which the others have told these sums of a database, all after the same slot.
    fn driver(voters: u32, told: &[u8]) -> Driver<Empty, Written> {
        let mut driver = Driver::new(start(voters, Repair::default()), Empty, now(0)).unwrap();
        for (from, sum) in (2..).map(ReplicaId).zip(told) {
            let fingerprints = vec![(shop(), Slot(5), [*sum; 16])];
            let message = PeerMessage::Gossip { applied: Slot(5), fingerprints };
            driver.handle(now(1), Event::Peer { from, message }).unwrap();
        }
        driver
    }

    /// The replica that is asked for a copy.
    fn asked(driver: &mut Driver<Empty, Written>) -> Option<u32> {
        std::mem::take(&mut driver.local.effects).into_iter().find_map(|effect| match effect {
            Effect::RepairDatabase { from, .. } => Some(from.0),
            _ => None,
        })
    }

    fn fail(driver: &mut Driver<Empty, Written>, ticks: u64, failure: RepairFailure) {
        driver.handle(now(ticks), Event::DatabaseRepaired { database: shop(), result: Err(failure) }).unwrap();
    }

    #[test]
    fn what_is_left_is_served_when_no_voter_has_the_database_whole() {
        let mut driver = driver(3, &[1, 1]);
        driver.handle(now(2), Event::Corrupt([shop()].into())).unwrap();
        for (ticks, expected) in [(10, false), (2_000, true)] {
            driver.local.now = now(ticks);
            driver.health().repair_next();
            fail(&mut driver, ticks, RepairFailure::Corrupt("a page is torn".to_owned()));
            let serves = |effect: &Effect<Written>| matches!(effect, Effect::ServeRemains { .. });
            assert_eq!(std::mem::take(&mut driver.local.effects).iter().any(serves), expected);
        }
    }

    #[test]
    fn a_copy_comes_from_a_voter_that_no_majority_contradicts() {
        let check = |voters: u32, told: &[u8], expected: &[u32]| {
            let mut driver = driver(voters, told);
            driver.handle(now(2), Event::Corrupt([shop()].into())).unwrap();
            let mut found = BTreeSet::new();
            for attempt in 0_u64..8 {
                found.extend(asked(&mut driver));
                fail(&mut driver, 2 + attempt, RepairFailure::Other("it hangs".to_owned()));
                driver.repairs.corrupt.get_mut(&shop()).unwrap().next_at = Some(Ticks(0));
                driver.health().repair_next();
            }
            assert_eq!(found.into_iter().collect::<Vec<_>>(), expected, "{told:?}");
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
    fn databases_are_repaired_one_after_another() {
        let mut driver = driver(3, &[1, 1]);
        let other = DatabaseId::derive(&d3b::DatabaseName::new("other").unwrap(), "");
        driver.handle(now(2), Event::Corrupt([shop(), other].into())).unwrap();
        assert!(asked(&mut driver).is_some());
        let (first, _) = driver.repairs.under_way.unwrap();
        driver.handle(now(3), Event::Corrupt([shop(), other].into())).unwrap();
        assert_eq!(asked(&mut driver), None);
        driver.handle(now(4), Event::DatabaseRepaired { database: first, result: Ok((Slot(5), [1; 16])) }).unwrap();
        assert!(asked(&mut driver).is_some());
        assert_ne!(driver.repairs.under_way.map(|(database, _)| database), Some(first));
    }
}
