//! Tracks running statements and open transactions, to list and cancel them, and to log slow statements.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::api::{RequestKind, RunningRequest, WaitState};
use d3b::{DatabaseName, OperationResult, Outcome, RowSink, SinkClosed, Slot, Ticket, ValueRef, lock};
use d3b_driver::transactions::TransactionId;
use d3b_engine::reader::CpuAccount;

use super::client::{self, ClientRequest};

/// Maximum length of a statement in listings and log messages, in bytes.
pub(crate) const TEXT_BYTES_MAX: usize = 2_000;

/// Returns the part of a statement that is listed.
pub(crate) fn listed_text(sql: &str) -> String {
    d3b::truncate_bytes(sql, TEXT_BYTES_MAX).to_owned()
}

/// A [`RequestKind`], with what identifies it to the driver or the transaction host.
#[derive(Clone, Copy)]
pub(crate) enum StatementKind {
    Read,
    Write(Ticket),
    /// A write whose request has ended.
    Logged,
    Transaction(TransactionId),
    InTransaction,
}

/// The statements that are running on this replica, and the transactions that it hosts.
pub(crate) struct StatementList {
    /// Threshold for logging slow statements.
    slow: Option<Duration>,
    next: AtomicU64,
    /// Keyed by sequence number, oldest first.
    statements: Mutex<BTreeMap<u64, Arc<RunningStatement>>>,
}

pub(crate) struct RunningStatement {
    /// `None` for internal work.
    pub request: Option<Arc<ClientRequest>>,
    pub db: DatabaseName,
    pub kind: StatementKind,
    started_at: Instant,
    /// Unix time of the start, in milliseconds. The first listing computes it, so that all listings agree.
    since_ms: OnceLock<u64>,
    /// The start of the SQL text, or a description.
    text: Mutex<String>,
    state: Mutex<WaitState>,
    rows: AtomicU64,
    /// The slot of a write, or 0 until it has an outcome.
    slot: AtomicU64,
    /// Whether a write has ended without being proposed.
    pub is_withdrawn: AtomicBool,
}

/// Keeps a statement listed.
#[derive(derive_more::Deref)]
pub(crate) struct Listed {
    list: Arc<StatementList>,
    number: u64,
    /// Whether the statement may be logged when it ends.
    is_reported: bool,
    #[deref]
    statement: Arc<RunningStatement>,
}

impl Listed {
    /// Ends the listing of a statement that continues as a write, which is listed and logged by itself.
    pub fn hand_over(mut self) {
        self.is_reported = false;
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        lock(&self.list.statements).remove(&self.number);
        if self.is_reported {
            self.log(self.list.slow);
        }
    }
}

impl StatementList {
    pub fn new(slow: Option<Duration>) -> StatementList {
        StatementList { slow, next: AtomicU64::new(0), statements: Mutex::default() }
    }

    /// Registers a statement or transaction of the current request. `text` has at most [`TEXT_BYTES_MAX`] bytes.
    pub fn begin(self: &Arc<Self>, db: &DatabaseName, kind: StatementKind, text: String) -> Listed {
        let current = client::current();
        let request = match kind {
            StatementKind::Transaction(_) => current.map(|it| Arc::new(it.fork())),
            _ => current,
        };
        let statement = Arc::new(RunningStatement::new(request, db.clone(), kind, text));
        let number = self.next.fetch_add(1, Relaxed);
        lock(&self.statements).insert(number, Arc::clone(&statement));
        let is_reported = !matches!(kind, StatementKind::Transaction(_));
        Listed { list: Arc::clone(self), number, is_reported, statement }
    }

    /// Returns how many have [set](RunningStatement::set_state) this state.
    pub fn count(&self, state: WaitState) -> usize {
        lock(&self.statements).values().filter(|it| *lock(&it.state) == state).count()
    }

    /// Returns the statements of clients, oldest first.
    pub fn all(&self) -> Vec<Arc<RunningStatement>> {
        lock(&self.statements).values().filter(|it| it.request.is_some()).cloned().collect()
    }
}

impl RunningStatement {
    fn new(request: Option<Arc<ClientRequest>>, db: DatabaseName, kind: StatementKind, text: String) -> Self {
        let is_in_transaction = matches!(kind, StatementKind::InTransaction);
        RunningStatement {
            request,
            db,
            kind,
            started_at: Instant::now(),
            since_ms: OnceLock::new(),
            text: Mutex::new(text),
            state: Mutex::new(if is_in_transaction { WaitState::InTransaction } else { WaitState::Queued }),
            rows: AtomicU64::new(0),
            slot: AtomicU64::new(0),
            is_withdrawn: AtomicBool::new(false),
        }
    }

    /// Describes a [`StatementKind::Logged`] write with the given log time.
    pub fn logged(request: ClientRequest, db: DatabaseName, text: String, time_ms: u64) -> RunningStatement {
        let statement = RunningStatement::new(Some(Arc::new(request)), db, StatementKind::Logged, text);
        let age = Duration::from_millis(d3b::time::now_ms().saturating_sub(time_ms));
        let started_at = statement.started_at.checked_sub(age).unwrap_or(statement.started_at);
        RunningStatement { started_at, since_ms: time_ms.into(), ..statement }
    }

    /// The account that its SQL is charged to.
    pub fn account(&self) -> CpuAccount {
        self.request.as_ref().map(|request| request.cpu.clone()).unwrap_or_default()
    }

    pub fn set_state(&self, state: WaitState) {
        *lock(&self.state) = state;
    }

    pub fn set_text(&self, text: &str) {
        d3b::truncate_bytes(text, TEXT_BYTES_MAX).clone_into(&mut lock(&self.text));
    }

    /// Describes a client's statement, without what only the driver or the transaction host knows.
    pub fn describe(&self) -> Option<RunningRequest> {
        let request = self.request.as_ref()?;
        let age_ms = self.started_at.elapsed().as_millis() as u64;
        let since_ms = self.since_ms.get_or_init(|| d3b::time::now_ms().saturating_sub(age_ms));
        let cpu_us = Some(request.cpu.used().as_micros() as u64);
        let (kind, cpu_us) = match self.kind {
            StatementKind::Read => (RequestKind::Read, cpu_us),
            StatementKind::Write(_) | StatementKind::Logged => (RequestKind::Write, None),
            StatementKind::Transaction(_) => (RequestKind::Transaction, cpu_us),
            StatementKind::InTransaction => (RequestKind::Statement, None),
        };
        Some(RunningRequest {
            id: request.id.clone(),
            account: request.author.identity.name(),
            db: self.db.to_string(),
            since: d3b::time::rfc3339(*since_ms),
            age_ms,
            cpu_us,
            kind,
            state: *lock(&self.state),
            holds_lock: false,
            statement: lock(&self.text).clone(),
        })
    }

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
            let statement = d3b::sql::without_values(&lock(&self.text), TEXT_BYTES_MAX);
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

    fn end(&mut self, usage: d3b::RowUsage) {
        self.sink.end(usage);
    }
}
