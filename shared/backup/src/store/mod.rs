//! Stores of objects.

mod check;
mod directory;
mod s3;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Code};

pub use check::check;

/// A bucket or a directory, from a prefix on. Keys have letters, digits, `-`, `.` and `/`, and none is the folder of another one.
///
/// Each call blocks for a bounded time. It fails with `not-ready` if the store fails or refuses, and may have taken effect then.
pub trait Bucket: Send + Sync + std::fmt::Debug {
    /// Creates or replaces an object.
    fn put(&self, key: &str, bytes: Bytes) -> Result<(), ApiError>;
    /// Reads an object; `not-found` if there is no such object.
    fn get(&self, key: &str) -> Result<Vec<u8>, ApiError>;
    /// Lists a folder, which need not exist. The empty name is the prefix itself.
    fn list(&self, folder: &str) -> Result<FolderListing, ApiError>;
    /// Deletes an object, if it exists.
    fn delete(&self, key: &str) -> Result<(), ApiError>;

    /// Creates an object of `size` bytes, unless a piece is an error. A real store does not hold all of them in memory.
    fn put_pieces(&self, key: &str, _size: u64, pieces: ObjectPieces<'_>) -> Result<(), ApiError> {
        self.put(key, pieces.collect::<Result<Vec<_>, _>>()?.concat().into())
    }

    /// Reads a range of an object. If the object is too short, it fails or returns fewer bytes.
    fn get_range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Vec<u8>, ApiError> {
        Ok(self.get(key)?.get(range.start as usize..range.end as usize).unwrap_or_default().to_vec())
    }

    /// A URL at which a client without credentials gets an object with these headers; `None` if the store has no such URLs.
    fn signed_url(&self, _key: &str, _valid: std::time::Duration, _headers: &[(&str, String)]) -> Option<String> {
        None
    }
}

pub type ObjectPieces<'a> = &'a mut dyn Iterator<Item = Result<Vec<u8>, ApiError>>;

/// What is directly in a folder, in any order. The names are without the folder.
#[derive(Debug, Default)]
pub struct FolderListing {
    /// With their sizes in bytes.
    pub objects: Vec<(String, u64)>,
    pub folders: Vec<String>,
}

/// Where a store is. What is `None` comes from the usual variables and files of AWS.
#[derive(Debug, Clone, Default)]
pub struct StoreSettings {
    /// `s3://BUCKET/PREFIX` or `file:///DIRECTORY`.
    pub url: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub credentials_file: Option<PathBuf>,
}

/// Checks the settings, and does not reach the store yet.
pub fn open(settings: &StoreSettings) -> Result<Arc<dyn Bucket>, ApiError> {
    match settings.url.split_once("://") {
        Some(("file", path)) if path.starts_with('/') => Ok(Arc::new(directory::DirectoryStore(path.into()))),
        Some(("s3", place)) => Ok(Arc::new(s3::S3Store::open(place, settings)?)),
        _ => Err(ApiError::new(Code::BadRequest, "the URL must be s3://BUCKET/PREFIX or file:///DIRECTORY")),
    }
}

/// The cause and the hint, for places that show one text.
pub fn in_one_line(problem: ApiError) -> String {
    [Some(problem.detail), problem.hint].into_iter().flatten().collect::<Vec<_>>().join("; ")
}
