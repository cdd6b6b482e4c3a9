//! What the catalogue lists: databases, quotas and sinks.

pub(crate) mod databases;
pub(crate) mod quotas;
pub(crate) mod sinks;
