//! Archive writer.

use std::io::{self, Read, Write};

use super::{
    ArchivedDatabase, BUFFER_BYTES, Checksum, File, HEADER, HEADER_BYTES_MAX, Header, TRAILER, blob_name, database_name,
};
use d3b::fs::Observed;
use d3b::{Digest, Hasher};

/// zstd compression level. Fast enough that the disk or network is the bottleneck.
const LEVEL: i32 = 3;

/// Streams an archive. Until [`ArchiveWriter::finish`] writes the trailer, readers reject the archive.
pub struct ArchiveWriter<W: Write> {
    tar: tar::Builder<zstd::Encoder<'static, W>>,
    checksum: Checksum,
}

impl<W: Write> ArchiveWriter<W> {
    /// Starts an archive by writing its header.
    ///
    /// # Errors
    ///
    /// Fails if writing to `to` fails, or if the header is too large for readers.
    pub fn begin(to: W, header: &Header) -> io::Result<ArchiveWriter<W>> {
        let mut encoder = zstd::Encoder::new(to, LEVEL)?;
        encoder.include_checksum(true)?;
        let mut writer = ArchiveWriter { tar: tar::Builder::new(encoder), checksum: Checksum::default() };
        let bytes = serde_json::to_vec_pretty(header).map_err(io::Error::other)?;
        if bytes.len() as u64 > HEADER_BYTES_MAX {
            return Err(io::Error::other("the backup lists too many files for one archive; use a continuous backup"));
        }
        writer.entry(HEADER, bytes.len() as u64, &mut bytes.as_slice())?;
        Ok(writer)
    }

    /// Writes the next database listed in the header.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file's size or digest differs from the header.
    pub fn database(&mut self, database: &ArchivedDatabase, from: &mut dyn Read) -> io::Result<()> {
        self.file(&database_name(&database.id), &database.file, from)
    }

    /// Writes the next blob listed in the header.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file's size or digest differs from the header.
    pub fn blob(&mut self, file: &File, from: &mut dyn Read) -> io::Result<()> {
        self.file(&blob_name(file), file, from)
    }

    /// Writes the log records for slots `first..=last`.
    ///
    /// # Errors
    ///
    /// Fails if the underlying writer fails.
    pub fn log(&mut self, first: u64, last: u64, records: &[u8]) -> io::Result<()> {
        self.entry(&format!("log/{first}-{last}"), records.len() as u64, &mut &*records).map(|_| ())
    }

    /// Writes the trailer and returns the underlying writer.
    ///
    /// # Errors
    ///
    /// Fails if the underlying writer fails.
    pub fn finish(mut self) -> io::Result<W> {
        let end = serde_json::to_vec(&std::mem::take(&mut self.checksum).end()).map_err(io::Error::other)?;
        self.entry(TRAILER, end.len() as u64, &mut end.as_slice())?;
        self.tar.into_inner()?.finish()
    }

    fn file(&mut self, name: &str, file: &File, from: &mut dyn Read) -> io::Result<()> {
        let found = self.entry(name, file.size, from)?;
        if found != file.sha256 {
            let text = format!("local copy of {name} is corrupt: unexpected SHA-256 {found}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    fn entry(&mut self, name: &str, length: u64, from: &mut dyn Read) -> io::Result<Digest> {
        let mut header = tar::Header::new_ustar();
        header.set_size(length);
        header.set_mode(0o644);
        self.checksum.begin(name, length);
        let mut hasher = Hasher::new();
        let observe = |bytes: &[u8]| {
            self.checksum.hasher.update(bytes);
            hasher.update(bytes);
            Ok(())
        };
        header.set_path(name)?;
        header.set_cksum();
        let buffered = io::BufReader::with_capacity(BUFFER_BYTES, Observed { input: from.take(length), observe });
        self.tar.append(&header, buffered)?;
        if hasher.length() != length {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("{name} is shorter than expected")));
        }
        Ok(hasher.finish())
    }
}
