//! The engine's in-memory state for one database.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use d3b::entry::{Applied, ChosenEntry, WriteBudget};
use d3b::{
    BlobReference, CatalogueChange, Client, Code, Command, DatabaseId, DatabaseName, Operation, Rejection, Slot,
};
use d3b_sqlite::time_slice::TimeSlice;

use crate::catalogue::access::AuthFailure;
use crate::catalogue::file_task::FileTask;
use crate::database::Database;
use crate::database::fingerprint::Fingerprint;
use crate::entry::Entry;
use crate::reader::activity::CpuAccount;
use crate::reader::progress::{Lag, SlowQueue, UnappliedWrite};

/// Approximate memory overhead per queued entry, in bytes.
const ENTRY_OVERHEAD: usize = 512;

/// Larger commands, in bytes, are always applied eagerly.
const PLAIN_BYTES_MAX: usize = 16 << 10;

/// So are entries with a smaller write budget, in bytes. The leader bases each budget on the free space after committed writes.
const PLAIN_BUDGET_MIN: u64 = 256 << 20;

/// Number of a slow database's entries that are published. The later ones follow as these are applied.
const PUBLISHED_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct DatabaseRecord {
    /// The name by which readers request the database; `None` until its first entry.
    pub name: Option<DatabaseName>,
    /// The name under which its lag was last published, if it has been renamed since.
    pub former_name: Option<DatabaseName>,
    pub state: RecordState,
    /// While a job is running, this holds only the entries that arrived since it started.
    pub backlog: Backlog,
    /// Its uncommitted entries, including those lent to the job.
    writes: VecDeque<UnappliedWrite>,
    /// The last entry that has a result.
    pub applied: Slot,
    /// Approximate memory used by the entries, including those lent to the job, in bytes.
    pub bytes: usize,
    /// Whether the record needs a job as soon as it is idle.
    pub is_due: bool,
    /// Whether a read or the catalogue is waiting for the next job to commit.
    pub must_commit: bool,
    /// Whether its job is slow. A slow job ends after the current entry.
    pub is_slow: Arc<AtomicBool>,
    /// Interrupts its job.
    pub slice: Arc<TimeSlice>,
    /// The CPU time of its last job, unless it is the catalogue. All databases may be waiting for that, so it is never throttled.
    pub cpu: Option<CpuAccount>,
    /// Entries are applied eagerly until this log time, in milliseconds.
    pub eager_until_ms: u64,
    /// Global sequence number of its last job, for LRU ordering.
    pub used: u64,
    /// Whether its next job should trim the WAL.
    pub is_trim_due: bool,
    /// Whether it has changed since the last publish.
    pub is_changed: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RecordState {
    /// No job is needed. Entries may be deferred, and a transaction may be open.
    #[default]
    Idle,
    /// Waiting for a thread.
    Ready,
    /// A job holds its backlog, which starts at the entry `first`. `extends` is set if the job adds entries to an open
    /// transaction.
    Running { first: Option<Slot>, extends: bool },
    /// Its last job failed, and the backoff has not expired.
    Suspended,
    /// Its file task is waiting for the engine, see [`super::handover`].
    Waiting,
    /// It failed while it was being replaced or dropped. Its entries are discarded when that has finished.
    Abandoned,
    /// Waiting for a copy from another replica, which must contain every entry up to `after`.
    Repairing { after: Slot },
    /// Waiting for the blob of its first entry.
    WithoutFile(BlobReference),
}

/// A database's uncommitted entries, and the connection that applies them.
#[derive(Default)]
pub(crate) struct Backlog {
    pub database: Option<Box<Database>>,
    /// In slot order.
    pub entries: VecDeque<Box<QueuedEntry>>,
    /// Number of leading entries that are in the open transaction. They are retained because SQLite may roll it back.
    pub executed: usize,
}

impl DatabaseRecord {
    /// The first uncommitted entry.
    pub fn first(&self) -> Option<Slot> {
        let lent = if let RecordState::Running { first, .. } = self.state { first } else { None };
        lent.or_else(|| Some(self.backlog.entries.front()?.slot))
    }

    /// The slots of the uncommitted entries, in order.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.writes.iter().map(|write| write.slot)
    }

    /// The entries that have no result yet, in order.
    pub fn unapplied(&self) -> impl Iterator<Item = &UnappliedWrite> {
        self.writes.range(self.writes.partition_point(|write| write.slot <= self.applied)..)
    }

    /// Forgets the entries that have left the backlog.
    pub fn trim(&mut self) {
        let first = self.first();
        while self.writes.pop_front_if(|write| first.is_none_or(|first| write.slot < first)).is_some() {}
    }

    /// The writes to publish to readers, if they are waiting for a slow job.
    pub fn slow_queue(&self) -> Option<SlowQueue> {
        let is_working = matches!(self.state, RecordState::Idle | RecordState::Ready | RecordState::Running { .. });
        let cpu = self.cpu.as_ref().filter(|_| is_working && self.is_slow.load(Ordering::Relaxed))?.clone();
        let writes = self.unapplied().take(PUBLISHED_MAX).filter(|write| write.can_be_held()).cloned().collect();
        Some(SlowQueue { name: self.name.clone()?, writes, slice: Arc::clone(&self.slice), cpu })
    }

    /// [`DatabaseRecord::used`], if the record has a connection.
    pub fn open_since(&self) -> Option<u64> {
        self.backlog.database.as_ref().map(|_| self.used)
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state, RecordState::Running { .. })
    }

    /// Whether queued entries may be delayed by seconds or more.
    pub fn is_long_running(&self) -> bool {
        match self.state {
            RecordState::Idle | RecordState::Ready | RecordState::Running { .. } => {
                self.is_slow.load(Ordering::Relaxed)
            }
            RecordState::Suspended
            | RecordState::Waiting
            | RecordState::Abandoned
            | RecordState::Repairing { .. }
            | RecordState::WithoutFile(_) => true,
        }
    }

    /// Marks the job as slow. A slow entry must not hide the acknowledged entries in its transaction from readers, so
    /// if there are any, the job is rolled back once to commit them first.
    pub fn set_slow(&mut self) {
        if let RecordState::Running { extends: true, .. } = self.state {
            self.slice.end();
        }
        self.is_slow.store(true, Ordering::Relaxed);
    }

    pub fn is_eager(&self, now_ms: u64) -> bool {
        now_ms < self.eager_until_ms || self.must_commit || self.is_long_running()
    }

    /// The lag to publish to readers; `None` if all entries are committed.
    pub fn lag(&self) -> Option<Lag> {
        let slow_after = self.is_long_running().then_some(self.applied);
        let is_held_up = slow_after.is_some() || self.state == RecordState::Ready;
        Some(Lag { committed: self.first()?.previous(), slow_after, is_held_up, is_requested: false })
    }

    pub fn push(&mut self, entry: Box<QueuedEntry>) {
        let last = self.backlog.entries.back().map_or(self.applied, |last| last.slot);
        assert!(last < entry.slot, "entry {} queued out of order, after {last}", entry.slot);
        let QueuedEntry { slot, time_ms, ref command, .. } = *entry;
        self.writes.push_back(UnappliedWrite { slot, time_ms, command: Arc::clone(command) });
        self.bytes += entry.bytes;
        self.backlog.entries.push_back(entry);
    }

    /// Removes the first entry. The record must have no job and no open transaction.
    pub fn pop(&mut self) -> Option<Box<QueuedEntry>> {
        self.backlog.entries.pop_front().inspect(|entry| self.bytes -= entry.bytes)
    }

    /// Lends the backlog to a job.
    pub fn lend(&mut self) -> Backlog {
        assert!(matches!(self.state, RecordState::Idle | RecordState::Ready), "a database runs only one job at a time");
        let extends = self.backlog.executed > 0 && self.backlog.waiting() > 0;
        self.state = RecordState::Running { first: self.first(), extends };
        self.is_due = false;
        self.must_commit = false;
        std::mem::take(&mut self.backlog)
    }

    pub fn take_back(&mut self, mut backlog: Backlog) {
        debug_assert_eq!(self.backlog.executed, 0, "only the job executes entries");
        let boundary = backlog.entries.back().zip(self.backlog.entries.front());
        assert!(boundary.is_none_or(|(lent, new)| lent.slot < new.slot), "new entries follow those of the job");
        backlog.entries.append(&mut self.backlog.entries);
        self.backlog = backlog;
    }

    /// Closes the database, and rejects the entries that have no result yet.
    pub fn reject_all(&mut self, rejection: &Rejection) -> impl Iterator<Item = Applied> {
        self.bytes = 0;
        // A checkpoint that stops at a corrupt frame would leave a main file from which no replay can start.
        self.backlog.database.take().into_iter().for_each(|database| database.close_quickly());
        let entries = std::mem::take(&mut self.backlog).entries.into_iter().filter(|entry| entry.effect.is_none());
        entries.map(|entry| match entry.task {
            // The catalogue has committed the change.
            Some(task) => task.result,
            None => Applied { outcome: Some(Err(rejection.clone())), ..entry.result() },
        })
    }

    pub fn check(&self) {
        let Backlog { database, entries, executed } = &self.backlog;
        let is_open = database.as_ref().is_some_and(|database| database.in_transaction());
        debug_assert_eq!(is_open, *executed > 0, "a transaction is open exactly if entries have been executed");
        debug_assert!(*executed <= entries.len(), "executed entries stay queued until they commit");
        debug_assert!(!self.is_running() || database.is_none(), "a running job owns the connection");
        debug_assert_eq!(
            self.first().is_some(),
            self.bytes > 0,
            "the byte count is nonzero exactly if entries are queued"
        );
    }
}

impl Backlog {
    /// Number of entries that have not been executed yet.
    pub fn waiting(&self) -> usize {
        self.entries.len() - self.executed
    }

    /// The entry that is executed next.
    pub fn next(&self) -> Option<&QueuedEntry> {
        self.entries.get(self.executed).map(|entry| &**entry)
    }
}

/// A queued entry, which owns its command.
pub(crate) struct QueuedEntry {
    pub slot: Slot,
    pub time_ms: u64,
    seed: u64,
    execution: u32,
    pub budget: Option<WriteBudget>,
    /// Whether it is rejected instead of executed.
    pub voided: bool,
    /// Whether this replica has promised not to execute it.
    pub is_poisoned: bool,
    /// Set if this entry represents the file work of an already committed catalogue change.
    pub task: Option<Box<FileTask>>,
    pub command: Arc<Command>,
    /// Approximate memory size, in bytes.
    pub bytes: usize,
    /// Whether it is small, contains only DML and queries, and has ample disk space. Only such entries may be deferred or left
    /// uncommitted.
    pub is_plain: bool,
    /// The database that its name resolves to; `None` if it does not exist or is not resolved yet.
    pub database: Option<DatabaseId>,
    /// Its database's storage quota in bytes. Set together with `database`.
    pub quota: Option<u64>,
    /// Set if its author is no longer authorized.
    pub auth_failure: Option<AuthFailure>,
    /// The rejection that caused SQLite to roll back the whole transaction.
    pub rollback: Option<Box<Rejection>>,
    /// The fingerprint after this entry, once it has a result. Re-execution must reproduce it.
    pub effect: Option<Fingerprint>,
    /// How many of its statements are in the statistics. They do not count again if it is re-executed.
    pub counted: Cell<u64>,
}

/// The outcome of a voided entry that changes nothing.
pub(super) fn void_rejection() -> Rejection {
    let detail = "the cluster voided the operation: it was cancelled, or failed on every replica because of its complexity or an \
        internal error";
    Rejection::new(Code::Voided, detail).with_hint("nothing was changed; do not retry this request")
}

impl QueuedEntry {
    pub fn new(chosen: &ChosenEntry<'_>, command: Command) -> Box<QueuedEntry> {
        let ChosenEntry { slot, time_ms, seed, execution, budget, voided, .. } = *chosen;
        let length = chosen.command.map_or(0, <[u8]>::len);
        let operation = &command.keyed.operation;
        let is_data = operation.has_only_statements().then(|| operation.statements().all(|it| it.sql.info().is_data()));
        let has_free_space = budget.is_none_or(|budget| budget.bytes >= PLAIN_BUDGET_MIN);
        Box::new(QueuedEntry {
            slot,
            time_ms,
            seed,
            execution,
            budget,
            voided,
            is_poisoned: false,
            task: None,
            bytes: length.max(command.keyed.operation.statement_bytes()) + ENTRY_OVERHEAD,
            command: Arc::new(command),
            is_plain: length <= PLAIN_BYTES_MAX && is_data == Some(true) && has_free_space,
            database: None,
            quota: None,
            auth_failure: None,
            rollback: None,
            effect: None,
            counted: Cell::new(0),
        })
    }

    /// Whether voiding it affects at most its file task. The catalogue has committed such a change on the replicas that the task
    /// crashed, so all others must commit it too.
    pub fn is_voided_by_task(&self) -> bool {
        use CatalogueChange::{Rename, RestoreDatabase, Upload};
        matches!(self.operation().change(), Some(Upload { .. } | RestoreDatabase { .. } | Rename { .. }))
    }

    /// A copy of a catalogue change, to carry its file task.
    pub fn for_task(&self) -> Box<QueuedEntry> {
        let command = Arc::clone(&self.command);
        let counted = Cell::new(0);
        Box::new(QueuedEntry {
            command,
            is_poisoned: false,
            task: None,
            rollback: None,
            effect: None,
            counted,
            ..*self
        })
    }

    pub fn operation(&self) -> &Operation {
        &self.command.keyed.operation
    }

    /// The outcome of a voided entry, unless its file task decides it.
    pub fn void_rejection(&self) -> Option<Rejection> {
        (self.voided && !self.is_voided_by_task()).then(void_rejection)
    }

    /// The name that its database has after it.
    pub fn name(&self) -> DatabaseName {
        self.task.as_ref().map_or_else(|| self.operation().database(), |task| task.name.clone())
    }

    pub fn client(&self) -> Client {
        self.command.author.as_ref().map_or(Client::Host, |author| Client::of(&author.identity, author.address))
    }

    pub fn entry(&self) -> Entry<'_> {
        let QueuedEntry { slot, time_ms, seed, execution, budget, quota, .. } = *self;
        let Command { ref author, serial, counters, limits, ref keyed, .. } = *self.command;
        let author = author.as_ref();
        let has_serial = serial.is_some();
        Entry { slot, time_ms, seed, execution, budget, limits, quota, author, has_serial, counters, keyed }
    }

    /// Returns a result for this entry that has no outcome.
    pub fn result(&self) -> Applied {
        Applied { origin: Some(self.command.origin), database: self.database, ..Applied::nothing(self.slot) }
    }
}
