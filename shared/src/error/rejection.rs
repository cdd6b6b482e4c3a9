//! Typed outcomes of a failed statement or operation: a [`Code`], a [`Reason`] and an [`Effect`].
//!
//! Programs, including d3b itself, decide by these alone. Details and hints are for people.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{ApiError, Code, Counters};

/// The specific cause of an error, where its [`Code`] covers several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// The statement has a syntax error or an invalid token.
    Syntax,
    /// The statement ends too early.
    IncompleteInput,
    /// The text contains no statement.
    NoStatement,
    /// The text contains several statements.
    MultipleStatements,
    /// The arguments do not match the statement's parameters.
    Arguments,
    /// The named table does not exist.
    NoSuchTable,
    /// The named column does not exist.
    NoSuchColumn,
    /// The named view, index or trigger does not exist.
    NoSuchObject,
    /// The named function does not exist.
    NoSuchFunction,
    /// The named collation does not exist.
    NoSuchCollation,
    /// The named virtual table module does not exist.
    NoSuchModule,
    /// The named full-text tokenizer does not exist.
    NoSuchTokenizer,
    /// The named function takes a different number of arguments.
    FunctionArity,
    /// The named table, view, index or trigger already exists.
    ObjectExists,
    /// The name belongs to SQLite or to a virtual table.
    ReservedName,
    /// A schema object uses a function or virtual table that requires `trusted_schema`.
    UntrustedSchema,
    /// SQLite cannot parse the stored schema.
    MalformedSchema,
    /// The statement needs a time zone.
    LocalTime,
    /// SQLite found no way to run the query.
    NoQueryPlan,
    /// The result exceeds its size limit.
    ResultTooLarge,
    /// The request needed longer than its `timeout` parameter allows.
    DeadlineExceeded,
    /// The account name or the password is wrong.
    WrongPassword,
    /// The replica cannot be removed, because it is the cluster's only voter.
    LastVoter,
    /// The transaction has run, or is running, a statement whose response the client has not received.
    OutOfSequence,
    /// The statement needs results of the client's functions.
    MissingResults,
    /// An admin has made the database read-only or suspended it.
    AccessLimited,
    /// A reason that this version does not know.
    #[serde(other)]
    Other,
}

/// What a failed request has done. An earlier attempt with the same idempotency key that is still on its way is covered only if
/// the error is `settled`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Effect {
    /// It has changed nothing. After `conflict`, the client must still roll back its transaction.
    #[default]
    None,
    /// Its changes remain, as with [`OR FAIL`](https://sqlite.org/lang_conflict.html).
    Kept,
    /// It has rolled back the transaction that it ran in.
    RolledBack,
    /// It may or may not have taken effect.
    Unknown,
}

/// Why an operation was rejected. Rejections are identical on every replica.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Rejection {
    /// The kind of error.
    pub code: Code,
    /// The specific cause.
    pub reason: Option<Reason>,
    /// The name of the SQL object that the reason refers to, as the statement wrote it.
    pub name: Option<String>,
    /// What has happened despite the error.
    pub effect: Effect,
    /// A human-readable description.
    pub detail: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// SQLite's extended result code, if the error came from SQLite.
    pub sqlite_code: Option<i32>,
    /// The byte offset of the error in the statement.
    pub offset: Option<u32>,
    /// The 0-based index of the statement in its batch.
    pub statement: Option<u32>,
    /// The 1-based line at which the statement starts in its script.
    pub line: Option<u32>,
    /// The connection's counters after the error. In SQLite, a failed statement changes them too.
    pub counters: Option<Box<Counters>>,
}

impl Rejection {
    /// Creates a rejection with only a code and a description.
    #[must_use]
    pub fn new(code: Code, detail: impl std::fmt::Display) -> Rejection {
        Rejection { code, effect: code.effect(), detail: super::bounded(detail), ..Rejection::default() }
    }

    /// Creates an `sql-error` about the named object, for a statement that d3b resolves without SQLite.
    #[must_use]
    pub fn about(reason: Reason, problem: &str, name: &str) -> Rejection {
        let rejection = Rejection::new(Code::SqlError, format!("{problem}: {name}"));
        Rejection { name: Some(name.to_owned()), ..rejection.with_reason(reason) }
    }

    /// Rejects the creation of a temporary object that no later statement could use.
    #[must_use]
    pub fn vanishing_temporary() -> Rejection {
        Rejection::new(Code::StatementDenied, "this temporary object would be dropped before any statement can use it")
            .with_hint("create and use it in one transaction, batch, script or libsql stream")
    }

    /// Sets the hint.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Rejection {
        self.hint = Some(hint.into());
        self
    }

    /// Sets the reason.
    #[must_use]
    pub fn with_reason(self, reason: Reason) -> Rejection {
        Rejection { reason: Some(reason), ..self }
    }

    /// Adds the connection's counters to an error in the client's SQL. A limit stops a statement at no defined point.
    #[must_use]
    pub fn with_counters(self, counters: Counters) -> Rejection {
        let is_sql = matches!(self.code, Code::SqlError | Code::Constraint);
        Rejection { counters: is_sql.then(|| Box::new(counters)), ..self }
    }

    /// Records that the statement stopped with the conflict resolution FAIL.
    #[must_use]
    pub fn keeping_changes(self) -> Rejection {
        Rejection { effect: Effect::Kept, ..self }
            .with_hint("the conflict resolution is FAIL, so rows changed before the error were kept")
    }

    /// Records that the statement stopped with the conflict resolution ROLLBACK.
    #[must_use]
    pub fn rolling_back(self) -> Rejection {
        Rejection { effect: Effect::RolledBack, ..self }
            .with_hint("the conflict resolution is ROLLBACK, so the transaction was rolled back")
    }
}

impl From<ApiError> for Rejection {
    fn from(error: ApiError) -> Rejection {
        let ApiError {
            code, reason, name, effect, detail, hint, sqlite_code, offset, statement, line, counters, ..
        } = error;
        Rejection { code, reason, name, effect, detail, hint, sqlite_code, offset, statement, line, counters }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> ApiError {
        let Rejection { code, reason, name, effect, detail, hint, sqlite_code, offset, statement, line, counters } =
            rejection;
        ApiError {
            reason,
            name,
            effect,
            hint,
            sqlite_code,
            offset,
            statement,
            line,
            counters,
            ..ApiError::new(code, detail)
        }
    }
}
