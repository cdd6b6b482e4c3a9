//! Remembers which statements read or write.

use std::sync::Mutex;

use d3b::{DatabaseId, lock};
use foldhash::HashMap;

/// Capacity of the statement cache, in bytes. It is cleared when full.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// Overhead per cached statement, in bytes.
const STATEMENT_OVERHEAD: usize = 128;

/// Maximum length of a cached statement, in bytes.
const SQL_BYTES_MAX: usize = 4 << 10;

/// Whether a statement reads or writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It can be served from a snapshot.
    Read,
    /// The statement must be replicated through the log.
    Write,
}

#[derive(Default)]
struct Statements {
    by_database: HashMap<DatabaseId, HashMap<Box<str>, Kind>>,
    /// Total size of the cached SQL, including overhead.
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct StatementCache {
    statements: Mutex<Statements>,
}

impl StatementCache {
    /// Returns a statement's cached classification. It depends only on the SQL text, so schema changes do not
    /// invalidate it.
    pub fn kind(&self, id: DatabaseId, sql: &str) -> Option<Kind> {
        lock(&self.statements).by_database.get(&id)?.get(sql).copied()
    }

    pub fn set_kind(&self, id: DatabaseId, sql: &str, kind: Kind) {
        if sql.len() > SQL_BYTES_MAX {
            return;
        }
        let mut statements = lock(&self.statements);
        if statements.bytes + sql.len() + STATEMENT_OVERHEAD > CACHE_BYTES_MAX {
            *statements = Statements::default();
        }
        if statements.by_database.entry(id).or_default().insert(sql.into(), kind).is_none() {
            statements.bytes += sql.len() + STATEMENT_OVERHEAD;
        }
    }

    /// Evicts the statements of a database that is no longer served.
    pub fn forget_statements(&self, id: DatabaseId) {
        let mut statements = lock(&self.statements);
        if let Some(forgotten) = statements.by_database.remove(&id) {
            statements.bytes -= forgotten.keys().map(|sql| sql.len() + STATEMENT_OVERHEAD).sum::<usize>();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_statements_and_evicts_them_with_their_database() {
        let cache = StatementCache::default();
        let id = DatabaseId::catalogue();
        for n in 0..200_000 {
            cache.set_kind(id, &format!("SELECT {n}"), Kind::Read);
        }
        assert!(lock(&cache.statements).bytes <= CACHE_BYTES_MAX);
        cache.set_kind(id, "SELECT 1", Kind::Read);
        assert_eq!(cache.kind(id, "SELECT 1"), Some(Kind::Read));
        cache.forget_statements(id);
        assert_eq!((cache.kind(id, "SELECT 1"), lock(&cache.statements).bytes), (None, 0));
    }
}
