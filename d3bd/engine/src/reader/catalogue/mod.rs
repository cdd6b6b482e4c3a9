//! Reads the catalogue: names, accounts, lineages, quotas and sinks.

mod cache;
mod lineage;
mod names;
mod quotas;
mod sinks;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::access::Accounts;
use d3b::api::limits::Limits;
use d3b::{DatabaseId, DatabaseName, Rejection, Slot, lock};
use d3b_sqlite::error::OperationError;
use rusqlite::OptionalExtension as _;
use serde::de::DeserializeOwned;

use super::{CancelToken, CommitProgress, Pool, ReadConnection};
use crate::catalogue::access::LoadedAccounts;
use crate::catalogue::parked;
use crate::database::storage::files::fenced_rejection;
use cache::Cache;

/// How long a check or copy waits for a database's entries to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A database's ID and the slot that gave it its name.
pub type Origin = (DatabaseId, Slot);

/// Reads the catalogue, and caches what every request needs.
pub struct CatalogueReader {
    pool: Arc<Pool>,
    progress: Arc<CommitProgress>,
    names: Cache<DatabaseName, Origin>,
    /// The token generation of each name.
    generations: Cache<DatabaseName, u64>,
    limits: Cache<DatabaseName, Limits>,
    /// The results of [`CatalogueReader::quota`].
    quotas: Cache<DatabaseName, (Option<u64>, bool)>,
    accounts: Cache<(), Arc<Accounts>>,
    /// An earlier state of the accounts, to which a read applies the later changes.
    last_accounts: Mutex<Option<LoadedAccounts>>,
}

impl CatalogueReader {
    pub(super) fn new(pool: Arc<Pool>, progress: Arc<CommitProgress>) -> CatalogueReader {
        CatalogueReader {
            pool,
            progress,
            names: Cache::new(),
            generations: Cache::new(),
            limits: Cache::new(),
            quotas: Cache::new(),
            accounts: Cache::new(),
            last_accounts: Mutex::default(),
        }
    }

    /// Invalidates the caches after a catalogue change. Call it before the change's slot is published.
    pub(crate) fn invalidate(&self, has_changed_accounts: bool) {
        self.names.invalidate();
        self.generations.invalidate();
        self.limits.invalidate();
        self.quotas.invalidate();
        if has_changed_accounts {
            self.accounts.invalidate();
        }
    }

    /// Returns the current accounts if they are cached. Does not block.
    #[must_use]
    pub fn known_accounts(&self) -> Option<Arc<Accounts>> {
        self.accounts.get(&()).ok()
    }

    /// Returns all accounts and tokens. After the first call, it reads only those that have changed.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn accounts(&self) -> Result<Arc<Accounts>, Rejection> {
        self.accounts.get_or_read(&(), || {
            let earlier = lock(&self.last_accounts).clone();
            let loaded = self.pool.read_catalogue(|catalogue| {
                catalogue.snapshot(|catalogue| Ok(LoadedAccounts::read(catalogue, earlier.as_ref())?))
            })?;
            *lock(&self.last_accounts) = Some(loaded.clone());
            Ok(loaded.accounts)
        })
    }

    /// Waits until an existing database has committed its entries up to `slot`. Returns its name, or `None` on timeout.
    pub(crate) fn wait_committed(&self, id: DatabaseId, slot: Slot) -> Option<DatabaseName> {
        let name = self.name_of(id)?;
        self.progress.wait(id, slot, Instant::now() + COMMIT_TIMEOUT).then_some(name)
    }

    /// Checks that this replica serves a database, if it exists.
    ///
    /// # Errors
    ///
    /// Fails with `database-fenced`, or if the catalogue cannot be read.
    pub fn check_served(&self, db: &DatabaseName) -> Result<(), Rejection> {
        let reason = self.resolve(db)?.and_then(|id| self.pool.fenced(id));
        reason.map_or(Ok(()), |reason| Err(fenced_rejection(reason)))
    }

    pub(super) fn read<T>(&self, read: impl Fn(&ReadConnection) -> rusqlite::Result<T>) -> Result<T, Rejection> {
        self.pool.read_catalogue(|connection| Ok(read(connection)?))
    }

    /// Runs `read` on the database that has a name. Fails with `db-not-found` if there is none, or if it was renamed concurrently.
    pub(crate) fn read_database<T>(
        &self,
        db: &DatabaseName,
        token: &CancelToken,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        let (id, named) = self.existing_origin(db)?;
        self.pool.read(id, token, |connection| {
            let value = read(connection)?;
            connection.slot_if_named(named).map(|_| value)
        })
    }

    /// Returns the slot of the first [parked] entry.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn first_parked(&self) -> Result<Option<Slot>, Rejection> {
        self.read(parked::first)
    }

    /// Returns the log record of a [parked] entry.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn parked_record<T: DeserializeOwned>(&self, slot: Slot) -> Result<Option<T>, Rejection> {
        self.read(|catalogue| parked::record(catalogue, slot).optional())
    }
}
