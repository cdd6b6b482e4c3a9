//! Frames: a length, a version byte and a body. Reading never panics, whatever the bytes are, and takes no more memory
//! than the given bound.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use xxhash_rust::xxh3::xxh3_64;

/// The first byte of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameVersion {
    /// For handshakes, and for peers that know no other one.
    Plain = 1,
    /// The body ends with a checksum, as a record of the log does. That of TCP misses too many errors.
    Checked = 2,
}

/// The largest body of a message. It has room for several of the largest commands.
pub(super) const BODY_MAX: usize = 64 << 20;
/// The largest body of a handshake. The sender has not proved yet who it is.
pub(super) const HANDSHAKE_MAX: usize = 4 << 10;
/// A body is read in pieces of this many bytes, so that a peer cannot make us allocate memory by sending only a length.
const PIECE: usize = 256 << 10;

/// Why a frame cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection failed, or ended within a frame.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("a frame of {length} bytes is longer than {max}")]
    TooLong { length: usize, max: usize },
    /// Another build's encoding.
    #[error("a frame has version {0}, and only 1 and 2 are known")]
    Version(u8),
    #[error("a frame has a wrong checksum: the network or the memory of a machine changes bytes")]
    Checksum,
    #[error("a frame does not parse: {0}")]
    Malformed(postcard::Error),
    /// Bytes are left after the message.
    #[error("a frame ends with {0} stray bytes")]
    Trailing(usize),
}

/// Encodes a value as a frame.
pub(super) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_to(&mut frame, value, FrameVersion::Plain);
    frame
}

/// Appends a frame to `frames`.
pub(super) fn encode_to<T: Serialize>(frames: &mut Vec<u8>, value: &T, version: FrameVersion) {
    let at = frames.len();
    frames.extend_from_slice(&[0, 0, 0, 0, version as u8]);
    postcard::to_io(value, &mut *frames).expect("plain data can be written");
    if version == FrameVersion::Checked {
        frames.extend_from_slice(&xxh3_64(&frames[at + 5..]).to_le_bytes());
    }
    let length = u32::try_from(frames.len() - at - 4).unwrap_or(u32::MAX);
    frames[at..at + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes a frame without its length: the version byte and the message.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, FrameError> {
    let (&version, mut rest) = body.split_first().ok_or(FrameError::Version(0))?;
    if version == FrameVersion::Checked as u8 {
        let checked = rest.split_last_chunk().filter(|(message, sum)| xxh3_64(message).to_le_bytes() == **sum);
        rest = checked.ok_or(FrameError::Checksum)?.0;
    } else if version != FrameVersion::Plain as u8 {
        return Err(FrameError::Version(version));
    }
    let (value, stray) = postcard::take_from_bytes(rest).map_err(FrameError::Malformed)?;
    if stray.is_empty() { Ok(value) } else { Err(FrameError::Trailing(stray.len())) }
}

/// Reads one frame. `body` is a buffer that the caller keeps for the next frame.
pub(super) async fn read<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    body_max: usize,
    body: &mut Vec<u8>,
) -> Result<T, FrameError> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).await?;
    let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if length > body_max {
        return Err(FrameError::TooLong { length, max: body_max });
    }
    body.clear();
    while body.len() < length {
        let begin = body.len();
        body.resize(length.min(begin + PIECE), 0);
        stream.read_exact(&mut body[begin..]).await?;
    }
    let value = decode(body);
    // A single large frame must not keep its memory for the life of the connection.
    if body.capacity() > 4 * PIECE {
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
        PeerMessage::BlobRefused { digest: Digest::of(b"cat"), reason: "no".to_owned() }
    }

    #[test]
    fn a_frame_survives_its_bytes() {
        assert_eq!(read_all(&encode(&message())).unwrap(), message());
    }

    #[test]
    fn every_flipped_bit_of_a_checked_frame_is_found() {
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
    fn a_length_alone_takes_no_memory() {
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
            // The result does not matter: a message or an error.
            drop(decode::<PeerMessage>(&bytes[4..]));
        }
    }

    #[test]
    fn another_version_and_stray_bytes_are_refused() {
        let mut bytes = encode(&message());
        bytes[4] = 9;
        assert!(matches!(decode::<PeerMessage>(&bytes[4..]), Err(FrameError::Version(9))));
        let mut bytes = encode(&message());
        bytes.push(0);
        assert!(matches!(decode::<PeerMessage>(&bytes[4..]), Err(FrameError::Trailing(1))));
    }
}
