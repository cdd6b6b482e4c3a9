//! A connection's [authorizer](https://www.sqlite.org/c3ref/set_authorizer.html) and step limit.
//!
//! Entries are applied on every replica, so a statement must neither read nor modify replica-local state: other files,
//! connection settings, library versions or physical pages. The rules are an allowlist; everything else is denied with
//! a reason.

use std::collections::HashSet;
use std::ffi::{CStr, c_char, c_int};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use d3b::sql::StatementInfo;
use d3b::sql::pragma::{self, PragmaRule};
use d3b::{Code, Rejection, lock};
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization, TransactionOperation};

use crate::limits::{self, steps_max};
use crate::text::{self, is_hidden, starts_with};
use crate::time_slice::TimeSlice;

/// Number of VDBE steps between progress handler calls.
const STEPS_PER_CALL: i32 = 1_000;

/// The modules whose virtual tables keep all their data in the database.
pub const MODULES: [&CStr; 8] =
    [c"fts5", c"fts5vocab", c"fts4", c"fts3", c"fts4aux", c"rtree", c"rtree_i32", c"geopoly"];

fn is_replicable(module: &[u8]) -> bool {
    MODULES.iter().any(|known| module.eq_ignore_ascii_case(known.to_bytes()))
}

/// Called by SQLite before it opens a virtual table of the schema. An uploaded file may name any module.
///
/// # Safety
///
/// `module` must be a valid C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_permit_module(module: *const c_char) -> c_int {
    // SAFETY: guaranteed by the caller.
    is_replicable(unsafe { CStr::from_ptr(module) }.to_bytes()).into()
}

/// The permissions with which statements are prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub enum Mode {
    /// d3b's internal statements: everything is allowed.
    Internal,
    /// Replicated user writes.
    Write,
    /// Local user reads.
    Read,
    /// Replicated reads: no replica-local state is visible.
    ReplicatedRead,
    /// Like `ReplicatedRead`, plus any write to [`Restriction::one_table`].
    OneTable,
    /// Replicated inserts into [`Restriction::whole_rows`], and deletes from it.
    WholeRows,
}

/// Extra rules for a database with a fixed schema.
#[derive(Debug, Clone, Copy, Default)]
pub struct Restriction {
    /// Step limit per operation.
    pub steps_max: u64,
    /// The table that [`Mode::OneTable`] may write.
    pub one_table: &'static str,
    /// The table that [`Mode::WholeRows`] may write.
    pub whole_rows: &'static str,
    /// The error message for other writes in that mode.
    pub denial_message: &'static str,
}

/// A table or view that a statement creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Created {
    Table(String),
    View(String),
    /// A temporary table or view.
    Temporary(String),
}

/// State shared between a connection's hooks and its [`Guard`].
#[derive(Debug, Default)]
struct HookState {
    /// A [`Mode`].
    mode: AtomicU8,
    /// Whether the statement being prepared may write the statistics tables.
    may_write_statistics: AtomicBool,
    /// Whether a script is loading statistics from a dump.
    loads_statistics: AtomicBool,
    /// Whether `PRAGMA writable_schema` is on. SQLite's own flag stays off.
    writable_schema: AtomicBool,
    /// Whether the statement is a replica-local PRAGMA in a transaction, which the commit does not replay.
    unreplicated: AtomicBool,
    /// Whether only temporary tables may be written.
    temporary_only: AtomicBool,
    /// Whether the connection is read-only.
    read_only: AtomicBool,
    restriction: OnceLock<Restriction>,
    /// Whether all statement preparation is denied.
    frozen: AtomicBool,
    /// Whether the statement being prepared is itself a PRAGMA.
    pragma: AtomicBool,
    /// Whether the statement being prepared or run is ALTER TABLE.
    alters: AtomicBool,
    /// Whether a statement is running, as opposed to being prepared.
    running: AtomicBool,
    /// Whether the operation is an interactive transaction, which may use savepoints and choose when foreign keys are
    /// checked.
    interactive: AtomicBool,
    /// The operation's time slice.
    slice: Mutex<Option<Arc<TimeSlice>>>,
    /// Progress handler calls while the operation's statements were running.
    calls: AtomicU64,
    /// Progress handler calls since preparation of the last statement started.
    calls_of_preparation: AtomicU64,
    /// The first denial since [`Guard::take_denial`].
    denial: Mutex<Option<Rejection>>,
    /// The tables and views that the last statement creates.
    created: Mutex<Vec<Created>>,
    /// The savepoint that the last statement sets, releases or rolls back to.
    savepoint: Mutex<Option<(TransactionOperation, String)>>,
    /// The names of the database's virtual tables, in lower case.
    virtual_tables: Mutex<HashSet<String>>,
    /// Whether a statement that uses a virtual table was prepared since [`Guard::take_used_virtual`].
    used_virtual: AtomicBool,
    /// Whether a PRAGMA has changed a connection setting since [`Guard::take_switched`].
    switched: AtomicBool,
    /// Whether the last authorized action was an update of `sqlite_schema.rootpage`, which only SQLite itself can do.
    moves_root: AtomicBool,
    /// Whether `sqlite_schema.rootpage` was replaced by NULL in the last statement.
    masked_rootpage: AtomicBool,
}

/// Controls the authorizer and the step limit of one connection.
#[derive(Debug, Clone)]
pub struct Guard {
    shared: Arc<HookState>,
}

impl Guard {
    /// Installs the authorizer on a connection, in [`Mode::Internal`].
    ///
    /// # Errors
    ///
    /// Fails if the hook cannot be registered.
    pub fn install(connection: &mut Connection) -> rusqlite::Result<Guard> {
        let guard = Guard { shared: Arc::default() };
        let shared = Arc::clone(&guard.shared);
        connection.authorizer(Some(move |context: AuthContext<'_>| shared.authorize(&context)))?;
        Ok(guard)
    }

    /// Installs the step limit on a connection. A user statement that exceeds it is interrupted at the same step on
    /// every replica. Preparing a statement also takes steps; those are limited separately, because a process that has
    /// the statement cached does not take them.
    ///
    /// # Errors
    ///
    /// Fails if the hook cannot be registered.
    pub fn limit_steps(&self, connection: &mut Connection) -> rusqlite::Result<()> {
        let shared = Arc::clone(&self.shared);
        connection.progress_handler(
            STEPS_PER_CALL,
            Some(move || {
                limits::pause_in_tests();
                if lock(&shared.slice).as_ref().is_some_and(|slice| slice.is_over()) {
                    return true;
                }
                if shared.unreplicated.load(Ordering::Relaxed) {
                    return false;
                }
                let running = shared.running.load(Ordering::Relaxed);
                if running && crate::client_functions::has_stalled() {
                    return true;
                }
                let calls = if running { &shared.calls } else { &shared.calls_of_preparation };
                let per_call = u64::from(STEPS_PER_CALL.unsigned_abs());
                let within = limits::steps() / per_call;
                let calls_max = shared.steps_max() / per_call;
                shared.mode() != Mode::Internal && calls.fetch_add(1, Ordering::Relaxed) + within >= calls_max
            }),
        )
    }

    /// Sets the time slice that preempts statements on this connection.
    pub fn set_slice(&self, slice: &Arc<TimeSlice>) {
        *lock(&self.shared.slice) = Some(Arc::clone(slice));
    }

    pub fn slice(&self) -> Option<Arc<TimeSlice>> {
        lock(&self.shared.slice).clone()
    }

    /// Whether the time slice has interrupted the operation. If so, its result must be discarded.
    pub fn has_preempted(&self) -> bool {
        lock(&self.shared.slice).as_ref().is_some_and(|slice| slice.has_preempted())
    }

    /// Sets the permissions for subsequently prepared statements.
    pub fn set(&self, mode: Mode) {
        self.shared.mode.store(mode as u8, Ordering::Relaxed);
    }

    /// Sets whether all preparation is denied, so that only already prepared statements run. SQLite re-prepares a
    /// statement after a schema change, which takes longer the larger the schema is.
    pub fn set_frozen(&self, frozen: bool) {
        self.shared.frozen.store(frozen, Ordering::Relaxed);
    }

    pub fn restrict(&self, restriction: Restriction) {
        self.shared.restriction.get_or_init(|| restriction);
    }

    /// The step limit of the current operation.
    pub fn steps_max(&self) -> u64 {
        self.shared.steps_max()
    }

    /// The step limit of the connection's [`Restriction`], which replaces that of its operations.
    pub(crate) fn restricted_steps_max(&self) -> Option<u64> {
        self.shared.restriction.get().map(|restriction| restriction.steps_max)
    }

    pub fn set_read_only(&self) {
        self.shared.read_only.store(true, Ordering::Relaxed);
    }

    pub fn is_read_only(&self) -> bool {
        self.shared.read_only.load(Ordering::Relaxed)
    }

    pub fn is_internal(&self) -> bool {
        self.shared.mode() == Mode::Internal
    }

    /// Sets whether subsequent statements belong to an interactive transaction.
    pub fn set_interactive(&self, interactive: bool) {
        self.shared.interactive.store(interactive, Ordering::Relaxed);
    }

    /// Sets whether subsequent statements may write the statistics tables.
    pub fn set_loads_statistics(&self, loads: bool) {
        self.shared.loads_statistics.store(loads, Ordering::Relaxed);
    }

    /// Sets whether subsequently prepared statements may write only temporary tables.
    pub fn set_temporary_only(&self, only: bool) {
        self.shared.temporary_only.store(only, Ordering::Relaxed);
    }

    /// Sets whether the client may edit table definitions in `sqlite_schema`.
    pub fn set_writable_schema(&self, writable: bool) {
        self.shared.writable_schema.store(writable, Ordering::Relaxed);
    }

    pub fn is_schema_writable(&self) -> bool {
        self.shared.writable_schema.load(Ordering::Relaxed)
    }

    /// Sets whether replica-local PRAGMAs are allowed. Their steps are not counted, so only the time slice limits them.
    pub fn set_unreplicated(&self, unreplicated: bool) {
        self.shared.unreplicated.store(unreplicated, Ordering::Relaxed);
    }

    /// Resets the step count for a new operation.
    pub fn begin_operation(&self) {
        self.shared.calls.store(0, Ordering::Relaxed);
    }

    /// Sets whether a statement is running, in which case its steps count toward the operation.
    pub fn set_running(&self, running: bool) {
        self.shared.running.store(running, Ordering::Relaxed);
    }

    /// Number of progress handler calls while the operation's statements were running.
    pub fn calls(&self) -> u64 {
        self.shared.calls.load(Ordering::Relaxed)
    }

    /// Refunds the steps taken since [`Guard::calls`] returned `calls`.
    pub fn set_calls(&self, calls: u64) {
        self.shared.calls.store(calls, Ordering::Relaxed);
    }

    /// Takes the first denial since the last call.
    #[must_use]
    pub fn take_denial(&self) -> Option<Rejection> {
        lock(&self.shared.denial).take()
    }

    /// Takes the tables and views that the last statement creates.
    #[must_use]
    pub fn take_created(&self) -> Vec<Created> {
        std::mem::take(&mut *lock(&self.shared.created))
    }

    /// Takes the savepoint that the last statement sets, releases or rolls back to.
    pub fn take_savepoint(&self) -> Option<(TransactionOperation, String)> {
        lock(&self.shared.savepoint).take()
    }

    /// Sets the names of the database's virtual tables.
    pub fn set_virtual_tables(&self, names: impl Iterator<Item = String>) {
        *lock(&self.shared.virtual_tables) = names.map(|name| name.to_ascii_lowercase()).collect();
    }

    /// Whether [`Guard::set_virtual_tables`] has named a table.
    pub fn is_virtual_table(&self, name: &str) -> bool {
        lock(&self.shared.virtual_tables).contains(&name.to_ascii_lowercase())
    }

    /// Whether a statement prepared since the last call uses a virtual table, directly or through a view or trigger.
    pub fn take_used_virtual(&self) -> bool {
        self.shared.used_virtual.swap(false, Ordering::Relaxed)
    }

    /// Like [`Guard::take_used_virtual`], but leaves the flag set.
    pub fn has_used_virtual(&self) -> bool {
        self.shared.used_virtual.load(Ordering::Relaxed)
    }

    /// Whether a PRAGMA has changed a connection setting since the last call.
    pub fn take_switched(&self) -> bool {
        self.shared.switched.swap(false, Ordering::Relaxed)
    }

    /// Resets the authorizer for the statement about to be prepared, whose SQL text it cannot see.
    pub fn announce(&self, statement: &StatementInfo) {
        let alters = matches!(statement, StatementInfo::Alter(_));
        let may_write_statistics = alters || matches!(statement, StatementInfo::Analyze | StatementInfo::Drop { .. });
        self.shared.may_write_statistics.store(may_write_statistics, Ordering::Relaxed);
        self.shared.pragma.store(matches!(statement, StatementInfo::Pragma(_)), Ordering::Relaxed);
        self.shared.alters.store(alters, Ordering::Relaxed);
        self.shared.calls_of_preparation.store(0, Ordering::Relaxed);
        *lock(&self.shared.denial) = None;
        lock(&self.shared.created).clear();
        self.shared.masked_rootpage.store(false, Ordering::Relaxed);
    }

    /// Checks the names in a statement that was just prepared.
    ///
    /// # Errors
    ///
    /// Fails if the statement reads a table or column that the current mode forbids.
    pub fn check_prepared(&self, sql: &str) -> Result<(), Rejection> {
        let mode = self.shared.mode();
        if mode == Mode::Internal {
            return Ok(());
        }
        // `SELECT *` gets NULL. A statement that names the column depends on its value, and NULL would mislead it.
        let names_rootpage = self.shared.masked_rootpage.load(Ordering::Relaxed)
            && d3b::sql::tokens(sql).any(|token| token.names("rootpage"));
        if names_rootpage || mode != Mode::Read && text::may_join_on_rootpage(sql) {
            return Err(denial(ROOTPAGE, Some("omit this column, or read it outside a batch or transaction")));
        }
        // The check is conservative: it treats every name as a table.
        if text::joins_by_name(sql) {
            for name in d3b::sql::tokens(sql).filter_map(|token| token.name()) {
                if let Ruling::Deny(detail, hint) = read(mode, &name) {
                    return Err(denial(detail, hint));
                }
            }
        }
        Ok(())
    }
}

fn denial(detail: &str, hint: Option<&str>) -> Rejection {
    Rejection { hint: hint.map(str::to_owned), ..Rejection::new(Code::StatementDenied, detail) }
}

/// The authorizer's decision for one action.
enum Ruling {
    Allow,
    /// The action is skipped, and the statement continues.
    Ignore,
    Deny(&'static str, Option<&'static str>),
}

const WRITE: &str = "cannot execute a write in a read-only request";
pub const HIDDEN: &str = "the prefix sqlite_d3b_ is reserved for d3b's internal tables";
const STATISTICS: &str = "the statistics tables can only be modified by ANALYZE";
const PHYSICAL: &str = "this exposes replica-local storage details, which a write must not depend on";
const ROOTPAGE: &str = "sqlite_schema.rootpage differs between replicas, so a write or transaction cannot use it";
const BATCH: &str = "send the statements as one batch, or start a transaction with POST /v1/db/DB/transactions";
const ROUTES: &str = "commit it with POST /v1/db/DB/transactions/ID/commit, or roll it back with DELETE";

impl HookState {
    /// The step limit of the current operation.
    fn steps_max(&self) -> u64 {
        self.restriction.get().map_or_else(steps_max, |restriction| restriction.steps_max)
    }

    fn mode(&self) -> Mode {
        Mode::from_repr(self.mode.load(Ordering::Relaxed)).expect("only modes are stored")
    }

    fn is_interactive(&self) -> bool {
        self.interactive.load(Ordering::Relaxed)
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        if self.frozen.load(Ordering::Relaxed) {
            return Authorization::Deny;
        }
        let mode = self.mode();
        if mode == Mode::Internal {
            return Authorization::Allow;
        }
        self.note_virtual(&context.action);
        if self.masks_rootpage(mode, &context.action) {
            return Authorization::Ignore;
        }
        let in_temp = context.database_name == Some("temp");
        let ruling = match context.action {
            action if in_temp => self.rule_in_temp(mode, action),
            // Creating a temporary trigger is reported as a write to the schema of its table.
            AuthAction::Insert { table_name }
            | AuthAction::Update { table_name, .. }
            | AuthAction::Delete { table_name }
                if self.temporary_only.load(Ordering::Relaxed) && table_name != "sqlite_master" =>
            {
                Ruling::Deny(WRITE, None)
            }
            action => self.rule(mode, action),
        };
        match ruling {
            Ruling::Allow => Authorization::Allow,
            Ruling::Ignore => Authorization::Ignore,
            Ruling::Deny(detail, hint) => {
                lock(&self.denial).get_or_insert_with(|| denial(detail, hint));
                Authorization::Deny
            }
        }
    }

    /// Whether an action reads `sqlite_schema.rootpage` in replicated SQL, and must get NULL instead. Page numbers differ
    /// between replicas once one of them has rebuilt an index.
    fn masks_rootpage(&self, mode: Mode, action: &AuthAction<'_>) -> bool {
        let updates = matches!(action, AuthAction::Update { table_name: "sqlite_master", column_name: "rootpage" });
        // With auto_vacuum, DROP moves a root page and runs `UPDATE sqlite_master SET rootpage = .. WHERE rootpage = ..`.
        let is_own_read = self.moves_root.swap(updates, Ordering::Relaxed);
        let masks = matches!(action, AuthAction::Read { table_name: "sqlite_master", column_name: "rootpage" })
            && mode != Mode::Read
            && !is_own_read;
        self.masked_rootpage.fetch_or(masks, Ordering::Relaxed);
        masks
    }

    /// Records whether an action uses a virtual table.
    fn note_virtual(&self, action: &AuthAction<'_>) {
        use AuthAction as A;
        let used = match action {
            A::CreateVtable { .. } | A::DropVtable { .. } => true,
            A::Read { table_name, .. }
            | A::Insert { table_name }
            | A::Update { table_name, .. }
            | A::Delete { table_name }
            | A::AlterTable { table_name, .. } => {
                let names = lock(&self.virtual_tables);
                // A function such as `pragma_table_info` connects the tables that it describes.
                !names.is_empty()
                    && (starts_with(table_name, "pragma_") || names.contains(&table_name.to_ascii_lowercase()))
            }
            _ => false,
        };
        if used {
            self.used_virtual.store(true, Ordering::Relaxed);
        }
    }

    fn rule_in_temp(&self, mode: Mode, action: AuthAction<'_>) -> Ruling {
        use AuthAction as A;
        match action {
            A::CreateTable { table_name: name }
            | A::CreateTempTable { table_name: name }
            | A::CreateView { view_name: name }
            | A::CreateTempView { view_name: name } => self.create(mode, Created::Temporary(name.to_owned())),
            A::CreateVtable { .. } => {
                Ruling::Deny("virtual tables cannot be temporary", Some("create it in main, and drop it afterwards"))
            }
            A::Pragma { pragma_name, .. }
                if pragma::rule(&pragma_name.to_ascii_lowercase()) != Some(PragmaRule::Deterministic) =>
            {
                Ruling::Deny("this PRAGMA is not available for the temp schema", Some("omit the schema name"))
            }
            _ => self.rule(mode, action),
        }
    }

    fn rule(&self, mode: Mode, action: AuthAction<'_>) -> Ruling {
        use AuthAction as A;
        match action {
            A::Select | A::Recursive => Ruling::Allow,
            A::Read { table_name, .. } => read(mode, table_name),
            A::Function { function_name } => function(mode, function_name),
            A::Pragma { pragma_name, pragma_value } => self.pragma(mode, pragma_name, pragma_value),
            A::Insert { table_name } | A::Delete { table_name } => self.change(mode, table_name, true),
            A::Update { table_name, .. } => self.change(mode, table_name, false),
            A::CreateTable { table_name } => self.create(mode, Created::Table(table_name.to_owned())),
            A::CreateView { view_name } => self.create(mode, Created::View(view_name.to_owned())),
            A::CreateVtable { table_name, module_name } => virtual_table(mode, table_name, module_name),
            A::CreateIndex { index_name: name, table_name }
            | A::DropIndex { index_name: name, table_name }
            | A::CreateTempIndex { index_name: name, table_name }
            | A::DropTempIndex { index_name: name, table_name }
            | A::CreateTrigger { trigger_name: name, table_name }
            | A::DropTrigger { trigger_name: name, table_name }
            | A::CreateTempTrigger { trigger_name: name, table_name }
            | A::DropTempTrigger { trigger_name: name, table_name } => ddl(mode, &[name, table_name]),
            A::DropTable { table_name } if is_statistics(table_name) => Ruling::Deny(STATISTICS, None),
            A::DropTable { table_name }
            | A::DropVtable { table_name, .. }
            | A::DropView { view_name: table_name }
            | A::DropTempTable { table_name }
            | A::DropTempView { view_name: table_name }
            | A::AlterTable { table_name, .. } => ddl(mode, &[table_name]),
            // A plain REINDEX visits every table; skip d3b's internal ones.
            A::Reindex { index_name } if is_hidden(index_name) && mode == Mode::Write => Ruling::Ignore,
            A::Analyze { table_name } => ddl(mode, &[table_name]),
            A::Reindex { index_name } => ddl(mode, &[index_name]),
            A::Savepoint { savepoint_name, operation } if self.is_interactive() => {
                if is_hidden(savepoint_name) {
                    Ruling::Deny(HIDDEN, Some("choose another name"))
                } else {
                    *lock(&self.savepoint) = Some((operation, savepoint_name.to_owned()));
                    Ruling::Allow
                }
            }
            A::Transaction { .. } if self.is_interactive() => Ruling::Deny(
                "transaction control statements are not allowed inside an interactive transaction",
                Some(ROUTES),
            ),
            A::Transaction { .. } | A::Savepoint { .. } => Ruling::Deny(
                "transaction control statements are not allowed here: no interactive transaction is open",
                Some(BATCH),
            ),
            A::Attach { .. } | A::Detach { .. } => Ruling::Deny(
                "ATTACH and DETACH are not supported: a statement can use only one database",
                Some("address each database by its own name in the API"),
            ),
            _ => Ruling::Deny("this kind of statement is not supported", None),
        }
    }

    /// Authorizes the creation of a table or view, and records it if allowed.
    fn create(&self, mode: Mode, created: Created) -> Ruling {
        let (Created::Table(name) | Created::View(name) | Created::Temporary(name)) = &created;
        let ruling = ddl(mode, &[name]);
        if matches!(ruling, Ruling::Allow) {
            lock(&self.created).push(created);
        }
        ruling
    }

    /// Authorizes a row change: an insert or delete if `whole`, otherwise an update.
    fn change(&self, mode: Mode, table: &str, whole: bool) -> Ruling {
        let restriction = self.restriction.get().copied().unwrap_or_default();
        match mode {
            Mode::Internal => Ruling::Allow,
            Mode::OneTable if table.eq_ignore_ascii_case(restriction.one_table) => Ruling::Allow,
            // An R*Tree prepares its write statements when it is opened, even for a read. A read-only connection cannot
            // run them.
            Mode::Read
                if self.read_only.load(Ordering::Relaxed)
                    && ["_node", "_rowid", "_parent"].iter().any(|end| table.ends_with(end)) =>
            {
                Ruling::Allow
            }
            Mode::Read | Mode::ReplicatedRead | Mode::OneTable => Ruling::Deny(WRITE, None),
            _ if is_hidden(table) => Ruling::Deny(HIDDEN, None),
            Mode::Write if is_statistics(table) && self.loads_statistics.load(Ordering::Relaxed) => Ruling::Allow,
            Mode::Write if is_statistics(table) && !self.may_write_statistics.load(Ordering::Relaxed) => {
                Ruling::Deny(STATISTICS, None)
            }
            Mode::Write if is_physical(table) => Ruling::Deny(PHYSICAL, None),
            Mode::Write => Ruling::Allow,
            Mode::WholeRows if whole && table.eq_ignore_ascii_case(restriction.whole_rows) => Ruling::Allow,
            Mode::WholeRows => Ruling::Deny(restriction.denial_message, None),
        }
    }

    fn pragma(&self, mode: Mode, name: &str, value: Option<&str>) -> Ruling {
        if value.is_some_and(is_hidden) {
            // As for a table that does not exist. A SQLite patch also asks this, and then hides their schema rows.
            return Ruling::Ignore;
        }
        let name = name.to_ascii_lowercase();
        let Some(rule) = pragma::rule(&name) else { return Ruling::Ignore };
        let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        match (name.as_str(), rule, value.map(pragma::is_true)) {
            // While ALTER TABLE runs, this can only come from SQLite itself, checking existing rows against a new
            // column's definition.
            ("quick_check", ..) if is(&self.alters) && is(&self.running) => Ruling::Allow,
            // Full-text search reads it internally to detect stale caches.
            ("data_version", ..) if !is(&self.pragma) => Ruling::Allow,
            // Ignoring it would let ON DELETE CASCADE remove rows that the client means to keep.
            ("foreign_keys", _, Some(false)) if !self.is_interactive() => Ruling::Deny(
                "PRAGMA foreign_keys=OFF would not apply to the next statement",
                Some("send it together with its statements, using d3bctl query @FILE or POST /v1/db/DB/script"),
            ),
            ("foreign_keys", _, Some(_)) => Ruling::Ignore,
            ("writable_schema", _, Some(on)) if mode == Mode::Write && !is(&self.read_only) => {
                self.writable_schema.store(on, Ordering::Relaxed);
                Ruling::Ignore
            }
            (_, PragmaRule::Local, _) if is(&self.unreplicated) => Ruling::Allow,
            (_, PragmaRule::Deterministic, _)
            | (_, PragmaRule::Stored | PragmaRule::Fixed | PragmaRule::Switch | PragmaRule::Only(..), None) => {
                Ruling::Allow
            }
            (_, PragmaRule::Stored, Some(_)) => ddl(mode, &[]),
            (_, PragmaRule::Switch, Some(_)) if mode == Mode::Write && !is(&self.read_only) => {
                self.switched.store(true, Ordering::Relaxed);
                Ruling::Allow
            }
            (_, PragmaRule::Only(only, reason), Some(asked)) if asked != only => {
                Ruling::Deny("this PRAGMA cannot be changed", Some(reason))
            }
            (_, PragmaRule::Pinned(_, reason), _) if value.is_some_and(|it| !pragma::keeps_pinned(&name, it)) => {
                Ruling::Deny("this PRAGMA cannot be changed", Some(reason))
            }
            (_, PragmaRule::Denied(reason), _) => Ruling::Deny("this PRAGMA is not available", Some(reason)),
            // A setting only gets here as a table-valued function, such as `pragma_journal_mode`. See
            // `Pragma::substitute`.
            (_, PragmaRule::Local, _) | (_, PragmaRule::Setting(..) | PragmaRule::Pinned(..), None)
                if mode == Mode::Read =>
            {
                Ruling::Allow
            }
            (_, PragmaRule::Local, _) | (_, PragmaRule::Setting(..) | PragmaRule::Pinned(..), None) => {
                Ruling::Deny(PHYSICAL, Some("send it as a separate query, outside a batch or transaction"))
            }
            (_, PragmaRule::Fixed | PragmaRule::Switch | PragmaRule::Only(..) | PragmaRule::Setting(..), Some(_))
            | (_, PragmaRule::Command(_) | PragmaRule::Pinned(..), _) => Ruling::Ignore,
        }
    }
}

fn read(mode: Mode, table: &str) -> Ruling {
    if is_hidden(table) {
        return Ruling::Deny(HIDDEN, None);
    }
    // Raw pages would also expose d3b's internal tables.
    if table.eq_ignore_ascii_case("sqlite_dbpage") {
        return Ruling::Deny("sqlite_dbpage is not available", None);
    }
    let is_connection_local = table.eq_ignore_ascii_case("pragma_data_version");
    if is_connection_local || (mode != Mode::Read && is_physical(table)) {
        return Ruling::Deny(PHYSICAL, None);
    }
    Ruling::Allow
}

fn function(mode: Mode, name: &str) -> Ruling {
    match name.to_ascii_lowercase().as_str() {
        "load_extension" => Ruling::Deny("extensions cannot be loaded", None),
        "optimize" if mode != Mode::Read => Ruling::Deny(
            "this function modifies the database from within a query",
            Some("INSERT INTO t(t) VALUES('optimize') has the same effect for a table t"),
        ),
        "fts5_locale" | "fts3_tokenizer" | "sqlite_log" => Ruling::Deny("this function is not available", None),
        "fts5_source_id" | "sqlite_offset" if mode != Mode::Read => {
            Ruling::Deny("this function's result differs between replicas, so it cannot be used in a write", None)
        }
        _ => Ruling::Allow,
    }
}

/// Authorizes creating, altering or dropping objects with these names.
fn ddl(mode: Mode, names: &[&str]) -> Ruling {
    if names.iter().any(|name| is_hidden(name)) {
        return Ruling::Deny(HIDDEN, Some("choose another name"));
    }
    match mode {
        Mode::Internal | Mode::Write => Ruling::Allow,
        Mode::Read | Mode::ReplicatedRead | Mode::OneTable => Ruling::Deny(WRITE, None),
        Mode::WholeRows => Ruling::Deny("the catalogue's schema cannot be changed", None),
    }
}

fn virtual_table(mode: Mode, table: &str, module: &str) -> Ruling {
    if is_replicable(module.as_bytes()) {
        ddl(mode, &[table])
    } else {
        Ruling::Deny(
            "virtual tables that use this module cannot be replicated",
            Some("supported modules include fts5 and rtree"),
        )
    }
}

fn is_statistics(name: &str) -> bool {
    starts_with(name, "sqlite_stat")
}

/// Whether a table exposes a replica's pages, statements or memory.
fn is_physical(name: &str) -> bool {
    ["dbstat", "sqlite_dbpage", "sqlite_stmt", "sqlite_memstat"].iter().any(|known| name.eq_ignore_ascii_case(known))
}
