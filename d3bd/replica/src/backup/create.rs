//! Creates a backup: copies all databases, then streams them with the blobs and the log as one archive.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Write};
use std::time::SystemTime;

use d3b::api::CorruptDatabase;
use d3b::{ApiError, BlobReference, Code, Digest, Slot};
use d3b_backup::archive::{self, ArchiveWriter, ArchivedDatabase, Header, LogRange};
use d3b_engine::snapshot::Listed;
use d3b_engine::{Corruption, DatabaseError, DatabaseImage, Readers, SnapshotSource};

use super::records;
use crate::storage::blobs::{BlobPin, BlobStore};
use crate::storage::copies::{self, TempFile, copy_error};
use crate::storage::disk::hash_database;
use crate::storage::entry_blobs::blobs_of;
use crate::storage::log::{LogError, LogReader};
use crate::storage::snapshot::exchange::BackupSource;
use crate::tasks::throttle::RateLimiter;

/// Size of one log part in the archive, in bytes, unless a single record is larger.
const LOG_BYTES: usize = 4 << 20;

/// Backup options, and cluster metadata for the archive header.
pub(crate) struct BackupRequest {
    pub(crate) cluster: String,
    pub(crate) members: Vec<archive::ArchivedMember>,
    /// Whether to fail if a local database is corrupt. Another replica may have an intact copy.
    pub(crate) whole: bool,
    /// When the backup was requested. It contains every write acknowledged before then.
    pub(crate) time: SystemTime,
}

/// The components that a backup uses.
pub(crate) struct BackupContext<'a> {
    pub(crate) log: &'a LogReader,
    pub(crate) blobs: &'a BlobStore,
    pub(crate) readers: &'a Readers,
    /// Returns whether the client has disconnected.
    pub(crate) abandoned: &'a dyn Fn() -> bool,
}

/// A backup that is ready to be streamed. Pins its files and the log until dropped.
pub(crate) struct PreparedBackup {
    pub(crate) header: Header,
    files: Vec<TempFile>,
    _pins: Vec<BlobPin>,
    _backup: BackupSource,
    log: LogReader,
    blobs: BlobStore,
    readers: Readers,
}

/// Copies all databases, and determines the blobs and log range that belong in the backup. A corrupt database is copied
/// as is or omitted. Blocks.
///
/// # Errors
///
/// Fails if a database is corrupt and `whole` is set, no reachable replica has a required file, the disk is full, or
/// the client has disconnected.
pub(crate) fn prepare(
    mut backup: BackupSource,
    request: BackupRequest,
    context: &BackupContext<'_>,
    fetch: &dyn Fn(BlobReference) -> Result<(), String>,
) -> Result<PreparedBackup, ApiError> {
    let mut files = Vec::new();
    let mut needed: BTreeMap<Digest, (u64, BlobNeed)> = BTreeMap::new();
    let header = copy_all(&mut backup, request, context, None, &mut |copy| {
        files.extend(copy.file);
        needed.extend(copy.media.iter().map(|blob| (blob.digest, (blob.size, BlobNeed::Media))));
        Ok(())
    })?;
    let mut pins: Vec<_> = needed.keys().map(|digest| context.blobs.pin(digest)).collect();
    let first = scan(context, Slot(header.from), Slot(header.slot), |slot, BlobReference { digest, size }| {
        let need = if slot.0 > header.from { BlobNeed::ReplayedEntry } else { BlobNeed::EarlierEntry };
        let (_, known) = needed.entry(digest).or_insert_with(|| {
            pins.push(context.blobs.pin(&digest));
            (size, need)
        });
        *known = need.max(*known);
    })?;
    let mut blobs = Vec::new();
    for (digest, (size, need)) in needed {
        let blob = BlobReference { digest, size };
        blobs.extend(secure(context.blobs, blob, need, fetch)?.then(|| archive::File::from(blob)));
    }
    let header = Header { blobs, log: LogRange { first: first.0, ..header.log }, ..header };
    let log = context.log.clone();
    let blobs = context.blobs.clone();
    Ok(PreparedBackup { header, files, _pins: pins, _backup: backup, log, blobs, readers: context.readers.clone() })
}

/// Why an archive includes a blob, from the weakest reason to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BlobNeed {
    /// Only a restore that continues an earlier archive applies its entry.
    EarlierEntry,
    /// Every restore applies its entry. The file may not have reached this replica yet, or may have been deleted again.
    ReplayedEntry,
    /// A copied database lists it.
    Media,
}

/// Makes a blob available for the archive, if possible. Returns whether it is.
fn secure(
    store: &BlobStore,
    blob: BlobReference,
    need: BlobNeed,
    fetch: &dyn Fn(BlobReference) -> Result<(), String>,
) -> Result<bool, ApiError> {
    if store.contains(&blob.digest) {
        return Ok(true);
    }
    if need == BlobNeed::EarlierEntry {
        // An object with a tombstone could be deleted before it is sent.
        let Some(bucket) = store.bucket().filter(|bucket| bucket.takes(&blob)) else { return Ok(false) };
        return Ok(bucket.folder()?.live_copy(&blob)?.is_some());
    }
    let Err(error) = fetch(blob) else { return Ok(true) };
    if need == BlobNeed::Media {
        return Err(ApiError::new(Code::NotReady, format!("cannot fetch a media file: {error}"))
            .with_hint("check which replicas are reachable with GET /v1/cluster"));
    }
    tracing::warn!(digest = %blob.digest, error, "a file referenced by a recent entry is missing from the backup");
    Ok(false)
}

fn internal(detail: String) -> ApiError {
    ApiError::new(Code::NotReady, detail).with_hint("use another replica")
}

fn not_copied(error: DatabaseError) -> ApiError {
    let hint = "another replica may have an intact copy; without whole=true, the database is omitted";
    if let DatabaseError::Corrupt(_) = error { copy_error(error).with_hint(hint) } else { copy_error(error) }
}

/// A database of a backup.
pub(crate) struct BackupCopy {
    pub(crate) database: ArchivedDatabase,
    /// `None` if the earlier copy is still current.
    pub(crate) file: Option<TempFile>,
    pub(crate) media: Vec<BlobReference>,
}

/// The copies that an incremental backup already has, by database ID.
pub(crate) type EarlierCopies<'a> = HashMap<&'a str, &'a ArchivedDatabase>;

/// Passes a copy of each database to `add`, and returns the archive header, without blobs. `earlier` is set for an incremental
/// backup. Blocks.
pub(crate) fn copy_all(
    backup: &mut BackupSource,
    request: BackupRequest,
    context: &BackupContext<'_>,
    earlier: Option<&EarlierCopies<'_>>,
    add: &mut dyn FnMut(BackupCopy) -> Result<(), ApiError>,
) -> Result<Header, ApiError> {
    backup.source.accepts_corrupt = !request.whole;
    let source = &backup.source;
    let mut databases = Vec::new();
    let mut left_out = Vec::new();
    for (listed, image) in source.images().map_err(not_copied)? {
        match image.and_then(|image| copy_one(source, &listed, image, context, earlier)) {
            Ok(copy) => {
                databases.push(copy.database.clone());
                add(copy)?;
            }
            Err(DatabaseError::Corrupt(Corruption { reason: problem, .. })) if source.may_omit(listed.id) => {
                tracing::warn!(error = problem, "database omitted from the backup");
                left_out.push(CorruptDatabase { id: listed.id.to_string(), name: listed.name.to_string(), problem });
            }
            Err(error) => return Err(not_copied(error)),
        }
    }
    // No copy contains an entry above `slot`, and the log holds every entry up to there.
    let from = source.slot();
    let slot = context.readers.progress.queued();
    let time_at = |slot: Slot| {
        let slot = slot.max(context.log.base());
        let records = context.log.records(slot, slot, 0).map_err(|error| internal(error.to_string()))?;
        Ok::<u64, ApiError>(records.first().map_or(0, |record| record.entry.stamp.time_ms))
    };
    Ok(Header {
        format: archive::FORMAT,
        d3b: env!("CARGO_PKG_VERSION").to_owned(),
        execution: d3b_engine::EXECUTION,
        cluster: request.cluster,
        time: d3b::time::rfc3339(d3b::time::milliseconds(request.time)),
        slot: slot.0,
        time_ms: time_at(slot)?,
        from: from.0,
        from_ms: time_at(from)?,
        members: request.members,
        databases,
        left_out,
        blobs: Vec::new(),
        log: LogRange { first: from.0 + 1, last: slot.0 },
    })
}

/// Copies one database, unless its earlier copy has the same contents.
fn copy_one(
    source: &SnapshotSource,
    listed: &Listed,
    image: DatabaseImage,
    context: &BackupContext<'_>,
    earlier: Option<&EarlierCopies<'_>>,
) -> Result<BackupCopy, DatabaseError> {
    let unlimited = RateLimiter::new(0);
    let mut pace = copies::pace(context.blobs, &unlimited, context.abandoned);
    let id = listed.id.to_string();
    let name = listed.name.to_string();
    let slot = image.slot().0;
    let fingerprint = image.fingerprint().to_string();
    let media = image.media()?;
    // The earlier copy may have come from a replica that has since been repaired.
    let contents = earlier.and_then(|_| image.digest(&mut pace)).map(|it| format!("{:032x}", u128::from_be_bytes(it)));
    if let Some(&earlier) = earlier.and_then(|earlier| earlier.get(id.as_str()))
        && source.may_reuse(listed.id)
        && contents.is_some()
        && (earlier.slot, &earlier.fingerprint, &earlier.contents) == (slot, &fingerprint, &contents)
    {
        // The file may have been renamed before the earlier copy, but after that snapshot's catalogue.
        return Ok(BackupCopy { database: ArchivedDatabase { name, ..earlier.clone() }, file: None, media });
    }
    let to = TempFile::new(context.blobs);
    let damage = source.copy(listed, image, &to.0, &mut pace)?;
    let hasher = hash_database(&to.0, &mut |_| pace(0))?;
    let file = archive::File { size: hasher.length(), sha256: hasher.finish() };
    let database = ArchivedDatabase { name, id, slot, fingerprint, contents, damage, file };
    Ok(BackupCopy { database, file: Some(to), media })
}

/// Reads the log up to `slot` and calls `visit` for each referenced file. Returns the first slot of the log.
fn scan(
    context: &BackupContext<'_>,
    from: Slot,
    slot: Slot,
    mut visit: impl FnMut(Slot, BlobReference),
) -> Result<Slot, ApiError> {
    let mut first = context.log.base().max(Slot(1)).min(from.next());
    let mut next = first;
    while next <= slot {
        let records = match context.log.records(next, slot, LOG_BYTES) {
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
            blobs_of(record, context.blobs).into_iter().for_each(|(_, reference)| visit(record.slot, reference));
        }
        let Some(last) = records.last() else {
            return Err(internal(format!("slot {next} is missing from the log")));
        };
        next = last.slot.next();
    }
    Ok(first)
}

impl PreparedBackup {
    /// Writes the archive. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if a file or the log cannot be read, or if writing to `to` fails. The archive is then incomplete, which
    /// readers detect.
    pub(crate) fn stream(mut self, to: impl Write) -> io::Result<()> {
        let mut writer = ArchiveWriter::begin(to, &self.header)?;
        // Each copy is deleted as soon as it is sent.
        for (database, file) in self.header.databases.iter().zip(self.files.drain(..)) {
            writer.database(database, &mut File::open(&file.0)?)?;
        }
        for file in &self.header.blobs {
            self.blob(&mut writer, file)?;
        }
        let mut next = Slot(self.header.log.first);
        let last = Slot(self.header.log.last);
        while next <= last {
            let records =
                self.log.records(next, last, LOG_BYTES).map_err(|error| io::Error::other(error.to_string()))?;
            let Some(end) = records.last().map(|record| record.slot) else {
                return Err(io::Error::other(format!("slot {next} is missing from the log")));
            };
            let recorded: Vec<_> = records.iter().map(|record| self.readers.outcomes.recorded(record.slot)).collect();
            writer.log(next.0, end.0, &records::encode(&records.into_iter().zip(recorded).collect::<Vec<_>>()))?;
            next = end.next();
        }
        writer.finish()?.flush()
    }

    fn blob(&self, writer: &mut ArchiveWriter<impl Write>, file: &archive::File) -> io::Result<()> {
        let digest: Digest = file.sha256;
        if let Some(bucket) = self.blobs.bucket().filter(|_| !self.blobs.contains(&digest)) {
            let reader = bucket.open((*file).into(), 0..file.size).map_err(|error| io::Error::other(error.detail))?;
            return writer.blob(file, &mut reader.ok_or(io::ErrorKind::NotFound)?);
        }
        let written = writer.blob(file, &mut self.blobs.open_file(&digest)?);
        if let Err(error) = &written
            && matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
        {
            self.blobs.set_aside(&digest);
        }
        written
    }
}
