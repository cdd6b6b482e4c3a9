//! Read access to media files.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use d3b::api::{MediaInfo, MediaList};
use d3b::{ApiError, BlobReference, Code, DatabaseName, Digest, FileId, Rejection, lock};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryFutureExt as _};

use crate::error::io_error;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::client::{acquire_permit, holding};
use crate::services::request::errors::bucket_error;
use crate::services::request::options::ReadOptions;
use crate::storage::blobs::{BlobStore, Fetcher, blob_stream};
use crate::tasks::blocking::{blocking, on_own_thread};
use crate::tasks::fair_share::PermitPool;

/// Reads media files.
pub struct Media {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    /// Requests to other replicas on behalf of clients. Each uses a connection.
    pub(crate) remote: PermitPool,
    /// Downloads from the bucket. Each needs a thread and a few MiB of memory.
    pub(crate) bucket_reads: PermitPool,
}

impl Media {
    /// Lists media files in ID order, starting after the ID `after`.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn list(
        &self,
        db: DatabaseName,
        after: Option<String>,
        limit: u32,
        options: ReadOptions,
    ) -> Result<MediaList, ApiError> {
        self.reads
            .on_database(db, options, move |readers, db, token| {
                readers.metadata.media_list(db, after.as_deref(), limit, token)
            })
            .await
    }

    /// Describes one media file.
    ///
    /// # Errors
    ///
    /// Returns `media-not-found` or `db-not-found`, or fails if the cluster is unavailable.
    pub async fn info(&self, db: DatabaseName, file_id: FileId, options: ReadOptions) -> Result<MediaFile, ApiError> {
        self.reads
            .on_database(db, options, move |readers, db, token| {
                let row = readers.metadata.media(db, &file_id, token)?;
                let Some((info, digest)) = row else {
                    let detail = format!("database {db} has no media file {:?}", file_id.as_str());
                    return Err(Rejection::new(Code::MediaNotFound, detail));
                };
                Ok(MediaFile { info, digest })
            })
            .await
    }

    /// Looks up a media file for a plain GET, using a stale read with no staleness bound.
    ///
    /// # Errors
    ///
    /// Returns `media-not-found` or `db-not-found`, which can also mean that this replica is lagging.
    pub async fn open(&self, db: DatabaseName, file_id: FileId) -> Result<MediaFile, ApiError> {
        self.info(db, file_id, ReadOptions::stale(Instant::now() + Duration::from_secs(10))).await
    }

    /// Streams a media file from the local disk, falling back to the bucket or a peer.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if no source can provide the file.
    pub async fn bytes(&self, media: &MediaFile, offset: u64, length: u64) -> Result<MediaBytes, ApiError> {
        let blobs = self.blobs.clone();
        let digest = media.digest;
        let local = blocking(move || blobs.open_file(&digest)).await?;
        let blob = BlobReference { digest, size: media.info.size };
        if let Some(bucket) = self.blobs.bucket() {
            lock(&bucket.known).entry(digest).and_modify(|copy| copy.used = Some(SystemTime::now()));
        }
        match async { blob_stream(&self.blobs, local?, blob, offset, length).await }.await {
            Err(error) if matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::InvalidData) => {}
            local => return Ok(local.map_err(io_error)?.boxed()),
        }
        // Try the more likely source first. Prefer the bucket's error, which is more informative.
        let peer = self.read_peer(blob, offset, length);
        let bucket = self.read_bucket(blob, offset, length);
        if !self.blobs.is_in_bucket(&digest) {
            return peer.or_else(|error| async { bucket.await?.ok_or(error) }).await;
        }
        match bucket.await {
            Ok(Some(stream)) => Ok(stream),
            Ok(None) => peer.await,
            Err(error) => peer.await.map_err(|_| error),
        }
    }

    async fn read_peer(&self, blob: BlobReference, offset: u64, length: u64) -> Result<MediaBytes, ApiError> {
        let permit = acquire_permit(&self.remote, None).await?;
        let remote = self.fetcher.open_remote(blob.digest, offset, length, &self.driver.other_replicas()).await;
        let remote = remote.map_err(|error| {
            if !self.blobs.is_in_bucket(&blob.digest) {
                self.blobs.report_missing();
            }
            ApiError::new(Code::NotReady, format!("no reachable replica has the file's contents: {error}"))
        })?;
        Ok(holding(permit, remote).boxed())
    }

    /// Returns `None` if there is no bucket or the file is not in it.
    async fn read_bucket(&self, blob: BlobReference, offset: u64, length: u64) -> Result<Option<MediaBytes>, ApiError> {
        let blobs = &self.blobs;
        let Some(bucket) = blobs.bucket() else { return Ok(None) };
        // The threads own the permit, because they keep running if the client disconnects.
        let asked = Arc::clone(&bucket);
        let permit = acquire_permit(&self.bucket_reads, None).await?;
        let (reader, permit) = on_own_thread(move || (asked.open(blob, offset..offset + length), permit)).await?;
        let Some(reader) = reader.map_err(bucket_error)? else { return Ok(None) };
        bucket.cache(blob, blobs.clone());
        let stream = futures_util::stream::try_unfold((reader, permit), |mut state| async move {
            let (bytes, state) = on_own_thread(move || (state.0.next_bytes(), state)).await?;
            let bytes = bytes.map_err(|error| std::io::Error::other(bucket_error(error).detail))?;
            Ok((!bytes.is_empty()).then_some((bytes, state)))
        });
        Ok(Some(stream.boxed()))
    }

    /// Returns a presigned URL that serves the file with these response headers, if presigned URLs are enabled and the
    /// file is in the bucket.
    pub async fn signed_url(&self, media: &MediaFile, headers: Vec<(&'static str, String)>) -> Option<String> {
        let blob = BlobReference { digest: media.digest, size: media.info.size };
        let bucket = self.blobs.bucket().filter(|bucket| bucket.takes(&blob))?;
        let valid = bucket.settings.signed_urls.filter(|_| lock(&bucket.last_error).is_none())?;
        let permit = acquire_permit(&self.bucket_reads, None).await.ok()?;
        let sign = move || bucket.settings.store.signed_url(&bucket.live_copy(&blob).ok()??.key, valid, &headers);
        on_own_thread(move || (sign(), permit).0).await.ok()?
    }
}

type MediaBytes = BoxStream<'static, std::io::Result<Bytes>>;

/// Metadata of a media file.
#[derive(Debug, Clone, PartialEq)]
pub struct MediaFile {
    pub info: MediaInfo,
    /// SHA-256 of the contents, which is the file's key in the blob store.
    pub digest: Digest,
}
