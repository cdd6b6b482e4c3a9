//! How long no write was acknowledged because of an event.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A time without acknowledged writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// From the event to the end of the gap.
    pub until: Duration,
    /// From the beginning of the gap to its end.
    pub length: Duration,
}

/// The times of all acknowledged writes.
#[derive(Debug, Default)]
pub struct Acknowledged(Mutex<Vec<Instant>>);

impl Acknowledged {
    /// Notes an acknowledged write. The times must not fall.
    pub fn note(&self, at: Instant) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(at);
    }

    pub fn count(&self) -> usize {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// The longest gap that begins between `event` and `caused`, a time shortly after it. `None` while such a gap has
    /// not ended. Later gaps have other causes, such as a replica that comes back.
    pub fn gap(&self, event: Instant, caused: Instant) -> Option<Gap> {
        let times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if times.last().is_none_or(|last| *last <= caused) {
            return None;
        }
        let after = &times[times.partition_point(|time| *time < event)..];
        let begins = std::iter::once(&event).chain(after).take_while(|begin| **begin <= caused);
        let gaps = begins.zip(after).map(|(begin, end)| Gap { until: *end - event, length: *end - *begin });
        gaps.max_by_key(|gap| gap.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acknowledgements at these milliseconds. The event is at 100, and the gaps that it causes begin before 130.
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
    fn the_silence_that_an_event_causes_is_found() {
        check(&[98, 99, 101, 102, 180, 181], Some((80, 78)));
        check(&[99, 180, 181], Some((80, 80)));
    }

    #[test]
    fn silences_of_other_causes_do_not_count() {
        check(&[10, 99, 101, 150, 151, 900], Some((50, 49)));
    }

    #[test]
    fn a_silence_that_is_not_over_is_waited_for() {
        check(&[98, 99], None);
        check(&[98, 99, 101, 120], None);
        check(&[], None);
    }
}
