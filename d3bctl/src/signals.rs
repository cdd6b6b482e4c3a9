//! Handles SIGINT, SIGTERM and SIGHUP. An interrupted command removes its incomplete files and reports any write in
//! flight.
//!
//! A dedicated thread waits for signals with `sigwait`. There is no signal handler, so nothing here has to be
//! async-signal-safe.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use d3b::client::HttpClient;
use nix::sys::signal::{SigSet, Signal};

/// Incomplete files to remove on interrupt.
static UNFINISHED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
/// While a write is in flight, a hint on how to look up its outcome.
static PENDING_WRITE: Mutex<Option<String>> = Mutex::new(None);

/// If set, Ctrl-C aborts this client's requests instead of exiting.
static INTERRUPTIBLE: Mutex<Option<HttpClient>> = Mutex::new(None);

/// A guard that removes a file if the process is interrupted while it is alive.
#[derive(Debug)]
pub struct Unfinished(PathBuf);

impl Unfinished {
    #[must_use]
    pub fn new(path: &Path) -> Unfinished {
        UNFINISHED.lock().expect("lock poisoned").insert(path.to_owned());
        Unfinished(path.to_owned())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        UNFINISHED.lock().expect("lock poisoned").remove(&self.0);
    }
}

/// Sets or clears the hint for the write in flight.
pub fn set_pending_write(write: Option<String>) {
    *PENDING_WRITE.lock().expect("lock poisoned") = write;
}

/// Makes Ctrl-C abort the client's requests (see [`HttpClient::stop`]) instead of exiting. `None` restores the default.
pub fn set_interruptible(client: Option<HttpClient>) {
    *INTERRUPTIBLE.lock().expect("lock poisoned") = client;
}

/// Aborts the interruptible client's requests. Returns false if there is no such client.
fn interrupt_requests() -> bool {
    let client = INTERRUPTIBLE.lock().expect("lock poisoned").clone();
    client.inspect(HttpClient::stop).is_some()
}

/// Makes signals interrupt the command. See [`listen`].
pub fn install(interactive: bool) {
    listen(move |signal| {
        if signal != libc::SIGINT || !interrupt_requests() {
            exit(signal, interactive, None);
        }
    });
}

/// Starts the signal thread. Must be called before any other thread is spawned, because threads inherit the signal
/// mask.
pub fn listen(mut on_signal: impl FnMut(i32) + Send + 'static) {
    let set = Signal::SIGINT | Signal::SIGTERM | Signal::SIGHUP;
    // If this fails, the default signal actions apply.
    if set.thread_block().is_ok() {
        let listen = move || {
            while let Ok(signal) = set.wait() {
                on_signal(signal as i32);
            }
        };
        d3b::thread::Builder::new("d3bctl-signals").spawn(listen).expect("failed to spawn the signal thread");
    }
}

/// Builds an `sh -c` command with all signals unblocked, so that Ctrl-C reaches it.
pub fn program(line: &str) -> Command {
    let mut command = Command::new("sh");
    command.arg("-c").arg(line);
    // SAFETY: setting the signal mask is async-signal-safe, and nothing is allocated.
    unsafe { command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?)) };
    command
}

/// Cleans up, prints `hint`, and exits with status 128 plus the signal number.
pub fn exit(signal: i32, interactive: bool, hint: Option<&str>) -> ! {
    // The lock is never released, so no other thread can create or complete a file.
    let unfinished = UNFINISHED.lock().expect("lock poisoned");
    for path in unfinished.iter() {
        // Another thread may have removed it.
        let _ = std::fs::remove_file(path);
    }
    let mut text = String::new();
    if interactive {
        // Erase the progress bar and the echoed ^C.
        text.push_str("\r\x1b[K");
    }
    text.push_str("interrupted\n");
    if let Some(hint) = PENDING_WRITE.lock().expect("lock poisoned").take() {
        text.push_str(&format!("hint: a write may have taken effect: {hint}\n"));
    }
    if let Some(hint) = hint {
        text.push_str(&format!("hint: {hint}\n"));
    }
    // If standard error is closed, the exit code still reports the interrupt.
    let _ = std::io::stderr().write_all(text.as_bytes());
    // SAFETY: _exit takes a number and does not return; nothing is left to clean up.
    unsafe { libc::_exit(128 + signal) }
}
