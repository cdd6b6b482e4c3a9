//! Integration tests of the engine on real files, and their harness.

mod alter_column;
mod catalogue;
mod changes;
mod check;
mod checksums;
mod commit;
mod corrupt;
mod crash;
mod deferred;
mod determinism;
#[cfg(target_os = "linux")]
mod fault_injection;
mod foreign_files;
mod functions;
mod generated;
mod guard;
mod hostile;
mod keys;
mod limits;
mod memory;
mod messages;
mod mutants;
mod operations;
mod order;
mod overlays;
mod own_sql;
mod physical;
mod pragmas;
mod process_state;
mod quotas;
mod releases;
mod renames;
mod repair;
mod restore;
mod revoked;
mod rowids;
mod scale;
mod scripts;
pub(crate) mod scrub;
mod serials;
mod shapes;
mod sinks;
mod slow;
mod snapshot;
mod statistics;
mod transactions;
mod unmetered;
mod vacuum;
mod vectors;
mod voided;
mod watermarks;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use d3b::entry::{Applied, ChosenEntry, WriteBudget};
use d3b::{
    Arguments, Batch, BlobReference, CatalogueChange, CatalogueOperation, Code, Command, DatabaseId, DatabaseName,
    DatabaseOperation, Digest, Expectation, FileId, IdempotencyKey, InsertMode, KeyedOperation, MediaChange, Operation,
    OperationResult, Origin, Rejection, ReplicaId, Serial, Slot, Statement, StatementResult, Ticket, Value, command,
};
use tempfile::TempDir;

use crate::database::Database;
use crate::overlay::Overlay;
use crate::reader::{CancelToken, Demand, Kind};
use crate::{ApplyResult, Blobs, EXECUTION, Engine, Fatal, Fingerprint, Job, Options};
use generated::rng::Rng;

#[global_allocator]
static ALLOCATOR: crate::CountingAllocator = crate::CountingAllocator;

/// Lowers the limits before any test starts, so that ordinary statements reach them.
#[used]
#[cfg_attr(target_vendor = "apple", unsafe(link_section = "__DATA,__mod_init_func"))]
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array"))]
static BEFORE_MAIN: extern "C" fn() = {
    extern "C" fn lower_limits() {
        d3b_sqlite::testing::lower_limits();
        #[cfg(target_os = "linux")]
        fault_injection::injector::wrap_allocator();
    }
    lower_limits
};

/// The log time of slot 0 in these tests, in milliseconds since the Unix epoch.
pub(crate) const START_MS: u64 = 1_700_000_000_000;

/// A log entry that owns its bytes.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub slot: Slot,
    pub time_ms: u64,
    pub execution: u32,
    pub budget: Option<WriteBudget>,
    pub command: Option<Vec<u8>>,
    pub voided: bool,
}

impl Entry {
    pub fn borrow(&self) -> ChosenEntry<'_> {
        ChosenEntry {
            slot: self.slot,
            time_ms: self.time_ms,
            seed: self.slot.0 * 7919,
            execution: self.execution,
            budget: self.budget,
            command: self.command.as_deref(),
            voided: self.voided,
        }
    }
}

/// An in-memory map from digests to blob files.
#[derive(Debug, Default)]
pub(crate) struct Files(pub HashMap<Digest, PathBuf>);

impl Blobs for Files {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        self.0.get(digest).cloned()
    }

    /// Tests repair the files that they corrupt.
    fn set_aside(&self, _digest: &Digest) {}
}

/// The test harness: an engine in a temporary directory, with an in-memory log.
pub(crate) struct Lab {
    pub directory: TempDir,
    pub engine: Option<Engine>,
    pub log: Vec<Entry>,
    pub files: Files,
    pub clock_ms: u64,
    /// The execution version of new entries.
    pub execution: u32,
    /// The origin replica of new keyed entries.
    pub origin: ReplicaId,
    /// The write budget of new entries.
    pub budget: Option<WriteBudget>,
    /// Jobs on this database are treated as slow, and only run in [`Lab::finish`].
    pub slow: Option<DatabaseId>,
    /// If set, jobs run and finish in random order, and some are delayed.
    pub order: Option<Rng>,
    /// The outstanding jobs, and whether each has run.
    jobs: Vec<(Job, bool)>,
    options: Options,
    keys: u64,
}

impl Lab {
    pub fn new() -> Lab {
        Lab::with_options(Options::default())
    }

    pub fn with_options(options: Options) -> Lab {
        Lab::within(TempDir::new().unwrap(), options)
    }

    /// A lab on an in-memory file system, for tests that use many labs of a few megabytes each.
    pub fn in_memory(options: Options) -> Lab {
        Lab::within(directory_in_memory(), options)
    }

    fn within(directory: TempDir, options: Options) -> Lab {
        let engine = Engine::open(&directory.path().join("databases"), options).unwrap();
        let log = Vec::new();
        let files = Files::default();
        let clock_ms = START_MS;
        let execution = EXECUTION;
        Lab {
            directory,
            engine: Some(engine),
            log,
            files,
            clock_ms,
            execution,
            budget: None,
            origin: ReplicaId(1),
            slow: None,
            order: None,
            jobs: Vec::new(),
            options,
            keys: 0,
        }
    }

    /// A lab with two databases, each with a table `t(x)`. Everything is durable up to slot 4.
    pub fn with_tables(options: Options, databases: [&str; 2]) -> Lab {
        let mut lab = Lab::with_options(options);
        for database in databases {
            lab.append(create(database));
            lab.append(sql(database, &["CREATE TABLE t(x)"]));
        }
        lab.catch_up(100);
        lab.engine().checkpoint().unwrap();
        lab
    }

    /// A lab with one empty database of that name.
    pub fn with_database(database: &str) -> Lab {
        let mut lab = Lab::new();
        let applied = lab.one(create(database));
        assert!(matches!(applied.outcome, Some(Ok(_))), "{applied:?}");
        lab
    }

    pub fn databases(&self) -> PathBuf {
        self.directory.path().join("databases")
    }

    pub fn wal_path(&self, id: DatabaseId) -> PathBuf {
        d3b_sqlite::wal::log_path(&crate::database::path(&self.databases(), id))
    }

    pub fn engine(&mut self) -> &mut Engine {
        self.engine.as_mut().expect("the engine is running")
    }

    /// Appends an operation to the log with a new key, without applying it.
    pub fn append(&mut self, operation: Operation) {
        self.keys += 1;
        let key = format!("key {}", self.keys);
        self.append_keyed(&key, operation);
    }

    pub fn append_keyed(&mut self, key: &str, operation: Operation) {
        let request = Digest::of(format!("{operation:?}").as_bytes());
        let keyed = KeyedOperation { key: IdempotencyKey::new(key).unwrap(), request, operation };
        let origin = Origin { replica: self.origin, incarnation: 1, ticket: Ticket(self.log.len() as u64) };
        self.append_bytes(Some(command::encode(&Command {
            origin,
            author: None,
            serial: None,
            counters: d3b::Counters::default(),
            limits: None,
            keyed,
        })));
    }

    /// Appends a keyless write. Its replica will not retry any write before `oldest`.
    pub fn append_numbered(&mut self, number: u64, oldest: u64, operation: Operation) {
        let origin = Origin { replica: ReplicaId(1), incarnation: 1, ticket: Ticket(number) };
        let keyed = KeyedOperation { key: origin.key(), request: Digest([0; 32]), operation };
        let serial = Some(Serial { number, oldest });
        self.append_bytes(Some(command::encode(&Command {
            origin,
            author: None,
            serial,
            counters: d3b::Counters::default(),
            limits: None,
            keyed,
        })));
    }

    pub fn append_bytes(&mut self, command: Option<Vec<u8>>) {
        self.clock_ms += 1;
        let slot = Slot(self.log.len() as u64 + 1);
        let time_ms = self.clock_ms;
        let execution = self.execution;
        let budget = self.budget;
        self.log.push(Entry { slot, time_ms, execution, budget, command, voided: false });
    }

    /// Applies all remaining log entries, `batch` at a time.
    pub fn catch_up(&mut self, batch: usize) -> Vec<Applied> {
        let mut all = Vec::new();
        while self.engine().queued().0 < self.log.len() as u64 {
            let ApplyResult { applied, needs_blob } = self.pull(batch);
            assert_eq!(needs_blob, None);
            all.extend(applied);
        }
        all.extend(self.finish());
        all.sort_by_key(|applied| applied.slot);
        all
    }

    /// Finishes all jobs, flushes deferred work, and returns the results.
    pub fn finish(&mut self) -> Vec<Applied> {
        let queued = self.engine().queued();
        let order = self.order.take();
        let mut all = Vec::new();
        self.slow = None;
        self.engine().scheduler.request_flush_all(queued);
        loop {
            let ApplyResult { applied, needs_blob } = self.pull(0);
            assert_eq!(needs_blob, None);
            if applied.is_empty() {
                self.order = order;
                return all;
            }
            all.extend(applied);
        }
    }

    pub fn id(&mut self, database: &str) -> DatabaseId {
        self.engine().readers().catalogue.resolve(&name(database)).unwrap().unwrap()
    }

    /// Whether a read of a database would see every entry up to `slot`. If not, requests them.
    pub fn ask(&mut self, database: &str, slot: u64) -> bool {
        self.engine().readers().progress.ask(Demand::All(Some(&name(database))), Slot(slot))
    }

    pub fn open_database(&mut self, id: DatabaseId) -> &Database {
        self.engine().scheduler.record(id).unwrap().backlog.database.as_ref().unwrap()
    }

    /// Applies one batch.
    pub fn pull(&mut self, batch: usize) -> ApplyResult {
        self.try_pull(batch).unwrap()
    }

    /// Applies one batch, returning any fatal error.
    pub fn try_pull(&mut self, batch: usize) -> Result<ApplyResult, Fatal> {
        let engine = self.engine.as_mut().expect("the engine is running");
        let from = engine.queued().max(engine.resume_after()).0 as usize;
        let end = self.log.len().min(from + batch);
        let mut below = |bound: usize| self.order.as_mut().map_or(0, |rng| rng.below(bound as u64) as usize);
        engine.scheduler.retry(&self.files);
        loop {
            let parked = engine.parked().filter(|slot| *slot > engine.queued());
            let parked: Vec<usize> = parked.map(|slot| engine.parked_record(slot).unwrap()).collect();
            let indexes = parked.into_iter().chain(from.max(engine.queued().0 as usize)..end);
            engine.queue(indexes.map(|index| self.log[index].borrow()))?;
            while let Some(job) = engine.next_job()? {
                if Some(job.database()) == self.slow || below(20) == 1 {
                    engine.scheduler.set_slow(job.database());
                }
                self.jobs.push((job, false));
            }
            let quick: Vec<usize> =
                (0..self.jobs.len()).filter(|at| Some(self.jobs[*at].0.database()) != self.slow).collect();
            if quick.is_empty() || below(20) == 1 {
                return Ok(engine.publish());
            }
            let at = quick[below(quick.len())];
            if std::mem::replace(&mut self.jobs[at].1, true) {
                engine.end_job(self.jobs.remove(at).0)?;
            } else {
                self.jobs[at].0.run(&self.files);
            }
        }
    }

    /// Appends one operation and applies it alone.
    pub fn one(&mut self, operation: Operation) -> Applied {
        self.append(operation);
        self.catch_up(1).pop().unwrap()
    }

    pub fn one_keyed(&mut self, key: &str, operation: Operation) -> Applied {
        self.append_keyed(key, operation);
        self.catch_up(1).pop().unwrap()
    }

    /// Restarts the engine without a checkpoint.
    pub fn restart(&mut self) {
        self.engine = None;
        self.jobs = Vec::new();
        self.engine = Some(Engine::open(&self.databases(), self.options).unwrap());
    }

    /// Restarts from a copy of the directory, as after a crash.
    pub fn restart_from(&mut self, copy: &Path) {
        self.engine = None;
        self.jobs = Vec::new();
        fs::remove_dir_all(self.databases()).unwrap();
        copy_directory(copy, &self.databases());
        self.engine = Some(Engine::open(&self.databases(), self.options).unwrap());
    }

    /// Copies the log of another lab, without applying it.
    pub fn with_log_of(mut self, other: &Lab) -> Lab {
        self.log = other.log.clone();
        self.files = Files(other.files.0.clone());
        self
    }

    /// A new lab that has applied the same log.
    pub fn replica(&self, batch: usize) -> Lab {
        let mut other = Lab::new().with_log_of(self);
        other.catch_up(batch);
        other
    }

    /// Runs a query as an operation, and returns its rows.
    pub fn rows(&mut self, database: &str, query: &str) -> Vec<Vec<Value>> {
        let applied = self.one(sql(database, &[query]));
        results(&applied).pop().unwrap().rows
    }

    /// The only value in the result of a query.
    pub fn value(&mut self, database: &str, query: &str) -> Value {
        self.rows(database, query).pop().unwrap().pop().unwrap()
    }

    /// Begins an interactive transaction.
    pub fn begin(&mut self, database: &str, foreign_keys: bool) -> Overlay {
        let overlays = &self.engine().readers().overlays;
        overlays.begin(&name(database), foreign_keys, d3b::Counters::default(), EXECUTION, &soon()).unwrap()
    }

    /// Stores bytes as a blob.
    pub fn blob(&mut self, bytes: &[u8]) -> BlobReference {
        let reference = BlobReference { digest: Digest::of(bytes), size: bytes.len() as u64 };
        let path = self.directory.path().join(format!("{}.blob", reference.digest));
        fs::write(&path, bytes).unwrap();
        self.files.0.insert(reference.digest, path);
        reference
    }

    /// The fingerprints of all databases.
    pub fn fingerprints(&mut self) -> Vec<(DatabaseId, Slot, Fingerprint)> {
        let mut ids = self.engine().readers().catalogue.ids().unwrap();
        let directory = self.databases();
        ids.retain(|id| !self.engine().scheduler.corrupt().contains_key(id));
        ids.sort();
        let read = |id| {
            let (connection, _) = d3b_sqlite::connection::open_reader(&crate::database::path(&directory, id)).unwrap();
            let state = crate::database::read_state(&connection, id).unwrap();
            (id, state.slot, state.fingerprint)
        };
        ids.into_iter().map(read).collect()
    }

    /// The file names in the directory, excluding sidecar files and files that are being deleted.
    pub fn file_names(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(self.databases())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !["-wal", "-shm", "-sums", ".tmp"].iter().any(|end| name.ends_with(end)))
            .collect();
        names.sort();
        names
    }
}

/// Opens one of the engine's files. A plain connection would not update its checksums.
pub(crate) fn open_file(path: impl AsRef<Path>) -> rusqlite::Connection {
    d3b_sqlite::vfs::register();
    rusqlite::Connection::open_with_flags_and_vfs(path, Default::default(), d3b_sqlite::vfs::VFS).unwrap()
}

/// A directory on an in-memory file system, if available. On a disk, many tests would spend most of their time in
/// fsync.
pub(crate) fn directory_in_memory() -> TempDir {
    TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap()
}

/// A lab with a database `shop` and its table `t`.
fn shop() -> Lab {
    let mut lab = Lab::with_database("shop");
    results(&lab.one(sql("shop", &["CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE)"])));
    lab
}

/// The row count of the table that [`shop`] creates.
fn count(lab: &mut Lab) -> Value {
    lab.value("shop", "SELECT count(*) FROM t")
}

/// A UUIDv7 with the given timestamp.
fn uuid(time_ms: u64, last: u64) -> String {
    let hex = format!("{time_ms:012x}");
    format!("{}-{}-7000-8000-0000000000{last:02x}", &hex[..8], &hex[8..])
}

pub(crate) fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        // A background thread may be deleting the files of dropped databases.
        if let Err(error) = fs::copy(entry.path(), to.join(entry.file_name())) {
            assert!(!entry.path().exists(), "{error}");
        }
    }
}

/// A lab parks an entry's index in its log.
fn parked(slot: Slot) -> crate::ParkedEntry {
    crate::ParkedEntry { record: postcard::to_vec(&(slot.0 as usize - 1)).unwrap(), blobs: Vec::new() }
}

pub(crate) fn name(text: &str) -> DatabaseName {
    DatabaseName::new(text).unwrap()
}

pub(crate) fn file_id(text: &str) -> FileId {
    FileId::new(text).unwrap()
}

pub(crate) fn statement(sql: &str, arguments: Vec<Value>) -> Statement {
    Statement { arguments: Arguments::Positional(arguments), ..Statement::new(sql) }
}

pub(crate) fn sql(database: &str, texts: &[&str]) -> Operation {
    Batch { statements: texts.iter().map(|text| statement(text, vec![])).collect(), ..Batch::default() }
        .on(name(database))
}

pub(crate) fn with_media(mut operation: Operation, change: MediaChange) -> Operation {
    if let Operation::Database(_, DatabaseOperation::Sql(batch)) = &mut operation {
        batch.media = Some(change);
    }
    operation
}

/// The commit of an interactive transaction.
pub(crate) fn commit_of(overlay: crate::overlay::Overlay) -> Operation {
    DatabaseOperation::Transaction(overlay.transaction().clone()).on(overlay.db().clone())
}

pub(crate) fn upload(database: &str, blob: Option<BlobReference>, mode: InsertMode) -> Operation {
    Operation::from(CatalogueChange::Upload {
        name: name(database),
        owner: "ann".to_owned(),
        file_id: file_id(&format!("{database}.sqlite3")),
        blob,
        mode,
    })
}

pub(crate) fn create(database: &str) -> Operation {
    upload(database, None, InsertMode::CreateOnly)
}

pub(crate) fn rename(database: &str, to: &str) -> Operation {
    Operation::from(CatalogueChange::Rename {
        name: name(database),
        to: name(to),
        file_id: file_id(to),
        replaces: false,
    })
}

pub(crate) fn rename_over(database: &str, to: &str) -> Operation {
    Operation::from(CatalogueChange::Rename {
        name: name(database),
        to: name(to),
        file_id: file_id(to),
        replaces: true,
    })
}

/// Drops a database and discards its keys, as a replica does when the database is out of service.
pub(crate) fn discard(database: &str) -> Operation {
    Operation::from(CatalogueChange::Delete { name: name(database), discard_keys: true })
}

pub(crate) fn delete(database: &str) -> Operation {
    Operation::from(CatalogueChange::Delete { name: name(database), discard_keys: false })
}

#[track_caller]
pub(crate) fn results(applied: &Applied) -> Vec<StatementResult> {
    match &applied.outcome {
        Some(Ok(OperationResult::Results(results))) => results.clone(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(crate) fn catalogue_result(applied: &Applied) -> (DatabaseId, bool) {
    match &applied.outcome {
        Some(Ok(OperationResult::Catalogue { id, replaced, .. })) => (*id, *replaced),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(crate) fn rejected(applied: &Applied) -> Rejection {
    match &applied.outcome {
        Some(Err(rejection)) => rejection.clone(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub(crate) fn check_code(applied: &Applied, expected: Code) {
    assert_eq!(rejected(applied).code, expected, "{applied:?}");
}

/// The bytes of a database file created by stock SQLite.
pub(crate) fn database_file(schema: &str) -> Vec<u8> {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("made.sqlite3");
    let connection = rusqlite::Connection::open(&path).unwrap();
    connection.execute_batch(schema).unwrap();
    connection.close().unwrap();
    fs::read(&path).unwrap()
}

fn soon() -> CancelToken {
    CancelToken::until(std::time::Instant::now() + std::time::Duration::from_secs(60))
}

pub(crate) fn check_upload(path: &Path, token: &CancelToken) -> Result<(), crate::CheckError> {
    crate::check_upload(path, tempfile::NamedTempFile::new().unwrap().path(), token).map(drop)
}

/// Runs a script against the database `shop`, routing each statement as a read or a write as a replica would. Each line
/// holds a statement, optionally followed by ` => ` and the expected rows, or ` !> ` and part of the expected error.
/// `&&` joins statements into a batch.
#[track_caller]
fn play(lab: &mut Lab, script: &str) {
    struct Lines(Vec<String>);
    impl d3b::RowSink for Lines {
        fn columns(&mut self, _: &[String], _: &[String]) -> Result<(), d3b::SinkClosed> {
            Ok(())
        }
        fn row(&mut self, values: &[d3b::ValueRef<'_>]) -> Result<(), d3b::SinkClosed> {
            let text = |value: &d3b::ValueRef<'_>| match value {
                d3b::ValueRef::Integer(number) => number.to_string(),
                d3b::ValueRef::Real(number) => format!("{number:?}"),
                d3b::ValueRef::Text(text) => text.to_string(),
                other => format!("{other:?}"),
            };
            self.0.push(values.iter().map(text).collect::<Vec<_>>().join("|"));
            Ok(())
        }
    }
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let rows = line.split_once(" => ");
        let error = line.split_once(" !> ");
        let texts: Vec<&str> = rows.or(error).map_or(line, |(text, _)| text).split(" && ").collect();
        let readers = lab.engine().readers().clone();
        let db = name("shop");
        let mut lines = Lines(Vec::new());
        let kind =
            if texts.len() > 1 { Ok(Kind::Write) } else { readers.queries.classify(&db, &texts[0].into(), &soon()) };
        let done = kind.and_then(|kind| {
            if kind == Kind::Read {
                return readers.queries.query(&db, &statement(texts[0], vec![]), &soon(), None, &mut lines).map(drop);
            }
            let applied = lab.one(sql("shop", &texts));
            applied.outcome.clone().unwrap()?;
            for row in results(&applied).pop().unwrap().rows {
                d3b::RowSink::row(&mut lines, &row.iter().map(Value::as_ref).collect::<Vec<_>>()).unwrap();
            }
            Ok(())
        });
        match (done, error) {
            (Ok(()), None) => rows.iter().for_each(|(_, rows)| assert_eq!(lines.0.join(" "), *rows, "{line}")),
            (Err(found), Some((_, part))) if found.detail.contains(part) => {}
            (found, _) => panic!("{line}: {found:?}"),
        }
    }
    assert_eq!(lab.replica(1_000).fingerprints(), lab.fingerprints());
}

/// Downloads a database to a file, and returns the suspended indexes.
pub(crate) fn download(
    readers: &crate::Readers,
    db: &str,
    to: &std::path::Path,
    token: &crate::reader::CancelToken,
) -> Result<Vec<String>, d3b::Rejection> {
    let mut export = readers.images.export(&name(db), token)?;
    std::io::copy(&mut export.contents, &mut std::fs::File::create(to).unwrap()).unwrap();
    Ok(export.suspended_indexes)
}
