//! Limits the speed of background work, so that it does not slow down the requests of clients.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How much unused time a caller may catch up on. What was not used before that is lost.
const BURST: Duration = Duration::from_millis(100);

/// A token bucket. Before a thread moves bytes, it asks how long it has to wait. All callers share the same limit.
#[derive(Debug)]
pub struct Rate {
    bytes_per_second: u64,
    /// When all bytes that were asked for so far will have been moved; never before `now - BURST`.
    busy_until: Mutex<Option<Instant>>,
}

impl Rate {
    /// A limit in bytes per second; 0 for no limit.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Rate {
        Rate { bytes_per_second, busy_until: Mutex::default() }
    }

    /// Returns how long the caller must wait before it moves this many bytes. They count as moved from now on.
    #[must_use]
    pub fn wait(&self, bytes: u64, now: Instant) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        let until = busy_until.map_or(now, |until| until.max(earliest)) + time;
        *busy_until = Some(until);
        until.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;

    /// Simulates one minute in which a caller for each of these sizes moves pieces as fast as allowed. Returns the time
    /// and the size of each piece.
    fn move_pieces(rate: &Rate, sizes: &[u64], start: Instant) -> Vec<(Instant, u64)> {
        let mut ready: Vec<Instant> = sizes.iter().map(|size| start + rate.wait(*size, start)).collect();
        let mut moved = Vec::new();
        loop {
            let (caller, now) = ready.iter().copied().enumerate().min_by_key(|(_, at)| *at).expect("a caller");
            if now > start + Duration::from_secs(60) {
                return moved;
            }
            moved.push((now, sizes[caller]));
            ready[caller] = now + rate.wait(sizes[caller], now);
        }
    }

    #[track_caller]
    fn check(bytes_per_second: u64, sizes: &[u64]) {
        let rate = Rate::new(bytes_per_second);
        let moved = move_pieces(&rate, sizes, Instant::now());
        // The limit must hold in every interval.
        for (first, (from, _)) in moved.iter().enumerate().step_by(7) {
            let mut total = 0;
            for (to, bytes) in &moved[first..] {
                total += bytes;
                let largest = sizes.iter().max().expect("sizes");
                let allowed = (*to - *from + BURST).as_secs_f64() * bytes_per_second as f64 + *largest as f64;
                assert!(total as f64 <= allowed + 1.0, "{total} bytes in {:?}", *to - *from);
            }
        }
        let all: u64 = moved.iter().map(|(_, bytes)| bytes).sum();
        assert!(all >= bytes_per_second * 58, "the callers use nearly all that is allowed: {all}");
    }

    #[test]
    fn all_callers_together_stay_within_the_limit() {
        check(1 << 20, &[256 * KIB]);
        check(1 << 20, &[256 * KIB, 64 * KIB, 256 * KIB, KIB]);
        check(10 << 20, &[256 * KIB; 9]);
    }

    #[test]
    fn unused_time_is_lost_after_the_burst() {
        let rate = Rate::new(1_000);
        let start = Instant::now();
        assert_eq!(rate.wait(1_000, start), Duration::from_secs(1));
        let later = start + Duration::from_secs(3_600);
        assert_eq!(rate.wait(1_000, later), Duration::from_secs(1) - BURST);
        assert_eq!(rate.wait(1_000, later), Duration::from_secs(2) - BURST);
    }

    #[test]
    fn without_a_limit_no_caller_waits() {
        let rate = Rate::new(0);
        assert_eq!(rate.wait(u64::MAX, Instant::now()), Duration::ZERO);
    }
}
