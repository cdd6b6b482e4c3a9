//! Copies of single databases, which replace damaged ones on other replicas: `POST /databases/ID/SLOT` on a connection between
//! replicas asks for a copy that contains every entry up to a slot. The answer is a [`CopyAnswer`] as JSON. It begins with spaces, which
//! show that the copy is still being made.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{BlobReference, DatabaseId, Digest, ReplicaId, Slot};
use d3b_driver::{Event, RepairFailure};
use d3b_engine::release::reindex_file;
use d3b_engine::{Fingerprint, Readers, SnapshotError, checksum};
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::Frame;
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::apply::{ApplierRequest, ApplierRequests};
use crate::error::with_causes;
use crate::storage::blobs::{self, BlobStore, Fetcher};
use crate::storage::copies::{OneAtATime, Temporary};
use crate::storage::quarantine;
use crate::tasks::blocking::{BlockingTask, blocking};
use crate::tasks::event_loop::events::Events;
use crate::tasks::throttle::Rate;

/// The beginning of the path of all requests for copies.
pub(crate) const PATH: &str = "/databases/";
/// How often the answer shows that the copy is still being made.
const SIGN_INTERVAL: Duration = Duration::from_secs(1);
/// How long the giver may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The longest answer: a line about what went wrong, after a sign for each second of some hours.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The answer of the giver.
#[derive(Debug, Serialize, Deserialize)]
enum CopyAnswer {
    /// The blob that holds the copy.
    Blob(BlobReference),
    /// The database is damaged here, too.
    Corrupt(String),
    Failed(String),
}

/// Copies databases for other replicas, one at a time.
#[derive(Clone)]
pub(crate) struct Copier {
    pub data_dir: PathBuf,
    pub readers: Readers,
    pub blobs: BlobStore,
    /// Bounds the speed of copies.
    pub rate: Arc<Rate>,
    pub busy: OneAtATime,
}

impl Copier {
    /// Answers a request for the copy `ID/SLOT`.
    pub fn answer(self, wanted: &str) -> Response<blobs::BlobBody> {
        let wanted = wanted.split_once('/').and_then(|(id, slot)| {
            let id = id.parse::<Digest>().ok().map(DatabaseId)?;
            Some((id, Slot(slot.parse().ok()?)))
        });
        let Some((id, after)) = wanted else { return blobs::status(StatusCode::NOT_FOUND) };
        let Some(busy) = self.busy.begin() else { return blobs::status(StatusCode::TOO_MANY_REQUESTS) };
        let copying = blocking(move || {
            let copied = self.copy(id, after);
            drop(busy);
            serde_json::to_vec(&copied).expect("plain data is JSON")
        });
        let next = |copying: Option<BlockingTask<Vec<u8>>>| async {
            let mut copying = copying?;
            Some(match tokio::time::timeout(SIGN_INTERVAL, &mut copying).await {
                Err(_) => (Ok(Frame::data(Bytes::from_static(b" "))), Some(copying)),
                Ok(answer) => (answer.map(|answer| Frame::data(answer.into())).map_err(io::Error::from), None),
            })
        };
        Response::new(StreamBody::new(futures_util::stream::unfold(Some(copying), next)).boxed_unsync())
    }

    /// Copies a database into the blob store, which keeps the copy for its grace period.
    fn copy(&self, id: DatabaseId, after: Slot) -> CopyAnswer {
        if !matches!(quarantine::read(&self.data_dir), Ok(None)) {
            return CopyAnswer::Failed("this replica is quarantined".to_owned());
        }
        let to = Temporary::new(&self.blobs);
        let mut pace = |bytes: u64| {
            self.blobs.room()?.for_file(bytes)?;
            std::thread::sleep(self.rate.wait(bytes, Instant::now()));
            Ok(())
        };
        match self.readers.copy_database(id, after, &to.0, &mut pace) {
            Ok(()) => match self.blobs.import_database(&to.0, &mut pace) {
                Ok((reference, _kept)) => CopyAnswer::Blob(reference),
                Err(error) => CopyAnswer::Failed(error.to_string()),
            },
            Err(corrupt @ SnapshotError::Corrupt { .. }) => CopyAnswer::Corrupt(corrupt.to_string()),
            Err(error) => CopyAnswer::Failed(with_causes(&error)),
        }
    }
}

/// Puts copies of peers in the place of damaged databases.
#[derive(Clone)]
pub(crate) struct Repairer {
    pub readers: Readers,
    pub fetcher: Fetcher,
    /// The directory of the databases.
    pub directory: PathBuf,
    pub blobs: BlobStore,
    pub applier_requests: ApplierRequests,
    pub events: Events,
}

impl Repairer {
    /// Repairs a database with the copy of a peer, and tells the driver how that has ended.
    pub async fn run(self, database: DatabaseId, from: ReplicaId) {
        let result = self.repair(database, from).await;
        // The driver only goes away when the process ends.
        self.events.send(Event::DatabaseRepaired { database, result });
    }

    async fn repair(&self, database: DatabaseId, from: ReplicaId) -> Result<(Slot, [u8; 16]), RepairFailure> {
        let other = RepairFailure::Other;
        let begun = self.ask_applier(|reply| ApplierRequest::BeginRepair { database, reply }).await.map_err(other)?;
        let after = begun.ok_or_else(|| other("it is in use, or was dropped".to_owned()))?;
        let fetched = self.fetch(database, after, from).await;
        // Without a copy, this ends the waiting of entries.
        let copy = fetched.as_ref().ok().cloned();
        let unused = copy.clone();
        let end = |reply| ApplierRequest::EndRepair { database, after, copy, reply };
        let repaired = self.ask_applier(end).await.map_err(other)?;
        fetched?;
        if let (None, Some(copy)) = (repaired, unused) {
            // If this fails, the next start removes the file.
            let _ = blocking(move || checksum::discard(&copy)).await;
        }
        let (slot, Fingerprint(chain)) = repaired.ok_or_else(|| other("the copy came too late".to_owned()))?;
        tracing::info!(%database, %after, "a database was repaired with the copy of another replica");
        Ok((slot, chain))
    }

    async fn ask_applier<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> ApplierRequest) -> Result<T, String> {
        let (reply, answer) = oneshot::channel();
        self.applier_requests.try_send(request(reply)).map_err(|error| error.to_string())?;
        answer.await.map_err(|error| error.to_string())
    }

    /// Fetches a copy into the directory of the databases.
    async fn fetch(&self, database: DatabaseId, after: Slot, from: ReplicaId) -> Result<PathBuf, RepairFailure> {
        let reference = match self.ask_for_copy(database, after, from).await.map_err(RepairFailure::Other)? {
            CopyAnswer::Blob(reference) => reference,
            CopyAnswer::Corrupt(problem) => return Err(RepairFailure::Corrupt(problem)),
            CopyAnswer::Failed(problem) => return Err(RepairFailure::Other(problem)),
        };
        let _kept = self.blobs.keep(&reference.digest);
        let fetched = self.fetcher.fetch(reference, &[from]).await;
        fetched.map_err(|error| RepairFailure::Other(error.to_string()))?;
        let blobs = self.blobs.clone();
        let copy = self.directory.join(format!("{database}.copy.tmp"));
        let place = copy.clone();
        // The giver may have another release of SQLite.
        let take = move || {
            if !blobs.take_out(&reference.digest, &place)? {
                return Err(io::ErrorKind::NotFound.into());
            }
            checksum::seal(&place, &place, &reference.digest)?;
            reindex_file(&place)
        };
        match blocking(take).await {
            Ok(Ok(())) => Ok(copy),
            moved => Err(RepairFailure::Other(format!("the copy cannot be used: {moved:?}"))),
        }
    }

    async fn ask_for_copy(&self, database: DatabaseId, after: Slot, from: ReplicaId) -> Result<CopyAnswer, String> {
        let request =
            Request::post(format!("{PATH}{database}/{after}")).header(HOST, "peer").body(Empty::<Bytes>::new());
        let request = request.map_err(|error| error.to_string())?;
        let silent = |_| "there is no answer".to_owned();
        let answer = tokio::time::timeout(SILENCE_MAX, self.fetcher.ask(from, request)).await.map_err(silent)??;
        if answer.status() != StatusCode::OK {
            return Err(format!("the answer is {}", answer.status()));
        }
        let mut body = answer.into_body();
        let mut json = Vec::new();
        while let Some(frame) = tokio::time::timeout(SILENCE_MAX, body.frame()).await.map_err(silent)? {
            let frame = frame.map_err(|error| error.to_string())?;
            json.extend_from_slice(frame.data_ref().map_or(&[], |bytes| bytes));
            if json.len() > ANSWER_BYTES_MAX {
                return Err("the answer is too long".to_owned());
            }
        }
        serde_json::from_slice(&json).map_err(|error| error.to_string())
    }
}
