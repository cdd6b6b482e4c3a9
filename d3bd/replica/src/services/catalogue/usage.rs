//! Storage quotas and per-database usage.

use std::time::Instant;

use d3b::api::ByteSize;
use d3b::api::usage::{QuotaInfo, QuotaSetting, Usage, quota_exceeded};
use d3b::lineage::RestoreOrigin;
use d3b::{ApiError, BlobReference, CatalogueChange, CatalogueOperation, Code, DatabaseName, Operation, Slot};
use d3b_engine::MEDIA_ROW_BYTES;
use d3b_engine::reader::UsageReader;

use crate::services::{Handle, Level, ReadOptions, WriteOptions, about};
use crate::tasks::blocking::blocking;

/// Reads and sets quotas, and reports usage.
#[derive(Clone, Copy)]
pub struct UsageApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl UsageApi<'_> {
    /// Returns a database's quota and how much of it is used.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn quota(self, db: DatabaseName, options: ReadOptions) -> Result<QuotaInfo, ApiError> {
        self.handle
            .on_database(db, options, |readers, db, _| {
                let used = readers.describe().database(db).map_err(|rejection| about(db, rejection))?.usage.stored();
                let (size, is_default) = UsageReader(readers).quota(db)?;
                let warning = size.filter(|size| used > *size).map(|size| {
                    format!(
                        "database {db} already uses {}, which exceeds its quota of {}; writes that add data will fail",
                        ByteSize(used),
                        ByteSize(size)
                    )
                });
                Ok(QuotaInfo { size, is_default, used, warning })
            })
            .await
    }

    /// Returns the cluster's default quota, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn default_quota(self, options: ReadOptions) -> Result<Option<u64>, ApiError> {
        let read = |readers: &_, _: &_, _: &_| Ok(UsageReader(readers).default_quota()?);
        self.handle.on_database(DatabaseName::catalogue(), options, read).await
    }

    /// Sets the quota of a database, or the cluster default. Returns the slot after which it applies.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or `forbidden` unless the author is an admin of all databases. Also fails if the cluster is
    /// unavailable.
    pub async fn set_quota(
        self,
        db: Option<DatabaseName>,
        setting: QuotaSetting,
        options: WriteOptions,
    ) -> Result<Slot, ApiError> {
        let name = db.clone().unwrap_or_else(DatabaseName::catalogue);
        let written = self.handle.write(Operation::Catalogue(CatalogueOperation::Quota { db, setting }), options).await;
        Ok(written.map_err(|error| error.with_db(name.as_str()))?.slot)
    }

    /// Returns the activity of the few databases that have recently used the most CPU time on this replica.
    pub async fn busiest(self) -> Vec<(DatabaseName, Usage)> {
        let readers = self.handle.parts().readers.clone();
        blocking(move || UsageReader(&readers).busiest()).await.unwrap_or_default()
    }

    /// Rejects a database file that exceeds its quota, unless it replaces a larger database. `size` is its logical size in
    /// bytes. If that is unknown, measures the file and extends `deadline` by the time that takes.
    ///
    /// The catalogue decides an upload's outcome without reading the file, so this runs before the entry is proposed.
    pub(crate) async fn check_file(
        self,
        change: &CatalogueChange,
        size: Option<u64>,
        deadline: &mut Instant,
    ) -> Result<(), ApiError> {
        let (db, blob, origin) = match change {
            CatalogueChange::Upload { name, blob: Some(blob), .. } if blob.size > 0 => (name, blob, None),
            CatalogueChange::RestoreDatabase { name, blob, origin, .. } => (name, blob, Some(&**origin)),
            _ => return Ok(()),
        };
        let keeps_media = origin.is_none();
        let handle = self.handle;
        handle.read_index(*deadline).await?;
        let readers = handle.parts().readers.clone();
        let name = db.clone();
        let parent = if let Some(RestoreOrigin::Branch(parent)) = origin { Some(parent.name.clone()) } else { None };
        let find_quota = move || match parent {
            Some(parent) => UsageReader(&readers).quota_of_branch(&name, &parent),
            None => UsageReader(&readers).quota(&name).map(|(quota, _)| quota),
        };
        let Some(quota) = blocking(find_quota).await?? else { return Ok(()) };
        let started_at = Instant::now();
        let mut size = match size {
            Some(size) => size,
            None => self.measure(blob).await?,
        };
        *deadline += started_at.elapsed();
        // A replacement may be the remedy for a database that is stuck, so this does not wait for its writes.
        let level = Level::Stale { max_staleness: None };
        let options = ReadOptions { level, deadline: *deadline, result_bytes_max: None };
        let before = match handle.databases().info(db.clone(), options).await {
            Ok(before) => Some(before),
            Err(error) if matches!(error.code, Code::DatabaseNotFound | Code::DatabaseFenced) => None,
            Err(error) => return Err(error),
        };
        if let Some(before) = before.as_ref().filter(|_| keeps_media) {
            size = size.saturating_add(before.usage.media_bytes + before.media * MEDIA_ROW_BYTES.unsigned_abs());
        }
        if size <= quota.max(before.map_or(0, |before| before.usage.stored())) {
            return Ok(());
        }
        Err(about(db, quota_exceeded(db, size, quota)))
    }

    async fn measure(self, blob: &BlobReference) -> Result<u64, ApiError> {
        let parts = self.handle.parts();
        let _pin = parts.pin_blob(blob)?;
        let unreadable = |cause: String| ApiError::new(Code::Internal, format!("cannot measure the file: {cause}"));
        let path = parts.blobs.path(&blob.digest).ok_or_else(|| unreadable("it is missing".to_owned()))?;
        blocking(move || d3b_engine::size_of_file(&path)).await?.map_err(|error| unreadable(error.to_string()))
    }
}
