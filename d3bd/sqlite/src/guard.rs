//! The authorizer of a connection: what SQL may do, and the limit of its steps.
//!
//! Entries are applied on every replica, so a statement must neither see nor change what belongs to one replica alone:
//! other files, settings of the connection, versions of libraries, physical pages. The rules list what is allowed, and
//! refuse everything else with a reason.

use std::collections::HashSet;
use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use d3b::pragma::{self, PragmaRule};
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization, TransactionOperation};

use crate::limits::{self, steps_max};
use crate::text::{self, is_hidden, starts_with};
use crate::time_slice::TimeSlice;

/// The progress handler runs once in this number of steps of SQLite's virtual machine.
const STEPS_PER_CALL: i32 = 1_000;

/// The modules whose virtual tables keep all their data in the database.
pub const MODULES: [&CStr; 7] = [c"fts5", c"fts5vocab", c"fts4", c"fts3", c"fts4aux", c"rtree", c"rtree_i32"];

/// The rights of the statements that are prepared next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Mode {
    /// Statements of d3b itself: everything is allowed.
    Internal,
    /// Replicated writes of users.
    Write,
    /// Reads of users on one replica.
    Read,
    /// Replicated reads: nothing of one replica is visible.
    ReplicatedRead,
    /// The same, and any write to [`Restriction::one_table`].
    OneTable,
    /// Replicated inserts into [`Restriction::whole_rows`], and deletes from it.
    WholeRows,
}

/// The rules of a database whose tables are fixed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Restriction {
    /// How many steps an operation may take.
    pub steps_max: u64,
    /// The table that [`Mode::OneTable`] may write.
    pub one_table: &'static str,
    /// The table that [`Mode::WholeRows`] may write.
    pub whole_rows: &'static str,
    /// Why that mode refuses other writes.
    pub refusal: &'static str,
}

/// Why the authorizer refused a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    pub detail: String,
    pub hint: Option<String>,
}

/// A table or view that a statement creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Created {
    Table(String),
    View(String),
}

/// What the hooks of a connection share with the [`Guard`].
#[derive(Debug, Default)]
struct HookState {
    /// A [`Mode`].
    mode: AtomicU8,
    /// Whether SQLite may write its statistics tables for the text that is being prepared.
    keeps_statistics: AtomicBool,
    /// Whether a script is loading the statistics of a dump.
    loads_statistics: AtomicBool,
    /// Whether the connection is read-only.
    read_only: AtomicBool,
    restriction: OnceLock<Restriction>,
    /// Whether every preparation is refused.
    frozen: AtomicBool,
    /// Whether the text that is being prepared is itself a PRAGMA.
    pragma: AtomicBool,
    /// Whether the text that is being prepared, or runs, is ALTER TABLE.
    alters: AtomicBool,
    /// Whether a statement of the operation is running. If not, one is being prepared.
    running: AtomicBool,
    /// Whether the operation is an interactive transaction. It may have savepoints, and choose when foreign keys are
    /// checked.
    interactive: AtomicBool,
    /// The time that the operation has on its thread.
    slice: Mutex<Option<Arc<TimeSlice>>>,
    /// Calls of the progress handler while statements of the operation ran.
    calls: AtomicU64,
    /// Calls of the progress handler since the preparation of the last text began.
    calls_of_preparation: AtomicU64,
    /// The first refusal since [`Guard::take_denial`].
    denial: Mutex<Option<Denial>>,
    /// What the last text creates.
    created: Mutex<Vec<Created>>,
    /// The savepoint that the last text sets, releases or returns to.
    savepoint: Mutex<Option<(TransactionOperation, String)>>,
    /// The names of the database's virtual tables, in lower case.
    virtual_tables: Mutex<HashSet<String>>,
    /// Whether a text was prepared that uses a virtual table, since [`Guard::take_used_virtual`].
    used_virtual: AtomicBool,
    /// Whether a PRAGMA has changed the connection, since [`Guard::take_switched`].
    switched: AtomicBool,
    /// Whether the last authorized action was an update of `sqlite_schema.rootpage`, which only SQLite itself can do.
    moves_root: AtomicBool,
    /// Whether `sqlite_schema.rootpage` was replaced by NULL in the last text.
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
    /// SQLite refuses the hook.
    pub fn install(connection: &mut Connection) -> rusqlite::Result<Guard> {
        let guard = Guard { shared: Arc::default() };
        let shared = Arc::clone(&guard.shared);
        connection.authorizer(Some(move |context: AuthContext<'_>| shared.authorize(&context)))?;
        Ok(guard)
    }

    /// Installs the step limit on a connection: users' statements that take too many steps are interrupted, at the same
    /// step on every replica. Preparing a text takes steps too. They have a limit of their own, because a process that
    /// has the statement in its cache does not take them.
    pub fn limit_steps(&self, connection: &mut Connection) -> rusqlite::Result<()> {
        let shared = Arc::clone(&self.shared);
        connection.progress_handler(
            STEPS_PER_CALL,
            Some(move || {
                limits::pause_in_tests();
                if lock(&shared.slice).as_ref().is_some_and(|slice| slice.is_over()) {
                    return true;
                }
                let running = shared.running.load(Ordering::Relaxed);
                let calls = if running { &shared.calls } else { &shared.calls_of_preparation };
                let per_call = u64::from(STEPS_PER_CALL.unsigned_abs());
                let within = limits::steps() / per_call;
                let calls_max = shared.steps_max() / per_call;
                shared.mode() != Mode::Internal && calls.fetch_add(1, Ordering::Relaxed) + within >= calls_max
            }),
        )
    }

    /// Sets the time slice that ends what runs on the connection.
    pub fn set_slice(&self, slice: &Arc<TimeSlice>) {
        *lock(&self.shared.slice) = Some(Arc::clone(slice));
    }

    pub fn slice(&self) -> Option<Arc<TimeSlice>> {
        lock(&self.shared.slice).clone()
    }

    /// Whether the time slice has interrupted the operation. Its result is then void.
    pub fn has_preempted(&self) -> bool {
        lock(&self.shared.slice).as_ref().is_some_and(|slice| slice.has_preempted())
    }

    /// Sets the rights of the statements that are prepared next.
    pub fn set(&self, mode: Mode) {
        self.shared.mode.store(mode as u8, Ordering::Relaxed);
    }

    /// Says whether every preparation is refused, so that only prepared statements run. SQLite prepares a statement
    /// again when the schema has changed, and that takes the longer the larger the schema is.
    pub fn set_frozen(&self, frozen: bool) {
        self.shared.frozen.store(frozen, Ordering::Relaxed);
    }

    pub fn restrict(&self, restriction: Restriction) {
        self.shared.restriction.get_or_init(|| restriction);
    }

    /// How many steps the current operation may take.
    pub fn steps_max(&self) -> u64 {
        self.shared.steps_max()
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

    /// Says whether the next statements are those of an interactive transaction.
    pub fn set_interactive(&self, interactive: bool) {
        self.shared.interactive.store(interactive, Ordering::Relaxed);
    }

    /// Says whether the next statements may write the statistics tables.
    pub fn set_loads_statistics(&self, loads: bool) {
        self.shared.loads_statistics.store(loads, Ordering::Relaxed);
    }

    /// Begins an operation, and counts its steps from 0.
    pub fn begin_operation(&self) {
        self.shared.calls.store(0, Ordering::Relaxed);
    }

    /// Says whether a statement of the operation is running. Its steps count for the operation.
    pub fn set_running(&self, running: bool) {
        self.shared.running.store(running, Ordering::Relaxed);
    }

    /// How often the progress handler ran while statements of the operation ran.
    #[cfg(feature = "testing")]
    pub fn calls(&self) -> u64 {
        self.shared.calls.load(Ordering::Relaxed)
    }

    /// Takes the first refusal since the last call.
    #[must_use]
    pub fn take_denial(&self) -> Option<Denial> {
        lock(&self.shared.denial).take()
    }

    /// Takes the tables and views that the last text creates.
    #[must_use]
    pub fn take_created(&self) -> Vec<Created> {
        std::mem::take(&mut *lock(&self.shared.created))
    }

    /// Takes the savepoint that the last text sets, releases or returns to.
    pub fn take_savepoint(&self) -> Option<(TransactionOperation, String)> {
        lock(&self.shared.savepoint).take()
    }

    /// Sets the names of the database's virtual tables.
    pub fn set_virtual_tables(&self, names: impl Iterator<Item = String>) {
        *lock(&self.shared.virtual_tables) = names.map(|name| name.to_ascii_lowercase()).collect();
    }

    /// Whether a table is virtual.
    pub fn is_virtual(&self, table: &str) -> bool {
        lock(&self.shared.virtual_tables).contains(&table.to_ascii_lowercase())
    }

    /// Whether a text was prepared since the last call that uses a virtual table, directly or through a view or
    /// trigger.
    pub fn take_used_virtual(&self) -> bool {
        self.shared.used_virtual.swap(false, Ordering::Relaxed)
    }

    /// Like [`Guard::take_used_virtual`], but leaves the flag set.
    pub fn has_used_virtual(&self) -> bool {
        self.shared.used_virtual.load(Ordering::Relaxed)
    }

    /// Whether a PRAGMA has changed the connection since the last call.
    pub fn take_switched(&self) -> bool {
        self.shared.switched.swap(false, Ordering::Relaxed)
    }

    /// Prepares the authorizer for a text, which it does not see itself.
    pub fn announce(&self, sql: &str) {
        let word = text::first_word(sql);
        let keeps_statistics = ["ANALYZE", "ALTER", "DROP"].iter().any(|known| word.eq_ignore_ascii_case(known));
        self.shared.keeps_statistics.store(keeps_statistics, Ordering::Relaxed);
        self.shared.pragma.store(word.eq_ignore_ascii_case("PRAGMA"), Ordering::Relaxed);
        self.shared.alters.store(word.eq_ignore_ascii_case("ALTER"), Ordering::Relaxed);
        self.shared.calls_of_preparation.store(0, Ordering::Relaxed);
        *lock(&self.shared.denial) = None;
        lock(&self.shared.created).clear();
        self.shared.masked_rootpage.store(false, Ordering::Relaxed);
    }

    /// Checks the names in a text that was just prepared.
    ///
    /// # Errors
    /// The text reads a table or column that the current mode forbids.
    pub fn check_prepared(&self, sql: &str) -> Result<(), Denial> {
        let mode = self.shared.mode();
        let deny = |detail: &str, hint: Option<&str>| Denial { detail: detail.into(), hint: hint.map(str::to_owned) };
        if mode == Mode::Internal {
            return Ok(());
        }
        // `SELECT *` gets NULL. A statement that names the column depends on its value, and NULL would mislead it.
        let names_rootpage = self.shared.masked_rootpage.load(Ordering::Relaxed)
            && d3b::sql::tokens(sql).any(|token| token.names("rootpage"));
        if names_rootpage || mode != Mode::Read && text::may_join_on_rootpage(sql) {
            return Err(deny(ROOTPAGE, Some("leave out this column, or read it outside of a batch or transaction")));
        }
        // The check is conservative: it treats every name as a table.
        if text::joins_by_name(sql) {
            for name in d3b::sql::tokens(sql).filter_map(|token| token.name()) {
                if let Ruling::Deny(detail, hint) = read(mode, &name) {
                    return Err(deny(detail, hint));
                }
            }
        }
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The decision about one action of a statement.
enum Ruling {
    Allow,
    /// The action is skipped, and the statement goes on.
    Ignore,
    Deny(&'static str, Option<&'static str>),
}

const WRITE: &str = "this is a write, and only reads are possible here";
pub const HIDDEN: &str = "tables whose names begin with sqlite_d3b_ are d3b's own";
pub const TEMPORARY: &str = "temporary tables, views, triggers and indexes cannot be replicated";
const STATISTICS: &str = "the statistics tables are written by ANALYZE only";
const PHYSICAL: &str = "this shows how one replica stores its data, which a write must not depend on";
const ROOTPAGE: &str = "sqlite_schema.rootpage differs between replicas, so a write or transaction cannot use it";
const BATCH: &str = "send the statements as one batch, or begin a transaction with POST /v1/db/DB/transactions";
const ROUTES: &str = "commit it with POST /v1/db/DB/transactions/ID/commit, and roll it back with DELETE";

impl HookState {
    /// How many steps the current operation may take.
    fn steps_max(&self) -> u64 {
        self.restriction.get().map_or_else(steps_max, |restriction| restriction.steps_max)
    }

    fn mode(&self) -> Mode {
        match self.mode.load(Ordering::Relaxed) {
            mode if mode == Mode::Write as u8 => Mode::Write,
            mode if mode == Mode::Read as u8 => Mode::Read,
            mode if mode == Mode::ReplicatedRead as u8 => Mode::ReplicatedRead,
            mode if mode == Mode::OneTable as u8 => Mode::OneTable,
            mode if mode == Mode::WholeRows as u8 => Mode::WholeRows,
            _ => Mode::Internal,
        }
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
        let temporary = context.database_name == Some("temp") && !is_harmless_in_temp(&context.action);
        let ruling = if temporary { temporary_ruling() } else { self.rule(mode, context.action) };
        match ruling {
            Ruling::Allow => Authorization::Allow,
            Ruling::Ignore => Authorization::Ignore,
            Ruling::Deny(detail, hint) => {
                let detail = detail.to_owned();
                let hint = hint.map(str::to_owned);
                lock(&self.denial).get_or_insert(Denial { detail, hint });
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

    /// Remembers that a virtual table is used.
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
                !names.is_empty() && names.contains(&table_name.to_ascii_lowercase())
            }
            _ => false,
        };
        if used {
            self.used_virtual.store(true, Ordering::Relaxed);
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
            A::CreateIndex { index_name, table_name } | A::DropIndex { index_name, table_name } => {
                ddl(mode, &[index_name, table_name])
            }
            A::CreateTrigger { trigger_name, table_name } | A::DropTrigger { trigger_name, table_name } => {
                ddl(mode, &[trigger_name, table_name])
            }
            A::DropTable { table_name } if is_statistics(table_name) => Ruling::Deny(STATISTICS, None),
            A::DropTable { table_name }
            | A::DropVtable { table_name, .. }
            | A::DropView { view_name: table_name }
            | A::AlterTable { table_name, .. } => ddl(mode, &[table_name]),
            // A plain REINDEX visits every table, and skips those of d3b here.
            A::Reindex { index_name } if is_hidden(index_name) && mode == Mode::Write => Ruling::Ignore,
            A::Analyze { table_name } => ddl(mode, &[table_name]),
            A::Reindex { index_name } => ddl(mode, &[index_name]),
            A::CreateTempIndex { .. }
            | A::CreateTempTable { .. }
            | A::CreateTempTrigger { .. }
            | A::CreateTempView { .. }
            | A::DropTempIndex { .. }
            | A::DropTempTable { .. }
            | A::DropTempTrigger { .. }
            | A::DropTempView { .. } => temporary_ruling(),
            A::Savepoint { savepoint_name, operation } if self.is_interactive() => {
                if is_hidden(savepoint_name) {
                    Ruling::Deny(HIDDEN, Some("choose another name"))
                } else {
                    *lock(&self.savepoint) = Some((operation, savepoint_name.to_owned()));
                    Ruling::Allow
                }
            }
            A::Transaction { .. } if self.is_interactive() => {
                Ruling::Deny("a transaction cannot end itself", Some(ROUTES))
            }
            A::Transaction { .. } | A::Savepoint { .. } => {
                Ruling::Deny("this statement belongs to a transaction, and none is open", Some(BATCH))
            }
            A::Attach { .. } | A::Detach { .. } => Ruling::Deny(
                "a statement can use one database only",
                Some("every database has its own name in the API"),
            ),
            _ => Ruling::Deny("this kind of statement is not known to d3b", None),
        }
    }

    /// Rules on the creation of a table or view, and remembers it if it is allowed.
    fn create(&self, mode: Mode, created: Created) -> Ruling {
        let (Created::Table(name) | Created::View(name)) = &created;
        let ruling = ddl(mode, &[name]);
        if matches!(ruling, Ruling::Allow) {
            lock(&self.created).push(created);
        }
        ruling
    }

    /// Rules on changed rows of a table: inserted or deleted ones if `whole`, else updated ones.
    fn change(&self, mode: Mode, table: &str, whole: bool) -> Ruling {
        let restriction = self.restriction.get().copied().unwrap_or_default();
        match mode {
            Mode::Internal => Ruling::Allow,
            Mode::OneTable if table.eq_ignore_ascii_case(restriction.one_table) => Ruling::Allow,
            // An R*Tree prepares its writes when it is opened, also for a read. The connection cannot run them.
            Mode::Read
                if self.read_only.load(Ordering::Relaxed)
                    && ["_node", "_rowid", "_parent"].iter().any(|end| table.ends_with(end)) =>
            {
                Ruling::Allow
            }
            Mode::Read | Mode::ReplicatedRead | Mode::OneTable => Ruling::Deny(WRITE, None),
            _ if is_hidden(table) => Ruling::Deny(HIDDEN, None),
            Mode::Write if is_statistics(table) && self.loads_statistics.load(Ordering::Relaxed) => Ruling::Allow,
            Mode::Write if is_statistics(table) && !self.keeps_statistics.load(Ordering::Relaxed) => {
                Ruling::Deny(STATISTICS, None)
            }
            Mode::Write if is_physical(table) => Ruling::Deny(PHYSICAL, None),
            Mode::Write => Ruling::Allow,
            Mode::WholeRows if whole && table.eq_ignore_ascii_case(restriction.whole_rows) => Ruling::Allow,
            Mode::WholeRows => Ruling::Deny(restriction.refusal, None),
        }
    }

    fn pragma(&self, mode: Mode, name: &str, value: Option<&str>) -> Ruling {
        if value.is_some_and(is_hidden) {
            // Tools ask so for every table that they find. They find nothing here.
            return Ruling::Ignore;
        }
        let name = name.to_ascii_lowercase();
        let Some(rule) = pragma::rule(&name) else { return Ruling::Ignore };
        let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        match (name.as_str(), rule, value.map(pragma::is_true)) {
            // While ALTER TABLE runs, only SQLite itself can ask: whether the old rows satisfy the definition of a new column.
            ("quick_check", ..) if is(&self.alters) && is(&self.running) => Ruling::Allow,
            // Full-text search reads it in its own statements, to see whether its caches are stale.
            ("data_version", ..) if !is(&self.pragma) => Ruling::Allow,
            // To ignore it would let ON DELETE CASCADE remove rows that the client means to keep.
            ("foreign_keys", _, Some(false)) if !self.is_interactive() => Ruling::Deny(
                "PRAGMA foreign_keys=OFF would not hold for the next statement",
                Some("send it with its statements: by d3bctl query @FILE, or POST /v1/db/DB/script"),
            ),
            ("foreign_keys", _, Some(_)) => Ruling::Ignore,
            (_, PragmaRule::Answered, _)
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
            (_, PragmaRule::Refused(reason), _) => Ruling::Deny("this PRAGMA is not available", Some(reason)),
            // A setting only comes here as a function, such as `pragma_journal_mode`. See `Pragma::substitute`.
            (_, PragmaRule::Local, _) | (_, PragmaRule::Setting(_), None) if mode == Mode::Read => Ruling::Allow,
            (_, PragmaRule::Local, _) | (_, PragmaRule::Setting(_), None) => {
                Ruling::Deny(PHYSICAL, Some("send it by itself, outside of a batch or transaction"))
            }
            (_, PragmaRule::Fixed | PragmaRule::Switch | PragmaRule::Only(..) | PragmaRule::Setting(_), Some(_))
            | (_, PragmaRule::Command(_), _) => Ruling::Ignore,
        }
    }
}

fn temporary_ruling() -> Ruling {
    Ruling::Deny(TEMPORARY, Some("use an ordinary table, or a common table expression"))
}

/// ALTER TABLE also reads and updates the schema of temporary objects, and tools look for tables there.
fn is_harmless_in_temp(action: &AuthAction<'_>) -> bool {
    use AuthAction as A;
    match action {
        A::Pragma { pragma_name, .. } => pragma::rule(&pragma_name.to_ascii_lowercase()) == Some(PragmaRule::Answered),
        _ => matches!(action, A::Select | A::Read { .. } | A::Update { .. } | A::Function { .. }),
    }
}

fn read(mode: Mode, table: &str) -> Ruling {
    if is_hidden(table) {
        return Ruling::Deny(HIDDEN, None);
    }
    let asks_for_connection = table.eq_ignore_ascii_case("pragma_data_version");
    // Pages also hold the rows of d3b's own tables.
    let shows_all = table.eq_ignore_ascii_case("sqlite_dbpage");
    if asks_for_connection || shows_all || (mode != Mode::Read && is_physical(table)) {
        return Ruling::Deny(PHYSICAL, None);
    }
    Ruling::Allow
}

fn function(mode: Mode, name: &str) -> Ruling {
    match name.to_ascii_lowercase().as_str() {
        "load_extension" => Ruling::Deny("extensions cannot be loaded", None),
        "optimize" if mode != Mode::Read => Ruling::Deny(
            "this function writes in a query",
            Some("INSERT INTO t(t) VALUES('optimize') does the same for a table t"),
        ),
        "fts5_locale" | "fts3_tokenizer" | "sqlite_log" => Ruling::Deny("this function is not available", None),
        "sqlite_version"
        | "sqlite_source_id"
        | "fts5_source_id"
        | "sqlite_compileoption_get"
        | "sqlite_compileoption_used"
        | "sqlite_offset"
            if mode != Mode::Read =>
        {
            Ruling::Deny("this function tells of one replica, and a write must not depend on that", None)
        }
        _ => Ruling::Allow,
    }
}

/// Rules on creating, altering or dropping objects with these names.
fn ddl(mode: Mode, names: &[&str]) -> Ruling {
    if names.iter().any(|name| is_hidden(name)) {
        return Ruling::Deny(HIDDEN, Some("choose another name"));
    }
    match mode {
        Mode::Internal | Mode::Write => Ruling::Allow,
        Mode::Read | Mode::ReplicatedRead | Mode::OneTable => Ruling::Deny(WRITE, None),
        Mode::WholeRows => Ruling::Deny("the tables of the catalogue are fixed", None),
    }
}

fn virtual_table(mode: Mode, table: &str, module: &str) -> Ruling {
    if MODULES.iter().any(|known| module.as_bytes().eq_ignore_ascii_case(known.to_bytes())) {
        ddl(mode, &[table])
    } else {
        Ruling::Deny("virtual tables of this kind cannot be replicated", Some("fts5 and rtree can"))
    }
}

fn is_statistics(name: &str) -> bool {
    starts_with(name, "sqlite_stat")
}

/// Whether a table shows pages, statements or memory of one replica.
fn is_physical(name: &str) -> bool {
    ["dbstat", "sqlite_dbpage", "sqlite_stmt", "sqlite_memstat"].iter().any(|known| name.eq_ignore_ascii_case(known))
}
