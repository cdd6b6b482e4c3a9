//! [sd_notify](https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html) support.
//!
//! Notifications are sent from a dedicated thread, so nothing else blocks if systemd stops reading its socket.

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use sd_notify::NotifyState;

/// Notifications beyond this many are dropped.
const QUEUE_CAPACITY: usize = 16;

/// The sender thread's queue. `None` when not running under systemd.
static QUEUE: LazyLock<Option<SyncSender<String>>> = LazyLock::new(|| {
    std::env::var_os("NOTIFY_SOCKET")?;
    let (sender, queue) = sync_channel::<String>(QUEUE_CAPACITY);
    // Sending fails if systemd has closed its socket, which is harmless.
    let send_all = move || queue.iter().for_each(|text| drop(sd_notify::notify(&[NotifyState::Custom(&text)])));
    let thread = d3b::thread::Builder::new("d3bd-systemd").spawn(send_all);
    thread.inspect_err(|error| tracing::warn!(%error, "cannot start the systemd notification thread")).ok()?;
    Some(sender)
});

/// Queues a notification if running under systemd. Returns false if the queue is full.
pub(crate) fn notify(states: &[NotifyState<'_>]) -> bool {
    let text = || states.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
    QUEUE.as_ref().is_none_or(|queue| queue.try_send(text()).is_ok())
}
