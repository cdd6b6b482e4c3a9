//! Explains why a configured file or directory is unusable.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Access, access};

/// Checks that a file can be read. Does not open a pipe, which could block or disturb its writer.
pub(super) fn check_file(path: &str) -> Result<(), String> {
    let opened = std::fs::metadata(path).and_then(|metadata| match metadata.file_type() {
        kind if kind.is_dir() => Err(ErrorKind::IsADirectory.into()),
        kind if kind.is_file() => File::open(path).map(drop),
        _ => Ok(()),
    });
    opened.map_err(|error| format!("cannot read the file: {error} (hint: {})", file_hint(&error)))
}

pub(super) fn file_hint(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::PermissionDenied => format!("make the file and its directory readable for {}", user()),
        _ => "check the path; in a container, check that the file is mounted there".to_owned(),
    }
}

fn user() -> String {
    format!("user {} or group {}", rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw())
}

/// Returns the problem and its fix if this process cannot write to the data directory.
pub(crate) fn diagnose_data_dir(data_dir: &Path) -> Option<String> {
    let data_dir = std::path::absolute(data_dir).ok()?;
    let existing = data_dir.ancestors().find(|path| path.exists())?;
    if !existing.is_dir() {
        return Some(format!("{} is not a directory (hint: choose another path)", existing.display()));
    }
    // These belong to another user if d3bd once ran as root.
    let contents = ["lock", "log.sqlite3", "databases", "blobs"].map(|name| data_dir.join(name));
    let mut paths = std::iter::once(existing).chain(contents.iter().map(AsRef::as_ref));
    paths.find_map(|path| {
        let metadata = path.metadata().ok()?;
        let search = if metadata.is_dir() { Access::EXEC_OK } else { Access::empty() };
        let error = io::Error::from(access(path, Access::WRITE_OK | search).err()?);
        let hint = match error.kind() {
            ErrorKind::ReadOnlyFilesystem => "mount a writable volume there, or choose another directory".to_owned(),
            _ if !data_dir.exists() => format!("create the directory for {}, or choose another", user()),
            _ => format!(
                "it belongs to user {}; make the data directory and its contents writable for {}, with `chown -R` or \
                 a pod's fsGroup",
                metadata.uid(),
                user()
            ),
        };
        Some(format!("cannot write to {}: {error} (hint: {hint})", path.display()))
    })
}
