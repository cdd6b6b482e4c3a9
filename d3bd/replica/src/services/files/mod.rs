//! Uploads and media files.

pub(crate) mod media;
pub(crate) mod upload;
