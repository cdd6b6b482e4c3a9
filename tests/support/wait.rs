//! Waits for conditions. Only this file lets a test sleep.

use std::time::{Duration, Instant};

/// How long the tests wait for a condition, unless they say otherwise. It is ample even on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// How often a condition is checked.
const INTERVAL: Duration = Duration::from_millis(20);

/// Waits until a condition holds. If it does not within [`PATIENCE`], it panics with `what`.
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    wait_until_within(PATIENCE, what, condition);
}

/// [`wait_until`] with another limit.
#[track_caller]
pub fn wait_until_within(limit: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    wait_for_within(limit, what, || condition().then_some(()));
}

/// Waits until `look` finds something. If it does not within [`PATIENCE`], it panics with `what`.
#[track_caller]
pub fn wait_for<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    wait_for_within(PATIENCE, what, look)
}

/// [`wait_for`] with another limit.
#[track_caller]
pub fn wait_for_within<T>(limit: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        // The last check comes after the deadline. Otherwise a pause of this process alone could fail the test.
        let late = Instant::now() >= deadline;
        if let Some(found) = look() {
            return found;
        }
        assert!(!late, "within {limit:?}: {what}");
        std::thread::sleep(INTERVAL);
    }
}

/// The pause of a client before it repeats a refused request.
pub fn back_off() {
    std::thread::sleep(INTERVAL);
}
