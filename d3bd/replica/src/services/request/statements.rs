//! Tracks running statements, to list them, cancel reads and log slow statements.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::api::{RequestList, RunningRequest};
use d3b::{
    ApiError, Code, DatabaseName, Identity, Operation, OperationResult, Outcome, ReplicaId, RowSink, SinkClosed, Slot,
    ValueRef, lock,
};

use super::client;
use super::describe::excerpt;
use crate::services::request::client::ClientRequest;

/// Maximum length of a statement in listings and log messages, in bytes.
const TEXT_BYTES_MAX: usize = 2_000;

pub(crate) enum StatementKind {
    /// The start of the SQL text.
    Read(String),
    /// The start of the SQL text, or a description.
    Write(String),
}

impl StatementKind {
    pub fn read(sql: &str) -> StatementKind {
        StatementKind::Read(d3b::truncate_bytes(sql, TEXT_BYTES_MAX).to_owned())
    }

    pub fn write(operation: &Operation) -> StatementKind {
        StatementKind::Write(excerpt(operation, TEXT_BYTES_MAX))
    }

    fn text(&self) -> &str {
        let (StatementKind::Read(text) | StatementKind::Write(text)) = self;
        text
    }
}

/// The statements that are running on this replica.
pub struct StatementList {
    replica: ReplicaId,
    /// Threshold for logging slow statements.
    slow: Option<Duration>,
    next: AtomicU64,
    /// Keyed by sequence number, oldest first.
    statements: Mutex<BTreeMap<u64, Arc<RunningStatement>>>,
}

pub(crate) struct RunningStatement {
    /// `None` for internal work.
    request: Option<Arc<ClientRequest>>,
    db: DatabaseName,
    started_at: Instant,
    /// Unix time of the start, in milliseconds. The first listing computes it, so that all listings agree.
    since_ms: OnceLock<u64>,
    work: StatementKind,
    rows: AtomicU64,
    /// The slot of a write, or 0 until it has an outcome.
    slot: AtomicU64,
}

impl StatementList {
    pub(crate) fn new(replica: ReplicaId, slow: Option<Duration>) -> StatementList {
        StatementList { replica, slow, next: AtomicU64::new(0), statements: Mutex::default() }
    }

    /// Registers a statement for the current request until the returned guard is dropped.
    pub(crate) fn begin(
        &self,
        db: &DatabaseName,
        work: StatementKind,
    ) -> impl Deref<Target = Arc<RunningStatement>> + use<'_> {
        let rows = AtomicU64::new(0);
        let slot = AtomicU64::new(0);
        let request = client::current();
        let db = db.clone();
        let started_at = Instant::now();
        let statement =
            Arc::new(RunningStatement { request, db, started_at, since_ms: OnceLock::new(), work, rows, slot });
        let number = self.next.fetch_add(1, Relaxed);
        lock(&self.statements).insert(number, Arc::clone(&statement));
        scopeguard::guard(statement, move |statement| {
            let listed = lock(&self.statements).remove(&number);
            debug_assert!(listed.is_some(), "a statement is listed until its guard is dropped");
            statement.log(self.slow);
        })
    }
}

impl RunningStatement {
    pub fn set_rows(&self, rows: u64) {
        self.rows.store(rows, Relaxed);
    }

    pub fn set_outcome(&self, slot: Slot, outcome: &Outcome) {
        self.slot.store(slot.0, Relaxed);
        if let Ok(OperationResult::Results(results)) = outcome {
            self.set_rows(results.iter().map(|result| result.rows_affected.max(result.rows.len() as u64)).sum());
        }
    }

    /// Logs slow statements, and completed writes so that a request ID can be traced to its slot.
    fn log(&self, slow: Option<Duration>) {
        let took = self.started_at.elapsed();
        let slot = self.slot.load(Relaxed);
        let is_slow = slow.is_some_and(|slow| took >= slow);
        if !is_slow && (slot == 0 || !tracing::enabled!(target: "write", tracing::Level::DEBUG)) {
            return;
        }
        let request_id = self.request.as_ref().map(|request| request.id.as_str());
        let account = self.request.as_ref().and_then(|request| request.author.identity.name());
        let account = account.as_deref();
        let db = self.db.as_str();
        let microseconds = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if slot > 0 {
            tracing::debug!(target: "write", request_id, account, db, slot, microseconds, "write");
        }
        if is_slow {
            let slot = Some(slot).filter(|slot| *slot > 0);
            let rows = self.rows.load(Relaxed);
            let statement = d3b::sql::without_values(self.work.text(), TEXT_BYTES_MAX);
            tracing::warn!(request_id, account, db, slot, microseconds, rows, statement, "slow statement");
        }
    }
}

/// A sink wrapper that counts rows.
pub(crate) struct Counted<'s, S> {
    pub sink: &'s mut S,
    pub statement: &'s RunningStatement,
}

impl<S: RowSink> RowSink for Counted<'_, S> {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        self.sink.columns(names, types)
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        self.statement.rows.fetch_add(1, Relaxed);
        self.sink.row(values)
    }
}

impl StatementList {
    /// Lists the running requests whose author satisfies `is_visible`.
    #[must_use]
    pub fn requests(&self, is_visible: impl Fn(&Identity) -> bool) -> RequestList {
        let statements: Vec<_> = lock(&self.statements).values().cloned().collect();
        let requests = statements.iter().filter_map(|statement| {
            let request = statement.request.as_ref().filter(|request| is_visible(&request.author.identity))?;
            let age_ms = u64::try_from(statement.started_at.elapsed().as_millis()).ok()?;
            let since_ms = statement.since_ms.get_or_init(|| d3b::time::now_ms().saturating_sub(age_ms));
            Some(RunningRequest {
                id: request.id.clone(),
                account: request.author.identity.name(),
                db: statement.db.to_string(),
                since: d3b::time::rfc3339(*since_ms),
                kind: if matches!(statement.work, StatementKind::Write(_)) { "write" } else { "read" }.to_owned(),
                statement: statement.work.text().to_owned(),
            })
        });
        RequestList { requests: requests.collect() }
    }

    /// Cancels a running request whose author satisfies `is_visible`.
    ///
    /// # Errors
    ///
    /// Returns `not-found` if there is no such request, or `precondition` if it is a write awaiting its outcome.
    pub fn cancel_request(&self, id: &str, is_visible: impl Fn(&Identity) -> bool) -> Result<(), ApiError> {
        let statements = lock(&self.statements);
        let of_request = |statement: &&Arc<RunningStatement>| {
            statement.request.as_ref().is_some_and(|request| request.id == id && is_visible(&request.author.identity))
        };
        let Some(statement) = statements.values().find(of_request) else {
            return Err(ApiError::new(
                Code::NotFound,
                format!("request {id} is not running on replica {}", self.replica),
            )
            .with_hint("it has finished or is running on another replica; a request ID starts with its replica's ID"));
        };
        if matches!(statement.work, StatementKind::Write(_)) {
            return Err(ApiError::new(Code::Precondition, "cannot cancel a write that has already been proposed")
                .with_hint("its outcome will appear in the log; see d3bctl log tail"));
        }
        if let Some(request) = &statement.request {
            request.cancel();
        }
        Ok(())
    }
}
