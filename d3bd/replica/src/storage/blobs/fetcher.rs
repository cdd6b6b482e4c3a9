//! Fetches blobs from peers. Concurrent requests for a blob share one fetch, an interrupted fetch is resumed, and a
//! blob is accepted only if its digest is right.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use d3b::{BlobReference, Digest, ReplicaId};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt as _, Stream};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{HOST, RANGE};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::BlobStore;
use super::partial::Partial;
use crate::net::peer::PeerStream;
use crate::tasks::blocking::{NoResult, blocking, on_own_thread};

const CONCURRENT_MAX: usize = 4;
/// A peer that sends nothing for this long has failed; the next source is asked.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How many bytes are hashed and written at once.
const PIECE: usize = 1 << 20;

#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    /// The list of sources is empty.
    #[error("there is no other replica to fetch it from")]
    NoSource,
    #[error("replica {0} does not have it")]
    Missing(ReplicaId),
    /// The connection failed, or the peer gave an unexpected answer.
    #[error("replica {replica}: {problem}")]
    Connection { replica: ReplicaId, problem: String },
    /// The received bytes have another digest than the blob. They were removed.
    #[error("what replica {0} sent has another digest")]
    Digest(ReplicaId),
    /// The peer sent more bytes than the blob has. They were removed.
    #[error("replica {0} sent more than it was asked for")]
    TooMuch(ReplicaId),
    /// This replica's disk refused the blob.
    #[error("it cannot be written here: {0}")]
    Disk(String),
    #[error("the bucket may have it: {0}")]
    Bucket(String),
    /// The shared fetch ended without a result.
    #[error("the fetch was given up")]
    GivenUp,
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

/// Opens an authenticated stream to a peer, which serves its blobs on it.
pub type Connect = Arc<dyn Fn(ReplicaId) -> BoxFuture<'static, io::Result<PeerStream>> + Send + Sync>;

type SharedFetch = Shared<BoxFuture<'static, Result<(), FetchError>>>;

/// Fetches blobs; clones share the fetches that are under way.
#[derive(Clone)]
pub struct Fetcher {
    store: BlobStore,
    connect: Connect,
    under_way: Arc<Mutex<HashMap<Digest, SharedFetch>>>,
    places: Arc<Semaphore>,
}

impl Fetcher {
    #[must_use]
    pub fn new(store: BlobStore, connect: Connect) -> Fetcher {
        Fetcher { store, connect, under_way: Arc::default(), places: Arc::new(Semaphore::new(CONCURRENT_MAX)) }
    }

    /// Sends another request to a peer, on a connection of its own, and returns the answer or what has failed.
    pub(crate) async fn ask(
        &self,
        to: ReplicaId,
        request: Request<Empty<Bytes>>,
    ) -> Result<Response<Incoming>, String> {
        send(&self.connect, to, request).await
    }

    /// Gets the whole body at a path of a peer; `None` if that fails, or if the body is larger than `bytes_max`.
    pub(crate) async fn get(&self, from: ReplicaId, path: &str, bytes_max: usize) -> Option<Bytes> {
        let request = Request::get(path).header(HOST, "peer").body(Empty::new()).ok()?;
        let answer = self.ask(from, request).await.ok().filter(|answer| answer.status().is_success())?;
        Some(Limited::new(answer.into_body(), bytes_max).collect().await.ok()?.to_bytes())
    }

    /// Makes sure that a blob is on this replica's disk. Asks the sources one after the other.
    ///
    /// # Errors
    /// Why the last source failed.
    pub async fn fetch(&self, reference: BlobReference, sources: &[ReplicaId]) -> Result<(), FetchError> {
        let begin = || {
            let fetcher = self.clone();
            let sources = sources.to_vec();
            // The fetch runs on its own task, so that it goes on for the others if one caller stops waiting.
            let task = tokio::spawn(async move {
                let result = fetcher.fetch_from_any(reference, &sources).await;
                fetcher.under_way.lock().expect("no panic while held").remove(&reference.digest);
                result
            });
            task.map(|result| result.unwrap_or(Err(FetchError::GivenUp))).boxed().shared()
        };
        let fetch =
            self.under_way.lock().expect("no panic while held").entry(reference.digest).or_insert_with(begin).clone();
        fetch.await
    }

    /// Makes sure that a media file is on this disk, or belongs into the bucket and is there.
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
        if found.map_err(|problem| FetchError::Bucket(problem.detail))? { Ok(()) } else { Err(error) }
    }

    async fn fetch_from_any(&self, reference: BlobReference, sources: &[ReplicaId]) -> Result<(), FetchError> {
        let _place = self.places.acquire().await.map_err(|_| FetchError::GivenUp)?;
        if self.store.contains(&reference.digest) {
            return Ok(());
        }
        let mut result = Err(FetchError::NoSource);
        for source in sources {
            result = self.fetch_from(reference, *source).await;
            if let Err(FetchError::Digest(_)) = result {
                // The removed bytes may have begun with a part from another source, of an earlier, interrupted fetch.
                // So this source gets a second chance.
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
        let mut partial = blocking(move || Partial::open(&store, &reference)).await??;
        // An earlier process may have received all bytes and ended before the file was moved into its place.
        while partial.length() < reference.size {
            let left = reference.size - partial.length();
            let answer = self.request(reference.digest, partial.length(), left, source).await?;
            let arrived =
                if partial.length() == 0 { self.store.travelling().claim(answer.headers()).await } else { None };
            let Some(arrived) = arrived else {
                partial = self.receive(answer.into_body(), partial, reference.size, source).await?;
                break;
            };
            // The peer has forwarded the blob while it was received. Only what is missing is asked for.
            drop(answer);
            let store = self.store.clone();
            partial = blocking(move || arrived.name(&store, &reference.digest)).await??;
        }
        if partial.length() < reference.size {
            return Err(FetchError::Connection { replica: source, problem: "the connection was cut".to_owned() });
        }
        let store = self.store.clone();
        let right = blocking(move || partial.finish(&store, &reference.digest)).await??;
        if right { Ok(()) } else { Err(FetchError::Digest(source)) }
    }

    /// Appends what the peer sends to the partial file.
    async fn receive(
        &self,
        mut body: Incoming,
        mut partial: Partial,
        size: u64,
        source: ReplicaId,
    ) -> Result<Partial, FetchError> {
        let mut piece = Vec::with_capacity(PIECE);
        loop {
            let frame = next_frame(&mut body, source).await;
            let more = matches!(frame, Ok(Some(_)));
            piece.extend_from_slice(frame.as_ref().ok().and_then(Option::as_ref).map_or(&[], |bytes| bytes));
            if partial.length() + piece.len() as u64 > size {
                blocking(move || std::fs::remove_file(partial.path())).await??;
                return Err(FetchError::TooMuch(source));
            }
            if piece.len() >= PIECE || !more {
                let full = std::mem::replace(&mut piece, Vec::with_capacity(PIECE));
                let store = self.store.clone();
                let write = move || {
                    partial.write(&full, &store)?;
                    if more { Ok(partial) } else { partial.settle().map(|()| partial) }
                };
                partial = blocking(write).await??;
            }
            // An error is returned only after the bytes before it were written, so that the next attempt resumes there.
            if frame?.is_none() {
                return Ok(partial);
            }
        }
    }

    /// The size of a blob, from the first source that has it.
    ///
    /// # Errors
    /// Why the last source failed.
    pub async fn length(&self, digest: Digest, sources: &[ReplicaId]) -> Result<u64, FetchError> {
        let (answer, replica) = self.request_from_any(digest, 0, 0, sources).await?;
        let unknown = FetchError::Connection { replica, problem: "its answer has no length".to_owned() };
        answer.size_hint().exact().ok_or(unknown)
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
            result = self.request(digest, offset, length, *source).await.map(|answer| (answer.into_body(), *source));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Asks a peer for `length` bytes of a blob, beginning at `from`.
    async fn request(
        &self,
        digest: Digest,
        from: u64,
        length: u64,
        source: ReplicaId,
    ) -> Result<Response<Incoming>, FetchError> {
        let failed = |problem: String| FetchError::Connection { replica: source, problem };
        let mut request = Request::get(format!("/blobs/{digest}")).header(HOST, "peer");
        if length > 0 {
            request = request.header(RANGE, format!("bytes={from}-{}", from + length - 1));
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(|error| failed(error.to_string()))?;
        let answer = tokio::time::timeout(SILENCE_MAX, send(&self.connect, source, request)).await;
        let answer = answer.map_err(|_| failed("no answer in time".to_owned()))?.map_err(failed)?;
        match answer.status() {
            StatusCode::OK if from == 0 => Ok(answer),
            StatusCode::PARTIAL_CONTENT => Ok(answer),
            StatusCode::NOT_FOUND => Err(FetchError::Missing(source)),
            status => Err(failed(format!("the answer was {status}"))),
        }
    }

    /// Streams a part of a blob from a peer, without storing it here.
    ///
    /// # Errors
    /// Why the last source failed.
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

/// Sends a request to a peer on a connection of its own, and returns the answer or what has failed. Dropping the future
/// closes the connection.
pub(crate) async fn send<B>(connect: &Connect, to: ReplicaId, request: Request<B>) -> Result<Response<Incoming>, String>
where
    B: Body<Data: Send, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static,
{
    let stream = connect(to).await.map_err(|error| error.to_string())?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(|error| error.to_string())?;
    let connection = AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a stream to a peer ended");
        }
    }));
    let answer = sender.send_request(request).await.map_err(|error| error.to_string())?;
    // The body of the answer is still to come.
    connection.detach();
    Ok(answer)
}

async fn next_frame(body: &mut Incoming, source: ReplicaId) -> Result<Option<Bytes>, FetchError> {
    let failed = |problem: String| FetchError::Connection { replica: source, problem };
    loop {
        let frame = tokio::time::timeout(SILENCE_MAX, body.frame())
            .await
            .map_err(|_| failed("it stopped sending".to_owned()))?;
        match frame {
            None => return Ok(None),
            Some(Err(error)) => return Err(failed(error.to_string())),
            // Trailers are ignored.
            Some(Ok(frame)) => {
                if let Ok(bytes) = frame.into_data() {
                    return Ok(Some(bytes));
                }
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::{StreamExt as _, TryFutureExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use crate::api::open_transactions::Transactions;
    use crate::net::service::PeerService;
    use crate::tasks::throttle::Rate;

    /// A peer that serves a store, and the number of connections to it.
    async fn peer(store: BlobStore) -> (Connect, Arc<AtomicUsize>) {
        peer_that(store, Arc::new(|_| None)).await
    }

    pub async fn peer_that(store: BlobStore, on_served: super::super::OnServed) -> (Connect, Arc<AtomicUsize>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = PeerService {
                    blobs: store.clone(),
                    on_served: Arc::clone(&on_served),
                    transactions: Transactions::new(ReplicaId(1)),
                    copier: None,
                    backup: None,
                    history: Arc::default(),
                };
                tokio::spawn(service.serve(stream));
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

    pub fn store() -> (tempfile::TempDir, BlobStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        (directory, store)
    }

    fn put(store: &BlobStore, bytes: &[u8]) -> BlobReference {
        let mut writer = store.writer(u64::MAX).unwrap();
        writer.write(bytes).unwrap();
        writer.finish().unwrap()
    }

    pub fn bytes() -> Vec<u8> {
        (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect()
    }

    pub const SOURCE: &[ReplicaId] = &[ReplicaId(2)];

    #[tokio::test]
    async fn concurrent_requests_share_one_fetch() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        let (connect, connections) = peer(there).await;
        let fetcher = Fetcher::new(here.clone(), connect);
        let asked = (0..8).map(|_| fetcher.fetch(reference, SOURCE));
        assert!(futures_util::future::join_all(asked).await.iter().all(Result::is_ok));
        assert_eq!(connections.load(Ordering::Relaxed), 1);
        assert!(std::fs::read(here.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn a_blob_whose_rate_is_bounded_comes_no_faster() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        let rate = Arc::new(Rate::new(16 << 20));
        let (connect, _) = peer_that(there, Arc::new(move |_| Some(Arc::clone(&rate)))).await;
        let began = std::time::Instant::now();
        Fetcher::new(here.clone(), connect).fetch(reference, SOURCE).await.unwrap();
        // A lower bound only, so that a slow machine cannot fail this test.
        assert!(began.elapsed() >= Duration::from_millis(600), "{:?}", began.elapsed());
        assert!(std::fs::read(here.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn a_fetch_that_was_cut_off_is_resumed() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        std::fs::write(here.partial_path(&reference.digest), &bytes()[..1_234_567]).unwrap();
        let (connect, _) = peer(there).await;
        Fetcher::new(here.clone(), connect).fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(here.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn a_fetch_that_was_cut_off_at_its_very_end_is_finished() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        std::fs::write(here.partial_path(&reference.digest), bytes()).unwrap();
        let (connect, connections) = peer(there).await;
        Fetcher::new(here.clone(), connect).fetch(reference, SOURCE).await.unwrap();
        assert!(here.contains(&reference.digest));
        assert_eq!(connections.load(Ordering::Relaxed), 0, "there was nothing left to ask for");
    }

    #[tokio::test]
    async fn bytes_with_another_digest_are_thrown_away_and_fetched_anew() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        std::fs::write(here.partial_path(&reference.digest), b"rotten").unwrap();
        let (connect, _) = peer(there).await;
        let fetcher = Fetcher::new(here.clone(), connect);
        fetcher.fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(here.path(&reference.digest).unwrap()).unwrap() == bytes());
    }

    #[tokio::test]
    async fn a_peer_with_other_bytes_is_not_believed() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        std::fs::write(there.path(&reference.digest).unwrap(), vec![7; 12_000_000]).unwrap();
        let (connect, _) = peer(there.clone()).await;
        let fetcher = Fetcher::new(here.clone(), connect);
        assert!(fetcher.fetch(reference, SOURCE).await.is_err());
        assert!(!here.contains(&reference.digest) && !there.contains(&reference.digest), "both know that it is wrong");
    }

    #[tokio::test]
    async fn a_peer_without_it_says_so() {
        let ((_one, there), (_two, here)) = (store(), store());
        let (connect, _) = peer(there).await;
        let reference = BlobReference { digest: Digest::of(b"nowhere"), size: 7 };
        let error = Fetcher::new(here, connect).fetch(reference, SOURCE).await.unwrap_err();
        assert!(matches!(error, FetchError::Missing(ReplicaId(2))));
    }

    #[tokio::test]
    async fn a_part_is_streamed_through() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = put(&there, &bytes());
        let (connect, _) = peer(there).await;
        let fetcher = Fetcher::new(here.clone(), connect);
        let mut stream = std::pin::pin!(fetcher.open_remote(reference.digest, 1_000, 500_000, SOURCE).await.unwrap());
        let mut streamed = Vec::new();
        while let Some(piece) = stream.next().await {
            streamed.extend_from_slice(&piece.unwrap());
        }
        assert!(streamed == bytes()[1_000..501_000]);
        assert!(!here.contains(&reference.digest));
    }
}
