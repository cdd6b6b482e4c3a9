//! Tests of log durability, corruption detection, compaction and directory checks.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, channel};

use bytes::Bytes;
use d3b::ClusterId;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, Entry, Epoch, Member, Payload, Record, Stamp};
use d3b_paxos::{PersistBatch, Storage as _};

use super::*;

const DISK: DiskId = DiskId([3; 16]);

fn open_at(path: &Path) -> (OpenLog, Receiver<Result<Durable, LogError>>) {
    let (sender, receiver) = channel();
    let opened = open(path, ReplicaId(1), DISK, Box::new(move |result| drop(sender.send(result)))).unwrap();
    (opened, receiver)
}

fn fails(path: &Path, replica: u32) -> String {
    open(path, ReplicaId(replica), DISK, Box::new(|_| {})).map(drop).unwrap_err().to_string()
}

/// Edits through this connection have valid page checksums.
fn connect(directory: &Path) -> rusqlite::Connection {
    store::connect(&directory.join(store::FILE), rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE).unwrap()
}

fn ballot(round: u64) -> Ballot {
    Ballot { round, replica: ReplicaId(1) }
}

pub(super) fn record(slot: u64, round: u64, size: usize) -> Record {
    let payload = Payload::Command(Bytes::from(vec![slot.to_le_bytes()[0]; size]));
    let stamp = Stamp { time_ms: slot, seed: round, execution: 1, budget: None };
    Record { slot: Slot(slot), ballot: ballot(round), entry: Entry { stamp, payload } }
}

fn batch(id: u64, promised: Option<u64>, records: Vec<Record>) -> PersistBatch {
    PersistBatch { id: PersistId(id), promised: promised.map(ballot), records, configuration: None, commit: None }
}

fn write(opened: &OpenLog, durable: &Receiver<Result<Durable, LogError>>, batch: PersistBatch) {
    let id = batch.id;
    opened.log.persist(batch);
    assert_eq!(durable.recv().unwrap().unwrap().id(), id);
}

fn copy(from: &Path) -> tempfile::TempDir {
    let to = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.path().join(entry.file_name())).unwrap();
    }
    to
}

#[test]
fn durable_records_survive_clean_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    assert_eq!((opened.meta.base, opened.last, opened.meta.promised), (Slot(1), Slot(0), Ballot::ZERO));
    write(&opened, &durable, batch(1, Some(4), vec![record(1, 4, 10), record(2, 4, 10)]));
    write(&opened, &durable, batch(2, None, vec![record(2, 5, 20)]));
    let member = Member::voter(DISK, "127.0.0.1:1".to_owned());
    let members = BTreeMap::from([(ReplicaId(1), member)]);
    let configuration = Configuration::founding(ClusterId([9; 16]), members);
    opened.log.persist_configuration(configuration.clone(), drop);
    opened.log.close();
    let (opened, _) = open_at(directory.path());
    assert_eq!((opened.last, opened.meta.promised), (Slot(2), ballot(4)));
    assert_eq!(opened.meta.configuration, Some(configuration));
    let read = opened.reader.read(Slot(1), Slot(9), usize::MAX).unwrap();
    assert_eq!(read, [record(1, 4, 10), record(2, 5, 20)]);
}

#[test]
fn durable_records_survive_kill() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    for slot in 1..=50 {
        write(&opened, &durable, batch(slot, None, vec![record(slot, 1, 1_000)]));
        if slot % 10 == 0 {
            // Copy the files as a kill at this point would leave them.
            let killed = copy(directory.path());
            let (again, _) = open_at(killed.path());
            assert_eq!(again.last, Slot(slot));
            let read = again.reader.read(Slot(slot), Slot(slot), 0).unwrap();
            assert_eq!(read, [record(slot, 1, 1_000)]);
        }
    }
}

#[test]
fn cache_and_file_return_same_records() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (1..=20).map(|slot| record(slot, 1, 100)).collect()));
    write(&opened, &durable, batch(2, None, (15..=25).map(|slot| record(slot, 2, 50)).collect()));
    let offline = open_offline(directory.path()).unwrap();
    for (from, upto, bytes) in
        [(1, 25, usize::MAX), (10, 18, usize::MAX), (3, 25, 300), (25, 99, 1), (26, 99, 1), (5, 4, 1)]
    {
        let read = opened.reader.read(Slot(from), Slot(upto), bytes).unwrap();
        let slots: Vec<u64> = read.iter().map(|record| record.slot.0).collect();
        assert!(slots.windows(2).all(|pair| pair[0] + 1 == pair[1]));
        let from_file = offline.read(Slot(from), Slot(upto), usize::MAX).unwrap();
        assert_eq!(read[..], from_file[..read.len()], "from {from}");
        assert_eq!(read.is_empty(), from_file.is_empty());
    }
}

#[test]
fn modified_record_is_corrupt_not_empty() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, vec![record(1, 1, 10), record(2, 1, 10)]));
    opened.log.close();
    let connection = connect(directory.path());
    for change in [
        "UPDATE records SET entry = zeroblob(length(entry)) WHERE slot = 2",
        "UPDATE records SET round = round + 1 WHERE slot = 2",
        "UPDATE records SET entry = (SELECT entry FROM records WHERE slot = 1), checksum = (SELECT checksum FROM records WHERE slot = 1) WHERE slot = 2",
    ] {
        connection.execute(change, []).unwrap();
        let (opened, _) = open_at(directory.path());
        let error = opened.reader.read(Slot(1), Slot(2), usize::MAX).unwrap_err();
        assert!(error.message.contains("corrupt at slot 2"), "{}", error.message);
        opened.log.close();
    }
}

/// SQLite treats a corrupt frame as the end of the WAL, and no database has applied anything that would reveal the
/// loss.
#[test]
fn bit_flip_in_wal_cannot_roll_back_promise() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, Some(4), Vec::new()));
    write(&opened, &durable, batch(2, Some(9), Vec::new()));
    // The header, and the first and the last commit.
    for at in [3, 32 + 24 + 100, 32 + 2 * (24 + 4_096) - 1] {
        let killed = copy(directory.path());
        let wal = killed.path().join("log.sqlite3-wal");
        let mut bytes = std::fs::read(&wal).unwrap();
        bytes[at] ^= 4;
        std::fs::write(&wal, bytes).unwrap();
        assert!(fails(killed.path(), 1).contains("the log is corrupt:"), "byte {at}");
    }
}

#[test]
fn detects_bit_flip_in_key_or_identity() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (1..=3).map(|slot| record(slot, 1, 10)).collect()));
    opened.log.cut(Slot(2));
    opened.log.close();
    drop(opened.reader);
    connect(directory.path()).execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    let path = directory.path().join(store::FILE);
    let intact = std::fs::read(&path).unwrap();
    for text in ["base", "replica1", "format7"] {
        let mut bytes = intact.clone();
        bytes[intact.windows(text.len()).rposition(|window| window == text.as_bytes()).unwrap() + text.len() - 1] ^= 2;
        std::fs::write(&path, bytes).unwrap();
        assert!(fails(directory.path(), 1).contains("the log is corrupt:"), "{text}");
    }
}

#[test]
fn rejects_directory_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, _) = open_at(directory.path());
    assert!(fails(directory.path(), 1).contains(&format!("in use by process {}", std::process::id())));
    opened.log.close();
    let (_opened, _) = open_at(directory.path());
}

#[test]
fn rejects_directory_of_other_version_or_program() {
    let directory = tempfile::tempdir().unwrap();
    open_at(directory.path()).0.log.close();
    let connection = connect(directory.path());
    connection.execute("UPDATE meta SET value = '99' WHERE key = 'format'", []).unwrap();
    drop(connection);
    assert!(fails(directory.path(), 1).contains("format version 99, but this build supports version 7"));
    let foreign = tempfile::tempdir().unwrap();
    std::fs::write(foreign.path().join("thesis.txt"), "years of work").unwrap();
    assert!(fails(foreign.path(), 1).contains("thesis.txt"));
    assert_eq!(std::fs::read_dir(foreign.path()).unwrap().count(), 1, "nothing was changed");
}

#[test]
fn reformats_after_interrupted_first_start() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join(store::TEMPORARY), "half a database").unwrap();
    let (opened, _) = open_at(directory.path());
    assert_eq!(opened.meta.disk, DISK);
}

#[test]
fn stops_writing_after_failed_write() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    let connection = connect(directory.path());
    connection.execute_batch("DROP TABLE records").unwrap();
    opened.log.persist(batch(1, None, vec![record(1, 1, 1)]));
    assert!(durable.recv().unwrap().is_err());
    opened.log.persist(batch(2, Some(9), Vec::new()));
    assert!(durable.recv().is_err(), "the writer has exited");
}

#[test]
fn wal_stays_bounded_under_load() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    let wal = directory.path().join("log.sqlite3-wal");
    let mut largest = 0;
    for slot in 1..=600 {
        write(&opened, &durable, batch(slot, None, vec![record(slot, 1, 200_000)]));
        largest = largest.max(std::fs::metadata(&wal).unwrap().len());
    }
    assert!(largest < 600 * 200_000 / 2, "the WAL grew to {largest} bytes: it was never reused");
}

#[test]
fn small_batches_fit_into_the_preallocated_wal() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    let length = |file: &str| std::fs::metadata(directory.path().join(file)).unwrap().len();
    let preallocated = length("log.sqlite3-wal");
    if preallocated == 0 {
        println!("skipped: not enough disk space to preallocate the WAL");
        return;
    }
    // Each batch writes at least one page. When the WAL is two thirds full, the checkpointer copies most of it and the
    // writer copies the rest.
    let pages = preallocated / 4096;
    let write_some = |slots: std::ops::RangeInclusive<u64>| {
        slots.for_each(|slot| write(&opened, &durable, batch(slot, None, vec![record(slot, 1, 100)])));
    };
    write_some(1..=pages * 2 / 3);
    let started_at = std::time::Instant::now();
    while length("log.sqlite3") < pages / 3 * 100 {
        assert!(started_at.elapsed().as_secs() < 60, "no checkpoint ran");
        std::thread::yield_now();
    }
    let last = pages * 4 / 3;
    write_some(pages * 2 / 3 + 1..=last);
    assert_eq!(length("log.sqlite3-wal"), preallocated);
    // A crash leaves a mix of new frames, frames from before the WAL reset, and zeros.
    let copied = copy(directory.path());
    let (reopened, _) = open_at(copied.path());
    assert_eq!(reopened.last, Slot(last));
}

#[test]
fn detects_missing_record() {
    for (lost, from) in [(1, 1), (2, 1), (2, 2), (3, 1), (3, 3)] {
        let directory = tempfile::tempdir().unwrap();
        let (opened, durable) = open_at(directory.path());
        write(&opened, &durable, batch(1, None, (1..=4).map(|slot| record(slot, 1, 10)).collect()));
        opened.log.close();
        let connection = connect(directory.path());
        connection.execute("DELETE FROM records WHERE slot = ?", [lost]).unwrap();
        let (opened, _) = open_at(directory.path());
        let error = opened.reader.read(Slot(from), Slot(4), usize::MAX).unwrap_err().to_string();
        assert!(error.contains(&format!("corrupt at slot {lost}: the record is missing")), "{error}");
        assert!(opened.reader.read(Slot(5), Slot(9), usize::MAX).unwrap().is_empty());
    }
}

#[test]
fn detects_corrupt_promise() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, Some(4), Vec::new()));
    write(&opened, &durable, batch(2, Some(9), Vec::new()));
    opened.log.close();
    let connection = connect(directory.path());
    let promised: Vec<u8> =
        connection.query_row("SELECT value FROM meta WHERE key = 'promised'", [], |row| row.get(0)).unwrap();
    let put = |value: &[u8]| connection.execute("UPDATE meta SET value = ? WHERE key = 'promised'", [value]).unwrap();
    for index in 0..promised.len() {
        let mut flipped = promised.clone();
        flipped[index] ^= 4;
        put(&flipped);
        assert!(fails(directory.path(), 1).contains("corrupt in its promise"), "byte {index}");
    }
    put(&promised);
    assert_eq!(open_at(directory.path()).0.meta.promised, ballot(9));
}

fn beginning(slot: u64, round: u64, snapshot_applied_max: u64, epoch: u64) -> LogStart {
    let members = BTreeMap::from([(ReplicaId(1), Member::voter(DISK, "127.0.0.1:1".to_owned()))]);
    let founding = Configuration::founding(ClusterId([9; 16]), members);
    let configuration = Configuration { epoch: Epoch(epoch), slot: Slot(epoch), ..founding };
    LogStart { record: record(slot, round, 10), configuration, snapshot_applied_max: Slot(snapshot_applied_max) }
}

fn begin_at(path: &Path, beginning: &LogStart) -> bool {
    lock(path, ReplicaId(1), DISK).unwrap().begin_at(beginning).unwrap()
}

/// Returns the slots of all rows in the file, including those below the base.
fn rows(path: &Path) -> Vec<u64> {
    let connection = connect(path);
    let mut select = connection.prepare("SELECT slot FROM records ORDER BY slot").unwrap();
    select.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

#[test]
fn compaction_removes_only_records_below_base() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (1..=5_000).map(|slot| record(slot, 1, 10)).collect()));
    opened.log.cut(Slot(3_500));
    opened.log.cut(Slot(2_000));
    // Writes do not wait for compaction.
    for slot in 5_001..=5_100 {
        write(&opened, &durable, batch(slot, Some(slot), vec![record(slot, 1, 10)]));
    }
    assert_eq!((opened.reader.base(), opened.reader.last()), (Slot(3_500), Slot(5_100)));
    for slot in [1, 2_000, 3_499] {
        let error = opened.reader.records(Slot(slot), Slot(5_000), 0).unwrap_err();
        assert!(matches!(error, LogError::Compacted { base: Slot(3_500), .. }), "{error}");
    }
    assert_eq!(opened.reader.records(Slot(3_500), Slot(5_000), 0).unwrap(), [record(3_500, 1, 10)]);
    opened.log.close();
    // Reopening resumes an unfinished compaction, and readers do not see the leftover rows.
    let (opened, _) = open_at(directory.path());
    assert_eq!((opened.meta.base, opened.last, opened.meta.promised), (Slot(3_500), Slot(5_100), ballot(5_100)));
    assert!(opened.reader.read(Slot(3_499), Slot(3_600), 0).unwrap_err().message.contains("starts at slot 3500"));
    while rows(directory.path()).first() != Some(&3_500) {
        std::thread::yield_now();
    }
    opened.log.close();
    assert_eq!(rows(directory.path()), (3_500..=5_100).collect::<Vec<_>>());
    assert_eq!(open_offline(directory.path()).unwrap().base(), Slot(3_500));
}

#[test]
fn compaction_keeps_up_with_a_log_that_is_never_idle() {
    const MIB: usize = 1 << 20;
    let directory = tempfile::tempdir().unwrap();
    let (sender, durable) = std::sync::mpsc::sync_channel(0);
    let opened = open(directory.path(), ReplicaId(1), DISK, Box::new(move |result| drop(sender.send(result)))).unwrap();
    // The writer waits in its callback until all requests are queued.
    for slot in 1..=12 {
        opened.log.persist(batch(slot, None, vec![record(slot, 1, 2 * MIB)]));
        opened.log.cut(Slot(slot));
    }
    durable.iter().take(11).for_each(|result| assert!(result.is_ok()));
    let first = rows(directory.path())[0];
    drop(durable);
    opened.log.close();
    assert!(first >= 9, "slot {first} is still stored");
}

#[test]
fn detects_missing_first_record_after_compaction() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (1..=10).map(|slot| record(slot, 1, 10)).collect()));
    opened.log.cut(Slot(10));
    opened.log.close();
    let connection = connect(directory.path());
    connection.execute("DELETE FROM records WHERE slot = 10", []).unwrap();
    assert!(fails(directory.path(), 1).contains("corrupt at slot 10: the record is missing"));
    connection.execute("UPDATE meta SET value = substr(value, 2) WHERE key = 'base'", []).unwrap();
    assert!(fails(directory.path(), 1).contains("corrupt in its base"));
}

#[test]
fn commit_index_is_kept_until_a_batch_has_another() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, Some(2), vec![record(1, 2, 10), record(2, 2, 10)]));
    write(&opened, &durable, PersistBatch { commit: Some(Slot(2)), ..batch(2, None, vec![record(3, 2, 10)]) });
    write(&opened, &durable, batch(3, None, vec![record(4, 2, 10)]));
    opened.log.close();
    let (opened, _) = open_at(directory.path());
    assert_eq!(opened.meta.commit_durable, Slot(2));
    opened.log.close();
}

#[test]
fn snapshot_moves_base_and_keeps_promise() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, Some(9), (1..=10).map(|slot| record(slot, 2, 10)).collect()));
    opened.log.close();
    // The operation is idempotent.
    for _ in 0..2 {
        assert!(begin_at(directory.path(), &beginning(6, 3, 8, 4)));
    }
    let (opened, _) = open_at(directory.path());
    assert_eq!((opened.meta.base, opened.last, opened.meta.promised), (Slot(6), Slot(10), ballot(9)));
    assert_eq!((opened.meta.snapshot_applied_max, opened.meta.commit_durable), (Slot(8), Slot(4)));
    assert_eq!(opened.meta.configuration.as_ref().unwrap().epoch, Epoch(4));
    let read = opened.reader.read(Slot(6), Slot(7), usize::MAX).unwrap();
    assert_eq!(read, [record(6, 3, 10), record(7, 2, 10)]);
    opened.log.close();
    // An older configuration, and a record for a slot that holds one at a higher ballot.
    assert!(begin_at(directory.path(), &beginning(7, 1, 8, 3)));
    let (opened, _) = open_at(directory.path());
    assert_eq!(opened.meta.configuration.as_ref().unwrap().epoch, Epoch(4));
    assert_eq!(opened.reader.read(Slot(7), Slot(7), 0).unwrap(), [record(7, 2, 10)]);
    opened.log.close();
    // A snapshot below the log base changes nothing.
    assert!(!begin_at(directory.path(), &beginning(5, 9, 8, 9)));
    assert_eq!(open_at(directory.path()).0.meta.base, Slot(7));
}

#[test]
fn accepts_snapshot_past_end_of_log() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (1..=10).map(|slot| record(slot, 2, 10)).collect()));
    opened.log.close();
    assert!(begin_at(directory.path(), &beginning(90, 3, 95, 0)));
    let (opened, durable) = open_at(directory.path());
    assert_eq!((opened.meta.base, opened.last, rows(directory.path())), (Slot(90), Slot(90), vec![90]));
    write(&opened, &durable, batch(1, None, vec![record(91, 3, 10)]));
    assert_eq!(opened.reader.read(Slot(90), Slot(99), usize::MAX).unwrap().len(), 2);
}

#[test]
fn measures_existing_records_after_open() {
    let directory = tempfile::tempdir().unwrap();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (1..=3_000).map(|slot| record(slot, 1, 68)).collect()));
    opened.log.close();
    let (opened, durable) = open_at(directory.path());
    write(&opened, &durable, batch(1, None, (3_001..=4_500).map(|slot| record(slot, 1, 68)).collect()));
    // The sizes are measured on a background thread.
    while opened.reader.cut_due(0, 0).is_none() {
        std::thread::yield_now();
    }
    assert_eq!(opened.reader.cut_due(u64::MAX, 0), None);
    assert_eq!(opened.reader.cut_due(u64::MAX, 2_500), Some(Slot(2_001)), "timestamps were read");
    let due = opened.reader.cut_due(350_000, 0).unwrap();
    assert!((Slot(1_001)..=Slot(3_001)).contains(&due), "{due}");
    opened.log.cut(Slot(2_001));
    write(&opened, &durable, batch(2, None, vec![record(4_501, 1, 68)]));
    assert_eq!(opened.reader.cut_due(u64::MAX, 2_000), None);
}

#[test]
fn starts_persist_and_recovery_clears_outdated_flag() {
    use d3b_paxos::starts::StartId;

    let directory = tempfile::tempdir().unwrap();
    let (opened, _durable) = open_at(directory.path());
    assert_eq!(opened.meta.starts, Starts::default(), "a new log has no starts");
    let mut starts = Starts::default();
    starts.outdated = Some("it is old".to_owned());
    starts.own.begin(StartId(7));
    let members = BTreeMap::from([(ReplicaId(1), Member::voter(DISK, String::new()))]);
    let configuration = Configuration::founding(ClusterId([7; 16]), members);
    opened.log.persist_configuration(configuration, drop);
    opened.log.persist_starts(Box::new(starts.clone()), drop);
    opened.log.close();
    let (opened, durable) = open_at(directory.path());
    assert_eq!(opened.meta.starts, starts);
    write(&opened, &durable, PersistBatch { commit: Some(Slot(1)), ..batch(1, Some(2), vec![record(1, 2, 10)]) });
    opened.log.close();
    let survivor = Survivor::open(directory.path()).unwrap();
    let alone = survivor.alone(ClusterId([8; 16]), Slot(0)).unwrap();
    survivor.adopt(&alone, Vec::new()).unwrap();
    drop(survivor);
    let opened = open_at(directory.path()).0;
    assert_eq!((opened.meta.starts.own, opened.meta.starts.outdated), (starts.own, None));
    assert_eq!(opened.meta.commit_durable, Slot::ZERO, "a salvaged log may have lost committed records");
}
