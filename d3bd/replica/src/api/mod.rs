//! The API of a replica: requests and answers in the vocabulary of the crate `d3b`, without ballots, SQLite or sockets.

mod access;
mod admin;
pub mod client;
pub(crate) mod databases;
pub(crate) mod fair_share;
mod limits;
pub(crate) mod log;
mod media;
mod members;
mod metrics;
pub mod offline;
pub(crate) mod open_transactions;
mod reads;
mod relay;
mod sinks;
mod statements;
mod status;
mod transactions;
mod upload;
mod watchers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::ByteSize;
use d3b::command::{Command, Origin, REPLICAS_KEY};
use d3b::operation::KeyedOperation;
use d3b::{
    Answer, ApiError, Author, BlobReference, Code, Counters, DatabaseName, Digest, IdempotencyKey, Operation,
    Rejection, ReplicaId, Slot, Ticket,
};
use d3b_engine::reader::Readers;
use d3b_paxos::types::Ticks;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::{mpsc, watch};

use crate::api::fair_share::Share;
use crate::api::open_transactions::{Remote, Transactions};
use crate::net::peer::{PeerNetwork, PeerStream};
use crate::net::tls::Certificates;
use crate::storage::blobs::{BlobStore, Fetcher, Forwarder, Kept};
use crate::storage::log::LogReader;
use crate::tasks::blocking::blocking;
use crate::tasks::event_loop::events::Events;
use crate::tasks::event_loop::mailbox::Refused;
use crate::tasks::event_loop::replies::{Replies, UnsentWrite};
use crate::tasks::event_loop::timeline::Steps;
use d3b_driver::{DriverStatus, Event, Need, Unavailable, WriteFailure, WriteRequest};

pub use self::metrics::Measurements;
pub(crate) use admin::AdminApi;
use databases::DatabaseApi;
pub use databases::Recorded;
pub(crate) use limits::place;
use limits::{Limits, SMALL_WRITE};
use log::LogApi;
use media::MediaApi;
pub use media::MediaFile;
use members::MemberApi;
use relay::RelayApi;
use sinks::SinkApi;
pub use sinks::SinkSlots;
use statements::{StatementKind, StatementList};
use transactions::{TransactionApi, WeakHandle};
pub use upload::BlobUpload;
use watchers::EntryWatchers;

/// How long requests wait for the repair of a database after it was found damaged.
const REPAIR_MAX: Duration = Duration::from_secs(5);

/// How often they look whether it is repaired.
const REPAIR_LOOK: Duration = Duration::from_millis(20);

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// The read sees every write that any replica acknowledged before the read began.
    Linearizable,
    /// The read sees what this replica has applied. It fails if this replica has not heard from the leader for too
    /// long.
    Stale {
        /// The longest time without the leader; `None` for no limit.
        max_staleness: Option<Duration>,
    },
    /// The read sees every entry up to this slot.
    AtLeast(Slot),
}

#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    pub level: Level,
    /// When the client gives up.
    pub deadline: Instant,
    /// The most bytes of values that a result may have; a larger one fails with `too-large`. `None` for streamed
    /// results.
    pub result_bytes_max: Option<u64>,
}

#[derive(Debug, Clone)]
pub struct WriteOptions {
    /// The client's idempotency key.
    pub key: Option<IdempotencyKey>,
    /// Digest of route, database and body. It tells a repeated request from another request with the same key.
    pub request: Digest,
    /// Who writes, or why they may not.
    pub author: Result<Author, Box<ApiError>>,
    /// When the client gives up.
    pub deadline: Instant,
    /// What the client's connection remembers of earlier operations.
    pub counters: Counters,
}

/// The result of a write that succeeded.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteAnswer {
    pub answer: Answer,
    /// The slot of the log entry that executed the write.
    pub slot: Slot,
    /// The idempotency key under which the outcome is stored. Nothing is stored if the client gave no key to SQL.
    pub key: Option<IdempotencyKey>,
}

/// The result of a statement that may read or write.
#[derive(Debug)]
pub enum Executed<S> {
    Read {
        /// The caller's sink, which holds the rows now.
        sink: S,
        /// The read saw every entry up to this slot.
        slot: Slot,
    },
    Write(WriteAnswer),
}

/// The parts that a handle connects.
pub(crate) struct Parts {
    pub(crate) replica: ReplicaId,
    /// How many connections of clients the files of this process allow.
    pub(crate) clients_max: u64,
    pub(crate) incarnation: u64,
    pub(crate) started: Instant,
    pub(crate) events: Events,
    pub(crate) replies: Arc<Replies>,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) progress: watch::Receiver<Slot>,
    pub(crate) readers: Readers,
    pub(crate) log: LogReader,
    pub(crate) steps: Arc<Mutex<Steps>>,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) forwarder: Forwarder,
    pub(crate) peers: PeerNetwork,
    /// The streams on which other replicas pass requests of their clients on, until the server of HTTP takes them.
    pub(crate) relayed: Mutex<Option<mpsc::Receiver<PeerStream>>>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) remote_transactions: Remote,
    pub(crate) http_address: String,
    /// The peer addresses that the operator has given. They count more than those in the configuration.
    pub(crate) given_addresses: BTreeMap<ReplicaId, String>,
    pub(crate) certificates: Vec<Arc<Certificates>>,
    pub(crate) execution: u32,
    pub(crate) applier_requests: crate::apply::ApplierRequests,
    /// Statements that take at least this long are logged; `None` for none.
    pub(crate) slow: Option<Duration>,
    pub(crate) removal: Arc<crate::storage::removal::Removal>,
    pub(crate) backup: Arc<crate::backup::BackupState>,
    pub(crate) history: Arc<crate::tasks::history::SampleRing>,
}

impl Parts {
    /// Converts a moment to the driver's ticks, which count milliseconds since the start of this process.
    pub(crate) fn ticks(&self, moment: Instant) -> Ticks {
        let since = moment.saturating_duration_since(self.started);
        Ticks(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn send(&self, event: crate::tasks::event_loop::events::DriverEvent) -> Result<(), ApiError> {
        self.events.try_send(event).map_err(|refused| match refused {
            Refused::Full => ApiError::new(Code::Overloaded, "the queue of requests is full"),
            Refused::Closed => stopping(),
        })
    }

    /// Refuses an operation before it is proposed if a disk has no room for it.
    pub(crate) fn check_room(&self, need: Need, command_bytes: usize) -> Result<(), ApiError> {
        // The disks are not known before there is a cluster.
        let Some((replica, disk)) = self.status.borrow().least_room else { return Ok(()) };
        let Some(room) = disk.left_for(need, command_bytes) else { return Ok(()) };
        let files = match need {
            Need::Blob { here, .. } if replica == self.replica => here,
            Need::Blob { elsewhere, .. } => elsewhere,
            Need::Little | Need::Removal | Need::Write => 0,
        };
        if room > files {
            return Ok(());
        }
        let detail = format!("the disk of replica {replica} has room for {} of writes", ByteSize(room));
        let hint = if replica == self.replica {
            "ask another replica, and free space here; see d3b-recovery(7)"
        } else {
            "free space there, or drop databases; see d3b-recovery(7)"
        };
        Err(ApiError::new(Code::DiskFull, detail).with_hint(hint))
    }

    /// Protects an uploaded file from garbage collection until the returned guard is dropped.
    ///
    /// # Errors
    /// `not-ready` if the file was collected already.
    pub(crate) fn keep_blob(&self, blob: &BlobReference) -> Result<Kept, ApiError> {
        let blobs = &self.blobs;
        let kept = blobs.keep(&blob.digest);
        if blobs.contains(&blob.digest) {
            Ok(kept)
        } else {
            Err(ApiError::new(Code::NotReady, "the uploaded file was deleted when its grace period ended")
                .with_hint("upload it again"))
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
    /// The tick from which on the driver is told of a local read again.
    local_read_due: AtomicU64,
    pub(crate) limits: Limits,
    pub(crate) staged: Arc<Mutex<crate::backup::StagedFiles>>,
    watchers: Arc<Mutex<EntryWatchers>>,
}

/// Sends requests to the replica. It reads and writes by itself, and has a type for each other group of requests.
/// Clones are cheap and share everything.
#[derive(Clone)]
pub struct Handle {
    pub(crate) inner: Arc<Inner>,
}

impl Handle {
    pub(crate) fn new(parts: Parts) -> Handle {
        // Each process starts its tickets at a random number: peers may still send answers to requests of the process
        // before.
        let next_ticket = AtomicU64::new(parts.incarnation >> 1);
        let running = StatementList::new(parts.slow);
        let (local_read_due, limits, staged) = Default::default();
        let watchers = EntryWatchers::of(parts.readers.progress());
        let inner = Inner { parts, running, next_ticket, local_read_due, limits, staged, watchers };
        let handle = Handle { inner: Arc::new(inner) };
        handle.parts().transactions.start(WeakHandle(Arc::downgrade(&handle.inner)));
        handle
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

    pub fn transactions(&self) -> TransactionApi<'_> {
        TransactionApi { handle: self }
    }

    pub(crate) fn parts(&self) -> &Parts {
        &self.inner.parts
    }

    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.inner.next_ticket.fetch_add(1, Ordering::Relaxed))
    }

    /// Replicates an operation and waits for its outcome. If the operation has a blob, this replica's store must
    /// already hold its bytes. The driver proposes the operation only when a majority holds them.
    ///
    /// # Errors
    /// The replicated outcome is a rejection, or there is no outcome. `outcome-unknown` carries the key with which the
    /// client can ask for the outcome later.
    pub async fn write(&self, operation: Operation, mut options: WriteOptions) -> Result<WriteAnswer, ApiError> {
        self.check_quarantine()?;
        client::check(client::current().as_deref())?;
        let author = Some(options.author.map_err(|refusal| *refusal)?);
        let db = operation.subject();
        self.check_served(&operation.database(), options.deadline).await?;
        let _kept = match operation.blob() {
            Some(_) => Box::pin(self.media().send_to_bucket(&operation, &mut options.deadline)).await?,
            None => None,
        };
        let blob = operation.blob();
        let need = d3b_driver::need(&operation);
        let ticket = self.ticket();
        let parts = self.parts();
        let origin = Origin { replica: parts.replica, incarnation: parts.incarnation, ticket };
        let unsent = UnsentWrite { replies: &parts.replies, ticket };
        // A write with a file may wait for minutes before it is proposed. Until then, no later number could be forgotten.
        let has_serial = options.key.is_none() && matches!(operation, Operation::Sql { media: None, .. });
        let serial = has_serial.then(|| parts.replies.number_write(ticket));
        let key = match options.key {
            Some(key) => key,
            None if has_serial => origin.key(),
            None => secret_key()?,
        };
        let stored = (!has_serial).then(|| key.clone());
        let keyed = KeyedOperation { key, request: options.request, operation };
        let command = Command { origin, author, serial, counters: options.counters, keyed };
        let command = Bytes::from(d3b::command::encode(&command));
        let share = self.place_for_write(&db, command.len(), options.deadline).await?;
        let running = self.inner.running.begin(&db, StatementKind::Write(command.clone()));
        parts.check_room(need, command.len())?;
        let kept = blob.map(|blob| parts.keep_blob(&blob)).transpose()?;
        let answer = parts.replies.expect_write(ticket, (kept, share));
        parts.send(Event::Write(WriteRequest { ticket, command, blob, deadline: parts.ticks(options.deadline) }))?;
        unsent.sent();
        let began = Instant::now();
        let answer = answer.await;
        crate::metrics::PROPOSALS.add_since(began);
        match &answer {
            Ok(Ok((slot, outcome))) => running.statement.set_outcome(*slot, outcome),
            Ok(Err(_)) | Err(_) => {
                crate::metrics::PROPOSALS_FAILED.fetch_add(1, Ordering::Relaxed);
            }
        }
        match answer {
            Ok(Ok((slot, Ok(answer)))) => Ok(WriteAnswer { answer, slot, key: stored }),
            Ok(Ok((_, Err(rejection)))) => Err(about(&db, rejection)),
            Ok(Err(failure)) => Err(write_failure(failure, &db, stored.as_ref())),
            // The process is stopping. The write may have been proposed.
            Err(_) => Err(write_failure(WriteFailure::OutcomeUnknown, &db, stored.as_ref())),
        }
    }

    /// Waits until a write may begin. Small ones take no share: all connections together send few of them.
    async fn place_for_write(
        &self,
        db: &DatabaseName,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<Share>, ApiError> {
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

    /// Refuses a database that is damaged here. If the others have it whole, they would execute a write whose outcome this replica
    /// could not tell, and a read would miss their writes. Only requests come here that no other replica could answer, or that began
    /// before the damage was found. Most databases are repaired within moments, for which this waits.
    async fn check_served(&self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        loop {
            if self.parts().readers.corrupt().is_empty() {
                return Ok(());
            }
            let readers = self.parts().readers.clone();
            let name = db.clone();
            let Err(rejection) = blocking(move || readers.check_served(&name)).await? else { return Ok(()) };
            let is_recent = self.parts().readers.corrupt_at().is_some_and(|at| at.elapsed() < REPAIR_MAX);
            if rejection.code != Code::DatabaseFenced || !is_recent || Instant::now() >= deadline {
                return Err(about(db, rejection));
            }
            tokio::time::sleep(REPAIR_LOOK).await;
        }
    }

    /// The last slot that this replica has given to its engine. A
    /// later read at [`Level::AtLeast`] this slot sees at least what a read sees now.
    #[must_use]
    pub fn newest_slot(&self) -> Slot {
        self.parts().readers.progress().queued()
    }

    /// Changes whenever this replica has applied more entries.
    pub fn progress(&self) -> watch::Receiver<Slot> {
        self.parts().progress.clone()
    }
}

/// A stream that keeps a place until its end.
fn holding<T>(place: Share, stream: impl Stream<Item = T> + Send) -> impl Stream<Item = T> + Send {
    stream.map(move |piece| {
        let _ = &place;
        piece
    })
}

/// The key of a write that came without one, and whose outcome is stored. It is random, because it opens the answer.
fn secret_key() -> Result<IdempotencyKey, ApiError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    Ok(IdempotencyKey::new(format!("{REPLICAS_KEY}{:032x}", u128::from_be_bytes(bytes)))?)
}

fn about(db: &DatabaseName, rejection: Rejection) -> ApiError {
    ApiError::from(rejection).with_db(db.as_str())
}

pub(crate) fn stopping() -> ApiError {
    ApiError::new(Code::NotReady, "this replica is stopping").with_hint("ask another replica")
}

fn unavailable(unavailable: Unavailable) -> ApiError {
    let detail = unavailable.to_string();
    match unavailable {
        Unavailable::NoQuorum => ApiError::new(Code::NoQuorum, detail)
            .with_hint("see GET /v1/cluster for who is reachable; level=stale reads what this replica has"),
        Unavailable::Forming { .. } => ApiError::new(Code::NotReady, detail).with_hint(
            "every replica that --replicas names must be started once; a cluster that exists needs --join or d3bctl cluster add",
        ),
        Unavailable::Evicted { .. } => ApiError::new(Code::NotReady, detail),
        Unavailable::Quarantined { .. } => ApiError::new(Code::Quarantined, detail)
            .with_hint("ask another replica; d3bctl cluster rebuild repairs this one, see d3b-recovery(7)"),
        Unavailable::Stalled { .. } => ApiError::new(Code::NotReady, detail)
            .with_hint("ask another replica; see d3b-recovery(7) if all are stalled"),
        Unavailable::DiskFull => ApiError::new(Code::DiskFull, detail)
            .with_hint("ask another replica, and free space here; see d3b-recovery(7)"),
        Unavailable::Release => {
            ApiError::new(Code::NotReady, detail).with_hint("try again; d3bctl cluster status shows the releases")
        }
        Unavailable::Overloaded => ApiError::new(Code::Overloaded, detail),
    }
}

/// The problem of a write without an outcome. `key` is the key under which its outcome will be stored.
fn write_failure(failure: WriteFailure, db: &DatabaseName, key: Option<&IdempotencyKey>) -> ApiError {
    let detail = failure.to_string();
    match failure {
        WriteFailure::Unavailable(reason) => unavailable(reason).with_db(db.as_str()),
        WriteFailure::Overloaded => ApiError::new(Code::Overloaded, detail).with_db(db.as_str()),
        WriteFailure::BlobNotHeld => ApiError::new(Code::NoQuorum, detail).with_db(db.as_str()),
        WriteFailure::OutcomeUnknown => {
            let hint = match key {
                Some(key) => {
                    format!("GET /v1/db/{}/requests/{} tells whether it took effect", db.in_path(), key.as_str())
                }
                None => "read what it would have written; a write with an Idempotency-Key can simply be sent again"
                    .to_owned(),
            };
            let mut problem = ApiError::new(Code::OutcomeUnknown, detail).with_hint(hint).with_db(db.as_str());
            problem.idempotency_key = key.map(|key| key.as_str().to_owned());
            problem
        }
    }
}
