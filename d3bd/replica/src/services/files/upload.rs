//! File uploads into the blob store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, Batch, BlobReference, DatabaseName, DatabaseOperation, MediaChange, Operation};
use d3b_driver::MemberStatus;

use super::allowance::{RecentUploads, UploadCharge};
use crate::error::io_error;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::client::acquire_permit;
use crate::services::request::errors::bucket_error;
use crate::storage::blobs::{AsyncBlobWriter, BlobPin, BlobStore, BlobWriter};
use crate::tasks::blocking::{blocking, on_own_thread};
use crate::tasks::fair_share::{Permit, PermitPool};

/// Number of bytes of a large operation to copy at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// What a file is charged in addition to its contents, in bytes. It takes at least a block.
const FILE_OVERHEAD_BYTES: u64 = 4096;

/// Limits how often [`Uploads::charge_while_retained`] looks for a file.
const RETAINED_POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Receives files.
pub struct Uploads {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) blobs: BlobStore,
    /// How long the blob store keeps an unreferenced file.
    pub(crate) grace: Duration,
    pub(crate) recent: RecentUploads,
    /// Uploads in progress. Each needs a few MiB of memory.
    pub(crate) permits: PermitPool,
    /// Uploads to the bucket. Each needs a thread and a few MiB of memory.
    pub(crate) bucket_uploads: PermitPool,
}

impl Uploads {
    /// Starts uploading a file of at most `size_max` bytes. It is [charged](super::allowance) to `db` if that has a quota.
    ///
    /// # Errors
    ///
    /// Returns `overloaded`, `disk-full` or `internal`.
    pub async fn begin(&self, db: Option<&DatabaseName>, size_max: u64) -> Result<BlobUpload, ApiError> {
        self.driver.check_quarantine()?;
        let permit = acquire_permit(&self.permits, None).await?;
        let charge = match db {
            Some(db) => self.charge(db.clone()).await?,
            None => None,
        };
        let blobs = self.blobs.clone();
        let writer = blocking(move || blobs.writer(size_max)).await?.map_err(io_error)?;
        Ok(BlobUpload { writer: AsyncBlobWriter::new(writer), charge, grace: self.grace, _permit: permit })
    }

    async fn charge(&self, db: DatabaseName) -> Result<Option<UploadCharge>, ApiError> {
        let name = db.clone();
        let (Some(quota), _) = self.reads.look_up(move |readers| readers.catalogue.quota(&name)).await? else {
            return Ok(None);
        };
        let mut charge = self.recent.charge(db, quota);
        charge.grow(FILE_OVERHEAD_BYTES)?;
        Ok(Some(charge))
    }

    /// Charges a file that its entry needs beyond its grace period, for as long as a member that is down or lagging keeps it on disk.
    pub(crate) fn charge_while_retained(self: &Arc<Self>, db: DatabaseName, blob: BlobReference) {
        let this = Arc::clone(self);
        let interval = (self.grace / 2).max(RETAINED_POLL_INTERVAL_MIN);
        tokio::spawn(async move {
            tokio::time::sleep(interval).await;
            // The entry is in the log by now.
            let slot = this.reads.newest_slot();
            let is_behind = |member: &MemberStatus| {
                !member.is_reader && member.id != this.driver.replica && member.applied < Some(slot)
            };
            let mut charge = None;
            loop {
                tokio::time::sleep(interval).await;
                if !this.driver.status().members.iter().any(is_behind) || this.blobs.path(&blob.digest).is_none() {
                    return;
                }
                charge.get_or_insert_with(|| this.recent.hold(db.clone(), blob));
            }
        });
    }

    /// Moves a [large](is_large) operation into the blob store. Returns the operation to propose.
    pub(crate) async fn store_large(&self, operation: Operation, is_exempt: bool) -> Result<Operation, ApiError> {
        let db = operation.database();
        let earliest_ms = operation.earliest_ms();
        let encoded = blocking(move || postcard::to_vec(&operation).expect("every operation is serializable"));
        let mut bytes = Bytes::from(encoded.await?);
        let mut upload = self.begin((!is_exempt).then_some(&db), Operation::LARGE_BYTES_MAX).await?;
        while !bytes.is_empty() {
            upload.write(bytes.split_to(bytes.len().min(CHUNK_BYTES))).await?;
        }
        Ok(DatabaseOperation::Large { blob: upload.finish().await?, earliest_ms }.on(db))
    }

    /// Copies an uploaded file to the bucket if it qualifies. Like receiving the request body, this does not count
    /// against the deadline.
    pub(crate) async fn send_to_bucket(
        &self,
        operation: &Operation,
        deadline: &mut Instant,
    ) -> Result<Option<BlobPin>, ApiError> {
        let Operation::Database(_, DatabaseOperation::Sql(Batch { media: Some(MediaChange::Upload { blob, .. }), .. })) =
            *operation
        else {
            return Ok(None);
        };
        let blobs = self.blobs.clone();
        let started_at = Instant::now();
        let Some(bucket) = blobs.bucket().filter(|bucket| bucket.takes(&blob)) else { return Ok(None) };
        let pin = self.blobs.pin_uploaded(&blob)?;
        let permit = acquire_permit(&self.bucket_uploads, Some(*deadline)).await?;
        on_own_thread(move || {
            let _permit = permit;
            bucket.upload(&blob, &blobs).map_err(bucket_error)?;
            blobs.renew(&blob.digest).map_err(io_error)
        })
        .await??;
        *deadline += started_at.elapsed();
        Ok(Some(pin))
    }
}

/// An upload in progress. Dropping it before [`BlobUpload::finish`] deletes the partial file.
#[derive(Debug)]
pub struct BlobUpload {
    writer: AsyncBlobWriter,
    charge: Option<UploadCharge>,
    grace: Duration,
    /// Limits concurrent uploads, since each needs memory.
    _permit: Permit,
}

impl BlobUpload {
    /// Appends bytes to the file.
    ///
    /// # Errors
    ///
    /// Returns `too-large` if the file exceeds its limit, `quota-exceeded`, `overloaded`, `disk-full`, or `not-ready` on a local disk error.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), ApiError> {
        if let Some(charge) = &mut self.charge {
            charge.grow(bytes.len() as u64)?;
        }
        self.writer.write(&bytes).await.map_err(io_error)
    }

    /// Returns the upload as a temporary file instead of storing it. It stays charged until the second value is dropped.
    ///
    /// # Errors
    ///
    /// Returns `disk-full`, or `not-ready` on a local disk error.
    pub async fn into_file(self) -> Result<(std::fs::File, impl Send), ApiError> {
        Ok((self.writer.end(BlobWriter::into_file).await.map_err(io_error)?, self.charge))
    }

    /// Makes the file durable and returns its digest and size. The blob store keeps the file for a grace period, and
    /// then for as long as a row or log entry references it.
    ///
    /// # Errors
    ///
    /// Returns `disk-full`, or `not-ready` on a local disk error.
    pub async fn finish(self) -> Result<BlobReference, ApiError> {
        // The file is stored even if the caller stops waiting.
        if let Some(charge) = self.charge {
            let grace = self.grace;
            tokio::spawn(async move {
                tokio::time::sleep(grace).await;
                drop(charge);
            });
        }
        self.writer.end(BlobWriter::finish).await.map_err(io_error)
    }
}
