//! `DATA/sqlite` holds the [`ReleaseMark`] of this replica, as JSON. The first update of SQLite creates it. No peer has this
//! information, so the file holds two copies, each with a checksum.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use d3b_driver::ReleaseMark;

use crate::storage::disk::{sync_directory, with_checksum, without_checksum};

const FILE: &str = "sqlite";

/// Reads the mark. If another release has used the databases, their indexes are made anew first. They must not be open yet.
pub(crate) fn open(data_dir: &Path) -> io::Result<ReleaseMark> {
    let mut mark = match std::fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => ReleaseMark::FIRST,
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
        // If this process ends halfway, the indexes fit neither release.
        mark.release = None;
        write(data_dir, mark)?;
        d3b_engine::release::reindex_all(&data_dir.join("databases"))?;
    }
    Ok(mark)
}

/// Replaces the mark, atomically and durably.
pub(crate) fn write(data_dir: &Path, mark: ReleaseMark) -> io::Result<()> {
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
    fn a_flipped_bit_is_repaired() {
        let directory = tempfile::tempdir().unwrap();
        let mark = ReleaseMark { release: Some(d3b_engine::release::own()), exact: d3b::Slot(1_234), doubts: true };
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
