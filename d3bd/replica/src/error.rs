//! The errors that end a replica, and the translation of errors for clients and logs.

use std::path::PathBuf;

use d3b::{ApiError, Code, ReplicaId};

use crate::storage::log::LogError;
use crate::storage::snapshot;

/// Why a replica could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("cannot make the directory {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the log: {0}")]
    Log(#[from] LogError),
    #[error("the databases: {0}")]
    Engine(#[from] d3b_engine::Fatal),
    #[error(
        "the catalogue is corrupt: {problem} (hint: this replica has no peer and cannot replay its whole log; restore a backup, see \
         d3b-recovery(7))"
    )]
    CorruptCatalogue { problem: String },
    #[error("the snapshot that was fetched: {0}")]
    Snapshot(#[from] snapshot::SnapshotInstallError),
    #[error("the blob store")]
    Blobs(#[source] std::io::Error),
    #[error("cannot listen on {address} ({what})")]
    Listen {
        /// `HTTP` or `peers`.
        what: &'static str,
        address: String,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot join the cluster at {url}: {problem}")]
    Join { url: String, problem: String },
    #[error(
        "the data directory {} holds a cluster of replica {replica} alone, but {setting} (hint: to give up its \
         databases, move the directory away; to keep them, remove that setting, and start the others with --join)",
        path.display()
    )]
    Alone {
        path: PathBuf,
        replica: ReplicaId,
        /// What the settings say instead.
        setting: String,
    },
    #[error("this replica cannot be a reader: {problem} (hint: {hint})")]
    Reader { problem: &'static str, hint: &'static str },
    #[error("the system refused {what}")]
    System {
        /// For example "a thread".
        what: &'static str,
        #[source]
        source: std::io::Error,
    },
    /// A fatal error while the replica ran. The log line has all details.
    #[error("the replica stopped itself: {0}")]
    Poisoned(String),
}

/// Why the applier cannot go on.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) cause: String,
    /// Whether the disk has no room. Then the replica starts again in the same process, and waits for room.
    pub(crate) is_full: bool,
}

impl From<d3b_engine::Fatal> for Failure {
    fn from(fatal: d3b_engine::Fatal) -> Failure {
        Failure { cause: with_causes(&fatal), is_full: fatal.is_full() }
    }
}

impl From<String> for Failure {
    fn from(cause: String) -> Failure {
        Failure { cause, is_full: false }
    }
}

/// Writes an error and its causes on one line.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(&format!(": {error}"));
        cause = error.source();
    }
    text
}

/// Translates an I/O error of one of this replica's files for the client.
pub(crate) fn io_error(error: std::io::Error) -> ApiError {
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            ApiError::new(Code::DiskFull, "this replica's disk is full").with_hint("free space, or ask another replica")
        }
        std::io::ErrorKind::FileTooLarge => ApiError::new(Code::TooLarge, error.to_string()),
        _ => {
            // Nothing was proposed, and another replica may succeed. So the client gets `not-ready` and not `internal`.
            // The operator finds the error in the log.
            tracing::error!(%error, "a file of this replica failed");
            ApiError::new(Code::NotReady, format!("a file of this replica failed: {error}"))
                .with_hint("ask another replica")
        }
    }
}
