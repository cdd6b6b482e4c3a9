//! Background work.

pub(crate) mod disk_monitor;
pub(crate) mod media_mover;
pub(crate) mod sampler;
pub(crate) mod scrub;
