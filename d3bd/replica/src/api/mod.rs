//! The API of a replica: requests and answers in the vocabulary of the crate `d3b`, without ballots, SQLite or sockets.

mod access;
mod admin;
mod backup;
mod changes;
pub mod client;
mod databases;
mod limits;
mod measurements;
mod members;
mod operate;
mod reads;
mod relay;
mod running;
mod transactions;
mod upload;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::{DatabaseInfo, DatabaseList, LogEntryInfo, LogPage, MediaInfo, MediaList, Schema, Size};
use d3b::command::{Command, Origin, REPLICAS_KEY};
use d3b::operation::KeyedOperation;
use d3b::{
    Answer, Author, BlobReference, Code, Counters, DatabaseName, Digest, FileId, IdempotencyKey, Operation, Outcome,
    Problem, Rejection, ReplicaId, Slot, Ticket,
};
use d3b_engine::reader::{DatabasePage, Readers};
use d3b_paxos::types::Ticks;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::{Semaphore, mpsc, watch};

pub use crate::apply::Progress;
use crate::blobs::{BlobStore, Fetcher, Forwarder, Kept};
use crate::blocking::blocking;
use crate::describe::{LogQuery, PageAnchor};
use crate::error::io_problem;
use crate::events::Events;
use crate::log::LogReader;
use crate::mailbox::Refused;
use crate::measure;
use crate::peer::{PeerNetwork, PeerStream};
use crate::replies::Replies;
use crate::shares::Share;
use crate::steps::Steps;
use crate::tls::Certificates;
use crate::transactions::{Remote, Transactions};
use d3b_driver::{DriverStatus, Event, Need, Unavailable, WriteFailure, WriteRequest};

pub(crate) use backup::Places;
pub use backup::{BackupStream, RestoreAnswer};
use limits::{Limits, SMALL_WRITE, place};
pub use measurements::Measurements;
use running::{StatementKind, StatementList};
use transactions::WeakHandle;
pub use upload::BlobUpload;

/// For so long after a database was found damaged, requests wait for its repair.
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
    pub author: Result<Author, Box<Problem>>,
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

/// What the database remembers of a request with an idempotency key.
#[derive(Debug)]
pub struct Recorded {
    pub key: IdempotencyKey,
    /// The slot of the log entry that executed the request.
    pub slot: Slot,
    /// Log time at that slot, in RFC 3339.
    pub time: String,
    pub outcome: Outcome,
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
    pub(crate) incarnation: u64,
    pub(crate) started: Instant,
    pub(crate) events: Events,
    pub(crate) replies: Arc<Replies>,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) progress: watch::Receiver<Progress>,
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
    pub(crate) certificates: Vec<Arc<Certificates>>,
    pub(crate) execution: u32,
    pub(crate) applier_requests: crate::apply::ApplierRequests,
    pub(crate) backups: Places,
    /// One permit: only one request at a time may verify the log.
    pub(crate) verifying: Arc<Semaphore>,
    /// Statements that take at least so long are logged; `None` for none.
    pub(crate) slow: Option<Duration>,
}

struct Inner {
    parts: Parts,
    running: StatementList,
    next_ticket: AtomicU64,
    limits: Limits,
}

/// Sends requests to the replica. Clones are cheap and share everything.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<Inner>,
}

impl Handle {
    pub(crate) fn new(parts: Parts) -> Handle {
        // Each process starts its tickets at a random number: peers may still send answers to requests of the process
        // before.
        let next_ticket = AtomicU64::new(parts.incarnation >> 1);
        let running = StatementList::new(parts.slow);
        let handle = Handle { inner: Arc::new(Inner { parts, running, next_ticket, limits: Limits::default() }) };
        handle.parts().transactions.start(WeakHandle(Arc::downgrade(&handle.inner)));
        handle
    }

    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.parts().replica
    }

    /// Describes this replica's state in one sentence.
    #[must_use]
    pub fn summary(&self) -> String {
        self.status().summary()
    }

    fn parts(&self) -> &Parts {
        &self.inner.parts
    }

    fn ticket(&self) -> Ticket {
        Ticket(self.inner.next_ticket.fetch_add(1, Ordering::Relaxed))
    }

    /// Converts a moment to the driver's ticks, which count milliseconds since the start of this process.
    fn ticks(&self, moment: Instant) -> Ticks {
        let since = moment.saturating_duration_since(self.parts().started);
        Ticks(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Log time, in milliseconds since 1970: what the leader said last, and the time since then.
    ///
    /// # Errors
    /// `not-ready`: this replica has not heard a leader yet.
    pub(crate) fn log_time_ms(&self) -> Result<u64, Rejection> {
        let Some((time, at)) = self.status().log_time else {
            return Err(Rejection::new(Code::NotReady, "no leader has been heard from yet"));
        };
        // Both moments are rounded, and the leader must not be behind.
        let elapsed = self.ticks(Instant::now()).0.saturating_sub(at.0).saturating_sub(1);
        Ok(time.after(Ticks(elapsed)))
    }

    fn send(&self, event: crate::events::DriverEvent) -> Result<(), Problem> {
        self.parts().events.try_send(event).map_err(|refused| match refused {
            Refused::Full => Problem::new(Code::Overloaded, "the queue of requests is full"),
            Refused::Closed => stopping(),
        })
    }

    /// Replicates an operation and waits for its outcome. If the operation has a blob, this replica's store must
    /// already hold its bytes. The driver proposes the operation only when a majority holds them.
    ///
    /// # Errors
    /// The replicated outcome is a rejection, or there is no outcome. `outcome-unknown` carries the key with which the
    /// client can ask for the outcome later.
    pub async fn write(&self, operation: Operation, options: WriteOptions) -> Result<WriteAnswer, Problem> {
        self.check_quarantine()?;
        client::check(client::current().as_deref())?;
        let author = Some(options.author.map_err(|refusal| *refusal)?);
        let db = operation.subject();
        self.check_served(&operation.database(), options.deadline).await?;
        let (blob, need) = (operation.blob(), d3b_driver::need(&operation));
        let ticket = self.ticket();
        let parts = self.parts();
        let origin = Origin { replica: parts.replica, incarnation: parts.incarnation, ticket };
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
        let sent = self.check_room(need, command.len()).and_then(|()| {
            let kept = blob.map(|blob| self.keep_blob(&blob)).transpose()?;
            let answer = parts.replies.expect_write(ticket, (kept, share));
            let request = WriteRequest { ticket, command, blob, deadline: self.ticks(options.deadline) };
            self.send(Event::Write(request)).map(|()| answer)
        });
        let answer = sent.inspect_err(|_| parts.replies.forget_write(ticket))?;
        let began = Instant::now();
        let answer = answer.await;
        measure::PROPOSALS.add_since(began);
        match &answer {
            Ok(Ok((slot, outcome))) => running.statement.set_outcome(*slot, outcome),
            Ok(Err(_)) | Err(_) => {
                measure::PROPOSALS_FAILED.fetch_add(1, Ordering::Relaxed);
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
    ) -> Result<Option<Share>, Problem> {
        let readers = &self.parts().readers;
        if readers.is_crowded(db) {
            self.wait_applied(deadline, || !readers.is_crowded(db)).await?;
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
    async fn check_served(&self, db: &DatabaseName, deadline: Instant) -> Result<(), Problem> {
        loop {
            if self.parts().readers.damaged().is_empty() {
                return Ok(());
            }
            let (readers, name) = (self.parts().readers.clone(), db.clone());
            let Err(rejection) = blocking(move || readers.check_served(&name)).await? else { return Ok(()) };
            let is_recent = self.parts().readers.damaged_at().is_some_and(|at| at.elapsed() < REPAIR_MAX);
            if rejection.code != Code::DatabaseFenced || !is_recent || Instant::now() >= deadline {
                return Err(about(db, rejection));
            }
            tokio::time::sleep(REPAIR_LOOK).await;
        }
    }

    /// Refuses an operation before it is proposed if a disk has no room for it.
    fn check_room(&self, need: Need, command_bytes: usize) -> Result<(), Problem> {
        let parts = self.parts();
        // The disks are not known before there is a cluster.
        let Some((replica, disk)) = parts.status.borrow().least_room else { return Ok(()) };
        let Some(room) = disk.left_for(need, command_bytes) else { return Ok(()) };
        let files = match need {
            Need::Blob { here, .. } if replica == parts.replica => here,
            Need::Blob { elsewhere, .. } => elsewhere,
            Need::Little | Need::Removal | Need::Write => 0,
        };
        if room > files {
            return Ok(());
        }
        let detail = format!("the disk of replica {replica} has room for {} of writes", Size(room));
        let hint = if replica == parts.replica {
            "ask another replica, and free space here; see d3b-recovery(7)"
        } else {
            "free space there, or drop databases; see d3b-recovery(7)"
        };
        Err(Problem::new(Code::DiskFull, detail).with_hint(hint))
    }

    /// Protects an uploaded file from garbage collection until the returned guard is dropped.
    ///
    /// # Errors
    /// `not-ready` if the file was collected already.
    pub(crate) fn keep_blob(&self, blob: &BlobReference) -> Result<Kept, Problem> {
        let blobs = &self.parts().blobs;
        let kept = blobs.keep(&blob.digest);
        if blobs.contains(&blob.digest) {
            Ok(kept)
        } else {
            Err(Problem::new(Code::NotReady, "the uploaded file was deleted when its grace period ended")
                .with_hint("upload it again"))
        }
    }

    /// Lists the databases that a page selects.
    ///
    /// # Errors
    /// The cluster cannot answer.
    pub async fn databases(&self, page: DatabasePage, options: ReadOptions) -> Result<DatabaseList, Problem> {
        self.wait_until_fresh(options, None).await?;
        self.on_readers(options.deadline, move |readers, _| Ok(readers.databases(&page)?)).await
    }

    /// Describes one database.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn database(&self, db: DatabaseName, options: ReadOptions) -> Result<DatabaseInfo, Problem> {
        self.on_database(db, options, move |readers, db, _| {
            readers.database(db).map_err(|rejection| about(db, rejection))
        })
        .await
    }

    /// Returns a database's schema.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn schema(&self, db: DatabaseName, options: ReadOptions) -> Result<Schema, Problem> {
        self.on_database(db, options, move |readers, db, _| {
            readers.schema(db).map_err(|rejection| about(db, rejection))
        })
        .await
    }

    /// Lists media files in the order of their ids, starting after the id `after`.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn media_list(
        &self,
        db: DatabaseName,
        after: Option<String>,
        limit: u32,
        options: ReadOptions,
    ) -> Result<MediaList, Problem> {
        self.on_database(db, options, move |readers, db, _| {
            readers.media_list(db, after.as_deref(), limit).map_err(|rejection| about(db, rejection))
        })
        .await
    }

    /// Describes one media file.
    ///
    /// # Errors
    /// `media-not-found`, `db-not-found`, or the cluster cannot answer.
    pub async fn media_info(
        &self,
        db: DatabaseName,
        file_id: FileId,
        options: ReadOptions,
    ) -> Result<MediaFile, Problem> {
        self.on_database(db, options, move |readers, db, _| {
            let row = readers.media(db, &file_id).map_err(|rejection| about(db, rejection))?;
            let Some((info, digest)) = row else {
                let detail = format!("the database {db} has no media file {:?}", file_id.as_str());
                return Err(Problem::new(Code::MediaNotFound, detail).with_db(db.as_str()));
            };
            Ok(MediaFile { info, digest })
        })
        .await
    }

    /// Returns the outcome of the request with an idempotency key.
    ///
    /// # Errors
    /// `not-found` if no request with this key was executed yet, or if the database has dropped the key since.
    pub async fn request_outcome(
        &self,
        db: DatabaseName,
        key: IdempotencyKey,
        options: ReadOptions,
    ) -> Result<Recorded, Problem> {
        self.on_database(db, options, move |readers, db, _| {
            let stored = readers.request(db, &key).map_err(|rejection| about(db, rejection))?;
            let Some(stored) = stored else {
                return Err(Problem::new(Code::NotFound, "no request with this key was executed here")
                    .with_hint("it may still be under way, or its key was dropped after 24 hours")
                    .with_db(db.as_str()));
            };
            Ok(Recorded { key, slot: stored.slot, time: crate::time::rfc3339(stored.time_ms), outcome: stored.outcome })
        })
        .await
    }

    /// Begins the upload of a file of at most `size_max` bytes.
    ///
    /// # Errors
    /// `overloaded`, `disk-full` or `internal`.
    pub async fn begin_blob(&self, size_max: u64) -> Result<BlobUpload, Problem> {
        self.check_quarantine()?;
        let place = place(&self.inner.limits.uploads, None).await?;
        let (blobs, forwarder) = (self.parts().blobs.clone(), self.parts().forwarder.clone());
        let writer = blocking(move || blobs.writer(size_max)).await?.map_err(io_problem)?;
        Ok(BlobUpload::new(writer.forwarded_by(forwarder), place))
    }

    /// Finds a media file for a plain GET. This is a stale read without an age limit: it uses what this replica has
    /// applied.
    ///
    /// # Errors
    /// `media-not-found` or `db-not-found`; this replica may only be behind.
    pub async fn open_media(&self, db: DatabaseName, file_id: FileId) -> Result<MediaFile, Problem> {
        let options = ReadOptions {
            level: Level::Stale { max_staleness: None },
            deadline: Instant::now() + Duration::from_secs(10),
            result_bytes_max: None,
        };
        self.media_info(db, file_id, options).await
    }

    /// Streams the bytes of a media file from the local disk, or else from a peer that has them.
    ///
    /// # Errors
    /// `not-ready` if neither this replica nor a reachable peer has the bytes.
    pub async fn media_bytes(
        &self,
        media: &MediaFile,
        offset: u64,
        length: u64,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + Send + use<>, Problem> {
        use futures_util::future::Either;
        let parts = self.parts();
        let (blobs, digest) = (parts.blobs.clone(), media.digest);
        let local = blocking(move || blobs.open_file(&digest)).await?;
        let blob = BlobReference { digest, size: media.info.size };
        match local {
            Ok(file) => Ok(Either::Left(crate::blobs::blob_stream(&parts.blobs, file, blob, offset, length))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let place = place(&self.inner.limits.remote, None).await?;
                let remote = parts.fetcher.open_remote(media.digest, offset, length, &self.other_replicas()).await;
                let remote = remote.map_err(|error| {
                    Problem::new(Code::NotReady, format!("no reachable replica has the file's bytes: {error}"))
                })?;
                Ok(Either::Right(holding(place, remote)))
            }
            Err(error) => Err(io_problem(error)),
        }
    }

    fn other_replicas(&self) -> Vec<ReplicaId> {
        self.parts().status.borrow().others(self.replica())
    }

    /// Makes a consistent copy of a database, without d3b's own tables.
    ///
    /// # Errors
    /// `db-not-found`, `disk-full`, or the cluster cannot answer.
    pub async fn export(&self, db: DatabaseName, options: ReadOptions) -> Result<ExportedFile, Problem> {
        let place = place(&self.inner.limits.exports, Some(options.deadline)).await?;
        let blobs = self.parts().blobs.clone();
        self.on_database(db, options, move |readers, db, token| {
            let size = readers.database(db).map_err(|rejection| about(db, rejection))?.size;
            blobs.room().and_then(|room| room.for_file(size)).map_err(io_problem)?;
            let directory = blobs.temporary_directory();
            let copy = tempfile::Builder::new().prefix("export-").tempfile_in(directory).map_err(io_problem)?;
            let slot = readers.applied_to(db).map_err(|rejection| about(db, rejection))?;
            readers.export(db, copy.path(), token).map_err(|rejection| about(db, rejection))?;
            // The file is deleted when `copy` is dropped. The open handle keeps its bytes until the download ends.
            let file = std::fs::File::open(copy.path()).map_err(io_problem)?;
            let size = file.metadata().map_err(io_problem)?.len();
            Ok(ExportedFile { file, size, slot, place })
        })
        .await
    }

    /// Returns entries of the Paxos log in the order of their slots: those from slot `from` on, or the newest.
    ///
    /// # Errors
    /// `slot-compacted` if `from` is below the log base, `internal` if the log cannot be read.
    pub async fn log_page(
        &self,
        range: PageAnchor,
        limit: u64,
        since_ms: u64,
        select: impl Fn(&mut LogEntryInfo) -> bool + Send + Sync + 'static,
    ) -> Result<LogPage, Problem> {
        let place = place(&self.inner.limits.reads, None).await?;
        let (log, readers, status) = self.log_parts();
        blocking(move || {
            let _place = place;
            let query = LogQuery { range, limit, since_ms, select: &select };
            crate::describe::page(&log, &readers, &status, &query)
        })
        .await?
    }

    /// Returns one entry of the Paxos log.
    ///
    /// # Errors
    /// `not-found` above the last slot, `slot-compacted` below the log base.
    pub async fn log_entry(&self, slot: u64) -> Result<LogEntryInfo, Problem> {
        let _place = place(&self.inner.limits.reads, None).await?;
        let (log, readers, status) = self.log_parts();
        let mut entry = blocking(move || crate::describe::entry(&log, &readers, &status, Slot(slot))).await??;
        entry.steps = Some(self.parts().steps.lock().expect("no panic while held").of(Slot(slot)));
        Ok(entry)
    }

    /// Returns what it takes to describe log entries. The driver publishes its status a little after entries are
    /// applied, but a client that follows the log is woken when they are applied. So this raises the status to the
    /// applied slot: the client sees the outcomes of the new entries.
    fn log_parts(&self) -> (LogReader, Readers, DriverStatus) {
        let parts = self.parts();
        let mut status = DriverStatus::clone(&self.status());
        status.applied = status.applied.max(parts.progress.borrow().applied);
        status.commit = status.commit.max(status.applied);
        (parts.log.clone(), parts.readers.clone(), status)
    }

    /// The last slot that this replica has applied, except to databases that the engine works on in the background. A
    /// later read at [`Level::AtLeast`] this slot sees at least what a read sees now.
    #[must_use]
    pub fn visible(&self) -> Slot {
        self.parts().progress.borrow().visible
    }

    /// Changes whenever this replica has applied more entries.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.parts().progress.clone()
    }
}

/// A media file that this replica knows of.
#[derive(Debug, Clone, PartialEq)]
pub struct MediaFile {
    pub info: MediaInfo,
    /// SHA-256 of the bytes, by which the blob store finds them.
    pub digest: Digest,
}

/// A copy of a database that is sent to a client. The file is already unlinked, so its space is free once it is closed.
#[derive(Debug)]
pub struct ExportedFile {
    /// Open at its first byte.
    file: std::fs::File,
    /// In bytes.
    pub size: u64,
    /// The copy contains every entry up to this slot.
    pub slot: Slot,
    place: Share,
}

impl ExportedFile {
    /// The bytes of the copy.
    pub fn into_stream(self) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
        holding(self.place, crate::blobs::file_stream(self.file, 0, self.size))
    }
}

/// A stream that keeps a place until its end.
fn holding<T>(place: Share, stream: impl Stream<Item = T> + Send) -> impl Stream<Item = T> + Send {
    stream.map(move |piece| {
        let _ = &place;
        piece
    })
}

/// The key of a write that came without one, and whose outcome is stored. Nobody can guess it, because it opens the answer.
fn secret_key() -> Result<IdempotencyKey, Problem> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| Problem::new(Code::Internal, error.to_string()))?;
    Ok(IdempotencyKey::new(format!("{REPLICAS_KEY}{:032x}", u128::from_be_bytes(bytes)))?)
}

fn about(db: &DatabaseName, rejection: Rejection) -> Problem {
    Problem::from(rejection).with_db(db.as_str())
}

fn stopping() -> Problem {
    Problem::new(Code::NotReady, "this replica is stopping").with_hint("ask another replica")
}

fn unavailable(unavailable: Unavailable) -> Problem {
    let detail = unavailable.to_string();
    match unavailable {
        Unavailable::NoQuorum => Problem::new(Code::NoQuorum, detail)
            .with_hint("see GET /v1/cluster for who is reachable; level=stale reads what this replica has"),
        Unavailable::Forming { .. } => {
            Problem::new(Code::NotReady, detail).with_hint("every replica that --replicas names must be started once")
        }
        Unavailable::Outcast { .. } => Problem::new(Code::NotReady, detail),
        Unavailable::Quarantined { .. } => Problem::new(Code::Quarantined, detail)
            .with_hint("ask another replica; d3bctl cluster rebuild repairs this one, see d3b-recovery(7)"),
        Unavailable::Stalled { .. } => Problem::new(Code::NotReady, detail)
            .with_hint("ask another replica; see d3b-recovery(7) if all are stalled"),
        Unavailable::DiskFull => Problem::new(Code::DiskFull, detail)
            .with_hint("ask another replica, and free space here; see d3b-recovery(7)"),
        Unavailable::Overloaded => Problem::new(Code::Overloaded, detail),
    }
}

/// The problem of a write without an outcome. `key` is the key under which its outcome will be stored.
fn write_failure(failure: WriteFailure, db: &DatabaseName, key: Option<&IdempotencyKey>) -> Problem {
    let detail = failure.to_string();
    match failure {
        WriteFailure::Unavailable(reason) => unavailable(reason).with_db(db.as_str()),
        WriteFailure::Overloaded => Problem::new(Code::Overloaded, detail).with_db(db.as_str()),
        WriteFailure::BlobNotHeld => Problem::new(Code::NoQuorum, detail).with_db(db.as_str()),
        WriteFailure::OutcomeUnknown => {
            let hint = match key {
                Some(key) => {
                    format!("GET /v1/db/{}/requests/{} tells whether it took effect", db.in_path(), key.as_str())
                }
                None => "read what it would have written; a write with an Idempotency-Key can simply be sent again"
                    .to_owned(),
            };
            let mut problem = Problem::new(Code::OutcomeUnknown, detail).with_hint(hint).with_db(db.as_str());
            problem.idempotency_key = key.map(|key| key.as_str().to_owned());
            problem
        }
    }
}
