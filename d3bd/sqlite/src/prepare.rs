//! Prepares users' statements, and decides which of them stay in a connection's cache of prepared statements.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use d3b::pragma::{NO_OPERATION, Pragma};
use d3b::{Code, Rejection};
use foldhash::HashSet;
use rusqlite::{CachedStatement, Connection, Statement};

use crate::error::OperationError;
use crate::guard::{Denial, Guard, HIDDEN};
use crate::limits::Limited;
use crate::rejection::rejection;
use crate::text::{self, ColumnChange, Kind};
use crate::vfs;

/// Every statement of d3b itself begins with this comment. A user's statement that does so too is never cached: the
/// cache finds statements by their text, and would return the one that was prepared with d3b's rights.
pub const OWN: &str = "/*d3b*/";

/// How many texts the admission policy remembers.
const SEEN_MAX: usize = 1024;

/// The longest text that is cached, in bytes.
const CACHED_TEXT_MAX: usize = 16 * 1024;

/// The admission policy of a connection's cache of prepared statements: a text is cached when it comes for the second
/// time. Texts with values written into them mostly come once, and would evict the others.
#[derive(Debug, Default)]
pub struct Admission {
    seen: HashSet<Arc<str>>,
}

impl Admission {
    /// Forgets all texts, because the schema has changed.
    pub fn clear(&mut self) {
        self.seen.clear();
    }

    /// Prepares a user's statement, with the rights that the guard is set to.
    pub fn prepare<'c>(
        &mut self,
        connection: &'c Connection,
        guard: &Guard,
        sql: &str,
    ) -> Result<Prepared<'c>, OperationError> {
        let cacheable = Kind::of(sql) == Kind::Data && sql.len() <= CACHED_TEXT_MAX && !sql.trim().starts_with(OWN);
        if cacheable && self.seen.contains(sql) {
            guard.announce(sql);
            let _limited = Limited::apart();
            return match connection.prepare_cached(sql) {
                Ok(statement) => Ok(Prepared::Cached(statement)),
                Err(error) => Err(rejection(error, guard)?.into()),
            };
        }
        vfs::take_time_asked();
        let statement = prepare_single(connection, guard, sql)??;
        // SQLite evaluates `datetime('now')` to choose an index. A process that has kept the plan of an earlier entry would visit
        // rows in another order than one that has not.
        if cacheable && !vfs::take_time_asked() {
            if self.seen.len() == SEEN_MAX {
                self.seen.clear();
            }
            self.seen.insert(sql.into());
        }
        Ok(Prepared::Once(statement))
    }
}

/// A prepared statement of a user.
pub enum Prepared<'c> {
    /// Goes back to the cache when it is dropped.
    Cached(CachedStatement<'c>),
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

/// Prepares a text that must hold exactly one statement, with the rights that the guard is set to.
///
/// # Errors
/// The outer error is a failure of this replica. The inner one refuses the text: it is empty, holds several statements,
/// is wrong, or is not allowed.
pub fn prepare_single<'c>(
    connection: &'c Connection,
    guard: &Guard,
    sql: &str,
) -> rusqlite::Result<Result<Statement<'c>, Rejection>> {
    if let Some(at) = sql.find('\0') {
        let rejection = Rejection::new(Code::BadRequest, "the statement holds a NUL character");
        return Ok(Err(Rejection { offset: u32::try_from(at).ok(), ..rejection }));
    }
    let substitute = Pragma::parse(sql).and_then(|pragma| pragma.substitute());
    // The engine carries these out itself. A reader only describes them.
    let is_of_engine = guard.is_read_only() && (d3b::sql::is_vacuum(sql) || ColumnChange::parse(sql).is_some());
    let sql = substitute.as_deref().unwrap_or(if is_of_engine { NO_OPERATION } else { sql });
    let word = text::first_word(sql);
    if word.eq_ignore_ascii_case("VACUUM") {
        let (detail, hint) = if d3b::sql::is_vacuum(sql) {
            ("cannot VACUUM from within a transaction or a batch", "send it by itself")
        } else {
            ("VACUUM cannot use another file", "d3bctl download makes a copy")
        };
        return Ok(Err(Rejection::new(Code::StatementDenied, detail).with_hint(hint)));
    }
    // A statement that only reads or writes rows uses all names in it, so the authorizer sees them.
    if Kind::of(sql) == Kind::Other && !guard.is_internal() && text::mentions_hidden(sql) {
        return Ok(Err(Rejection::new(Code::StatementDenied, HIDDEN).with_hint("choose another name")));
    }
    guard.announce(sql);
    let _limited = Limited::apart();
    match connection.prepare(sql) {
        Ok(statement) if word.is_empty() && is_empty(&statement) => {
            Ok(Err(Rejection::new(Code::BadRequest, "the text holds no statement")))
        }
        Ok(statement) => Ok(match guard.check_prepared(sql) {
            Ok(()) => Ok(statement),
            Err(Denial { detail, hint }) => Err(Rejection { hint, ..Rejection::new(Code::StatementDenied, detail) }),
        }),
        Err(rusqlite::Error::MultipleStatement) => {
            let rejection = Rejection::new(Code::BadRequest, "the text holds more than one statement");
            Ok(Err(rejection.with_hint("send several statements as a batch")))
        }
        Err(error) => rejection(error, guard).map(Err),
    }
}

/// Whether a text held only white space and comments.
fn is_empty(statement: &Statement<'_>) -> bool {
    statement.expanded_sql().is_none()
}
