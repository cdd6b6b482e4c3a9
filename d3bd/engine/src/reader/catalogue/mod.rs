//! Reads the catalogue.

pub(crate) mod accounts;
pub(crate) mod cache;
pub(crate) mod lineage;
pub(crate) mod names;
pub(crate) mod sinks;
pub(crate) mod usage;
