//! Script statements that change connection state: transactions, savepoints and settings.

use crate::api::TransactionMode;
use crate::sql::pragma::{PRAGMAS, Pragma, PragmaRule, is_true};
use crate::sql::{StatementInfo, TransactionControl};

/// Maximum number of open savepoints.
const DEPTH_MAX: usize = 1_000;

/// A statement's effect on the connection. Names are lowercase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScriptControl {
    /// `BEGIN`
    Begin(TransactionMode),
    /// `COMMIT` or `END`
    Commit,
    /// `ROLLBACK`
    RollBack,
    /// `SAVEPOINT name`
    Savepoint(String),
    /// `RELEASE name`
    Release(String),
    /// `ROLLBACK TO name`
    RollBackTo(String),
    /// `PRAGMA name = value`
    Set(ScriptSetting, bool),
    /// `PRAGMA name`
    Get(ScriptSetting),
}

/// A PRAGMA that affects subsequent statements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptSetting {
    /// Cannot be changed inside a transaction.
    ForeignKeys,
    /// Reset when the next transaction ends.
    DeferForeignKeys,
    /// Rejects writes.
    QueryOnly,
    /// Any other [`PragmaRule::Switch`], by name.
    Switch(&'static str),
    /// Set by dumps that contain virtual tables.
    WritableSchema,
}

impl ScriptSetting {
    /// The name of the PRAGMA.
    pub fn name(self) -> &'static str {
        match self {
            ScriptSetting::ForeignKeys => "foreign_keys",
            ScriptSetting::DeferForeignKeys => "defer_foreign_keys",
            ScriptSetting::QueryOnly => "query_only",
            ScriptSetting::Switch(name) => name,
            ScriptSetting::WritableSchema => "writable_schema",
        }
    }

    fn named(name: &str) -> Option<ScriptSetting> {
        use ScriptSetting as S;
        let special = [S::ForeignKeys, S::DeferForeignKeys, S::QueryOnly, S::WritableSchema];
        let switches = PRAGMAS.iter().filter(|(_, rule)| *rule == PragmaRule::Switch).map(|(name, _)| S::Switch(name));
        special.into_iter().chain(switches).find(|setting| setting.name() == name)
    }
}

impl ScriptControl {
    /// Parses a control statement. Returns `None` for other statements and for invalid syntax.
    pub fn of(info: &StatementInfo) -> Option<ScriptControl> {
        if let Some(Pragma { name, value }) = info.pragma() {
            let setting = ScriptSetting::named(name)?;
            let set = |value| ScriptControl::Set(setting, is_true(value));
            return Some(value.as_deref().map_or(ScriptControl::Get(setting), set));
        }
        Some(match info.control()? {
            TransactionControl::Begin(mode) => ScriptControl::Begin(*mode),
            TransactionControl::Commit => ScriptControl::Commit,
            TransactionControl::Rollback => ScriptControl::RollBack,
            TransactionControl::Savepoint(name) => ScriptControl::Savepoint(name.to_ascii_lowercase()),
            TransactionControl::Release(name) => ScriptControl::Release(name.to_ascii_lowercase()),
            TransactionControl::RollbackTo(name) => ScriptControl::RollBackTo(name.to_ascii_lowercase()),
        })
    }
}

/// The open transaction and its savepoints.
#[derive(Debug, Default)]
pub struct Nesting {
    /// Savepoint names, outermost first. `BEGIN` is `None`.
    levels: Vec<Option<String>>,
}

/// A statement's effect on one level of a [`Nesting`]. The outermost level is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NestingChange {
    /// Opens the level.
    Open(usize),
    /// Closes the level and keeps its changes.
    Release(usize),
    /// Rolls back the level's changes but leaves it open.
    Undo(usize),
    /// Rolls back and closes all levels.
    Abort,
}

impl Nesting {
    /// Whether a transaction is open.
    pub fn is_open(&self) -> bool {
        !self.levels.is_empty()
    }

    /// Updates the nesting for a statement. Returns `None` for a PRAGMA.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid in the current state, or exceeds a savepoint limit.
    pub fn follow(&mut self, control: &ScriptControl) -> Result<Option<NestingChange>, String> {
        let depth = self.levels.len();
        let find = |name: &String| {
            let found = self.levels.iter().rposition(|level| level.as_ref() == Some(name));
            found.ok_or_else(|| format!("no such savepoint: {name}"))
        };
        let (change, name) = match control {
            ScriptControl::Set(..) | ScriptControl::Get(_) => return Ok(None),
            ScriptControl::Begin(_) if depth > 0 => return Err("a transaction is already open".to_owned()),
            ScriptControl::Commit | ScriptControl::RollBack if depth == 0 => {
                return Err("no transaction is open".to_owned());
            }
            ScriptControl::Savepoint(name) if depth >= DEPTH_MAX || name.len() > DEPTH_MAX => {
                return Err(format!(
                    "at most {DEPTH_MAX} savepoints can be open, with names of at most {DEPTH_MAX} bytes"
                ));
            }
            ScriptControl::Begin(_) => (NestingChange::Open(0), None),
            ScriptControl::Savepoint(name) => (NestingChange::Open(depth), Some(name.clone())),
            ScriptControl::Commit => (NestingChange::Release(0), None),
            ScriptControl::Release(name) => (NestingChange::Release(find(name)?), None),
            ScriptControl::RollBack => (NestingChange::Abort, None),
            ScriptControl::RollBackTo(name) => (NestingChange::Undo(find(name)?), None),
        };
        match change {
            NestingChange::Open(_) => self.levels.push(name),
            NestingChange::Release(level) => self.levels.truncate(level),
            NestingChange::Undo(level) => self.levels.truncate(level + 1),
            NestingChange::Abort => self.levels.clear(),
        }
        Ok(Some(change))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_control_statements() {
        let keys = |on| Some(ScriptControl::Set(ScriptSetting::ForeignKeys, on));
        for (sql, expected) in [
            ("/* a */ begin deferred transaction", Some(ScriptControl::Begin(TransactionMode::Deferred))),
            ("BEGIN IMMEDIATE", Some(ScriptControl::Begin(TransactionMode::Immediate))),
            ("BEGIN\nDELETE FROM t", None),
            ("end", Some(ScriptControl::Commit)),
            ("ROLLBACK", Some(ScriptControl::RollBack)),
            ("ROLLBACK TRANSACTION TO SAVEPOINT \"A\"", Some(ScriptControl::RollBackTo("a".to_owned()))),
            ("PRAGMA foreign_keys=OFF", keys(false)),
            ("PRAGMA main.\"foreign_keys\"('no')", keys(false)),
            ("PRAGMA foreign_keys = disabled", keys(false)),
            ("PRAGMA foreign_keys = 2", keys(true)),
            ("PRAGMA foreign_keys = 'ON'", keys(true)),
            ("PRAGMA foreign_key_check", None),
            ("SELECT 'BEGIN'", None),
        ] {
            assert_eq!(ScriptControl::of(&StatementInfo::of(sql)), expected, "{sql}");
        }
    }
}
