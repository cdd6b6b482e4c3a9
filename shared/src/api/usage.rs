//! Storage quotas and per-database usage.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ByteSize;
use crate::{Code, DatabaseName, Rejection};

/// What a database stores, and the work that it causes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Usage {
    /// Logical size of the rows, indexes and schema, in bytes. Identical on every replica at the same slot.
    pub bytes: u64,
    /// Total size of the media files, in bytes.
    pub media_bytes: u64,
    /// The limit on `bytes` plus `media_bytes`, or null if there is none.
    pub quota: Option<u64>,
    /// Read-only statements that the responding replica has run since it started.
    pub reads: u64,
    /// Write requests and commits that the responding replica has applied since it started.
    pub writes: u64,
    /// CPU time that the responding replica has spent on those reads and writes, in microseconds.
    pub cpu_us: u64,
}

impl Usage {
    /// Returns the number of bytes that count toward the quota.
    #[must_use]
    pub fn stored(&self) -> u64 {
        self.bytes.saturating_add(self.media_bytes)
    }
}

/// The body of `PUT /v1/db/{db}/quota` and `PUT /v1/quota`, and the response of `/v1/quota`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("required" = ["size"]))]
pub struct Quota {
    /// The limit in bytes, or null for no limit.
    // Required, so that an empty object does not lift the limit.
    #[serde(deserialize_with = "Option::deserialize")]
    pub size: Option<u64>,
}

/// Response of `/v1/db/{db}/quota`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QuotaInfo {
    /// The limit in bytes, or null if there is none.
    pub size: Option<u64>,
    /// Whether the database follows the cluster default.
    pub is_default: bool,
    /// Logical size of the rows, indexes, schema and media, in bytes.
    pub used: u64,
    /// Present if the database is larger than its quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// A quota as an admin sets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum QuotaSetting {
    /// Follow the cluster default.
    #[display("default")]
    Default,
    /// No limit, whatever the default is.
    #[display("unlimited")]
    Unlimited,
    /// A limit, in the unit of its [kind](super::limits::LimitKind).
    AtMost(u64),
}

impl From<Quota> for QuotaSetting {
    fn from(quota: Quota) -> QuotaSetting {
        quota.size.map_or(QuotaSetting::Unlimited, QuotaSetting::AtMost)
    }
}

/// The rejection for a change that would grow a database to `size` bytes.
#[must_use]
pub fn quota_exceeded(db: &DatabaseName, size: u64, quota: u64) -> Rejection {
    /// SQLite's result code for a write beyond `max_page_count`.
    const SQLITE_FULL: i32 = 13;
    let detail = format!(
        "database {db} would grow to {size} bytes, which exceeds its quota of {quota} bytes ({})",
        ByteSize(quota)
    );
    let hint = "nothing was changed; delete rows or media, or ask an admin to raise the quota";
    Rejection { sqlite_code: Some(SQLITE_FULL), ..Rejection::new(Code::QuotaExceeded, detail).with_hint(hint) }
}
