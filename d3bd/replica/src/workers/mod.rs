//! Background work. [`Worker`] runs every task that repeats or retries, here and in the layers above.

pub(crate) mod disk_monitor;
pub(crate) mod media_mover;
pub(crate) mod sampler;
pub(crate) mod scrub;
mod worker;

pub use worker::{Next, Step, StepFailure, Worker};
