//! Rebuilds databases that have lost committed entries by replaying the local log, one database at a time on a separate
//! thread. Independently, the driver requests a copy from peers, which covers databases that cannot be replayed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::{DatabaseId, Slot};
use d3b_driver::entries::chosen_entry;
use d3b_engine::{Fatal, LocalRepair};

use super::{ApplierParts, ApplierWaker, CHUNK_BYTES};
use crate::error::with_causes;
use crate::storage::copies;
use crate::storage::snapshot::database_file;

/// Initial and maximum backoff after a failed replay of a database.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Replays {
    running: Option<RunningReplay>,
    /// When each database whose replay failed may be replayed again.
    failed: BTreeMap<DatabaseId, (Instant, Backoff)>,
}

struct RunningReplay {
    database: DatabaseId,
    last: Slot,
    /// The finished copy, with the replay that owns its directory.
    result: Receiver<Result<(PathBuf, LocalRepair), String>>,
}

impl Replays {
    /// Fences regressed databases, installs a finished replay, and starts the next one. Returns whether it installed one.
    pub(super) fn poll(&mut self, parts: &mut ApplierParts, waker: &ApplierWaker) -> Result<bool, Fatal> {
        let mut is_installed = false;
        let regressed = parts.engine.fence_regressed()?;
        self.failed.retain(|database, _| regressed.contains(database));
        parts.engine.set_replayable(regressed.iter().filter(|it| !self.failed.contains_key(it)).copied().collect());
        if let Some(RunningReplay { database, last, result }) = &self.running {
            let result = match result.try_recv() {
                Ok(result) => result,
                Err(TryRecvError::Empty) => return Ok(false),
                Err(TryRecvError::Disconnected) => Err("the replay thread panicked or could not be spawned".to_owned()),
            };
            let copy = result.as_ref().ok().map(|(copy, _)| copy.as_path());
            is_installed = parts.engine.end_repair(*database, *last, copy)?.is_some();
            if is_installed {
                tracing::info!(%database, slot = %last, "database replayed from the log");
            } else {
                let reason = result.err().unwrap_or_else(|| "the replay was cancelled".to_owned());
                tracing::error!(%database, reason, recurring = true, "database cannot be replayed from the log (see d3b-recovery(7))");
                let first = (Instant::now(), Backoff::new(BACKOFF_MIN, BACKOFF_MAX));
                let (due, backoff) = self.failed.entry(*database).or_insert(first);
                *due = Instant::now() + backoff.next_delay();
            }
            self.running = None;
        }
        for database in regressed {
            if self.failed.get(&database).is_none_or(|(due, _)| *due <= Instant::now())
                && let Some(replay) = parts.engine.begin_replay(database)?
            {
                self.running = Some(spawn(database, replay, parts, waker.clone()));
                break;
            }
        }
        Ok(is_installed)
    }
}

fn spawn(database: DatabaseId, mut replay: LocalRepair, parts: &ApplierParts, waker: ApplierWaker) -> RunningReplay {
    let last = replay.last();
    let base = parts.retention.base();
    let reservation = parts.published.reserve(base);
    let log = parts.log.clone();
    let voided = parts.status.borrow().voided.clone();
    let blobs = parts.blobs.clone();
    let stop = Arc::clone(&parts.stop);
    let original = database_file(&parts.data_dir, database);
    let feed = move || -> Result<_, Box<dyn std::error::Error>> {
        let mut pace = copies::pace(&blobs, || stop.asked());
        pace(original.metadata().map_or(0, |file| file.len()))?;
        let mut next = replay.start(base, &mut pace)?;
        while next <= last {
            pace(0)?;
            let records = log.records(next, last, CHUNK_BYTES)?;
            next = records.last().ok_or_else(|| format!("slot {next} is missing from the log"))?.slot.next();
            let entries = records.iter().map(|record| chosen_entry(record, voided.contains(record.slot)));
            replay.apply(&entries.collect::<Vec<_>>(), &blobs)?;
        }
        Ok((replay.finish()?, replay))
    };
    let (sender, result) = channel();
    let work = move || {
        let copy = feed().map_err(|error| with_causes(&*error));
        drop(reservation);
        // The applier may have stopped.
        drop(sender.send(copy));
        waker.wake();
    };
    let thread = d3b::thread::Builder::new("d3bd-replay").stack_size(d3b_engine::STACK_BYTES);
    // A failure drops the sender, which `poll` reports.
    drop(thread.spawn(work));
    RunningReplay { database, last, result }
}
