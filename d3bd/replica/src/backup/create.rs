//! Takes a backup: first makes copies of all databases, then streams them with the blobs and the log as one archive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use d3b::api::LeftOut;
use d3b::{ApiError, BlobReference, Code, Digest, Slot};
use d3b_backup::archive::{self, ArchiveWriter, ArchivedDatabase, Header, LogRange};
use d3b_engine::SnapshotError;
use d3b_engine::snapshot::Copied;

use super::records;
use crate::error::io_error;
use crate::storage::blobs::{BlobStore, Kept};
use crate::storage::copies::{self, Temporary};
use crate::storage::disk::hash_database;
use crate::storage::entry_blobs::blobs_of;
use crate::storage::log::{LogError, LogReader};
use crate::storage::snapshot::exchange::BackupSource;
use crate::tasks::throttle::Rate;

/// How many bytes of the log are in one part of the archive, unless a single record is larger.
const LOG_BYTES: usize = 4 << 20;

/// What the client wants, and the facts about the cluster for the archive's header.
pub(crate) struct BackupRequest {
    pub(crate) cluster: String,
    pub(crate) members: Vec<archive::ArchivedMember>,
    /// Whether to fail if a database is damaged on this replica. Another one may have it whole.
    pub(crate) whole: bool,
    /// When the client asked for the backup. It contains every write that was acknowledged before that.
    pub(crate) time: SystemTime,
}

/// The parts of the replica that a backup uses.
pub(crate) struct BackupContext<'a> {
    pub(crate) log: &'a LogReader,
    pub(crate) blobs: &'a BlobStore,
    /// The last slot that any copy of a database can contain by now.
    pub(crate) applied: &'a dyn Fn() -> Slot,
    /// Whether the client has given up.
    pub(crate) abandoned: &'a dyn Fn() -> bool,
}

/// A backup that is ready to be streamed. Its files are not deleted and the log is not cut until this is dropped.
pub(crate) struct PreparedBackup {
    pub(crate) header: Header,
    files: Vec<Temporary>,
    _kept: Vec<Kept>,
    _backup: BackupSource,
    log: LogReader,
    blobs: BlobStore,
}

/// Copies all databases and finds the blobs and the part of the log that belong to the backup. A damaged database is
/// copied as it is, or left out. Blocks.
///
/// # Errors
/// A database is damaged, and the backup must be whole; a file is missing on all reachable replicas, the disk is full, or
/// the client has given up.
pub(crate) fn prepare(
    mut backup: BackupSource,
    about: BackupRequest,
    context: &BackupContext<'_>,
    fetch: &dyn Fn(BlobReference) -> Result<(), String>,
) -> Result<PreparedBackup, ApiError> {
    let mut copies = Copies::default();
    let header = copy_all(&mut backup, about, context, &mut copies)?;
    let Copies { files, mut media } = copies;
    let mut kept = Vec::new();
    let mut blobs = Vec::new();
    for (digest, size) in &media {
        kept.push(context.blobs.keep(digest));
        let reference = BlobReference { digest: *digest, size: *size };
        if !context.blobs.contains(digest) {
            fetch(reference).map_err(|error| {
                ApiError::new(Code::NotReady, format!("a media file cannot be fetched: {error}"))
                    .with_hint("see GET /v1/cluster for who is reachable")
            })?;
        }
        blobs.push(reference.into());
    }
    let mut elsewhere = Vec::new();
    let first = scan(context, Slot(header.from), Slot(header.slot), |slot, reference| {
        // A restore applies the entries after `from`, whose files may not have reached this replica yet. If no peer has one, it
        // was deleted again.
        if slot.0 > header.from && !context.blobs.contains(&reference.digest) {
            kept.push(context.blobs.keep(&reference.digest));
            if let Err(error) = fetch(reference) {
                tracing::warn!(digest = %reference.digest, error, "a file of a recent entry is missing from the backup");
            }
        }
        if media.insert(reference.digest, reference.size).is_none() {
            kept.push(context.blobs.keep(&reference.digest));
            if context.blobs.contains(&reference.digest) {
                blobs.push(reference.into());
            } else {
                elsewhere.push(reference);
            }
        }
    })?;
    if let Some(bucket) = context.blobs.bucket() {
        for blob in elsewhere.into_iter().filter(|blob| bucket.takes(blob)) {
            // A copy with a tombstone could go before it is sent.
            blobs.extend(bucket.folder()?.lasting(&blob)?.map(|_| archive::File::from(blob)));
        }
    }
    let header = Header { blobs, log: LogRange { first: first.0, ..header.log }, ..header };
    let log = context.log.clone();
    let blobs = context.blobs.clone();
    Ok(PreparedBackup { header, files, _kept: kept, _backup: backup, log, blobs })
}

fn internal(detail: String) -> ApiError {
    ApiError::new(Code::NotReady, detail).with_hint("ask another replica")
}

fn fenced(detail: String) -> ApiError {
    ApiError::new(Code::DatabaseFenced, detail)
        .with_hint("another replica may have it whole; without whole=true it is left out")
}

/// Takes the copies of a backup.
pub(crate) trait CopySink {
    /// An earlier copy of a database that the sink still has, and its media files.
    fn earlier(&self, id: &str) -> Option<(ArchivedDatabase, Vec<BlobReference>)>;
    /// `copy` is `None` if the earlier one is still right.
    fn add(
        &mut self,
        of: &ArchivedDatabase,
        copy: Option<Temporary>,
        media: Vec<BlobReference>,
    ) -> Result<(), ApiError>;
}

/// The copies for an archive.
#[derive(Default)]
struct Copies {
    files: Vec<Temporary>,
    /// The media files of these databases, with their sizes.
    media: BTreeMap<Digest, u64>,
}

impl CopySink for Copies {
    fn earlier(&self, _id: &str) -> Option<(ArchivedDatabase, Vec<BlobReference>)> {
        None
    }

    fn add(
        &mut self,
        _of: &ArchivedDatabase,
        copy: Option<Temporary>,
        media: Vec<BlobReference>,
    ) -> Result<(), ApiError> {
        self.files.extend(copy);
        self.media.extend(media.iter().map(|blob| (blob.digest, blob.size)));
        Ok(())
    }
}

/// Copies all databases. Returns their header, without blobs. Blocks.
pub(crate) fn copy_all(
    backup: &mut BackupSource,
    about: BackupRequest,
    context: &BackupContext<'_>,
    sink: &mut dyn CopySink,
) -> Result<Header, ApiError> {
    if !about.whole {
        backup.source.accept_corrupt();
    }
    let source = &backup.source;
    let mut listed = Vec::new();
    let catalogue = copy_one(context, sink, None, |to, _, pace| {
        let copied;
        (copied, listed) = source.copy_catalogue(to, pace)?;
        Ok(copied)
    })?;
    let mut databases = vec![catalogue];
    let mut left_out = Vec::new();
    for one in &listed {
        let id = one.id().to_string();
        match copy_one(context, sink, Some(&id), |to, known, pace| source.copy(one, to, |at| Some(at.0) == known, pace))
        {
            Err(problem) if !about.whole && problem.code == Code::DatabaseFenced => {
                tracing::warn!(problem = problem.detail, "a database is left out of a backup");
                left_out.push(LeftOut { id, name: one.name().to_string(), problem: problem.detail });
            }
            copied => databases.push(copied?),
        }
    }
    // No copy contains an entry above `slot`, and the log holds every entry up to there.
    let from = source.slot();
    let slot = (context.applied)();
    let time_at = |slot: Slot| {
        let slot = slot.max(context.log.base());
        let records = context.log.records(slot, slot, 0).map_err(|error| internal(error.to_string()))?;
        Ok::<u64, ApiError>(records.first().map_or(0, |record| record.entry.stamp.time_ms))
    };
    Ok(Header {
        format: archive::FORMAT,
        d3b: env!("CARGO_PKG_VERSION").to_owned(),
        execution: d3b_engine::EXECUTION,
        cluster: about.cluster,
        time: d3b::time::rfc3339(d3b::time::milliseconds(about.time)),
        slot: slot.0,
        time_ms: time_at(slot)?,
        from: from.0,
        from_ms: time_at(from)?,
        members: about.members,
        databases,
        left_out,
        blobs: Vec::new(),
        log: LogRange { first: from.0 + 1, last: slot.0 },
    })
}

/// `copy` gets the slot at which no copy is needed.
fn copy_one(
    context: &BackupContext<'_>,
    sink: &mut dyn CopySink,
    id: Option<&str>,
    mut copy: impl FnMut(&Path, Option<u64>, d3b_engine::snapshot::Pace<'_>) -> Result<Copied, SnapshotError>,
) -> Result<ArchivedDatabase, ApiError> {
    let to = Temporary::new(context.blobs);
    let unlimited = Rate::new(0);
    let mut pace = copies::pace(context.blobs, &unlimited, context.abandoned);
    let earlier = id.and_then(|id| sink.earlier(id));
    let copied = copy(&to.0, earlier.as_ref().map(|(it, _)| it.slot), &mut pace).map_err(|error| match error {
        SnapshotError::Abandoned(error) | SnapshotError::Io { source: error, .. } => io_error(error),
        SnapshotError::Corrupt { .. } => fenced(error.to_string()),
        other => internal(crate::error::with_causes(&other)),
    })?;
    let fingerprint = copied.fingerprint.to_string();
    let contents = copied.digest.map(|digest| format!("{:032x}", u128::from_be_bytes(digest)));
    match earlier.filter(|_| !copied.written) {
        Some((earlier, media))
            if earlier.fingerprint == fingerprint && contents.is_some() && earlier.contents == contents =>
        {
            return sink.add(&earlier, None, media).map(|()| earlier);
        }
        // The earlier copy was of a replica that has been repaired since.
        Some(_) => return copy_one(context, sink, None, copy),
        None => {}
    }
    let mut media = Vec::new();
    d3b_engine::media_of_file(&to.0, &mut |reference| media.push(reference))
        .map_err(|error| fenced(format!("the media files of {} cannot be listed: {error}", copied.name)))?;
    let hasher = hash_database(&to.0, &mut |_| pace(0)).map_err(io_error)?;
    let file = archive::File { size: hasher.length(), sha256: hasher.finish() };
    let name = copied.name.to_string();
    let id = copied.id.to_string();
    let database =
        ArchivedDatabase { name, id, slot: copied.slot.0, fingerprint, contents, damage: copied.damage, file };
    sink.add(&database, Some(to), media).map(|()| database)
}

/// Reads the log up to `slot`, and calls `named` with each file to which an entry refers. Returns its first slot.
fn scan(
    context: &BackupContext<'_>,
    from: Slot,
    slot: Slot,
    mut named: impl FnMut(Slot, BlobReference),
) -> Result<Slot, ApiError> {
    let mut first = context.log.base().max(Slot(1)).min(from.next());
    let mut next = first;
    while next <= slot {
        let records = match context.log.records(next, slot, LOG_BYTES) {
            Ok(records) => records,
            // A cut of the log was under way when the backup began.
            Err(LogError::Compacted { base, .. }) if base <= from.next() => {
                first = base;
                next = base;
                continue;
            }
            Err(error) => return Err(internal(format!("the log cannot be read: {error}"))),
        };
        for record in &records {
            blobs_of(record, context.blobs).into_iter().for_each(|(_, reference)| named(record.slot, reference));
        }
        let Some(last) = records.last() else {
            return Err(internal(format!("the log does not have slot {next}")));
        };
        next = last.slot.next();
    }
    Ok(first)
}

impl PreparedBackup {
    /// Writes the archive. Blocks.
    ///
    /// # Errors
    /// A file or the log cannot be read, or `to` fails. Then the archive is incomplete, and a reader notices that.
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
                return Err(io::Error::other(format!("the log does not have slot {next}")));
            };
            writer.log(next.0, end.0, &records::encode(&records))?;
            next = end.next();
        }
        writer.finish()?.flush()
    }

    fn blob(&self, writer: &mut ArchiveWriter<impl Write>, file: &archive::File) -> io::Result<()> {
        let digest: Digest = file.sha256;
        if let Some(bucket) = self.blobs.bucket().filter(|_| !self.blobs.contains(&digest)) {
            let reader =
                bucket.open((*file).into(), 0..file.size).map_err(|problem| io::Error::other(problem.detail))?;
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
