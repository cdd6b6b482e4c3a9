//! Response bodies for continuous backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::CorruptDatabase;

const LATE_AFTER_MS: u64 = 60_000;

/// Continuous backup status, as last reported by the uploader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupStatus {
    /// The backup location. Only admins see this and the text of `problem`.
    pub url: String,
    /// The ID of the uploading replica.
    pub uploader: Option<u32>,
    /// The latest restorable slot, if known.
    pub slot: Option<u64>,
    /// Backup lag in milliseconds: every older write can be restored. If `slot` is absent, this is the replica's
    /// uptime.
    pub age_ms: u64,
    /// Replicas retain their log after this slot, because the store may not have it yet or may still lose it.
    pub durable_slot: u64,
    /// The most recent error, cleared on success.
    pub problem: Option<String>,
}

impl BackupStatus {
    /// Returns true if the backup is failing or more than a minute behind.
    pub fn is_late(&self) -> bool {
        self.problem.is_some() || self.age_ms > LATE_AFTER_MS
    }
}

impl std::fmt::Display for BackupStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let age = match self.age_ms / 1_000 {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7_200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3_600),
        };
        match self.slot {
            Some(slot) => write!(f, "the backup in {} is {age} old and reaches slot {slot}", self.url)?,
            None => write!(f, "no complete backup found in {} after {age}", self.url)?,
        }
        self.problem.iter().try_for_each(|problem| write!(f, ": {problem}"))
    }
}

/// A contiguous range of restore points. `GET /v1/backup/list` returns a list of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupSpan {
    /// The ID of the cluster.
    pub cluster: String,
    /// The first slot.
    pub first_slot: u64,
    /// The log time of that slot (RFC 3339).
    pub first_time: String,
    /// The last slot.
    pub last_slot: u64,
    /// The log time of that slot (RFC 3339).
    pub last_time: String,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The size of the stored log, in bytes.
    pub log_bytes: u64,
}

/// Response to `POST /v1/backup/verify`: a summary of the verified data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupVerified {
    /// The first restorable slot.
    pub first_slot: u64,
    /// The last restorable slot.
    pub last_slot: u64,
    /// The number of log entries.
    pub entries: u64,
    /// The number of databases and media files.
    pub files: u64,
    /// The total size of those files, in bytes.
    pub bytes: u64,
    /// Databases that were corrupt when the newest snapshot was taken.
    pub omitted: Vec<CorruptDatabase>,
}

/// The result of one store check. `POST /v1/backup/check` returns a list of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoreCheck {
    /// The operation tested.
    pub operation: String,
    /// False if the store is unsuitable for backups.
    pub ok: bool,
    /// A description of the result.
    pub result: String,
}
