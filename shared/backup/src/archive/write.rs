//! Archive writer.

use std::io::{self, Read, Write};

use super::{
    BUFFER_BYTES, Checksum, FORMAT, File, HEADER, HEADER_BYTES_MAX, Header, PREFACE, Preface, TRAILER, blob_name,
    database_name,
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
    /// Starts an archive with about this many bytes of databases and blobs.
    ///
    /// # Errors
    ///
    /// Fails if writing to `to` fails.
    pub fn begin(to: W, bytes: u64) -> io::Result<ArchiveWriter<W>> {
        let mut encoder = zstd::Encoder::new(to, LEVEL)?;
        encoder.include_checksum(true)?;
        let mut writer = ArchiveWriter { tar: tar::Builder::new(encoder), checksum: Checksum::default() };
        let preface = serde_json::to_vec(&Preface { format: FORMAT, bytes }).map_err(io::Error::other)?;
        writer.entry(PREFACE, preface.len() as u64, &mut preface.as_slice())?;
        Ok(writer)
    }

    /// Writes the next database, which has `size` bytes, and returns its description for the header.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file is shorter.
    pub fn database(&mut self, id: &str, size: u64, from: &mut dyn Read) -> io::Result<File> {
        Ok(File { sha256: self.entry(&database_name(id), size, from)?, size })
    }

    /// Writes the header, after the last database.
    ///
    /// # Errors
    ///
    /// Fails if the underlying writer fails, or if the header is too large for readers.
    pub fn header(&mut self, header: &Header) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(header).map_err(io::Error::other)?;
        if bytes.len() as u64 > HEADER_BYTES_MAX {
            return Err(io::Error::other("the backup lists too many files for one archive; use a continuous backup"));
        }
        self.entry(HEADER, bytes.len() as u64, &mut bytes.as_slice()).map(drop)
    }

    /// Writes the next blob listed in the header.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file's size or digest differs from the header.
    pub fn blob(&mut self, file: &File, from: &mut dyn Read) -> io::Result<()> {
        let name = blob_name(file);
        let found = self.entry(&name, file.size, from)?;
        if found != file.sha256 {
            let text = format!("local copy of {name} is corrupt: unexpected SHA-256 {found}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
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
