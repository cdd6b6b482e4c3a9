//! Uploads of files into the blob store.

use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use d3b::{BlobReference, Code, Problem};

use super::reads::run_cancellable;
use super::{Handle, place};
use crate::blobs::BlobWriter;
use crate::blocking::{BlockingTask, blocking};
use crate::error::io_problem;
use crate::shares::Share;

/// How many bytes of an upload are hashed and written at once.
const UPLOAD_PIECE: usize = 1 << 20;

/// How long the check of an uploaded database may take. It may wait as long before it begins.
const CHECK_TIME_MAX: Duration = Duration::from_secs(1800);

impl Handle {
    /// Checks that an uploaded file is a database that d3b can serve.
    ///
    /// # Errors
    /// `not-a-database`; `overloaded` or `request-timeout` if the check does not begin or end in time.
    pub(crate) async fn check_database(&self, blob: &BlobReference) -> Result<(), Problem> {
        let Some(path) = self.parts().blobs.path(&blob.digest) else {
            return Err(Problem::new(Code::Internal, "the uploaded file is not in the blob store"));
        };
        let place = place(&self.inner.limits.checks, Some(Instant::now() + CHECK_TIME_MAX)).await?;
        run_cancellable(Instant::now() + CHECK_TIME_MAX, move |token| {
            let _place = place;
            d3b_engine::check_upload(&path, token).map_err(|error| Problem::from(error.into_rejection()))
        })
        .await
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
    pub(super) fn new(writer: BlobWriter, place: Share) -> BlobUpload {
        BlobUpload { state: UploadState::Idle(Box::new(writer)), piece: BytesMut::new(), _place: place }
    }

    /// Takes the next bytes.
    ///
    /// # Errors
    /// `too-large` if the file exceeds its limit, `disk-full`, `not-ready` if this replica's disk fails.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Problem> {
        self.piece.extend_from_slice(&bytes);
        if self.piece.len() >= UPLOAD_PIECE { self.flush().await } else { Ok(()) }
    }

    async fn writer(&mut self) -> Result<Box<BlobWriter>, Problem> {
        match std::mem::replace(&mut self.state, UploadState::Failed) {
            UploadState::Idle(writer) => Ok(writer),
            UploadState::Writing(running) => running.await?.map_err(io_problem),
            UploadState::Failed => Err(Problem::new(Code::Internal, "the upload has already failed")),
        }
    }

    async fn flush(&mut self) -> Result<(), Problem> {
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
    pub async fn finish(mut self) -> Result<BlobReference, Problem> {
        self.flush().await?;
        let writer = self.writer().await?;
        blocking(move || writer.finish()).await?.map_err(io_problem)
    }
}
