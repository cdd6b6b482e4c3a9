//! The event loop that drives the clients.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::connection::{LoadConnection, LoadTarget};
use super::measure::{LoadOutcome, LongestGap, Measure, Window, collect, thread_cpu};
use super::schedule::Schedule;
use super::timer::Timer;
use super::work::{Lost, ResponseVerdict, Workload};

/// How often a thread checks for timeouts and the end of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Backoff after a client's first failure. Doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(320);
/// Progress reporting interval.
const REPORT_INTERVAL: Duration = Duration::from_millis(120);

#[derive(Debug, Clone)]
pub struct LoadPlan {
    /// The number of clients, each with its own connection. At least one per thread.
    pub clients: usize,
    pub threads: usize,
    /// Requests per second for an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// How long to run before measuring.
    pub warm_up: Duration,
    /// How long to measure.
    pub duration: Duration,
    /// How long a client waits for a response before closing the connection.
    pub timeout: Duration,
    /// Whether to spread clients over all targets. Otherwise they all start with the first.
    pub spread: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadProgress {
    /// Time since the run started.
    pub elapsed: Duration,
    /// Completed operations, including the warm-up.
    pub done: u64,
}

/// State shared by all threads.
struct LoadState<'a> {
    plan: &'a LoadPlan,
    targets: &'a [LoadTarget],
    start: Instant,
    window: Window,
    stop: &'a AtomicBool,
    done: AtomicU64,
    gap: LongestGap,
}

/// Divides the clients evenly among the threads.
pub fn clients_per_thread(clients: usize, threads: usize) -> Vec<usize> {
    (0..threads).map(|thread| clients / threads + usize::from(thread < clients % threads)).collect()
}

/// Runs a load until its duration elapses or `stop` is set, then waits for outstanding responses.
///
/// `workloads` holds one [`Workload`] per thread, sized according to [`clients_per_thread`]. `report` is called several
/// times per second.
///
/// # Errors
///
/// Fails if the event loop cannot be set up, for example because the process is out of file descriptors.
///
/// # Panics
///
/// Panics if `targets` is empty or there is not exactly one workload per thread.
pub fn run<W: Workload>(
    plan: &LoadPlan,
    targets: &[LoadTarget],
    workloads: Vec<W>,
    stop: &AtomicBool,
    mut report: impl FnMut(LoadProgress),
) -> io::Result<(LoadOutcome, Vec<W>)> {
    assert!(
        !targets.is_empty() && workloads.len() == plan.threads,
        "a load needs a target and one workload per thread"
    );
    let writes = workloads.iter().any(|work| work.kinds().iter().any(|kind| kind.writes));
    let start = Instant::now();
    let begin = start + plan.warm_up;
    let window = Window { begin, end: begin + plan.duration };
    let gap = LongestGap::new(window);
    let shared = LoadState { plan, targets, start, window, stop, done: AtomicU64::new(0), gap };
    let results: Vec<io::Result<ThreadResult<W>>> = std::thread::scope(|scope| {
        let (sender, receiver) = channel::<()>();
        let mut first = 0;
        let mut threads = Vec::new();
        for (work, clients) in workloads.into_iter().zip(clients_per_thread(plan.clients, plan.threads)) {
            let shared = &shared;
            let sender = sender.clone();
            threads.push(scope.spawn(move || {
                // The receiver below disconnects once every thread has dropped its sender.
                let _sender = sender;
                Worker::new(shared, work, first, clients)?.run()
            }));
            first += clients;
        }
        drop(sender);
        while receiver.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            report(LoadProgress { elapsed: start.elapsed(), done: shared.done.load(Ordering::Relaxed) });
        }
        threads.into_iter().map(|thread| thread.join().expect("load thread panicked")).collect()
    });
    let finished: Vec<ThreadResult<W>> = results.into_iter().collect::<io::Result<_>>()?;
    let end = finished.iter().map(|finished| finished.end).max().unwrap_or(window.end);
    let interrupted = end < window.end;
    let gap = writes.then(|| shared.gap.longest(end));
    let (measures, workloads) = finished.into_iter().map(|finished| (finished.measure, finished.work)).unzip();
    Ok((collect(measures, end.saturating_duration_since(begin), gap, interrupted), workloads))
}

struct ThreadResult<W> {
    work: W,
    measure: Measure,
    /// When the run ended: at the planned time, or earlier if stopped.
    end: Instant,
}

/// A client's current operation.
#[derive(Debug, Clone, Copy)]
struct CurrentOperation {
    /// Index into [`Workload::kinds`].
    kind: usize,
    /// The start time in a closed loop, or the scheduled time in an open loop.
    started: Instant,
}

struct ConnectedClient {
    connection: LoadConnection,
    /// Index of the current target.
    target: usize,
    operation: Option<CurrentOperation>,
    /// Response deadline for the request in flight.
    deadline: Instant,
    /// When the current backoff ends.
    resume: Option<Instant>,
    /// Whether the client is pausing between two requests of its operation.
    is_thinking: bool,
    /// Consecutive failures.
    failures: u32,
}

/// One thread and its clients.
struct Worker<'a, W> {
    shared: &'a LoadState<'a>,
    work: W,
    poll: Poll,
    timer: Timer,
    /// When the timer is set to fire.
    armed: Option<Instant>,
    clients: Vec<ConnectedClient>,
    /// Idle clients, in an open loop.
    free: VecDeque<usize>,
    /// Clients that are pausing between two requests, in the order of their due times.
    thinking: VecDeque<(Instant, usize)>,
    /// `None` in a closed loop.
    schedule: Option<Schedule>,
    measure: Measure,
    /// Set when the run has ended. No new operations start.
    ending: bool,
}

impl<'a, W: Workload> Worker<'a, W> {
    fn new(shared: &'a LoadState<'a>, work: W, base: usize, clients: usize) -> io::Result<Worker<'a, W>> {
        let poll = Poll::new()?;
        let timer = Timer::new(&poll, Token(clients))?;
        let targets = shared.targets.len();
        let client = |client: usize| ConnectedClient {
            connection: LoadConnection::default(),
            target: if shared.plan.spread { (base + client) % targets } else { 0 },
            operation: None,
            deadline: shared.start,
            resume: None,
            is_thinking: false,
            failures: 0,
        };
        let fraction = clients as f64 / shared.plan.clients as f64;
        let schedule = shared.plan.rate.map(|rate| Schedule::new(shared.start, rate * fraction));
        let measure = Measure::new(shared.window, work.kinds().iter().map(|kind| kind.name));
        let clients = (0..clients).map(client).collect();
        let free = VecDeque::new();
        let thinking = VecDeque::new();
        Ok(Worker { shared, work, poll, timer, clients, free, thinking, armed: None, schedule, measure, ending: false })
    }

    fn run(mut self) -> io::Result<ThreadResult<W>> {
        let mut events = Events::with_capacity(1024);
        let mut cpu_before = None;
        let mut end = self.shared.window.end;
        let mut checked = self.shared.start;
        for client in 0..self.clients.len() {
            self.next(client, Instant::now());
        }
        loop {
            let now = Instant::now();
            if cpu_before.is_none() && now >= self.shared.window.begin {
                cpu_before = Some(thread_cpu());
            }
            if !self.ending && (now >= end || self.shared.stop.load(Ordering::Relaxed)) {
                self.ending = true;
                end = end.min(now);
                let cpu = thread_cpu();
                self.measure.outcome.cpu = cpu.saturating_sub(cpu_before.unwrap_or(cpu));
                self.measure.end_at(end);
                self.record_unsent(end);
            }
            if self.ending && self.clients.iter().all(|client| client.operation.is_none()) {
                break;
            }
            while let Some((_, client)) = self.thinking.pop_front_if(|(due, _)| *due <= now) {
                self.clients[client].is_thinking = false;
                self.attempt(client, now);
            }
            self.send_due(now);
            if now.saturating_duration_since(checked) >= POLL_INTERVAL {
                checked = now;
                self.check_timeouts(now);
            }
            self.arm(now)?;
            match self.poll.poll(&mut events, Some(self.timer.poll_timeout(POLL_INTERVAL))) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            }
            for event in &events {
                if event.token().0 < self.clients.len() {
                    self.on_event(event.token().0);
                }
            }
        }
        Ok(ThreadResult { work: self.work, measure: self.measure, end })
    }

    /// Arms the timer for the end of a client's pause, or for the next open-loop request if a client is idle.
    fn arm(&mut self, now: Instant) -> io::Result<()> {
        let schedule = self.schedule.as_ref().filter(|_| !self.ending && !self.free.is_empty());
        let pause_end = self.thinking.front().map(|(due, _)| *due);
        let Some(due) = schedule.map(Schedule::next_due).into_iter().chain(pause_end).min() else { return Ok(()) };
        if self.armed == Some(due) {
            return Ok(());
        }
        self.armed = Some(due);
        self.timer.set(due.saturating_duration_since(now))
    }

    /// Starts a client's next operation, or marks the client idle.
    fn next(&mut self, client: usize, now: Instant) {
        self.clients[client].operation = None;
        if self.ending || now >= self.shared.window.end {
            return;
        }
        match &mut self.schedule {
            None => self.begin(client, now, now),
            Some(schedule) => match schedule.take(now) {
                Some(due) => self.begin(client, due, now),
                None => self.free.push_back(client),
            },
        }
    }

    /// In an open loop, assigns due requests to idle clients.
    fn send_due(&mut self, now: Instant) {
        while let Some(schedule) = self.schedule.as_mut().filter(|_| !self.ending) {
            let Some(&client) = self.free.front() else { return schedule.note_backlog(now) };
            let Some(due) = schedule.take(now) else { return };
            self.free.pop_front();
            self.begin(client, due, now);
        }
    }

    /// At the end of an open loop, records the requests that were due but not sent.
    fn record_unsent(&mut self, end: Instant) {
        let Some(schedule) = &mut self.schedule else { return };
        schedule.note_backlog(end);
        // Exclude a request that is due exactly at the end.
        while let Some(due) = schedule.take(end - Duration::from_nanos(1)) {
            // No kind was chosen for it, so attribute it to the first.
            self.measure.unsent(0, due, end);
        }
        self.measure.outcome.backlog_max = schedule.backlog_max();
    }

    fn begin(&mut self, client: usize, started: Instant, now: Instant) {
        let kind = self.work.begin(client);
        self.clients[client].operation = Some(CurrentOperation { kind, started });
        self.attempt(client, now);
    }

    /// Sends a client's operation, reconnecting if necessary.
    fn attempt(&mut self, client: usize, now: Instant) {
        let it = &mut self.clients[client];
        let target = &self.shared.targets[it.target];
        it.deadline = now + self.shared.plan.timeout;
        let mut done = Ok(());
        if !it.connection.is_usable(now) {
            done = it.connection.connect(target, self.poll.registry(), Token(client));
        }
        it.connection.out.clear();
        it.connection.sent = 0;
        self.work.request(client, &target.host, &mut it.connection.out);
        if let Some(path) = it.connection.out.iter().position(|byte| *byte == b'/') {
            it.connection.out.splice(path..path, target.prefix.bytes());
        }
        if let Err(error) = done.and_then(|()| it.connection.send()) {
            self.on_connection_error(client, &error, now);
        }
    }

    /// Handles a readiness event on a client's connection.
    fn on_event(&mut self, client: usize) {
        let now = Instant::now();
        let it = &mut self.clients[client];
        if it.operation.is_none() || it.resume.is_some() || it.is_thinking {
            // No request is in flight, so the server closed the connection or sent something unexpected.
            if !matches!(it.connection.receive(now), Ok(false)) || !it.connection.incoming.is_empty() {
                it.connection.close();
            }
            return;
        }
        let sent = if it.connection.sent < it.connection.out.len() { it.connection.send() } else { Ok(()) };
        match sent.and_then(|()| it.connection.receive(now)) {
            Ok(false) => {}
            Ok(true) => self.on_response(client, now),
            Err(error) => self.on_connection_error(client, &error, now),
        }
    }

    fn on_response(&mut self, client: usize, now: Instant) {
        let it = &mut self.clients[client];
        let Some(CurrentOperation { kind, started }) = it.operation else { return };
        let verdict = self.work.check_response(client, &it.connection.incoming.response());
        it.connection.finish_response();
        match verdict {
            ResponseVerdict::Done(rows) => {
                it.failures = 0;
                self.measure.done(kind, started, now, rows);
                self.shared.done.fetch_add(1, Ordering::Relaxed);
                if self.work.kinds()[kind].writes {
                    self.shared.gap.record(now);
                }
                self.next(client, now);
            }
            ResponseVerdict::Continue(Duration::ZERO) => self.attempt(client, now),
            ResponseVerdict::Continue(pause) => {
                it.is_thinking = true;
                self.thinking.push_back((now + pause, client));
            }
            ResponseVerdict::Conflict => {
                it.failures = 0;
                self.measure.conflict(now);
                self.next(client, now);
            }
            ResponseVerdict::Refused => {
                self.measure.outcome.refused += 1;
                self.back_off(client, now);
            }
            ResponseVerdict::Repeat => self.back_off(client, now),
            ResponseVerdict::Unknown => {
                self.measure.outcome.unknown += 1;
                it.operation = None;
                self.back_off(client, now);
            }
            ResponseVerdict::Wrong(message) => {
                self.measure.outcome.errors += 1;
                self.measure.outcome.example(message);
                it.operation = None;
                self.back_off(client, now);
            }
        }
    }

    /// Handles a lost or refused connection.
    fn on_connection_error(&mut self, client: usize, error: &io::Error, now: Instant) {
        let it = &mut self.clients[client];
        self.measure.outcome.reconnects += 1;
        let target = self.shared.targets[it.target].address;
        self.measure.outcome.example(format!("{target}: {error}"));
        let sent = it.connection.sent > 0;
        it.connection.close();
        // Once the run has ended, `back_off` finishes the operation.
        if sent && !self.ending && it.operation.is_some() && self.work.lost(client, false) == Lost::Unknown {
            self.measure.outcome.unknown += 1;
            it.operation = None;
        }
        self.back_off(client, now);
    }

    /// Backs off, then moves the client to the next server.
    fn back_off(&mut self, client: usize, now: Instant) {
        let targets = self.shared.targets.len();
        let it = &mut self.clients[client];
        if self.ending && it.operation.take().is_some() {
            // The run has ended, so the operation is not retried and its outcome is unknown.
            self.work.lost(client, true);
            self.measure.outcome.unknown += 1;
        }
        it.connection.close();
        it.target = (it.target + 1) % targets;
        let pause = PAUSE_MIN * 2_u32.pow(it.failures.min(8));
        it.failures += 1;
        it.resume = Some(now + pause.min(PAUSE_MAX));
    }

    /// Ends expired backoffs and times out slow requests.
    fn check_timeouts(&mut self, now: Instant) {
        for client in 0..self.clients.len() {
            let it = &mut self.clients[client];
            match it.resume {
                Some(resume) if resume <= now => {
                    it.resume = None;
                    if it.operation.is_some() { self.attempt(client, now) } else { self.next(client, now) }
                }
                Some(_) => {}
                None if it.operation.is_some() && !it.is_thinking && it.deadline <= now => {
                    let timeout = self.shared.plan.timeout;
                    let timed_out = io::Error::new(io::ErrorKind::TimedOut, format!("no response within {timeout:?}"));
                    self.on_connection_error(client, &timed_out, now);
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
