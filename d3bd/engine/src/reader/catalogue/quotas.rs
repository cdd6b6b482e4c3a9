//! Reads quotas.

use d3b::{DatabaseName, Rejection};

use super::CatalogueReader;
use crate::catalogue::quotas::CurrentQuotas;

impl CatalogueReader {
    /// Returns the cluster's default quota, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn default_quota(&self) -> Result<Option<u64>, Rejection> {
        self.read(|catalogue| Ok(CurrentQuotas::new(|sql| catalogue.own(sql))?.default_limit()))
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
        self.read(|catalogue| CurrentQuotas::new(|sql| catalogue.own(sql))?.of(db.as_str()))
    }

    /// Returns the quota that a branch of `source` named `db` would get, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn quota_of_branch(&self, db: &DatabaseName, source: &DatabaseName) -> Result<Option<u64>, Rejection> {
        self.read(|catalogue| {
            let mut quotas = CurrentQuotas::new(|sql| catalogue.own(sql))?;
            let from = if quotas.has_smaller(db.as_str(), source.as_str())? { db } else { source };
            Ok(quotas.of(from.as_str())?.0)
        })
    }
}
