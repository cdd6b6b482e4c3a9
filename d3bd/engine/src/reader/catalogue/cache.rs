//! Read-side caches: name resolution, accounts and statement classification.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use d3b::access::Accounts;
use d3b::{DatabaseId, DatabaseName, Slot, lock};
use foldhash::HashMap;

use crate::catalogue::access::LoadedAccounts;

/// Capacity of the name cache. It is cleared when full.
const NAMES_MAX: usize = 16_384;

/// Capacity of the statement cache, in bytes. It is cleared when full.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// Overhead per cached statement, in bytes.
const STATEMENT_OVERHEAD: usize = 128;

/// Maximum length of a cached statement, in bytes.
const SQL_BYTES_MAX: usize = 4 << 10;

/// Number of reads for which a slow statement skips the non-blocking path. It is then tried again, because its
/// arguments or the data may have changed.
const SLOW_FOR: u8 = 32;

/// A database's ID and the slot that gave it its name.
pub type Origin = (DatabaseId, Slot);

/// Whether a statement reads or writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It can be served from a snapshot.
    Read,
    /// The statement must be replicated through the log.
    Write,
}

/// Shared by all clones of [`super::Readers`].
#[derive(Default)]
pub(crate) struct Cache {
    /// Incremented on every catalogue change.
    generation: AtomicU64,
    names: Mutex<Names>,
    /// When each name was last released, with the generation that the map was read at.
    releases: Mutex<(u64, HashMap<DatabaseName, Option<u64>>)>,
    /// Incremented on every change of accounts or tokens.
    accounts_generation: AtomicU64,
    /// The accounts, with the generation they were read at.
    accounts: Mutex<Option<(u64, LoadedAccounts)>>,
    statements: Mutex<Statements>,
}

#[derive(Default)]
struct Names {
    /// The catalogue generation that `ids` was read at.
    generation: u64,
    ids: HashMap<DatabaseName, Origin>,
}

#[derive(Default)]
struct Statements {
    by_database: HashMap<DatabaseId, HashMap<Box<str>, Properties>>,
    /// Total size of the cached SQL, including overhead.
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Properties {
    kind: Kind,
    /// Number of remaining reads for which the statement is treated as slow.
    slow: u8,
}

impl Cache {
    /// Invalidates the names after a catalogue change. The engine calls this before it publishes the
    /// change's slot.
    pub fn forget_names(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Like [`Cache::forget_names`], after a change of accounts or tokens.
    pub fn forget_accounts(&self) {
        self.accounts_generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the cached ID for a name or, on a miss, the current generation to pass to [`Cache::set_id`].
    ///
    /// # Errors
    ///
    /// Returns the current generation on a cache miss.
    pub fn id(&self, name: &DatabaseName) -> Result<Origin, u64> {
        let generation = self.generation.load(Ordering::Acquire);
        let names = lock(&self.names);
        let known = names.ids.get(name).filter(|_| names.generation == generation);
        known.copied().ok_or(generation)
    }

    /// Caches the ID for a name. `generation` must have been read before the catalogue; if the catalogue has changed
    /// since, the entry is ignored.
    pub fn set_id(&self, name: &DatabaseName, id: Origin, generation: u64) {
        let mut names = lock(&self.names);
        if names.generation < generation || names.ids.len() >= NAMES_MAX {
            names.ids.clear();
            names.generation = generation;
        }
        if names.generation == generation {
            names.ids.insert(name.clone(), id);
        }
    }

    /// Like [`Cache::id`], for the time at which a name was last released.
    ///
    /// # Errors
    ///
    /// Returns the current generation on a cache miss.
    pub fn release(&self, name: &DatabaseName) -> Result<Option<u64>, u64> {
        let generation = self.generation.load(Ordering::Acquire);
        let (known, times) = &*lock(&self.releases);
        times.get(name).filter(|_| *known == generation).copied().ok_or(generation)
    }

    /// Like [`Cache::set_id`], for the time at which a name was last released.
    pub fn set_release(&self, name: &DatabaseName, time_ms: Option<u64>, generation: u64) {
        let (known, times) = &mut *lock(&self.releases);
        if *known < generation || times.len() >= NAMES_MAX {
            times.clear();
            *known = generation;
        }
        if *known == generation {
            times.insert(name.clone(), time_ms);
        }
    }

    /// Returns the cached accounts or, on a miss, the current generation to pass to [`Cache::set_accounts`].
    ///
    /// # Errors
    ///
    /// Returns the current generation on a cache miss.
    pub fn accounts(&self) -> Result<Arc<Accounts>, u64> {
        let generation = self.accounts_generation.load(Ordering::Acquire);
        match &*lock(&self.accounts) {
            Some((known, loaded)) if *known == generation => Ok(Arc::clone(&loaded.accounts)),
            Some(_) | None => Err(generation),
        }
    }

    /// Returns the cached accounts, even if they are outdated.
    pub fn last_accounts(&self) -> Option<LoadedAccounts> {
        lock(&self.accounts).as_ref().map(|(_, loaded)| loaded.clone())
    }

    /// Caches the accounts. `generation` must have been read before the catalogue.
    pub fn set_accounts(&self, accounts: LoadedAccounts, generation: u64) {
        let mut cached = lock(&self.accounts);
        if cached.as_ref().is_none_or(|(known, _)| *known <= generation) {
            *cached = Some((generation, accounts));
        }
    }

    /// Returns a statement's cached classification. It depends only on the SQL text, so schema changes do not
    /// invalidate it.
    pub fn kind(&self, id: DatabaseId, sql: &str) -> Option<Kind> {
        lock(&self.statements).by_database.get(&id)?.get(sql).map(|properties| properties.kind)
    }

    pub fn set_kind(&self, id: DatabaseId, sql: &str, kind: Kind) {
        self.set(id, sql, Properties { kind, slow: 0 });
    }

    /// Whether a read is likely to be slow. Each call decrements the statement's slow counter.
    pub fn is_slow(&self, id: DatabaseId, sql: &str) -> bool {
        let mut statements = lock(&self.statements);
        let known = statements.by_database.get_mut(&id).and_then(|statements| statements.get_mut(sql));
        let Some(properties) = known else { return false };
        let slow = properties.slow > 0;
        properties.slow = properties.slow.saturating_sub(1);
        slow
    }

    /// Marks a read as slow.
    pub fn set_slow(&self, id: DatabaseId, sql: &str) {
        self.set(id, sql, Properties { kind: Kind::Read, slow: SLOW_FOR });
    }

    fn set(&self, id: DatabaseId, sql: &str, properties: Properties) {
        if sql.len() > SQL_BYTES_MAX {
            return;
        }
        let mut statements = lock(&self.statements);
        if statements.bytes + sql.len() + STATEMENT_OVERHEAD > CACHE_BYTES_MAX {
            *statements = Statements::default();
        }
        if statements.by_database.entry(id).or_default().insert(sql.into(), properties).is_none() {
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

    fn shop() -> (DatabaseName, DatabaseId) {
        let name = DatabaseName::new("shop").unwrap();
        let id = DatabaseId::derive(&name, "");
        (name, id)
    }

    #[test]
    fn ignores_name_read_before_catalogue_change() {
        let cache = Cache::default();
        let (name, id) = shop();
        let before = cache.id(&name).unwrap_err();
        cache.set_id(&name, (id, Slot(1)), before);
        assert_eq!(cache.id(&name), Ok((id, Slot(1))));
        cache.forget_names();
        let after = cache.id(&name).unwrap_err();
        cache.set_id(&name, (id, Slot(1)), before);
        assert_eq!(cache.id(&name), Err(after), "the old generation is ignored");
        let other = DatabaseId::derive(&name, "again");
        cache.set_id(&name, (other, Slot(2)), after);
        cache.set_id(&name, (id, Slot(1)), before);
        assert_eq!(cache.id(&name), Ok((other, Slot(2))));
    }

    #[test]
    fn bounds_statements_and_evicts_them_with_their_database() {
        let cache = Cache::default();
        let (_, id) = shop();
        for n in 0..200_000 {
            cache.set_kind(id, &format!("SELECT {n}"), Kind::Read);
        }
        assert!(lock(&cache.statements).bytes <= CACHE_BYTES_MAX);
        cache.set_slow(id, "SELECT 1");
        assert!((0..SLOW_FOR).all(|_| cache.is_slow(id, "SELECT 1")));
        assert!(!cache.is_slow(id, "SELECT 1"), "the statement is tried again");
        assert_eq!(cache.kind(id, "SELECT 1"), Some(Kind::Read));
        cache.forget_statements(id);
        assert_eq!((cache.kind(id, "SELECT 1"), lock(&cache.statements).bytes), (None, 0));
    }
}
