//! Reads quotas and per-database activity. Only the catalogue is opened.

use std::time::Instant;

use d3b::api::DatabaseInfo;
use d3b::api::usage::Usage;
use d3b::{DatabaseId, DatabaseName, Rejection};

use crate::catalogue::quotas::CurrentQuotas;
use crate::reader::Readers;

/// Reads quotas and activity.
#[derive(Debug, Clone, Copy)]
pub struct UsageReader<'r>(pub &'r Readers);

impl UsageReader<'_> {
    /// Returns the cluster's default quota, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn default_quota(self) -> Result<Option<u64>, Rejection> {
        self.0.on_catalogue(|catalogue| Ok(CurrentQuotas::new(|sql| catalogue.own(sql))?.default_limit()))
    }

    /// Returns the quota for a name in bytes, and whether it is the cluster default. The database need not exist.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn quota(self, db: &DatabaseName) -> Result<(Option<u64>, bool), Rejection> {
        if db.is_catalogue() {
            return Ok((None, false));
        }
        self.0.on_catalogue(|catalogue| CurrentQuotas::new(|sql| catalogue.own(sql))?.of(db.as_str()))
    }

    /// Returns the quota that a branch of `source` named `db` would get, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn quota_of_branch(self, db: &DatabaseName, source: &DatabaseName) -> Result<Option<u64>, Rejection> {
        self.0.on_catalogue(|catalogue| {
            let mut quotas = CurrentQuotas::new(|sql| catalogue.own(sql))?;
            let from = if quotas.has_smaller(db.as_str(), source.as_str())? { db } else { source };
            Ok(quotas.of(from.as_str())?.0)
        })
    }

    /// Fills in the quota and activity of each database.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn complete(self, databases: &mut [DatabaseInfo]) -> Result<(), Rejection> {
        self.0.on_database(DatabaseId::catalogue(), crate::reader::deadline(), |catalogue| {
            catalogue.snapshot(|catalogue| {
                let mut quotas = CurrentQuotas::new(|sql| catalogue.own(sql))?;
                for info in databases.iter_mut().filter(|info| info.name != DatabaseName::CATALOGUE) {
                    info.usage.quota = quotas.of(&info.name)?.0;
                    info.usage = info.id.parse().map_or(info.usage, |id| self.with_activity(id, info.usage));
                }
                Ok(())
            })
        })
    }

    /// Returns the few databases that have recently used the most CPU time. Only their activity is filled in.
    #[must_use]
    pub fn busiest(self) -> Vec<(DatabaseName, Usage)> {
        let describe = |id| {
            let name = DatabaseName::new(self.0.name_of(id).ok()??).ok()?;
            Some((name, self.with_activity(id, Usage::default())))
        };
        self.0.activity.busiest(Instant::now()).into_iter().filter_map(describe).collect()
    }

    fn with_activity(self, id: DatabaseId, usage: Usage) -> Usage {
        let counts = self.0.activity.of(id);
        Usage { reads: counts.reads, writes: counts.writes, cpu_us: counts.cpu_ns / 1_000, ..usage }
    }
}
