//! Request scheduling for an open loop.

use std::time::{Duration, Instant};

/// Requests scheduled at a fixed rate. Those that are due but not yet taken form the backlog.
#[derive(Debug)]
pub(super) struct Schedule {
    start: Instant,
    /// Requests per second.
    rate: f64,
    /// The number of the next request to take.
    next: u64,
    backlog_max: u64,
}

impl Schedule {
    pub(super) fn new(start: Instant, rate: f64) -> Schedule {
        Schedule { start, rate, next: 0, backlog_max: 0 }
    }

    fn due_at(&self, number: u64) -> Instant {
        self.start + Duration::from_secs_f64(number as f64 / self.rate)
    }

    /// When the next request is due.
    pub(super) fn next_due(&self) -> Instant {
        self.due_at(self.next)
    }

    /// Takes the next request if it is due, and returns when it was due.
    pub(super) fn take(&mut self, now: Instant) -> Option<Instant> {
        let due = self.next_due();
        (due <= now).then(|| {
            self.next += 1;
            due
        })
    }

    /// The number of requests that are due but not taken.
    pub(super) fn backlog(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.start).as_secs_f64();
        let due = (elapsed * self.rate).floor() as u64 + 1;
        due.saturating_sub(self.next)
    }

    /// Updates the peak backlog. Called when no client is idle.
    pub(super) fn note_backlog(&mut self, now: Instant) {
        self.backlog_max = self.backlog_max.max(self.backlog(now));
    }

    /// Returns the peak backlog.
    pub(super) fn backlog_max(&self) -> u64 {
        self.backlog_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_times_do_not_drift() {
        let start = Instant::now();
        let at = |milliseconds: u64| start + Duration::from_millis(milliseconds);
        let mut schedule = Schedule::new(start, 100.0);
        assert_eq!(schedule.take(at(0)), Some(at(0)));
        assert_eq!(schedule.take(at(9)), None);
        assert_eq!(schedule.next_due(), at(10));
        // After a 100 ms stall, each request keeps its original due time.
        assert_eq!(schedule.backlog(at(105)), 10);
        schedule.note_backlog(at(105));
        let taken: Vec<Instant> = std::iter::from_fn(|| schedule.take(at(105))).collect();
        assert_eq!(taken, (1..=10).map(|number| at(number * 10)).collect::<Vec<_>>());
        assert_eq!((schedule.backlog(at(105)), schedule.backlog_max()), (0, 10));
    }
}
