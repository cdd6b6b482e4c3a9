//! JSON request and response bodies of the HTTP API (`/v1`). See d3b-http(7) for the routes.
//!
//! Rows have no type here: [`crate::json`] serializes them directly from SQLite values.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::sql::TransactionMode;
pub use requests::{Cancelled, RequestKind, RequestList, RunningRequest, WaitState};
pub use settings::{DatabaseSettings, SettingsRequest};

pub mod access;
pub mod backup;
pub mod branches;
pub mod history;
pub mod limits;
pub mod log;
mod requests;
mod settings;
pub mod shape;
pub mod sinks;
pub mod statements;
pub mod usage;

/// Response to `GET /v1/db`: all databases except the catalogue, or one page of them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseList {
    /// The databases, ordered by name unless `sort` is given.
    pub databases: Vec<DatabaseInfo>,
    /// The `after` parameter for the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Response to `GET /v1/db/{db}`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseInfo {
    /// The database name.
    pub name: String,
    /// The [`DatabaseId`](crate::DatabaseId), as 64 hexadecimal digits.
    pub id: String,
    /// The owner specified at upload.
    pub owner: String,
    /// File size on the responding replica, in bytes.
    pub size: u64,
    /// The last slot that changed the database, among those the responding replica has applied.
    pub slot: u64,
    /// The same slot as a position. They differ only in a restored database.
    pub position: u64,
    /// Creation time, in log time (RFC 3339).
    pub created: String,
    /// A hash chain over all changes, in hexadecimal. Identical on every replica at the same slot.
    pub fingerprint: String,
    /// The number of media files.
    pub media: u64,
    /// The `generation` claim for the tenant and shape tokens that an application signs. It changes when they are revoked.
    #[serde(default)]
    pub token_generation: u64,
    /// Logical size, quota and activity.
    #[serde(flatten)]
    pub usage: usage::Usage,
    /// A problem reported by SQLite's integrity check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity_warning: Option<IntegrityWarning>,
    /// Functions, collations, modules and tokenizers that the schema uses but d3b does not provide, such as `collation
    /// unicase`. Statements that need them fail. Omitted from database lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// An integrity problem in a database that is still served because no replica has a better copy. The cause is usually
/// in the application: a full-text index is out of sync with its table, or rows violate a constraint that was added
/// later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IntegrityWarning {
    /// The first problem, as reported by SQLite.
    pub problem: String,
    /// A suggested fix.
    pub hint: String,
}

/// Response to a request that creates, replaces, renames or drops a database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseChange {
    /// The database name.
    pub name: String,
    /// The database ID.
    pub id: String,
    /// Whether an older database was replaced or dropped.
    pub replaced: bool,
    /// The slot of the change.
    pub slot: u64,
    /// What d3b changed in an uploaded file, and what in the file will not work as it did in its application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// Response to `GET /v1/db/{db}/schema`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Schema {
    /// Tables, indexes, views and triggers in creation order, excluding d3b's internal tables.
    pub objects: Vec<SchemaObject>,
}

/// One row of `sqlite_schema`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SchemaObject {
    /// `table`, `index`, `view` or `trigger`.
    pub r#type: String,
    /// The name of the object.
    pub name: String,
    /// The table that the object belongs to.
    pub table: String,
    /// The SQL that creates the object; `None` for automatic indexes.
    pub sql: Option<String>,
}

/// A media file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MediaInfo {
    /// The file ID, unique within the database.
    pub file_id: String,
    /// The size in bytes.
    pub size: u64,
    /// The SHA-256 of the content, in hexadecimal.
    pub sha256: String,
    /// The media type, such as `image/jpeg`.
    pub r#type: String,
    /// The slot that stored the file.
    pub slot: u64,
}

/// Response to `GET /v1/db/{db}/media`: one page of the list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MediaList {
    /// The files of this page, ordered by ID.
    pub media: Vec<MediaInfo>,
    /// The `after` parameter for the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Response to `GET /v1/db/{db}/requests/{key}`: the outcome of the write with this idempotency key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestOutcome {
    /// The idempotency key.
    pub key: String,
    /// The slot at which the write was executed.
    pub slot: u64,
    /// The log time of that slot (RFC 3339).
    pub time: String,
    /// `ok` or an error code.
    pub outcome: String,
    /// The original response body: results or an error.
    pub response: serde_json::Value,
}

/// Response to `GET /v1/log`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LogPage {
    /// The entries of this page, ordered by slot.
    pub entries: Vec<LogEntryInfo>,
    /// The first slot still in the responding replica's log.
    pub base: u64,
    /// The responding replica's highest known chosen slot.
    pub commit: u64,
    /// Set if there are more entries to search. The next page holds entries before this slot, or starts at this slot if
    /// the request used `from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// A Paxos log entry, as stored on the responding replica.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LogEntryInfo {
    /// The slot.
    pub slot: u64,
    /// With `group=true`, the last slot of a group of entries, such as an import. `slot` is the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_slot: Option<u64>,
    /// The ballot at which the replica accepted the entry: `round.replica`.
    pub ballot: String,
    /// `accepted`, `chosen` or `applied`.
    pub state: String,
    /// `noop`, `configuration`, `sql`, `transaction`, `script`, `catalogue`, `access`, `changes`, `sink` or
    /// `compare`.
    pub kind: String,
    /// The name of the database that the entry changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db: Option<String>,
    /// Whether the database has since been dropped or replaced, so that its name may now refer to a different one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    /// Whether the database is currently suspended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    /// The text of each statement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sql: Vec<String>,
    /// The arguments of each statement, in request format. Absent if no statement has any, and in lists unless
    /// requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<serde_json::Value>,
    /// Whether long SQL or arguments were truncated, or statements were aggregated. `/v1/log/{slot}` returns the full
    /// entry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
    /// If statements were aggregated, how many statements each item in `sql` represents. An item that represents
    /// several is their common prefix, such as `INSERT INTO toys`, and its arguments are `null`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub counts: Vec<u64>,
    /// If statements were aggregated, their total number, including any omitted from `sql`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statements: Option<u64>,
    /// A human-readable description of any non-SQL change: `upload cat.jpg, 48213 bytes, sha256 9f86...`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
    /// Log time, RFC 3339 with milliseconds.
    pub time: String,
    /// The account that sent the write, or `(operator)` for the local system administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The client address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The write's idempotency key. Absent if the client sent none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// `ok` or an error code. Available once the entry is applied: for the last 16,384 entries, and while its
    /// idempotency key is retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// The database fingerprint after this entry. Available as long as `outcome` is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// When the entry passed each stage on the responding replica. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<EntrySteps>,
}

/// When an entry passed each stage on a replica, by its local clock (RFC 3339 with milliseconds). A time is absent if
/// the stage is still pending, predates the replica's start, or is too old to be retained.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EntrySteps {
    /// When the entry became durable in the replica's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<String>,
    /// When the replica learned that the entry was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<String>,
    /// When the entry was applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<String>,
}

/// Response to `GET /v1/admin/debug`: diagnostics for a bug report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DebugInfo {
    /// Each setting with its value and source, as printed by `d3bd print-config`.
    pub settings: String,
    /// The most recent lines of the server log.
    pub log: Vec<String>,
}

/// Response to `GET /v1/cluster`: the responding replica's view of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterInfo {
    /// The cluster ID. Empty while the cluster is forming.
    pub cluster: String,
    /// The ID of the responding replica.
    pub replica: u32,
    /// Its peer address.
    pub peer: String,
    /// The leader's ID, if known.
    pub leader: Option<u32>,
    /// The highest ballot that the replica has promised.
    pub ballot: String,
    /// The configuration number, incremented by each membership change.
    pub epoch: u64,
    /// The lowest replica ID that has never been used.
    pub next_id: u32,
    /// The [`DiskId`](crate::DiskId) of the replica.
    pub disk: String,
    /// The execution version (SQL semantics) used for new entries.
    pub execution: u32,
    /// The active SQLite version, which produces the results that clients receive.
    pub sqlite: String,
    /// Snapshot transfer progress, if the replica needs a snapshot.
    pub catching_up: Option<CatchingUp>,
    /// Why the last snapshot transfer failed, if the replica still needs one. Only admins see the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_problem: Option<SnapshotProblem>,
    /// The last slot in the replica's log.
    pub last: u64,
    /// The replica's highest known chosen slot.
    pub commit: u64,
    /// The last slot that the replica has applied.
    pub applied: u64,
    /// The state of the replica: `forming`, `follower`, `candidate`, `leader`, `quarantined` or `evicted`.
    pub state: String,
    /// All members.
    pub replicas: Vec<ReplicaInfo>,
    /// Databases whose fingerprints differ between replicas. Normally empty.
    pub divergent: Vec<Divergence>,
    /// Databases that are out of service on this replica because their files are corrupt.
    pub out_of_service: Vec<OutOfServiceDatabase>,
    /// Integrity problems by database name. Limited to 100, and to databases the caller can read.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub integrity_warnings: BTreeMap<String, IntegrityWarning>,
    /// The replica's certificates, if it uses TLS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<Certificate>,
    /// Continuous backup status, if configured on this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<backup::BackupStatus>,
    /// Sink status, if there are any sinks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sinks: Option<sinks::SinkSummary>,
    /// Whether the replica is configured with a media bucket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_media_bucket: bool,
    /// Why the replica cannot use the media bucket. Only admins see the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_problem: Option<String>,
    /// Why the replica cannot create a backup archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_problem: Option<String>,
    /// Some of the media files that no replica has. Null for a file of a database that the caller cannot read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_media: Vec<Option<LostMedia>>,
    /// The voters that `d3bd recover` gave up on this replica, until as many have joined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vacancies: Vec<Vacancy>,
    /// The ID of the cluster that `d3bd recover` has replaced on this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<String>,
    /// The peer address of a running replica on which `d3bd recover` has replaced this replica's cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    /// The path of the replica's data directory. Only admins see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<String>,
    /// The peer address of a replica that expects a member at this replica's address, for a cluster that this one is not in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<String>,
    /// The peer addresses of missing members and vacancies at which another cluster runs, and has a leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_cluster_at: Vec<String>,
    /// Whether the cluster has other members, but the replica's settings name none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing_seeds: bool,
}

/// A media file whose contents are lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostMedia {
    /// The database name.
    pub db: String,
    /// The file ID.
    pub file: String,
}

/// A former voter that has not been replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Vacancy {
    /// Its replica ID.
    pub id: u32,
    /// Its peer address.
    pub peer: String,
}

/// The expiry of one of the responding replica's certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Certificate {
    /// `http` or `peers`.
    pub purpose: String,
    /// Expiry time, RFC 3339.
    pub expires: String,
    /// Days until expiry. Negative once expired.
    pub days_left: i64,
}

/// A database that is corrupt on one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutOfServiceDatabase {
    /// The database ID.
    pub id: String,
    /// The database name, if the caller can read it. Only the first 100 have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether the replica cannot repair it without a copy from elsewhere.
    pub needs_copy: bool,
    /// Whether its entries fail because of the replica's machine, for example with an I/O error. They are retried.
    pub local_fault: bool,
    /// Whether the last repair failed because the disk had no space.
    pub insufficient_space: bool,
    /// A human-readable description of the corruption.
    pub problem: String,
}

/// The responding replica's view of a cluster member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaInfo {
    /// The replica ID.
    pub id: u32,
    /// The HTTP address. Available once the member has connected.
    pub http: Option<String>,
    /// The peer address.
    pub peer: String,
    /// `voter`, or `learner` until it has caught up. A `reader` follows the log and never votes.
    pub role: String,
    /// The member to be removed when this one has caught up.
    pub replaces: Option<u32>,
    /// The former member that this one has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<u32>,
    /// The number of files the member still has to fetch, as last reported.
    pub files_missing: Option<u64>,
    /// The member's last applied slot, as last reported.
    pub applied: Option<u64>,
    /// The number of chosen slots the member has not yet applied.
    pub lag: Option<u64>,
    /// Whether the responding replica has heard from the member in the last few seconds and can connect to it.
    pub reachable: bool,
    /// Why the member is unreachable, once that has lasted a few seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<LinkProblem>,
    /// The slot of a poison entry that crashed the member twice. The member applies nothing from this slot on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled: Option<u64>,
    /// Slots of entries that the member repeatedly fails to apply. Only the affected databases are out of service
    /// there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<u64>,
    /// Whether the process at the member's address has a disk that can never vote for it, such as an empty one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_lost: bool,
    /// Whether that process is evicted, so that it needs `d3bd rejoin`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evicted: bool,
    /// Whether any database is out of service on the member, as last reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub out_of_service: bool,
    /// Whether the member is rejecting or delaying writes because its disk is full.
    pub disk_full: bool,
    /// The member's SQLite version, as last reported.
    pub sqlite: Option<String>,
    /// Whether the member relays requests to other replicas, because its SQLite version is not the active one or its
    /// databases have not been compared yet.
    pub relays: bool,
}

impl ReplicaInfo {
    /// Returns true for a member that counts toward a quorum.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.role == "voter"
    }

    /// Returns true for a read replica, which the cluster does not depend on.
    #[must_use]
    pub fn is_reader(&self) -> bool {
        self.role == "reader"
    }
}

/// A connectivity problem between two replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LinkProblem {
    /// Which direction is failing, and why.
    pub problem: String,
    /// A suggested fix.
    pub hint: String,
}

/// Why a snapshot transfer has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotProblem {
    /// The error message.
    pub cause: String,
    /// Whether the receiver has refused the snapshot because it would not fit on its disk.
    pub insufficient_space: bool,
}

impl From<String> for SnapshotProblem {
    fn from(cause: String) -> SnapshotProblem {
        SnapshotProblem { cause, insufficient_space: false }
    }
}

/// Progress of a snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CatchingUp {
    /// The ID of the replica sending the snapshot.
    pub from: u32,
    /// The bytes received so far.
    pub bytes: u64,
    /// The snapshot size in bytes, or 0 while the sender is still creating it.
    pub total_bytes: u64,
}

/// Formats as a predicate to follow the replica's name.
impl fmt::Display for CatchingUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CatchingUp { from, bytes, total_bytes } = self;
        match total_bytes {
            0 => write!(f, "is waiting for a snapshot from replica {from}"),
            _ => write!(
                f,
                "is fetching a snapshot: {} of {} from replica {from}",
                ByteSize(*bytes),
                ByteSize(*total_bytes)
            ),
        }
    }
}

/// Formats a byte count with binary units.
#[derive(Debug, Clone, Copy)]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// Parses a size below 2^63 bytes, such as `4096`, `500MB` or `1.5 GiB`, ignoring case. `K`, `M`, `G` and `T` are powers of 1024.
    #[must_use]
    pub fn parse(text: &str) -> Option<ByteSize> {
        let text = text.to_ascii_lowercase();
        let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let power = |prefix: &u8| (1..).zip(b"kmgt").find(|(_, known)| *known == prefix).map(|(power, _)| power);
        let unit = match &text.as_bytes()[number.len()..] {
            [] | [b'b'] => 1,
            [prefix] | [prefix, b'i', b'b'] => 1024_u64.pow(power(prefix)?),
            [prefix, b'b'] => 1000_u64.pow(power(prefix)?),
            _ => return None,
        };
        let bytes = number.trim_end().parse::<f64>().ok()? * unit as f64;
        (0.0..i64::MAX as f64).contains(&bytes).then_some(ByteSize(bytes.round() as u64))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
        match units.into_iter().find(|(bits, _)| self.0 >> bits > 0) {
            Some((bits, unit)) => write!(f, "{:.1} {unit}", self.0 as f64 / (1_u64 << bits) as f64),
            None => write!(f, "{} B", self.0),
        }
    }
}

/// The body of `POST /v1/cluster/replicas`. The new replica must be running with a fresh data directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddReplica {
    /// The new replica's ID, which must never have been used.
    pub id: u32,
    /// The new replica's [`ClusterInfo::disk`], which also encodes whether it is a read replica.
    pub disk: String,
    /// The peer address.
    pub peer: String,
    /// The member to remove when the new replica becomes a voter.
    pub replaces: Option<u32>,
}

/// The body of `POST /v1/cluster/transfer`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// The ID of the next leader. If omitted, the current leader picks one.
    pub to: Option<u32>,
}

/// Response to a membership change or leadership transfer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MembersChanged {
    /// The slot of the current configuration.
    pub slot: u64,
    /// The cluster after the change.
    pub cluster: ClusterInfo,
}

/// A database whose fingerprint differs between two replicas at the same slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Divergence {
    /// The database ID.
    pub id: String,
    /// The slot at which the fingerprints were compared.
    pub slot: u64,
    /// The fingerprint on the responding replica.
    pub local: String,
    /// The ID of the other replica.
    pub replica: u32,
    /// The fingerprint on the other replica.
    pub remote: String,
}

/// Response to `POST /v1/admin/rebuild`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Rebuild {
    /// The ID of the replica that is being rebuilt.
    pub replica: u32,
    /// Always true: the rebuild has started.
    pub started: bool,
}

/// Response to `POST /v1/admin/snapshot`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Snapshotted {
    /// The ID of the responding replica.
    pub replica: u32,
    /// The last slot that is durable in all of the replica's databases.
    pub slot: u64,
}

/// Response to `POST /v1/admin/compact`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Compacted {
    /// The ID of the responding replica.
    pub replica: u32,
    /// The first slot still in the replica's log.
    pub base: u64,
}

/// Response to `POST /v1/admin/verify`: how a replica's databases compare with those of its peers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Verified {
    /// The ID of the responding replica.
    pub replica: u32,
    /// As in [`ClusterInfo::state`].
    pub state: String,
    /// The last slot that the replica has applied.
    pub applied: u64,
    /// The number of databases on the replica, including the catalogue.
    pub databases: u64,
    /// The number of compared databases for each peer, except read replicas.
    pub compared: Vec<Compared>,
    /// Databases found to differ. Normally empty.
    pub divergent: Vec<Divergence>,
    /// The result of verifying the log, with `log=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogVerified>,
}

/// How many databases two replicas have compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Compared {
    /// The ID of the other replica.
    pub replica: u32,
    /// The number of databases whose fingerprints were compared at the same slot.
    pub databases: u64,
    /// Why the others were not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The result of scanning the entire log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogVerified {
    /// The first slot in the log.
    pub base: u64,
    /// The last slot in the log.
    pub last: u64,
    /// The first corrupt record, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<LogCorruption>,
}

/// A log record that is missing or fails its checksum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogCorruption {
    /// The slot of the record.
    pub slot: u64,
    /// A human-readable description of the corruption.
    pub problem: String,
}

/// Response to `GET /version`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Version {
    /// The version of d3bd.
    pub version: String,
    /// The version of SQLite in d3bd: its release and a digest of its patched source, as in `3.55.0+1a2b3c4d`.
    pub sqlite: String,
    /// As in [`ClusterInfo::execution`].
    pub execution: u32,
    /// The port on which the replica listens for other replicas.
    pub peer_port: u16,
}

/// Response to `POST /v1/restore`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Restore {
    /// The slot of the restore in this cluster's log.
    pub slot: u64,
    /// The ID of the cluster the backup was taken from.
    pub cluster: String,
    /// The restore point, as a slot in the source cluster's log.
    pub restored_slot: u64,
    /// The log time of `restored_slot` (RFC 3339).
    pub restored_time: String,
    /// The number of databases restored.
    pub databases: u64,
    /// The number of media files restored.
    pub media: u64,
    /// Credentials that are valid again, including any that were deleted or changed after `restored_slot`.
    pub restored_credentials: access::CredentialList,
    /// Credentials that were not restored: accounts whose names already exist in this cluster, their tokens, and those
    /// tokens' descendants.
    pub skipped_credentials: access::CredentialList,
    /// Databases that were not restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<CorruptDatabase>,
    /// Databases that were restored from a copy that the backup marks as corrupt, or despite a fingerprint mismatch. Their
    /// rows may be wrong.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unverified: Vec<CorruptDatabase>,
}

/// A corrupt database in a backup or a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CorruptDatabase {
    /// The database ID.
    pub id: String,
    /// The database name.
    pub name: String,
    /// A human-readable description of the corruption.
    pub problem: String,
}

/// Response to a write that returns only its log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SlotResponse {
    /// The slot of the change.
    pub slot: u64,
}

/// Response to `POST /v1/db/{db}/transactions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenedTransaction {
    /// The ID of the open transaction.
    pub transaction: String,
    /// When the transaction expires if it stays idle (RFC 3339).
    pub expires: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(bytes: u64, total_bytes: u64, expected: &str) {
        assert_eq!(CatchingUp { from: 1, bytes, total_bytes }.to_string(), expected);
    }

    #[test]
    fn formats_sizes_with_units() {
        check(0, 0, "is waiting for a snapshot from replica 1");
        check(0, 1_023, "is fetching a snapshot: 0 B of 1023 B from replica 1");
        check(1 << 10, (1 << 30) - 1, "is fetching a snapshot: 1.0 KiB of 1024.0 MiB from replica 1");
        check(412 << 20, 3 << 29, "is fetching a snapshot: 412.0 MiB of 1.5 GiB from replica 1");
        check(1 << 40, u64::MAX, "is fetching a snapshot: 1.0 TiB of 16777216.0 TiB from replica 1");
    }

    #[test]
    fn parses_sizes() {
        for (text, bytes) in
            [("0", 0), ("7B", 7), ("2k", 2048), ("500MB", 500_000_000), ("1.5 GiB", 3 << 29), ("1T", 1 << 40)]
        {
            assert_eq!(ByteSize::parse(text).map(|it| it.0), Some(bytes), "{text}");
        }
        for text in ["", "MB", "-1", "1PB", "1Mi", "inf", "nan", "9999999TiB"] {
            assert!(ByteSize::parse(text).is_none(), "{text}");
        }
    }
}
