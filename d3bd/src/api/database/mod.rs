//! Routes under `/v1/db`.

pub(crate) mod branches;
pub(crate) mod changes;
pub(crate) mod db;
pub(crate) mod import;
pub(crate) mod libsql;
pub(crate) mod limits;
pub(crate) mod media;
pub(crate) mod query;
pub(crate) mod quotas;
pub(crate) mod settings;
pub(crate) mod shape;
pub(crate) mod sinks;
pub(crate) mod transactions;
