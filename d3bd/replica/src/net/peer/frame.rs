//! Wire framing: a length, a version byte and a body. Reading never panics on malformed input and never allocates more
//! than the given limit.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use xxhash_rust::xxh3::xxh3_64;

/// The first byte of a frame body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameVersion {
    /// No checksum. Used for handshakes and for older peers.
    Plain = 1,
    /// The body ends with a checksum, like a log record. TCP's checksum misses too many errors.
    Checked = 2,
}

/// Maximum message body size. Fits several maximum-size commands.
pub(super) const BODY_MAX: usize = 64 << 20;
/// Maximum handshake body size. It is small because the sender is not yet authenticated.
pub(super) const HANDSHAKE_MAX: usize = 4 << 10;
/// Bodies are read in chunks of this size, so that a length prefix alone cannot force a large allocation.
pub(super) const CHUNK_BYTES: usize = 32 << 10;

/// An error reading a frame.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(prefix = "frame-", serialize_all = "kebab-case")]
pub enum FrameError {
    /// The connection failed or closed mid-frame.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("frame length {length} exceeds the limit of {max} bytes")]
    TooLong { length: usize, max: usize },
    /// The peer uses an unknown encoding.
    #[error("unsupported frame version {0} (expected 1 or 2)")]
    Version(u8),
    #[error("frame checksum mismatch: the network or a machine's memory is corrupting data")]
    Checksum,
    #[error("malformed frame: {0}")]
    Malformed(d3b::EncodingError),
    #[error("frame has {0} trailing bytes")]
    Trailing(usize),
}

/// Encodes a value as a frame.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_to(&mut frame, value, FrameVersion::Plain);
    frame
}

/// Appends a frame to `frames`.
pub(super) fn encode_to<T: Serialize>(frames: &mut Vec<u8>, value: &T, version: FrameVersion) {
    let at = frames.len();
    frames.extend_from_slice(&[0, 0, 0, 0, version as u8]);
    postcard::serialize_with_flavor(value, &mut *frames).expect("serialization cannot fail");
    if version == FrameVersion::Checked {
        frames.extend_from_slice(&xxh3_64(&frames[at + 5..]).to_le_bytes());
    }
    let length = u32::try_from(frames.len() - at - 4).unwrap_or(u32::MAX);
    frames[at..at + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes a frame body: the version byte and the message.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, FrameError> {
    let (&version, mut rest) = body.split_first().ok_or(FrameError::Version(0))?;
    if version == FrameVersion::Checked as u8 {
        let checked = rest.split_last_chunk().filter(|(message, sum)| xxh3_64(message).to_le_bytes() == **sum);
        rest = checked.ok_or(FrameError::Checksum)?.0;
    } else if version != FrameVersion::Plain as u8 {
        return Err(FrameError::Version(version));
    }
    let (value, trailing) = postcard::take_from_bytes(rest).map_err(|error| FrameError::Malformed(error.into()))?;
    if trailing.is_empty() { Ok(value) } else { Err(FrameError::Trailing(trailing.len())) }
}

/// Reads one frame. `body` is a buffer reused across calls.
pub(crate) async fn read<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    body_max: usize,
    body: &mut Vec<u8>,
) -> Result<T, FrameError> {
    read_with_progress(stream, body_max, body, || {}).await
}

/// Like [`read`], and calls `on_chunk` after each chunk.
pub(super) async fn read_with_progress<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    body_max: usize,
    body: &mut Vec<u8>,
    mut on_chunk: impl FnMut(),
) -> Result<T, FrameError> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).await?;
    let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if length > body_max {
        return Err(FrameError::TooLong { length, max: body_max });
    }
    body.clear();
    while body.len() < length {
        let start = body.len();
        body.resize(length.min(start + CHUNK_BYTES), 0);
        stream.read_exact(&mut body[start..]).await?;
        on_chunk();
    }
    let value = decode(body);
    // Do not hold on to a large buffer for the life of the connection.
    if body.capacity() > super::BUFFER_BYTES_MAX {
        *body = Vec::new();
    }
    value
}

#[cfg(test)]
mod tests {
    use d3b::{Digest, Slot};

    use super::*;
    use d3b_driver::PeerMessage;

    fn read_all(bytes: &[u8]) -> Result<PeerMessage, FrameError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut stream = bytes;
        runtime.block_on(read(&mut stream, BODY_MAX, &mut Vec::new()))
    }

    fn message() -> PeerMessage {
        PeerMessage::BlobFetchFailed { digest: Digest::of(b"cat"), reason: "no".to_owned() }
    }

    #[test]
    fn frame_round_trips() {
        assert_eq!(read_all(&encode(&message())).unwrap(), message());
    }

    #[test]
    fn checksum_detects_every_bit_flip() {
        let mut good = Vec::new();
        encode_to(&mut good, &message(), FrameVersion::Checked);
        assert_eq!(read_all(&good).unwrap(), message());
        for bit in 0..8 * good.len() {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(read_all(&bytes).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn length_prefix_alone_does_not_allocate() {
        let mut bytes = u32::MAX.to_le_bytes().to_vec();
        assert!(matches!(read_all(&bytes), Err(FrameError::TooLong { .. })));
        bytes = u32::try_from(BODY_MAX).unwrap().to_le_bytes().to_vec();
        bytes.push(1);
        assert!(matches!(read_all(&bytes), Err(FrameError::Io(_))));
    }

    #[test]
    fn mutated_frames_never_panic() {
        let good = encode(&PeerMessage::Gossip { applied: Slot(7), fingerprints: Vec::new() });
        let long = encode(&message());
        let mut random: u64 = 1;
        for round in 0..20_000 {
            let mut bytes = if round % 2 == 0 { good.clone() } else { long.clone() };
            for _ in 0..1 + round % 4 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let index = usize::try_from(random >> 33).unwrap() % bytes.len();
                bytes[index] = random.to_le_bytes()[3];
            }
            // Any result is fine as long as it does not panic.
            drop(decode::<PeerMessage>(&bytes[4..]));
        }
    }

    #[test]
    fn rejects_unknown_version_and_trailing_bytes() {
        let mut bytes = encode(&message());
        bytes[4] = 9;
        assert!(matches!(decode::<PeerMessage>(&bytes[4..]), Err(FrameError::Version(9))));
        let mut bytes = encode(&message());
        bytes.push(0);
        assert!(matches!(decode::<PeerMessage>(&bytes[4..]), Err(FrameError::Trailing(1))));
    }
}
