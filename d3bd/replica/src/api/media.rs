//! The requests that read media files.

use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::{MediaInfo, MediaList};
use d3b::{BlobReference, Code, DatabaseName, Digest, FileId, Problem};
use futures_util::Stream;

use super::{Handle, Level, ReadOptions, about, holding, place};
use crate::blocking::blocking;
use crate::error::io_problem;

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
    ) -> Result<MediaList, Problem> {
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
    pub async fn info(self, db: DatabaseName, file_id: FileId, options: ReadOptions) -> Result<MediaFile, Problem> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                let row = readers.describe().media(db, &file_id).map_err(|rejection| about(db, rejection))?;
                let Some((info, digest)) = row else {
                    let detail = format!("the database {db} has no media file {:?}", file_id.as_str());
                    return Err(Problem::new(Code::MediaNotFound, detail).with_db(db.as_str()));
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
    pub async fn open(self, db: DatabaseName, file_id: FileId) -> Result<MediaFile, Problem> {
        let options = ReadOptions {
            level: Level::Stale { max_staleness: None },
            deadline: Instant::now() + Duration::from_secs(10),
            result_bytes_max: None,
        };
        self.info(db, file_id, options).await
    }

    /// Streams the bytes of a media file from the local disk, or else from a peer that has them.
    ///
    /// # Errors
    /// `not-ready` if neither this replica nor a reachable peer has the bytes.
    pub async fn bytes(
        self,
        media: &MediaFile,
        offset: u64,
        length: u64,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + Send + use<>, Problem> {
        use futures_util::future::Either;
        let parts = self.handle.parts();
        let (blobs, digest) = (parts.blobs.clone(), media.digest);
        let local = blocking(move || blobs.open_file(&digest)).await?;
        let blob = BlobReference { digest, size: media.info.size };
        match local {
            Ok(file) => Ok(Either::Left(crate::blobs::blob_stream(&parts.blobs, file, blob, offset, length))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let place = place(&self.handle.inner.limits.remote, None).await?;
                let remote = parts
                    .fetcher
                    .open_remote(media.digest, offset, length, &self.handle.parts().other_replicas())
                    .await;
                let remote = remote.map_err(|error| {
                    Problem::new(Code::NotReady, format!("no reachable replica has the file's bytes: {error}"))
                })?;
                Ok(Either::Right(holding(place, remote)))
            }
            Err(error) => Err(io_problem(error)),
        }
    }
}

/// A media file that this replica knows of.
#[derive(Debug, Clone, PartialEq)]
pub struct MediaFile {
    pub info: MediaInfo,
    /// SHA-256 of the bytes, by which the blob store finds them.
    pub digest: Digest,
}
