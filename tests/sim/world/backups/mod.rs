//! Simulates weeks of continuous backups: the production shipper, retention task and restore run against an unreliable
//! [`store`] and a synthetic log ([`history`]).
//!
//! These components make blocking calls, but a run is single-threaded. A slow store request is therefore simulated by
//! running the other actors' steps from inside the call, during which days may pass and the leader may change. The
//! invariants:
//!
//! * A restore either produces the agreed state or fails. No object is deleted while a restore is reading it.
//! * The slot reported in the status is restorable, unless the store has lost an object since the last retention round.
//! * Once faults stop, every slot within `keep` is restorable, unless the replicas discarded log entries or files that
//!   it needs.
//! * Expired objects are deleted. If the only faults are leader crashes, no entry is stored twice.

mod history;
mod store;

use std::io::{Cursor, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use d3b::restore::RestorePoint;
use d3b::{ApiError, BlobReference, Code};
use d3b_backup::archive::{ArchivedDatabase, FORMAT, Header, LogRange};
use d3b_backup::repository::{LoggedEntry, Repository};
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_backup::retention::{BaseSnapshot, DatabaseSource, READER_MS, RetentionTask, SETTLE_MS, SnapshotUpload};
use d3b_backup::shipper::{LogSource, Shipper};
use d3b_backup::store::{Bucket, FolderListing};
use history::{AgreedLog, NAMES, blob_of, media_of, rebuild};
use store::{FaultyStore, failure};

use super::{RunFailure, RunReport};
use d3b_tests::rng::Random;

const HOUR_MS: u64 = 3_600_000;
/// Number of steps during which faults are injected.
const STEPS: u64 = 600;

/// Runs one seed. [`RunReport::completed`] counts the successful restores.
///
/// # Errors
///
/// Returns the first violated invariant.
pub fn run(seed: u64, record_trace: bool) -> Result<RunReport, RunFailure> {
    let mut random = Random::new(seed);
    let is_plain = random.percent(10);
    let mut store = FaultyStore::default();
    store.fault_rate = if is_plain { 0 } else { *random.pick(&[2, 15, 50]) };
    store.skew_ms = [Some(0), Some(HOUR_MS), None][seed as usize % 3];
    let sim = BackupSim(Arc::new(Mutex::new(BackupWorld {
        keep_ms: *random.pick(&[1, 6, 72]) * HOUR_MS,
        change_rate: *random.pick(&[10, 30, 100]),
        jump_rate: *random.pick(&[3, 30, 100]),
        may_fork: !is_plain && random.percent(25),
        random,
        store,
        logs: vec![AgreedLog::new()],
        uploaders: Default::default(),
        restores: Vec::new(),
        bases: Vec::new(),
        discarded: Vec::new(),
        steps: 0,
        record_trace,
        report: RunReport { seed, ..RunReport::default() },
        failure: None,
    })));
    sim.world().write(0);
    while sim.step() {}
    while sim.finish_restore() {}
    if is_plain {
        let segments = sim.observer().repository().segments(0, u64::MAX).expect("the observer is exempt from faults");
        if let Some(pair) = segments.windows(2).find(|pair| pair[0].last >= pair[1].first) {
            sim.world().fail(format!("slot {} is stored twice", pair[1].first));
        }
    }
    // Resolving a fork requires an operator.
    if sim.world().logs.len() == 1 {
        sim.finish();
    }
    let world = &mut *sim.world();
    world.report.chosen = world.logs[0].entries.len();
    world.report.simulated_us = world.store.now_ms * 1_000;
    world.failure.take().map_or_else(|| Ok(world.report.clone()), Err)
}

struct BackupWorld {
    random: Random,
    store: FaultyStore,
    keep_ms: u64,
    /// Probability, in percent, of taking an opportunity to change the leader (`change_rate`) or skip hours
    /// (`jump_rate`).
    change_rate: u64,
    jump_rate: u64,
    may_fork: bool,
    /// The cluster's log and, after a fork, its clone's.
    logs: Vec<AgreedLog>,
    uploaders: [SimUploader; 2],
    restores: Vec<PlannedRestore>,
    /// Snapshots that were durably stored at some point.
    bases: Vec<BaseSnapshot>,
    /// Slot ranges (exclusive start, inclusive end) in which the replicas discarded entries or files before they
    /// settled.
    discarded: Vec<(u64, u64)>,
    steps: u64,
    record_trace: bool,
    report: RunReport,
    failure: Option<RunFailure>,
}

/// Uploader state for one leader term.
#[derive(Default)]
struct SimUploader {
    shipper: Option<Shipper>,
    retention: Option<RetentionTask>,
    is_shipping: bool,
    is_retention_running: bool,
    /// The shipper's `shipped` and `skipped` slots.
    progress: Option<(u64, u64)>,
    base: Option<BaseSnapshot>,
    /// Number of object losses that the retention task must have noticed.
    losses_seen: u64,
}

struct PlannedRestore {
    plan: RestorePlan,
    db: Option<&'static str>,
    actor: Arc<StoreUser>,
    started_ms: u64,
}

impl BackupWorld {
    fn note(&mut self, event: &str) {
        self.report.events += 1;
        self.report.digest = event.bytes().fold(self.report.digest, |sum, it| sum.wrapping_mul(31) ^ u64::from(it));
        if self.record_trace {
            self.report.trace.extend([&self.store.now_ms.to_string(), " ms: ", event, "\n"]);
        }
    }

    fn fail(&mut self, violation: String) {
        let RunReport { seed, events, trace, .. } = self.report.clone();
        self.failure.get_or_insert(RunFailure { seed, time_us: self.store.now_ms * 1_000, events, violation, trace });
    }

    fn write(&mut self, cluster: usize) {
        self.store.pass(1);
        let is_void = self.logs.len() == 1 && self.random.percent(15);
        self.logs[cluster].choose(&mut self.random, self.store.now_ms, is_void);
    }

    fn change_leader(&mut self, cluster: usize) {
        self.logs[cluster].term += 1;
        self.uploaders[cluster] = SimUploader::default();
        self.write(cluster);
    }

    /// Advances time or injects a fault.
    fn disturb(&mut self, cluster: usize) {
        let BackupWorld { random, store, .. } = self;
        let log = &mut self.logs[cluster];
        match random.below(100) {
            0..45 => store.pass(random.around(40_000)),
            45..55 if random.percent(self.jump_rate) => store.pass(random.around(self.keep_ms / 2)),
            55..75 if random.percent(self.change_rate) => self.change_leader(cluster),
            75..92 => log.base = log.base.max(log.settled),
            _ if store.fault_rate == 0 => {}
            92 => store.unavailable_until_ms = store.now_ms + random.around(self.keep_ms * self.jump_rate / 400),
            93 => store.full_until_ms = store.now_ms + random.around(SETTLE_MS),
            94 | 95 => store.power_cut_ms = store.now_ms + random.below(SETTLE_MS),
            96 => {
                log.base = random.between(log.base, log.chosen());
                self.discarded.push((log.settled, log.base));
            }
            _ => {}
        }
    }
}

#[derive(Clone)]
struct BackupSim(Arc<Mutex<BackupWorld>>);

impl BackupSim {
    fn world(&self) -> MutexGuard<'_, BackupWorld> {
        self.0.lock().expect("mutex poisoned")
    }

    fn below(&self, bound: u64) -> u64 {
        self.world().random.below(bound)
    }

    fn actor(&self, role: StoreRole, cluster: usize) -> Arc<StoreUser> {
        let has_put = AtomicBool::new(false);
        let has_lease = AtomicBool::new(false);
        let protected_until_ms = AtomicU64::new(0);
        let term = self.world().logs[cluster].term;
        Arc::new(StoreUser { sim: self.clone(), role, cluster, term, has_put, has_lease, protected_until_ms })
    }

    fn observer(&self) -> Arc<StoreUser> {
        self.actor(StoreRole::Observer, 0)
    }

    /// Runs one step. Returns false once the fault phase is over.
    fn step(&self) -> bool {
        let (steps, clusters) = {
            let mut world = self.world();
            world.steps += 1;
            if world.steps > STEPS || world.failure.is_some() {
                return false;
            }
            if world.steps == STEPS / 2 && std::mem::take(&mut world.may_fork) {
                world.logs.extend_from_within(..);
            }
            (world.steps, world.logs.len() as u64)
        };
        let cluster = self.below(clusters) as usize;
        match self.below(100) {
            // Every fourth period has no writes.
            0..22 if steps / 60 % 4 != 3 => self.world().write(cluster),
            22..42 => self.ship(cluster),
            42..56 => {
                self.run_retention(cluster);
                if clusters < self.world().logs.len() as u64 {
                    self.start_restore();
                }
            }
            56..61 => self.start_restore(),
            61..64 => _ = self.finish_restore(),
            _ => self.world().disturb(cluster),
        }
        true
    }

    fn ship(&self, cluster: usize) {
        if std::mem::replace(&mut self.world().uploaders[cluster].is_shipping, true) {
            return;
        }
        let actor = self.actor(StoreRole::Shipper, cluster);
        let repository = actor.repository();
        let shipper = self.world().uploaders[cluster].shipper.take();
        let mut shipper = shipper.or_else(|| Shipper::resume(&repository, &*actor).ok());
        if let Some(shipper) = &mut shipper {
            let upto = actor.range().1;
            while shipper.shipped < upto && shipper.ship(&repository, &*actor, upto).is_ok() {
                if let Ok(mut world) = actor.in_term() {
                    world.uploaders[cluster].progress = Some((shipper.shipped, shipper.skipped));
                }
            }
        }
        if let Ok(mut world) = actor.in_term() {
            let uploader = &mut world.uploaders[cluster];
            uploader.progress = shipper.as_ref().map(|it| (it.shipped, it.skipped));
            uploader.shipper = shipper;
            uploader.is_shipping = false;
        }
        if self.below(4) == 0 {
            self.check_status();
        }
    }

    fn run_retention(&self, cluster: usize) {
        let is_first = self.world().uploaders[cluster].retention.is_none();
        let (mut retention, shipped, losses, is_shipping) = {
            let world = &mut *self.world();
            let uploader = &mut world.uploaders[cluster];
            let Some((shipped, _)) = uploader.progress.filter(|_| !uploader.is_retention_running) else { return };
            uploader.is_retention_running = true;
            let new = RetentionTask::new(world.keep_ms, world.logs[cluster].settled);
            (uploader.retention.take().unwrap_or(new), shipped, world.store.losses, uploader.is_shipping)
        };
        let actor = self.actor(StoreRole::RetentionTask, cluster);
        let done = retention.round(&actor.repository(), &*actor, shipped);
        if let Ok(mut world) = actor.in_term() {
            world.note(&format!("round up to {shipped}: {:?}, {retention:?}", done.as_ref().map_err(|it| &it.detail)));
            if done.is_ok() && world.store.losses == losses && world.store.doomed.keys().all(|it| it.contains("/log/"))
            {
                world.bases.extend(retention.base);
            }
            let settled = std::mem::replace(&mut world.logs[cluster].settled, retention.settled);
            let inherited = &world.logs[cluster].entries[settled as usize..retention.settled as usize];
            if is_first && inherited.iter().any(|entry| entry.time_ms + SETTLE_MS > world.store.now_ms) {
                world.fail(format!("a new leader settles slot {} too early", retention.settled));
            }
            let uploader = &mut world.uploaders[cluster];
            // The retention task cannot notice a lost file of a segment that is still being uploaded.
            if !is_shipping && (done.is_ok() || actor.has_put.load(Relaxed)) {
                uploader.losses_seen = losses;
            }
            uploader.base = retention.base;
            uploader.retention = Some(retention);
            uploader.is_retention_running = false;
        }
        self.check_status();
    }

    fn round_after(&self, pause_ms: u64) {
        self.world().store.pass(pause_ms);
        self.ship(0);
        self.run_retention(0);
    }

    /// Checks that replicas can release their log even if no term is as long as the wait, but not before it ends.
    fn check_short_terms(&self) {
        let Some(skew_ms) = self.world().store.skew_ms else { return };
        let term = |length_ms| {
            self.world().change_leader(0);
            self.round_after(length_ms);
            let log = &self.world().logs[0];
            (log.settled, log.chosen())
        };
        let (_, first) = term(1);
        self.world().store.skew_ms = Some(skew_ms + HOUR_MS);
        if term(1).0 >= first {
            self.world().fail("backup settles because the store's clock has jumped".to_owned());
        }
        if [SETTLE_MS / 4; 4].map(term)[3].0 < first {
            self.world().fail("backup does not settle during frequent leader changes".to_owned());
        }
    }

    /// Checks that the slot reported in the status is restorable, and returns it.
    fn check_status(&self) -> Option<u64> {
        let world = self.world();
        let SimUploader { base, progress, losses_seen, .. } = world.uploaders[0];
        let (shipped, skipped) = progress.filter(|_| world.logs.len() == 1 && losses_seen == world.store.losses)?;
        drop(world);
        base.filter(|base| base.restores(shipped, skipped))?;
        self.check_restorable([shipped], "in the status");
        Some(shipped)
    }

    fn check_restorable(&self, slots: impl IntoIterator<Item = u64>, why: &str) {
        let inventory = Inventory::read(&self.observer().repository()).expect("the observer is exempt from faults");
        for slot in slots {
            let plan = inventory.plan(RestorePoint::Slot(slot), None, 0);
            if let Err(error) = plan.and_then(|plan| self.restore(&plan, None)) {
                self.world().fail(format!("slot {slot} is {why} but cannot be restored: {}", error.detail));
            }
        }
    }

    fn start_restore(&self) {
        let actor = self.actor(StoreRole::Restore, 0);
        let Ok(inventory) = Inventory::read(&actor.repository()) else { return };
        let started_ms = actor.now_ms();
        let keep_ms = self.world().keep_ms;
        let point = match self.below(5) {
            0 => RestorePoint::End,
            1 | 2 => RestorePoint::Slot(actor.range().1.saturating_sub(self.below(25))),
            _ => RestorePoint::Time(started_ms - self.below(started_ms.min(keep_ms))),
        };
        let db = NAMES.get(self.below(9) as usize).copied();
        let Ok(plan) = inventory.plan(point, db, started_ms) else { return };
        let end = inventory.spans().iter().map(|span| span.last_slot).fold(plan.slot, u64::max);
        let mut world = self.world();
        let wanted = match point {
            RestorePoint::End => end,
            RestorePoint::Slot(slot) => slot,
            RestorePoint::Time(time_ms) => world.logs[0].slot_at(time_ms).min(end),
        };
        if plan.slot != wanted && world.logs.len() == 1 {
            world.fail(format!("{point:?} resolved to slot {} instead of {wanted}", plan.slot));
        }
        world.restores.push(PlannedRestore { plan, db, actor, started_ms });
    }

    /// Completes a pending restore. Returns false if there is none.
    fn finish_restore(&self) -> bool {
        let Some(PlannedRestore { plan, db, actor, started_ms }) = self.world().restores.pop() else { return false };
        if actor.has_lease.load(Relaxed) {
            actor.protected_until_ms.store(started_ms + READER_MS, Relaxed);
        }
        let done = self.restore(&plan, db).map_err(|error| error.detail);
        self.world().note(&format!("restore of slot {}: {done:?}", plan.slot));
        true
    }

    fn restore(&self, plan: &RestorePlan, db: Option<&str>) -> Result<(), ApiError> {
        let restored = rebuild(plan)?;
        let mut world = self.world();
        let mut agreed = world.logs.iter().filter_map(|log| log.states.get(plan.slot as usize));
        if !agreed.any(|it| restored == [0, 1, 2].map(|at| db.is_none_or(|db| db == NAMES[at]).then_some(it[at]))) {
            world.fail(format!("restoring slot {} produced a state that was never agreed", plan.slot));
        }
        world.report.completed += 1;
        Ok(())
    }

    /// Stops injecting faults, then checks the store's contents immediately and after retention periods have passed.
    fn finish(&self) {
        let keep_ms = {
            let BackupWorld { store, keep_ms, .. } = &mut *self.world();
            store.fault_rate = 0;
            store.unavailable_until_ms = 0;
            store.full_until_ms = 0;
            store.power_cut_ms = 0;
            *keep_ms
        };
        let round = |pause_ms| self.round_after(pause_ms);
        [SETTLE_MS, 1, 1, SETTLE_MS].into_iter().for_each(round);
        let claimed = self.check_status();
        let mut world = self.world();
        let chosen = world.logs[0].chosen();
        if claimed != Some(chosen) || world.logs[0].settled != chosen {
            world.fail(format!("backup did not settle at slot {chosen} after faults stopped"));
        }
        let is_discarded = |from: u64, slot: u64| world.discarded.iter().any(|it| from.max(it.0) < slot.min(it.1));
        let due = (world.logs[0].slot_at(world.store.now_ms.saturating_sub(keep_ms))..=chosen)
            .filter(|slot| world.bases.iter().any(|base| base.slot <= *slot && !is_discarded(base.from, *slot)));
        let due: Vec<u64> = due.collect();
        drop(world);
        self.check_restorable(due, "within the retention period");
        self.check_short_terms();
        // An operator deletes the newest file long after it was uploaded.
        let newest = self.world().store.objects.keys().rfind(|key| key.contains("/files/")).cloned();
        self.world().store.doomed.extend(newest.map(|key| (key, 0)));
        [1, 1, SETTLE_MS].into_iter().for_each(round);
        if self.check_status().is_none() {
            self.world().fail("backup did not recover from a deleted file".to_owned());
        }
        // A full store rejects new snapshots, so only deletions can free space.
        self.world().write(0);
        [keep_ms + READER_MS; 2].into_iter().for_each(round);
        self.world().write(0);
        self.ship(0);
        self.world().store.full_until_ms = u64::MAX;
        round(keep_ms + READER_MS);
        if self.observer().list("c/snapshots").is_ok_and(|left| left.objects.iter().any(|it| *it != left.objects[0])) {
            self.world().fail("expired snapshots remain in a full store".to_owned());
        }
        self.world().store.full_until_ms = 0;
        [keep_ms + READER_MS; 3].into_iter().for_each(round);
        let mut world = self.world();
        // At most six files: three databases and their media.
        for (folder, most) in [("/snapshots/", 1), ("/log/", 1), ("/expired/", 1), ("/readers/", 0), ("/files/", 6)] {
            let left = world.store.objects.keys().filter(|key| key.contains(folder)).count();
            if left > most {
                world.fail(format!("{left} objects remain in {folder}"));
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StoreRole {
    Shipper,
    RetentionTask,
    Restore,
    /// Runs the checks. It is exempt from faults and never writes.
    Observer,
}

/// One actor's view of the store and the replica during a step.
struct StoreUser {
    sim: BackupSim,
    role: StoreRole,
    cluster: usize,
    term: u64,
    /// Whether it has attempted an upload. Expiry announcements are excluded, because the retention task writes them
    /// even after a failed check for losses.
    has_put: AtomicBool,
    /// Whether its last upload is durable. For a restore, that upload is its lease.
    has_lease: AtomicBool,
    protected_until_ms: AtomicU64,
}

impl std::fmt::Debug for StoreUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} {}.{}", self.role, self.cluster, self.term)
    }
}

impl StoreUser {
    fn repository(self: &Arc<Self>) -> Repository {
        Repository { store: Arc::<Self>::clone(self), cluster: "c".to_owned(), cipher: None, threads: 1 }
    }

    fn in_term(&self) -> Result<MutexGuard<'_, BackupWorld>, ApiError> {
        Some(self.sim.world()).filter(|it| it.logs[self.cluster].term == self.term).ok_or_else(|| failure("deposed"))
    }

    /// Simulates a request's trip to the store, pausing with probability `pause_rate / 1000`.
    fn travel(&self, pause_rate: u64) -> Result<MutexGuard<'_, BackupWorld>, ApiError> {
        if self.role == StoreRole::Observer {
            return Ok(self.sim.world());
        }
        if self.sim.below(1_000) < pause_rate {
            let most = if self.sim.below(8) == 0 { 120 } else { 8 };
            for _ in 0..self.sim.below(most) {
                self.sim.step();
            }
        }
        let mut world = self.sim.world();
        world.store.pass(1);
        let rate = world.store.fault_rate;
        let is_deposed = world.logs[self.cluster].term != self.term;
        // In otherwise fault-free runs, a deposed leader has crashed.
        let is_dead = rate == 0 && is_deposed && self.role != StoreRole::Restore;
        if is_dead || world.store.now_ms < world.store.unavailable_until_ms || world.random.per_mille(rate / 2) {
            return Err(failure("the store is unavailable"));
        }
        Ok(world)
    }

    fn write(&self, key: &str, bytes: Option<Bytes>) -> Result<(), ApiError> {
        if self.role == StoreRole::Observer {
            return Ok(());
        }
        let (verb, pause_rate) = if bytes.is_some() { ("puts", 100) } else { ("deletes", 20) };
        let world = &mut *self.travel(pause_rate)?;
        let done = world.store.write(&mut world.random, key, bytes);
        let lost_ms = world.store.doomed.get(key).copied();
        self.has_lease.fetch_or(verb == "puts" && done.is_ok() && lost_ms.is_none(), Relaxed);
        world
            .note(&format!("{self:?} {verb} {key}: {:?}, lost at {lost_ms:?}", done.as_ref().map_err(|it| &it.detail)));
        done
    }
}

impl Bucket for StoreUser {
    fn put(&self, key: &str, bytes: Bytes) -> Result<(), ApiError> {
        self.has_put.fetch_or(!key.contains("/expired/"), Relaxed);
        self.has_lease.store(false, Relaxed);
        self.write(key, Some(bytes))
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, ApiError> {
        let mut world = self.travel(10)?;
        if world.store.now_ms < self.protected_until_ms.load(Relaxed) && world.store.deleted.contains(key) {
            world.fail(format!("{key} is deleted while a restore reads it"));
        }
        world.store.objects.get(key).map(|bytes| bytes.to_vec()).ok_or_else(|| ApiError::new(Code::NotFound, key))
    }

    fn list(&self, folder: &str) -> Result<FolderListing, ApiError> {
        let world = &mut *self.travel(10)?;
        Ok(world.store.list(&mut world.random, folder))
    }

    fn delete(&self, key: &str) -> Result<(), ApiError> {
        self.write(key, None)
    }
}

impl LogSource for StoreUser {
    fn range(&self) -> (u64, u64) {
        let log = &self.sim.world().logs[self.cluster];
        (log.base, log.chosen())
    }

    fn entries(&self, first: u64, last: u64) -> Result<Vec<LoggedEntry>, ApiError> {
        // A paused leader may not learn right away that it was deposed.
        let world = if self.term.is_multiple_of(2) { self.sim.world() } else { self.in_term()? };
        let log = &world.logs[self.cluster];
        if first < log.base {
            return Err(failure("the log is compacted"));
        }
        Ok(log.entries[first as usize - 1..last.min(first + 7) as usize].to_vec())
    }

    fn file(&self, blob: &BlobReference) -> Result<Option<Box<dyn Read + Send>>, ApiError> {
        let world = &mut *self.sim.world();
        let log = &world.logs[self.cluster];
        if world.random.per_mille(world.store.fault_rate) {
            world.discarded.push((log.settled, log.chosen()));
            world.note(&format!("{self:?} cannot read the file"));
            return Ok(None);
        }
        Ok(log.file(blob).map(|content| Box::new(Cursor::new([content])) as _))
    }

    fn voided(&self) -> Vec<u64> {
        self.sim.world().logs[self.cluster].voided.clone()
    }
}

impl DatabaseSource for StoreUser {
    fn now_ms(&self) -> u64 {
        self.sim.world().store.now_ms
    }

    fn snapshot(&self, upload: &mut SnapshotUpload<'_>) -> Result<Header, ApiError> {
        let lag = if self.in_term()?.steps < STEPS { 4 } else { 0 };
        let from = self.range().1.saturating_sub(self.sim.below(lag)).max(self.range().0);
        let mut databases = Vec::new();
        // The worst time to fork: the store receives database copies from one history and the log from the other.
        if self.sim.below(4) == 0 && std::mem::take(&mut self.sim.world().may_fork) {
            self.sim.world().logs.extend_from_within(..);
            [0, 1, 0, 1].into_iter().for_each(|cluster| self.sim.world().write(cluster));
            self.sim.ship(1);
        }
        for (db, name) in NAMES.into_iter().enumerate() {
            let slot = from + self.sim.below(self.range().1 + 1 - from);
            let copy = self.sim.world().logs[self.cluster].states[slot as usize][db];
            if !upload.add(Some(name), blob_of(&copy), &mut copy.as_slice(), media_of(copy[0]).as_slice())?.is_empty() {
                return Err(ApiError::new(Code::DatabaseFenced, "a media file is missing"));
            }
            let id = Default::default();
            let fingerprint = Default::default();
            let name = name.to_owned();
            let file = blob_of(&copy).into();
            databases.push(ArchivedDatabase { name, id, slot, fingerprint, contents: None, corruption: None, file });
        }
        let slot = self.range().1;
        Ok(Header {
            format: FORMAT,
            d3b: String::new(),
            execution: 0,
            cluster: String::new(),
            time: String::new(),
            slot,
            time_ms: self.entries(slot, slot)?[0].time_ms,
            from,
            from_ms: 0,
            members: Vec::new(),
            databases,
            omitted: Vec::new(),
            lost: Default::default(),
            renames: Vec::new(),
            blobs: Vec::new(),
            log: LogRange { first: from + 1, last: slot },
        })
    }
}
