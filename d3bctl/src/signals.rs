//! SIGINT, SIGTERM and SIGHUP: a command that is interrupted removes its incomplete files, and says which write is pending.
//!
//! A thread waits for the signals with `sigwait`, so there is no signal handler, and nothing here has to be
//! async-signal-safe.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use d3b::client::HttpClient;

/// Incomplete files, which are removed when the process is interrupted.
static UNFINISHED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
/// While a write has no answer: how to ask for its outcome.
static PENDING_WRITE: Mutex<Option<String>> = Mutex::new(None);

/// Two signals within this time count as one. timeout(1) signals both the process and its group.
const SAME_SIGNAL: Duration = Duration::from_millis(300);
/// Whether the next signal only sets [`STOP`].
static GRACEFUL: AtomicBool = AtomicBool::new(false);
/// Whether a signal has asked the command to stop.
static STOP: AtomicBool = AtomicBool::new(false);
/// The client whose requests Ctrl-C ends, instead of the process.
static INTERRUPTIBLE: Mutex<Option<HttpClient>> = Mutex::new(None);
/// The hint to print if the process is interrupted before the command has cleaned up.
static LEFTOVERS: Mutex<Option<String>> = Mutex::new(None);

/// While this value lives, the file is removed if the process is interrupted.
#[derive(Debug)]
pub struct Unfinished(PathBuf);

impl Unfinished {
    #[must_use]
    pub fn new(path: &Path) -> Unfinished {
        UNFINISHED.lock().expect("no panic while held").insert(path.to_owned());
        Unfinished(path.to_owned())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        UNFINISHED.lock().expect("no panic while held").remove(&self.0);
    }
}

/// Sets the hint for a write that has no answer yet.
pub fn set_pending_write(write: Option<String>) {
    *PENDING_WRITE.lock().expect("no panic while held") = write;
}

/// Lets a command stop by itself: the first signal sets the returned flag, and only the next one ends the process. Then
/// `leftovers` is printed as a hint.
pub fn stop_gracefully(leftovers: String) -> &'static AtomicBool {
    *LEFTOVERS.lock().expect("no panic while held") = Some(leftovers);
    GRACEFUL.store(true, Ordering::Release);
    &STOP
}

/// Ends the effect of [`stop_gracefully`]: the next signal ends the process.
pub fn stop_at_once() {
    GRACEFUL.store(false, Ordering::Release);
    *LEFTOVERS.lock().expect("no panic while held") = None;
}

/// Lets Ctrl-C end only the requests of a client, see [`HttpClient::stop`]. With `None` it ends the process again.
pub fn set_interruptible(client: Option<HttpClient>) {
    *INTERRUPTIBLE.lock().expect("no panic while held") = client;
}

/// Ends the requests of the client that is interruptible. Returns false if there is none.
fn interrupt_requests() -> bool {
    let client = INTERRUPTIBLE.lock().expect("no panic while held").clone();
    client.inspect(HttpClient::stop).is_some()
}

/// Starts the thread that waits for the signals. Must be called before any other thread starts, because threads inherit the
/// signal mask.
pub fn install(interactive: bool) {
    // SAFETY: the set is initialized by sigemptyset before it is read; the calls touch nothing else.
    let set = unsafe {
        let mut set = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
        libc::sigemptyset(set.as_mut_ptr());
        let mut set = set.assume_init();
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            libc::sigaddset(&raw mut set, signal);
        }
        if libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) != 0 {
            // The signals then end the process by their default action.
            return;
        }
        set
    };
    std::thread::spawn(move || {
        let mut signal = 0;
        let mut stopped: Option<Instant> = None;
        // SAFETY: both pointers are to live values of this thread.
        while unsafe { libc::sigwait(&raw const set, &raw mut signal) } == 0 {
            if signal == libc::SIGINT && interrupt_requests() {
                continue;
            }
            if GRACEFUL.swap(false, Ordering::AcqRel) {
                STOP.store(true, Ordering::Release);
                stopped = Some(Instant::now());
            } else if stopped.is_none_or(|stopped| stopped.elapsed() > SAME_SIGNAL) {
                end(signal, interactive);
            }
        }
    });
}

/// A command line for `sh`. It gets the signals that this process blocks, so that Ctrl-C ends it.
pub fn program(line: &str) -> Command {
    let mut command = Command::new("sh");
    command.arg("-c").arg(line);
    // SAFETY: both calls are async-signal-safe, and sigemptyset initializes the set before it is read.
    unsafe {
        command.pre_exec(|| {
            let mut none = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
            libc::sigemptyset(none.as_mut_ptr());
            libc::sigprocmask(libc::SIG_SETMASK, none.as_ptr(), std::ptr::null_mut());
            Ok(())
        });
    }
    command
}

/// Cleans up and ends the process with the exit code of an interrupted one.
fn end(signal: i32, interactive: bool) {
    // The lock is never released, so no other thread can complete or create a file any more.
    let unfinished = UNFINISHED.lock().expect("no panic while held");
    for path in unfinished.iter() {
        // Another thread may have removed it.
        let _ = std::fs::remove_file(path);
    }
    let mut text = String::new();
    if interactive {
        // Overwrites the progress bar, and the ^C that the terminal shows.
        text.push_str("\r\x1b[K");
    }
    text.push_str("interrupted\n");
    if let Some(hint) = PENDING_WRITE.lock().expect("no panic while held").take() {
        text.push_str(&format!("hint: a write may have taken effect: {hint}\n"));
    }
    if let Some(leftovers) = LEFTOVERS.lock().expect("no panic while held").take() {
        text.push_str(&format!("hint: {leftovers}\n"));
    }
    // If standard error is closed, there is still the exit code.
    let _ = std::io::stderr().write_all(text.as_bytes());
    // SAFETY: _exit takes a number and does not return; nothing is left to clean up.
    unsafe { libc::_exit(128 + signal) };
}
