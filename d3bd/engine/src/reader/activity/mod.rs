//! Counts the reads, writes and CPU time of each database on this replica, and tracks the busiest databases and statements.
//!
//! Only databases that were used since the process started take memory, and nothing visits more than a bounded number of them.

mod cpu;
mod shares;
mod statements;

use std::cell::RefCell;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::{DatabaseId, Origin, ReplicaId, lock};
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::limits::FileGroup;
use d3b_sqlite::runs::StatementRun;
use foldhash::HashMap;

pub use cpu::{CpuAccount, CpuThrottle};
pub use shares::{Cost, Work};
use statements::{ListedStatement, Statements};

/// Number of databases that [`Activity::busiest`] returns.
const BUSIEST_MAX: usize = 10;

/// Minimum duration of the period over which the busiest databases are ranked.
const PERIOD: Duration = Duration::from_secs(60);

/// How many statements [`Activity::run`] collects before it takes the lock.
const PENDING_RUNS_MAX: usize = 64;

/// One database's counters since the process started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub reads: u64,
    pub writes: u64,
    pub cpu_ns: u64,
    /// The part of `cpu_ns` that was used in the ranking period `period`.
    recent_ns: u64,
    period: u32,
}

impl Counts {
    fn ns_in(&self, period: u32) -> u64 {
        if self.period == period { self.recent_ns } else { 0 }
    }
}

#[derive(Default)]
pub struct Activity {
    state: Mutex<ActivityState>,
    pub throttle: CpuThrottle,
    /// The replica and the incarnation of this process.
    process: OnceLock<(ReplicaId, u64)>,
}

#[derive(Default)]
struct ActivityState {
    databases: HashMap<DatabaseId, Counts>,
    /// The databases with the most CPU time in this period. Idle ones stay until others displace them.
    busiest: Vec<DatabaseId>,
    /// No database in `busiest` has used less than this in this period.
    floor_ns: u64,
    period: u32,
    period_started_at: Option<Instant>,
    statements: Statements,
    /// See [`Activity::files`].
    files: HashMap<DatabaseId, FileGroup>,
}

impl Activity {
    /// Starts to count the logged statements whose requests this process has received.
    pub fn set_process(&self, replica: ReplicaId, incarnation: u64) {
        self.process.get_or_init(|| (replica, incarnation));
    }

    pub(crate) fn is_own(&self, origin: Origin) -> bool {
        self.process.get() == Some(&(origin.replica, origin.incarnation))
    }

    /// Runs `work` on a database, and counts the statements that it runs. Its CPU time counts for the database and for
    /// `account` while it runs, and it pauses if the client exceeds its share. `has_queue` says whether more work is waiting behind it.
    pub(crate) fn run<T>(&self, id: DatabaseId, account: &CpuAccount, has_queue: bool, work: impl FnOnce() -> T) -> T {
        let pending = RefCell::new(Vec::new());
        let report = |used| lock(&self.state).add(id, 0, 0, used);
        let collect = |run| {
            let mut pending = pending.borrow_mut();
            pending.push(run);
            if pending.len() == PENDING_RUNS_MAX {
                self.add(id, 0, 0, Duration::ZERO, &pending);
                pending.clear();
            }
        };
        let context = OperationContext { runs: Some(&collect), ..OperationContext::default() };
        let (value, rest) = self.throttle.run(account, has_queue, report, context, work);
        self.add(id, 0, 0, rest, &pending.borrow());
        value
    }

    /// Like [`Activity::run`], for work that uses no database.
    pub fn charge<T>(&self, account: &CpuAccount, work: impl FnOnce() -> T) -> T {
        self.throttle.run(account, false, drop, OperationContext::default(), work).0
    }

    /// Returns the temporary files of the reads and open transactions of a database that has a quota.
    pub(crate) fn files(&self, id: DatabaseId) -> FileGroup {
        lock(&self.state).files.entry(id).or_default().clone()
    }

    /// Records work on a database. Work without statements, such as a commit, counts only if the database has had some.
    pub(crate) fn add(&self, id: DatabaseId, reads: u64, writes: u64, cpu: Duration, runs: &[StatementRun]) {
        let mut state = lock(&self.state);
        if reads + writes > 0 || !runs.is_empty() || state.databases.contains_key(&id) {
            state.add(id, reads, writes, cpu);
        }
        if id != DatabaseId::catalogue() {
            runs.iter().for_each(|run| state.statements.add(id, run));
        }
    }

    /// Returns the statements of some databases, or of all.
    pub(super) fn statements(&self, only: Option<&[DatabaseId]>) -> Vec<ListedStatement> {
        lock(&self.state).statements.list(only)
    }

    pub(super) fn of(&self, id: DatabaseId) -> Counts {
        lock(&self.state).databases.get(&id).copied().unwrap_or_default()
    }

    /// Returns the databases that have recently used the most CPU time. Starts a new period if one is due.
    pub(super) fn busiest(&self, now: Instant) -> Vec<DatabaseId> {
        let mut state = lock(&self.state);
        if now - *state.period_started_at.get_or_insert(now) >= PERIOD {
            state.period = state.period.wrapping_add(1);
            state.period_started_at = Some(now);
            state.floor_ns = 0;
        }
        state.busiest.clone()
    }

    /// Moves the counters to a database's successor, so that a rollback or replacement does not reset them. Its statements
    /// are forgotten.
    pub(crate) fn transfer(&self, from: DatabaseId, to: DatabaseId) {
        let Counts { reads, writes, cpu_ns, .. } = self.of(from);
        self.forget(from);
        self.add(to, reads, writes, Duration::from_nanos(cpu_ns), &[]);
    }

    pub(crate) fn forget(&self, id: DatabaseId) {
        let mut state = lock(&self.state);
        state.statements.forget(id);
        state.files.remove(&id);
        if state.databases.remove(&id).is_some() && state.busiest.contains(&id) {
            state.busiest.retain(|other| *other != id);
            state.floor_ns = 0;
        }
    }
}

impl ActivityState {
    fn add(&mut self, id: DatabaseId, reads: u64, writes: u64, cpu: Duration) {
        if id == DatabaseId::catalogue() {
            return;
        }
        let cpu_ns = cpu.as_nanos() as u64;
        let counts = self.databases.entry(id).or_default();
        counts.reads += reads;
        counts.writes += writes;
        counts.cpu_ns += cpu_ns;
        counts.recent_ns = counts.ns_in(self.period) + cpu_ns;
        counts.period = self.period;
        if counts.recent_ns >= self.floor_ns && !self.busiest.contains(&id) {
            self.promote(id);
        }
    }

    /// Adds a database to `busiest`, and removes the least busy one if there are too many.
    fn promote(&mut self, id: DatabaseId) {
        self.busiest.push(id);
        if self.busiest.len() > BUSIEST_MAX {
            self.busiest.sort_by_cached_key(|id| std::cmp::Reverse(self.databases[id].ns_in(self.period)));
            self.floor_ns = self.databases[&self.busiest[BUSIEST_MAX - 1]].ns_in(self.period);
            self.busiest.truncate(BUSIEST_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_by_recent_cpu_time() {
        let id = |n: u64| DatabaseId::derive(&d3b::DatabaseName::new("db").unwrap(), &n.to_string());
        let activity = Activity::default();
        let start = Instant::now();
        (1..=30).rev().for_each(|n| activity.add(id(n), 1, 0, Duration::from_nanos(n * 1_000), &[]));
        assert_eq!(activity.busiest(start), (21..=30).rev().map(id).collect::<Vec<_>>());
        activity.add(id(1), 0, 1, Duration::from_nanos(5), &[]);
        assert!(!activity.busiest(start + PERIOD).contains(&id(1)));
        activity.add(id(1), 0, 1, Duration::from_nanos(5), &[]);
        assert_eq!(activity.busiest(start + PERIOD)[0], id(1));
        assert_eq!((activity.of(id(1)).writes, activity.of(id(1)).cpu_ns), (2, 1_010));
        activity.forget(id(1));
        assert_eq!(activity.busiest(start + PERIOD).len(), BUSIEST_MAX - 1);
    }
}
