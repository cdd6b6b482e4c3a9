//! Reads a large script or operation from its blob. The digest is verified up front. A script can run for minutes, so each chunk is
//! verified again just before it is parsed.

use std::fs::File;
use std::io::{self, BufRead, Cursor, Read, Seek as _};
use std::path::Path;

use d3b::{Digest, Hasher};
use xxhash_rust::xxh3::xxh3_64;

const CHUNK_BYTES: u64 = 256 << 10;

pub(crate) struct ScriptFile {
    file: File,
    /// Checksums of the remaining chunks.
    sums: std::vec::IntoIter<u64>,
    chunk: Cursor<Vec<u8>>,
}

impl ScriptFile {
    /// Returns `None` if the file does not match `digest`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or read.
    pub fn open(path: &Path, digest: &Digest) -> io::Result<Option<ScriptFile>> {
        let mut file = File::open(path)?;
        let mut hasher = Hasher::new();
        let mut sums = Vec::new();
        let mut chunk = Vec::new();
        while (&file).take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
            d3b_sqlite::time_slice::heartbeat();
            hasher.update(&chunk);
            sums.push(xxh3_64(&chunk));
            chunk.clear();
        }
        file.rewind()?;
        Ok((hasher.finish() == *digest).then(|| ScriptFile { file, sums: sums.into_iter(), chunk: Cursor::new(chunk) }))
    }
}

impl BufRead for ScriptFile {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.chunk.fill_buf()?.is_empty()
            && let Some(sum) = self.sums.next()
        {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
            (&self.file).take(CHUNK_BYTES).read_to_end(&mut chunk)?;
            if xxh3_64(&chunk) != sum {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the script's file is corrupt"));
            }
            self.chunk = Cursor::new(chunk);
        }
        self.chunk.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.chunk.consume(amount);
    }
}

impl Read for ScriptFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.chunk.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_bit_flip_after_digest_check() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut bytes = vec![b' '; CHUNK_BYTES as usize + 10];
        std::fs::write(&file, &bytes).unwrap();
        let open = || ScriptFile::open(file.path(), &Digest::of(&bytes)).unwrap().unwrap();
        assert_eq!(io::read_to_string(open()).unwrap().as_bytes(), bytes);
        let script = open();
        bytes[CHUNK_BYTES as usize + 5] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        assert_eq!(io::read_to_string(script).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
