//! Error codes, in one table with their HTTP status and the exit code of `d3bctl`, and errors as users see them.
//!
//! Programs decide by the [`Code`]; its texts are for people.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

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

            /// The name, which `urn:d3b:problem:NAME` ends with.
            pub fn name(self) -> &'static str {
                match self { $(Code::$variant => $name),* }
            }

            /// The HTTP status.
            pub fn status(self) -> u16 {
                match self { $(Code::$variant => $status),* }
            }

            /// The exit code of `d3bctl` after this error.
            pub fn exit_code(self) -> u8 {
                match self { $(Code::$variant => $exit),* }
            }

            /// Whether a client tries again.
            pub fn retry(self) -> Retry {
                match self { $(Code::$variant => Retry::$retry),* }
            }

            /// A short description, the same for every error with this code.
            pub fn title(self) -> &'static str {
                match self { $(Code::$variant => $title),* }
            }

            /// The code with this name.
            pub fn from_name(name: &str) -> Option<Code> {
                match name { $($name => Some(Code::$variant),)* _ => None }
            }
        }
    };
}

codes! {
    /// The request is malformed.
    BadRequest = "bad-request", 400, 1, Never, "The request is malformed";
    /// SQLite refused the statement.
    SqlError = "sql-error", 400, 1, Never, "The SQL statement is in error";
    /// Credentials are missing or wrong.
    Unauthorized = "unauthorized", 401, 4, Never, "Credentials are missing or wrong";
    /// The credentials do not allow the request, or it comes from a foreign web page.
    Forbidden = "forbidden", 403, 4, Never, "This is not allowed";
    /// A replicated database cannot run this statement, such as `ATTACH`.
    StatementDenied = "statement-denied", 403, 1, Never, "This statement is not allowed here";
    /// There is no such route or resource.
    NotFound = "not-found", 404, 5, Never, "There is no such resource";
    /// There is no database with this name.
    DatabaseNotFound = "db-not-found", 404, 5, Never, "There is no such database";
    /// There is no media file with this id.
    MediaNotFound = "media-not-found", 404, 5, Never, "There is no such media file";
    /// The log was cut above this slot.
    SlotCompacted = "slot-compacted", 410, 5, Never, "The log no longer holds this slot";
    /// The route exists, but not with this method.
    MethodNotAllowed = "method-not-allowed", 405, 1, Never, "The method is not allowed here";
    /// The client sent the request too slowly, or a read did not end in time.
    RequestTimeout = "request-timeout", 408, 8, Elsewhere, "The request took too long";
    /// The statement violates a constraint of the schema.
    Constraint = "constraint", 409, 1, Never, "A constraint was violated";
    /// The database exists already, or the cluster to restore into is not empty.
    Exists = "exists", 409, 6, Never, "It exists already";
    /// A statement of a batch did not meet its [`Expectation`](crate::Expectation).
    ExpectationFailed = "expectation-failed", 409, 6, Never, "An expectation was not met";
    /// The idempotency key is older than keys are kept, or its time is in the future.
    KeyExpired = "key-expired", 409, 6, Never, "The idempotency key has expired";
    /// A precondition of the request does not hold.
    Precondition = "precondition", 412, 6, Never, "A precondition does not hold";
    /// A body, statement, batch or result is larger than allowed.
    TooLarge = "too-large", 413, 1, Never, "It is too large";
    /// The route does not accept this content type.
    UnsupportedMediaType = "unsupported-media-type", 415, 1, Never, "The content type is not supported here";
    /// The `Range` header cannot be satisfied.
    Range = "range", 416, 1, Never, "The range cannot be satisfied";
    /// The `Host` header names another server.
    WrongHost = "wrong-host", 421, 1, Never, "The request names another host";
    /// The uploaded file is not a database that d3b can serve.
    NotADatabase = "not-a-database", 422, 1, Never, "The file is not a usable SQLite database";
    /// The idempotency key was used with another request.
    KeyReused = "key-reused", 422, 6, Never, "The idempotency key belongs to another request";
    /// The bytes received do not have the announced digest.
    DigestMismatch = "digest-mismatch", 422, 9, Never, "The digest does not match";
    /// A queue is full. Try again later.
    Overloaded = "overloaded", 429, 7, Later, "Too much is under way";
    /// A bug in d3b.
    #[default]
    Internal = "internal", 500, 10, Never, "An internal error";
    /// This replica reaches no majority of the replicas.
    NoQuorum = "no-quorum", 503, 7, Later, "No majority of replicas can be reached";
    /// This replica cannot serve now: it starts, stops, is stalled, or does not belong to the cluster.
    NotReady = "not-ready", 503, 7, Later, "This replica is not ready";
    /// The catalogue of this replica differs from that of the majority.
    Quarantined = "quarantined", 503, 10, Elsewhere, "This replica is quarantined";
    /// The database is damaged on this replica.
    DatabaseFenced = "database-fenced", 503, 10, Elsewhere, "This database is fenced on this replica";
    /// The write may have taken effect or not. The same request with the same key tells.
    OutcomeUnknown = "outcome-unknown", 504, 8, Later, "The outcome is unknown";
    /// The disk is full. The write was not proposed.
    DiskFull = "disk-full", 507, 10, Elsewhere, "The disk is full";
    /// The cluster refused the operation, because it ended the process of every replica that applied it.
    Voided = "voided", 422, 1, Never, "The operation failed on every replica and was voided";
    /// Something that the transaction has read was changed by another write. Run the transaction again.
    Conflict = "conflict", 409, 6, Never, "The transaction is in conflict with another write";
    /// There is no such open transaction. After a commit this means that nothing of it took effect.
    TransactionNotFound = "transaction-not-found", 404, 5, Never, "There is no such open transaction";
    /// A client has cancelled the request with `DELETE /v1/requests/{id}`.
    Cancelled = "cancelled", 409, 1, Never, "The request was cancelled";
}

/// Whether a client sends its request again after an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The answer is final.
    Never,
    /// Another replica may serve it.
    Elsewhere,
    /// Any replica may serve it after a pause.
    Later,
}

/// An error as users see it: `application/problem+json` (RFC 9457).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[error("{detail}")]
pub struct ApiError {
    /// The kind of error.
    #[serde(skip)]
    pub code: Code,
    /// The cause, for people.
    pub detail: String,
    /// What the user can do about it.
    pub hint: Option<String>,
    /// The name of the database concerned.
    pub db: Option<String>,
    /// SQLite's extended result code.
    pub sqlite_code: Option<i32>,
    /// Where the error is in the statement, in bytes.
    pub offset: Option<u32>,
    /// The index of the statement in its batch, from 0.
    pub statement: Option<u32>,
    /// The id of the request in the log of the replica.
    pub request_id: Option<String>,
    /// The key with which the client can ask for the outcome later.
    pub idempotency_key: Option<String>,
    /// The value of `Retry-After`, in seconds; not part of the JSON.
    #[serde(skip)]
    pub retry_after: Option<u32>,
}

impl ApiError {
    /// A problem with a cause and nothing else. With status 429 and 503, `retry_after` is one second.
    pub fn new(code: Code, detail: impl Into<String>) -> ApiError {
        let retry_after = matches!(code.status(), 429 | 503).then_some(1);
        ApiError { code, detail: detail.into(), retry_after, ..ApiError::default() }
    }

    /// Sets the hint.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> ApiError {
        self.hint = Some(hint.into());
        self
    }

    /// Sets the name of the database concerned.
    #[must_use]
    pub fn with_db(mut self, db: impl Into<String>) -> ApiError {
        self.db = Some(db.into());
        self
    }

    /// The JSON body, without members that are `None`.
    pub fn to_json(&self) -> serde_json::Value {
        let (r#type, title) = (format!("urn:d3b:problem:{}", self.code), self.code.title().to_owned());
        let mut json =
            serde_json::json!(ApiErrorBody { r#type, title, status: self.code.status(), rest: self.clone() });
        json.as_object_mut().expect("a struct is an object").retain(|_, value| !value.is_null());
        json
    }

    /// Reads what [`ApiError::to_json`] made; `None` for anything else, such as the error page of a proxy.
    pub fn from_json(bytes: &[u8]) -> Option<ApiError> {
        let body: ApiErrorBody = serde_json::from_slice(bytes).ok()?;
        let code = Code::from_name(body.r#type.strip_prefix("urn:d3b:problem:")?)?;
        Some(ApiError { code, ..body.rest })
    }
}

/// An error in JSON (RFC 9457).
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub struct ApiErrorBody {
    r#type: String,
    title: String,
    status: u16,
    #[serde(flatten)]
    rest: ApiError,
}

/// A text is not an identifier of the expected kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {problem}")]
pub struct InvalidId {
    /// The kind of identifier, in the words of users: "database name".
    pub what: &'static str,
    /// The rule that the text breaks, as the end of a sentence: "must not be empty".
    pub problem: String,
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
    fn a_problem_survives_its_json() {
        let mut problem =
            ApiError::new(Code::SqlError, "near \"SELEC\": syntax error").with_hint("check it").with_db("shop");
        problem.sqlite_code = Some(1);
        problem.statement = Some(2);
        let bytes = serde_json::to_vec(&problem.to_json()).unwrap();
        assert_eq!(ApiError::from_json(&bytes), Some(problem));
        assert_eq!(ApiError::from_json(b"<html>"), None);
    }
}
