//! Reads the accounts and tokens, for the checks of requests.

use std::sync::Arc;

use d3b::access::{Account, Accounts, NewToken, PasswordHash, Token};
use d3b::{Digest, Rejection, Slot};
use rusqlite::{OptionalExtension, Row};

use super::Readers;
use super::connection::ReadConnection;
use crate::catalogue::access::{name_of, rights_at};

impl Readers {
    /// The accounts as of the latest change of the catalogue, if they are cached. Does not block.
    #[must_use]
    pub fn known_accounts(&self) -> Option<Arc<Accounts>> {
        self.shared.cache.accounts().ok()
    }

    /// All accounts and tokens.
    ///
    /// # Errors
    /// The catalogue cannot be read.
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
    // The statements may see different commits. The rest must be as new as this slot, or newer.
    let sql = "/*d3b*/SELECT changed FROM sqlite_d3b_revoked";
    let changed = catalogue.own(sql)?.query_row([], |row| row.get(0)).optional()?.map_or(Slot::ZERO, Slot);
    let account = |row: &Row<'_>| {
        let account =
            Account { password: PasswordHash(row.get(1)?), rights: rights_at(row, 2)?, created_ms: row.get(3)? };
        Ok((name_of(row, 0)?, account))
    };
    let sql = "/*d3b*/SELECT name, password, rights, created_ms FROM sqlite_d3b_accounts";
    let by_name = catalogue.own(sql)?.query_map([], account)?.collect::<rusqlite::Result<_>>()?;
    let token = |row: &Row<'_>| {
        let secret = Digest(row.get(2)?);
        let (id, account, note) = (row.get(0)?, name_of(row, 1)?, row.get(3)?);
        let new = NewToken { id, account, secret, note, expires_ms: row.get(5)?, is_session: row.get(6)? };
        Ok((secret, Token { new, created_ms: row.get(4)? }))
    };
    let sql = "/*d3b*/SELECT id, account, secret, note, created_ms, expires_ms, is_session FROM sqlite_d3b_tokens";
    let tokens = catalogue.own(sql)?.query_map([], token)?.collect::<rusqlite::Result<_>>()?;
    Ok(Accounts { changed, by_name, tokens })
}
