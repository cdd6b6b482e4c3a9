//! Rate limiting for background work, so that it does not slow down client requests.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use d3b::lock;

/// Maximum amount of unused time that can be spent as a burst.
const BURST: Duration = Duration::from_millis(100);

/// A token bucket shared by all callers. A caller asks how long to wait before transferring bytes.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    /// When all bytes reserved so far will have been transferred. Never earlier than `now - BURST`.
    busy_until: Mutex<Option<Instant>>,
}

impl RateLimiter {
    /// Creates a limiter for `bytes_per_second`. 0 means unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> RateLimiter {
        RateLimiter { bytes_per_second, busy_until: Mutex::default() }
    }

    /// Reserves `bytes` and returns how long the caller must wait before transferring them.
    #[must_use]
    pub fn wait(&self, bytes: u64, now: Instant) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut busy_until = lock(&self.busy_until);
        let until = busy_until.map_or(now, |until| until.max(earliest)) + time;
        *busy_until = Some(until);
        until.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;

    /// Simulates one minute with one caller per size, each transferring chunks as fast as allowed. Returns the time and
    /// size of each chunk.
    fn simulate(rate: &RateLimiter, sizes: &[u64], start: Instant) -> Vec<(Instant, u64)> {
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
        let rate = RateLimiter::new(bytes_per_second);
        let moved = simulate(&rate, sizes, Instant::now());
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
        assert!(all >= bytes_per_second * 58, "the callers should use nearly the full rate: {all}");
    }

    #[test]
    fn callers_share_the_limit() {
        check(1 << 20, &[256 * KIB]);
        check(1 << 20, &[256 * KIB, 64 * KIB, 256 * KIB, KIB]);
        check(10 << 20, &[256 * KIB; 9]);
    }

    #[test]
    fn unused_time_is_lost_after_the_burst() {
        let rate = RateLimiter::new(1_000);
        let start = Instant::now();
        assert_eq!(rate.wait(1_000, start), Duration::from_secs(1));
        let later = start + Duration::from_secs(3_600);
        assert_eq!(rate.wait(1_000, later), Duration::from_secs(1) - BURST);
        assert_eq!(rate.wait(1_000, later), Duration::from_secs(2) - BURST);
    }

    #[test]
    fn zero_means_unlimited() {
        let rate = RateLimiter::new(0);
        assert_eq!(rate.wait(u64::MAX, Instant::now()), Duration::ZERO);
    }
}
