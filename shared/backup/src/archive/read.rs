//! Archive reader. Archives are untrusted input, so every name, length and digest is checked against the header.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};

use serde::de::DeserializeOwned;
use tar::Entry;

use super::{
    BUFFER_BYTES, Checksum, FORMAT, File, HEADER, HEADER_BYTES_MAX, Header, LOG_BYTES_MAX, LogRange, PREFACE, Preface,
    TRAILER, Trailer, blob_name, database_name,
};
use d3b::{ApiError, DatabaseId, Digest, Hasher};

/// Maximum size of the preface and of the trailer.
const TRAILER_BYTES_MAX: u64 = 4 << 10;
/// No header can list more databases.
const DATABASES_MAX: u64 = HEADER_BYTES_MAX / 128;
/// Maximum zero padding after the last entry. tar writes two zero blocks and pads the final record.
const TAIL_BYTES_MAX: u64 = 64 << 10;

/// An error reading an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file is not an archive.
    #[error("not a d3b backup: {0}")]
    NotAnArchive(String),
    /// The archive was written in a different format by a newer version of d3b.
    #[error("unsupported backup format {0}: this version of d3b reads format {FORMAT}")]
    Format(u32),
    /// The archive ends prematurely.
    #[error("backup is truncated: {0}")]
    Truncated(String),
    /// The archive failed an integrity check.
    #[error("backup is corrupt: {0}")]
    Corrupt(String),
    /// Reading from the source failed.
    #[error("cannot read backup")]
    Source(#[source] io::Error),
    /// The visitor returned an error.
    #[error(transparent)]
    Visitor(#[from] ApiError),
}

/// An archive entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part<'a> {
    /// Verified once [`Item::Header`] follows.
    Database(DatabaseId),
    Blob(&'a File),
    Log(LogRange),
}

/// A step in reading an archive.
#[derive(Debug, Clone, Copy)]
pub enum Item<'a> {
    /// This comes first, with the approximate size of the databases and blobs in bytes.
    Preface(u64),
    /// The header has been checked. This comes after the databases.
    Header(&'a Header),
    /// The start of a part, with its length in bytes.
    Begin(Part<'a>, u64),
    /// A chunk of the current part.
    Bytes(&'a [u8]),
    /// The end of the part. The digest of a blob has been verified.
    End,
}

/// Receives the contents of an archive. Reading stops at the first error.
type Visitor<'a> = &'a mut dyn FnMut(Item<'_>) -> Result<(), ApiError>;

/// Reads one archive without consuming any input past its end.
///
/// # Errors
///
/// Fails if the archive is invalid, or if `from` or the visitor fails. See [`ArchiveError`].
pub fn read(from: &mut dyn BufRead, visitor: Visitor<'_>) -> Result<Header, ArchiveError> {
    let source = ArchiveSource { from, failed: None };
    let mut decoder = zstd::Decoder::with_buffer(source).map_err(ArchiveError::Source)?.single_frame();
    decoder.window_log_max(27).map_err(ArchiveError::Source)?;
    let mut archive = tar::Archive::new(decoder);
    let reader = ArchiveReader { visitor, checksum: Checksum::default(), buffer: vec![0; BUFFER_BYTES] };
    let result = reader.read(&mut archive);
    let mut decoder = archive.into_inner();
    let result = result.and_then(|header| finish(&mut decoder).map(|()| header));
    decoder.get_mut().failed.take().map_or(result, |error| Err(ArchiveError::Source(error)))
}

/// Verifies that `from` contains exactly one intact archive. Calls `progress` with the number of bytes read so far and the
/// approximate total, which excludes the log.
///
/// # Errors
///
/// Fails like [`read`], and with [`ArchiveError::Corrupt`] if data follows the archive.
pub fn verify(from: &mut dyn BufRead, progress: &mut dyn FnMut(u64, u64)) -> Result<Header, ArchiveError> {
    let mut verified = 0;
    let mut total = 0;
    let header = read(from, &mut |item| {
        match item {
            Item::Preface(bytes) => total = bytes,
            Item::Bytes(bytes) => verified += bytes.len() as u64,
            Item::Header(_) | Item::Begin(..) | Item::End => {}
        }
        progress(verified, total);
        Ok(())
    })?;
    if from.fill_buf().map_err(ArchiveError::Source)?.is_empty() { Ok(header) } else { Err(data_after_end()) }
}

fn data_after_end() -> ArchiveError {
    ArchiveError::Corrupt("unexpected data after the trailer".to_owned())
}

/// Consumes the padding after the last entry. This reaches the end of the zstd frame, where zstd verifies its checksum.
fn finish(decoder: &mut dyn Read) -> Result<(), ArchiveError> {
    let mut tail = Vec::new();
    decoder.take(TAIL_BYTES_MAX).read_to_end(&mut tail).map_err(decoding_error)?;
    if tail.len() as u64 == TAIL_BYTES_MAX || tail.iter().any(|byte| *byte != 0) {
        return Err(data_after_end());
    }
    Ok(())
}

/// Classifies a zstd or tar error.
fn decoding_error(error: io::Error) -> ArchiveError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        ArchiveError::Truncated("unexpected end of file".to_owned())
    } else {
        ArchiveError::Corrupt(error.to_string())
    }
}

/// Records I/O errors from the source. After passing through zstd and tar they would be indistinguishable from
/// corruption.
struct ArchiveSource<'a> {
    from: &'a mut dyn BufRead,
    failed: Option<io::Error>,
}

impl Read for ArchiveSource<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(buffer).inspect(|read| self.consume(*read))
    }
}

impl BufRead for ArchiveSource<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        // Call `fill_buf` twice, because the borrow checker does not allow recording an error while the bytes are
        // borrowed. The second call returns the same bytes.
        if let Err(error) = self.from.fill_buf() {
            let copy = io::Error::new(error.kind(), error.to_string());
            if error.kind() != io::ErrorKind::Interrupted {
                self.failed = Some(error);
            }
            return Err(copy);
        }
        self.from.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.from.consume(amount);
    }
}

struct ArchiveReader<'a> {
    visitor: Visitor<'a>,
    checksum: Checksum,
    buffer: Vec<u8>,
}

impl ArchiveReader<'_> {
    fn read<R: Read>(mut self, archive: &mut tar::Archive<R>) -> Result<Header, ArchiveError> {
        let entries = archive.entries().map_err(decoding_error)?;
        let mut entries = entries.map(|entry| entry.map_err(decoding_error));
        let preface = match entries.next() {
            Some(Ok(entry)) => self.read_preface(entry)?,
            // If even the first entry is unreadable, the file is not an archive.
            Some(Err(ArchiveError::Corrupt(reason))) => return Err(ArchiveError::NotAnArchive(reason)),
            Some(Err(error)) => return Err(error),
            None => return Err(ArchiveError::NotAnArchive("the file is empty".to_owned())),
        };
        (self.visitor)(Item::Preface(preface.bytes))?;
        let mut next =
            || entries.next().unwrap_or_else(|| Err(ArchiveError::Truncated("the trailer is missing".to_owned())));
        let mut databases = Vec::new();
        let header = loop {
            let entry = next()?;
            let name = name_of(&entry)?;
            if name == HEADER {
                break self.read_header(entry)?;
            }
            let id = name.strip_prefix("databases/").and_then(|name| name.strip_suffix(".sqlite3")?.parse().ok());
            let Some(id) = id.filter(|_| (databases.len() as u64) < DATABASES_MAX) else {
                return Err(ArchiveError::Corrupt(format!("expected a database or the header, found {name}")));
            };
            databases.push(self.read_part(entry, Part::Database(id))?);
        };
        if databases.len() != header.databases.len() {
            return Err(ArchiveError::Corrupt("the header lists other databases than the archive has".to_owned()));
        }
        for (found, listed) in databases.iter().zip(&header.databases) {
            found.check(&database_name(&listed.id), &listed.file)?;
        }
        (self.visitor)(Item::Header(&header))?;
        for file in &header.blobs {
            self.read_part(next()?, Part::Blob(file))?;
        }
        let mut slot = header.log.first;
        while slot <= header.log.last {
            let entry = next()?;
            let name = name_of(&entry)?;
            let last = name.strip_prefix(&format!("log/{slot}-")).and_then(|last| last.parse::<u64>().ok());
            let Some(last) = last.filter(|last| (slot..=header.log.last).contains(last)) else {
                return Err(ArchiveError::Corrupt(format!("expected the log starting at slot {slot}, found {name}")));
            };
            if entry.size() > LOG_BYTES_MAX {
                return Err(ArchiveError::Corrupt(format!("{name} is too large ({} bytes)", entry.size())));
            }
            self.read_part(entry, Part::Log(LogRange { first: slot, last }))?;
            slot = last + 1;
        }
        self.read_trailer(next()?)?;
        match entries.next() {
            None => Ok(header),
            Some(_) => Err(data_after_end()),
        }
    }

    fn read_preface(&mut self, entry: Entry<'_, impl Read>) -> Result<Preface, ArchiveError> {
        let name = name_of(&entry)?;
        if name != PREFACE || entry.size() > TRAILER_BYTES_MAX {
            return Err(ArchiveError::NotAnArchive(format!("unexpected first entry {name}")));
        }
        let preface: Preface = self.read_json(&name, entry)?;
        if preface.format == FORMAT { Ok(preface) } else { Err(ArchiveError::Format(preface.format)) }
    }

    fn read_json<T: DeserializeOwned>(&mut self, name: &str, entry: Entry<'_, impl Read>) -> Result<T, ArchiveError> {
        self.checksum.begin(name, entry.size());
        let bytes = read_all(entry)?;
        self.checksum.hasher.update(&bytes);
        serde_json::from_slice(&bytes).map_err(|error| ArchiveError::Corrupt(format!("malformed {name}: {error}")))
    }

    fn read_header(&mut self, entry: Entry<'_, impl Read>) -> Result<Header, ArchiveError> {
        if entry.size() > HEADER_BYTES_MAX {
            return Err(ArchiveError::Corrupt(format!("the header is too large ({} bytes)", entry.size())));
        }
        let header: Header = self.read_json(HEADER, entry)?;
        check(&header).map_err(|reason| ArchiveError::Corrupt(format!("inconsistent header: {reason}")))?;
        Ok(header)
    }

    fn read_part(&mut self, mut entry: Entry<'_, impl Read>, part: Part<'_>) -> Result<Found, ArchiveError> {
        let name = name_of(&entry)?;
        let size = entry.size();
        self.checksum.begin(&name, size);
        (self.visitor)(Item::Begin(part, size))?;
        let mut hasher = Hasher::new();
        while let read @ 1.. = entry.read(&mut self.buffer).map_err(decoding_error)? {
            let bytes = &self.buffer[..read];
            self.checksum.hasher.update(bytes);
            hasher.update(bytes);
            (self.visitor)(Item::Bytes(bytes))?;
        }
        if hasher.length() != size {
            return Err(ArchiveError::Truncated(format!("unexpected end of file in {name}")));
        }
        let found = Found { name, file: File { sha256: hasher.finish(), size } };
        if let Part::Blob(file) = part {
            found.check(&blob_name(file), file)?;
        }
        (self.visitor)(Item::End)?;
        Ok(found)
    }

    fn read_trailer(&mut self, entry: Entry<'_, impl Read>) -> Result<(), ArchiveError> {
        let name = name_of(&entry)?;
        if name != TRAILER || entry.size() > TRAILER_BYTES_MAX {
            return Err(ArchiveError::Corrupt(format!("expected the trailer, found {name}")));
        }
        let end: Trailer = serde_json::from_slice(&read_all(entry)?)
            .map_err(|error| ArchiveError::Corrupt(format!("malformed trailer: {error}")))?;
        let found = std::mem::take(&mut self.checksum).end();
        if (end.sha256, end.entries) != (found.sha256, found.entries) {
            let text = format!("archive has SHA-256 {}, expected {}", found.sha256, end.sha256);
            return Err(ArchiveError::Corrupt(text));
        }
        Ok(())
    }
}

/// An entry that has been read.
struct Found {
    name: String,
    file: File,
}

impl Found {
    /// Compares it with what the header lists.
    fn check(&self, name: &str, listed: &File) -> Result<(), ArchiveError> {
        let File { sha256, size } = self.file;
        Err(ArchiveError::Corrupt(match () {
            () if self.name != name => format!("expected {name}, found {}", self.name),
            () if size != listed.size => format!("{name} has {size} bytes, expected {}", listed.size),
            () if sha256 != listed.sha256 => format!("{name} has SHA-256 {sha256}, expected {}", listed.sha256),
            () => return Ok(()),
        }))
    }
}

fn name_of(entry: &Entry<'_, impl Read>) -> Result<String, ArchiveError> {
    String::from_utf8(entry.path_bytes().into_owned())
        .map_err(|_| ArchiveError::Corrupt("an entry name is not valid UTF-8".to_owned()))
}

fn read_all(entry: Entry<'_, impl Read>) -> Result<Vec<u8>, ArchiveError> {
    let length = entry.size();
    let mut bytes = Vec::new();
    entry.take(length).read_to_end(&mut bytes).map_err(decoding_error)?;
    if bytes.len() as u64 != length {
        return Err(ArchiveError::Truncated("unexpected end of file in the header or trailer".to_owned()));
    }
    Ok(bytes)
}

/// Checks the header invariants that a restore relies on.
fn check(header: &Header) -> Result<(), String> {
    let mut ids = BTreeSet::new();
    for database in &header.databases {
        database.id.parse::<Digest>().map_err(|_| format!("invalid database ID {:?}", database.id))?;
        if !ids.insert(&database.id) {
            return Err(format!("database {} is listed twice", database.id));
        }
        if database.slot > header.slot {
            return Err(format!("database {} has a later slot than the backup", database.id));
        }
    }
    let mut blobs = BTreeSet::new();
    if let Some(twice) = header.blobs.iter().find(|file| !blobs.insert(file.sha256)) {
        return Err(format!("file {} is listed twice", twice.sha256));
    }
    let catalogue = DatabaseId::catalogue().to_string();
    if header.databases.first().is_none_or(|database| database.id != catalogue) {
        return Err("the first database is not the catalogue".to_owned());
    }
    let log = header.log;
    if header.slot >= i64::MAX.unsigned_abs() || header.from > header.slot || log.first == 0 {
        return Err("slots are out of order".to_owned());
    }
    if log.first > header.from + 1 || log.last != header.slot {
        return Err("the log does not cover all slots between the database copies and the backup slot".to_owned());
    }
    Ok(())
}
