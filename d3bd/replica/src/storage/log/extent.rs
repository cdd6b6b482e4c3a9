//! Tracks the log's size and age in memory, to decide where to compact it.

use std::collections::VecDeque;

use d3b::Slot;
use d3b_paxos::types::Record;

/// Maximum number of records and bytes per segment. The log is compacted at segment boundaries.
const SEGMENT_RECORDS: u64 = 1_000;
const SEGMENT_BYTES: u64 = 1 << 20;
/// Estimated on-disk overhead of a row, in bytes.
pub(super) const ROW_BYTES: u64 = 32;

/// The size and age of one record.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordSize {
    pub(super) slot: Slot,
    /// The entry's log time, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    /// Estimated size on disk.
    pub(super) bytes: u64,
}

impl RecordSize {
    pub(super) fn of(record: &Record) -> RecordSize {
        let bytes = record.entry.size() as u64 + ROW_BYTES;
        RecordSize { slot: record.slot, time_ms: record.entry.stamp.time_ms, bytes }
    }
}

/// A run of consecutive records.
#[derive(Debug, Clone, Copy)]
struct Segment {
    first: Slot,
    /// Log time of the first record, in milliseconds since the Unix epoch.
    time_ms: u64,
    records: u64,
    bytes: u64,
}

/// The log as a list of segments. A record re-accepted at a higher ballot keeps its original size and time here.
#[derive(Debug, Default)]
pub(super) struct Extent {
    segments: VecDeque<Segment>,
    bytes: u64,
    /// Whether the records that existed at startup have been added.
    complete: bool,
}

impl Extent {
    pub(super) fn add(&mut self, size: RecordSize) {
        debug_assert!(self.segments.back().is_none_or(|last| last.first < size.slot), "records are added in order");
        self.bytes += size.bytes;
        match self.segments.back_mut() {
            Some(last) if last.records < SEGMENT_RECORDS && last.bytes < SEGMENT_BYTES => {
                last.records += 1;
                last.bytes += size.bytes;
            }
            Some(_) | None => {
                let RecordSize { slot: first, time_ms, bytes } = size;
                self.segments.push_back(Segment { first, time_ms, records: 1, bytes });
            }
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Prepends the records that existed at startup.
    pub(super) fn complete(&mut self, mut older: Extent) {
        assert!(!self.complete, "the older records would be counted twice");
        self.bytes += older.bytes;
        older.segments.append(&mut self.segments);
        self.segments = older.segments;
        debug_assert!(self.segments.iter().is_sorted_by_key(|segment| segment.first), "the older records come first");
        self.complete = true;
    }

    /// Removes the segments that are entirely below `base`.
    pub(super) fn cut(&mut self, base: Slot) {
        while self.segments.get(1).is_some_and(|second| second.first <= base) {
            self.bytes -= self.segments.pop_front().map_or(0, |gone| gone.bytes);
        }
        debug_assert_eq!(self.bytes, self.segments.iter().map(|it| it.bytes).sum::<u64>(), "the total is in step");
    }

    /// Returns the log base that would leave at most `bytes_max` bytes and drop the segments that are entirely older
    /// than `oldest_ms`. The last segment is always kept. Returns `None` if no compaction is needed or the size is not
    /// known yet.
    pub(super) fn cut_due(&self, bytes_max: u64, oldest_ms: u64) -> Option<Slot> {
        if !self.complete {
            return None;
        }
        let mut left = self.bytes;
        let mut base = None;
        for (segment, next) in self.segments.iter().zip(self.segments.iter().skip(1)) {
            if left <= bytes_max && next.time_ms >= oldest_ms {
                break;
            }
            left -= segment.bytes;
            base = Some(next.first);
        }
        base
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(slots: std::ops::RangeInclusive<u64>, bytes: u64) -> Extent {
        let mut extent = Extent::default();
        for slot in slots {
            extent.add(RecordSize { slot: Slot(slot), time_ms: slot, bytes });
        }
        extent
    }

    fn complete(mut extent: Extent) -> Extent {
        extent.complete(Extent::default());
        extent
    }

    #[test]
    fn compacts_segments_over_size_or_age_limit() {
        let extent = complete(extent(1..=5_000, 100));
        assert_eq!(extent.cut_due(500_000, 0), None);
        assert_eq!(extent.cut_due(499_999, 0), Some(Slot(1_001)));
        assert_eq!(extent.cut_due(250_000, 0), Some(Slot(3_001)));
        assert_eq!(extent.cut_due(u64::MAX, 1_001), None, "the second segment is recent enough");
        assert_eq!(extent.cut_due(u64::MAX, 1_002), Some(Slot(1_001)));
        assert_eq!(extent.cut_due(250_000, 4_500), Some(Slot(4_001)));
        assert_eq!(extent.cut_due(0, u64::MAX), Some(Slot(4_001)), "the last segment is kept");
    }

    #[test]
    fn large_records_make_short_segments() {
        assert_eq!(complete(extent(1..=100, 1 << 20)).cut_due(10 << 20, 0), Some(Slot(91)));
    }

    #[test]
    fn no_compaction_before_size_is_known() {
        let mut later = extent(2_501..=4_000, 100);
        assert_eq!(later.cut_due(0, 0), None);
        later.complete(extent(1..=2_500, 100));
        assert_eq!(later.cut_due(399_999, 0), Some(Slot(1_001)));
        later.cut(Slot(1_500));
        assert_eq!(later.cut_due(399_999, 0), None, "one segment was removed");
        assert_eq!(later.cut_due(250_000, 0), Some(Slot(2_001)));
        later.cut(Slot(9_999));
        assert_eq!(later.cut_due(0, 0), None);
    }
}
