//! A copy-on-write value with a cached hash. The model checker clones and hashes the whole cluster at every step,
//! although a step changes very little of it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

/// Equality compares hashes only.
#[derive(Debug, Clone)]
pub struct Hashed<T>(Arc<(T, OnceLock<u64>)>);

pub fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl<T: Hash> Hashed<T> {
    pub fn new(value: T) -> Hashed<T> {
        Hashed(Arc::new((value, OnceLock::new())))
    }

    fn cached_hash(&self) -> u64 {
        let (value, hash) = &*self.0;
        *hash.get_or_init(|| hash_of(value))
    }
}

impl<T> Deref for Hashed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

impl<T: Clone> DerefMut for Hashed<T> {
    fn deref_mut(&mut self) -> &mut T {
        let (value, hash) = Arc::make_mut(&mut self.0);
        hash.take();
        value
    }
}

impl<T: Hash> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.cached_hash().hash(state);
    }
}

impl<T: Hash> PartialEq for Hashed<T> {
    fn eq(&self, other: &Hashed<T>) -> bool {
        self.cached_hash() == other.cached_hash()
    }
}
