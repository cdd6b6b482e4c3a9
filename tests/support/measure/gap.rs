//! Measures the write unavailability caused by an event such as a leader failure.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// An interval without acknowledged writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// Time from the event to the end of the gap.
    pub until: Duration,
    pub length: Duration,
}

/// Timestamps of all acknowledged writes.
#[derive(Debug, Default)]
pub struct Acknowledged(Mutex<Vec<Instant>>);

impl Acknowledged {
    /// Records an acknowledged write. Timestamps must not decrease.
    pub fn note(&self, at: Instant) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(at);
    }

    pub fn count(&self) -> usize {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Returns the longest gap that starts between `event` and the slightly later time `caused`, or `None` if such a
    /// gap is still open. Later gaps have other causes, such as a replica rejoining.
    pub fn gap(&self, event: Instant, caused: Instant) -> Option<Gap> {
        let times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if times.last().is_none_or(|last| *last <= caused) {
            return None;
        }
        let after = &times[times.partition_point(|time| *time < event)..];
        let starts = std::iter::once(&event).chain(after).take_while(|start| **start <= caused);
        let gaps = starts.zip(after).map(|(start, end)| Gap { until: *end - event, length: *end - *start });
        gaps.max_by_key(|gap| gap.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `times` are acknowledgement times in milliseconds. The event is at 100, and gaps it causes start by 130.
    #[track_caller]
    fn check(times: &[u64], expected: Option<(u64, u64)>) {
        let start = Instant::now();
        let at = |milliseconds: u64| start + Duration::from_millis(milliseconds);
        let acknowledged = Acknowledged::default();
        times.iter().for_each(|time| acknowledged.note(at(*time)));
        let found = acknowledged.gap(at(100), at(130));
        let expected = expected
            .map(|(until, length)| Gap { until: Duration::from_millis(until), length: Duration::from_millis(length) });
        assert_eq!(found, expected, "{times:?}");
    }

    #[test]
    fn finds_gap_caused_by_event() {
        check(&[98, 99, 101, 102, 180, 181], Some((80, 78)));
        check(&[99, 180, 181], Some((80, 80)));
    }

    #[test]
    fn ignores_unrelated_gaps() {
        check(&[10, 99, 101, 150, 151, 900], Some((50, 49)));
    }

    #[test]
    fn returns_none_while_gap_is_open() {
        check(&[98, 99], None);
        check(&[98, 99, 101, 120], None);
        check(&[], None);
    }
}
