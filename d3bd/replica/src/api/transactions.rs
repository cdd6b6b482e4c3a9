//! Interactive transactions. A transaction is hosted by the replica that started it and can be used through any
//! replica.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use d3b::sql::Sql;
use d3b::{
    ApiError, Author, Code, Counters, DatabaseName, Digest, Operation, OperationResult, Rejection, ReplicaId, Slot,
    Transaction, Value,
};
use d3b_driver::{Event, LockFailure, LockGrant, LockOwner, LockRequest};
use d3b_engine::overlay::StepResult;
use d3b_engine::reader::{Demand, Inspection, Readers, timed_out};
use d3b_paxos::types::Ticks;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::{
    Handle, Inner, Level, ReadOptions, StatementKind, WriteOptions, about, acquire_permit, busy, client, stopping,
    unavailable,
};
use crate::api::open_transactions::{
    BeginOptions, Finished, HeldLock, StatementRequest, TransactionAction, TransactionHost, TransactionId,
    TransactionReply, unreachable_host,
};
use crate::metrics;
use crate::tasks::blocking::blocking;

/// How long the leader's reply to a lock request may take after the busy timeout.
const LOCK_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the hosting replica may take to record the outcome of a commit.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a rowid reservation waits for the write lock. It then goes ahead, and leaves [`LOCK_HOLDER_ROWIDS`].
const RESERVE_BUSY_TIMEOUT: Duration = Duration::from_millis(100);
/// How many rowids such a reservation skips, because the lock holder may have used them.
const LOCK_HOLDER_ROWIDS: u32 = 10_000;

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
        let readers = &self.handle.parts().readers;
        if readers.known_id(db).is_some() {
            return readers.check_transactions_supported(db).map(drop).map_err(|rejection| about(db, rejection));
        }
        let check = || {
            let readers = readers.clone();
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

    async fn wait_until_newest(
        self,
        db: &DatabaseName,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), Rejection> {
        self.handle.check_quarantine()?;
        let slot = self.handle.read_index(deadline).await?;
        Ok(self.wait_for_slot(db, slot, deadline, extension).await?)
    }

    /// Waits until `db` has applied `slot`. The slot must be chosen by the deadline, but long writes get `extension` to finish.
    async fn wait_for_slot(
        self,
        db: &DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), ApiError> {
        self.handle.check_served(db, deadline).await?;
        if !self.handle.parts().readers.progress().ask(Demand::All(Some(db)), slot) {
            self.handle.wait(Demand::Accounts, slot, deadline).await?;
            let deadline = if self.handle.has_full_disk() { deadline } else { deadline + extension };
            self.handle.wait(Demand::All(Some(db)), slot, deadline).await?;
        }
        self.handle.databases().recheck_tenant().await
    }

    /// Estimates the current log time, in milliseconds since the Unix epoch, from the leader's last timestamp and the
    /// time elapsed since.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if this replica has not heard from a leader yet.
    pub(crate) fn log_time_ms(self) -> Result<u64, Rejection> {
        // The published status will do. A fresh one has to wait for the driver.
        let published = self.handle.parts().status.borrow().log_time;
        let Some((time, at)) = published.or_else(|| self.handle.status().log_time) else {
            return Err(Rejection::new(Code::NotReady, "this replica has not heard from a leader yet"));
        };
        // Both instants are rounded, and the estimate must not be ahead of the leader.
        let elapsed = self.handle.parts().ticks(Instant::now()).0.saturating_sub(at.0).saturating_sub(1);
        Ok(time.after(Ticks(elapsed)))
    }

    async fn acquire_lock(
        self,
        owner: LockOwner,
        busy_until: Instant,
        deadline: Instant,
    ) -> Result<(HeldLock, LockGrant), ApiError> {
        let ticket = self.handle.ticket();
        let parts = self.handle.parts();
        let reply = parts.replies.locks.expect(ticket);
        let deadline = parts.ticks(deadline.max(busy_until + LOCK_REPLY_TIMEOUT));
        parts.send(Event::Lock(LockRequest {
            ticket,
            owner: owner.clone(),
            busy_until: parts.ticks(busy_until),
            deadline,
        }))?;
        // Dropping this withdraws the request if the client disconnects while waiting.
        let held = HeldLock::new(owner, parts.events.clone());
        match reply.await.ok_or_else(stopping)? {
            Ok(grant) => Ok((held, grant)),
            Err(LockFailure::Busy) => Err(busy()),
            Err(LockFailure::Unavailable(reason)) => Err(unavailable(reason)),
        }
    }

    async fn wait_for_granted(
        self,
        db: &DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), ApiError> {
        self.handle.check_quarantine()?;
        self.handle.note_local_read();
        let mut status = self.handle.parts().status.clone();
        let ballot = status.borrow().ballot;
        tokio::select! {
            biased;
            applied = self.wait_for_slot(db, slot, deadline, extension) => applied,
            // The lock is lost, and the slot may stay empty. Validation decides about the commit.
            _ = status.wait_for(|status| status.ballot != ballot) => Ok(()),
        }
    }

    async fn reserve_rowids(
        self,
        db: DatabaseName,
        table: String,
        count: u32,
        author: Author,
        deadline: Instant,
    ) -> Result<i64, ApiError> {
        let options = WriteOptions {
            key: None,
            request: Digest([0; 32]),
            author: Ok(author),
            busy_timeout: Some(RESERVE_BUSY_TIMEOUT),
            deadline,
            extension: Duration::ZERO,
            counters: Counters::default(),
        };
        let reserve = |gap| {
            self.handle
                .write(Operation::ReserveRowids { db: db.clone(), table: table.clone(), count, gap }, options.clone())
        };
        let response = match reserve(0).await {
            Err(error) if error.code == Code::Busy => reserve(LOCK_HOLDER_ROWIDS).await,
            response => response,
        };
        if let OperationResult::Results(results) = response?.result
            && let Some(Value::Integer(first)) = results.iter().flat_map(|result| &result.rows).flatten().next()
        {
            return Ok(*first);
        }
        Err(ApiError::new(Code::Internal, "a rowid reservation returned no rowid"))
    }

    /// Runs a statement in a transaction, on the replica that hosts it.
    ///
    /// # Errors
    ///
    /// Fails if the statement did not run: with `busy`, `transaction-not-found`, or because the hosting replica is
    /// unreachable. After `conflict`, the transaction can only be rolled back.
    pub async fn run(
        self,
        db: DatabaseName,
        id: &TransactionId,
        request: StatementRequest,
        deadline: Instant,
    ) -> Result<StepResult, ApiError> {
        let running = self.handle.inner.running.begin(&db, StatementKind::read(&request.statement.sql));
        let reply = self.act(&db, id, TransactionAction::Run(request), deadline).await;
        if let Err(cancelled) = client::check(client::current().as_deref()) {
            self.notify(&db, id, TransactionAction::RollBack).await;
            return Err(about(&db, cancelled));
        }
        match reply {
            Ok(TransactionReply::Ran { result, open }) => {
                if let Ok(result) = &result {
                    running.statement.set_rows(result.rows_affected.max(result.rows.len() as u64));
                }
                Ok(StepResult { result, open })
            }
            Ok(TransactionReply::Incomplete(missing)) => Err(ApiError {
                missing_results: Some(Box::new(missing)),
                ..ApiError::new(Code::SqlError, "the statement needs results of the client's functions")
            }),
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
        sql: Sql,
        options: ReadOptions,
    ) -> Result<Inspection, ApiError> {
        if !sql.info().involves_pragma() {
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
    /// * `constraint` for a violated deferred foreign key, `busy`, `overloaded` and `no-quorum`: the transaction stays open.
    /// * `conflict` and other rejections: the transaction can only be rolled back.
    /// * `transaction-not-found`: the transaction did not take effect and never will.
    pub async fn commit(
        self,
        db: DatabaseName,
        id: &TransactionId,
        author: Result<Author, Box<ApiError>>,
        busy_timeout: Option<Duration>,
        deadline: Instant,
        extension: Duration,
    ) -> Result<Slot, ApiError> {
        let transaction = match self.act(&db, id, TransactionAction::Finish, deadline).await {
            Ok(TransactionReply::Finished(Finished::Reads(slot))) => {
                self.notify(&db, id, TransactionAction::RollBack).await;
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
            Err(rejection) => return Err(about(&db, rejection)),
        };
        let request = Digest::of(id.to_string().as_bytes());
        let key = Some(id.key());
        let options =
            WriteOptions { key, request, author, busy_timeout, deadline, extension, counters: Counters::default() };
        let committed = self.handle.write(Operation::Transaction(transaction), options).await;
        let action = match &committed {
            Ok(_) => TransactionAction::Committed,
            Err(error) if matches!(error.code, Code::Busy | Code::Overloaded | Code::NoQuorum) => {
                TransactionAction::Reopen
            }
            Err(error) if error.code == Code::Conflict => {
                metrics::CONFLICTS.fetch_add(1, Ordering::Relaxed);
                TransactionAction::Fail(error.clone().into())
            }
            // The log has the outcome, or will have it after a repeated commit.
            Err(_) => TransactionAction::RollBack,
        };
        self.notify(&db, id, action).await;
        committed.map(|response| response.slot)
    }

    /// Rolls back a transaction. Returns true if an earlier commit request may still take effect. Repeating the commit then
    /// either prevents that, or shows that it has.
    ///
    /// # Errors
    ///
    /// Fails if the hosting replica is unreachable. That replica rolls the transaction back when it times out.
    pub async fn roll_back(self, db: DatabaseName, id: &TransactionId, deadline: Instant) -> Result<bool, ApiError> {
        let reply = self.act(&db, id, TransactionAction::RollBack, deadline).await;
        Ok(matches!(
            reply.map_err(|rejection| about(&db, rejection))?,
            TransactionReply::RolledBack { may_commit: true }
        ))
    }

    /// Sends an action whose failure only delays cleanup. Waits for it only if the client's next request depends on it.
    async fn notify(self, db: &DatabaseName, id: &TransactionId, action: TransactionAction) {
        let deadline = Instant::now() + NOTIFY_TIMEOUT;
        if id.replica() == self.handle.replica()
            || matches!(action, TransactionAction::Reopen | TransactionAction::Fail(_))
        {
            let _ = Box::pin(self.act(db, id, action, deadline)).await;
            return;
        }
        let handle = self.handle.clone();
        let db = db.clone();
        let id = *id;
        tokio::spawn(async move { handle.transactions().act(&db, &id, action, deadline).await });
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
            () = self.lose(id.replica(), deadline) => Err(unreachable_host(id, &"it has stopped responding")),
        }
    }

    /// Completes when `deadline` has passed and `replica` is unreachable. A statement may outlast its deadline.
    async fn lose(self, replica: ReplicaId, deadline: Instant) {
        tokio::time::sleep_until(deadline.into()).await;
        let mut status = self.handle.parts().status.clone();
        let _ = status.wait_for(|status| !status.members.iter().any(|it| it.id == replica && it.reachable)).await;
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
    fn wait_until_newest<'a>(
        &self,
        db: &'a DatabaseName,
        deadline: Instant,
        extension: Duration,
    ) -> BoxFuture<'a, Result<(), Rejection>> {
        let handle = self.upgrade();
        async move { handle.ok_or_else(stopping)?.transactions().wait_until_newest(db, deadline, extension).await }
            .boxed()
    }

    fn acquire_lock(
        &self,
        owner: LockOwner,
        busy_until: Instant,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(HeldLock, LockGrant), Rejection>> {
        let handle = self.upgrade();
        async move { Ok(handle.ok_or_else(stopping)?.transactions().acquire_lock(owner, busy_until, deadline).await?) }
            .boxed()
    }

    fn wait_for_granted<'a>(
        &self,
        db: &'a DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> BoxFuture<'a, Result<(), Rejection>> {
        let handle = self.upgrade();
        async move { Ok(handle.ok_or_else(stopping)?.transactions().wait_for_granted(db, slot, deadline, extension).await?) }
            .boxed()
    }

    fn reserve_rowids(
        &self,
        db: DatabaseName,
        table: String,
        count: u32,
        author: Author,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<i64, Rejection>> {
        let handle = self.upgrade();
        async move {
            Ok(handle.ok_or_else(stopping)?.transactions().reserve_rowids(db, table, count, author, deadline).await?)
        }
        .boxed()
    }

    fn readers(&self) -> Result<(Readers, u32), Rejection> {
        let handle = self.upgrade().ok_or_else(stopping)?;
        handle.check_release()?;
        let execution = handle.parts().status.borrow().execution;
        Ok((handle.parts().readers.clone(), execution))
    }

    fn log_time_ms(&self) -> Result<u64, Rejection> {
        self.upgrade().ok_or_else(stopping)?.transactions().log_time_ms()
    }
}

fn unexpected(reply: &TransactionReply) -> ApiError {
    ApiError::new(Code::Internal, format!("unexpected response from another replica: {reply:?}"))
}
