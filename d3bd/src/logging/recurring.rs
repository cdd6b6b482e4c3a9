//! Logs a failure only once while it keeps recurring, for example in a retry loop.
//!
//! An event opts in with the field `recurring = true`. It is a repeat if its message and fields are identical.

use std::collections::HashMap;
use std::fmt::{Debug, Write as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use d3b::{Digest, lock};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// A failure is logged again after it has been absent for this long. Longer than any retry backoff.
const QUIET_PERIOD: Duration = Duration::from_secs(300);
/// Further distinct failures are logged every time.
const FAILURES_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct SuppressRepeats {
    last_seen: Mutex<HashMap<Digest, Instant>>,
}

impl SuppressRepeats {
    fn is_new(&self, failure: Digest, now: Instant) -> bool {
        let mut last_seen = lock(&self.last_seen);
        last_seen.retain(|_, seen| now.duration_since(*seen) < QUIET_PERIOD);
        let is_new = !last_seen.contains_key(&failure);
        if !is_new || last_seen.len() < FAILURES_MAX {
            last_seen.insert(failure, now);
        }
        is_new
    }
}

impl<S: Subscriber> Layer<S> for SuppressRepeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if event.metadata().fields().field("recurring").is_none() {
            return true;
        }
        let mut text = String::new();
        event.record(&mut |_: &Field, value: &dyn Debug| _ = write!(text, "{value:?} "));
        self.is_new(Digest::of(text.as_bytes()), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_again_only_after_quiet_period() {
        let repeats = SuppressRepeats::default();
        let start = Instant::now();
        let is_new =
            |failure: &[u8], seconds| repeats.is_new(Digest::of(failure), start + Duration::from_secs(seconds));
        assert!(is_new(b"one", 0) && is_new(b"other", 0));
        assert!(!is_new(b"one", 200) && !is_new(b"one", 400));
        assert!(is_new(b"one", 700));
    }
}
