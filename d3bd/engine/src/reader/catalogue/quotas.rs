//! Reads quotas.

use d3b::{DatabaseName, Rejection};

use super::CatalogueReader;
use crate::catalogue::quotas;

impl CatalogueReader {
    /// Returns the cluster's default quota, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn default_quota(&self) -> Result<Option<u64>, Rejection> {
        self.read(|catalogue| Ok(quotas::current(catalogue, quotas::DEFAULT)?.0))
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
        self.read(|catalogue| quotas::current(catalogue, db.as_str()))
    }

    /// Returns the quota that a branch of `source` named `db` would get, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn quota_of_branch(&self, db: &DatabaseName, source: &DatabaseName) -> Result<Option<u64>, Rejection> {
        self.read(|catalogue| Ok(quotas::current(catalogue, quotas::inherited_from(catalogue, source, db)?)?.0))
    }
}
