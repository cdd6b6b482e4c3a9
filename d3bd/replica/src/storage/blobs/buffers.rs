//! A buffer pool. Without it, every chunk of a stream would need fresh memory to be mapped, faulted in and zeroed.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use d3b::lock;

/// The buffer pool of one stream, shared by clones. It grows to the peak number of buffers in use.
#[derive(Debug, Clone, Default)]
pub(super) struct Buffers {
    idle: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Buffers {
    /// Takes a buffer of `length` bytes with unspecified contents.
    pub(super) fn take(&self, length: usize) -> Buffer {
        let mut bytes = lock(&self.idle).pop().unwrap_or_default();
        if bytes.len() < length {
            bytes = vec![0; length];
        }
        Buffer { bytes, length, pool: self.clone() }
    }
}

/// A buffer that returns to its pool on drop.
#[derive(Debug)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    length: usize,
    pool: Buffers,
}

impl Buffer {
    pub(super) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.length]
    }

    /// Converts the first `length` bytes into [`Bytes`]. The buffer returns to the pool when the last clone is dropped.
    pub(super) fn filled(mut self, length: usize) -> Bytes {
        assert!(length <= self.length, "the rest of the buffer holds an earlier chunk");
        self.length = length;
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        lock(&self.pool.idle).push(std::mem::take(&mut self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_buffer_after_last_clone_is_dropped() {
        let buffers = Buffers::default();
        let mut buffer = buffers.take(3);
        buffer.as_mut_slice().copy_from_slice(b"abc");
        let bytes = buffer.filled(2);
        let clone = bytes.clone();
        let address = bytes.as_ptr();
        assert_eq!(bytes, b"ab"[..]);
        drop(bytes);
        assert_ne!(buffers.take(3).as_ref().as_ptr(), address, "a clone is still alive");
        assert_eq!(clone, b"ab"[..]);
        drop(clone);
        assert_eq!(buffers.take(1).as_ref().as_ptr(), address);
    }
}
