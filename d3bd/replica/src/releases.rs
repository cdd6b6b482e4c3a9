//! `DATA/sqlite` holds the [`ReleaseMark`] of this replica, as JSON. The first update of SQLite creates it.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use d3b_driver::ReleaseMark;

use crate::disk::sync_directory;

const FILE: &str = "sqlite";

/// Reads the mark. If another release has used the databases, their indexes are made anew first. They must not be open yet.
pub(crate) fn open(data_dir: &Path) -> io::Result<ReleaseMark> {
    let mut mark = match std::fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => ReleaseMark::FIRST,
        read => serde_json::from_slice(&read?)?,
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
    file.write_all(&serde_json::to_vec(&mark)?)?;
    file.sync_all()?;
    std::fs::rename(new, data_dir.join(FILE))?;
    sync_directory(data_dir)
}
