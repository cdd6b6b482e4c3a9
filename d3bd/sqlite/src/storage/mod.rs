//! Database files on disk.
//!
//! [`vfs`] is SQLite's interface to them. [`checksum`] verifies every page that it reads, [`disk_space`] keeps a reserve
//! of free space, and [`wal`] measures and trims write-ahead logs. [`records`] and [`pages`] read rows and pages as they
//! are stored.

pub mod checksum;
pub mod disk_space;
pub mod pages;
pub mod records;
pub mod vfs;
pub mod wal;
