//! Storage quotas and per-database usage.

use std::sync::Arc;
use std::time::Instant;

use d3b::api::ByteSize;
use d3b::api::limits::Limits;
use d3b::api::usage::{QuotaInfo, Usage, quota_exceeded};
use d3b::lineage::RestoreOrigin;
use d3b::{ApiError, BlobReference, CatalogueChange, Code, DatabaseName, Slot};
use d3b_engine::{MEDIA_ROW_BYTES, Readers};

use crate::services::reads::Reads;
use crate::services::request::errors::about;
use crate::services::request::options::{Level, ReadOptions};
use crate::storage::blobs::BlobStore;
use crate::tasks::blocking::blocking;

/// Reads and checks quotas, and reports usage.
pub struct Quotas {
    pub(crate) reads: Arc<Reads>,
    pub(crate) blobs: BlobStore,
}

impl Quotas {
    /// Returns a database's quota and how much of it is used.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn quota(&self, db: DatabaseName, options: ReadOptions) -> Result<QuotaInfo, ApiError> {
        self.reads
            .on_database(db, options, |readers, db, token| {
                let used = readers.metadata.database(db, token)?.usage.stored();
                let (size, is_default) = readers.catalogue.quota(db)?;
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

    /// Like [`Quotas::quota`], after the change in `slot`. Waits for a long write only if it precedes a rename.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the database does not catch up with a rename by the deadline.
    pub async fn quota_after(&self, db: DatabaseName, slot: Slot, deadline: Instant) -> Result<QuotaInfo, ApiError> {
        let stale = ReadOptions::stale(deadline);
        match self.quota(db.clone(), stale).await {
            // A new name resolves only once the database has committed the entries before its rename.
            Err(error) if error.code == Code::DatabaseNotFound => {
                self.quota(db, ReadOptions { level: Level::AtLeast(slot), ..stale }).await
            }
            result => result,
        }
    }

    /// Returns the cluster's default quota, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn default_quota(&self, options: ReadOptions) -> Result<Option<u64>, ApiError> {
        let read = |readers: &d3b_engine::Readers, _: &_, _: &_| readers.catalogue.default_quota();
        self.reads.on_database(DatabaseName::catalogue(), options, read).await
    }

    /// Returns the limits of a database, or the cluster defaults. This waits neither for that database nor for a read permit.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn limits(&self, db: Option<DatabaseName>, options: ReadOptions) -> Result<Limits, ApiError> {
        self.reads.wait_until_fresh(options, Some(&DatabaseName::catalogue())).await?;
        let read = move |readers: &Readers| {
            db.iter().try_for_each(|db| readers.catalogue.check_exists(db))?;
            readers.catalogue.limits(db.as_ref())
        };
        Ok(self.reads.look_up(read).await?)
    }

    /// Returns the activity of the few databases that have recently used the most CPU time on this replica.
    pub async fn busiest(&self) -> Vec<(DatabaseName, Usage)> {
        self.reads.look_up(|readers| Ok(readers.metadata.busiest())).await.unwrap_or_default()
    }

    /// Rejects a database file that exceeds its quota, unless it replaces a larger database. `size` is its logical size in
    /// bytes. If that is unknown, measures the file and extends `deadline` by the time that takes.
    ///
    /// The catalogue decides an upload's outcome without reading the file, so this runs before the entry is proposed.
    pub(crate) async fn check_file(
        &self,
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
        self.reads.read_index(*deadline).await?;
        let name = db.clone();
        let parent = if let Some(RestoreOrigin::Branch(parent)) = origin { Some(parent.name.clone()) } else { None };
        let find_quota = move |readers: &Readers| match parent {
            Some(parent) => readers.catalogue.quota_of_branch(&name, &parent),
            None => readers.catalogue.quota(&name).map(|(quota, _)| quota),
        };
        let Some(quota) = self.reads.look_up(find_quota).await? else { return Ok(()) };
        let started_at = Instant::now();
        let mut size = match size {
            Some(size) => size,
            None => self.measure(blob).await?,
        };
        *deadline += started_at.elapsed();
        // A replacement may be the remedy for a database that is stuck, so this does not wait for its writes.
        let options = ReadOptions::stale(*deadline);
        let before = match self.reads.info(db.clone(), options).await {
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

    /// Like [`Quotas::check_file`], for a rename of `db` that replaces `target`.
    pub(crate) async fn check_replacement(
        &self,
        db: &DatabaseName,
        target: &DatabaseName,
        may_set_quotas: bool,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let options = ReadOptions::linearizable(deadline);
        let before = self.quota(target.clone(), options).await?;
        let Some(quota) = before.size else { return Ok(()) };
        let source = self.quota(db.clone(), options).await?;
        if source.used > quota.max(before.used) {
            return Err(about(target, quota_exceeded(target, source.used, quota)));
        }
        if may_set_quotas { Ok(()) } else { check_not_lowered(db, source.size, target, before.size) }
    }

    /// Rejects an owner's rename of `db` to an unused name on which a smaller quota was left.
    pub(crate) async fn check_rename(&self, db: &DatabaseName, target: &DatabaseName) -> Result<(), ApiError> {
        let db = db.clone();
        let target = target.clone();
        let check = move |readers: &Readers| {
            let (before, _) = readers.catalogue.quota(&db)?;
            Ok(check_not_lowered(&db, before, &target, readers.catalogue.quota_of_branch(&target, &db)?))
        };
        self.reads.look_up(check).await?
    }

    async fn measure(&self, blob: &BlobReference) -> Result<u64, ApiError> {
        let _pin = self.blobs.pin_uploaded(blob)?;
        let unreadable = |cause: String| ApiError::new(Code::Internal, format!("cannot measure the file: {cause}"));
        let path = self.blobs.path(&blob.digest).ok_or_else(|| unreadable("it is missing".to_owned()))?;
        blocking(move || d3b_engine::size_of_file(&path)).await?.map_err(|error| unreadable(error.to_string()))
    }
}

/// Rejects a rename that lowers the quota of `db`. Checking its size is not enough, because it can grow until the rename is logged.
fn check_not_lowered(
    db: &DatabaseName,
    before: Option<u64>,
    target: &DatabaseName,
    after: Option<u64>,
) -> Result<(), ApiError> {
    if before.unwrap_or(u64::MAX) <= after.unwrap_or(u64::MAX) {
        return Ok(());
    }
    let detail = format!("permission denied: database {db} has a larger quota than {target}");
    let hint = "nothing was changed; create a branch with that name instead, or ask an admin of all databases";
    Err(ApiError::new(Code::Forbidden, detail).with_hint(hint).with_db(db.as_str()))
}
