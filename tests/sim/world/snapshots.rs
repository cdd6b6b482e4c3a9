//! Snapshot transfer between simulated replicas. One replica takes a snapshot while it keeps applying entries; another
//! fetches it in chunks and installs it on its next start. A crash can interrupt any step.

use std::rc::Rc;

use d3b::{BlobReference, Digest, ReplicaId, Slot};
use d3b_driver::Event;
use d3b_paxos::Storage;
use d3b_paxos::types::{Configuration, Payload, Record};

use super::SimMutant;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::world::{SimEvent, World};

/// Number of chunks per snapshot.
const PIECES: u64 = 4;

/// A snapshot's manifest and files.
#[derive(Debug)]
pub struct Snapshot<C> {
    /// The files contain every entry up to this slot.
    pub slot: Slot,
    /// The log record at that slot.
    pub record: Record,
    /// The donor's configuration when the snapshot was taken.
    pub configuration: Configuration,
    pub files: C,
    /// Whether the files contain corrupt data.
    pub diverged: bool,
}

/// A snapshot offered to peers. It survives restarts.
#[derive(Debug)]
pub struct Offered<C> {
    reference: BlobReference,
    snapshot: Rc<Snapshot<C>>,
    /// When a chunk was last fetched.
    used: u64,
}

/// A snapshot being fetched.
#[derive(Debug)]
pub struct Staged<C> {
    digest: Digest,
    pub(super) snapshot: Rc<Snapshot<C>>,
    /// Number of chunks fetched so far.
    pieces: u64,
}

/// A snapshot in progress.
#[derive(Debug)]
pub struct SnapshotJob<T> {
    slot: Slot,
    record: Record,
    configuration: Configuration,
    source: T,
}

/// The configuration in a record, if it contains one.
pub fn configuration_of(record: &Record) -> Option<Configuration> {
    match &record.entry.payload {
        Payload::Configuration(configuration) => Some(Configuration { slot: record.slot, ..(**configuration).clone() }),
        Payload::Noop | Payload::Command(_) => None,
    }
}

impl<M: Machine> World<M> {
    // Donor side.

    /// Handles a peer's snapshot request by reusing the offered snapshot or starting a new one.
    pub(super) fn take_snapshot(
        &mut self,
        id: ReplicaId,
        to: ReplicaId,
        known: Configuration,
        above: Slot,
    ) -> Result<(), Violation> {
        let node = self.node(id);
        let start = node.starts;
        ensure!(!node.awaits_rebuild, "{id} is quarantined but tried to take a snapshot for {to}");
        let Some(process) = &mut node.process else { return Ok(()) };
        process.learn(&known);
        let result = match node.offered.as_ref().filter(|offered| offered.snapshot.slot > above) {
            Some(offered) => Ok((offered.snapshot.slot, offered.reference)),
            None if process.taking.is_some() => Err("another snapshot is in progress".to_owned()),
            None => {
                let (slot, source) = process.machine.begin_snapshot().map_err(Violation)?;
                let adopted = process.adopted.clone();
                let log = &node.disk.log;
                let record = match if slot < log.get().base() { Ok(Vec::new()) } else { log.read(slot, slot, 0) } {
                    Ok(records) => records.into_iter().next(),
                    Err(error) => return self.lose(id, &error.message),
                };
                if let (Some(configuration), Some(record)) = (adopted, record) {
                    process.taking = Some(SnapshotJob { slot, record, configuration, source });
                    let delay = self.random.around(self.scenario.snapshot_us);
                    self.after(delay, SimEvent::Taken { at: id, start, to });
                    return Ok(());
                }
                Err(format!("nothing to snapshot at slot {slot} yet"))
            }
        };
        self.complete(id, Event::SnapshotTaken { to, result })
    }

    /// Copies a snapshot's files and notifies the driver.
    pub(super) fn taken(&mut self, id: ReplicaId, to: ReplicaId) -> Result<(), Violation> {
        let digest = Digest::of(&self.random.word().to_le_bytes());
        let time = self.time;
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let Some(SnapshotJob { slot, record, configuration, source }) = process.taking.take() else { return Ok(()) };
        let files = process.machine.copy(source).map_err(Violation)?;
        let reference = BlobReference { digest, size: PIECES };
        let result = match files {
            _ if node.full => Err("the disk is full".to_owned()),
            _ if process.driver.status().voided.has_unpromised_since(&configuration.voided) => {
                Err("an entry was voided".to_owned())
            }
            None => Err("a database is corrupt".to_owned()),
            Some(files) => {
                let snapshot = Rc::new(Snapshot { slot, record, configuration, files, diverged: node.diverged });
                node.offered = Some(Offered { reference, snapshot, used: time });
                Ok((slot, reference))
            }
        };
        self.note(1_100 + u64::from(id.0), |_| format!("{id} takes a snapshot at {slot}: {result:?}"));
        self.event(id, Event::SnapshotTaken { to, result })
    }

    /// The lowest slot of any offered or in-progress snapshot. The log must not be compacted past it.
    pub(super) fn offered_slot(&self, id: ReplicaId) -> Option<Slot> {
        let node = &self.nodes[&id];
        let taking = node.process.as_ref().and_then(|process| process.taking.as_ref()).map(|taking| taking.slot);
        node.offered.as_ref().map(|offered| offered.snapshot.slot).into_iter().chain(taking).min()
    }

    /// Discards an offered snapshot that has not been fetched recently.
    pub(super) fn expire_offer(&mut self, id: ReplicaId) {
        let time = self.time;
        let lifetime = self.scenario.offer_us;
        let node = self.node(id);
        node.offered.take_if(|offered| offered.used + lifetime < time);
    }

    // Receiver side.

    /// Starts fetching a peer's snapshot, unless a fetch is already in progress.
    pub(super) fn fetch_snapshot(&mut self, id: ReplicaId, from: ReplicaId, manifest: BlobReference) {
        let node = self.node(id);
        let start = node.starts;
        let Some(process) = &mut node.process else { return };
        if !std::mem::replace(&mut process.fetches_snapshot, true) {
            self.next_piece(id, start, from, manifest.digest);
        }
    }

    fn next_piece(&mut self, id: ReplicaId, start: u64, from: ReplicaId, manifest: Digest) {
        let delay = 2 * self.network.delay() + self.random.around(self.scenario.snapshot_us / PIECES);
        self.after(delay, SimEvent::Piece { at: id, start, from, manifest });
    }

    /// Completes or fails the fetch of one chunk.
    pub(super) fn piece(&mut self, id: ReplicaId, from: ReplicaId, manifest: Digest) -> Result<(), Violation> {
        let time = self.time;
        let up = self.network.is_connected(id, from, time);
        let donor = self.node(from);
        let awake = donor.is_awake();
        let offered = donor.offered.as_mut().filter(|offered| awake && up && offered.reference.digest == manifest);
        let taints = offered.as_ref().is_some_and(|offered| offered.snapshot.diverged);
        let snapshot = offered.map(|offered| {
            offered.used = time;
            Rc::clone(&offered.snapshot)
        });
        let snapshot = if taints && !self.may_install_corrupt_data(id) {
            self.crash_donor(from)?;
            None
        } else {
            snapshot
        };
        let node = self.node(id);
        let start = node.starts;
        let full = node.full;
        let here = match snapshot.filter(|_| !full) {
            None => Err("the connection or the disk failed".to_owned()),
            Some(snapshot) => {
                // Discard chunks of any other snapshot.
                let staged = node.staged.take().filter(|staged| staged.digest == manifest);
                let mut staged = staged.unwrap_or(Staged { digest: manifest, snapshot, pieces: 0 });
                staged.pieces = (staged.pieces + 1).min(PIECES);
                let here = staged.pieces;
                let slot = staged.snapshot.slot;
                node.staged = Some(staged);
                Ok((here, slot))
            }
        };
        match here {
            Ok((here, _)) if here < PIECES => {
                self.next_piece(id, start, from, manifest);
                self.event(id, Event::SnapshotProgress { manifest, here, of: PIECES })
            }
            Ok((_, slot)) => self.staged(id, manifest, Ok(slot)),
            Err(reason) => self.staged(id, manifest, Err(reason)),
        }
    }

    fn staged(&mut self, id: ReplicaId, manifest: Digest, result: Result<Slot, String>) -> Result<(), Violation> {
        if let Some(process) = &mut self.node(id).process {
            process.fetches_snapshot = false;
        }
        self.event(id, Event::SnapshotStaged { manifest, result: result.map_err(Into::into) })
    }

    /// Restarts the process to install a fully fetched snapshot.
    pub(super) fn decide(&mut self, id: ReplicaId, manifest: Digest) -> Result<(), Violation> {
        let node = self.node(id);
        let start = node.starts;
        match node.staged.take_if(|staged| staged.digest == manifest && staged.pieces == PIECES) {
            Some(staged) => {
                node.install = Some(staged.snapshot);
                self.after(0, SimEvent::Restart { at: id, start });
                Ok(())
            }
            None => {
                let result = Err("the snapshot is not staged".to_owned().into());
                self.complete(id, Event::SnapshotStaged { manifest, result })
            }
        }
    }

    /// Restarts a process at its driver's request.
    pub(super) fn restart(&mut self, id: ReplicaId) -> Result<(), Violation> {
        self.crash(id, false)?;
        let delay = self.random.between(1_000, 50_000);
        self.after(delay, SimEvent::Start { at: id });
        Ok(())
    }

    /// Installs the pending snapshot, if any. Returns false if the process crashes while doing so.
    pub(super) fn install(&mut self, id: ReplicaId) -> Result<bool, Violation> {
        let careless = self.mutant == Some(SimMutant::CarelessManifest);
        let dies = if self.faults_enabled { self.random.below(8) } else { 8 };
        let Some(snapshot) = self.node(id).install.clone() else { return Ok(true) };
        let Snapshot { slot, record, configuration, files, diverged } = &*snapshot;
        self.note(1_200 + u64::from(id.0), |_| format!("{id} installs a snapshot at {slot}"));
        self.oracle.core.applies(id, record)?;
        self.oracle.core.adopts(id, configuration)?;
        let node = self.node(id);
        if dies == 0 {
            return Ok(false);
        }
        let promised = node.disk.log.get().promised();
        if node.disk.log.get_mut().begin_at(record, configuration, careless) {
            ensure!(node.disk.log.get().promised() >= promised, "installing a snapshot decreased the promise of {id}");
            node.quarantined = None;
            node.offered = None;
            if dies == 1 {
                return Ok(false);
            }
            M::install(&mut node.image, *slot, files);
            node.diverged = *diverged;
            node.forced = false;
            let rebuilt = std::mem::take(&mut node.awaits_rebuild);
            self.rebuilt += u32::from(rebuilt);
            self.installed += 1;
        }
        self.node(id).install = None;
        Ok(dies != 2)
    }
}
