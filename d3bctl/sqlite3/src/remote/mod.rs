//! The client side of a [Hrana](https://github.com/tursodatabase/libsql/blob/main/docs/HRANA_3_SPEC.md) stream, with d3b's
//! extensions.

pub(crate) mod cluster;
pub(crate) mod rows;
mod spool;
pub(crate) mod stream;
