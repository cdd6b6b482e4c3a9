//! Counts the reads, writes and CPU time of each database on this replica, and tracks the busiest databases.
//!
//! Only databases that were used since the process started take memory, and nothing visits all of them.

mod cpu;
mod shares;

use std::sync::Mutex;
use std::time::{Duration, Instant};

use d3b::{DatabaseId, lock};
use foldhash::HashMap;

pub use cpu::{CpuAccount, CpuThrottle};

/// Number of databases that [`Activity::busiest`] returns.
const BUSIEST_MAX: usize = 10;

/// Minimum duration of the period over which the busiest databases are ranked.
const PERIOD: Duration = Duration::from_secs(60);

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
}

impl Activity {
    /// Runs `work` on a database. Its CPU time counts for the database and for `account` while it runs, and it pauses if the client
    /// exceeds its share. `has_queue` says whether more work is waiting behind it.
    pub(crate) fn run<T>(&self, id: DatabaseId, account: &CpuAccount, has_queue: bool, work: impl FnOnce() -> T) -> T {
        let report = |used| {
            account.add(used);
            lock(&self.state).add(id, 0, 0, used);
        };
        let (value, rest) = self.throttle.run(account.client(), has_queue, report, work);
        account.add(rest);
        self.add(id, 0, 0, rest);
        value
    }

    /// Records work on a database. Work without reads or writes, such as a commit, counts only if the database has had some.
    pub(crate) fn add(&self, id: DatabaseId, reads: u64, writes: u64, cpu: Duration) {
        let mut state = lock(&self.state);
        if reads + writes > 0 || state.databases.contains_key(&id) {
            state.add(id, reads, writes, cpu);
        }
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

    /// Moves the counters to a database's successor, so that a rollback or replacement does not reset them.
    pub(crate) fn transfer(&self, from: DatabaseId, to: DatabaseId) {
        let Counts { reads, writes, cpu_ns, .. } = self.of(from);
        self.forget(from);
        self.add(to, reads, writes, Duration::from_nanos(cpu_ns));
    }

    pub(crate) fn forget(&self, id: DatabaseId) {
        let mut state = lock(&self.state);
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
        (1..=30).rev().for_each(|n| activity.add(id(n), 1, 0, Duration::from_nanos(n * 1_000)));
        assert_eq!(activity.busiest(start), (21..=30).rev().map(id).collect::<Vec<_>>());
        activity.add(id(1), 0, 1, Duration::from_nanos(5));
        assert!(!activity.busiest(start + PERIOD).contains(&id(1)));
        activity.add(id(1), 0, 1, Duration::from_nanos(5));
        assert_eq!(activity.busiest(start + PERIOD)[0], id(1));
        assert_eq!((activity.of(id(1)).writes, activity.of(id(1)).cpu_ns), (2, 1_010));
        activity.forget(id(1));
        assert_eq!(activity.busiest(start + PERIOD).len(), BUSIEST_MAX - 1);
    }
}
