//! Error conversions for clients and logs.

use d3b::{ApiError, Code};
use d3b_engine::Overgrown;

/// An error that stops the applier.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) cause: String,
    /// Whether the disk is full. If so, the replica restarts in-process and waits for free space.
    pub(crate) is_full: bool,
}

impl From<d3b_engine::Fatal> for Failure {
    fn from(fatal: d3b_engine::Fatal) -> Failure {
        Failure { cause: with_causes(&fatal), is_full: fatal.is_full() }
    }
}

impl From<String> for Failure {
    fn from(cause: String) -> Failure {
        Failure { cause, is_full: false }
    }
}

/// Formats an error and its chain of causes on one line.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// The payload of the I/O error that ends a copy early.
#[derive(Debug, thiserror::Error)]
#[error("the copy is no longer needed")]
pub(crate) struct Abandoned;

/// Converts a local I/O error to an API error.
pub(crate) fn io_error(error: std::io::Error) -> ApiError {
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            ApiError::new(Code::DiskFull, "this replica's disk is full")
                .with_hint("free up disk space, or use another replica")
        }
        std::io::ErrorKind::FileTooLarge => ApiError::new(Code::TooLarge, error.to_string()),
        _ if error.get_ref().is_some_and(|cause| cause.is::<Abandoned>()) => {
            ApiError::new(Code::NotReady, error.to_string())
        }
        _ if error.get_ref().is_some_and(|cause| cause.is::<Overgrown>()) => {
            ApiError::new(Code::NotReady, error.to_string()).with_hint(Overgrown::HINT)
        }
        _ => {
            // Nothing was proposed and another replica may succeed, so return `not-ready` rather than `internal`. Log
            // the error for the operator.
            tracing::error!(%error, recurring = true, "local file I/O failed");
            ApiError::new(Code::NotReady, format!("file I/O failed on this replica: {error}"))
                .with_hint("use another replica")
        }
    }
}

pub(crate) fn stopping() -> ApiError {
    ApiError::new(Code::NotReady, "this replica is shutting down").with_hint("use another replica")
}
