//! Whole database files: copying, verifying and installing them.

pub(crate) mod check;
pub(crate) mod export;
pub(crate) mod install;
pub mod snapshot;
