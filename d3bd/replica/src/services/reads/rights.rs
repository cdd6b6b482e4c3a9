//! Reads that decide what a client may do.

use std::sync::Arc;
use std::time::Instant;

use d3b::access::{Accounts, Tenant};
use d3b::api::limits::Limits;
use d3b::{ApiError, Author, Code, DatabaseName, Role};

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

    /// Checks, as of this replica's last applied entry, that a tenant token was neither revoked nor issued for an earlier database.
    ///
    /// # Errors
    ///
    /// Returns `unauthorized` if it was. Also fails if the catalogue cannot be read.
    pub async fn check_tenant(&self, tenant: &Tenant) -> Result<(), ApiError> {
        let readers = &self.readers;
        let is_outdated = match readers.catalogue.known_is_outdated(tenant) {
            Some(known) => known,
            None => {
                let tenant = tenant.clone();
                self.look_up(move |readers| readers.catalogue.is_outdated(&tenant)).await?
            }
        };
        if !is_outdated {
            return Ok(());
        }
        let detail = format!(
            "invalid token: it was revoked, or database {} was dropped or renamed after it was issued",
            tenant.db
        );
        Err(ApiError::new(Code::Unauthorized, detail)
            .with_hint("if the database exists, sign a new token with the current time in its \"iat\" claim"))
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

    /// Checks that `db` can store the idempotency key of a write, as of this replica's last applied entry.
    pub(crate) async fn check_key_space(&self, db: DatabaseName) -> Result<(), ApiError> {
        if !self.readers.metadata.has_many_keys(&db) {
            return Ok(());
        }
        let driver = Arc::clone(&self.driver);
        Ok(self.look_up(move |readers| readers.metadata.check_key_space(&db, driver.log_time_ms()?)).await?)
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
            Box::pin(self.check_tenant(tenant)).await?;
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
