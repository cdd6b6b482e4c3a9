//! Weeks of continuous backups: the shipped shipper, keeper and restore, with a bad [`store`] and a made-up log ([`history`]).
//!
//! Their calls block, and a run has one thread. So a request to the store pauses by running the next steps of all other actors inside
//! the call. Meanwhile days may pass, and the leader may change. The checks:
//!
//! * A restore gives the agreed state, or refuses. Nothing that it reads is deleted.
//! * The slot in the status can be restored, unless the store has lost an object since the keeper last looked.
//! * When the faults have ended, every slot within `keep` can be restored, unless the replicas gave up log or files that it needs.
//! * Old objects go away. If leaders only die, no entry is stored twice.

mod history;
mod store;

use std::io::{Cursor, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use d3b::restore::RestorePoint;
use d3b::{ApiError, BlobReference, Code};
use d3b_backup::archive::{ArchivedDatabase, FORMAT, Header, LogRange};
use d3b_backup::keeper::{BaseSnapshot, DatabaseSource, Keeper, READER_MS, SETTLE_MS, SnapshotUpload};
use d3b_backup::repository::{LoggedEntry, Repository};
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_backup::shipper::{LogSource, Shipper};
use d3b_backup::store::{Bucket, FolderListing};
use history::{AgreedLog, NAMES, blob_of, media_of, rebuild};
use store::{BadStore, failure};

use super::{RunFailure, RunReport};
use crate::rng::Random;

const HOUR_MS: u64 = 3_600_000;
/// How many steps have faults.
const STEPS: u64 = 600;

/// Runs a seed. [`RunReport::answered`] counts the restores that have succeeded.
///
/// # Errors
/// A check has failed.
pub fn run(seed: u64, tell: bool) -> Result<RunReport, RunFailure> {
    let mut random = Random::new(seed);
    let is_plain = random.percent(10);
    let mut store = BadStore::default();
    store.fault_rate = if is_plain { 0 } else { *random.pick(&[2, 15, 50]) };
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
        given_up: Vec::new(),
        steps: 0,
        tell,
        report: RunReport { seed, ..RunReport::default() },
        failure: None,
    })));
    sim.world().write(0);
    while sim.step() {}
    while sim.end_restore() {}
    if is_plain {
        let segments = sim.observer().repository().segments(0, u64::MAX).expect("the observer meets no fault");
        if let Some(pair) = segments.windows(2).find(|pair| pair[0].last >= pair[1].first) {
            sim.world().fail(format!("slot {} is stored twice", pair[1].first));
        }
    }
    // A fork needs an operator.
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
    store: BadStore,
    keep_ms: u64,
    /// How many of a hundred chances to change the leader, and to let hours pass, are taken.
    change_rate: u64,
    jump_rate: u64,
    may_fork: bool,
    /// Of the cluster, and of its clone.
    logs: Vec<AgreedLog>,
    uploaders: [SimUploader; 2],
    restores: Vec<PlannedRestore>,
    /// The snapshots that the store has had durably.
    bases: Vec<BaseSnapshot>,
    /// After which slot, and up to which one, the replicas have given up entries or files that had not settled.
    given_up: Vec<(u64, u64)>,
    steps: u64,
    tell: bool,
    report: RunReport,
    failure: Option<RunFailure>,
}

/// One term of a leader.
#[derive(Default)]
struct SimUploader {
    shipper: Option<Shipper>,
    keeper: Option<Keeper>,
    is_shipping: bool,
    is_keeping: bool,
    /// What the shipper has shipped and skipped.
    progress: Option<(u64, u64)>,
    base: Option<BaseSnapshot>,
    /// The losses of the store that the keeper must have seen.
    losses_seen: u64,
}

struct PlannedRestore {
    plan: RestorePlan,
    db: Option<&'static str>,
    actor: Arc<StoreUser>,
    began_ms: u64,
}

impl BackupWorld {
    fn note(&mut self, event: &str) {
        self.report.events += 1;
        self.report.digest = event.bytes().fold(self.report.digest, |sum, it| sum.wrapping_mul(31) ^ u64::from(it));
        if self.tell {
            self.report.story.extend([&self.store.now_ms.to_string(), " ms: ", event, "\n"]);
        }
    }

    fn fail(&mut self, violation: String) {
        let RunReport { seed, events, story, .. } = self.report.clone();
        self.failure.get_or_insert(RunFailure { seed, time_us: self.store.now_ms * 1_000, events, violation, story });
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

    /// Lets time pass, or a fault strike.
    fn disturb(&mut self, cluster: usize) {
        let BackupWorld { random, store, .. } = self;
        let log = &mut self.logs[cluster];
        match random.below(100) {
            0..45 => store.pass(random.around(40_000)),
            45..55 if random.percent(self.jump_rate) => store.pass(random.around(self.keep_ms / 2)),
            55..75 if random.percent(self.change_rate) => self.change_leader(cluster),
            75..92 => log.base = log.base.max(log.settled),
            _ if store.fault_rate == 0 => {}
            92 => store.away_until_ms = store.now_ms + random.around(self.keep_ms * self.jump_rate / 400),
            93 => store.full_until_ms = store.now_ms + random.around(SETTLE_MS),
            94 | 95 => store.power_cut_ms = store.now_ms + random.below(SETTLE_MS),
            96 => {
                log.base = random.between(log.base, log.chosen());
                self.given_up.push((log.settled, log.base));
            }
            _ => {}
        }
    }
}

#[derive(Clone)]
struct BackupSim(Arc<Mutex<BackupWorld>>);

impl BackupSim {
    fn world(&self) -> MutexGuard<'_, BackupWorld> {
        self.0.lock().expect("no panic while held")
    }

    fn below(&self, bound: u64) -> u64 {
        self.world().random.below(bound)
    }

    fn actor(&self, role: StoreRole, cluster: usize) -> Arc<StoreUser> {
        let (has_put, has_lease, protected_until_ms) = Default::default();
        let term = self.world().logs[cluster].term;
        Arc::new(StoreUser { sim: self.clone(), role, cluster, term, has_put, has_lease, protected_until_ms })
    }

    fn observer(&self) -> Arc<StoreUser> {
        self.actor(StoreRole::Observer, 0)
    }

    /// Returns false when the time of faults is over.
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
            // Every fourth stretch is idle.
            0..22 if steps / 60 % 4 != 3 => self.world().write(cluster),
            22..42 => self.ship(cluster),
            42..56 => {
                self.keep(cluster);
                if clusters < self.world().logs.len() as u64 {
                    self.begin_restore();
                }
            }
            56..61 => self.begin_restore(),
            61..64 => _ = self.end_restore(),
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

    fn keep(&self, cluster: usize) {
        let (mut keeper, shipped, losses, is_shipping) = {
            let world = &mut *self.world();
            let uploader = &mut world.uploaders[cluster];
            let Some((shipped, _)) = uploader.progress.filter(|_| !uploader.is_keeping) else { return };
            uploader.is_keeping = true;
            let new = Keeper::new(world.keep_ms, world.logs[cluster].settled);
            (uploader.keeper.take().unwrap_or(new), shipped, world.store.losses, uploader.is_shipping)
        };
        let actor = self.actor(StoreRole::Keeper, cluster);
        let done = keeper.round(&actor.repository(), &*actor, shipped);
        if let Ok(mut world) = actor.in_term() {
            world.note(&format!("round up to {shipped}: {:?}, {keeper:?}", done.as_ref().map_err(|it| &it.detail)));
            if done.is_ok() && world.store.losses == losses && world.store.doomed.keys().all(|it| it.contains("/log/"))
            {
                world.bases.extend(keeper.base);
            }
            world.logs[cluster].settled = keeper.settled;
            let uploader = &mut world.uploaders[cluster];
            // The keeper cannot notice a lost file of a segment that is still on its way.
            if !is_shipping && (done.is_ok() || actor.has_put.load(Relaxed)) {
                uploader.losses_seen = losses;
            }
            uploader.base = keeper.base;
            uploader.keeper = Some(keeper);
            uploader.is_keeping = false;
        }
        self.check_status();
    }

    /// Restores the slot that the status names, and returns it.
    fn check_status(&self) -> Option<u64> {
        let world = self.world();
        let SimUploader { base, progress, losses_seen, .. } = world.uploaders[0];
        let (shipped, skipped) = progress.filter(|_| world.logs.len() == 1 && losses_seen == world.store.losses)?;
        drop(world);
        base.filter(|base| base.restores(shipped, skipped))?;
        self.demand([shipped], "in the status");
        Some(shipped)
    }

    fn demand(&self, slots: impl IntoIterator<Item = u64>, why: &str) {
        let inventory = Inventory::read(&self.observer().repository()).expect("the observer meets no fault");
        for slot in slots {
            let plan = inventory.plan(RestorePoint::Slot(slot), None, 0);
            if let Err(problem) = plan.and_then(|plan| self.restore(&plan, None)) {
                self.world().fail(format!("slot {slot} is {why}, and cannot be restored: {}", problem.detail));
            }
        }
    }

    fn begin_restore(&self) {
        let actor = self.actor(StoreRole::Restore, 0);
        let Ok(inventory) = Inventory::read(&actor.repository()) else { return };
        let began_ms = actor.now_ms();
        let keep_ms = self.world().keep_ms;
        let point = match self.below(5) {
            0 => RestorePoint::End,
            1 | 2 => RestorePoint::Slot(actor.range().1.saturating_sub(self.below(25))),
            _ => RestorePoint::Time(began_ms - self.below(began_ms.min(keep_ms))),
        };
        let db = NAMES.get(self.below(9) as usize).copied();
        let Ok(plan) = inventory.plan(point, db, began_ms) else { return };
        let end = inventory.spans().iter().map(|span| span.last_slot).fold(plan.slot, u64::max);
        let mut world = self.world();
        let wanted = match point {
            RestorePoint::End => end,
            RestorePoint::Slot(slot) => slot,
            RestorePoint::Time(time_ms) => world.logs[0].slot_at(time_ms).min(end),
        };
        if plan.slot != wanted && world.logs.len() == 1 {
            world.fail(format!("{point:?} gives slot {} instead of {wanted}", plan.slot));
        }
        world.restores.push(PlannedRestore { plan, db, actor, began_ms });
    }

    /// Returns false if none has begun.
    fn end_restore(&self) -> bool {
        let Some(PlannedRestore { plan, db, actor, began_ms }) = self.world().restores.pop() else { return false };
        if actor.has_lease.load(Relaxed) {
            actor.protected_until_ms.store(began_ms + READER_MS, Relaxed);
        }
        let done = self.restore(&plan, db).map_err(|problem| problem.detail);
        self.world().note(&format!("restore of slot {}: {done:?}", plan.slot));
        true
    }

    fn restore(&self, plan: &RestorePlan, db: Option<&str>) -> Result<(), ApiError> {
        let restored = rebuild(plan)?;
        let mut world = self.world();
        let mut agreed = world.logs.iter().filter_map(|log| log.states.get(plan.slot as usize));
        if !agreed.any(|it| restored == [0, 1, 2].map(|at| db.is_none_or(|db| db == NAMES[at]).then_some(it[at]))) {
            world.fail(format!("the restore of slot {} gives a state that was never agreed", plan.slot));
        }
        world.report.answered += 1;
        Ok(())
    }

    /// Ends the faults, and checks what the store has then, and much later.
    fn finish(&self) {
        let keep_ms = {
            let BackupWorld { store, keep_ms, .. } = &mut *self.world();
            store.fault_rate = 0;
            store.away_until_ms = 0;
            store.full_until_ms = 0;
            store.power_cut_ms = 0;
            *keep_ms
        };
        let round = |pause_ms| {
            self.world().store.pass(pause_ms);
            self.ship(0);
            self.keep(0);
        };
        [SETTLE_MS, 1, 1, SETTLE_MS].into_iter().for_each(round);
        let claimed = self.check_status();
        let mut world = self.world();
        let chosen = world.logs[0].chosen();
        if claimed != Some(chosen) || world.logs[0].settled != chosen {
            world.fail(format!("without faults, the backup does not settle at slot {chosen}"));
        }
        let is_given_up = |from: u64, slot: u64| world.given_up.iter().any(|it| from.max(it.0) < slot.min(it.1));
        let due = (world.logs[0].slot_at(world.store.now_ms.saturating_sub(keep_ms))..=chosen)
            .filter(|slot| world.bases.iter().any(|base| base.slot <= *slot && !is_given_up(base.from, *slot)));
        let due: Vec<u64> = due.collect();
        drop(world);
        self.demand(due, "within keep");
        // An operator deletes the newest file, long after its upload.
        let newest = self.world().store.objects.keys().rfind(|key| key.contains("/files/")).cloned();
        self.world().store.doomed.extend(newest.map(|key| (key, 0)));
        [1, 1, SETTLE_MS].into_iter().for_each(round);
        if self.check_status().is_none() {
            self.world().fail("the backup does not recover from a deleted file".to_owned());
        }
        // A full store takes no new snapshot, and only deletions make room.
        self.world().write(0);
        [keep_ms + READER_MS; 2].into_iter().for_each(round);
        self.world().write(0);
        self.ship(0);
        self.world().store.full_until_ms = u64::MAX;
        round(keep_ms + READER_MS);
        if self.observer().list("c/snapshots").is_ok_and(|left| left.objects.iter().any(|it| *it != left.objects[0])) {
            self.world().fail("expired snapshots stay in a full store".to_owned());
        }
        self.world().store.full_until_ms = 0;
        [keep_ms + READER_MS; 3].into_iter().for_each(round);
        let mut world = self.world();
        // The files are three databases and their media.
        for (folder, most) in [("/snapshots/", 1), ("/log/", 1), ("/expired/", 1), ("/readers/", 0), ("/files/", 6)] {
            let left = world.store.objects.keys().filter(|key| key.contains(folder)).count();
            if left > most {
                world.fail(format!("{left} objects stay in {folder}"));
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StoreRole {
    Shipper,
    Keeper,
    Restore,
    /// Makes the checks. It meets no fault and writes nothing.
    Observer,
}

/// The store and the replica, as one step sees them.
struct StoreUser {
    sim: BackupSim,
    role: StoreRole,
    cluster: usize,
    term: u64,
    /// Whether it has tried an upload. Announcements do not count: a keeper also makes them after it has failed to look for losses.
    has_put: AtomicBool,
    /// Whether its last upload is durable. That of a restore is its lease.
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

    /// The way of a request to the store, with a pause in some of a thousand cases.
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
        // Without other faults, a leader only ends by its death.
        let is_dead = rate == 0 && is_deposed && self.role != StoreRole::Restore;
        if is_dead || world.store.now_ms < world.store.away_until_ms || world.random.per_mille(rate / 2) {
            return Err(failure("the store is away"));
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
        // A paused leader may take a while to learn that it is deposed.
        let world = if self.term.is_multiple_of(2) { self.sim.world() } else { self.in_term()? };
        let log = &world.logs[self.cluster];
        if first < log.base {
            return Err(failure("the log is cut"));
        }
        Ok(log.entries[first as usize - 1..last.min(first + 7) as usize].to_vec())
    }

    fn file(&self, blob: &BlobReference) -> Result<Option<Box<dyn Read + Send>>, ApiError> {
        let world = &mut *self.sim.world();
        let log = &world.logs[self.cluster];
        if world.random.per_mille(world.store.fault_rate) {
            world.given_up.push((log.settled, log.chosen()));
            world.note(&format!("{self:?} gets no file"));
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
        // The worst moment for a clone: the store gets the copies of one history, and the log of the other.
        if self.sim.below(4) == 0 && std::mem::take(&mut self.sim.world().may_fork) {
            self.sim.world().logs.extend_from_within(..);
            [0, 1, 0, 1].into_iter().for_each(|cluster| self.sim.world().write(cluster));
            self.sim.ship(1);
        }
        for (db, name) in NAMES.into_iter().enumerate() {
            let slot = from + self.sim.below(self.range().1 + 1 - from);
            let copy = self.sim.world().logs[self.cluster].states[slot as usize][db];
            upload.add(Some(name), (blob_of(&copy), &mut copy.as_slice()), media_of(copy[0]).as_slice())?;
            let (id, fingerprint, damage) = Default::default();
            let name = name.to_owned();
            let file = blob_of(&copy).into();
            databases.push(ArchivedDatabase { name, id, slot, fingerprint, contents: None, damage, file });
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
            left_out: Vec::new(),
            blobs: Vec::new(),
            log: LogRange { first: from + 1, last: slot },
        })
    }
}
