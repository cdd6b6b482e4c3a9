//! Caches what was read from the catalogue, until it changes.

use std::hash::Hash;
use std::sync::Mutex;

use d3b::lock;
use foldhash::HashMap;

/// Capacity of a cache. It is cleared when full.
const ENTRIES_MAX: usize = 16_384;

/// The entries, and a generation that counts the invalidations.
pub(super) struct Cache<K, V>(Mutex<(HashMap<K, V>, u64)>);

impl<K: Hash + Eq + Clone, V: Clone> Cache<K, V> {
    pub fn new() -> Self {
        Cache(Mutex::default())
    }

    pub fn invalidate(&self) {
        let (entries, generation) = &mut *lock(&self.0);
        *entries = HashMap::default();
        *generation += 1;
    }

    /// # Errors
    ///
    /// On a miss, returns the generation to pass to [`Cache::set`].
    pub fn get(&self, key: &K) -> Result<V, u64> {
        let (entries, generation) = &*lock(&self.0);
        entries.get(key).cloned().ok_or(*generation)
    }

    /// # Errors
    ///
    /// Fails if the value is not cached and `read` fails.
    pub fn get_or_read<E>(&self, key: &K, read: impl FnOnce() -> Result<V, E>) -> Result<V, E> {
        self.get(key).or_else(|generation| read().inspect(|value| self.set(key, value.clone(), generation)))
    }

    /// Caches a value that was read after the miss in generation `read_in`, unless the catalogue has changed since.
    pub fn set(&self, key: &K, value: V, read_in: u64) {
        let (entries, generation) = &mut *lock(&self.0);
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        if *generation == read_in {
            entries.insert(key.clone(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::{DatabaseId, DatabaseName, Slot};

    use super::*;

    fn shop() -> (DatabaseName, DatabaseId) {
        let name = DatabaseName::new("shop").unwrap();
        let id = DatabaseId::derive(&name, "");
        (name, id)
    }

    #[test]
    fn ignores_name_read_before_catalogue_change() {
        let cache = Cache::new();
        let (name, id) = shop();
        let before = cache.get(&name).unwrap_err();
        cache.set(&name, (id, Slot(1)), before);
        assert_eq!(cache.get(&name), Ok((id, Slot(1))));
        cache.invalidate();
        let after = cache.get(&name).unwrap_err();
        cache.set(&name, (id, Slot(1)), before);
        assert_eq!(cache.get(&name), Err(after), "the old generation is ignored");
        let other = DatabaseId::derive(&name, "again");
        cache.set(&name, (other, Slot(2)), after);
        cache.set(&name, (id, Slot(1)), before);
        assert_eq!(cache.get(&name), Ok((other, Slot(2))));
    }
}
