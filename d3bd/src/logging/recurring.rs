//! Logs a failure only once while it keeps recurring.
//!
//! An event opts in with the field `recurring = true`. It is a repeat if its message and fields are identical. If a
//! remote host controls those, `recurring` holds a key instead, and only that is compared.

use std::collections::HashMap;
use std::fmt::{Debug, Write as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use d3b::{Digest, lock};
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// A failure is logged again after it has been absent for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(300);
/// Maximum number of distinct failures that one call site logs. Others are dropped until one of these is absent,
/// because the text may come from a host that tries to flood the log.
const FAILURES_MAX: usize = 128;

#[derive(Default)]
pub(super) struct SuppressRepeats {
    call_sites: Mutex<HashMap<Identifier, RecentFailures>>,
}

/// When each failure of one call site last occurred.
#[derive(Default)]
struct RecentFailures(HashMap<Digest, Instant>);

impl RecentFailures {
    fn is_due(&mut self, failure: Digest, now: Instant) -> bool {
        self.0.retain(|_, seen| now.duration_since(*seen) < QUIET_PERIOD);
        let fits = self.0.len() < FAILURES_MAX || self.0.contains_key(&failure);
        fits && self.0.insert(failure, now).is_none()
    }
}

impl<S: Subscriber> Layer<S> for SuppressRepeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if event.metadata().fields().field("recurring").is_none() {
            return true;
        }
        let mut text = String::new();
        let mut key = None;
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = write!(text, "{value:?} ");
            if field.name() == "recurring" {
                key = Some(format!("{value:?}")).filter(|key| key != "true");
            }
        });
        let failure = Digest::of(key.unwrap_or(text).as_bytes());
        lock(&self.call_sites).entry(event.metadata().callsite()).or_default().is_due(failure, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn logs_again_only_after_quiet_period() {
        let mut recent = RecentFailures::default();
        let start = Instant::now();
        let mut is_due =
            |failure: &[u8], seconds| recent.is_due(Digest::of(failure), start + Duration::from_secs(seconds));
        assert!(is_due(b"one", 0) && is_due(b"other", 0));
        assert!(!is_due(b"one", 200) && !is_due(b"one", 400));
        assert!(is_due(b"one", 700));
    }

    struct CountEvents(Arc<AtomicUsize>);

    impl<S: Subscriber> Layer<S> for CountEvents {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn flood_is_bounded_and_hides_no_other_call_site() {
        let logged = Arc::new(AtomicUsize::new(0));
        let subscriber = tracing_subscriber::fmt().with_writer(std::io::sink).finish();
        let subscriber = subscriber.with(CountEvents(Arc::clone(&logged))).with(SuppressRepeats::default());
        tracing::subscriber::with_default(subscriber, || {
            (0..1_000).for_each(|host| tracing::warn!(host, recurring = true, "unknown host"));
            assert_eq!(logged.load(Ordering::Relaxed), FAILURES_MAX);
            (0..2).for_each(|_| tracing::warn!(recurring = true, "replica"));
            assert_eq!(logged.load(Ordering::Relaxed), FAILURES_MAX + 1);
            let hosts = (0..1_000).map(|length| ("flooding", length)).chain([("quiet", 0)]);
            hosts.for_each(|(host, length)| tracing::warn!(length, recurring = host, "invalid frame"));
            assert_eq!(logged.load(Ordering::Relaxed), FAILURES_MAX + 3);
        });
    }
}
