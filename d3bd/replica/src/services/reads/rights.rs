//! Reads that decide what a client may do.

use std::sync::Arc;
use std::time::Instant;

use d3b::access::{Accounts, TokenOrigin};
use d3b::api::limits::Limits;
use d3b::{ApiError, Author, Code, DatabaseName, Role};
use d3b_engine::reader::Demand;

use super::Reads;
use crate::services::request::client::ClientRequest;
use crate::services::request::options::ReadOptions;

impl Reads {
    /// Returns the accounts and tokens as of a read index.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::read_index`] does, or if the catalogue cannot be read.
    pub async fn accounts(&self, deadline: Instant) -> Result<Arc<Accounts>, ApiError> {
        self.read_index(deadline).await?;
        self.local_accounts().await
    }

    /// Returns the accounts and tokens as of this replica's last applied entry, which may be arbitrarily old.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub async fn local_accounts(&self) -> Result<Arc<Accounts>, ApiError> {
        match self.readers.catalogue.known_accounts() {
            Some(accounts) => Ok(accounts),
            None => Ok(self.look_up(|readers| readers.catalogue.accounts()).await?),
        }
    }

    /// Like [`Self::accounts`], but does not check the rights of the current request. Only for authenticating it.
    ///
    /// # Errors
    ///
    /// Returns `no-quorum`, `not-ready` or `overloaded`. Also fails if the catalogue cannot be read.
    pub async fn latest_accounts(&self, deadline: Instant) -> Result<Arc<Accounts>, ApiError> {
        self.catch_up(deadline).await?;
        self.local_accounts().await
    }

    pub(crate) async fn is_owner_or_admin(
        &self,
        db: &DatabaseName,
        owner: &str,
        author: &Author,
    ) -> Result<bool, ApiError> {
        let is_owner = matches!(&author.identity, d3b::Identity::Account(name) if name.as_str() == owner);
        let rights = self.local_accounts().await?.rights_of(author, d3b::time::now_ms());
        Ok(is_owner || rights.is_some_and(|rights| rights.include(Role::Admin, db)))
    }

    /// Checks that a signed token for `db` was neither revoked nor issued for an earlier database, and returns the name's token
    /// generation. If the token claims a later one, this replica catches up first, and refuses it if they still differ.
    ///
    /// # Errors
    ///
    /// Returns `unauthorized` if it was, or `not-ready` if this replica cannot catch up. Also fails if the catalogue cannot be read.
    pub async fn check_token(
        &self,
        db: &DatabaseName,
        origin: TokenOrigin,
        deadline: Instant,
    ) -> Result<u64, ApiError> {
        let mut current = self.token_generation(db).await?;
        if origin.is_ahead_of(current) {
            let slot = self.catch_up(deadline).await?;
            self.wait(Demand::Quick(Some(db)), slot, deadline).await?;
            current = self.token_generation(db).await?;
        }
        check_generation(db, origin, current).map(|()| current)
    }

    /// Returns the token generation of a name, as of this replica's last applied entry.
    async fn token_generation(&self, db: &DatabaseName) -> Result<u64, ApiError> {
        if let Some(known) = self.readers.catalogue.known_token_generation(db) {
            return Ok(known);
        }
        let db = db.clone();
        Ok(self.look_up(move |readers| readers.catalogue.token_generation(&db)).await?)
    }

    /// Returns the limits on an author's requests for `db`, as of this replica's last applied entry.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub async fn limits(&self, author: &Author, db: &DatabaseName) -> Result<Limits, ApiError> {
        let catalogue = &self.readers.catalogue;
        if author.is_exempt || catalogue.known_accounts().is_some_and(|accounts| !accounts.has_limits) {
            return Ok(Limits::default());
        }
        if let Some(known) = catalogue.known_limits(db) {
            return Ok(known);
        }
        let db = db.clone();
        Ok(self.look_up(move |readers| readers.catalogue.limits(Some(&db))).await?)
    }

    /// Checks that a request's tenant token has not been revoked, and that `db` is not suspended. This replica may have admitted the
    /// request long ago, or while it was lagging.
    pub(crate) async fn recheck(
        &self,
        request: Option<&ClientRequest>,
        db: Option<&DatabaseName>,
    ) -> Result<(), ApiError> {
        let Some(author) = request.and_then(ClientRequest::authorized) else { return Ok(()) };
        self.recheck_author(author, db).await
    }

    /// Like [`Self::recheck`], for an author whose request may have ended.
    pub(crate) async fn recheck_author(&self, author: &Author, db: Option<&DatabaseName>) -> Result<(), ApiError> {
        if let Some(tenant) = author.identity.tenant() {
            check_generation(&tenant.db, tenant.origin, Box::pin(self.token_generation(&tenant.db)).await?)?;
        }
        let Some(db) = db else { return Ok(()) };
        Ok(self.limits(author, db).await?.access.check(Role::Reader, db)?)
    }

    /// `VACUUM ERASE` destroys changes and results that other clients still need, so the writer role is not enough.
    pub(crate) async fn check_may_erase(
        &self,
        db: &DatabaseName,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let options = ReadOptions::linearizable(deadline);
        let owner = self.info(db.clone(), options).await?.owner;
        if self.is_owner_or_admin(db, &owner, author).await? {
            return Ok(());
        }
        let detail = format!("permission denied: only the owner or an admin of {db} may run VACUUM ERASE");
        Err(ApiError::new(Code::Forbidden, detail).with_hint("to reclaim space, run VACUUM").with_db(db.as_str()))
    }
}

fn check_generation(db: &DatabaseName, origin: TokenOrigin, current: u64) -> Result<(), ApiError> {
    let detail = if origin.is_revoked(current) {
        format!("invalid token: the tokens of database {db} were revoked, or it was dropped or renamed")
    } else if origin.is_ahead_of(current) {
        format!("invalid token: database {db} does not have token generation {}", origin.generation)
    } else {
        return Ok(());
    };
    Err(ApiError::new(Code::Unauthorized, detail)
        .with_hint(format!("get a new token; one that an application signs needs the claim \"generation\": {current}")))
}
