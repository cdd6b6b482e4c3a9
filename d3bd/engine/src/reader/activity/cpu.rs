//! Charges running SQL and requests to their client, and pauses it as the [`CpuShares`] decide.

use std::cell::{Cell, OnceCell};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::{Client, lock};
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::time_slice::{process_cpu_time, thread_cpu_time};

use super::shares::{Cost, CpuShares, RunTimes, Work};

/// How long SQL runs between two charges. Shorter work never pauses.
const QUANTUM: Duration = Duration::from_millis(1);
/// SQL that has used this much CPU time is bulk work, even if its client runs nothing else.
const INTERACTIVE_MAX: Duration = Duration::from_millis(25);
/// How often paused SQL checks whether it must stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The CPU time of one request or transaction. Clones share the total.
#[derive(Debug, Clone, Default)]
pub struct CpuAccount(Arc<(Client, AtomicU64)>);

impl CpuAccount {
    #[must_use]
    pub fn new(client: Client) -> CpuAccount {
        CpuAccount(Arc::new((client, AtomicU64::new(0))))
    }

    #[must_use]
    pub fn client(&self) -> &Client {
        &self.0.0
    }

    /// The CPU time of its SQL so far, including a statement that is still running.
    #[must_use]
    pub fn used(&self) -> Duration {
        Duration::from_nanos(self.0.1.load(Ordering::Relaxed))
    }

    pub(crate) fn add(&self, used: Duration) {
        self.0.1.fetch_add(used.as_nanos() as u64, Ordering::Relaxed);
    }
}

/// Throttles the clients that use more than their share of the CPUs, once it is [enabled](CpuThrottle::enable).
#[derive(Default)]
pub struct CpuThrottle {
    shares: OnceLock<Mutex<CpuShares>>,
    /// A copy of [`CpuShares::is_shared`].
    is_shared: AtomicBool,
    paused_ns: AtomicU64,
}

impl CpuThrottle {
    /// Starts dividing the CPUs of this process.
    pub fn enable(&self) {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        self.shares.get_or_init(|| Mutex::new(CpuShares::new(cores, Instant::now())));
    }

    /// Charges a client, and returns how long the work must pause. That is at most a second.
    pub fn admit(&self, client: &Client, cost: Cost, work: Work) -> Duration {
        self.count_pause(self.charge(client, cost, work, Instant::now()))
    }

    /// Charges a client for work that cannot pause. Its next work waits instead.
    pub fn note(&self, client: &Client, cost: Cost, work: Work) {
        self.charge(client, cost, work, Instant::now());
    }

    /// Whether several clients compete. If not, the kind of work and the latency do not matter.
    pub fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    /// Records that a client has been waiting for a response since `started_at`.
    pub fn note_response(&self, client: &Client, started_at: Instant) {
        let now = Instant::now();
        self.if_shared(|shares| shares.note_latency(client, now - started_at, now));
    }

    /// Returns the value for [`Author::is_latency_bound`](d3b::Author::is_latency_bound).
    pub fn is_latency_bound(&self, client: &Client) -> bool {
        self.if_shared(|shares| shares.is_latency_bound(client)).unwrap_or(false)
    }

    /// Charges a client for a log entry of `bytes`.
    pub(crate) fn note_entry(&self, client: &Client, bytes: u64, is_latency_bound: bool) {
        self.note(client, Cost { requests: 1, bytes, ..Cost::default() }, Work::Interactive);
        if is_latency_bound {
            self.if_shared(|shares| shares.note_latency_bound(client, Instant::now()));
        }
    }

    fn if_shared<T>(&self, work: impl FnOnce(&mut CpuShares) -> T) -> Option<T> {
        self.shares.get().filter(|_| self.is_shared()).map(|shares| work(&mut lock(shares)))
    }

    /// The sum of all pauses so far.
    pub fn paused(&self) -> Duration {
        Duration::from_nanos(self.paused_ns.load(Ordering::Relaxed))
    }

    /// Runs `work`, which may block, in `context`, and charges it to `account`. Returns its result with the CPU time after its last quantum.
    /// `report` receives the CPU time of each quantum. `has_queue` says whether the client has more work waiting behind it.
    pub(super) fn run<T>(
        &self,
        account: &CpuAccount,
        has_queue: bool,
        report: impl Fn(Duration),
        context: OperationContext<'_>,
        work: impl FnOnce() -> T,
    ) -> (T, Duration) {
        let client = account.client();
        let start = thread_cpu_time();
        let charged = Cell::new(start);
        let uncharged = || {
            let total = thread_cpu_time();
            let used = total.saturating_sub(charged.replace(total));
            account.add(used);
            used
        };
        let resumed_at = Cell::new(None);
        let registration = OnceCell::new();
        let kind = Cell::new(Work::Interactive);
        let throttle = |must_stop: &dyn Fn() -> bool| {
            let now = Instant::now();
            resumed_at.update(|at| at.or(Some(now)));
            if resumed_at.get().is_some_and(|at| now < at + QUANTUM) {
                return;
            }
            let used = uncharged();
            report(used);
            let register = || self.shares.get().map(|shares| lock(shares).register(client)).unwrap_or_default();
            let is_one_of_several = Arc::strong_count(registration.get_or_init(register)) > 2;
            if has_queue || is_one_of_several || charged.get() - start > INTERACTIVE_MAX {
                kind.set(Work::Bulk);
            }
            let until = now + self.count_pause(self.charge(client, used.into(), kind.get(), now));
            while let Some(left) = until.checked_duration_since(Instant::now()).filter(|_| !must_stop()) {
                std::thread::sleep(left.min(STOP_POLL_INTERVAL));
            }
            resumed_at.set(Some(Instant::now()));
        };
        let (value, _) = OperationContext { throttle: Some(&throttle), ..context }.run(work);
        let used = uncharged();
        self.note(client, used.into(), kind.get());
        (value, used)
    }

    fn charge(&self, client: &Client, cost: Cost, work: Work, now: Instant) -> Duration {
        let Some(shares) = self.shares.get() else { return Duration::ZERO };
        let mut locked = lock(shares);
        locked.tick(now, process_cpu_time);
        let pause = locked.charge(client, cost, work, now);
        let is_shared = locked.is_shared();
        self.is_shared.store(is_shared, Ordering::Relaxed);
        drop(locked);
        if is_shared
            && work == Work::Bulk
            && let Some(times) = recent_run_times(now)
        {
            lock(shares).observe(times);
        }
        pause
    }

    fn count_pause(&self, pause: Duration) -> Duration {
        if !pause.is_zero() {
            self.paused_ns.fetch_add(pause.as_nanos() as u64, Ordering::Relaxed);
        }
        pause
    }
}

/// Returns what has happened to this thread since the last result, unless that was very recent. Only Linux has
/// [these statistics](https://docs.kernel.org/scheduler/sched-stats.html#proc-pid-schedstat), so nothing is throttled elsewhere.
fn recent_run_times(now: Instant) -> Option<RunTimes> {
    const SAMPLE_INTERVAL: Duration = Duration::from_millis(4);
    // The kernel's counters belong to the thread, and one sample may span several statements.
    thread_local! {
        static LAST: Cell<Option<(Instant, RunTimes)>> = const { Cell::new(None) };
    }
    if LAST.get().is_some_and(|(at, _)| now < at + SAMPLE_INTERVAL) {
        return None;
    }
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut fields = text.split(' ').map_while(|field| field.parse().ok().map(Duration::from_nanos));
    let total = RunTimes { running: fields.next().unwrap_or_default(), waiting: fields.next().unwrap_or_default() };
    let (_, last) = LAST.replace(Some((now, total)))?;
    Some(RunTimes {
        running: total.running.checked_sub(last.running)?,
        waiting: total.waiting.checked_sub(last.waiting)?,
    })
}

#[cfg(test)]
mod tests {
    use d3b::Identity;

    use super::*;

    #[test]
    fn operator_never_pauses() {
        let throttle = CpuThrottle::default();
        throttle.enable();
        let now = Instant::now();
        let [first, second] = ["ann", "bob"].map(|name| Client::Account(name.parse().unwrap()));
        let pauses =
            |client: &Client| !throttle.charge(client, Duration::from_secs(600).into(), Work::Bulk, now).is_zero();
        let clients = [first, second, Client::of(&Identity::Operator, None)];
        // The first charge only registers a client.
        clients.iter().for_each(|client| _ = pauses(client));
        assert_eq!(clients.each_ref().map(pauses), [true, true, false]);
    }
}
