//! Interactive transactions. A transaction is hosted by the replica that started it and can be used through any
//! replica.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use d3b::{
    ApiError, Author, Code, Counters, DatabaseName, Digest, Operation, Rejection, ResultParts, Slot, Statement,
    Transaction,
};
use d3b_driver::{Event, Turn, TurnRequest};
use d3b_engine::overlay::StepResult;
use d3b_engine::reader::{Inspection, Readers, timed_out};
use d3b_paxos::types::Ticks;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::{Handle, Inner, Level, ReadOptions, StatementKind, WriteOptions, about, acquire_permit, client, stopping};
use crate::api::open_transactions::{
    BeginOptions, Finished, HeldTurn, StatementRequest, TransactionAction, TransactionHost, TransactionId,
    TransactionReply,
};
use crate::metrics;
use crate::tasks::blocking::blocking;

/// How long a transaction waits for the write lock before proceeding without it.
const WRITE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the lock holder waits for earlier writes, which may have been lost in a leader failure.
const WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs interactive transactions.
#[derive(Clone, Copy)]
pub struct TransactionApi<'h> {
    pub(super) handle: &'h Handle,
}

impl TransactionApi<'_> {
    /// Starts a transaction on this replica. Its first statement sees every previously acknowledged write.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` or `db-not-found`, or fails if the cluster is unavailable.
    pub async fn begin(self, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        self.handle.check_quarantine()?;
        self.check_transactions_supported(&db, options.deadline).await?;
        self.handle.parts().transactions.begin(db.clone(), options).await.map_err(|error| error.with_db(db.as_str()))
    }

    /// Checks that a database supports transactions. If it is not found, catches up and checks again.
    async fn check_transactions_supported(self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        let check = || {
            let readers = self.handle.parts().readers.clone();
            let db = db.clone();
            blocking(move || readers.check_transactions_supported(&db))
        };
        let checked = match check().await? {
            Err(rejection) if rejection.code == Code::DatabaseNotFound => {
                let options = ReadOptions { level: Level::Linearizable, deadline, result_bytes_max: None };
                self.handle.wait_until_fresh(options, Some(db)).await?;
                check().await?
            }
            checked => checked,
        };
        checked.map(|_| ()).map_err(|rejection| about(db, rejection))
    }

    async fn wait_until_newest(self, db: &DatabaseName, deadline: Instant) -> Result<(), Rejection> {
        let options = ReadOptions { level: Level::Linearizable, deadline, result_bytes_max: None };
        self.handle.wait_until_fresh(options, Some(db)).await.map(|_| ()).map_err(Rejection::from)
    }

    /// Estimates the current log time, in milliseconds since the Unix epoch, from the leader's last timestamp and the
    /// time elapsed since.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if this replica has not heard from a leader yet.
    pub(crate) fn log_time_ms(self) -> Result<u64, Rejection> {
        let Some((time, at)) = self.handle.status().log_time else {
            return Err(Rejection::new(Code::NotReady, "this replica has not heard from a leader yet"));
        };
        // Both instants are rounded, and the estimate must not be ahead of the leader.
        let elapsed = self.handle.parts().ticks(Instant::now()).0.saturating_sub(at.0).saturating_sub(1);
        Ok(time.after(Ticks(elapsed)))
    }

    async fn take_turn(self, turn: Turn, deadline: Instant) -> Option<HeldTurn> {
        let ticket = self.handle.ticket();
        let parts = self.handle.parts();
        let now = Instant::now();
        // Leave time to run the statement if the lock is not granted.
        let deadline = now + WRITE_LOCK_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        let db = turn.db.clone();
        let reply = parts.replies.turns.expect(ticket);
        let request = TurnRequest { ticket, turn: turn.clone(), deadline: self.handle.parts().ticks(deadline) };
        parts.send(Event::Turn(request)).ok()?;
        // Dropping this withdraws the request if the client disconnects while waiting.
        let held = HeldTurn { turn, events: parts.events.clone(), committed: false };
        let slot = reply.await.flatten()?;
        let deadline = Instant::now() + WRITES_TIMEOUT;
        let options = ReadOptions { level: Level::AtLeast(slot), deadline, result_bytes_max: None };
        // Missing these writes only makes a conflict more likely.
        let _ = self.handle.wait_until_fresh(options, Some(&db)).await;
        Some(held)
    }

    /// Runs a statement in a transaction, on the replica that hosts it.
    ///
    /// `shown` specifies which parts of the result the client will see. `after`, if given, is the number of statements
    /// that the client has seen complete, and prevents a statement from running twice.
    ///
    /// # Errors
    ///
    /// Returns `transaction-not-found`, or `bad-request` if the statement count differs from `after`. Also fails if the
    /// hosting replica is unreachable.
    pub async fn run(
        self,
        db: DatabaseName,
        id: &TransactionId,
        statement: Statement,
        shown: ResultParts,
        after: Option<u64>,
        deadline: Instant,
    ) -> Result<StepResult, ApiError> {
        let running = self.handle.inner.running.begin(&db, StatementKind::read(&statement.sql));
        let reply =
            self.act(&db, id, TransactionAction::Run(StatementRequest { statement, shown, after }), deadline).await;
        if let Err(cancelled) = client::check(client::current().as_deref()) {
            self.end_transaction(&db, id);
            return Err(about(&db, cancelled));
        }
        match reply {
            Ok(TransactionReply::Ran { result, open }) => {
                if let Ok(result) = &result {
                    running.statement.set_rows(result.rows_affected.max(result.rows.len() as u64));
                }
                Ok(StepResult { result, open })
            }
            Ok(other) => Err(unexpected(&other)),
            Err(rejection) => Err(about(&db, rejection)),
        }
    }

    /// Like [`Handle::inspect`], but sees the transaction's uncommitted schema changes.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or if the transaction is lost.
    pub async fn inspect(
        self,
        db: DatabaseName,
        id: &TransactionId,
        sql: String,
        options: ReadOptions,
    ) -> Result<Inspection, ApiError> {
        if !d3b::sql::is_pragma(&sql) {
            let reply = self.act(&db, id, TransactionAction::Inspect { sql: sql.clone() }, options.deadline).await;
            if let TransactionReply::Inspected(Some(found)) = reply.map_err(|rejection| about(&db, rejection))? {
                return Ok(found);
            }
        }
        self.handle.inspect(db, sql, options).await
    }

    /// Commits a transaction and returns the slot at which it took effect. Safe to retry on any replica.
    ///
    /// # Errors
    ///
    /// * `conflict`: a concurrent write changed data that the transaction read.
    /// * `constraint`: a deferred foreign key is violated. The transaction stays open.
    /// * `transaction-not-found`: the transaction did not take effect and never will.
    pub async fn commit(
        self,
        db: DatabaseName,
        id: &TransactionId,
        author: Result<Author, Box<ApiError>>,
        deadline: Instant,
    ) -> Result<Slot, ApiError> {
        let transaction = match self.act(&db, id, TransactionAction::Finish, deadline).await {
            Ok(TransactionReply::Finished(Finished::Reads(slot))) => {
                self.end_transaction(&db, id);
                return Ok(slot);
            }
            Ok(TransactionReply::Finished(Finished::Writes(transaction))) => transaction,
            Ok(other) => return Err(unexpected(&other)),
            // An earlier request may have committed it. If not, committing an empty transaction under the same key
            // ensures that none will.
            Err(rejection) if matches!(rejection.code, Code::TransactionNotFound | Code::NotReady) => {
                let counters = Counters::default();
                let steps = Vec::new();
                Transaction { db: db.clone(), began: Slot::ZERO, foreign_keys: true, counters, steps }
            }
            Err(rejection) => {
                if rejection.code == Code::Conflict {
                    self.end_transaction(&db, id);
                }
                return Err(about(&db, rejection));
            }
        };
        let request = Digest::of(id.to_string().as_bytes());
        let options = WriteOptions { key: Some(id.key()), request, author, deadline, counters: Counters::default() };
        let committed = self.handle.write(Operation::Transaction(transaction), options).await;
        if committed.as_ref().is_err_and(|error| error.code == Code::Conflict) {
            self.handle.parts().transactions.note_conflict(&db);
            metrics::CONFLICTS.fetch_add(1, Ordering::Relaxed);
        }
        self.end_transaction(&db, id);
        committed.map(|response| response.slot)
    }

    /// Rolls back a transaction.
    ///
    /// # Errors
    ///
    /// Fails if the hosting replica is unreachable. That replica rolls the transaction back when it times out.
    pub async fn roll_back(self, db: DatabaseName, id: &TransactionId, deadline: Instant) -> Result<(), ApiError> {
        self.act(&db, id, TransactionAction::End, deadline).await.map(|_| ()).map_err(|rejection| about(&db, rejection))
    }

    /// Asks the hosting replica to discard the transaction, without waiting.
    fn end_transaction(self, db: &DatabaseName, id: &TransactionId) {
        let handle = self.handle.clone();
        let db = db.clone();
        let id = *id;
        if id.replica() == self.handle.replica() {
            return self.handle.parts().transactions.end(&id);
        }
        tokio::spawn(async move { handle.transactions().act(&db, &id, TransactionAction::End, Instant::now()).await });
    }

    async fn act(
        self,
        db: &DatabaseName,
        id: &TransactionId,
        action: TransactionAction,
        deadline: Instant,
    ) -> Result<TransactionReply, Rejection> {
        let time_max = deadline.saturating_duration_since(Instant::now());
        let parts = self.handle.parts();
        // Only statements can be cancelled. The other actions finish quickly.
        let request = client::current().filter(|_| matches!(action, TransactionAction::Run(_)));
        let cancelled = client::cancelled(request.as_deref());
        if id.replica() == parts.replica {
            return parts.transactions.act(id, db, time_max, cancelled, action).await;
        }
        let _permit = acquire_permit(&self.handle.inner.limits.remote, None).await.map_err(Rejection::from)?;
        tokio::select! {
            reply = parts.remote_transactions.act(id, db, time_max, action) => reply,
            // The remote replica still runs the statement until it finishes or times out.
            () = cancelled => Err(timed_out()),
        }
    }
}

/// A handle that does not keep the replica alive.
pub(super) struct WeakHandle(pub Weak<Inner>);

impl WeakHandle {
    fn upgrade(&self) -> Option<Handle> {
        self.0.upgrade().map(|inner| Handle { inner })
    }
}

impl TransactionHost for WeakHandle {
    fn wait_until_newest<'a>(&self, db: &'a DatabaseName, deadline: Instant) -> BoxFuture<'a, Result<(), Rejection>> {
        let handle = self.upgrade();
        async move { handle.ok_or_else(stopping)?.transactions().wait_until_newest(db, deadline).await }.boxed()
    }

    fn take_turn(&self, turn: Turn, deadline: Instant) -> BoxFuture<'static, Option<HeldTurn>> {
        let handle = self.upgrade();
        async move { handle?.transactions().take_turn(turn, deadline).await }.boxed()
    }

    fn readers(&self) -> Result<(Readers, u32), Rejection> {
        let handle = self.upgrade().ok_or_else(stopping)?;
        handle.check_release()?;
        Ok((handle.parts().readers.clone(), handle.status().execution))
    }

    fn log_time_ms(&self) -> Result<u64, Rejection> {
        self.upgrade().ok_or_else(stopping)?.transactions().log_time_ms()
    }
}

fn unexpected(reply: &TransactionReply) -> ApiError {
    ApiError::new(Code::Internal, format!("unexpected response from another replica: {reply:?}"))
}
