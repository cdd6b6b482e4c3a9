//! The tables of `log.sqlite3`.
//!
//! `meta` holds the identity (format version, replica and disk) and the state: configuration, promise, starts, base,
//! and the last slot that databases from a snapshot have applied. Each value of the state ends with a checksum, because
//! a wrong promise is as bad as a wrong record. Once the log was cut, `base` is the first slot that counts; rows below
//! it are being removed.
//!
//! `records` holds one row for each slot: the ballot at which the entry was accepted, the bytes of the entry (a version
//! byte, then postcard), and a checksum. The checksum also covers the slot and the disk id, so that a row of another
//! slot or disk is found as surely as a flipped bit.
//!
//! Page checksums ([`d3b_engine::checksum`]) cover the rest: the identity, the keys, the B-trees and the length of the WAL.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use d3b::{DiskId, ReplicaId, Slot};
use d3b_engine::{checksum, vfs};
use d3b_paxos::PersistBatch;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, Configuration, Entry, Record};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension as _, params};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::Xxh3;

use super::extent::{ROW_BYTES, RecordSize};
use super::{LogError, io, preallocate, sqlite};

/// The log's file in the data directory.
pub(super) const FILE: &str = vfs::LOG_FILE;
/// The name of the log's file while it is being formatted.
pub(super) const TEMPORARY: &str = "log.sqlite3.new";
/// The version of the data directory's format.
const VERSION: u32 = 1;
/// The version byte before an entry and before most values of `meta`.
const ENTRY_VERSION: u8 = 1;

pub(super) const MISSING: &str = "the record is missing";

/// The identity and state that `meta` holds.
#[derive(Debug, Clone)]
pub(super) struct LogMeta {
    pub(super) disk: DiskId,
    pub(super) configuration: Option<Adopted>,
    pub(super) promised: Ballot,
    /// Empty before the first start.
    pub(super) starts: Starts,
}

/// A configuration, and how this replica learned of it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Adopted {
    pub(super) configuration: Configuration,
    /// True if it was adopted when its entry was chosen. Then the log holds the chosen value of every slot up to
    /// that one.
    pub(super) covered_by_log: bool,
}

/// The connection through which the log thread writes.
#[derive(Debug)]
pub(super) struct Store {
    path: PathBuf,
    connection: Connection,
    disk: DiskId,
}

impl Store {
    /// Opens the log. A new one is formatted under another name and then renamed, so that a log exists completely or
    /// not at all.
    pub(super) fn open(
        directory: &Path,
        replica: ReplicaId,
        fresh_disk: DiskId,
        fresh: bool,
    ) -> Result<Store, LogError> {
        if fresh {
            format(directory, replica, fresh_disk)?;
        }
        let path = directory.join(FILE);
        let connection = connect(&path, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(sqlite("opening it"))?;
        check_version(directory, &connection)?;
        check_replica(directory, &connection, replica)?;
        set_up(&connection)?;
        let disk = read_identity(&connection)?.disk;
        Ok(Store { path, connection, disk })
    }

    /// Opens the log for reading only, see [`Access::Unverified`].
    pub(super) fn inspect(directory: &Path) -> Result<Store, LogError> {
        let (connection, disk) = open_reader(directory, Access::Unverified)?;
        Ok(Store { path: directory.join(FILE), connection, disk })
    }

    pub(super) fn identity(&self) -> Result<LogMeta, LogError> {
        read_identity(&self.connection)
    }

    /// The disk id, made when the directory was formatted.
    pub(super) fn disk(&self) -> DiskId {
        self.disk
    }

    /// The path of `log.sqlite3`.
    pub(super) fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Preallocates this many bytes for the WAL. False, and nothing is done, if the disk is too small or too full for
    /// that.
    pub(super) fn lay_out_wal(&self, bytes: u64) -> Result<bool, LogError> {
        let path = self.path.with_file_name(format!("{FILE}-wal"));
        preallocate::lay_out(&path, bytes).map_err(io(&path, "making room for its WAL"))
    }

    /// The last slot that the log holds; 0 if it is empty.
    pub(super) fn last(&self) -> Result<Slot, LogError> {
        last(&self.connection)
    }

    /// The log base: the first slot that the log holds, or will hold if it is empty.
    pub(super) fn base(&self) -> Result<Slot, LogError> {
        base(&self.connection, self.disk)
    }

    /// The last slot that a database may have applied although the log does not reach it yet. Such databases came with
    /// a snapshot.
    pub(super) fn snapshot_applied_max(&self) -> Result<Slot, LogError> {
        Ok(get_sealed(&self.connection, self.disk, "ahead")?.unwrap_or(Slot::ZERO))
    }

    /// Sets the log base, durably. The rows below it are removed later.
    pub(super) fn set_base(&mut self, base: Slot) -> Result<(), LogError> {
        put_sealed(&self.connection, self.disk, "base", &base).map_err(sqlite("cutting it"))
    }

    /// Removes the oldest rows below a slot: at most `rows_max`, and no more once `bytes_max` is reached. Returns about
    /// how many bytes they had, or `None` if there was nothing to remove or the disk is too full to remove it.
    pub(super) fn remove_below(&mut self, base: Slot, rows_max: u32, bytes_max: u64) -> Result<Option<u64>, LogError> {
        let cutting = || sqlite("cutting it");
        let mut bytes = 0;
        let mut upto = None;
        {
            let mut select = self
                .connection
                .prepare_cached("SELECT slot, length(entry) FROM records WHERE slot < ? ORDER BY slot LIMIT ?")
                .map_err(cutting())?;
            let mut rows = select.query(params![slot_to_sql(base), rows_max]).map_err(cutting())?;
            while bytes < bytes_max
                && let Some(row) = rows.next().map_err(cutting())?
            {
                upto = Some(row.get::<_, i64>(0).map_err(cutting())?);
                bytes += row.get::<_, u64>(1).map_err(cutting())?;
            }
        }
        let Some(upto) = upto else { return Ok(None) };
        // No fsync: if a power cut brings these rows back, they are still below the base, and are removed again.
        let removed = self
            .connection
            .execute_batch("PRAGMA synchronous = NORMAL")
            .and_then(|()| self.connection.execute("DELETE FROM records WHERE slot <= ?", [upto]));
        self.connection.execute_batch("PRAGMA synchronous = FULL").map_err(cutting())?;
        match removed {
            Ok(_) => Ok(Some(bytes)),
            Err(error) if matches!(error.sqlite_error_code(), Some(ErrorCode::DiskFull | ErrorCode::DatabaseBusy)) => {
                Ok(None)
            }
            Err(error) => Err(cutting()(error)),
        }
    }

    /// See [`super::Locked::begin_at`].
    pub(super) fn begin_at(&mut self, beginning: &Beginning) -> Result<bool, LogError> {
        let Beginning { record, configuration, snapshot_applied_max } = beginning;
        if self.base()? > record.slot {
            return Ok(false);
        }
        let adopted = read_identity(&self.connection)?.configuration;
        let newer = adopted.is_none_or(|adopted| configuration.epoch > adopted.configuration.epoch);
        let disk = self.disk;
        let transaction = self.connection.transaction().map_err(sqlite("moving its beginning to a snapshot"))?;
        let write = || -> rusqlite::Result<()> {
            let slot = slot_to_sql(record.slot);
            transaction.execute("DELETE FROM records WHERE slot < ?", [slot])?;
            // A record there at a higher ballot has the same value, and this replica has accepted it at that ballot.
            let found = transaction
                .query_row("SELECT round, replica FROM records WHERE slot = ?", [slot], ballot_of)
                .optional()?;
            if found.is_none_or(|found| found < record.ballot) {
                insert(&transaction, disk, std::slice::from_ref(record))?;
            }
            put_sealed(&transaction, disk, "base", &record.slot)?;
            put_sealed(&transaction, disk, "ahead", snapshot_applied_max)?;
            if newer {
                // The log does not hold the chosen values up to a configuration that came after the snapshot's slot.
                let covered_by_log = configuration.slot <= record.slot;
                let adopted = Adopted { configuration: configuration.clone(), covered_by_log };
                put_sealed(&transaction, disk, "configuration", &adopted)?;
            }
            Ok(())
        };
        write().map_err(sqlite("moving its beginning to a snapshot"))?;
        transaction.commit().map_err(sqlite("moving its beginning to a snapshot"))?;
        Ok(true)
    }

    /// Writes a batch in one transaction. When this returns, the batch is on disk.
    pub(super) fn persist(&mut self, batch: &PersistBatch) -> Result<(), LogError> {
        // `Connection::transaction` would parse these statements for each batch.
        let run = |sql| self.connection.prepare_cached(sql)?.execute([]).map(drop);
        run("BEGIN").map_err(sqlite("beginning a batch"))?;
        let written = self.write(batch).and_then(|()| run("COMMIT").map_err(sqlite("committing a batch")));
        if written.is_err() {
            // SQLite may have rolled back by itself.
            let _ = run("ROLLBACK");
        }
        written
    }

    fn write(&self, batch: &PersistBatch) -> Result<(), LogError> {
        let Store { connection, disk, .. } = self;
        if let Some(promised) = batch.promised {
            put_sealed(connection, *disk, "promised", &promised).map_err(sqlite("writing a promise"))?;
        }
        if let Some(configuration) = &batch.configuration {
            let adopted = Adopted { configuration: configuration.clone(), covered_by_log: true };
            put_sealed(connection, *disk, "configuration", &adopted).map_err(sqlite("writing the configuration"))?;
        }
        insert(connection, *disk, &batch.records).map_err(sqlite("writing records"))
    }

    /// Writes what this replica knows about starts. When this returns, it is on disk.
    pub(super) fn persist_starts(&mut self, starts: &Starts) -> Result<(), LogError> {
        put_sealed(&self.connection, self.disk, "starts", starts).map_err(sqlite("writing starts"))
    }

    /// Moves the rest of the WAL into the database, so that the next batch starts the WAL over. False if a reader or
    /// the checkpointer prevented that.
    pub(super) fn finish_checkpoint(&self) -> Result<bool, LogError> {
        checkpoint(&self.connection)
    }

    /// Writes a configuration that this replica learned from a peer, if it is newer. When this returns, it is on disk.
    pub(super) fn persist_configuration(&mut self, configuration: &Configuration) -> Result<(), LogError> {
        let known = read_identity(&self.connection)?.configuration;
        let same_cluster = known.filter(|known| known.configuration.cluster == configuration.cluster);
        if same_cluster.is_some_and(|known| known.configuration.epoch >= configuration.epoch) {
            // The log itself has brought a configuration that is as new, or newer.
            return Ok(());
        }
        let adopted = Adopted { configuration: configuration.clone(), covered_by_log: false };
        put_sealed(&self.connection, self.disk, "configuration", &adopted).map_err(sqlite("writing the configuration"))
    }
}

/// Where a log begins that was made from a snapshot.
#[derive(Debug, Clone)]
pub struct Beginning {
    /// The record at the snapshot's slot. It becomes the first record of the log.
    pub record: Record,
    /// The configuration in effect at that slot.
    pub configuration: Configuration,
    /// The last slot that any database of the snapshot has applied.
    pub snapshot_applied_max: Slot,
}

fn insert(connection: &Connection, disk: DiskId, records: &[Record]) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO records(slot, round, replica, entry, checksum) VALUES(?, ?, ?, ?, ?)";
    let mut insert = connection.prepare_cached(sql)?;
    let mut bytes = Vec::new();
    for Record { slot, ballot, entry } in records {
        bytes.clear();
        bytes.reserve(entry.size());
        encode_to(&mut bytes, entry);
        let checksum = checksum(disk, *slot, *ballot, &bytes).cast_signed();
        insert.execute(params![slot_to_sql(*slot), ballot.round.cast_signed(), ballot.replica.0, bytes, checksum])?;
    }
    Ok(())
}

/// Reads the ballot from the first two columns.
fn ballot_of(row: &rusqlite::Row<'_>) -> rusqlite::Result<Ballot> {
    Ok(Ballot { round: row.get::<_, i64>(0)?.cast_unsigned(), replica: ReplicaId(row.get(1)?) })
}

/// Moves as many frames of the WAL into the database as active readers allow. True if all were moved. A full disk is no
/// error: everything is still safe in the WAL.
pub(super) fn checkpoint(connection: &Connection) -> Result<bool, LogError> {
    let moved: rusqlite::Result<(bool, i64, i64)> =
        connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)));
    match moved {
        Ok((busy, frames, moved)) => Ok(!busy && frames == moved),
        Err(error) if matches!(error.sqlite_error_code(), Some(ErrorCode::DiskFull | ErrorCode::DatabaseBusy)) => {
            Ok(false)
        }
        Err(error) => Err(sqlite("moving its WAL into the database")(error)),
    }
}

/// Formats a log for a replica, durably.
fn format(directory: &Path, replica: ReplicaId, disk: DiskId) -> Result<(), LogError> {
    let failed = |doing| io(directory, doing);
    let temporary = directory.join(TEMPORARY);
    // The WAL of a deleted log must not be applied to the new one.
    let leftovers = ["", "-journal", "-wal"].map(|suffix| format!("{TEMPORARY}{suffix}"));
    for leftover in leftovers.into_iter().chain([format!("{FILE}-wal")]).map(|name| directory.join(name)) {
        if leftover.exists() {
            std::fs::remove_file(leftover).map_err(failed("removing a half-made log"))?;
        }
    }
    let connection = connect(&temporary, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE)
        .map_err(sqlite("making it"))?;
    connection
        .execute_batch(
            "PRAGMA synchronous = FULL;
             CREATE TABLE meta(key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
             CREATE TABLE records(slot INTEGER PRIMARY KEY, round INTEGER NOT NULL, replica INTEGER NOT NULL,
                                  entry BLOB NOT NULL, checksum INTEGER NOT NULL);",
        )
        .map_err(sqlite("making its tables"))?;
    for (key, value) in [
        ("format", VERSION.to_string().into_bytes()),
        ("replica", replica.to_string().into_bytes()),
        ("disk", disk.to_string().into_bytes()),
        ("promised", seal(disk, "promised", encode(&Ballot::ZERO))),
    ] {
        put(&connection, key, &value).map_err(sqlite("writing its identity"))?;
    }
    set_up(&connection)?;
    connection.close().map_err(|(_, error)| sqlite("closing it")(error))?;
    std::fs::File::open(&temporary).and_then(|file| file.sync_all()).map_err(failed("syncing the log"))?;
    checksum::rename(&temporary, &directory.join(FILE)).map_err(failed("moving the log into place"))?;
    std::fs::File::open(directory).and_then(|file| file.sync_all()).map_err(failed("syncing it"))
}

/// Sets WAL mode and an fsync for every commit; the checkpointer's thread runs the checkpoints.
fn set_up(connection: &Connection) -> Result<(), LogError> {
    let mode: String = connection
        .query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0))
        .map_err(sqlite("switching it to WAL"))?;
    if mode != "wal" {
        return Err(LogError::Sqlite { doing: "switching it to WAL", message: format!("the journal mode is {mode}") });
    }
    connection
        .execute_batch("PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 0; PRAGMA cache_size = -4096;")
        .map_err(sqlite("setting it up"))?;
    connection.busy_timeout(std::time::Duration::from_secs(10)).map_err(sqlite("setting it up"))
}

fn check_version(directory: &Path, connection: &Connection) -> Result<(), LogError> {
    let found = get_text(connection, "format").map_err(sqlite("reading its version"))?;
    if found.as_deref() == Some(&VERSION.to_string()) {
        return Ok(());
    }
    let found = found.unwrap_or_else(|| "unknown".to_owned());
    Err(LogError::UnknownVersion { path: directory.to_owned(), found, known: VERSION })
}

fn check_replica(directory: &Path, connection: &Connection, wanted: ReplicaId) -> Result<(), LogError> {
    let found = get_text(connection, "replica").map_err(sqlite("reading its identity"))?.unwrap_or_default();
    if found == wanted.to_string() {
        return Ok(());
    }
    Err(LogError::ForeignReplica { path: directory.to_owned(), found, wanted })
}

fn read_identity(connection: &Connection) -> Result<LogMeta, LogError> {
    let disk = get_text(connection, "disk").map_err(sqlite("reading its identity"))?;
    let disk: DiskId = disk.and_then(|text| text.parse().ok()).ok_or_else(|| corrupt_value("disk id"))?;
    let promised = get_sealed(connection, disk, "promised")?.ok_or_else(|| corrupt_value("promised"))?;
    let configuration = get_sealed(connection, disk, "configuration")?;
    let starts = get_sealed(connection, disk, "starts")?.unwrap_or_default();
    Ok(LogMeta { disk, configuration, promised, starts })
}

/// The replica that a log belongs to, whether or not that replica runs.
pub(super) fn replica_id(directory: &Path) -> Result<ReplicaId, LogError> {
    let (connection, _) = open_reader(directory, Access::Unverified)?;
    let found = get_text(&connection, "replica").map_err(sqlite("reading its identity"))?.unwrap_or_default();
    found.parse().map_err(|_| LogError::InvalidRecord {
        place: "in its replica id".to_owned(),
        problem: format!("{found:?} is no replica id"),
    })
}

/// Opens a connection that verifies page checksums. It locks other processes out, and keeps the WAL index in memory, where the disk
/// cannot corrupt it.
pub(super) fn connect(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    vfs::register();
    Connection::open_with_flags_and_vfs(path, flags | OpenFlags::SQLITE_OPEN_EXRESCODE, vfs::VFS)
}

/// How a reader opens the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Verified,
    /// Without locks and page checksums, so it works while the replica runs or if the log is corrupt. Records and state still have
    /// their own checksums. It sees the log as of its first read, and may fail after a checkpoint of a running replica.
    Unverified,
}

fn connect_unverified(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags_and_vfs(path, OpenFlags::SQLITE_OPEN_READ_ONLY, c"unix-none")?;
    // Without locks it would take itself for the last connection, and delete the WAL.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    Ok(connection)
}

/// Accepts what SQLite can still read of a closed log as its content, if the structure is intact, and computes new page checksums.
pub(super) fn salvage(directory: &Path) -> Result<(), LogError> {
    let path = directory.join(FILE);
    let connection = Connection::open(&path).map_err(sqlite("salvaging it"))?;
    let problem: String =
        connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(sqlite("salvaging it"))?;
    if problem != "ok" {
        return Err(LogError::Corrupt { problem });
    }
    if !checkpoint(&connection)? {
        return Err(LogError::Sqlite { doing: "salvaging it", message: "the WAL checkpoint is incomplete".to_owned() });
    }
    drop(connection);
    checksum::seal_unverified(&path).and_then(|()| checksum::sync(&path)).map_err(io(&path, "salvaging it"))
}

/// Opens a connection for reading, and reads the disk id, which is part of every checksum.
pub(super) fn open_reader(directory: &Path, access: Access) -> Result<(Connection, DiskId), LogError> {
    let path = directory.join(FILE);
    if !path.exists() {
        return Err(LogError::Missing { path: directory.to_owned() });
    }
    let connection = match access {
        Access::Verified => connect(&path, OpenFlags::SQLITE_OPEN_READ_ONLY),
        Access::Unverified => connect_unverified(&path),
    };
    let connection = connection.map_err(sqlite("opening it for reading"))?;
    connection.busy_timeout(std::time::Duration::from_secs(10)).map_err(sqlite("opening it for reading"))?;
    check_version(directory, &connection)?;
    let disk = read_identity(&connection)?.disk;
    Ok((connection, disk))
}

/// The first and the last slot of a log, whether or not its replica runs.
pub(super) fn ends_offline(directory: &Path) -> Result<(Slot, Slot), LogError> {
    let (connection, disk) = open_reader(directory, Access::Unverified)?;
    Ok((base(&connection, disk)?, last(&connection)?))
}

fn base(connection: &Connection, disk: DiskId) -> Result<Slot, LogError> {
    // A log that was never cut begins at slot 1. If that record is missing, it was lost.
    Ok(get_sealed(connection, disk, "base")?.unwrap_or(Slot(1)))
}

/// Sizes and log times of the records `from..=upto`, in the order of their slots; at most `rows_max`.
pub(super) fn sizes(
    connection: &Connection,
    from: Slot,
    upto: Slot,
    rows_max: u32,
) -> Result<Vec<RecordSize>, LogError> {
    let reading = || sqlite("reading the sizes of records");
    // The stamp is at the beginning of an entry, so the rest of a large entry is not read.
    let sql = "SELECT slot, length(entry), substr(entry, 1, 11) FROM records WHERE slot BETWEEN ? AND ? \
               ORDER BY slot LIMIT ?";
    let mut select = connection.prepare_cached(sql).map_err(reading())?;
    let rows = select.query_map(params![slot_to_sql(from), slot_to_sql(upto), rows_max], |row| {
        let head: Vec<u8> = row.get(2)?;
        let time_ms = head.split_first().and_then(|(_, stamp)| postcard::take_from_bytes(stamp).ok());
        Ok(RecordSize {
            slot: slot_from_sql(row.get(0)?),
            time_ms: time_ms.map_or(0, |(time_ms, _)| time_ms),
            bytes: row.get::<_, u64>(1)? + ROW_BYTES,
        })
    });
    rows.map_err(reading())?.collect::<rusqlite::Result<_>>().map_err(reading())
}

pub(super) fn last(connection: &Connection) -> Result<Slot, LogError> {
    let last: Option<i64> =
        connection.query_row("SELECT max(slot) FROM records", [], |row| row.get(0)).map_err(sqlite("reading it"))?;
    Ok(last.map_or(Slot::ZERO, slot_from_sql))
}

/// Reads records in the order of their slots, and checks their checksums. A gap is an error. Returns as many as fit
/// into `bytes_max`, but at least one if there is any.
pub(super) fn read(
    connection: &Connection,
    disk: DiskId,
    from: Slot,
    upto: Slot,
    bytes_max: usize,
) -> Result<Vec<Record>, LogError> {
    let mut records = Vec::new();
    let mut bytes = 0;
    let mut unparsed = None;
    let damage = walk(connection, disk, from..=upto, |slot, ballot, entry| {
        bytes += entry.len();
        if bytes > bytes_max && !records.is_empty() {
            return false;
        }
        match decode::<Entry>(entry) {
            Some(entry) => records.push(Record { slot, ballot, entry }),
            None => unparsed = Some((slot, "the entry does not parse")),
        }
        unparsed.is_none()
    });
    match damage.map_err(sqlite("reading records"))?.or(unparsed) {
        Some((slot, problem)) => {
            Err(LogError::InvalidRecord { place: format!("at slot {slot}"), problem: problem.to_owned() })
        }
        None => Ok(records),
    }
}

/// Shows the sound records of some slots to `visit`, in order, as long as it returns true. Returns the first slot that is
/// missing before a later one or has a wrong checksum, and what is wrong with it.
pub(super) fn walk(
    connection: &Connection,
    disk: DiskId,
    slots: RangeInclusive<Slot>,
    mut visit: impl FnMut(Slot, Ballot, &[u8]) -> bool,
) -> rusqlite::Result<Option<(Slot, &'static str)>> {
    let sql = "SELECT round, replica, slot, entry, checksum FROM records WHERE slot BETWEEN ? AND ? ORDER BY slot";
    let mut select = connection.prepare_cached(sql)?;
    let (mut slot, upto) = slots.into_inner();
    let mut rows = select.query([slot_to_sql(slot), slot_to_sql(upto)])?;
    while let Some(row) = rows.next()? {
        if slot_from_sql(row.get(2)?) != slot {
            return Ok(Some((slot, MISSING)));
        }
        let ballot = ballot_of(row)?;
        let entry = row.get_ref(3)?.as_bytes().unwrap_or_default();
        if checksum(disk, slot, ballot, entry) != row.get::<_, i64>(4)?.cast_unsigned() {
            return Ok(Some((slot, "the checksum is wrong")));
        }
        if !visit(slot, ballot, entry) {
            break;
        }
        slot = slot.next();
    }
    Ok(None)
}

/// The error for a row that should exist: a log has no gaps.
pub(super) fn missing(slot: Slot) -> LogError {
    LogError::InvalidRecord { place: format!("at slot {slot}"), problem: MISSING.to_owned() }
}

/// Appends a checksum over the disk id, the key and the value.
fn seal(disk: DiskId, key: &str, mut value: Vec<u8>) -> Vec<u8> {
    let checksum = seal_checksum(disk, key, &value);
    value.extend_from_slice(&checksum.to_le_bytes());
    value
}

/// The value without its checksum; `None` if the checksum is wrong.
fn unseal<'a>(disk: DiskId, key: &str, sealed: &'a [u8]) -> Option<&'a [u8]> {
    let (value, checksum) = sealed.split_last_chunk()?;
    (u64::from_le_bytes(*checksum) == seal_checksum(disk, key, value)).then_some(value)
}

fn seal_checksum(disk: DiskId, key: &str, value: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&disk.0);
    hasher.update(key.as_bytes());
    hasher.update(value);
    hasher.digest()
}

fn checksum(disk: DiskId, slot: Slot, ballot: Ballot, entry: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&disk.0);
    hasher.update(&slot.0.to_le_bytes());
    hasher.update(&ballot.round.to_le_bytes());
    hasher.update(&ballot.replica.0.to_le_bytes());
    hasher.update(entry);
    hasher.digest()
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_to(&mut bytes, value);
    bytes
}

fn encode_to<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    bytes.push(ENTRY_VERSION);
    postcard::to_io(value, bytes).expect("plain data can be written");
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    if *version != ENTRY_VERSION {
        return None;
    }
    postcard::from_bytes(body).ok()
}

/// SQLite's integers are signed, but no slot comes near their end.
fn slot_to_sql(slot: Slot) -> i64 {
    i64::try_from(slot.0).unwrap_or(i64::MAX)
}

fn slot_from_sql(slot: i64) -> Slot {
    Slot(u64::try_from(slot).unwrap_or(0))
}

fn put(connection: &Connection, key: &str, value: &[u8]) -> rusqlite::Result<()> {
    connection.prepare_cached("INSERT OR REPLACE INTO meta(key, value) VALUES(?, ?)")?.execute(params![key, value])?;
    Ok(())
}

fn put_sealed(connection: &Connection, disk: DiskId, key: &str, value: &impl Serialize) -> rusqlite::Result<()> {
    put(connection, key, &seal(disk, key, encode(value)))
}

fn get(connection: &Connection, key: &str) -> rusqlite::Result<Option<Vec<u8>>> {
    let select = "SELECT CAST(value AS BLOB) FROM meta WHERE key = ?";
    connection.query_row(select, [key], |row| row.get(0)).optional()
}

/// Reads a value from `meta` and checks its checksum.
fn get_sealed<T: DeserializeOwned>(connection: &Connection, disk: DiskId, key: &str) -> Result<Option<T>, LogError> {
    let sealed = get(connection, key).map_err(sqlite("reading its state"))?;
    sealed.map(|sealed| unseal(disk, key, &sealed).and_then(decode).ok_or_else(|| corrupt_value(key))).transpose()
}

fn corrupt_value(key: &str) -> LogError {
    let name = if key == "promised" { "promise" } else { key };
    LogError::InvalidRecord {
        place: format!("in its {name}"),
        problem: "it does not parse, or its checksum is wrong".to_owned(),
    }
}

fn get_text(connection: &Connection, key: &str) -> rusqlite::Result<Option<String>> {
    Ok(get(connection, key)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}
