//! Object stores.

mod check;
mod directory;
mod s3;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Code};

pub use check::check;

/// An object store rooted at a bucket prefix or a directory. Keys consist of letters, digits, `-`, `.` and `/`, and no
/// key is a parent of another.
///
/// Every call blocks for a bounded time. It returns `not-ready` if the store fails or rejects the request, in which
/// case the operation may still have taken effect.
pub trait Bucket: Send + Sync + std::fmt::Debug {
    /// Creates or replaces an object.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the store fails.
    fn put(&self, key: &str, bytes: Bytes) -> Result<(), ApiError>;
    /// Reads an object.
    ///
    /// # Errors
    ///
    /// Returns `not-found` if the object does not exist, and `not-ready` if the store fails.
    fn get(&self, key: &str) -> Result<Vec<u8>, ApiError>;
    /// Lists a directory, which need not exist. The empty string lists the root.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the store fails.
    fn list(&self, folder: &str) -> Result<FolderListing, ApiError>;
    /// Deletes an object, if it exists.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the store fails.
    fn delete(&self, key: &str) -> Result<(), ApiError>;

    /// Creates an object of `size` bytes from chunks. Real stores do not buffer the whole object in memory.
    ///
    /// # Errors
    ///
    /// Fails if a chunk is an error or the store fails.
    fn put_pieces(&self, key: &str, _size: u64, pieces: ObjectPieces<'_>) -> Result<(), ApiError> {
        self.put(key, pieces.collect::<Result<Vec<_>, _>>()?.concat().into())
    }

    /// Reads a byte range of an object.
    ///
    /// # Errors
    ///
    /// Fails like [`Bucket::get`]. If the object is too short, it either fails or returns fewer bytes.
    fn get_range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Vec<u8>, ApiError> {
        Ok(self.get(key)?.get(range.start as usize..range.end as usize).unwrap_or_default().to_vec())
    }

    /// Returns a presigned URL that serves the object with the given response headers, or `None` if the store does not
    /// support this.
    fn signed_url(&self, _key: &str, _valid: std::time::Duration, _headers: &[(&str, String)]) -> Option<String> {
        None
    }
}

pub type ObjectPieces<'a> = &'a mut dyn Iterator<Item = Result<Vec<u8>, ApiError>>;

/// The direct children of a directory, in no particular order. Names are relative to the directory.
#[derive(Debug, Default)]
pub struct FolderListing {
    pub objects: Vec<ListedObject>,
    pub folders: Vec<String>,
}

/// An object in a [`FolderListing`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedObject {
    pub name: String,
    /// In bytes.
    pub size: u64,
    /// When it was last written, in milliseconds since the Unix epoch by the store's clock.
    pub modified_ms: u64,
}

/// Store location. Fields that are `None` fall back to the standard AWS environment variables and files.
#[derive(Debug, Clone, Default)]
pub struct StoreSettings {
    /// `s3://BUCKET/PREFIX` or `file:///DIRECTORY`.
    pub url: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub credentials_file: Option<PathBuf>,
}

/// Opens a store without contacting it.
///
/// # Errors
///
/// Returns `bad-request` if the settings are invalid.
pub fn open(settings: &StoreSettings) -> Result<Arc<dyn Bucket>, ApiError> {
    match settings.url.split_once("://") {
        Some(("file", path)) if path.starts_with('/') => Ok(Arc::new(directory::DirectoryStore(path.into()))),
        Some(("s3", location)) => Ok(Arc::new(s3::S3Store::open(location, settings)?)),
        _ => Err(ApiError::new(Code::BadRequest, "the URL must be s3://BUCKET/PREFIX or file:///DIRECTORY")),
    }
}

/// Formats an error's detail and hint as one line.
pub fn error_line(error: ApiError) -> String {
    [Some(error.detail), error.hint].into_iter().flatten().collect::<Vec<_>>().join("; ")
}
