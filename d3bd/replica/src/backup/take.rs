//! Takes a backup: first makes copies of all databases, then streams them with the blobs and the log as one archive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use d3b::api::LeftOut;
use d3b::archive::{self, ArchiveWriter, Header, LogRange};
use d3b::{BlobReference, Code, Digest, Problem, Slot};
use d3b_engine::SnapshotError;
use d3b_engine::snapshot::Copied;

use super::records;
use crate::blobs::{BlobStore, Kept};
use crate::copies::{self, Temporary};
use crate::disk::hash_file;
use crate::entry_files::blobs_of;
use crate::error::io_problem;
use crate::log::{LogError, LogReader};
use crate::rate::Rate;
use crate::snapshot::exchange::BackupSource;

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
    /// Fetches a missing file from a peer.
    pub(crate) fetch: &'a dyn Fn(BlobReference) -> Result<(), String>,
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
) -> Result<PreparedBackup, Problem> {
    if !about.whole {
        backup.source.accept_damaged();
    }
    let source = &backup.source;
    let mut copies = Copies { context, files: Vec::new(), databases: Vec::new(), media: BTreeMap::new() };
    let listed = copies.add(|to, pace| source.copy_catalogue(to, pace))?;
    let mut left_out = Vec::new();
    for one in &listed {
        let added = copies.add(|to, pace| source.copy(one, to, |_| false, pace).map(|copied| (copied, ())));
        match added {
            Err(problem) if !about.whole && problem.code == Code::DatabaseFenced => {
                tracing::warn!(problem = problem.detail, "a database is left out of a backup");
                left_out.push(LeftOut {
                    id: one.id().to_string(),
                    name: one.name().to_string(),
                    problem: problem.detail,
                });
            }
            added => added?,
        }
    }
    let Copies { files, databases, mut media, .. } = copies;
    // No copy contains an entry above `slot`, and the log holds every entry up to there.
    let from = source.slot();
    let slot = (context.applied)();
    let mut kept = Vec::new();
    let mut blobs = Vec::new();
    for (digest, size) in &media {
        kept.push(context.blobs.keep(digest));
        let reference = BlobReference { digest: *digest, size: *size };
        if !context.blobs.contains(digest) {
            (context.fetch)(reference).map_err(|error| {
                Problem::new(Code::NotReady, format!("no reachable replica has a media file: {error}"))
                    .with_hint("see GET /v1/cluster for who is reachable")
            })?;
        }
        blobs.push(reference.into());
    }
    let scanned = scan(context, from, slot, |reference| {
        if media.insert(reference.digest, reference.size).is_none() {
            kept.push(context.blobs.keep(&reference.digest));
            if context.blobs.contains(&reference.digest) {
                blobs.push(reference.into());
            }
        }
    })?;
    let header = Header {
        format: archive::FORMAT,
        d3b: env!("CARGO_PKG_VERSION").to_owned(),
        execution: d3b_engine::EXECUTION,
        cluster: about.cluster,
        time: crate::time::rfc3339(crate::time::milliseconds(about.time)),
        slot: slot.0,
        time_ms: scanned.time_ms,
        from: from.0,
        from_ms: scanned.from_ms,
        members: about.members,
        databases,
        left_out,
        blobs,
        log: LogRange { first: scanned.first.0, last: slot.0 },
    };
    let (log, blobs) = (context.log.clone(), context.blobs.clone());
    Ok(PreparedBackup { header, files, _kept: kept, _backup: backup, log, blobs })
}

fn internal(detail: String) -> Problem {
    Problem::new(Code::NotReady, detail).with_hint("ask another replica")
}

fn fenced(detail: String) -> Problem {
    Problem::new(Code::DatabaseFenced, detail)
        .with_hint("another replica may have it whole; without whole=true it is left out")
}

/// The copies that were made so far.
struct Copies<'a> {
    context: &'a BackupContext<'a>,
    files: Vec<Temporary>,
    databases: Vec<archive::ArchivedDatabase>,
    /// The media files of these databases, with their sizes.
    media: BTreeMap<Digest, u64>,
}

impl Copies<'_> {
    fn add<T>(
        &mut self,
        copy: impl FnOnce(&Path, d3b_engine::snapshot::Pace<'_>) -> Result<(Copied, T), SnapshotError>,
    ) -> Result<T, Problem> {
        let to = Temporary::new(self.context.blobs);
        let unlimited = Rate::new(0);
        let mut pace = copies::pace(self.context.blobs, &unlimited, self.context.abandoned);
        let (copied, rest) = copy(&to.0, &mut pace).map_err(|error| match error {
            SnapshotError::Abandoned(error) | SnapshotError::Io { source: error, .. } => io_problem(error),
            SnapshotError::Damaged { .. } => fenced(error.to_string()),
            other => internal(crate::error::with_causes(&other)),
        })?;
        let mut media = Vec::new();
        d3b_engine::media_of_file(&to.0, &mut |reference| media.push((reference.digest, reference.size)))
            .map_err(|error| fenced(format!("the media files of {} cannot be listed: {error}", copied.name)))?;
        self.media.extend(media);
        let hasher = File::open(&to.0).and_then(|file| hash_file(&file, &mut |_| pace(0))).map_err(io_problem)?;
        let file = archive::File { size: hasher.length(), sha256: hasher.finish() };
        self.databases.push(archive::ArchivedDatabase {
            name: copied.name.to_string(),
            id: copied.id.to_string(),
            slot: copied.slot.0,
            fingerprint: copied.fingerprint.to_string(),
            damage: copied.damage,
            file,
        });
        self.files.push(to);
        Ok(rest)
    }
}

struct Scanned {
    first: Slot,
    /// The log time of the slot `from`. If the log begins after it, that of the first entry.
    from_ms: u64,
    time_ms: u64,
}

/// Reads the log up to `slot`, and calls `named` with each file to which an entry refers.
fn scan(
    context: &BackupContext<'_>,
    from: Slot,
    slot: Slot,
    mut named: impl FnMut(BlobReference),
) -> Result<Scanned, Problem> {
    let mut scanned = Scanned { first: context.log.base().max(Slot(1)).min(from.next()), from_ms: 0, time_ms: 0 };
    let mut next = scanned.first;
    while next <= slot {
        let records = match context.log.records(next, slot, LOG_BYTES) {
            Ok(records) => records,
            // A cut of the log was under way when the backup began.
            Err(LogError::Compacted { base, .. }) if base <= from.next() => {
                scanned.first = base;
                next = base;
                continue;
            }
            Err(error) => return Err(internal(format!("the log cannot be read: {error}"))),
        };
        for record in &records {
            // Log time never falls, except that some entries have none.
            scanned.time_ms = scanned.time_ms.max(record.entry.stamp.time_ms);
            if record.slot <= from || scanned.from_ms == 0 {
                scanned.from_ms = scanned.time_ms;
            }
            blobs_of(record, context.blobs).into_iter().for_each(|(_, reference)| named(reference));
        }
        let Some(last) = records.last() else {
            return Err(internal(format!("the log does not have slot {next}")));
        };
        next = last.slot.next();
    }
    Ok(scanned)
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
        let written = writer.blob(file, &mut self.blobs.open_file(&digest)?);
        if let Err(error) = &written
            && matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
        {
            self.blobs.set_aside(&digest);
        }
        written
    }
}
