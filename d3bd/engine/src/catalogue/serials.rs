//! Deduplicates writes that have no idempotency key, by their [`Serial`].
//!
//! This state depends only on the log, not on databases or batch boundaries, so all replicas skip the same entries. It
//! is small for each sending process: executed serial numbers form a few dense ranges, and numbers below the oldest
//! write that may still be retried are discarded.
//!
//! The state is stored with the durable mark. After a restart, the entries after the mark are processed again. Most of
//! their numbers are already recorded by then, so the state also records which slots were duplicates.

use std::collections::BTreeMap;

use d3b::{Origin, ReplicaId, Serial, Slot, mutant};
use serde::{Deserialize, Serialize};

use super::verdicts::Verdicts;

/// Maximum number of tracked processes. Beyond that, the least recently active one is evicted.
const PROCESSES_MAX: usize = 64;

/// Maximum number of ranges per process. Beyond that, the lowest gaps are closed. This only happens if a process sends
/// thousands of concurrent writes and most of them are lost.
const RANGES_MAX: usize = 32 * 1024;

/// The serials that an engine has processed.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Serials {
    /// The last slot that had a serial.
    last: Slot,
    /// Executed serials, by replica and incarnation.
    processes: BTreeMap<(ReplicaId, u64), ExecutedSerials>,
    /// The entries that were duplicates.
    pub duplicates: Verdicts<()>,
}

/// The executed serials of one process.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct ExecutedSerials {
    /// Slot of the process's last write.
    last: Slot,
    /// The process never retries a write below this number.
    oldest: u64,
    /// The remaining executed numbers, as half-open ranges (start to end).
    ranges: BTreeMap<u64, u64>,
}

impl Serials {
    /// Records an entry's serial. Returns true if the engine must skip the entry, either because an earlier entry
    /// executed the same write or because the sending replica has stopped waiting for its outcome.
    pub fn is_duplicate(&mut self, slot: Slot, origin: Origin, serial: Serial) -> bool {
        if mutant!(SerialsIgnored) {
            return false;
        }
        if slot <= self.last && !mutant!(SerialsRecheckedOnReplay) {
            return self.duplicates.get(slot).is_some();
        }
        self.last = slot;
        let process = self.processes.entry((origin.replica, origin.incarnation)).or_default();
        process.last = slot;
        let is_duplicate = process.has(serial.number);
        if is_duplicate {
            self.duplicates.insert(slot, ());
        } else {
            process.add(serial);
        }
        if self.processes.len() > PROCESSES_MAX
            && let Some(idle) = self.processes.iter().min_by_key(|(_, process)| process.last).map(|(id, _)| *id)
        {
            self.processes.remove(&idle);
        }
        is_duplicate
    }

    /// Discards the verdicts for slots after `last`. The processes that sent those entries have exited.
    pub fn end_log_at(&mut self, last: Slot) {
        self.last = self.last.min(last);
        self.duplicates.end_log_at(last);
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
    use crate::catalogue::verdicts::RETAINED_VERDICTS;

    fn origin(replica: u32) -> Origin {
        Origin { replica: ReplicaId(replica), incarnation: 5, ticket: d3b::Ticket(0) }
    }

    #[test]
    fn merges_out_of_order_serials_into_ranges() {
        let mut process = ExecutedSerials::default();
        // Write 1 is never executed, and write 2 arrives late.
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
    fn closes_lowest_gaps_at_range_limit() {
        let mut process = ExecutedSerials::default();
        for number in 1..=RANGES_MAX as u64 + 10 {
            process.add(Serial { number: 2 * number, oldest: 1 });
        }
        assert_eq!(process.ranges.len(), RANGES_MAX);
        assert!(process.has(19) && !process.has(23));
    }

    #[test]
    fn evicts_least_recently_active_process() {
        let mut serials = Serials::default();
        for replica in 0..PROCESSES_MAX as u64 + 1 {
            let first = Serial { number: 1, oldest: 1 };
            serials.is_duplicate(Slot(2 * replica + 1), origin(replica as u32), first);
            serials.is_duplicate(Slot(2 * replica + 2), origin(0), first);
        }
        assert_eq!(serials.processes.len(), PROCESSES_MAX);
        let is_tracked = |replica: u32| serials.processes.contains_key(&(ReplicaId(replica), 5));
        assert!(is_tracked(0) && !is_tracked(1) && is_tracked(2));
    }

    #[test]
    fn reprocessed_entries_get_the_same_verdict() {
        let mut serials = Serials::default();
        let numbers = [1, 2, 1, 3, 2, 5];
        let process = |serials: &mut Serials, from: usize| -> Vec<bool> {
            let entries = numbers.iter().enumerate().skip(from);
            let serial = |number: u64| Serial { number, oldest: 1 };
            entries.map(|(at, number)| serials.is_duplicate(Slot(at as u64 + 1), origin(1), serial(*number))).collect()
        };
        let verdicts = process(&mut serials, 0);
        assert_eq!(verdicts, [false, false, true, false, true, false]);
        for mark in 0..=numbers.len() {
            serials.duplicates.prune(Slot(mark as u64));
            let mut stored: Serials = postcard::from_bytes(&postcard::to_vec(&serials).unwrap()).unwrap();
            assert_eq!(process(&mut stored, mark), verdicts[mark..], "after slot {mark}");
        }
    }

    #[test]
    fn bounds_retained_duplicates() {
        let mut serials = Serials::default();
        let last = Slot(RETAINED_VERDICTS as u64 + 10);
        for slot in 1..=last.0 {
            serials.is_duplicate(Slot(slot), origin(1), Serial { number: 1, oldest: 1 });
        }
        serials.duplicates.prune(last);
        assert_eq!(serials.duplicates.slots().count(), RETAINED_VERDICTS);
        assert!(serials.duplicates.is_complete_after(Slot(11)) && !serials.duplicates.is_complete_after(Slot(9)));
    }

    #[test]
    fn accepts_new_entries_after_log_truncation() {
        let mut serials = Serials::default();
        let first = Serial { number: 1, oldest: 1 };
        assert!(!serials.is_duplicate(Slot(1), origin(1), first) && serials.is_duplicate(Slot(2), origin(1), first));
        serials.end_log_at(Slot(1));
        assert!(!serials.is_duplicate(Slot(2), origin(2), first), "the new cluster has a different write in this slot");
        assert!(serials.is_duplicate(Slot(3), origin(2), first));
    }
}
