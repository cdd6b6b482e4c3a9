//! Files in the data directory whose existence records a fact about the replica. Each contains the reason.

use std::io;
use std::path::Path;

use d3b::Slot;
use d3b::fs::{if_exists, sync_directory};

use crate::storage::disk::{remove_file, write_atomically, write_synced};

/// The name of a marker file.
#[derive(Clone, Copy)]
pub(crate) struct Marker(&'static str);

/// The replica's data has diverged from the majority. It neither votes nor serves clients until its databases are
/// replaced with a peer's.
pub(crate) const QUARANTINED: Marker = Marker("quarantined");
/// See [`super::removal`].
pub(crate) const REMOVED: Marker = Marker("removed");
/// See [`super::log::corruption`].
pub(crate) const LOG_CORRUPT: Marker = Marker("log-corrupt");
/// The replica formed a cluster of one on purpose, although `peer.join` is set.
pub(crate) const FOUNDER: Marker = Marker("founder");
/// See [`crate::membership::request_rejoin`].
pub(crate) const REJOIN: Marker = Marker("rejoin");
pub(crate) const SEEDS: Marker = Marker("seeds");
/// See [`super::vacancies`].
pub(crate) const VACANCIES: Marker = Marker("vacancies");
/// Contains the ID of the cluster that `d3bd recover` has replaced.
pub(crate) const RECOVERED: Marker = Marker("recovered");
/// The replica has a media bucket, so a media file that is not on its disk need not be lost.
pub(crate) const BUCKET: Marker = Marker("bucket");

impl Marker {
    /// Returns the reason, or `None` if the marker is not set. An empty or torn file still counts, because a crash may
    /// have interrupted its creation.
    pub(crate) fn read(self, data_dir: &Path) -> io::Result<Option<String>> {
        let bytes = if_exists(std::fs::read(data_dir.join(self.0)))?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
    }

    /// Durably sets the marker. On a full disk this fails, but may leave a durable marker without the reason.
    pub(crate) fn write(self, data_dir: &Path, reason: &str) -> io::Result<()> {
        write_synced(&data_dir.join(self.0), format!("{reason}\n").as_bytes()).and(sync_directory(data_dir))
    }

    /// Like [`Marker::write`], but leaves no marker on failure.
    pub(crate) fn replace(self, data_dir: &Path, reason: &str) -> io::Result<()> {
        write_atomically(&data_dir.join(self.0), "new", format!("{reason}\n").as_bytes())
    }

    /// Durably removes the marker.
    pub(crate) fn remove(self, data_dir: &Path) -> io::Result<()> {
        remove_file(&data_dir.join(self.0))
    }
}

/// Returns a quarantine reason if the catalogue's durable watermark is behind the log base. The log is never compacted
/// past the watermark, so a gap means that the catalogue has regressed and cannot be replayed.
pub(crate) fn catalogue_regression(durable: Slot, base: Slot) -> Option<String> {
    (durable.next() < base).then(|| {
        format!("its catalogue has lost committed entries: it is at slot {durable}, but the log starts at slot {base}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_persists_until_removed() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(QUARANTINED.read(directory.path()).unwrap(), None);
        QUARANTINED.write(directory.path(), "data diverged").unwrap();
        assert_eq!(QUARANTINED.read(directory.path()).unwrap().as_deref(), Some("data diverged"));
        std::fs::write(directory.path().join("quarantined"), b"").unwrap();
        assert_eq!(QUARANTINED.read(directory.path()).unwrap().as_deref(), Some(""), "a torn marker still counts");
        QUARANTINED.remove(directory.path()).unwrap();
        QUARANTINED.remove(directory.path()).unwrap();
        assert_eq!(QUARANTINED.read(directory.path()).unwrap(), None);
    }
}
