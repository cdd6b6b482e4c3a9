//! The real engine on in-memory files, as a simulated replica's state machine.
//!
//! Killing a process leaves its files unchanged. A power failure truncates each WAL at an independent random point
//! within its unsynced part, possibly in the middle of a page, and may leave garbage after that point. If SQLite
//! has checkpointed a WAL since the engine's last sync, the model trusts the checksum file's record of what is synced.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::entry::{Applied, ChosenEntry, FingerprintRead};
use d3b::{
    BlobReference, Counters, DatabaseId, Digest, Rejection, ReplicaId, ResultParts, RowSink, SinkClosed, Slot,
    Statement, StatementResult, Transaction, ValueRef, command,
};
use d3b_driver::entries::{Needed, blob_named_by};
use d3b_driver::transactions::Snapshot;
use d3b_engine::checksum;
use d3b_engine::overlay::{RowidSource, StepStamp};
use d3b_engine::reader::{CancelToken, Demand};
use d3b_engine::scrub::{ScrubPace, Scrubbed};
use d3b_engine::{ApplyResult, Blobs, DatabaseError, Engine, Fatal, Options, Readers, SnapshotSource};
use tempfile::TempDir;

use super::SimMutant;
use super::machine::{Audit, Machine, ScrubbedContent, file_value};
use super::shapes::{LIVE_ROWS, SimCopy};
use super::tenants::{self, TenantCopy, TenantRows};
use super::transfers::{BankAccount, BankOverlay};
use super::workload::{self, DATABASE, Register, TEMPORARY};
use d3b_tests::rng::Random;

const TENANT_TOKENS: &str = "SELECT token FROM done ORDER BY rowid";

/// One replica's database files.
#[derive(Debug)]
pub struct EngineFiles {
    directory: TempDir,
    generation: u32,
    synced: Synced,
}

/// The WALs as of the engine's last sync, by file name.
type Synced = BTreeMap<String, SyncedLog>;

#[derive(Debug)]
struct SyncedLog {
    bytes: Vec<u8>,
    /// The digest of its main file at that time.
    main: Option<Digest>,
}

impl EngineFiles {
    fn current(&self) -> PathBuf {
        self.directory.path().join(self.generation.to_string())
    }
}

#[derive(Debug)]
pub struct Real {
    engine: RefCell<Engine>,
    /// RNG state that determines job order.
    order: Cell<u64>,
    /// Results not yet reported to the driver.
    results: RefCell<Vec<Applied>>,
    directory: PathBuf,
    synced: Synced,
    blobs: QueuedBlobs,
    /// Cache of the blobs referenced by the databases, with the applied slot it was computed at.
    referenced: RefCell<Option<(Slot, Vec<Digest>)>>,
}

/// Creates a temporary directory, on tmpfs if available.
pub(super) fn temporary_directory() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made =
        if memory.is_dir() { TempDir::with_prefix_in("d3b-sim-", memory) } else { TempDir::with_prefix("d3b-sim-") };
    made.expect("failed to create temp directory")
}

impl Machine for Real {
    type Image = EngineFiles;
    type Taking = SnapshotSource;
    type Copy = TempDir;
    type Overlay = d3b_engine::overlay::Overlay;
    const REAL: bool = true;

    fn blank() -> EngineFiles {
        EngineFiles { directory: temporary_directory(), generation: 0, synced: BTreeMap::new() }
    }

    fn copy_of(_: &EngineFiles) -> Option<EngineFiles> {
        None
    }

    fn open(
        image: &mut EngineFiles,
        here: ReplicaId,
        execution: u32,
        seed: u64,
        _: Option<SimMutant>,
    ) -> Result<Real, String> {
        let directory = image.current();
        let options = Options {
            connections_max: 2,
            open_entries_max: (seed >> 20) as usize % 20,
            defers_on: Some(here),
            execution,
            ..Options::default()
        };
        let mut engine = Engine::open(&directory, options).map_err(|fatal| fatal.to_string())?;
        // As in `d3bd`, the first step precedes the first entry. It covers the few databases of a simulation.
        engine.audit().map_err(|fatal| fatal.to_string())?;
        let synced = std::mem::take(&mut image.synced);
        Ok(Real {
            engine: RefCell::new(engine),
            directory,
            synced,
            blobs: QueuedBlobs::default(),
            referenced: RefCell::default(),
            order: Cell::new(seed),
            results: RefCell::default(),
        })
    }

    fn resume_after(&self) -> Slot {
        self.engine.borrow().resume_after()
    }

    fn applied(&self) -> Slot {
        self.engine.borrow().queued()
    }

    fn committed(&self) -> Slot {
        self.engine.borrow().committed()
    }

    fn settled(&self) -> Slot {
        self.engine.borrow().applied()
    }

    fn corrupt(&self) -> BTreeSet<DatabaseId> {
        self.engine.borrow().scheduler.corrupt().keys().copied().collect()
    }

    fn stop_serving(&mut self, database: DatabaseId) -> Result<(), String> {
        let stopped = self.engine.get_mut().set_corrupt(database, "marked corrupt by the driver".to_owned());
        stopped.map_err(|fatal| fatal.to_string())
    }

    fn begin_repair(&mut self, database: DatabaseId) -> Result<Option<Slot>, String> {
        self.engine.get_mut().begin_repair(database).map_err(|fatal| fatal.to_string())
    }

    fn copy_database(&self, database: DatabaseId, after: Slot) -> Result<TempDir, String> {
        let directory = temporary_directory();
        let copied =
            self.readers().images.copy_database(database, after, &directory.path().join("copy"), &mut |_| Ok(()));
        copied.map_err(|error| error.to_string())?.map(|_| directory).ok_or_else(|| "not ready".to_owned())
    }

    fn tenant_named(&self, name: &str) -> Option<Slot> {
        // `Self::readers` would apply all deferred entries, which makes their reordering too rare.
        let (_, named) = self.engine.borrow().readers().catalogue.origin(&workload::name(name)).ok()??;
        Some(named)
    }

    fn copy_tenant(&self, name: &'static str) -> Option<TenantCopy> {
        let id = self.readers().catalogue.resolve(&workload::name(name)).ok()??;
        let rows = self.tokens(name, TENANT_TOKENS).ok()?;
        let after = self.applied();
        let directory = self.copy_database(id, after).ok()?;
        let bytes = std::fs::read(directory.path().join("copy")).expect("temp file I/O failed");
        let blob = BlobReference { digest: Digest::of(&bytes), size: bytes.len() as u64 };
        Some(TenantCopy { name, id, after, rows, blob, directory })
    }

    fn end_repair(
        &mut self,
        database: DatabaseId,
        after: Slot,
        copy: Option<&TempDir>,
    ) -> Result<Option<(Slot, [u8; 16])>, String> {
        let target = self.directory.join("copy.tmp");
        let copy = copy.map(|copy| {
            std::fs::copy(copy.path().join("copy"), &target).expect("temp file I/O failed");
            std::fs::copy(checksum::path(&copy.path().join("copy")), checksum::path(&target))
                .expect("temp file I/O failed");
            &*target
        });
        let repaired = self.engine.get_mut().end_repair(database, after, copy).map_err(|fatal| fatal.to_string())?;
        if repaired.is_some() {
            // The old WAL was durably removed, so a power failure cannot bring it back.
            self.synced.remove(&format!("{database}.sqlite3-wal"));
        }
        Ok(repaired.map(|(slot, chain)| (slot, chain.0)))
    }

    fn apply(&mut self, entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, String> {
        // Simulated reads cannot wait for a database, so an entry is only queued once its blob is on the disk.
        let needs_blob = entries.iter().find_map(|entry| Some((entry.slot, self.blobs.add(entry, blobs).err()?)));
        let entries = &entries[..entries.partition_point(|entry| needs_blob.is_none_or(|(slot, _)| entry.slot < slot))];
        self.work(entries).map_err(|fatal| format!("{fatal}: {:?}", std::error::Error::source(&fatal)))?;
        if self.engine.get_mut().scheduler.load().suspended > 0 {
            return Err(format!("a job keeps failing: {:?}", self.engine.get_mut().readers().pool.corrupt()));
        }
        Ok(ApplyResult { applied: self.results.take(), needs_blob })
    }

    fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> bool {
        self.engine.get_mut().has_applied(entry).unwrap_or(false)
    }

    /// A real poison entry would crash the simulator itself.
    fn is_poison(&self, _: &ChosenEntry<'_>, _: ReplicaId) -> bool {
        false
    }

    fn checkpoint(&mut self) -> Result<Vec<DatabaseId>, String> {
        if !self.engine.get_mut().needs_checkpoint() {
            return Ok(Vec::new());
        }
        if self.below(8) == 0 {
            self.engine.get_mut().scheduler.close_unused();
        }
        // Sometimes leave work deferred, in which case the watermark must stay below it.
        if self.below(3) > 0 {
            self.readers();
        }
        self.engine.get_mut().checkpoint().map_err(|fatal| fatal.to_string())?;
        self.synced = logs(&self.directory);
        Ok(self.engine.get_mut().take_deleted())
    }

    fn begin_snapshot(&mut self) -> Result<(Slot, SnapshotSource), String> {
        self.readers();
        let source = self.engine.get_mut().begin_snapshot().map_err(|fatal| fatal.to_string())?;
        self.synced = logs(&self.directory);
        Ok((source.slot(), source))
    }

    fn copy(&self, source: SnapshotSource) -> Result<Option<TempDir>, String> {
        let directory = temporary_directory();
        let target = |id: DatabaseId| directory.path().join(format!("{id}.sqlite3"));
        let mut pace = |_: u64| Ok(());
        let copied = source.images().and_then(|mut images| {
            images.try_for_each(|(one, image)| source.copy(&one, image?, &target(one.id), &mut pace).map(drop))
        });
        match copied {
            Ok(()) => Ok(Some(directory)),
            Err(DatabaseError::Corrupt(_)) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    fn install(image: &mut EngineFiles, _slot: Slot, copy: &TempDir) {
        let before = image.current();
        image.generation += 1;
        let after = image.current();
        std::fs::create_dir_all(&after).expect("temp directory I/O failed");
        for path in files(copy.path()) {
            let name = path.file_name().expect("path has no file name");
            std::fs::copy(&path, after.join(name)).expect("temp file I/O failed");
        }
        if before.exists() {
            std::fs::remove_dir_all(&before).expect("temp directory I/O failed");
        }
        image.synced = logs(&after);
    }

    fn corrupt_data(&mut self, registers: u64, random: &mut Random) -> Result<bool, String> {
        let value = random.between(1 << 40, 1 << 50);
        let row = random.below(registers);
        let seen = random.percent(70);
        let ids = self.readers().catalogue.ids().map_err(|rejection| rejection.detail)?;
        let mut diverged = false;
        for id in ids.into_iter().filter(|id| *id != DatabaseId::catalogue()) {
            let path = self.directory.join(format!("{id}.sqlite3"));
            // Locking only works between connections that use the engine's VFS.
            let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
            let connection = rusqlite::Connection::open_with_flags_and_vfs(path, flags, c"d3b");
            let connection = connection.map_err(|error| error.to_string())?;
            // Clients never write row -1, so the corruption persists. Other databases do not have this table.
            let put = |row: i64, value: u64| {
                let value = i64::try_from(value).unwrap_or(1);
                connection.execute("INSERT OR REPLACE INTO kv(k, v) VALUES(?1, ?2)", [row, value]).is_ok()
            };
            if put(-1, value) {
                diverged = true;
                let _ = seen && put(i64::try_from(row).unwrap_or(0), value);
            }
        }
        self.synced = logs(&self.directory);
        Ok(diverged)
    }

    fn scrub(&self) -> Vec<ScrubbedContent> {
        let pace: Arc<dyn ScrubPace> = Arc::new(Unthrottled);
        let readers = self.readers();
        let read = |database: DatabaseId| match readers.scrubber.scrub(database, &pace) {
            Scrubbed::Intact { slot, chain, digest } => {
                Some(ScrubbedContent { database, slot, chain: chain.0, digest })
            }
            Scrubbed::Corrupt { .. } | Scrubbed::Skipped(_) => None,
        };
        readers.catalogue.ids().unwrap_or_default().into_iter().filter_map(read).collect()
    }

    fn chains(&self, databases: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, FingerprintRead)>> {
        self.readers().scrubber.chains(databases)
    }

    fn random_values(&self) -> Vec<(u64, u64)> {
        let pair = |row: String| {
            let (token, noise) = row.split_once(" | ")?;
            Some((token.parse().ok()?, u64::from_str_radix(noise, 16).ok()?))
        };
        // The database may be under repair.
        let rows = self.rows(DATABASE, "SELECT token, noise FROM done").unwrap_or_default();
        rows.into_iter().map(|row| pair(row).expect("invalid row")).collect()
    }

    fn follow(&self, copy: &mut SimCopy) -> Result<(), String> {
        // The table may not exist yet or may be under repair.
        let Some(table) = self.rows(DATABASE, LIVE_ROWS).ok().filter(|_| self.corrupt().is_empty()) else {
            return Ok(());
        };
        copy.step(&self.readers_of(DATABASE), table)
    }

    fn crash(self, image: &mut EngineFiles, power_cut: bool, random: &mut Random) {
        let before = image.current();
        image.generation += 1;
        let after = image.current();
        std::fs::create_dir_all(&after).expect("temp directory I/O failed");
        for path in files(&before) {
            let name = path.file_name().expect("path has no file name").to_string_lossy().into_owned();
            // Shared memory does not survive the process.
            if name.ends_with("-shm") {
                continue;
            }
            // An engine thread may be deleting the files of dropped databases.
            let Ok(mut bytes) = std::fs::read(&path) else { continue };
            if power_cut && name.ends_with("-wal") {
                let synced = match self.synced.get(&name) {
                    Some(synced) if synced.main == digest_main_file(&path) => synced.bytes.clone(),
                    // SQLite may have synced the WAL for a checkpoint since. Older frames must not reappear over newer pages.
                    _ => synced_prefix(&path, &bytes).to_vec(),
                };
                tear(&mut bytes, &synced, random);
            }
            std::fs::write(after.join(name), bytes).expect("temp file I/O failed");
        }
        // Dropping the engine still writes, but only to the old files.
        drop(self.engine);
        std::fs::remove_dir_all(&before).expect("temp directory I/O failed");
        image.synced = logs(&after);
    }

    fn read_register(&self, register: Register) -> Result<u64, String> {
        let number = |sql: &str, db: &str| -> Result<u64, String> {
            let rows = self.rows(db, sql)?;
            Ok(rows.first().and_then(|row| row.parse().ok()).unwrap_or(0))
        };
        match register {
            Register::Row(row) => number(&format!("SELECT v FROM kv WHERE k = {row}"), DATABASE),
            Register::File(file) => {
                let file_id = workload::file_id(file);
                let found = self.readers_of(DATABASE).metadata.media(
                    &workload::name(DATABASE),
                    &file_id,
                    &CancelToken::detached(),
                );
                let found = found.map_err(|rejection| rejection.detail)?;
                Ok(found.map_or(0, |(_, digest)| file_value(&digest)))
            }
            Register::Database => number(&format!("SELECT owner FROM tables WHERE name = '{TEMPORARY}'"), "schemas"),
            Register::Accounts | Register::SetUp(_) | Register::Tenant(_) => Ok(0),
        }
    }

    fn accounts(&self) -> Result<Vec<BankAccount>, String> {
        let account = |row: String| {
            let (amount, version) = row.split_once(" | ")?;
            Some(BankAccount { amount: amount.parse().ok()?, version: version.parse().ok()? })
        };
        let rows = self.rows(DATABASE, "SELECT amount, version FROM account ORDER BY id")?;
        rows.into_iter().map(account).collect::<Option<_>>().ok_or_else(|| "invalid account row".to_owned())
    }

    fn overlay(&self, execution: u32) -> Result<Self::Overlay, String> {
        let overlay = self.readers_of(DATABASE).overlays.begin(
            &workload::name(DATABASE),
            true,
            Counters::default(),
            execution,
            &CancelToken::detached(),
        );
        overlay.map_err(|rejection| rejection.detail)
    }

    fn referenced(&self) -> Result<Vec<Digest>, String> {
        let applied = self.engine.borrow().applied();
        if let Some((_, digests)) = self.referenced.borrow().as_ref().filter(|(slot, _)| *slot == applied) {
            return Ok(digests.clone());
        }
        let mut digests = Vec::new();
        d3b_engine::MediaScan::default()
            .advance(&self.engine.borrow(), &|| false, &mut |file| digests.push(file.digest))
            .map_err(|fatal| fatal.to_string())?;
        *self.referenced.borrow_mut() = Some((applied, digests.clone()));
        Ok(digests)
    }

    fn audit(&self) -> Result<Audit, String> {
        let mut tokens = BTreeMap::new();
        for token in self.tokens(DATABASE, "SELECT token FROM done UNION ALL SELECT token FROM transferred")? {
            *tokens.entry(token).or_default() += 1;
        }
        let mut tenants = TenantRows::new();
        for name in self.rows("schemas", "SELECT name FROM tables ORDER BY 1")? {
            if tenants::NAMES.contains(&name.as_str()) {
                let rows = self.tokens(&name, TENANT_TOKENS)?;
                tenants.insert(name, rows);
            }
        }
        let mut contents = format!("{tenants:?}\n");
        for (db, sql) in [
            (DATABASE, "SELECT * FROM kv ORDER BY 1"),
            (DATABASE, "SELECT rowid, * FROM done ORDER BY 1"),
            (DATABASE, "SELECT rowid, * FROM seen ORDER BY 1"),
            (DATABASE, "SELECT * FROM account ORDER BY 1"),
            (DATABASE, "SELECT * FROM transferred ORDER BY 1"),
            ("schemas", "SELECT * FROM tables ORDER BY 1"),
        ] {
            contents.push_str(&self.rows(db, sql)?.join("\n"));
        }
        let media =
            self.readers().metadata.media_list(&workload::name(DATABASE), None, 1_000, &CancelToken::detached());
        contents.push_str(&format!("{:?}", media.map_err(|rejection| rejection.detail)?));
        Ok(Audit { tokens, tenants, contents })
    }
}

struct ReservedRowids(Range<i64>);

impl RowidSource for ReservedRowids {
    fn take(&mut self, _: DatabaseId, _: &str, _: Instant) -> Option<i64> {
        self.0.next()
    }

    fn take_now(&mut self, _: DatabaseId, _: &str) -> Option<i64> {
        // The others stand for a reservation that is still on its way.
        (self.0.start % 2 == 0).then(|| self.0.next())?
    }
}

impl BankOverlay for d3b_engine::overlay::Overlay {
    fn reserve_rowids(&mut self, rowids: Range<i64>) {
        self.reserve_rowids_from(Box::new(ReservedRowids(rowids)));
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { began: self.began(), is_concurrent_by_default: self.is_concurrent_by_default() }
    }

    fn take_over(&mut self, earlier: &Transaction) -> Result<(), Rejection> {
        self.take_over(earlier.began, earlier.steps.clone(), Duration::from_secs(60))
    }

    fn needs_commit(&self) -> bool {
        self.needs_commit()
    }

    fn run(&mut self, statement: Statement, stamp: StepStamp) -> Result<StatementResult, Rejection> {
        let quick = self.run_now(&statement, ResultParts::ALL, stamp);
        quick.map_or_else(|| self.run(statement, ResultParts::ALL, stamp, Duration::from_secs(60)).result, Ok)
    }

    fn transaction(&self) -> &Transaction {
        self.transaction()
    }
}

/// The files of the queued entries. A deferred entry may need its file long after it was queued.
#[derive(Debug, Default)]
struct QueuedBlobs(BTreeMap<Digest, PathBuf>);

impl QueuedBlobs {
    /// Adds the file that an entry needs, if any. Fails with its reference if it is not on the disk.
    fn add(&mut self, entry: &ChosenEntry<'_>, disk: &dyn Blobs) -> Result<(), BlobReference> {
        let Some(Ok(command)) = entry.command.map(command::decode) else { return Ok(()) };
        if let Some((Needed::ToApply, blob)) = blob_named_by(&command.keyed.operation) {
            self.0.insert(blob.digest, disk.path(&blob.digest).ok_or(blob)?);
        }
        Ok(())
    }
}

impl Blobs for QueuedBlobs {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        Some(self.0.get(digest).expect("the engine requested a blob that no entry needs").clone())
    }

    fn set_aside(&self, digest: &Digest) {
        panic!("blob {digest} is corrupt");
    }
}

impl Real {
    fn below(&self, bound: usize) -> usize {
        let mut state = self.order.get();
        let number = d3b::splitmix64(&mut state) as usize % bound;
        self.order.set(state);
        number
    }

    /// Simulates the thread pool: queues entries while jobs are running, and completes jobs in random order.
    fn work(&self, mut entries: &[ChosenEntry<'_>]) -> Result<(), Fatal> {
        let mut engine = self.engine.borrow_mut();
        let mut jobs = Vec::new();
        loop {
            let count = engine.queue(entries.iter().copied().take(1 + self.below(8)))?;
            entries = &entries[count..];
            while let Some(job) = engine.next_job()? {
                jobs.push(job);
            }
            self.results.borrow_mut().extend(engine.publish().applied);
            if !jobs.is_empty() {
                let mut job = jobs.swap_remove(self.below(jobs.len()));
                job.run(&self.blobs);
                engine.end_job(job)?;
            } else if count == 0 {
                return Ok(());
            }
        }
    }

    /// Returns the readers after applying the deferred entries that `demand` requires.
    fn readers_after(&self, demand: Demand<'_>) -> Readers {
        let readers = self.engine.borrow().readers();
        if !readers.progress.ask(demand, self.applied()) {
            self.work(&[]).expect("failed to apply deferred entries");
            assert!(
                readers.progress.ask(demand, self.applied()) || !self.corrupt().is_empty(),
                "a read would block forever"
            );
        }
        readers
    }

    fn readers(&self) -> Readers {
        self.readers_after(Demand::All(None))
    }

    fn readers_of(&self, db: &str) -> Readers {
        self.readers_after(Demand::All(Some(&workload::name(db))))
    }

    fn tokens(&self, db: &str, sql: &str) -> Result<Vec<u64>, String> {
        self.rows(db, sql)?.iter().map(|row| row.parse().map_err(|_| format!("invalid token {row}"))).collect()
    }

    /// Runs a query and formats each row as a line.
    fn rows(&self, db: &str, sql: &str) -> Result<Vec<String>, String> {
        let statement = Statement::new(sql);
        let wanted = CancelToken::until(Instant::now() + Duration::from_secs(60));
        let mut lines = RowLines(Vec::new());
        self.readers_of(db)
            .queries
            .query(&workload::name(db), &statement, &wanted, None, &mut lines)
            .map_err(|rejection| rejection.detail)?;
        Ok(lines.0)
    }
}

/// A scrubber pace without rate limiting.
struct Unthrottled;

impl ScrubPace for Unthrottled {
    fn read(&self, _bytes: u64) -> bool {
        true
    }
}

/// Collects rows as lines of text.
struct RowLines(Vec<String>);

impl RowSink for RowLines {
    fn columns(&mut self, _names: &[String], _types: &[String]) -> Result<(), SinkClosed> {
        Ok(())
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        let value = |value: &ValueRef<'_>| match value {
            ValueRef::Null => "NULL".to_owned(),
            ValueRef::Integer(integer) => integer.to_string(),
            ValueRef::Real(real) => real.to_string(),
            ValueRef::Text(text) => text.clone().into_owned(),
            ValueRef::Blob(bytes) | ValueRef::RawText(bytes) => format!("{bytes:02x?}"),
        };
        self.0.push(values.iter().map(value).collect::<Vec<_>>().join(" | "));
        Ok(())
    }
}

/// Lists a directory's files, sorted.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("temp directory I/O failed");
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.expect("expected an entry").path()).filter(|path| path.is_file()).collect();
    paths.sort();
    paths
}

fn logs(directory: &Path) -> Synced {
    let logs = files(directory).into_iter().filter_map(|path| {
        let name = path.file_name()?.to_str()?.to_owned();
        let read = || std::fs::read(&path).expect("temp file I/O failed");
        name.ends_with("-wal").then(|| (name, SyncedLog { bytes: read(), main: digest_main_file(&path) }))
    });
    logs.collect()
}

fn digest_main_file(wal: &Path) -> Option<Digest> {
    std::fs::read(wal.with_extension("sqlite3")).ok().map(|bytes| Digest::of(&bytes))
}

/// Returns the part of a WAL that the header of the checksum file records as synced.
///
/// See <https://www.sqlite.org/fileformat2.html#wal_file_format> for the sizes, and the position of the salt.
fn synced_prefix<'w>(path: &Path, wal: &'w [u8]) -> &'w [u8] {
    let header = std::fs::read(checksum::path(&path.with_extension("sqlite3"))).unwrap_or_default();
    match header.as_chunks().0 {
        [_, page_bytes, salt_1, salt_2, frames, ..] if wal.get(16..24) == Some(&[*salt_1, *salt_2].concat()) => {
            let [page_bytes, frames] = [page_bytes, frames].map(|word| u32::from_le_bytes(*word) as usize);
            wal.get(..32 + frames * (24 + page_bytes)).unwrap_or(wal)
        }
        _ => &[],
    }
}

/// Simulates a torn write: reverts a random suffix of the unsynced data to its previous contents or to garbage.
fn tear(bytes: &mut Vec<u8>, synced: &[u8], random: &mut Random) {
    let same = bytes.iter().zip(synced).take_while(|(now, then)| now == then).count();
    let intact = same + usize::try_from(random.below((bytes.len() - same) as u64 + 1)).expect("offset fits in usize");
    let garbage_end = if random.percent(30) { bytes.len().min(intact + 600) } else { intact };
    bytes[intact..garbage_end].fill_with(|| random.word().to_le_bytes()[0]);
    bytes.truncate(garbage_end);
    bytes.extend(synced.iter().skip(garbage_end));
}
