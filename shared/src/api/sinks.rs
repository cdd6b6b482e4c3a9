//! Request and response bodies for sinks. The body that creates a sink is [`SinkTarget`](crate::operation::sink::SinkTarget).

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ByteSize;
use crate::operation::sink::SinkFormat;

/// Response to `GET /v1/sinks`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkList {
    /// The sinks, ordered by ID.
    pub sinks: Vec<SinkInfo>,
}

/// A sink, without its secrets. Backlog figures may be a few seconds old.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkInfo {
    /// The sink ID.
    pub id: u64,
    /// The source database.
    pub db: String,
    /// If set, only changes to this table are sent.
    pub table: Option<String>,
    /// The webhook URL. The query string and long path segments may be secrets, and are replaced with `***`.
    pub url: String,
    /// The payload format.
    pub format: SinkFormat,
    /// The names of the custom headers.
    pub headers: Vec<String>,
    /// Whether requests are signed.
    pub signed: bool,
    /// `idle`, `sending`, `failing` or `paused`.
    pub state: String,
    /// The receiver has acknowledged everything before this slot.
    pub next: u64,
    /// The space that unacknowledged changes occupy in the database, in bytes.
    pub backlog_bytes: u64,
    /// The time of the oldest unacknowledged change, RFC 3339.
    pub backlog_since: Option<String>,
    /// The number of gap notifications sent to the receiver.
    pub gaps: u64,
    /// The error from the last delivery attempt.
    pub problem: Option<String>,
}

/// The body of `PATCH /v1/sinks/{id}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SinkPause {
    /// True to pause delivery, false to resume it.
    pub paused: bool,
}

/// Response to a sink change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkChanged {
    /// The sink ID.
    pub id: u64,
    /// The slot of the change. A new sink delivers changes after this slot.
    pub slot: u64,
}

/// Aggregate status of all sinks in a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkSummary {
    /// The number of sinks.
    pub count: u64,
    /// The number of unpaused sinks whose last delivery failed.
    pub failing: u64,
    /// The number of paused sinks.
    pub paused: u64,
    /// The largest backlog of any sink, in bytes.
    pub backlog_bytes: u64,
    /// The age of the oldest undelivered change, in milliseconds.
    pub backlog_age_ms: u64,
    /// The total number of gap notifications sent.
    pub gaps: u64,
}

impl fmt::Display for SinkSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SinkSummary { count, failing, paused, backlog_bytes, backlog_age_ms, .. } = *self;
        write!(f, "sinks: {count}, {failing} failing, {paused} paused; ")?;
        match backlog_bytes {
            0 => write!(f, "no backlog"),
            bytes => write!(f, "backlog of up to {} and {} s", ByteSize(bytes), backlog_age_ms / 1_000),
        }
    }
}
