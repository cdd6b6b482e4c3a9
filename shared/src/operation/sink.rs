//! Sinks: webhooks that receive a database's changes. See `docs/guides/change-data-capture.md`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ids::position::PositionOffset;
use crate::{DatabaseId, DatabaseName, Slot};

/// The first execution version that supports sinks.
pub const SINKS_EXECUTION: u32 = 2;

/// Maximum number of sinks per cluster.
pub const SINKS_MAX: u64 = 4_096;

/// The webhook payload format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum SinkFormat {
    /// JSON lines of the change feed, several per request; a JSON array if requests are signed.
    #[default]
    Changes,
    /// One Debezium event per request.
    Debezium,
}

// This type is stored in the log and the catalogue, so adding a field changes the on-disk format.
/// A sink's configuration. Also the body of `POST /v1/db/{db}/sinks`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, derive_more::Debug)]
#[serde(deny_unknown_fields)]
pub struct SinkTarget {
    /// The `http` or `https` URL of the webhook.
    #[debug(skip)]
    pub url: String,
    /// The payload format.
    #[serde(default)]
    pub format: SinkFormat,
    /// If set, only changes to this table are sent.
    #[serde(default)]
    pub table: Option<String>,
    /// Headers added to each request, such as `Authorization`. Their values are never returned.
    #[serde(default)]
    #[debug(skip)]
    pub headers: BTreeMap<String, String>,
    /// The signing key in [Standard Webhooks](https://www.standardwebhooks.com/) format: `whsec_` followed by base64.
    /// Never returned.
    #[serde(default)]
    #[debug(skip)]
    pub secret: Option<String>,
    /// PEM-encoded CA certificates to trust instead of the public roots.
    #[serde(default)]
    pub ca: Option<String>,
}

/// A sink's delivery progress. The sending replica records it in the log, so that any replica can report it and resume
/// from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkProgress {
    /// The receiver has acknowledged everything before this slot. Never decreases.
    pub next: Slot,
    /// The changes from `next` on.
    pub backlog: SinkBacklog,
    /// The number of gap notifications sent to the receiver.
    pub gaps: u64,
    /// The error from the last delivery attempt.
    pub problem: Option<String>,
}

/// The recorded changes from a given slot onward.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkBacklog {
    /// The space they occupy in the database, in bytes.
    pub bytes: u64,
    /// The log time of the oldest change, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
}

/// A sink as stored in the catalogue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSink {
    /// The sink ID.
    pub id: u64,
    /// The source database's name.
    pub db: DatabaseName,
    /// The source database's state.
    pub source: SinkSource,
    /// The sink's configuration.
    pub target: SinkTarget,
    /// Whether delivery is paused.
    pub is_paused: bool,
    /// Delivery progress.
    pub progress: SinkProgress,
}

/// A sink's source database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkSource {
    /// The database with this ID. A database that replaces it inherits its sinks.
    Database(DatabaseId),
    /// The database was dropped at this slot. The sink is removed once its receiver has been notified, and never
    /// attaches to a later database with the same name.
    Dropped(Slot),
}

impl SinkSource {
    /// Converts the sink's slots to positions. The offset of a dropped database is no longer known.
    #[must_use]
    pub fn offset(self) -> PositionOffset {
        match self {
            SinkSource::Database(id) => id.offset(),
            SinkSource::Dropped(_) => PositionOffset::default(),
        }
    }
}

/// A change to the sinks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SinkChange {
    /// Adds a sink for the changes after this entry. The result's last rowid is the sink ID.
    Add {
        /// The database name, resolved at this entry's slot.
        db: DatabaseName,
        /// The sink's configuration.
        target: Box<SinkTarget>,
    },
    /// Removes a sink.
    Remove {
        /// The sink ID.
        id: u64,
    },
    /// Pauses or resumes a sink.
    Pause {
        /// The sink ID.
        id: u64,
        /// True to pause, false to resume.
        is_paused: bool,
    },
    /// Records progress by sink ID. Sinks that are already further ahead, or have been removed, are skipped.
    Report(BTreeMap<u64, SinkProgress>),
}
