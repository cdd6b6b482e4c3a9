//! The response to `GET /v1/cluster/history`: replica metrics for the last hour.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response to `GET /v1/cluster/history`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterHistory {
    /// The sampling interval, in milliseconds.
    pub step_ms: u64,
    /// Samples from all replicas, ordered by time and then by replica. There are none for periods when a replica was
    /// down.
    pub samples: Vec<ReplicaSample>,
}

/// One replica's metrics at one point in time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaSample {
    /// Log time, in milliseconds since the Unix epoch. A multiple of `step_ms`.
    pub time_ms: u64,
    /// The replica ID.
    pub replica: u32,
    /// The replica's ballot (`round.replica`), if it is the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_ballot: Option<String>,
    /// Writes completed since the previous sample. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<RequestRate>,
    /// Queries outside transactions completed since the previous sample. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<RequestRate>,
    /// The highest known chosen slot.
    pub commit: u64,
    /// The last applied slot.
    pub applied: u64,
    /// The approximate log size, in bytes.
    pub log_bytes: u64,
    /// Free space on the data directory's file system. Absent if unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_free_bytes: Option<u64>,
    /// Backup lag: every older write can be restored. Absent without a continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_age_ms: Option<u64>,
}

/// Throughput and latency for one kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestRate {
    /// Requests per second.
    pub per_second: f64,
    /// Mean latency, in microseconds.
    pub mean_us: u64,
    /// 99th percentile latency in microseconds, estimated from a histogram.
    pub p99_us: u64,
}
