//! Log retention, and snapshot catch-up for replicas that fall behind the retained log.

pub(crate) mod catch_up;
pub(crate) mod retention;
