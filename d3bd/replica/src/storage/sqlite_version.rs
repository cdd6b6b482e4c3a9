//! `DATA/sqlite` stores this replica's [`UpgradeMarker`] as JSON. It is created by the first SQLite upgrade. No peer has
//! this information, so the file holds two checksummed copies.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use d3b_driver::UpgradeMarker;

use crate::storage::disk::{sync_directory, with_checksum, without_checksum};

const FILE: &str = "sqlite";

/// Reads the marker, and rebuilds all indexes if the databases were last used by a different SQLite version. The
/// databases must not be open.
pub(crate) fn open(data_dir: &Path) -> io::Result<UpgradeMarker> {
    let mut mark = match std::fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => UpgradeMarker::FIRST,
        read => {
            let bytes = read?;
            let (first, second) = bytes.split_at(bytes.len() / 2);
            let corrupt =
                || io::Error::other(format!("both copies in the file {FILE:?} are corrupt; replace the replica"));
            let mark =
                serde_json::from_slice(without_checksum(first).or(without_checksum(second)).ok_or_else(corrupt)?)?;
            if first != second {
                tracing::error!("the file {FILE:?} is corrupt; restoring it from its intact copy");
                write(data_dir, mark)?;
            }
            mark
        }
    };
    if mark.release != Some(d3b_engine::release::own()) {
        // After a crash halfway through, the indexes would match neither version.
        mark.release = None;
        write(data_dir, mark)?;
        d3b_engine::release::reindex_all(&data_dir.join("databases"))?;
    }
    Ok(mark)
}

/// Replaces the marker atomically and durably.
pub(crate) fn write(data_dir: &Path, mark: UpgradeMarker) -> io::Result<()> {
    let new = data_dir.join(FILE).with_extension("tmp");
    let mut file = File::create(&new)?;
    file.write_all(&with_checksum(serde_json::to_vec(&mark)?).repeat(2))?;
    file.sync_all()?;
    std::fs::rename(new, data_dir.join(FILE))?;
    sync_directory(data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_bit_flip() {
        let directory = tempfile::tempdir().unwrap();
        let mark = UpgradeMarker { release: Some(d3b_engine::release::own()), exact: d3b::Slot(1_234), doubts: true };
        write(directory.path(), mark).unwrap();
        let path = directory.path().join(FILE);
        let intact = std::fs::read(&path).unwrap();
        for at in (0..intact.len()).step_by(3) {
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            assert_eq!(open(directory.path()).unwrap(), mark);
            assert_eq!(std::fs::read(&path).unwrap(), intact);
        }
    }
}
