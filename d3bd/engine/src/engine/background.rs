//! Databases that are worked on in the background, because one of their operations takes long. Other databases do not
//! wait for them.
//!
//! Each such database has a thread of low priority for its lane, and a queue for its later entries. The clients share the
//! threads, see [`d3b::shares`]. The engine takes the lane back in the next call after the lane has ended. Until then the
//! database counts as applied up to the slot before the lane's first entry, however far the lane has come. So the durable mark
//! stays below that entry, and after a crash the entries of the lane are applied again, or skipped if they were committed.
//!
//! The entries for a database under [repair](super::repair) wait here, too. It has no lane.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use d3b::shares::may_take;
use d3b::{Client, DatabaseId, Slot};
use d3b_sqlite::room::RoomWatch;
use d3b_sqlite::time_slice::{TimeSlice, lower_priority};

use super::lane::Lane;
use super::sequence::QueuedEntry;

/// About how much memory all queues may take, in bytes. When they are full, the engine waits for the background.
pub(super) const QUEUED_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 256 << 20 };

/// When the queues take this much, clients hold back further writes to the databases in the background. The queues have room for
/// those that are under way then, so that the engine never has to wait.
const CROWDED_BYTES: usize = QUEUED_BYTES_MAX / 8;

/// About how much memory a queued entry takes beside its encoded command, in bytes.
pub(super) const ENTRY_OVERHEAD: usize = 512;

/// The priority of threads in the background, see `nice(1)`.
pub(super) const NICENESS: i32 = 5;

/// Called when a lane, or other work in the background, has ended.
pub(super) type OnEnded = Arc<dyn Fn() + Send + Sync>;

pub(super) struct Background {
    threads_max: usize,
    databases: BTreeMap<DatabaseId, BusyDatabase>,
    /// Lanes that wait for a thread, in order, and for whom they work.
    waiting: VecDeque<(Client, Lane)>,
    queued_bytes: usize,
    ended: (Sender<EndedLane>, Receiver<EndedLane>),
    on_ended: OnEnded,
    room: RoomWatch,
}

/// The message of a thread that has ended.
struct EndedLane {
    id: DatabaseId,
    /// `None` if it has panicked.
    lane: Option<Lane>,
}

/// A database that is worked on in the background.
struct BusyDatabase {
    /// The first slot of its lane, or from which on entries wait for a repair.
    first: Slot,
    is_repaired: bool,
    /// Unlimited. It is ended when the engine is dropped.
    slice: Arc<TimeSlice>,
    /// The thread that runs the lane, and for whom. `None` while the lane waits for one.
    thread: Option<(Client, JoinHandle<()>)>,
    /// The entries after those in the lane.
    queue: VecDeque<QueuedEntry>,
    /// Whether a later entry drops the database.
    is_dropped: Arc<AtomicBool>,
}

impl Background {
    pub fn new(threads_max: usize) -> Background {
        Background {
            threads_max,
            databases: BTreeMap::new(),
            waiting: VecDeque::new(),
            queued_bytes: 0,
            ended: channel(),
            on_ended: Arc::new(|| {}),
            room: RoomWatch::default(),
        }
    }

    pub fn set_on_ended(&mut self, on_ended: OnEnded) {
        self.on_ended = on_ended;
    }

    /// Tells how many databases wait for room on the disk.
    pub fn room(&self) -> &RoomWatch {
        &self.room
    }

    pub fn on_ended(&self) -> OnEnded {
        Arc::clone(&self.on_ended)
    }

    /// Whether lanes may run in the background at all.
    pub fn is_enabled(&self) -> bool {
        self.threads_max > 0
    }

    /// Any database in the background.
    pub fn any(&self) -> Option<DatabaseId> {
        self.databases.keys().next().copied()
    }

    /// Whether a database is in the background.
    pub fn has(&self, id: DatabaseId) -> bool {
        self.databases.contains_key(&id)
    }

    /// Whether the queues are full.
    pub fn is_full(&self) -> bool {
        self.queued_bytes >= QUEUED_BYTES_MAX
    }

    /// Whether clients had better hold back writes to databases in the background.
    pub fn is_crowded(&self) -> bool {
        self.queued_bytes >= CROWDED_BYTES
    }

    /// The databases in the background, each with the slot up to which it counts as applied.
    pub fn applied(&self) -> BTreeMap<DatabaseId, Slot> {
        self.databases.iter().map(|(id, busy)| (*id, busy.first.previous())).collect()
    }

    /// Makes the entries for a database wait from a slot on, while it is repaired.
    pub fn hold(&mut self, id: DatabaseId, first: Slot) {
        let (slice, is_dropped) = (Arc::default(), Arc::default());
        let busy = BusyDatabase { first, is_repaired: true, slice, thread: None, queue: VecDeque::new(), is_dropped };
        self.databases.insert(id, busy);
    }

    /// The last slot before the entries that wait for the repair of a database; `None` if it is not under repair.
    pub fn held_after(&self, id: DatabaseId) -> Option<Slot> {
        self.databases.get(&id).filter(|busy| busy.is_repaired).map(|busy| busy.first.previous())
    }

    /// Queues an entry for a database in the background.
    pub fn push(&mut self, id: DatabaseId, entry: QueuedEntry) {
        if let Some(busy) = self.databases.get_mut(&id) {
            self.queued_bytes += entry.bytes + ENTRY_OVERHEAD;
            busy.queue.push_back(entry);
        }
    }

    /// Takes a database out of the background, and returns the entries that have waited.
    pub fn remove(&mut self, id: DatabaseId) -> VecDeque<QueuedEntry> {
        let queue = self.databases.remove(&id).map(|busy| busy.queue).unwrap_or_default();
        self.queued_bytes -= queue.iter().map(|entry| entry.bytes + ENTRY_OVERHEAD).sum::<usize>();
        queue
    }

    /// Continues a lane in the background.
    pub fn add(&mut self, mut lane: Lane) {
        let first = lane.sequence.first_slot().unwrap_or(Slot::ZERO.next());
        let slice = lane.send_to_background();
        let (queue, is_dropped) = (VecDeque::new(), Arc::default());
        let busy = BusyDatabase { first, is_repaired: false, slice, thread: None, queue, is_dropped };
        self.databases.insert(lane.id(), busy);
        self.waiting.push_back((lane.sequence.first_client(), lane));
        self.start_waiting();
    }

    /// A later entry drops a database. If that waits for room on the disk, its last entries are given up: only so can the drop
    /// make room.
    pub fn drop_later(&mut self, id: DatabaseId) {
        if let Some(busy) = self.databases.get(&id) {
            busy.is_dropped.store(true, Ordering::Relaxed);
        }
    }

    /// The next lane whose client may have one more thread.
    fn next_waiting(&mut self) -> Option<(Client, Lane)> {
        let running = self.databases.values().filter_map(|busy| busy.thread.as_ref());
        let running: Vec<&Client> = running.map(|(client, _)| client).collect();
        let free = self.threads_max.saturating_sub(running.len()) as u64;
        let held = |client: &Client| running.iter().filter(|other| **other == client).count() as u64;
        let next = self.waiting.iter().position(|(client, _)| may_take(held(client), 1, free))?;
        self.waiting.remove(next)
    }

    /// Starts threads for waiting lanes.
    fn start_waiting(&mut self) {
        while let Some((client, lane)) = self.next_waiting() {
            let id = lane.id();
            // If the thread cannot be created, the lane is still here.
            let place = Arc::new(Mutex::new(Some(lane)));
            let (taken, ended, on_ended) = (Arc::clone(&place), self.ended.0.clone(), Arc::clone(&self.on_ended));
            let (room, on_waiting) = (self.room.clone(), Arc::clone(&self.on_ended));
            let is_dropped = self.databases.get(&id).map(|busy| Arc::clone(&busy.is_dropped)).unwrap_or_default();
            let run = move || {
                let lane = taken.lock().unwrap_or_else(PoisonError::into_inner).take();
                let mut report = LaneReport { id, lane: None, ended, on_ended };
                if let Some(mut lane) = lane {
                    lower_priority(NICENESS);
                    run_with_room(&mut lane, (&room, &is_dropped), &on_waiting);
                    report.lane = Some(lane);
                }
            };
            match std::thread::Builder::new().name("d3bd-apply-long".to_owned()).spawn(run) {
                Ok(thread) => {
                    if let Some(busy) = self.databases.get_mut(&id) {
                        busy.thread = Some((client, thread));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "there is no thread for an operation that takes long: all others wait for it");
                    let lane = place.lock().unwrap_or_else(PoisonError::into_inner).take();
                    if let Some(mut lane) = lane {
                        // This thread must keep its priority.
                        self.databases
                            .values()
                            .filter(|busy| busy.thread.is_none())
                            .for_each(|busy| busy.slice.begin(None));
                        lane.run();
                        // This struct has the receiver, so it cannot fail.
                        let _ = self.ended.0.send(EndedLane { id, lane: Some(lane) });
                    }
                }
            }
        }
    }

    /// Takes a lane that has ended. If there is none and `waits` is true, waits for the next one, unless there is none.
    ///
    /// # Panics
    /// The lane has panicked.
    pub fn take_ended(&mut self, waits: bool) -> Option<Lane> {
        let EndedLane { id, lane } = match waits && self.databases.values().any(|busy| !busy.is_repaired) {
            true => self.ended.1.recv().ok()?,
            false => self.ended.1.try_recv().ok()?,
        };
        let thread = self.databases.get_mut(&id).and_then(|busy| busy.thread.take());
        if let Some(Err(panic)) = thread.map(|(_, thread)| thread.join()) {
            std::panic::resume_unwind(panic);
        }
        self.start_waiting();
        lane
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.waiting.clear();
        self.databases.values().for_each(|busy| busy.slice.end());
        // All threads are joined, because they have open databases.
        for (_, thread) in self.databases.values_mut().filter_map(|busy| busy.thread.take()) {
            // The engine is being dropped, so a panic of the thread does not matter.
            let _ = thread.join();
        }
    }
}

/// Runs a lane to its end. If the disk has no room for it, tries again until there is, or the database is dropped.
fn run_with_room(lane: &mut Lane, (room, is_dropped): (&RoomWatch, &AtomicBool), on_waiting: &OnEnded) {
    let (mut waiting, mut tries) = (None, 0);
    loop {
        if lane.lacks_room() {
            if waiting.is_none() {
                waiting = Some(room.begin());
                on_waiting();
            }
            if !lane.wait_for_room(room, is_dropped, tries) {
                return;
            }
            tries += 1;
        }
        lane.run();
        if !lane.lacks_room() {
            return;
        }
    }
}

/// Sends the lane back when its thread ends, also by a panic.
struct LaneReport {
    id: DatabaseId,
    lane: Option<Lane>,
    ended: Sender<EndedLane>,
    on_ended: OnEnded,
}

impl Drop for LaneReport {
    fn drop(&mut self) {
        // This fails if the engine was dropped.
        let _ = self.ended.send(EndedLane { id: self.id, lane: self.lane.take() });
        (self.on_ended)();
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use d3b::Digest;

    use super::*;

    #[test]
    fn a_client_with_many_long_operations_leaves_threads_for_others() {
        let mut background = Background::new(2);
        let [eve, ann] = [1, 2].map(|host| Client::Address([10, 0, 0, host].into()));
        for (number, client) in [&eve, &eve, &ann].into_iter().enumerate() {
            let id = DatabaseId(Digest::of(&[number as u8]));
            background.waiting.push_back((client.clone(), Lane::new(id, PathBuf::new(), &Arc::default())));
        }
        let mut next = || {
            let (client, lane) = background.next_waiting()?;
            let thread = Some((client.clone(), std::thread::spawn(|| {})));
            let (slice, is_dropped) = (Arc::default(), Arc::default());
            let queue = VecDeque::new();
            let busy = BusyDatabase { first: Slot(1), is_repaired: false, slice, thread, queue, is_dropped };
            background.databases.insert(lane.id(), busy);
            Some(client)
        };
        assert_eq!([next(), next(), next()], [Some(eve.clone()), Some(ann), None]);
        background.databases.retain(|_, busy| busy.thread.as_ref().is_some_and(|(client, _)| *client != eve));
        assert_eq!(background.next_waiting().map(|(client, _)| client), Some(eve));
    }
}
