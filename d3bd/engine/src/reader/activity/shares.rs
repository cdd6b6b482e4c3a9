//! Divides CPU time between clients, however many statements each of them runs.
//!
//! The kernel shares CPUs between threads. To share them between clients, each client has a token bucket of CPU time, and its work
//! pauses while the bucket is empty. A client that is alone never pauses.
//!
//! All buckets have the same rate, which falls while threads wait for a CPU and rises while they do not. That converges to
//! [max-min fairness](https://en.wikipedia.org/wiki/Max-min_fairness): *light* clients need less than the rate and never pause, and
//! the *busy* ones split the rest.
//!
//! A light client is *latency-bound* if it sends few requests at a time, and spends much of its time waiting for them. Queues for a CPU
//! or the log then reduce its throughput. So while there is one, the rate of [bulk](Work::Bulk) work may fall below an equal share.
//!
//! Only SQL is measured. The rest of the process's CPU time, such as that for HTTP and consensus, is *overhead*. It is divided between
//! the requests and log entries by their number and size.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::Client;
use foldhash::HashMap;

/// How often the rate is adjusted.
const PERIOD: Duration = Duration::from_millis(25);
/// A client competes for this long after its last work.
const ACTIVE_FOR: Duration = Duration::from_millis(500);
/// A light client counts toward the equal share for this long, and all of a client's work counts as bulk for this long after some has.
const RECENT_FOR: Duration = Duration::from_millis(50);
/// A latency-bound client has this many requests in progress on average. One that waits less keeps most of its throughput anyway.
const LATENCY_BOUND: RangeInclusive<f64> = 0.25..=4.0;
/// The time constant of that average.
const WAIT_WINDOW: Duration = Duration::from_millis(250);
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
/// This many bytes cause about as much overhead as a request.
const BYTES_PER_REQUEST: f64 = 8192.0;
/// The overhead of a request is at most this. More is probably background work.
const OVERHEAD_MAX: Duration = Duration::from_millis(1);
/// The weight of the earlier periods in the average overhead.
const OVERHEAD_DECAY: f64 = 0.9;

/// The kind of work that a client is charged for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Someone is waiting for it, and for little else.
    Interactive,
    /// It is long, or its client has more in progress.
    Bulk,
}

/// What a client is charged for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    /// Measured CPU time.
    pub cpu: Duration,
    /// The number of requests or log entries.
    pub requests: u32,
    /// The size of bodies or log entries.
    pub bytes: u64,
}

impl From<Duration> for Cost {
    fn from(cpu: Duration) -> Cost {
        Cost { cpu, ..Cost::default() }
    }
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
    is_congested: bool,
    clients: HashMap<Client, Bucket>,
    period: Period,
    overhead: Overhead,
}

/// Exponentially decaying sums over the recent periods.
#[derive(Debug, Default)]
struct Overhead {
    cpu: Duration,
    requests: f64,
}

impl Overhead {
    fn per_request(&self) -> Duration {
        self.cpu.div_f64(self.requests.max(1.0)).min(OVERHEAD_MAX)
    }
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
    /// The moving average of its requests in progress.
    in_progress: f64,
    /// Until then, it is latency-bound on another replica.
    remote_until: Instant,
}

impl Bucket {
    fn new(now: Instant) -> Bucket {
        let statements = Arc::default();
        Bucket { full_at: now, active_at: now, bulk_at: None, statements, in_progress: 0.0, remote_until: now }
    }

    fn is_latency_bound(&self) -> bool {
        LATENCY_BOUND.contains(&self.in_progress)
    }
}

#[derive(Debug)]
struct Period {
    started_at: Instant,
    /// The CPU time of the process at the start.
    process: Duration,
    /// The CPU time of SQL.
    measured: Duration,
    /// The number of requests that would have caused the same overhead.
    requests: f64,
    bulk: Duration,
    threads: RunTimes,
}

impl Period {
    fn new(started_at: Instant, process: Duration) -> Period {
        let threads = RunTimes::default();
        Period { started_at, process, measured: Duration::ZERO, requests: 0.0, bulk: Duration::ZERO, threads }
    }
}

impl CpuShares {
    pub fn new(cores: usize, now: Instant) -> CpuShares {
        let cores = cores as f64;
        CpuShares {
            cores,
            rate: cores,
            equal_share: cores,
            is_congested: false,
            clients: HashMap::default(),
            period: Period::new(now, Duration::ZERO),
            overhead: Overhead::default(),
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

    /// Charges a client, and returns how long its work must pause. The host itself never pauses.
    pub fn charge(&mut self, client: &Client, cost: Cost, work: Work, now: Instant) -> Duration {
        let requests = f64::from(cost.requests) + cost.bytes as f64 / BYTES_PER_REQUEST;
        self.period.measured += cost.cpu;
        self.period.requests += requests;
        if *client == Client::Host {
            return Duration::ZERO;
        }
        let is_shared = self.is_shared();
        let Some(bucket) = self.clients.get_mut(client) else {
            self.clients.insert(client.clone(), Bucket::new(now));
            return Duration::ZERO;
        };
        if !is_shared {
            bucket.full_at = now;
            bucket.active_at = now;
            return Duration::ZERO;
        }
        let used = cost.cpu + self.overhead.per_request().mul_f64(requests);
        let rate = if work == Work::Bulk || bucket.bulk_at.is_some_and(|at| now < at + RECENT_FOR) {
            self.period.bulk += used;
            self.rate
        } else {
            self.rate.max(self.equal_share)
        };
        bucket.full_at = (bucket.full_at.max(now) + used.div_f64(rate)).min(now + BURST + PAUSE_MAX);
        let pause = bucket.full_at.saturating_duration_since(now + BURST);
        bucket.active_at = now + pause;
        if work == Work::Bulk {
            bucket.bulk_at = Some(now + pause);
        }
        pause
    }

    /// Records how long a client has waited for a response.
    pub fn note_latency(&mut self, client: &Client, latency: Duration, now: Instant) {
        if let Some(bucket) = self.clients.get_mut(client) {
            bucket.in_progress += latency.min(ACTIVE_FOR).div_duration_f64(WAIT_WINDOW);
            bucket.active_at = bucket.active_at.max(now);
        }
    }

    /// Whether the requests of a client to this replica are latency-bound.
    pub fn is_latency_bound(&self, client: &Client) -> bool {
        self.clients.get(client).is_some_and(Bucket::is_latency_bound)
    }

    /// Records that a log entry's client is latency-bound on its own replica. All replicas share the log, so all must leave capacity for it.
    pub fn note_latency_bound(&mut self, client: &Client, now: Instant) {
        if let Some(bucket) = self.clients.get_mut(client) {
            bucket.remote_until = now + ACTIVE_FOR;
        }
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
        let overhead = self.period.process.saturating_sub(last.process + last.measured);
        self.overhead.cpu = self.overhead.cpu.mul_f64(OVERHEAD_DECAY) + overhead;
        self.overhead.requests = self.overhead.requests * OVERHEAD_DECAY + last.requests;
        self.clients.retain(|_, bucket| now < bucket.active_at + ACTIVE_FOR);
        let is_busy = |bucket: &&Bucket| bucket.full_at > now + BURST / 2;
        let busy = self.clients.values().filter(is_busy).count().max(1) as f64;
        let light = || self.clients.values().filter(|bucket| !is_busy(bucket));
        let has_light = light().any(|it| now < it.active_at + RECENT_FOR);
        let has_latency_bound = light().any(|it| it.is_latency_bound() || now < it.remote_until);
        // The light clients together count as one more.
        self.equal_share = self.cores / (busy + f64::from(has_light));
        // If the run queues are long, a client may not get enough CPU time to look busy.
        let has_bulk = |bucket: &&Bucket| bucket.bulk_at.is_some_and(|at| now < at + ACTIVE_FOR);
        let parts = 1.0 + self.clients.values().filter(has_bulk).count() as f64;
        // A flood of short requests must not starve bulk work.
        let other_work = self.period.process.saturating_sub(last.process + last.bulk).div_duration_f64(length);
        let capacity = if has_latency_bound { (other_work / 2.0).max(CAPACITY_MIN * self.cores) } else { self.cores };
        let rate_min = self.equal_share.min(capacity / parts);
        // While bulk work pauses, there is nothing to observe.
        if !last.threads.running.is_zero() || parts == 1.0 {
            self.is_congested = last.threads.waiting > last.threads.running.mul_f64(WAIT_RATIO_MAX);
        }
        let increased = (self.rate * INCREASE).min(self.cores);
        self.rate = match (self.is_shared(), self.is_congested) {
            (false, _) => self.cores / 2.0,
            (true, true) => (self.rate * DECREASE).max(rate_min.min(increased)),
            (true, false) => increased,
        };
        let decay = (-length.div_duration_f64(WAIT_WINDOW)).exp();
        self.clients.values_mut().for_each(|bucket| bucket.in_progress *= decay);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CORES: usize = 8;
    const QUANTUM: Duration = Duration::from_millis(1);

    fn address(number: u8) -> Client {
        Client::Address([10, 0, 0, number].into())
    }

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
                *at += shares.charge(&address(client as u8), QUANTUM.into(), Work::Bulk, now);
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
    fn overhead_is_charged_by_number_and_size() {
        let start = Instant::now();
        let mut shares = CpuShares::new(1, start);
        let cost = |requests, bytes| Cost { cpu: Duration::ZERO, requests, bytes };
        // Each period has 100 requests, 10 ms of SQL, and as much overhead.
        for period in 1..=10 {
            let now = start + period * PERIOD;
            shares.charge(&Client::Host, Cost { cpu: 10 * QUANTUM, ..cost(100, 0) }, Work::Interactive, now);
            shares.tick(now, || period * 20 * QUANTUM);
        }
        let now = start + 10 * PERIOD;
        (0..3).for_each(|client| _ = shares.charge(&address(client), cost(0, 0), Work::Interactive, now));
        // The rate is half a core.
        let pauses = [(0, cost(500, 0)), (1, cost(0, 500 * 8192)), (2, cost(50, 0))]
            .map(|(client, cost)| shares.charge(&address(client), cost, Work::Bulk, now).as_secs_f64());
        assert_eq!(pauses.map(|seconds| (seconds * 1e3).round()), [80.0, 80.0, 0.0]);
    }

    #[test]
    fn only_a_latency_bound_client_pushes_others_below_an_equal_share() {
        let rate_beside = |(latency, is_remote): (Duration, bool)| {
            let start = Instant::now();
            let mut shares = CpuShares::new(CORES, start);
            for period in 1..=100 {
                let now = start + period * PERIOD;
                shares.charge(&address(0), (PERIOD * CORES as u32).into(), Work::Bulk, now);
                shares.observe(RunTimes { running: PERIOD, waiting: PERIOD });
                shares.charge(&address(1), Cost::default(), Work::Interactive, now);
                shares.note_latency(&address(1), latency, now);
                if is_remote {
                    shares.note_latency_bound(&address(1), now);
                }
                shares.tick(now, || Duration::ZERO);
            }
            shares.rate
        };
        let clients = [(PERIOD / 10, false), (PERIOD, false), (PERIOD * 10, false), (Duration::ZERO, true)];
        assert_eq!(clients.map(rate_beside), [4.0, 0.5, 4.0, 0.5]);
    }

    #[test]
    fn other_processes_cannot_starve_the_clients() {
        let used = simulate(&[4, 4], 16);
        assert!(used.iter().all(|cores| *cores > 0.6), "{used:?}");
    }
}
