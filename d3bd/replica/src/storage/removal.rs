//! `DATA/removed` exists once a peer has reported that this replica was removed from the cluster.
//!
//! A removed replica receives no more log entries, so it would accept revoked credentials forever. The marker keeps it from
//! serving clients, also after a restart without reachable peers. It does not affect consensus: members that have not yet
//! learned the new configuration may still need this replica's vote.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::storage::markers;

pub(crate) struct Removal {
    data_dir: PathBuf,
    is_removed: AtomicBool,
}

impl Removal {
    pub(crate) fn open(data_dir: &Path) -> io::Result<Removal> {
        let is_removed = AtomicBool::new(markers::REMOVED.read(data_dir)?.is_some());
        Ok(Removal { data_dir: data_dir.to_owned(), is_removed })
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Stops serving clients. The first call blocks to write the marker.
    pub(crate) fn record(&self) {
        if self.is_removed() {
            return;
        }
        let created = markers::REMOVED.write(&self.data_dir, "a peer reported the removal");
        self.is_removed.store(true, Ordering::Relaxed);
        tracing::error!(
            hint =
                "stop it; to add it again, restart it with peer.join and either peer.rejoin or an empty data directory",
            "this replica was removed from the cluster and no longer serves clients"
        );
        if let Err(error) = created {
            tracing::error!(%error, "cannot write the removal marker; do not restart this replica");
        }
    }
}
