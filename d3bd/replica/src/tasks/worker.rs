//! Runs the steps of a background task, with backoff, status and logging.

use std::any::Any;
use std::borrow::Cow;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use d3b::ApiError;
use d3b::backoff::Backoff;
use d3b::thread::JoinHandle;
use futures_util::FutureExt as _;

use crate::tasks::process::Stop;

/// Default initial and maximum backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// By default, a failure is logged once it has lasted this long. Shorter ones are normal during an election or while
/// replicas start.
const LOG_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of distinct failures that are logged between two successes.
const LOGGED_MAX: usize = 8;

/// The result of one step of a [`Worker`]. After a failure, the step is repeated with backoff.
pub type Step = Result<Next, StepFailure>;

/// When the next step runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// The step succeeded or had nothing to do, which ends an earlier failure. The next one runs after this pause.
    After(Duration),
    /// The worker ends.
    Done,
}

/// Why a step failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepFailure {
    /// Should be identical for repeated failures of the same kind, because each distinct text is logged.
    pub detail: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// The minimum pause before the next step.
    pub retry_after: Duration,
}

impl From<String> for StepFailure {
    fn from(detail: String) -> StepFailure {
        StepFailure { detail, hint: None, retry_after: Duration::ZERO }
    }
}

impl From<ApiError> for StepFailure {
    fn from(error: ApiError) -> StepFailure {
        StepFailure { hint: error.hint, ..error.detail.into() }
    }
}

impl fmt::Display for StepFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) => write!(formatter, "{} ({hint})", self.detail),
            None => formatter.write_str(&self.detail),
        }
    }
}

/// The panic hook has logged the message.
fn panicked(_: Box<dyn Any + Send>) -> Step {
    let hint = Some("this is a bug; report it with the replica's log".to_owned());
    Err(StepFailure { hint, .."the background task has panicked".to_owned().into() })
}

type StatusCallback = Box<dyn FnMut(Option<&StepFailure>) + Send>;

/// A background task: a step that is repeated until it returns [`Next::Done`] or the task is stopped.
///
/// Once steps have kept failing for a while, each distinct failure is logged once as a warning. So is the recovery. A panic
/// is a failure like any other.
#[must_use]
pub struct Worker {
    name: Cow<'static, str>,
    backoff: Backoff,
    log_delay: Duration,
    on_status: StatusCallback,
    /// When the first failure since the last success occurred.
    failing: Option<Instant>,
    /// The failures that were logged since then.
    logged: HashSet<String>,
}

impl Worker {
    /// Creates a worker. `name` appears in the log and in the name of its thread.
    pub fn new(name: impl Into<Cow<'static, str>>) -> Worker {
        Worker {
            name: name.into(),
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            log_delay: LOG_DELAY,
            on_status: Box::new(|_| {}),
            failing: None,
            logged: HashSet::new(),
        }
    }

    /// Sets the initial and maximum pause after a failure. See [`Backoff`].
    pub fn backoff(self, first: Duration, max: Duration) -> Worker {
        Worker { backoff: Backoff::new(first, max), ..self }
    }

    /// Sets how long a failure must last before it is logged as a warning.
    pub fn log_after(self, log_delay: Duration) -> Worker {
        Worker { log_delay, ..self }
    }

    /// Logs failures only at debug level, because an alert rule reports them.
    pub fn quiet(self) -> Worker {
        self.log_after(Duration::MAX)
    }

    /// Publishes the status after each attempt: its failure, or `None` after a success.
    pub fn on_status(self, publish: impl FnMut(Option<&StepFailure>) + Send + 'static) -> Worker {
        Worker { on_status: Box::new(publish), ..self }
    }

    /// Runs async steps. Dropping the future stops the worker.
    ///
    /// `step` should be an `async move` closure that holds no references, not even static ones. Otherwise the compiler
    /// reports that the implementation of `Send` is "not general enough".
    pub async fn run(mut self, mut step: impl AsyncFnMut() -> Step) {
        while let Some(pause) =
            self.pause_after(AssertUnwindSafe(step()).catch_unwind().await.unwrap_or_else(panicked), Instant::now())
        {
            if pause.is_zero() {
                // Even a zero sleep would wait for the next timer tick.
                tokio::task::coop::consume_budget().await;
            } else {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Runs blocking steps on a new thread until the replica stops.
    pub(crate) fn spawn(
        self,
        stop: &Arc<Stop>,
        step: impl FnMut() -> Step + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let stop = Arc::clone(stop);
        let thread = d3b::thread::Builder::new(&format!("d3bd-{}", self.name));
        thread.spawn(move || self.run_blocking(step, |pause| stop.sleep(pause)))
    }

    /// Runs blocking steps on this thread. `sleep` may return early, and stops the worker by returning false.
    pub(crate) fn run_blocking(mut self, mut step: impl FnMut() -> Step, mut sleep: impl FnMut(Duration) -> bool) {
        let mut step = || catch_unwind(AssertUnwindSafe(&mut step)).unwrap_or_else(panicked);
        while self.pause_after(step(), Instant::now()).is_some_and(&mut sleep) {}
    }

    /// Records the result of a step. Returns the pause before the next one, if there is one.
    fn pause_after(&mut self, step: Step, now: Instant) -> Option<Duration> {
        debug_assert!(self.failing.is_some() || self.logged.is_empty(), "a success forgets the logged failures");
        match step {
            Ok(Next::Done) => None,
            Ok(Next::After(pause)) => {
                (self.on_status)(None);
                if self.failing.take().is_some() {
                    self.backoff.reset();
                }
                if !std::mem::take(&mut self.logged).is_empty() {
                    tracing::info!(worker = %self.name, "background task has recovered");
                }
                Some(pause)
            }
            Err(failure) => {
                (self.on_status)(Some(&failure));
                if self.is_log_due(&failure.detail, now) {
                    tracing::warn!(worker = %self.name, hint = failure.hint, "{}", failure.detail);
                } else {
                    tracing::debug!(worker = %self.name, %failure, "background task failed; will retry");
                }
                Some(self.backoff.next_delay().max(failure.retry_after))
            }
        }
    }

    fn is_log_due(&mut self, detail: &str, now: Instant) -> bool {
        let has_lasted = now - *self.failing.get_or_insert(now) >= self.log_delay;
        has_lasted && self.logged.len() < LOGGED_MAX && self.logged.insert(detail.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn failure(detail: &str) -> Step {
        Err(detail.to_owned().into())
    }

    #[test]
    fn backs_off_until_a_step_succeeds() {
        let throttled = Err(StepFailure { retry_after: 99 * SECOND, ..String::new().into() });
        let succeeded = Ok(Next::After(50 * SECOND));
        let steps = [failure("a"), failure("b"), failure("b"), throttled, succeeded, failure("a")];
        let mut steps = steps.into_iter();
        let mut pauses = Vec::new();
        let sleep = |pause: Duration| {
            pauses.push(pause.as_secs());
            true
        };
        let worker = Worker::new("test").backoff(2 * SECOND, 8 * SECOND);
        worker.run_blocking(|| steps.next().unwrap_or(Ok(Next::Done)), sleep);
        assert!(matches!(pauses[..], [1..=2, 2..=4, 4..=8, 99, 50, 1..=2]), "{pauses:?}");
    }

    #[tokio::test]
    async fn publishes_the_status_of_each_attempt() {
        let (sender, statuses) = channel();
        let worker = Worker::new("test").backoff(Duration::ZERO, Duration::ZERO);
        let worker = worker.on_status(move |failure| sender.send(failure.map(ToString::to_string)).unwrap());
        let mut steps = [failure("a"), Ok(Next::After(Duration::ZERO))].into_iter();
        worker.run(async move || steps.next().unwrap_or(Ok(Next::Done))).await;
        assert_eq!(Vec::from_iter(statuses), [Some("a".to_owned()), None]);
    }

    #[tokio::test]
    async fn panic_is_reported_and_the_step_is_repeated() {
        let (sender, statuses) = channel();
        let worker = || {
            let sender = sender.clone();
            let worker = Worker::new("test").backoff(Duration::ZERO, Duration::ZERO);
            worker.on_status(move |failure| sender.send(failure.is_some()).unwrap())
        };
        let steps = [None, Some(Next::After(Duration::ZERO)), Some(Next::Done)];
        let mut blocking = steps.into_iter();
        worker().run_blocking(|| Ok(blocking.next().flatten().unwrap()), |_| true);
        let mut awaited = steps.into_iter();
        worker().run(async move || Ok(awaited.next().flatten().unwrap())).await;
        assert_eq!(Vec::from_iter(statuses.try_iter()), [true, false, true, false]);
    }

    #[test]
    fn logs_each_lasting_failure_once() {
        let start = Instant::now();
        let mut worker = Worker::new("test");
        let failures = [("a", 0), ("b", 4), ("b", 8), ("b", 9), ("b", 20), ("c", 21), ("b", 22), ("b", 30), ("c", 31)];
        let logged = failures.into_iter().filter(|(detail, at)| worker.is_log_due(detail, start + *at * SECOND));
        assert_eq!(Vec::from_iter(logged), [("b", 8), ("c", 21)]);
        let changing = (0..100).filter(|slot| worker.is_log_due(&format!("slot {slot}"), start + 36 * SECOND));
        assert_eq!(changing.count(), LOGGED_MAX - 2);
        worker.pause_after(Ok(Next::After(SECOND)), start + 37 * SECOND);
        assert!(!worker.is_log_due("c", start + 38 * SECOND) && worker.is_log_due("c", start + 43 * SECOND));
    }

    #[test]
    fn stop_interrupts_the_pause() {
        let stop = Arc::default();
        let (sender, stepped) = channel();
        let step = move || sender.send(()).map(|()| Next::After(86_400 * SECOND)).map_err(|it| it.to_string().into());
        let thread = Worker::new("test").spawn(&stop, step).unwrap();
        stepped.recv().unwrap();
        stop.ask();
        thread.join().unwrap();
        assert!(stepped.recv().is_err(), "no step runs after the stop");
    }
}
