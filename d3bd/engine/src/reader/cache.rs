//! What readers remember instead of finding it out again: the databases behind names, the accounts, and
//! what statements do.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use d3b::access::Accounts;
use d3b::{DatabaseId, DatabaseName};
use foldhash::HashMap;

/// How many names are cached. When there are more, all are dropped.
const NAMES_MAX: usize = 16_384;

/// How many bytes of statements are cached. When there are more, all are dropped.
const TEXT_BYTES_MAX: usize = 4 << 20;

/// What a cached statement costs beside its text, in bytes.
const TEXT_OVERHEAD: usize = 128;

/// The longest statement that is cached, in bytes.
const TEXT_MAX: usize = 4 << 10;

/// For how many more reads a statement that was slow counts as slow. Then it is tried again, because its arguments or the data
/// may have changed.
const SLOW_FOR: u8 = 32;

/// What a statement does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It can be answered from a snapshot.
    Read,
    /// It must go through the log.
    Write,
}

/// Shared by all clones of [`super::Readers`].
#[derive(Default)]
pub(super) struct Cache {
    /// Counts the changes of the catalogue.
    generation: AtomicU64,
    names: Mutex<Names>,
    /// The accounts, and the generation that they belong to.
    accounts: Mutex<Option<(u64, Arc<Accounts>)>>,
    statements: Mutex<Statements>,
}

#[derive(Default)]
struct Names {
    /// The generation of the catalogue that `ids` belongs to.
    generation: u64,
    ids: HashMap<DatabaseName, DatabaseId>,
}

#[derive(Default)]
struct Statements {
    by_database: HashMap<DatabaseId, HashMap<Box<str>, Properties>>,
    /// The length of all texts, with their overhead.
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Properties {
    kind: Kind,
    /// For how many more reads the statement counts as slow.
    slow: u8,
}

impl Cache {
    /// Invalidates all names and the accounts, because the catalogue has changed. The engine calls this before it publishes the slot of
    /// the change.
    pub fn forget_names(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// The database with a name, if it is cached; else the current generation, which [`Cache::set_id`] needs.
    pub fn id(&self, name: &DatabaseName) -> Result<DatabaseId, u64> {
        let generation = self.generation.load(Ordering::Acquire);
        let names = lock(&self.names);
        let known = names.ids.get(name).filter(|_| names.generation == generation);
        known.copied().ok_or(generation)
    }

    /// Caches the database with a name. `generation` was read before the catalogue was: if the catalogue has changed
    /// since, the entry is ignored.
    pub fn set_id(&self, name: &DatabaseName, id: DatabaseId, generation: u64) {
        let mut names = lock(&self.names);
        if names.generation < generation || names.ids.len() >= NAMES_MAX {
            names.ids.clear();
            names.generation = generation;
        }
        if names.generation == generation {
            names.ids.insert(name.clone(), id);
        }
    }

    /// The accounts, if they are cached; else the current generation, which [`Cache::set_accounts`] needs.
    pub fn accounts(&self) -> Result<Arc<Accounts>, u64> {
        let generation = self.generation.load(Ordering::Acquire);
        match &*lock(&self.accounts) {
            Some((known, accounts)) if *known == generation => Ok(Arc::clone(accounts)),
            Some(_) | None => Err(generation),
        }
    }

    /// Caches the accounts. `generation` was read before the catalogue was.
    pub fn set_accounts(&self, accounts: Arc<Accounts>, generation: u64) {
        let mut cached = lock(&self.accounts);
        if cached.as_ref().is_none_or(|(known, _)| *known <= generation) {
            *cached = Some((generation, accounts));
        }
    }

    /// What a statement does, if it is cached. It depends on the text alone, so a change of the schema does not matter.
    pub fn kind(&self, id: DatabaseId, sql: &str) -> Option<Kind> {
        lock(&self.statements).by_database.get(&id)?.get(sql).map(|properties| properties.kind)
    }

    pub fn set_kind(&self, id: DatabaseId, sql: &str, kind: Kind) {
        self.set(id, sql, Properties { kind, slow: 0 });
    }

    /// Whether a read is likely to be slow. Counts as one read.
    pub fn is_slow(&self, id: DatabaseId, sql: &str) -> bool {
        let mut statements = lock(&self.statements);
        let known = statements.by_database.get_mut(&id).and_then(|statements| statements.get_mut(sql));
        let Some(properties) = known else { return false };
        let slow = properties.slow > 0;
        properties.slow = properties.slow.saturating_sub(1);
        slow
    }

    /// Remembers that a read was slow.
    pub fn set_slow(&self, id: DatabaseId, sql: &str) {
        self.set(id, sql, Properties { kind: Kind::Read, slow: SLOW_FOR });
    }

    fn set(&self, id: DatabaseId, sql: &str, properties: Properties) {
        if sql.len() > TEXT_MAX {
            return;
        }
        let mut statements = lock(&self.statements);
        if statements.bytes + sql.len() + TEXT_OVERHEAD > TEXT_BYTES_MAX {
            *statements = Statements::default();
        }
        if statements.by_database.entry(id).or_default().insert(sql.into(), properties).is_none() {
            statements.bytes += sql.len() + TEXT_OVERHEAD;
        }
    }

    /// Drops the statements of a database that is not served any more.
    pub fn forget_statements(&self, id: DatabaseId) {
        let mut statements = lock(&self.statements);
        if let Some(forgotten) = statements.by_database.remove(&id) {
            statements.bytes -= forgotten.keys().map(|sql| sql.len() + TEXT_OVERHEAD).sum::<usize>();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn a_name_that_was_read_before_the_catalogue_changed_is_not_used() {
        let cache = Cache::default();
        let (name, id) = shop();
        let before = cache.id(&name).unwrap_err();
        cache.set_id(&name, id, before);
        assert_eq!(cache.id(&name), Ok(id));
        cache.forget_names();
        let after = cache.id(&name).unwrap_err();
        cache.set_id(&name, id, before);
        assert_eq!(cache.id(&name), Err(after), "the old generation is ignored");
        let other = DatabaseId::derive(&name, "again");
        cache.set_id(&name, other, after);
        cache.set_id(&name, id, before);
        assert_eq!(cache.id(&name), Ok(other));
    }

    #[test]
    fn statements_are_bounded_and_forgotten_with_their_database() {
        let cache = Cache::default();
        let (_, id) = shop();
        for n in 0..200_000 {
            cache.set_kind(id, &format!("SELECT {n}"), Kind::Read);
        }
        assert!(lock(&cache.statements).bytes <= TEXT_BYTES_MAX);
        cache.set_slow(id, "SELECT 1");
        assert!((0..SLOW_FOR).all(|_| cache.is_slow(id, "SELECT 1")));
        assert!(!cache.is_slow(id, "SELECT 1"), "it is tried again");
        assert_eq!(cache.kind(id, "SELECT 1"), Some(Kind::Read));
        cache.forget_statements(id);
        assert_eq!((cache.kind(id, "SELECT 1"), lock(&cache.statements).bytes), (None, 0));
    }
}
