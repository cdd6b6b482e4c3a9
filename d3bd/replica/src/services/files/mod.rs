//! Uploads and media files.

pub(crate) mod allowance;
pub(crate) mod media;
pub(crate) mod upload;
