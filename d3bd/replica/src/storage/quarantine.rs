//! The `DATA/quarantined` marker, which records that this replica's data has diverged from the majority, and why. A
//! quarantined replica neither votes nor serves clients until its databases are replaced with a peer's.

use std::io;
use std::path::{Path, PathBuf};

use d3b::Slot;
use d3b::fs::{if_exists, sync_directory};

use crate::storage::disk::{remove_file, write_synced};

const FILE: &str = "quarantined";

fn marker_path(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE)
}

/// Returns the reason for the quarantine, or `None` if there is none. An empty or torn file still counts, because a
/// crash may have interrupted its creation.
pub(crate) fn read(data_dir: &Path) -> io::Result<Option<String>> {
    let bytes = if_exists(std::fs::read(marker_path(data_dir)))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
}

/// Returns a quarantine reason if the catalogue's durable watermark is behind the log base. The log is never compacted
/// past the watermark, so a gap means that the catalogue has regressed and cannot be replayed.
pub(crate) fn catalogue_regression(durable: Slot, base: Slot) -> Option<String> {
    (durable.next() < base).then(|| {
        format!("its catalogue has lost committed entries: it is at slot {durable}, but the log starts at slot {base}")
    })
}

/// Durably quarantines the replica.
pub(crate) fn write(data_dir: &Path, reason: &str) -> io::Result<()> {
    write_synced(&marker_path(data_dir), format!("{reason}\n").as_bytes())?;
    sync_directory(data_dir)
}

/// Durably lifts the quarantine.
pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
    remove_file(&marker_path(data_dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_persists_until_removed() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
        write(directory.path(), "data diverged").unwrap();
        assert_eq!(read(directory.path()).unwrap().as_deref(), Some("data diverged"));
        std::fs::write(marker_path(directory.path()), b"").unwrap();
        assert_eq!(read(directory.path()).unwrap().as_deref(), Some(""), "a torn marker still counts");
        remove(directory.path()).unwrap();
        remove(directory.path()).unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
    }
}
