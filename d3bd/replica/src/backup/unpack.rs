//! Unpacks an archive onto the disk, and verifies it at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, Read as _, Write as _};
use std::path::{Path, PathBuf};

use d3b::{ApiError, Code, DatabaseId, Digest};
use d3b_backup::archive::{self, Header, Part, StagedRestore, Visitor};

use super::archive_problem;
use crate::error::io_error;
use crate::storage::blobs::{BlobStore, Kept};

/// The files of an archive, in a temporary directory that is removed when this is dropped.
pub(crate) struct Unpacked {
    directory: tempfile::TempDir,
    store: BlobStore,
    /// The header of the first archive.
    pub(crate) header: Header,
    /// The last slot whose log record is here.
    last: u64,
    /// When the last archive was taken, in milliseconds since 1970.
    pub(crate) taken_ms: u64,
    /// The parts of the log by their first slots: the last slot and the file of each.
    pub(crate) log: BTreeMap<u64, (u64, PathBuf)>,
    blobs: BTreeSet<Digest>,
    /// Slots that the cluster has voided after the end of this log.
    pub(crate) voided: Vec<u64>,
    /// For a [`StagedRestore`]: its files, which are in the blob store.
    staged: BTreeMap<Digest, Kept>,
}

impl Unpacked {
    /// Unpacks an archive.
    ///
    /// # Errors
    /// The archive is damaged, or the disk is full. No files are left behind then.
    pub(crate) fn first(from: &mut dyn BufRead, store: &BlobStore) -> Result<Unpacked, ApiError> {
        let directory = make_directory(store).map_err(io_error)?;
        let mut unpacker = Unpacker::new(directory.path(), store, None);
        let header = archive::read(from, &mut unpacker).map_err(archive_problem)?;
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
            staged: BTreeMap::new(),
        })
    }

    /// Takes the files of the [`StagedRestore`] with this digest from the blob store.
    ///
    /// # Errors
    /// One of them is missing, or the disk is full.
    pub(crate) fn staged(list: &Digest, store: &BlobStore) -> Result<Unpacked, ApiError> {
        let mut staged = BTreeMap::new();
        let mut path = |digest: &Digest| {
            staged.insert(*digest, store.keep(digest));
            store.path(digest).ok_or_else(|| {
                ApiError::new(Code::NotFound, format!("this replica lacks the file {digest}"))
                    .with_hint("restore again")
            })
        };
        let malformed =
            |cause: String| ApiError::new(Code::BadRequest, format!("the list of files is malformed: {cause}"));
        let list = File::open(path(list)?).map_err(io_error)?.take(d3b::restore::BYTES_MAX);
        let StagedRestore { header, log, voided } =
            serde_json::from_reader(io::BufReader::new(list)).map_err(|error| malformed(error.to_string()))?;
        if header.slot < header.from || header.slot > i64::MAX as u64 || log.iter().any(|(it, _)| it.last > header.slot)
        {
            return Err(malformed("its slots do not fit".to_owned()));
        }
        let log = log.iter().map(|(range, digest)| Ok((range.first, (range.last, path(digest)?))));
        let log = log.collect::<Result<_, ApiError>>()?;
        header.blobs.iter().try_for_each(|file| path(&file.sha256).map(drop))?;
        let directory = make_directory(store).map_err(io_error)?;
        for database in &header.databases {
            let to = directory.path().join(format!("databases/{}.sqlite3", database.id.parse::<DatabaseId>()?));
            let from = path(&database.file.sha256)?;
            let room = store.room().map_err(io_error)?;
            room.for_file(database.file.size).and_then(|()| std::fs::copy(from, to)).map_err(io_error)?;
        }
        seal_databases(directory.path(), &header)?;
        let last = header.slot;
        let blobs = BTreeSet::new();
        Ok(Unpacked { directory, store: store.clone(), header, last, taken_ms: 0, log, blobs, voided, staged })
    }

    /// Whether a file is in the blob store already.
    pub(crate) fn is_staged(&self, digest: &Digest) -> bool {
        self.staged.contains_key(digest)
    }

    /// Adds the log and the blobs of a later archive of the same cluster.
    ///
    /// # Errors
    /// Those of [`Unpacked::first`]; or there is a gap between its log and those of the archives before.
    pub(crate) fn later(&mut self, from: &mut dyn BufRead) -> Result<(), ApiError> {
        let directory = self.directory.path().to_owned();
        let mut unpacker = Unpacker::new(&directory, &self.store, Some((&self.header.cluster, self.last)));
        unpacker.blobs = std::mem::take(&mut self.blobs);
        let result = archive::read(from, &mut unpacker);
        let Unpacker { log, blobs, misfit, .. } = unpacker;
        self.blobs = blobs;
        self.log.extend(log);
        match (result, misfit) {
            (_, Some(misfit)) => Err(ApiError::new(Code::BadRequest, misfit)),
            (Err(error), None) => Err(archive_problem(error)),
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

fn make_directory(store: &BlobStore) -> io::Result<tempfile::TempDir> {
    let directory = tempfile::Builder::new().prefix("restore-").tempdir_in(store.temporary_directory())?;
    for name in ["databases", "blobs", "log", "copies"] {
        std::fs::create_dir(directory.path().join(name))?;
    }
    Ok(directory)
}

/// Gives the unpacked databases their page checksums.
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
    /// If this is a later archive: the cluster of the first one, and the last slot whose log record is here. From a later
    /// archive only the log and the blobs are unpacked.
    before: Option<(&'a str, u64)>,
    /// The databases already contain every entry up to this slot.
    from: u64,
    /// Why this archive does not continue the first one.
    misfit: Option<String>,
    file: Option<File>,
    log: BTreeMap<u64, (u64, PathBuf)>,
    blobs: BTreeSet<Digest>,
}

impl<'a> Unpacker<'a> {
    fn new(directory: &'a Path, store: &'a BlobStore, before: Option<(&'a str, u64)>) -> Unpacker<'a> {
        let misfit = None;
        let file = None;
        let log = BTreeMap::new();
        let blobs = BTreeSet::new();
        Unpacker { directory, store, before, from: 0, misfit, file, log, blobs }
    }

    fn place(&mut self, part: &Part) -> Option<PathBuf> {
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
            self.misfit = if header.cluster != cluster {
                Some("the later backup is from another cluster".to_owned())
            } else if header.log.first > last + 1 {
                let first = header.log.first;
                Some(format!(
                    "the log of the later backup begins at slot {first}, and what comes before it ends at slot {last}: give \
                     the backups between them, too, the oldest first"
                ))
            } else {
                None
            };
            if self.misfit.is_some() {
                return Err(io::Error::other("the later backup does not belong to the first one"));
            }
        }
        self.store.room()?.for_file(header.bytes())
    }

    fn begin(&mut self, part: &Part, length: u64) -> io::Result<()> {
        self.store.room()?.for_file(length)?;
        self.file = match self.place(part) {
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
