//! Generates whole logs: creates and drops, statement batches, application requests, duplicate keys and uploads.

use std::fs;
use std::sync::LazyLock;

use d3b::{
    Arguments, Batch, CatalogueChange, Counters, DatabaseOperation, Expectation, MediaChange, NamedTimeZone, Operation,
    ResultParts, SettingsChange, Statement, TimeZone,
};
use rusqlite::{Connection, OpenFlags, OptionalExtension};

use super::applications::{APPLICATIONS, Application, complete};
use super::schema::{Kind, Schema};
use super::{Generator, Rng};
use crate::overlay::StepStamp;
use crate::tests::*;

/// The databases for generated statements, weighted by repetition, and the application's database.
const DATABASES: &[&str] = &["a", "a", "a", "b"];
const APPLICATION: &str = "app";

const HOUR_MS: u64 = 3_600_000;

/// How many of its most recent keyless writes a replica may retry.
const NUMBERS_OPEN: u64 = 20;

/// How the cluster detects a retried request.
#[derive(Debug, Clone)]
pub(crate) enum RequestId {
    Key(String),
    /// A replica's serial number for a keyless write.
    Number(u64),
}

/// A log under construction, with the result of each entry when applied on its own.
pub(crate) struct LogBuilder<'l> {
    pub lab: &'l mut Lab,
    pub applied: Vec<Applied>,
    /// The operation at each slot, if any. Used for failure messages and by the oracle.
    pub operations: Vec<Option<Operation>>,
    application: &'static Application,
    /// All requests so far, for retries.
    sent: Vec<(RequestId, Operation)>,
    keys: u64,
    numbers: u64,
}

impl<'l> LogBuilder<'l> {
    pub fn new(lab: &'l mut Lab, seed: u64) -> LogBuilder<'l> {
        let application = APPLICATIONS[seed as usize % APPLICATIONS.len()];
        LogBuilder {
            lab,
            applied: Vec::new(),
            operations: Vec::new(),
            application,
            sent: Vec::new(),
            keys: 0,
            numbers: 0,
        }
    }

    /// The name of the application.
    pub fn application(&self) -> &'static str {
        self.application.name
    }

    fn push(&mut self, name: RequestId, operation: Operation) {
        match &name {
            RequestId::Key(key) => self.lab.append_keyed(key, operation.clone()),
            RequestId::Number(number) => {
                let oldest = number.saturating_sub(NUMBERS_OPEN).max(1);
                self.lab.append_numbered(*number, oldest, operation.clone());
            }
        }
        self.sent.push((name, operation.clone()));
        self.operations.push(Some(operation));
        self.applied.extend(self.lab.catch_up(1));
    }

    fn push_bytes(&mut self, bytes: Option<Vec<u8>>) {
        self.lab.append_bytes(bytes);
        self.operations.push(None);
        self.applied.extend(self.lab.catch_up(1));
    }

    fn new_key(&mut self) -> RequestId {
        self.keys += 1;
        RequestId::Key(format!("key {}", self.keys))
    }

    fn new_number(&mut self) -> RequestId {
        self.numbers += 1;
        RequestId::Number(self.numbers)
    }

    /// The current schema of a database.
    fn schema(&self, database: &str) -> Schema {
        let open = |file: &str| {
            Connection::open_with_flags(self.lab.databases().join(file), OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap()
        };
        let catalogue = open(&format!("{}.sqlite3", DatabaseId::catalogue()));
        let id: Option<String> = catalogue
            .query_row("SELECT id FROM tables WHERE name = ?", [database], |row| row.get(0))
            .optional()
            .unwrap();
        id.map(|id| Schema::read(&open(&format!("{id}.sqlite3"))).unwrap()).unwrap_or_default()
    }
}

fn batch(database: &str, statements: Vec<Statement>, deferred_foreign_keys: bool) -> Operation {
    Batch { statements, deferred_foreign_keys, ..Batch::default() }.on(name(database))
}

impl Generator {
    /// Generates a log with at least `length` entries.
    pub fn make(&mut self, builder: &mut LogBuilder<'_>, length: usize) {
        self.begin(builder);
        while builder.lab.log.len() < length {
            self.step(builder);
        }
    }

    /// Creates the databases.
    pub fn begin(&mut self, builder: &mut LogBuilder<'_>) {
        // Log time starts between 2000 and 2095, so it rarely matches the wall clock.
        builder.lab.clock_ms = 946_684_800_000 + self.rng.below(95 * 365) * 24 * HOUR_MS;
        self.send(builder, create(APPLICATION));
        self.migrate(builder);
        for database in ["a", "b"] {
            self.populate(builder, database);
        }
    }

    /// Creates a database with a few tables.
    fn populate(&mut self, builder: &mut LogBuilder<'_>, database: &str) {
        self.send(builder, create(database));
        for step in 0..8 {
            let schema = builder.schema(database);
            let sql = match step {
                0..=4 => self.create_table(&schema),
                _ => self.definition(&schema),
            };
            self.send(builder, batch(database, vec![statement(&sql, vec![])], false));
        }
    }

    /// Creates the application's schema.
    fn migrate(&mut self, builder: &mut LogBuilder<'_>) {
        let texts: Vec<String> = builder.application.schema.iter().map(|sql| complete(sql, self.pure)).collect();
        let statements = texts.iter().map(|sql| statement(sql, vec![])).collect();
        self.send(builder, batch(APPLICATION, statements, false));
    }

    fn send(&mut self, builder: &mut LogBuilder<'_>, operation: Operation) {
        let name = match self.rng.below(24) {
            0 => {
                // Most of these keys are valid.
                let offset = [-30, -25, -23, -1, 0, 0, 0, 1][self.rng.below(8) as usize] * HOUR_MS as i64;
                RequestId::Key(uuid(builder.lab.clock_ms.saturating_add_signed(offset / 12), self.rng.below(4)))
            }
            1 => RequestId::Key(format!("again {}", self.rng.below(6))),
            2..=9 if matches!(operation, Operation::Database(_, DatabaseOperation::Sql(_))) => builder.new_number(),
            _ => builder.new_key(),
        };
        builder.push(name, operation);
    }

    /// Appends one entry, or a few that belong together.
    pub fn step(&mut self, builder: &mut LogBuilder<'_>) {
        let database = self.rng.one_of(DATABASES);
        if builder.schema(database).tables.is_empty() && self.rng.one_in(2) {
            // Few statements are possible in a database without tables.
            self.populate(builder, database);
        }
        match self.rng.below(100) {
            0 => self.send(builder, upload(database, None, InsertMode::Replace)),
            1 => self.send(builder, delete(database)),
            2..=4 => self.send(builder, create(database)),
            5 | 6 => self.upload_file(builder, database),
            7 => self.raw_change(builder, database),
            8..=11 => self.media(builder, database),
            12 if self.pure || self.rng.one_in(2) => builder.push_bytes(None),
            12 => {
                let zone = self.time_zone().map(|rules| NamedTimeZone { name: "generated".to_owned(), rules });
                let change = SettingsChange { time_zone: Some(zone), ..SettingsChange::default() };
                self.send(builder, DatabaseOperation::ChangeSettings(change).on(name(database)));
            }
            13 if self.rng.one_in(2) => {
                let keep = !self.rng.one_in(4);
                self.send(builder, DatabaseOperation::KeepChanges { keep }.on(name(database)));
            }
            13 => builder.push_bytes(Some(vec![1, self.rng.below(256) as u8, 7])),
            14..=19 => {
                if let Some((name, operation)) = self.rng.pick(&builder.sent).cloned() {
                    builder.push(name, operation);
                }
            }
            20 | 21 => builder.lab.clock_ms += self.rng.below(14) * HOUR_MS,
            22..=50 => {
                let statements = (builder.application.request)(&mut self.rng);
                let operation = batch(APPLICATION, statements, self.rng.one_in(12));
                // A client that receives no response retries the request.
                let again = self.rng.one_in(8);
                self.send(builder, operation);
                if again && let Some((name, operation)) = builder.sent.last().cloned() {
                    builder.push(name, operation);
                }
            }
            51 if self.rng.one_in(6) => {
                self.send(builder, upload(APPLICATION, None, InsertMode::Replace));
                self.migrate(builder);
            }
            52..=62 if !self.pure => self.transaction(builder, database),
            _ => {
                let operation = self.batch(builder, database);
                self.send(builder, operation);
            }
        }
    }

    /// An interactive transaction: run on an overlay, then committed as an entry. Sometimes another entry intervenes.
    fn transaction(&mut self, builder: &mut LogBuilder<'_>, database: &str) {
        let foreign_keys = !self.rng.one_in(8);
        let counters = Counters::default();
        let overlay =
            builder.lab.engine().readers().overlays.begin(&name(database), foreign_keys, counters, EXECUTION, &soon());
        let Ok(mut overlay) = overlay else { return };
        let schema = builder.schema(database);
        for _ in 0..=self.rng.below(6) {
            let next = match self.rng.below(12) {
                0 => statement("SAVEPOINT s", vec![]),
                1 => statement("ROLLBACK TO s", vec![]),
                2 => statement("RELEASE s", vec![]),
                3 => statement("PRAGMA defer_foreign_keys = ON", vec![]),
                _ => self.statement(&schema),
            };
            let stamp =
                StepStamp { time_ms: builder.lab.clock_ms - self.rng.below(1000), seed: self.rng.below(u64::MAX) };
            if !overlay.run(next, ResultParts::ALL, stamp, std::time::Duration::from_secs(600)).open {
                return;
            }
        }
        if overlay.check_commit().is_err() {
            return;
        }
        let between = self.rng.below(4);
        match between {
            0 => self.send(builder, sql(database, &["SELECT 1"])),
            1 => {
                let other = self.batch(builder, database);
                self.send(builder, other);
            }
            _ => {}
        }
        let key = builder.new_key();
        builder.push(key, commit_of(overlay));
        let outcome = builder.applied.last().and_then(|applied| applied.outcome.as_ref());
        assert!(between == 1 || matches!(outcome, Some(Ok(_))), "no other write intervened: {outcome:?}");
    }

    /// A few statements for a database's current schema.
    fn batch(&mut self, builder: &LogBuilder<'_>, database: &str) -> Operation {
        let schema = builder.schema(database);
        let count = [1, 1, 1, 2, 2, 3][self.rng.below(6) as usize];
        let statements = (0..count).map(|_| self.statement(&schema)).collect();
        batch(database, statements, self.rng.one_in(6))
    }

    fn statement(&mut self, schema: &Schema) -> Statement {
        self.arguments.clear();
        let few_tables = schema.of(&[Kind::Table]).len() < 3;
        let defines = self.rng.one_in(if few_tables { 2 } else { 6 });
        self.binds = !defines;
        let sql = if defines { self.definition(schema) } else { self.data(schema) };
        self.arguments.truncate(sql.matches('?').count());
        let expect = match self.rng.below(24) {
            0 => Some(Expectation::RowsAffected(self.rng.below(3))),
            1 => Some(Expectation::RowsReturned(self.rng.below(2))),
            _ => None,
        };
        Statement {
            arguments: Arguments::Positional(std::mem::take(&mut self.arguments)),
            expect,
            time_zone: if self.pure { None } else { self.time_zone() },
            ..Statement::new(sql)
        }
    }

    fn time_zone(&mut self) -> Option<TimeZone> {
        static ZONES: LazyLock<[TimeZone; 2]> = LazyLock::new(|| {
            let summer = |time| if time / (182 * 86_400) % 2 == 0 { 3_600 } else { 7_200 };
            [TimeZone::sample(summer).unwrap(), TimeZone::sample(|_| -12_600).unwrap()]
        });
        ZONES.get(self.rng.below(3) as usize).cloned()
    }

    fn upload_file(&mut self, builder: &mut LogBuilder<'_>, database: &str) {
        let mode = if self.rng.one_in(2) { InsertMode::Replace } else { InsertMode::CreateOnly };
        let bytes = self.file();
        let blob = builder.lab.blob(&bytes);
        self.send(builder, upload(database, Some(blob), mode));
    }

    /// A stock SQLite file with varying settings. It is always valid, because uploads are validated before they are
    /// proposed.
    fn file(&mut self) -> Vec<u8> {
        let mut script =
            self.rng.one_of(&["", "", "PRAGMA page_size = 1024;", "PRAGMA auto_vacuum = FULL;"]).to_owned();
        script += "CREATE TABLE t0(a INTEGER PRIMARY KEY, b TEXT UNIQUE, c);
                   INSERT INTO t0 VALUES(1, 'one', 1.5), (7, 'seven', x'07'), (-3, NULL, 'three words here');
                   CREATE TABLE t1(a, b REFERENCES t0(b) ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED);
                   INSERT INTO t1 VALUES(1, 'one'), (2, NULL);";
        for part in [
            "CREATE TABLE t2(a PRIMARY KEY, b, c AS (a || b)) WITHOUT ROWID; INSERT INTO t2(a, b) VALUES('x', 1), ('y', 2);",
            "CREATE VIRTUAL TABLE f0 USING fts5(x, y); INSERT INTO f0 VALUES('one two', 'three'), ('two', 'words here');",
            "CREATE INDEX i0 ON t0(c, b); ANALYZE;",
            "CREATE TABLE t3(a INTEGER PRIMARY KEY AUTOINCREMENT, b); INSERT INTO t3 VALUES(9223372036854775806, 1);",
            "CREATE TRIGGER g0 AFTER INSERT ON t1 BEGIN UPDATE t0 SET c = new.a WHERE b = new.b; END;",
            "DELETE FROM t0 WHERE a = 7; PRAGMA user_version = 3;",
        ] {
            if self.rng.one_in(2) {
                script += part;
            }
        }
        database_file(&script)
    }

    fn raw_change(&mut self, builder: &mut LogBuilder<'_>, database: &str) {
        let file = format!("raw-{}", self.rng.below(5));
        let change = if self.rng.one_in(3) {
            let sql = format!("DELETE FROM tables WHERE fileid = '{file}'");
            CatalogueChange::RawDelete { statement: statement(&sql, vec![]), file_id: file_id(&file) }
        } else {
            let bytes = self.file();
            let blob = builder.lab.blob(&bytes);
            let or = self.rng.one_of(&["", "OR REPLACE "]);
            let sql = format!("INSERT {or}INTO tables(name, fileid) VALUES('{database}', '{file}')");
            CatalogueChange::RawUpload { statement: statement(&sql, vec![]), file_id: file_id(&file), blob }
        };
        self.send(builder, Operation::from(change));
    }

    fn media(&mut self, builder: &mut LogBuilder<'_>, database: &str) {
        let file_id = file_id(&format!("m{}", self.rng.below(4)));
        let change = if self.rng.one_in(3) {
            MediaChange::Delete { file_id }
        } else {
            let byte = self.rng.below(9) as u8;
            let blob = BlobReference { digest: Digest::of(&[byte]), size: self.rng.below(9) };
            MediaChange::Upload { file_id, blob, media_type: self.rng.one_of(&["", "image/png"]).to_owned() }
        };
        let operation = if self.rng.one_in(2) { sql(database, &[]) } else { self.batch(builder, database) };
        self.send(builder, with_media(operation, change));
    }
}

/// The blobs in a lab's directory.
pub(crate) fn files_in(directory: &std::path::Path) -> Files {
    let mut files = Files::default();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "blob") {
            files.0.insert(Digest::of(&fs::read(&path).unwrap()), path);
        }
    }
    files
}

/// An RNG that is independent of the one that generates the log.
pub(crate) fn other_rng(seed: u64, way: u64) -> Rng {
    Rng::new(seed.wrapping_mul(1_000).wrapping_add(way + 1))
}
