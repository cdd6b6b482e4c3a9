//! The state of a linked connection.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashSet};
use std::ffi::{CString, c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use d3b::functions::{CallValue, Declaration, Functions};
use d3b::marker::Marker;
use d3b::sql::{self, Sql, StatementInfo};
use d3b::{ApiError, Code, Reason, Value};
use libsqlite3_sys as ffi;

use crate::error::{Error, Result};
use crate::local::functions;
use crate::local::schema::{SchemaCopy, SchemaImage, SchemaObject, called_functions};
use crate::local::values::ValueFactory;
use crate::remote::cluster::Cluster;
use crate::remote::inserts::Inserts;
use crate::remote::rows::{Failure, Rows};
use crate::remote::stream::{Stmt, Stream};
use crate::spares;

/// How often a statement starts over because the transaction between its rounds of function calls was lost.
const RESTARTS_MAX: u32 = 3;
/// After this many consecutive runs of an `INSERT`, a request is worth finding out whether they can be queued.
const REPEATS_MIN: u32 = 4;

pub(crate) type BusyHandler = unsafe extern "C" fn(*mut c_void, c_int) -> c_int;
pub(crate) type ProgressHandler = unsafe extern "C" fn(*mut c_void) -> c_int;

/// How the program has opened a connection.
pub(crate) struct OpenOptions {
    /// The marker's absolute path, or empty for a temporary database.
    pub path: CString,
    pub is_readonly: bool,
    /// Whether it has passed `SQLITE_OPEN_URI`.
    pub accepts_uris: bool,
}

pub(crate) struct Connection {
    pub schema: SchemaCopy,
    pub values: ValueFactory,
    pub stream: Stream,
    pub options: OpenOptions,
    /// The image that the schema copy equals, if only another connection has compared it with the cluster's.
    assumed: RefCell<Option<Arc<SchemaImage>>>,
    /// The open transaction's last statement, and how often it has succeeded in a row.
    repeats: RefCell<Option<(Sql, u32)>>,
    /// The program's functions, with lowercase names.
    functions: RefCell<Vec<Declaration>>,
    /// Those that replace a built-in function.
    overrides: RefCell<HashSet<String>>,
    pub busy_handler: Cell<Option<(BusyHandler, *mut c_void)>>,
    pub progress_handler: Cell<Option<(ProgressHandler, *mut c_void)>>,
    /// The installed hooks, by function name. The cluster cannot call them, so writes fail while there are any.
    pub hooks: RefCell<BTreeSet<&'static str>>,
    /// The only field that may be used without the connection's mutex.
    pub is_interrupted: AtomicBool,
}

impl Connection {
    /// Reads the credentials. Does not connect yet.
    pub fn new(schema: SchemaCopy, marker: &Marker, options: OpenOptions) -> Result<Connection> {
        let cluster = Cluster::new(marker)?;
        functions::install(&schema);
        let foreign_keys = schema.prepare("PRAGMA foreign_keys")?;
        foreign_keys.step()?;
        let stream = Stream::new(cluster);
        // The server enforces them by default, but most builds of SQLite do not.
        if foreign_keys.value(0) == Value::Integer(0) {
            stream.configure("foreign_keys", 0);
        }
        Ok(Connection {
            schema,
            values: ValueFactory::new()?,
            stream,
            options,
            assumed: RefCell::default(),
            repeats: RefCell::default(),
            functions: RefCell::default(),
            overrides: RefCell::default(),
            busy_handler: Cell::new(None),
            progress_handler: Cell::new(None),
            hooks: RefCell::default(),
            is_interrupted: AtomicBool::new(false),
        })
    }

    /// Records that the program has created a function or, unless `is_defined`, deleted it.
    pub fn declare(&self, mut function: Declaration, is_defined: bool) {
        function.name.make_ascii_lowercase();
        if self.values.is_built_in(&function.name) {
            self.overrides.borrow_mut().insert(function.name.clone());
        }
        let mut functions = self.functions.borrow_mut();
        functions.retain(|other| other.name != function.name || other.arity != function.arity);
        functions.extend(is_defined.then_some(function));
    }

    /// Returns the program's functions that a statement may call, directly or through the schema.
    pub fn functions_for(&self, sql: &Sql) -> Vec<Declaration> {
        let functions = self.functions.borrow();
        let called = if functions.is_empty() { HashSet::new() } else { called_functions(sql) };
        // A trigger missing from the schema copy must not quietly use the built-in function instead.
        let is_override = |name| self.overrides.borrow().contains(name) && sql.info().may_write();
        let is_needed = |name| called.contains(name) || self.schema.calls(name) || is_override(name);
        functions.iter().filter(|function| is_needed(function.name.as_str())).cloned().collect()
    }

    /// Whether `sqlite3_interrupt` or the progress handler stops the current statement.
    pub fn should_stop(&self) -> bool {
        // SAFETY: the program registered this callback and context.
        let handler_stops = |(handler, context): (ProgressHandler, _)| unsafe { handler(context) } != 0;
        self.is_interrupted.load(Ordering::Relaxed) || self.progress_handler.get().is_some_and(handler_stops)
    }

    /// Makes the schema copy ready to prepare a statement. Returns whether it has just been compared with the cluster's.
    pub fn ready_schema(&self) -> Result<bool> {
        let Cluster { access, database, .. } = &self.stream.cluster;
        if let Some(image) = self.schema.is_blank().then(|| spares::lock().recent_image(access, database)).flatten() {
            self.schema.load(&image)?;
            self.assumed.replace(Some(image));
        }
        // The authorizer sees only the copy, and a view missing from it would call the built-in function. The cluster corrects
        // everything else when the statement runs.
        let needs_exact = self.schema.has_authorizer() || !self.overrides.borrow().is_empty();
        if self.schema.is_stale.get() || needs_exact && self.is_schema_assumed() {
            return self.refresh_schema().map(|()| true);
        }
        Ok(false)
    }

    /// Whether the schema copy has never been compared with the cluster's.
    pub fn is_schema_assumed(&self) -> bool {
        self.assumed.borrow().is_some()
    }

    /// Confirms an assumed schema before the next statement, for a program that would need a request for each otherwise. In a
    /// transaction, that query could cause a conflict.
    pub fn stop_assuming(&self) {
        self.schema.is_stale.update(|is_stale| is_stale || self.is_schema_assumed() && self.stream.is_autocommit());
    }

    /// Records that the cluster's schema has changed, for this connection and for later ones.
    pub fn invalidate_schema(&self) {
        self.schema.is_stale.set(true);
        self.assumed.take();
        spares::lock().doubt_images(&self.stream.cluster.database);
    }

    /// Fetches the cluster's schema.
    pub fn refresh_schema(&self) -> Result<()> {
        let Cluster { access, database, .. } = &self.stream.cluster;
        let is_first = self.schema.is_blank();
        let image =
            if is_first { spares::lock().likely_image(access, database) } else { self.assumed.borrow().clone() };
        if let Some(image) = image {
            if image.is_current(&self.query(&self.schema.digest_query())?) {
                spares::lock().put_image(access, database, Arc::clone(&image));
                self.assumed.take();
                self.schema.is_stale.set(is_first);
                return if is_first { self.schema.load(&image) } else { Ok(()) };
            }
            self.invalidate_schema();
        }
        let objects: Vec<_> =
            self.query(&self.schema.objects_query())?.into_iter().filter_map(SchemaObject::from_row).collect();
        let has_changed = self.schema.update(&objects, self.stream.has_written())?;
        if is_first && let Some(image) = self.schema.image(objects) {
            spares::lock().put_image(access, database, Arc::new(image));
        } else if has_changed {
            spares::lock().doubt_images(database);
        }
        Ok(())
    }

    /// Runs one of the library's own queries on the cluster.
    pub fn query(&self, sql: &str) -> Result<Vec<Vec<Value>>> {
        self.stream.execute(&Stmt::new(&sql.into()), &|| false)?.all()
    }

    /// Fails if the database has changed since the open transaction took its snapshot. A replay of the transaction repeats
    /// this check.
    pub fn check_snapshot_is_current(&self) -> Result<()> {
        if !self.stream.has_snapshot() {
            return Ok(());
        }
        let Cluster { access, database, .. } = &self.stream.cluster;
        let outside = Stream::new(Cluster::with_access(database.clone(), access.clone())?);
        let version =
            |stream: &Stream| stream.execute(&Stmt::new(&"PRAGMA data_version".into()), &|| false)?.next(&|| false);
        if version(&self.stream)? == version(&outside)? {
            return Ok(());
        }
        let error = Error::d3b(ffi::SQLITE_BUSY_SNAPSHOT, "the database has changed since this transaction started");
        Err(error.with_hint("end the transaction, and copy the database again"))
    }

    /// Fails if this connection must not change the database.
    pub fn check_writable(&self) -> Result<()> {
        if self.options.is_readonly {
            return Err(Error::readonly());
        }
        // A function can be called for an attempt that is discarded, but its writes would stay.
        if self.stream.is_in_function.get() {
            return Err(Error::unsupported("writing from a user-defined function"));
        }
        self.hooks.borrow().first().map_or(Ok(()), |hook| Err(Error::unsupported(&format!("writing with {hook}"))))
    }

    /// Runs one of the program's statements on the cluster, after [`crate::dispatch`] has admitted it.
    pub fn execute(&self, sql: &Sql, args: &[CallValue]) -> Result<Rows> {
        let was_in_transaction = !self.stream.is_autocommit();
        let repeats = self.repeats.take().filter(|(last, _)| last == sql).map_or(0, |(_, count)| count);
        let outcome = self.plan_inserts(sql, repeats).and_then(|()| self.execute_rounds(sql, args));
        let is_in_transaction = !self.stream.is_autocommit();
        match &outcome {
            Ok(_) => {
                self.repeats.replace(is_in_transaction.then(|| (sql.clone(), repeats.saturating_add(1))));
                self.follow(sql, is_in_transaction);
            }
            Err(_) if was_in_transaction && !is_in_transaction => self.schema.follow_rollback(),
            Err(_) => {}
        }
        outcome
    }

    /// Follows a statement that has succeeded.
    fn follow(&self, sql: &Sql, is_in_transaction: bool) {
        if !self.schema.follow(sql, is_in_transaction) {
            return;
        }
        if self.is_schema_assumed() {
            self.invalidate_schema();
        } else {
            spares::lock().doubt_images(&self.stream.cluster.database);
        }
    }

    /// Lets the stream queue the next runs of an `INSERT` that has succeeded `repeats` times, if nothing but a limit or an outage
    /// can make them fail. The write lock keeps the schema from changing.
    fn plan_inserts(&self, sql: &Sql, repeats: u32) -> Result<()> {
        let is_due = repeats >= REPEATS_MIN && repeats.is_power_of_two() && *sql.info() == StatementInfo::Insert;
        if !is_due || self.stream.is_queuing() || self.stream.is_concurrent() || !self.stream.has_written() {
            return Ok(());
        }
        let Some(mut inserts) = Inserts::parse(sql) else { return Ok(()) };
        let Some(accepts_null) = self.schema.check_plain_insert(sql) else { return Ok(()) };
        let query = self.schema.definitions_query(&inserts.table);
        let definitions = self.schema.rows(&query)?;
        // The copy may have compiled the statement with other PRAGMAs than the cluster.
        let has_constraint = |value: &Value| match value {
            Value::Text(sql) => sql::tokens(sql).any(|it| it.is_any(&["REFERENCES", "CHECK"])),
            _ => false,
        };
        if !definitions.iter().flatten().any(has_constraint) && self.query(&query)? == definitions {
            inserts.accepts_null = accepts_null;
            self.stream.start_queuing(inserts);
        }
        Ok(())
    }

    /// Repeats a statement until the cluster has the results of all its function calls, and the write lock.
    fn execute_rounds(&self, sql: &Sql, args: &[CallValue]) -> Result<Rows> {
        let first_round = || {
            let declared = self.functions_for(sql);
            let functions = (!declared.is_empty()).then(|| Functions { declared, ..Functions::default() });
            Stmt { sql, args, functions }
        };
        let mut stmt = first_round();
        let mut restarts = 0;
        let mut busy_count = 0;
        let mut is_refreshed = false;
        // The server limits the rounds, and the program its busy handler.
        loop {
            let error = match (self.stream.execute(&stmt, &|| self.should_stop()), &mut stmt.functions) {
                (Err(Failure::Calls(missing)), Some(Functions { declared, results, context })) => {
                    let was_in_function = self.stream.is_in_function.replace(true);
                    results.extend(functions::evaluate(&self.schema, &self.values, declared, &missing.calls));
                    self.stream.is_in_function.set(was_in_function);
                    *context = Some(missing.context);
                    continue;
                }
                (Err(Failure::Server(error)), _) => error,
                (outcome, _) => return Ok(outcome?),
            };
            match (error.code, self.busy_handler.get()) {
                // SAFETY: the program registered this callback and context.
                (Code::Busy, Some((handler, context))) if unsafe { handler(context, busy_count) } != 0 => {
                    busy_count += 1
                }
                (Code::TransactionNotFound, _) if self.stream.is_autocommit() && restarts < RESTARTS_MAX => {
                    restarts += 1
                }
                // Another client may have added a trigger or view that calls one of the program's functions.
                (Code::SqlError, _) if !is_refreshed && self.misses_own_function(&error) => {
                    self.refresh_schema()?;
                    is_refreshed = true;
                }
                _ => return Err(Error::from(*error)),
            }
            stmt = first_round();
        }
    }

    fn misses_own_function(&self, error: &ApiError) -> bool {
        let name = error.name.as_deref().filter(|_| error.reason == Some(Reason::NoSuchFunction));
        name.is_some_and(|name| self.functions.borrow().iter().any(|it| it.name.eq_ignore_ascii_case(name)))
    }
}
