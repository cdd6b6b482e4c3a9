//! An object store with every failure mode seen in real ones.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{ApiError, Code};
use d3b_backup::retention::SETTLE_MS;
use d3b_backup::store::{FolderListing, ListedObject};

use d3b_tests::rng::Random;

#[derive(Default)]
pub(super) struct FaultyStore {
    pub objects: BTreeMap<String, Bytes>,
    /// When each object was last written, by the store's own clock.
    modified_ms: BTreeMap<String, u64>,
    /// How far that clock is ahead. `None` if it stands still.
    pub skew_ms: Option<u64>,
    /// Empty directories are retained, as in a file system.
    folders: BTreeSet<String>,
    pub deleted: BTreeSet<String>,
    /// Objects that will be lost, and when.
    pub doomed: BTreeMap<String, u64>,
    /// Delayed requests and their arrival times. A request without a body is a delete.
    late: Vec<(u64, String, Option<Bytes>)>,
    /// Number of objects lost so far.
    pub losses: u64,
    /// Probability of each fault, per 1,000 requests.
    pub fault_rate: u64,
    pub unavailable_until_ms: u64,
    pub full_until_ms: u64,
    /// A power failure at this time loses the objects created in the preceding minutes.
    pub power_cut_ms: u64,
    pub now_ms: u64,
}

pub(super) fn failure(cause: &str) -> ApiError {
    ApiError::new(Code::NotReady, cause)
}

impl FaultyStore {
    pub fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.doomed.retain(|key, at_ms| {
            if *at_ms <= self.now_ms
                && let Some(bytes) = self.objects.remove(key)
            {
                self.losses += 1;
                self.objects.extend(at_ms.is_multiple_of(2).then(|| (key.clone(), bytes.slice(..bytes.len() / 2))));
            }
            *at_ms > self.now_ms
        });
        for (_, key, bytes) in self.late.extract_if(.., |it| it.0 <= self.now_ms).collect::<Vec<_>>() {
            self.apply(&key, bytes);
        }
    }

    fn apply(&mut self, key: &str, bytes: Option<Bytes>) {
        if let Some(bytes) = bytes {
            self.folders.extend(key.rsplit_once('/').map(|(folder, _)| folder.to_owned()));
            self.deleted.remove(key);
            self.modified_ms.insert(key.to_owned(), self.skew_ms.map_or(0, |skew_ms| self.now_ms + skew_ms));
            self.objects.insert(key.to_owned(), bytes);
        } else if self.objects.remove(key).is_some() {
            self.deleted.insert(key.to_owned());
        }
    }

    /// Puts or deletes an object. Faults never destroy an object that is already durable.
    pub fn write(&mut self, random: &mut Random, key: &str, bytes: Option<Bytes>) -> Result<(), ApiError> {
        if bytes.is_some() && self.now_ms < self.full_until_ms {
            return Err(failure("the store is full"));
        }
        let is_new = bytes.as_ref().is_some_and(|new| self.objects.get(key).is_none_or(|old| old.len() != new.len()));
        if random.per_mille(2 * self.fault_rate) {
            self.late.push((self.now_ms + random.around(SETTLE_MS), key.to_owned(), bytes.clone()));
            if random.percent(50) {
                return Err(failure("the request was delayed"));
            }
        }
        if is_new && random.per_mille(self.fault_rate) {
            self.apply(key, bytes.map(|bytes| bytes.slice(..bytes.len() / 2)));
            return Err(failure("the upload was truncated"));
        }
        self.apply(key, bytes);
        if is_new && self.now_ms < self.power_cut_ms {
            self.doomed.insert(key.to_owned(), self.power_cut_ms);
        } else if is_new && random.per_mille(2 * self.fault_rate) {
            self.doomed.insert(key.to_owned(), self.now_ms + random.below(SETTLE_MS));
        }
        if random.per_mille(self.fault_rate) { Err(failure("the response was lost")) } else { Ok(()) }
    }

    /// Lists objects in random order, with one duplicate.
    pub fn list(&self, random: &mut Random, folder: &str) -> FolderListing {
        let prefix = format!("{folder}/");
        let name = |key: &String| key.strip_prefix(&prefix).map(str::to_owned);
        let objects = self.objects.range(prefix.clone()..).map_while(|(key, bytes)| {
            Some(ListedObject { name: name(key)?, size: bytes.len() as u64, modified_ms: self.modified_ms[key] })
        });
        let mut objects: Vec<_> = objects.filter(|it| !it.name.contains('/')).collect();
        objects.extend(objects.first().cloned());
        objects.sort_by_cached_key(|_| random.word());
        FolderListing { objects, folders: self.folders.iter().rev().filter_map(name).collect() }
    }
}
