//! Benchmark helpers: workloads, a disk latency baseline, resource usage and summary statistics.

mod gap;
mod load;
mod probe;

use std::time::Duration;

use d3b_bench::{LoadPlan, LoadTarget};

use crate::Cluster;

pub use gap::{Acknowledged, Gap};
pub use load::{prepare, settle};
pub use probe::Probe;

/// Median and range of a set of samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Spread {
    /// For an even number of samples, the mean of the middle two.
    pub median: f64,
    pub lowest: f64,
    pub highest: f64,
}

impl Spread {
    /// All zero if there are no samples.
    pub fn of(mut values: Vec<f64>) -> Spread {
        values.sort_by(f64::total_cmp);
        let at = |index: usize| values.get(index).copied().unwrap_or_default();
        let last = values.len().saturating_sub(1);
        Spread { median: f64::midpoint(at(last / 2), at(values.len() / 2)), lowest: at(0), highest: at(last) }
    }
}

/// Whether this is a release build. Prints a warning otherwise.
pub fn is_release(program: &str) -> bool {
    if cfg!(debug_assertions) {
        eprintln!("{program}: results from a debug build are not meaningful; use cargo run --release");
    }
    !cfg!(debug_assertions)
}

/// Whether `name` starts with one of the prefixes in `only`. An empty list matches everything.
pub fn is_wanted(only: &[String], name: &str) -> bool {
    only.is_empty() || only.iter().any(|prefix| name.starts_with(prefix.as_str()))
}

pub fn target(address: &str) -> LoadTarget {
    LoadTarget {
        address: address.parse().expect("invalid socket address"),
        host: address.to_owned(),
        prefix: String::new(),
        tls: None,
    }
}

pub fn targets(cluster: &Cluster) -> Vec<LoadTarget> {
    cluster.ids().into_iter().map(|id| target(&cluster.replica(id).address().to_string())).collect()
}

/// A single-threaded closed-loop load whose clients are spread round-robin across the targets.
pub fn plan(clients: usize) -> LoadPlan {
    LoadPlan {
        clients,
        threads: 1,
        rate: None,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(1),
        timeout: Duration::from_secs(15),
        spread: true,
    }
}

/// Total CPU time used so far by the given processes.
pub fn cpu_time(pids: &[u32]) -> Duration {
    // SAFETY: the call only reads a system constant.
    let ticks_per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as f64;
    let ticks: u64 = pids
        .iter()
        .map(|pid| {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // The parenthesized process name may contain any character. utime and stime are the 12th and 13th fields
            // after it.
            let rest = stat.rsplit(')').next().unwrap_or_default();
            rest.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>()
        })
        .sum();
    Duration::from_secs_f64(ticks as f64 / ticks_per_second)
}

/// Raises this process's open file limit to `count`, capped at the hard limit.
pub fn allow_files(count: u64) {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the struct outlives both calls. Errors are ignored here; they surface later as connection failures.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_cur.max(limit.rlim_max.min(count));
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(values: &[f64], median: f64, lowest: f64, highest: f64) {
        assert_eq!(Spread::of(values.to_vec()), Spread { median, lowest, highest });
    }

    #[test]
    fn computes_median_and_range() {
        check(&[], 0.0, 0.0, 0.0);
        check(&[3.0], 3.0, 3.0, 3.0);
        check(&[5.0, 1.0], 3.0, 1.0, 5.0);
        check(&[9.0, 1.0, 2.0], 2.0, 1.0, 9.0);
    }
}
