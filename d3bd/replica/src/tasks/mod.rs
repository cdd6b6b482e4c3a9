//! The event loop that runs the driver, and the primitives that all threads share.

pub(crate) mod blocking;
pub(crate) mod event_loop;
pub(crate) mod history;
pub(crate) mod process;
pub(crate) mod repair;
pub(crate) mod throttle;
