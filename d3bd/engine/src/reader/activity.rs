//! Counts the reads, writes and CPU time of each database on this replica, and tracks the busiest databases.
//!
//! Only databases that were used since the process started take memory, and nothing visits all of them.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use d3b::{DatabaseId, lock};
use d3b_sqlite::time_slice::thread_cpu_time;
use foldhash::HashMap;

/// Number of databases that [`Activity::busiest`] returns.
const BUSIEST_MAX: usize = 10;

/// Minimum duration of the period over which the busiest databases are ranked.
const PERIOD: Duration = Duration::from_secs(60);

/// Measures the CPU time of work on this thread.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CpuTimer {
    /// The thread's CPU time at the start.
    Thread(Duration),
    /// For work that never blocks and takes microseconds. Reading the CPU clock would cost two system calls.
    Elapsed(Instant),
}

impl CpuTimer {
    pub fn start(may_block: bool) -> CpuTimer {
        if may_block { CpuTimer::Thread(thread_cpu_time()) } else { CpuTimer::Elapsed(Instant::now()) }
    }

    pub fn elapsed(self) -> Duration {
        match self {
            CpuTimer::Thread(start) => thread_cpu_time().saturating_sub(start),
            CpuTimer::Elapsed(start) => start.elapsed(),
        }
    }
}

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
pub(crate) struct Activity(Mutex<ActivityState>);

#[derive(Default)]
struct ActivityState {
    databases: HashMap<DatabaseId, Counts>,
    /// The databases with the most CPU time in this period. Idle ones stay until others displace them.
    busiest: Vec<DatabaseId>,
    /// No database in `busiest` has used less than this in this period.
    floor_ns: u64,
    period: u32,
    period_started_at: Option<Instant>,
}

impl Activity {
    /// Records work on a database. Work without reads or writes, such as a commit, counts only if the database has had some.
    /// Returns the timer's result.
    pub fn add(&self, id: DatabaseId, reads: u64, writes: u64, timer: CpuTimer) -> Duration {
        let time = timer.elapsed();
        self.add_time(id, reads, writes, time.as_nanos() as u64);
        time
    }

    fn add_time(&self, id: DatabaseId, reads: u64, writes: u64, cpu_ns: u64) {
        let state = &mut *lock(&self.0);
        let counts = match state.databases.get_mut(&id) {
            Some(counts) => counts,
            None if reads + writes == 0 || id == DatabaseId::catalogue() => return,
            None => state.databases.entry(id).or_default(),
        };
        counts.reads += reads;
        counts.writes += writes;
        counts.cpu_ns += cpu_ns;
        counts.recent_ns = counts.ns_in(state.period) + cpu_ns;
        counts.period = state.period;
        if counts.recent_ns >= state.floor_ns && !state.busiest.contains(&id) {
            state.promote(id);
        }
    }

    pub(super) fn of(&self, id: DatabaseId) -> Counts {
        lock(&self.0).databases.get(&id).copied().unwrap_or_default()
    }

    /// Returns the databases that have recently used the most CPU time. Starts a new period if one is due.
    pub(super) fn busiest(&self, now: Instant) -> Vec<DatabaseId> {
        let mut state = lock(&self.0);
        if now - *state.period_started_at.get_or_insert(now) >= PERIOD {
            state.period = state.period.wrapping_add(1);
            state.period_started_at = Some(now);
            state.floor_ns = 0;
        }
        state.busiest.clone()
    }

    /// Moves the counters to a database's successor, so that a rollback or replacement does not reset them.
    pub fn transfer(&self, from: DatabaseId, to: DatabaseId) {
        let Counts { reads, writes, cpu_ns, .. } = self.of(from);
        self.forget(from);
        self.add_time(to, reads, writes, cpu_ns);
    }

    pub fn forget(&self, id: DatabaseId) {
        let mut state = lock(&self.0);
        if state.databases.remove(&id).is_some() && state.busiest.contains(&id) {
            state.busiest.retain(|other| *other != id);
            state.floor_ns = 0;
        }
    }
}

impl ActivityState {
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
        (1..=30).rev().for_each(|n| activity.add_time(id(n), 1, 0, n * 1_000));
        assert_eq!(activity.busiest(start), (21..=30).rev().map(id).collect::<Vec<_>>());
        activity.add_time(id(1), 0, 1, 5);
        assert!(!activity.busiest(start + PERIOD).contains(&id(1)));
        activity.add_time(id(1), 0, 1, 5);
        assert_eq!(activity.busiest(start + PERIOD)[0], id(1));
        assert_eq!((activity.of(id(1)).writes, activity.of(id(1)).cpu_ns), (2, 1_010));
        activity.forget(id(1));
        assert_eq!(activity.busiest(start + PERIOD).len(), BUSIEST_MAX - 1);
    }
}
