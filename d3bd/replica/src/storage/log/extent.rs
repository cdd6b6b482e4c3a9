//! The size and age of the log, kept up to date in memory: they decide where the log is cut.

use std::collections::VecDeque;

use d3b::Slot;
use d3b_paxos::types::Record;

/// A segment of the log ends after this many records or bytes, whichever comes first. The log is cut between segments.
const SEGMENT_RECORDS: u64 = 1_000;
const SEGMENT_BYTES: u64 = 1 << 20;
/// What a row takes on disk in addition to its entry; an estimate.
pub(super) const ROW_BYTES: u64 = 32;

/// The size and age of one record.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordSize {
    pub(super) slot: Slot,
    /// Log time of the entry's stamp, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// Bytes on disk; an estimate.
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
    /// Log time of the first record, in milliseconds since 1970.
    time_ms: u64,
    records: u64,
    bytes: u64,
}

/// The log as a list of segments. A record that is accepted again at a higher ballot keeps its first size and time
/// here.
#[derive(Debug, Default)]
pub(super) struct Extent {
    segments: VecDeque<Segment>,
    bytes: u64,
    /// Whether the records that were there at the start have been added.
    complete: bool,
}

impl Extent {
    pub(super) fn add(&mut self, size: RecordSize) {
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

    /// Adds the records that were there at the start, before those that have come since.
    pub(super) fn complete(&mut self, mut older: Extent) {
        self.bytes += older.bytes;
        older.segments.append(&mut self.segments);
        self.segments = older.segments;
        self.complete = true;
    }

    /// Removes the segments that lie completely below a slot.
    pub(super) fn cut(&mut self, base: Slot) {
        while self.segments.get(1).is_some_and(|second| second.first <= base) {
            self.bytes -= self.segments.pop_front().map_or(0, |gone| gone.bytes);
        }
    }

    /// The new log base that leaves at most `bytes_max` bytes and no segment that begins before `oldest_ms`. `None` if
    /// the log need not be cut, or its size is not known yet. The last segment always stays.
    pub(super) fn cut_due(&self, bytes_max: u64, oldest_ms: u64) -> Option<Slot> {
        if !self.complete {
            return None;
        }
        let mut left = self.bytes;
        let mut begin = None;
        for (segment, next) in self.segments.iter().zip(self.segments.iter().skip(1)) {
            if left <= bytes_max && next.time_ms >= oldest_ms {
                break;
            }
            left -= segment.bytes;
            begin = Some(next.first);
        }
        begin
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
    fn segments_that_are_too_much_or_too_old_are_cut() {
        let extent = complete(extent(1..=5_000, 100));
        assert_eq!(extent.cut_due(500_000, 0), None);
        assert_eq!(extent.cut_due(499_999, 0), Some(Slot(1_001)));
        assert_eq!(extent.cut_due(250_000, 0), Some(Slot(3_001)));
        assert_eq!(extent.cut_due(u64::MAX, 1_001), None, "one of the second segment is young enough");
        assert_eq!(extent.cut_due(u64::MAX, 1_002), Some(Slot(1_001)));
        assert_eq!(extent.cut_due(250_000, 4_500), Some(Slot(4_001)));
        assert_eq!(extent.cut_due(0, u64::MAX), Some(Slot(4_001)), "the last segment stays");
    }

    #[test]
    fn large_records_make_short_segments() {
        assert_eq!(complete(extent(1..=100, 1 << 20)).cut_due(10 << 20, 0), Some(Slot(91)));
    }

    #[test]
    fn nothing_is_due_before_everything_is_known() {
        let mut later = extent(2_501..=4_000, 100);
        assert_eq!(later.cut_due(0, 0), None);
        later.complete(extent(1..=2_500, 100));
        assert_eq!(later.cut_due(399_999, 0), Some(Slot(1_001)));
        later.cut(Slot(1_500));
        assert_eq!(later.cut_due(399_999, 0), None, "a segment is gone");
        assert_eq!(later.cut_due(250_000, 0), Some(Slot(2_001)));
        later.cut(Slot(9_999));
        assert_eq!(later.cut_due(0, 0), None);
    }
}
