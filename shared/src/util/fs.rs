//! File system helpers.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, fchown};
use std::path::Path;

use crate::Hasher;

/// Returns whether an error means that the disk is full.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Makes the creation, renaming and removal of a directory's entries durable.
///
/// # Errors
///
/// Fails if the directory cannot be opened or synced.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// What [`publish`] does if the path exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// Replaces the file.
    Replace,
    /// Fails with [`ErrorKind::AlreadyExists`].
    Keep,
}

/// Creates a file atomically and durably, with the content that `write` produces. The umask applies to `mode`.
///
/// # Errors
///
/// Fails if `write` or the file system does. The path never has partial content.
pub fn publish(
    path: &Path,
    mode: u32,
    existing: Existing,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let directory = parent_directory(path);
    let mut file = tempfile::Builder::new().permissions(PermissionsExt::from_mode(mode)).tempfile_in(directory)?;
    write(file.as_file_mut())?;
    file.as_file().sync_all()?;
    if existing == Existing::Replace { file.persist(path) } else { file.persist_noclobber(path) }?;
    sync_directory(directory)
}

/// Returns the directory that contains `path`: `.` for a bare file name.
pub fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Gives `file` the owner, group and permissions in `original`.
///
/// # Errors
///
/// Fails if the process may not change them. Only root can give a file to another user.
pub fn copy_access(original: &Metadata, file: &File) -> io::Result<()> {
    let (user, group) = (original.uid(), original.gid());
    let current = file.metadata()?;
    if (current.uid(), current.gid()) != (user, group) {
        fchown(file, Some(user), Some(group)).map_err(|error| {
            let cause = format!("cannot preserve the owner {user}:{group}: {error}; run as that user or as root");
            io::Error::new(error.kind(), cause)
        })?;
    }
    file.set_permissions(original.permissions())
}

/// Maps a `NotFound` error to `None`.
///
/// # Errors
///
/// Returns any other error unchanged.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Hashes the rest of a file. `pace` is called with the byte count after each read.
///
/// # Errors
///
/// Fails if the file cannot be read, or if `pace` aborts by returning an error.
pub fn hash_file(mut file: impl Read, pace: &mut dyn FnMut(u64) -> io::Result<()>) -> io::Result<Hasher> {
    let mut hasher = Hasher::new();
    let mut chunk = vec![0; 1 << 20];
    while let read @ 1.. = file.read(&mut chunk)? {
        hasher.update(&chunk[..read]);
        pace(read as u64)?;
    }
    Ok(hasher)
}

/// A reader that passes its bytes to a function.
pub struct Observed<R, F> {
    /// The source.
    pub input: R,
    /// Receives the bytes of each read. Its error fails that read.
    pub observe: F,
}

impl<R: Read, F: FnMut(&[u8]) -> io::Result<()>> Read for Observed<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        (self.observe)(&buffer[..read]).map(|()| read)
    }
}
