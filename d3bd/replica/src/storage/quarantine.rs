//! `DATA/quarantined` exists while this replica is quarantined, because its data differs from the majority's. The file
//! holds the reason. The replica neither votes nor answers clients until its databases are replaced by those of a peer.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use d3b::Slot;

use crate::storage::disk::{if_exists, remove_file};

/// The file in the data directory.
const FILE: &str = "quarantined";

fn place(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE)
}

/// The reason of the quarantine; `None` if the replica is not quarantined. An empty or torn file counts too, because a
/// crash may have interrupted its creation.
pub(crate) fn read(data_dir: &Path) -> io::Result<Option<String>> {
    let bytes = if_exists(std::fs::read(place(data_dir)))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
}

/// The reason to quarantine a replica whose catalogue has the durable mark `durable` while its log begins at `base`. The log is never
/// compacted past the mark, so a gap means that the catalogue went back and cannot be replayed.
pub(crate) fn catalogue_regression(durable: Slot, base: Slot) -> Option<String> {
    (durable.next() < base).then(|| {
        format!("its catalogue has lost committed entries: it is at slot {durable}, but the log begins at slot {base}")
    })
}

/// Quarantines the replica, durably.
pub(crate) fn write(data_dir: &Path, reason: &str) -> io::Result<()> {
    let mut file = File::create(place(data_dir))?;
    writeln!(file, "{reason}")?;
    file.sync_all()?;
    File::open(data_dir)?.sync_all()
}

/// Ends the quarantine, durably.
pub(crate) fn remove(data_dir: &Path) -> io::Result<()> {
    remove_file(&place(data_dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_finds_the_quarantine() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
        write(directory.path(), "it differs").unwrap();
        assert_eq!(read(directory.path()).unwrap().as_deref(), Some("it differs"));
        std::fs::write(place(directory.path()), b"").unwrap();
        assert_eq!(read(directory.path()).unwrap().as_deref(), Some(""), "a torn one counts as well");
        remove(directory.path()).unwrap();
        remove(directory.path()).unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
    }
}
