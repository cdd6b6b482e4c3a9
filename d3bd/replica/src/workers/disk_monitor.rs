//! Polls free disk space, and reports it to the driver along with what is blocked by a full disk. Aborts streams that would
//! fill the disk.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use d3b_driver::Event;
use d3b_engine::{Overgrown, Readers, thread_cpu_time};

use crate::storage::disk::{DiskPressure, DiskSpace};
use crate::storage::events::Events;
use crate::storage::log::Reserve;
use crate::tasks::process::Stop;
use crate::tasks::worker::{Next, Worker};

/// Poll interval: normally, and when a few writes could fill the disk.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL_IF_SCARCE: Duration = Duration::from_millis(10);
/// Minimum pause after a poll, as a multiple of its CPU time. Polls are slow when there are many databases. Time in which the
/// thread did not run must not count, because writes are admitted by the last report. A slow file system is therefore polled
/// almost continuously.
const PAUSE_FACTOR: u32 = 20;

/// Spawns the monitor thread, which exits when the replica stops. Polls once before returning, so that the first write
/// has a budget.
pub(crate) fn watch(
    data_dir: &Path,
    disk_pressure: Arc<DiskPressure>,
    readers: Readers,
    events: Events,
    stop: &Arc<Stop>,
) -> io::Result<()> {
    let spare = Reserve::of(data_dir);
    let data_dir = data_dir.to_owned();
    let mut reported = None;
    let mut poll = move || {
        let used_before = thread_cpu_time();
        let space = DiskSpace::of(&data_dir).ok();
        for cause in readers.pool.streams.enforce_limits(space.is_some_and(|space| space.shortage(0) > 0)) {
            tracing::warn!(hint = Overgrown::HINT, recurring = true, "transfer aborted: {cause}");
        }
        let disk = space.and_then(|space| space.report(&data_dir, spare.released(), disk_pressure.waits()));
        if let Some(disk) = disk
            && reported.replace(disk) != Some(disk)
        {
            events.send(Event::Disk(disk));
        }
        let is_scarce = space.is_some_and(DiskSpace::is_scarce);
        let interval = if is_scarce { POLL_INTERVAL_IF_SCARCE } else { POLL_INTERVAL };
        interval.max(thread_cpu_time().saturating_sub(used_before) * PAUSE_FACTOR)
    };
    poll();
    Worker::new("disk").spawn(stop, move || Ok(Next::After(poll()))).map(drop)
}
