//! Background work. [`Worker`] runs periodic and retried tasks, here and in the layers above. Event loops do not use it.

pub(crate) mod disk_monitor;
pub(crate) mod media_mover;
pub(crate) mod sampler;
pub(crate) mod scrub;
mod worker;

pub use worker::{Next, Step, StepFailure, Worker};
