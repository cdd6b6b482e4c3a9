//! Resolves database names.

use d3b::access::Tenant;
use d3b::{DatabaseId, DatabaseName, Rejection, Slot};

use super::cache::Origin;
use crate::catalogue::{id_of, released};
use crate::database;
use crate::reader::Readers;

/// Read access to the catalogue's names.
#[derive(Debug, Clone, Copy)]
pub struct NameReader<'r>(pub &'r Readers);

impl NameReader<'_> {
    /// Returns the database that currently has a name, and the slot that gave it the name.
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
        let has_file = |id| database::path(self.0.directory(), id).exists();
        self.0.on_catalogue(|catalogue| {
            let sql = "/*d3b*/SELECT id, named_slot, named_slot = from_slot, until_slot FROM sqlite_d3b_history \
                       WHERE name = ? ORDER BY named_slot DESC";
            let mut statement = catalogue.own(sql)?;
            let mut rows = statement.query([name.as_str()])?;
            // Until a replacement's file is built, reads see the database that it replaces.
            let mut replaced_at = None;
            while let Some(row) = rows.next()?
                && row.get::<_, Option<u64>>(3)? == replaced_at
            {
                let origin @ (id, named) = (id_of(row, 0)?, Slot(row.get(1)?));
                // The file of a renamed database may not have the writes to its old name yet.
                let is_first_name: bool = row.get(2)?;
                if named <= committed || is_first_name && has_file(id) || self.0.fenced(id).is_some() {
                    if replaced_at.is_none() {
                        self.0.shared.cache.set_id(name, origin, generation);
                    }
                    return Ok(Some(origin));
                }
                replaced_at = Some(named.0);
            }
            Ok(None)
        })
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
