//! Sinks: webhooks to which the cluster sends the changes of a database. docs/sinks.md describes them.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DatabaseId, DatabaseName, Slot};

/// The first execution version that has sinks.
pub const SINKS_EXECUTION: u32 = 2;

/// How many sinks a cluster may have.
pub const SINKS_MAX: u64 = 4_096;

/// What a receiver gets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SinkFormat {
    /// The lines of `GET /v1/db/{db}/changes`, several in a request.
    #[default]
    Changes,
    /// One event of Debezium in each request.
    Debezium,
}

// The log and the catalogue store this type, so another field is another format.
/// Where a sink sends which changes. It is also the body of `POST /v1/db/{db}/sinks`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, derive_more::Debug)]
#[serde(deny_unknown_fields)]
pub struct SinkTarget {
    /// The URL of the receiver, with `http` or `https`.
    #[debug(skip)]
    pub url: String,
    /// What the receiver gets.
    #[serde(default)]
    pub format: SinkFormat,
    /// Only the rows of this table.
    #[serde(default)]
    pub table: Option<String>,
    /// Headers for each request, such as `Authorization`. They are never shown.
    #[serde(default)]
    #[debug(skip)]
    pub headers: BTreeMap<String, String>,
    /// The key that signs each request, as Standard Webhooks has it: `whsec_` and base64. It is never shown.
    #[serde(default)]
    #[debug(skip)]
    pub secret: Option<String>,
    /// The certificates of the CAs to trust instead of the public ones, in PEM format.
    #[serde(default)]
    pub ca: Option<String>,
}

/// How far a sink is. The replica that sends writes it to the log, so that every replica can show it, and go on from there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkProgress {
    /// The receiver has acknowledged everything before this slot. It never falls.
    pub next: Slot,
    /// The changes from `next` on.
    pub backlog: SinkBacklog,
    /// How often the receiver was told that changes are missing.
    pub gaps: u64,
    /// Why the last attempt has failed.
    pub problem: Option<String>,
}

/// The changes that a database keeps from some slot on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkBacklog {
    /// The room that they take in the database.
    pub bytes: u64,
    /// The log time of the oldest one, in milliseconds since 1970.
    pub since_ms: Option<u64>,
}

/// A sink as the catalogue has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSink {
    /// Its number in the cluster.
    pub id: u64,
    /// The name of its database.
    pub db: DatabaseName,
    /// What has become of that database.
    pub source: SinkSource,
    /// Where it sends which changes.
    pub target: SinkTarget,
    /// Whether it sends nothing for now.
    pub is_paused: bool,
    /// How far it is.
    pub progress: SinkProgress,
}

/// The database of a sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkSource {
    /// The database with this id. One that replaces it takes its sinks over.
    Database(DatabaseId),
    /// It was dropped at this slot. The sink ends when its receiver knows that, and never serves a later database of that name.
    Dropped(Slot),
}

/// A change to the sinks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SinkChange {
    /// Adds a sink for the changes after this entry. The last rowid of the result is its id.
    Add {
        /// The database that has this name at the slot of the entry.
        db: DatabaseName,
        /// Where it sends which changes.
        target: Box<SinkTarget>,
    },
    /// Removes a sink.
    Remove {
        /// Its id.
        id: u64,
    },
    /// Pauses a sink, or lets it go on.
    Pause {
        /// Its id.
        id: u64,
        /// Whether it is paused from now on.
        is_paused: bool,
    },
    /// Stores how far sinks are, by their ids. A sink that is further already, or that was removed, is skipped.
    Report(BTreeMap<u64, SinkProgress>),
}
