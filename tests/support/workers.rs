//! Client threads that work until the test tells them to stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use crate::wait::wait_until;

/// Threads that send requests. Dropping it stops them, also when the test fails.
#[derive(Debug)]
pub struct Workers<T> {
    control: Arc<WorkerControl>,
    threads: Vec<JoinHandle<T>>,
}

/// What the threads and the test tell each other.
#[derive(Debug, Default)]
pub struct WorkerControl {
    stop: AtomicBool,
    answered: AtomicU64,
}

impl WorkerControl {
    /// Whether the threads should end.
    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Counts an answered request.
    pub fn answered(&self) {
        self.answered.fetch_add(1, Ordering::AcqRel);
    }
}

impl<T: Send + 'static> Workers<T> {
    /// Starts one thread for each piece of work.
    pub fn start<W: FnOnce(&WorkerControl) -> T + Send + 'static>(work: impl IntoIterator<Item = W>) -> Workers<T> {
        let control = Arc::new(WorkerControl::default());
        let start = |work: W| {
            let control = Arc::clone(&control);
            std::thread::spawn(move || work(&control))
        };
        let threads = work.into_iter().map(start).collect();
        Workers { control, threads }
    }

    /// How many requests were answered so far.
    pub fn count(&self) -> u64 {
        self.control.answered.load(Ordering::Acquire)
    }

    /// Waits until `count` more requests were answered.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        let goal = self.count() + count;
        wait_until(&format!("{count} more requests are answered"), || {
            assert!(self.threads.iter().all(|thread| !thread.is_finished()), "a client has got a wrong answer");
            self.count() >= goal
        });
    }

    /// Stops the threads, and returns their results.
    #[track_caller]
    pub fn finish(mut self) -> Vec<T> {
        self.control.stop.store(true, Ordering::Release);
        self.threads.drain(..).map(|thread| thread.join().expect("no client has got a wrong answer")).collect()
    }
}

impl<T> Drop for Workers<T> {
    fn drop(&mut self) {
        self.control.stop.store(true, Ordering::Release);
        for thread in self.threads.drain(..) {
            // If it has panicked, the message was printed.
            let _ = thread.join();
        }
    }
}

/// Sets a flag when it is dropped, also when the test fails. The threads of a scope can then end.
#[derive(Debug)]
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
