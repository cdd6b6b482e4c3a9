//! Repair of one database. Its file is damaged, or holds other data than those of a majority, so the engine has stopped
//! serving it. A copy from another replica takes the place of the file:
//!
//! 1. [`Engine::begin_repair`]: from now on, the entries for the database wait in the background.
//! 2. Another replica copies its database, which has applied every entry before those
//!    ([`Readers::copy_database`](crate::Readers::copy_database)).
//! 3. [`Engine::end_repair`] puts the copy in place and applies the entries that have waited. The database skips those that
//!    the copy contains.
//!
//! The other databases go on meanwhile. If the waiting entries take too much memory, the engine gives the repair up.

use std::path::Path;

use d3b::{DatabaseId, Slot};
use d3b_sqlite::connection;

use super::Engine;
use super::error::sqlite_failed;
use crate::catalogue::install;
use crate::database::fingerprint::Fingerprint;
use crate::error::{DatabaseError, Fatal};
use crate::planted::{self, Planted};
use crate::{catalogue, database};

impl Engine {
    /// Begins the repair of a database that is not served. Returns the last slot that its entries do not wait for: a copy must
    /// contain every entry up to it. Returns `None` if the database is served, was dropped, or is still in use.
    ///
    /// # Errors
    /// The catalogue cannot be read.
    pub fn begin_repair(&mut self, id: DatabaseId) -> Result<Option<Slot>, Fatal> {
        let exists = catalogue::exists(&self.catalogue, id);
        let exists = exists.map_err(|error| sqlite_failed(error, self.visible, DatabaseId::catalogue()))?;
        if !exists || self.databases.fenced(id).is_none() || self.background.has(id) {
            return Ok(None);
        }
        self.background.hold(id, self.visible.next());
        Ok(Some(self.visible))
    }

    /// Ends the repair that began with `after`, the slot that [`Engine::begin_repair`] returned. Takes the file `copy`, which
    /// must be in the directory of the databases. Without a copy, the database stays out of service. Returns the last slot that
    /// has changed the copy, and the fingerprint after it; `None` if the engine has given the repair up, or cannot use the copy.
    ///
    /// The next call of [`Engine::apply`] returns the results of the entries that have waited.
    ///
    /// # Errors
    /// The replica must stop.
    pub fn end_repair(
        &mut self,
        id: DatabaseId,
        after: Slot,
        copy: Option<&Path>,
    ) -> Result<Option<(Slot, Fingerprint)>, Fatal> {
        let held_after = self.background.held_after(id);
        if held_after.is_none() || held_after != Some(after) && !planted::breaks(Planted::OldCopyAccepted) {
            return Ok(None);
        }
        let found = copy.map(|copy| {
            connection::open_immutable(copy)
                .map_err(DatabaseError::from)
                .and_then(|copy| database::read_state(&copy, id))
        });
        let (Some(copy), Some(Ok(state))) = (copy, &found) else {
            if let Some(Err(problem)) = found {
                tracing::warn!(database = %id, ?problem, "the copy of a database cannot be used");
            }
            self.give_repair_up(id);
            return Ok(None);
        };
        // This also ends the transaction of the catalogue.
        self.commit_held()?;
        let directory = self.databases.directory().to_owned();
        let path = database::path(&directory, id);
        install::remove(&path)
            .and_then(|()| std::fs::rename(copy, &path))
            .and_then(|()| install::sync_directory(&directory))
            .map_err(|source| Fatal::Io { slot: self.visible, path: path.clone(), source })?;
        self.databases.forget(id);
        let forgotten = self.catalogue.begin().and_then(|()| {
            catalogue::clear_fenced(&self.catalogue, id)?;
            self.catalogue.commit()
        });
        forgotten.map_err(|error| sqlite_failed(error, self.visible, DatabaseId::catalogue()))?;
        self.background.remove(id).into_iter().for_each(|entry| self.push(id, entry));
        // Readers wait until the entries are applied.
        self.repaired.push(id);
        self.commit()?;
        tracing::info!(database = %id, %after, "a database was repaired with the copy of another replica");
        Ok(Some((state.slot, state.fingerprint)))
    }

    /// Ends a repair without a copy. The entries that have waited are not applied, so a later repair needs a newer copy.
    pub(super) fn give_repair_up(&mut self, id: DatabaseId) {
        // The database is not served, so they are rejected.
        self.background.remove(id).into_iter().for_each(|entry| self.push(id, entry));
    }
}
