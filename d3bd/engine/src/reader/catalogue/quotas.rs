//! Reads quotas.

use d3b::api::limits::LimitKind::Size;
use d3b::api::limits::Limits;
use d3b::{DatabaseName, Rejection};

use super::CatalogueReader;
use crate::catalogue::quotas;

impl CatalogueReader {
    /// Returns the limits for a name, or the cluster defaults. The database need not exist.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn limits(&self, db: Option<&DatabaseName>) -> Result<Limits, Rejection> {
        let read = |name| self.read(|catalogue| quotas::limits(catalogue, name));
        let Some(db) = db else { return read(quotas::DEFAULT) };
        self.limits.get_or_read(db, || if db.is_catalogue() { Ok(Limits::default()) } else { read(db.as_str()) })
    }

    /// Like [`Self::limits`], from the cache only. Does not block.
    #[must_use]
    pub fn known_limits(&self, db: &DatabaseName) -> Option<Limits> {
        self.limits.get(db).ok()
    }

    /// Returns the cluster's default quota, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn default_quota(&self) -> Result<Option<u64>, Rejection> {
        self.read(|catalogue| Ok(quotas::current(catalogue, Size, quotas::DEFAULT)?.0))
    }

    /// Returns the quota for a name in bytes, and whether it is the cluster default. The database need not exist.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn quota(&self, db: &DatabaseName) -> Result<(Option<u64>, bool), Rejection> {
        if db.is_catalogue() {
            return Ok((None, false));
        }
        self.quotas.get_or_read(db, || self.read(|catalogue| quotas::current(catalogue, Size, db.as_str())))
    }

    /// Returns the quota that a branch of `source` named `db` would get, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn quota_of_branch(&self, db: &DatabaseName, source: &DatabaseName) -> Result<Option<u64>, Rejection> {
        self.read(|catalogue| quotas::inherited_limit(catalogue, Size, source, db))
    }
}
