//! Sinks: the tasks that send changes to their receivers. docs/sinks.md says what is promised.
//!
//! A sink has no queue. Its backlog is what the database keeps of its changes, and the catalogue says how far it is.
//!
//! * `supervisor` runs a `delivery` for each sink while this replica leads, and writes their progress to the log.
//! * `parcels` cuts changes into the bodies of requests, and `debezium` is one of their formats. Both are pure.
//! * `webhook` sends one request.

mod debezium;
mod delivery;
mod parcels;
mod supervisor;
mod webhook;

pub(crate) use self::supervisor::run;
pub(crate) use self::webhook::{Webhook, shown_url};
