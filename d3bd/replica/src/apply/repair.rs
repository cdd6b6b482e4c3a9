//! Repairs a corrupt database with a copy from a peer.

use std::io;
use std::path::{Path, PathBuf};

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_driver::{Event, RepairFailure};
use d3b_engine::{Fingerprint, checksum, release};

use crate::apply::{ApplierRequest, ApplierRequests};
use crate::storage::events::Events;
use crate::storage::snapshot::database_file;
use crate::storage::snapshot::transfer::{self, DatabaseFetcher, TransferError, Wanted};
use crate::tasks::blocking::blocking;

fn failed(cause: impl ToString) -> RepairFailure {
    RepairFailure::Other(cause.to_string())
}

/// The next attempt then only fetches the blocks that have changed. On failure, the copy is removed at the next startup.
fn keep_for_next_attempt(copy: &Path, partial: &Path) {
    let _ = std::fs::rename(copy, partial);
    checksum::discard(copy);
}

/// Replaces corrupt databases with copies from peers.
#[derive(Clone)]
pub(crate) struct Repairer {
    pub fetcher: DatabaseFetcher,
    pub data_dir: PathBuf,
    pub applier_requests: ApplierRequests,
    pub events: Events,
}

impl Repairer {
    /// Repairs a database from a peer and reports the result to the driver.
    pub async fn run(self, database: DatabaseId, from: ReplicaId) {
        let result = self.repair(database, from).await;
        // The driver stops only when the process exits.
        self.events.send(Event::DatabaseRepaired { database, result });
    }

    async fn repair(&self, database: DatabaseId, from: ReplicaId) -> Result<(Slot, [u8; 16]), RepairFailure> {
        let started = self.applier_requests.ask(|reply| ApplierRequest::BeginRepair { database, reply }).await;
        let is_busy = || failed("the database is being retried or replayed locally, or was dropped");
        let after = started.map_err(failed)?.ok_or_else(is_busy)?;
        let fetched = self.fetch(database, after, from).await;
        // End the repair even without a copy, so that suspended entries resume.
        let copy = fetched.as_ref().ok().cloned();
        let discards = matches!(fetched, Err(TransferError::NoSpace { bytes, is_served: true }) if self.fits_instead(database, bytes));
        let end = |reply| ApplierRequest::EndRepair { database, after, copy, discards, reply };
        let repaired = self.applier_requests.ask(end).await.map_err(failed)?;
        let copy = fetched.map_err(|error| match error {
            TransferError::Corrupt(reason) => RepairFailure::Corrupt(reason),
            TransferError::NoSpace { is_served: true, .. } if !discards => RepairFailure::NoSpace,
            TransferError::NoSpace { .. } => failed(error),
            TransferError::Other(reason) => RepairFailure::Other(reason),
        })?;
        let Some((slot, Fingerprint(chain))) = repaired else {
            let partial = self.partial_path(database);
            let _ = blocking(move || keep_for_next_attempt(&copy, &partial)).await;
            return Err(failed("the copy arrived too late, or could not be installed"));
        };
        tracing::info!(%database, %after, "repaired a database from another replica");
        Ok((slot, chain))
    }

    /// Returns whether `bytes` would fit once this replica's file of a database is deleted.
    fn fits_instead(&self, database: DatabaseId, bytes: u64) -> bool {
        let own = database_file(&self.data_dir, database).metadata().map_or(0, |file| file.len());
        own > 0 && self.fetcher.blobs.space().is_ok_and(|space| space.shortage(bytes) <= own)
    }

    /// The blob store keeps this file for the next attempt, but not forever.
    fn partial_path(&self, database: DatabaseId) -> PathBuf {
        self.fetcher.blobs.partial_path(&database.0)
    }

    /// Fetches a copy into the database directory.
    async fn fetch(&self, database: DatabaseId, after: Slot, from: ReplicaId) -> Result<PathBuf, TransferError> {
        let partial = self.partial_path(database);
        let received = self.fetcher.fetch(from, database, Wanted::After(after), partial.clone(), |_| ()).await?;
        let copy = database_file(&self.data_dir, database).with_extension("copy.tmp");
        let take = move || {
            // SQLite would apply the WAL of an earlier attempt to the new copy.
            d3b::fs::if_exists(std::fs::remove_file(copy.with_extension("tmp-wal")))?;
            std::fs::rename(&partial, &copy)?;
            let mut taken = transfer::seal(&copy, &received.digest);
            // With the same version, the indexes must stay exactly like those of the peers.
            if taken.is_ok() && received.sqlite != release::own() {
                taken = release::reindex_file(&copy).map(drop).map_err(io::Error::other);
            }
            taken.inspect_err(|_| keep_for_next_attempt(&copy, &partial)).map(|()| copy)
        };
        blocking(take).await?.map_err(|error| TransferError::Other(format!("cannot use the copy: {error}")))
    }
}
