//! The body of `GET /v1/cluster/history`: what the replicas have measured in the last hour.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The answer of `GET /v1/cluster/history`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterHistory {
    /// The time between two samples of a replica, in milliseconds.
    pub step_ms: u64,
    /// The samples of all replicas, ordered by time and then by replica. A replica that did not run has none.
    pub samples: Vec<ReplicaSample>,
}

/// What one replica has measured at one time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaSample {
    /// Log time, in milliseconds since 1970. It is a multiple of the step.
    pub time_ms: u64,
    /// The id of the replica.
    pub replica: u32,
    /// Its ballot, if it leads: `round.replica`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leads: Option<String>,
    /// The writes that it has answered since its last sample. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<RequestRate>,
    /// The same for queries outside of transactions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<RequestRate>,
    /// The last slot that it knows to be chosen.
    pub commit: u64,
    /// The last slot that it has applied.
    pub applied: u64,
    /// The size of its log, roughly.
    pub log_bytes: u64,
    /// The free space on the disk of its data directory. Absent if the file system does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_free_bytes: Option<u64>,
    /// Every write that is older can be restored. Absent without a continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_age_ms: Option<u64>,
}

/// How many requests of one kind a replica has answered, and how long they took.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestRate {
    /// The requests in a second.
    pub per_second: f64,
    /// Their mean duration, in microseconds.
    pub mean_us: u64,
    /// 99 of 100 took at most this many microseconds. It is estimated from a histogram.
    pub p99_us: u64,
}
