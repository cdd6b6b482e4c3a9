//! Cluster status, membership, relaying and maintenance.

pub(crate) mod backup_status;
pub(crate) mod comparison;
pub(crate) mod history;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod relay;
pub(crate) mod status;
