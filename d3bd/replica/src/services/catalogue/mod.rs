//! What the catalogue lists: databases, quotas, accounts and sinks.

pub(crate) mod access;
pub(crate) mod databases;
pub(crate) mod sinks;
pub(crate) mod usage;
