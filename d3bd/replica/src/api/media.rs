//! The requests that read media files.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use d3b::api::{MediaInfo, MediaList};
use d3b::{ApiError, BlobReference, Code, DatabaseName, Digest, FileId, MediaChange, Operation};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};

use super::{Handle, Level, ReadOptions, about, holding, place};
use crate::error::io_error;
use crate::storage::blobs::Kept;
use crate::tasks::blocking::{blocking, on_own_thread};

/// Reads media files.
#[derive(Clone, Copy)]
pub struct MediaApi<'h> {
    pub(super) handle: &'h Handle,
}

impl MediaApi<'_> {
    /// Lists media files in the order of their ids, starting after the id `after`.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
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
    /// `media-not-found`, `db-not-found`, or the cluster cannot answer.
    pub async fn info(self, db: DatabaseName, file_id: FileId, options: ReadOptions) -> Result<MediaFile, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                let row = readers.describe().media(db, &file_id).map_err(|rejection| about(db, rejection))?;
                let Some((info, digest)) = row else {
                    let detail = format!("the database {db} has no media file {:?}", file_id.as_str());
                    return Err(ApiError::new(Code::MediaNotFound, detail).with_db(db.as_str()));
                };
                Ok(MediaFile { info, digest })
            })
            .await
    }

    /// Finds a media file for a plain GET. This is a stale read without an age limit: it uses what this replica has
    /// applied.
    ///
    /// # Errors
    /// `media-not-found` or `db-not-found`; this replica may only be behind.
    pub async fn open(self, db: DatabaseName, file_id: FileId) -> Result<MediaFile, ApiError> {
        let options = ReadOptions {
            level: Level::Stale { max_staleness: None },
            deadline: Instant::now() + Duration::from_secs(10),
            result_bytes_max: None,
        };
        self.info(db, file_id, options).await
    }

    /// Streams the bytes of a media file from the local disk, or else from the bucket or a peer.
    ///
    /// # Errors
    /// `not-ready` if none of them sends the bytes.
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
                // The place that probably has the file is asked first. The bucket's error tells more.
                let peer = self.read_peer(blob, offset, length);
                let bucket = self.read_bucket(blob, offset, length);
                let stream = if parts.blobs.is_in_bucket(&digest) {
                    match bucket.await.transpose() {
                        Some(Ok(stream)) => stream,
                        Some(Err(problem)) => peer.await.map_err(|_| problem)?,
                        None => peer.await?,
                    }
                } else {
                    match peer.await {
                        Ok(stream) => stream,
                        Err(problem) => bucket.await?.ok_or(problem)?,
                    }
                };
                Ok(Either::Right(stream))
            }
            Err(error) => Err(io_error(error)),
        }
    }

    async fn read_peer(self, blob: BlobReference, offset: u64, length: u64) -> Result<MediaBytes, ApiError> {
        let parts = self.handle.parts();
        let place = place(&self.handle.inner.limits.remote, None).await?;
        let remote = parts.fetcher.open_remote(blob.digest, offset, length, &parts.other_replicas()).await;
        let remote = remote.map_err(|error| {
            ApiError::new(Code::NotReady, format!("no reachable replica has the file's bytes: {error}"))
        })?;
        Ok(holding(place, remote).boxed())
    }

    /// Returns `None` if no bucket has the file.
    async fn read_bucket(self, blob: BlobReference, offset: u64, length: u64) -> Result<Option<MediaBytes>, ApiError> {
        let blobs = &self.handle.parts().blobs;
        let Some(bucket) = blobs.bucket() else { return Ok(None) };
        // The threads hold the place, because they go on when the client gives up.
        let asked = Arc::clone(&bucket);
        let place = place(&self.handle.inner.limits.bucket_reads, None).await?;
        let (reader, place) = on_own_thread(move || (asked.open(blob, offset..offset + length), place)).await?;
        let Some(reader) = reader.map_err(bucket_problem)? else { return Ok(None) };
        bucket.cache(blob, blobs.clone());
        let stream = futures_util::stream::try_unfold((reader, place), |mut state| async move {
            let (bytes, state) = on_own_thread(move || (state.0.next_bytes(), state)).await?;
            let bytes = bytes.map_err(|problem| std::io::Error::other(bucket_problem(problem).detail))?;
            Ok((!bytes.is_empty()).then_some((bytes, state)))
        });
        Ok(Some(stream.boxed()))
    }

    /// A URL at which the store sends a file with these headers, if the operator wants that and the store has the file.
    pub async fn signed_url(self, media: &MediaFile, headers: Vec<(&'static str, String)>) -> Option<String> {
        let blob = BlobReference { digest: media.digest, size: media.info.size };
        let bucket = self.handle.parts().blobs.bucket().filter(|bucket| bucket.takes(&blob))?;
        let valid = bucket.settings.signed_urls.filter(|_| bucket.problem().is_none())?;
        let place = place(&self.handle.inner.limits.bucket_reads, None).await.ok()?;
        let sign = move || bucket.settings.store.signed_url(&bucket.lasting(&blob).ok()??.key, valid, &headers);
        on_own_thread(move || (sign(), place).0).await.ok()?
    }

    /// Puts the file of an upload into the bucket, if it belongs there. As with the request's body, that time does not count.
    pub(super) async fn send_to_bucket(
        self,
        operation: &Operation,
        deadline: &mut Instant,
    ) -> Result<Option<Kept>, ApiError> {
        let Operation::Sql { media: Some(MediaChange::Upload { blob, .. }), .. } = *operation else { return Ok(None) };
        let blobs = self.handle.parts().blobs.clone();
        let began = Instant::now();
        let Some(bucket) = blobs.bucket().filter(|bucket| bucket.takes(&blob)) else { return Ok(None) };
        let kept = self.handle.parts().keep_blob(&blob)?;
        let place = place(&self.handle.inner.limits.bucket_uploads, Some(*deadline)).await?;
        on_own_thread(move || {
            let _place = place;
            bucket.upload(&blob, &blobs).map_err(bucket_problem)?;
            blobs.renew(&blob.digest).map_err(io_error)
        })
        .await??;
        *deadline += began.elapsed();
        Ok(Some(kept))
    }
}

type MediaBytes = BoxStream<'static, std::io::Result<Bytes>>;

/// The cause may name the operator's bucket and account, so only the log has it.
fn bucket_problem(cause: ApiError) -> ApiError {
    tracing::warn!(problem = cause.detail, hint = cause.hint, "the bucket for media files fails");
    ApiError::new(Code::NotReady, "the bucket for media files fails")
        .with_hint("try again later; d3bctl status or the log of this replica has the cause")
}

/// A media file that this replica knows of.
#[derive(Debug, Clone, PartialEq)]
pub struct MediaFile {
    pub info: MediaInfo,
    /// SHA-256 of the bytes, by which the blob store finds them.
    pub digest: Digest,
}
