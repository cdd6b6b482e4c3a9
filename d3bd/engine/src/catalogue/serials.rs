//! Recognizes repetitions of writes that have no idempotency key, by their [`Serial`].
//!
//! What is known here depends on the log only, not on databases or batches. So all replicas skip the same entries. For
//! each process that sends writes it takes little room: the numbers that were executed lie close together, and those below
//! the oldest write that may come again are forgotten.
//!
//! All of it is stored with the durable mark. After a restart, the entries after the mark are taken in again. By then the
//! numbers of most of them are known, so it is also stored which of them were repetitions.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{Origin, ReplicaId, Serial, Slot};
use serde::{Deserialize, Serialize};

use crate::planted::{self, Planted};

/// How many processes have their numbers kept. When there are more, those of the process that wrote nothing for the
/// longest time are forgotten.
const PROCESSES_MAX: usize = 64;

/// How many ranges of numbers are kept for a process. When there are more, gaps between the lowest are closed. That takes a
/// process that sends thousands of writes at once and loses most of them.
const RANGES_MAX: usize = 32 * 1024;

/// How many repetitions up to the durable mark are remembered, for the replay of a single database.
pub(crate) const REPETITIONS_KEPT: usize = 1024;

/// The serials that an engine has taken in.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Serials {
    /// The last slot that had a serial.
    last: Slot,
    /// What was executed, by replica and incarnation.
    processes: BTreeMap<(ReplicaId, u64), ExecutedSerials>,
    /// The slots that were repetitions: all after the durable mark, and the last ones before it. There are few.
    repetitions: BTreeSet<Slot>,
}

/// What was executed for one process.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct ExecutedSerials {
    /// The last slot with a write of the process.
    last: Slot,
    /// The process sends no write below this number again.
    oldest: u64,
    /// The other numbers that were executed: the first one of each range, and the one after its end.
    ranges: BTreeMap<u64, u64>,
}

impl Serials {
    /// Reads what [`Serials::encode`] returned.
    ///
    /// # Errors
    /// The bytes are something else.
    pub fn decode(bytes: &[u8]) -> postcard::Result<Serials> {
        postcard::from_bytes(bytes)
    }

    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("numbers are what postcard can write")
    }

    /// Takes in the serial of an entry. Returns true if the engine must skip the entry, because an earlier entry has
    /// executed the same write, or because the replica that sent the write has stopped waiting for its outcome.
    pub fn is_repetition(&mut self, slot: Slot, origin: Origin, serial: Serial) -> bool {
        if planted::breaks(Planted::SerialsIgnored) {
            return false;
        }
        if slot <= self.last && !planted::breaks(Planted::SerialsJudgedAgain) {
            return self.repetitions.contains(&slot);
        }
        self.last = slot;
        let process = self.processes.entry((origin.replica, origin.incarnation)).or_default();
        process.last = slot;
        let is_repetition = process.has(serial.number);
        if is_repetition {
            self.repetitions.insert(slot);
        } else {
            process.add(serial);
        }
        if self.processes.len() > PROCESSES_MAX
            && let Some(idle) = self.processes.iter().min_by_key(|(_, process)| process.last).map(|(id, _)| *id)
        {
            self.processes.remove(&idle);
        }
        is_repetition
    }

    /// Forgets which entries after a slot were taken in. The processes that sent them have ended.
    pub fn end_log_at(&mut self, last: Slot) {
        self.last = self.last.min(last);
        self.repetitions.split_off(&last.next());
    }

    /// Forgets all but the last [`REPETITIONS_KEPT`] repetitions up to the new durable mark.
    pub fn forget_repetitions(&mut self, mark: Slot) {
        if let Some(&oldest) = self.repetitions.range(..=mark).nth_back(REPETITIONS_KEPT - 1) {
            self.repetitions = self.repetitions.split_off(&oldest);
        }
    }

    /// Whether an entry that was taken in earlier was a repetition.
    pub fn was_repetition(&self, slot: Slot) -> bool {
        self.repetitions.contains(&slot)
    }

    /// Whether [`Serials::was_repetition`] is right for all entries after a slot.
    pub fn knows_after(&self, slot: Slot) -> bool {
        self.repetitions.len() < REPETITIONS_KEPT || self.repetitions.first().is_some_and(|oldest| *oldest <= slot)
    }
}

impl ExecutedSerials {
    fn has(&self, number: u64) -> bool {
        number < self.oldest || self.ranges.range(..=number).next_back().is_some_and(|(_, end)| number < *end)
    }

    fn add(&mut self, Serial { number, oldest }: Serial) {
        let mut first = number;
        let mut end = number + 1;
        if let Some((before, _)) = self.ranges.range(..number).next_back().filter(|(_, end)| **end == number) {
            first = *before;
        }
        if let Some(after) = self.ranges.remove(&end) {
            end = after;
        }
        self.ranges.insert(first, end);
        self.oldest = self.oldest.max(oldest);
        while let Some((first, end)) = self.ranges.first_key_value().map(|(first, end)| (*first, *end))
            && (end <= self.oldest || self.ranges.len() > RANGES_MAX)
        {
            self.oldest = self.oldest.max(end);
            self.ranges.remove(&first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(replica: u32) -> Origin {
        Origin { replica: ReplicaId(replica), incarnation: 5, ticket: d3b::Ticket(0) }
    }

    #[test]
    fn numbers_are_known_in_any_order_and_take_little_room() {
        let mut process = ExecutedSerials::default();
        // Write 1 is never executed, and 2 is late.
        for number in (3..10_000).chain([2]) {
            assert!(!process.has(number));
            process.add(Serial { number, oldest: 1 });
            assert!(process.has(number) && !process.has(1));
        }
        assert_eq!(process.ranges, BTreeMap::from([(2, 10_000)]));
        process.add(Serial { number: 10_001, oldest: 10_001 });
        assert!(process.has(1) && process.has(10_000) && process.has(10_001) && !process.has(10_002));
        assert_eq!(process.ranges, BTreeMap::from([(10_001, 10_002)]));
    }

    #[test]
    fn a_process_with_too_many_gaps_loses_the_lowest() {
        let mut process = ExecutedSerials::default();
        for number in 1..=RANGES_MAX as u64 + 10 {
            process.add(Serial { number: 2 * number, oldest: 1 });
        }
        assert_eq!(process.ranges.len(), RANGES_MAX);
        assert!(process.has(19) && !process.has(23));
    }

    #[test]
    fn the_process_that_was_idle_longest_is_forgotten() {
        let mut serials = Serials::default();
        for replica in 0..PROCESSES_MAX as u64 + 1 {
            let first = Serial { number: 1, oldest: 1 };
            serials.is_repetition(Slot(2 * replica + 1), origin(replica as u32), first);
            serials.is_repetition(Slot(2 * replica + 2), origin(0), first);
        }
        assert_eq!(serials.processes.len(), PROCESSES_MAX);
        let knows = |replica: u32| serials.processes.contains_key(&(ReplicaId(replica), 5));
        assert!(knows(0) && !knows(1) && knows(2));
    }

    #[test]
    fn entries_that_are_taken_in_again_are_judged_as_before() {
        let mut serials = Serials::default();
        let numbers = [1, 2, 1, 3, 2, 5];
        let take_in = |serials: &mut Serials, from: usize| -> Vec<bool> {
            let entries = numbers.iter().enumerate().skip(from);
            let serial = |number: u64| Serial { number, oldest: 1 };
            entries.map(|(at, number)| serials.is_repetition(Slot(at as u64 + 1), origin(1), serial(*number))).collect()
        };
        let verdicts = take_in(&mut serials, 0);
        assert_eq!(verdicts, [false, false, true, false, true, false]);
        for mark in 0..=numbers.len() {
            serials.forget_repetitions(Slot(mark as u64));
            let mut stored = Serials::decode(&serials.encode()).unwrap();
            assert_eq!(take_in(&mut stored, mark), verdicts[mark..], "after slot {mark}");
        }
    }

    #[test]
    fn old_repetitions_are_bounded() {
        let mut serials = Serials::default();
        let last = Slot(REPETITIONS_KEPT as u64 + 10);
        for slot in 1..=last.0 {
            serials.is_repetition(Slot(slot), origin(1), Serial { number: 1, oldest: 1 });
        }
        serials.forget_repetitions(last);
        assert_eq!(serials.repetitions.len(), REPETITIONS_KEPT);
        assert!(serials.knows_after(Slot(11)) && !serials.knows_after(Slot(9)));
    }

    #[test]
    fn a_log_that_ends_earlier_goes_on_with_other_entries() {
        let mut serials = Serials::default();
        let first = Serial { number: 1, oldest: 1 };
        assert!(!serials.is_repetition(Slot(1), origin(1), first) && serials.is_repetition(Slot(2), origin(1), first));
        serials.end_log_at(Slot(1));
        assert!(!serials.is_repetition(Slot(2), origin(2), first), "the new cluster has another write there");
        assert!(serials.is_repetition(Slot(3), origin(2), first));
    }
}
