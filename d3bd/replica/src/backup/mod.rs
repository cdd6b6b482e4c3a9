//! Backup and restore. A backup is a single archive of everything a replica stores ([`d3b_backup::archive`]), and is
//! restored into an empty cluster.
//!
//! Like a snapshot, a backup is fuzzy: databases are copied while writes continue, so each copy is at a different slot.
//! The archive also contains the log, which a restore uses to bring all databases to the same slot:
//!
//! 1. The replica that receives the request [unpacks](unpack) the archive.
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

pub use create::BackupStream;
pub use replay::RestoreTarget;
