//! Creates a backup. Only the catalogue is copied to the local disk; the other databases are streamed one at a time.
//!
//! An archive takes two passes. The first checks every database, while the client can still retry on another replica. The
//! second sends each in its latest state, followed by the blobs and the log.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use d3b::api::{ClusterInfo, CorruptDatabase};
use d3b::fs::hash_file;
use d3b::{ApiError, BlobReference, Code, DatabaseId, DatabaseName, Digest, Slot};
use d3b_backup::archive::{self, ArchiveWriter, ArchivedDatabase, ArchivedMember, Header, LogRange};
use d3b_engine::snapshot::Listed;
use d3b_engine::{Contents, Corruption, DatabaseError, DatabaseImage};
use futures_util::Stream;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::api::Backups;
use super::records;
use crate::apply::ApplierRequest;
use crate::storage::blobs::{BlobPin, ChunkHasher, FetchError};
use crate::storage::copies::{self, TempFile, copy_error};
use crate::storage::entry_blobs::blobs_of;
use crate::storage::log::LogError;
use crate::storage::snapshot::exchange::{BackupSource, CopyPurpose};
use crate::tasks::blocking::{blocking, wait_for_task};

/// Size of one log part in the archive, in bytes, unless a single record is larger.
const LOG_BYTES: usize = 4 << 20;

/// A backup in progress. Pins the log until dropped.
pub(super) struct BackupJob {
    backups: Arc<Backups>,
    checkpoint: BackupSource,
    cluster: ClusterInfo,
    runtime: tokio::runtime::Handle,
    /// When the backup was requested. It contains every write acknowledged before then.
    time: SystemTime,
}

/// A backup that is ready to be sent to a client. Pins its files until dropped.
pub struct BackupStream {
    /// The result of the first pass. The archive's slots may be later.
    pub header: Header,
    job: BackupJob,
    catalogue: TempFile,
    /// The size and the purpose of each blob that belongs in the archive.
    needed: BTreeMap<Digest, (u64, BlobNeed)>,
    pins: Vec<BlobPin>,
    _permit: OwnedMutexGuard<()>,
}

/// Why an archive includes a blob, from the weakest reason to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BlobNeed {
    /// Only a restore that continues an earlier archive applies its entry.
    EarlierEntry,
    /// Every restore applies its entry. The file may not have reached this replica yet, or may have been deleted again.
    ReplayedEntry,
    /// A copied database lists it, and it is available.
    Media,
}

/// A database of a backup.
pub(crate) struct BackupCopy {
    pub(crate) database: ArchivedDatabase,
    pub(crate) contents: CopyContents,
    pub(crate) media: Vec<BlobReference>,
    /// Keeps the media files, even if they are deleted during the copy.
    pub(crate) pins: Vec<BlobPin>,
}

/// The bytes of a [`BackupCopy`].
pub(crate) enum CopyContents {
    /// The earlier copy is still current.
    Unchanged,
    Catalogue(TempFile),
    Streamed(Box<Contents>),
}

impl CopyContents {
    pub(crate) fn open(&mut self) -> io::Result<Box<dyn Read + '_>> {
        Ok(match self {
            CopyContents::Unchanged => Box::new(io::empty()),
            CopyContents::Catalogue(file) => Box::new(File::open(&file.0)?),
            CopyContents::Streamed(contents) => Box::new(contents),
        })
    }
}

/// The copies that an incremental backup already has, by database ID.
pub(crate) type EarlierCopies<'a> = HashMap<&'a str, &'a ArchivedDatabase>;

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
        let job = BackupJob::begin(Arc::clone(self), whole, time).await?;
        // `_client` is dropped if the client disconnects, which stops the copying thread.
        let (abandoned, _client) = oneshot::channel::<()>();
        blocking(move || job.prepare(&|| abandoned.is_closed(), permit)).await?
    }
}

impl BackupJob {
    /// Waits for the checkpoint that starts a backup. If `whole` is set, a corrupt database fails the backup: another replica
    /// may have an intact copy.
    pub(super) async fn begin(backups: Arc<Backups>, whole: bool, time: SystemTime) -> Result<BackupJob, ApiError> {
        let mut checkpoint = backups.applier.ask(|reply| ApplierRequest::Copy(CopyPurpose::Backup(reply))).await?;
        checkpoint.source.accepts_corrupt = !whole;
        backups.driver.check_release()?;
        let runtime = tokio::runtime::Handle::current();
        Ok(BackupJob { cluster: backups.cluster.describe(), backups, checkpoint, runtime, time })
    }

    /// Makes the first pass over the databases, and secures their media files. A corrupt database is accepted as is or omitted.
    /// Blocks.
    ///
    /// # Errors
    ///
    /// Fails if a database is corrupt and `whole` is set, the disk is full, or the client has disconnected.
    fn prepare(self, abandoned: &dyn Fn() -> bool, permit: OwnedMutexGuard<()>) -> Result<BackupStream, ApiError> {
        let mut catalogue = None;
        let mut needed: BTreeMap<Digest, (u64, BlobNeed)> = BTreeMap::new();
        let mut pins = Vec::new();
        let header = self.copy_all(abandoned, None, &mut |copy| {
            if let CopyContents::Catalogue(file) = copy.contents {
                catalogue = Some(file);
            }
            pins.extend(copy.pins);
            self.secure_media(copy.media, &mut needed, abandoned)
        })?;
        let catalogue = catalogue.expect("a backup never omits the catalogue");
        Ok(BackupStream { header, job: self, catalogue, needed, pins, _permit: permit })
    }

    /// Makes the media files of a database available, and adds them to `needed`. Returns those that it could not get.
    fn secure_media(
        &self,
        media: Vec<BlobReference>,
        needed: &mut BTreeMap<Digest, (u64, BlobNeed)>,
        abandoned: &dyn Fn() -> bool,
    ) -> Result<Vec<Digest>, ApiError> {
        let mut missing = Vec::new();
        for blob in media {
            if abandoned() {
                return Err(internal("the client has disconnected".to_owned()));
            } else if needed.contains_key(&blob.digest) || self.secure(blob, BlobNeed::Media)? {
                needed.insert(blob.digest, (blob.size, BlobNeed::Media));
            } else {
                missing.push(blob.digest);
            }
        }
        Ok(missing)
    }

    /// Records that the copy of a database is missing media files. Fails unless they are lost, and the backup may be incomplete.
    fn note_missing(
        &self,
        listed: &Listed,
        missing: Vec<Digest>,
        corruption: &mut Option<String>,
        lost: &mut BTreeSet<Digest>,
    ) -> Result<(), ApiError> {
        if missing.is_empty() {
            return Ok(());
        }
        self.backups.blobs.report_missing();
        missing.iter().try_for_each(|digest| self.check_lost(*digest))?;
        let problem = format!("no replica has {} of its media files", missing.len());
        if !self.checkpoint.source.may_omit(listed.id) {
            let reason = format!("database {} is incomplete: {problem}", listed.name);
            return Err(not_copied(DatabaseError::Corrupt(reason.into())));
        }
        corruption.get_or_insert(problem);
        lost.extend(missing);
        Ok(())
    }

    /// Makes a blob available for the archive, if possible. Returns whether it is.
    fn secure(&self, blob: BlobReference, need: BlobNeed) -> Result<bool, ApiError> {
        let Backups { blobs: store, fetcher, driver, .. } = &*self.backups;
        if store.contains(&blob.digest) {
            return Ok(true);
        }
        if need == BlobNeed::EarlierEntry {
            // An object with a tombstone could be deleted before it is sent.
            let Some(bucket) = store.bucket().filter(|bucket| bucket.takes(&blob)) else { return Ok(false) };
            return Ok(bucket.folder()?.live_copy(&blob)?.is_some());
        }
        let fetched = self.runtime.block_on(fetcher.secure(blob, &driver.other_replicas()));
        let Err(error) = fetched else { return Ok(true) };
        if need == BlobNeed::Media && matches!(error, FetchError::Disk(_) | FetchError::Bucket(_) | FetchError::Aborted)
        {
            return Err(internal(format!("cannot fetch a media file: {error}")));
        }
        tracing::warn!(digest = %blob.digest, %error, "a file is missing from the backup");
        Ok(false)
    }

    /// Fails if a media file that could not be fetched may still exist on a replica. Blocks.
    fn check_lost(&self, digest: Digest) -> Result<(), ApiError> {
        let backups = Arc::clone(&self.backups);
        let is_lost = wait_for_task(&self.runtime, async move {
            let voters = backups.driver.status.borrow().other_voters(backups.driver.replica);
            backups.fetcher.is_missing_on_majority(digest, &voters).await
        });
        if is_lost? {
            return Ok(());
        }
        Err(ApiError::new(Code::NotReady, format!("cannot fetch the media file {digest}"))
            .with_hint("check which replicas are reachable with GET /v1/cluster"))
    }

    /// Passes a copy of each database to `add`, and returns the archive header, without blobs. `add` returns the copy's media files
    /// that it could not get. If they are lost, the copy counts as corrupt. `earlier` is set for an incremental backup. Blocks.
    pub(super) fn copy_all(
        &self,
        abandoned: &dyn Fn() -> bool,
        earlier: Option<&EarlierCopies<'_>>,
        add: &mut dyn FnMut(BackupCopy) -> Result<Vec<Digest>, ApiError>,
    ) -> Result<Header, ApiError> {
        let source = &self.checkpoint.source;
        let mut databases = Vec::new();
        let mut omitted = Vec::new();
        let mut lost = BTreeSet::new();
        for (listed, image) in source.images().map_err(not_copied)? {
            let copied = image.and_then(|image| self.copy_one(&listed, image, abandoned, earlier));
            match copied.and_then(|copy| self.check_slot(&copy.database).map(|()| copy)) {
                Ok(copy) => {
                    let database = databases.push_mut(copy.database.clone());
                    self.note_missing(&listed, add(copy)?, &mut database.corruption, &mut lost)?;
                }
                Err(DatabaseError::Corrupt(Corruption { reason: problem, .. })) if source.may_omit(listed.id) => {
                    omitted.push(omit(&listed, problem));
                }
                Err(error) => return Err(not_copied(error)),
            }
        }
        self.header(databases, omitted, lost)
    }

    /// Returns the header for copies that have been taken, without blobs.
    fn header(
        &self,
        databases: Vec<ArchivedDatabase>,
        omitted: Vec<CorruptDatabase>,
        lost: BTreeSet<Digest>,
    ) -> Result<Header, ApiError> {
        let source = &self.checkpoint.source;
        // No copy contains an entry above `slot`, and the log holds every entry up to there.
        let from = source.slot();
        let slot = self.backups.reads.readers.progress.queued().max(from);
        let time_at = |slot: Slot| {
            let slot = slot.max(self.backups.log.base());
            let records = self.backups.log.records(slot, slot, 0).map_err(|error| internal(error.to_string()))?;
            Ok::<u64, ApiError>(records.first().map_or(0, |record| record.entry.stamp.time_ms))
        };
        let members = self.cluster.replicas.iter().cloned();
        Ok(Header {
            format: archive::FORMAT,
            d3b: env!("CARGO_PKG_VERSION").to_owned(),
            execution: d3b_engine::EXECUTION,
            cluster: self.cluster.cluster.clone(),
            time: d3b::time::rfc3339(d3b::time::milliseconds(self.time)),
            slot: slot.0,
            time_ms: time_at(slot)?,
            from: from.0,
            from_ms: time_at(from)?,
            members: members.map(|it| ArchivedMember { id: it.id, peer: it.peer, role: it.role }).collect(),
            databases,
            omitted,
            lost,
            renames: source.renames().map_err(not_copied)?,
            blobs: Vec::new(),
            log: LogRange { first: from.0 + 1, last: slot.0 },
        })
    }

    /// A copy that is ahead of the log would make the header inconsistent, and then no database could be restored.
    fn check_slot(&self, ArchivedDatabase { name, slot, .. }: &ArchivedDatabase) -> Result<(), DatabaseError> {
        if Slot(*slot) <= self.backups.reads.readers.progress.queued() {
            return Ok(());
        }
        Err(DatabaseError::Corrupt(format!("database {name} is at slot {slot}, ahead of this replica's log").into()))
    }

    /// Checks and hashes one database, unless its earlier copy has the same contents.
    fn copy_one(
        &self,
        listed: &Listed,
        image: DatabaseImage,
        abandoned: &dyn Fn() -> bool,
        earlier: Option<&EarlierCopies<'_>>,
    ) -> Result<BackupCopy, DatabaseError> {
        let source = &self.checkpoint.source;
        let blobs = &self.backups.blobs;
        let mut rest = copies::rest(abandoned);
        let id = listed.id.to_string();
        let name = listed.name.to_string();
        let slot = image.slot().0;
        let fingerprint = image.fingerprint().to_string();
        let media = image.media()?;
        let pins = media.iter().map(|blob| self.backups.blobs.pin(&blob.digest)).collect();
        // The earlier copy may have come from a replica that has since been repaired.
        let contents =
            earlier.and_then(|_| image.digest(&mut |_| rest())).map(|it| format!("{:032x}", u128::from_be_bytes(it)));
        if let Some(&earlier) = earlier.and_then(|earlier| earlier.get(id.as_str()))
            && source.may_reuse(listed.id)
            && contents.is_some()
            && (earlier.slot, &earlier.fingerprint, &earlier.contents) == (slot, &fingerprint, &contents)
        {
            // The file may have been renamed before the earlier copy, but after that snapshot's catalogue.
            let database = ArchivedDatabase { name, ..earlier.clone() };
            return Ok(BackupCopy { database, contents: CopyContents::Unchanged, media, pins });
        }
        let (corruption, file, copy) = if listed.id == DatabaseId::catalogue() {
            let to = TempFile::new(blobs);
            let corruption = source.copy(listed, image, &to.0, &mut copies::pace_catalogue(blobs, abandoned))?;
            let file = ChunkHasher::of_database(&to.0, &mut |_| Ok(()))?.reference().into();
            (corruption, file, CopyContents::Catalogue(to))
        } else {
            let corruption = source.verify(listed, &image)?;
            let mut streamed = image.into_contents()?;
            let hasher = hash_file(&mut streamed, &mut |_| rest()).map_err(|error| listed.blame(error.into()))?;
            let file = archive::File { size: hasher.length(), sha256: hasher.finish() };
            source.check_trusted(listed)?;
            streamed.rewind();
            (corruption, file, CopyContents::Streamed(Box::new(streamed)))
        };
        let database = ArchivedDatabase { name, id, slot, fingerprint, contents, corruption, file };
        Ok(BackupCopy { database, contents: copy, media, pins })
    }

    /// Reads the log up to `slot` and calls `visit` for each referenced file. Returns the first slot of the log.
    fn scan(&self, from: Slot, slot: Slot, mut visit: impl FnMut(Slot, BlobReference)) -> Result<Slot, ApiError> {
        let mut first = self.backups.log.base().max(Slot(1)).min(from.next());
        let mut next = first;
        while next <= slot {
            let records = match self.backups.log.records(next, slot, LOG_BYTES) {
                Ok(records) => records,
                // A compaction was in progress when the backup started.
                Err(LogError::Compacted { base, .. }) if base <= from.next() => {
                    first = base;
                    next = base;
                    continue;
                }
                Err(error) => return Err(internal(format!("cannot read the log: {error}"))),
            };
            for record in &records {
                blobs_of(record, &self.backups.blobs).into_iter().for_each(|(_, blob)| visit(record.slot, blob));
            }
            next = records.last().ok_or_else(|| internal(format!("slot {next} is missing from the log")))?.slot.next();
        }
        Ok(first)
    }
}

fn omit(listed: &Listed, problem: String) -> CorruptDatabase {
    tracing::warn!(error = problem, "database omitted from the backup");
    CorruptDatabase { id: listed.id.to_string(), name: listed.name.to_string(), problem }
}

fn internal(detail: String) -> ApiError {
    ApiError::new(Code::NotReady, detail).with_hint("use another replica")
}

fn not_copied(error: DatabaseError) -> ApiError {
    let hint = "another replica may have an intact copy; without strict=true, the database is omitted";
    if let DatabaseError::Corrupt(_) = error { copy_error(error).with_hint(hint) } else { copy_error(error) }
}

impl BackupStream {
    /// Streams the archive. An error ends the stream and leaves the archive incomplete.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        copies::stream(|to| self.write(to).inspect_err(|error| tracing::warn!(%error, "backup stream aborted")))
    }

    /// Writes the archive. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if a file or the log cannot be read, or if writing to `to` fails. The archive is then incomplete, which
    /// readers detect.
    fn write(mut self, to: impl Write) -> io::Result<()> {
        let media: u64 = self.needed.values().map(|(size, _)| size).sum();
        let mut writer = ArchiveWriter::begin(to, self.header.bytes() + media)?;
        self.write_databases(&mut writer)?;
        self.list_blobs().map_err(|error| io::Error::other(error.detail))?;
        writer.header(&self.header)?;
        for file in &self.header.blobs {
            self.blob(&mut writer, file)?;
        }
        let mut next = Slot(self.header.log.first);
        let last = Slot(self.header.log.last);
        while next <= last {
            let records = self.job.backups.log.records(next, last, LOG_BYTES).map_err(io::Error::other)?;
            let Some(end) = records.last().map(|record| record.slot) else {
                return Err(io::Error::other(format!("slot {next} is missing from the log")));
            };
            let outcomes = &self.job.backups.reads.readers.outcomes;
            let recorded: Vec<_> = records.iter().map(|record| outcomes.recorded(record.slot)).collect();
            writer.log(next.0, end.0, &records::encode(&records.into_iter().zip(recorded).collect::<Vec<_>>()))?;
            next = end.next();
        }
        writer.finish()?.flush()
    }

    /// Makes the second pass, and updates the header. The log has the entries for what has changed since the first.
    fn write_databases(&mut self, writer: &mut ArchiveWriter<impl Write>) -> io::Result<()> {
        let source = &self.job.checkpoint.source;
        let Header { databases, mut omitted, mut lost, .. } = self.header.clone();
        let mut written = Vec::new();
        for database in databases {
            let id: DatabaseId = database.id.parse().map_err(io::Error::other)?;
            if id == DatabaseId::catalogue() {
                let file = writer.database(&database.id, database.file.size, &mut File::open(&self.catalogue.0)?)?;
                if file != database.file {
                    return Err(io::Error::other("the local copy of the catalogue is corrupt"));
                }
                written.push(database);
                continue;
            }
            let listed = Listed { id, name: DatabaseName::new(&database.name).map_err(io::Error::other)? };
            let image = match source.image(&listed) {
                Err(DatabaseError::Corrupt(corruption)) if source.may_omit(id) => {
                    omitted.push(omit(&listed, corruption.reason));
                    continue;
                }
                image => image.map_err(io::Error::other)?,
            };
            let database =
                ArchivedDatabase { slot: image.slot().0, fingerprint: image.fingerprint().to_string(), ..database };
            self.job.check_slot(&database).map_err(io::Error::other)?;
            let media = image.media().map_err(io::Error::other)?;
            let added: Vec<_> = media.into_iter().filter(|blob| !self.needed.contains_key(&blob.digest)).collect();
            self.pins.extend(added.iter().map(|blob| self.job.backups.blobs.pin(&blob.digest)));
            let mut contents = image.into_contents().map_err(io::Error::other)?;
            let file = writer.database(&database.id, contents.size(), &mut contents)?;
            drop(contents);
            let mut corruption = match source.check_trusted(&listed) {
                Err(error) if source.may_omit(id) => Some(error.to_string()),
                checked => checked.map(|()| database.corruption).map_err(io::Error::other)?,
            };
            let missing = self.job.secure_media(added, &mut self.needed, &|| false);
            let checked =
                missing.and_then(|missing| self.job.note_missing(&listed, missing, &mut corruption, &mut lost));
            checked.map_err(|error| io::Error::other(error.detail))?;
            written.push(ArchivedDatabase { file, corruption, ..database });
        }
        self.header = self.job.header(written, omitted, lost).map_err(|error| io::Error::other(error.detail))?;
        Ok(())
    }

    /// Completes the header with the blobs and the range of the log.
    fn list_blobs(&mut self) -> Result<(), ApiError> {
        let BackupStream { header, job, needed, pins, .. } = self;
        let first = job.scan(Slot(header.from), Slot(header.slot), |slot, BlobReference { digest, size }| {
            let need = if slot.0 > header.from { BlobNeed::ReplayedEntry } else { BlobNeed::EarlierEntry };
            let (_, known) = needed.entry(digest).or_insert_with(|| {
                pins.push(job.backups.blobs.pin(&digest));
                (size, need)
            });
            *known = need.max(*known);
        })?;
        header.log.first = first.0;
        for (digest, (size, need)) in std::mem::take(needed) {
            let blob = BlobReference { digest, size };
            if need == BlobNeed::Media || job.secure(blob, need)? {
                header.blobs.push(archive::File::from(blob));
            }
        }
        Ok(())
    }

    fn blob(&self, writer: &mut ArchiveWriter<impl Write>, file: &archive::File) -> io::Result<()> {
        let blobs = &self.job.backups.blobs;
        let digest = file.sha256;
        if let Some(bucket) = blobs.bucket().filter(|_| !blobs.contains(&digest)) {
            let reader = bucket.open((*file).into(), 0..file.size).map_err(|error| io::Error::other(error.detail))?;
            return writer.blob(file, &mut reader.ok_or(io::ErrorKind::NotFound)?);
        }
        let written = writer.blob(file, &mut blobs.open_file(&digest)?);
        if let Err(error) = &written
            && matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
        {
            blobs.set_aside(&digest);
        }
        written
    }
}
