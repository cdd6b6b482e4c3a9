//! The state of database files on this replica: durability, integrity and lost commits.

pub(crate) mod files;
pub(crate) mod integrity;
pub(crate) mod summary;
pub(crate) mod watermarks;
