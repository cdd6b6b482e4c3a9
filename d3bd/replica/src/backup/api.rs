//! The API for taking and restoring backups.

use std::collections::HashMap;
use std::fs::File;
use std::io::BufReader;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::access::Accounts;
use d3b::api::Restore;
use d3b::api::access::{AccountInfo, CredentialList};
use d3b::lineage::RestoreOrigin;
use d3b::restore::RestorePoint;
use d3b::time::{now_ms, rfc3339};
use d3b::{
    ApiError, BlobReference, CatalogueChange, CatalogueOperation, Code, DatabaseName, Digest, IdempotencyKey,
    Operation, Slot, lock,
};
use d3b_backup::repository::Repository;
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_engine::reader::{DatabasePage, Demand};
use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use itertools::Itertools as _;
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::AbortOnDropHandle;

use super::download::download;
use super::replay::{RestoreTarget, RestoredFiles, replay};
use super::unpack::Unpacked;
use crate::apply::{ApplierRequest, ApplierRequests};
use crate::error::io_error;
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
use crate::tasks::blocking::blocking;
use crate::tasks::fair_share::PermitPool;

/// Maximum number of files offered to other replicas concurrently.
pub(super) const OFFERS_MAX: usize = 8;

/// Maximum number of media files when restoring a single database, because its log entry lists them all.
const MEDIA_MAX: usize = 200_000;
/// How long an interrupted restore can be resumed.
const STAGED_MAX: Duration = Duration::from_secs(86_400);

/// How long a download waits for the checkpoint that tells it which writes were skipped.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
/// How many checkpoints it requests. One may leave out a slow database.
const CHECKPOINTS_MAX: usize = 3;

/// How long to wait for the continuous backup during shutdown.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(4);

/// Where a restore reads the backup.
pub enum RestoreSource {
    /// An uploaded archive. If `more` is set, archives of later backups follow it, oldest first.
    Archive { body: BoxStream<'static, Result<Bytes, ApiError>>, more: bool },
    /// The files of the [`d3b_backup::archive::StagedRestore`] with this digest.
    Staged(Digest),
    /// This cluster's continuous backup. Only for a single database.
    Own,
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
            // The applier's queue is short, and repairs and snapshots need it too.
            let _permit = acquire_permit(&self.stores, None).await?;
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
    pub(crate) staged: Arc<Mutex<StagedFiles>>,
    pub(crate) restoring: OneAtATime,
}

impl Restores {
    /// Pins a file until the restore finishes, or until [`STAGED_MAX`] after the last call. Returns whether the file is
    /// present.
    pub fn stage(&self, digest: Digest) -> bool {
        let blobs = &self.backups.blobs;
        let pin = blobs.pin(&digest);
        let is_here = blobs.contains(&digest);
        let weak = Arc::downgrade(&self.staged);
        let mut staged = lock(&self.staged);
        staged.files.extend(is_here.then_some((digest, pin)));
        staged.expiry = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(STAGED_MAX).await;
            weak.upgrade().inspect(|staged| lock(staged).files.clear());
        })));
        is_here
    }

    /// Fails early if the catalogue would reject the restore.
    async fn check_target(
        &self,
        target: &RestoreTarget,
        key: Option<IdempotencyKey>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let read = ReadOptions::linearizable(deadline);
        target.database.iter().flat_map(|(old, new)| [old, new]).try_for_each(fence_catalogue)?;
        let only = target.database.iter().map(|(_, name)| name.clone()).collect();
        let databases =
            self.databases.list_at_once(DatabasePage { only, ..DatabasePage::default() }, read).await?.databases;
        if databases.is_empty() {
            return Ok(());
        }
        // A retry of a successful request gets the original result instead of this error.
        let scope = target.database.as_ref().map_or_else(DatabaseName::catalogue, |(_, name)| name.clone());
        if let Some(key) = key
            && self.databases.request_outcome(scope, key, read).await.is_ok()
        {
            return Ok(());
        }
        Err(match &target.database {
            Some((_, name)) => ApiError::new(Code::Exists, format!("database {name} already exists")),
            None => {
                ApiError::new(Code::Exists, format!("this cluster is not empty: it has {} databases", databases.len()))
                    .with_hint("backups can only be restored into an empty cluster; nothing was changed")
            }
        })
    }

    /// Brings a backup's files to the local disk. A download ends at the recovery point, and changes `target` accordingly.
    async fn unpack(&self, target: &mut RestoreTarget, source: RestoreSource) -> Result<Unpacked, ApiError> {
        let blobs = self.backups.blobs.clone();
        match source {
            RestoreSource::Archive { mut body, more } => {
                let (mut sender, receiver) = tokio::net::unix::pipe::pipe().map_err(io_error)?;
                let mut from = BufReader::new(File::from(receiver.into_blocking_fd().map_err(io_error)?));
                let unpacked = blocking(move || Unpacked::archives(&mut from, more, &blobs));
                // The unpacker closes the pipe at its first error.
                while let Some(chunk) = body.try_next().await?
                    && sender.write_all(&chunk).await.is_ok()
                {}
                drop(sender);
                unpacked.await?
            }
            RestoreSource::Staged(list) => blocking(move || Unpacked::staged(&list, &blobs)).await?,
            RestoreSource::Own => {
                let Some((db, _)) = target.database.clone() else {
                    let detail = "only a single database can be restored from this cluster's own backup";
                    return Err(ApiError::new(Code::BadRequest, detail));
                };
                let point = std::mem::replace(&mut target.point, RestorePoint::End);
                let plan = move |store: &Repository| Inventory::read(store)?.plan(point, Some(db.as_str()), now_ms());
                self.backups.download(self.backups.on_store(plan).await?).await
            }
        }
    }

    /// Restores a backup. `deadline` limits the initial checks. `options` receives the digest that identifies the request.
    ///
    /// # Errors
    ///
    /// Returns `exists` if the target is not empty, or `overloaded` if a restore is already running. Also fails if the backup
    /// does not cover the requested recovery point, or if the cluster is unavailable.
    pub async fn restore(
        &self,
        mut target: RestoreTarget,
        source: RestoreSource,
        key: Option<IdempotencyKey>,
        deadline: Instant,
        options: impl FnOnce(&Digest) -> Result<WriteOptions, ApiError>,
    ) -> Result<(Restore, WriteResponse), ApiError> {
        self.check_target(&target, key, deadline).await?;
        let busy = || ApiError::new(Code::Overloaded, "this replica is already restoring a backup");
        let _permit = self.restoring.begin().ok_or_else(busy)?;
        let unpacked = self.unpack(&mut target, source).await?;
        // A retried restore must count as the same request even though the files it produces may differ byte for byte,
        // so the request digest excludes them.
        let identity = serde_json::to_vec(&(&unpacked.header, format!("{target:?}")));
        let identity = Digest::of(&identity.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?);
        let name = target.database.as_ref().map(|(_, name)| name.clone());
        let restored = blocking(move || replay(&unpacked, &target, &|| Ok(()))).await??;
        let RestoredFiles { manifest, reference, time_ms, owner, accounts, omitted, unverified, pins } = restored;
        let is_whole_cluster = name.is_none();
        let change = match (name, manifest.databases.first()) {
            (None, _) => CatalogueOperation::Restore { manifest: reference },
            (Some(name), Some(only)) => {
                // Another account with the old owner's name must not become the owner.
                let is_same_owner = self.reads.local_accounts().await?.agree_on(&accounts, &owner);
                let owner = if is_same_owner { owner } else { String::new() };
                let change = restore_database(name, owner, only.file, &manifest.media, RestoreOrigin::Backup);
                CatalogueOperation::Databases(
                    change.map_err(|error| error.with_hint("restore all databases into a new cluster"))?,
                )
            }
            (Some(_), None) => {
                let problem = omitted.first().map_or("", |it| &it.problem);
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
        *lock(&self.staged) = StagedFiles::default();
        let (revived, skipped) = if is_whole_cluster {
            self.reads.wait(Demand::Accounts, write.slot, deadline).await?;
            list_credentials(&accounts, &*self.reads.local_accounts().await?, write.slot)
        } else {
            Default::default()
        };
        let restore = Restore {
            slot: write.slot.0,
            cluster: manifest.cluster,
            restored_slot: manifest.slot.0,
            restored_time: rfc3339(time_ms),
            databases: manifest.databases.len() as u64,
            media: manifest.media.len() as u64,
            restored_credentials: revived,
            skipped_credentials: skipped,
            omitted,
            unverified,
        };
        Ok((restore, write))
    }
}

/// Splits a backup's credentials into those that the restore at `slot` has revived, and those that it has skipped.
fn list_credentials(backup: &Accounts, current: &Accounts, slot: Slot) -> (CredentialList, CredentialList) {
    let mut revived = CredentialList::default();
    let mut skipped = CredentialList::default();
    for (name, account) in backup.by_name.iter().sorted_by_key(|(name, _)| *name) {
        let is_revived = current.by_name.get(name).is_some_and(|account| account.slot == slot);
        let list = if is_revived { &mut revived } else { &mut skipped };
        list.accounts.push(AccountInfo::new(name, account));
    }
    for token in backup.tokens.values().sorted_by_key(|token| (&token.new.account, &token.new.id)) {
        if current.tokens.get(&token.new.secret).is_some_and(|token| token.slot == slot) {
            revived.tokens.push(token.into());
        } else if !token.new.is_session && !token.new.proof().has_expired(now_ms()) {
            skipped.tokens.push(token.into());
        }
    }
    (revived, skipped)
}

/// Returns the change that installs one database. Fails if its log entry would be too large.
pub(super) fn restore_database(
    name: DatabaseName,
    owner: String,
    blob: BlobReference,
    media: &[BlobReference],
    origin: RestoreOrigin,
) -> Result<CatalogueChange, ApiError> {
    if media.len() > MEDIA_MAX {
        return Err(ApiError::new(Code::TooLarge, format!("the database has more than {MEDIA_MAX} media files")));
    }
    let file_id = file_id(&name);
    Ok(CatalogueChange::RestoreDatabase { name, owner, file_id, blob, media: media.to_vec(), origin: Box::new(origin) })
}
