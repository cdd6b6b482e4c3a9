//! Stores of objects.

mod check;
mod directory;
mod s3;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{Code, Problem};

pub use check::check;

/// A bucket or a directory, from a prefix on. Keys have letters, digits, `-`, `.` and `/`, and none is the folder of another one.
///
/// Each call blocks for a bounded time. It fails with `not-ready` if the store fails or refuses, and may have taken effect then.
pub trait Bucket: Send + Sync + std::fmt::Debug {
    /// Creates or replaces an object.
    fn put(&self, key: &str, bytes: Bytes) -> Result<(), Problem>;
    /// Reads an object; `not-found` if there is no such object.
    fn get(&self, key: &str) -> Result<Vec<u8>, Problem>;
    /// Lists a folder, which need not exist. The empty name is the prefix itself.
    fn list(&self, folder: &str) -> Result<FolderListing, Problem>;
    /// Deletes an object, if it exists.
    fn delete(&self, key: &str) -> Result<(), Problem>;
}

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
pub fn open(settings: &StoreSettings) -> Result<Arc<dyn Bucket>, Problem> {
    match settings.url.split_once("://") {
        Some(("file", path)) if path.starts_with('/') => Ok(Arc::new(directory::DirectoryStore(path.into()))),
        Some(("s3", place)) => Ok(Arc::new(s3::S3Store::open(place, settings)?)),
        _ => Err(Problem::new(Code::BadRequest, "the URL must be s3://BUCKET/PREFIX or file:///DIRECTORY")),
    }
}

/// The cause and the hint, for places that show one text.
pub fn in_one_line(problem: Problem) -> String {
    [Some(problem.detail), problem.hint].into_iter().flatten().collect::<Vec<_>>().join("; ")
}
