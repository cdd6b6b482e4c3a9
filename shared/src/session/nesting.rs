//! Whether a transaction is open, and which statement ends it. See <https://sqlite.org/lang_savepoint.html>.

use serde::{Deserialize, Serialize};

use super::{Action, sqlite_error};
use crate::sql::TransactionControl;
use crate::{Code, Rejection};

/// Maximum number of savepoints that are remembered.
const NAMES_MAX: usize = 1_000;
/// Maximum length of a remembered name, in bytes.
const NAME_BYTES_MAX: usize = 500;

const SQLITE_ERROR: i32 = 1;

/// The transaction state of a connection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub enum Nesting {
    /// No transaction is open.
    #[default]
    Autocommit,
    /// `BEGIN` has started a transaction. No `RELEASE` can end it, so only SQLite tracks its savepoints.
    Begun,
    /// `SAVEPOINT` has started a transaction. These savepoints are open, outermost first.
    Savepoints(Vec<String>),
}

impl Nesting {
    /// Whether a transaction is open.
    pub fn is_open(&self) -> bool {
        *self != Nesting::Autocommit
    }

    /// Decides what a statement means in the current state.
    ///
    /// # Errors
    ///
    /// Fails as SQLite does if the statement is not allowed in this state, or with `too-large` for too many savepoints.
    pub fn route(&self, control: &TransactionControl) -> Result<Action, Rejection> {
        use TransactionControl as T;
        let refuse = |detail: &str| Err(sqlite_error(SQLITE_ERROR, detail));
        match (control, self.is_open()) {
            (T::Begin(mode), false) => Ok(Action::Begin(*mode)),
            (T::Begin(_), true) => refuse("cannot start a transaction within a transaction"),
            (T::Commit, true) => Ok(Action::Commit),
            (T::Commit, false) => refuse("cannot commit - no transaction is active"),
            (T::Rollback, true) => Ok(Action::Rollback),
            (T::Rollback, false) => refuse("cannot rollback - no transaction is active"),
            // Only SQLite tracks these.
            (T::Savepoint(_) | T::Release(_) | T::RollbackTo(_), _) if *self == Nesting::Begun => Ok(Action::Execute),
            (T::Savepoint(name), _) if self.names().len() >= NAMES_MAX || name.len() > NAME_BYTES_MAX => {
                let detail =
                    format!("at most {NAMES_MAX} savepoints can be open, with names of at most {NAME_BYTES_MAX} bytes");
                Err(Rejection::new(Code::TooLarge, detail).with_hint("release savepoints, or start with BEGIN"))
            }
            (T::Savepoint(_), false) => Ok(Action::BeginWithSavepoint),
            (T::Release(name) | T::RollbackTo(name), _) if self.depth_of(name).is_none() => {
                refuse(&format!("no such savepoint: {name}"))
            }
            (T::Release(name), _) if self.depth_of(name) == Some(0) => Ok(Action::Commit),
            (T::Savepoint(_) | T::Release(_) | T::RollbackTo(_), _) => Ok(Action::Execute),
        }
    }

    /// Moves to the state after a statement that has succeeded.
    pub fn follow(&mut self, control: &TransactionControl) {
        use TransactionControl as T;
        let depth = if let T::Release(name) | T::RollbackTo(name) = control { self.depth_of(name) } else { None };
        match (control, &mut *self, depth) {
            (T::Begin(_), ..) => *self = Nesting::Begun,
            (T::Commit | T::Rollback, ..) | (T::Release(_), _, Some(0)) => *self = Nesting::Autocommit,
            (T::Savepoint(name), Nesting::Autocommit, _) => *self = Nesting::Savepoints(vec![name.clone()]),
            (T::Savepoint(name), Nesting::Savepoints(names), _) => names.push(name.clone()),
            (T::Release(_), Nesting::Savepoints(names), Some(depth)) => names.truncate(depth),
            (T::RollbackTo(_), Nesting::Savepoints(names), Some(depth)) => names.truncate(depth + 1),
            (T::Savepoint(_) | T::Release(_) | T::RollbackTo(_), ..) => {}
        }
    }

    fn names(&self) -> &[String] {
        if let Nesting::Savepoints(names) = self { names } else { &[] }
    }

    /// The position of the innermost savepoint with this name, if it is remembered.
    fn depth_of(&self, name: &str) -> Option<usize> {
        self.names().iter().rposition(|known| known.eq_ignore_ascii_case(name))
    }

    pub(super) fn is_within_limits(&self) -> bool {
        self.names().len() <= NAMES_MAX && self.names().iter().all(|name| name.len() <= NAME_BYTES_MAX)
    }
}
