//! Primitives for threads and async tasks: blocking work, stopping, mailboxes, permits and rate limits.

pub(crate) mod blocking;
pub(crate) mod fair_share;
pub(crate) mod mailbox;
pub(crate) mod process;
pub(crate) mod throttle;
pub(crate) mod worker;
