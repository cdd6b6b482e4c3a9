//! Reads accounts and tokens for request authentication.

use std::sync::Arc;

use d3b::access::Accounts;
use d3b::{DatabaseId, Rejection};

use crate::catalogue::access::LoadedAccounts;
use crate::reader::{Readers, deadline};

impl Readers {
    /// Returns the current accounts if they are cached. Does not block.
    #[must_use]
    pub fn known_accounts(&self) -> Option<Arc<Accounts>> {
        self.shared.cache.accounts().ok()
    }

    /// Returns all accounts and tokens. After the first call, it reads only those that have changed.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn accounts(&self) -> Result<Arc<Accounts>, Rejection> {
        let generation = match self.shared.cache.accounts() {
            Ok(accounts) => return Ok(accounts),
            Err(generation) => generation,
        };
        let earlier = self.shared.cache.last_accounts();
        let loaded = self.on_database(DatabaseId::catalogue(), deadline(), |catalogue| {
            catalogue.snapshot(|catalogue| Ok(LoadedAccounts::read(|sql| catalogue.own(sql), earlier.as_ref())?))
        })?;
        self.shared.cache.set_accounts(loaded.clone(), generation);
        Ok(loaded.accounts)
    }
}
