//! Tests that transfer snapshots between data directories, with a crash at every step.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use d3b::command::{self, Command, Origin};
use d3b::{
    Batch, BlobReference, CatalogueChange, ClusterId, DatabaseName, Digest, DiskId, FileId, IdempotencyKey, InsertMode,
    KeyedOperation, Operation, ReplicaId, Slot, Statement, Ticket,
};
use d3b_engine::snapshot::Listed;
use d3b_engine::{EXECUTION, Engine, Options};
use d3b_paxos::Storage as _;
use d3b_paxos::types::{Ballot, Configuration, Entry, Epoch, Member, Payload, PersistId, Record, Stamp};
use tempfile::TempDir;

use super::install::install_by_steps;
use super::staging::Staged;
use super::*;
use crate::storage::blobs::BlobStore;
use crate::storage::log::{self, OpenLog};
use d3b_driver::entries::chosen_entry;

const DISK: DiskId = DiskId([3; 16]);

fn operations() -> Vec<Operation> {
    let name = |text: &str| DatabaseName::new(text).unwrap();
    let upload = |text: &str| {
        Operation::from(CatalogueChange::Upload {
            name: name(text),
            owner: String::new(),
            file_id: FileId::new(text).unwrap(),
            blob: None,
            mode: InsertMode::Replace,
        })
    };
    let sql = |db: &str, text: &str| Batch { statements: vec![Statement::new(text)], ..Batch::default() }.on(name(db));
    let mut all = vec![upload("a"), upload("b"), sql("a", "CREATE TABLE t(x)"), sql("b", "CREATE TABLE t(x)")];
    for round in 0..8 {
        all.push(sql("a", "INSERT INTO t VALUES(random())"));
        all.push(sql("b", "INSERT INTO t SELECT count(*) FROM t"));
        if round % 3 == 1 {
            all.extend([upload("a"), sql("a", "CREATE TABLE t(x)")]);
        }
    }
    all
}

/// The log that every replica holds.
fn records() -> Vec<Record> {
    let record = |(slot, operation): (u64, Operation)| {
        let keyed = KeyedOperation {
            key: IdempotencyKey::new(format!("key {slot}")).unwrap(),
            request: Digest::of(b""),
            operation,
        };
        let origin = Origin { replica: ReplicaId(1), incarnation: 1, ticket: Ticket(slot) };
        let payload = Payload::Command(Bytes::from(command::encode(&Command {
            origin,
            author: None,
            serial: None,
            counters: d3b::Counters::default(),
            limits: None,
            keyed,
        })));
        let stamp = Stamp { time_ms: 1_700_000_000_000 + slot, seed: slot, execution: EXECUTION, budget: None };
        Record { slot: Slot(slot), ballot: Ballot { round: 2, replica: ReplicaId(1) }, entry: Entry { stamp, payload } }
    };
    (1..).zip(operations()).map(record).collect()
}

fn configuration(epoch: u64) -> Configuration {
    let members = BTreeMap::from([(ReplicaId(1), Member::voter(DISK, "127.0.0.1:1".to_owned()))]);
    let founding = Configuration::founding(ClusterId([9; 16]), members);
    Configuration { epoch: Epoch(epoch), slot: Slot(epoch), ..founding }
}

/// Creates a data directory whose log has the first `last` records, of which `applied` are applied.
fn replica(last: usize, applied: usize) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_log(directory.path());
    let records = records();
    let batch = d3b_paxos::PersistBatch {
        id: PersistId(1),
        promised: Some(Ballot { round: 7, replica: ReplicaId(2) }),
        records: records[..last].to_vec(),
        configuration: None,
        commit: None,
    };
    opened.log.persist(batch);
    durable.recv().unwrap().unwrap();
    opened.log.close();
    let mut engine = open_engine(directory.path());
    apply(&mut engine, &records[..applied], &open_blobs(directory.path()));
    engine.checkpoint().unwrap();
    directory
}

type DurableReceiver = std::sync::mpsc::Receiver<Result<log::Durable, log::LogError>>;

fn open_log(data: &Path) -> (OpenLog, DurableReceiver) {
    let (sender, receiver) = std::sync::mpsc::channel();
    let opened = log::open(data, ReplicaId(1), DISK, Box::new(move |result| drop(sender.send(result)))).unwrap();
    (opened, receiver)
}

fn open_engine(data: &Path) -> Engine {
    Engine::open(&data.join("databases"), Options::default()).unwrap()
}

fn open_blobs(data: &Path) -> BlobStore {
    BlobStore::open(&data.join("blobs")).unwrap()
}

fn apply(engine: &mut Engine, records: &[Record], blobs: &BlobStore) {
    let left = records.iter().filter(|record| record.slot > engine.applied());
    let left: Vec<_> = left.map(|record| chosen_entry(record, false)).collect();
    let progress = engine.apply(&left, blobs).unwrap();
    assert_eq!(progress.applied.len(), left.len());
}

/// Takes a snapshot. Its databases are those that the replica has once it has applied the rest of the log.
fn take_snapshot(data: &Path) -> Taken {
    let blobs = open_blobs(data);
    let records = records();
    let mut engine = open_engine(data);
    let source = engine.begin_snapshot().unwrap();
    let record = records[usize::try_from(source.slot().0).unwrap() - 1].clone();
    let taken = make_snapshot(&source, record, configuration(2), &blobs, &mut |_| Ok(())).unwrap();
    apply(&mut engine, &records, &blobs);
    for ManifestDatabase { id, name, .. } in &taken.manifest.databases {
        let image = source.image(&Listed { id: *id, name: name.clone() }).unwrap();
        std::fs::write(data.join(format!("{id}.slot")), image.slot().to_string()).unwrap();
        let mut sent = std::fs::File::create(data.join(format!("{id}.sent"))).unwrap();
        io::copy(&mut image.into_contents().unwrap(), &mut sent).unwrap();
    }
    drop(source);
    engine.checkpoint().unwrap();
    taken
}

/// Copies a blob from one store to another, as a fetch does.
fn fetch(from: &BlobStore, reference: &BlobReference, to: &BlobStore) {
    let mut writer = to.writer(reference.size).unwrap();
    writer.write(&std::fs::read(from.path(&reference.digest).unwrap()).unwrap()).unwrap();
    assert_eq!(writer.finish().unwrap(), *reference);
}

/// Stages the catalogue of a snapshot that was taken in the data directory `from`.
fn begin_staging(from: &Path, taken: &Taken, data: &Path) -> Staging {
    let blobs = open_blobs(data);
    [taken.reference, taken.manifest.catalogue].iter().for_each(|file| fetch(&open_blobs(from), file, &blobs));
    let mut staging = Staging::begin(data, &taken.reference, &blobs).unwrap();
    staging.stage_catalogue(&blobs).unwrap();
    staging
}

fn stage_all(from: &Path, taken: &Taken, data: &Path) -> Staging {
    let mut staging = begin_staging(from, taken, data);
    for ManifestDatabase { id, .. } in &taken.manifest.databases {
        let bytes = std::fs::read(from.join(format!("{id}.sent"))).unwrap();
        let slot = std::fs::read_to_string(from.join(format!("{id}.slot"))).unwrap();
        std::fs::write(staging.file(*id), &bytes).unwrap();
        staging.stage(*id, &Digest::of(&bytes), Slot(slot.parse().unwrap())).unwrap();
    }
    staging.finish().unwrap();
    staging
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &to);
        } else {
            std::fs::copy(&path, to).unwrap();
        }
    }
}

fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    // Temporary files may still be being deleted, and `reserve` exists only on large disks.
    names.retain(|name| !["-wal", "-shm", "-sums", ".tmp", "reserve"].iter().any(|end| name.ends_with(end)));
    names.sort();
    names
}

/// The slot, the fingerprint and the rows of every database.
fn state(data: &Path) -> Vec<String> {
    let databases = data.join("databases");
    let mut all = Vec::new();
    for name in names(&databases) {
        let connection =
            rusqlite::Connection::open_with_flags_and_vfs(databases.join(&name), Default::default(), c"d3b").unwrap();
        let row = |sql: &str| -> String {
            connection.query_row(sql, [], |row| row.get(0)).unwrap_or_else(|error| error.to_string())
        };
        all.push(format!(
            "{name} {} {}",
            row("SELECT slot || hex(fingerprint) FROM sqlite_d3b_state"),
            row("SELECT group_concat(x) FROM t")
        ));
    }
    all
}

/// Starts the replica, applies the whole log and stops it. Returns the log's base, last slot, promise and epoch at
/// startup.
fn start(data: &Path) -> (Slot, Slot, Ballot, Option<Epoch>) {
    let records = records();
    let mut locked = log::lock(data, ReplicaId(1), DISK).unwrap();
    install(&mut locked).unwrap();
    let (sender, durable) = std::sync::mpsc::channel();
    let opened = locked.start(Box::new(move |result| drop(sender.send(result)))).unwrap();
    let mut engine = open_engine(data);
    assert!(
        engine.newest_slot().unwrap() <= opened.last.max(opened.meta.snapshot_applied_max),
        "the log appears to be truncated"
    );
    // The consensus core relies on this.
    assert!(opened.meta.base <= engine.resume_after().next() && engine.resume_after() <= opened.last);
    let held = opened.reader.read(opened.meta.base, Slot(u64::MAX), usize::MAX).unwrap();
    assert_eq!(held.first().map(|record| record.slot), Some(opened.meta.base));
    // A leader sends the rest of the log.
    let missing = records.iter().filter(|record| record.slot > opened.last).cloned().collect();
    let batch = d3b_paxos::PersistBatch {
        id: PersistId(1),
        promised: None,
        records: missing,
        configuration: None,
        commit: None,
    };
    opened.log.persist(batch);
    durable.recv().unwrap().unwrap();
    apply(&mut engine, &records, &open_blobs(data));
    engine.checkpoint().unwrap();
    let ends =
        (opened.meta.base, opened.last, opened.meta.promised, opened.meta.configuration.map(|found| found.epoch));
    opened.log.close();
    ends
}

#[test]
fn install_recovers_from_crash_at_any_step() {
    let source = replica(20, 14);
    let taken = take_snapshot(source.path());
    let expected = state(source.path());
    // A new replica, a lagging one, one with a longer log, and one that has also applied more.
    for (last, applied) in [(0, 0), (9, 5), (20, 9), (20, 20)] {
        let decided = replica(last, applied);
        stage_all(source.path(), &taken, decided.path()).schedule_install().unwrap();
        for crash in 0.. {
            let victim = tempfile::tempdir().unwrap();
            copy(decided.path(), victim.path());
            std::fs::write(victim.path().join("snapshot"), "previously published snapshot").unwrap();
            let mut steps = 0;
            let mut step = || {
                steps += 1;
                if steps > crash { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
            };
            let mut locked = log::lock(victim.path(), ReplicaId(1), DISK).unwrap();
            let result = install_by_steps(&mut locked, &mut step);
            drop(locked);
            let what = format!("{last} {applied}, crash at step {crash}");
            let ends = start(victim.path());
            let promised = Ballot { round: 7, replica: ReplicaId(2) };
            let last = Slot(last as u64).max(taken.manifest.slot);
            assert_eq!(ends, (taken.manifest.slot, last, promised, Some(Epoch(2))), "{what}");
            assert_eq!(state(victim.path()), expected, "{what}");
            let left = ["blobs", "databases", "lock", "log.sqlite3"];
            assert_eq!(names(victim.path()), left, "{what}");
            // A second startup has nothing to install.
            let last = Slot(records().len() as u64);
            assert_eq!(start(victim.path()), (ends.0, last, ends.2, ends.3), "{what}");
            if result.is_ok() {
                assert!(crash > 6, "too few steps: {crash}");
                break;
            }
        }
    }
}

#[test]
fn reused_databases_survive_a_crash_at_any_step() {
    let all = records().len();
    let source = replica(all, all);
    let taken = take_snapshot(source.path());
    let decided = replica(all, all);
    let stage = || {
        let mut staging = begin_staging(source.path(), &taken, decided.path());
        staging.staged.extend(taken.manifest.databases.iter().map(|database| (database.id, Staged::Reused)));
        staging.finish().unwrap();
        staging
    };
    crate::storage::markers::QUARANTINED.write(decided.path(), "diverged").unwrap();
    assert!(matches!(stage().schedule_install(), Err(StagingError::Quarantined)));
    crate::storage::markers::QUARANTINED.remove(decided.path()).unwrap();
    stage().schedule_install().unwrap();
    // Each attempt gets one step further than the one that crashed before it.
    let mut locked = log::lock(decided.path(), ReplicaId(1), DISK).unwrap();
    for crash in 0.. {
        let mut steps = 0..crash;
        let mut step = || steps.next().map(drop).ok_or(io::ErrorKind::Interrupted.into());
        if install_by_steps(&mut locked, &mut step).is_ok() {
            break;
        }
    }
    drop(locked);
    assert_eq!(start(decided.path()).0, taken.manifest.slot);
    assert_eq!(state(decided.path()), state(source.path()));
}

#[test]
fn discards_snapshot_older_than_log() {
    let source = replica(20, 14);
    let taken = take_snapshot(source.path());
    let later = replica(20, 20);
    stage_all(source.path(), &taken, later.path()).schedule_install().unwrap();
    let (opened, _) = open_log(later.path());
    opened.log.cut(Slot(16));
    opened.log.close();
    assert_eq!(start(later.path()).0, Slot(16));
    assert_eq!(state(later.path()), state(source.path()));
    assert!(!later.path().join("install").exists());
}

#[test]
fn stages_only_intact_files_and_keeps_them_for_the_next_attempt() {
    let source = replica(20, 14);
    let taken = take_snapshot(source.path());
    let target = tempfile::tempdir().unwrap();
    let file = stage_all(source.path(), &taken, target.path()).file(taken.manifest.databases[0].id);
    let stray = file.with_file_name("dropped.sqlite3");
    std::fs::write(&stray, b"").unwrap();
    let mut staging = begin_staging(source.path(), &taken, target.path());
    assert!(file.exists() && !stray.exists());
    let count = taken.manifest.databases.len();
    assert!(matches!(staging.finish(), Err(StagingError::Incomplete(missing)) if missing == count));
    assert!(staging.stage(taken.manifest.databases[0].id, &Digest::of(b"another file"), Slot(1)).is_err());
    assert!(!file.exists() && staging.missing().count() == count);
}

#[test]
fn pins_published_snapshot_until_it_expires() {
    let source = replica(20, 14);
    let data = source.path();
    let blobs = open_blobs(data);
    let now = Instant::now();
    let hour = Duration::from_secs(3600);
    let taken = take_snapshot(data);
    let reference = taken.reference;
    drop(taken);
    let published = PublishedSnapshot::open(data, &blobs, now).unwrap();
    assert_eq!((published.current(), published.slot()), (None, None));
    let reserved = published.reserve(Slot(14));
    assert_eq!(published.slot(), Some(Slot(14)));
    published.publish(take_snapshot(data), None, now).unwrap();
    drop(reserved);
    let manifest = published.current().unwrap().0;
    drop(published);
    // The snapshot survives a restart.
    let blobs = open_blobs(data);
    let published = PublishedSnapshot::open(data, &blobs, now).unwrap();
    assert_eq!(published.current().unwrap().0, manifest);
    let later = SystemTime::now() + hour;
    blobs.collect(&|_| false, Duration::from_secs(1), later).unwrap();
    let current = published.current().unwrap().1;
    assert!(blobs.contains(&current.catalogue.digest));
    assert!(!blobs.contains(&reference.digest) || reference == manifest);
    // It is kept for an hour after the last fetch of one of its own blobs.
    published.fetched(&current.catalogue.digest, now + hour / 2);
    published.fetched(&Digest::of(b"something else"), now + hour);
    published.expire(now + hour, None).unwrap();
    assert!(published.current().is_some());
    published.expire(now + hour + hour / 2, None).unwrap();
    assert!(published.current().is_none() && !data.join("snapshot").exists());
    blobs.collect(&|_| false, Duration::from_secs(1), later).unwrap();
    assert!(!blobs.contains(&current.catalogue.digest));
}

/// Takes and publishes a snapshot, and returns its slot.
fn publish_snapshot(data: &Path, now: Instant) -> (PublishedSnapshot, Slot) {
    let published = PublishedSnapshot::open(data, &open_blobs(data), now).unwrap();
    published.publish(take_snapshot(data), None, now).unwrap();
    let slot = published.slot().unwrap();
    (published, slot)
}

#[test]
fn withdraws_unused_snapshot_when_members_have_caught_up() {
    let source = replica(20, 14);
    let now = Instant::now();
    let (published, slot) = publish_snapshot(source.path(), now);
    let stays = |unused, caught_up| published.expire(now + unused, caught_up).map(|()| published.slot().is_some());
    assert!(stays(published::OFFERED_MAX, None).unwrap());
    assert!(stays(published::OFFERED_MAX, Some(slot)).unwrap(), "a quarantined member may have reported this slot");
    assert!(stays(published::OFFERED_MAX / 2, Some(slot.next())).unwrap(), "a replica may still be fetching");
    assert!(!stays(published::OFFERED_MAX, Some(slot.next())).unwrap());
}

#[test]
fn files_of_parked_entries_stay_pinned_after_a_restart() {
    let source = replica(20, 14);
    let blobs = open_blobs(source.path());
    let (file, pin) = blobs.put(b"the file of a parked upload").unwrap();
    let mut taken = take_snapshot(source.path());
    taken.pins.push(pin);
    let now = Instant::now();
    PublishedSnapshot::open(source.path(), &blobs, now).unwrap().publish(taken, None, now).unwrap();
    let blobs = open_blobs(source.path());
    let published = PublishedSnapshot::open(source.path(), &blobs, now).unwrap();
    published.expire(now + published::OFFERED_MAX, Some(Slot(u64::MAX))).unwrap();
    published.needed(now);
    published.withdraw_if_costly(now, Slot(u64::MAX), |_| Some(Slot(u64::MAX))).unwrap();
    blobs.collect(&|_| false, Duration::from_secs(1), SystemTime::now() + Duration::from_secs(3600)).unwrap();
    assert!(blobs.contains(&file.digest));
}

#[test]
fn withdraws_read_replica_snapshot_when_log_is_too_long() {
    let source = replica(20, 14);
    let now = Instant::now();
    let (published, slot) = publish_snapshot(source.path(), now);
    let stays = |cut: Slot, applied| {
        published.withdraw_if_costly(now, applied, |_| Some(cut)).map(|()| published.slot().is_some()).unwrap()
    };
    assert!(stays(slot, Slot::ZERO));
    assert!(!stays(slot.next(), Slot::ZERO));
    published.needed(now);
    published.publish(take_snapshot(source.path()), None, now).unwrap();
    let slot = published.slot().unwrap();
    assert!(stays(slot.next(), slot));
    assert!(!stays(slot.next(), slot.next()), "all members have caught up");
}

#[test]
fn withdrawn_snapshot_stays_withdrawn_after_a_restart() {
    let data = replica(20, 14);
    let blobs = open_blobs(data.path());
    let taken = take_snapshot(data.path());
    let published = PublishedSnapshot::open(data.path(), &blobs, Instant::now()).unwrap();
    published.publish(taken, None, Instant::now()).unwrap();
    assert!(published.current().is_some());
    published.withdraw();
    assert!(published.current().is_none());
    assert!(PublishedSnapshot::open(data.path(), &blobs, Instant::now()).unwrap().current().is_none());
}

#[test]
fn withdraws_snapshot_with_missing_file() {
    let source = replica(20, 14);
    let blobs = open_blobs(source.path());
    let published = PublishedSnapshot::open(source.path(), &blobs, Instant::now()).unwrap();
    published.publish(take_snapshot(source.path()), None, Instant::now()).unwrap();
    let file = published.current().unwrap().1.catalogue.digest;
    std::fs::remove_file(blobs.path(&file).unwrap()).unwrap();
    let published = PublishedSnapshot::open(source.path(), &blobs, Instant::now()).unwrap();
    assert!(published.current().is_none() && !source.path().join("snapshot").exists());
    std::fs::write(source.path().join("snapshot"), b"\xff\n\n junk 7").unwrap();
    // A flipped bit may make it invalid UTF-8, which must not keep the replica from starting.
    assert!(PublishedSnapshot::open(source.path(), &blobs, Instant::now()).unwrap().current().is_none());
    std::fs::write(source.path().join("snapshot"), b"junk 7").unwrap();
    assert!(PublishedSnapshot::open(source.path(), &blobs, Instant::now()).unwrap().current().is_none());
}

#[test]
fn corrupt_manifest_never_decodes_to_original() {
    let source = replica(20, 14);
    let manifest = take_snapshot(source.path()).manifest;
    let bytes = manifest.encode();
    assert_eq!(Manifest::decode(&bytes).as_ref(), Ok(&manifest));
    for length in 0..bytes.len() {
        assert!(Manifest::decode(&bytes[..length]).is_err(), "truncated to {length} bytes");
    }
    for at in 0..bytes.len() {
        for bit in 0..8 {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1 << bit;
            // The result may still be a valid manifest, but must not equal the original.
            assert_ne!(Manifest::decode(&corrupt).as_ref(), Ok(&manifest));
        }
    }
    let longer = [&bytes[..], b"x"].concat();
    assert_eq!(Manifest::decode(&longer), Err(ManifestError::Malformed));
    assert_eq!(Manifest::decode(&[9, 1, 2]), Err(ManifestError::Version(9)));
    let check = |change: &dyn Fn(&mut Manifest)| {
        let mut changed = manifest.clone();
        change(&mut changed);
        assert!(matches!(Manifest::decode(&changed.encode()), Err(ManifestError::Inconsistent(_))));
    };
    check(&|manifest| manifest.slot = Slot(3));
    check(&|manifest| manifest.configuration.slot = Slot(u64::MAX));
    check(&|manifest| manifest.databases.reverse());
    check(&|manifest| manifest.databases[0].size = u64::MAX);
    check(&|manifest| manifest.databases.push(manifest.databases[0].clone()));
    check(&|manifest| manifest.databases[1].slot = Slot(u64::MAX));
}

#[test]
fn snapshot_pins_the_files_of_parked_entries() {
    let data = replica(6, 4);
    let blobs = open_blobs(data.path());
    let (file, _) = blobs.put(b"a script").unwrap();
    let record = records().remove(4);
    let mut engine = open_engine(data.path());
    engine.queue([chosen_entry(&record, false)]).unwrap();
    let slow = engine.next_job().unwrap().unwrap();
    engine.scheduler.set_slow(slow.database());
    engine.apply(&[chosen_entry(&records()[5], false)], &blobs).unwrap();
    engine.checkpoint().unwrap();
    engine.park(|_| false, |_| Some(d3b_engine::ParkedEntry { record: Vec::new(), blobs: vec![file] })).unwrap();
    let source = engine.snapshot_at_mark();
    let taken = make_snapshot(&source, record, configuration(2), &blobs, &mut |_| Ok(())).unwrap();
    let survives_collection = |hours| {
        blobs.collect(&|_| false, Duration::ZERO, SystemTime::now() + Duration::from_hours(hours)).unwrap();
        blobs.contains(&file.digest)
    };
    assert!(survives_collection(1));
    drop(taken);
    assert!(!survives_collection(2));
}
