//! [sd_notify](https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html) support.
//!
//! Notifications are sent from a dedicated thread, so nothing else blocks if systemd stops reading its socket.

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use sd_notify::NotifyState;

/// Notifications beyond this many are dropped.
const QUEUE_CAPACITY: usize = 16;

pub(crate) enum Notification {
    Ready,
    Stopping,
    /// Resets the watchdog timer. systemd kills the process if it expires.
    Alive,
    /// The text shown by `systemctl status`.
    Status(String),
    /// Reports a completed reload, as `Type=notify-reload` requires after SIGHUP.
    Reloaded,
}

/// The sender thread's queue. `None` when not running under systemd.
static QUEUE: LazyLock<Option<SyncSender<Notification>>> = LazyLock::new(|| {
    std::env::var_os("NOTIFY_SOCKET")?;
    let (sender, queue) = sync_channel(QUEUE_CAPACITY);
    let send_all = move || queue.into_iter().for_each(|notification| send(&notification));
    let thread = std::thread::Builder::new().name("d3bd-systemd".to_owned()).spawn(send_all);
    thread.inspect_err(|error| tracing::warn!(%error, "cannot start the systemd notification thread")).ok()?;
    Some(sender)
});

/// Queues a notification if running under systemd. Returns false if the queue is full.
pub(crate) fn notify(notification: Notification) -> bool {
    QUEUE.as_ref().is_none_or(|queue| queue.try_send(notification).is_ok())
}

fn send(notification: &Notification) {
    let states = match notification {
        Notification::Ready => vec![NotifyState::Ready],
        Notification::Stopping => {
            vec![NotifyState::Stopping, NotifyState::Status("stopping: transferring leadership and draining")]
        }
        Notification::Alive => vec![NotifyState::Watchdog],
        Notification::Status(text) => vec![NotifyState::Status(text)],
        Notification::Reloaded => {
            if let Ok(time) = NotifyState::monotonic_usec_now() {
                drop(sd_notify::notify(&[NotifyState::Reloading, time]));
            }
            vec![NotifyState::Ready]
        }
    };
    // Sending fails if systemd has closed its socket, which is harmless.
    drop(sd_notify::notify(&states));
}
