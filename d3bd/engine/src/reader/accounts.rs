//! Reads accounts and tokens for request authentication.

use std::sync::Arc;

use d3b::access::Accounts;
use d3b::{Rejection, Slot};
use rusqlite::OptionalExtension;

use super::Readers;
use super::connection::ReadConnection;
use crate::catalogue::access;

impl Readers {
    /// Returns the current accounts if they are cached. Does not block.
    #[must_use]
    pub fn known_accounts(&self) -> Option<Arc<Accounts>> {
        self.shared.cache.accounts().ok()
    }

    /// Returns all accounts and tokens.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn accounts(&self) -> Result<Arc<Accounts>, Rejection> {
        let generation = match self.shared.cache.accounts() {
            Ok(accounts) => return Ok(accounts),
            Err(generation) => generation,
        };
        let accounts = Arc::new(self.on_catalogue(read)?);
        self.shared.cache.set_accounts(Arc::clone(&accounts), generation);
        Ok(accounts)
    }
}

fn read(catalogue: &ReadConnection) -> rusqlite::Result<Accounts> {
    // The statements may see different commits. Reading the slot first ensures that the accounts are at least as new.
    let sql = "/*d3b*/SELECT changed FROM sqlite_d3b_revoked";
    let changed = catalogue.own(sql)?.query_row([], |row| row.get(0)).optional()?.map_or(Slot::ZERO, Slot);
    Ok(Accounts { changed, ..access::load(|sql| catalogue.own(sql))? })
}
