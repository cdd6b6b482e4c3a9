//! The replica's public API. It uses the types of the `d3b` crate and hides ballots, SQLite and sockets.

pub(crate) mod catalogue;
pub(crate) mod cluster;
mod files;
pub(crate) mod log;
mod reads;
mod request;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::ByteSize;
use d3b::command::{Command, GENERATED_KEY_PREFIX, Origin};
use d3b::entry::WriteLimits;
use d3b::operation::KeyedOperation;
use d3b::{
    ApiError, Author, BlobReference, Code, Counters, DatabaseName, Digest, IdempotencyKey, Operation, OperationResult,
    Rejection, ReplicaId, Slot, Ticket,
};
use d3b_engine::reader::Readers;
use d3b_paxos::types::Ticks;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::{mpsc, watch};

use crate::event_loop::replies::{Replies, UnsentWrite};
use crate::event_loop::timeline::Timeline;
use crate::net::peer::{PeerNetwork, PeerStream};
use crate::net::tls::Certificates;
use crate::storage::blobs::{BlobPin, BlobStore, Fetcher};
use crate::storage::events::Events;
use crate::storage::log::LogReader;
use crate::tasks::blocking::blocking;
use crate::tasks::fair_share::Permit;
use crate::tasks::mailbox::Refused;
use d3b_driver::{DriverStatus, Event, Need, Unavailable, WriteFailure, WriteRequest};

pub use self::cluster::metrics::Measurements;
use catalogue::databases::DatabaseApi;
pub use catalogue::databases::StoredRequest;
use catalogue::sinks::SinkApi;
pub use catalogue::sinks::SinkSlots;
use catalogue::usage::UsageApi;
pub(crate) use cluster::admin::AdminApi;
use cluster::members::MemberApi;
use cluster::relay::RelayApi;
use files::media::MediaApi;
pub use files::media::MediaFile;
pub use files::upload::BlobUpload;
use log::LogApi;
pub use reads::positions::PositionApi;
use reads::watchers::EntryWatchers;
pub use request::client;
pub(crate) use request::limits::acquire_permit;
use request::limits::{Limits, SMALL_WRITE};
use request::statements::{StatementKind, StatementList};
use transactions::remote::Remote;
use transactions::{TransactionApi, Transactions};

/// How long after corruption is detected requests wait for the database to be repaired.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a waiting request checks whether the repair has finished.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Read consistency level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// The read sees every write that any replica acknowledged before the read started.
    Linearizable,
    /// The read sees whatever this replica has applied. It fails if the replica has not heard from the leader within
    /// `max_staleness`.
    Stale {
        /// Maximum time since the last contact with the leader, or `None` for no limit.
        max_staleness: Option<Duration>,
    },
    /// The read sees every entry up to this slot.
    AtLeast(Slot),
    /// The read sees every entry up to a client's position, which must be in the database's current history.
    Position(d3b::position::ClientPosition),
}

#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    pub level: Level,
    /// When the request times out.
    pub deadline: Instant,
    /// Maximum total size of the values in a result, in bytes. Larger results fail with `too-large`. `None` for
    /// streamed results.
    pub result_bytes_max: Option<u64>,
}

#[derive(Debug, Clone)]
pub struct WriteOptions {
    /// The client's idempotency key.
    pub key: Option<IdempotencyKey>,
    /// Digest of the route, database and body. Distinguishes a retry from a different request that reuses the key.
    pub request: Digest,
    /// The authenticated author, or the reason why the client may not write.
    pub author: Result<Author, Box<ApiError>>,
    /// How long to wait for the database's write lock. Defaults to the request timeout.
    pub busy_timeout: Option<Duration>,
    /// When the request times out.
    pub deadline: Instant,
    /// How much longer to wait for the outcome of a write that is chosen by the deadline.
    pub extension: Duration,
    /// Connection state carried over from earlier operations.
    pub counters: Counters,
}

/// The result of a successful write.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteResponse {
    pub result: OperationResult,
    /// The slot of the log entry that executed the write.
    pub slot: Slot,
    /// The idempotency key under which the outcome is stored. SQL sent without a key has no stored outcome.
    pub key: Option<IdempotencyKey>,
}

/// The result of a statement that may read or write.
#[derive(Debug)]
pub enum Executed<S> {
    Read {
        /// The caller's sink, now holding the rows.
        sink: S,
        /// The read saw every entry up to this slot.
        slot: Slot,
    },
    Write(WriteResponse),
}

/// The components that a [`Handle`] uses.
pub(crate) struct Parts {
    pub(crate) replica: ReplicaId,
    /// Maximum number of client connections allowed by the file descriptor limit.
    pub(crate) clients_max: u64,
    pub(crate) incarnation: u64,
    pub(crate) started: Instant,
    pub(crate) events: Events,
    pub(crate) replies: Arc<Replies>,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) progress: watch::Receiver<Slot>,
    pub(crate) readers: Readers,
    pub(crate) log: LogReader,
    pub(crate) log_eraser: crate::storage::log::LogEraser,
    pub(crate) published: crate::storage::snapshot::PublishedSnapshot,
    pub(crate) steps: Arc<Mutex<Timeline>>,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) peers: PeerNetwork,
    /// Incoming streams of requests relayed by other replicas. The HTTP server takes this receiver.
    pub(crate) relayed: Mutex<Option<mpsc::Receiver<PeerStream>>>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) remote_transactions: Remote,
    pub(crate) http_address: String,
    pub(crate) peer_port: u16,
    /// Whether an empty disk joins a cluster instead of forming one.
    pub(crate) joins: bool,
    /// Why a replica without a cluster has not been able to join one.
    pub(crate) join_error: Mutex<Option<ApiError>>,
    /// Peer addresses set by the operator. They override those in the cluster configuration.
    pub(crate) given_addresses: BTreeMap<ReplicaId, String>,
    pub(crate) certificates: Vec<Arc<Certificates>>,
    pub(crate) execution: u32,
    pub(crate) applier_requests: crate::apply::ApplierRequests,
    /// Threshold for logging slow statements, or `None` to disable.
    pub(crate) slow: Option<Duration>,
    pub(crate) write_limits: WriteLimits,
    pub(crate) removal: Arc<crate::storage::removal::Removal>,
    pub(crate) backup: Arc<cluster::backup_status::BackupState>,
    pub(crate) history: Arc<cluster::history::SampleRing>,
}

impl Parts {
    /// Converts an instant to driver ticks (milliseconds since process start).
    pub(crate) fn ticks(&self, moment: Instant) -> Ticks {
        let since = moment.saturating_duration_since(self.started);
        Ticks(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn send(&self, event: crate::storage::events::DriverEvent) -> Result<(), ApiError> {
        self.events.try_send(event).map_err(|refused| match refused {
            Refused::Full => ApiError::new(Code::Overloaded, "the request queue is full"),
            Refused::Closed => stopping(),
        })
    }

    /// Rejects an operation before it is proposed if any replica has too little free space for it.
    pub(crate) fn check_disk_space(&self, need: Need, command_bytes: usize) -> Result<(), ApiError> {
        // Free space is unknown until the cluster has formed.
        let Some((replica, disk)) = self.status.borrow().limiting_disk else { return Ok(()) };
        let Some(space) = disk.left_for(need, command_bytes) else { return Ok(()) };
        let files = match need {
            Need::Blob { here, .. } if replica == self.replica => here,
            Need::Blob { elsewhere, .. } => elsewhere,
            Need::Little | Need::Removal | Need::Write => 0,
        };
        if space > files {
            return Ok(());
        }
        let detail = format!("not enough disk space: replica {replica} can accept only {} of writes", ByteSize(space));
        let hint = if replica == self.replica {
            "use another replica, and free up disk space on this one; see d3b-recovery(7)"
        } else {
            "free up disk space on that replica, or drop databases; see d3b-recovery(7)"
        };
        Err(ApiError::new(Code::DiskFull, detail).with_hint(hint))
    }

    /// Pins an uploaded file against garbage collection until the returned guard is dropped.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the file has already been collected.
    pub(crate) fn pin_blob(&self, blob: &BlobReference) -> Result<BlobPin, ApiError> {
        let blobs = &self.blobs;
        let pin = blobs.pin(&blob.digest);
        if blobs.contains(&blob.digest) {
            Ok(pin)
        } else {
            Err(ApiError::new(Code::NotReady, "the uploaded file was deleted because its grace period expired")
                .with_hint("upload the file again"))
        }
    }

    pub(crate) fn other_replicas(&self) -> Vec<ReplicaId> {
        self.status.borrow().others(self.replica)
    }
}

pub(crate) struct Inner {
    pub(crate) parts: Parts,
    running: StatementList,
    next_ticket: AtomicU64,
    /// The earliest tick at which to notify the driver of another local read.
    local_read_due: AtomicU64,
    pub(crate) limits: Limits,
    pub(crate) staged: Arc<Mutex<cluster::backup_status::StagedFiles>>,
    watchers: Arc<Mutex<EntryWatchers>>,
}

/// A cheaply cloneable handle for sending requests to the replica. Reads and writes are methods on the handle; other
/// requests are grouped into sub-APIs.
#[derive(Clone)]
pub struct Handle {
    pub(crate) inner: Arc<Inner>,
}

impl Handle {
    pub(crate) fn new(parts: Parts) -> Handle {
        // Start at a random ticket, because peers may still respond to the previous process's requests.
        let next_ticket = AtomicU64::new(parts.incarnation >> 1);
        let running = StatementList::new(parts.slow);
        let (local_read_due, limits, staged) = Default::default();
        let watchers = EntryWatchers::of(parts.readers.progress());
        let inner = Inner { parts, running, next_ticket, local_read_due, limits, staged, watchers };
        Handle { inner: Arc::new(inner) }
    }

    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.parts().replica
    }

    pub fn members(&self) -> MemberApi<'_> {
        MemberApi { handle: self }
    }

    pub fn admin(&self) -> AdminApi<'_> {
        AdminApi { handle: self }
    }

    pub fn databases(&self) -> DatabaseApi<'_> {
        DatabaseApi { handle: self }
    }

    pub fn media(&self) -> MediaApi<'_> {
        MediaApi { handle: self }
    }

    pub fn log(&self) -> LogApi<'_> {
        LogApi { handle: self }
    }

    pub fn relay(&self) -> RelayApi<'_> {
        RelayApi { handle: self }
    }

    pub fn sinks(&self) -> SinkApi<'_> {
        SinkApi { handle: self }
    }

    pub fn usage(&self) -> UsageApi<'_> {
        UsageApi { handle: self }
    }

    pub fn transactions(&self) -> TransactionApi<'_> {
        TransactionApi { handle: self }
    }

    pub(crate) fn parts(&self) -> &Parts {
        &self.inner.parts
    }

    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.inner.next_ticket.fetch_add(1, Ordering::Relaxed))
    }

    /// Replicates an operation and waits for its outcome.
    ///
    /// If the operation references a blob, the blob must already be in the local store. The driver proposes the
    /// operation only once a majority has the blob.
    ///
    /// # Errors
    ///
    /// Fails if the replicated outcome is a rejection or if no outcome arrives. An `outcome-unknown` error carries the
    /// key that the client can use to look up the outcome later.
    pub async fn write(&self, mut operation: Operation, mut options: WriteOptions) -> Result<WriteResponse, ApiError> {
        self.check_quarantine()?;
        request::client::check(request::client::current().as_deref())?;
        let author = Some(options.author.map_err(|error| *error)?);
        let db = operation.subject();
        self.check_served(&operation.database(), options.deadline).await?;
        if let Some(author) = author.as_ref().filter(|_| operation.is_erasure()) {
            Box::pin(self.databases().check_may_erase(&db, author, options.deadline)).await?;
        }
        if files::upload::is_large(&operation) {
            // Like receiving the request body, this does not count against the deadline.
            let started_at = Instant::now();
            operation = Box::pin(files::upload::store_large(self, operation)).await?;
            options.deadline += started_at.elapsed();
        }
        let _pin = match operation.blob() {
            Some(_) => Box::pin(self.media().send_to_bucket(&operation, &mut options.deadline)).await?,
            None => None,
        };
        let blob = operation.blob();
        let need = d3b_driver::need(&operation);
        let busy_until = options.busy_timeout.map_or(options.deadline, |timeout| Instant::now() + timeout);
        let busy_until = operation.waits_for_lock().then(|| self.parts().ticks(busy_until));
        let ticket = self.ticket();
        let parts = self.parts();
        let origin = Origin { replica: parts.replica, incarnation: parts.incarnation, ticket };
        let unsent = UnsentWrite { replies: &parts.replies, ticket };
        // A write with a file can wait minutes to be proposed. A serial number would keep all later ones from being
        // discarded for that long.
        let has_serial = options.key.is_none() && operation.may_have_serial();
        let serial = has_serial.then(|| parts.replies.number_write(ticket));
        let key = match options.key {
            Some(key) => key,
            None if has_serial => origin.key(),
            None => secret_key()?,
        };
        let stored = (!has_serial).then(|| key.clone());
        let keyed = KeyedOperation { key, request: options.request, operation };
        let limits = parts.write_limits.stamp();
        let command = Command { origin, author, serial, counters: options.counters, limits, keyed };
        let command = Bytes::from(d3b::command::encode(&command));
        let permit = self.admit_write(&db, command.len(), options.deadline).await?;
        let running = self.inner.running.begin(&db, StatementKind::Write(command.clone()));
        parts.check_disk_space(need, command.len())?;
        let pin = blob.map(|blob| parts.pin_blob(&blob)).transpose()?;
        let reply = parts.replies.expect_write(ticket, (pin, permit));
        parts.send(Event::Write(WriteRequest {
            ticket,
            command,
            blob,
            busy_until,
            deadline: parts.ticks(options.deadline),
            extension: Ticks(options.extension.as_secs().saturating_mul(1_000)),
        }))?;
        unsent.sent();
        let started_at = Instant::now();
        let outcome = reply.await;
        crate::metrics::PROPOSALS.add_since(started_at);
        match &outcome {
            Ok(Ok((slot, outcome))) => running.statement.set_outcome(*slot, outcome),
            Ok(Err(_)) | Err(_) => {
                crate::metrics::PROPOSALS_FAILED.fetch_add(1, Ordering::Relaxed);
            }
        }
        match outcome {
            Ok(Ok((slot, Ok(result)))) => Ok(WriteResponse { result, slot, key: stored }),
            Ok(Ok((_, Err(rejection)))) => Err(about(&db, rejection)),
            Ok(Err(failure)) => Err(write_failure(failure, &db, stored.as_ref())),
            // The process is shutting down. The write may have been proposed.
            Err(_) => Err(write_failure(WriteFailure::OutcomeUnknown, &db, stored.as_ref())),
        }
    }

    /// Applies backpressure to a write. Small writes need no permit, because the connection limit bounds their total
    /// size.
    async fn admit_write(
        &self,
        db: &DatabaseName,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<Permit>, ApiError> {
        let readers = &self.parts().readers;
        if readers.progress().is_crowded(db) {
            self.wait_for_engine(deadline, || !readers.progress().is_crowded(db)).await?;
        }
        if bytes <= SMALL_WRITE {
            return Ok(None);
        }
        let kib = bytes.div_ceil(1 << 10) as u64;
        self.inner.limits.writes.wait(&client::current_client(), kib, deadline).await.map(Some)
    }

    /// Rejects requests for a locally corrupt database, after briefly waiting for its repair.
    ///
    /// Replicas with an intact copy would execute a write whose outcome this replica cannot report, and a local read
    /// would miss their writes. This only affects requests that could not be relayed or that started before the
    /// corruption was detected.
    async fn check_served(&self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        loop {
            if self.parts().readers.corrupt().is_empty() {
                return Ok(());
            }
            let readers = self.parts().readers.clone();
            let name = db.clone();
            let Err(rejection) = blocking(move || readers.check_served(&name)).await? else { return Ok(()) };
            let is_recent = self.parts().readers.corrupt_at().is_some_and(|at| at.elapsed() < REPAIR_TIMEOUT);
            if rejection.code != Code::DatabaseFenced || !is_recent || Instant::now() >= deadline {
                return Err(about(db, rejection));
            }
            tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        }
    }

    /// Returns the last slot submitted to the engine. A later read at [`Level::AtLeast`] this slot sees at least what a
    /// read would see now.
    #[must_use]
    pub fn newest_slot(&self) -> Slot {
        self.parts().readers.progress().queued()
    }

    /// Returns a receiver that is notified whenever more entries have been applied.
    pub fn progress(&self) -> watch::Receiver<Slot> {
        self.parts().progress.clone()
    }
}

/// Wraps a stream so that it holds a permit until dropped.
fn holding<T>(permit: Permit, stream: impl Stream<Item = T> + Send) -> impl Stream<Item = T> + Send {
    stream.map(move |item| {
        let _ = &permit;
        item
    })
}

/// Generates an idempotency key for a write that has none. Must be unguessable: it grants access to the stored result.
fn secret_key() -> Result<IdempotencyKey, ApiError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    Ok(IdempotencyKey::new(format!("{GENERATED_KEY_PREFIX}{:032x}", u128::from_be_bytes(bytes)))?)
}

fn about(db: &DatabaseName, rejection: Rejection) -> ApiError {
    ApiError::from(rejection).with_db(db.as_str())
}

pub(crate) fn stopping() -> ApiError {
    ApiError::new(Code::NotReady, "this replica is shutting down").with_hint("use another replica")
}

fn busy() -> ApiError {
    let error = ApiError::new(Code::Busy, "database is locked")
        .with_hint("another transaction holds the write lock; retry, or raise the timeout or PRAGMA busy_timeout");
    ApiError { sqlite_code: Some(rusqlite::ffi::SQLITE_BUSY), ..error }
}

fn unavailable(unavailable: Unavailable) -> ApiError {
    let detail = unavailable.to_string();
    match unavailable {
        Unavailable::NoQuorum => ApiError::new(Code::NoQuorum, detail).with_hint(
            "check which replicas are reachable with GET /v1/cluster; use level=stale to read this \
                 replica's local data",
        ),
        Unavailable::Forming { .. } => ApiError::new(Code::NotReady, detail).with_hint(
            "start every replica listed in peer.replicas at least once; to enter an existing cluster, set peer.join",
        ),
        Unavailable::Evicted { .. } => ApiError::new(Code::NotReady, detail),
        Unavailable::Quarantined { .. } => ApiError::new(Code::Quarantined, detail)
            .with_hint("use another replica, and repair this one with d3bctl cluster rebuild; see d3b-recovery(7)"),
        Unavailable::Stalled { .. } => ApiError::new(Code::NotReady, detail)
            .with_hint("use another replica; if all are stalled, see d3b-recovery(7)"),
        Unavailable::DiskFull => ApiError::new(Code::DiskFull, detail)
            .with_hint("use another replica, and free up disk space on this one; see d3b-recovery(7)"),
        Unavailable::SqliteUpgrade => ApiError::new(Code::NotReady, detail)
            .with_hint("retry; d3bctl cluster status shows each replica's SQLite version"),
        Unavailable::Overloaded => ApiError::new(Code::Overloaded, detail),
    }
}

/// Builds the error for a write that has no outcome. `key` is the key under which the outcome will be stored.
fn write_failure(failure: WriteFailure, db: &DatabaseName, key: Option<&IdempotencyKey>) -> ApiError {
    let detail = failure.to_string();
    match failure {
        WriteFailure::Unavailable(reason) => unavailable(reason).with_db(db.as_str()),
        WriteFailure::Overloaded => ApiError::new(Code::Overloaded, detail).with_db(db.as_str()),
        WriteFailure::Busy => busy().with_db(db.as_str()),
        WriteFailure::BlobNotHeld => ApiError::new(Code::NoQuorum, detail).with_db(db.as_str()),
        WriteFailure::OutcomeUnknown => {
            let hint = match key {
                Some(key) => {
                    format!(
                        "check whether the write took effect with GET /v1/db/{}/requests/{}",
                        db.in_path(),
                        key.as_str()
                    )
                }
                None => "read the data to check whether the write took effect; a write with an Idempotency-Key is \
                     safe to retry"
                    .to_owned(),
            };
            let mut error = ApiError::new(Code::OutcomeUnknown, detail).with_hint(hint).with_db(db.as_str());
            error.idempotency_key = key.map(|key| key.as_str().to_owned());
            error
        }
    }
}
