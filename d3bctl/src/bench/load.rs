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
use super::work::{AnswerVerdict, Lost, Workload};

/// How often a thread checks its timeouts, and whether the load has ended.
const CHECK: Duration = Duration::from_millis(20);
/// The pause of a client after its first failure. It doubles after each further one.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(320);
/// How often the progress is reported.
const REPORT: Duration = Duration::from_millis(120);

#[derive(Debug, Clone)]
pub struct LoadPlan {
    /// The number of clients. Each has its own connection. At least one for each thread.
    pub clients: usize,
    pub threads: usize,
    /// Requests a second in an open loop; `None` for a closed loop.
    pub rate: Option<f64>,
    /// How long to run before measuring.
    pub warm_up: Duration,
    /// How long to measure.
    pub duration: Duration,
    /// How long a client waits for an answer before it closes the connection.
    pub patience: Duration,
    /// Whether the clients are spread over all targets. Otherwise all of them begin with the first one.
    pub spread: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadProgress {
    /// The time since the load began.
    pub elapsed: Duration,
    /// The number of operations done, including those of the warm-up.
    pub done: u64,
}

/// The state that all threads share.
struct LoadState<'a> {
    plan: &'a LoadPlan,
    targets: &'a [LoadTarget],
    start: Instant,
    window: Window,
    stop: &'a AtomicBool,
    done: AtomicU64,
    gap: LongestGap,
}

/// Distributes the clients over the threads, and returns the number for each thread.
pub fn shares(clients: usize, threads: usize) -> Vec<usize> {
    (0..threads).map(|thread| clients / threads + usize::from(thread < clients % threads)).collect()
}

/// Runs a load until its time is over or `stop` is set, and then waits for the last answers. `works` has one [`Workload`] for each
/// thread, for as many clients as [`shares`] returns. `report` is called several times a second.
///
/// # Errors
/// The operating system has no more file descriptors.
///
/// # Panics
/// There are no targets, or not as many works as threads.
pub fn run<W: Workload>(
    plan: &LoadPlan,
    targets: &[LoadTarget],
    works: Vec<W>,
    stop: &AtomicBool,
    mut report: impl FnMut(LoadProgress),
) -> io::Result<(LoadOutcome, Vec<W>)> {
    assert!(!targets.is_empty() && works.len() == plan.threads, "a load needs a target, and a work for each thread");
    let writes = works.iter().any(|work| work.kinds().iter().any(|kind| kind.writes));
    let start = Instant::now();
    let begin = start + plan.warm_up;
    let window = Window { begin, end: begin + plan.duration };
    let gap = LongestGap::new(window);
    let shared = LoadState { plan, targets, start, window, stop, done: AtomicU64::new(0), gap };
    let results: Vec<io::Result<ThreadResult<W>>> = std::thread::scope(|scope| {
        let (sender, receiver) = channel::<()>();
        let mut first = 0;
        let mut threads = Vec::new();
        for (work, clients) in works.into_iter().zip(shares(plan.clients, plan.threads)) {
            let shared = &shared;
            let sender = sender.clone();
            threads.push(scope.spawn(move || {
                // When all threads have dropped their senders, the receiver below gets an error.
                let _sender = sender;
                Worker::new(shared, work, first, clients)?.run()
            }));
            first += clients;
        }
        drop(sender);
        while receiver.recv_timeout(REPORT) == Err(RecvTimeoutError::Timeout) {
            report(LoadProgress { elapsed: start.elapsed(), done: shared.done.load(Ordering::Relaxed) });
        }
        threads.into_iter().map(|thread| thread.join().expect("the load's threads do not panic")).collect()
    });
    let finished: Vec<ThreadResult<W>> = results.into_iter().collect::<io::Result<_>>()?;
    let end = finished.iter().map(|finished| finished.end).max().unwrap_or(window.end);
    let interrupted = end < window.end;
    let gap = writes.then(|| shared.gap.longest(end));
    let (measures, works) = finished.into_iter().map(|finished| (finished.measure, finished.work)).unzip();
    Ok((collect(measures, end.saturating_duration_since(begin), gap, interrupted), works))
}

/// The result of a thread.
struct ThreadResult<W> {
    work: W,
    measure: Measure,
    /// When the load ended: at the planned time, or earlier if it was stopped.
    end: Instant,
}

/// The current operation of a client.
#[derive(Debug, Clone, Copy)]
struct CurrentOperation {
    /// The index of its kind.
    kind: usize,
    /// When it began in a closed loop, or was due in an open loop.
    began: Instant,
}

struct ConnectedClient {
    connection: LoadConnection,
    /// The index of its current target.
    target: usize,
    operation: Option<CurrentOperation>,
    /// Until when to wait for the answer, while there is a request.
    deadline: Instant,
    /// The end of the pause after a failure.
    resume: Option<Instant>,
    /// The number of failures since the last success.
    failures: u32,
}

/// A thread with its clients.
struct Worker<'a, W> {
    shared: &'a LoadState<'a>,
    work: W,
    poll: Poll,
    timer: Timer,
    /// The time to which the timer is set.
    armed: Option<Instant>,
    clients: Vec<ConnectedClient>,
    /// The idle clients of an open loop.
    free: VecDeque<usize>,
    /// `None` in a closed loop.
    schedule: Option<Schedule>,
    measure: Measure,
    /// Whether the load has ended, so that no operation begins any more.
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
            failures: 0,
        };
        let share = clients as f64 / shared.plan.clients as f64;
        let schedule = shared.plan.rate.map(|rate| Schedule::new(shared.start, rate * share));
        let measure = Measure::new(shared.window, work.kinds().iter().map(|kind| kind.name));
        let clients = (0..clients).map(client).collect();
        let free = VecDeque::new();
        Ok(Worker { shared, work, poll, timer, clients, free, armed: None, schedule, measure, ending: false })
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
                self.leave_unsent(end);
            }
            if self.ending && self.clients.iter().all(|client| client.operation.is_none()) {
                break;
            }
            self.send_due(now);
            if now.saturating_duration_since(checked) >= CHECK {
                checked = now;
                self.check_times(now);
            }
            self.arm(now)?;
            match self.poll.poll(&mut events, Some(CHECK)) {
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

    /// Sets the timer to the next request of an open loop, if there is a free client.
    fn arm(&mut self, now: Instant) -> io::Result<()> {
        let Some(schedule) = self.schedule.as_ref().filter(|_| !self.ending && !self.free.is_empty()) else {
            return Ok(());
        };
        let due = schedule.next_due();
        if self.armed == Some(due) {
            return Ok(());
        }
        self.armed = Some(due);
        self.timer.set(due.saturating_duration_since(now))
    }

    /// Begins the next operation of a client, or makes it a free one.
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

    /// In an open loop, sends the requests that are due, while there are free clients.
    fn send_due(&mut self, now: Instant) {
        while let Some(schedule) = self.schedule.as_mut().filter(|_| !self.ending) {
            let Some(&client) = self.free.front() else { return schedule.note_backlog(now) };
            let Some(due) = schedule.take(now) else { return };
            self.free.pop_front();
            self.begin(client, due, now);
        }
    }

    /// At the end of an open loop, records the requests that were due but not sent.
    fn leave_unsent(&mut self, end: Instant) {
        let Some(schedule) = &mut self.schedule else { return };
        schedule.note_backlog(end);
        // A request that is due exactly at the end does not count.
        while let Some(due) = schedule.take(end - Duration::from_nanos(1)) {
            // Its kind was never chosen, so it counts for the first one.
            self.measure.unsent(0, due, end);
        }
        self.measure.outcome.backlog_max = schedule.backlog_max();
    }

    fn begin(&mut self, client: usize, began: Instant, now: Instant) {
        let kind = self.work.begin(client);
        self.clients[client].operation = Some(CurrentOperation { kind, began });
        self.attempt(client, now);
    }

    /// Sends the operation of a client, on a new connection if necessary.
    fn attempt(&mut self, client: usize, now: Instant) {
        let it = &mut self.clients[client];
        let target = &self.shared.targets[it.target];
        it.deadline = now + self.shared.plan.patience;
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
            self.broken(client, &error, now);
        }
    }

    /// Handles an event on the connection of a client.
    fn on_event(&mut self, client: usize) {
        let now = Instant::now();
        let it = &mut self.clients[client];
        if it.operation.is_none() || it.resume.is_some() {
            // There is no request, so the server has closed the connection, or has sent something unexpected.
            if !matches!(it.connection.receive(now), Ok(false)) || !it.connection.incoming.is_empty() {
                it.connection.close();
            }
            return;
        }
        let sent = if it.connection.sent < it.connection.out.len() { it.connection.send() } else { Ok(()) };
        match sent.and_then(|()| it.connection.receive(now)) {
            Ok(false) => {}
            Ok(true) => self.answered(client, now),
            Err(error) => self.broken(client, &error, now),
        }
    }

    fn answered(&mut self, client: usize, now: Instant) {
        let it = &mut self.clients[client];
        let Some(CurrentOperation { kind, began }) = it.operation else { return };
        let verdict = self.work.judge(client, &it.connection.incoming.answer());
        it.connection.answered();
        match verdict {
            AnswerVerdict::Done(rows) => {
                it.failures = 0;
                self.measure.done(kind, began, now, rows);
                self.shared.done.fetch_add(1, Ordering::Relaxed);
                if self.work.kinds()[kind].writes {
                    self.shared.gap.record(now);
                }
                self.next(client, now);
            }
            AnswerVerdict::Refused => {
                self.measure.outcome.refused += 1;
                self.retreat(client, now);
            }
            AnswerVerdict::Repeat => self.retreat(client, now),
            AnswerVerdict::Unknown => {
                self.measure.outcome.unknown += 1;
                it.operation = None;
                self.retreat(client, now);
            }
            AnswerVerdict::Wrong(message) => {
                self.measure.outcome.errors += 1;
                self.measure.outcome.example(message);
                it.operation = None;
                self.retreat(client, now);
            }
        }
    }

    /// Handles a connection that was lost or refused.
    fn broken(&mut self, client: usize, error: &io::Error, now: Instant) {
        let it = &mut self.clients[client];
        self.measure.outcome.reconnects += 1;
        let target = self.shared.targets[it.target].address;
        self.measure.outcome.example(format!("{target}: {error}"));
        let sent = it.connection.sent > 0;
        it.connection.close();
        // After the end of the load, `retreat` ends the operation.
        if sent && !self.ending && it.operation.is_some() && self.work.lost(client, false) == Lost::Unknown {
            self.measure.outcome.unknown += 1;
            it.operation = None;
        }
        self.retreat(client, now);
    }

    /// Makes a client pause, and then go on with the next server.
    fn retreat(&mut self, client: usize, now: Instant) {
        let targets = self.shared.targets.len();
        let it = &mut self.clients[client];
        if self.ending && it.operation.take().is_some() {
            // The load has ended, so the operation is not sent again, and its outcome is unknown.
            self.work.lost(client, true);
            self.measure.outcome.unknown += 1;
        }
        it.connection.close();
        it.target = (it.target + 1) % targets;
        let pause = PAUSE_MIN * 2_u32.pow(it.failures.min(8));
        it.failures += 1;
        it.resume = Some(now + pause.min(PAUSE_MAX));
    }

    /// Ends pauses, and gives up answers that take too long.
    fn check_times(&mut self, now: Instant) {
        for client in 0..self.clients.len() {
            let it = &mut self.clients[client];
            match it.resume {
                Some(resume) if resume <= now => {
                    it.resume = None;
                    if it.operation.is_some() { self.attempt(client, now) } else { self.next(client, now) }
                }
                Some(_) => {}
                None if it.operation.is_some() && it.deadline <= now => {
                    let patience = self.shared.plan.patience;
                    let late = io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {patience:?}"));
                    self.broken(client, &late, now);
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
