//! Forwards large uploads to the other replicas while they are still being received, so that the client does not wait
//! for a second transfer.
//!
//! The digest is not known yet, so the upload is identified by a number. The receiving replica sends `POST
//! /uploads/NUMBER` to each peer, which writes the bytes to a temporary file. Once the upload is complete, the peers
//! are asked to fetch the blob as usual. The response to that fetch carries the number, so they can resume from the
//! file they already have. This is only an optimization: if it fails, the whole blob is fetched.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use d3b::{Digest, ReplicaId, lock};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{HOST, HeaderMap};
use hyper::{Request, StatusCode};
use tokio::sync::{oneshot, watch};

use super::partial::Partial;
use super::{BlobStore, Connect, Sources, file_stream};
use crate::net::http_client::send;
use crate::tasks::blocking::blocking;

/// Path prefix for forwarded uploads, followed by the upload number.
pub(super) const PATH: &str = "/uploads/";
/// Response header that carries the number under which a blob was forwarded.
pub(super) const NUMBER: &str = "upload-number";
/// Smaller files are not forwarded, because a single fetch is faster than the extra request.
pub(super) const SIZE_MIN: u64 = 4 << 20;
/// Maximum number of concurrent outgoing and incoming forwards. Further uploads are fetched once complete.
const FORWARDED_MAX: usize = 8;
const ARRIVING_MAX: usize = 64;
/// How often the sender of a complete file checks whether the write that references it has finished.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Idle timeout for a sender, and how long to keep a complete but unclaimed file. Validating an uploaded database can
/// take an hour.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const UNCLAIMED_MAX: Duration = Duration::from_secs(2 * 3600);
/// Number of bytes to hash and write at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The peers to forward to, and how to connect to them.
#[derive(Clone, derive_more::Debug)]
#[debug("Forwarder {{ .. }}")]
pub struct Forwarder {
    pub connect: Connect,
    pub others: Sources,
}

/// Uploads being forwarded to or from this replica.
#[derive(Debug, Default)]
pub(super) struct ForwardedUploads {
    /// Outgoing uploads by number.
    sent: Mutex<HashMap<u64, watch::Receiver<UploadProgress>>>,
    /// Incoming uploads by number.
    arriving: Mutex<HashMap<u64, Claim>>,
}

/// Asks the task receiving an upload to hand over its file.
type Claim = oneshot::Sender<oneshot::Sender<Partial>>;

/// Progress of a client's upload.
#[derive(Debug, Clone, Copy, Default)]
struct UploadProgress {
    /// Number of bytes written.
    written: u64,
    /// Set once the upload is complete.
    digest: Option<Digest>,
}

impl ForwardedUploads {
    fn sent(&self) -> MutexGuard<'_, HashMap<u64, watch::Receiver<UploadProgress>>> {
        // Every update is a single call, so a panic cannot leave the map inconsistent.
        lock(&self.sent)
    }

    fn arriving(&self) -> MutexGuard<'_, HashMap<u64, Claim>> {
        lock(&self.arriving)
    }

    /// Returns the number under which this replica forwarded a blob.
    pub(super) fn number(&self, digest: &Digest) -> Option<u64> {
        let sent = self.sent();
        sent.iter().find(|(_, upload)| upload.borrow().digest == Some(*digest)).map(|(number, _)| *number)
    }

    /// Takes over the forwarded file whose number is in the response headers.
    pub(super) async fn claim(&self, response: &HeaderMap) -> Option<Partial> {
        let number = response.get(NUMBER)?.to_str().ok()?.parse().ok()?;
        let claim = self.arriving().remove(&number)?;
        let (give, given) = oneshot::channel();
        claim.send(give).ok()?;
        given.await.ok()
    }
}

/// An upload being forwarded. If dropped before [`Forwarding::complete`], the peers delete their partial copies.
#[derive(Debug)]
pub(super) struct Forwarding {
    upload: watch::Sender<UploadProgress>,
}

impl Forwarding {
    /// Starts sending a growing file to the peers. Returns `None` if too many uploads are being forwarded.
    pub(super) fn begin(forwarder: &Forwarder, store: &BlobStore, path: &Path) -> Option<Forwarding> {
        let runtime = tokio::runtime::Handle::try_current().ok()?;
        let number = getrandom::u64().ok()?;
        let file = Arc::new(File::open(path).ok()?);
        let (upload, watched) = watch::channel(UploadProgress::default());
        {
            let mut sent = store.forwarded_uploads().sent();
            if sent.len() >= FORWARDED_MAX {
                return None;
            }
            sent.insert(number, watched.clone());
        }
        let connect = Arc::clone(&forwarder.connect);
        let store = store.clone();
        let others = (forwarder.others)();
        runtime.spawn(async move {
            let transfers = others.into_iter().map(|to| forward(&connect, to, number, &file, watched.clone(), &store));
            futures_util::future::join_all(transfers).await;
            store.forwarded_uploads().sent().remove(&number);
            // For an abandoned upload, closing the file frees its blocks, which can take seconds.
            drop(blocking(move || drop(file)));
        });
        Some(Forwarding { upload })
    }

    /// Publishes the current file length.
    pub(super) fn written(&self, bytes: u64) {
        self.upload.send_modify(|upload| upload.written = bytes);
    }

    /// Marks the upload as complete.
    pub(super) fn complete(self, digest: Digest) {
        self.upload.send_modify(|upload| upload.digest = Some(digest));
    }
}

/// Sends an upload to one peer. Returns once the peer has claimed the file, or once the client's write has finished and
/// the peer will not fetch the blob.
async fn forward(
    connect: &Connect,
    to: ReplicaId,
    number: u64,
    file: &Arc<File>,
    mut upload: watch::Receiver<UploadProgress>,
    store: &BlobStore,
) {
    let body = StreamBody::new(growing(Arc::clone(file), upload.clone()).map_ok(Frame::data)).boxed_unsync();
    let request = Request::post(format!("{PATH}{number}")).header(HOST, "peer").body(body);
    let request = request.expect("the path is a valid URI");
    let abandoned = async {
        let complete = upload.wait_for(|upload| upload.digest.is_some()).await.map(|upload| upload.digest);
        if let Ok(Some(digest)) = complete {
            tokio::time::sleep(POLL_INTERVAL).await;
            while store.is_pinned(&digest) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    // Dropping the `send` future closes the connection.
    tokio::select! {
        response = send(connect, to, request) => {
            if let Err(reason) = response {
                tracing::debug!(%to, reason, "failed to forward an upload");
            }
        }
        () = abandoned => {}
    }
}

/// Streams a file that is still being written. Ends with an error if the upload is abandoned.
fn growing(file: Arc<File>, upload: watch::Receiver<UploadProgress>) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let parts = futures_util::stream::unfold((upload, 0), |(mut upload, from)| async move {
        let now = upload.wait_for(|upload| upload.written > from || upload.digest.is_some()).await.map(|now| *now);
        match now {
            Ok(now) if now.written > from => Some((Ok((from, now.written - from)), (upload, now.written))),
            Ok(_) => None,
            Err(_) => Some((Err(io::Error::other("the upload was abandoned")), (upload, from))),
        }
    });
    parts
        .map(move |part| part.and_then(|(from, length)| Ok(file_stream(file.try_clone()?, from, length))))
        .try_flatten()
}

/// Unregisters an incoming upload on drop.
struct ListedUpload {
    store: BlobStore,
    number: u64,
}

impl Drop for ListedUpload {
    fn drop(&mut self) {
        self.store.forwarded_uploads().arriving().remove(&self.number);
    }
}

/// Receives a forwarded upload. Keeps the file until a fetch of the blob claims it or the sender disconnects.
pub(super) async fn receive(number: u64, mut body: Incoming, store: BlobStore) -> StatusCode {
    let (claim, mut claimed) = oneshot::channel();
    {
        let mut arriving = store.forwarded_uploads().arriving();
        if arriving.len() >= ARRIVING_MAX || arriving.contains_key(&number) {
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        arriving.insert(number, claim);
    }
    let _listed = ListedUpload { store: store.clone(), number };
    let path = store.temporary_directory().join(format!("forwarded-{number}"));
    let Ok(Ok(mut arrived)) = blocking(move || Partial::unnamed(path)).await else {
        return StatusCode::INTERNAL_SERVER_ERROR;
    };
    let mut chunk = Vec::new();
    let mut complete = false;
    loop {
        let claimant = tokio::select! {
            claimant = &mut claimed => claimant.ok(),
            frame = body.frame(), if !complete => {
                match frame {
                    None => complete = true,
                    Some(Ok(frame)) => chunk.extend_from_slice(frame.data_ref().map_or(&[], |bytes| bytes)),
                    // The client abandoned the upload, or the connection failed.
                    Some(Err(_)) => return StatusCode::BAD_REQUEST,
                }
                None
            }
            () = tokio::time::sleep(if complete { UNCLAIMED_MAX } else { IDLE_TIMEOUT }) => return StatusCode::REQUEST_TIMEOUT,
        };
        if chunk.len() >= CHUNK_BYTES || complete || claimant.is_some() {
            let full = std::mem::take(&mut chunk);
            let into = store.clone();
            let write = move || {
                // The upload may still be rejected, so it must not use up space that other files need.
                into.space()?.for_forwarded(full.len() as u64)?;
                arrived.write(&full, &into).map(|()| arrived)
            };
            arrived = match blocking(write).await {
                Ok(Ok(arrived)) => arrived,
                Ok(Err(_)) | Err(_) => return StatusCode::INSUFFICIENT_STORAGE,
            };
        }
        if let Some(claimant) = claimant {
            // If the claimant is gone, this deletes the file.
            drop(claimant.send(arrived));
            return StatusCode::OK;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Fetcher;
    use super::super::fetcher::tests::{SOURCE, bytes, peer_that, store};
    use super::*;
    use crate::tasks::throttle::RateLimiter;

    /// Returns the length of the file being forwarded to `store`, if any.
    fn arrived(store: &BlobStore) -> Option<u64> {
        let mut files = std::fs::read_dir(store.temporary_directory()).unwrap();
        files.next().map(|file| file.unwrap().metadata().map_or(0, |metadata| metadata.len()))
    }

    async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
        let started_at = std::time::Instant::now();
        while !holds() {
            assert!(started_at.elapsed().as_secs() < 60, "{what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn forwards_upload_before_it_is_complete() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let (to_local, _) = peer_that(local_store.clone(), Arc::new(|_| None)).await;
        // Throttle fetches so heavily that the blob can only arrive by forwarding.
        let rate = Arc::new(RateLimiter::new(1));
        let (to_remote, _) = peer_that(remote_store.clone(), Arc::new(move |_| Some(Arc::clone(&rate)))).await;
        let forwarder = Forwarder { connect: to_local, others: Arc::new(|| SOURCE.to_vec()) };
        let mut writer = remote_store.writer(u64::MAX).unwrap().forwarded_by(forwarder);
        let bytes = bytes();
        let (first, rest) = bytes.split_at(2 * bytes.len() / 3);
        writer.write(first).unwrap();
        wait_until("the first chunk arrives", || {
            arrived(&local_store).is_some_and(|length| length >= CHUNK_BYTES as u64)
        })
        .await;
        writer.write(rest).unwrap();
        let reference = writer.finish().unwrap();
        wait_until("the whole file arrives", || arrived(&local_store) == Some(reference.size)).await;
        assert!(!local_store.contains(&reference.digest), "the blob is not installed yet");
        Fetcher::new(local_store.clone(), to_remote).fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(local_store.path(&reference.digest).unwrap()).unwrap() == bytes);
        wait_until("the transfer ends", || remote_store.forwarded_uploads().sent().is_empty()).await;
        assert!(local_store.forwarded_uploads().arriving().is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn fetch_resumes_from_forwarded_prefix() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let reference = {
            let mut writer = remote_store.writer(u64::MAX).unwrap();
            writer.write(&bytes()).unwrap();
            writer.finish().unwrap()
        };
        let (to_remote, connections) = peer_that(remote_store.clone(), Arc::new(|_| None)).await;
        // Simulate a sender that has sent only a prefix.
        let (upload, watched) = watch::channel(UploadProgress { written: 0, digest: Some(reference.digest) });
        remote_store.forwarded_uploads().sent().insert(7, watched);
        let (claim, claimed) = oneshot::channel();
        local_store.forwarded_uploads().arriving().insert(7, claim);
        let mut prefix = Partial::unnamed(local_store.temporary_directory().join("forwarded-7")).unwrap();
        prefix.write(&bytes()[..5_000_001], &local_store).unwrap();
        tokio::spawn(async move { claimed.await.unwrap().send(prefix).unwrap() });
        Fetcher::new(local_store.clone(), to_remote).fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(local_store.path(&reference.digest).unwrap()).unwrap() == bytes());
        assert_eq!(connections.load(std::sync::atomic::Ordering::Relaxed), 2, "the second connection fetches the rest");
        drop(upload);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cleans_up_abandoned_upload() {
        let (_remote_dir, remote_store) = store();
        let (_local_dir, local_store) = store();
        let (to_local, _) = peer_that(local_store.clone(), Arc::new(|_| None)).await;
        let forwarder = Forwarder { connect: to_local, others: Arc::new(|| SOURCE.to_vec()) };
        for dropped in [false, true] {
            let mut writer = remote_store.writer(u64::MAX).unwrap().forwarded_by(forwarder.clone());
            writer.write(&bytes()).unwrap();
            wait_until("the upload arrives", || arrived(&local_store) > Some(0)).await;
            if dropped {
                drop(writer);
            } else {
                // The client's write finishes without referencing the file.
                writer.finish().unwrap();
            }
            wait_until("the file is deleted", || arrived(&local_store).is_none()).await;
            wait_until("the upload is unregistered", || local_store.forwarded_uploads().arriving().is_empty()).await;
        }
    }
}
