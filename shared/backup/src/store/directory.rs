//! A store backed by a directory, for example on a NAS. Objects are synced before they are renamed into place.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use d3b::fs::{Existing, if_exists, publish, sync_directory};
use d3b::{ApiError, Code};

use super::{Bucket, FolderListing, ListedObject, ObjectPieces};

#[derive(Debug)]
pub(super) struct DirectoryStore(pub PathBuf);

impl DirectoryStore {
    fn at<T>(&self, key: &str, work: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, ApiError> {
        // Require the root to exist. Otherwise, while a network share is unmounted, objects would be written to the
        // local disk and later hidden by the mount.
        if let Err(error) = fs::metadata(&self.0) {
            let api_error = ApiError::new(Code::NotReady, format!("{}: {error}", self.0.display()));
            return Err(api_error.with_hint("mount the share, or create the directory on it"));
        }
        work(&self.0.join(key)).map_err(|error| {
            let code = if error.kind() == ErrorKind::NotFound { Code::NotFound } else { Code::NotReady };
            let hint = (error.kind() == ErrorKind::ReadOnlyFilesystem).then(|| {
                "under systemd, the directory must exist and be listed in the unit's ReadWritePaths".to_owned()
            });
            ApiError { hint, ..ApiError::new(code, format!("{}: {error}", self.0.join(key).display())) }
        })
    }
}

/// Durably creates a directory and its parents.
fn create_dir_durably(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.is_dir()) else { return Ok(()) };
    create_dir_durably(parent)?;
    fs::create_dir_all(path)?;
    sync_directory(parent)
}

impl Bucket for DirectoryStore {
    fn put(&self, key: &str, bytes: Bytes) -> Result<(), ApiError> {
        self.put_pieces(key, bytes.len() as u64, &mut std::iter::once(Ok(bytes.into())))
    }

    fn put_pieces(&self, key: &str, _size: u64, pieces: ObjectPieces<'_>) -> Result<(), ApiError> {
        self.at(key, |path| {
            create_dir_durably(path.parent().unwrap_or(path))?;
            publish(path, 0o600, Existing::Replace, |file| {
                for piece in pieces {
                    file.write_all(&piece.map_err(|api_error| io::Error::other(api_error.detail))?)?;
                }
                Ok(())
            })
        })
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, ApiError> {
        self.at(key, |path| fs::read(path))
    }

    fn get_range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Vec<u8>, ApiError> {
        self.at(key, |path| {
            let mut file = File::open(path)?;
            let mut bytes = Vec::new();
            file.seek(io::SeekFrom::Start(range.start))?;
            file.take(range.end - range.start).read_to_end(&mut bytes).map(|_| bytes)
        })
    }

    fn list(&self, dir: &str) -> Result<FolderListing, ApiError> {
        self.at(dir, |path| {
            let mut listing = FolderListing::default();
            for entry in if_exists(fs::read_dir(path))?.into_iter().flatten() {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                match if_exists(entry.metadata())? {
                    Some(found) if found.is_dir() => listing.folders.push(name),
                    Some(found) if !name.starts_with('.') => {
                        let modified_ms = d3b::time::milliseconds(found.modified()?);
                        listing.objects.push(ListedObject { name, size: found.len(), modified_ms });
                    }
                    // Left behind by a process that exited mid-write.
                    Some(found)
                        if name.starts_with(".tmp")
                            && found.modified()?.elapsed().is_ok_and(|age| age.as_secs() > 86_400) =>
                    {
                        let _ = fs::remove_file(entry.path());
                    }
                    Some(_) | None => {}
                }
            }
            Ok(listing)
        })
    }

    fn delete(&self, key: &str) -> Result<(), ApiError> {
        self.at(key, |path| {
            if_exists(fs::remove_file(path))?;
            // Succeeds only if the directory is empty.
            let _ = path.parent().filter(|dir| *dir != self.0).map(fs::remove_dir);
            Ok(())
        })
    }
}
