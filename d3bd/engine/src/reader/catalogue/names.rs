//! Resolves database names.

use std::time::{Duration, Instant};

use d3b::{Code, DatabaseId, DatabaseName, Rejection, Slot};

use super::{CatalogueReader, Origin};
use crate::catalogue::{live_ids_after, live_name, not_found, released, renamed_at};
use crate::database::keys::inheritance::{drop_queue, incomplete_export};
use crate::database::rows::{InternalSql as _, parse};
use crate::reader::END;

/// How long a lookup waits for a dropped or renamed database to save its idempotency keys.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

impl CatalogueReader {
    /// Returns the database that currently has a name, and the slot that gave it the name.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn origin(&self, name: &DatabaseName) -> Result<Option<Origin>, Rejection> {
        if name.is_catalogue() {
            return Ok(self.known_origin(name));
        }
        let generation = match self.names.get(name) {
            Ok(id) => return Ok(Some(id)),
            Err(generation) => generation,
        };
        let committed = self.progress.committed(name);
        let has_file = |id| self.pool.watermarks.path(id).exists();
        self.read(|catalogue| {
            let sql = "/*d3b*/SELECT id, named_slot, named_slot = from_slot, until_slot FROM sqlite_d3b_history \
                       WHERE name = ? ORDER BY named_slot DESC";
            let mut statement = catalogue.own(sql)?;
            let mut rows = statement.query([name.as_str()])?;
            // Until a replacement's file is built, reads see the database that it replaces.
            let mut replaced_at = None;
            while let Some(row) = rows.next()?
                && row.get::<_, Option<u64>>(3)? == replaced_at
            {
                let origin @ (id, named) = (parse(row, 0)?, Slot(row.get(1)?));
                // The file of a renamed database may not have the writes to its old name yet.
                let is_first_name: bool = row.get(2)?;
                // The earlier writes of a renamed replacement hold back `committed`, although they do not concern this database.
                let has_applied =
                    replaced_at.is_some() && self.pool.watermarks.get(id)?.is_some_and(|it| named <= it.slot);
                if named <= committed || is_first_name && has_file(id) || has_applied || self.pool.fenced(id).is_some()
                {
                    if replaced_at.is_none() {
                        self.names.set(name, origin, generation);
                    }
                    return Ok(Some(origin));
                }
                replaced_at = Some(named.0);
            }
            Ok(None)
        })
    }

    /// Resolves a name to the database that currently has it.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn resolve(&self, name: &DatabaseName) -> Result<Option<DatabaseId>, Rejection> {
        Ok(self.origin(name)?.map(|(id, _)| id))
    }

    /// Resolves a name from the cache only. Does not block.
    #[must_use]
    pub fn known_id(&self, db: &DatabaseName) -> Option<DatabaseId> {
        self.known_origin(db).map(|(id, _)| id)
    }

    /// Like [`Self::resolve`], but fails with `db-not-found`.
    pub(crate) fn existing(&self, db: &DatabaseName) -> Result<DatabaseId, Rejection> {
        self.existing_origin(db).map(|(id, _)| id)
    }

    pub(crate) fn existing_origin(&self, db: &DatabaseName) -> Result<Origin, Rejection> {
        self.origin(db)?.ok_or_else(|| not_found(db))
    }

    /// Returns the IDs of all databases, including the catalogue.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn ids(&self) -> Result<Vec<DatabaseId>, Rejection> {
        Ok(std::iter::once(DatabaseId::catalogue()).chain(self.ids_after(None, u32::MAX)?).collect())
    }

    /// Returns the next `limit` IDs after `after`, in order. The catalogue is not included.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn ids_after(&self, after: Option<DatabaseId>, limit: u32) -> Result<Vec<DatabaseId>, Rejection> {
        self.read(|catalogue| live_ids_after(catalogue, after, limit))
    }

    /// The name of an existing database, if the catalogue can be read.
    #[must_use]
    pub fn name_of(&self, id: DatabaseId) -> Option<DatabaseName> {
        if id == DatabaseId::catalogue() {
            return Some(DatabaseName::catalogue());
        }
        self.live_name(id).ok()?
    }

    /// The name of a user database, or `None` if it has been dropped or replaced.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn live_name(&self, id: DatabaseId) -> Result<Option<DatabaseName>, Rejection> {
        self.read(|catalogue| live_name(catalogue, id))
    }

    /// The name of a database and the slot of its last committed write, if both are known.
    #[must_use]
    pub fn last_write(&self, id: DatabaseId) -> Option<(DatabaseName, Slot)> {
        Some((self.name_of(id)?, self.pool.watermarks.get(id).ok()??.slot))
    }

    /// Returns the slot since which the database currently named `db` has had that name.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn created(&self, db: &str) -> Result<Option<Slot>, Rejection> {
        let sql = "/*d3b*/SELECT named_slot FROM sqlite_d3b_history WHERE name = ? AND until_slot IS NULL";
        self.read(|catalogue| catalogue.find(sql, [db], |row| row.get(0).map(Slot)))
    }

    /// Checks that the catalogue lists a database, even if its file is not ready yet.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, or if the catalogue cannot be read.
    pub fn check_exists(&self, db: &DatabaseName) -> Result<(), Rejection> {
        self.created(db.as_str())?.map(drop).ok_or_else(|| not_found(db))
    }

    /// Checks that this replica may propose a rename onto `name` at Unix time `now_ms`. Replicas without the name's idempotency keys fence
    /// the renamed database, so at least one must have them.
    ///
    /// # Errors
    ///
    /// Returns `database-fenced` if this replica has lost the keys, or takes too long to save them.
    pub fn check_has_keys(&self, name: &DatabaseName, now_ms: u64) -> Result<(), Rejection> {
        let incomplete = || self.read(|catalogue| incomplete_export(catalogue.connection(), name, END, now_ms));
        let Some(slot) = incomplete()? else { return Ok(()) };
        let renamed = self.read(|catalogue| renamed_at(catalogue, slot))?;
        let queue = renamed.map_or_else(|| drop_queue(name, slot), |(id, _)| id);
        self.progress.wait(queue, slot, Instant::now() + EXPORT_TIMEOUT);
        let detail = format!("this replica does not have the idempotency keys of the last database named {name}");
        let hint = format!("nothing was changed; try another replica, or create and drop {name} to discard the keys");
        incomplete()?.map_or(Ok(()), |_| Err(Rejection::new(Code::DatabaseFenced, detail).with_hint(hint)))
    }

    /// Returns the [token generation](d3b::access::TokenOrigin::is_revoked) of a name. The database need not exist.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn token_generation(&self, db: &DatabaseName) -> Result<u64, Rejection> {
        self.generations.get_or_read(db, || self.read(|catalogue| released::generation(catalogue, db.as_str(), END)))
    }

    /// Like [`Self::token_generation`], from the cache only. Does not block.
    #[must_use]
    pub fn known_token_generation(&self, db: &DatabaseName) -> Option<u64> {
        self.generations.get(db).ok()
    }

    /// Like [`Self::origin`], from the cache only. Does not block.
    #[must_use]
    pub fn known_origin(&self, db: &DatabaseName) -> Option<Origin> {
        if db.is_catalogue() { Some((DatabaseId::catalogue(), Slot::ZERO)) } else { self.names.get(db).ok() }
    }
}

#[cfg(test)]
mod tests {
    use d3b::{Code, IdempotencyKey};

    use crate::reader::CancelToken;
    use crate::tests::{Lab, create, name, rename, sql};

    #[test]
    fn metadata_reads_fail_after_a_concurrent_rename() {
        let mut lab = Lab::with_database("shop");
        let readers = lab.engine().readers();
        let shop = name("shop");
        let origin = readers.catalogue.existing_origin(&shop).unwrap();
        lab.one(rename("shop", "store"));
        lab.one_keyed("secret", sql("store", &["CREATE TABLE t(x)"]));
        lab.one(create("shop"));
        // The reads behave as if they had resolved the name before the rename.
        let names = &readers.catalogue.names;
        names.invalidate();
        names.set(&shop, origin, names.get(&shop).unwrap_err());
        let token = CancelToken::detached();
        let errors = [
            readers.metadata.database(&shop, &token).err(),
            readers.metadata.missing(&shop, &token).err(),
            readers.metadata.request(&shop, &IdempotencyKey::new("secret").unwrap(), &token).err(),
            readers.metadata.latest_key(&shop, "s", &token).err(),
        ];
        assert_eq!(errors.map(|error| error.map(|it| it.code)), [Some(Code::DatabaseNotFound); 4]);
    }
}
