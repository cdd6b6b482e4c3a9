//! Signal handling. During a run, the first signal ends the load early and the second one exits.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use d3b::lock;
use d3bctl::signals;

/// Signals within this interval count as one, because timeout(1) signals both the process and its group.
const SAME_SIGNAL: Duration = Duration::from_millis(300);

/// Set by the first signal during a run.
pub(super) static STOP: AtomicBool = AtomicBool::new(false);
/// During a run, a hint about the databases that an exit would leave behind.
pub(super) static LEFTOVERS: Mutex<Option<String>> = Mutex::new(None);

/// Must be called before any other thread is spawned.
pub(super) fn install(interactive: bool) {
    let mut stopped_at: Option<Instant> = None;
    signals::listen(move |signal| {
        let leftovers = lock(&LEFTOVERS).clone();
        if leftovers.is_some() && !STOP.swap(true, Ordering::AcqRel) {
            stopped_at = Some(Instant::now());
        } else if stopped_at.is_none_or(|stopped_at| stopped_at.elapsed() > SAME_SIGNAL) {
            signals::exit(signal, interactive, leftovers.as_deref());
        }
    });
}
