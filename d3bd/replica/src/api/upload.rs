//! Uploads of files into the blob store.

use bytes::{Bytes, BytesMut};
use d3b::{ApiError, BlobReference, Code};

use super::{Handle, place};
use crate::api::fair_share::Share;
use crate::error::io_error;
use crate::storage::blobs::BlobWriter;
use crate::tasks::blocking::{BlockingTask, blocking};

/// How many bytes of an upload are hashed and written at once.
const UPLOAD_PIECE: usize = 1 << 20;

impl Handle {
    /// Begins the upload of a file of at most `size_max` bytes.
    ///
    /// # Errors
    /// `overloaded`, `disk-full` or `internal`.
    pub async fn begin_blob(&self, size_max: u64) -> Result<BlobUpload, ApiError> {
        self.check_quarantine()?;
        let place = place(&self.inner.limits.uploads, None).await?;
        let blobs = self.parts().blobs.clone();
        let forwarder = self.parts().forwarder.clone();
        let writer = blocking(move || blobs.writer(size_max)).await?.map_err(io_error)?;
        let state = UploadState::Idle(Box::new(writer.forwarded_by(forwarder)));
        Ok(BlobUpload { state, piece: BytesMut::new(), _place: place })
    }
}

/// A file that is being uploaded. If this is dropped before [`BlobUpload::finish`], nothing is left of the file.
#[derive(Debug)]
pub struct BlobUpload {
    state: UploadState,
    piece: BytesMut,
    /// Bounds the number of uploads at once, because each needs memory.
    _place: Share,
}

/// A thread for blocking work hashes and writes one piece while the upload receives the next one.
#[derive(Debug)]
enum UploadState {
    Idle(Box<BlobWriter>),
    Writing(BlockingTask<std::io::Result<Box<BlobWriter>>>),
    Failed,
}

impl BlobUpload {
    /// Keeps the file from the other replicas until an operation names it.
    #[must_use]
    pub fn local(mut self) -> BlobUpload {
        if let UploadState::Idle(writer) = &mut self.state {
            writer.forward_never();
        }
        self
    }

    /// Takes the next bytes.
    ///
    /// # Errors
    /// `too-large` if the file exceeds its limit, `disk-full`, `not-ready` if this replica's disk fails.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), ApiError> {
        self.piece.extend_from_slice(&bytes);
        if self.piece.len() >= UPLOAD_PIECE { self.flush().await } else { Ok(()) }
    }

    async fn writer(&mut self) -> Result<Box<BlobWriter>, ApiError> {
        match std::mem::replace(&mut self.state, UploadState::Failed) {
            UploadState::Idle(writer) => Ok(writer),
            UploadState::Writing(running) => running.await?.map_err(io_error),
            UploadState::Failed => Err(ApiError::new(Code::Internal, "the upload has already failed")),
        }
    }

    async fn flush(&mut self) -> Result<(), ApiError> {
        let mut writer = self.writer().await?;
        let piece = self.piece.split().freeze();
        self.state = UploadState::Writing(blocking(move || {
            writer.write(&piece)?;
            Ok(writer)
        }));
        Ok(())
    }

    /// Makes the file durable, and returns its digest and size. The blob store keeps the file for a grace period, and
    /// after that for as long as a row or a log entry refers to it.
    ///
    /// # Errors
    /// `disk-full`, `not-ready` if this replica's disk fails.
    pub async fn finish(mut self) -> Result<BlobReference, ApiError> {
        self.flush().await?;
        let writer = self.writer().await?;
        blocking(move || writer.finish()).await?.map_err(io_error)
    }
}
