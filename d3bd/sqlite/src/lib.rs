//! SQLite as d3b needs it: deterministic, resource-limited, and strict about disk failures. This crate does not know
//! d3b's internal tables; it only keeps users away from their reserved name prefix.
//!
//! * [`connection`] opens files, [`prepare`] prepares statements, and [`arguments`] binds parameters. [`text`] inspects
//!   SQL before SQLite parses it. [`guard`] is the authorizer. [`rejection`] and [`error`] classify errors.
//! * [`vfs`], [`random`] and [`functions`] replace the sources of nondeterminism: time, randomness and some SQL
//!   functions. [`rowids`] overrides generated rowids.
//! * [`limits`], [`time_slice`] and [`disk_space`] bound a statement's memory, work, time and disk usage. [`reservation`]
//!   bounds the rows that reads copy out of SQLite.
//! * [`commit_check`] checks whether COMMIT would succeed, without committing. [`full_text`] protects full-text index
//!   tables.
//! * [`missing`] and [`indexes`] handle files created by other programs and other SQLite builds.
//! * [`checksum`] verifies every page that is read from disk.
//! * [`wal_index`] makes reopening a database cheaper.
//!
//! The SQLite patches add hooks to the bundled SQLite that call into this crate.

pub mod arguments;
pub mod checksum;
pub mod client_functions;
pub mod commit_check;
pub mod connection;
pub mod context;
pub mod disk_space;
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
pub mod rowids;
#[cfg(feature = "testing")]
pub mod testing;
pub mod text;
pub mod time_slice;
pub mod txid;
pub mod vfs;
pub mod wal_index;

/// Whether the limits are lowered so that ordinary test statements reach them.
fn has_low_limits() -> bool {
    #[cfg(feature = "testing")]
    return testing::LOW_LIMITS.load(std::sync::atomic::Ordering::Relaxed);
    #[cfg(not(feature = "testing"))]
    false
}
