//! Streams one database from a peer into a local file, for a snapshot or a repair. The sender needs no copy on its disk.
//!
//! The receiver sends a [`Request`] with a hash of each block that its file already has, and the sender responds with
//! [`Frame`]s. Only the blocks that differ are sent, so an interrupted transfer resumes even if the database has changed since.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::ByteSize;
use d3b::fs::if_exists;
use d3b::{DatabaseId, Digest, Hasher, ReplicaId, Slot, SqliteVersion};
use d3b_driver::{DriverStatus, Phase};
use d3b_engine::snapshot::Listed;
use d3b_engine::{DatabaseError, Readers, SnapshotSource};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Semaphore, watch};
use xxhash_rust::xxh3::xxh3_64;

use super::PublishedSnapshot;
use crate::error::with_causes;
use crate::net::peer::{Connect, PeerStream, frame};
use crate::storage::blobs::BlobStore;
use crate::tasks::blocking::{NoResult, async_file, blocking};
use crate::tasks::throttle::RateLimiter;

/// The unit that is hashed and sent, in bytes. A multiple of every page size.
const BLOCK_BYTES: usize = 256 << 10;
/// Maximum number of hashes in a request, which covers 512 GiB. Later blocks are always sent.
const HASHES_MAX: usize = 2 << 20;
/// Maximum size of a request, and of a frame of the response, in bytes.
const REQUEST_BYTES_MAX: usize = 10 * HASHES_MAX + 1_024;
const FRAME_BYTES_MAX: usize = BLOCK_BYTES + (64 << 10);
/// The receiver syncs its file every this many bytes. One large sync at the end would delay log syncs.
const SYNC_BYTES: u64 = 8 << 20;
/// Maximum number of databases that a replica sends at a time.
pub(crate) const SENDING_MAX: usize = 4;
/// Interval between [`Frame::Working`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long either side waits for the other to send or accept a frame.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the sender works on one step. The longest checks the structure of the whole database.
const STEP_TIMEOUT: Duration = Duration::from_hours(6);

/// The state of a database that the receiver needs.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Wanted {
    /// One that contains every entry up to this slot.
    After(Slot),
    /// One that belongs to the published snapshot with this manifest.
    InSnapshot(Digest),
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    database: DatabaseId,
    wanted: Wanted,
    /// The hash of each block of the receiver's file.
    hashes: Vec<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Frame {
    /// The sender is waiting or checking the database. Allowed at any time.
    Working,
    /// The database has passed the check. Its blocks follow in order.
    Begin {
        size: u64,
        is_served: bool,
    },
    Block(Bytes),
    /// The receiver has this block.
    Unchanged,
    End(Received),
    Failed(TransferError),
}

/// Describes a complete file.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Received {
    /// The receiver must still verify this, see [`seal`].
    pub(crate) digest: Digest,
    /// The database's last applied slot.
    pub(crate) slot: Slot,
    /// The SQLite version that computed its indexes.
    pub(crate) sqlite: SqliteVersion,
}

#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum TransferError {
    /// The sender's copy is corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// The sender has an intact copy, but the receiver's disk has no space for it.
    #[error("not enough disk space for {} more", ByteSize(*bytes))]
    NoSpace {
        bytes: u64,
        /// Whether the database is in service on the sender. Otherwise the sender may give up its file too.
        is_served: bool,
    },
    #[error("{0}")]
    Other(String),
}

fn failed(cause: impl ToString) -> TransferError {
    TransferError::Other(cause.to_string())
}

impl From<DatabaseError> for TransferError {
    fn from(error: DatabaseError) -> TransferError {
        match error {
            DatabaseError::Corrupt(corruption) => TransferError::Corrupt(corruption.reason),
            error => failed(with_causes(&error)),
        }
    }
}

impl From<io::Error> for TransferError {
    fn from(error: io::Error) -> TransferError {
        DatabaseError::from(error).into()
    }
}

impl From<NoResult> for TransferError {
    fn from(error: NoResult) -> TransferError {
        failed(error)
    }
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> Result<(), TransferError> {
    let bytes = frame::encode(value);
    let sent = async { stream.write_all(&bytes).await.and(stream.flush().await) };
    Ok(tokio::time::timeout(IDLE_TIMEOUT, sent).await.map_err(io::Error::from)??)
}

async fn receive<T: serde::de::DeserializeOwned>(stream: &mut PeerStream, max: usize) -> Result<T, TransferError> {
    let received = tokio::time::timeout(IDLE_TIMEOUT, frame::read(stream, max, &mut Vec::new())).await;
    received.map_err(|_| failed(format!("the peer has sent nothing for {IDLE_TIMEOUT:?}")))?.map_err(failed)
}

/// Awaits `work`, and sends keepalives in the meantime.
async fn working<T>(stream: &mut PeerStream, work: impl Future<Output = T>) -> Result<T, TransferError> {
    let mut work = std::pin::pin!(work);
    let started_at = Instant::now();
    while started_at.elapsed() < STEP_TIMEOUT {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut work).await {
            Ok(output) => return Ok(output),
            Err(_) => send(stream, &Frame::Working).await?,
        }
    }
    Err(failed(format!("the peer has made no progress for {STEP_TIMEOUT:?}")))
}

/// Sends databases to other replicas.
pub(crate) struct DatabaseSender {
    pub(crate) readers: Readers,
    pub(crate) published: PublishedSnapshot,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) rate: RateLimiter,
    /// Has [`SENDING_MAX`] permits.
    pub(crate) permits: Arc<Semaphore>,
}

impl DatabaseSender {
    /// Serves the one request of a stream that the replica `peer` has opened.
    pub(crate) async fn serve(&self, peer: ReplicaId, mut stream: PeerStream) {
        let Ok(request) = receive::<Request>(&mut stream, REQUEST_BYTES_MAX).await else { return };
        let result = self.send_database(&request, &mut stream).await;
        if let (Err(TransferError::Corrupt(_)), Wanted::InSnapshot(manifest)) = (&result, request.wanted) {
            self.published.refuse(peer, Some(&manifest));
        }
        if let Err(error) = &result {
            tracing::warn!(%peer, database = %request.database, %error, recurring = true, "failed to send a database");
        }
        // The peer may be gone.
        let _ = send(&mut stream, &result.map_or_else(Frame::Failed, Frame::End)).await;
    }

    async fn send_database(&self, request: &Request, stream: &mut PeerStream) -> Result<Received, TransferError> {
        let permit = working(stream, Arc::clone(&self.permits).acquire_owned()).await?.map_err(failed)?;
        let (source, listed) = working(stream, self.find(request)).await??;
        let open = move || {
            let image = source.image(&listed)?;
            source.verify(&listed, &image)?;
            let slot = image.slot();
            let contents = image.into_contents()?;
            Ok::<_, DatabaseError>((contents, slot, source, listed, permit))
        };
        let (contents, slot, source, listed, _permit) = working(stream, blocking(open)).await???;
        let size = contents.size();
        let mut contents = async_file(contents, size);
        send(stream, &Frame::Begin { size, is_served: self.readers.pool.fenced(request.database).is_none() }).await?;
        let mut hasher = Hasher::new();
        for index in 0..size.div_ceil(BLOCK_BYTES as u64) as usize {
            if let Wanted::InSnapshot(manifest) = &request.wanted {
                self.published.fetched(manifest, Instant::now());
            }
            let known = request.hashes.get(index).copied();
            let read = move || {
                let mut block = vec![0; (size - hasher.length()).min(BLOCK_BYTES as u64) as usize];
                contents.read_exact(&mut block)?;
                hasher.update(&block);
                io::Result::Ok(((known != Some(xxh3_64(&block))).then_some(block), contents, hasher))
            };
            let block;
            (block, contents, hasher) =
                working(stream, blocking(read)).await??.map_err(|error| listed.blame(error.into()))?;
            let wait = self.rate.wait(block.as_ref().map_or(0, Vec::len) as u64, Instant::now());
            if !wait.is_zero() {
                working(stream, tokio::time::sleep(wait)).await?;
            }
            send(stream, &block.map_or(Frame::Unchanged, |block| Frame::Block(block.into()))).await?;
        }
        // Any of this may have changed during the transfer.
        source.check_trusted(&listed)?;
        self.find(request).await?;
        Ok(Received { digest: hasher.finish(), slot, sqlite: d3b_engine::release::own() })
    }

    /// Finds the source of a database, if this replica may send it now.
    async fn find(&self, request: &Request) -> Result<(Arc<SnapshotSource>, Listed), TransferError> {
        let id = request.database;
        let status = Arc::clone(&self.status.borrow());
        if matches!(status.phase, Phase::Quarantined { .. }) {
            return Err(failed("the peer is quarantined"));
        }
        match request.wanted {
            Wanted::After(slot) => {
                let readers = self.readers.clone();
                let found = blocking(move || readers.images.repair_source(id, slot)).await?;
                let (source, listed) =
                    found.ok_or_else(|| failed("the peer does not have the database yet, or is repairing it too"))?;
                Ok((Arc::new(source), listed))
            }
            Wanted::InSnapshot(manifest) => {
                let offer = self.published.offer(&status, &self.readers).filter(|it| it.reference.digest == manifest);
                let offer = offer.ok_or_else(|| failed("the peer has withdrawn the snapshot"))?;
                let database =
                    offer.manifest.database(id).ok_or_else(|| failed("the snapshot has no such database"))?;
                Ok((Arc::clone(&offer.source), Listed { id, name: database.name.clone() }))
            }
        }
    }
}

/// Fetches databases from other replicas.
#[derive(Clone)]
pub(crate) struct DatabaseFetcher {
    pub(crate) connect: Connect,
    pub(crate) blobs: BlobStore,
}

impl DatabaseFetcher {
    /// Makes the file `to` a durable copy of a database, reusing any blocks that it has. Calls `progress` with the number of
    /// finished bytes.
    ///
    /// # Errors
    ///
    /// See [`TransferError`]. The file is kept for the next attempt.
    pub(crate) async fn fetch(
        &self,
        from: ReplicaId,
        database: DatabaseId,
        wanted: Wanted,
        to: PathBuf,
        progress: impl Fn(u64),
    ) -> Result<Received, TransferError> {
        let path = to.clone();
        let hashes = blocking(move || hash_blocks(&path)).await??;
        let mut stream = (self.connect)(from).await?;
        send(&mut stream, &Request { database, wanted, hashes }).await?;
        let Frame::Begin { size, is_served } = next_frame(&mut stream).await? else { return Err(unexpected()) };
        let blobs = self.blobs.clone();
        let file = Arc::new(async_file(blocking(move || open(&to, size, is_served, &blobs)).await??, size));
        let mut unsynced = 0;
        for offset in (0..size).step_by(BLOCK_BYTES) {
            progress(offset);
            let block = match next_frame(&mut stream).await? {
                Frame::Unchanged => continue,
                Frame::Block(block) if block.len() as u64 == (size - offset).min(BLOCK_BYTES as u64) => block,
                _ => return Err(unexpected()),
            };
            unsynced = unsynced % SYNC_BYTES + block.len() as u64;
            let file = Arc::clone(&file);
            let blobs = self.blobs.clone();
            let write = move || {
                if offset >= file.metadata()?.len() {
                    blobs.space()?.for_file(0)?;
                }
                file.write_all_at(&block, offset)?;
                if unsynced >= SYNC_BYTES { file.sync_data() } else { Ok(()) }
            };
            blocking(write).await??;
        }
        let Frame::End(received) = next_frame(&mut stream).await? else { return Err(unexpected()) };
        blocking(move || file.sync_all()).await??;
        Ok(received)
    }
}

fn unexpected() -> TransferError {
    failed("the peer has sent an unexpected frame")
}

/// Returns the next frame that is neither a keepalive nor a failure.
async fn next_frame(stream: &mut PeerStream) -> Result<Frame, TransferError> {
    let started_at = Instant::now();
    while started_at.elapsed() < 2 * STEP_TIMEOUT {
        match receive(stream, FRAME_BYTES_MAX).await? {
            Frame::Working => {}
            Frame::Failed(error) => return Err(error),
            frame => return Ok(frame),
        }
    }
    Err(unexpected())
}

fn hash_blocks(path: &Path) -> io::Result<Vec<u64>> {
    let Some(file) = if_exists(File::open(path))? else { return Ok(Vec::new()) };
    let mut hashes = Vec::new();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    while hashes.len() < HASHES_MAX && (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
        hashes.push(xxh3_64(&block));
        block.clear();
    }
    Ok(hashes)
}

/// Opens a file that will have `size` bytes. Fails early rather than after nearly filling the disk.
fn open(path: &Path, size: u64, is_served: bool, blobs: &BlobStore) -> Result<File, TransferError> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    match size.saturating_sub(file.metadata()?.len()) {
        0 => file.set_len(size)?,
        bytes => blobs.space()?.for_file(bytes).map_err(|_| TransferError::NoSpace { bytes, is_served })?,
    }
    Ok(file)
}

/// Verifies a fetched file, and creates its page checksums. A corrupt file is deleted, so that no block of it is reused. Blocks.
pub(crate) fn seal(path: &Path, digest: &Digest) -> io::Result<()> {
    let sealed = d3b_engine::checksum::seal(path, path, digest).and_then(|()| d3b_engine::checksum::sync(path));
    sealed.inspect_err(|error| {
        if error.kind() == io::ErrorKind::InvalidData {
            d3b_engine::checksum::discard(path);
        }
    })
}
