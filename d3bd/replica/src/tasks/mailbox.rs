//! A flat-combining mailbox: the thread that sends an event also runs the handler, unless another thread already is.
//!
//! The handler takes microseconds, less than it would take to wake a thread. The mailbox also has its own thread, which
//! runs the handler when a timer is due and takes over from a sender that has run it [`CALLS_MAX`] times.
//!
//! A thread with a [low priority](has_low_priority) never locks the handler. On a busy machine, it could be descheduled for longer than
//! an election timeout while it holds the lock (priority inversion).
//!
//! Some kinds of events can be deferred. For example, new writes stay queued while the log is writing a batch, until an
//! event of another kind arrives. Under load, the handler then receives many of them in one call.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, TryLockError};
use std::thread::Thread;
use std::time::{Duration, Instant};

use d3b::lock;
use d3b::thread::JoinHandle;

use super::blocking::has_low_priority;

/// Maximum number of handler calls that a sender makes per event.
const CALLS_MAX: u32 = 4;
/// Maximum number of events per handler call.
const BURST_MAX: usize = 1_024;
/// Maximum sleep of the mailbox thread, after which it checks whether to exit.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// The result of a handler call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct After {
    /// Bitmask of the event kinds to defer until an event of another kind arrives.
    pub(crate) waiting: u8,
    /// When to call the handler again if no event arrives.
    pub(crate) due: Instant,
}

/// The state machine behind a mailbox. Only one thread calls it at a time.
pub(crate) trait Handler<E>: Any + Send {
    /// Handles a batch of events. Events that the handler sends to its own mailbox are delivered in the next call.
    fn handle(&mut self, burst: VecDeque<E>) -> After;

    /// Publishes the handler's state. See [`Mailbox::publish`].
    fn publish(&mut self);
}

/// Why an event could not be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    /// The queue is full.
    Full,
    /// The handler has stopped.
    Closed,
}

/// A queue of events, and their handler.
pub(crate) struct Mailbox<E> {
    events_max: usize,
    kind: fn(&E) -> u8,
    queue: Mutex<EventQueue<E>>,
    /// `None` before the handler starts and after it stops.
    running: Mutex<Option<RunningHandler<E>>>,
    /// See [`After::waiting`]. Written only while holding `running`.
    waiting: AtomicU8,
    thread: OnceLock<Thread>,
}

struct EventQueue<E> {
    events: VecDeque<E>,
    /// Bitmask of the queued event kinds.
    kinds: u8,
    closed: bool,
}

struct RunningHandler<E> {
    handler: Box<dyn Handler<E>>,
    /// When the mailbox thread's sleep times out.
    wakes_at: Instant,
}

impl<E: Send + 'static> Mailbox<E> {
    /// Creates a mailbox without a handler, which buffers up to `events_max` events. `kind` maps an event to a single
    /// bit.
    pub(crate) fn new(events_max: usize, kind: fn(&E) -> u8) -> Arc<Mailbox<E>> {
        let queue = EventQueue { events: VecDeque::new(), kinds: 0, closed: false };
        Arc::new(Mailbox {
            events_max,
            kind,
            queue: Mutex::new(queue),
            running: Mutex::new(None),
            waiting: AtomicU8::new(0),
            thread: OnceLock::new(),
        })
    }

    /// Starts the handler. The thread exits soon after `is_over` returns true, and returns the handler unless it
    /// panicked.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start<H: Handler<E>>(
        self: &Arc<Self>,
        name: &str,
        handler: H,
        is_over: impl Fn() -> bool + Send + 'static,
    ) -> std::io::Result<JoinHandle<Option<H>>> {
        assert!(self.thread.get().is_none(), "a mailbox has only one handler");
        let running = RunningHandler { handler: Box::new(handler), wakes_at: Instant::now() };
        *self.running.lock().expect("no handler has run yet") = Some(running);
        let mailbox = Arc::clone(self);
        let thread = d3b::thread::Builder::new(name).spawn(move || {
            let handler: Box<dyn Any> = mailbox.run(&is_over)?;
            handler.downcast().ok().map(|handler| *handler)
        })?;
        let _ = self.thread.set(thread.thread().clone());
        Ok(thread)
    }

    /// Sends an event, ignoring the queue limit. Use only for kinds of events that are few at any time. The sender runs
    /// the handler at most once, because it has other work to do.
    pub(crate) fn send(&self, event: E) {
        if self.push(event, usize::MAX).is_ok() {
            self.call(1);
        }
    }

    /// Sends an event, subject to the queue limit.
    ///
    /// # Errors
    ///
    /// Fails if the queue is full or the handler has stopped.
    pub(crate) fn try_send(&self, event: E) -> Result<(), Refused> {
        self.push(event, self.events_max)?;
        self.call(CALLS_MAX);
        Ok(())
    }

    /// Returns the number of queued events.
    pub(crate) fn len(&self) -> usize {
        self.queue().events.len()
    }

    /// Makes the handler publish its state now. Does nothing if the handler is not running, or on a thread with a low priority.
    pub(crate) fn publish(&self) {
        if has_low_priority() {
            return;
        }
        if let Ok(mut running) = self.running.lock()
            && let Some(running) = running.as_mut()
        {
            running.handler.publish();
        }
        // A sender that found the handler locked has left its event to this thread.
        self.call(0);
    }

    /// Drains the queue of a mailbox that has no handler.
    #[cfg(test)]
    pub(crate) fn take(&self) -> Vec<E> {
        self.queue().events.drain(..).collect()
    }

    fn queue(&self) -> MutexGuard<'_, EventQueue<E>> {
        self.queue.lock().expect("mutex poisoned")
    }

    fn push(&self, event: E, max: usize) -> Result<(), Refused> {
        let kind = (self.kind)(&event);
        debug_assert!(kind.is_power_of_two(), "an event kind is a single bit");
        let mut queue = self.queue();
        if queue.closed {
            return Err(Refused::Closed);
        }
        if queue.events.len() >= max {
            return Err(Refused::Full);
        }
        queue.events.push_back(event);
        queue.kinds |= kind;
        Ok(())
    }

    /// Returns whether any queued event is not deferred. Senders check after queuing an event, and handler callers
    /// after updating `waiting`, so at least one of them sees both changes.
    fn is_due(&self) -> bool {
        let kinds = self.queue().kinds;
        kinds & !self.waiting.load(Ordering::SeqCst) != 0
    }

    /// Calls the handler while events are due, up to `calls_max` times. Wakes the mailbox's thread for the rest.
    fn call(&self, calls_max: u32) {
        let calls_max = if has_low_priority() { 0 } else { calls_max };
        for _ in 0..calls_max {
            if !self.is_due() {
                return;
            }
            match self.running.try_lock() {
                Ok(mut running) => {
                    let Some(running) = &mut *running else { return };
                    self.call_once(running);
                }
                // The thread running the handler rechecks `is_due` when it finishes.
                Err(TryLockError::WouldBlock) => return,
                // The handler panicked. The mailbox thread cleans up.
                Err(TryLockError::Poisoned(_)) => return self.wake(),
            }
        }
        if self.is_due() {
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Calls the handler with the queued events, and returns when the next call is due.
    fn call_once(&self, running: &mut RunningHandler<E>) -> Instant {
        let burst = {
            let mut queue = self.queue();
            debug_assert!(queue.events.is_empty() || queue.kinds != 0, "a queued event would never become due");
            if queue.events.len() <= BURST_MAX {
                queue.kinds = 0;
                std::mem::take(&mut queue.events)
            } else {
                // The remaining events may be of any kind, so leave `kinds` unchanged.
                queue.events.drain(..BURST_MAX).collect()
            }
        };
        let After { waiting, due } = running.handler.handle(burst);
        self.waiting.store(waiting, Ordering::SeqCst);
        if due < running.wakes_at {
            running.wakes_at = due;
            self.wake();
        }
        due
    }

    /// The mailbox's own thread.
    fn run(&self, is_over: &impl Fn() -> bool) -> Option<Box<dyn Handler<E>>> {
        while !is_over() {
            let wakes_at = {
                // After a panic the handler's state is unknown.
                let Ok(mut running) = self.running.lock() else { break };
                let running = running.as_mut()?;
                // This thread is awake and needs no wakeup.
                running.wakes_at = Instant::now();
                let due = self.call_once(running);
                running.wakes_at = due.min(Instant::now() + SLEEP_MAX);
                running.wakes_at
            };
            if !self.is_due() {
                std::thread::park_timeout(wakes_at.saturating_duration_since(Instant::now()));
            }
        }
        self.queue().closed = true;
        let _undelivered = std::mem::take(&mut self.queue().events);
        let running = lock(&self.running).take()?;
        (!self.running.is_poisoned()).then_some(running.handler)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64};
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::tasks::blocking::{BACKGROUND_NICENESS, lower_priority};

    const IMMEDIATE: u8 = 1;
    const DEFERRABLE: u8 = 2;

    enum TestEvent {
        /// Completed at the end of the first round that starts after this event.
        Request(Sender<u64>),
        /// A round has ended.
        Ended,
        Panic,
    }

    /// A handler that batches like the log: requests that arrive during a round go into the next one.
    struct Rounds {
        start_round: Sender<()>,
        in_flight: Vec<Sender<u64>>,
        next: Vec<Sender<u64>>,
        calls: Arc<AtomicU64>,
        busy: bool,
    }

    fn kind(event: &TestEvent) -> u8 {
        match event {
            TestEvent::Request(_) => DEFERRABLE,
            TestEvent::Ended | TestEvent::Panic => IMMEDIATE,
        }
    }

    impl Handler<TestEvent> for Rounds {
        fn publish(&mut self) {
            self.calls.fetch_add(1, Ordering::Relaxed);
        }

        fn handle(&mut self, burst: VecDeque<TestEvent>) -> After {
            let call = self.calls.fetch_add(1, Ordering::Relaxed);
            for event in burst {
                match event {
                    TestEvent::Request(reply) => self.next.push(reply),
                    TestEvent::Ended => {
                        self.busy = false;
                        self.in_flight.drain(..).for_each(|reply| reply.send(call).unwrap());
                    }
                    TestEvent::Panic => panic!("deliberate panic"),
                }
            }
            if !self.busy && !self.next.is_empty() {
                self.busy = true;
                self.in_flight = std::mem::take(&mut self.next);
                self.start_round.send(()).unwrap();
            }
            // No timer fires during the test, so none can mask a lost wakeup.
            let due = Instant::now() + Duration::from_secs(3_600);
            After { waiting: if self.busy { DEFERRABLE } else { 0 }, due }
        }
    }

    fn rounds() -> (Arc<Mailbox<TestEvent>>, Receiver<()>, Rounds) {
        let (start_round, round_starts) = channel();
        let work = Rounds { start_round, in_flight: Vec::new(), next: Vec::new(), calls: Arc::default(), busy: false };
        (Mailbox::new(10_000, kind), round_starts, work)
    }

    /// Gives a mailbox a thread that only reports its first wakeup.
    fn watch_wakeup(mailbox: &Mailbox<TestEvent>) -> Receiver<()> {
        let (woken, wakeup) = channel();
        let sleeper = std::thread::spawn(move || {
            std::thread::park();
            woken.send(())
        });
        mailbox.thread.set(sleeper.thread().clone()).unwrap();
        wakeup
    }

    /// A lost wakeup delays an event by up to [`SLEEP_MAX`]. The test sends enough sequential events that lost wakeups
    /// would add up to minutes.
    #[test]
    fn no_wakeup_is_lost() {
        const CLIENTS: u64 = 4;
        const REQUESTS: u64 = 5_000;
        let (mailbox, round_starts, work) = rounds();
        let over = Arc::new(AtomicBool::new(false));
        let count = Arc::clone(&work.calls);
        let is_over = Arc::clone(&over);
        let thread = mailbox.start("mailbox", work, move || is_over.load(Ordering::Relaxed)).unwrap();
        let ends = mailbox.clone();
        let writer = std::thread::spawn(move || round_starts.into_iter().for_each(|()| ends.send(TestEvent::Ended)));
        let clients = (0..CLIENTS).map(|_| {
            let mailbox = mailbox.clone();
            std::thread::spawn(move || {
                for _ in 0..REQUESTS {
                    let (reply, response) = channel();
                    mailbox.try_send(TestEvent::Request(reply)).unwrap();
                    response.recv().unwrap();
                }
            })
        });
        let started_at = Instant::now();
        clients.collect::<Vec<_>>().into_iter().for_each(|client| client.join().unwrap());
        let wakes = started_at.elapsed().as_millis() / SLEEP_MAX.as_millis();
        assert!(wakes < u128::from(REQUESTS) / 2, "events waited for the thread to wake: {wakes} times");
        assert!(count.load(Ordering::Relaxed) > 0);
        over.store(true, Ordering::Relaxed);
        let work = thread.join().unwrap().expect("the handler did not panic");
        drop(work);
        writer.join().unwrap();
        let (reply, _response) = channel();
        assert_eq!(mailbox.try_send(TestEvent::Request(reply)), Err(Refused::Closed));
    }

    #[test]
    fn publishing_hands_over_events_that_it_held_up() {
        let (mailbox, _round_starts, work) = rounds();
        let wakeup = watch_wakeup(&mailbox);
        let mut running = lock(&mailbox.running);
        *running = Some(RunningHandler { handler: Box::new(work), wakes_at: Instant::now() });
        mailbox.send(TestEvent::Ended);
        drop(running);
        mailbox.publish();
        wakeup.recv_timeout(Duration::from_secs(60)).expect("the mailbox's thread is woken");
    }

    #[test]
    fn low_priority_thread_leaves_the_handler_to_the_mailbox_thread() {
        let (mailbox, _round_starts, work) = rounds();
        let calls = Arc::clone(&work.calls);
        let wakeup = watch_wakeup(&mailbox);
        *lock(&mailbox.running) = Some(RunningHandler { handler: Box::new(work), wakes_at: Instant::now() });
        std::thread::scope(|scope| {
            scope.spawn(|| {
                lower_priority(BACKGROUND_NICENESS);
                mailbox.send(TestEvent::Ended);
                mailbox.try_send(TestEvent::Ended).unwrap();
                mailbox.publish();
            });
        });
        assert_eq!((calls.load(Ordering::Relaxed), mailbox.len()), (0, 2));
        wakeup.recv_timeout(Duration::from_secs(60)).expect("the mailbox's thread is woken");
        mailbox.publish();
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn queue_is_bounded() {
        let mailbox = Mailbox::new(2, kind);
        let (reply, _response) = channel();
        for expected in [Ok(()), Ok(()), Err(Refused::Full)] {
            assert_eq!(mailbox.try_send(TestEvent::Request(reply.clone())), expected);
        }
        mailbox.send(TestEvent::Ended);
        assert_eq!(mailbox.take().len(), 3);
    }

    #[test]
    fn thread_exits_after_handler_panic() {
        let (mailbox, _round_starts, work) = rounds();
        let thread = mailbox.start("mailbox", work, || false).unwrap();
        let sender = mailbox.clone();
        let _ = std::thread::spawn(move || sender.send(TestEvent::Panic)).join();
        assert!(!matches!(thread.join(), Ok(Some(_))), "the handler's state is unknown");
        let (reply, _response) = channel();
        while mailbox.try_send(TestEvent::Request(reply.clone())).is_ok() {
            std::thread::yield_now();
        }
    }
}
