//! The API for taking and restoring backups.

use std::collections::HashMap;
use std::io::{self, BufRead, Read, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use bytes::{Buf as _, Bytes};
use d3b::access::Accounts;
use d3b::api::CorruptDatabase;
use d3b::api::access::{AccountInfo, CredentialList};
use d3b::lineage::RestoreOrigin;
use d3b::restore::RestorePoint;
use d3b::{
    ApiError, BlobReference, CatalogueChange, CatalogueOperation, Code, DatabaseName, Digest, IdempotencyKey,
    Operation, Slot,
};
use d3b_backup::archive::{ArchivedMember, Header};
use d3b_backup::repository::Repository;
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_engine::reader::{DatabasePage, Demand};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::apply::{ApplierRequest, ApplierRequests};
use crate::backup::download::download;
use crate::backup::{self, BackupRequest, PreparedBackup, RestoreTarget, RestoredFiles, Unpacked};
use crate::services::catalogue::databases::{Databases, fence_catalogue, file_id};
use crate::services::catalogue::quotas::Quotas;
use crate::services::cluster::backup_status::BackupState;
use crate::services::cluster::maintenance::within;
use crate::services::cluster::status::ClusterView;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::client::acquire_permit;
use crate::services::request::options::{ReadOptions, WriteOptions};
use crate::services::writes::{WriteResponse, Writes};
use crate::storage::blobs::{BlobPin, BlobStore, Fetcher};
use crate::storage::copies::OneAtATime;
use crate::storage::log::LogReader;
use crate::storage::snapshot::exchange::{BackupSource, CopyPurpose};
use crate::tasks::blocking::{BlockingTask, blocking};
use crate::tasks::fair_share::PermitPool;

/// Number of archive bytes to send at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of chunks buffered for the client or the unpacking thread.
const CHUNKS_MAX: usize = 4;
/// Maximum number of files offered to other replicas concurrently.
pub(super) const OFFERS_MAX: usize = 8;

/// Maximum number of media files when restoring a single database, because its log entry lists them all.
pub(super) const MEDIA_MAX: usize = 200_000;
/// How long an interrupted restore can be resumed.
const STAGED_MAX: Duration = Duration::from_secs(86_400);

/// How long a download waits for the checkpoint that tells it which writes were skipped.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
/// How many checkpoints it requests. One may leave out a slow database.
const CHECKPOINTS_MAX: usize = 3;

/// How long to wait for the continuous backup during shutdown.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(4);

/// A backup that is ready to be sent to a client.
pub struct BackupStream {
    prepared: PreparedBackup,
    permit: OwnedSemaphorePermit,
}

impl BackupStream {
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.prepared.header
    }

    /// Streams the archive. An error ends the stream and leaves the archive incomplete.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let (sender, mut receiver) = mpsc::channel(CHUNKS_MAX);
        drop(blocking(move || {
            let permit = self.permit;
            let writer = io::BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender.clone()));
            if let Err(error) = self.prepared.stream(writer) {
                tracing::warn!(%error, "backup stream aborted");
                // The client may have disconnected.
                drop(sender.blocking_send(Err(error)));
            }
            drop(permit);
        }));
        futures_util::stream::poll_fn(move |context| receiver.poll_recv(context))
    }
}

/// A writer that sends its bytes to a channel.
struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Where a restore reads the backup.
#[derive(Debug, Clone, Copy)]
pub enum RestoreSource {
    /// An uploaded archive. If `more` is set, archives of later backups follow it, oldest first.
    Archive { more: bool },
    /// The files of the [`d3b_backup::archive::StagedRestore`] with this digest.
    Staged(Digest),
    /// This cluster's continuous backup. Only for a single database.
    Own,
}

/// Feeds an incoming archive to the thread that unpacks it.
pub struct RestoreUpload {
    target: RestoreTarget,
    sender: mpsc::Sender<Bytes>,
    unpacked: BlockingTask<Result<Unpacked, ApiError>>,
    _permit: OwnedSemaphorePermit,
}

impl RestoreUpload {
    /// Appends bytes. Returns `false` if the unpacker has stopped, for example because the archive is corrupt.
    pub async fn write(&mut self, bytes: Bytes) -> bool {
        self.sender.send(bytes).await.is_ok()
    }
}

/// A blocking reader over a channel of bytes.
struct ChannelReader {
    receiver: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let chunk = self.fill_buf()?;
        let length = chunk.len().min(buffer.len());
        buffer[..length].copy_from_slice(&chunk[..length]);
        self.consume(length);
        Ok(length)
    }
}

impl BufRead for ChannelReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.chunk.is_empty() {
            match self.receiver.blocking_recv() {
                Some(chunk) => self.chunk = chunk,
                None => break,
            }
        }
        Ok(&self.chunk)
    }

    fn consume(&mut self, amount: usize) {
        self.chunk.advance(amount);
    }
}

/// The result of a restore.
#[derive(Debug)]
pub struct RestoreResponse {
    pub write: WriteResponse,
    /// The cluster from which the backup was taken.
    pub cluster: String,
    /// The restored slot in that cluster's log.
    pub slot: u64,
    /// Log time at that slot, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The number of restored databases.
    pub databases: usize,
    /// The number of restored media files.
    pub media: usize,
    pub left_out: Vec<CorruptDatabase>,
    /// The backup's credentials that are valid again.
    pub revived: CredentialList,
    /// The backup's credentials that were not restored.
    pub skipped: CredentialList,
    /// Databases that were restored from a copy that the backup marks as corrupt, or despite a fingerprint mismatch.
    pub unverified: Vec<CorruptDatabase>,
}

/// Takes backups, and reads the continuous backup.
pub struct Backups {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) cluster: Arc<ClusterView>,
    pub(crate) backup: Arc<BackupState>,
    pub(crate) log: LogReader,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) applier: ApplierRequests,
    /// Requests that read from the backup store.
    pub(crate) stores: PermitPool,
    pub(crate) taking: OneAtATime,
}

impl Backups {
    /// Takes a backup that contains every write acknowledged before this call. Unless `whole` is set, a corrupt
    /// database is copied as is, or omitted and listed in the header.
    ///
    /// # Errors
    ///
    /// Returns `database-fenced` if `whole` is set and a local database is corrupt, or `overloaded` if a backup is
    /// already running. Also fails if a copy cannot be made or the cluster is unavailable.
    pub async fn take(self: &Arc<Self>, whole: bool, deadline: Instant) -> Result<BackupStream, ApiError> {
        self.driver.check_quarantine()?;
        let time = SystemTime::now();
        self.reads.read_index(deadline).await?;
        let permit = self.taking.begin();
        let permit =
            permit.ok_or_else(|| ApiError::new(Code::Overloaded, "this replica is already taking a backup"))?;
        let (source, request) = self.begin(whole, time).await?;
        // `client` is dropped if the client disconnects, which stops the copying thread.
        let (abandoned, client) = oneshot::channel::<()>();
        let backups = Arc::clone(self);
        let runtime = tokio::runtime::Handle::current();
        let others = self.driver.other_replicas();
        let prepared = blocking(move || {
            let Backups { log, blobs, reads, fetcher, .. } = &*backups;
            let context =
                backup::BackupContext { log, blobs, readers: &reads.readers, abandoned: &|| abandoned.is_closed() };
            let fetch = |blob| runtime.block_on(fetcher.secure(blob, &others)).map_err(|error| error.to_string());
            backup::prepare(source, request, &context, &fetch)
        })
        .await?;
        drop(client);
        Ok(BackupStream { prepared: prepared?, permit })
    }

    /// Waits for the checkpoint that starts a backup.
    pub(crate) async fn begin(&self, whole: bool, time: SystemTime) -> Result<(BackupSource, BackupRequest), ApiError> {
        let source = self.applier.ask(|reply| ApplierRequest::Copy(CopyPurpose::Backup(reply))).await?;
        self.driver.check_release()?;
        let members = self.cluster.describe();
        let request = BackupRequest {
            whole,
            time,
            cluster: members.cluster,
            members: members
                .replicas
                .into_iter()
                .map(|member| ArchivedMember { id: member.id, peer: member.peer, role: member.role })
                .collect(),
        };
        Ok((source, request))
    }

    /// Briefly waits for the continuous backup to catch up with the local log, unless it is already lagging.
    ///
    /// Followers wait too, because the leader needs a majority in order to upload. A follower may not yet know that its
    /// last entries are chosen.
    pub async fn wait_for_upload(&self) {
        self.backup.wait_for(self.log.last(), Instant::now() + UPLOAD_TIMEOUT).await;
    }

    /// Runs `read` against the continuous backup store on a blocking thread.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if `backup.url` is not set or the store fails, or `overloaded` if too many requests are
    /// reading it.
    pub async fn on_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Repository) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let Some(settings) = &self.backup.settings else {
            return Err(ApiError::new(Code::Precondition, "continuous backup is not configured on this replica")
                .with_hint("set backup.url, or pass the store's URL to d3bctl"));
        };
        let repository = settings.repository(self.cluster.describe().cluster);
        let permit = acquire_permit(&self.stores, None).await?;
        blocking(move || (read(&repository), permit).0).await?
    }

    /// Downloads the part of this cluster's continuous backup that `plan` needs.
    pub(super) async fn download(&self, mut plan: RestorePlan) -> Result<Unpacked, ApiError> {
        plan.voided.extend(self.driver.status.borrow().voided.slots().map(|slot| slot.0));
        let from = Slot(plan.snapshot.header.from);
        let to = Slot(plan.slot);
        let skipped_writes = || self.reads.look_up(move |readers| readers.catalogue.skipped_writes(from, to));
        let mut skipped = skipped_writes().await?;
        for _ in 0..CHECKPOINTS_MAX {
            if skipped.is_some() {
                break;
            }
            within(Instant::now() + CHECKPOINT_TIMEOUT, self.applier.ask(ApplierRequest::Checkpoint)).await?;
            skipped = skipped_writes().await?;
        }
        let blobs = self.blobs.clone();
        self.on_store(move |_| download(&plan, skipped.as_ref(), &blobs)).await
    }
}

/// Files that a client has uploaded for a restore.
#[derive(Default)]
pub(crate) struct StagedFiles {
    files: HashMap<Digest, BlobPin>,
    /// The task that unpins them after a timeout.
    expiry: Option<AbortOnDropHandle<()>>,
}

/// Restores backups.
pub struct Restores {
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) databases: Arc<Databases>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) blobs: BlobStore,
    pub(crate) staged: Arc<Mutex<StagedFiles>>,
    pub(crate) restoring: OneAtATime,
}

impl Restores {
    /// Pins a file until the restore finishes, or until [`STAGED_MAX`] after the last call. Returns whether the file is
    /// present.
    pub fn stage(&self, digest: Digest) -> bool {
        let blobs = &self.blobs;
        let pin = blobs.pin(&digest);
        let is_here = blobs.contains(&digest);
        let weak = std::sync::Arc::downgrade(&self.staged);
        let mut staged = self.staged.lock().expect("mutex poisoned");
        staged.files.extend(is_here.then_some((digest, pin)));
        staged.expiry = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(STAGED_MAX).await;
            weak.upgrade().inspect(|staged| staged.lock().expect("mutex poisoned").files.clear());
        })));
        is_here
    }

    /// Starts reading a backup.
    ///
    /// # Errors
    ///
    /// Returns `exists` if the cluster already has a database, or `overloaded` if a restore is already running.
    pub async fn begin_restore(
        &self,
        target: RestoreTarget,
        source: RestoreSource,
        key: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<RestoreUpload, ApiError> {
        let read = ReadOptions::linearizable(deadline);
        target.database.iter().flat_map(|(old, new)| [old, new]).try_for_each(fence_catalogue)?;
        let only = target.database.iter().map(|(_, name)| name.clone()).collect();
        let databases = self.databases.list(DatabasePage { only, ..DatabasePage::default() }, read).await?.databases;
        if !databases.is_empty() {
            // A retry of a successful request gets the original result instead of this error.
            let repeated = match key {
                Some(key) => self.databases.request_outcome(DatabaseName::catalogue(), key.clone(), read).await.is_ok(),
                None => false,
            };
            if !repeated {
                return Err(match &target.database {
                    Some((_, name)) => ApiError::new(Code::Exists, format!("database {name} already exists")),
                    None => not_empty(databases.len()),
                });
            }
        }
        let permit = self.restoring.begin();
        let permit =
            permit.ok_or_else(|| ApiError::new(Code::Overloaded, "this replica is already restoring a backup"))?;
        let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
        let blobs = self.blobs.clone();
        if let RestoreSource::Own = source {
            let Some((db, _)) = target.database.clone() else {
                return Err(ApiError::new(
                    Code::BadRequest,
                    "only a single database can be restored from this cluster's own backup",
                ));
            };
            let point = target.point;
            let plan = move |repository: &Repository| {
                Inventory::read(repository)?.plan(point, Some(db.as_str()), d3b::time::now_ms())
            };
            let plan = self.backups.on_store(plan).await?;
            let unpacked = self.backups.download(plan).await;
            let target = RestoreTarget { point: RestorePoint::End, ..target };
            return Ok(RestoreUpload { target, sender, unpacked: blocking(|| unpacked), _permit: permit });
        }
        let unpacked = blocking(move || {
            if let RestoreSource::Staged(list) = source {
                return Unpacked::staged(&list, &blobs);
            }
            let mut from = ChannelReader { receiver, chunk: Bytes::new() };
            let mut unpacked = Unpacked::first(&mut from, &blobs)?;
            if let RestoreSource::Archive { more: true } = source {
                loop {
                    unpacked.later(&mut from)?;
                    if matches!(from.fill_buf(), Ok([])) {
                        return Ok(unpacked);
                    }
                }
            }
            match from.fill_buf() {
                Ok([]) => Ok(unpacked),
                Ok(_) | Err(_) => Err(ApiError::new(Code::BadRequest, "unexpected data after the end of the archive")
                    .with_hint("use log=true if archives of later backups follow")),
            }
        });
        Ok(RestoreUpload { target, sender, unpacked, _permit: permit })
    }

    /// Restores the received archive.
    ///
    /// # Errors
    ///
    /// Returns `exists` if the cluster is no longer empty. Also fails if the archive does not cover the requested
    /// recovery point, or if the cluster is unavailable.
    pub async fn finish_restore(
        &self,
        upload: RestoreUpload,
        options: impl FnOnce(&Digest) -> Result<WriteOptions, ApiError>,
    ) -> Result<RestoreResponse, ApiError> {
        let RestoreUpload { target, sender, unpacked, _permit } = upload;
        drop(sender);
        let unpacked = unpacked.await??;
        let blobs = self.blobs.clone();
        // A retried restore must count as the same request even though the files it produces may differ byte for byte,
        // so the request digest excludes them.
        let identity = serde_json::to_vec(&(&unpacked.header, format!("{target:?}")));
        let identity = Digest::of(&identity.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?);
        let name = target.database.as_ref().map(|(_, name)| name.clone());
        let restored = blocking(move || backup::replay(&unpacked, &target, &blobs)).await??;
        let RestoredFiles { manifest, reference, time_ms, owner, accounts, left_out, unverified, pins } = restored;
        let is_whole_cluster = name.is_none();
        let change = match (name, manifest.databases.first()) {
            (None, _) => CatalogueOperation::Restore { manifest: reference },
            (Some(_), Some(_)) if manifest.media.len() > MEDIA_MAX => {
                return Err(ApiError::new(
                    Code::TooLarge,
                    format!("the database has more than {MEDIA_MAX} media files"),
                )
                .with_hint("restore all databases into a new cluster"));
            }
            (Some(name), Some(only)) => {
                // Another account with the old owner's name must not become the owner.
                let is_same_owner = self.reads.accounts().await?.agree_on(&accounts, &owner);
                let owner = if is_same_owner { owner } else { String::new() };
                let file_id = file_id(&name);
                let media = manifest.media.clone();
                CatalogueOperation::Databases(CatalogueChange::RestoreDatabase {
                    name,
                    owner,
                    file_id,
                    blob: only.file,
                    media,
                    origin: Box::new(RestoreOrigin::Backup),
                })
            }
            (Some(_), None) => {
                let problem = left_out.first().map_or("", |it| &it.problem);
                return Err(ApiError::new(Code::DigestMismatch, format!("the database cannot be restored: {problem}")));
            }
        };
        let mut options = options(&identity)?;
        if let CatalogueOperation::Databases(change) = &change {
            self.quotas.check_file(change, None, &mut options.deadline).await?;
        }
        let files: Vec<BlobReference> = manifest.files().chain(manifest.media.iter().copied()).collect();
        // With many files, the first ones may be near the end of their grace period by the time the last is sent. A
        // second round renews it, and is fast because the replicas already have the files.
        for _ in 0..2 {
            let offers = futures_util::stream::iter(files.clone()).map(Ok);
            offers.try_for_each_concurrent(OFFERS_MAX, |file| self.writes.hold(file, options.deadline)).await?;
        }
        let deadline = options.deadline;
        let write = self.writes.write(Operation::Catalogue(change), options).await?;
        drop(pins);
        *self.staged.lock().expect("mutex poisoned") = StagedFiles::default();
        let (revived, skipped) = if is_whole_cluster {
            self.reads.wait(Demand::Accounts, write.slot, deadline).await?;
            list_credentials(&accounts, &*self.reads.accounts().await?, write.slot)
        } else {
            Default::default()
        };
        Ok(RestoreResponse {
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
        .with_hint("backups can only be restored into an empty cluster; nothing was changed")
}
