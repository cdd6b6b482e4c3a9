//! Sends large uploads to the other replicas while they are still being received, so that a client need not wait for a
//! second transfer after its own.
//!
//! The digest of such a file is not known yet, so it travels under a number: the replica that receives the upload sends
//! `POST /uploads/NUMBER` to each other one, and that one writes the bytes into a temporary file. When the upload is
//! complete, the others are asked to fetch the blob, as for any upload. The answer to their request names the number,
//! and they go on with the file that they have. All this only saves time: if it fails, the blob is fetched whole.

use std::collections::HashMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use d3b::{Digest, ReplicaId};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{HOST, HeaderMap};
use hyper::{Request, StatusCode};
use tokio::sync::{oneshot, watch};

use super::fetcher::send;
use super::partial::Partial;
use super::{BlobStore, Connect, Sources, file_stream};
use crate::tasks::blocking::blocking;

/// The path under which uploads travel, before their number.
pub(super) const PATH: &str = "/uploads/";
/// The header that names the number under which a blob has travelled.
pub(super) const NUMBER: &str = "upload-number";
/// Smaller files are fetched when they are complete: that takes less time than to ask for them twice.
pub(super) const SIZE_MIN: u64 = 4 << 20;
/// How many uploads are forwarded at once, and how many may arrive at once. Others are fetched when they are complete.
const FORWARDED_MAX: usize = 8;
const ARRIVING_MAX: usize = 64;
/// How often the sender of a complete file looks whether the write that names it has ended.
const PAUSE: Duration = Duration::from_secs(5);
/// A sender that sends nothing for this long has failed; and how long a complete file is kept at most. The check of an
/// uploaded database may take an hour.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const UNCLAIMED_MAX: Duration = Duration::from_secs(2 * 3600);
/// How many bytes are hashed and written at once.
const PIECE: usize = 1 << 20;

/// Knows the other replicas, and how to reach them.
#[derive(Clone)]
pub struct Forwarder {
    pub connect: Connect,
    pub others: Sources,
}

impl fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarder").finish_non_exhaustive()
    }
}

/// The uploads that travel between this replica and others.
#[derive(Debug, Default)]
pub(super) struct Travelling {
    /// The uploads that this replica forwards, by their numbers.
    sent: Mutex<HashMap<u64, watch::Receiver<UploadProgress>>>,
    /// The uploads that arrive from other replicas, by their numbers.
    arriving: Mutex<HashMap<u64, Claim>>,
}

/// Asks the task that receives an upload to hand over the file.
type Claim = oneshot::Sender<oneshot::Sender<Partial>>;

/// How far a client's upload has come.
#[derive(Debug, Clone, Copy, Default)]
struct UploadProgress {
    /// How many bytes were written.
    written: u64,
    /// Known when the upload is complete.
    digest: Option<Digest>,
}

impl Travelling {
    fn sent(&self) -> MutexGuard<'_, HashMap<u64, watch::Receiver<UploadProgress>>> {
        // Each change is a single call, so a panic leaves nothing half done.
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn arriving(&self) -> MutexGuard<'_, HashMap<u64, Claim>> {
        self.arriving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number under which this replica has forwarded a blob.
    pub(super) fn number(&self, digest: &Digest) -> Option<u64> {
        let sent = self.sent();
        sent.iter().find(|(_, upload)| upload.borrow().digest == Some(*digest)).map(|(number, _)| *number)
    }

    /// Takes over the file that has arrived here under the number in an answer.
    pub(super) async fn claim(&self, answer: &HeaderMap) -> Option<Partial> {
        let number = answer.get(NUMBER)?.to_str().ok()?.parse().ok()?;
        let claim = self.arriving().remove(&number)?;
        let (give, given) = oneshot::channel();
        claim.send(give).ok()?;
        given.await.ok()
    }
}

/// An upload that is being forwarded. If this is dropped before [`Forwarding::complete`], the other replicas delete what
/// they have of it.
#[derive(Debug)]
pub(super) struct Forwarding {
    upload: watch::Sender<UploadProgress>,
}

impl Forwarding {
    /// Begins to send a growing file to the other replicas. `None` if enough uploads are being forwarded.
    pub(super) fn begin(forwarder: &Forwarder, store: &BlobStore, path: &Path) -> Option<Forwarding> {
        let runtime = tokio::runtime::Handle::try_current().ok()?;
        let number = getrandom::u64().ok()?;
        let file = Arc::new(File::open(path).ok()?);
        let (upload, watched) = watch::channel(UploadProgress::default());
        {
            let mut sent = store.travelling().sent();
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
            store.travelling().sent().remove(&number);
            // If the upload was given up, this frees its blocks on the disk, which may take seconds.
            drop(blocking(move || drop(file)));
        });
        Some(Forwarding { upload })
    }

    /// Tells how many bytes the file has now.
    pub(super) fn written(&self, bytes: u64) {
        self.upload.send_modify(|upload| upload.written = bytes);
    }

    /// Tells that the file is complete.
    pub(super) fn complete(self, digest: Digest) {
        self.upload.send_modify(|upload| upload.digest = Some(digest));
    }
}

/// Sends an upload to one other replica. Ends when that replica has made the file a partial blob of its own, or when the
/// client's write has ended, so that the replica will not fetch the blob.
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
    let request = request.expect("the path is made of digits");
    let given_up = async {
        let complete = upload.wait_for(|upload| upload.digest.is_some()).await.map(|upload| upload.digest);
        if let Ok(Some(digest)) = complete {
            tokio::time::sleep(PAUSE).await;
            while store.is_kept(&digest) {
                tokio::time::sleep(PAUSE).await;
            }
        }
    };
    // Whatever ends first: dropping the other one closes the connection.
    tokio::select! {
        answer = send(connect, to, request) => {
            if let Err(problem) = answer {
                tracing::debug!(%to, problem, "an upload was not forwarded");
            }
        }
        () = given_up => {}
    }
}

/// The bytes of a file that is still being written. If the upload is given up, the stream ends with an error.
fn growing(file: Arc<File>, upload: watch::Receiver<UploadProgress>) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let parts = futures_util::stream::unfold((upload, 0), |(mut upload, from)| async move {
        let now = upload.wait_for(|upload| upload.written > from || upload.digest.is_some()).await.map(|now| *now);
        match now {
            Ok(now) if now.written > from => Some((Ok((from, now.written - from)), (upload, now.written))),
            Ok(_) => None,
            Err(_) => Some((Err(io::Error::other("the upload was given up")), (upload, from))),
        }
    });
    parts
        .map(move |part| part.and_then(|(from, length)| Ok(file_stream(file.try_clone()?, from, length))))
        .try_flatten()
}

/// Removes an upload from the list when its transfer ends.
struct ListedUpload {
    store: BlobStore,
    number: u64,
}

impl Drop for ListedUpload {
    fn drop(&mut self) {
        self.store.travelling().arriving().remove(&self.number);
    }
}

/// Receives an upload that another replica forwards. Keeps the file until this replica fetches the blob and claims the
/// file for it, or until the sender closes the connection.
pub(super) async fn receive(number: u64, mut body: Incoming, store: BlobStore) -> StatusCode {
    let (claim, mut claimed) = oneshot::channel();
    {
        let mut arriving = store.travelling().arriving();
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
    let mut piece = Vec::new();
    let mut complete = false;
    loop {
        let claimant = tokio::select! {
            claimant = &mut claimed => claimant.ok(),
            frame = body.frame(), if !complete => {
                match frame {
                    None => complete = true,
                    Some(Ok(frame)) => piece.extend_from_slice(frame.data_ref().map_or(&[], |bytes| bytes)),
                    // The client has given up its upload, or the connection was cut.
                    Some(Err(_)) => return StatusCode::BAD_REQUEST,
                }
                None
            }
            () = tokio::time::sleep(if complete { UNCLAIMED_MAX } else { SILENCE_MAX }) => return StatusCode::REQUEST_TIMEOUT,
        };
        if piece.len() >= PIECE || complete || claimant.is_some() {
            let full = std::mem::take(&mut piece);
            let into = store.clone();
            let write = move || {
                // The upload may still be refused, so it must not take the room of files that others want to write.
                into.room()?.for_forwarded(full.len() as u64)?;
                arrived.write(&full, &into).map(|()| arrived)
            };
            arrived = match blocking(write).await {
                Ok(Ok(arrived)) => arrived,
                Ok(Err(_)) | Err(_) => return StatusCode::INSUFFICIENT_STORAGE,
            };
        }
        if let Some(claimant) = claimant {
            // If the claimant has gone, the file is deleted.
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
    use crate::tasks::throttle::Rate;

    /// The length of the file that is being forwarded to a store; `None` if there is none.
    fn arrived(store: &BlobStore) -> Option<u64> {
        let mut files = std::fs::read_dir(store.temporary_directory()).unwrap();
        files.next().map(|file| file.unwrap().metadata().map_or(0, |metadata| metadata.len()))
    }

    async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
        let began = std::time::Instant::now();
        while !holds() {
            assert!(began.elapsed().as_secs() < 60, "{what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upload_reaches_the_others_before_it_is_complete() {
        let ((_one, there), (_two, here)) = (store(), store());
        let (to_here, _) = peer_that(here.clone(), Arc::new(|_| None)).await;
        // The first replica sends a blob so slowly that it never arrives.
        let rate = Arc::new(Rate::new(1));
        let (to_there, _) = peer_that(there.clone(), Arc::new(move |_| Some(Arc::clone(&rate)))).await;
        let forwarder = Forwarder { connect: to_here, others: Arc::new(|| SOURCE.to_vec()) };
        let mut writer = there.writer(u64::MAX).unwrap().forwarded_by(forwarder);
        let bytes = bytes();
        let (first, rest) = bytes.split_at(2 * bytes.len() / 3);
        writer.write(first).unwrap();
        wait_until("the beginning arrives", || arrived(&here).is_some_and(|length| length >= PIECE as u64)).await;
        writer.write(rest).unwrap();
        let reference = writer.finish().unwrap();
        wait_until("all of it arrives", || arrived(&here) == Some(reference.size)).await;
        assert!(!here.contains(&reference.digest), "it has no name yet");
        Fetcher::new(here.clone(), to_there).fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(here.path(&reference.digest).unwrap()).unwrap() == bytes);
        wait_until("the transfer ends", || there.travelling().sent().is_empty()).await;
        assert!(here.travelling().arriving().is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_has_arrived_is_continued_from_where_it_ended() {
        let ((_one, there), (_two, here)) = (store(), store());
        let reference = {
            let mut writer = there.writer(u64::MAX).unwrap();
            writer.write(&bytes()).unwrap();
            writer.finish().unwrap()
        };
        let (to_there, connections) = peer_that(there.clone(), Arc::new(|_| None)).await;
        // A sender that has sent only the beginning.
        let (upload, watched) = watch::channel(UploadProgress { written: 0, digest: Some(reference.digest) });
        there.travelling().sent().insert(7, watched);
        let (claim, claimed) = oneshot::channel();
        here.travelling().arriving().insert(7, claim);
        let mut begun = Partial::unnamed(here.temporary_directory().join("forwarded-7")).unwrap();
        begun.write(&bytes()[..5_000_001], &here).unwrap();
        tokio::spawn(async move { claimed.await.unwrap().send(begun).unwrap() });
        Fetcher::new(here.clone(), to_there).fetch(reference, SOURCE).await.unwrap();
        assert!(std::fs::read(here.path(&reference.digest).unwrap()).unwrap() == bytes());
        assert_eq!(connections.load(std::sync::atomic::Ordering::Relaxed), 2, "the second one asks for the rest");
        drop(upload);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upload_that_is_given_up_leaves_nothing_behind() {
        let ((_one, there), (_two, here)) = (store(), store());
        let (to_here, _) = peer_that(here.clone(), Arc::new(|_| None)).await;
        let forwarder = Forwarder { connect: to_here, others: Arc::new(|| SOURCE.to_vec()) };
        for dropped in [false, true] {
            let mut writer = there.writer(u64::MAX).unwrap().forwarded_by(forwarder.clone());
            writer.write(&bytes()).unwrap();
            wait_until("it arrives", || arrived(&here) > Some(0)).await;
            if dropped {
                drop(writer);
            } else {
                // The client's write ends here, without a row that names the file.
                writer.finish().unwrap();
            }
            wait_until("it is deleted", || arrived(&here).is_none()).await;
            wait_until("nobody expects it", || here.travelling().arriving().is_empty()).await;
        }
    }
}
