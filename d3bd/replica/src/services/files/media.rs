//! Read access to media files.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use d3b::api::{MediaInfo, MediaList};
use d3b::{
    ApiError, Batch, BlobReference, Code, DatabaseName, DatabaseOperation, Digest, FileId, MediaChange, Operation,
};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};

use crate::error::io_error;
use crate::services::{Handle, Level, ReadOptions, about, acquire_permit, holding};
use crate::storage::blobs::BlobPin;
use crate::tasks::blocking::{blocking, on_own_thread};

/// Reads media files.
#[derive(Clone, Copy)]
pub struct MediaApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl MediaApi<'_> {
    /// Lists media files in ID order, starting after the ID `after`.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn list(
        self,
        db: DatabaseName,
        after: Option<String>,
        limit: u32,
        options: ReadOptions,
    ) -> Result<MediaList, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                readers.describe().media_list(db, after.as_deref(), limit).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// Describes one media file.
    ///
    /// # Errors
    ///
    /// Returns `media-not-found` or `db-not-found`, or fails if the cluster is unavailable.
    pub async fn info(self, db: DatabaseName, file_id: FileId, options: ReadOptions) -> Result<MediaFile, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                let row = readers.describe().media(db, &file_id).map_err(|rejection| about(db, rejection))?;
                let Some((info, digest)) = row else {
                    let detail = format!("database {db} has no media file {:?}", file_id.as_str());
                    return Err(ApiError::new(Code::MediaNotFound, detail).with_db(db.as_str()));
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
    pub async fn open(self, db: DatabaseName, file_id: FileId) -> Result<MediaFile, ApiError> {
        let options = ReadOptions {
            level: Level::Stale { max_staleness: None },
            deadline: Instant::now() + Duration::from_secs(10),
            result_bytes_max: None,
        };
        self.info(db, file_id, options).await
    }

    /// Streams a media file from the local disk, falling back to the bucket or a peer.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if no source can provide the file.
    pub async fn bytes(
        self,
        media: &MediaFile,
        offset: u64,
        length: u64,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + Send + use<>, ApiError> {
        use futures_util::future::Either;
        let parts = self.handle.parts();
        let blobs = parts.blobs.clone();
        let digest = media.digest;
        let local = blocking(move || blobs.open_file(&digest)).await?;
        let blob = BlobReference { digest, size: media.info.size };
        if let Some(bucket) = parts.blobs.bucket() {
            bucket.known().entry(digest).and_modify(|copy| copy.used = Some(SystemTime::now()));
        }
        match async { crate::storage::blobs::blob_stream(&parts.blobs, local?, blob, offset, length).await }.await {
            Ok(stream) => Ok(Either::Left(stream)),
            Err(error) if matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::InvalidData) => {
                // Try the more likely source first. Prefer the bucket's error, which is more informative.
                let peer = self.read_peer(blob, offset, length);
                let bucket = self.read_bucket(blob, offset, length);
                let stream = if parts.blobs.is_in_bucket(&digest) {
                    match bucket.await.transpose() {
                        Some(Ok(stream)) => stream,
                        Some(Err(error)) => peer.await.map_err(|_| error)?,
                        None => peer.await?,
                    }
                } else {
                    match peer.await {
                        Ok(stream) => stream,
                        Err(error) => bucket.await?.ok_or(error)?,
                    }
                };
                Ok(Either::Right(stream))
            }
            Err(error) => Err(io_error(error)),
        }
    }

    async fn read_peer(self, blob: BlobReference, offset: u64, length: u64) -> Result<MediaBytes, ApiError> {
        let parts = self.handle.parts();
        let permit = acquire_permit(&self.handle.inner.limits.remote, None).await?;
        let remote = parts.fetcher.open_remote(blob.digest, offset, length, &parts.other_replicas()).await;
        let remote = remote.map_err(|error| {
            ApiError::new(Code::NotReady, format!("no reachable replica has the file's contents: {error}"))
        })?;
        Ok(holding(permit, remote).boxed())
    }

    /// Returns `None` if there is no bucket or the file is not in it.
    async fn read_bucket(self, blob: BlobReference, offset: u64, length: u64) -> Result<Option<MediaBytes>, ApiError> {
        let blobs = &self.handle.parts().blobs;
        let Some(bucket) = blobs.bucket() else { return Ok(None) };
        // The threads own the permit, because they keep running if the client disconnects.
        let asked = Arc::clone(&bucket);
        let permit = acquire_permit(&self.handle.inner.limits.bucket_reads, None).await?;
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
    pub async fn signed_url(self, media: &MediaFile, headers: Vec<(&'static str, String)>) -> Option<String> {
        let blob = BlobReference { digest: media.digest, size: media.info.size };
        let bucket = self.handle.parts().blobs.bucket().filter(|bucket| bucket.takes(&blob))?;
        let valid = bucket.settings.signed_urls.filter(|_| bucket.last_error().is_none())?;
        let permit = acquire_permit(&self.handle.inner.limits.bucket_reads, None).await.ok()?;
        let sign = move || bucket.settings.store.signed_url(&bucket.live_copy(&blob).ok()??.key, valid, &headers);
        on_own_thread(move || (sign(), permit).0).await.ok()?
    }

    /// Copies an uploaded file to the bucket if it qualifies. Like receiving the request body, this does not count
    /// against the deadline.
    pub(crate) async fn send_to_bucket(
        self,
        operation: &Operation,
        deadline: &mut Instant,
    ) -> Result<Option<BlobPin>, ApiError> {
        let Operation::Database(_, DatabaseOperation::Sql(Batch { media: Some(MediaChange::Upload { blob, .. }), .. })) =
            *operation
        else {
            return Ok(None);
        };
        let blobs = self.handle.parts().blobs.clone();
        let started_at = Instant::now();
        let Some(bucket) = blobs.bucket().filter(|bucket| bucket.takes(&blob)) else { return Ok(None) };
        let pin = self.handle.parts().pin_blob(&blob)?;
        let permit = acquire_permit(&self.handle.inner.limits.bucket_uploads, Some(*deadline)).await?;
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

type MediaBytes = BoxStream<'static, std::io::Result<Bytes>>;

/// Logs the cause and returns a generic error, because the cause may reveal the bucket and account names.
fn bucket_error(cause: ApiError) -> ApiError {
    tracing::warn!(error = cause.detail, hint = cause.hint, recurring = true, "media bucket request failed");
    ApiError::new(Code::NotReady, "media bucket request failed")
        .with_hint("retry later; see d3bctl status or this replica's log for the cause")
}

/// Metadata of a media file.
#[derive(Debug, Clone, PartialEq)]
pub struct MediaFile {
    pub info: MediaInfo,
    /// SHA-256 of the contents, which is the file's key in the blob store.
    pub digest: Digest,
}
