//! The data directory: the Paxos log, the blob store, snapshots, marker files and disk space accounting.

pub(crate) mod blobs;
pub(crate) mod copies;
pub(crate) mod disk;
pub(crate) mod entry_blobs;
pub(crate) mod events;
pub(crate) mod log;
pub(crate) mod markers;
pub(crate) mod removal;
pub(crate) mod snapshot;
pub(crate) mod sqlite_version;
pub(crate) mod vacancies;
