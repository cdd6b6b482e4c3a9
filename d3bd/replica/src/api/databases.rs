//! The requests about whole databases: to list, describe, export, create, replace and drop them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::{DatabaseInfo, DatabaseList, Schema};
use d3b::shape::{Shape, ShapeOffset};
use d3b::{
    ApiError, BlobReference, CatalogueChange, Code, DatabaseName, Digest, FileId, IdempotencyKey, InsertMode,
    Operation, Outcome, Slot, Statement, StatementResult,
};
use d3b_engine::checksum::VerifiedFile;
use d3b_engine::reader::shape::{ShapePage, ShapePlan, ShapeReader};
use d3b_engine::reader::{ChangesPage, DatabasePage};
use futures_util::Stream;

use super::reads::run_cancellable;
use super::statements::StatementKind;
use super::{Handle, Level, ReadOptions, WriteAnswer, WriteOptions, about, holding, place};
use crate::api::fair_share::Share;
use crate::error::io_error;
use crate::storage::copies::Temporary;

/// About how many bytes of changes are read at once.
const PAGE_BYTES: usize = 1 << 20;

/// How many bytes of a download are read and verified at once; a multiple of every page size.
const EXPORT_PIECE_BYTES: u64 = 256 << 10;

/// How long the check of an uploaded database may take. It may wait as long before it begins.
const CHECK_TIME_MAX: Duration = Duration::from_secs(1800);

/// Lists, describes, creates and drops databases.
#[derive(Clone, Copy)]
pub struct DatabaseApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl DatabaseApi<'_> {
    /// Lists the databases that a page selects.
    ///
    /// # Errors
    /// The cluster cannot answer.
    pub async fn list(self, page: DatabasePage, options: ReadOptions) -> Result<DatabaseList, ApiError> {
        self.handle.wait_until_fresh(options, None).await?;
        self.read_list(page, options.deadline).await
    }

    /// As [`Self::list`], but the level only holds for the catalogue. A database that is busy with a long write is listed as it
    /// was before that write.
    ///
    /// # Errors
    /// The cluster cannot answer.
    pub async fn list_at_once(self, page: DatabasePage, options: ReadOptions) -> Result<DatabaseList, ApiError> {
        self.handle.wait_until_fresh(options, Some(&DatabaseName::catalogue())).await?;
        self.handle.wait_for_recent(None).await;
        self.read_list(page, options.deadline).await
    }

    async fn read_list(self, page: DatabasePage, deadline: Instant) -> Result<DatabaseList, ApiError> {
        self.handle.on_readers(deadline, move |readers, token| Ok(readers.describe().databases(&page, token)?)).await
    }

    /// Describes one database.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn info(self, db: DatabaseName, options: ReadOptions) -> Result<DatabaseInfo, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                readers.describe().database(db).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// As [`Self::info`], with [`DatabaseInfo::missing`]. That takes the longer the larger the schema is.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn full_info(self, db: DatabaseName, options: ReadOptions) -> Result<DatabaseInfo, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, token| {
                let complete = |info| Ok(DatabaseInfo { missing: readers.describe().missing(db, token)?, ..info });
                readers.describe().database(db).and_then(complete).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// Returns a database's schema.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn schema(self, db: DatabaseName, options: ReadOptions) -> Result<Schema, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                readers.describe().schema(db).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// Runs reads that see the same state of a database, without the log.
    ///
    /// # Errors
    /// A statement is wrong or writes, or the cluster cannot answer.
    pub async fn read_batch(
        self,
        db: DatabaseName,
        statements: Vec<Statement>,
        options: ReadOptions,
    ) -> Result<(Vec<StatementResult>, Slot), ApiError> {
        let texts: Vec<&str> = statements.iter().map(|statement| statement.sql.as_str()).collect();
        let _running = self.handle.inner.running.begin(&db, StatementKind::read(&texts.join("; ")));
        self.handle
            .on_database(db, options, move |readers, db, token| {
                readers.batch(db, &statements, token).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// Returns the outcome of the request with an idempotency key.
    ///
    /// # Errors
    /// `not-found` if no request with this key was executed yet, or if the database has dropped the key since.
    pub async fn request_outcome(
        self,
        db: DatabaseName,
        key: IdempotencyKey,
        options: ReadOptions,
    ) -> Result<Recorded, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, _| {
                let stored = readers.describe().request(db, &key).map_err(|rejection| about(db, rejection))?;
                let Some(stored) = stored else {
                    return Err(ApiError::new(Code::NotFound, "no request with this key was executed here")
                        .with_hint("it may still be under way, or its key was dropped after 24 hours")
                        .with_db(db.as_str()));
                };
                Ok(Recorded {
                    key,
                    slot: stored.slot,
                    time: d3b::time::rfc3339(stored.time_ms),
                    outcome: stored.outcome,
                })
            })
            .await
    }

    /// Makes a consistent copy of a database, without d3b's own tables.
    ///
    /// # Errors
    /// `db-not-found`, `disk-full`, or the cluster cannot answer.
    pub async fn export(self, db: DatabaseName, options: ReadOptions) -> Result<ExportedFile, ApiError> {
        let place = place(&self.handle.inner.limits.exports, Some(options.deadline)).await?;
        let blobs = self.handle.parts().blobs.clone();
        self.handle
            .on_database(db, options, move |readers, db, token| {
                let size = readers.describe().database(db).map_err(|rejection| about(db, rejection))?.size;
                blobs.room().and_then(|room| room.for_file(size)).map_err(io_error)?;
                let copy = Temporary::new(&blobs);
                let slot = readers.progress().committed(db);
                let suspended_indexes = readers.export(db, &copy.0, token).map_err(|rejection| about(db, rejection))?;
                // The file is deleted when `copy` is dropped. The open handle keeps its bytes until the download ends.
                let file = VerifiedFile::open(&copy.0).map_err(io_error)?;
                let size = file.size();
                Ok(ExportedFile { file, size, slot, suspended_indexes, place })
            })
            .await
    }

    /// Makes a database keep its changes from now on, or drop them. Returns the slot from which on it does.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn keep_changes(self, db: DatabaseName, keep: bool, options: WriteOptions) -> Result<Slot, ApiError> {
        Ok(self.handle.write(Operation::KeepChanges { db, keep }, options).await?.slot)
    }

    /// The changes of a database from a slot on, as far as this replica has applied it.
    ///
    /// # Errors
    /// `precondition` if the database does not keep its changes; `slot-compacted` if it does not keep these any more.
    pub async fn changes(self, db: DatabaseName, from: Slot, deadline: Instant) -> Result<ChangesPage, ApiError> {
        let options = ReadOptions { level: Level::Stale { max_staleness: None }, deadline, result_bytes_max: None };
        self.handle
            .on_database(db, options, move |readers, db, token| {
                readers.changes(db, from, PAGE_BYTES, token).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// Checks a shape against the schema.
    ///
    /// # Errors
    /// The shape does not fit, or the cluster cannot answer.
    pub async fn plan_shape(self, db: DatabaseName, shape: Shape, options: ReadOptions) -> Result<ShapePlan, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, token| {
                ShapeReader { readers, db, token }.plan(&shape).map_err(|rejection| about(db, rejection))
            })
            .await
    }

    /// Reads what follows an offset of a shape. `encode` gets it on a thread for blocking work.
    ///
    /// # Errors
    /// `slot-compacted` if the client must begin anew; `precondition` if the database does not keep its changes.
    pub async fn read_shape<T: Send + 'static>(
        self,
        db: DatabaseName,
        plan: Arc<ShapePlan>,
        offset: ShapeOffset,
        options: ReadOptions,
        encode: impl FnOnce(&ShapePlan, ShapePage) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.handle
            .on_database(db, options, move |readers, db, token| {
                let page = ShapeReader { readers, db, token }.read(&plan, &offset, PAGE_BYTES);
                Ok(encode(&plan, page.map_err(|rejection| about(db, rejection))?))
            })
            .await
    }

    /// Creates the database `name` from an uploaded database file, or an empty one without `blob`.
    ///
    /// # Errors
    /// `not-a-database` if d3b cannot serve the file, `exists` if `mode` does not allow to replace a database, or the
    /// cluster cannot answer.
    pub async fn upload(
        self,
        name: DatabaseName,
        owner: String,
        blob: Option<BlobReference>,
        mode: InsertMode,
        options: WriteOptions,
    ) -> Result<WriteAnswer, ApiError> {
        refuse_catalogue(&name)?;
        let _kept = blob.as_ref().map(|blob| self.handle.parts().keep_blob(blob)).transpose()?;
        let options = match &blob {
            Some(blob) => self.check_file(blob, options).await.map_err(|problem| problem.with_db(name.as_str()))?,
            None => options,
        };
        if mode == InsertMode::Replace {
            // A replacement inherits the media and the idempotency keys of the old database, so it must be able to read them.
            let hint = "to start over, drop the database, which also deletes its media, and upload the file again";
            let explain = |problem: ApiError| match problem.code {
                Code::DatabaseFenced => problem.with_hint(hint),
                _ => problem,
            };
            self.handle.check_served(&name, options.deadline).await.map_err(explain)?;
        }
        let file_id = file_id(&name);
        let change = CatalogueChange::Upload { name, owner, file_id, blob, mode };
        self.handle.write(Operation::Catalogue(change), options).await
    }

    /// Drops a database and its media files.
    ///
    /// # Errors
    /// `db-not-found`, or the cluster cannot answer.
    pub async fn delete(self, name: DatabaseName, options: WriteOptions) -> Result<WriteAnswer, ApiError> {
        refuse_catalogue(&name)?;
        // The request would have been relayed if another replica served the database.
        let discard_keys = !self.handle.relay().serves(Some(&name)).await;
        self.handle.write(Operation::Catalogue(CatalogueChange::Delete { name, discard_keys }), options).await
    }

    /// Executes a raw client's `INSERT INTO tables ...`, which comes with a database file.
    ///
    /// # Errors
    /// As [`Self::upload`]; `bad-request` for a statement that does not insert exactly one row with this file id.
    pub async fn raw_upload(
        self,
        statement: Statement,
        file_id: FileId,
        blob: BlobReference,
        options: WriteOptions,
    ) -> Result<WriteAnswer, ApiError> {
        let _kept = self.handle.parts().keep_blob(&blob)?;
        let options = self.check_file(&blob, options).await?;
        self.handle.write(Operation::Catalogue(CatalogueChange::RawUpload { statement, file_id, blob }), options).await
    }

    /// Executes a raw client's `DELETE FROM tables ...`.
    ///
    /// # Errors
    /// As [`Self::delete`]; `bad-request` for a statement that does not delete exactly one row with this file id.
    pub async fn raw_delete(
        self,
        statement: Statement,
        file_id: FileId,
        options: WriteOptions,
    ) -> Result<WriteAnswer, ApiError> {
        self.handle.write(Operation::Catalogue(CatalogueChange::RawDelete { statement, file_id }), options).await
    }

    /// Checks an uploaded file before its operation is proposed. If the check fails, nothing refers to the file, so
    /// garbage collection deletes it. The time of the check does not count for the write: the returned options have a
    /// later deadline.
    async fn check_file(self, blob: &BlobReference, options: WriteOptions) -> Result<WriteOptions, ApiError> {
        let begun = Instant::now();
        self.check_database(blob).await?;
        Ok(WriteOptions { deadline: options.deadline + begun.elapsed(), ..options })
    }

    /// Checks that an uploaded file is a database that d3b can serve.
    ///
    /// # Errors
    /// `not-a-database`; `overloaded` or `request-timeout` if the check does not begin or end in time.
    async fn check_database(self, blob: &BlobReference) -> Result<(), ApiError> {
        let Some(path) = self.handle.parts().blobs.path(&blob.digest) else {
            return Err(ApiError::new(Code::Internal, "the uploaded file is not in the blob store"));
        };
        let place = place(&self.handle.inner.limits.checks, Some(Instant::now() + CHECK_TIME_MAX)).await?;
        let directory = self.handle.parts().blobs.temporary_directory().to_owned();
        run_cancellable(Instant::now() + CHECK_TIME_MAX, move |token| {
            let _place = place;
            let scratch = tempfile::Builder::new().prefix("check-").tempfile_in(directory).map_err(io_error)?;
            d3b_engine::check_upload(&path, scratch.path(), token)
                .map_err(|error| ApiError::from(error.into_rejection()))
        })
        .await
    }
}

/// What the database remembers of a request with an idempotency key.
#[derive(Debug)]
pub struct Recorded {
    pub key: IdempotencyKey,
    /// The slot of the log entry that executed the request.
    pub slot: Slot,
    /// Log time at that slot, in RFC 3339.
    pub time: String,
    pub outcome: Outcome,
}

/// A copy of a database that is sent to a client. The file is already unlinked, so its space is free once it is closed.
#[derive(Debug)]
pub struct ExportedFile {
    file: VerifiedFile,
    /// In bytes.
    pub size: u64,
    /// The copy contains every entry up to this slot.
    pub slot: Slot,
    /// The indexes that are empty in the copy, because their entries depend on the build of SQLite.
    pub suspended_indexes: Vec<String>,
    place: Share,
}

impl ExportedFile {
    /// The bytes of the copy.
    pub fn into_stream(self) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
        let next = |(file, offset): (VerifiedFile, u64)| async move {
            if offset >= file.size() {
                return Ok(None);
            }
            let read = move || {
                let mut piece = vec![0; (file.size() - offset).min(EXPORT_PIECE_BYTES) as usize];
                file.read_pages(&mut piece, offset)?;
                Ok(Some((piece.into(), (file, offset + EXPORT_PIECE_BYTES))))
            };
            crate::tasks::blocking::blocking(read).await?
        };
        holding(self.place, futures_util::stream::try_unfold((self.file, 0), next))
    }
}

/// Makes the id that raw clients find in `tables.fileid`: a file name, or a digest if the database's name is too long
/// for that.
pub(crate) fn file_id(name: &DatabaseName) -> FileId {
    FileId::new(format!("{name}.sqlite3"))
        .or_else(|_| FileId::new(Digest::of(name.as_str().as_bytes()).to_string()))
        .expect("a digest is a valid file id")
}

pub(crate) fn refuse_catalogue(name: &DatabaseName) -> Result<(), ApiError> {
    if name.is_catalogue() {
        return Err(ApiError::new(
            Code::Forbidden,
            "schemas is the catalogue: it cannot be uploaded, replaced or dropped",
        )
        .with_hint("upload under another name")
        .with_db(name.as_str()));
    }
    Ok(())
}
