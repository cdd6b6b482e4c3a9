//! Replica settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use d3b::ReplicaId;
use d3b::entry::WriteLimits;
use d3b_backup::cipher::Cipher;
use d3b_backup::repository::Repository;
use d3b_backup::store::Bucket;

use crate::net::peer::ClusterKey;
use crate::net::tls::Certificates;

#[derive(Debug, Clone)]
pub struct ReplicaSettings {
    pub id: ReplicaId,
    /// The ID that the operator set, if any. After a disk loss, the replica runs under a new one.
    pub configured_id: Option<ReplicaId>,
    pub enrollment: Enrollment,
    /// Whether to format an empty data directory for a read replica. An existing directory keeps its role.
    pub is_reader: bool,
    /// Peer addresses or HTTP URLs of the cluster to join. If there are any, an empty disk never forms a cluster.
    pub join: Vec<String>,
    /// Whether a removed member moves its data aside at startup and joins as a new replica.
    pub rejoin: bool,
    /// The address at which other replicas reach this one, if the operator set it.
    pub advertise: Option<String>,
    pub data_dir: PathBuf,
    /// Listen address for peer connections.
    pub peer_listen: SocketAddr,
    /// The peer addresses of all replicas of a new cluster.
    pub replicas: BTreeMap<ReplicaId, String>,
    /// Peer addresses set by the operator. They override those in the cluster configuration.
    pub given_addresses: BTreeMap<ReplicaId, String>,
    /// The cluster's shared secret. If neither this nor `peer_tls` is set, no peer can connect.
    pub cluster_key: Option<ClusterKey>,
    /// Certificates for peer connections, or `None` for plain TCP.
    pub peer_tls: Option<Arc<Certificates>>,
    /// How often the leader sends a heartbeat.
    pub heartbeat: Duration,
    /// Minimum time without a leader before a replica starts an election.
    pub election_timeout: Duration,
    /// How long the blob store keeps an unreferenced file.
    pub blob_grace: Duration,
    /// Whether a quarantined replica rebuilds itself automatically.
    pub repair_auto: bool,
    /// The scrubber's read rate. 0 disables it.
    pub scrub_bytes_per_second: u64,
    /// Approximate log size that triggers compaction.
    pub log_retain_bytes: u64,
    /// Approximate age after which entries are compacted.
    pub log_retain_age: Duration,
    /// Combined rate limit for sending databases to peers. 0 means unlimited.
    pub snapshot_bytes_per_second: u64,
    /// Approximate memory budget for all open databases, in bytes.
    pub database_memory: u64,
    /// Threshold for logging slow statements, or `None` to disable.
    pub slow: Option<Duration>,
    /// A transaction that is idle for this long loses its write lock.
    pub lock_idle_timeout: Duration,
    /// Memory for the changed pages of open transactions, and again for their statements, in bytes.
    pub transaction_memory: u64,
    /// The limits of the writes that this replica receives.
    pub write_limits: WriteLimits,
    pub backup: Option<BackupSettings>,
    pub media: Option<MediaSettings>,
}

impl ReplicaSettings {
    /// Returns the entry for the configured ID in `peer.replicas`, if it is this replica's. With `peer.join` and no
    /// explicit ID, the entry for the default ID belongs to another replica.
    #[must_use]
    pub fn own_entry(&self) -> Option<&String> {
        self.given_addresses.get(&self.id).filter(|_| self.configured_id.is_some() || self.join.is_empty())
    }
}

/// What the process has learned about a data directory that is not a member of a cluster. It is carried across in-process
/// restarts only: the cluster repeats its response after a crash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enrollment {
    /// Nothing yet, so the settings apply.
    Configured,
    /// The replica needs an ID from the cluster.
    Unassigned,
    /// The cluster has added the disk as replica `id`. `members` has the other members' peer addresses.
    Assigned { id: ReplicaId, members: BTreeMap<ReplicaId, String> },
    /// `d3bd init` has permitted this disk to form a cluster.
    Founder,
    /// The directory belongs to a removed member. It is moved aside, and the replica then needs an ID.
    Removed,
}

/// Object storage settings for large media files.
#[derive(Debug, Clone)]
pub struct MediaSettings {
    pub store: Arc<dyn Bucket>,
    pub cipher: Option<Arc<Cipher>>,
    /// Files smaller than this many bytes stay on local disks. At least 1.
    pub size_min: u64,
    /// Size of the local cache for files that are safely stored in the bucket.
    pub cache_bytes_max: u64,
    /// Minimum time to keep the object of a deleted file.
    pub keep: Duration,
    /// Lifetime of presigned URLs, or `None` to disable them.
    pub signed_urls: Option<Duration>,
}

/// Continuous backup settings.
#[derive(Debug, Clone)]
pub struct BackupSettings {
    pub url: String,
    pub store: Arc<dyn Bucket>,
    pub cipher: Option<Arc<Cipher>>,
    /// The point-in-time recovery window.
    pub keep: Duration,
    /// Maximum amount of log to retain for entries that have not been uploaded yet.
    pub log_bytes_max: u64,
}

impl BackupSettings {
    pub(crate) fn repository(&self, cluster: String) -> Repository {
        Repository { store: Arc::clone(&self.store), cluster, cipher: self.cipher.clone(), threads: 4 }
    }
}

/// Returns whether `text` has the form `HOST:PORT`.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty() && text.len() < 256);
    matches!(port.map(|(_, port)| port.parse::<u16>()), Some(Ok(port)) if port > 0)
}

/// Returns whether `address` has an unspecified IP address, such as `0.0.0.0:8124`, which nothing can connect to.
#[must_use]
pub fn is_wildcard(address: &str) -> bool {
    address.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified())
}
