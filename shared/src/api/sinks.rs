//! The bodies of the routes for sinks. [`SinkTarget`](crate::sink::SinkTarget) adds one.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ByteSize;
use crate::sink::SinkFormat;

/// The answer of `GET /v1/sinks`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkList {
    /// The sinks, ordered by id.
    pub sinks: Vec<SinkInfo>,
}

/// A sink, without its secrets. What it says of the backlog is some seconds old.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkInfo {
    /// Its number in the cluster.
    pub id: u64,
    /// Its database.
    pub db: String,
    /// The only table whose rows it sends.
    pub table: Option<String>,
    /// The URL of the receiver. `***` stands for the query and for long parts of the path, which may be secrets.
    pub url: String,
    /// What the receiver gets.
    pub format: SinkFormat,
    /// The names of the headers that it adds.
    pub headers: Vec<String>,
    /// Whether it signs its requests.
    pub signed: bool,
    /// `idle`, `sending`, `failing` or `paused`.
    pub state: String,
    /// The receiver has acknowledged everything before this slot.
    pub next: u64,
    /// The room that the changes from there on take in the database.
    pub backlog_bytes: u64,
    /// The time of the oldest of them, RFC 3339.
    pub backlog_since: Option<String>,
    /// How often the receiver was told that changes are missing.
    pub gaps: u64,
    /// Why the last attempt has failed.
    pub problem: Option<String>,
}

/// The body of `PATCH /v1/sinks/{id}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SinkPause {
    /// Whether the sink sends nothing from now on.
    pub paused: bool,
}

/// The answer to a change of the sinks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkChanged {
    /// The id of the sink.
    pub id: u64,
    /// The slot of the change. A new sink sends the changes after it.
    pub slot: u64,
}

/// How all sinks of a cluster are doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SinkSummary {
    /// How many there are.
    pub count: u64,
    /// How many have failed in their last attempt, and are not paused.
    pub failing: u64,
    /// How many are paused.
    pub paused: u64,
    /// The largest backlog of a sink.
    pub backlog_bytes: u64,
    /// The age of the oldest change in a backlog.
    pub backlog_age_ms: u64,
    /// How often their receivers were told that changes are missing.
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
