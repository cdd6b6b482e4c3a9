//! Polling helpers. This is the only test code that is allowed to sleep.

use std::time::{Duration, Instant};

/// Default timeout for conditions, generous enough for a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for several seconds of work that a replica does at a lowered priority, such as a slow write or the snapshot of a
/// continuous backup. Such a thread gets a ninth of the CPU time of each busy thread of the tests that run next to it.
pub const LOW_PRIORITY_TIMEOUT: Duration = Duration::from_secs(300);

/// Poll interval.
const INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `condition` holds. Panics with `what` after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    wait_until_within(WAIT_TIMEOUT, what, condition);
}

/// Like the function without `_within`, with a custom timeout.
#[track_caller]
pub fn wait_until_within(limit: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    wait_for_within(limit, what, || condition().then_some(()));
}

/// Polls until `poll` returns a value. Panics with `what` after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    wait_for_within(WAIT_TIMEOUT, what, poll)
}

/// Like the function without `_within`, with a custom timeout.
#[track_caller]
pub fn wait_for_within<T>(limit: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        // Always poll once after the deadline, so that a stall of the test process alone cannot fail the test.
        let late = Instant::now() >= deadline;
        if let Some(found) = poll() {
            return found;
        }
        assert!(!late, "timed out after {limit:?} waiting until {what}");
        std::thread::sleep(INTERVAL);
    }
}

/// Sleeps briefly before a retry.
pub fn back_off() {
    std::thread::sleep(INTERVAL);
}

/// Sleeps to limit the rate of a long-running workload. Never use it to wait for something.
pub fn pace(pause: Duration) {
    std::thread::sleep(pause);
}
