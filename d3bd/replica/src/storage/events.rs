//! The driver's event type, instantiated with the log's [`Durable`] proof.

use std::sync::Arc;

use crate::storage::log::Durable;
use crate::tasks::mailbox::Mailbox;

pub(crate) type DriverEvent = d3b_driver::Event<Durable>;

/// The driver's mailbox.
pub(crate) type Events = Arc<Mailbox<DriverEvent>>;
