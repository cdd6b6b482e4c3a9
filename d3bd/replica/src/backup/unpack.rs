//! Unpacks an archive to disk, verifying it along the way.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, Read as _, Write as _};
use std::path::{Path, PathBuf};

use d3b::{ApiError, Code, DatabaseId, Digest};
use d3b_backup::archive::{self, ArchiveError, Header, Item, LogRange, Part, StagedRestore};
use d3b_engine::ReplayScope;
use tempfile::TempDir;

use crate::error::io_error;
use crate::storage::blobs::{BlobPin, BlobStore};

/// Maps the first slot of each log part to its last slot and file.
type LogParts = BTreeMap<u64, (u64, PathBuf)>;

/// The files of an archive, in a temporary directory that is removed on drop.
pub(crate) struct Unpacked {
    directory: TempDir,
    pub(crate) store: BlobStore,
    /// The header of the first archive.
    pub(crate) header: Header,
    /// When the last archive was taken, in milliseconds since the Unix epoch.
    pub(crate) taken_ms: u64,
    pub(crate) log: LogParts,
    /// Slots voided by entries past the end of this log.
    pub(crate) voided: Vec<u64>,
    /// The log may omit the writes to other databases.
    pub(crate) scope: ReplayScope,
    /// The files of a [`StagedRestore`], which are in the blob store.
    staged: BTreeMap<Digest, BlobPin>,
}

impl Unpacked {
    /// Unpacks an archive. If `more` is set, archives of later backups follow it, and add their log and blobs.
    ///
    /// # Errors
    ///
    /// Fails if an archive is corrupt or does not continue the earlier ones, or if the disk is full. No files are left behind.
    pub(crate) fn archives(from: &mut dyn BufRead, mut more: bool, store: &BlobStore) -> Result<Unpacked, ApiError> {
        let directory = make_directory(store).map_err(io_error)?;
        let mut unpacker =
            Unpacker { directory: directory.path(), store, before: None, covered: 0, log: LogParts::new() };
        let header = unpacker.unpack(from)?;
        let mut taken_ms = time_of(&header);
        while more {
            taken_ms = taken_ms.max(time_of(&unpacker.unpack(from)?));
            more = !matches!(from.fill_buf(), Ok([]));
        }
        if !matches!(from.fill_buf(), Ok([])) {
            return Err(ApiError::new(Code::BadRequest, "unexpected data after the end of the archive")
                .with_hint("use log=true if archives of later backups follow"));
        }
        let log = unpacker.log;
        Ok(Unpacked { taken_ms, ..Unpacked::seal(directory, header, log, store.clone())? })
    }

    /// Loads the [`StagedRestore`] with digest `list` from the blob store.
    ///
    /// # Errors
    ///
    /// Fails if one of its files is missing or the disk is full.
    pub(crate) fn staged(list: &Digest, store: &BlobStore) -> Result<Unpacked, ApiError> {
        let _pin = store.pin(list);
        let list = File::open(staged_path(list, store)?).map_err(io_error)?.take(d3b::restore::BYTES_MAX);
        let list = serde_json::from_reader(io::BufReader::new(list)).map_err(|error| malformed(&error.to_string()))?;
        Unpacked::from_list(list, ReplayScope::All, store)
    }

    /// Like [`Unpacked::staged`], for a list that is already in memory.
    ///
    /// # Errors
    ///
    /// Same as [`Unpacked::staged`].
    pub(crate) fn from_list(list: StagedRestore, scope: ReplayScope, store: &BlobStore) -> Result<Unpacked, ApiError> {
        let mut staged = BTreeMap::new();
        let mut path = |digest: &Digest| {
            staged.insert(*digest, store.pin(digest));
            staged_path(digest, store)
        };
        let StagedRestore { header, log, voided } = list;
        if header.slot < header.from || header.slot > i64::MAX as u64 || log.iter().any(|(it, _)| it.last > header.slot)
        {
            return Err(malformed("inconsistent slot range"));
        }
        let log = log.iter().map(|(range, digest)| Ok((range.first, (range.last, path(digest)?))));
        let log = log.collect::<Result<_, ApiError>>()?;
        header.blobs.iter().try_for_each(|file| path(&file.sha256).map(drop))?;
        let directory = make_directory(store).map_err(io_error)?;
        for database in &header.databases {
            let to = database_path(directory.path(), &database.id)?;
            let from = path(&database.file.sha256)?;
            let space = store.space().map_err(io_error)?;
            space.for_file(database.file.size).and_then(|()| std::fs::copy(from, to)).map_err(io_error)?;
        }
        Ok(Unpacked { voided, scope, staged, ..Unpacked::seal(directory, header, log, store.clone())? })
    }

    /// Computes page checksums for the databases in `directory`.
    fn seal(directory: TempDir, header: Header, log: LogParts, store: BlobStore) -> Result<Unpacked, ApiError> {
        for database in &header.databases {
            let path = database_path(directory.path(), &database.id)?;
            d3b_engine::checksum::seal(&path, &path, &database.file.sha256).map_err(io_error)?;
        }
        let staged = BTreeMap::new();
        Ok(Unpacked { directory, store, header, taken_ms: 0, log, voided: Vec::new(), scope: ReplayScope::All, staged })
    }

    /// Returns whether a file is already in the blob store.
    pub(crate) fn is_staged(&self, digest: &Digest) -> bool {
        self.staged.contains_key(digest)
    }

    /// The directory of the unpacked databases.
    pub(crate) fn databases(&self) -> PathBuf {
        self.directory.path().join("databases")
    }

    /// An empty directory for copies.
    pub(crate) fn copies(&self) -> PathBuf {
        self.directory.path().join("copies")
    }
}

fn staged_path(digest: &Digest, store: &BlobStore) -> Result<PathBuf, ApiError> {
    store.path(digest).ok_or_else(|| {
        ApiError::new(Code::NotFound, format!("staged file {digest} is missing on this replica"))
            .with_hint("retry the restore")
    })
}

fn malformed(cause: &str) -> ApiError {
    ApiError::new(Code::BadRequest, format!("malformed file list: {cause}"))
}

fn make_directory(store: &BlobStore) -> io::Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("restore-").tempdir_in(store.temporary_directory())?;
    for name in ["databases", "blobs", "log", "copies"] {
        std::fs::create_dir(directory.path().join(name))?;
    }
    Ok(directory)
}

/// Fails if `id`, which comes from a client, is not a database ID.
fn database_path(directory: &Path, id: &str) -> Result<PathBuf, ApiError> {
    Ok(directory.join(format!("databases/{}.sqlite3", id.parse::<DatabaseId>()?)))
}

fn time_of(header: &Header) -> u64 {
    d3b::time::parse(&header.time).unwrap_or_default()
}

impl d3b_engine::Blobs for Unpacked {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        if self.is_staged(digest) {
            return self.store.path(digest);
        }
        Some(self.directory.path().join(format!("blobs/{digest}"))).filter(|path| path.exists())
    }

    /// Does nothing: the digests were verified when the archive was unpacked, and each file is used only once.
    fn set_aside(&self, _digest: &Digest) {}
}

/// Writes the parts of an archive to files.
struct Unpacker<'a> {
    directory: &'a Path,
    store: &'a BlobStore,
    /// For a later archive: the first archive's cluster, and the last slot unpacked so far. Only the log and blobs of a
    /// later archive are unpacked.
    before: Option<(String, u64)>,
    /// The current archive's log is only needed after this slot.
    covered: u64,
    log: LogParts,
}

impl Unpacker<'_> {
    fn unpack(&mut self, from: &mut dyn BufRead) -> Result<Header, ApiError> {
        let mut file = None;
        let mut visit = |item: Item<'_>| match item {
            Item::Preface(_) if self.before.is_some() => Ok(()),
            Item::Preface(bytes) => self.store.space().and_then(|space| space.for_file(bytes)).map_err(io_error),
            Item::Header(header) => self.check(header),
            Item::Begin(part, length) => self.create(part, length).map(|new| file = new).map_err(io_error),
            Item::Bytes(bytes) => file.as_mut().map_or(Ok(()), |file| file.write_all(bytes)).map_err(io_error),
            Item::End => file.take().map_or(Ok(()), |file| file.sync_all()).map_err(io_error),
        };
        let header = archive::read(from, &mut visit).map_err(archive_error)?;
        let (_, last) = self.before.get_or_insert((header.cluster.clone(), 0));
        *last = header.slot.max(*last);
        Ok(header)
    }

    /// Checks that an archive continues the earlier ones.
    fn check(&mut self, header: &Header) -> Result<(), ApiError> {
        self.covered = self.before.as_ref().map_or(header.from, |(_, last)| *last);
        let first = header.log.first;
        let detail = match &self.before {
            Some((cluster, _)) if header.cluster != *cluster => {
                "the later backup is from a different cluster".to_owned()
            }
            Some((_, last)) if first > last + 1 => format!(
                "the later backup's log starts at slot {first}, but the preceding one ends at slot {last}; \
                 also provide the backups in between, oldest first"
            ),
            _ => return Ok(()),
        };
        Err(ApiError::new(Code::BadRequest, detail))
    }

    /// Creates the file for a part, unless the restore does not need it.
    fn create(&mut self, part: Part<'_>, length: u64) -> io::Result<Option<File>> {
        let path = match part {
            Part::Database(id) if self.before.is_none() => self.directory.join(archive::database_name(&id.to_string())),
            Part::Blob(file) => self.directory.join(format!("blobs/{}", file.sha256)),
            Part::Log(LogRange { first, last }) if last > self.covered => {
                let path = self.directory.join(format!("log/{first}-{last}"));
                self.log.insert(first, (last, path.clone()));
                path
            }
            Part::Database(_) | Part::Log(_) => return Ok(None),
        };
        self.store.space()?.for_file(length)?;
        // An earlier archive may have had the same blob.
        (!path.exists()).then(|| File::create_new(path)).transpose()
    }
}

/// Converts an archive error to an API error.
fn archive_error(error: ArchiveError) -> ApiError {
    match error {
        ArchiveError::Visitor(error) => error,
        ArchiveError::Source(error) => io_error(error),
        ArchiveError::Truncated(_) | ArchiveError::Corrupt(_) => ApiError::new(Code::DigestMismatch, error.to_string())
            .with_hint("nothing was restored; check the archive with d3bctl backup --verify FILE"),
        ArchiveError::NotAnArchive(_) | ArchiveError::Format(_) => ApiError::new(Code::BadRequest, error.to_string())
            .with_hint("nothing was restored; only archives created by d3bctl backup can be restored"),
    }
}
