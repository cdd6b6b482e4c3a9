//! Backup and restore. A backup is a single archive of everything a replica stores ([`d3b_backup::archive`]), and is
//! restored into an empty cluster.
//!
//! Like a snapshot, a backup is fuzzy: databases are copied while writes continue, so each copy is at a different slot.
//! The archive also contains the log, which a restore uses to bring all databases to the same slot:
//!
//! 1. The replica that receives the request [unpacks](`Unpacked`) the archive.
//! 2. It [replays](`replay`) the archived log on the databases, using a temporary engine.
//! 3. It offers the resulting files to the other replicas and proposes the restore operation.
//!
//! A [continuous] backup keeps the same copies and log in a bucket, for point-in-time recovery. To restore one, d3bctl
//! uploads the files individually, which replaces step 1. For a single database, a replica can also [download] them
//! itself. That is how [branches] and rollbacks reach the past.

pub(crate) mod api;
pub(crate) mod branches;
pub(crate) mod continuous;
mod create;
mod download;
mod records;
mod replay;
mod unpack;

pub(crate) use create::{BackupContext, BackupRequest, PreparedBackup, copy_all, prepare};
pub use replay::RestoreTarget;
pub(crate) use replay::{RestoredFiles, replay};
pub(crate) use unpack::Unpacked;

use d3b::{ApiError, Code};
use d3b_backup::archive::ArchiveError;

use crate::error::io_error;

/// Converts an archive error to an API error.
pub(crate) fn archive_error(error: ArchiveError) -> ApiError {
    match error {
        ArchiveError::Visitor(error) | ArchiveError::Source(error) => io_error(error),
        ArchiveError::Truncated(_) | ArchiveError::Corrupt(_) => ApiError::new(Code::DigestMismatch, error.to_string())
            .with_hint("nothing was restored; check the archive with d3bctl backup --verify FILE"),
        ArchiveError::NotAnArchive(_) | ArchiveError::Format(_) => ApiError::new(Code::BadRequest, error.to_string())
            .with_hint("nothing was restored; only archives created by d3bctl backup can be restored"),
    }
}
