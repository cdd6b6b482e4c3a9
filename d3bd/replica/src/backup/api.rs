//! The requests that take and restore backups.

use std::io::{self, BufRead, Read, Write};
use std::time::{Duration, Instant, SystemTime};

use bytes::{Buf as _, Bytes};
use d3b::access::Accounts;
use d3b::api::LeftOut;
use d3b::api::access::{AccountInfo, CredentialList};
use d3b::api::backup::BackupStatus;
use d3b::{ApiError, BlobReference, CatalogueChange, Code, DatabaseName, Digest, IdempotencyKey, Operation, Slot};
use d3b_backup::archive::{ArchivedMember, Header};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::api::{Handle, Level, ReadOptions, WriteAnswer, WriteOptions, stopping};
use crate::apply::ApplierRequest;
use crate::backup::{self, BackupRequest, PreparedBackup, RestoreWish, RestoredFiles, StagedFiles, Unpacked};
use crate::storage::snapshot::exchange::{BackupSource, CopyPurpose};
use crate::tasks::blocking::{BlockingTask, blocking};
use crate::tasks::event_loop::replies::UnsentWrite;
use d3b_backup::repository::Repository;
use d3b_driver::WriteRequest;
use d3b_engine::reader::{DatabasePage, Demand};

/// How many bytes of an archive are sent at once.
const PIECE: usize = 256 << 10;
/// How many pieces may wait for the client, or for the thread that unpacks an archive.
const PIECES_MAX: usize = 4;
/// How many files are offered to the other replicas at once.
const OFFERS_MAX: usize = 8;

/// The most media files of a single restored database. Its entry lists them.
const MEDIA_MAX: usize = 200_000;
/// For how long an interrupted restore can go on.
const STAGED_MAX: Duration = Duration::from_secs(86_400);

/// How long a replica that stops waits for the continuous backup, and how often it looks.
const UPLOAD_WAIT: Duration = Duration::from_secs(4);
const UPLOAD_LOOK: Duration = Duration::from_millis(50);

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
    wish: RestoreWish,
    sender: mpsc::Sender<Bytes>,
    unpacked: BlockingTask<Result<Unpacked, ApiError>>,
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
    /// The backup's credentials that are valid again.
    pub revived: CredentialList,
    /// The backup's credentials that were not restored.
    pub skipped: CredentialList,
    /// Databases that were restored from a copy that the backup marks as corrupt.
    pub unverified: Vec<LeftOut>,
}

/// Takes and restores backups.
#[derive(Clone, Copy)]
pub struct BackupApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl Handle {
    pub fn backups(&self) -> BackupApi<'_> {
        BackupApi { handle: self }
    }
}

impl BackupApi<'_> {
    /// Takes a backup. It contains every write that was acknowledged before this call. A damaged database is copied as it is,
    /// or left out by name, unless the backup must be `whole`.
    ///
    /// # Errors
    /// `database-fenced` if it must be whole, and a database is damaged on this replica; `overloaded` while this replica
    /// takes another backup; this replica cannot make a copy; or the cluster cannot answer.
    pub async fn take(self, whole: bool, deadline: Instant) -> Result<BackupStream, ApiError> {
        self.handle.check_quarantine()?;
        let time = SystemTime::now();
        self.handle.read_index(deadline).await?;
        let place = self.handle.inner.limits.backup.begin();
        let place = place.ok_or_else(|| ApiError::new(Code::Overloaded, "this replica is already taking a backup"))?;
        let (source, about) = self.begin(whole, time).await?;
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
                applied: &|| parts.readers.progress().queued(),
                abandoned: &|| abandoned.is_closed(),
            };
            let fetch = |blob| runtime.block_on(parts.fetcher.secure(blob, &others)).map_err(|error| error.to_string());
            backup::prepare(source, about, &context, &fetch)
        })
        .await?;
        drop(client);
        Ok(BackupStream { prepared: prepared?, place })
    }

    /// Waits for the checkpoint with which a backup begins.
    pub(crate) async fn begin(self, whole: bool, time: SystemTime) -> Result<(BackupSource, BackupRequest), ApiError> {
        let (reply, source) = oneshot::channel();
        self.handle
            .parts()
            .applier_requests
            .try_send(ApplierRequest::Copy(CopyPurpose::Backup(reply)))
            .map_err(|_| ApiError::new(Code::Overloaded, "too many copies are being taken"))?;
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
        Ok((source, about))
    }

    /// Waits a moment until the continuous backup has the entries of this log, unless it is late anyway. A follower waits,
    /// too, because the leader needs a majority to upload. It may not know yet that its last entries are chosen.
    pub async fn wait_for_upload(self) {
        let newest = self.handle.parts().log.last().0;
        let deadline = Instant::now() + UPLOAD_WAIT;
        let is_near = |backup: BackupStatus| !backup.is_late() && backup.slot < Some(newest);
        while self.handle.parts().backup.status().is_some_and(is_near) && Instant::now() < deadline {
            tokio::time::sleep(UPLOAD_LOOK).await;
        }
    }

    /// Reads the store of the continuous backup, on a thread that may block.
    ///
    /// # Errors
    /// `precondition` without `backup.url`, or if the store fails; `overloaded` while another request reads it.
    pub async fn on_store<T: Send + 'static>(
        self,
        read: impl FnOnce(&Repository) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let Some(settings) = &self.handle.parts().backup.settings else {
            return Err(ApiError::new(Code::Precondition, "this replica makes no continuous backups")
                .with_hint("set backup.url, or give d3bctl the URL of a store"));
        };
        let repository = settings.repository(self.handle.cluster().cluster);
        let place = crate::api::place(&self.handle.inner.limits.stores, None).await?;
        blocking(move || (read(&repository), place).0).await?
    }

    /// Keeps a file for a restore, until the restore ends or [`STAGED_MAX`] after the last call. Returns whether it is here.
    pub fn stage(self, digest: Digest) -> bool {
        let blobs = &self.handle.parts().blobs;
        let kept = blobs.keep(&digest);
        let is_here = blobs.contains(&digest);
        let weak = std::sync::Arc::downgrade(&self.handle.inner.staged);
        let mut staged = self.handle.inner.staged.lock().expect("no panic while held");
        staged.files.extend(is_here.then_some((digest, kept)));
        staged.expiry = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(STAGED_MAX).await;
            weak.upgrade().inspect(|staged| staged.lock().expect("no panic while held").files.clear());
        })));
        is_here
    }

    /// Begins to receive an archive, or takes the files of a [`d3b_backup::archive::StagedRestore`] with the digest `staged`.
    /// With `more`, archives of later backups follow directly after it, the oldest first.
    ///
    /// # Errors
    /// `exists` if this cluster already has a database, `overloaded` while this replica restores another backup.
    pub async fn begin_restore(
        self,
        wish: RestoreWish,
        (staged, more): (Option<Digest>, bool),
        key: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<Intake, ApiError> {
        let read = ReadOptions { level: Level::Linearizable, deadline, result_bytes_max: None };
        wish.database.iter().flat_map(|(old, new)| [old, new]).try_for_each(crate::api::databases::refuse_catalogue)?;
        let only = wish.database.iter().map(|(_, name)| name.clone()).collect();
        let databases =
            self.handle.databases().list(DatabasePage { only, ..DatabasePage::default() }, read).await?.databases;
        if !databases.is_empty() {
            // The client may repeat a request that has succeeded. Then it gets the first answer and not this error.
            let repeated = match key {
                Some(key) => {
                    self.handle.databases().request_outcome(DatabaseName::catalogue(), key.clone(), read).await.is_ok()
                }
                None => false,
            };
            if !repeated {
                return Err(match &wish.database {
                    Some((_, name)) => ApiError::new(Code::Exists, format!("there is a database {name} already")),
                    None => not_empty(databases.len()),
                });
            }
        }
        let place = self.handle.inner.limits.restore.begin();
        let place =
            place.ok_or_else(|| ApiError::new(Code::Overloaded, "this replica is already restoring a backup"))?;
        let (sender, receiver) = mpsc::channel(PIECES_MAX);
        let blobs = self.handle.parts().blobs.clone();
        let unpacked = blocking(move || {
            if let Some(list) = staged {
                return Unpacked::staged(&list, &blobs);
            }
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
                Ok(_) | Err(_) => Err(ApiError::new(Code::BadRequest, "there are more bytes after the archive")
                    .with_hint("log=true announces that archives of later backups follow")),
            }
        });
        Ok(Intake { wish, sender, unpacked, _place: place })
    }

    /// Restores the received archive, if this cluster is still empty.
    ///
    /// # Errors
    /// The archive does not contain the wanted state; `exists` if the cluster is not empty; or the cluster cannot
    /// answer.
    pub async fn finish_restore(
        self,
        intake: Intake,
        options: impl FnOnce(&Digest) -> Result<WriteOptions, ApiError>,
    ) -> Result<RestoreAnswer, ApiError> {
        let Intake { wish, sender, unpacked, _place } = intake;
        drop(sender);
        let unpacked = unpacked.await??;
        let blobs = self.handle.parts().blobs.clone();
        // A repeated restore of the same archive must count as the same request, although the files that it makes may
        // differ in their bytes. So the identity of the request does not include these files.
        let identity = serde_json::to_vec(&(&unpacked.header, format!("{wish:?}")));
        let identity = Digest::of(&identity.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?);
        let name = wish.database.as_ref().map(|(_, name)| name.clone());
        let restored = blocking(move || backup::replay(&unpacked, &wish, &blobs)).await??;
        let RestoredFiles { manifest, reference, time_ms, owner, accounts, left_out, unverified, kept } = restored;
        let is_whole_cluster = name.is_none();
        let change = match (name, manifest.databases.first()) {
            (None, _) => CatalogueChange::Restore { manifest: reference },
            (Some(_), Some(_)) if manifest.media.len() > MEDIA_MAX => {
                return Err(ApiError::new(
                    Code::TooLarge,
                    format!("the database has more than {MEDIA_MAX} media files"),
                )
                .with_hint("restore all databases into a new cluster"));
            }
            (Some(name), Some(only)) => {
                // Another account with the old owner's name must not become the owner.
                let is_same_owner = self.handle.accounts().await?.agree_on(&accounts, &owner);
                let owner = if is_same_owner { owner } else { String::new() };
                let file_id = crate::api::databases::file_id(&name);
                let media = manifest.media.clone();
                CatalogueChange::RestoreDatabase { name, owner, file_id, blob: only.file, media }
            }
            (Some(_), None) => {
                let problem = left_out.first().map_or("", |it| &it.problem);
                return Err(ApiError::new(Code::DigestMismatch, format!("the database cannot be restored: {problem}")));
            }
        };
        let options = options(&identity)?;
        let files: Vec<BlobReference> = manifest.files().chain(manifest.media.iter().copied()).collect();
        // With many files, the grace period of the first ones may be nearly over at the end. The second round renews
        // it, and is fast because the replicas have the files already.
        for _ in 0..2 {
            let offers = futures_util::stream::iter(files.clone()).map(Ok);
            offers.try_for_each_concurrent(OFFERS_MAX, |file| self.hold(file, options.deadline)).await?;
        }
        let deadline = options.deadline;
        let write = self.handle.write(Operation::Catalogue(change), options).await?;
        drop(kept);
        *self.handle.inner.staged.lock().expect("no panic while held") = StagedFiles::default();
        let (revived, skipped) = if is_whole_cluster {
            self.handle.wait(Demand::Accounts, write.slot, deadline).await?;
            list_credentials(&accounts, &*self.handle.accounts().await?, write.slot)
        } else {
            Default::default()
        };
        Ok(RestoreAnswer {
            revived,
            skipped,
            write,
            cluster: manifest.cluster,
            slot: manifest.slot.0,
            time_ms,
            databases: manifest.databases.len(),
            media: manifest.media.len(),
            left_out,
            unverified,
        })
    }

    /// Makes sure that a majority holds a blob. Each replica keeps it for its grace period.
    async fn hold(self, blob: BlobReference, deadline: Instant) -> Result<(), ApiError> {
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
            Ok(Err(failure)) => Err(ApiError::new(Code::NoQuorum, failure.to_string())),
            Err(_) => Err(stopping()),
        }
    }
}

/// Splits a backup's credentials into those that the restore at `slot` has revived, and those that it has skipped.
fn list_credentials(backup: &Accounts, current: &Accounts, slot: Slot) -> (CredentialList, CredentialList) {
    let mut revived = CredentialList::default();
    let mut skipped = CredentialList::default();
    let mut accounts: Vec<_> = backup.by_name.iter().collect();
    accounts.sort_by_key(|(name, _)| *name);
    for (name, account) in accounts {
        let is_revived = current.by_name.get(name).is_some_and(|account| account.slot == slot);
        let list = if is_revived { &mut revived } else { &mut skipped };
        list.accounts.push(AccountInfo::new(name, account));
    }
    let now_ms = d3b::time::now_ms();
    let mut tokens: Vec<_> = backup.tokens.values().collect();
    tokens.sort_by_key(|token| (&token.new.account, &token.new.id));
    for token in tokens {
        if current.tokens.get(&token.new.secret).is_some_and(|token| token.slot == slot) {
            revived.tokens.push(token.into());
        } else if !token.new.is_session && !token.new.proof().has_expired(now_ms) {
            skipped.tokens.push(token.into());
        }
    }
    (revived, skipped)
}

fn not_empty(databases: usize) -> ApiError {
    ApiError::new(Code::Exists, format!("this cluster is not empty: it has {databases} databases"))
        .with_hint("a backup is restored into a new cluster; nothing was changed")
}
