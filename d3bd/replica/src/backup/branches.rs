//! Branches, rollbacks and renames.
//!
//! A branch or rollback is prepared on the replica that receives the request, from the live database or from the continuous
//! backup. The file then travels like an upload, and media files are shared by digest. The log has no entry "copy this
//! database", because in a snapshot the source may be ahead of that entry.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use d3b::api::branches::{BranchInfo, FormerNameInfo, LineageInfo, RecoveryWindow};
use d3b::lineage::{Lineage, Parent, RestoreOrigin};
use d3b::restore::RestorePoint;
use d3b::time::{now_ms, rfc3339};
use d3b::{
    ApiError, Author, BlobReference, CatalogueChange, Code, DatabaseId, DatabaseName, Operation, OperationResult,
    Rejection, Role, Slot,
};
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_driver::Need;
use d3b_engine::reader::Demand;
use d3b_engine::{CheckError, DatabaseError, LiveDatabase, Readers};
use futures_util::{StreamExt as _, TryStreamExt as _};

use super::api::{Backups, OFFERS_MAX, restore_database};
use super::replay::{CancelCheck, RestoreTarget, replay};
use crate::error::{Abandoned, io_error};
use crate::services::catalogue::databases::{fence_catalogue, file_id};
use crate::services::catalogue::quotas::Quotas;
use crate::services::reads::{Reads, run_cancellable};
use crate::services::request::client::acquire_permit;
use crate::services::request::errors::no_database;
use crate::services::request::options::{ReadOptions, WriteOptions};
use crate::services::writes::{WriteResponse, Writes};
use crate::storage::blobs::{BlobPin, BlobStore};
use crate::storage::copies::{TempFile, copy_error};
use crate::tasks::blocking::on_own_thread;
use crate::tasks::fair_share::PermitPool;

const WINDOWS_HINT: &str = "nothing was changed; d3bctl lineage DB shows the times that can be restored, in UTC";

/// Branches, rolls back and renames databases.
///
/// A `deadline` argument limits the initial checks. Copying and replicating are limited by [`WriteOptions::deadline`].
pub struct Branches {
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) backups: Arc<Backups>,
    /// Database copies being created or sent. Each uses as much disk space as its database.
    pub(crate) exports: PermitPool,
}

/// The target of a branch or rename.
#[derive(Debug)]
pub struct NewName {
    pub name: DatabaseName,
    /// Whether to replace the database that has the name. That requires its owner or an admin of it.
    pub replace: bool,
}

/// A state of a database, in this replica's blob store.
struct DatabaseCopy {
    id: DatabaseId,
    file: BlobReference,
    media: Vec<BlobReference>,
    /// The time of the state, in milliseconds since the Unix epoch.
    time_ms: u64,
    _pins: Vec<BlobPin>,
}

impl Branches {
    /// Copies the database as of `point` to `target`. [`RestorePoint::End`] is the current state, and needs no backup. An
    /// admin of all databases can also branch from the past of a database that has been dropped, even if a later one has its name.
    ///
    /// # Errors
    ///
    /// Returns `forbidden` unless the author is the owner or an admin, `exists` if the name is taken, `precondition` without
    /// a continuous backup, `not-ready` if the backup has not reached `point` yet, or `not-found` if it never will.
    pub async fn branch(
        &self,
        db: &DatabaseName,
        target: NewName,
        point: RestorePoint,
        deadline: Instant,
        options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        let attempt = async {
            let author = author_of(&options)?;
            let reaches_dropped = point != RestorePoint::End && self.is_cluster_admin(&author).await?;
            let current = match self.find_owned(db, &author, deadline).await {
                Err(error) if reaches_dropped && error.code == Code::DatabaseNotFound => None,
                found => Some(found?),
            };
            let since_ms = current.as_ref().map(|it| it.lineage.since_ms);
            let replaced = self.find_replaced(db, &target, &author, deadline).await?;
            let source = current.filter(|it| !(reaches_dropped && it.lineage.starts_after(point)));
            // Only the time selects a dropped database, and a mistake must not hand another tenant's rows to the target's owner.
            if source.is_none() && replaced.is_some() {
                return Err(dropped_source(db, point, since_ms));
            }
            let copy = match &source {
                Some(source) if point == RestorePoint::End => self.copy_current(source.id, options.deadline).await?,
                Some(source) => self.copy_past(db, Some(source.lineage.clone()), point, options.deadline).await?,
                None => self.copy_past(db, None, point, options.deadline).await.map_err(|error| match since_ms {
                    Some(since_ms) if error.code == Code::DatabaseNotFound => created_later(db, point, since_ms),
                    _ => error,
                })?,
            };
            let (root, owner) = source.map_or((copy.id, String::new()), |it| (it.lineage.root, it.owner));
            let parent = Parent { name: db.clone(), root, time_ms: copy.time_ms };
            let origin = match replaced {
                Some(id) => RestoreOrigin::Reset(id, parent),
                None => RestoreOrigin::Branch(parent),
            };
            self.install(target.name.clone(), owner, origin, copy, options.clone()).await
        };
        self.once(&target.name, &options, deadline, Box::pin(attempt)).await
    }

    /// Replaces the database with its state at `point`.
    ///
    /// # Errors
    ///
    /// Same as [`Self::branch`]. Returns `conflict` if the database is replaced in the meantime.
    pub async fn roll_back(
        &self,
        db: &DatabaseName,
        point: RestorePoint,
        deadline: Instant,
        options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        let attempt = async {
            let LiveDatabase { id, owner, lineage } = self.find_owned(db, &author_of(&options)?, deadline).await?;
            let copy = self.copy_past(db, Some(lineage), point, options.deadline).await?;
            self.install(db.clone(), owner, RestoreOrigin::Rollback(id), copy, options.clone()).await
        };
        self.once(db, &options, deadline, Box::pin(attempt)).await
    }

    /// Renames the database.
    ///
    /// # Errors
    ///
    /// Returns `forbidden` unless the author is the owner or an admin, `exists` if the name is taken, `disk-full`, or `quota-exceeded` if the
    /// database is too large to replace the target.
    pub async fn rename(
        &self,
        db: &DatabaseName,
        target: NewName,
        deadline: Instant,
        options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        let attempt = async {
            let author = author_of(&options)?;
            self.find_owned(db, &author, deadline).await?;
            let replaces = self.find_replaced(db, &target, &author, deadline).await?.is_some();
            let to = target.name;
            let may_set_quotas = self.is_cluster_admin(&author).await?;
            if replaces {
                self.check_keys(db, &to, options.deadline).await?;
                self.quotas.check_replacement(db, &to, may_set_quotas, deadline).await?;
            } else {
                let name = to.clone();
                self.on_catalogue(deadline, move |readers| readers.catalogue.check_has_keys(&name, now_ms())).await?;
                if !may_set_quotas {
                    self.quotas.check_rename(db, &to).await?;
                }
            }
            let change = CatalogueChange::Rename { name: db.clone(), file_id: file_id(&to), to, replaces };
            self.writes.write(Operation::from(change), options.clone()).await
        };
        self.once(db, &options, deadline, Box::pin(attempt)).await
    }

    /// Checks that `db` can exchange its idempotency keys for those of `target`. Once the rename is in the log, that must succeed.
    async fn check_keys(&self, db: &DatabaseName, target: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        let read = ReadOptions::linearizable(deadline);
        let check = |db: &DatabaseName| {
            self.reads.on_database(db.clone(), read, |readers, db, token| readers.metadata.check_requests(db, token))
        };
        // If the target's keys proved corrupt later, the source would be out of service too.
        check(target).await?;
        // The entry's write budget limits how many keys are copied, but all of the source's must be released.
        let bytes = check(db).await?;
        self.backups.driver.check_disk_space(Need::Blob { here: bytes, elsewhere: bytes }, 0)
    }

    /// Describes the database's origin, its branches that `may_read` accepts, and the times that can be restored.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or `forbidden` unless the author is the owner or an admin. A failure of the backup store is
    /// reported in the result.
    pub async fn lineage(
        &self,
        db: &DatabaseName,
        author: &Author,
        deadline: Instant,
        may_read: impl Fn(&DatabaseName) -> bool,
    ) -> Result<LineageInfo, ApiError> {
        let Lineage { root, since_ms, parent, former_names, .. } = self.find_owned(db, author, deadline).await?.lineage;
        let branches = self.on_catalogue(deadline, move |readers| readers.catalogue.branches(root)).await?;
        let describe = |name: &DatabaseName, time_ms| BranchInfo { name: name.to_string(), time: rfc3339(time_ms) };
        let mut branches: Vec<BranchInfo> = branches
            .into_iter()
            .filter(|(name, _)| may_read(name))
            .filter_map(|(name, lineage)| Some(describe(&name, lineage.parent?.time_ms)))
            .collect();
        branches.sort_by(|one, other| one.name.cmp(&other.name));
        let since = rfc3339(since_ms);
        let (windows, problem) = match self.windows(&since).await {
            Ok(windows) => {
                let is_late = self.backups.backup.status().is_some_and(|status| status.is_late());
                (windows, is_late.then(|| "the continuous backup is failing or lagging".to_owned()))
            }
            Err(error) => (Vec::new(), Some(error.detail)),
        };
        let former =
            |it: &d3b::lineage::FormerName| FormerNameInfo { name: it.name.to_string(), until: rfc3339(it.until_ms) };
        Ok(LineageInfo {
            since,
            parent: parent.map(|parent| describe(&parent.name, parent.time_ms)),
            former_names: former_names.iter().map(former).collect(),
            branches,
            windows,
            problem,
        })
    }

    /// Returns the backup's windows from the RFC 3339 time `since` onwards.
    async fn windows(&self, since: &str) -> Result<Vec<RecoveryWindow>, ApiError> {
        self.check_configured()?;
        let status = self.backups.backup.status().unwrap_or_default();
        let complete = rfc3339(now_ms().saturating_sub(status.age_ms));
        let spans = self.backups.on_store(|store| Ok(Inventory::read(store).map_err(hide_store)?.spans())).await?;
        let windows = spans.into_iter().map(|span| {
            // An idle cluster writes no entries, but its last state remains valid.
            let is_newest = status.slot.is_some_and(|slot| (span.first_slot..=span.last_slot).contains(&slot));
            let to = if is_newest { span.last_time.max(complete.clone()) } else { span.last_time };
            RecoveryWindow { from: span.first_time.max(since.to_owned()), to }
        });
        Ok(windows.filter(|window| window.from <= window.to).collect())
    }

    /// Runs `attempt`, unless the request is a retry of one that has been executed. `scope` is its [`Operation::key_scope`].
    async fn once(
        &self,
        scope: &DatabaseName,
        options: &WriteOptions,
        deadline: Instant,
        attempt: impl Future<Output = Result<WriteResponse, ApiError>>,
    ) -> Result<WriteResponse, ApiError> {
        author_of(options)?;
        let stored = match self.writes.stored(DatabaseName::catalogue(), scope.clone(), options, deadline).await? {
            Some(stored) => stored?,
            None => match attempt.await {
                Ok(response) => return Ok(response),
                Err(error) => {
                    self.writes.refuse(scope.clone(), error, WriteOptions { deadline, ..options.clone() }).await?
                }
            },
        };
        if let OperationResult::Catalogue { name, .. } = &stored.result {
            let installed = self.reads.wait(Demand::All(Some(name)), stored.slot, options.deadline).await;
            installed.map_err(ApiError::in_doubt)?;
        }
        Ok(stored)
    }

    async fn on_catalogue<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&Readers) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, ApiError> {
        let options = ReadOptions::linearizable(deadline);
        self.reads.on_database(DatabaseName::catalogue(), options, move |readers, _, _| read(readers)).await
    }

    /// Looks up the database, once this replica has all of its acknowledged writes.
    async fn find_owned(
        &self,
        db: &DatabaseName,
        author: &Author,
        deadline: Instant,
    ) -> Result<LiveDatabase, ApiError> {
        fence_catalogue(db)?;
        let options = ReadOptions::linearizable(deadline);
        let found = self.reads.on_database(db.clone(), options, |readers, db, _| readers.catalogue.find(db));
        let found = found.await?.ok_or_else(|| no_database(db))?;
        if self.reads.is_owner_or_admin(db, &found.owner, author).await? {
            return Ok(found);
        }
        let detail = format!("permission denied: only the owner or an admin of {db} may do this");
        Err(ApiError::new(Code::Forbidden, detail).with_db(db.as_str()))
    }

    /// Returns the database that a branch or rename of `db` replaces. Fails before the slow work if the catalogue would reject it.
    async fn find_replaced(
        &self,
        db: &DatabaseName,
        target: &NewName,
        author: &Author,
        deadline: Instant,
    ) -> Result<Option<DatabaseId>, ApiError> {
        let NewName { name, replace } = target;
        fence_catalogue(name)?;
        let wanted = name.clone();
        if self.on_catalogue(deadline, move |readers| readers.catalogue.find(&wanted)).await?.is_none() {
            return Ok(None);
        }
        if *replace && name != db {
            // The replacement inherits its idempotency keys, so it must be readable.
            self.reads.check_served(name, deadline).await?;
            return Ok(Some(self.find_owned(name, author, deadline).await?.id));
        }
        let error = ApiError::new(Code::Exists, format!("database {name} already exists"));
        let alternative = if name == db { "" } else { ", or replace it explicitly" };
        Err(error.with_hint(format!("nothing was changed; choose another name{alternative}")).with_db(name.as_str()))
    }

    async fn is_cluster_admin(&self, author: &Author) -> Result<bool, ApiError> {
        let rights = self.reads.local_accounts().await?.rights_of(author, now_ms());
        Ok(rights.is_some_and(|rights| rights.include_everywhere(Role::Admin)))
    }

    fn check_configured(&self) -> Result<(), ApiError> {
        if self.backups.backup.settings.is_some() {
            return Ok(());
        }
        let detail = "earlier states are not available: this cluster has no continuous backup";
        Err(ApiError::new(Code::Precondition, detail)
            .with_hint("nothing was changed; set backup.url on every replica to keep earlier states from then on"))
    }

    /// Runs work that copies a database on a blocking thread. Its callback fails once nobody waits for the copy, which would
    /// otherwise stay on the disk for the grace period, once for every retry of an impatient client.
    async fn on_copy_thread<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&Readers, &BlobStore, CancelCheck<'_>) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = acquire_permit(&self.exports, Some(deadline)).await?;
        let readers = self.reads.readers.clone();
        let blobs = self.backups.blobs.clone();
        let copied = run_cancellable(deadline, move |token| {
            let _permit = permit;
            let check = || if token.is_cancelled() { Err(io::Error::other(Abandoned)) } else { Ok(()) };
            let copied = work(&readers, &blobs, &check);
            check().map(|()| copied).map_err(|_| d3b_engine::reader::timed_out())
        });
        copied.await.map_err(|rejection| match rejection.code {
            Code::RequestTimeout => Rejection { detail: "copying the database timed out".to_owned(), ..rejection }
                .with_hint("nothing was changed; increase the timeout"),
            _ => rejection,
        })?
    }

    async fn copy_current(&self, id: DatabaseId, deadline: Instant) -> Result<DatabaseCopy, ApiError> {
        self.on_copy_thread(deadline, move |readers, blobs, check| {
            let time_ms = now_ms();
            let copy = TempFile::new(blobs);
            let mut pace = |bytes| check().and_then(|()| blobs.space()?.for_file(bytes));
            let copied = readers.images.copy_database(id, Slot::ZERO, &copy.0, &mut pace);
            if let Err(DatabaseError::Corrupt(_)) = copied {
                readers.pool.suspect(id);
            }
            let gone = || ApiError::new(Code::Conflict, "the database was replaced or dropped in the meantime");
            let media = copied.map_err(copy_error)?.ok_or_else(gone)?;
            let mut pins: Vec<BlobPin> = media.iter().map(|file| blobs.pin(&file.digest)).collect();
            d3b_engine::check_restorable(&copy.0, id).map_err(CheckError::into_rejection)?;
            let (file, pin) = blobs.import_database(&copy.0, &mut |_| check()).map_err(io_error)?;
            pins.push(pin);
            Ok(DatabaseCopy { id, file, media, time_ms, _pins: pins })
        })
        .await
    }

    /// Replays the database from the backup. Without a `lineage`, it is the one that had the name at `point`.
    async fn copy_past(
        &self,
        db: &DatabaseName,
        lineage: Option<Lineage>,
        point: RestorePoint,
        deadline: Instant,
    ) -> Result<DatabaseCopy, ApiError> {
        self.check_configured()?;
        let newest = self.reads.read_index(deadline).await?;
        let is_future = match point {
            RestorePoint::End => false,
            RestorePoint::Slot(slot) => slot > newest.0,
            RestorePoint::Time(time_ms) => time_ms > now_ms(),
        };
        if is_future {
            return Err(not_restorable(format!("{} is in the future", describe(point))));
        }
        // The backup lags by about a second.
        self.backups.backup.wait_for(newest, deadline).await;
        let current_name = db.clone();
        let planned = self.backups.on_store(move |store| {
            let inventory = Inventory::read_around(store, point).map_err(hide_store)?;
            plan_restore(&inventory, &current_name, lineage.as_ref(), point, newest)
        });
        let (name, plan) = planned.await?;
        let unpacked = self.backups.download(plan).await.map_err(hide_store)?;
        let target =
            RestoreTarget { point: RestorePoint::End, database: Some((name.clone(), name)), accepts_mismatch: false };
        let restored = self.on_copy_thread(deadline, move |_, _, check| replay(&unpacked, &target, check)).await?;
        let Some(only) = restored.manifest.databases.first().filter(|_| restored.unverified.is_empty()) else {
            let problem = restored.omitted.iter().chain(&restored.unverified).next().map_or("", |it| &it.problem);
            let detail = format!("database {db} cannot be restored to {}: {problem}", describe(point));
            return Err(ApiError::new(Code::DigestMismatch, detail).with_hint("nothing was changed; try another time"));
        };
        let time_ms = if let RestorePoint::Time(time_ms) = point { time_ms } else { restored.time_ms };
        Ok(DatabaseCopy { id: only.id, file: only.file, media: restored.manifest.media, time_ms, _pins: restored.pins })
    }

    async fn install(
        &self,
        name: DatabaseName,
        owner: String,
        origin: RestoreOrigin,
        copy: DatabaseCopy,
        mut options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        // A new branch cannot grow beyond the quota that it inherits, so an admin may inspect a database that exceeds it.
        let is_exempt =
            matches!(origin, RestoreOrigin::Branch(_)) && self.is_cluster_admin(&author_of(&options)?).await?;
        let change = restore_database(name, owner, copy.file, &copy.media, origin)?;
        let deadline = options.deadline;
        let media = futures_util::stream::iter(copy.media.clone()).map(Ok);
        media.try_for_each_concurrent(OFFERS_MAX, |file| self.retain_media(file, deadline)).await?;
        if !is_exempt {
            self.quotas.check_file(&change, None, &mut options.deadline).await?;
        }
        self.writes.write(Operation::from(change), options).await
    }

    /// Ensures that a media file outlives its deletion from the source. Replicas that have it only renew its grace period.
    async fn retain_media(&self, file: BlobReference, deadline: Instant) -> Result<(), ApiError> {
        let Backups { driver, blobs, fetcher, .. } = &*self.backups;
        if !blobs.contains(&file.digest) {
            if let Some(bucket) = blobs.bucket().filter(|bucket| bucket.takes(&file))
                && on_own_thread(move || bucket.live_copy(&file)).await?.is_ok_and(|copy| copy.is_some())
            {
                return Ok(());
            }
            fetcher.fetch(file, &driver.other_replicas()).await.map_err(|error| {
                ApiError::new(Code::NotReady, format!("cannot fetch a media file: {error}"))
                    .with_hint("nothing was changed; retry")
            })?;
        }
        self.writes.hold(file, deadline).await
    }
}

fn author_of(options: &WriteOptions) -> Result<Author, ApiError> {
    options.author.clone().map_err(|error| *error)
}

/// Returns the name that `db` had at `point`, and the plan to restore it. `newest` is the last slot of the cluster's log.
fn plan_restore(
    inventory: &Inventory,
    db: &DatabaseName,
    lineage: Option<&Lineage>,
    point: RestorePoint,
    newest: Slot,
) -> Result<(DatabaseName, RestorePlan), ApiError> {
    let is_not_uploaded = match point {
        RestorePoint::Time(time_ms) => inventory.end() < newest.0 && inventory.ends_before(time_ms + 1),
        RestorePoint::Slot(slot) => inventory.end() < slot,
        RestorePoint::End => false,
    };
    if is_not_uploaded {
        let detail = format!("the backup has not reached {} yet", describe(point));
        return Err(ApiError::new(Code::NotReady, detail).with_hint("nothing was changed; retry later"));
    }
    let slot = match point {
        RestorePoint::Time(time_ms) => inventory.slot_at(time_ms).map_err(hide_store)?,
        RestorePoint::Slot(slot) => slot,
        RestorePoint::End => inventory.end(),
    };
    let name = match lineage {
        None => db,
        Some(lineage) => {
            lineage.name_after(Slot(slot), db).ok_or_else(|| created_later(db, point, lineage.since_ms))?
        }
    };
    match inventory.plan(point, Some(name.as_str()), now_ms()) {
        // The name and the permission apply to that slot only.
        Ok(plan) if plan.slot == slot => Ok((name.clone(), plan)),
        Err(error) if error.code != Code::NotFound => Err(hide_store(error)),
        Ok(_) | Err(_) => Err(not_restorable(format!("the backup does not cover {}", describe(point)))),
    }
}

fn created_later(db: &DatabaseName, point: RestorePoint, since_ms: u64) -> ApiError {
    not_restorable(format!(
        "database {db} did not exist at {}; it was created at {}",
        describe(point),
        rfc3339(since_ms)
    ))
}

fn not_restorable(detail: String) -> ApiError {
    ApiError::new(Code::NotFound, detail).with_hint(WINDOWS_HINT)
}

/// Refuses to replace a database with the past of a dropped one. `since_ms` is when the current `db` was created, if there is one.
fn dropped_source(db: &DatabaseName, point: RestorePoint, since_ms: Option<u64>) -> ApiError {
    since_ms.map_or_else(|| no_database(db), |since_ms| created_later(db, point, since_ms)).with_hint(
        "nothing was changed; to use a dropped database, branch it to a new name, check its rows, and rename that",
    )
}

fn describe(point: RestorePoint) -> String {
    match point {
        RestorePoint::End => "the latest state".to_owned(),
        RestorePoint::Slot(slot) => format!("slot {slot}"),
        RestorePoint::Time(time_ms) => rfc3339(time_ms),
    }
}

/// Logs an error of the backup store and returns a generic one, because the cause may name the bucket or other databases.
fn hide_store(cause: ApiError) -> ApiError {
    let (code, detail) = match cause.code {
        Code::DiskFull | Code::Overloaded => return cause,
        Code::DigestMismatch => (Code::DigestMismatch, "a part of the backup is missing or corrupt"),
        _ => (Code::NotReady, "cannot read the backup"),
    };
    tracing::warn!(error = cause.detail, hint = cause.hint, recurring = true, "cannot read the continuous backup");
    ApiError::new(code, detail)
        .with_hint("nothing was changed; an admin can find the cause with d3bctl backup verify --all")
}
