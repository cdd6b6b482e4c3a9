//! The event loop: feeds batches of events to the driver and executes the resulting effects.
//!
//! It runs behind a [mailbox](crate::tasks::mailbox), so the thread that sends an event usually also runs the driver.

pub(crate) mod effects;
pub(crate) mod replies;
pub(crate) mod timeline;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::lock;
use d3b_driver::{Driver, DriverStatus, Event, PeerMessage};
use d3b_paxos::types::{LogTime, Ticks};
use tokio::sync::watch;

use crate::apply::watchdog::Watchdog;
use crate::event_loop::timeline::Reached;
use crate::storage::events::DriverEvent;
use crate::storage::log::{Durable, LogReader};
use crate::tasks::mailbox::{After, Handler};
use crate::tasks::process::Clock;
use effects::EffectRunner;

/// A published status of this age is replaced at the next event. Changes to its [outline](DriverStatus::outline) are published immediately.
const STATUS_AGE_MAX: Ticks = Ticks(10);
/// How often to signal liveness to the hosting process.
const ALIVE_INTERVAL: Ticks = Ticks(1_000);

/// Event kind for writes. They can be deferred while the log is writing a batch, because they go into the next one and
/// the batch's completion is an event.
const WITH_LOG: u8 = 1;
/// Event kind for reads. They can be deferred during a read index round, because they share the next one.
const WITH_ROUND: u8 = 2;
/// Event kind for everything else, which is never deferred.
const IMMEDIATE: u8 = 4;

/// Returns an event's kind bit. See [`After::waiting`].
pub(crate) fn kind(event: &DriverEvent) -> u8 {
    match event {
        Event::Write(_) | Event::Peer { message: PeerMessage::Forward { .. }, .. } => WITH_LOG,
        Event::Read(_) => WITH_ROUND,
        _ => IMMEDIATE,
    }
}

/// The latest value of [`Driver::log_time`]. The published status would be too old for it.
pub(crate) type AnnouncedTime = Arc<Mutex<Option<(LogTime, Ticks)>>>;

/// The driver and the state needed to execute its effects.
pub(crate) struct EventLoop {
    pub(crate) driver: Driver<LogReader, Durable>,
    pub(crate) effects: EffectRunner,
    pub(crate) watchdog: Watchdog,
    pub(crate) clock: Clock,
    pub(crate) status: watch::Sender<Arc<DriverStatus>>,
    pub(crate) log_time: AnnouncedTime,
    pub(crate) alive: fn(),
    pub(crate) alive_at: Ticks,
    pub(crate) published_at: Ticks,
}

impl EventLoop {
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
            // This precedes the effects, so that no client sees an entry before its time.
            *lock(&self.log_time) = self.driver.log_time();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                if matches!(&effect, d3b_driver::Effect::PersistUpgradeMarker(mark) if mark.unverified) {
                    // Reads must stop before the next entries are applied.
                    self.publish();
                }
                if let Some(event) = self.effects.execute(effect) {
                    self.driver.handle(self.clock.now(), event)?;
                }
            }
        }
        self.effects.peers.flush();
        let (chosen, applied) = self.driver.progress();
        let reached = Reached { written: self.effects.reader.last(), chosen, applied };
        lock(&self.effects.steps).note(reached, now.clock_ms);
        let changed = self.driver.outline() != self.status.borrow().outline;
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
            self.effects.stop.fatal(format!("cannot read the log: {error}"));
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
