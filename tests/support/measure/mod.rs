//! What the benchmarks share: loads of d3b, the speed of the disk alone, the use of CPU and files, and medians.

mod gap;
mod load;
mod probe;

use std::time::Duration;

use d3bctl::bench::{LoadPlan, LoadTarget};

use crate::Cluster;

pub use gap::{Acknowledged, Gap};
pub use load::{prepare, settle};
pub use probe::Probe;

/// The median and the range of some samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Spread {
    /// Of an even number of samples: the mean of the middle two.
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

/// Whether this is a release build. Prints a warning if it is not.
pub fn is_release(program: &str) -> bool {
    if cfg!(debug_assertions) {
        eprintln!("{program}: this is no release build, and its figures tell nothing: cargo run --release ...");
    }
    !cfg!(debug_assertions)
}

/// Whether a name begins with one of the wanted beginnings, or there are none.
pub fn is_wanted(only: &[String], name: &str) -> bool {
    only.is_empty() || only.iter().any(|beginning| name.starts_with(beginning.as_str()))
}

pub fn target(address: &str) -> LoadTarget {
    LoadTarget {
        address: address.parse().expect("an address with its port"),
        host: address.to_owned(),
        prefix: String::new(),
        tls: None,
    }
}

/// The addresses of all replicas.
pub fn targets(cluster: &Cluster) -> Vec<LoadTarget> {
    cluster.ids().into_iter().map(|id| target(&cluster.replica(id).address().to_string())).collect()
}

/// A closed loop of clients in one thread. The clients begin at all targets in turn.
pub fn plan(clients: usize) -> LoadPlan {
    LoadPlan {
        clients,
        threads: 1,
        rate: None,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(1),
        patience: Duration::from_secs(15),
        spread: true,
    }
}

/// The CPU time that some processes have used so far.
pub fn cpu_time(pids: &[u32]) -> Duration {
    // SAFETY: the call only reads a constant of the system.
    let ticks_per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as f64;
    let ticks: u64 = pids
        .iter()
        .map(|pid| {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // The name, in parentheses, may contain any character; utime and stime are the 12th and 13th field after
            // it.
            let rest = stat.rsplit(')').next().unwrap_or_default();
            rest.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>()
        })
        .sum();
    Duration::from_secs_f64(ticks as f64 / ticks_per_second)
}

/// Raises this process's limit of open files to `count`, or to the hard limit.
pub fn allow_files(count: u64) {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the structure outlives both calls. If the limit cannot be raised, connections fail, and that is reported.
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
    fn samples_have_a_middle_and_two_ends() {
        check(&[], 0.0, 0.0, 0.0);
        check(&[3.0], 3.0, 3.0, 3.0);
        check(&[5.0, 1.0], 3.0, 1.0, 5.0);
        check(&[9.0, 1.0, 2.0], 2.0, 1.0, 9.0);
    }
}
