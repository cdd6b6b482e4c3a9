//! Interactive transactions: BEGIN, COMMIT and ROLLBACK in the shell.

use d3b::Code;
use d3b::api::{Begun, SlotAnswer};
use d3b::client::{Body, ClientError, Endpoint, Method, Request, Response};
use d3b::sql::{TokenKind, tokens};

use super::Shell;
use crate::error::{CliError, rejected};

/// An open transaction.
pub(super) struct ShellTransaction {
    pub(super) id: String,
    /// The replica that holds it.
    pub(super) holder: Endpoint,
}

/// What a statement does to the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShellControl {
    Begin {
        immediate: bool,
    },
    Commit,
    RollBack,
    /// `PRAGMA foreign_keys = ...`, which holds for the transactions after it.
    ForeignKeys(bool),
}

impl ShellControl {
    /// `None` for all other statements.
    pub(super) fn of(sql: &str) -> Option<ShellControl> {
        let tokens = tokens(sql).filter(|token| !matches!(token.kind, TokenKind::Space | TokenKind::Semicolon));
        let words: Vec<String> = tokens.take(8).map(|token| token.text.to_ascii_uppercase()).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["BEGIN", mode @ ..] => {
                Some(ShellControl::Begin { immediate: matches!(mode.first(), Some(&("IMMEDIATE" | "EXCLUSIVE"))) })
            }
            ["COMMIT" | "END", ..] => Some(ShellControl::Commit),
            ["ROLLBACK", rest @ ..] if !rest.contains(&"TO") => Some(ShellControl::RollBack),
            ["PRAGMA", "FOREIGN_KEYS", "=", value] => {
                Some(ShellControl::ForeignKeys(!matches!(*value, "OFF" | "0" | "NO" | "FALSE")))
            }
            _ => None,
        }
    }
}

impl Shell {
    pub(super) fn control(&mut self, control: ShellControl) -> Result<(), CliError> {
        match (control, self.transaction.take()) {
            (ShellControl::Begin { immediate }, None) => self.begin(immediate),
            (ShellControl::Begin { .. }, open) => {
                self.transaction = open;
                Err(rejected("a transaction is open already"))
            }
            (ShellControl::Commit, Some(transaction)) => self.commit(transaction),
            (ShellControl::RollBack, Some(transaction)) => self.roll_back(&transaction),
            (ShellControl::Commit | ShellControl::RollBack, None) => Err(rejected("no transaction is open")),
            // As in SQLite, this has no effect within a transaction.
            (ShellControl::ForeignKeys(on), open) => {
                self.foreign_keys = if open.is_some() { self.foreign_keys } else { on };
                self.transaction = open;
                Ok(())
            }
        }
    }

    fn begin(&mut self, immediate: bool) -> Result<(), CliError> {
        let mode = if immediate { "immediate" } else { "deferred" };
        let body = serde_json::json!({
            "mode": mode,
            "foreign_keys": self.foreign_keys,
            "last_insert_rowid": self.last_insert_rowid,
            "changes": self.changes,
        });
        let request = Request::post(&["v1", "db", self.db()?, "transactions"]);
        let request = request.json(&body).waiting(self.session.settings.wait(), true);
        let Some(response) = self.session.write(&request)? else { return Ok(()) };
        self.follow(&response);
        let holder = response.endpoint().clone();
        self.transaction = Some(ShellTransaction { id: response.json::<Begun>()?.transaction, holder });
        Ok(())
    }

    /// Commits the transaction. If it is not certain what happened, the transaction stays open, and COMMIT can ask
    /// again.
    fn commit(&mut self, transaction: ShellTransaction) -> Result<(), CliError> {
        let request = Request::post(&["v1", "db", self.db()?, "transactions", &transaction.id, "commit"]);
        let request = request.body("application/json", Body::bytes("{}")).waiting(self.session.settings.wait(), true);
        let sent = self.session.write(&request).and_then(|response| Ok(response.map(Response::json).transpose()?));
        if sent.as_ref().is_err_and(|error| !error.is(Code::Conflict) && !error.is(Code::TransactionNotFound)) {
            self.transaction = Some(transaction);
        }
        let slot = sent?.map_or(0, |SlotAnswer { slot }| slot);
        self.session.note(&format!("(committed at slot {slot})"));
        Ok(())
    }

    fn roll_back(&mut self, transaction: &ShellTransaction) -> Result<(), CliError> {
        let request = Request::new(Method::DELETE, &["v1", "db", self.db()?, "transactions", &transaction.id]);
        match self.session.write(&request.waiting(self.session.settings.wait(), true)) {
            // Then it was rolled back before.
            Err(error) if error.is(Code::TransactionNotFound) => Ok(()),
            sent => sent.map(|_| ()),
        }
    }

    /// Forgets the transaction if an error of a statement says that it is lost.
    pub(super) fn check_transaction(&mut self, error: &CliError) {
        let lost = match error {
            // After Ctrl-C it may still be open.
            _ if self.session.client.is_stopped() => false,
            CliError::Client(ClientError::Unreachable(_) | ClientError::Timeout(_)) => true,
            error => error.is(Code::TransactionNotFound),
        };
        if lost && self.transaction.take().is_some() {
            crate::session::print_error(
                "notice: the transaction is lost, and nothing of it took effect; it was idle for a minute, or its \
                 replica has stopped",
            );
        }
    }

    /// Rolls back the transaction that is still open at the end. Returns whether there was one.
    pub(super) fn abandon(&mut self) -> bool {
        let open = self.transaction.take();
        // Without an answer, the replica rolls it back after a minute.
        open.map(|transaction| self.roll_back(&transaction)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_control_the_transaction() {
        let begin = |immediate| Some(ShellControl::Begin { immediate });
        for (sql, expected) in [
            ("BEGIN;", begin(false)),
            ("/* a */ begin transaction", begin(false)),
            ("BEGIN IMMEDIATE", begin(true)),
            ("end", Some(ShellControl::Commit)),
            ("ROLLBACK", Some(ShellControl::RollBack)),
            ("ROLLBACK TRANSACTION TO SAVEPOINT a", None),
            ("PRAGMA foreign_keys=OFF;", Some(ShellControl::ForeignKeys(false))),
            ("PRAGMA foreign_keys", None),
            ("SELECT 'BEGIN'", None),
            ("", None),
        ] {
            assert_eq!(ShellControl::of(sql), expected, "{sql}");
        }
    }
}
