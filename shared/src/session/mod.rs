//! The state of a client's connection: its transaction, its PRAGMAs and its counters.
//!
//! A [`Session`] does no I/O. An adapter, such as a Hrana stream, a script or the shell, asks [`Session::route`] what a
//! statement means, performs the [`Action`] in its own way, and reports the outcome to [`Session::follow_outcome`]. The rules
//! and messages are [SQLite's](https://sqlite.org/lang_transaction.html).

mod nesting;
mod settings;

use serde::{Deserialize, Serialize};

use crate::sql::pragma::{Pragma, is_true};
use crate::sql::{StatementInfo, TransactionControl, TransactionMode};
use crate::{Code, Counters, Rejection, StatementResult};
pub use nesting::Nesting;
pub use settings::{ASSIGNMENTS_BYTES_MAX, Flag, Setting, Settings};

/// What an adapter must do for a statement.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Run it, in the open transaction if there is one.
    Execute,
    /// Start a transaction.
    Begin(TransactionMode),
    /// Start a deferred transaction, and run the statement in it. It is a `SAVEPOINT`.
    BeginWithSavepoint,
    /// Commit the transaction. The statement is `COMMIT`, or releases the savepoint that started the transaction.
    Commit,
    /// Roll back the transaction.
    Rollback,
    /// Turn a flag on or off in the SQLite connection that the adapter holds, if any.
    Set(Flag, bool),
    /// Do nothing, although the client probably expects an effect: it changes `foreign_keys` inside a transaction.
    Ignore,
    /// Return this result. The statement concerns only the session.
    Reply(StatementResult),
}

/// What a SQLite connection remembers between statements.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Session {
    /// The PRAGMAs that the client has set.
    pub settings: Settings,
    /// The values of `last_insert_rowid()` and similar functions. The adapter copies them from each result.
    pub counters: Counters,
    nesting: Nesting,
    /// Whether the open transaction has tried to turn foreign keys off.
    expects_no_keys: bool,
}

/// How often a replica sends a space to the drop-in library, while a statement waits or runs.
pub const KEEP_ALIVE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
/// Marks a response that has started for that reason. Its rows are not streamed, although it has no `Content-Length`.
pub const KEEP_ALIVE_HEADER: &str = "d3b-keep-alive";

/// What a Hrana stream reports to the drop-in library about its session, in the first line of a cursor's response.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StreamState {
    /// The baton for the next request, or `None` before the first.
    pub baton: Option<String>,
    /// Whether the client has no open transaction.
    pub is_autocommit: bool,
    /// Whether the error is that of the `BEGIN` before the statement, which has therefore not run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_to_begin: bool,
    /// See [`Session::counters`].
    pub counters: Counters,
    /// The client's transaction, or that of a statement which waits for the client's functions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transaction: Option<StreamTransaction>,
}

/// The open transaction of a Hrana stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamTransaction {
    /// Its ID in the REST API.
    pub id: String,
    /// How often an idle client must send a heartbeat, in milliseconds.
    pub heartbeat_ms: u64,
    /// Whether it runs without the write lock, so that the client expects conflicts at `COMMIT`.
    pub is_concurrent: bool,
}

impl Session {
    /// Whether a transaction is open.
    pub fn in_transaction(&self) -> bool {
        self.nesting.is_open()
    }

    /// Whether a session that a client has supplied is within the limits that [`Session::route`] enforces.
    pub fn is_within_limits(&self) -> bool {
        self.nesting.is_within_limits()
    }

    /// Whether foreign keys are enforced although the client has not asked for that, or has tried to turn them off. SQLite's
    /// default is off, so the author of a file would not expect cascades.
    pub fn has_unexpected_keys(&self) -> bool {
        self.settings.is_on(Flag::ForeignKeys) && (self.expects_no_keys || !self.settings.is_set(Flag::ForeignKeys))
    }

    /// Decides what a statement means in the current state, without changing it.
    ///
    /// # Errors
    ///
    /// Fails as SQLite does if the statement is not allowed in this state.
    pub fn route(&self, statement: &StatementInfo) -> Result<Action, Rejection> {
        if let Some((setting, pragma)) = setting_of(statement) {
            return Ok(self.route_setting(setting, pragma));
        }
        let takes_lock = statement.control() == Some(&TransactionControl::Begin(TransactionMode::Immediate));
        if (takes_lock || statement.may_write()) && self.settings.is_on(Flag::QueryOnly) {
            const SQLITE_READONLY: i32 = 8;
            // This is the result of `Sql::read_only_form`.
            if statement.optimizes() {
                let (columns, types) = (vec!["optimize".to_owned()], vec![String::new()]);
                return Ok(Action::Reply(StatementResult { columns, types, ..StatementResult::default() }));
            }
            let rejection = sqlite_error(SQLITE_READONLY, "attempt to write a readonly database");
            return Err(rejection.with_hint("PRAGMA query_only is on"));
        }
        statement.control().map_or(Ok(Action::Execute), |control| self.nesting.route(control))
    }

    fn route_setting(&self, setting: Setting, pragma: &Pragma) -> Action {
        match (setting, pragma.value.as_deref().map(is_true)) {
            (Setting::Flag(Flag::ForeignKeys), Some(on)) if self.in_transaction() => {
                let is_unchanged = on == self.settings.is_on(Flag::ForeignKeys);
                if is_unchanged { Action::Reply(StatementResult::default()) } else { Action::Ignore }
            }
            (Setting::Flag(flag), Some(on)) => Action::Set(flag, on),
            _ => Action::Reply(self.settings.result(setting, pragma)),
        }
    }

    /// Moves to the state after a statement that has succeeded.
    pub fn follow(&mut self, statement: &StatementInfo) {
        let was_open = self.in_transaction();
        if let Some(control) = statement.control() {
            self.nesting.follow(control);
        }
        if let Some((setting, Pragma { value: Some(value), .. })) = setting_of(statement) {
            if setting == Setting::Flag(Flag::ForeignKeys) && was_open {
                self.expects_no_keys = !is_true(value);
            } else {
                self.settings.follow(statement);
            }
        }
        if !self.in_transaction() && (was_open || commits(statement)) {
            self.end_transaction();
        }
    }

    /// Moves to the state after a statement, given whether the adapter now holds a transaction. An error may have ended one,
    /// and a write may have left one open for the client to commit.
    pub fn follow_outcome(&mut self, statement: &StatementInfo, has_succeeded: bool, in_transaction: bool) {
        if has_succeeded {
            self.follow(statement);
        }
        match (self.in_transaction(), in_transaction) {
            (false, true) => self.nesting.follow(&TransactionControl::Begin(TransactionMode::Deferred)),
            (was_open, false) if was_open || commits(statement) => self.end_transaction(),
            _ => {}
        }
    }

    /// Records that the transaction, if any, has ended without a statement of the client.
    pub fn end_transaction(&mut self) {
        self.nesting = Nesting::default();
        self.expects_no_keys = false;
        self.settings.reset(Flag::DeferForeignKeys);
    }
}

/// Whether SQLite runs a statement in a transaction of its own, unless one is open.
fn commits(statement: &StatementInfo) -> bool {
    statement.may_write() || *statement == StatementInfo::Query
}

fn setting_of(statement: &StatementInfo) -> Option<(Setting, &Pragma)> {
    Setting::of(statement).zip(statement.pragma())
}

fn sqlite_error(code: i32, detail: impl std::fmt::Display) -> Rejection {
    Rejection { sqlite_code: Some(code), ..Rejection::new(Code::SqlError, detail) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the session after statements that all succeed.
    fn after(script: &str) -> Session {
        let mut session = Session::default();
        for statement in crate::sql::statements(script).map(StatementInfo::of) {
            session.route(&statement).unwrap();
            session.follow(&statement);
        }
        session
    }

    fn route(script: &str, sql: &str) -> Result<Action, String> {
        after(script).route(&StatementInfo::of(sql)).map_err(|rejection| rejection.detail)
    }

    #[test]
    fn only_releasing_the_outermost_savepoint_commits() {
        assert_eq!(route("", "SAVEPOINT a"), Ok(Action::BeginWithSavepoint));
        assert_eq!(route("SAVEPOINT a; SAVEPOINT b", "RELEASE A"), Ok(Action::Commit));
        assert_eq!(route("SAVEPOINT a; SAVEPOINT a", "RELEASE a"), Ok(Action::Execute));
        assert_eq!(route("SAVEPOINT a; SAVEPOINT b; SAVEPOINT a; ROLLBACK TO b", "RELEASE a"), Ok(Action::Commit));
        assert_eq!(route("BEGIN; SAVEPOINT a", "RELEASE a"), Ok(Action::Execute));
        assert_eq!(route("SAVEPOINT a; RELEASE a", "RELEASE a"), Err("no such savepoint: a".to_owned()));
    }

    #[test]
    fn state_does_not_grow_with_savepoints_after_begin() {
        assert_eq!(after(&format!("BEGIN; {}", "SAVEPOINT a; ROLLBACK TO a;".repeat(100))), after("BEGIN"));
    }

    #[test]
    fn remembered_savepoints_are_limited() {
        let mut session = after(&"SAVEPOINT a;".repeat(1_000));
        let savepoint = StatementInfo::of("SAVEPOINT a");
        assert!(session.is_within_limits());
        assert_eq!(session.route(&savepoint).unwrap_err().code, Code::TooLarge);
        session.follow(&savepoint);
        assert!(!session.is_within_limits());
    }

    #[test]
    fn outcome_can_end_or_open_a_transaction() {
        let insert = StatementInfo::of("INSERT INTO t VALUES(1)");
        let mut session = after("SAVEPOINT a; PRAGMA defer_foreign_keys = ON; PRAGMA foreign_keys = OFF");
        session.follow_outcome(&insert, false, false);
        assert_eq!(session, Session::default());
        session.follow_outcome(&insert, true, true);
        assert_eq!(session, after("BEGIN"));
    }

    #[test]
    fn foreign_keys_are_expected_only_on_request() {
        assert!(after("").has_unexpected_keys());
        assert!(after("PRAGMA foreign_keys = ON; BEGIN; PRAGMA foreign_keys = OFF").has_unexpected_keys());
        assert!(!after("PRAGMA foreign_keys = ON; BEGIN; PRAGMA foreign_keys = OFF; END").has_unexpected_keys());
        assert!(!after("PRAGMA foreign_keys = OFF").has_unexpected_keys());
    }
}
