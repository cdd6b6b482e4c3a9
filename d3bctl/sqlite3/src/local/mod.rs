//! The real SQLite, and what a linked connection uses it for.

pub(crate) mod copy;
pub(crate) mod functions;
pub(crate) mod library;
pub(crate) mod prepared;
pub(crate) mod schema;
pub(crate) mod time_zone;
pub(crate) mod values;
