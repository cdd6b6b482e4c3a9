//! A cache of blobs whose digest was checked lately, so that they need not be hashed again each time they are sent.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use d3b::Digest;

/// How long a check counts, even if the file is used all the time.
const BELIEVED: Duration = Duration::from_secs(600);
/// How many blobs are remembered. A new one replaces the one that was checked longest ago.
const REMEMBERED_MAX: usize = 4_096;

/// Identifies a file and its state. Writing to the file, or replacing it, changes at least one of these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileStamp {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    pub(super) fn of(file: &File) -> io::Result<FileStamp> {
        let metadata = file.metadata()?;
        Ok(FileStamp {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

/// The blobs that were hashed completely and had the right digest: when they were received, when they were sent as a
/// whole, or when the scrubber read them.
///
/// An entry means that the bytes which were hashed are still in the page cache, or were not read from the disk since.
/// Code that reads a blob from the disk must therefore call [`Sound::forget`]. The kernel's read-ahead and other
/// processes can load pages from the disk unnoticed, so an entry also expires.
#[derive(Debug, Default)]
pub(super) struct Sound {
    blobs: Mutex<HashMap<Digest, (FileStamp, Instant)>>,
}

impl Sound {
    fn blobs(&self) -> MutexGuard<'_, HashMap<Digest, (FileStamp, Instant)>> {
        // A panic can at worst leave one entry too many or too few.
        self.blobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a file has the right digest. `identity` must have been taken before the file was read.
    pub(super) fn remember(&self, digest: Digest, identity: FileStamp) {
        self.remember_at(digest, identity, Instant::now());
    }

    fn remember_at(&self, digest: Digest, identity: FileStamp, now: Instant) {
        let mut blobs = self.blobs();
        if blobs.len() >= REMEMBERED_MAX && !blobs.contains_key(&digest) {
            let oldest = blobs.iter().min_by_key(|(_, (_, at))| *at).map(|(digest, _)| *digest);
            oldest.and_then(|oldest| blobs.remove(&oldest));
        }
        blobs.insert(digest, (identity, now));
    }

    /// Removes a blob because a part of it is read from the disk again, which may return other bytes.
    pub(super) fn forget(&self, digest: &Digest) {
        self.blobs().remove(digest);
    }

    /// Whether this very file was checked lately.
    pub(super) fn knows(&self, digest: &Digest, identity: FileStamp) -> bool {
        self.knows_at(digest, identity, Instant::now())
    }

    fn knows_at(&self, digest: &Digest, identity: FileStamp, now: Instant) -> bool {
        let blobs = self.blobs();
        let Some((found, at)) = blobs.get(digest) else { return false };
        *found == identity && now.saturating_duration_since(*at) < BELIEVED
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn replaced_and_changed_files_and_expired_checks_are_not_trusted() {
        let (mut file, other) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let (sound, digest, now) = (Sound::default(), Digest::of(b""), Instant::now());
        let identity = FileStamp::of(&file).unwrap();
        assert!(!sound.knows_at(&digest, identity, now));
        sound.remember_at(digest, identity, now);
        assert!(sound.knows_at(&digest, FileStamp::of(&file).unwrap(), now));
        assert!(!sound.knows_at(&digest, FileStamp::of(&other).unwrap(), now));
        assert!(!sound.knows_at(&digest, identity, now + BELIEVED));
        file.write_all(b"x").unwrap();
        assert!(!sound.knows_at(&digest, FileStamp::of(&file).unwrap(), now));
        sound.forget(&digest);
        assert!(!sound.knows_at(&digest, identity, now));
    }

    #[test]
    fn memory_is_bounded() {
        let identity = FileStamp::of(&tempfile::tempfile().unwrap()).unwrap();
        let (sound, now) = (Sound::default(), Instant::now());
        let digest = |n: usize| Digest::of(&n.to_le_bytes());
        for n in 0..REMEMBERED_MAX + 10 {
            sound.remember_at(digest(n), identity, now + Duration::from_nanos(n as u64));
        }
        assert_eq!(sound.blobs().len(), REMEMBERED_MAX);
        assert!(!sound.knows_at(&digest(9), identity, now) && sound.knows_at(&digest(10), identity, now));
    }
}
