//! Work that may block, such as access to files, runs on tokio's threads for such work.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use d3b::{ApiError, Code, Rejection};
use tokio::sync::oneshot;

/// Starts work that may block, and returns a future for its result. The work goes on if the future is dropped.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let (sender, result) = oneshot::channel();
    start(Box::new(move || drop(sender.send(work()))));
    BlockingTask(result)
}

/// The same for work that waits for a bucket. A store that hangs then takes no thread from other work, and does not delay the end
/// of the process. The caller bounds how many run at once.
pub(crate) fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let (sender, result) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(LOWERED.with(|()| work()))));
    if let Err(error) = std::thread::Builder::new().name("d3bd-bucket".to_owned()).spawn(work) {
        tracing::error!(%error, "the system refuses a thread");
    }
    BlockingTask(result)
}

/// Tokio's code for a task is large. Because all work has the same type here, the compiler makes this code only once.
fn start(work: Box<dyn FnOnce() + Send>) {
    drop(tokio::task::spawn_blocking(|| {
        LOWERED.with(|_| ());
        work();
    }));
}

/// The priority of threads for blocking work, see `nice(1)`. Some of it takes long, and the threads that agree on writes and
/// answer short requests go first.
const NICENESS: i32 = 5;

thread_local! {
    static LOWERED: () = d3b_engine::ThreadPriority::of_this_thread().lower(NICENESS);
}

/// Waits for the result of [`blocking`].
#[derive(Debug)]
pub struct BlockingTask<T>(oneshot::Receiver<T>);

impl<T> Future for BlockingTask<T> {
    type Output = Result<T, NoResult>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| NoResult)
    }
}

/// The work panicked, or it did not begin because the process ends.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("work of this replica ended without a result; its log says why")]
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
    async fn a_panic_is_an_error() {
        assert_eq!(blocking(|| 7).await.ok(), Some(7));
        let error = blocking(|| panic!("planted")).await.unwrap_err();
        assert!(error.to_string().contains("without a result"));
        // The thread still serves others.
        assert_eq!(blocking(|| 8).await.ok(), Some(8));
    }
}
