//! What all requests have in common: their client, options and errors, and the list of running statements.

pub mod client;
pub(crate) mod describe;
pub(crate) mod errors;
pub(crate) mod options;
pub(crate) mod statements;
