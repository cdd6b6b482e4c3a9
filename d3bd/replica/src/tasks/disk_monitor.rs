//! Looks at the disk, and tells the driver how much room there is and what waits for room.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use d3b_driver::{Event, Waits};

use crate::storage::disk::Room;
use crate::storage::log::Spare;
use crate::tasks::event_loop::events::Events;
use crate::tasks::process::Stop;

/// How often the disk is looked at: in general, and if it has so little room that a few writes may take it all.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
const LOOK_INTERVAL_IF_SCARCE: Duration = Duration::from_millis(10);
/// A look that takes long, because there are many databases, is followed by a pause that is this many times longer.
const LOOK_PAUSES: u32 = 20;

/// What waits for room on the disk. The threads of the replica share it.
#[derive(Debug, Default)]
pub(crate) struct Fullness {
    /// No entry is applied.
    pub(crate) applies_nothing: AtomicBool,
    /// The log repeats a write until there is room. Meanwhile this replica does not vote.
    log_waits: Arc<AtomicBool>,
    /// Some databases wait, and the others go on.
    pub(crate) database_waits: AtomicBool,
}

impl Fullness {
    pub(crate) fn new(log_waits: Arc<AtomicBool>) -> Fullness {
        Fullness { log_waits, ..Fullness::default() }
    }

    fn waits(&self) -> Waits {
        if self.applies_nothing.load(Ordering::Relaxed) || self.log_waits.load(Ordering::Relaxed) {
            Waits::Everything
        } else if self.database_waits.load(Ordering::Relaxed) {
            Waits::Databases
        } else {
            Waits::Nothing
        }
    }
}

/// Starts the thread that looks at the disk and tells the driver how much room there is. It has looked once when this returns, so
/// that the first write has a budget. It ends by itself when the replica stops.
pub(crate) fn watch(data_dir: &Path, fullness: Arc<Fullness>, events: Events, stop: Arc<Stop>) -> io::Result<()> {
    let (data_dir, spare, mut told) = (data_dir.to_owned(), Spare::of(data_dir), None);
    let mut look = move || {
        let began = Instant::now();
        let room = Room::of(&data_dir).ok();
        let disk = room.and_then(|room| room.told(&data_dir, spare.released(), fullness.waits()));
        if let Some(disk) = disk
            && told.replace(disk) != Some(disk)
        {
            events.send(Event::Disk(disk));
        }
        let is_scarce = room.is_some_and(Room::is_scarce);
        let interval = if is_scarce { LOOK_INTERVAL_IF_SCARCE } else { LOOK_INTERVAL };
        interval.max(began.elapsed() * LOOK_PAUSES)
    };
    let mut pause = look();
    let run = move || {
        while !stop.asked() {
            std::thread::sleep(pause);
            pause = look();
        }
    };
    std::thread::Builder::new().name("d3bd-disk".to_owned()).spawn(run).map(|_| ())
}
