//! A connection's [authorizer](https://www.sqlite.org/c3ref/set_authorizer.html) and step limit.
//!
//! Entries are applied on every replica, so a statement must neither read nor modify replica-local state: other files,
//! connection settings, library versions or physical pages. The rules are an allowlist; everything else is denied with
//! a reason.

use std::collections::BTreeSet;
use std::ffi::{CStr, c_char, c_int};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use d3b::sql::StatementInfo;
use d3b::sql::pragma::{self, OptimizeMask, PragmaRule};
use d3b::{Code, Rejection, lock};
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use crate::context;
use crate::limits::{self, steps_max};
use crate::text::{is_hidden, starts_with};
use crate::time_slice::TimeSlice;

/// Number of VDBE steps between progress handler calls.
pub(crate) const STEPS_PER_CALL: i32 = 1_000;

/// The modules whose virtual tables keep all their data in the database.
pub const MODULES: [&CStr; 8] =
    [c"fts5", c"fts5vocab", c"fts4", c"fts3", c"fts4aux", c"rtree", c"rtree_i32", c"geopoly"];

/// The authorizer action that a patch adds for reading a virtual table. A name cannot identify one, because a user's table may
/// have the same. Must equal `D3B_READ_MODULE`.
const READ_MODULE: c_int = 100;

/// The ends of the names of an R*Tree's shadow tables.
const RTREE_SUFFIXES: [&str; 3] = ["_node", "_rowid", "_parent"];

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

/// A setting or an observation of a connection's hooks.
#[derive(Debug, Default)]
pub struct Flag(AtomicBool);

impl Flag {
    pub fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub fn set(&self, value: bool) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the value, and clears it.
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// State shared between a connection's hooks and its [`Guard`].
#[derive(Debug, Default)]
pub struct HookState {
    /// A [`Mode`].
    mode: AtomicU8,
    /// Whether the statement being prepared may write the statistics tables.
    may_write_statistics: Flag,
    /// Whether a script is loading statistics from a dump.
    pub loads_statistics: Flag,
    /// Whether `PRAGMA writable_schema` is on. SQLite's own flag stays off.
    pub writable_schema: Flag,
    /// Whether the statement is a replica-local PRAGMA in a transaction, which the commit does not replay. Its steps are not
    /// counted, so only the time slice limits it.
    pub unreplicated: Flag,
    /// Whether only temporary tables may be written.
    pub temporary_only: Flag,
    /// Whether the connection is read-only.
    pub read_only: Flag,
    restriction: OnceLock<Restriction>,
    /// Whether all statement preparation is denied, so that only already prepared statements run. SQLite re-prepares a
    /// statement after a schema change, which takes longer the larger the schema is.
    pub frozen: Flag,
    /// Whether the statement being prepared is itself a PRAGMA, other than `optimize`, which makes modules run theirs.
    pragma: Flag,
    /// Whether the statement is `PRAGMA optimize`, or explains a PRAGMA.
    may_optimize: Flag,
    /// Whether the last statement has started to analyze a table.
    pub has_analyzed: Flag,
    /// Whether the statement being prepared or run is ALTER TABLE.
    alters: Flag,
    /// Whether a statement is running, as opposed to being prepared. Only then do its steps count toward the operation.
    pub running: Flag,
    /// Whether the operation is an interactive transaction, which may use savepoints and choose when foreign keys are
    /// checked.
    pub interactive: Flag,
    /// The operation's time slice.
    slice: Mutex<Option<Arc<TimeSlice>>>,
    /// Progress handler calls while the operation's statements were running.
    calls: AtomicU64,
    /// Progress handler calls since preparation of the last statement started.
    calls_of_preparation: AtomicU64,
    /// The first denial since [`Guard::take_denial`].
    denial: Mutex<Option<Rejection>>,
    /// The permanent tables that the last statement creates.
    created: Mutex<BTreeSet<String>>,
    /// Whether a PRAGMA has changed a connection setting since this was last taken.
    pub switched: Flag,
    /// Whether the last authorized action was an update of `sqlite_schema.rootpage`, which only SQLite itself can do.
    moves_root: Flag,
    /// Whether `sqlite_schema.rootpage` was replaced by NULL in the last statement.
    masked_rootpage: Flag,
}

/// Controls the authorizer and the step limit of one connection.
#[derive(Debug, Clone, Default, derive_more::Deref)]
pub struct Guard(Arc<HookState>);

impl Guard {
    /// Installs the authorizer on a connection, in [`Mode::Internal`].
    ///
    /// # Errors
    ///
    /// Fails if the hook cannot be registered.
    pub fn install(connection: &mut Connection) -> rusqlite::Result<Guard> {
        let guard = Guard(Arc::default());
        let shared = guard.clone();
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
        let guard = self.clone();
        connection.progress_handler(STEPS_PER_CALL, Some(move || guard.must_interrupt()))
    }

    fn must_interrupt(&self) -> bool {
        limits::pause_in_tests();
        let is_over = lock(&self.slice).as_ref().is_some_and(|slice| slice.is_over());
        if is_over || self.unreplicated.get() {
            return is_over;
        }
        if !limits::permits_steps() || self.running.get() && crate::client_functions::has_stalled() {
            return true;
        }
        let is_running = self.running.get() || context::is_set(|context| context.is_in_module);
        let calls = if is_running { &self.calls } else { &self.calls_of_preparation };
        let per_call = u64::from(STEPS_PER_CALL.unsigned_abs());
        let within = limits::steps() / per_call;
        let is_limited = is_running || !self.is_internal();
        if context::is_set(|context| context.is_recompiling) {
            limits::spend_steps(per_call);
            return is_limited && within >= self.steps_max() / per_call;
        }
        is_limited && calls.fetch_add(1, Ordering::Relaxed) + within >= self.steps_max() / per_call
    }

    /// Charges steps between statements. Returns false if the operation is over its limit or time slice.
    pub fn charge(&self, steps: u64) -> bool {
        limits::spend_steps(steps) && !lock(&self.slice).as_ref().is_some_and(|slice| slice.is_over())
    }

    /// Sets the time slice that preempts statements on this connection.
    pub fn set_slice(&self, slice: &Arc<TimeSlice>) {
        *lock(&self.slice) = Some(Arc::clone(slice));
    }

    pub fn slice(&self) -> Option<Arc<TimeSlice>> {
        lock(&self.slice).clone()
    }

    /// Whether the time slice has interrupted the operation. If so, its result must be discarded.
    pub fn has_preempted(&self) -> bool {
        lock(&self.slice).as_ref().is_some_and(|slice| slice.has_preempted())
    }

    /// Sets the permissions for subsequently prepared statements.
    pub fn set(&self, mode: Mode) {
        self.mode.store(mode as u8, Ordering::Relaxed);
    }

    pub fn restrict(&self, restriction: Restriction) {
        self.restriction.get_or_init(|| restriction);
    }

    /// The step limit of the connection's [`Restriction`], which replaces that of its operations.
    pub(crate) fn restricted_steps_max(&self) -> Option<u64> {
        self.restriction.get().map(|restriction| restriction.steps_max)
    }

    pub fn is_internal(&self) -> bool {
        self.mode() == Mode::Internal
    }

    /// Whether the connection has the permissions of an ordinary user statement. A cached statement is not authorized again, so the
    /// cache must not be used with any others.
    pub(crate) fn has_usual_permissions(&self) -> bool {
        let usual = if self.read_only.get() { Mode::Read } else { Mode::Write };
        self.mode() == usual && !self.loads_statistics.get() && !self.temporary_only.get()
    }

    /// Resets the step count for a new operation.
    pub fn begin_operation(&self) {
        self.calls.store(0, Ordering::Relaxed);
        drop(self.take_denial());
    }

    /// Number of progress handler calls while the operation's statements were running.
    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Refunds the steps taken since [`Guard::calls`] returned `calls`.
    pub fn set_calls(&self, calls: u64) {
        self.calls.store(calls, Ordering::Relaxed);
    }

    /// Takes the first denial since the last call.
    #[must_use]
    pub fn take_denial(&self) -> Option<Rejection> {
        lock(&self.denial).take()
    }

    /// Takes the permanent tables that the last statement creates.
    #[must_use]
    pub fn take_created(&self) -> BTreeSet<String> {
        std::mem::take(&mut *lock(&self.created))
    }

    /// Resets the authorizer for the statement about to be prepared, whose SQL text it cannot see.
    pub fn announce(&self, statement: &StatementInfo) {
        self.expect(statement);
        self.calls_of_preparation.store(0, Ordering::Relaxed);
        *lock(&self.denial) = None;
        lock(&self.created).clear();
        self.masked_rootpage.set(false);
        self.has_analyzed.set(false);
    }

    /// Checks the names in a statement that was just prepared.
    ///
    /// # Errors
    ///
    /// Fails if the statement names a column that the current mode masks.
    pub fn check_prepared(&self, sql: &str) -> Result<(), Rejection> {
        // `SELECT *` gets NULL. A statement that names the column depends on its value, and NULL would mislead it.
        if self.masked_rootpage.get() && d3b::sql::tokens(sql).any(|token| token.names("rootpage")) {
            return Err(denial(ROOTPAGE, Some("omit this column, or read it outside a batch or transaction")));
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
const CATALOGUE: &str = "this statement cannot modify the catalogue";
pub const HIDDEN: &str = "the prefix sqlite_d3b_ is reserved for d3b's internal tables";
const RESERVED: Ruling = Ruling::Deny(HIDDEN, Some("choose another name"));
const STATISTICS: &str = "the statistics tables can only be modified by ANALYZE";
const PHYSICAL: &str = "this exposes replica-local storage details, which a write must not depend on";
const ROOTPAGE: &str = "sqlite_schema.rootpage differs between replicas, so a write or transaction cannot use it";
const BATCH: &str = "send the statements as one batch, or start a transaction with POST /v1/db/DB/transactions";
const ROUTES: &str = "commit it with POST /v1/db/DB/transactions/ID/commit, or roll it back with DELETE";

impl HookState {
    /// The step limit of the current operation.
    pub fn steps_max(&self) -> u64 {
        self.restriction.get().map_or_else(steps_max, |restriction| restriction.steps_max)
    }

    fn mode(&self) -> Mode {
        Mode::from_repr(self.mode.load(Ordering::Relaxed)).expect("only modes are stored")
    }

    /// Sets the permissions that depend on the kind of statement.
    fn expect(&self, statement: &StatementInfo) {
        let alters = matches!(statement, StatementInfo::Alter(_));
        let may_write_statistics = alters || matches!(statement, StatementInfo::Analyze | StatementInfo::Drop { .. });
        let optimizes = statement.optimizes();
        self.may_write_statistics.set(may_write_statistics || optimizes);
        self.pragma.set(matches!(statement, StatementInfo::Pragma(_)) && !optimizes);
        self.may_optimize.set(optimizes || *statement == StatementInfo::Explain { is_pragma: true });
        self.alters.set(alters);
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        if self.frozen.get() {
            return Authorization::Deny;
        }
        let mode = match self.mode() {
            Mode::Internal if context::is_set(|context| context.is_in_module) => {
                // The user's last statement has ended, so its kind must not affect the module's.
                self.expect(&StatementInfo::Insert);
                Mode::Write
            }
            Mode::Internal => return Authorization::Allow,
            mode => mode,
        };
        if self.masks_rootpage(mode, &context.action) {
            return Authorization::Ignore;
        }

        let ruling = match context.action {
            action if context.database_name == Some("temp") => self.rule_in_temp(mode, action),
            // Creating a temporary trigger is reported as a write to the schema of its table.
            AuthAction::Insert { table_name }
            | AuthAction::Update { table_name, .. }
            | AuthAction::Delete { table_name }
                if self.temporary_only.get() && table_name != "sqlite_master" =>
            {
                Ruling::Deny(WRITE, None)
            }
            action => self.rule(mode, action),
        };
        match ruling {
            Ruling::Allow => Authorization::Allow,
            Ruling::Ignore => Authorization::Ignore,
            Ruling::Deny(detail, hint) => {
                // SQLite ignores some denials, and whether a write is compiled again depends on the statement cache.
                if !context::is_set(|context| context.is_recompiling && context.entry.is_some()) {
                    lock(&self.denial).get_or_insert_with(|| denial(detail, hint));
                }
                Authorization::Deny
            }
        }
    }

    /// Whether an action reads `sqlite_schema.rootpage` in replicated SQL, and must get NULL instead. Page numbers differ
    /// between replicas once one of them has rebuilt an index.
    fn masks_rootpage(&self, mode: Mode, action: &AuthAction<'_>) -> bool {
        let updates = matches!(action, AuthAction::Update { table_name: "sqlite_master", column_name: "rootpage" });
        // With auto_vacuum, DROP moves a root page and runs `UPDATE sqlite_master SET rootpage = .. WHERE rootpage = ..`.
        let is_own_read = self.moves_root.get();
        self.moves_root.set(updates);
        let masks = matches!(action, AuthAction::Read { table_name: "sqlite_master", column_name: "rootpage" })
            && mode != Mode::Read
            && !is_own_read;
        self.masked_rootpage.set(masks || self.masked_rootpage.get());
        masks
    }

    fn rule_in_temp(&self, mode: Mode, action: AuthAction<'_>) -> Ruling {
        use AuthAction as A;
        match action {
            A::CreateTable { table_name: name }
            | A::CreateTempTable { table_name: name }
            | A::CreateView { view_name: name }
            | A::CreateTempView { view_name: name } => ddl(mode, &[name]),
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
            A::Read { table_name, .. } => access(table_name),
            A::Unknown { code: READ_MODULE, arg1: Some(module), .. } => read_module(mode, module),
            A::Function { function_name } => function(mode, function_name),
            A::Pragma { pragma_name, pragma_value } => self.pragma(mode, pragma_name, pragma_value),
            A::Insert { table_name } | A::Delete { table_name } => self.change(mode, table_name, true),
            A::Update { table_name, .. } => self.change(mode, table_name, false),
            A::CreateTable { table_name } => self.create_table(mode, table_name),
            A::CreateView { view_name } => ddl(mode, &[view_name]),
            A::CreateVtable { table_name, module_name } if is_replicable(module_name.as_bytes()) => {
                ddl(mode, &[table_name])
            }
            A::CreateVtable { .. } => Ruling::Deny(
                "virtual tables that use this module cannot be replicated",
                Some("supported modules include fts5 and rtree"),
            ),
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
            A::Analyze { table_name } => {
                self.has_analyzed.set(true);
                ddl(mode, &[table_name])
            }
            A::Reindex { index_name } => ddl(mode, &[index_name]),
            A::Savepoint { savepoint_name, .. } if self.interactive.get() && is_hidden(savepoint_name) => RESERVED,
            A::Savepoint { .. } if self.interactive.get() => Ruling::Allow,
            A::Transaction { .. } if self.interactive.get() => Ruling::Deny(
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

    /// Authorizes the creation of a table, and records it if allowed.
    fn create_table(&self, mode: Mode, name: &str) -> Ruling {
        let ruling = ddl(mode, &[name]);
        if matches!(ruling, Ruling::Allow) {
            lock(&self.created).insert(name.to_owned());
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
            Mode::Read if self.read_only.get() && RTREE_SUFFIXES.iter().any(|end| table.ends_with(end)) => {
                Ruling::Allow
            }
            Mode::Read => Ruling::Deny(WRITE, None),
            Mode::ReplicatedRead | Mode::OneTable => Ruling::Deny(CATALOGUE, None),
            _ if is_hidden(table) => Ruling::Deny(HIDDEN, None),
            Mode::Write if is_statistics(table) && self.loads_statistics.get() => Ruling::Allow,
            Mode::Write if is_statistics(table) && !self.may_write_statistics.get() => Ruling::Deny(STATISTICS, None),
            Mode::Write => access(table),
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
        match (name.as_str(), rule, value.map(pragma::is_true)) {
            // While ALTER TABLE runs, this can only come from SQLite itself, checking existing rows against a new
            // column's definition.
            ("quick_check", ..) if self.alters.get() && self.running.get() => Ruling::Allow,
            // Full-text search reads it internally to detect stale caches.
            ("data_version", ..) if !self.pragma.get() => Ruling::Allow,
            // Ignoring it would let ON DELETE CASCADE remove rows that the client means to keep.
            ("foreign_keys", _, Some(false)) if !self.interactive.get() => Ruling::Deny(
                "PRAGMA foreign_keys=OFF would not apply to the next statement",
                Some("send it together with its statements, using d3bctl query @FILE or POST /v1/db/DB/script"),
            ),
            ("foreign_keys", _, Some(_)) => Ruling::Ignore,
            ("writable_schema", _, Some(on)) if mode == Mode::Write && !self.read_only.get() => {
                self.writable_schema.set(on);
                Ruling::Ignore
            }
            (_, PragmaRule::Local, _) if self.unreplicated.get() => Ruling::Allow,
            (_, PragmaRule::Deterministic, _)
            | (_, PragmaRule::Stored | PragmaRule::Fixed | PragmaRule::Switch | PragmaRule::Only(..), None) => {
                Ruling::Allow
            }
            (_, PragmaRule::Stored, Some(_)) => ddl(mode, &[]),
            (_, PragmaRule::Optimize, _) if self.may_optimize.get() || !OptimizeMask::of(value).writes() => {
                Ruling::Allow
            }
            (_, PragmaRule::Optimize, _) => Ruling::Deny(
                "pragma_optimize would modify the database from within a query",
                Some("run PRAGMA optimize, or pass the mask 3 to list what it would do"),
            ),
            (_, PragmaRule::Switch, Some(_)) if mode == Mode::Write && !self.read_only.get() => {
                self.switched.set(true);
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
            (_, PragmaRule::Local, _) | (_, PragmaRule::Setting(..) | PragmaRule::Pinned(..), None) => match mode {
                Mode::Read => Ruling::Allow,
                _ => Ruling::Deny(PHYSICAL, Some("send it as a separate query, outside a batch or transaction")),
            },
            (_, PragmaRule::Fixed | PragmaRule::Switch | PragmaRule::Only(..) | PragmaRule::Setting(..), Some(_))
            | (_, PragmaRule::Command(_) | PragmaRule::Pinned(..), _) => Ruling::Ignore,
        }
    }
}

/// Authorizes reading or changing a table's rows. Users cannot create tables with the denied names.
fn access(table: &str) -> Ruling {
    match table {
        _ if is_hidden(table) => Ruling::Deny(HIDDEN, None),
        // Raw pages would also expose d3b's internal tables.
        _ if table.eq_ignore_ascii_case("sqlite_dbpage") => Ruling::Deny("sqlite_dbpage is not available", None),
        _ => Ruling::Allow,
    }
}

fn read_module(mode: Mode, module: &str) -> Ruling {
    match module.to_ascii_lowercase().as_str() {
        // It differs between connections.
        "pragma_data_version" => Ruling::Deny(PHYSICAL, None),
        "dbstat" if mode != Mode::Read => Ruling::Deny(PHYSICAL, None),
        _ => access(module),
    }
}

fn function(mode: Mode, name: &str) -> Ruling {
    match name.to_ascii_lowercase().as_str() {
        "load_extension" => Ruling::Deny("extensions cannot be loaded", None),
        "optimize" => Ruling::Deny(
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
    match mode {
        _ if names.iter().any(|name| is_hidden(name)) => RESERVED,
        Mode::Internal | Mode::Write => Ruling::Allow,
        Mode::Read => Ruling::Deny(WRITE, None),
        Mode::ReplicatedRead | Mode::OneTable => Ruling::Deny(CATALOGUE, None),
        Mode::WholeRows => Ruling::Deny("the catalogue's schema cannot be changed", None),
    }
}

fn is_statistics(name: &str) -> bool {
    starts_with(name, "sqlite_stat")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_tables_are_also_denied_as_modules() {
        for module in ["sqlite_dbpage", "sqlite_d3b_commit_check"] {
            assert!(matches!(read_module(Mode::Read, module), Ruling::Deny(..)), "{module}");
        }
    }
}
