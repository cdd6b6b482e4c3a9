//! Writes archives.

use std::io::{self, Read, Write};

use super::{ArchivedDatabase, BUFFER_BYTES, Checksum, END, File, HEADER, Header, blob_name, database_name};
use d3b::{Digest, Hasher};

/// The zstd level: fast enough that the disk or the network is slower.
const LEVEL: i32 = 3;

/// Writes an archive as a stream. Without [`ArchiveWriter::finish`] the archive has no end, and readers refuse it.
pub struct ArchiveWriter<W: Write> {
    tar: tar::Builder<zstd::Encoder<'static, W>>,
    checksum: Checksum,
}

impl<W: Write> ArchiveWriter<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// `to` cannot be written.
    pub fn begin(to: W, header: &Header) -> io::Result<ArchiveWriter<W>> {
        let mut encoder = zstd::Encoder::new(to, LEVEL)?;
        encoder.include_checksum(true)?;
        let mut writer = ArchiveWriter { tar: tar::Builder::new(encoder), checksum: Checksum::default() };
        let bytes = serde_json::to_vec_pretty(header).map_err(io::Error::other)?;
        writer.entry(HEADER, bytes.len() as u64, &mut bytes.as_slice())?;
        Ok(writer)
    }

    /// Writes the next database of the header.
    ///
    /// # Errors
    /// The file does not match the header, or an I/O error.
    pub fn database(&mut self, database: &ArchivedDatabase, from: &mut dyn Read) -> io::Result<()> {
        self.file(&database_name(&database.id), &database.file, from)
    }

    /// Writes the next blob of the header.
    ///
    /// # Errors
    /// The file does not match the header, or an I/O error.
    pub fn blob(&mut self, file: &File, from: &mut dyn Read) -> io::Result<()> {
        self.file(&blob_name(file), file, from)
    }

    /// Writes the log records of the next slots.
    ///
    /// # Errors
    /// `to` cannot be written.
    pub fn log(&mut self, first: u64, last: u64, records: &[u8]) -> io::Result<()> {
        self.entry(&format!("log/{first}-{last}"), records.len() as u64, &mut &*records).map(|_| ())
    }

    /// Writes the end of the archive.
    ///
    /// # Errors
    /// `to` cannot be written.
    pub fn finish(mut self) -> io::Result<W> {
        let end = serde_json::to_vec(&std::mem::take(&mut self.checksum).end()).map_err(io::Error::other)?;
        self.entry(END, end.len() as u64, &mut end.as_slice())?;
        self.tar.into_inner()?.finish()
    }

    fn file(&mut self, name: &str, file: &File, from: &mut dyn Read) -> io::Result<()> {
        let found = self.entry(name, file.size, from)?;
        if found != file.sha256 {
            let text = format!("{name} is damaged on this disk: its SHA-256 is {found}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    fn entry(&mut self, name: &str, length: u64, from: &mut dyn Read) -> io::Result<Digest> {
        let mut header = tar::Header::new_ustar();
        header.set_size(length);
        header.set_mode(0o644);
        self.checksum.begin(name, length);
        let mut content = Digested { from: from.take(length), checksum: &mut self.checksum, hasher: Hasher::new() };
        header.set_path(name)?;
        header.set_cksum();
        let mut buffered = io::BufReader::with_capacity(BUFFER_BYTES, &mut content);
        self.tar.append(&header, &mut buffered)?;
        if content.hasher.length() != length {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("{name} is shorter than it should be")));
        }
        Ok(content.hasher.finish())
    }
}

/// Digests the content of an entry while it is read.
struct Digested<'f, 'd, 's> {
    from: io::Take<&'f mut (dyn Read + 'd)>,
    checksum: &'s mut Checksum,
    hasher: Hasher,
}

impl Read for Digested<'_, '_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer)?;
        self.checksum.hasher.update(&buffer[..read]);
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}
