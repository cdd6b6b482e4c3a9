//! Background work. Each task is a step that a [`Worker`](crate::tasks::worker::Worker) repeats.

pub(crate) mod backlog;
pub(crate) mod disk_monitor;
pub(crate) mod lost_media;
pub(crate) mod media_mover;
pub(crate) mod sampler;
pub(crate) mod scrub;
