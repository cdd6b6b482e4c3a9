//! Exponential backoff for code that does I/O. The driver and the Paxos core count ticks instead.

use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, BlockingRetryable as _, ExponentialBackoff, ExponentialBuilder};

/// An endless sequence of retry delays.
///
/// The upper limit starts at `first` and doubles up to `max`. Each delay is random, between half the limit and the
/// limit, so that clients that failed together do not retry together.
#[derive(Debug)]
pub struct Backoff {
    policy: ExponentialBuilder,
    delays: ExponentialBackoff,
}

impl Backoff {
    /// Starts a sequence. If `first` exceeds `max`, every delay is limited by `max`.
    #[must_use]
    pub fn new(first: Duration, max: Duration) -> Backoff {
        // backon's jitter adds up to 100%.
        let policy = ExponentialBuilder::new().with_min_delay(first / 2).with_max_delay(max / 2);
        let policy = policy.with_jitter().without_max_times();
        Backoff { policy, delays: policy.build() }
    }

    /// Returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.delays.next().expect("the number of attempts is unlimited")
    }

    /// Starts over, after a success.
    pub fn reset(&mut self) {
        self.delays = self.policy.build();
    }

    /// Repeats a blocking `attempt` until it succeeds.
    ///
    /// # Errors
    ///
    /// Returns the last error if the next attempt would start after `deadline`.
    pub fn retry_until<T, E>(self, deadline: Instant, attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        attempt.retry(self.delays.take_while(move |delay| Instant::now() + *delay < deadline)).call()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_the_maximum_and_starts_over() {
        let mut backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(10));
        for _ in 0..100 {
            for limit in [2, 4, 8, 10, 10].map(Duration::from_secs) {
                let delay = backoff.next_delay();
                assert!((limit / 2..=limit).contains(&delay), "{delay:?} for a limit of {limit:?}");
            }
            backoff.reset();
        }
    }

    #[test]
    fn retries_until_success_or_deadline() {
        let run = |deadline| {
            let mut results = [Err(1), Err(2), Ok(3)].into_iter();
            Backoff::new(Duration::ZERO, Duration::ZERO).retry_until(deadline, || results.next().unwrap())
        };
        assert_eq!(run(Instant::now() + Duration::from_secs(3_600)), Ok(3));
        assert_eq!(run(Instant::now()), Err(1));
    }
}
