//! Threads whose handles are safe to drop.
//!
//! Dropping a handle of the standard library calls `pthread_detach`, which has crashed in glibc 2.36 (see also
//! [oneTBB issue 334](https://github.com/uxlfoundation/oneTBB/issues/334)). A thread that starts here exits only after its
//! handle has been joined or dropped, so glibc never works on the memory of a thread that is gone.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::{Scope, Thread};

/// Starts a thread, like [`std::thread::Builder`].
#[derive(Debug)]
#[must_use]
pub struct Builder(std::thread::Builder);

impl Builder {
    /// Linux shows the first 15 bytes of `name`.
    pub fn new(name: &str) -> Builder {
        Builder(std::thread::Builder::new().name(name.to_owned()))
    }

    /// Sets the stack size, in bytes.
    pub fn stack_size(self, bytes: usize) -> Builder {
        Builder(self.0.stack_size(bytes))
    }

    /// Runs `work` on the new thread.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create a thread. `work` is then dropped.
    pub fn spawn<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
        let (work, hold) = with_held_exit(work);
        Ok(JoinHandle { thread: self.0.spawn(work)?, hold })
    }

    /// Runs `work` on a thread that `scope` waits for.
    ///
    /// # Errors
    ///
    /// As for [`Builder::spawn`].
    pub fn spawn_scoped<'s>(self, scope: &'s Scope<'s, '_>, work: impl FnOnce() + Send + 's) -> io::Result<()> {
        let (work, _hold) = with_held_exit(work);
        self.0.spawn_scoped(scope, work).map(drop)
    }
}

/// Like [`std::thread::JoinHandle`]. The thread continues if the handle is dropped.
#[derive(Debug)]
pub struct JoinHandle<T> {
    // Fields are dropped in this order, so the thread is detached before it may exit.
    thread: std::thread::JoinHandle<T>,
    hold: ExitHold,
}

impl<T> JoinHandle<T> {
    /// Returns the thread, for example to unpark it.
    pub fn thread(&self) -> &Thread {
        self.thread.thread()
    }

    /// Whether the work has returned or panicked.
    pub fn is_finished(&self) -> bool {
        self.hold.is_finished.load(Ordering::Acquire)
    }

    /// Waits for the thread to exit, and returns the result of its work.
    ///
    /// # Errors
    ///
    /// Returns the payload if the work panicked.
    pub fn join(self) -> std::thread::Result<T> {
        drop(self.hold);
        self.thread.join()
    }
}

/// Keeps a thread from exiting while it exists.
#[derive(Debug)]
struct ExitHold {
    is_finished: Arc<AtomicBool>,
    _held: Sender<()>,
}

fn with_held_exit<T>(work: impl FnOnce() -> T) -> (impl FnOnce() -> T, ExitHold) {
    let is_finished = Arc::new(AtomicBool::new(false));
    let (held, released) = channel();
    let hold = ExitHold { is_finished: Arc::clone(&is_finished), _held: held };
    let work = move || {
        // Deferred on the thread, because a failed spawn drops this closure while the caller still has the hold.
        scopeguard::defer! {
            is_finished.store(true, Ordering::Release);
            // Nothing is ever sent: this waits until the hold is dropped.
            let _ = released.recv();
        }
        work()
    };
    (work, hold)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::mpsc::RecvTimeoutError;
    use std::time::Duration;

    use super::*;

    thread_local! {
        /// Disconnects when its thread exits.
        static ALIVE: Cell<Option<Sender<()>>> = const { Cell::new(None) };
    }

    #[test]
    fn finished_thread_exits_only_without_its_handle() {
        for (panics, is_joined) in [(false, false), (false, true), (true, false), (true, true)] {
            let (alive, exited) = channel();
            let (proceed, may_proceed) = channel();
            let work = move || {
                ALIVE.set(Some(alive));
                may_proceed.recv().unwrap();
                assert!(!panics);
            };
            let handle = Builder::new("test").spawn(work).unwrap();
            assert!(!handle.is_finished());
            proceed.send(()).unwrap();
            while !handle.is_finished() {
                std::thread::yield_now();
            }
            assert_eq!(exited.recv_timeout(Duration::from_millis(50)), Err(RecvTimeoutError::Timeout));
            if is_joined {
                assert_eq!(handle.join().is_err(), panics);
            } else {
                drop(handle);
            }
            assert_eq!(exited.recv_timeout(Duration::from_secs(60)), Err(RecvTimeoutError::Disconnected));
        }
    }

    #[test]
    fn failed_spawn_drops_the_work() {
        let (sender, receiver) = channel::<()>();
        assert!(Builder::new("test").stack_size(isize::MAX as usize).spawn(move || drop(sender)).is_err());
        assert!(receiver.recv().is_err());
    }

    #[test]
    fn scope_waits_for_its_thread() {
        let mut has_run = false;
        std::thread::scope(|scope| Builder::new("test").spawn_scoped(scope, || has_run = true)).unwrap();
        assert!(has_run);
    }
}
