//! The model: an ordinary SQLite file for each database, and a new connection for each request.
//!
//! It links the same SQLite as the server, without d3b's VFS, authorizer, limits or bookkeeping.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rusqlite::config::DbConfig;
use rusqlite::functions::FunctionFlags;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::script::FUNCTION_RESULT;

/// The largest value that a write can create in d3b, in bytes.
pub const VALUE_MAX: u64 = 64 << 20;

/// After this time, a connection gives up instead of predicting a result.
const LIFETIME: Duration = Duration::from_secs(120);

/// Virtual machine steps between calls of the progress handler.
const PROGRESS_STEPS: u64 = 100;

pub type Model = BTreeMap<String, Database>;

/// Rows in the JSON encoding of the REST API.
pub type Rows = Vec<Value>;

/// SQLite's extended error code and message.
#[derive(Debug)]
pub struct SqlError {
    pub code: i32,
    pub message: String,
}

impl SqlError {
    /// Whether the model ran into its own bounds.
    pub fn is_limit(&self) -> bool {
        [ffi::SQLITE_INTERRUPT, ffi::SQLITE_TOOBIG, ffi::SQLITE_NOMEM].contains(&self.code)
    }
}

impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> SqlError {
        let code = d3b_sqlite::error::sqlite_error(&error).map_or(ffi::SQLITE_ERROR, |it| it.extended_code.get());
        SqlError { code, message: error.to_string() }
    }
}

pub struct Database {
    file: NamedTempFile,
    pub media: BTreeMap<String, Vec<u8>>,
    /// False after a write whose effect the model cannot know. The file then only guides the generator.
    pub is_exact: bool,
    /// Whether it has had a quota of its own, or comes from a database that had one.
    pub may_have_quota: bool,
    pub time_zone: Option<String>,
    pub marks: Vec<Mark>,
}

/// An earlier state of a database.
pub struct Mark {
    pub slot: u64,
    pub state: Database,
}

impl Database {
    pub fn new(bytes: &[u8]) -> Database {
        let file = NamedTempFile::with_prefix("d3b-model-").expect("failed to create model file");
        std::fs::write(&file, bytes).expect("failed to write model file");
        Database {
            file,
            media: BTreeMap::new(),
            is_exact: true,
            may_have_quota: false,
            time_zone: None,
            marks: Vec::new(),
        }
    }

    pub fn bytes(&self) -> Vec<u8> {
        std::fs::read(&self.file).expect("failed to read model file")
    }

    pub fn size(&self) -> u64 {
        self.file.as_file().metadata().expect("failed to read model file").len()
    }

    /// Copies everything but the marks.
    pub fn copy(&self) -> Database {
        Database {
            media: self.media.clone(),
            is_exact: self.is_exact,
            may_have_quota: self.may_have_quota,
            time_zone: self.time_zone.clone(),
            ..Database::new(&self.bytes())
        }
    }

    pub fn mark(&self, index: usize) -> Option<&Mark> {
        self.marks.iter().rev().cycle().nth(index)
    }

    pub fn connect(&self) -> Session {
        Session::open(self.file.path()).expect("failed to open model file")
    }

    /// Runs a script on a copy, which replaces the file if the whole script succeeds.
    pub fn script(&mut self, statements: &[String]) -> Result<(), SqlError> {
        let copy = self.copy();
        let session = copy.connect();
        for sql in statements {
            let is_control = ["PRAGMA", "BEGIN", "SAVEPOINT", "COMMIT"].iter().any(|word| sql.starts_with(word));
            if session.in_transaction() || is_control {
                session.run(sql)?;
            } else {
                // In autocommit mode, OR FAIL would commit some rows, and might fail for those instead. A script keeps none.
                session.batch(std::slice::from_ref(sql), false)?;
            }
        }
        self.file = copy.file;
        Ok(())
    }
}

/// A client's connection. Dropping it rolls back its transaction.
pub struct Session {
    pub connection: Connection,
    steps: Arc<AtomicU64>,
}

impl Session {
    fn open(path: &Path) -> rusqlite::Result<Session> {
        let mut connection = Connection::open(path)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_MAX as i32)?;
        d3b_sqlite::functions::register(&connection)?;
        connection.execute_batch("PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON")?;
        let steps = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&steps);
        let opened = Instant::now();
        let progress = move || {
            counter.fetch_add(PROGRESS_STEPS, Ordering::Relaxed);
            opened.elapsed() > LIFETIME
        };
        connection.progress_handler(PROGRESS_STEPS as i32, Some(progress))?;
        Ok(Session { connection, steps })
    }

    pub fn define(&self, function: &str) {
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
        // SQLite would prefer a function that d3b adds if only that has the exact arity.
        for arity in -1..=3 {
            let defined = self.connection.create_scalar_function(function, arity, flags, |_| Ok(FUNCTION_RESULT));
            defined.expect("failed to define function");
        }
    }

    pub fn in_transaction(&self) -> bool {
        !self.connection.is_autocommit()
    }

    /// Virtual machine steps so far.
    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    pub fn run(&self, sql: &str) -> Result<Rows, SqlError> {
        // d3b's VACUUM preserves rowids.
        if sql.starts_with("VACUUM") && !self.in_transaction() {
            return Ok(Rows::new());
        }
        let result = self.query(sql);
        // After a schema change that fails late, SQLite's cached schema can keep a new table's foreign keys, or omit a column.
        // See `findings/sqlite-failed-alter-breaks-trigger.sh`.
        if result.is_err() && (sql.starts_with("CREATE") || sql.starts_with("ALTER")) {
            self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
        }
        result
    }

    /// Runs SQL in Latin-1, and discards its rows.
    pub fn run_latin1(&self, sql: &str) -> Result<(), SqlError> {
        let bytes = CString::new(sql.chars().map(|it| it as u8).collect::<Vec<_>>()).expect("SQL contains no NUL");
        // SAFETY: the connection is open, and the SQL is terminated.
        let code = unsafe { ffi::sqlite3_exec(self.connection.handle(), bytes.as_ptr(), None, null_mut(), null_mut()) };
        if code == ffi::SQLITE_OK { Ok(()) } else { Err(SqlError { code, message: ffi::Error::new(code).to_string() }) }
    }

    fn query(&self, sql: &str) -> Result<Rows, SqlError> {
        let mut statement = self.connection.prepare(sql)?;
        let width = statement.column_count();
        let row = |row: &rusqlite::Row<'_>| (0..width).map(|at| row.get_ref(at).map(encode)).collect();
        Ok(statement.query_map([], row)?.collect::<rusqlite::Result<Rows>>()?)
    }

    /// Runs statements in one transaction, and returns the rows of each. An error may leave the transaction open.
    pub fn batch(&self, statements: &[String], deferred_foreign_keys: bool) -> Result<Vec<Rows>, SqlError> {
        self.run("BEGIN")?;
        if deferred_foreign_keys {
            self.run("PRAGMA defer_foreign_keys = ON")?;
        }
        let results = statements.iter().map(|sql| self.run(sql)).collect::<Result<_, _>>()?;
        self.run("COMMIT")?;
        Ok(results)
    }
}

fn encode(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => json!(integer),
        ValueRef::Real(real) if real.is_infinite() => json!({ "$real": real.to_string() }),
        ValueRef::Real(real) => json!(real),
        ValueRef::Text(text) => json!(String::from_utf8_lossy(text)),
        ValueRef::Blob(bytes) => json!({ "$blob": BASE64_STANDARD.encode(bytes) }),
    }
}
