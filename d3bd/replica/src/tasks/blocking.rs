//! Runs blocking work, such as file I/O, off the async threads.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use d3b::{ApiError, Code, Rejection};
use futures_util::future::{MapErr, TryFutureExt as _};
use tokio::sync::oneshot;

/// Runs `work` on Tokio's blocking pool and returns a future for its result. The work continues if the future is
/// dropped.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let (sender, result) = oneshot::channel();
    start(Box::new(move || drop(sender.send(work()))));
    result.map_err(|_| NoResult)
}

/// Like [`blocking`] if `is_slow` is set. Otherwise runs `work` on the current thread.
///
/// # Errors
///
/// Fails if slow work panics.
pub async fn blocking_if<T: Send + 'static>(
    is_slow: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NoResult> {
    if is_slow { blocking(work).await } else { Ok(work()) }
}

/// Drops a value on the blocking pool, if this may be an async thread.
pub(crate) fn drop_blocking<T: Send + 'static>(value: T) {
    if tokio::runtime::Handle::try_current().is_ok() {
        drop(blocking(move || drop(value)));
    }
}

/// A file that an async thread may drop. The last close of a deleted file frees its blocks, in about a second per gigabyte.
pub(crate) type AsyncFile<F> = scopeguard::ScopeGuard<F, fn(F)>;

/// An async thread closes files of up to this size itself.
const QUICK_CLOSE_BYTES_MAX: u64 = 8 << 20;

/// Wraps a file of `size` bytes.
pub(crate) fn async_file<F: Send + 'static>(file: F, size: u64) -> AsyncFile<F> {
    scopeguard::guard(file, if size > QUICK_CLOSE_BYTES_MAX { drop_blocking } else { drop })
}

/// Polls a CPU-intensive future on the blocking pool. It is dropped when the returned future is.
///
/// # Errors
///
/// Fails if the future panics.
pub async fn blocking_future<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, NoResult> {
    let (_waiting, dropped) = oneshot::channel::<()>();
    let runtime = tokio::runtime::Handle::current();
    // Never poll an abandoned future: its timers panic once the runtime has shut down.
    let cancellable = async {
        tokio::select! {
            biased;
            _ = dropped => Err(NoResult),
            output = future => Ok(output),
        }
    };
    blocking(move || runtime.block_on(cancellable)).await?
}

/// Like [`blocking`], but on a dedicated thread, for object store requests. A hung store then neither starves the pool
/// nor delays process exit. The caller must limit concurrency.
pub(crate) fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let (sender, result) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || {
        lower_priority(BACKGROUND_NICENESS);
        drop(sender.send(work()));
    });
    if let Err(error) = d3b::thread::Builder::new("d3bd-bucket").spawn(work) {
        tracing::error!(%error, "cannot spawn a thread");
    }
    result.map_err(|_| NoResult)
}

/// Runs a future as a task, and blocks on its result. Unlike `block_on`, this is safe on a thread that may outlive the runtime.
///
/// # Errors
///
/// Fails if the runtime shuts down first.
pub(crate) fn wait_for_task<T: Send + 'static>(
    runtime: &tokio::runtime::Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, ApiError> {
    let (sender, result) = oneshot::channel();
    runtime.spawn(async move { drop(sender.send(future.await)) });
    result.blocking_recv().map_err(|_| crate::error::stopping())
}

/// Takes a boxed closure, so that Tokio's large task code is instantiated only once.
fn start(work: Box<dyn FnOnce() + Send>) {
    let run = || {
        lower_priority(BACKGROUND_NICENESS);
        work();
    };
    // Tokio panics if its pool is empty and no thread can be started. It drops the work, so the caller gets `NoResult`.
    drop(catch_unwind(AssertUnwindSafe(|| tokio::task::spawn_blocking(run))));
}

/// Niceness of blocking threads (see `nice(1)`), so that consensus and short requests take priority over long-running
/// work.
pub(crate) const BACKGROUND_NICENESS: i32 = 5;

thread_local! {
    static IS_LOWERED: Cell<bool> = const { Cell::new(false) };
}

/// Sets the niceness of the current thread. Only the first call on a thread has an effect.
pub(crate) fn lower_priority(niceness: i32) {
    if !IS_LOWERED.replace(true) {
        d3b_engine::ThreadPriority::of_this_thread().lower(niceness);
    }
}

/// Whether the current thread has called [`lower_priority`].
pub(crate) fn has_low_priority() -> bool {
    IS_LOWERED.get()
}

/// A future for the result of [`blocking`].
pub type BlockingTask<T> = MapErr<oneshot::Receiver<T>, fn(oneshot::error::RecvError) -> NoResult>;

/// The work panicked, or never started because the process is exiting or cannot start a thread.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("a background task ended without a result; see the replica's log")]
pub struct NoResult;

impl From<NoResult> for Rejection {
    fn from(error: NoResult) -> Rejection {
        Rejection::new(Code::Internal, error.to_string())
    }
}

impl From<NoResult> for ApiError {
    fn from(error: NoResult) -> ApiError {
        Rejection::from(error).into()
    }
}

impl From<NoResult> for std::io::Error {
    fn from(error: NoResult) -> std::io::Error {
        std::io::Error::other(error)
    }
}

impl From<NoResult> for String {
    fn from(error: NoResult) -> String {
        error.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::blocking;

    #[tokio::test]
    async fn panic_becomes_error() {
        assert_eq!(blocking(|| 7).await.ok(), Some(7));
        let error = blocking(|| panic!("deliberate panic")).await.unwrap_err();
        assert!(error.to_string().contains("without a result"));
        // The pool still works after a panic.
        assert_eq!(blocking(|| 8).await.ok(), Some(8));
    }

    #[test]
    fn failure_to_start_a_thread_becomes_error() {
        // The stack is larger than the address space.
        let runtime = tokio::runtime::Builder::new_current_thread().thread_stack_size(1 << 60).build().unwrap();
        runtime.block_on(async { blocking(|| 7).await }).unwrap_err();
    }
}
