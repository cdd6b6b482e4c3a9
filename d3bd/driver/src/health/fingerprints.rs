//! Detects divergence by comparing local database fingerprints with those that peers gossip. A fingerprint is either a
//! hash chain over the effects of every entry, or a digest of the database's contents.
//!
//! Fingerprints are comparable only at the same slot, and under load three replicas rarely report the same latest slot.
//! Each replica therefore also keeps and gossips *samples*: the fingerprint at the first slot that affects the database
//! in each block of 16, 64, 256, ... slots. All replicas pick the same samples, and at any write rate one of the block
//! sizes spans a few seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use d3b::api::Divergence;
use d3b::{DatabaseId, ReplicaId, Slot};

use crate::push_bounded;

/// The number of recent fingerprints kept per database.
const NEWEST_MAX: usize = 64;
/// The sampled block sizes, as powers of two: 4 means blocks of 16 slots.
const BLOCKS: [u32; 10] = [4, 6, 8, 10, 12, 14, 16, 18, 20, 22];
/// The number of samples kept per block size.
const SAMPLES_MAX: usize = 4;
/// The number of recently modified databases in each message. The same number of others is included round-robin, so
/// that every database is eventually sent.
const GOSSIP_DATABASES_MAX: usize = 128;
/// The maximum number of fingerprints per message.
const GOSSIP_FINGERPRINTS_MAX: usize = 512;

/// A database as of a slot.
pub(crate) type DatabaseSlot = (DatabaseId, Slot);
/// A database's fingerprint as of a slot.
pub(crate) type Fingerprint = (DatabaseId, Slot, [u8; 16]);

/// The result of comparing the voters' fingerprints for one database at one slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ComparisonVerdict {
    /// A majority agrees on a fingerprint that differs from the local one.
    Minority {
        /// The voters that agree.
        majority: Vec<ReplicaId>,
        /// The majority's fingerprint.
        there: [u8; 16],
        /// The local fingerprint.
        here: [u8; 16],
    },
    /// No majority agrees, or can agree once the remaining voters report. The correct data cannot be determined.
    Split,
}

/// The fingerprint history of one local database.
#[derive(Debug, Default)]
struct History {
    newest: VecDeque<(Slot, [u8; 16])>,
    samples: [VecDeque<(Slot, [u8; 16])>; BLOCKS.len()],
}

impl History {
    fn last(&self) -> Option<Slot> {
        self.newest.back().map(|(slot, _)| *slot)
    }

    fn record(&mut self, slot: Slot, fingerprint: [u8; 16]) {
        let before = self.last().unwrap_or(Slot::ZERO);
        push_bounded(&mut self.newest, (slot, fingerprint), NEWEST_MAX);
        for (block, samples) in BLOCKS.iter().zip(&mut self.samples) {
            if slot.0 >> block != before.0 >> block {
                push_bounded(samples, (slot, fingerprint), SAMPLES_MAX);
            }
        }
    }

    fn find(&self, slot: Slot) -> Option<[u8; 16]> {
        let lists = std::iter::once(&self.newest).chain(&self.samples);
        lists.into_iter().find_map(|list| {
            let index = list.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
            Some(list[index].1)
        })
    }

    /// Returns the latest sample for each block size, excluding duplicates and the newest fingerprint.
    fn samples(&self) -> BTreeMap<Slot, [u8; 16]> {
        let samples = self.samples.iter().filter_map(|samples| samples.back().copied());
        samples.filter(|(slot, _)| Some(*slot) != self.last()).collect()
    }
}

/// The most recent fingerprints received from one peer, evicted in FIFO order.
#[derive(Debug, Default)]
struct PeerFingerprints {
    fingerprints_by_slot: BTreeMap<DatabaseSlot, [u8; 16]>,
    order: VecDeque<DatabaseSlot>,
}

impl PeerFingerprints {
    fn observe(&mut self, key: DatabaseSlot, fingerprint: [u8; 16], max: usize) {
        if self.fingerprints_by_slot.insert(key, fingerprint).is_none()
            && let Some(oldest) = push_bounded(&mut self.order, key, max)
        {
            self.fingerprints_by_slot.remove(&oldest);
        }
    }
}

/// Local database fingerprints, and those received from peers.
#[derive(Debug, Default)]
pub(crate) struct Fingerprints {
    /// The maximum number of database histories. The least recently modified are evicted first.
    databases_max: usize,
    /// The maximum number of fingerprints kept per peer.
    received_max: usize,
    histories: BTreeMap<DatabaseId, History>,
    /// Databases ordered by their latest slot.
    by_slot: BTreeSet<(Slot, DatabaseId)>,
    received: BTreeMap<ReplicaId, PeerFingerprints>,
    divergences: BTreeMap<(DatabaseId, ReplicaId), Divergence>,
    /// For each peer, the databases whose last comparable fingerprint matched.
    agreed: BTreeMap<ReplicaId, BTreeSet<DatabaseId>>,
    /// Databases on which no majority agrees. Each is reported once.
    split: BTreeSet<DatabaseId>,
    /// The round-robin position of [`Fingerprints::next_gossip`], or `None` at the start of a round.
    cursor: Option<DatabaseId>,
}

impl Fingerprints {
    pub(crate) fn new(databases_max: usize, received_max: usize) -> Fingerprints {
        Fingerprints { databases_max, received_max, ..Fingerprints::default() }
    }

    /// Records a local database's fingerprint as of `slot`.
    pub(crate) fn record(&mut self, database: DatabaseId, slot: Slot, fingerprint: [u8; 16]) {
        let history = self.histories.entry(database).or_default();
        if let Some(last) = history.last() {
            if slot <= last {
                return;
            }
            self.by_slot.remove(&(last, database));
        }
        history.record(slot, fingerprint);
        self.by_slot.insert((slot, database));
        while self.by_slot.len() > self.databases_max {
            if let Some((_, oldest)) = self.by_slot.pop_first() {
                self.histories.remove(&oldest);
            }
        }
    }

    /// Like `record`, but replaces an existing fingerprint for the same slot. A content digest can change without a new
    /// entry if the disk corrupts data.
    pub(crate) fn record_again(&mut self, database: DatabaseId, slot: Slot, fingerprint: [u8; 16]) {
        if self.last(database) == Some(slot) {
            self.histories.remove(&database);
            self.by_slot.remove(&(slot, database));
        }
        self.record(database, slot, fingerprint);
    }

    /// Discards a database's local fingerprints and the results of comparing them. Returns its latest slot.
    pub(crate) fn forget(&mut self, database: DatabaseId) -> Option<Slot> {
        self.divergences.retain(|(known, _), _| *known != database);
        self.split.remove(&database);
        self.agreed.values_mut().for_each(|agreed| _ = agreed.remove(&database));
        let last = self.histories.remove(&database)?.last()?;
        self.by_slot.remove(&(last, database));
        Some(last)
    }

    /// Discards a peer's fingerprints for a database.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId, database: DatabaseId) {
        if let Some(received) = self.received.get_mut(&peer) {
            received.fingerprints_by_slot.retain(|(known, _), _| *known != database);
        }
    }

    /// Discards what former members have reported, and the divergences from them, which no later report could resolve.
    pub(crate) fn retain_members(&mut self, is_member: impl Fn(&ReplicaId) -> bool) {
        self.received.retain(|id, _| is_member(id));
        self.agreed.retain(|id, _| is_member(id));
        for ((database, _), _) in self.divergences.extract_if(.., |(_, id), _| !is_member(id)) {
            self.split.remove(&database);
        }
    }

    /// Returns the latest slot for which a local fingerprint is known.
    pub(crate) fn last(&self, database: DatabaseId) -> Option<Slot> {
        self.histories.get(&database)?.last()
    }

    /// Returns the local fingerprint as of `slot`, if it is still retained.
    pub(crate) fn find(&self, database: DatabaseId, slot: Slot) -> Option<[u8; 16]> {
        self.histories.get(&database)?.find(slot)
    }

    pub(crate) fn samples(&self, database: DatabaseId) -> impl Iterator<Item = Fingerprint> {
        self.histories
            .get(&database)
            .into_iter()
            .flat_map(History::samples)
            .map(move |(slot, fingerprint)| (database, slot, fingerprint))
    }

    /// Returns the peers that have reported a fingerprint for `database` at or after `since`.
    pub(crate) fn known_by(&self, database: DatabaseId, since: Slot) -> impl Iterator<Item = ReplicaId> {
        let keys = (database, since)..=(database, Slot(u64::MAX));
        self.received
            .iter()
            .filter(move |(_, received)| received.fingerprints_by_slot.range(keys.clone()).next().is_some())
            .map(|(id, _)| *id)
    }

    /// Returns the fingerprints to gossip: the latest one for the recently modified databases and for the next
    /// round-robin group, plus samples for the former.
    pub(crate) fn next_gossip(&mut self) -> Vec<Fingerprint> {
        let latest: Vec<DatabaseId> =
            self.by_slot.iter().rev().take(GOSSIP_DATABASES_MAX).map(|(_, database)| *database).collect();
        let known: BTreeSet<DatabaseId> = latest.iter().copied().collect();
        let after = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.histories.range((after, Bound::Unbounded)).map(|(database, _)| database);
        let due: Vec<DatabaseId> = later.take(GOSSIP_DATABASES_MAX).copied().collect();
        // Start over at the end of a round.
        self.cursor = if due.len() < GOSSIP_DATABASES_MAX { None } else { due.last().copied() };
        let newest = latest.iter().chain(due.iter().filter(|database| !known.contains(database)));
        let newest = newest.filter_map(|database| {
            let (slot, fingerprint) = self.histories.get(database)?.newest.back()?;
            Some((*database, *slot, *fingerprint))
        });
        let samples = latest.iter().flat_map(|database| self.samples(*database));
        newest.chain(samples).take(GOSSIP_FINGERPRINTS_MAX).collect()
    }

    /// Stores a member's fingerprints and compares them with the local ones. Returns any new divergences.
    pub(crate) fn observe(&mut self, replica: ReplicaId, reported: &[Fingerprint]) -> Vec<Divergence> {
        let mut found = Vec::new();
        let received = self.received.entry(replica).or_default();
        let agreed = self.agreed.entry(replica).or_default();
        for &(database, slot, there) in reported.iter().take(GOSSIP_FINGERPRINTS_MAX) {
            received.observe((database, slot), there, self.received_max);
            let Some(here) = self.histories.get(&database).and_then(|history| history.find(slot)) else { continue };
            let known = self.divergences.get(&(database, replica)).map(|divergence| Slot(divergence.slot));
            if here == there {
                if known.is_some_and(|known| known > slot) {
                    continue;
                }
                // The set may contain databases whose history was evicted, so it needs its own bound.
                if agreed.len() < self.databases_max {
                    agreed.insert(database);
                }
                // One of the two replicas was rebuilt.
                if known.is_some() {
                    self.divergences.remove(&(database, replica));
                    self.split.remove(&database);
                }
                continue;
            }
            agreed.remove(&database);
            if known.is_none() {
                let [local, remote] = [here, there].map(|it| format!("{:032x}", u128::from_be_bytes(it)));
                let divergence =
                    Divergence { id: database.to_string(), slot: slot.0, local, replica: replica.0, remote };
                self.divergences.insert((database, replica), divergence.clone());
                found.push(divergence);
            }
        }
        found
    }

    /// Compares the voters' known fingerprints for one database at one slot. Returns `None` if there is nothing to
    /// decide yet. [`ComparisonVerdict::Split`] is returned only once per database.
    pub(crate) fn evaluate(
        &mut self,
        key: DatabaseSlot,
        me: ReplicaId,
        voters: &[ReplicaId],
    ) -> Option<ComparisonVerdict> {
        let here = self.find(key.0, key.1)?;
        let mut groups: BTreeMap<[u8; 16], Vec<ReplicaId>> = BTreeMap::new();
        let reported = |voter| self.received.get(voter)?.fingerprints_by_slot.get(&key).copied();
        for voter in voters {
            if let Some(fingerprint) = if *voter == me { Some(here) } else { reported(voter) } {
                groups.entry(fingerprint).or_default().push(*voter);
            }
        }
        let majority = voters.len() / 2 + 1;
        let unreported = voters.len() - groups.values().map(Vec::len).sum::<usize>();
        let largest = groups.values().map(Vec::len).max().unwrap_or(0);
        if let Some((there, group)) =
            groups.iter().find(|(fingerprint, group)| **fingerprint != here && group.len() >= majority)
        {
            return Some(ComparisonVerdict::Minority { majority: group.clone(), there: *there, here });
        }
        (groups.len() > 1 && largest + unreported < majority && self.split.insert(key.0))
            .then_some(ComparisonVerdict::Split)
    }

    /// Returns how many of `others` disagree with `replica` about a database, at the latest slot that both have
    /// reported.
    pub(crate) fn opponents(&self, database: DatabaseId, replica: ReplicaId, others: &[ReplicaId]) -> usize {
        let Some(received) = self.received.get(&replica) else { return 0 };
        let keys = (database, Slot::ZERO)..=(database, Slot(u64::MAX));
        let differs = |other: &&ReplicaId| {
            let Some(other) = self.received.get(other) else { return false };
            let mut latest = received.fingerprints_by_slot.range(keys.clone()).rev();
            latest.find_map(|(key, there)| Some(there != other.fingerprints_by_slot.get(key)?)).unwrap_or(false)
        };
        others.iter().filter(differs).count()
    }

    /// Returns the number of databases whose last comparable fingerprint matched the peer's.
    #[cfg(test)]
    fn agreed(&self, replica: ReplicaId) -> usize {
        self.agreed.get(&replica).map_or(0, BTreeSet::len)
    }

    /// Returns the databases that differ from some voter's copy and are not confirmed by a majority of voters.
    pub(crate) fn disputed(&self, me: ReplicaId, voters: &[ReplicaId]) -> impl Iterator<Item = DatabaseId> {
        let is_confirmed = move |database: &DatabaseId| {
            let agrees = |id: &&ReplicaId| **id == me || self.agreed.get(id).is_some_and(|all| all.contains(database));
            voters.iter().filter(agrees).count() > voters.len() / 2
        };
        let differing = self.divergences.keys().filter(|(_, peer)| voters.contains(peer));
        differing.map(|(database, _)| *database).filter(move |database| !is_confirmed(database))
    }

    pub(crate) fn divergences(&self) -> impl Iterator<Item = &Divergence> {
        self.divergences.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATABASES_MAX: usize = 1_000;
    const ME: ReplicaId = ReplicaId(1);

    fn database(name: &str) -> DatabaseId {
        DatabaseId::derive(&d3b::DatabaseName::new(name).unwrap(), "")
    }

    fn voters(count: u32) -> Vec<ReplicaId> {
        (1..=count).map(ReplicaId).collect()
    }

    #[test]
    fn reports_divergence_once() {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(3), [3; 16]);
        fingerprints.record(shop, Slot(5), [5; 16]);
        assert!(fingerprints.observe(ReplicaId(2), &[(shop, Slot(3), [3; 16])]).is_empty());
        assert!(
            fingerprints.observe(ReplicaId(2), &[(shop, Slot(4), [9; 16])]).is_empty(),
            "no local fingerprint for this slot"
        );
        assert_eq!((fingerprints.agreed(ReplicaId(2)), fingerprints.agreed(ReplicaId(3))), (1, 0));
        assert_eq!(fingerprints.observe(ReplicaId(2), &[(shop, Slot(5), [9; 16])]).len(), 1);
        assert!(fingerprints.observe(ReplicaId(2), &[(shop, Slot(5), [9; 16])]).is_empty());
        assert_eq!(fingerprints.divergences().count(), 1);
        fingerprints.observe(ReplicaId(2), &[(shop, Slot(3), [3; 16])]);
        assert_eq!(fingerprints.agreed(ReplicaId(2)), 0, "an older match must not override a newer mismatch");
        fingerprints.record(shop, Slot(7), [7; 16]);
        fingerprints.observe(ReplicaId(2), &[(shop, Slot(7), [7; 16])]);
        assert_eq!(fingerprints.agreed(ReplicaId(2)), 1);
        assert_eq!(fingerprints.divergences().count(), 0, "the peer was rebuilt");
    }

    #[test]
    fn database_is_disputed_until_majority_confirms() {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(5), [1; 16]);
        assert_eq!(fingerprints.disputed(ME, &voters(3)).count(), 0);
        fingerprints.observe(ReplicaId(2), &[(shop, Slot(5), [2; 16])]);
        assert_eq!(fingerprints.disputed(ME, &voters(3)).collect::<Vec<_>>(), [shop]);
        fingerprints.observe(ReplicaId(3), &[(shop, Slot(5), [1; 16])]);
        assert_eq!(fingerprints.disputed(ME, &voters(3)).count(), 0);
        fingerprints.forget(shop);
        assert_eq!(fingerprints.agreed(ReplicaId(3)), 0, "dropped databases must not fill the set");
    }

    /// Replica 1 has the fingerprint `[1; 16]`. `others` holds the other voters' fingerprints, with `0` for a voter
    /// that has not reported.
    #[track_caller]
    fn check(others: &[u8], expected: Option<&str>) {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(5), [1; 16]);
        for (id, fingerprint) in (2..).map(ReplicaId).zip(others).filter(|(_, fingerprint)| **fingerprint != 0) {
            fingerprints.observe(id, &[(shop, Slot(5), [*fingerprint; 16])]);
        }
        let count = u32::try_from(others.len() + 1).unwrap();
        let verdict = fingerprints.evaluate((shop, Slot(5)), ME, &voters(count));
        let word = verdict.map(|verdict| match verdict {
            ComparisonVerdict::Minority { .. } => "minority",
            ComparisonVerdict::Split => "split",
        });
        assert_eq!(word, expected, "{others:?}");
    }

    #[test]
    fn verdict_requires_agreeing_majority() {
        check(&[2, 2], Some("minority"));
        check(&[1, 2], None);
        check(&[2, 0], None);
        check(&[2, 3], Some("split"));
        check(&[2], Some("split"));
        check(&[1, 2, 2], Some("split"));
        check(&[1, 2, 0], None);
        check(&[2, 2, 2, 1], Some("minority"));
        check(&[2, 2, 1, 1], None);
        check(&[2, 2, 1, 0], None);
    }

    #[test]
    fn non_voter_is_compared_with_voters() {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(5), [1; 16]);
        for id in [2, 3] {
            fingerprints.observe(ReplicaId(id), &[(shop, Slot(5), [2; 16])]);
        }
        let others = [ReplicaId(2), ReplicaId(3), ReplicaId(4)];
        assert!(matches!(
            fingerprints.evaluate((shop, Slot(5)), ME, &others),
            Some(ComparisonVerdict::Minority { .. })
        ));
    }

    /// Replicas find a common slot within a few seconds, regardless of the write rate and of gossip timing.
    #[test]
    fn finds_common_slot_at_any_write_rate() {
        for rate in [1, 40, 700, 9_000, 60_000] {
            let shop = database("shop");
            let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
            let mut others =
                [Fingerprints::new(DATABASES_MAX, DATABASES_MAX), Fingerprints::new(DATABASES_MAX, DATABASES_MAX)];
            let mut found = None;
            for slot in 1..=rate * 8 {
                let fingerprint = if slot > rate * 2 { [2; 16] } else { [1; 16] };
                fingerprints.record(shop, Slot(slot), [1; 16]);
                for (index, other) in others.iter_mut().enumerate() {
                    other.record(shop, Slot(slot), fingerprint);
                    // Each peer gossips once per second, at a different offset.
                    if slot % rate == rate * index as u64 / 2 {
                        let reported = other.next_gossip();
                        fingerprints.observe(ReplicaId(2 + u32::try_from(index).unwrap()), &reported);
                        let verdicts = reported
                            .iter()
                            .find_map(|reported| fingerprints.evaluate((reported.0, reported.1), ME, &voters(3)));
                        found = found.or(verdicts.map(|_| slot));
                    }
                }
            }
            let found = found.unwrap_or_else(|| panic!("no divergence detected at {rate} writes per second"));
            assert!(found <= rate * 8 && found > rate * 2, "detected at slot {found} at {rate} writes per second");
        }
    }

    #[test]
    fn bounds_memory_and_gossips_every_database() {
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        for n in 0..DATABASES_MAX as u64 + 10 {
            fingerprints.record(database(&format!("db{n}")), Slot(n + 1), [0; 16]);
        }
        assert_eq!(fingerprints.histories.len(), DATABASES_MAX);
        let reported: BTreeSet<DatabaseId> =
            (0..10).flat_map(|_| fingerprints.next_gossip()).map(|(database, ..)| database).collect();
        assert_eq!(reported.len(), DATABASES_MAX);
        assert!(fingerprints.next_gossip().len() <= GOSSIP_FINGERPRINTS_MAX);
        for n in 0..DATABASES_MAX as u64 + 10 {
            fingerprints.observe(ReplicaId(2), &[(database("any"), Slot(n), [0; 16])]);
        }
        let received = &fingerprints.received[&ReplicaId(2)];
        assert_eq!((received.fingerprints_by_slot.len(), received.order.len()), (DATABASES_MAX, DATABASES_MAX));
    }
}
