//! The loop around the driver: gives it a burst of events, and carries out the effects that it decides on.
//!
//! It runs behind a [mailbox](crate::tasks::event_loop::mailbox), so that the thread that sends an event usually also runs the driver.

pub(crate) mod effects;
pub(crate) mod events;
pub(crate) mod mailbox;
pub(crate) mod replies;
pub(crate) mod timeline;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b_driver::{Driver, DriverStatus, Event, PeerMessage};
use d3b_paxos::types::Ticks;
use tokio::sync::watch;

use crate::apply::watchdog::Watchdog;
use crate::storage::log::{Durable, LogReader};
use crate::tasks::event_loop::events::DriverEvent;
use crate::tasks::event_loop::mailbox::{After, Handler};
use crate::tasks::event_loop::timeline::Reached;
use crate::tasks::process::{Clock, Stop};
use effects::EffectRunner;

/// How old the published status may be. Changes of its [outline](DriverStatus::outline) are published at once.
const STATUS_AGE_MAX: Ticks = Ticks(10);
/// How often the process is told that the driver makes progress.
const ALIVE_INTERVAL: Ticks = Ticks(1_000);

/// The kind of writes. While the log writes a batch, new writes can wait: they go into the next batch, and the end of
/// this batch is an event.
const WITH_LOG: u8 = 1;
/// The kind of reads. While the core gets a read index, new reads can wait: they share the next one.
const WITH_ROUND: u8 = 2;
/// The kind of all other events, which never wait.
const AT_ONCE: u8 = 4;

/// The kind of an event, as one bit; see [`After::waiting`].
pub(crate) fn kind(event: &DriverEvent) -> u8 {
    match event {
        Event::Write(_) | Event::Peer { message: PeerMessage::Forward { .. }, .. } => WITH_LOG,
        Event::Read(_) => WITH_ROUND,
        _ => AT_ONCE,
    }
}

/// The driver, and the state that it takes to carry out its effects.
pub(crate) struct EventLoop {
    driver: Driver<LogReader, Durable>,
    effects: EffectRunner,
    watchdog: Watchdog,
    clock: Clock,
    status: watch::Sender<Arc<DriverStatus>>,
    stop: Arc<Stop>,
    alive: fn(),
    alive_at: Ticks,
    published_at: Ticks,
}

impl EventLoop {
    pub(crate) fn new(
        driver: Driver<LogReader, Durable>,
        effects: EffectRunner,
        watchdog: Watchdog,
        clock: Clock,
        status: watch::Sender<Arc<DriverStatus>>,
        stop: Arc<Stop>,
        alive: fn(),
    ) -> EventLoop {
        let now = clock.now().ticks;
        EventLoop { driver, effects, watchdog, clock, status, stop, alive, alive_at: now, published_at: now }
    }

    /// Drops the driver and returns the rest, for an orderly stop.
    pub(crate) fn into_effects(self) -> EffectRunner {
        self.effects
    }

    fn run(&mut self, burst: VecDeque<DriverEvent>) -> Result<(), d3b_paxos::StorageError> {
        let now = self.clock.now();
        for event in burst {
            self.driver.handle(now, event)?;
        }
        self.watchdog.check(now.ticks);
        if now.ticks.0 >= self.alive_at.0 + ALIVE_INTERVAL.0 {
            self.alive_at = now.ticks;
            (self.alive)();
        }
        loop {
            let effects = self.driver.decide(now)?;
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                if matches!(&effect, d3b_driver::Effect::PersistReleaseMark(mark) if mark.doubts) {
                    // Reads must end before the next entries are applied.
                    self.publish();
                }
                if let Some(event) = self.effects.carry_out(effect) {
                    self.driver.handle(self.clock.now(), event)?;
                }
            }
        }
        self.effects.peers.flush();
        let (chosen, applied) = self.driver.progress();
        let reached = Reached { written: self.effects.reader.last(), chosen, applied };
        self.effects.steps.lock().expect("no panic while held").note(reached, now.clock_ms);
        let changed = self.driver.outline() != self.status.borrow().outline();
        if changed || now.ticks.0 >= self.published_at.0 + STATUS_AGE_MAX.0 {
            self.published_at = now.ticks;
            self.publish();
        }
        Ok(())
    }
}

impl Handler<DriverEvent> for EventLoop {
    fn handle(&mut self, burst: VecDeque<DriverEvent>) -> After {
        if let Err(error) = self.run(burst) {
            self.stop.fatal(format!("the log cannot be read: {error}"));
        }
        let pending = self.driver.pending();
        let waiting = if pending.log { WITH_LOG } else { 0 } | if pending.round { WITH_ROUND } else { 0 };
        let idle = self.driver.next_deadline().0.saturating_sub(self.clock.now().ticks.0);
        After { waiting, due: Instant::now() + Duration::from_millis(idle) }
    }

    /// Publishes the driver's current status.
    fn publish(&mut self) {
        let status = self.driver.status();
        self.status.send_if_modified(|published| {
            let modified = **published != status;
            if modified {
                *published = Arc::new(status);
            }
            modified
        });
    }
}
