//! `DATA/sqlite` stores this replica's [`UpgradeMarker`] as JSON. It is created at the first start. No peer has
//! this information, so the file holds two checksummed copies.

use std::io;
use std::path::Path;

use d3b::fs::if_exists;
use d3b_driver::UpgradeMarker;

use crate::storage::disk::{with_checksum, without_checksum, write_atomically};

const FILE: &str = "sqlite";

/// Reads the marker, and rebuilds all indexes if the databases were last used by a different SQLite version. The
/// databases must not be open.
pub(crate) fn open(data_dir: &Path) -> io::Result<UpgradeMarker> {
    let mut mark = match if_exists(std::fs::read(data_dir.join(FILE)))? {
        None => UpgradeMarker::FIRST,
        Some(bytes) => {
            let (first, second) = bytes.split_at(bytes.len() / 2);
            let corrupt = || io::Error::other(format!("both copies in the file {FILE:?} are corrupt; run d3bd rejoin"));
            let mark =
                serde_json::from_slice(without_checksum(first).or(without_checksum(second)).ok_or_else(corrupt)?)?;
            if first != second {
                tracing::error!("the file {FILE:?} is corrupt; restoring it from its intact copy");
                write(data_dir, mark)?;
            }
            mark
        }
    };
    if mark.version != Some(d3b_engine::release::own()) {
        // After a crash halfway through, the indexes would match neither version.
        mark.version = None;
        write(data_dir, mark)?;
        d3b_engine::release::reindex_all(&data_dir.join("databases"))?;
    }
    Ok(mark)
}

/// Replaces the marker atomically and durably.
pub(crate) fn write(data_dir: &Path, mark: UpgradeMarker) -> io::Result<()> {
    write_atomically(&data_dir.join(FILE), "tmp", &with_checksum(serde_json::to_vec(&mark)?).repeat(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_bit_flip() {
        let directory = tempfile::tempdir().unwrap();
        let mark = UpgradeMarker {
            version: Some(d3b_engine::release::own()),
            verified_slot: d3b::Slot(1_234),
            unverified: true,
        };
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
