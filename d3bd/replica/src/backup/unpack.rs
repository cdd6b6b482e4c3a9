//! Unpacks an archive to disk, verifying it along the way.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, Read as _, Write as _};
use std::path::{Path, PathBuf};

use d3b::{ApiError, Code, DatabaseId, Digest};
use d3b_backup::archive::{self, Header, Part, StagedRestore, Visitor};
use d3b_engine::ReplayScope;

use super::archive_error;
use crate::error::io_error;
use crate::storage::blobs::{BlobPin, BlobStore};

/// The files of an archive, in a temporary directory that is removed on drop.
pub(crate) struct Unpacked {
    directory: tempfile::TempDir,
    store: BlobStore,
    /// The header of the first archive.
    pub(crate) header: Header,
    /// The last slot unpacked so far.
    last: u64,
    /// When the last archive was taken, in milliseconds since the Unix epoch.
    pub(crate) taken_ms: u64,
    /// Maps the first slot of each log part to its last slot and file.
    pub(crate) log: BTreeMap<u64, (u64, PathBuf)>,
    blobs: BTreeSet<Digest>,
    /// Slots voided by entries past the end of this log.
    pub(crate) voided: Vec<u64>,
    /// The log may omit the writes to other databases.
    pub(crate) scope: ReplayScope,
    /// The files of a [`StagedRestore`], which are in the blob store.
    staged: BTreeMap<Digest, BlobPin>,
}

impl Unpacked {
    /// Unpacks an archive.
    ///
    /// # Errors
    ///
    /// Fails if the archive is corrupt or the disk is full. No files are left behind.
    pub(crate) fn first(from: &mut dyn BufRead, store: &BlobStore) -> Result<Unpacked, ApiError> {
        let directory = make_directory(store).map_err(io_error)?;
        let mut unpacker = Unpacker::new(directory.path(), store, None);
        let header = archive::read(from, &mut unpacker).map_err(archive_error)?;
        let Unpacker { log, blobs, .. } = unpacker;
        seal_databases(directory.path(), &header)?;
        let last = header.slot;
        let taken_ms = taken_ms(&header);
        Ok(Unpacked {
            directory,
            store: store.clone(),
            header,
            last,
            taken_ms,
            log,
            blobs,
            voided: Vec::new(),
            scope: ReplayScope::All,
            staged: BTreeMap::new(),
        })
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
        Unpacked::from_list(list, store)
    }

    /// Like [`Unpacked::staged`], for a list that is already in memory.
    ///
    /// # Errors
    ///
    /// Same as [`Unpacked::staged`].
    pub(crate) fn from_list(list: StagedRestore, store: &BlobStore) -> Result<Unpacked, ApiError> {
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
            let to = directory.path().join(format!("databases/{}.sqlite3", database.id.parse::<DatabaseId>()?));
            let from = path(&database.file.sha256)?;
            let space = store.space().map_err(io_error)?;
            space.for_file(database.file.size).and_then(|()| std::fs::copy(from, to)).map_err(io_error)?;
        }
        seal_databases(directory.path(), &header)?;
        let last = header.slot;
        let blobs = BTreeSet::new();
        Ok(Unpacked {
            directory,
            store: store.clone(),
            header,
            last,
            taken_ms: 0,
            log,
            blobs,
            voided,
            scope: ReplayScope::All,
            staged,
        })
    }

    /// Returns whether a file is already in the blob store.
    pub(crate) fn is_staged(&self, digest: &Digest) -> bool {
        self.staged.contains_key(digest)
    }

    /// Adds the log and blobs of a later archive from the same cluster.
    ///
    /// # Errors
    ///
    /// Same as [`Unpacked::first`]. Also fails if there is a gap between its log and the earlier ones.
    pub(crate) fn later(&mut self, from: &mut dyn BufRead) -> Result<(), ApiError> {
        let directory = self.directory.path().to_owned();
        let mut unpacker = Unpacker::new(&directory, &self.store, Some((&self.header.cluster, self.last)));
        unpacker.blobs = std::mem::take(&mut self.blobs);
        let result = archive::read(from, &mut unpacker);
        let Unpacker { log, blobs, mismatch, .. } = unpacker;
        self.blobs = blobs;
        self.log.extend(log);
        match (result, mismatch) {
            (_, Some(mismatch)) => Err(ApiError::new(Code::BadRequest, mismatch)),
            (Err(error), None) => Err(archive_error(error)),
            (Ok(later), None) => {
                self.last = self.last.max(later.slot);
                self.taken_ms = self.taken_ms.max(taken_ms(&later));
                Ok(())
            }
        }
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

fn make_directory(store: &BlobStore) -> io::Result<tempfile::TempDir> {
    let directory = tempfile::Builder::new().prefix("restore-").tempdir_in(store.temporary_directory())?;
    for name in ["databases", "blobs", "log", "copies"] {
        std::fs::create_dir(directory.path().join(name))?;
    }
    Ok(directory)
}

/// Computes page checksums for the unpacked databases.
fn seal_databases(directory: &Path, header: &Header) -> Result<(), ApiError> {
    for database in &header.databases {
        let path = directory.join(format!("databases/{}.sqlite3", database.id.parse::<DatabaseId>()?));
        d3b_engine::checksum::seal(&path, &path, &database.file.sha256).map_err(io_error)?;
    }
    Ok(())
}

fn taken_ms(header: &Header) -> u64 {
    d3b::time::parse(&header.time).unwrap_or_default()
}

impl d3b_engine::Blobs for Unpacked {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        if self.is_staged(digest) {
            return self.store.path(digest);
        }
        self.blobs.contains(digest).then(|| self.directory.path().join("blobs").join(digest.to_string()))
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
    before: Option<(&'a str, u64)>,
    /// The databases already contain every entry up to this slot.
    from: u64,
    /// Why this archive does not continue the first one.
    mismatch: Option<String>,
    file: Option<File>,
    log: BTreeMap<u64, (u64, PathBuf)>,
    blobs: BTreeSet<Digest>,
}

impl<'a> Unpacker<'a> {
    fn new(directory: &'a Path, store: &'a BlobStore, before: Option<(&'a str, u64)>) -> Unpacker<'a> {
        let mismatch = None;
        let file = None;
        let log = BTreeMap::new();
        let blobs = BTreeSet::new();
        Unpacker { directory, store, before, from: 0, mismatch, file, log, blobs }
    }

    fn destination(&mut self, part: &Part) -> Option<PathBuf> {
        match part {
            Part::Database(_) if self.before.is_some() => None,
            Part::Database(database) => Some(self.directory.join("databases").join(format!("{}.sqlite3", database.id))),
            Part::Blob(file) => {
                let fresh = self.blobs.insert(file.sha256);
                fresh.then(|| self.directory.join("blobs").join(file.sha256.to_string()))
            }
            Part::Log { last, .. } if *last <= self.from => None,
            Part::Log { first, last } => {
                let kind = if self.before.is_some() { "later" } else { "log" };
                let path = self.directory.join("log").join(format!("{kind}-{first}-{last}"));
                self.log.insert(*first, (*last, path.clone()));
                Some(path)
            }
        }
    }
}

impl Visitor for Unpacker<'_> {
    fn header(&mut self, header: &Header) -> io::Result<()> {
        self.from = header.from;
        if let Some((cluster, last)) = self.before {
            self.from = last;
            self.mismatch = if header.cluster != cluster {
                Some("the later backup is from a different cluster".to_owned())
            } else if header.log.first > last + 1 {
                let first = header.log.first;
                Some(format!(
                    "the later backup's log starts at slot {first}, but the preceding one ends at slot {last}; \
                     also provide the backups in between, oldest first"
                ))
            } else {
                None
            };
            if self.mismatch.is_some() {
                return Err(io::Error::other("the later backup does not continue the first one"));
            }
        }
        self.store.space()?.for_file(header.bytes())
    }

    fn begin(&mut self, part: &Part, length: u64) -> io::Result<()> {
        self.store.space()?.for_file(length)?;
        self.file = match self.destination(part) {
            Some(path) => Some(File::options().read(true).write(true).create_new(true).open(path)?),
            None => None,
        };
        Ok(())
    }

    fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.file {
            Some(file) => file.write_all(bytes),
            None => Ok(()),
        }
    }

    fn end(&mut self) -> io::Result<()> {
        match self.file.take() {
            Some(file) => file.sync_all(),
            None => Ok(()),
        }
    }
}
