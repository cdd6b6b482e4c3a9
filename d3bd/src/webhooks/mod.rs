//! Webhook sinks: change data capture delivered over HTTP.
//!
//! A sink has no queue of its own. Its backlog is the database's retained changes, and its position is stored in the
//! catalogue.
//!
//! * `supervisor` runs one `delivery` per sink while this replica is the leader, and records their progress in the log.
//! * `batches` splits changes into request bodies, and `debezium` implements one of the formats. Neither does I/O.
//! * `webhook` sends a single request.

mod batches;
mod debezium;
mod delivery;
mod supervisor;
mod webhook;

pub(crate) use self::supervisor::run;
pub(crate) use self::webhook::{Webhook, redact_url};
