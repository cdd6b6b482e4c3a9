//! Backups. A backup is one archive with everything that a replica holds ([`d3b::archive`]). It is restored into an
//! empty cluster.
//!
//! A backup is fuzzy, like a snapshot: its databases are copied while writes go on, so each copy stands at a slot of
//! its own. The archive also contains the log, and a restore uses it to bring all databases to the same slot:
//!
//! 1. The replica that gets the request [unpacks](`Unpacked`) the archive.
//! 2. It [replays](`replay`) the archive's log on the databases, with an engine that it only uses for that.
//! 3. It offers the resulting files to the other replicas, and proposes the operation that restores them.
//!
//! A continuous backup (`api/continuous.rs`) has the same copies and the same log in a bucket. To restore it, d3bctl sends the files
//! one by one, which takes the place of step 1.

mod records;
mod replay;
mod status;
mod take;
mod unpack;

pub use replay::RestoreWish;
pub(crate) use replay::{RestoredFiles, replay};
pub(crate) use status::{BackupState, LOG_PATH, SEGMENT_BYTES, STATUS_PATH};
pub(crate) use take::{BackupContext, BackupRequest, CopySink, PreparedBackup, copy_all, prepare};
pub(crate) use unpack::Unpacked;

use d3b::archive::ArchiveError;
use d3b::{ApiError, Code};

use crate::error::io_error;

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
