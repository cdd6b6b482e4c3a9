//! Logs lasting states that need an operator: once when they start, with the fix, and once when they end.
//!
//! The rules follow `packaging/alerts.yml`. Events that a replica detects at one point in time, such as corruption or
//! eviction, are logged where they are detected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::ReplicaId;
use d3b::api::backup::BackupStatus;
use d3b::api::{ByteSize, ClusterInfo, ReplicaInfo};
use d3b::sink::StoredSink;
use d3b_replica::{Measurements, Next, Services, Worker};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than an election or a restart.
const SHORT: Duration = Duration::from_secs(5);
/// Longer than DNS caches keep the address of a previous container.
const DNS_CACHE_MAX: Duration = Duration::from_secs(45);
const LONG: Duration = Duration::from_secs(300);
/// Three quarters of the changes that a database retains for its sinks.
const SINK_BACKLOG_BYTES: u64 = 48 << 20;
/// Apply lag, in entries.
const LAG_MAX: u64 = 10_000;

/// What the rules are evaluated on.
struct Observed {
    cluster: ClusterInfo,
    measured: Measurements,
    sinks: Vec<StoredSink>,
    /// This replica's entry in `cluster`.
    own: Option<ReplicaInfo>,
    /// Whether `peer.join` is set.
    joins: bool,
}

struct Rule {
    /// Returns details while the state holds.
    check: fn(&Observed) -> Option<String>,
    /// How long the state must hold before it is logged.
    delay: Duration,
    is_error: bool,
    message: &'static str,
    hint: &'static str,
    resolved: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        check: |Observed { cluster, joins, .. }| (is_forming(cluster) && !joins).then(|| unreachable(cluster)),
        delay: SHORT,
        is_error: false,
        message: "the cluster has not formed yet",
        hint: "start every replica in peer.replicas; to enter an existing cluster, set peer.join instead",
        resolved: "no longer waiting for the cluster to form",
    },
    Rule {
        check: |Observed { cluster, own, joins, .. }| {
            (is_forming(cluster) && *joins).then(|| own.as_ref().map(|own| own.peer.clone()).unwrap_or_default())
        },
        delay: DNS_CACHE_MAX,
        is_error: false,
        message: "this replica has joined, but no member has connected to it",
        hint: "check peer.advertise and the firewall; the members' logs show the connection error",
        resolved: "a member has connected to this replica",
    },
    Rule {
        check: |Observed { cluster, .. }| {
            let is_member = matches!(cluster.state.as_str(), "follower" | "candidate");
            (is_member && cluster.leader.is_none()).then(|| unreachable(cluster))
        },
        delay: SHORT,
        is_error: true,
        message: "no leader: this replica cannot serve writes or linearizable reads",
        hint: "start a majority of the voters and check the network; see TEMPORARY QUORUM LOSS in d3b-recovery(7)",
        resolved: "no longer waiting for a leader",
    },
    Rule {
        check: |Observed { cluster, .. }| {
            let members = cluster.replicas.iter().map(|replica| replica.peer.as_str());
            cluster.missing_seeds.then(|| format!("the members are {}", members.collect::<Vec<_>>().join(",")))
        },
        delay: SHORT,
        is_error: false,
        message: "the cluster has grown, but this replica's settings name no other member",
        hint: "set peer.join; after losing its disk, this replica only finds the cluster while another member runs",
        resolved: "this replica is the only member again",
    },
    Rule {
        check: |Observed { own, .. }| own.as_ref()?.stalled.map(|slot| format!("slot {slot}")),
        delay: SHORT,
        is_error: true,
        message: "the cluster has not resolved this replica's stall automatically",
        hint: "start all replicas, or run `d3bctl log void SLOT`; see STALLED REPLICAS in d3b-recovery(7)",
        resolved: "this replica is no longer stalled",
    },
    Rule {
        check: |Observed { cluster, .. }| {
            let lag = cluster.commit.saturating_sub(cluster.applied);
            (lag > LAG_MAX).then(|| format!("{lag} entries"))
        },
        delay: LONG,
        is_error: false,
        message: "this replica is lagging",
        hint: "check its log for slow statements, and its disk and CPU utilization",
        resolved: "this replica has caught up",
    },
    Rule {
        check: |Observed { measured, .. }| {
            let (free, size) = measured.disk?;
            (free < size / 10).then(|| format!("{} of {} free", ByteSize(free), ByteSize(size)))
        },
        delay: LONG,
        is_error: false,
        message: "less than 10% of the disk is free",
        hint: "enlarge the volume or free space before writes are rejected; see DISK FULL in d3b-recovery(7)",
        resolved: "at least 10% of the disk is free again",
    },
    Rule {
        check: |Observed { cluster, .. }| {
            cluster.backup.as_ref().filter(|backup| is_failing(backup, cluster.leader)).map(BackupStatus::to_string)
        },
        delay: SHORT,
        is_error: true,
        message: "the continuous backup is failing",
        hint: "check the backup.* settings, and test the store with `d3bctl backup check`",
        resolved: "the continuous backup has resumed",
    },
    Rule {
        check: |Observed { cluster, .. }| cluster.media_problem.clone(),
        delay: Duration::ZERO,
        is_error: true,
        message: "the media bucket is failing",
        hint: "check the media.* settings, and test the bucket with `d3bctl backup check URL`",
        resolved: "the media bucket has recovered",
    },
    Rule {
        check: |Observed { measured, .. }| {
            (measured.media_absent > 0).then(|| format!("{} files", measured.media_absent))
        },
        delay: Duration::from_secs(1_800),
        is_error: false,
        message: "media files are missing from the bucket",
        hint: "check media.url and the bucket's lifecycle rules; upload files again if no replica has them",
        resolved: "the media bucket has all files",
    },
    Rule {
        check: |observed| sinks_where(observed, |sink| sink.is_paused),
        delay: SHORT,
        is_error: false,
        message: "sinks are paused and deliver no changes",
        hint: "run `d3bctl sink resume` or `d3bctl sink remove`; a restore pauses all sinks",
        resolved: "no sink is paused",
    },
    Rule {
        check: |observed| sinks_where(observed, |sink| sink.progress.backlog.bytes > SINK_BACKLOG_BYTES),
        delay: SHORT,
        is_error: true,
        message: "sinks are about to lose changes because their backlog is nearly full",
        hint: "fix or speed up the receiver; `d3bctl sink list` shows the cause",
        resolved: "no sink's backlog is nearly full",
    },
];

/// A replica without an ID logs what it is waiting for itself.
fn is_forming(cluster: &ClusterInfo) -> bool {
    cluster.state == "forming" && cluster.replica != ReplicaId::UNASSIGNED.0
}

/// A replica without a leader does not hear of the uploads, so it cannot tell whether they are late.
fn is_failing(backup: &BackupStatus, leader: Option<u32>) -> bool {
    backup.problem.is_some() || leader.is_some() && Duration::from_millis(backup.age_ms) > LONG
}

fn unreachable(cluster: &ClusterInfo) -> String {
    let down = cluster.replicas.iter().filter(|replica| !replica.reachable && !replica.is_reader());
    let down: Vec<String> = down.map(|replica| format!("replica {} at {}", replica.id, replica.peer)).collect();
    if down.is_empty() { "all replicas are reachable".to_owned() } else { format!("cannot reach {}", down.join(", ")) }
}

fn sinks_where(observed: &Observed, holds: fn(&StoredSink) -> bool) -> Option<String> {
    let sinks = observed.sinks.iter().filter(|sink| holds(sink));
    let names: Vec<String> = sinks.map(|sink| format!("sink {} of {}", sink.id, sink.db)).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

enum AlertState {
    Pending { since: Instant },
    Logged,
}

/// Evaluates the rules until the task is aborted.
pub(crate) async fn run(services: Arc<Services>, sinks: watch::Receiver<Vec<StoredSink>>, joins: bool) {
    let mut states = BTreeMap::new();
    tokio::time::sleep(POLL_INTERVAL).await;
    let step = async move || {
        let sinks = sinks.borrow().clone();
        let cluster = services.cluster.describe();
        let own = cluster.replicas.iter().find(|replica| replica.id == cluster.replica).cloned();
        let observed = Observed { cluster, own, measured: services.monitor.measurements(), sinks, joins };
        for (rule, Rule { check, delay, is_error, message, hint, resolved }) in RULES.iter().enumerate() {
            let Some(detail) = check(&observed) else {
                if let Some(AlertState::Logged) = states.remove(&rule) {
                    tracing::info!("{resolved}");
                }
                continue;
            };
            let state = states.entry(rule).or_insert(AlertState::Pending { since: Instant::now() });
            if matches!(state, AlertState::Pending { since } if since.elapsed() >= *delay) {
                *state = AlertState::Logged;
                if *is_error {
                    tracing::error!(detail, hint, "{message}");
                } else {
                    tracing::warn!(detail, hint, "{message}");
                }
            }
        }
        Ok(Next::After(POLL_INTERVAL))
    };
    Worker::new("alerts").run(step).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_without_a_leader_reports_backup_errors_but_not_lag() {
        let late = BackupStatus { age_ms: 3_600_000, ..BackupStatus::default() };
        let refused = BackupStatus { problem: Some("access denied".to_owned()), ..BackupStatus::default() };
        let states = [BackupStatus::default(), late, refused];
        assert_eq!(states.each_ref().map(|backup| is_failing(backup, Some(1))), [false, true, true]);
        assert_eq!(states.each_ref().map(|backup| is_failing(backup, None)), [false, false, true]);
    }
}
