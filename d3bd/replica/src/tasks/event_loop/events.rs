//! The driver's events, with this replica's [`Durable`] as the proof that a batch is on disk.

use crate::storage::log::Durable;
use crate::tasks::event_loop::mailbox::Mailbox;

pub(crate) type DriverEvent = d3b_driver::Event<Durable>;

/// The mailbox of the driver.
pub(crate) type Events = Mailbox<DriverEvent>;
