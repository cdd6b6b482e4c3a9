//! Errors that several services return and count.

use std::sync::atomic::Ordering::Relaxed;

use d3b::{ApiError, Code, DatabaseName, Rejection};
use d3b_driver::Unavailable;

use crate::metrics;

pub(crate) fn about(db: &DatabaseName, rejection: Rejection) -> ApiError {
    if rejection.code == Code::QuotaExceeded {
        metrics::OVER_QUOTA.fetch_add(1, Relaxed);
    }
    ApiError::from(rejection).with_db(db.as_str())
}

pub(crate) fn busy() -> ApiError {
    metrics::LOCK_TIMEOUTS.fetch_add(1, Relaxed);
    let error = ApiError::new(Code::Busy, "database is locked")
        .with_hint("another transaction holds the write lock; retry, or raise the timeout or PRAGMA busy_timeout");
    ApiError { sqlite_code: Some(rusqlite::ffi::SQLITE_BUSY), ..error }
}

pub(crate) fn unavailable(unavailable: Unavailable) -> ApiError {
    let detail = unavailable.to_string();
    match unavailable {
        Unavailable::NoQuorum => ApiError::new(Code::NoQuorum, detail).with_hint(
            "check which replicas are reachable with GET /v1/cluster; use level=stale to read this \
                 replica's local data",
        ),
        Unavailable::Forming { .. } => ApiError::new(Code::NotReady, detail).with_hint(
            "start every replica listed in peer.replicas at least once; to enter an existing cluster, set peer.join",
        ),
        Unavailable::Evicted { .. } => ApiError::new(Code::NotReady, detail),
        Unavailable::Quarantined { .. } => ApiError::new(Code::Quarantined, detail)
            .with_hint("use another replica, and repair this one with d3bctl cluster rebuild; see d3b-recovery(7)"),
        Unavailable::Stalled { .. } => ApiError::new(Code::NotReady, detail)
            .with_hint("use another replica; if all are stalled, see d3b-recovery(7)"),
        Unavailable::DiskFull => ApiError::new(Code::DiskFull, detail)
            .with_hint("use another replica, and free up disk space on this one; see d3b-recovery(7)"),
        Unavailable::SqliteUpgrade => ApiError::new(Code::NotReady, detail)
            .with_hint("retry; d3bctl cluster status shows each replica's SQLite version"),
        Unavailable::Overloaded => ApiError::new(Code::Overloaded, detail),
    }
}

/// Logs the cause and returns a generic error, because the cause may reveal the bucket and account names.
pub(crate) fn bucket_error(cause: ApiError) -> ApiError {
    tracing::warn!(error = cause.detail, hint = cause.hint, recurring = true, "media bucket request failed");
    ApiError::new(Code::NotReady, "media bucket request failed")
        .with_hint("retry later; see d3bctl status or this replica's log for the cause")
}
