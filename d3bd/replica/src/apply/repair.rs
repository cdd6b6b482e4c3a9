//! Repairs a corrupt database with a copy from a peer.
//!
//! `POST /databases/ID/SLOT` on a peer connection requests a copy that contains every entry up to `SLOT`. The response
//! is a [`CopyResponse`] in JSON, preceded by spaces that serve as keepalives while the copy is being made.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{BlobReference, DatabaseId, Digest, ReplicaId, Slot};
use d3b_driver::{Event, RepairFailure};
use d3b_engine::release::reindex_file;
use d3b_engine::{DatabaseError, Fingerprint, Readers, checksum};
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::Frame;
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::apply::{ApplierRequest, ApplierRequests};
use crate::error::with_causes;
use crate::storage::blobs::{self, BlobStore, Fetcher};
use crate::storage::copies::{OneAtATime, TempFile};
use crate::storage::events::Events;
use crate::storage::markers;
use crate::tasks::blocking::{BlockingTask, blocking};
use crate::tasks::throttle::RateLimiter;

/// Path prefix for copy requests.
pub(crate) const PATH: &str = "/databases/";
/// Interval between keepalive bytes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Idle timeout for the peer's response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size: a few hours of keepalives plus an error message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The response to a copy request.
#[derive(Debug, Serialize, Deserialize)]
enum CopyResponse {
    /// The blob that holds the copy.
    Blob(BlobReference),
    /// The database is corrupt on the responding replica too.
    Corrupt(String),
    Failed(String),
}

/// Copies databases for other replicas, one at a time.
#[derive(Clone)]
pub(crate) struct Copier {
    pub data_dir: PathBuf,
    pub readers: Readers,
    pub blobs: BlobStore,
    /// Rate limit for copies.
    pub rate: Arc<RateLimiter>,
    pub busy: OneAtATime,
}

impl Copier {
    /// Handles a request for the copy `ID/SLOT`.
    pub fn respond(self, wanted: &str) -> Response<blobs::BlobBody> {
        let wanted = wanted.split_once('/').and_then(|(id, slot)| {
            let id = id.parse::<Digest>().ok().map(DatabaseId)?;
            Some((id, Slot(slot.parse().ok()?)))
        });
        let Some((id, after)) = wanted else { return blobs::status(StatusCode::NOT_FOUND) };
        let Some(busy) = self.busy.begin() else { return blobs::status(StatusCode::TOO_MANY_REQUESTS) };
        let copying = blocking(move || {
            let copied = self.copy(id, after);
            drop(busy);
            serde_json::to_vec(&copied).expect("the response serializes to JSON")
        });
        let next = |copying: Option<BlockingTask<Vec<u8>>>| async {
            let mut copying = copying?;
            Some(match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut copying).await {
                Err(_) => (Ok(Frame::data(Bytes::from_static(b" "))), Some(copying)),
                Ok(response) => (response.map(|response| Frame::data(response.into())).map_err(io::Error::from), None),
            })
        };
        Response::new(StreamBody::new(futures_util::stream::unfold(Some(copying), next)).boxed_unsync())
    }

    /// Copies a database into the blob store, which keeps the copy for its grace period.
    fn copy(&self, id: DatabaseId, after: Slot) -> CopyResponse {
        if !matches!(markers::QUARANTINED.read(&self.data_dir), Ok(None)) {
            return CopyResponse::Failed("this replica is quarantined".to_owned());
        }
        let to = TempFile::new(&self.blobs);
        let mut pace = |bytes: u64| {
            self.blobs.space()?.for_file(bytes)?;
            std::thread::sleep(self.rate.wait(bytes, Instant::now()));
            Ok(())
        };
        match self.readers.images.copy_database(id, after, &to.0, &mut pace) {
            Ok(None) => CopyResponse::Failed(format!("database {id} is not available for copying")),
            Ok(Some(_)) => match self.blobs.import_database(&to.0, &mut pace) {
                Ok((reference, _pin)) => CopyResponse::Blob(reference),
                Err(error) => CopyResponse::Failed(error.to_string()),
            },
            Err(DatabaseError::Corrupt(corrupt)) => CopyResponse::Corrupt(corrupt.to_string()),
            Err(error) => CopyResponse::Failed(with_causes(&error)),
        }
    }
}

/// Replaces corrupt databases with copies from peers.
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
    /// Repairs a database from a peer and reports the result to the driver.
    pub async fn run(self, database: DatabaseId, from: ReplicaId) {
        let result = self.repair(database, from).await;
        // The driver stops only when the process exits.
        self.events.send(Event::DatabaseRepaired { database, result });
    }

    async fn repair(&self, database: DatabaseId, from: ReplicaId) -> Result<(Slot, [u8; 16]), RepairFailure> {
        let other = RepairFailure::Other;
        let started = self.ask_applier(|reply| ApplierRequest::BeginRepair { database, reply }).await.map_err(other)?;
        let after = started.ok_or_else(|| other("the database is in service or was dropped".to_owned()))?;
        let fetched = self.fetch(database, after, from).await;
        // End the repair even without a copy, so that suspended entries resume.
        let copy = fetched.as_ref().ok().cloned();
        let unused = copy.clone();
        let end = |reply| ApplierRequest::EndRepair { database, after, copy, reply };
        let repaired = self.ask_applier(end).await.map_err(other)?;
        fetched?;
        if let (None, Some(copy)) = (repaired, unused) {
            // On failure, the file is removed at the next startup.
            let _ = blocking(move || checksum::discard(&copy)).await;
        }
        let (slot, Fingerprint(chain)) = repaired.ok_or_else(|| other("the copy arrived too late".to_owned()))?;
        tracing::info!(%database, %after, "repaired a database from another replica");
        Ok((slot, chain))
    }

    async fn ask_applier<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> ApplierRequest) -> Result<T, String> {
        self.applier_requests.ask(request).await.map_err(|error| error.detail)
    }

    /// Fetches a copy into the database directory.
    async fn fetch(&self, database: DatabaseId, after: Slot, from: ReplicaId) -> Result<PathBuf, RepairFailure> {
        let reference = match self.ask_for_copy(database, after, from).await.map_err(RepairFailure::Other)? {
            CopyResponse::Blob(reference) => reference,
            CopyResponse::Corrupt(reason) => return Err(RepairFailure::Corrupt(reason)),
            CopyResponse::Failed(reason) => return Err(RepairFailure::Other(reason)),
        };
        let _pin = self.blobs.pin(&reference.digest);
        let fetched = self.fetcher.fetch(reference, &[from]).await;
        fetched.map_err(|error| RepairFailure::Other(error.to_string()))?;
        let blobs = self.blobs.clone();
        let copy = self.directory.join(format!("{database}.copy.tmp"));
        let destination = copy.clone();
        // Reindex, because the peer may run a different SQLite version.
        let take = move || {
            // SQLite would apply the WAL of an earlier attempt to the new copy.
            d3b::fs::if_exists(std::fs::remove_file(destination.with_extension("tmp-wal")))?;
            if !blobs.take_out(&reference.digest, &destination)? {
                return Err(io::ErrorKind::NotFound.into());
            }
            checksum::seal(&destination, &destination, &reference.digest)?;
            reindex_file(&destination)
        };
        match blocking(take).await {
            Ok(Ok(())) => Ok(copy),
            moved => Err(RepairFailure::Other(format!("cannot use the copy: {moved:?}"))),
        }
    }

    async fn ask_for_copy(&self, database: DatabaseId, after: Slot, from: ReplicaId) -> Result<CopyResponse, String> {
        let request =
            Request::post(format!("{PATH}{database}/{after}")).header(HOST, "peer").body(Empty::<Bytes>::new());
        let request = request.map_err(|error| error.to_string())?;
        let timed_out = |_| "request timed out".to_owned();
        let response =
            tokio::time::timeout(IDLE_TIMEOUT, self.fetcher.peers.send(from, request)).await.map_err(timed_out)??;
        if response.status() != StatusCode::OK {
            return Err(format!("unexpected HTTP status {}", response.status()));
        }
        let mut body = response.into_body();
        let mut json = Vec::new();
        while let Some(frame) = tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await.map_err(timed_out)? {
            let frame = frame.map_err(|error| error.to_string())?;
            json.extend_from_slice(frame.data_ref().map_or(&[], |bytes| bytes));
            if json.len() > RESPONSE_BYTES_MAX {
                return Err("the response is too large".to_owned());
            }
        }
        serde_json::from_slice(&json).map_err(|error| error.to_string())
    }
}
