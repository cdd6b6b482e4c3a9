//! Reads the blob of a long script. Its digest is checked first. A script may then run for minutes, so each piece is verified again
//! just before it is parsed.

use std::fs::File;
use std::io::{self, BufRead, Cursor, Read, Seek as _};
use std::path::Path;

use d3b::{Digest, Hasher};
use xxhash_rust::xxh3::xxh3_64;

const PIECE_BYTES: u64 = 256 << 10;

pub(crate) struct ScriptFile {
    file: File,
    /// The checksums of the pieces after the current one.
    sums: std::vec::IntoIter<u64>,
    piece: Cursor<Vec<u8>>,
}

impl ScriptFile {
    /// `None` if the file has another digest.
    pub fn open(path: &Path, digest: &Digest) -> io::Result<Option<ScriptFile>> {
        let mut file = File::open(path)?;
        let mut hasher = Hasher::new();
        let mut sums = Vec::new();
        let mut piece = Vec::new();
        while (&file).take(PIECE_BYTES).read_to_end(&mut piece)? > 0 {
            hasher.update(&piece);
            sums.push(xxh3_64(&piece));
            piece.clear();
        }
        file.rewind()?;
        Ok((hasher.finish() == *digest).then(|| ScriptFile { file, sums: sums.into_iter(), piece: Cursor::new(piece) }))
    }
}

impl BufRead for ScriptFile {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.piece.fill_buf()?.is_empty()
            && let Some(sum) = self.sums.next()
        {
            let mut piece = Vec::with_capacity(PIECE_BYTES as usize);
            (&self.file).take(PIECE_BYTES).read_to_end(&mut piece)?;
            if xxh3_64(&piece) != sum {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the script's file is corrupt"));
            }
            self.piece = Cursor::new(piece);
        }
        self.piece.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.piece.consume(amount);
    }
}

impl Read for ScriptFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.piece.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flip_after_the_digest_check_is_detected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut bytes = vec![b' '; PIECE_BYTES as usize + 10];
        std::fs::write(&file, &bytes).unwrap();
        let open = || ScriptFile::open(file.path(), &Digest::of(&bytes)).unwrap().unwrap();
        assert_eq!(io::read_to_string(open()).unwrap().as_bytes(), bytes);
        let script = open();
        bytes[PIECE_BYTES as usize + 5] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        assert_eq!(io::read_to_string(script).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
