//! Backups. A backup is one archive with everything that a replica holds ([`d3b_backup::archive`]). It is restored into an
//! empty cluster.
//!
//! A backup is fuzzy, like a snapshot: its databases are copied while writes go on, so each copy stands at a slot of
//! its own. The archive also contains the log, and a restore uses it to bring all databases to the same slot:
//!
//! 1. The replica that gets the request [unpacks](`Unpacked`) the archive.
//! 2. It [replays](`replay`) the archive's log on the databases, with an engine that it only uses for that.
//! 3. It offers the resulting files to the other replicas, and proposes the operation that restores them.
//!
//! A continuous backup (`continuous.rs`) has the same copies and the same log in a bucket. To restore it, d3bctl sends the files
//! one by one, which takes the place of step 1.

pub(crate) mod api;
pub(crate) mod continuous;
mod create;
mod records;
mod replay;
mod status;
mod unpack;

pub(crate) use create::{BackupContext, BackupRequest, CopySink, PreparedBackup, copy_all, prepare};
pub use replay::RestoreWish;
pub(crate) use replay::{RestoredFiles, replay};
pub(crate) use status::{BackupState, LOG_PATH, SEGMENT_BYTES, STATUS_PATH};
pub(crate) use unpack::Unpacked;

use d3b::{ApiError, Code, Digest};
use d3b_backup::archive::ArchiveError;
use tokio_util::task::AbortOnDropHandle;

use crate::error::io_error;

/// The files that a client has sent for a restore.
#[derive(Default)]
pub(crate) struct StagedFiles {
    files: std::collections::HashMap<Digest, crate::storage::blobs::Kept>,
    /// The task that lets them go.
    expiry: Option<AbortOnDropHandle<()>>,
}

/// Translates an error of an archive for the client.
pub(crate) fn archive_problem(error: ArchiveError) -> ApiError {
    match error {
        ArchiveError::Visitor(error) | ArchiveError::Source(error) => io_error(error),
        ArchiveError::Cut(_) | ArchiveError::Corrupt(_) => ApiError::new(Code::DigestMismatch, error.to_string())
            .with_hint("nothing was restored; d3bctl backup --verify FILE checks an archive"),
        ArchiveError::Foreign(_) | ArchiveError::Format(_) => ApiError::new(Code::BadRequest, error.to_string())
            .with_hint("nothing was restored; only archives that d3bctl backup has made can be restored"),
    }
}
