//! Shared test helpers.

pub(crate) mod server;
