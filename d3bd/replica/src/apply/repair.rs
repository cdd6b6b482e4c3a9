//! Repairs a corrupt database with a copy from a peer.
//!
//! `POST /databases/ID/SLOT` on a peer connection requests a copy that contains every entry up to `SLOT`. The response
//! is a [`CopyResponse`] as a line of JSON, surrounded by spaces that serve as keepalives. The copy stays pinned until
//! the requester closes the connection.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{BlobReference, DatabaseId, Digest, ReplicaId, Slot, SqliteVersion};
use d3b_driver::{Event, RepairFailure};
use d3b_engine::release;
use d3b_engine::{DatabaseError, Fingerprint, Readers, checksum};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use tokio_util::task::AbortOnDropHandle;

use crate::apply::{ApplierRequest, ApplierRequests};
use crate::error::with_causes;
use crate::storage::blobs::{self, BlobPin, BlobStore, Fetcher};
use crate::storage::copies::{OneAtATime, TempFile};
use crate::storage::events::Events;
use crate::storage::markers;
use crate::tasks::blocking::blocking;
use crate::tasks::throttle::RateLimiter;

/// Path prefix for copy requests.
pub(crate) const PATH: &str = "/databases/";
/// Interval between keepalive bytes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Idle timeout for the peer's response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size: a few hours of keepalives plus an error message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The response to a copy request: the blob that holds the copy, and the SQLite version that computed its indexes.
type CopyResponse = Result<(BlobReference, SqliteVersion), RepairFailure>;

fn failed(cause: impl ToString) -> RepairFailure {
    RepairFailure::Other(cause.to_string())
}

fn timed_out(_: tokio::time::error::Elapsed) -> RepairFailure {
    failed("request timed out")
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
            copied
        });
        let mut pin = None;
        let line = stream::once(copying).map(move |copied| {
            let response: CopyResponse = copied?.map(|(blob, pinned)| {
                // The stream owns this closure, and so holds the pin until it is dropped.
                pin.replace(pinned);
                (blob, release::own())
            });
            Ok(Frame::data(Bytes::from(serde_json::to_string(&response)? + "\n")))
        });
        let keepalives = stream::iter(0..RESPONSE_BYTES_MAX).then(|_| async {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            Ok(Frame::data(Bytes::from_static(b" ")))
        });
        Response::new(StreamBody::new(stream::select(line, keepalives)).boxed_unsync())
    }

    /// Copies a database into the blob store.
    fn copy(&self, id: DatabaseId, after: Slot) -> Result<(BlobReference, BlobPin), RepairFailure> {
        if !matches!(markers::QUARANTINED.read(&self.data_dir), Ok(None)) {
            return Err(failed("this replica is quarantined"));
        }
        let to = TempFile::new(&self.blobs);
        let mut pace = |bytes: u64| {
            self.blobs.space()?.for_file(bytes)?;
            std::thread::sleep(self.rate.wait(bytes, Instant::now()));
            Ok(())
        };
        match self.readers.images.copy_database(id, after, &to.0, &mut pace) {
            Ok(None) => Err(failed(format!("database {id} is not available for copying"))),
            Ok(Some(_)) => self.blobs.import_database(&to.0, &mut pace).map_err(failed),
            Err(DatabaseError::Corrupt(corrupt)) => Err(RepairFailure::Corrupt(corrupt.to_string())),
            Err(error) => Err(failed(with_causes(&error))),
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
        let started = self.applier_requests.ask(|reply| ApplierRequest::BeginRepair { database, reply }).await;
        let after = started.map_err(failed)?.ok_or_else(|| failed("the database is in service or was dropped"))?;
        let fetched = self.fetch(database, after, from).await;
        // End the repair even without a copy, so that suspended entries resume.
        let copy = fetched.as_ref().ok().cloned();
        let end = |reply| ApplierRequest::EndRepair { database, after, copy, reply };
        let repaired = self.applier_requests.ask(end).await.map_err(failed)?;
        let copy = fetched?;
        let Some((slot, Fingerprint(chain))) = repaired else {
            // On failure, the file is removed at the next startup.
            let _ = blocking(move || checksum::discard(&copy)).await;
            return Err(failed("the copy arrived too late"));
        };
        tracing::info!(%database, %after, "repaired a database from another replica");
        Ok((slot, chain))
    }

    /// Fetches a copy into the database directory.
    async fn fetch(&self, database: DatabaseId, after: Slot, from: ReplicaId) -> Result<PathBuf, RepairFailure> {
        let mut body = self.ask_for_copy(database, after, from).await?;
        let (reference, version) = read_response(&mut body).await?;
        let _pin = self.blobs.pin(&reference.digest);
        // The peer would abort a connection whose keepalives are not read.
        let keepalives = AbortOnDropHandle::new(tokio::spawn(body.into_data_stream().count()));
        self.fetcher.fetch(reference, &[from]).await.map_err(failed)?;
        drop(keepalives);
        let blobs = self.blobs.clone();
        let copy = self.directory.join(format!("{database}.copy.tmp"));
        let take = move || {
            // SQLite would apply the WAL of an earlier attempt to the new copy.
            d3b::fs::if_exists(std::fs::remove_file(copy.with_extension("tmp-wal")))?;
            if !blobs.take_out(&reference.digest, &copy)? {
                return Err(io::ErrorKind::NotFound.into());
            }
            checksum::seal(&copy, &copy, &reference.digest)?;
            // With the same version, the indexes must stay exactly like those of the peers.
            if version != release::own() {
                release::reindex_file(&copy)?;
            }
            io::Result::Ok(copy)
        };
        blocking(take).await.map_err(failed)?.map_err(|error| failed(format!("cannot use the copy: {error}")))
    }

    async fn ask_for_copy(
        &self,
        database: DatabaseId,
        after: Slot,
        from: ReplicaId,
    ) -> Result<Incoming, RepairFailure> {
        let request =
            Request::post(format!("{PATH}{database}/{after}")).header(HOST, "peer").body(Empty::<Bytes>::new());
        let sent = self.fetcher.peers.send(from, request.map_err(failed)?);
        let response = tokio::time::timeout(IDLE_TIMEOUT, sent).await.map_err(timed_out)?.map_err(failed)?;
        if response.status() != StatusCode::OK {
            return Err(failed(format!("unexpected HTTP status {}", response.status())));
        }
        Ok(response.into_body())
    }
}

async fn read_response(body: &mut Incoming) -> CopyResponse {
    let mut json = Vec::new();
    while !json.contains(&b'\n') {
        let frame = tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await.map_err(timed_out)?;
        let frame = frame.ok_or_else(|| failed("the response is incomplete"))?.map_err(failed)?;
        json.extend_from_slice(frame.data_ref().map_or(&[], |bytes| bytes));
        if json.len() > RESPONSE_BYTES_MAX {
            return Err(failed("the response is too large"));
        }
    }
    serde_json::from_slice(&json).map_err(failed)?
}
