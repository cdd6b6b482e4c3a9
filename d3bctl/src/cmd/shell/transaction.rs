//! Interactive transactions: BEGIN, COMMIT and ROLLBACK in the shell.

use d3b::api::{OpenedTransaction, SlotResponse, TransactionMode};
use d3b::client::{Body, ClientError, Endpoint, Method, Request, Response};
use d3b::script::{cascade_query, cascade_rejection};
use d3b::session::Flag;
use d3b::sql::Sql;
use d3b::{Code, Effect, IdempotencyKey};

use super::Shell;
use crate::error::{CliError, Result, rejected};
use crate::session::print_error;
use crate::sql::results::ResultReader;

/// An open transaction.
pub(super) struct ShellTransaction {
    pub(super) id: String,
    /// The replica that holds the transaction.
    pub(super) holder: Endpoint,
    /// Whether a COMMIT has been sent. Only another COMMIT or a ROLLBACK can then show what happened.
    may_have_committed: bool,
}

impl Shell {
    pub(super) fn begin(&mut self, mode: TransactionMode) -> Result<()> {
        let mut body = serde_json::json!(self.state.counters);
        body["mode"] = serde_json::json!(mode);
        body["foreign_keys"] = self.state.settings.is_on(Flag::ForeignKeys).into();
        let request = Request::post(&["v1", "db", self.db()?, "transactions"]);
        let request = request.json(&body).waiting(self.session.settings.wait(), true);
        let Some(response) = self.session.write(&request)? else { return Ok(()) };
        self.follow(&response);
        let holder = response.endpoint().clone();
        let id = response.json::<OpenedTransaction>()?.transaction;
        self.transaction = Some(ShellTransaction { id, holder, may_have_committed: false });
        self.state.settings.transaction_setup().into_iter().try_for_each(|pragma| self.query(&pragma.into()))
    }

    /// Rejects a cascading DROP TABLE from a file in an interactive transaction, as a script would.
    pub(super) fn check_drop(&mut self, sql: &Sql) -> Result<()> {
        let is_unwanted = self.transaction.is_some() && self.state.has_unexpected_keys();
        let Some(query) = cascade_query(sql.info()).filter(|_| is_unwanted) else { return Ok(()) };
        let Some(response) = self.send_query(&query)? else { return Ok(()) };
        if ResultReader::new(response)?.next()?.is_some() { Err(cascade_rejection().into()) } else { Ok(()) }
    }

    fn take_transaction(&mut self) -> Result<ShellTransaction> {
        self.transaction.take().ok_or_else(|| rejected("no transaction is open"))
    }

    /// Marks a request as a write, so that a lost response leaves its outcome unknown.
    fn keyed(&self, request: Request, transaction: &ShellTransaction) -> Result<Request> {
        let key = IdempotencyKey::new(transaction.id.as_str()).map_err(|invalid| rejected(invalid.to_string()))?;
        Ok(request.write(&key, self.db()?))
    }

    /// Commits the transaction. After an error it stays open, for another COMMIT or a ROLLBACK, unless it is lost.
    pub(super) fn commit(&mut self) -> Result<()> {
        let transaction = self.take_transaction()?;
        let request = Request::post(&["v1", "db", self.db()?, "transactions", &transaction.id, "commit"]);
        let request = request.body("application/json", Body::bytes("{}")).waiting(self.session.settings.wait(), true);
        let request = self.keyed(request, &transaction)?;
        let sent = self.session.write(&request).and_then(|response| Ok(response.map(Response::json).transpose()?));
        if sent.as_ref().is_err_and(|error| !error.is(Code::TransactionNotFound)) {
            self.transaction = Some(ShellTransaction { may_have_committed: true, ..transaction });
        }
        let slot = sent?.map_or(0, |SlotResponse { slot }| slot);
        self.session.note(&format!("(committed at slot {slot})"));
        Ok(())
    }

    pub(super) fn roll_back(&mut self) -> Result<()> {
        let transaction = self.take_transaction()?;
        let request = Request::new(Method::DELETE, &["v1", "db", self.db()?, "transactions", &transaction.id]);
        let request = if transaction.may_have_committed { self.keyed(request, &transaction)? } else { request };
        match self.session.write(&request.waiting(self.session.settings.wait(), true)) {
            // It was already rolled back.
            Err(error) if error.is(Code::TransactionNotFound) => Ok(()),
            Err(error) if transaction.may_have_committed && !error.api_error().is_some_and(|it| it.settled) => {
                self.transaction = Some(transaction);
                Err(error)
            }
            sent => sent.map(|_| ()),
        }
    }

    /// Forgets the transaction if a statement's error shows that it has ended.
    pub(super) fn check_transaction(&mut self, error: &CliError) {
        if error.api_error().is_some_and(|error| error.effect == Effect::RolledBack) {
            self.transaction = None;
            self.state.end_transaction();
        }
        let lost = match error {
            // After Ctrl-C it may still be open.
            _ if self.session.client.is_stopped() => false,
            CliError::Client(ClientError::Unreachable(_) | ClientError::Timeout(_)) => true,
            error => error.is(Code::TransactionNotFound),
        };
        if lost && self.transaction.take_if(|transaction| !transaction.may_have_committed).is_some() {
            self.state.end_transaction();
            print_error(
                "notice: the transaction is lost and had no effect; it was idle for a minute, or its replica \
                 stopped",
            );
        }
    }

    /// Ends any open transaction. Returns true if there was one, and it has had no effect.
    pub(super) fn abandon(&mut self) -> bool {
        let Some(ShellTransaction { may_have_committed, .. }) = self.transaction else { return false };
        // If the request fails, the replica rolls back after a minute.
        let failure = self.roll_back().err().filter(|_| may_have_committed);
        self.transaction = None;
        let Some(error) = failure else { return true };
        print_error(&format!("notice: the last COMMIT may have taken effect: {error}"));
        false
    }
}
