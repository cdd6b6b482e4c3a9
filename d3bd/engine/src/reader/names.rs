//! Resolves database names.

use d3b::access::Tenant;
use d3b::{DatabaseId, DatabaseName, Rejection, Slot};

use super::Readers;
use super::cache::Origin;
use crate::catalogue::{id_of, released};
use crate::database;

/// Read access to the catalogue's names.
#[derive(Debug, Clone, Copy)]
pub struct NameReader<'r>(pub &'r Readers);

impl NameReader<'_> {
    /// Returns the database that currently has a name, and the slot that created it.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn origin(self, name: &DatabaseName) -> Result<Option<Origin>, Rejection> {
        if name.is_catalogue() {
            return Ok(self.known_origin(name));
        }
        let generation = match self.0.shared.cache.id(name) {
            Ok(id) => return Ok(Some(id)),
            Err(generation) => generation,
        };
        let committed = self.0.progress().committed(name);
        let history = self.0.on_catalogue(|catalogue| {
            let sql =
                "/*d3b*/SELECT id, from_slot, until_slot FROM sqlite_d3b_history WHERE name = ? ORDER BY from_slot DESC";
            let read = |row: &rusqlite::Row<'_>| Ok((id_of(row, 0)?, Slot(row.get(1)?), row.get::<_, Option<u64>>(2)?));
            catalogue.own(sql)?.query_map([name.as_str()], read)?.collect::<rusqlite::Result<Vec<_>>>()
        })?;
        // Until a replacement's file is built, reads see the database that it replaces.
        let mut replaced_at = None;
        for (id, from, until) in history {
            if until != replaced_at {
                break;
            }
            if from <= committed || database::path(self.0.directory(), id).exists() || self.0.fenced(id).is_some() {
                if until.is_none() {
                    self.0.shared.cache.set_id(name, (id, from), generation);
                }
                return Ok(Some((id, from)));
            }
            replaced_at = Some(from.0);
        }
        Ok(None)
    }

    /// Whether a tenant token was issued before its database was dropped or renamed.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn is_outdated(self, tenant: &Tenant) -> Result<bool, Rejection> {
        let cache = &self.0.shared.cache;
        let generation = match cache.release(&tenant.db) {
            Ok(released_ms) => return Ok(tenant.predates(released_ms)),
            Err(generation) => generation,
        };
        let end = Slot(i64::MAX.unsigned_abs());
        let released_ms =
            self.0.on_catalogue(|catalogue| released::last_before(|sql| catalogue.own(sql), &tenant.db, end))?;
        cache.set_release(&tenant.db, released_ms, generation);
        Ok(tenant.predates(released_ms))
    }

    /// Like [`Self::is_outdated`], from the cache only. Does not block.
    #[must_use]
    pub fn known_is_outdated(self, tenant: &Tenant) -> Option<bool> {
        self.0.shared.cache.release(&tenant.db).ok().map(|released_ms| tenant.predates(released_ms))
    }

    /// Like [`Self::origin`], from the cache only. Does not block.
    #[must_use]
    pub fn known_origin(self, db: &DatabaseName) -> Option<Origin> {
        if db.is_catalogue() { Some((DatabaseId::catalogue(), Slot::ZERO)) } else { self.0.shared.cache.id(db).ok() }
    }
}
