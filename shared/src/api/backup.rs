//! The bodies of the routes for continuous backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LeftOut;

/// The state of the continuous backup, as the uploader has told it last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupStatus {
    /// Where the backups are. Only admins get this, and the text of the problem.
    pub url: String,
    /// The replica that uploads.
    pub uploader: Option<u32>,
    /// The newest slot that can be restored; `None` if this replica knows of none.
    pub slot: Option<u64>,
    /// Every write that is older can be restored, in milliseconds. Without a slot it is the time since the start of this replica.
    pub age_ms: u64,
    /// The replicas keep their log after this slot, because the store may lack it or lose it.
    pub settled: u64,
    /// What has failed last, unless it has succeeded since.
    pub problem: Option<String>,
}

impl BackupStatus {
    /// Whether an operator should look at it.
    pub fn is_late(&self) -> bool {
        self.problem.is_some() || self.age_ms > 60_000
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
            Some(slot) => write!(f, "the backup in {} is {age} old, and reaches slot {slot}", self.url)?,
            None => write!(f, "no backup in {} is known to be complete, after {age}", self.url)?,
        }
        self.problem.iter().try_for_each(|problem| write!(f, ": {problem}"))
    }
}

/// A time in which every moment can be restored. `GET /v1/backup/list` answers with a list of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupSpan {
    /// The id of the cluster.
    pub cluster: String,
    /// The first slot.
    pub first_slot: u64,
    /// Its log time (RFC 3339).
    pub first_time: String,
    /// The last slot.
    pub last_slot: u64,
    /// Its log time (RFC 3339).
    pub last_time: String,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The size of the log in the store.
    pub log_bytes: u64,
}

/// The answer of `POST /v1/backup/verify`: what was read and found right.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupVerified {
    /// The first slot that it restores.
    pub first_slot: u64,
    /// The last one.
    pub last_slot: u64,
    /// The number of entries of the log.
    pub entries: u64,
    /// The number of databases and media files.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// Databases that were damaged when the newest snapshot was taken.
    pub left_out: Vec<LeftOut>,
}

/// One thing that was tried with a store. `POST /v1/backup/check` answers with a list of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoreCheck {
    /// What was tried.
    pub tried: String,
    /// False if backups cannot work with this.
    pub ok: bool,
    /// What the store did, and what follows from it.
    pub result: String,
}
