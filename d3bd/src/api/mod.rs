//! The HTTP API, with one module per resource.

pub(crate) mod accounts;
pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod changes;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod context;
pub(crate) mod db;
pub(crate) mod log;
pub(crate) mod media;
pub(crate) mod multipart;
pub(crate) mod openapi;
pub(crate) mod parameters;
pub(crate) mod query;
pub(crate) mod range;
pub(crate) mod raw;
pub(crate) mod results;
pub(crate) mod route;
pub(crate) mod routes;
pub(crate) mod sinks;
pub(crate) mod statement;
pub(crate) mod status;
pub(crate) mod transactions;
