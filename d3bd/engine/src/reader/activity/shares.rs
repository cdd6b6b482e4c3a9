//! Divides CPU time between clients, however many statements each of them runs.
//!
//! The kernel shares CPUs between threads. To share them between clients, each client has a token bucket of CPU time, and its work
//! pauses while the bucket is empty. A client that is alone never pauses.
//!
//! All buckets have the same rate, which falls while threads wait for a CPU and rises while they do not. That converges to
//! [max-min fairness](https://en.wikipedia.org/wiki/Max-min_fairness): *light* clients need less than the rate and never pause, and
//! the *busy* ones split the rest. While a light client is active, the rate of [bulk](Work::Bulk) work may fall below an equal share,
//! so that a short request finds a free CPU.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::Client;
use foldhash::HashMap;

/// How often the rate is adjusted.
const PERIOD: Duration = Duration::from_millis(25);
/// A client competes for this long after its last work.
const ACTIVE_FOR: Duration = Duration::from_millis(500);
/// CPUs are kept free for a light client for this long after its last work.
const PROTECTED_FOR: Duration = Duration::from_millis(50);
/// How long an empty bucket takes to fill.
const BURST: Duration = Duration::from_millis(20);
/// The longest pause. It is well below the timeouts for locks and for hung jobs.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The CPUs are congested if threads wait for more than this fraction of the time that they run.
const WAIT_RATIO_MAX: f64 = 0.2;
const DECREASE: f64 = 0.8;
const INCREASE: f64 = 1.05;
/// The fraction of the CPUs that is divided even if other processes keep them congested.
const CAPACITY_MIN: f64 = 0.125;

/// The kind of work that a client is charged for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// Someone is waiting for it, and for little else.
    Interactive,
    /// It is long, or one of several statements that are not short.
    Bulk,
}

/// What the kernel's scheduler has done with a thread.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RunTimes {
    pub running: Duration,
    /// Ready to run, but without a CPU.
    pub waiting: Duration,
}

#[derive(Debug)]
pub(super) struct CpuShares {
    cores: f64,
    /// What each client may use, in cores.
    rate: f64,
    /// The cores divided by the number of busy clients.
    equal_share: f64,
    clients: HashMap<Client, Bucket>,
    period: Period,
}

#[derive(Debug)]
struct Bucket {
    /// When the client has paid for the work so far.
    full_at: Instant,
    /// When its last pause ends, or else when it last did anything.
    active_at: Instant,
    /// The same for its bulk work.
    bulk_at: Option<Instant>,
    /// See [`CpuShares::register`].
    statements: Arc<()>,
}

#[derive(Debug)]
struct Period {
    started_at: Instant,
    /// The CPU time of the process at the start.
    process: Duration,
    bulk: Duration,
    threads: RunTimes,
}

impl Period {
    fn new(started_at: Instant, process: Duration) -> Period {
        Period { started_at, process, bulk: Duration::ZERO, threads: RunTimes::default() }
    }
}

impl CpuShares {
    pub fn new(cores: usize, now: Instant) -> CpuShares {
        let cores = cores as f64;
        CpuShares {
            cores,
            rate: cores,
            equal_share: cores,
            clients: HashMap::default(),
            period: Period::new(now, Duration::ZERO),
        }
    }

    /// Returns a value for a statement to hold. Its reference count is one more than the number of the client's holders.
    pub fn register(&self, client: &Client) -> Arc<()> {
        self.clients.get(client).map(|bucket| Arc::clone(&bucket.statements)).unwrap_or_default()
    }

    /// Whether several clients compete.
    pub fn is_shared(&self) -> bool {
        self.clients.len() > 1
    }

    /// Charges a client for CPU time, and returns how long its work must pause.
    pub fn charge(&mut self, client: &Client, used: Duration, work: Work, now: Instant) -> Duration {
        let is_shared = self.is_shared();
        let Some(bucket) = self.clients.get_mut(client) else {
            self.clients.insert(
                client.clone(),
                Bucket { full_at: now, active_at: now, bulk_at: None, statements: Arc::default() },
            );
            return Duration::ZERO;
        };
        if !is_shared {
            bucket.full_at = now;
            bucket.active_at = now;
            return Duration::ZERO;
        }
        let rate = match work {
            Work::Interactive => self.rate.max(self.equal_share),
            Work::Bulk => {
                self.period.bulk += used;
                self.rate
            }
        };
        bucket.full_at = (bucket.full_at.max(now) + used.div_f64(rate)).min(now + BURST + PAUSE_MAX);
        let pause = bucket.full_at.saturating_duration_since(now + BURST);
        bucket.active_at = now + pause;
        if work == Work::Bulk {
            bucket.bulk_at = Some(now + pause);
        }
        pause
    }

    /// Records what has happened to a thread with bulk work since its last report.
    pub fn observe(&mut self, times: RunTimes) {
        self.period.threads.running += times.running;
        self.period.threads.waiting += times.waiting;
    }

    /// Adjusts the rate if that is due. `process` returns the CPU time of the process.
    pub fn tick(&mut self, now: Instant, process: impl FnOnce() -> Duration) {
        let length = now.saturating_duration_since(self.period.started_at);
        if length < PERIOD {
            return;
        }
        let last = std::mem::replace(&mut self.period, Period::new(now, process()));
        self.clients.retain(|_, bucket| now < bucket.active_at + ACTIVE_FOR);
        let is_busy = |bucket: &&Bucket| bucket.full_at > now + BURST / 2;
        let busy = self.clients.values().filter(is_busy).count().max(1) as f64;
        let has_light = self.clients.values().any(|it| !is_busy(&it) && now < it.active_at + PROTECTED_FOR);
        // The light clients together count as one more.
        self.equal_share = self.cores / (busy + f64::from(has_light));
        // If the run queues are long, a client may not get enough CPU time to look busy.
        let has_bulk = |bucket: &&Bucket| bucket.bulk_at.is_some_and(|at| now < at + ACTIVE_FOR);
        let parts = 1.0 + self.clients.values().filter(has_bulk).count() as f64;
        // A flood of short requests must not starve bulk work.
        let other_work = self.period.process.saturating_sub(last.process + last.bulk).div_duration_f64(length);
        let rate_min =
            if has_light { (other_work / 2.0).max(CAPACITY_MIN * self.cores) / parts } else { self.equal_share };
        let is_congested = last.threads.waiting > last.threads.running.mul_f64(WAIT_RATIO_MAX);
        let increased = (self.rate * INCREASE).min(self.cores);
        self.rate = match (self.is_shared(), is_congested) {
            (false, _) => self.cores / 2.0,
            (true, true) => (self.rate * DECREASE).max(rate_min.min(increased)),
            (true, false) => increased,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CORES: usize = 8;
    const QUANTUM: Duration = Duration::from_millis(1);

    /// Simulates a round-robin kernel, where each client has some threads that never run out of work. `foreign` threads belong to
    /// other processes. Returns the cores that each client gets once the rate has settled.
    fn simulate(threads: &[usize], foreign: usize) -> Vec<f64> {
        const STEPS: u32 = 3_000;
        let start = Instant::now();
        let mut shares = CpuShares::new(CORES, start);
        let owners = threads.iter().enumerate().flat_map(|(client, count)| vec![Some(client); *count]);
        let mut ready_at: Vec<_> = owners.chain(vec![None; foreign]).map(|owner| (start, owner)).collect();
        let mut used = vec![0.0; threads.len()];
        let mut process = Duration::ZERO;
        for step in 0..2 * STEPS {
            let now = start + step * QUANTUM;
            shares.tick(now, || process);
            ready_at.sort_by_key(|(at, _)| *at);
            for (at, owner) in ready_at.iter_mut().take(CORES).filter(|(at, _)| *at <= now) {
                let waiting = QUANTUM * (now - *at).as_millis() as u32;
                *at = now + QUANTUM;
                let Some(client) = *owner else { continue };
                shares.observe(RunTimes { running: QUANTUM, waiting });
                *at += shares.charge(&Client::Address([10, 0, 0, client as u8].into()), QUANTUM, Work::Bulk, now);
                process += QUANTUM;
                used[client] += f64::from(step / STEPS) / f64::from(STEPS);
            }
        }
        used
    }

    #[test]
    fn lone_client_is_never_throttled() {
        assert!(simulate(&[48], 0)[0] > 7.99);
    }

    #[test]
    fn number_of_statements_does_not_matter_and_idle_capacity_is_used() {
        let [noisy, quiet] = simulate(&[48, 1], 0)[..] else { unreachable!() };
        assert!(quiet > 0.85 && noisy > 5.5, "{noisy} and {quiet}");
        let [many, few] = simulate(&[48, 8], 0)[..] else { unreachable!() };
        assert!(many / few < 1.1 && many + few > 6.5, "{many} and {few}");
    }

    #[test]
    fn hundred_clients_get_equal_shares() {
        let used = simulate(&(0..100).map(|client| 1 + client % 4).collect::<Vec<_>>(), 0);
        assert!(used.iter().all(|cores| (0.05..0.09).contains(cores)), "{used:?}");
    }

    #[test]
    fn other_processes_cannot_starve_the_clients() {
        let used = simulate(&[4, 4], 16);
        assert!(used.iter().all(|cores| *cores > 0.6), "{used:?}");
    }
}
