//! Errors that end a replica.

use std::path::PathBuf;

use d3b::ReplicaId;

use crate::storage::log::LogError;
use crate::storage::snapshot;

/// An error that prevents a replica from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("cannot create directory {}", path.display())]
    Directory { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("database error: {0}")]
    Engine(#[from] d3b_engine::Fatal),
    #[error(
        "the catalogue is corrupt: {reason} (hint: this replica has no peer and cannot replay its whole log; restore a backup, see \
         d3b-recovery(7))"
    )]
    CorruptCatalogue { reason: String },
    #[error("cannot install the fetched snapshot: {0}")]
    Snapshot(#[from] snapshot::SnapshotInstallError),
    #[error("blob store error")]
    Blobs(#[source] std::io::Error),
    #[error("cannot listen on {what} = {address} (hint: {})", listen_hint(source))]
    Listen {
        /// The setting's name.
        what: &'static str,
        address: String,
        source: std::io::Error,
    },
    #[error(
        "the data directory {} belongs to a single-replica cluster (replica {replica}), but {setting} (hint: to \
         discard its databases, empty the directory; to keep them, remove that setting and start the other \
         replicas with --join)",
        path.display()
    )]
    Alone {
        path: PathBuf,
        replica: ReplicaId,
        /// Describes the conflicting setting.
        setting: String,
    },
    #[error("cannot start as a read replica: {reason} (hint: {hint})")]
    Reader { reason: &'static str, hint: &'static str },
    #[error("cannot obtain a thread from the operating system")]
    Thread(#[source] std::io::Error),
    /// A fatal error at run time. The details have been logged.
    #[error("the replica stopped after a fatal error: {0}")]
    Poisoned(String),
}

fn listen_hint(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => "stop the process that uses this address, or choose another",
        std::io::ErrorKind::AddrNotAvailable => "use one of this host's own addresses, or 0.0.0.0 for all",
        _ => "use a port above 1023, or for a Unix socket a short path in an existing, writable directory",
    }
}
