//! Client threads that run until stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use crate::wait::wait_until;

/// A set of client threads. Dropping it stops them, even if the test fails.
#[derive(Debug)]
pub struct Workers<T> {
    control: Arc<WorkerControl>,
    threads: Vec<JoinHandle<T>>,
}

/// State shared between the threads and the test.
#[derive(Debug, Default)]
pub struct WorkerControl {
    stop: AtomicBool,
    completed: AtomicU64,
}

impl WorkerControl {
    /// Whether the threads should exit.
    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Counts a completed request.
    pub fn record_response(&self) {
        self.completed.fetch_add(1, Ordering::AcqRel);
    }
}

impl<T: Send + 'static> Workers<T> {
    /// Starts one thread per closure.
    pub fn start<W: FnOnce(&WorkerControl) -> T + Send + 'static>(work: impl IntoIterator<Item = W>) -> Workers<T> {
        let control = Arc::new(WorkerControl::default());
        let start = |work: W| {
            let control = Arc::clone(&control);
            std::thread::spawn(move || work(&control))
        };
        let threads = work.into_iter().map(start).collect();
        Workers { control, threads }
    }

    /// Number of requests completed so far.
    pub fn count(&self) -> u64 {
        self.control.completed.load(Ordering::Acquire)
    }

    /// Waits until `count` more requests have completed.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        let goal = self.count() + count;
        wait_until(&format!("{count} more requests complete"), || {
            assert!(self.threads.iter().all(|thread| !thread.is_finished()), "a client thread exited early");
            self.count() >= goal
        });
    }

    /// Stops the threads and returns their results.
    #[track_caller]
    pub fn finish(mut self) -> Vec<T> {
        self.control.stop.store(true, Ordering::Release);
        self.threads.drain(..).map(|thread| thread.join().expect("client thread panicked")).collect()
    }
}

impl<T> Drop for Workers<T> {
    fn drop(&mut self) {
        self.control.stop.store(true, Ordering::Release);
        for thread in self.threads.drain(..) {
            // A panic in the thread has already been printed.
            let _ = thread.join();
        }
    }
}

/// Sets a flag on drop, so that scoped threads can exit even if the test panics.
#[derive(Debug)]
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
