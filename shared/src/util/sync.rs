//! Mutex locking that ignores poisoning, and blocking work on several threads.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex even if a thread panicked while holding it. Use it only for data that a panic cannot leave
/// inconsistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work` on each item, on at most `threads` threads, and returns the results in order. An item is taken from the
/// iterator only when a thread is free. With one thread or one item, it runs on the caller's thread.
///
/// # Panics
///
/// Panics if `work` does.
pub fn parallel_map<T, R: Send>(
    threads: usize,
    items: impl IntoIterator<Item = T, IntoIter: Send>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let items = items.into_iter();
    let threads = items.size_hint().1.map_or(threads, |count| count.min(threads));
    if threads <= 1 {
        return items.map(work).collect();
    }
    let queue = Mutex::new(items.enumerate());
    let run = || Vec::from_iter(std::iter::from_fn(|| lock(&queue).next()).map(|(at, item)| (at, work(item))));
    let mut results: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        // Join them all even after a panic: see `crate::thread`.
        let ended: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
        ended.into_iter().flat_map(|results| results.expect("worker thread panicked")).collect()
    });
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_concurrently_and_keeps_the_order() {
        let barrier = std::sync::Barrier::new(3);
        let double = |item| {
            barrier.wait();
            2 * item
        };
        assert_eq!(parallel_map(3, 0..6, double), [0, 2, 4, 6, 8, 10]);
    }
}
