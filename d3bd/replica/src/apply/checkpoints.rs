//! When checkpoints are made. One has three steps, and entries are applied during all of them: the databases commit the work that was
//! put off, another thread syncs their files, and the engine moves the durable mark.

use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use d3b::Slot;
use d3b_engine::{Checkpoint, Engine, Fatal};

use super::{ApplierParts, ApplierRequest, ApplierWaker};

/// The shortest pause between two checkpoints that no request has asked for.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest pause. It bounds for how long work is put off.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Between these, the pause is this many times as long as the last checkpoint took. That of a thousand databases takes long.
const PAUSE_FACTOR: u32 = 20;
/// After this many entries the next checkpoint begins without a pause, or entries wait for the end of the current one.
const SLOTS_MAX: u64 = 100_000;
/// How many requests may wait for the next checkpoint.
const REQUESTS_MAX: usize = 64;

pub(super) struct Checkpoints {
    /// The requests that wait for the next checkpoint.
    pub(super) asked: Vec<ApplierRequest>,
    current: Option<CurrentCheckpoint>,
    /// The last entry that the engine had when the newest checkpoint began.
    upto: Slot,
    /// When the pause ends.
    due: Instant,
}

struct CurrentCheckpoint {
    began: Instant,
    /// The requests that wait for it.
    requests: Vec<ApplierRequest>,
    /// Gives the checkpoint back after the syncs; `None` while the databases commit.
    synced: Option<Receiver<Checkpoint>>,
}

impl Checkpoints {
    pub(super) fn new(durable: Slot) -> Checkpoints {
        Checkpoints { asked: Vec::new(), current: None, upto: durable, due: Instant::now() + PAUSE_MIN }
    }

    pub(super) fn takes_requests(&self) -> bool {
        self.asked.len() < REQUESTS_MAX
    }

    /// Whether a restart would have to apply too many entries again. No database waits for a long change of the catalogue, though.
    pub(super) fn is_overdue(&self, engine: &Engine) -> bool {
        engine.queued().0 >= self.upto.0 + SLOTS_MAX && !engine.load().is_changing_catalogue
    }

    /// Takes the steps that are possible now. If a checkpoint has ended, returns the requests that have waited for it.
    pub(super) fn go_on(
        &mut self,
        parts: &mut ApplierParts,
        waker: &ApplierWaker,
    ) -> Result<Option<Vec<ApplierRequest>>, Fatal> {
        let engine = &mut parts.engine;
        let now = Instant::now();
        let is_due = !self.asked.is_empty() || self.is_overdue(engine) || now >= self.due && engine.needs_checkpoint();
        if is_due && self.current.is_none() {
            self.upto = engine.queued();
            self.current =
                Some(CurrentCheckpoint { began: now, requests: std::mem::take(&mut self.asked), synced: None });
        }
        let Some(current) = &mut self.current else { return Ok(None) };
        if current.synced.is_none() && engine.ask_for_all(self.upto) {
            let (mut checkpoint, waker, (give_back, synced)) = (engine.begin_checkpoint(), waker.clone(), channel());
            current.synced = Some(synced);
            parts.runtime.spawn_blocking(move || {
                checkpoint.run();
                // The applier may have failed meanwhile.
                let _ = give_back.send(checkpoint);
                waker.wake();
            });
        }
        let synced = current.synced.as_ref().filter(|_| !engine.load().is_changing_catalogue);
        let Some(Ok(checkpoint)) = synced.map(Receiver::try_recv) else { return Ok(None) };
        engine.end_checkpoint(checkpoint)?;
        self.due = Instant::now() + (current.began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        Ok(self.current.take().map(|ended| ended.requests))
    }

    /// Makes the last checkpoint on this thread. A failure of the current one counts: a second sync may succeed although bytes are lost.
    pub(super) fn finish(&mut self, engine: &mut Engine) -> Result<(), Fatal> {
        if let Some(checkpoint) = self.current.take().and_then(|current| current.synced?.recv().ok()) {
            engine.end_checkpoint(checkpoint)?;
        }
        engine.checkpoint().map(|_| ())
    }
}
