//! Errors that several services return and count.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use d3b::{ApiError, Code, DatabaseName, Rejection, lock};
use d3b_driver::Unavailable;

use crate::metrics;

/// When to retry a request that has to wait for idempotency keys or recent uploads to expire.
pub(crate) const EXPIRY_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Minimum interval between log lines about quotas.
const QUOTA_LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn about(db: &DatabaseName, rejection: Rejection) -> ApiError {
    if rejection.code == Code::QuotaExceeded {
        note_over_quota(db);
    }
    ApiError::from(rejection).with_db(db.as_str())
}

/// The metric has no label for the database, so the log names it.
fn note_over_quota(db: &DatabaseName) {
    static LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    metrics::OVER_QUOTA.fetch_add(1, Relaxed);
    let mut logged_at = lock(&LOGGED_AT);
    if logged_at.is_none_or(|at| at.elapsed() >= QUOTA_LOG_INTERVAL) {
        *logged_at = Some(Instant::now());
        tracing::info!(db = db.as_str(), "quota exceeded");
    }
}

/// If `error` is `overloaded`, counts it as a refusal by a database's limit, and asks the client to retry after `wait`.
pub(crate) fn throttled(error: ApiError, wait: Duration) -> ApiError {
    if error.code != Code::Overloaded {
        return error;
    }
    metrics::THROTTLED.fetch_add(1, Relaxed);
    ApiError { retry_after: Some(wait.as_secs() as u32), ..error }
}

pub(crate) fn no_database(db: &DatabaseName) -> ApiError {
    ApiError::new(Code::DatabaseNotFound, format!("database {db} does not exist")).with_db(db.as_str())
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
