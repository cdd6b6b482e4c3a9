//! Fault detection and recovery: divergent or corrupt databases, poison entries and full disks.

pub(crate) mod crash_loop;
pub(crate) mod disk_space;
pub(crate) mod fingerprints;
pub(crate) mod quarantine;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod stall;
