//! The event loop that runs the driver, background maintenance tasks, and the primitives they share.

pub(crate) mod blocking;
pub(crate) mod disk_monitor;
pub(crate) mod event_loop;
pub(crate) mod history;
pub(crate) mod media_mover;
pub(crate) mod process;
pub(crate) mod repair;
pub(crate) mod sampler;
pub(crate) mod scrub;
pub(crate) mod throttle;
