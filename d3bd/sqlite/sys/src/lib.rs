//! Builds and links SQLite with d3b's patches. rusqlite provides the bindings.
//!
//! The build script takes the amalgamation from the pinned `libsqlite3-sys` package, applies `patches/*.patch` in name
//! order, and compiles it with a fixed set of options. Each patch starts with its rationale.
//!
//! This is a separate crate without features, so that SQLite is compiled only once per profile.

// The dependency makes Cargo download the amalgamation.
use libsqlite3_sys as _;

/// The compile option that identifies a patched SQLite.
pub const PATCH_MARKER: &std::ffi::CStr = c"D3B_PATCHES";

/// A digest of the patched source, its hooks and its compile options. It is the same on every platform.
///
/// Nobody has to decide whether a patch can change a result: every change to the code makes a different SQLite version.
pub const SOURCE_DIGEST: u32 = match u32::from_str_radix(include_str!(concat!(env!("OUT_DIR"), "/digest.txt")), 10) {
    Ok(digest) => digest,
    Err(_) => panic!("the build script writes a 32-bit number"),
};

/// The path of the patched amalgamation on the build machine, for tests that audit SQLite's source.
pub const SOURCE_PATH: &str = concat!(env!("OUT_DIR"), "/sqlite3.c");
