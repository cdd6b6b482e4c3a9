//! A buffer pool. Without it, every chunk of a stream would need fresh memory to be mapped, faulted in and zeroed.

use std::io;

use bytes::{Bytes, BytesMut};

/// The chunks of one stream. It grows to the peak number of chunks in use.
#[derive(Debug, Default)]
pub(super) struct Buffers(Vec<Bytes>);

impl Buffers {
    /// Returns a chunk of `length` bytes, all of which `read` must overwrite. Its memory is reused once it has been dropped.
    pub(super) fn fill(&mut self, length: usize, read: impl FnOnce(&mut [u8]) -> io::Result<()>) -> io::Result<Bytes> {
        debug_assert!(length > 0, "an empty chunk is never unique, so it would stay in the pool");
        let idle = self.0.iter().position(Bytes::is_unique).map(|index| self.0.swap_remove(index));
        let mut buffer = idle.map_or_else(|| BytesMut::zeroed(length), BytesMut::from);
        buffer.resize(length, 0);
        read(&mut buffer)?;
        let chunk = buffer.freeze();
        self.0.push(chunk.clone());
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn reuses_buffer_after_last_clone_is_dropped() {
        let mut buffers = Buffers::default();
        let mut fill = |mut bytes: &[u8]| buffers.fill(bytes.len(), |buffer| bytes.read_exact(buffer)).unwrap();
        let clone = fill(b"abc").slice(..2);
        let address = clone.as_ptr();
        assert_ne!(fill(b"def").as_ptr(), address, "a clone is still alive");
        assert_eq!(clone, b"ab"[..]);
        drop(clone);
        let reused = fill(b"g");
        assert_eq!((reused.as_ptr(), &reused[..]), (address, &b"g"[..]));
    }
}
