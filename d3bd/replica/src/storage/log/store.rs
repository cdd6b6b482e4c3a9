//! The schema of `log.sqlite3`.
//!
//! `meta` stores the identity (format version, replica ID and disk ID) and the state: configuration, promise, starts,
//! base, a recent commit index, and the highest slot applied by snapshot databases. Each state value has a checksum, because a
//! corrupt promise is as dangerous as a corrupt record. After compaction, `base` is the first valid slot and rows below it are pending
//! deletion.
//!
//! `records` has one row per slot: the ballot at which the entry was accepted, the encoded entry (a version byte, then
//! postcard) and a checksum. The checksum also covers the slot and the disk ID, so a row from another slot or disk is
//! detected just like a bit flip.
//!
//! Page checksums ([`d3b_engine::checksum`]) cover the rest: the identity, the keys, the B-trees and the WAL length.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use d3b::fs::sync_directory;
use d3b::{DiskId, ReplicaId, Slot};
use d3b_engine::{checksum, vfs};
use d3b_paxos::PersistBatch;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, Configuration, Entry, Record};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension as _, params};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::extent::{ROW_BYTES, RecordSize};
use super::{LogError, io, preallocate, sqlite};

/// The log's file in the data directory.
pub(super) const FILE: &str = vfs::LOG_FILE;
/// The name of the log's file while it is being formatted.
pub(super) const TEMPORARY: &str = "log.sqlite3.new";
/// The data directory format version.
const VERSION: u32 = 7;
/// The version byte that precedes each entry and most `meta` values.
const ENTRY_VERSION: u8 = 1;

pub(super) const MISSING: &str = "the record is missing";

/// The identity and state stored in `meta`.
#[derive(Debug, Clone)]
pub struct LogMeta {
    pub replica: ReplicaId,
    /// The disk ID, generated when the directory was formatted.
    pub disk: DiskId,
    /// The cluster's configuration; `None` before the cluster is formed.
    pub configuration: Option<Configuration>,
    /// Every slot up to this one is known to be chosen, and the log holds its chosen value.
    pub commit_durable: Slot,
    /// The highest ballot that this replica has promised.
    pub promised: Ballot,
    /// The known starts of all replicas, including this one.
    pub starts: Starts,
    /// The log base: the first slot that the log holds, or will hold if it is empty.
    pub base: Slot,
    /// The highest slot that a database installed from a snapshot may have applied. It can be past the end of the log.
    pub snapshot_applied_max: Slot,
}

/// A configuration, and how this replica learned of it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct Adopted {
    configuration: Configuration,
    /// Whether it was adopted when its entry was chosen, in which case the log holds the chosen value of every slot up
    /// to that entry.
    covered_by_log: bool,
}

/// A connection to the log, with the disk ID that its checksums cover.
#[derive(Debug)]
pub(super) struct Store {
    /// The path of `log.sqlite3`.
    pub(super) path: PathBuf,
    connection: Connection,
    disk: DiskId,
}

impl Store {
    /// Opens the log for writing.
    pub(super) fn open(directory: &Path, replica: ReplicaId) -> Result<Store, LogError> {
        let path = directory.join(FILE);
        let connection = connect(&path, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(sqlite("opening the log"))?;
        check_version(directory, &connection)?;
        let LogMeta { replica: found, disk, configuration, .. } = read_meta(&connection)?;
        if found != replica && configuration.is_some() {
            return Err(LogError::ForeignReplica { path: directory.to_owned(), found, wanted: replica });
        }
        set_up(&connection)?;
        if found != replica {
            put(&connection, "replica", replica.to_string().as_bytes()).map_err(sqlite("writing the replica ID"))?;
        }
        Ok(Store { path, connection, disk })
    }

    /// Opens a read-only connection and reads the metadata.
    pub(super) fn open_reader(directory: &Path, access: Access) -> Result<(Store, LogMeta), LogError> {
        let path = directory.join(FILE);
        if !path.exists() {
            return Err(LogError::Missing { path: directory.to_owned() });
        }
        let connection = match access {
            Access::Verified => connect(&path, OpenFlags::SQLITE_OPEN_READ_ONLY),
            Access::Unverified => connect_unverified(&path),
        };
        let connection = connection.map_err(sqlite("opening the log for reading"))?;
        connection.busy_timeout(std::time::Duration::from_secs(10)).map_err(sqlite("opening the log for reading"))?;
        check_version(directory, &connection)?;
        let meta = read_meta(&connection)?;
        Ok((Store { path, connection, disk: meta.disk }, meta))
    }

    pub(super) fn meta(&self) -> Result<LogMeta, LogError> {
        read_meta(&self.connection)
    }

    /// Preallocates `bytes` for the WAL. Returns `false` and does nothing if the disk is too small or too full.
    pub(super) fn preallocate_wal(&self, bytes: u64) -> Result<bool, LogError> {
        let path = self.path.with_file_name(format!("{FILE}-wal"));
        preallocate::extend_with_zeros(&path, bytes).map_err(io(&path, "preallocating the WAL"))
    }

    /// Returns the last slot in the log, or 0 if it is empty.
    pub(super) fn last(&self) -> Result<Slot, LogError> {
        let last = self.connection.query_row("SELECT max(slot) FROM records", [], |row| row.get::<_, Option<i64>>(0));
        Ok(last.map_err(sqlite("reading the log"))?.map_or(Slot::ZERO, slot_from_sql))
    }

    /// Durably sets the log base. The rows below it are deleted later.
    pub(super) fn set_base(&self, base: Slot) -> Result<(), LogError> {
        self.put_sealed("base", &base).map_err(sqlite("compacting the log"))
    }

    /// Deletes the oldest rows below `base`, stopping at `rows_max` rows or `bytes_max` bytes. Returns their
    /// approximate size, or `None` if there was nothing to delete or the disk is too full to do so.
    pub(super) fn remove_below(&self, base: Slot, rows_max: u32, bytes_max: u64) -> Result<Option<u64>, LogError> {
        let cutting = || sqlite("compacting the log");
        let mut bytes = 0;
        let mut upto = None;
        let sql = "SELECT slot, length(entry) FROM records WHERE slot < ? ORDER BY slot LIMIT ?";
        let mut select = self.connection.prepare_cached(sql).map_err(cutting())?;
        for row in select.query_map(params![slot_to_sql(base), rows_max], |row| row.try_into()).map_err(cutting())? {
            let (slot, length): (i64, u64) = row.map_err(cutting())?;
            upto = Some(slot);
            bytes += length;
            if bytes >= bytes_max {
                break;
            }
        }
        let Some(upto) = upto else { return Ok(None) };
        // No fsync: rows that reappear after a power failure are still below the base and get deleted again.
        let removed = self
            .connection
            .execute_batch("PRAGMA synchronous = NORMAL")
            .and_then(|()| self.connection.execute("DELETE FROM records WHERE slot <= ?", [upto]));
        self.connection.execute_batch("PRAGMA synchronous = FULL").map_err(cutting())?;
        match removed {
            Ok(_) => Ok(Some(bytes)),
            Err(error) if is_temporary(&error) => Ok(None),
            Err(error) => Err(cutting()(error)),
        }
    }

    /// Rewrites the file and empties the WAL, so that neither contains bytes of deleted records. Returns `false` if the
    /// remaining records exceed `bytes_max`, the disk is full, or a reader or the checkpointer is in the way.
    pub(super) fn erase_deleted(&self, base: Slot, bytes_max: u64) -> Result<bool, LogError> {
        let erase = || -> rusqlite::Result<bool> {
            let sql = "SELECT (page_count - freelist_count) * page_size \
                       FROM temp.pragma_page_count, temp.pragma_freelist_count, temp.pragma_page_size";
            if self.connection.query_row(sql, [], |row| row.get::<_, u64>(0))? > bytes_max {
                return Ok(false);
            }
            // A full disk may have ended the compaction early.
            if self.connection.prepare("SELECT 1 FROM records WHERE slot < ?")?.exists([slot_to_sql(base)])? {
                return Ok(false);
            }
            self.connection.execute_batch("PRAGMA temp_store = MEMORY; VACUUM")?;
            // Votes wait meanwhile.
            self.connection.busy_timeout(std::time::Duration::from_millis(200))?;
            let is_busy = self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, bool>(0));
            self.connection.busy_timeout(std::time::Duration::from_secs(10))?;
            Ok(!is_busy?)
        };
        match erase() {
            Err(error) if is_temporary(&error) => Ok(false),
            erased => erased.map_err(sqlite("erasing deleted log records")),
        }
    }

    /// See [`super::Locked::begin_at`].
    pub(super) fn begin_at(&self, beginning: &LogStart) -> Result<bool, LogError> {
        let LogStart { record, configuration, snapshot_applied_max } = beginning;
        let meta = self.meta()?;
        if meta.base > record.slot {
            return Ok(false);
        }
        let newer = meta.configuration.is_none_or(|adopted| configuration.epoch > adopted.epoch);
        let write = || -> rusqlite::Result<()> {
            let transaction = self.connection.unchecked_transaction()?;
            let slot = slot_to_sql(record.slot);
            transaction.execute("DELETE FROM records WHERE slot < ?", [slot])?;
            // An existing record with a higher ballot has the same value, and must keep its ballot.
            let found = transaction.query_row("SELECT round, replica FROM records WHERE slot = ?", [slot], ballot_of);
            if found.optional()?.is_none_or(|found| found < record.ballot) {
                self.insert(std::slice::from_ref(record))?;
            }
            self.put_sealed("base", &record.slot)?;
            self.put_sealed("snapshot_applied_max", snapshot_applied_max)?;
            if newer {
                // The log does not cover a configuration that is newer than the snapshot's slot.
                let covered_by_log = configuration.slot <= record.slot;
                let adopted = Adopted { configuration: configuration.clone(), covered_by_log };
                self.put_sealed("configuration", &adopted)?;
            }
            transaction.commit()
        };
        write().map(|()| true).map_err(sqlite("moving the log base to a snapshot"))
    }

    /// Durably writes a batch in one transaction.
    pub(super) fn persist(&self, batch: &PersistBatch) -> Result<(), LogError> {
        // `Connection::transaction` would reparse these statements for every batch.
        let run = |sql| self.connection.prepare_cached(sql)?.execute([]).map(drop);
        run("BEGIN").map_err(sqlite("starting a log batch"))?;
        let written = self.write(batch).and_then(|()| run("COMMIT").map_err(sqlite("committing a log batch")));
        assert!(written.is_err() || self.connection.is_autocommit(), "a batch is only durable once committed");
        if written.is_err() {
            // SQLite may have rolled back automatically.
            let _ = run("ROLLBACK");
        }
        written
    }

    fn write(&self, batch: &PersistBatch) -> Result<(), LogError> {
        if let Some(promised) = batch.promised {
            self.put_sealed("promised", &promised).map_err(sqlite("writing a promise"))?;
        }
        if let Some(configuration) = &batch.configuration {
            let adopted = Adopted { configuration: Configuration::clone(configuration), covered_by_log: true };
            self.put_sealed("configuration", &adopted).map_err(sqlite("writing the configuration"))?;
        }
        batch.commit.into_iter().try_for_each(|commit| self.set_commit(commit))?;
        self.insert(&batch.records).map_err(sqlite("writing log records"))
    }

    /// Records that the log holds the chosen value of every slot up to `commit`.
    pub(super) fn set_commit(&self, commit: Slot) -> Result<(), LogError> {
        self.put_sealed("commit", &commit).map_err(sqlite("writing the commit index"))
    }

    /// Durably writes the known replica starts.
    pub(super) fn persist_starts(&self, starts: &Starts) -> Result<(), LogError> {
        self.put_sealed("starts", starts).map_err(sqlite("writing the start IDs"))
    }

    /// Checkpoints the rest of the WAL, so that the next batch resets it. Returns `false` if a reader or the
    /// checkpointer prevented that.
    pub(super) fn finish_checkpoint(&self) -> Result<bool, LogError> {
        checkpoint(&self.connection)
    }

    /// Atomically becomes the log of another cluster. See [`Survivor::adopt`](super::Survivor::adopt).
    pub(super) fn adopt(
        &self,
        configuration: &Configuration,
        starts: &Starts,
        records: &[Record],
    ) -> Result<(), LogError> {
        self.connection.execute_batch("BEGIN").map_err(sqlite("starting a recovery"))?;
        self.persist_configuration(configuration)?;
        self.persist_starts(starts)?;
        self.insert(records).map_err(sqlite("writing log records"))?;
        self.connection.execute_batch("COMMIT").map_err(sqlite("committing a recovery"))
    }

    /// Durably writes a configuration learned from a peer, if it is newer.
    pub(super) fn persist_configuration(&self, configuration: &Configuration) -> Result<(), LogError> {
        let known = read_meta(&self.connection)?.configuration;
        let same_cluster = known.filter(|known| known.cluster == configuration.cluster);
        if same_cluster.is_some_and(|known| known.epoch >= configuration.epoch) {
            // The log has already delivered a configuration that is at least as new.
            return Ok(());
        }
        let adopted = Adopted { configuration: configuration.clone(), covered_by_log: false };
        self.put_sealed("configuration", &adopted).map_err(sqlite("writing the configuration"))
    }

    fn put_sealed(&self, key: &str, value: &impl Serialize) -> rusqlite::Result<()> {
        put(&self.connection, key, &seal(self.disk, key, value))
    }

    fn insert(&self, records: &[Record]) -> rusqlite::Result<()> {
        let sql = "INSERT OR REPLACE INTO records(slot, round, replica, entry, checksum) VALUES(?, ?, ?, ?, ?)";
        let mut insert = self.connection.prepare_cached(sql)?;
        let mut bytes = Vec::new();
        for Record { slot, ballot, entry } in records {
            bytes.clear();
            bytes.reserve(entry.size());
            encode_to(&mut bytes, entry);
            let checksum = checksum(self.disk, *slot, *ballot, &bytes).cast_signed();
            insert.execute(params![
                slot_to_sql(*slot),
                ballot.round.cast_signed(),
                ballot.replica.0,
                bytes,
                checksum
            ])?;
        }
        Ok(())
    }

    /// Reads and verifies records in slot order. A gap is an error. Returns as many as fit in `bytes_max`, but at least one
    /// if any exist.
    pub(super) fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, LogError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut unparsed = None;
        let invalid = self.walk(from..=upto, |slot, ballot, entry| {
            bytes += entry.len();
            if bytes > bytes_max && !records.is_empty() {
                return false;
            }
            match decode::<Entry>(entry) {
                Some(entry) => records.push(Record { slot, ballot, entry }),
                None => unparsed = Some((slot, "malformed entry")),
            }
            unparsed.is_none() && bytes <= bytes_max
        });
        match invalid.map_err(sqlite("reading log records"))?.or(unparsed) {
            Some((slot, reason)) => Err(invalid_record(slot, reason)),
            None => Ok(records),
        }
    }

    /// Passes intact records to `visit` in order, until it returns `false`. Returns the first slot that is a gap or fails
    /// its checksum, with the reason.
    pub(super) fn walk(
        &self,
        slots: RangeInclusive<Slot>,
        mut visit: impl FnMut(Slot, Ballot, &[u8]) -> bool,
    ) -> rusqlite::Result<Option<(Slot, &'static str)>> {
        let sql = "SELECT round, replica, slot, entry, checksum FROM records WHERE slot BETWEEN ? AND ? ORDER BY slot";
        let mut select = self.connection.prepare_cached(sql)?;
        let (mut slot, upto) = slots.into_inner();
        let mut rows = select.query([slot_to_sql(slot), slot_to_sql(upto)])?;
        while let Some(row) = rows.next()? {
            if slot_from_sql(row.get(2)?) != slot {
                return Ok(Some((slot, MISSING)));
            }
            let ballot = ballot_of(row)?;
            let entry = row.get_ref(3)?.as_bytes().unwrap_or_default();
            if checksum(self.disk, slot, ballot, entry) != row.get::<_, i64>(4)?.cast_unsigned() {
                return Ok(Some((slot, "checksum mismatch")));
            }
            if !visit(slot, ballot, entry) {
                break;
            }
            slot = slot.next();
        }
        Ok(None)
    }
}

/// The start of a log that is initialized from a snapshot.
#[derive(Debug, Clone)]
pub struct LogStart {
    /// The record at the snapshot's slot. It becomes the first record of the log.
    pub record: Record,
    /// The configuration in effect at that slot.
    pub configuration: Configuration,
    /// The highest slot applied by any database in the snapshot.
    pub snapshot_applied_max: Slot,
}

/// Returns whether maintenance has failed without harm, because of a full disk or another connection.
fn is_temporary(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DiskFull | ErrorCode::DatabaseBusy))
}

/// Reads the ballot from the first two columns.
fn ballot_of(row: &rusqlite::Row<'_>) -> rusqlite::Result<Ballot> {
    Ok(Ballot { round: row.get::<_, i64>(0)?.cast_unsigned(), replica: ReplicaId(row.get(1)?) })
}

/// Checkpoints as many WAL frames as active readers allow, and returns whether that was all of them. A full disk is not
/// an error, because the data is still safe in the WAL.
pub(super) fn checkpoint(connection: &Connection) -> Result<bool, LogError> {
    let moved: rusqlite::Result<(bool, i64, i64)> =
        connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)));
    match moved {
        Ok((busy, frames, moved)) => Ok(!busy && frames == moved),
        Err(error) if is_temporary(&error) => Ok(false),
        Err(error) => Err(sqlite("checkpointing the log's WAL")(error)),
    }
}

/// Durably creates an empty log for a replica. It is formatted under a temporary name and then renamed, so that creation is
/// atomic.
pub(super) fn format(directory: &Path, replica: ReplicaId, disk: DiskId) -> Result<(), LogError> {
    let failed = |doing| io(directory, doing);
    let temporary = directory.join(TEMPORARY);
    // The WAL of a deleted log must not be applied to the new one.
    let leftovers = ["", "-journal", "-wal"].map(|suffix| format!("{TEMPORARY}{suffix}"));
    for leftover in leftovers.into_iter().chain([format!("{FILE}-wal")]).map(|name| directory.join(name)) {
        if leftover.exists() {
            std::fs::remove_file(leftover).map_err(failed("removing a partially created log"))?;
        }
    }
    let connection = connect(&temporary, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE)
        .map_err(sqlite("creating the log"))?;
    connection
        .execute_batch(
            "PRAGMA synchronous = FULL;
             CREATE TABLE meta(key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
             CREATE TABLE records(slot INTEGER PRIMARY KEY, round INTEGER NOT NULL, replica INTEGER NOT NULL,
                                  entry BLOB NOT NULL, checksum INTEGER NOT NULL);",
        )
        .map_err(sqlite("creating the log's tables"))?;
    for (key, value) in [
        ("format", VERSION.to_string().into_bytes()),
        ("replica", replica.to_string().into_bytes()),
        ("disk", disk.to_string().into_bytes()),
        ("promised", seal(disk, "promised", &Ballot::ZERO)),
    ] {
        put(&connection, key, &value).map_err(sqlite("writing the log's identity"))?;
    }
    set_up(&connection)?;
    connection.close().map_err(|(_, error)| sqlite("closing the log")(error))?;
    std::fs::File::open(&temporary).and_then(|file| file.sync_all()).map_err(failed("syncing the log"))?;
    checksum::rename(&temporary, &directory.join(FILE)).map_err(failed("moving the log into place"))?;
    sync_directory(directory).map_err(failed("syncing the directory"))
}

/// Enables WAL mode with an fsync per commit. Automatic checkpoints are off, because the checkpointer thread runs them.
fn set_up(connection: &Connection) -> Result<(), LogError> {
    let doing = "switching the log to WAL mode";
    let mode: String =
        connection.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0)).map_err(sqlite(doing))?;
    if mode != "wal" {
        return Err(LogError::Sqlite { doing, message: format!("the journal mode is {mode}") });
    }
    connection
        .execute_batch("PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 0; PRAGMA cache_size = -4096;")
        .map_err(sqlite("configuring the log"))?;
    connection.busy_timeout(std::time::Duration::from_secs(10)).map_err(sqlite("configuring the log"))
}

fn check_version(directory: &Path, connection: &Connection) -> Result<(), LogError> {
    let found = get_text(connection, "format").map_err(sqlite("reading the log's format version"))?;
    if found.as_deref() == Some(&VERSION.to_string()) {
        return Ok(());
    }
    let found = found.unwrap_or_else(|| "unknown".to_owned());
    Err(LogError::UnknownVersion { path: directory.to_owned(), found, known: VERSION })
}

fn read_meta(connection: &Connection) -> Result<LogMeta, LogError> {
    let text = |key| get_text(connection, key).map_err(sqlite("reading the log's identity"));
    let disk: DiskId = text("disk")?.and_then(|text| text.parse().ok()).ok_or_else(|| corrupt_value("disk ID"))?;
    let replica = text("replica")?.and_then(|text| text.parse().ok()).ok_or_else(|| corrupt_value("replica ID"))?;
    let adopted: Option<Adopted> = get_sealed(connection, disk, "configuration")?;
    let covered = adopted.as_ref().filter(|it| it.covered_by_log).map(|it| it.configuration.slot);
    Ok(LogMeta {
        replica: ReplicaId(replica),
        disk,
        commit_durable: covered.max(get_sealed(connection, disk, "commit")?).unwrap_or(Slot::ZERO),
        configuration: adopted.map(|adopted| adopted.configuration),
        promised: get_sealed(connection, disk, "promised")?.ok_or_else(|| corrupt_value("promised"))?,
        starts: get_sealed(connection, disk, "starts")?.unwrap_or_default(),
        // A log that was never compacted starts at slot 1, so a missing first record has been lost.
        base: get_sealed(connection, disk, "base")?.unwrap_or(Slot(1)),
        snapshot_applied_max: get_sealed(connection, disk, "snapshot_applied_max")?.unwrap_or(Slot::ZERO),
    })
}

/// Opens a connection that verifies page checksums. It locks out other processes and keeps the WAL index in memory,
/// where the disk cannot corrupt it.
pub(super) fn connect(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    vfs::register();
    Connection::open_with_flags_and_vfs(path, flags | OpenFlags::SQLITE_OPEN_EXRESCODE, vfs::VFS)
}

/// How a reader opens the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Verified,
    /// No locks and no page checksums, so it works while the replica is running or if the log is corrupt. Records and
    /// state are still protected by their own checksums. The connection sees the log as of its first read, and may fail
    /// after a running replica checkpoints.
    Unverified,
}

fn connect_unverified(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags_and_vfs(path, OpenFlags::SQLITE_OPEN_READ_ONLY, c"unix-none")?;
    // Without locks, SQLite would assume that this is the last connection and delete the WAL on close.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    Ok(connection)
}

/// Accepts whatever SQLite can still read from a closed log, provided that its structure is intact, and recomputes the
/// page checksums.
pub(super) fn salvage(directory: &Path) -> Result<(), LogError> {
    let doing = "salvaging the log";
    let path = directory.join(FILE);
    let connection = Connection::open(&path).map_err(sqlite(doing))?;
    let reason: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(sqlite(doing))?;
    if reason != "ok" {
        return Err(LogError::Corrupt { reason });
    }
    if !checkpoint(&connection)? {
        return Err(LogError::Sqlite { doing, message: "the WAL checkpoint is incomplete".to_owned() });
    }
    drop(connection);
    checksum::seal_unverified(&path).and_then(|()| checksum::sync(&path)).map_err(io(&path, doing))
}

/// Returns the sizes and log times of up to `rows_max` of the records `from..=upto`, in slot order.
pub(super) fn sizes(
    connection: &Connection,
    from: Slot,
    upto: Slot,
    rows_max: u32,
) -> Result<Vec<RecordSize>, LogError> {
    let reading = || sqlite("reading log record sizes");
    // The timestamp is at the start of an entry, so the rest need not be read.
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

/// Returns the error for a missing row. A valid log has no gaps.
pub(super) fn missing(slot: Slot) -> LogError {
    invalid_record(slot, MISSING)
}

fn invalid_record(slot: Slot, reason: &str) -> LogError {
    LogError::InvalidRecord { location: format!("at slot {slot}"), reason: reason.to_owned() }
}

/// Encodes a value, followed by a checksum of the disk ID, the key and that encoding.
fn seal(disk: DiskId, key: &str, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_to(&mut bytes, value);
    bytes.extend(seal_checksum(disk, key, &bytes).to_le_bytes());
    bytes
}

/// Verifies and strips the checksum. Returns `None` on a mismatch.
fn unseal<'a>(disk: DiskId, key: &str, sealed: &'a [u8]) -> Option<&'a [u8]> {
    let (value, checksum) = sealed.split_last_chunk()?;
    (u64::from_le_bytes(*checksum) == seal_checksum(disk, key, value)).then_some(value)
}

fn seal_checksum(disk: DiskId, key: &str, value: &[u8]) -> u64 {
    xxh3_64(&[&disk.0, key.as_bytes(), value].concat())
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

fn encode_to<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    bytes.push(ENTRY_VERSION);
    postcard::serialize_with_flavor(value, bytes).expect("serialization cannot fail");
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[ENTRY_VERSION])?).ok()
}

/// SQLite integers are signed, but slots never get near the limit.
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

fn get(connection: &Connection, key: &str) -> rusqlite::Result<Option<Vec<u8>>> {
    let select = "SELECT CAST(value AS BLOB) FROM meta WHERE key = ?";
    connection.query_row(select, [key], |row| row.get(0)).optional()
}

/// Reads a value from `meta` and verifies its checksum.
fn get_sealed<T: DeserializeOwned>(connection: &Connection, disk: DiskId, key: &str) -> Result<Option<T>, LogError> {
    let sealed = get(connection, key).map_err(sqlite("reading the log's state"))?;
    sealed.map(|sealed| unseal(disk, key, &sealed).and_then(decode).ok_or_else(|| corrupt_value(key))).transpose()
}

fn corrupt_value(key: &str) -> LogError {
    let name = if key == "promised" { "promise" } else { key };
    let reason = "malformed value or checksum mismatch".to_owned();
    LogError::InvalidRecord { location: format!("in its {name}"), reason }
}

fn get_text(connection: &Connection, key: &str) -> rusqlite::Result<Option<String>> {
    Ok(get(connection, key)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}
