//! The requests that take and restore backups.

use std::io::{self, BufRead, Read, Write};
use std::time::{Instant, SystemTime};

use bytes::{Buf as _, Bytes};
use d3b::api::LeftOut;
use d3b::archive::{ArchivedMember, Header};
use d3b::{BlobReference, CatalogueChange, Code, DatabaseName, Digest, IdempotencyKey, Operation, Problem};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::{Handle, Level, ReadOptions, WriteAnswer, WriteOptions, stopping};
use crate::apply::ApplierRequest;
use crate::backup::{self, BackupRequest, PreparedBackup, RestorePoint, RestoredFiles, Unpacked};
use crate::blocking::{BlockingTask, blocking};
use crate::replies::UnsentWrite;
use crate::snapshot::exchange::CopyPurpose;
use d3b_driver::WriteRequest;
use d3b_engine::reader::DatabasePage;

/// How many bytes of an archive are sent at once.
const PIECE: usize = 256 << 10;
/// How many pieces may wait for the client, or for the thread that unpacks an archive.
const PIECES_MAX: usize = 4;
/// How many files are offered to the other replicas at once.
const OFFERS_MAX: usize = 8;

/// A backup that is ready to be sent to a client.
pub struct BackupStream {
    prepared: PreparedBackup,
    place: OwnedSemaphorePermit,
}

impl BackupStream {
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.prepared.header
    }

    /// Returns the bytes of the archive. After an error the stream ends, and the archive is incomplete.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let (sender, mut receiver) = mpsc::channel(PIECES_MAX);
        drop(blocking(move || {
            let place = self.place;
            let pieces = io::BufWriter::with_capacity(PIECE, Pieces(sender.clone()));
            if let Err(error) = self.prepared.stream(pieces) {
                tracing::warn!(%error, "a backup broke off before its end");
                // The client may have gone away.
                drop(sender.blocking_send(Err(error)));
            }
            drop(place);
        }));
        futures_util::stream::poll_fn(move |context| receiver.poll_recv(context))
    }
}

/// A writer that sends its bytes to a channel.
struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes the bytes of an archive to the thread that unpacks it.
pub struct Intake {
    sender: mpsc::Sender<Bytes>,
    unpacked: BlockingTask<Result<Unpacked, Problem>>,
    _place: OwnedSemaphorePermit,
}

impl Intake {
    /// Takes the next bytes. Returns false if the thread needs no more of them, for example because the archive is
    /// damaged.
    pub async fn write(&mut self, bytes: Bytes) -> bool {
        self.sender.send(bytes).await.is_ok()
    }
}

/// A blocking reader of the bytes that come from a channel.
struct IncomingBytes {
    receiver: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Read for IncomingBytes {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let piece = self.fill_buf()?;
        let length = piece.len().min(buffer.len());
        buffer[..length].copy_from_slice(&piece[..length]);
        self.consume(length);
        Ok(length)
    }
}

impl BufRead for IncomingBytes {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.piece.is_empty() {
            match self.receiver.blocking_recv() {
                Some(piece) => self.piece = piece,
                None => break,
            }
        }
        Ok(&self.piece)
    }

    fn consume(&mut self, amount: usize) {
        self.piece.advance(amount);
    }
}

/// The result of a restore.
#[derive(Debug)]
pub struct RestoreAnswer {
    pub write: WriteAnswer,
    /// The cluster from which the backup was taken.
    pub cluster: String,
    /// The slot in that cluster's log whose state was restored.
    pub slot: u64,
    /// The log time at that slot, in milliseconds since 1970.
    pub time_ms: u64,
    /// The number of restored databases.
    pub databases: usize,
    /// The number of restored media files.
    pub media: usize,
    pub left_out: Vec<LeftOut>,
}

/// Takes and restores backups.
#[derive(Clone, Copy)]
pub struct BackupApi<'h> {
    pub(super) handle: &'h Handle,
}

impl BackupApi<'_> {
    /// Takes a backup. It contains every write that was acknowledged before this call. A damaged database is copied as it is,
    /// or left out by name, unless the backup must be `whole`.
    ///
    /// # Errors
    /// `database-fenced` if it must be whole, and a database is damaged on this replica; `overloaded` while this replica
    /// takes another backup; this replica cannot make a copy; or the cluster cannot answer.
    pub async fn take(self, whole: bool, deadline: Instant) -> Result<BackupStream, Problem> {
        self.handle.check_quarantine()?;
        let time = SystemTime::now();
        self.handle.read_index(deadline).await?;
        let place = self.handle.inner.limits.backup.begin();
        let place = place.ok_or_else(|| Problem::new(Code::Overloaded, "this replica is already taking a backup"))?;
        let (reply, source) = oneshot::channel();
        self.handle
            .parts()
            .applier_requests
            .try_send(ApplierRequest::Copy(CopyPurpose::Backup(reply)))
            .map_err(|_| Problem::new(Code::Overloaded, "too many copies are being taken"))?;
        let source = source.await.map_err(|_| stopping())?;
        self.handle.check_release()?;
        let members = self.handle.cluster();
        let about = BackupRequest {
            whole,
            time,
            cluster: members.cluster,
            members: members
                .replicas
                .into_iter()
                .map(|member| ArchivedMember { id: member.id, peer: member.peer, role: member.role })
                .collect(),
        };
        // `client` is dropped when the client gives up. The thread that makes the copies notices that and stops.
        let (abandoned, client) = oneshot::channel::<()>();
        let handle = self.handle.clone();
        let runtime = tokio::runtime::Handle::current();
        let others = self.handle.parts().other_replicas();
        let prepared = blocking(move || {
            let parts = handle.parts();
            let context = backup::BackupContext {
                log: &parts.log,
                blobs: &parts.blobs,
                fetch: &|reference| {
                    runtime.block_on(parts.fetcher.fetch(reference, &others)).map_err(|error| error.to_string())
                },
                applied: &|| parts.readers.progress().queued(),
                abandoned: &|| abandoned.is_closed(),
            };
            backup::prepare(source, about, &context)
        })
        .await?;
        drop(client);
        Ok(BackupStream { prepared: prepared?, place })
    }

    /// Begins to receive an archive. With `more`, archives of later backups follow directly after it, the oldest first.
    ///
    /// # Errors
    /// `exists` if this cluster already has a database, `overloaded` while this replica restores another backup.
    pub async fn begin_restore(
        self,
        more: bool,
        key: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<Intake, Problem> {
        let read = ReadOptions { level: Level::Linearizable, deadline, result_bytes_max: None };
        let databases = self.handle.databases().list(DatabasePage::default(), read).await?.databases;
        if !databases.is_empty() {
            // The client may repeat a request that has succeeded. Then it gets the first answer and not this error.
            let repeated = match key {
                Some(key) => {
                    self.handle.databases().request_outcome(DatabaseName::catalogue(), key.clone(), read).await.is_ok()
                }
                None => false,
            };
            if !repeated {
                return Err(not_empty(databases.len()));
            }
        }
        let place = self.handle.inner.limits.restore.begin();
        let place =
            place.ok_or_else(|| Problem::new(Code::Overloaded, "this replica is already restoring a backup"))?;
        let (sender, receiver) = mpsc::channel(PIECES_MAX);
        let blobs = self.handle.parts().blobs.clone();
        let unpacked = blocking(move || {
            let mut from = IncomingBytes { receiver, piece: Bytes::new() };
            let mut unpacked = Unpacked::first(&mut from, &blobs)?;
            if more {
                loop {
                    unpacked.later(&mut from)?;
                    if matches!(from.fill_buf(), Ok([])) {
                        return Ok(unpacked);
                    }
                }
            }
            match from.fill_buf() {
                Ok([]) => Ok(unpacked),
                Ok(_) | Err(_) => Err(Problem::new(Code::BadRequest, "there are more bytes after the archive")
                    .with_hint("log=true announces that archives of later backups follow")),
            }
        });
        Ok(Intake { sender, unpacked, _place: place })
    }

    /// Restores the received archive, if this cluster is still empty.
    ///
    /// # Errors
    /// The archive does not contain the wanted state; `exists` if the cluster is not empty; or the cluster cannot
    /// answer.
    pub async fn finish_restore(
        self,
        intake: Intake,
        point: RestorePoint,
        options: impl FnOnce(&Digest) -> Result<WriteOptions, Problem>,
    ) -> Result<RestoreAnswer, Problem> {
        let Intake { sender, unpacked, _place } = intake;
        drop(sender);
        let unpacked = unpacked.await??;
        let blobs = self.handle.parts().blobs.clone();
        // A repeated restore of the same archive must count as the same request, although the files that it makes may
        // differ in their bytes. So the identity of the request does not include these files.
        let identity = serde_json::to_vec(&(&unpacked.header, format!("{point:?}")));
        let identity = Digest::of(&identity.map_err(|error| Problem::new(Code::Internal, error.to_string()))?);
        let restored = blocking(move || backup::replay(&unpacked, point, &blobs)).await??;
        let RestoredFiles { manifest, reference, time_ms, left_out, kept } = restored;
        let options = options(&identity)?;
        let files: Vec<BlobReference> = manifest.files().chain(manifest.media.iter().copied()).collect();
        // With many files, the grace period of the first ones may be nearly over at the end. The second round renews
        // it, and is fast because the replicas have the files already.
        for _ in 0..2 {
            let offers = futures_util::stream::iter(files.clone()).map(Ok);
            offers.try_for_each_concurrent(OFFERS_MAX, |file| self.hold(file, options.deadline)).await?;
        }
        let write =
            self.handle.write(Operation::Catalogue(CatalogueChange::Restore { manifest: reference }), options).await?;
        drop(kept);
        Ok(RestoreAnswer {
            write,
            cluster: manifest.cluster,
            slot: manifest.slot.0,
            time_ms,
            databases: manifest.databases.len(),
            media: manifest.media.len(),
            left_out,
        })
    }

    /// Makes sure that a majority holds a blob. Each replica keeps it for its grace period.
    async fn hold(self, blob: BlobReference, deadline: Instant) -> Result<(), Problem> {
        let ticket = self.handle.ticket();
        let kept = self.handle.parts().keep_blob(&blob)?;
        let parts = self.handle.parts();
        let answer = parts.replies.expect_write(ticket, (Some(kept), None));
        let deadline = self.handle.parts().ticks(deadline);
        let request = WriteRequest { ticket, command: Bytes::new(), blob: Some(blob), deadline };
        let unsent = UnsentWrite { replies: &parts.replies, ticket };
        parts.send(d3b_driver::Event::Write(request))?;
        unsent.sent();
        match answer.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(failure)) => Err(Problem::new(Code::NoQuorum, failure.to_string())),
            Err(_) => Err(stopping()),
        }
    }
}

fn not_empty(databases: usize) -> Problem {
    Problem::new(Code::Exists, format!("this cluster is not empty: it has {databases} databases"))
        .with_hint("a backup is restored into a new cluster; nothing was changed")
}
