//! SQLite as d3b needs it: deterministic, bounded, and honest about failures of the disk. This crate knows no table of d3b. It
//! only keeps users away from names with a reserved prefix.
//!
//! * [`connection`] opens a file, [`prepare`] prepares a statement, and [`arguments`] binds its values. [`text`] reads SQL before
//!   SQLite does. [`guard`] is the authorizer. [`rejection`] and [`error`] explain errors.
//! * [`vfs`], [`random`] and [`functions`] replace what would differ between replicas: time, randomness, some SQL functions.
//! * [`limits`], [`time_slice`] and [`room`] bound the memory, the work, the time and the disk that a statement uses.
//!   [`reservation`] bounds the rows that reads copy out of SQLite.
//! * [`commit_check`] checks whether COMMIT would succeed, without committing. [`full_text`] protects full-text index tables.
//! * [`missing`] and [`indexes`] handle files that other programs and other builds of SQLite have made.
//! * [`checksum`] detects corruption in every page that is read from disk.
//! * [`wal_index`] makes it cheaper to open a database again.
//!
//! `include/d3b_sqlite.h` is compiled into the bundled SQLite, and calls this crate.

pub mod arguments;
pub mod checksum;
pub mod commit_check;
pub mod connection;
pub mod error;
pub mod full_text;
pub mod functions;
pub mod guard;
pub mod indexes;
pub mod limits;
pub mod missing;
pub mod patches;
pub mod prepare;
pub mod random;
pub mod rejection;
pub mod reservation;
pub mod room;
#[cfg(feature = "testing")]
pub mod testing;
pub mod text;
pub mod time_slice;
pub mod vfs;
pub mod wal_index;

/// Whether the limits are low, so that the ordinary statements of tests reach them.
fn has_low_limits() -> bool {
    #[cfg(feature = "testing")]
    return testing::LOW_LIMITS.load(std::sync::atomic::Ordering::Relaxed);
    #[cfg(not(feature = "testing"))]
    false
}
