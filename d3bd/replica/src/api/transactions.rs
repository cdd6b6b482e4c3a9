//! Interactive transactions: begun on this replica, and used from any.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use d3b::{
    ApiError, Author, Code, Counters, DatabaseName, Digest, Operation, Rejection, Shown, Slot, Statement, Transaction,
};
use d3b_driver::{Event, Turn, TurnRequest};
use d3b_engine::overlay::Answered;
use d3b_engine::reader::{Inspection, Readers, timed_out};
use d3b_paxos::types::Ticks;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::{Handle, Inner, Level, ReadOptions, StatementKind, WriteOptions, about, client, place, stopping};
use crate::api::open_transactions::{
    BeginOptions, Finished, HeldTurn, TransactionAction, TransactionHost, TransactionId, TransactionReply,
};
use crate::metrics;
use crate::tasks::blocking::blocking;

/// How long a transaction waits for its turn. Then it goes on without.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a transaction with a turn waits for the writes before it. They may be lost with the leader.
const WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs interactive transactions.
#[derive(Clone, Copy)]
pub struct TransactionApi<'h> {
    pub(super) handle: &'h Handle,
}

impl TransactionApi<'_> {
    /// Begins a transaction on this replica. Its first statement sees every write that was acknowledged before.
    ///
    /// # Errors
    /// `overloaded`, `db-not-found`, or the cluster cannot answer.
    pub async fn begin(self, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        self.handle.check_quarantine()?;
        self.check_branches(&db, options.deadline).await?;
        self.handle
            .parts()
            .transactions
            .begin(db.clone(), options)
            .await
            .map_err(|problem| problem.with_db(db.as_str()))
    }

    /// Checks that a database can have transactions. If this replica does not know it, it may only be behind.
    async fn check_branches(self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        let check = || {
            let readers = self.handle.parts().readers.clone();
            let db = db.clone();
            blocking(move || readers.check_branches(&db))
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

    /// Log time, in milliseconds since 1970: what the leader said last, and the time since then.
    ///
    /// # Errors
    /// `not-ready`: this replica has not heard a leader yet.
    pub(crate) fn log_time_ms(self) -> Result<u64, Rejection> {
        let Some((time, at)) = self.handle.status().log_time else {
            return Err(Rejection::new(Code::NotReady, "no leader has been heard from yet"));
        };
        // Both moments are rounded, and the leader must not be behind.
        let elapsed = self.handle.parts().ticks(Instant::now()).0.saturating_sub(at.0).saturating_sub(1);
        Ok(time.after(Ticks(elapsed)))
    }

    async fn take_turn(self, turn: Turn, deadline: Instant) -> Option<HeldTurn> {
        let ticket = self.handle.ticket();
        let parts = self.handle.parts();
        let now = Instant::now();
        // Without its turn, the statement must have time left.
        let deadline = now + TURN_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        let db = turn.db.clone();
        let answer = parts.replies.turns.expect(ticket);
        let request = TurnRequest { ticket, turn: turn.clone(), deadline: self.handle.parts().ticks(deadline) };
        parts.send(Event::Turn(request)).ok()?;
        // If the client goes away while it waits, this ends the request.
        let held = HeldTurn { turn, events: parts.events.clone(), committed: false };
        let slot = answer.await.flatten()?;
        let deadline = Instant::now() + WRITES_TIMEOUT;
        let options = ReadOptions { level: Level::AtLeast(slot), deadline, result_bytes_max: None };
        // Without these writes, the transaction is only more likely to be in conflict.
        let _ = self.handle.wait_until_fresh(options, Some(&db)).await;
        Some(held)
    }

    /// Runs a statement in a transaction, on the replica that holds it. The client will get the parts of the answer that are
    /// `shown`. If it counts its statements, `after` is how many were answered before, so that none runs twice.
    ///
    /// # Errors
    /// `transaction-not-found`; `bad-request` if more statements were run than `after`; or the replica that holds the
    /// transaction cannot be reached.
    pub async fn run(
        self,
        db: DatabaseName,
        id: &TransactionId,
        (statement, shown): (Statement, Shown),
        after: Option<u64>,
        deadline: Instant,
    ) -> Result<Answered, ApiError> {
        let running = self.handle.inner.running.begin(&db, StatementKind::read(&statement.sql));
        let reply = self.act(&db, id, TransactionAction::Run { statement, shown, after }, deadline).await;
        if let Err(cancelled) = client::check(client::current().as_deref()) {
            self.end_transaction(&db, id);
            return Err(about(&db, cancelled));
        }
        match reply {
            Ok(TransactionReply::Ran { result, open }) => {
                if let Ok(result) = &result {
                    running.statement.set_rows(result.rows_affected.max(result.rows.len() as u64));
                }
                Ok(Answered { result, open })
            }
            Ok(other) => Err(unexpected(&other)),
            Err(rejection) => Err(about(&db, rejection)),
        }
    }

    /// Describes a statement as [`Handle::inspect`] does, with the tables that a transaction has created and dropped.
    ///
    /// # Errors
    /// The statement is wrong or not allowed, or the transaction is lost.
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

    /// Commits a transaction, and returns the slot at which it took effect. A client that did not get the answer can ask
    /// again, at any replica.
    ///
    /// # Errors
    /// `conflict`: something that it has read was changed. `constraint`: a deferred foreign key is violated, and the
    /// transaction goes on. `transaction-not-found`: nothing of it took effect, and nothing will.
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
            // An earlier request may have committed it. If not, this one makes sure that none will.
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
        if committed.as_ref().is_err_and(|problem| problem.code == Code::Conflict) {
            self.handle.parts().transactions.note_conflict(&db);
            metrics::CONFLICTS.fetch_add(1, Ordering::Relaxed);
        }
        self.end_transaction(&db, id);
        committed.map(|answer| answer.slot)
    }

    /// Rolls a transaction back.
    ///
    /// # Errors
    /// The replica that holds it cannot be reached. It rolls the transaction back by itself after some time.
    pub async fn roll_back(self, db: DatabaseName, id: &TransactionId, deadline: Instant) -> Result<(), ApiError> {
        self.act(&db, id, TransactionAction::End, deadline).await.map(|_| ()).map_err(|rejection| about(&db, rejection))
    }

    /// Lets the replica that holds a committed transaction forget it, without waiting for that.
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
        // Only statements can be cancelled. A commit and the end of a transaction take no time.
        let request = client::current().filter(|_| matches!(action, TransactionAction::Run { .. }));
        let cancelled = client::cancelled(request.as_deref());
        if id.replica() == parts.replica {
            return parts.transactions.act(id, db, (time_max, cancelled), action).await;
        }
        let _place = place(&self.handle.inner.limits.remote, None).await.map_err(Rejection::from)?;
        tokio::select! {
            reply = parts.remote_transactions.act(id, db, time_max, action) => reply,
            // The other replica still runs the statement to its end or its timeout.
            () = cancelled => Err(timed_out()),
        }
    }
}

/// A handle that does not keep the replica's parts.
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
    ApiError::new(Code::Internal, format!("another replica gave a wrong answer: {reply:?}"))
}
