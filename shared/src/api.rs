//! The JSON bodies of the HTTP API (`/v1`). d3b-http(7) describes the routes.
//!
//! Rows have no type here: [`crate::json`] writes them directly from SQLite's values.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub mod access;
pub mod backup;
pub mod history;
pub mod log;
pub mod sinks;

/// The answer of `GET /v1/db`: all databases but the catalogue, or one page of them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseList {
    /// The databases, ordered by name.
    pub databases: Vec<DatabaseInfo>,
    /// The parameter `after` of the next page; `None` if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The answer of `GET /v1/db/{db}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseInfo {
    /// The name that its user chose.
    pub name: String,
    /// Its [`DatabaseId`](crate::DatabaseId): 64 hexadecimal digits.
    pub id: String,
    /// The text that was given as owner when it was uploaded.
    pub owner: String,
    /// The size of its file on the answering replica, in bytes.
    pub size: u64,
    /// The last slot that changed it, as far as the answering replica has applied the log.
    pub slot: u64,
    /// The log time of its creation (RFC 3339).
    pub created: String,
    /// A hash chain over all changes to it, in hexadecimal. After the same slot it is the same on every replica.
    pub fingerprint: String,
    /// The number of its media files.
    pub media: u64,
    /// What SQLite finds wrong with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complaint: Option<Complaint>,
    /// The functions, collations, modules and tokenizers that its schema uses and d3b lacks, such as `collation unicase`. Statements
    /// that need them fail. Lists of databases leave this out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// What SQLite finds wrong with a database that is served all the same, because no replica has a better copy. Usually its
/// users have caused it: a full-text index lags behind its table, or rows violate a constraint that was added later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Complaint {
    /// The first complaint, as SQLite words it.
    pub problem: String,
    /// What helps.
    pub hint: String,
}

/// The answer of `PUT /v1/db/{db}/file` and `DELETE /v1/db/{db}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseChange {
    /// The name of the database.
    pub name: String,
    /// The id of the database.
    pub id: String,
    /// Whether an older database was replaced or dropped.
    pub replaced: bool,
    /// The slot of the change.
    pub slot: u64,
}

/// The answer of `GET /v1/db/{db}/schema`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Schema {
    /// Tables, indexes, views and triggers in the order of their creation, without the tables of d3b itself.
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
    /// The id of the file in its database.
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

/// The answer of `GET /v1/db/{db}/media`: one page of the list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MediaList {
    /// The files of this page, ordered by id.
    pub media: Vec<MediaInfo>,
    /// The parameter `after` of the next page; `None` on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The answer of `GET /v1/db/{db}/requests/{key}`: the outcome of the write with this idempotency key.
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
    /// The body that the write itself was answered with: results, or a problem.
    pub answer: serde_json::Value,
}

/// The answer of `GET /v1/log`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LogPage {
    /// The entries of this page, ordered by slot.
    pub entries: Vec<LogEntryInfo>,
    /// The first slot that the answering replica still has in its log.
    pub base: u64,
    /// The last slot that the answering replica knows to be chosen.
    pub commit: u64,
    /// If the log has more entries to search: the next page has entries before this slot, or from it on if the request had
    /// `from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// An entry of the Paxos log, as the answering replica has it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LogEntryInfo {
    /// The slot.
    pub slot: u64,
    /// With `group=true`: the last slot, if this stands for several entries, such as those of an import. `slot` is the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_slot: Option<u64>,
    /// The ballot at which the replica accepted the entry: `round.replica`.
    pub ballot: String,
    /// `accepted`, `chosen` or `applied`.
    pub state: String,
    /// `noop`, `configuration`, `sql`, `transaction`, `script`, `catalogue`, `access`, `changes`, `sink` or `compare`.
    pub kind: String,
    /// The name of the database that the entry changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db: Option<String>,
    /// Whether that database was dropped or replaced since, so that another one may have its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone: bool,
    /// The text of each statement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sql: Vec<String>,
    /// The arguments of each statement, as a client sends them. Absent if no statement has any, and in lists that were not
    /// asked for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<serde_json::Value>,
    /// Whether a list has cut long texts or arguments, or has counted statements instead of showing each. `/v1/log/{slot}`
    /// has the entry in full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shortened: bool,
    /// If statements were counted: for how many of them each text in `sql` stands. A text that stands for several is what they
    /// begin with, such as `INSERT INTO toys`, and its arguments are `null`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub counts: Vec<u64>,
    /// If statements were counted: the number of all, including those that `sql` leaves out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statements: Option<u64>,
    /// What the entry does besides SQL, for people: `upload cat.jpg, 48213 bytes, sha256 9f86...`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
    /// Log time, RFC 3339 with milliseconds.
    pub time: String,
    /// The account that sent the write; `(operator)` for the system's administrator on the machine itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The address that the write came from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The idempotency key of the write. Absent if its client gave none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// `ok` or an error code. Known after the entry was applied: for the last 16,384 entries, and as long as the key is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// The fingerprint of the database after this entry. Known as long as the outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// When the answering replica took each step with the entry. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<EntrySteps>,
}

/// When a replica took each step with an entry: RFC 3339 with milliseconds, by its own clock. A time is absent if the step
/// is still to come, was taken before the replica started, or is long past.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EntrySteps {
    /// When the entry was durable in the replica's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<String>,
    /// When the replica learned that the entry is chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<String>,
    /// When the entry was applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<String>,
}

/// The answer of `GET /v1/requests`: what runs on the answering replica now, without what takes only microseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestList {
    /// The requests, the oldest first.
    pub requests: Vec<RunningRequest>,
}

/// A statement or another operation that runs on a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RunningRequest {
    /// The id of the request, as in its answer's `D3b-Request-Id` and in the log of the replica.
    pub id: String,
    /// The account that sent the request; `(operator)` for the system's administrator on the machine itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The name of the database.
    pub db: String,
    /// When the operation began, RFC 3339 with milliseconds.
    pub since: String,
    /// `read`, or `write` for what was proposed and cannot be cancelled.
    pub kind: String,
    /// The text of the statement, or what the request does besides SQL. A long text is cut.
    pub statement: String,
}

/// The answer of `DELETE /v1/requests/{id}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Cancelled {
    /// The id of the request that ends now.
    pub cancelled: String,
}

/// The answer of `GET /v1/admin/debug`: what a bug report needs to know of a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DebugInfo {
    /// Each setting with its value and its source, as `d3bd print-config` prints them.
    pub settings: String,
    /// The newest lines of the log of the process.
    pub log: Vec<String>,
}

/// The answer of `GET /v1/cluster`: the cluster, as the answering replica sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterInfo {
    /// The id of the cluster; empty while it is being formed.
    pub cluster: String,
    /// The id of the answering replica.
    pub replica: u32,
    /// The id of the leader, if the replica knows one.
    pub leader: Option<u32>,
    /// The highest ballot that the replica has promised.
    pub ballot: String,
    /// The number of the configuration. Each change of the members raises it by one.
    pub epoch: u64,
    /// The lowest id that no member ever had.
    #[serde(default)]
    pub next_id: u32,
    /// The [`DiskId`](crate::DiskId) of the replica.
    #[serde(default)]
    pub disk: String,
    /// The version of the SQL semantics with which the cluster executes new entries.
    #[serde(default)]
    pub execution: u32,
    /// The release of SQLite that counts: its results are those that clients get.
    #[serde(default)]
    pub sqlite: String,
    /// The snapshot that the replica needs, if it needs one.
    #[serde(default)]
    pub catching_up: Option<CatchingUp>,
    /// The last slot that the replica knows to be chosen.
    pub commit: u64,
    /// The last slot that the replica has applied.
    pub applied: u64,
    /// The state of the replica: `forming`, `follower`, `candidate`, `leader`, `quarantined` or `evicted`.
    pub state: String,
    /// All members.
    pub replicas: Vec<ReplicaInfo>,
    /// Databases whose fingerprints differ between replicas. There should be none.
    #[serde(default)]
    pub divergent: Vec<Divergence>,
    /// Databases that the replica does not serve, because its files of them are damaged.
    #[serde(default, rename = "damaged")]
    pub corrupt: Vec<OutOfServiceDatabase>,
    /// By the names of databases, what SQLite finds wrong with them. At most 100, and only those that the caller may read.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub complaints: BTreeMap<String, Complaint>,
    /// The certificates of the replica, if it uses TLS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<Certificate>,
    /// The continuous backup, if the replica has the settings for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<backup::BackupStatus>,
    /// The sinks, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sinks: Option<sinks::SinkSummary>,
    /// Why the replica cannot use the bucket for media files. Only admins get the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_problem: Option<String>,
}

/// The end of a certificate of the answering replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Certificate {
    /// `http` or `peers`.
    pub purpose: String,
    /// When it expires, RFC 3339.
    pub expires: String,
    /// The days until then; negative afterwards.
    pub days_left: i64,
}

/// A database that is damaged on one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutOfServiceDatabase {
    /// The id of the database.
    pub id: String,
    /// What is wrong with its file, for people.
    pub problem: String,
}

/// A member of the cluster, as the answering replica sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaInfo {
    /// The id of the member.
    pub id: u32,
    /// Its address for HTTP, known after it has connected once.
    pub http: Option<String>,
    /// Its address for other replicas.
    pub peer: String,
    /// `voter`, or `learner` until it has caught up. A `reader` follows the log and never votes.
    pub role: String,
    /// The member that is removed when this one becomes a voter.
    #[serde(default)]
    pub replaces: Option<u32>,
    /// The number of files that it still has to fetch, by its last report.
    #[serde(default)]
    pub files_missing: Option<u64>,
    /// The last slot that it has applied, by its last report.
    pub applied: Option<u64>,
    /// The number of chosen slots that it has not applied yet.
    pub lag: Option<u64>,
    /// Whether the answering replica has heard from it within the last seconds, and can connect to it.
    pub reachable: bool,
    /// Why it is not reachable, if that has lasted for some seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<LinkProblem>,
    /// The slot at which it is stalled. The entry there ended its process twice, so it applies nothing from that slot on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled: Option<u64>,
    /// The slots of entries that it repeatedly fails to apply. Only their databases are out of service there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<u64>,
    /// Whether writes are refused there or wait, because its disk is full.
    #[serde(default)]
    pub disk_full: bool,
    /// Its release of SQLite, by its last report.
    #[serde(default)]
    pub sqlite: Option<String>,
    /// Whether other replicas answer its clients, because its SQLite does not count or its databases are not compared yet.
    #[serde(default)]
    pub relays: bool,
}

impl ReplicaInfo {
    /// Whether it is a read replica, on which the cluster does not depend.
    #[must_use]
    pub fn is_reader(&self) -> bool {
        self.role == "reader"
    }
}

/// What is wrong with the connections between two replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LinkProblem {
    /// Which direction fails, and why.
    pub problem: String,
    /// What helps.
    pub hint: String,
}

/// The progress of a replica that fetches a snapshot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CatchingUp {
    /// The id of the replica that gives the snapshot.
    pub from: u32,
    /// The bytes received so far.
    pub bytes: u64,
    /// The size of the snapshot in bytes; 0 while the other replica still takes it.
    pub of: u64,
}

/// Completes a sentence that begins with the name of the replica.
impl fmt::Display for CatchingUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CatchingUp { from, bytes, of } = self;
        match of {
            0 => write!(f, "waits for a snapshot from replica {from}"),
            _ => write!(f, "fetches a snapshot: {} of {} from replica {from}", ByteSize(*bytes), ByteSize(*of)),
        }
    }
}

/// A number of bytes, written for people.
#[derive(Debug, Clone, Copy)]
pub struct ByteSize(pub u64);

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
        match units.into_iter().find(|(bits, _)| self.0 >> bits > 0) {
            Some((bits, unit)) => write!(f, "{:.1} {unit}", self.0 as f64 / (1_u64 << bits) as f64),
            None => write!(f, "{} B", self.0),
        }
    }
}

/// The body of `POST /v1/cluster/replicas`: a replica to add, which runs on a fresh disk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddReplica {
    /// The id of the new replica. No member ever had it.
    pub id: u32,
    /// Its [`ClusterInfo::disk`]. That also tells whether it is a reader.
    pub disk: String,
    /// Its address for other replicas.
    pub peer: String,
    /// The member to remove when the new replica becomes a voter.
    #[serde(default)]
    pub replaces: Option<u32>,
}

/// The body of `POST /v1/cluster/transfer`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// The id of the next leader. If it is `None`, the leader chooses.
    #[serde(default)]
    pub to: Option<u32>,
}

/// The answer to a change of the members or of the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MembersChanged {
    /// The slot of the configuration in force.
    pub slot: u64,
    /// The cluster after the change.
    pub cluster: ClusterInfo,
}

/// A database whose fingerprint differs between two replicas after the same slot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Divergence {
    /// The id of the database.
    pub id: String,
    /// The slot after which the fingerprints were compared.
    pub slot: u64,
    /// The fingerprint on the answering replica.
    pub here: String,
    /// The id of the other replica.
    pub replica: u32,
    /// The fingerprint on the other replica.
    pub there: String,
}

/// The answer of `POST /v1/admin/rebuild`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Rebuild {
    /// The id of the replica that is being rebuilt.
    pub replica: u32,
    /// Always true: the rebuild has begun.
    pub begun: bool,
}

/// The answer of `POST /v1/admin/snapshot`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Snapshotted {
    /// The id of the answering replica.
    pub replica: u32,
    /// The last slot that is durable in all databases of the replica.
    pub slot: u64,
}

/// The answer of `POST /v1/admin/compact`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Compacted {
    /// The id of the answering replica.
    pub replica: u32,
    /// The first slot that is still in the log of the replica.
    pub base: u64,
}

/// The answer of `POST /v1/admin/verify`: how the databases of a replica compare with those of the others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Verified {
    /// The id of the answering replica.
    pub replica: u32,
    /// As in [`ClusterInfo::state`].
    pub state: String,
    /// The last slot that the replica has applied.
    pub applied: u64,
    /// The number of databases that the replica has, including the catalogue.
    pub databases: u64,
    /// For each other replica, how many databases were found equal.
    pub compared: Vec<Compared>,
    /// Databases that were found to differ. There should be none.
    pub divergent: Vec<Divergence>,
    /// The state of the log, with `log=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogVerified>,
}

/// How many databases are equal on two replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Compared {
    /// The id of the other replica.
    pub replica: u32,
    /// At least this many databases had the same fingerprint after the same slot, since the answering replica started.
    pub databases: u64,
}

/// The result of reading a log from end to end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogVerified {
    /// The first slot in the log.
    pub base: u64,
    /// The last slot in the log.
    pub last: u64,
    /// The first damaged record, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corrupt: Option<LogCorruption>,
}

/// A record of the log that is missing, or does not match its checksum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogCorruption {
    /// The slot of the record.
    pub slot: u64,
    /// What is wrong with the record, for people.
    pub problem: String,
}

/// The answer of `GET /version`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Version {
    /// The version of d3bd.
    pub version: String,
    /// The version of SQLite in d3bd.
    pub sqlite: String,
    /// As in [`ClusterInfo::execution`].
    pub execution: u32,
}

/// The answer of `POST /v1/restore`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Restore {
    /// The slot of the restore in the log of this cluster.
    pub slot: u64,
    /// The id of the cluster that the backup is from.
    pub cluster: String,
    /// The slot in the log of that cluster as of which everything was restored.
    pub restored_slot: u64,
    /// The log time of `restored_slot` (RFC 3339).
    pub restored_time: String,
    /// The number of databases restored.
    pub databases: u64,
    /// The number of media files restored.
    pub media: u64,
    /// Credentials that are valid again, including any that were deleted or changed after `restored_slot`.
    pub revived: access::CredentialList,
    /// Credentials that were not restored: accounts whose names exist in this cluster, their tokens, and descendants of those.
    pub skipped: access::CredentialList,
    /// Databases that were not restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<LeftOut>,
    /// Databases that were restored from a copy that the backup marks as corrupt. Their rows may be wrong.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unverified: Vec<LeftOut>,
}

/// A corrupt database in a backup or a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftOut {
    /// The id of the database.
    pub id: String,
    /// The name of the database.
    pub name: String,
    /// What is wrong with its file, for people.
    pub problem: String,
}

/// The answer to a write that only tells where it is in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SlotAnswer {
    /// The slot of the change.
    pub slot: u64,
}

/// The answer of `POST /v1/db/{db}/transactions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Begun {
    /// The id of the open transaction.
    pub transaction: String,
    /// When it ends if it gets no statement (RFC 3339).
    pub expires: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(bytes: u64, of: u64, expected: &str) {
        assert_eq!(CatchingUp { from: 1, bytes, of }.to_string(), expected);
    }

    #[test]
    fn sizes_have_units_for_people() {
        check(0, 0, "waits for a snapshot from replica 1");
        check(0, 1_023, "fetches a snapshot: 0 B of 1023 B from replica 1");
        check(1 << 10, (1 << 30) - 1, "fetches a snapshot: 1.0 KiB of 1024.0 MiB from replica 1");
        check(412 << 20, 3 << 29, "fetches a snapshot: 412.0 MiB of 1.5 GiB from replica 1");
        check(1 << 40, u64::MAX, "fetches a snapshot: 1.0 TiB of 16777216.0 TiB from replica 1");
    }
}
