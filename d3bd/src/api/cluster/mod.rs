//! Routes for the cluster as a whole, and for this replica.

pub(crate) mod accounts;
pub(crate) mod activity;
pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod log;
pub(crate) mod members;
pub(crate) mod status;
