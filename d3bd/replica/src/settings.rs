//! The settings of a replica.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use d3b::ReplicaId;
use d3b_backup::cipher::Cipher;
use d3b_backup::repository::Repository;
use d3b_backup::store::Bucket;

use crate::net::peer::ClusterKey;
use crate::net::tls::Certificates;

#[derive(Debug, Clone)]
pub struct ReplicaSettings {
    pub id: ReplicaId,
    /// Whether the operator has set the id. Otherwise it is the default, and a replica that joins a cluster may take
    /// another one.
    pub id_given: bool,
    /// Whether an empty data directory is formatted for a reader. A directory keeps the role that it has.
    pub is_reader: bool,
    /// The URL of any replica of the cluster that this replica should join.
    pub join: Option<String>,
    /// The token with which it asks to be added, for a cluster that has accounts.
    pub join_token: Option<String>,
    pub data_dir: PathBuf,
    /// The address on which this replica listens for its peers.
    pub peer_listen: SocketAddr,
    /// The peer addresses of all replicas of a new cluster.
    pub replicas: BTreeMap<ReplicaId, String>,
    /// The peer addresses that the operator has given for this start. They count more than those that the cluster knows.
    pub given_addresses: BTreeMap<ReplicaId, String>,
    /// The secret that all replicas of the cluster share. Without it and without `peer_tls`, no peer can connect.
    pub cluster_key: Option<ClusterKey>,
    /// The certificates for connections between replicas; `None` for plain TCP.
    pub peer_tls: Option<Arc<Certificates>>,
    /// How often the leader sends a heartbeat.
    pub heartbeat: Duration,
    /// The shortest time without a leader after which a replica starts an election.
    pub election_timeout: Duration,
    /// How long the blob store keeps a file to which no row and no entry refers.
    pub blob_grace: Duration,
    /// Whether a quarantined replica rebuilds itself without a request of the operator.
    pub repair_auto: bool,
    /// How fast the scrubber reads; 0 switches it off.
    pub scrub_bytes_per_second: u64,
    /// The size above which the log is cut, roughly.
    pub log_retain_bytes: u64,
    /// The age above which entries are cut from the log, roughly.
    pub log_retain_age: Duration,
    /// The limit for all reading and sending of snapshots; 0 for no limit.
    pub snapshot_bytes_per_second: u64,
    /// How much memory open databases may take together, roughly, in bytes.
    pub database_memory: u64,
    /// Statements that take at least this long are logged; `None` for none.
    pub slow: Option<Duration>,
    pub backup: Option<BackupSettings>,
    pub media: Option<MediaSettings>,
}

/// Where large media files go.
#[derive(Debug, Clone)]
pub struct MediaSettings {
    pub store: Arc<dyn Bucket>,
    pub cipher: Option<Arc<Cipher>>,
    /// Smaller files stay on the disks. At least 1.
    pub size_min: u64,
    /// How many bytes of larger files this disk keeps once they are safe in the bucket.
    pub cache_bytes_max: u64,
    /// How long the object of a deleted file stays at least.
    pub keep: Duration,
    /// How long a signed URL is valid; `None` if clients get none.
    pub signed_urls: Option<Duration>,
}

/// Where the continuous backup goes.
#[derive(Debug, Clone)]
pub struct BackupSettings {
    pub url: String,
    pub store: Arc<dyn Bucket>,
    pub cipher: Option<Arc<Cipher>>,
    /// How far back a restore must reach.
    pub keep: Duration,
    /// How much of the log is kept at most while the store lacks it.
    pub log_bytes_max: u64,
}

impl BackupSettings {
    pub(crate) fn repository(&self, cluster: String) -> Repository {
        Repository { store: Arc::clone(&self.store), cluster, cipher: self.cipher.clone(), threads: 4 }
    }
}

/// Whether a text has the form HOST:PORT.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty() && text.len() < 256);
    matches!(port.map(|(_, port)| port.parse::<u16>()), Some(Ok(port)) if port > 0)
}
