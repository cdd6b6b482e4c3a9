//! Reads archives. An archive may come from anywhere, so every name, length and digest is checked against the header.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};

use super::{
    ArchiveEnd, ArchivedDatabase, BUFFER_BYTES, Checksum, END, FORMAT, File, HEADER, HEADER_BYTES_MAX, Header,
    LOG_BYTES_MAX, blob_name, database_name,
};
use d3b::{Digest, Hasher};

/// The largest end of an archive that is read.
const END_BYTES_MAX: u64 = 4 << 10;
/// The most zeros after the last entry: tar writes two blocks of them and fills the last record.
const TAIL_BYTES_MAX: u64 = 64 << 10;

/// Why an archive cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file is not an archive.
    #[error("this is not a backup of d3b: {0}")]
    Foreign(String),
    /// The archive has another format, from a newer version of d3b.
    #[error("the backup has format {0}, but this version of d3b reads format {FORMAT}")]
    Format(u32),
    /// The archive ends too early.
    #[error("the backup is cut off: {0}")]
    Cut(String),
    /// The archive is not what d3b wrote.
    #[error("the backup is damaged: {0}")]
    Corrupt(String),
    /// An I/O error of the source.
    #[error("the backup cannot be read")]
    Source(#[source] io::Error),
    /// An error of the [`Visitor`].
    #[error(transparent)]
    Visitor(io::Error),
}

/// An entry of an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The copy of a database.
    Database(ArchivedDatabase),
    /// A blob.
    Blob(File),
    /// Records of the log.
    Log {
        /// The slot of the first record.
        first: u64,
        /// The slot of the last record.
        last: u64,
    },
}

/// Receives the contents of an archive. If a method returns an error, reading ends.
pub trait Visitor {
    /// Called first.
    ///
    /// # Errors
    /// The visitor does not want this archive.
    fn header(&mut self, header: &Header) -> io::Result<()>;
    /// Called before the bytes of each part, with their number.
    ///
    /// # Errors
    /// The visitor cannot store the part.
    fn begin(&mut self, part: &Part, length: u64) -> io::Result<()>;
    /// Called with the next bytes of the part.
    ///
    /// # Errors
    /// The visitor cannot store them.
    fn bytes(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Called when the part is complete and, unless it is log records, its digest matches the header.
    ///
    /// # Errors
    /// The visitor cannot store the part.
    fn end(&mut self) -> io::Result<()>;
}

/// Reads one archive, and no byte of `from` after its end.
///
/// # Errors
/// See [`ArchiveError`].
pub fn read(from: &mut dyn BufRead, visitor: &mut dyn Visitor) -> Result<Header, ArchiveError> {
    let source = ArchiveSource { from, failed: None };
    let mut decoder = zstd::Decoder::with_buffer(source).map_err(ArchiveError::Source)?.single_frame();
    decoder.window_log_max(27).map_err(ArchiveError::Source)?;
    let mut archive = tar::Archive::new(decoder);
    let reader = ArchiveReader { visitor, checksum: Checksum::default(), buffer: vec![0; BUFFER_BYTES] };
    let result = reader.read(&mut archive);
    let mut decoder = archive.into_inner();
    let result = result.and_then(|header| finish(&mut decoder).map(|()| header));
    let failed = decoder.get_mut().failed.take();
    match (result, failed) {
        (Err(ArchiveError::Visitor(error)), _) => Err(ArchiveError::Visitor(error)),
        (_, Some(error)) => Err(ArchiveError::Source(error)),
        (result, None) => result,
    }
}

/// Verifies an archive, after which `from` must end. Calls `progress` with the number of verified bytes.
///
/// # Errors
/// See [`ArchiveError`].
pub fn verify(from: &mut dyn BufRead, progress: &mut dyn FnMut(&Header, u64)) -> Result<Header, ArchiveError> {
    struct Verifier<'a> {
        header: Option<Header>,
        bytes: u64,
        progress: &'a mut dyn FnMut(&Header, u64),
    }
    impl Visitor for Verifier<'_> {
        fn header(&mut self, header: &Header) -> io::Result<()> {
            self.header = Some(header.clone());
            Ok(())
        }

        fn begin(&mut self, _: &Part, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
            self.bytes += bytes.len() as u64;
            if let Some(header) = &self.header {
                (self.progress)(header, self.bytes);
            }
            Ok(())
        }

        fn end(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let header = read(from, &mut Verifier { header: None, bytes: 0, progress })?;
    match from.fill_buf().map_err(ArchiveError::Source)?.is_empty() {
        true => Ok(header),
        false => Err(data_after_end()),
    }
}

fn data_after_end() -> ArchiveError {
    ArchiveError::Corrupt("there is data after its end".to_owned())
}

/// Reads the zeros after the last entry, and with them the end of the zstd frame, which checks its own checksum.
fn finish(decoder: &mut dyn Read) -> Result<(), ArchiveError> {
    let mut tail = Vec::new();
    decoder.take(TAIL_BYTES_MAX).read_to_end(&mut tail).map_err(|error| decoding_error(&error))?;
    if tail.len() as u64 == TAIL_BYTES_MAX || tail.iter().any(|byte| *byte != 0) {
        return Err(data_after_end());
    }
    Ok(())
}

/// For an error of zstd or tar.
fn decoding_error(error: &io::Error) -> ArchiveError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        ArchiveError::Cut("the file ends too early".to_owned())
    } else {
        ArchiveError::Corrupt(error.to_string())
    }
}

/// Keeps the I/O error of the source. After it has passed through zstd and tar, it looks like damaged data.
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
        // Called twice: the borrow checker does not let us note an error while the bytes are borrowed. The second call
        // returns the same bytes.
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
    visitor: &'a mut dyn Visitor,
    checksum: Checksum,
    buffer: Vec<u8>,
}

impl ArchiveReader<'_> {
    fn read<R: Read>(mut self, archive: &mut tar::Archive<R>) -> Result<Header, ArchiveError> {
        let entries = archive.entries().map_err(|error| decoding_error(&error))?;
        let mut entries = entries.map(|entry| entry.map_err(|error| decoding_error(&error)));
        let header = match entries.next() {
            Some(Ok(entry)) => self.read_header(entry)?,
            // If not even the first entry can be read, the file is not an archive.
            Some(Err(ArchiveError::Corrupt(problem))) => return Err(ArchiveError::Foreign(problem)),
            Some(Err(error)) => return Err(error),
            None => return Err(ArchiveError::Foreign("it is empty".to_owned())),
        };
        self.visitor.header(&header).map_err(ArchiveError::Visitor)?;
        let mut next = || entries.next().unwrap_or_else(|| Err(ArchiveError::Cut("its end is missing".to_owned())));
        for database in &header.databases {
            self.read_part(next()?, &database_name(&database.id), &Part::Database(database.clone()))?;
        }
        for file in &header.blobs {
            self.read_part(next()?, &blob_name(file), &Part::Blob(*file))?;
        }
        let mut slot = header.log.first;
        while slot <= header.log.last {
            let entry = next()?;
            let name = name_of(&entry)?;
            let last = name.strip_prefix(&format!("log/{slot}-")).and_then(|last| last.parse::<u64>().ok());
            let Some(last) = last.filter(|last| (slot..=header.log.last).contains(last)) else {
                return Err(ArchiveError::Corrupt(format!("it has {name} instead of the log from slot {slot} on")));
            };
            if entry.size() > LOG_BYTES_MAX {
                return Err(ArchiveError::Corrupt(format!("{name} has {} bytes", entry.size())));
            }
            self.read_part(entry, &name, &Part::Log { first: slot, last })?;
            slot = last + 1;
        }
        self.read_end(next()?)?;
        match entries.next() {
            None => Ok(header),
            Some(_) => Err(data_after_end()),
        }
    }

    fn read_header<R: Read>(&mut self, mut entry: tar::Entry<'_, R>) -> Result<Header, ArchiveError> {
        let name = name_of(&entry)?;
        let length = entry.size();
        if name != HEADER || length > HEADER_BYTES_MAX {
            return Err(ArchiveError::Foreign(format!("it begins with {name}")));
        }
        self.checksum.begin(&name, length);
        let bytes = read_all(&mut entry, length)?;
        self.checksum.hasher.update(&bytes);
        #[derive(serde::Deserialize)]
        struct FormatField {
            format: u32,
        }
        let malformed = |error: serde_json::Error| ArchiveError::Corrupt(format!("its header is malformed: {error}"));
        let FormatField { format } = serde_json::from_slice(&bytes).map_err(malformed)?;
        if format != FORMAT {
            return Err(ArchiveError::Format(format));
        }
        let header: Header = serde_json::from_slice(&bytes).map_err(malformed)?;
        check(&header).map_err(|problem| ArchiveError::Corrupt(format!("its header is inconsistent: {problem}")))?;
        Ok(header)
    }

    fn read_part<R: Read>(
        &mut self,
        mut entry: tar::Entry<'_, R>,
        name: &str,
        part: &Part,
    ) -> Result<(), ArchiveError> {
        let file = match part {
            Part::Database(ArchivedDatabase { file, .. }) | Part::Blob(file) => Some(file),
            Part::Log { .. } => None,
        };
        let found = name_of(&entry)?;
        let length = entry.size();
        if found != name {
            return Err(ArchiveError::Corrupt(format!("it has {found} instead of {name}")));
        }
        if let Some(file) = file.filter(|file| file.size != length) {
            return Err(ArchiveError::Corrupt(format!("{name} has {length} bytes instead of {}", file.size)));
        }
        self.checksum.begin(name, length);
        self.visitor.begin(part, length).map_err(ArchiveError::Visitor)?;
        let mut hasher = Hasher::new();
        loop {
            let read = entry.read(&mut self.buffer).map_err(|error| decoding_error(&error))?;
            if read == 0 {
                break;
            }
            let bytes = &self.buffer[..read];
            self.checksum.hasher.update(bytes);
            hasher.update(bytes);
            self.visitor.bytes(bytes).map_err(ArchiveError::Visitor)?;
        }
        if hasher.length() != length {
            return Err(ArchiveError::Cut(format!("it ends within {name}")));
        }
        let found: Digest = hasher.finish();
        if let Some(file) = file.filter(|file| file.sha256 != found) {
            return Err(ArchiveError::Corrupt(format!("{name} has SHA-256 {found} instead of {}", file.sha256)));
        }
        self.visitor.end().map_err(ArchiveError::Visitor)
    }

    fn read_end<R: Read>(&mut self, mut entry: tar::Entry<'_, R>) -> Result<(), ArchiveError> {
        let name = name_of(&entry)?;
        let length = entry.size();
        if name != END || length > END_BYTES_MAX {
            return Err(ArchiveError::Corrupt(format!("it has {name} instead of its end")));
        }
        let bytes = read_all(&mut entry, length)?;
        let end: ArchiveEnd = serde_json::from_slice(&bytes)
            .map_err(|error| ArchiveError::Corrupt(format!("its end is malformed: {error}")))?;
        let found = std::mem::take(&mut self.checksum).end();
        if (end.sha256, end.entries) != (found.sha256, found.entries) {
            let text = format!("its SHA-256 is {} instead of {}", found.sha256, end.sha256);
            return Err(ArchiveError::Corrupt(text));
        }
        Ok(())
    }
}

fn name_of<R: Read>(entry: &tar::Entry<'_, R>) -> Result<String, ArchiveError> {
    String::from_utf8(entry.path_bytes().into_owned())
        .map_err(|_| ArchiveError::Corrupt("it has an entry whose name is not UTF-8".to_owned()))
}

fn read_all(entry: &mut dyn Read, length: u64) -> Result<Vec<u8>, ArchiveError> {
    let mut bytes = Vec::new();
    entry.take(length).read_to_end(&mut bytes).map_err(|error| decoding_error(&error))?;
    if bytes.len() as u64 != length {
        return Err(ArchiveError::Cut("it ends within its first or last entry".to_owned()));
    }
    Ok(bytes)
}

/// Checks what the code that restores an archive relies on.
fn check(header: &Header) -> Result<(), String> {
    let mut ids = BTreeSet::new();
    for database in &header.databases {
        database.id.parse::<Digest>().map_err(|_| format!("{:?} is not the id of a database", database.id))?;
        if !ids.insert(&database.id) {
            return Err(format!("it lists database {} twice", database.id));
        }
        if database.slot > header.slot {
            return Err(format!("database {} has a slot after that of the backup", database.id));
        }
    }
    let mut blobs = BTreeSet::new();
    if let Some(twice) = header.blobs.iter().find(|file| !blobs.insert(file.sha256)) {
        return Err(format!("it lists file {} twice", twice.sha256));
    }
    let catalogue = d3b::DatabaseId::catalogue().to_string();
    if header.databases.first().is_none_or(|database| database.id != catalogue) {
        return Err("the catalogue is not its first database".to_owned());
    }
    let log = header.log;
    if header.slot >= i64::MAX.unsigned_abs() || header.from > header.slot || log.first == 0 {
        return Err("its slots are out of order".to_owned());
    }
    if log.first > header.from + 1 || log.last != header.slot {
        return Err("its log does not reach from its files to its slot".to_owned());
    }
    Ok(())
}
