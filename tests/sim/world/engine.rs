//! The real engine on files in memory, as the state machine of a simulated replica.
//!
//! A killed process leaves its files as they are. A power cut takes away an end of random length from each write-ahead
//! log, and can leave noise in its place. That end is within what was not synced, and can begin in the middle of a
//! page. Each database loses another part.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::entry::{Applied, ChainRead, ChosenEntry};
use d3b::{
    Arguments, Counters, DatabaseId, Digest, Rejection, ReplicaId, RowSink, Shown, SinkClosed, Slot, Statement,
    StatementResult, Transaction, ValueRef,
};
use d3b_engine::branch::StepStamp;
use d3b_engine::checksum;
use d3b_engine::reader::{CancelToken, Demand};
use d3b_engine::scrub::{ScrubPace, Scrubbed};
use d3b_engine::{ApplyResult, Blobs, Engine, Fatal, Options, Readers, SnapshotError, SnapshotSource};
use tempfile::TempDir;

use super::SimBug;
use super::live::{LIVE_ROWS, SimCopy};
use super::machine::{Audit, Machine, ScrubbedContent, file_value};
use super::transfers::{BankAccount, BankBranch};
use super::workload::{self, DATABASE, Register, TEMPORARY};
use crate::rng::Random;

/// The files of one replica's databases.
#[derive(Debug)]
pub struct EngineFiles {
    directory: TempDir,
    generation: u32,
    synced: Synced,
}

/// The write-ahead logs by file name, as they were at the last sync.
type Synced = BTreeMap<String, Vec<u8>>;

impl EngineFiles {
    fn current(&self) -> PathBuf {
        self.directory.path().join(self.generation.to_string())
    }
}

#[derive(Debug)]
pub struct Real {
    engine: RefCell<Engine>,
    /// Decides the order of jobs.
    order: Cell<u64>,
    /// The results that the driver was not told yet.
    results: RefCell<Vec<Applied>>,
    directory: PathBuf,
    synced: Synced,
    /// The blobs that the databases refer to, with the applied slot for which they were read.
    referenced: RefCell<Option<(Slot, Vec<Digest>)>>,
}

/// A temporary directory, in memory if the system has a file system there.
fn temporary_directory() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made =
        if memory.is_dir() { TempDir::with_prefix_in("d3b-sim-", memory) } else { TempDir::with_prefix("d3b-sim-") };
    made.expect("a temporary directory")
}

impl Machine for Real {
    type Image = EngineFiles;
    type Taking = SnapshotSource;
    type Copy = TempDir;
    type Branch = d3b_engine::branch::Branch;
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
        _: Option<SimBug>,
    ) -> Result<Real, String> {
        let directory = image.current();
        let options = Options {
            connections_max: 2,
            open_entries_max: (seed >> 20) as usize % 20,
            defers_on: Some(here),
            execution,
            ..Options::default()
        };
        let engine = Engine::open(&directory, options).map_err(|fatal| fatal.to_string())?;
        let synced = std::mem::take(&mut image.synced);
        Ok(Real {
            engine: RefCell::new(engine),
            directory,
            synced,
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
        self.engine.borrow().corrupt().keys().copied().collect()
    }

    fn stop_serving(&mut self, database: DatabaseId) -> Result<(), String> {
        let stopped = self.engine.get_mut().set_corrupt(database, "the driver says so".to_owned());
        stopped.map_err(|fatal| fatal.to_string())
    }

    fn begin_repair(&mut self, database: DatabaseId) -> Result<Option<Slot>, String> {
        self.engine.get_mut().begin_repair(database).map_err(|fatal| fatal.to_string())
    }

    fn copy_database(&self, database: DatabaseId, after: Slot) -> Result<TempDir, String> {
        let directory = temporary_directory();
        let copied = self.readers().copy_database(database, after, &directory.path().join("copy"), &mut |_| Ok(()));
        copied.map(|()| directory).map_err(|error| error.to_string())
    }

    fn end_repair(
        &mut self,
        database: DatabaseId,
        after: Slot,
        copy: Option<&TempDir>,
    ) -> Result<Option<(Slot, [u8; 16])>, String> {
        let place = self.directory.join("copy.tmp");
        let copy = copy.map(|copy| {
            std::fs::copy(copy.path().join("copy"), &place).expect("a file in memory");
            std::fs::copy(checksum::path(&copy.path().join("copy")), checksum::path(&place)).expect("a file in memory");
            &*place
        });
        let repaired = self.engine.get_mut().end_repair(database, after, copy).map_err(|fatal| fatal.to_string())?;
        Ok(repaired.map(|(slot, chain)| (slot, chain.0)))
    }

    fn apply(&mut self, entries: &[ChosenEntry<'_>], _: &dyn Blobs) -> Result<ApplyResult, String> {
        self.work(entries).map_err(|fatal| format!("{fatal}: {:?}", std::error::Error::source(&fatal)))?;
        if self.engine.get_mut().load().suspended > 0 {
            return Err(format!("a job keeps failing: {:?}", self.engine.get_mut().readers().corrupt()));
        }
        Ok(ApplyResult { applied: self.results.take(), needs_blob: None })
    }

    fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> bool {
        self.engine.get_mut().has_applied(entry).unwrap_or(false)
    }

    /// An entry that killed the real engine would end the simulator, too.
    fn is_deadly(&self, _: &ChosenEntry<'_>, _: ReplicaId) -> bool {
        false
    }

    fn checkpoint(&mut self) -> Result<(), String> {
        if !self.engine.get_mut().needs_checkpoint() {
            return Ok(());
        }
        // Otherwise the mark must stay below the work that was put off.
        if self.below(3) > 0 {
            self.readers();
        }
        self.engine.get_mut().checkpoint().map_err(|fatal| fatal.to_string())?;
        self.synced = logs(&self.directory);
        Ok(())
    }

    fn begin_snapshot(&mut self) -> Result<(Slot, SnapshotSource), String> {
        self.readers();
        let source = self.engine.get_mut().begin_snapshot().map_err(|fatal| fatal.to_string())?;
        self.synced = logs(&self.directory);
        Ok((source.slot(), source))
    }

    fn copy(&self, source: SnapshotSource) -> Result<Option<TempDir>, String> {
        let directory = temporary_directory();
        let place = |id: DatabaseId| directory.path().join(format!("{id}.sqlite3"));
        let mut pace = |_: u64| Ok(());
        let copied = source.copy_catalogue(&place(DatabaseId::catalogue()), &mut pace).and_then(|(_, listed)| {
            listed.iter().try_for_each(|one| source.copy(one, &place(one.id()), |_| false, &mut pace).map(|_| ()))
        });
        match copied {
            Ok(()) => Ok(Some(directory)),
            Err(SnapshotError::Corrupt { .. }) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    fn install(image: &mut EngineFiles, _slot: Slot, copy: &TempDir) {
        let before = image.current();
        image.generation += 1;
        let after = image.current();
        std::fs::create_dir_all(&after).expect("a directory in memory");
        for path in files(copy.path()) {
            let name = path.file_name().expect("a file has a name");
            std::fs::copy(&path, after.join(name)).expect("a file in memory");
        }
        if before.exists() {
            std::fs::remove_dir_all(&before).expect("a directory in memory");
        }
        image.synced = logs(&after);
    }

    fn rot(&mut self, registers: u64, random: &mut Random) -> Result<bool, String> {
        let value = random.between(1 << 40, 1 << 50);
        let row = random.below(registers);
        let seen = random.percent(70);
        let ids = self.readers().ids().map_err(|rejection| rejection.detail)?;
        let mut rotten = false;
        for id in ids.into_iter().filter(|id| *id != DatabaseId::catalogue()) {
            let path = self.directory.join(format!("{id}.sqlite3"));
            // Only connections of the engine's own VFS see each other.
            let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
            let connection = rusqlite::Connection::open_with_flags_and_vfs(path, flags, c"d3b");
            let connection = connection.map_err(|error| error.to_string())?;
            // No client writes to the first row, so nothing corrects it later. Other databases do not have this table.
            let put = |row: i64, value: u64| {
                let value = i64::try_from(value).unwrap_or(1);
                connection.execute("INSERT OR REPLACE INTO kv(k, v) VALUES(?1, ?2)", [row, value]).is_ok()
            };
            if put(-1, value) {
                rotten = true;
                let _ = seen && put(i64::try_from(row).unwrap_or(0), value);
            }
        }
        self.synced = logs(&self.directory);
        Ok(rotten)
    }

    fn scrub(&self) -> Vec<ScrubbedContent> {
        let pace: Arc<dyn ScrubPace> = Arc::new(Unhurried);
        let readers = self.readers();
        let read = |database: DatabaseId| match readers.scrub(database, &pace) {
            Scrubbed::Sound { slot, chain, digest } => Some(ScrubbedContent { database, slot, chain: chain.0, digest }),
            Scrubbed::Broken { .. } | Scrubbed::Unread(_) => None,
        };
        readers.ids().unwrap_or_default().into_iter().filter_map(read).collect()
    }

    fn chains(&self, databases: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, ChainRead)>> {
        self.readers().chains(databases)
    }

    fn random_values(&self) -> Vec<(u64, u64)> {
        let pair = |row: String| {
            let (token, noise) = row.split_once(" | ")?;
            Some((token.parse().ok()?, u64::from_str_radix(noise, 16).ok()?))
        };
        // The database may be under repair.
        let rows = self.rows(DATABASE, "SELECT token, noise FROM done").unwrap_or_default();
        rows.into_iter().map(|row| pair(row).expect("two numbers")).collect()
    }

    fn follow(&self, copy: &mut SimCopy) -> Result<(), String> {
        // The table may not exist yet, or be under repair.
        let Some(table) = self.rows(DATABASE, LIVE_ROWS).ok().filter(|_| self.corrupt().is_empty()) else {
            return Ok(());
        };
        copy.step(&self.readers_of(DATABASE), table)
    }

    fn crash(self, image: &mut EngineFiles, power_cut: bool, random: &mut Random) {
        let before = image.current();
        image.generation += 1;
        let after = image.current();
        std::fs::create_dir_all(&after).expect("a directory in memory");
        for path in files(&before) {
            let name = path.file_name().expect("a file has a name").to_string_lossy().into_owned();
            // Shared memory of the last process is not on the disk.
            if name.ends_with("-shm") {
                continue;
            }
            // A thread of the engine deletes the files of dropped databases.
            let Ok(mut bytes) = std::fs::read(&path) else { continue };
            if power_cut && name.ends_with("-wal") {
                tear(&mut bytes, self.synced.get(&name).map_or(&[], Vec::as_slice), random);
            }
            std::fs::write(after.join(name), bytes).expect("a file in memory");
        }
        // The engine still writes when it is dropped, but only to the old files.
        drop(self.engine);
        std::fs::remove_dir_all(&before).expect("a directory in memory");
        image.synced = logs(&after);
    }

    fn look(&self, register: Register) -> Result<u64, String> {
        let number = |sql: &str, db: &str| -> Result<u64, String> {
            let rows = self.rows(db, sql)?;
            Ok(rows.first().and_then(|row| row.parse().ok()).unwrap_or(0))
        };
        match register {
            Register::Row(row) => number(&format!("SELECT v FROM kv WHERE k = {row}"), DATABASE),
            Register::File(file) => {
                let file_id = workload::file_id(file);
                let found = self.readers_of(DATABASE).describe().media(&workload::name(DATABASE), &file_id);
                let found = found.map_err(|rejection| rejection.detail)?;
                Ok(found.map_or(0, |(_, digest)| file_value(&digest)))
            }
            Register::Database => number(&format!("SELECT owner FROM tables WHERE name = '{TEMPORARY}'"), "schemas"),
            Register::Accounts | Register::SetUp(_) => Ok(0),
        }
    }

    fn accounts(&self) -> Result<Vec<BankAccount>, String> {
        let account = |row: String| {
            let (amount, version) = row.split_once(" | ")?;
            Some(BankAccount { amount: amount.parse().ok()?, version: version.parse().ok()? })
        };
        let rows = self.rows(DATABASE, "SELECT amount, version FROM account ORDER BY id")?;
        rows.into_iter().map(account).collect::<Option<_>>().ok_or_else(|| "an account holds no numbers".to_owned())
    }

    fn branch(&self, execution: u32) -> Result<Self::Branch, String> {
        let branch = self.readers_of(DATABASE).branch(&workload::name(DATABASE), true, Counters::default(), execution);
        branch.map_err(|rejection| rejection.detail)
    }

    fn referenced(&self) -> Result<Vec<Digest>, String> {
        let applied = self.engine.borrow().applied();
        if let Some((_, digests)) = self.referenced.borrow().as_ref().filter(|(slot, _)| *slot == applied) {
            return Ok(digests.clone());
        }
        let mut digests = Vec::new();
        self.engine
            .borrow()
            .media_in_part(None, None, &|| false, &mut |file| digests.push(file.digest))
            .map_err(|fatal| fatal.to_string())?;
        *self.referenced.borrow_mut() = Some((applied, digests.clone()));
        Ok(digests)
    }

    fn audit(&self) -> Result<Audit, String> {
        let mut tokens = BTreeMap::new();
        for row in self.rows(DATABASE, "SELECT token FROM done UNION ALL SELECT token FROM transferred")? {
            *tokens.entry(row.parse().map_err(|_| format!("{row} is no token"))?).or_default() += 1;
        }
        let mut contents = String::new();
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
        let media = self.readers().describe().media_list(&workload::name(DATABASE), None, 1_000);
        contents.push_str(&format!("{:?}", media.map_err(|rejection| rejection.detail)?));
        Ok(Audit { tokens, contents })
    }
}

impl BankBranch for d3b_engine::branch::Branch {
    fn run(&mut self, statement: Statement, moment: StepStamp) -> Result<StatementResult, Rejection> {
        self.run(statement, Shown::ALL, moment, Duration::from_secs(60)).result
    }

    fn into_transaction(self) -> Transaction {
        self.into_transaction()
    }
}

/// Uploads of simulated databases have no files.
struct NoBlobs;

impl Blobs for NoBlobs {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        panic!("the engine asks for the file {digest}")
    }

    fn set_aside(&self, _: &Digest) {}
}

impl Real {
    fn below(&self, bound: usize) -> usize {
        let mut state = self.order.get();
        let number = d3b::splitmix64(&mut state) as usize % bound;
        self.order.set(state);
        number
    }

    /// Plays the pool of threads: queues entries while jobs are out, and ends these in any order.
    fn work(&self, mut entries: &[ChosenEntry<'_>]) -> Result<(), Fatal> {
        let (mut engine, mut jobs) = (self.engine.borrow_mut(), Vec::new());
        loop {
            let count = engine.queue(entries.iter().copied().take(1 + self.below(8)))?;
            entries = &entries[count..];
            while let Some(job) = engine.next_job()? {
                jobs.push(job);
            }
            self.results.borrow_mut().extend(engine.publish().applied);
            if !jobs.is_empty() {
                let mut job = jobs.swap_remove(self.below(jobs.len()));
                job.run(&NoBlobs);
                engine.end_job(job)?;
            } else if count == 0 {
                return Ok(());
            }
        }
    }

    /// The readers, after a read has asked for its entries.
    fn readers_after(&self, demand: Demand<'_>) -> Readers {
        let readers = self.engine.borrow().readers();
        if !readers.progress().ask(demand, self.applied()) {
            self.work(&[]).expect("files in memory can be written");
            assert!(
                readers.progress().ask(demand, self.applied()) || !self.corrupt().is_empty(),
                "a read waits for ever"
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

    /// The rows of a query, each as a line.
    fn rows(&self, db: &str, sql: &str) -> Result<Vec<String>, String> {
        let statement = Statement { sql: sql.to_owned(), arguments: Arguments::default(), expect: None };
        let wanted = CancelToken::until(Instant::now() + Duration::from_secs(60));
        let mut lines = RowLines(Vec::new());
        self.readers_of(db)
            .query(&workload::name(db), &statement, &wanted, None, &mut lines)
            .map_err(|rejection| rejection.detail)?;
        Ok(lines.0)
    }
}

/// A scrubber's pace without limits.
struct Unhurried;

impl ScrubPace for Unhurried {
    fn read(&self, _bytes: u64) -> bool {
        true
    }
}

/// Keeps rows as lines of text.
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
            ValueRef::Blob(bytes) => format!("{bytes:02x?}"),
        };
        self.0.push(values.iter().map(value).collect::<Vec<_>>().join(" | "));
        Ok(())
    }
}

/// The files of a directory, in order.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("a directory in memory");
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.expect("an entry").path()).filter(|path| path.is_file()).collect();
    paths.sort();
    paths
}

fn logs(directory: &Path) -> Synced {
    let logs = files(directory).into_iter().filter_map(|path| {
        let name = path.file_name()?.to_str()?.to_owned();
        name.ends_with("-wal").then(|| (name, std::fs::read(&path).expect("a file in memory")))
    });
    logs.collect()
}

/// Undoes a random part of what was written since the last sync. After that point the file holds what it held before,
/// or noise.
fn tear(bytes: &mut Vec<u8>, synced: &[u8], random: &mut Random) {
    let same = bytes.iter().zip(synced).take_while(|(now, then)| now == then).count();
    let kept = same + usize::try_from(random.below((bytes.len() - same) as u64 + 1)).expect("within a length");
    let under_way = if random.percent(30) { bytes.len().min(kept + 600) } else { kept };
    bytes[kept..under_way].fill_with(|| random.word().to_le_bytes()[0]);
    bytes.truncate(under_way);
    bytes.extend(synced.iter().skip(under_way));
}
