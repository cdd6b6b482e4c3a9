//! A mailbox with flat combining: the thread that sends an event also runs the handler, unless another thread is running it.
//!
//! The handler takes microseconds, and to wake a thread would take longer than that. The mailbox also has a thread of
//! its own. It runs the handler when a timer is due, and takes over from a sender that has run the handler
//! [`CALLS_MAX`] times.
//!
//! Some events need not be handled at once. For example, new writes wait while the log writes a batch. They stay in the
//! queue until an event of another kind comes. Under load, the handler then gets many of them in one call.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

/// How many times a sender runs the handler for one event at most.
const CALLS_MAX: u32 = 4;
/// How many events the handler gets in one call at most.
const BURST_MAX: usize = 1_024;
/// How long the mailbox's thread sleeps at most. After each sleep it checks whether it should end.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// What a call of the handler returns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct After {
    /// The kinds of events, one bit each, that can only wait now, until an event of another kind comes.
    pub(crate) waiting: u8,
    /// When the handler is to be called again, even if no event comes.
    pub(crate) due: Instant,
}

/// The state machine behind a mailbox. One thread at a time calls it.
pub(crate) trait Handler<E>: Any + Send {
    /// Handles the events that have come. The handler may send events to its own mailbox. It gets them in the next
    /// call.
    fn handle(&mut self, burst: VecDeque<E>) -> After;

    /// Publishes its state; see [`Mailbox::publish`].
    fn publish(&mut self);
}

/// Why an event was not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    /// Too many events wait.
    Full,
    /// The handler has ended.
    Closed,
}

/// The way to a handler; clones share it.
pub(crate) struct Mailbox<E> {
    shared: Arc<MailboxState<E>>,
}

impl<E> Clone for Mailbox<E> {
    fn clone(&self) -> Mailbox<E> {
        Mailbox { shared: Arc::clone(&self.shared) }
    }
}

struct MailboxState<E> {
    events_max: usize,
    kind: fn(&E) -> u8,
    queue: Mutex<EventQueue<E>>,
    /// `None` before the start and after the end.
    running: Mutex<Option<RunningHandler<E>>>,
    /// See [`After::waiting`]; changed only by the thread that holds `running`.
    waiting: AtomicU8,
    thread: OnceLock<Thread>,
}

struct EventQueue<E> {
    events: VecDeque<E>,
    /// The kinds of these events, one bit each.
    kinds: u8,
    closed: bool,
}

struct RunningHandler<E> {
    handler: Box<dyn Handler<E>>,
    /// When the mailbox's thread wakes by itself.
    wakes_at: Instant,
}

impl<E: Send + 'static> Mailbox<E> {
    /// A mailbox without a handler yet: it keeps what comes, up to `events_max` events. `kind` gives an event's kind as
    /// one bit.
    pub(crate) fn new(events_max: usize, kind: fn(&E) -> u8) -> Mailbox<E> {
        let queue = EventQueue { events: VecDeque::new(), kinds: 0, closed: false };
        let shared = MailboxState {
            events_max,
            kind,
            queue: Mutex::new(queue),
            running: Mutex::new(None),
            waiting: AtomicU8::new(0),
            thread: OnceLock::new(),
        };
        Mailbox { shared: Arc::new(shared) }
    }

    /// Starts the handler. The thread ends soon after `is_over` says so, and returns the handler, unless it has panicked.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(crate) fn start<H: Handler<E>>(
        &self,
        name: &str,
        handler: H,
        is_over: impl Fn() -> bool + Send + 'static,
    ) -> std::io::Result<JoinHandle<Option<H>>> {
        let running = RunningHandler { handler: Box::new(handler), wakes_at: Instant::now() };
        *self.shared.running.lock().expect("no handler has run yet") = Some(running);
        let shared = Arc::clone(&self.shared);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let handler: Box<dyn Any> = shared.run(&is_over)?;
            handler.downcast().ok().map(|handler| *handler)
        })?;
        let _ = self.shared.thread.set(thread.thread().clone());
        Ok(thread)
    }

    /// Sends an event that is never refused, unless the handler has ended. Only for kinds of events of which few can
    /// wait at once. The sender runs the handler at most once, because it has other work to do.
    pub(crate) fn send(&self, event: E) {
        if self.shared.push(event, usize::MAX).is_ok() {
            self.shared.call(1);
        }
    }

    /// Sends an event that may be refused.
    ///
    /// # Errors
    /// The queue is full, or the handler has ended.
    pub(crate) fn try_send(&self, event: E) -> Result<(), Refused> {
        self.shared.push(event, self.shared.events_max)?;
        self.shared.call(CALLS_MAX);
        Ok(())
    }

    /// How many events wait.
    pub(crate) fn len(&self) -> usize {
        self.shared.queue().events.len()
    }

    /// Makes the handler publish its state now. Does nothing before the start and after the end.
    pub(crate) fn publish(&self) {
        if let Ok(mut running) = self.shared.running.lock()
            && let Some(running) = running.as_mut()
        {
            running.handler.publish();
        }
    }

    /// Takes all waiting events out of a mailbox without a handler.
    #[cfg(test)]
    pub(crate) fn take(&self) -> Vec<E> {
        self.shared.queue().events.drain(..).collect()
    }
}

impl<E: 'static> MailboxState<E> {
    fn queue(&self) -> MutexGuard<'_, EventQueue<E>> {
        self.queue.lock().expect("no panic while held")
    }

    fn push(&self, event: E, max: usize) -> Result<(), Refused> {
        let kind = (self.kind)(&event);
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

    /// Whether there is an event that need not wait. A sender asks after it has queued its event, and a caller of the handler
    /// after it has changed `waiting`: at least one of the two sees both.
    fn is_due(&self) -> bool {
        let kinds = self.queue().kinds;
        kinds & !self.waiting.load(Ordering::SeqCst) != 0
    }

    /// Calls the handler for as long as there is something to do, but a bounded number of times.
    fn call(&self, calls_max: u32) {
        for _ in 0..calls_max {
            if !self.is_due() {
                return;
            }
            match self.running.try_lock() {
                Ok(mut running) => match &mut *running {
                    Some(running) => {
                        self.call_once(running);
                    }
                    None => return,
                },
                // The thread that runs the handler asks `is_due` again when it is done.
                Err(TryLockError::WouldBlock) => return,
                // The handler has panicked: the mailbox's thread ends it.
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

    /// Calls the handler with what has come; returns when the next call is due.
    fn call_once(&self, running: &mut RunningHandler<E>) -> Instant {
        let burst = {
            let mut queue = self.queue();
            if queue.events.len() <= BURST_MAX {
                queue.kinds = 0;
                std::mem::take(&mut queue.events)
            } else {
                // The events that stay may be of any kind, so `kinds` stays as it is.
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
                // This thread is awake, and need not be woken.
                running.wakes_at = Instant::now();
                let due = self.call_once(running);
                running.wakes_at = due.min(Instant::now() + SLEEP_MAX);
                running.wakes_at
            };
            if !self.is_due() {
                std::thread::park_timeout(wakes_at.saturating_duration_since(Instant::now()));
            }
        }
        let rest = {
            let mut queue = self.queue();
            queue.closed = true;
            std::mem::take(&mut queue.events)
        };
        drop(rest);
        match self.running.lock() {
            Ok(mut running) => running.take().map(|running| running.handler),
            Err(poisoned) => {
                drop(PoisonError::into_inner(poisoned).take());
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64};
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    const AT_ONCE: u8 = 1;
    const WITH_OTHERS: u8 = 2;

    enum TestEvent {
        /// Answered at the end of the first round that begins after this event.
        Request(Sender<u64>),
        /// A round has ended.
        Ended,
        Panic,
    }

    /// A handler that works like a log: requests that come during a write go into the next batch.
    struct Rounds {
        begin: Sender<()>,
        under_way: Vec<Sender<u64>>,
        next: Vec<Sender<u64>>,
        calls: Arc<AtomicU64>,
        busy: bool,
    }

    fn kind(event: &TestEvent) -> u8 {
        match event {
            TestEvent::Request(_) => WITH_OTHERS,
            TestEvent::Ended | TestEvent::Panic => AT_ONCE,
        }
    }

    impl Handler<TestEvent> for Rounds {
        fn publish(&mut self) {}

        fn handle(&mut self, burst: VecDeque<TestEvent>) -> After {
            let call = self.calls.fetch_add(1, Ordering::Relaxed);
            for event in burst {
                match event {
                    TestEvent::Request(answer) => self.next.push(answer),
                    TestEvent::Ended => {
                        self.busy = false;
                        self.under_way.drain(..).for_each(|answer| answer.send(call).unwrap());
                    }
                    TestEvent::Panic => panic!("as planned"),
                }
            }
            if !self.busy && !self.next.is_empty() {
                self.busy = true;
                self.under_way = std::mem::take(&mut self.next);
                self.begin.send(()).unwrap();
            }
            // No timer is due during the test, so it cannot hide an event that was left behind.
            let due = Instant::now() + Duration::from_secs(3_600);
            After { waiting: if self.busy { WITH_OTHERS } else { 0 }, due }
        }
    }

    fn rounds() -> (Mailbox<TestEvent>, Receiver<()>, Rounds) {
        let (begin, begun) = channel();
        let work = Rounds { begin, under_way: Vec::new(), next: Vec::new(), calls: Arc::default(), busy: false };
        (Mailbox::new(10_000, kind), begun, work)
    }

    /// The mailbox's thread wakes every [`SLEEP_MAX`]. An event that is left behind would wait for that. This test
    /// sends enough events one after the other that it would take minutes then.
    #[test]
    fn no_event_is_left_behind() {
        const CLIENTS: u64 = 4;
        const REQUESTS: u64 = 5_000;
        let (mailbox, begun, work) = rounds();
        let over = Arc::new(AtomicBool::new(false));
        let count = Arc::clone(&work.calls);
        let is_over = Arc::clone(&over);
        let thread = mailbox.start("mailbox", work, move || is_over.load(Ordering::Relaxed)).unwrap();
        let ends = mailbox.clone();
        let writer = std::thread::spawn(move || begun.into_iter().for_each(|()| ends.send(TestEvent::Ended)));
        let clients = (0..CLIENTS).map(|_| {
            let mailbox = mailbox.clone();
            std::thread::spawn(move || {
                for _ in 0..REQUESTS {
                    let (answer, answered) = channel();
                    mailbox.try_send(TestEvent::Request(answer)).unwrap();
                    answered.recv().unwrap();
                }
            })
        });
        let began = Instant::now();
        clients.collect::<Vec<_>>().into_iter().for_each(|client| client.join().unwrap());
        let wakes = began.elapsed().as_millis() / SLEEP_MAX.as_millis();
        assert!(wakes < u128::from(REQUESTS) / 2, "events waited for the thread to wake: {wakes} times");
        assert!(count.load(Ordering::Relaxed) > 0);
        over.store(true, Ordering::Relaxed);
        let work = thread.join().unwrap().expect("it did not panic");
        drop(work);
        writer.join().unwrap();
        let (answer, _answered) = channel();
        assert_eq!(mailbox.try_send(TestEvent::Request(answer)), Err(Refused::Closed));
    }

    #[test]
    fn the_queue_is_bounded() {
        let mailbox = Mailbox::new(2, kind);
        let (answer, _answered) = channel();
        for expected in [Ok(()), Ok(()), Err(Refused::Full)] {
            assert_eq!(mailbox.try_send(TestEvent::Request(answer.clone())), expected);
        }
        mailbox.send(TestEvent::Ended);
        assert_eq!(mailbox.take().len(), 3);
    }

    #[test]
    fn after_a_panic_the_thread_ends() {
        let (mailbox, _begun, work) = rounds();
        let thread = mailbox.start("mailbox", work, || false).unwrap();
        let brings = mailbox.clone();
        let _ = std::thread::spawn(move || brings.send(TestEvent::Panic)).join();
        assert!(!matches!(thread.join(), Ok(Some(_))), "the handler's state is unknown");
        let (answer, _answered) = channel();
        while mailbox.try_send(TestEvent::Request(answer.clone())).is_ok() {
            std::thread::yield_now();
        }
    }
}
