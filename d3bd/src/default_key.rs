//! The default cluster key: a random per-user file that lets one user run several replicas on one machine without
//! configuration.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use d3b::fs::{Existing, publish};
use d3b_replica::ClusterKey;

/// Loads the first usable key file, creating it if it is missing.
///
/// # Errors
///
/// Fails if no location is usable. The message lists each location and its error.
pub(crate) fn load(data_dir: &Path) -> io::Result<(PathBuf, ClusterKey)> {
    let in_home = directories::ProjectDirs::from("", "", "d3b").map(|it| it.data_local_dir().join("cluster.key"));
    let in_temp = std::env::temp_dir().join(format!("d3b-{}-cluster.key", user()));
    // A service user's home is often the data directory, which must be empty at the first start.
    let data_dir = std::path::absolute(data_dir)?;
    let mut failures = Vec::new();
    for path in in_home.into_iter().chain([in_temp]).filter(|path| !path.starts_with(&data_dir)) {
        match read_or_create(&path) {
            Ok(key) => {
                failures.iter().for_each(|failure| tracing::warn!("skipped cluster key file {failure}"));
                return Ok((path, key));
            }
            Err(error) => failures.push(format!("{}: {error}", path.display())),
        }
    }
    Err(io::Error::other(failures.join("; ")))
}

fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn read_or_create(path: &Path) -> io::Result<ClusterKey> {
    if !fs::exists(path)? {
        create(path)?;
    }
    // Another user may have created a file or symlink at this path in the temporary directory.
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_file() || metadata.uid() != user() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other("must be a regular file with mode 0600, owned by the user that runs d3bd"));
    }
    ClusterKey::parse(&fs::read(path)?).map_err(io::Error::other)
}

/// Publishes a complete file atomically. When replicas start concurrently, the first file wins and all of them read it.
fn create(path: &Path) -> io::Result<()> {
    let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let key: [u8; 32] = d3b::random_bytes();
    match publish(path, 0o600, Existing::Keep, |file| writeln!(file, "{}", data_encoding::HEXLOWER.encode(&key))) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn concurrent_starts_agree_on_one_private_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/cluster.key");
        let barrier = std::sync::Barrier::new(8);
        let start = || {
            barrier.wait();
            read_or_create(&path).unwrap()
        };
        let keys = std::thread::scope(|scope| [(); 8].map(|()| scope.spawn(start)).map(|it| it.join().unwrap()));
        assert!(keys.iter().all(|key| *key == keys[0]));
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_ne!(read_or_create(&directory.path().join("other.key")).unwrap(), keys[0]);
    }

    #[test]
    fn exposed_empty_and_symlinked_keys_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.key");
        read_or_create(&path).unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(read_or_create(&link).is_err());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read_or_create(&path).is_err());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&path, "\n").unwrap();
        assert!(read_or_create(&path).is_err());
    }
}
