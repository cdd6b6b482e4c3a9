//! API errors, and the table that maps each error code to an HTTP status and a `d3bctl` exit code.
//!
//! Programs should match on the [`Code`], [`Reason`] and [`Effect`]. Titles and details are for humans.

pub(crate) mod rejection;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Counters, Effect, Reason};

/// Declares [`Code`] from the table below.
macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $status:literal, $exit:literal, $retry:ident, $title:literal;)*) => {
        /// The kind of an error.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
        #[display("{}", self.name())]
        pub enum Code {
            $($(#[$doc])* #[serde(rename = $name)] $variant,)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &'static [Code] = &[$(Code::$variant),*];

            /// Returns the `NAME` in `urn:d3b:problem:NAME`.
            pub fn name(self) -> &'static str {
                match self { $(Code::$variant => $name),* }
            }

            /// The HTTP status.
            pub fn status(self) -> u16 {
                match self { $(Code::$variant => $status),* }
            }

            /// Returns the `d3bctl` exit code for this error.
            pub fn exit_code(self) -> u8 {
                match self { $(Code::$variant => $exit),* }
            }

            /// Returns the retry policy.
            pub fn retry(self) -> Retry {
                match self { $(Code::$variant => Retry::$retry),* }
            }

            /// Returns a short, fixed description of the code.
            pub fn title(self) -> &'static str {
                match self { $(Code::$variant => $title),* }
            }

            /// Looks up a code by name.
            pub fn from_name(name: &str) -> Option<Code> {
                match name { $($name => Some(Code::$variant),)* _ => None }
            }
        }
    };
}

codes! {
    /// The request is malformed.
    BadRequest = "bad-request", 400, 1, Never, "Malformed request";
    /// SQLite rejected the statement.
    SqlError = "sql-error", 400, 1, Never, "SQL error";
    /// Credentials are missing or invalid.
    Unauthorized = "unauthorized", 401, 4, Never, "Missing or invalid credentials";
    /// The credentials do not permit the request, or it comes from a disallowed web origin.
    Forbidden = "forbidden", 403, 4, Never, "Permission denied";
    /// The statement is not supported in a replicated database, for example `ATTACH`.
    StatementDenied = "statement-denied", 403, 1, Never, "Statement not allowed";
    /// The route or resource does not exist.
    NotFound = "not-found", 404, 5, Never, "Resource not found";
    /// The database does not exist.
    DatabaseNotFound = "db-not-found", 404, 5, Never, "Database not found";
    /// The media file does not exist.
    MediaNotFound = "media-not-found", 404, 5, Never, "Media file not found";
    /// The slot has been removed by log compaction.
    SlotCompacted = "slot-compacted", 410, 5, Never, "Log slot compacted";
    /// The route does not support this method.
    MethodNotAllowed = "method-not-allowed", 405, 1, Never, "Method not allowed";
    /// The client sent the request too slowly, or a read timed out.
    RequestTimeout = "request-timeout", 408, 8, Elsewhere, "Request timed out";
    /// The statement violates a schema constraint.
    Constraint = "constraint", 409, 1, Never, "Constraint violation";
    /// The database already exists, or the target cluster of a restore is not empty.
    Exists = "exists", 409, 6, Never, "Already exists";
    /// A statement in a batch did not meet its [`Expectation`](crate::Expectation).
    ExpectationFailed = "expectation-failed", 409, 6, Never, "Expectation not met";
    /// The idempotency key is older than the retention period, or is dated in the future.
    KeyExpired = "key-expired", 409, 6, Never, "Idempotency key expired";
    /// A precondition failed.
    Precondition = "precondition", 412, 6, Never, "Precondition failed";
    /// A body, statement, batch or result exceeds its size limit.
    TooLarge = "too-large", 413, 1, Never, "Size limit exceeded";
    /// The route does not accept this content type.
    UnsupportedMediaType = "unsupported-media-type", 415, 1, Never, "Unsupported content type";
    /// The `Range` header cannot be satisfied.
    Range = "range", 416, 1, Never, "Range not satisfiable";
    /// The `Host` header does not match this server.
    WrongHost = "wrong-host", 421, 1, Never, "Wrong host";
    /// The uploaded file is not a database that d3b can serve.
    NotADatabase = "not-a-database", 422, 1, Never, "Not a usable SQLite database";
    /// The idempotency key was already used for a different request.
    KeyReused = "key-reused", 422, 6, Never, "Idempotency key reused";
    /// The received bytes do not match the declared digest.
    DigestMismatch = "digest-mismatch", 422, 9, Never, "Digest mismatch";
    /// A queue is full. Try again later.
    Overloaded = "overloaded", 429, 7, Later, "Server overloaded";
    /// A bug in d3b.
    #[default]
    Internal = "internal", 500, 10, Never, "Internal error";
    /// This replica cannot reach a majority of replicas.
    NoQuorum = "no-quorum", 503, 7, Later, "No quorum";
    /// This replica is starting, shutting down, blocked by a poison entry, or not a cluster member.
    NotReady = "not-ready", 503, 7, Later, "Replica not ready";
    /// This replica's catalogue differs from the majority's.
    Quarantined = "quarantined", 503, 10, Elsewhere, "Replica quarantined";
    /// The database is corrupt on this replica.
    DatabaseFenced = "database-fenced", 503, 10, Elsewhere, "Database out of service on this replica";
    /// The write may or may not have taken effect. Retry with the same idempotency key to find out.
    OutcomeUnknown = "outcome-unknown", 504, 8, Later, "Outcome unknown";
    /// The disk is full, or the write needs more space than the replicas have left.
    DiskFull = "disk-full", 507, 10, Elsewhere, "Disk full";
    /// The cluster voided the operation because it was cancelled, or crashed every replica that applied it.
    Voided = "voided", 422, 1, Never, "Operation voided after a cancellation, or after failing on every replica";
    /// A concurrent write changed data that the transaction read. Roll it back and retry it.
    Conflict = "conflict", 409, 6, Never, "Transaction conflict";
    /// The transaction is not open. In response to a commit, this means that none of it took effect.
    TransactionNotFound = "transaction-not-found", 404, 5, Never, "Transaction not found";
    /// The request was cancelled with `DELETE /v1/requests/{id}`, or by a suspension or revocation.
    Cancelled = "cancelled", 409, 1, Never, "Request cancelled";
    /// A transaction held the database's write lock for the whole busy timeout. The request had no effect.
    Busy = "busy", 409, 6, Never, "Database is locked";
    /// The write would grow the database beyond its storage quota. It had no effect.
    QuotaExceeded = "quota-exceeded", 413, 1, Never, "Storage quota exceeded";
}

impl Code {
    /// The effect of an error with this code, unless the error says otherwise.
    pub fn effect(self) -> Effect {
        if matches!(self, Code::OutcomeUnknown | Code::Internal) { Effect::Unknown } else { Effect::None }
    }
}

/// Whether a client should retry after an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry.
    Never,
    /// Retry on a different replica.
    Elsewhere,
    /// Retry on any replica after a backoff.
    Later,
}

/// A user-facing error, sent as `application/problem+json` ([RFC 9457](https://www.rfc-editor.org/rfc/rfc9457)).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[error("{detail}")]
pub struct ApiError {
    /// The kind of error.
    #[serde(skip)]
    pub code: Code,
    /// The specific cause.
    pub reason: Option<Reason>,
    /// The name of the SQL object that the reason refers to.
    pub name: Option<String>,
    /// What has happened despite the error.
    #[serde(default)]
    pub effect: Effect,
    /// Whether the error is the final outcome of its idempotency key or transaction, so that no other attempt can take effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub settled: bool,
    /// A human-readable description.
    pub detail: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// The name of the affected database.
    pub db: Option<String>,
    /// SQLite's extended result code.
    pub sqlite_code: Option<i32>,
    /// The byte offset of the error in the statement.
    pub offset: Option<u32>,
    /// The 0-based index of the statement in its batch.
    pub statement: Option<u32>,
    /// The 1-based line at which the statement starts in its script.
    pub line: Option<u32>,
    /// The request ID, as shown in the server log.
    pub request_id: Option<String>,
    /// The key for looking up the outcome later.
    pub idempotency_key: Option<String>,
    /// The `Retry-After` value in seconds. Not included in the JSON.
    #[serde(skip)]
    pub retry_after: Option<u32>,
    /// See [`Rejection::counters`](crate::Rejection::counters). Not included in the JSON.
    #[serde(skip)]
    pub counters: Option<Box<Counters>>,
}

/// A description may quote any part of a request, and the memory of error responses is not charged.
const DETAIL_BYTES_MAX: usize = 32 << 10;

fn bounded(detail: impl std::fmt::Display) -> String {
    crate::util::text::excerpt(detail, DETAIL_BYTES_MAX)
}

impl ApiError {
    /// Creates an error. For status 429 and 503, `retry_after` defaults to one second. `detail` is cut off after 32 KiB.
    pub fn new(code: Code, detail: impl std::fmt::Display) -> ApiError {
        let retry_after = matches!(code.status(), 429 | 503).then_some(1);
        ApiError { code, effect: code.effect(), detail: bounded(detail), retry_after, ..ApiError::default() }
    }

    /// Sets the hint.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> ApiError {
        self.hint = Some(hint.into());
        self
    }

    /// Sets the reason.
    #[must_use]
    pub fn with_reason(self, reason: Reason) -> ApiError {
        ApiError { reason: Some(reason), ..self }
    }

    /// Sets the name of the affected database.
    #[must_use]
    pub fn with_db(mut self, db: impl Into<String>) -> ApiError {
        self.db = Some(db.into());
        self
    }

    /// Whether only this attempt was refused, for a reason that depends on when or where it arrived. Another attempt of the
    /// same request may still take effect.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        use Code as C;
        let is_inherent = matches!(
            self.code,
            C::BadRequest
                | C::SqlError
                | C::StatementDenied
                | C::MethodNotAllowed
                | C::Constraint
                | C::TooLarge
                | C::UnsupportedMediaType
                | C::NotADatabase
                | C::KeyReused
        );
        !self.settled && !is_inherent
    }

    /// Whether the same request may succeed if it is simply repeated.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !self.settled && (self.code == Code::Busy || self.code.retry() != Retry::Never)
    }

    /// Reports a refused request as `outcome-unknown`, because an earlier attempt may have taken effect.
    #[must_use]
    pub fn in_doubt(self) -> ApiError {
        if self.effect != Effect::None || self.settled {
            return self;
        }
        let detail = format!("an earlier attempt may have taken effect, and this one failed with {}", self.code);
        let unknown = ApiError::new(Code::OutcomeUnknown, detail).with_hint("repeat the request to learn its outcome");
        ApiError { db: self.db, ..unknown }
    }

    /// Returns the JSON body, omitting members that are `None`.
    pub fn to_json(&self) -> serde_json::Value {
        let r#type = format!("urn:d3b:problem:{}", self.code);
        let title = self.code.title().to_owned();
        let mut json =
            serde_json::json!(ApiErrorBody { r#type, title, status: self.code.status(), rest: self.clone() });
        json.as_object_mut().expect("a struct serializes to an object").retain(|_, value| !value.is_null());
        json
    }

    /// Parses the output of [`ApiError::to_json`]. Returns `None` for anything else, such as a proxy's error page.
    pub fn from_json(bytes: &[u8]) -> Option<ApiError> {
        let body: ApiErrorBody = serde_json::from_slice(bytes).ok()?;
        let code = Code::from_name(body.r#type.strip_prefix("urn:d3b:problem:")?)?;
        Some(ApiError { code, ..body.rest })
    }
}

/// An error response body (RFC 9457).
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub struct ApiErrorBody {
    r#type: String,
    title: String,
    status: u16,
    #[serde(flatten)]
    rest: ApiError,
}

/// An error parsing an identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {reason}")]
pub struct InvalidId {
    /// The user-facing name of the identifier type, such as "database name".
    pub what: &'static str,
    /// The violated rule, phrased to follow `what`, such as "must not be empty".
    pub reason: String,
}

impl From<InvalidId> for ApiError {
    fn from(invalid: InvalidId) -> ApiError {
        ApiError::new(Code::BadRequest, invalid.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_serde_names_agree() {
        for code in Code::ALL {
            assert_eq!(serde_json::to_value(code).unwrap(), serde_json::json!(code.name()));
            assert_eq!(Code::from_name(code.name()), Some(*code));
        }
    }

    #[test]
    fn detail_is_bounded() {
        let long = "é".repeat(1 << 20);
        let error = ApiError::new(Code::BadRequest, format_args!("{long:?} is invalid"));
        assert!(error.detail.len() < 33 << 10 && error.detail.ends_with("é..."));
        assert_eq!(crate::Rejection::new(Code::BadRequest, format!("{long:?}")).detail, error.detail);
    }

    #[test]
    fn json_round_trip() {
        let mut error =
            ApiError::new(Code::SqlError, "near \"SELEC\": syntax error").with_hint("check it").with_db("shop");
        error.sqlite_code = Some(1);
        error.statement = Some(2);
        error.reason = Some(Reason::Syntax);
        error.effect = Effect::RolledBack;
        let bytes = serde_json::to_vec(&error.to_json()).unwrap();
        assert_eq!(ApiError::from_json(&bytes), Some(error));
        assert_eq!(ApiError::from_json(b"<html>"), None);
        let newer = String::from_utf8(bytes).unwrap().replace("\"syntax\"", "\"from-a-newer-version\"");
        assert_eq!(ApiError::from_json(newer.as_bytes()).unwrap().reason, Some(Reason::Other));
    }
}
