//! Operations on whole databases: list, describe, export, create, replace and drop.

use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::{DatabaseInfo, DatabaseList, DatabaseSettings, Schema};
use d3b::shape::{Shape, ShapeOffset};
use d3b::{
    ApiError, BlobReference, CatalogueChange, Code, DatabaseName, Digest, FileId, IdempotencyKey, InsertMode,
    Operation, Rejection, Slot, Statement,
};
use d3b_engine::reader::{ChangesPage, DatabasePage, StoredRequest};
use d3b_engine::{CheckedUpload, Export};
use d3b_shapes::{ShapePage, ShapePlan, ShapeReader};
use futures_util::Stream;

use super::quotas::Quotas;
use crate::error::io_error;
use crate::services::reads::Reads;
use crate::services::request::client::{self, acquire_permit};
use crate::services::request::errors::about;
use crate::services::request::options::{ReadOptions, WriteOptions};
use crate::services::request::statements::Listed;
use crate::services::writes::{WriteResponse, Writes};
use crate::storage::blobs::BlobStore;
use crate::storage::copies;
use crate::tasks::blocking::{AsyncFile, async_file};
use crate::tasks::fair_share::{Permit, PermitPool};

/// Approximate size of one page of changes, in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// Time limit for validating an uploaded database. Waiting for a permit has the same limit.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(1800);

/// Lists, describes, creates and drops databases.
pub struct Databases {
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) blobs: BlobStore,
    /// Databases that are being downloaded or branched.
    pub(crate) exports: PermitPool,
    /// Validations of uploaded databases. Each keeps one CPU busy.
    pub(crate) checks: PermitPool,
}

impl Databases {
    /// Lists one page of databases.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn list(&self, page: DatabasePage, options: ReadOptions) -> Result<DatabaseList, ApiError> {
        self.reads.wait_until_fresh(options, None).await?;
        self.read_list(page, options.deadline).await
    }

    /// Like [`Self::list`], but the consistency level applies only to the catalogue. A database with a long write in
    /// progress is listed in its state before that write.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn list_at_once(&self, page: DatabasePage, options: ReadOptions) -> Result<DatabaseList, ApiError> {
        self.reads.wait_until_fresh(options, Some(&DatabaseName::catalogue())).await?;
        self.reads.wait_for_recent(None).await;
        self.read_list(page, options.deadline).await
    }

    async fn read_list(&self, page: DatabasePage, deadline: Instant) -> Result<DatabaseList, ApiError> {
        let list = self.reads.on_readers(deadline, move |readers, token| {
            let mut list = readers.metadata.databases(&page, token)?;
            readers.metadata.complete(&mut list.databases)?;
            Ok(list)
        });
        Ok(list.await?)
    }

    /// Like [`Reads::info`], but includes the quota and activity, and computes [`DatabaseInfo::missing`], at a cost that
    /// grows with the schema.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn full_info(&self, db: DatabaseName, options: ReadOptions) -> Result<DatabaseInfo, ApiError> {
        self.reads
            .on_database(db, options, move |readers, db, token| {
                let mut info = readers.metadata.database(db, token)?;
                info.missing = readers.metadata.missing(db, token)?;
                readers.metadata.complete(std::slice::from_mut(&mut info))?;
                Ok(info)
            })
            .await
    }

    /// Returns a database's schema.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn schema(&self, db: DatabaseName, options: ReadOptions) -> Result<Schema, ApiError> {
        self.reads.on_database(db, options, move |readers, db, token| readers.metadata.schema(db, token)).await
    }

    /// Returns the idempotency key of the latest successful write whose key starts with `prefix`.
    ///
    /// # Errors
    ///
    /// Fails like any read.
    pub async fn latest_key(
        &self,
        db: DatabaseName,
        prefix: String,
        options: ReadOptions,
    ) -> Result<Option<String>, ApiError> {
        self.reads
            .on_database(db, options, move |readers, db, token| readers.metadata.latest_key(db, &prefix, token))
            .await
    }

    /// Looks up the outcome of a request by its idempotency key.
    ///
    /// # Errors
    ///
    /// Returns `not-found` if no request with this key has been executed, or if the key has expired.
    pub async fn request_outcome(
        &self,
        db: DatabaseName,
        key: IdempotencyKey,
        options: ReadOptions,
    ) -> Result<StoredRequest, ApiError> {
        let account = client::current().and_then(|request| request.author.identity.account().cloned());
        let stored = self.reads.on_database(db.clone(), options, move |readers, db, token| {
            readers.metadata.scoped_request(db, db, account.as_ref(), &key, token)
        });
        stored.await?.ok_or_else(|| {
            ApiError::new(Code::NotFound, "no request with this idempotency key has been executed")
                .with_hint(
                    "the request may still be in flight, or its key may have expired (keys are kept for 24 hours)",
                )
                .with_db(db.as_str())
        })
    }

    /// Prepares to send a consistent copy of a database, excluding d3b's internal tables.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn export(&self, db: DatabaseName, options: ReadOptions) -> Result<ExportedFile, ApiError> {
        let permit = acquire_permit(&self.exports, Some(options.deadline)).await?;
        self.reads
            .on_database(db, options, move |readers, db, token| {
                let slot = readers.progress.committed(db);
                let Export { contents, suspended_indexes } = readers.images.export(db, token)?;
                let size = contents.size();
                let file = async_file(contents, size);
                Ok(ExportedFile { file, size, slot, suspended_indexes, permit })
            })
            .await
    }

    /// Returns a database's settings.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn settings(&self, db: DatabaseName, options: ReadOptions) -> Result<DatabaseSettings, ApiError> {
        self.reads.on_database(db, options, |readers, db, token| readers.metadata.settings(db, token)).await
    }

    /// Reads a page of locally applied changes, starting at slot `from`.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if change data capture is disabled, or `slot-compacted` if the changes are no longer
    /// retained.
    pub async fn changes(&self, db: DatabaseName, from: Slot, deadline: Instant) -> Result<ChangesPage, ApiError> {
        let options = ReadOptions::stale(deadline);
        self.reads
            .on_database(db, options, move |readers, db, token| readers.feeds.page(db, from, PAGE_BYTES, token))
            .await
    }

    /// Validates a shape against the schema.
    ///
    /// # Errors
    ///
    /// Fails if the shape does not match the schema, or if the cluster is unavailable.
    pub async fn plan_shape(
        &self,
        db: DatabaseName,
        shape: Shape,
        options: ReadOptions,
    ) -> Result<ShapePlan, ApiError> {
        self.reads
            .run_listed(self.list_shape(&db, &shape.table), options, move |readers, db, token, _| {
                ShapeReader { readers, db, token }.plan(&shape)
            })
            .await
    }

    /// Reads the page of a shape that follows `offset`, and runs `encode` on it on a blocking thread.
    ///
    /// # Errors
    ///
    /// Returns `slot-compacted` if the client must resync from scratch, or `precondition` if change data capture is
    /// disabled.
    pub async fn read_shape<T: Send + 'static>(
        &self,
        db: DatabaseName,
        plan: Arc<ShapePlan>,
        offset: ShapeOffset,
        options: ReadOptions,
        encode: impl FnOnce(&ShapePlan, ShapePage) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.reads
            .run_listed(self.list_shape(&db, &plan.table), options, move |readers, db, token, _| {
                let page = ShapeReader { readers, db, token }.read(&plan, &offset, PAGE_BYTES);
                Ok(encode(&plan, page?))
            })
            .await
    }

    fn list_shape(&self, db: &DatabaseName, table: &str) -> Listed {
        self.reads.list(db, &format!("read a shape of {table}"))
    }

    /// Creates the database `name` from an uploaded file, or an empty database if `blob` is `None`. Also returns notices about the file.
    ///
    /// # Errors
    ///
    /// Returns `not-a-database` if d3b cannot serve the file, or `exists` if the database exists and `mode` forbids
    /// replacing it. Also fails if the cluster is unavailable.
    pub async fn upload(
        &self,
        name: DatabaseName,
        owner: String,
        blob: Option<BlobReference>,
        mode: InsertMode,
        mut options: WriteOptions,
    ) -> Result<(WriteResponse, Vec<String>), ApiError> {
        fence_catalogue(&name)?;
        let _pin = blob.as_ref().map(|blob| self.blobs.pin_uploaded(blob)).transpose()?;
        let CheckedUpload { notices, size } = match &blob {
            Some(blob) => self
                .check_file(&name, blob, &mut options.deadline)
                .await
                .map_err(|error| error.with_db(name.as_str()))?,
            None => CheckedUpload::default(),
        };
        if mode == InsertMode::Replace {
            // A replacement inherits the old database's media and idempotency keys, so the old database must be
            // readable.
            let hint = "to start over, drop the database, which also deletes its media, and upload the file again";
            let explain = |error: ApiError| match error.code {
                Code::DatabaseFenced => error.with_hint(hint),
                _ => error,
            };
            self.reads.check_served(&name, options.deadline).await.map_err(explain)?;
        }
        let file_id = file_id(&name);
        let change = CatalogueChange::Upload { name: name.clone(), owner, file_id, blob, mode };
        let response = match self.quotas.check_file(&change, Some(size), &mut options.deadline).await {
            Ok(()) => self.writes.write(Operation::from(change), options).await,
            Err(error) => self.writes.refuse(name, error, options).await,
        };
        Ok((response?, notices))
    }

    /// Drops a database and its media files.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn delete(&self, name: DatabaseName, options: WriteOptions) -> Result<WriteResponse, ApiError> {
        fence_catalogue(&name)?;
        // The request would have been relayed if another replica served the database.
        let discard_keys = !self.reads.serves(Some(&name)).await;
        self.writes.write(Operation::from(CatalogueChange::Delete { name, discard_keys }), options).await
    }

    /// Executes a raw client's `INSERT INTO tables ...`, which is accompanied by a database file.
    ///
    /// # Errors
    ///
    /// Same as [`Self::upload`]. Returns `bad-request` unless the statement inserts exactly one row with this file ID.
    pub async fn raw_upload(
        &self,
        statement: Statement,
        file_id: FileId,
        blob: BlobReference,
        mut options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        let _pin = self.blobs.pin_uploaded(&blob)?;
        let CheckedUpload { notices, .. } =
            self.check_file(&DatabaseName::catalogue(), &blob, &mut options.deadline).await?;
        // The raw API's response has no field for them.
        for notice in notices {
            tracing::warn!(%file_id, notice, "notice about an uploaded database");
        }
        self.writes.write(Operation::from(CatalogueChange::RawUpload { statement, file_id, blob }), options).await
    }

    /// Checks that an uploaded file is a database that d3b can serve, and extends `deadline` by the time this took.
    /// A rejected file is unreferenced, so garbage collection deletes it.
    ///
    /// # Errors
    ///
    /// Returns `not-a-database`, or `overloaded` or `request-timeout` if validation does not start or finish in time.
    async fn check_file(
        &self,
        db: &DatabaseName,
        blob: &BlobReference,
        deadline: &mut Instant,
    ) -> Result<CheckedUpload, ApiError> {
        let started = Instant::now();
        let Some(path) = self.blobs.path(&blob.digest) else {
            return Err(ApiError::new(Code::Internal, "the uploaded file is not in the blob store"));
        };
        let permit = acquire_permit(&self.checks, Some(Instant::now() + VALIDATION_TIMEOUT)).await?;
        let directory = self.blobs.temporary_directory().to_owned();
        let checked = self
            .reads
            .process_file(db, "validate an uploaded database", Instant::now() + VALIDATION_TIMEOUT, move |token| {
                let _permit = permit;
                let scratch = tempfile::Builder::new().prefix("check-").tempfile_in(directory).map_err(io_error)?;
                d3b_engine::check_upload(&path, scratch.path(), token).map_err(|error| error.into_rejection())
            })
            .await?;
        *deadline += started.elapsed();
        Ok(checked)
    }
}

/// A snapshot of a database that is being sent to a client.
#[derive(Debug)]
pub struct ExportedFile {
    file: AsyncFile<d3b_engine::Contents>,
    /// File size in bytes.
    pub size: u64,
    /// The copy contains every entry up to this slot.
    pub slot: Slot,
    /// Indexes that are left empty in the copy because their contents depend on the SQLite build.
    pub suspended_indexes: Vec<String>,
    permit: Permit,
}

impl ExportedFile {
    /// Streams the file's contents.
    pub fn into_stream(self) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
        let ExportedFile { mut file, permit, .. } = self;
        copies::stream(move |mut to| {
            let _permit = permit;
            std::io::copy(&mut *file, &mut to).and_then(|_| to.flush())
        })
    }
}

/// Returns the ID that raw clients see in `tables.fileid`: a file name, or a digest if the database name is too long.
pub(crate) fn file_id(name: &DatabaseName) -> FileId {
    FileId::new(format!("{name}.sqlite3"))
        .or_else(|_| FileId::new(Digest::of(name.as_str().as_bytes()).to_string()))
        .expect("a digest is a valid file ID")
}

pub(crate) fn fence_catalogue(name: &DatabaseName) -> Result<(), ApiError> {
    if name.is_catalogue() {
        let detail = "schemas is the catalogue and cannot be uploaded, replaced or dropped";
        return Err(about(name, Rejection::new(Code::Forbidden, detail).with_hint("use a different database name")));
    }
    Ok(())
}
