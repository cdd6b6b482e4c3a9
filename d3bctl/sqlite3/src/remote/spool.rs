//! Reads a large response ahead of the program, into a temporary file.
//!
//! The server aborts a read whose client stalls, but an SQLite program may take as long as it likes between rows.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use d3b::client::{HttpClient, Response};
use d3b::lock;

/// The file is a ring buffer of this many bytes.
const CAPACITY: u64 = 1 << 30;
const CHUNK_BYTES: usize = 64 << 10;
/// How long a read waits before it lets the caller check for an interrupt.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A response body. Reading fails with [`ErrorKind::WouldBlock`] if no data arrives for [`POLL_INTERVAL`].
pub(super) struct Spool {
    ring: Arc<Ring>,
    /// Owns only the connection of this response.
    client: HttpClient,
    process: u32,
}

struct Ring {
    file: File,
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Default)]
struct Progress {
    written: u64,
    read: u64,
    /// How the response ended.
    end: Option<io::Result<()>>,
    is_abandoned: bool,
}

impl Spool {
    pub fn start(response: Response, client: HttpClient) -> io::Result<Spool> {
        let ring = Arc::new(Ring { file: tempfile::tempfile()?, progress: Mutex::default(), changed: Condvar::new() });
        let writer = Arc::clone(&ring);
        let fill = move || {
            let end = writer.fill(response);
            writer.update(|progress| progress.end = Some(end));
        };
        super::spawn("d3b-spool", fill).map(|()| Spool { ring, client, process: std::process::id() })
    }
}

/// Limits a length so that it does not cross the end of the ring.
fn contiguous(position: u64, length: usize) -> usize {
    length.min((CAPACITY - position % CAPACITY) as usize)
}

impl Ring {
    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut lock(&self.progress));
        self.changed.notify_all();
    }

    fn fill(&self, mut response: impl Read) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let is_full = |it: &mut Progress| !it.is_abandoned && it.written - it.read > CAPACITY - CHUNK_BYTES as u64;
            let progress =
                self.changed.wait_while(lock(&self.progress), is_full).unwrap_or_else(PoisonError::into_inner);
            let Progress { written, is_abandoned: false, .. } = *progress else { return Ok(()) };
            drop(progress);
            let length = response.read(&mut chunk[..contiguous(written, CHUNK_BYTES)])?;
            if length == 0 {
                return Ok(());
            }
            self.file.write_all_at(&chunk[..length], written % CAPACITY)?;
            self.update(|progress| progress.written += length as u64);
        }
    }
}

impl Read for Spool {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.process != std::process::id() {
            return Err(io::Error::other("the query was started before a fork, and belongs to the parent process"));
        }
        let ring = &self.ring;
        let is_empty = |progress: &mut Progress| progress.read == progress.written && progress.end.is_none();
        let waited = ring.changed.wait_timeout_while(lock(&ring.progress), POLL_INTERVAL, is_empty);
        let (mut progress, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let Progress { written, read, .. } = *progress;
        if read == written {
            return progress.end.take().map_or(Err(ErrorKind::WouldBlock.into()), |end| end.map(|()| 0));
        }
        drop(progress);
        let length = contiguous(read, buffer.len().min((written - read) as usize));
        ring.file.read_exact_at(&mut buffer[..length], read % CAPACITY)?;
        ring.update(|progress| progress.read += length as u64);
        Ok(length)
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        // After a fork, the socket is the parent's.
        if self.process == std::process::id() {
            self.ring.update(|progress| progress.is_abandoned = true);
            self.client.stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::fs::Observed;
    use d3b::tls::ClientTls;

    use super::*;

    /// Starts with a nearly full ring. Its file is sparse.
    #[test]
    fn reads_at_most_one_gibibyte_ahead() {
        const START: u64 = (1 << 30) - 5;
        let progress = Mutex::new(Progress { written: START, ..Progress::default() });
        let ring = Arc::new(Ring { file: tempfile::tempfile().unwrap(), progress, changed: Condvar::new() });
        let client = HttpClient::new(vec!["127.0.0.1:1".parse().unwrap()], &ClientTls::read(None, None).unwrap(), "");
        let mut spool = Spool { ring: Arc::clone(&ring), client, process: std::process::id() };
        let body: Vec<u8> = (0..=250).cycle().take(3 * CHUNK_BYTES).collect();
        let observe = |bytes: &[u8]| {
            let Progress { written, read, .. } = *lock(&ring.progress);
            assert!(written + bytes.len() as u64 - read <= 1 << 30, "unread bytes would be overwritten");
            Ok(())
        };
        std::thread::scope(|scope| {
            let fill = || ring.fill(Observed { input: body.as_slice(), observe }).unwrap();
            d3b::thread::Builder::new("fill").spawn_scoped(scope, fill).unwrap();
            (0..4 * CHUNK_BYTES).for_each(|_| ring.update(|progress| progress.read += 1));
        });
        ring.update(|progress| progress.read = START);
        let mut received = vec![0; body.len()];
        spool.read_exact(&mut received).unwrap();
        assert!(received == body);
        assert_eq!(ring.file.metadata().unwrap().len(), 1 << 30);
    }
}
