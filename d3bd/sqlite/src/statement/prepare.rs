//! Prepares user statements, and decides which of them enter a connection's prepared statement cache.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use d3b::sql::pragma::{NO_OPERATION, Pragma};
use d3b::sql::{Sql, StatementInfo, Vacuum};
use d3b::{Code, Reason, Rejection, TimeZone};
use foldhash::HashMap;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::{CachedStatement, Connection, ErrorCode, Statement, StatementStatus, ffi};

use crate::error::{OperationError, has_code};
use crate::guard::{Guard, HIDDEN};
use crate::quick::{self, QuickProgram};
use crate::{context, limits, text};

/// The prefix of every internal statement. A user statement with this prefix is never cached: the cache is keyed by SQL
/// text, and would return the statement that was prepared with internal permissions.
pub const OWN: &str = "/*d3b*/";

/// Number of statements that the admission policy remembers.
const SEEN_MAX: usize = 1024;

/// How many of them may be analysed, which keeps the names of their columns.
const ANALYSED_MAX: usize = 256;

/// After a failed quick attempt, a statement takes the usual path this many times. So one that always fails repeats at most
/// 3 % of its work.
const RUNS_AFTER_FAILURE: u8 = 32;

/// Maximum length of a cached statement, in bytes.
const CACHED_SQL_BYTES_MAX: usize = 16 * 1024;

/// Maximum length of a normalized statement, in bytes.
const NORMALIZED_BYTES_MAX: usize = 4 << 10;

/// Maximum memory of a cached statement, in bytes. Views, triggers and generated columns can make a short one very large.
/// It is less than a large allocation, which would be charged only to the statement's first run.
const CACHED_MEMORY_MAX: i32 = 64 << 10;

/// Maximum number of parameters of a cached statement. Each takes memory, and `?250000` declares that many.
const CACHED_PARAMETERS_MAX: usize = CACHED_SQL_BYTES_MAX / 2;

/// SQLite looks up parameter names in a list, so they take quadratic time, and it cannot be interrupted. The number of names
/// times the number of parameters is therefore limited to the square of this.
const NAMED_PARAMETERS_MAX: usize = 32_766;

// Defined by a patch.
unsafe extern "C" {
    fn d3b_expirations(db: *mut ffi::sqlite3) -> u64;
}

fn expirations(connection: &Connection) -> u64 {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe { d3b_expirations(connection.handle()) }
}

/// Admission policy for a connection's prepared statement cache: a statement is cached the second time it is seen.
/// Statements with inlined values usually occur once, and would evict the others.
#[derive(Debug, Default)]
pub struct Admission {
    seen: HashMap<Arc<str>, Seen>,
    /// How often SQLite had expired its statements when these were seen. Any setting that affects compiling expires them.
    expirations: u64,
    /// How many of them have been analysed.
    analysed: usize,
}

#[derive(Debug)]
struct Seen {
    /// The step limit within which the statement has compiled. Under a lower one, a replica without the cache may fail.
    steps_max: u64,
    pace: Pace,
    normalized: Option<Arc<str>>,
}

/// Whether a statement may run on a thread that must not block. It is forgotten when the program may change.
#[derive(Debug)]
enum Pace {
    Uncached,
    Unknown,
    /// After `pause` more runs.
    Quick {
        program: Arc<QuickProgram>,
        pause: u8,
    },
    Slow,
}

impl Admission {
    /// Returns a statement's program if its next run should be a [`quick::attempt`].
    pub fn quick_program(&mut self, connection: &Connection, sql: &str) -> Option<Arc<QuickProgram>> {
        let Pace::Quick { program, pause } = self.pace(connection, sql)? else { return None };
        let is_paused = *pause > 0;
        *pause = pause.saturating_sub(1);
        (!is_paused).then(|| Arc::clone(program))
    }

    /// Records a failed attempt. The statement is tried again later, because its arguments or the data may change.
    pub fn pause(&mut self, sql: &str) {
        if let Some(Seen { pace: Pace::Quick { pause, .. }, .. }) = self.seen.get_mut(sql) {
            *pause = RUNS_AFTER_FAILURE;
        }
    }

    /// Finds out whether a statement that has just run is quick, once it is in the cache. May change the guard's permissions.
    pub fn analyse(&mut self, connection: &Connection, guard: &Guard, sql: &str) {
        let Some(pace @ Pace::Unknown) = self.pace(connection, sql) else { return };
        // After an interrupt, the next run tries again.
        let Ok(program) = quick::analyse(connection, guard, sql) else { return };
        *pace = program.map_or(Pace::Slow, |program| Pace::Quick { program: Arc::new(program), pause: 0 });
        self.analysed += 1;
        if self.analysed > ANALYSED_MAX {
            self.clear();
        }
    }

    /// Returns a statement's [normalized](d3b::sql::normalized) text. For a repeated one, that is only a lookup.
    pub fn normalized(&mut self, sql: &str) -> Arc<str> {
        let normalize = || Arc::from(d3b::sql::normalized(sql, NORMALIZED_BYTES_MAX));
        self.seen.get_mut(sql).map_or_else(normalize, |seen| Arc::clone(seen.normalized.get_or_insert_with(normalize)))
    }

    fn pace(&mut self, connection: &Connection, sql: &str) -> Option<&mut Pace> {
        let is_current = expirations(connection) == self.expirations;
        self.seen.get_mut(sql).filter(|_| is_current).map(|seen| &mut seen.pace)
    }

    /// Forgets all statements, after a schema change.
    pub fn clear(&mut self) {
        self.seen.clear();
        self.analysed = 0;
    }

    /// Prepares a user statement with the guard's current permissions.
    ///
    /// # Errors
    ///
    /// Fails as [`prepare_single`] does.
    pub fn prepare<'c>(
        &mut self,
        connection: &'c Connection,
        guard: &Guard,
        sql: &Sql,
    ) -> Result<Prepared<'c>, OperationError> {
        let expirations = expirations(connection);
        if std::mem::replace(&mut self.expirations, expirations) != expirations {
            self.clear();
            connection.flush_prepared_statement_cache();
        }
        let cacheable = sql.info().is_data() && sql.len() <= CACHED_SQL_BYTES_MAX && guard.has_usual_permissions();
        if cacheable && let Some(seen) = self.seen.get_mut(sql.as_str()).filter(|it| it.steps_max <= guard.steps_max())
        {
            if let Pace::Uncached = seen.pace {
                seen.pace = Pace::Unknown;
            }
            guard.announce(sql.info());
            let prepare = || Cached::prepare(connection, sql).map_err(|error| guard.failure(error));
            return limits::apart(prepare).map(Prepared::Cached);
        }
        let (statement, report) = context::observe(|| prepare_single(connection, guard, sql));
        let statement = statement?;
        // SQLite evaluates `datetime('now')` to choose an index. A process that reused an earlier entry's plan could
        // visit rows in a different order than one that did not.
        if cacheable
            && is_exact_key(sql)
            && !report.has_read_clock
            && statement.parameter_count() <= CACHED_PARAMETERS_MAX
        {
            if self.seen.len() == SEEN_MAX {
                self.clear();
            }
            let seen = Seen { steps_max: guard.steps_max(), pace: Pace::Uncached, normalized: None };
            self.seen.insert(sql.as_str().into(), seen);
        }
        Ok(Prepared::Once(statement))
    }
}

/// Whether the cache returns exactly this statement for its text. rusqlite trims Unicode whitespace first, but SQLite takes all
/// non-ASCII characters for letters, and `/*` only for a comment if something follows it.
fn is_exact_key(sql: &str) -> bool {
    let key = sql.trim();
    key.len() == sql.trim_ascii().len() && !key.ends_with("/*") && !key.starts_with(OWN)
}

/// A statement that depends on a user's schema. It returns to the connection's cache when dropped, unless it is too large.
pub struct Cached<'c>(Option<CachedStatement<'c>>);

impl<'c> Cached<'c> {
    /// # Errors
    ///
    /// Fails if the statement is not cached and SQLite cannot prepare it.
    pub fn prepare(connection: &'c Connection, sql: &str) -> rusqlite::Result<Cached<'c>> {
        connection.prepare_cached(sql).map(|statement| Cached(Some(statement)))
    }

    /// Whether the cache will keep it. That can change whenever SQLite compiles it again.
    #[must_use]
    pub fn is_small(&self) -> bool {
        (0..=CACHED_MEMORY_MAX).contains(&self.get_status(StatementStatus::MemUsed))
    }
}

impl Drop for Cached<'_> {
    fn drop(&mut self) {
        if !self.is_small() {
            self.0.take().into_iter().for_each(CachedStatement::discard);
        }
    }
}

impl<'c> Deref for Cached<'c> {
    type Target = Statement<'c>;

    fn deref(&self) -> &Statement<'c> {
        self.0.as_ref().expect("only dropping takes the statement")
    }
}

impl<'c> DerefMut for Cached<'c> {
    fn deref_mut(&mut self) -> &mut Statement<'c> {
        self.0.as_mut().expect("only dropping takes the statement")
    }
}

/// A prepared user statement.
pub enum Prepared<'c> {
    Cached(Cached<'c>),
    Once(Statement<'c>),
}

impl<'c> Deref for Prepared<'c> {
    type Target = Statement<'c>;

    fn deref(&self) -> &Statement<'c> {
        match self {
            Prepared::Cached(statement) => statement,
            Prepared::Once(statement) => statement,
        }
    }
}

impl<'c> DerefMut for Prepared<'c> {
    fn deref_mut(&mut self) -> &mut Statement<'c> {
        match self {
            Prepared::Cached(statement) => statement,
            Prepared::Once(statement) => statement,
        }
    }
}

/// Rejects a PRAGMA that would silently fail to do what it asks for in this particular database.
fn unmet_pragma(connection: &Connection, pragma: &Pragma) -> rusqlite::Result<Option<Rejection>> {
    const INCREMENTAL: u8 = 2;
    let deny = |detail: String, hint| Rejection::new(Code::StatementDenied, detail).with_hint(hint);
    Ok(match (pragma.name.as_str(), &pragma.value) {
        ("encoding", Some(wanted)) => {
            let actual: String = connection.query_row("PRAGMA encoding", [], |row| row.get(0))?;
            let normalized = |name: &str| name.to_ascii_lowercase().replace('-', "");
            (!normalized(&actual).starts_with(&normalized(wanted))).then(|| {
                let hint = "create the file with SQLite, then upload it";
                deny(format!("cannot change the text encoding from {actual} to {wanted}"), hint)
            })
        }
        ("incremental_vacuum", _) => {
            let mode: u8 = connection.query_row("PRAGMA auto_vacuum", [], |row| row.get(0))?;
            (mode == INCREMENTAL).then(|| deny("PRAGMA incremental_vacuum is not supported".into(), "use VACUUM"))
        }
        _ => None,
    })
}

/// Rejects a statement with too many named or numbered parameters.
fn excess_names(sql: &str) -> Option<Rejection> {
    if sql.len() <= CACHED_SQL_BYTES_MAX {
        return None;
    }
    let parameters = d3b::sql::parameters(sql);
    let names = parameters.iter().flatten().count();
    (names * parameters.len() > NAMED_PARAMETERS_MAX.pow(2)).then(|| {
        let detail = format!("too many named or numbered parameters: {names} of {}", parameters.len());
        let hint = format!("write each parameter as ? if a statement has more than {NAMED_PARAMETERS_MAX}");
        Rejection::new(Code::TooLarge, detail).with_hint(hint)
    })
}

/// Like [`prepare_single`], for a statement that will not be run. One that the engine executes without SQLite has neither
/// parameters nor columns.
///
/// # Errors
///
/// Fails as [`prepare_single`] does.
pub fn describe<'c>(connection: &'c Connection, guard: &Guard, sql: &Sql) -> Result<Statement<'c>, OperationError> {
    let is_engine_command = sql.info().is_vacuum() || sql.info().column_change().is_some();
    let substitute = is_engine_command.then(|| Sql::from(NO_OPERATION));
    // The planner may convert a time, but its plan is discarded.
    context::in_time_zone(Some(&TimeZone::default()), || {
        prepare_single(connection, guard, substitute.as_ref().unwrap_or(sql))
    })
}

/// Prepares the first statement of SQL that contains text from a user's schema. Unlike [`Connection::prepare`], it does not compile
/// the rest, which SQLite also ignores when it loads a definition. That text may have unused parameters, so do not count them.
///
/// # Errors
///
/// Fails if that statement is invalid, or if there is none.
pub fn prepare_first<'c>(connection: &'c Connection, sql: &str) -> rusqlite::Result<Statement<'c>> {
    rusqlite::Batch::new(connection, sql).next()?.ok_or(rusqlite::Error::Empty)
}

/// Prepares exactly one statement with the guard's current permissions.
///
/// # Errors
///
/// Rejects SQL that is empty, contains several statements, is invalid, or is not allowed.
pub fn prepare_single<'c>(
    connection: &'c Connection,
    guard: &Guard,
    sql: &Sql,
) -> Result<Statement<'c>, OperationError> {
    guard.announce(sql.info());
    if let Some(at) = sql.find('\0') {
        let rejection = Rejection::new(Code::BadRequest, "the statement contains a NUL character");
        return Err(Rejection { offset: u32::try_from(at).ok(), ..rejection }.into());
    }
    if let Some(excess) = excess_names(sql) {
        return Err(excess.into());
    }
    let pragma = sql.info().pragma();
    let unmet = pragma.map_or(Ok(None), |pragma| limits::apart(|| unmet_pragma(connection, pragma)));
    if let Some(unmet) = unmet.map_err(|error| guard.failure(error))? {
        return Err(unmet.into());
    }
    let read_only_form = sql.read_only_form().filter(|_| guard.read_only.get());
    let substitute = read_only_form.or_else(|| pragma?.substitute().map(Sql::from));
    let sql = substitute.as_ref().unwrap_or(sql);
    if let StatementInfo::Vacuum(vacuum) = sql.info() {
        let (detail, hint) = if *vacuum == Vacuum::Unsupported {
            ("VACUUM cannot write to another file", "use d3bctl download to make a copy")
        } else {
            ("cannot VACUUM from within a transaction or a batch", "send it as a separate request")
        };
        return Err(Rejection::new(Code::StatementDenied, detail).with_hint(hint).into());
    }
    // Only a statement that is sent on its own, or as a read, is prepared on such a connection.
    if guard.read_only.get() && sql.info().creates_temporary() {
        return Err(Rejection::vanishing_temporary().into());
    }
    // DML and queries use every name they mention, so the authorizer sees those. Other statements need a textual check.
    if !sql.info().is_data() && !guard.is_internal() && text::mentions_hidden(sql) {
        return Err(Rejection::new(Code::StatementDenied, HIDDEN).with_hint("choose another name").into());
    }
    let malformed = |reason, detail| Rejection::new(Code::BadRequest, detail).with_reason(reason);
    limits::apart(|| {
        let mut statements = rusqlite::Batch::new(connection, sql);
        let Some(statement) = statements.next().map_err(|error| guard.failure(error))? else {
            return Err(malformed(Reason::NoStatement, "the SQL contains no statement").into());
        };
        // Merely compiling a second statement could change a setting, or the row estimates in the schema. SQLite must still be the one
        // to look for it: the cache asks SQLite too, and where our lexer disagreed, a cached statement would have another outcome.
        let was_frozen = guard.frozen.get();
        guard.frozen.set(true);
        let second = statements.next();
        guard.frozen.set(was_frozen);
        match second {
            Ok(None) => Ok(guard.check_prepared(sql).map(|()| statement)?),
            Err(error) if has_code(&error, ErrorCode::OutOfMemory) => Err(guard.failure(error)),
            _ => {
                let rejection = malformed(Reason::MultipleStatements, "the SQL contains more than one statement");
                Err(rejection.with_hint("send multiple statements as a batch").into())
            }
        }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn key_descriptions_count_toward_the_size_of_a_statement() {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        let columns: Vec<String> = (0..1500).map(|column| format!("c{column}")).collect();
        connection
            .execute_batch(&format!("CREATE TABLE t({}, PRIMARY KEY(c0)) WITHOUT ROWID", columns.join(", ")))
            .unwrap();
        let is_small = |scans| {
            super::Cached::prepare(&connection, &vec!["SELECT 1 FROM t"; scans].join(" UNION ALL ")).unwrap().is_small()
        };
        assert!(is_small(2) && !is_small(20));
    }
}
