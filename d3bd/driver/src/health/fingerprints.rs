//! Compares the fingerprints of this replica's databases with those that its peers send. A fingerprint (here: sum) is
//! either a chain, which covers what every entry did to a database, or a digest of what the database holds.
//!
//! Two sums can be compared only if they are of the same slot. Under load, three replicas hardly ever send sums of the
//! same newest slot. So each replica also keeps and sends marks: the sums at the first slot that concerns the database
//! in each block of 16, 64, 256 slots and so on. All replicas have the same marks, and at any load one of the block
//! sizes takes a few seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use d3b::{DatabaseId, ReplicaId, Slot};

/// How many of the newest sums of a database are kept.
const NEWEST_MAX: usize = 64;
/// Block sizes whose marks are kept, as powers of two: a block of 4 has 16 slots.
const BLOCKS: [u32; 10] = [4, 6, 8, 10, 12, 14, 16, 18, 20, 22];
/// How many marks are kept for each size of blocks.
const MARKS_MAX: usize = 4;
/// How many of the latest changed databases one message covers. It covers as many others in turn, so that every
/// database is sent now and then.
const TURN_MAX: usize = 128;
/// How many sums one message holds at most.
const TOLD_MAX: usize = 512;

/// A database and a slot after which its sum was taken.
pub(crate) type Place = (DatabaseId, Slot);
/// The sum of a database after a slot.
pub(crate) type Told = (DatabaseId, Slot, [u8; 16]);

/// A database that differs between this replica and a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Divergence {
    pub database: DatabaseId,
    /// The slot after which the fingerprints differ.
    pub slot: Slot,
    /// The fingerprint of this replica's database.
    pub here: [u8; 16],
    /// The peer whose fingerprint differs.
    pub replica: ReplicaId,
    /// The fingerprint of the peer's database.
    pub there: [u8; 16],
}

/// The result of comparing the sums that the voters have for one database at one slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ComparisonVerdict {
    /// A majority agrees on something else than this replica holds.
    Minority {
        /// The voters that agree.
        majority: Vec<ReplicaId>,
        /// The sum that they have.
        there: [u8; 16],
        /// The sum that this replica has.
        here: [u8; 16],
    },
    /// No majority agrees, and none will when the missing voters have spoken: it cannot be known which data is right.
    Split,
}

/// The sums of one database of this replica.
#[derive(Debug)]
struct History {
    newest: VecDeque<(Slot, [u8; 16])>,
    marks: [VecDeque<(Slot, [u8; 16])>; BLOCKS.len()],
}

impl History {
    fn new() -> History {
        History { newest: VecDeque::new(), marks: [const { VecDeque::new() }; BLOCKS.len()] }
    }

    fn last(&self) -> Option<Slot> {
        self.newest.back().map(|(slot, _)| *slot)
    }

    fn record(&mut self, slot: Slot, sum: [u8; 16]) {
        let before = self.last().unwrap_or(Slot::ZERO);
        push(&mut self.newest, (slot, sum), NEWEST_MAX);
        for (block, marks) in BLOCKS.iter().zip(&mut self.marks) {
            if slot.0 >> block != before.0 >> block {
                push(marks, (slot, sum), MARKS_MAX);
            }
        }
    }

    fn find(&self, slot: Slot) -> Option<[u8; 16]> {
        let lists = std::iter::once(&self.newest).chain(&self.marks);
        lists.into_iter().find_map(|list| {
            let index = list.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
            Some(list[index].1)
        })
    }

    /// The last mark of each block size, without duplicates and without the newest sum.
    fn marks(&self) -> BTreeMap<Slot, [u8; 16]> {
        let marks = self.marks.iter().filter_map(|marks| marks.back().copied());
        marks.filter(|(slot, _)| Some(*slot) != self.last()).collect()
    }
}

fn push<T>(list: &mut VecDeque<T>, item: T, max: usize) {
    list.push_back(item);
    if list.len() > max {
        list.pop_front();
    }
}

/// The last sums that one peer sent. When there are too many, the one that came first is dropped.
#[derive(Debug, Default)]
struct HeardSums {
    sums: BTreeMap<Place, [u8; 16]>,
    order: VecDeque<Place>,
}

impl HeardSums {
    fn hear(&mut self, place: Place, sum: [u8; 16], max: usize) {
        if self.sums.insert(place, sum).is_none() {
            self.order.push_back(place);
            if self.order.len() > max
                && let Some(oldest) = self.order.pop_front()
            {
                self.sums.remove(&oldest);
            }
        }
    }
}

/// The fingerprints of this replica's databases, and those that the peers have sent.
#[derive(Debug)]
pub(crate) struct Fingerprints {
    /// How many databases' histories are kept. Those that changed longest ago are dropped first.
    databases_max: usize,
    /// How many sums are kept of each peer.
    heard_max: usize,
    histories: BTreeMap<DatabaseId, History>,
    /// The databases by their newest slot.
    by_slot: BTreeSet<(Slot, DatabaseId)>,
    heard: BTreeMap<ReplicaId, HeardSums>,
    divergences: BTreeMap<(DatabaseId, ReplicaId), Divergence>,
    /// By peer, the databases whose last comparable sum was the same as here.
    agreed: BTreeMap<ReplicaId, BTreeSet<DatabaseId>>,
    /// Databases on which no majority agrees. Each is reported once.
    split: BTreeSet<DatabaseId>,
    /// The last database that [`Fingerprints::tell`] has sent in turn; `None` at the beginning of a round.
    turn: Option<DatabaseId>,
}

impl Fingerprints {
    pub(crate) fn new(databases_max: usize, heard_max: usize) -> Fingerprints {
        Fingerprints {
            databases_max,
            heard_max,
            histories: BTreeMap::new(),
            by_slot: BTreeSet::new(),
            heard: BTreeMap::new(),
            divergences: BTreeMap::new(),
            agreed: BTreeMap::new(),
            split: BTreeSet::new(),
            turn: None,
        }
    }

    /// Notes the sum of this replica's database after a slot.
    pub(crate) fn record(&mut self, database: DatabaseId, slot: Slot, sum: [u8; 16]) {
        let history = self.histories.entry(database).or_insert_with(History::new);
        if let Some(last) = history.last() {
            if slot <= last {
                return;
            }
            self.by_slot.remove(&(last, database));
        }
        history.record(slot, sum);
        self.by_slot.insert((slot, database));
        while self.by_slot.len() > self.databases_max {
            if let Some((_, oldest)) = self.by_slot.pop_first() {
                self.histories.remove(&oldest);
            }
        }
    }

    /// The same for sums that can change without a new slot: a digest of the content differs if a disk has changed
    /// something.
    pub(crate) fn record_again(&mut self, database: DatabaseId, slot: Slot, sum: [u8; 16]) {
        if self.histories.get(&database).and_then(History::last) == Some(slot) {
            self.histories.remove(&database);
            self.by_slot.remove(&(slot, database));
        }
        self.record(database, slot, sum);
    }

    /// Forgets the sums of this replica's database and how they differ, and returns the newest slot.
    pub(crate) fn forget(&mut self, database: DatabaseId) -> Option<Slot> {
        self.divergences.retain(|(known, _), _| *known != database);
        let last = self.histories.remove(&database)?.last()?;
        self.by_slot.remove(&(last, database));
        Some(last)
    }

    /// Forgets what a peer has told of a database.
    pub(crate) fn unhear(&mut self, peer: ReplicaId, database: DatabaseId) {
        if let Some(heard) = self.heard.get_mut(&peer) {
            heard.sums.retain(|(known, _), _| *known != database);
        }
    }

    /// The last slot for which this replica has the sum of a database.
    pub(crate) fn last(&self, database: DatabaseId) -> Option<Slot> {
        self.histories.get(&database)?.last()
    }

    /// The sum of this replica's database after a slot, if it is kept.
    pub(crate) fn find(&self, (database, slot): Place) -> Option<[u8; 16]> {
        self.histories.get(&database)?.find(slot)
    }

    pub(crate) fn marks(&self, database: DatabaseId) -> impl Iterator<Item = Told> {
        self.histories.get(&database).into_iter().flat_map(History::marks).map(move |(slot, sum)| (database, slot, sum))
    }

    /// The peers that have told the sum of a database after a slot or a later one.
    pub(crate) fn known_by(&self, database: DatabaseId, since: Slot) -> impl Iterator<Item = ReplicaId> {
        let places = (database, since)..=(database, Slot(u64::MAX));
        self.heard.iter().filter(move |(_, heard)| heard.sums.range(places.clone()).next().is_some()).map(|(id, _)| *id)
    }

    /// The sums to send to the peers: the newest of the databases that changed last and of those whose turn it is, and
    /// the marks of the former.
    pub(crate) fn tell(&mut self) -> Vec<Told> {
        let latest: Vec<DatabaseId> = self.by_slot.iter().rev().take(TURN_MAX).map(|(_, database)| *database).collect();
        let known: BTreeSet<DatabaseId> = latest.iter().copied().collect();
        let after = self.turn.take();
        let later = self.histories.keys().filter(|database| after.is_none_or(|after| **database > after));
        let due: Vec<DatabaseId> = later.take(TURN_MAX).copied().collect();
        // At the end of the round the next one begins.
        self.turn = if due.len() < TURN_MAX { None } else { due.last().copied() };
        let newest = latest.iter().chain(due.iter().filter(|database| !known.contains(database)));
        let newest = newest.filter_map(|database| {
            let (slot, sum) = self.histories.get(database)?.newest.back()?;
            Some((*database, *slot, *sum))
        });
        let marks = latest.iter().flat_map(|database| self.marks(*database));
        newest.chain(marks).take(TOLD_MAX).collect()
    }

    /// Keeps the sums that a member sent and compares them with those here. Returns the new differences.
    pub(crate) fn hear(&mut self, replica: ReplicaId, told: &[Told]) -> Vec<Divergence> {
        let mut found = Vec::new();
        let heard = self.heard.entry(replica).or_default();
        let agreed = self.agreed.entry(replica).or_default();
        for &(database, slot, there) in told.iter().take(TOLD_MAX) {
            heard.hear((database, slot), there, self.heard_max);
            let Some(here) = self.histories.get(&database).and_then(|history| history.find(slot)) else { continue };
            let known = self.divergences.get(&(database, replica)).map(|divergence| divergence.slot);
            if here == there {
                if known.is_some_and(|known| known > slot) {
                    continue;
                }
                // The set may hold databases that were dropped since, so it needs a bound of its own.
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
                let divergence = Divergence { database, slot, here, replica, there };
                self.divergences.insert((database, replica), divergence.clone());
                found.push(divergence);
            }
        }
        found
    }

    /// Compares the sums of the voters, as far as they are known, for one database at one slot. Returns `None` if there
    /// is nothing to decide, or not yet. [`ComparisonVerdict::Split`] is returned once for each database.
    pub(crate) fn judge(&mut self, place: Place, me: ReplicaId, voters: &[ReplicaId]) -> Option<ComparisonVerdict> {
        let here = self.find(place)?;
        let mut groups: BTreeMap<[u8; 16], Vec<ReplicaId>> = BTreeMap::new();
        for voter in voters {
            let sum =
                if *voter == me { Some(here) } else { self.heard.get(voter).and_then(|h| h.sums.get(&place)).copied() };
            if let Some(sum) = sum {
                groups.entry(sum).or_default().push(*voter);
            }
        }
        let majority = voters.len() / 2 + 1;
        let silent = voters.len() - groups.values().map(Vec::len).sum::<usize>();
        let largest = groups.values().map(Vec::len).max().unwrap_or(0);
        if let Some((there, group)) = groups.iter().find(|(sum, group)| **sum != here && group.len() >= majority) {
            return Some(ComparisonVerdict::Minority { majority: group.clone(), there: *there, here });
        }
        (groups.len() > 1 && largest + silent < majority && self.split.insert(place.0))
            .then_some(ComparisonVerdict::Split)
    }

    /// How many of `others` have told another sum of a database than `replica`, at the last slot of which both have told one.
    pub(crate) fn opponents(&self, database: DatabaseId, replica: ReplicaId, others: &[ReplicaId]) -> usize {
        let Some(heard) = self.heard.get(&replica) else { return 0 };
        let places = (database, Slot::ZERO)..=(database, Slot(u64::MAX));
        let differs = |other: &&ReplicaId| {
            let Some(other) = self.heard.get(other) else { return false };
            let last =
                heard.sums.range(places.clone()).rev().find_map(|(place, sum)| Some(sum == other.sums.get(place)?));
            last == Some(false)
        };
        others.iter().filter(differs).count()
    }

    /// The number of databases whose last comparable sum of a peer was the same as here.
    pub(crate) fn agreed(&self, replica: ReplicaId) -> usize {
        self.agreed.get(&replica).map_or(0, BTreeSet::len)
    }

    /// The databases that differ from a voter's, unless a majority of the voters is known to agree with this replica.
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
    fn a_difference_is_reported_once() {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(3), [3; 16]);
        fingerprints.record(shop, Slot(5), [5; 16]);
        assert!(fingerprints.hear(ReplicaId(2), &[(shop, Slot(3), [3; 16])]).is_empty());
        assert!(fingerprints.hear(ReplicaId(2), &[(shop, Slot(4), [9; 16])]).is_empty(), "unknown here");
        assert_eq!((fingerprints.agreed(ReplicaId(2)), fingerprints.agreed(ReplicaId(3))), (1, 0));
        assert_eq!(fingerprints.hear(ReplicaId(2), &[(shop, Slot(5), [9; 16])]).len(), 1);
        assert!(fingerprints.hear(ReplicaId(2), &[(shop, Slot(5), [9; 16])]).is_empty());
        assert_eq!(fingerprints.divergences().count(), 1);
        fingerprints.hear(ReplicaId(2), &[(shop, Slot(3), [3; 16])]);
        assert_eq!(fingerprints.agreed(ReplicaId(2)), 0, "an older agreement does not outweigh a newer difference");
        fingerprints.record(shop, Slot(7), [7; 16]);
        fingerprints.hear(ReplicaId(2), &[(shop, Slot(7), [7; 16])]);
        assert_eq!(fingerprints.agreed(ReplicaId(2)), 1);
        assert_eq!(fingerprints.divergences().count(), 0, "the peer was rebuilt");
    }

    #[test]
    fn a_database_is_disputed_until_a_majority_confirms_it() {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(5), [1; 16]);
        assert_eq!(fingerprints.disputed(ME, &voters(3)).count(), 0);
        fingerprints.hear(ReplicaId(2), &[(shop, Slot(5), [2; 16])]);
        assert_eq!(fingerprints.disputed(ME, &voters(3)).collect::<Vec<_>>(), [shop]);
        fingerprints.hear(ReplicaId(3), &[(shop, Slot(5), [1; 16])]);
        assert_eq!(fingerprints.disputed(ME, &voters(3)).count(), 0);
    }

    /// Replica 1 has the sum `[1; 16]`. `others` are the sums of the other voters, with `0` for a voter that is silent.
    #[track_caller]
    fn check(others: &[u8], expected: Option<&str>) {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(5), [1; 16]);
        for (id, sum) in (2..).map(ReplicaId).zip(others).filter(|(_, sum)| **sum != 0) {
            fingerprints.hear(id, &[(shop, Slot(5), [*sum; 16])]);
        }
        let count = u32::try_from(others.len() + 1).unwrap();
        let verdict = fingerprints.judge((shop, Slot(5)), ME, &voters(count));
        let word = verdict.map(|verdict| match verdict {
            ComparisonVerdict::Minority { .. } => "minority",
            ComparisonVerdict::Split => "split",
        });
        assert_eq!(word, expected, "{others:?}");
    }

    #[test]
    fn only_a_majority_of_voters_that_agrees_decides() {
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
    fn a_replica_that_does_not_vote_is_judged_by_those_that_do() {
        let shop = database("shop");
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        fingerprints.record(shop, Slot(5), [1; 16]);
        for id in [2, 3] {
            fingerprints.hear(ReplicaId(id), &[(shop, Slot(5), [2; 16])]);
        }
        let others = [ReplicaId(2), ReplicaId(3), ReplicaId(4)];
        assert!(matches!(fingerprints.judge((shop, Slot(5)), ME, &others), Some(ComparisonVerdict::Minority { .. })));
    }

    /// Replicas find a slot that all have sent within a few seconds, at any load and however far apart they speak.
    #[test]
    fn under_any_load_replicas_find_a_common_slot() {
        for rate in [1, 40, 700, 9_000, 60_000] {
            let shop = database("shop");
            let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
            let mut others =
                [Fingerprints::new(DATABASES_MAX, DATABASES_MAX), Fingerprints::new(DATABASES_MAX, DATABASES_MAX)];
            let mut found = None;
            for slot in 1..=rate * 8 {
                let sum = if slot > rate * 2 { [2; 16] } else { [1; 16] };
                fingerprints.record(shop, Slot(slot), [1; 16]);
                for (index, other) in others.iter_mut().enumerate() {
                    other.record(shop, Slot(slot), sum);
                    // Each peer sends its sums once a second, at another moment than the others.
                    if slot % rate == rate * index as u64 / 2 {
                        let told = other.tell();
                        fingerprints.hear(ReplicaId(2 + u32::try_from(index).unwrap()), &told);
                        let verdicts =
                            told.iter().find_map(|told| fingerprints.judge((told.0, told.1), ME, &voters(3)));
                        found = found.or(verdicts.map(|_| slot));
                    }
                }
            }
            let found = found.unwrap_or_else(|| panic!("at {rate} a second it is found"));
            assert!(found <= rate * 8 && found > rate * 2, "{found} at {rate}");
        }
    }

    #[test]
    fn memory_is_bounded_and_every_database_is_sent_in_turn() {
        let mut fingerprints = Fingerprints::new(DATABASES_MAX, DATABASES_MAX);
        for n in 0..DATABASES_MAX as u64 + 10 {
            fingerprints.record(database(&format!("db{n}")), Slot(n + 1), [0; 16]);
        }
        assert_eq!(fingerprints.histories.len(), DATABASES_MAX);
        let told: BTreeSet<DatabaseId> =
            (0..10).flat_map(|_| fingerprints.tell()).map(|(database, ..)| database).collect();
        assert_eq!(told.len(), DATABASES_MAX);
        assert!(fingerprints.tell().len() <= TOLD_MAX);
        for n in 0..DATABASES_MAX as u64 + 10 {
            fingerprints.hear(ReplicaId(2), &[(database("any"), Slot(n), [0; 16])]);
        }
        let heard = &fingerprints.heard[&ReplicaId(2)];
        assert_eq!((heard.sums.len(), heard.order.len()), (DATABASES_MAX, DATABASES_MAX));
    }
}
