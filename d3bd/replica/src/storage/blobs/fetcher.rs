//! Fetches blobs from peers. Concurrent requests for a blob share one fetch, interrupted fetches are resumed, and a
//! blob is accepted only if its digest matches.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use d3b::{BlobReference, Digest, ReplicaId};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt as _, Stream, TryStreamExt as _};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Body as _, Incoming};
use hyper::header::RANGE;
use hyper::{Request, StatusCode};
use tokio::sync::Semaphore;

use super::{AsyncBlobWriter, BlobStore, BlobWriter};
use crate::net::http_client::PeerConnector;
use crate::net::peer::Connect;
use crate::tasks::blocking::{NoResult, blocking, on_own_thread};

const CONCURRENT_MAX: usize = 4;
/// If a peer sends nothing for this long, the next source is tried.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    #[error("no other replica to fetch from")]
    NoSource,
    #[error("replica {0} does not have the file")]
    Missing(ReplicaId),
    /// The connection failed or the response was unexpected.
    #[error("replica {replica}: {reason}")]
    Connection { replica: ReplicaId, reason: String },
    /// The received data did not match the digest and was discarded.
    #[error("digest mismatch in the data from replica {0}")]
    Digest(ReplicaId),
    /// The peer sent more bytes than the blob's size. They were discarded.
    #[error("replica {0} sent more data than requested")]
    ExcessData(ReplicaId),
    /// A local write failed.
    #[error("cannot write the file locally: {0}")]
    Disk(String),
    #[error("cannot check the bucket: {0}")]
    Bucket(String),
    /// The shared fetch ended without a result.
    #[error("the fetch was aborted")]
    Aborted,
}

impl FetchError {
    /// Returns whether the cause may be that [the cluster does not have the blob](Fetcher::is_missing_on_majority).
    pub(crate) fn may_be_lost(&self) -> bool {
        matches!(self, FetchError::NoSource | FetchError::Missing(_) | FetchError::Connection { .. })
    }
}

impl From<io::Error> for FetchError {
    fn from(error: io::Error) -> FetchError {
        FetchError::Disk(error.to_string())
    }
}

impl From<NoResult> for FetchError {
    fn from(error: NoResult) -> FetchError {
        io::Error::from(error).into()
    }
}

type SharedFetch = Shared<BoxFuture<'static, Result<(), FetchError>>>;

/// Fetches blobs. Clones share in-flight fetches.
#[derive(Clone)]
pub struct Fetcher {
    store: BlobStore,
    pub(crate) peers: PeerConnector,
    in_flight: Arc<Mutex<HashMap<Digest, SharedFetch>>>,
    permits: Arc<Semaphore>,
}

impl Fetcher {
    #[must_use]
    pub fn new(store: BlobStore, connect: Connect) -> Fetcher {
        let peers = PeerConnector(connect);
        Fetcher { store, peers, in_flight: Arc::default(), permits: Arc::new(Semaphore::new(CONCURRENT_MAX)) }
    }

    /// See [`BlobStore::for_snapshot`].
    pub(crate) fn for_snapshot(&self) -> Fetcher {
        Fetcher { store: self.store.for_snapshot(), ..self.clone() }
    }

    /// Ensures that a blob is on the local disk, trying each source in turn.
    ///
    /// # Errors
    ///
    /// Returns the last source's error if all of them fail.
    pub async fn fetch(&self, reference: BlobReference, sources: &[ReplicaId]) -> Result<(), FetchError> {
        let start = || {
            let fetcher = self.clone();
            let sources = sources.to_vec();
            // Spawn the fetch, so that it continues for other callers if one stops waiting.
            let task = tokio::spawn(async move {
                let result = fetcher.fetch_from_any(reference, &sources).await;
                let shared = fetcher.in_flight.lock().expect("mutex poisoned").remove(&reference.digest);
                assert!(shared.is_some(), "only one task writes a blob's partial file");
                result
            });
            task.map(|result| result.unwrap_or(Err(FetchError::Aborted))).boxed().shared()
        };
        let fetch =
            self.in_flight.lock().expect("mutex poisoned").entry(reference.digest).or_insert_with(start).clone();
        fetch.await
    }

    /// Ensures that a blob is durable locally, and restarts its grace period.
    pub(crate) async fn hold(&self, blob: BlobReference, source: ReplicaId) -> Result<(), FetchError> {
        let store = self.store.clone();
        let is_renewed = blocking(move || store.renew(&blob.digest)).await??;
        if is_renewed { Ok(()) } else { self.fetch(blob, &[source]).await }
    }

    /// Ensures that a media file is either on the local disk or safely in the bucket.
    pub(crate) async fn secure(&self, blob: BlobReference, sources: &[ReplicaId]) -> Result<(), FetchError> {
        let Some(bucket) = self.store.bucket() else { return self.fetch(blob, sources).await };
        let asked = Arc::clone(&bucket);
        let store = self.store.clone();
        let settled =
            if bucket.takes(&blob) { on_own_thread(move || asked.has_settled(&blob)).await? } else { Ok(false) };
        if settled == Ok(true) {
            return Ok(());
        }
        let Err(error) = self.fetch(blob, sources).await else { return Ok(()) };
        let found = on_own_thread(move || settled.and_then(|_| bucket.download(blob, &store))).await?;
        if found.map_err(|error| FetchError::Bucket(error.detail))? { Ok(()) } else { Err(error) }
    }

    async fn fetch_from_any(&self, reference: BlobReference, sources: &[ReplicaId]) -> Result<(), FetchError> {
        let _permit = self.permits.acquire().await.map_err(|_| FetchError::Aborted)?;
        if self.store.contains(&reference.digest) {
            return Ok(());
        }
        let mut result = Err(FetchError::NoSource);
        for source in sources {
            result = self.fetch_from(reference, *source).await;
            if let Err(FetchError::Digest(_)) = result {
                // The discarded data may have included a prefix from an interrupted fetch from another source, so retry
                // this one once.
                result = self.fetch_from(reference, *source).await;
            }
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn fetch_from(&self, reference: BlobReference, source: ReplicaId) -> Result<(), FetchError> {
        let store = self.store.clone();
        let writer = blocking(move || BlobWriter::resume(store, &reference)).await??;
        let offset = writer.length();
        let mut writer = AsyncBlobWriter::new(writer);
        let received = self.receive(&mut writer, reference, offset, source).await;
        if let Err(FetchError::Disk(_)) = received {
            return received;
        }
        let end = move |mut writer: BlobWriter| {
            let is_intact = writer.reference() == reference;
            let result = received.and(if is_intact { Ok(()) } else { Err(FetchError::Digest(source)) });
            match result {
                Ok(()) => writer.finish().map(drop)?,
                Err(FetchError::Digest(_) | FetchError::ExcessData(_)) => std::fs::remove_file(writer.path())?,
                // The next attempt resumes after the bytes received so far.
                Err(_) => writer.settle()?,
            }
            Ok(result)
        };
        writer.end(end).await?
    }

    /// Appends a blob's bytes from `offset` onwards.
    async fn receive(
        &self,
        writer: &mut AsyncBlobWriter,
        blob: BlobReference,
        offset: u64,
        source: ReplicaId,
    ) -> Result<(), FetchError> {
        let mut left = blob.size.saturating_sub(offset);
        // An earlier process may have received every byte but exited before installing the file.
        if left == 0 {
            return Ok(());
        }
        let mut body = self.request(blob.digest, offset, left, source).await?;
        while let Some(bytes) = next_frame(&mut body, source).await? {
            left = left.checked_sub(bytes.len() as u64).ok_or(FetchError::ExcessData(source))?;
            writer.write(&bytes).await?;
        }
        let reason = "connection closed before the end of the file".to_owned();
        if left == 0 { Ok(()) } else { Err(FetchError::Connection { replica: source, reason }) }
    }

    /// Returns whether none of the other `voters` has a blob, and more than half of any report it as missing. A majority stores each blob
    /// before its entry is proposed, so it was then deleted or lost.
    pub(crate) async fn is_missing_on_majority(&self, digest: Digest, voters: &[ReplicaId]) -> bool {
        let mut missing = 0;
        for voter in voters {
            match self.length(digest, &[*voter]).await {
                Ok(_) => return false,
                Err(error) => missing += usize::from(matches!(error, FetchError::Missing(_))),
            }
        }
        voters.is_empty() || 2 * missing > voters.len()
    }

    /// Returns a blob's size, from the first source that has it.
    ///
    /// # Errors
    ///
    /// Returns the last source's error if all of them fail.
    pub async fn length(&self, digest: Digest, sources: &[ReplicaId]) -> Result<u64, FetchError> {
        let (response, replica) = self.request_from_any(digest, 0, 0, sources).await?;
        let unknown = FetchError::Connection { replica, reason: "the response has no content length".to_owned() };
        response.size_hint().exact().ok_or(unknown)
    }

    async fn request_from_any(
        &self,
        digest: Digest,
        offset: u64,
        length: u64,
        sources: &[ReplicaId],
    ) -> Result<(Incoming, ReplicaId), FetchError> {
        let mut result = Err(FetchError::NoSource);
        for source in sources {
            result = self.request(digest, offset, length, *source).await.map(|body| (body, *source));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Requests `length` bytes of a blob, starting at `from`.
    async fn request(&self, digest: Digest, from: u64, length: u64, source: ReplicaId) -> Result<Incoming, FetchError> {
        let failed = |reason: String| FetchError::Connection { replica: source, reason };
        let mut request = Request::get(format!("/blobs/{digest}"));
        if length > 0 {
            request = request.header(RANGE, format!("bytes={from}-{}", from + length - 1));
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(|error| failed(error.to_string()))?;
        let response = tokio::time::timeout(IDLE_TIMEOUT, self.peers.send(source, request)).await;
        let response = response.map_err(|_| failed("request timed out".to_owned()))?.map_err(failed)?;
        match response.status() {
            StatusCode::OK if from == 0 => Ok(response.into_body()),
            StatusCode::PARTIAL_CONTENT => Ok(response.into_body()),
            StatusCode::NOT_FOUND => Err(FetchError::Missing(source)),
            status => Err(failed(format!("unexpected HTTP status {status}"))),
        }
    }

    /// Streams a range of a blob from a peer, without storing it locally.
    ///
    /// # Errors
    ///
    /// Returns the last source's error if all of them fail.
    pub async fn open_remote(
        &self,
        digest: Digest,
        offset: u64,
        length: u64,
        sources: &[ReplicaId],
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, FetchError> {
        let (body, source) = self.request_from_any(digest, offset, length, sources).await?;
        Ok(futures_util::stream::try_unfold((body, length), move |(mut body, left)| async move {
            if left == 0 {
                return Ok(None);
            }
            let bytes = next_frame(&mut body, source).await.map_err(io::Error::other)?;
            let bytes = bytes.ok_or(io::ErrorKind::UnexpectedEof)?;
            let left = left.saturating_sub(bytes.len() as u64);
            Ok(Some((bytes, (body, left))))
        }))
    }
}

async fn next_frame(body: &mut Incoming, source: ReplicaId) -> Result<Option<Bytes>, FetchError> {
    let failed = |reason: String| FetchError::Connection { replica: source, reason };
    let bytes = tokio::time::timeout(IDLE_TIMEOUT, body.into_data_stream().try_next()).await;
    let bytes = bytes.map_err(|_| failed("timed out reading the response body".to_owned()))?;
    bytes.map_err(|error| failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::{StreamExt as _, TryFutureExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use crate::net::peer::PeerStream;
    use crate::peer_service::serve_http;

    type OnServed = Arc<dyn Fn(&Digest) + Send + Sync>;

    /// Starts a peer that serves `store`. Also returns its connection count.
    async fn peer(store: BlobStore) -> (Connect, Arc<AtomicUsize>) {
        peer_that(store, Arc::new(|_| ())).await
    }

    async fn peer_that(store: BlobStore, on_served: OnServed) -> (Connect, Arc<AtomicUsize>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let store = store.clone();
                let on_served = Arc::clone(&on_served);
                tokio::spawn(serve_http(stream, move |request| {
                    let on_served = Arc::clone(&on_served);
                    super::super::handle_request(request, store.clone(), move |digest| on_served(digest))
                }));
            }
        });
        let connections = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&connections);
        let connect: Connect = Arc::new(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            TcpStream::connect(address).map_ok(PeerStream::Left).boxed()
        });
        (connect, connections)
    }

    fn store() -> (tempfile::TempDir, BlobStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        (directory, store)
    }

    fn put(store: &BlobStore, bytes: &[u8]) -> BlobReference {
        let mut writer = store.writer(u64::MAX).unwrap();
        writer.write(bytes).unwrap();
        writer.finish().unwrap()
    }

    fn bytes() -> Vec<u8> {
        (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect()
    }

    const SOURCE: &[ReplicaId] = &[ReplicaId(2)];

    #[tokio::test]
    async fn concurrent_requests_share_one_fetch() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = put(&remote_store, &bytes());
        let (connect, connections) = peer(remote_store).await;
        let fetcher = Fetcher::new(local_store.clone(), connect);
        let asked = (0..8).map(|_| fetcher.fetch(reference, SOURCE));
        assert!(futures_util::future::join_all(asked).await.iter().all(Result::is_ok));
        assert_eq!(connections.load(Ordering::Relaxed), 1);
        assert!(std::fs::read(local_store.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn resumes_interrupted_fetch() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = put(&remote_store, &bytes());
        std::fs::write(local_store.partial_path(&reference.digest), &bytes()[..1_234_567]).unwrap();
        let (connect, _) = peer(remote_store).await;
        Fetcher::new(local_store.clone(), connect).fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(local_store.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn finishes_fetch_interrupted_after_last_byte() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = put(&remote_store, &bytes());
        std::fs::write(local_store.partial_path(&reference.digest), bytes()).unwrap();
        let (connect, connections) = peer(remote_store).await;
        Fetcher::new(local_store.clone(), connect).fetch(reference, SOURCE).await.unwrap();
        assert!(local_store.contains(&reference.digest));
        assert_eq!(connections.load(Ordering::Relaxed), 0, "nothing was left to request");
    }

    #[tokio::test]
    async fn refetches_after_digest_mismatch() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = put(&remote_store, &bytes());
        std::fs::write(local_store.partial_path(&reference.digest), b"rotten").unwrap();
        let (connect, _) = peer(remote_store).await;
        let fetcher = Fetcher::new(local_store.clone(), connect);
        fetcher.fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(local_store.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn rejects_corrupt_blob_from_peer() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = put(&remote_store, &bytes());
        std::fs::write(remote_store.path(&reference.digest).unwrap(), vec![7; 12_000_000]).unwrap();
        let (connect, _) = peer(remote_store.clone()).await;
        let fetcher = Fetcher::new(local_store.clone(), connect);
        assert!(fetcher.fetch(reference, SOURCE).await.is_err());
        assert!(
            !local_store.contains(&reference.digest) && !remote_store.contains(&reference.digest),
            "both sides detect the corruption"
        );
    }

    #[tokio::test]
    async fn reports_missing_blob() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let (connect, _) = peer(remote_store).await;
        let reference = BlobReference { digest: Digest::of(b"nowhere"), size: 7 };
        let error = Fetcher::new(local_store, connect).fetch(reference, SOURCE).await.unwrap_err();
        assert!(matches!(error, FetchError::Missing(ReplicaId(2))));
    }

    #[tokio::test]
    async fn streams_range_without_storing_it() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = put(&remote_store, &bytes());
        let (connect, _) = peer(remote_store).await;
        let fetcher = Fetcher::new(local_store.clone(), connect);
        let mut stream = std::pin::pin!(fetcher.open_remote(reference.digest, 1_000, 500_000, SOURCE).await.unwrap());
        let mut streamed = Vec::new();
        while let Some(chunk) = stream.next().await {
            streamed.extend_from_slice(&chunk.unwrap());
        }
        assert!(streamed == bytes()[1_000..501_000]);
        assert!(!local_store.contains(&reference.digest));
    }
}
