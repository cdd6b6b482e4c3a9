//! Incremental HTTP/1.1 response parser.

/// Minimum spare buffer capacity before each read.
const SPARE_MIN: usize = 16 << 10;
const HEADERS_MAX: usize = 48;
const RESPONSE_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpResponse<'a> {
    pub status: u16,
    /// The body, with any chunked encoding removed.
    pub body: &'a [u8],
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Malformed {
    #[error("response is not HTTP: {0}")]
    Http(httparse::Error),
    #[error("invalid Content-Length in response")]
    Length,
    #[error("malformed chunk in response")]
    Chunk,
    #[error("response is truncated")]
    Truncated,
    #[error("response is too large")]
    TooLong,
}

/// How the body's length is determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    Length(usize),
    Chunked,
    UntilClose,
}

#[derive(Debug, Clone, Copy)]
struct ResponseHead {
    status: u16,
    /// Offset of the body.
    end: usize,
    framing: Framing,
    close: bool,
}

/// A partially received response.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// Receive buffer. The first `filled` bytes are valid.
    bytes: Vec<u8>,
    filled: usize,
    head: Option<ResponseHead>,
    /// The decoded chunk data so far, and the offset of the next chunk in `bytes`.
    chunks: Vec<u8>,
    next_chunk: usize,
    complete: bool,
}

impl Incoming {
    /// Returns the unused part of the buffer, to read into.
    pub(super) fn spare(&mut self) -> &mut [u8] {
        let left = match &self.head {
            Some(ResponseHead { end, framing: Framing::Length(length), .. }) => {
                (end + length).saturating_sub(self.filled)
            }
            Some(_) | None => 0,
        };
        // Reserve one extra byte, so that a short read proves the socket is drained.
        let wanted = self.filled + left.max(SPARE_MIN) + 1;
        if self.bytes.len() < wanted {
            self.bytes.resize(wanted.max(self.bytes.len() * 2), 0);
        }
        &mut self.bytes[self.filled..]
    }

    /// Records that `count` bytes were read into the spare capacity.
    pub(super) fn filled(&mut self, count: usize) {
        self.filled += count;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.filled == 0
    }

    /// Parses the received bytes and returns true if the response is complete. `ended` means the connection is closed.
    pub(super) fn parse(&mut self, ended: bool) -> Result<bool, Malformed> {
        if self.complete {
            return Ok(true);
        }
        if self.filled > RESPONSE_BYTES_MAX {
            return Err(Malformed::TooLong);
        }
        while self.head.is_none() {
            let Some(head) = parse_head(&self.bytes[..self.filled])? else {
                return if ended { Err(Malformed::Truncated) } else { Ok(false) };
            };
            if (100..200).contains(&head.status) {
                // Skip an interim (1xx) response.
                self.bytes.copy_within(head.end..self.filled, 0);
                self.filled -= head.end;
                continue;
            }
            if let Framing::Length(length) = head.framing
                && length > RESPONSE_BYTES_MAX
            {
                return Err(Malformed::TooLong);
            }
            self.next_chunk = head.end;
            self.head = Some(head);
        }
        let head = self.head.expect("the loop sets the head");
        self.complete = match head.framing {
            Framing::Length(length) => self.filled - head.end >= length,
            Framing::Chunked => self.take_chunks()?,
            Framing::UntilClose => ended,
        };
        if ended && !self.complete { Err(Malformed::Truncated) } else { Ok(self.complete) }
    }

    /// Decodes all complete chunks, and returns true if the last chunk was received.
    fn take_chunks(&mut self) -> Result<bool, Malformed> {
        loop {
            let rest = &self.bytes[self.next_chunk..self.filled];
            let (frame, size) = match httparse::parse_chunk_size(rest) {
                Ok(httparse::Status::Complete(parsed)) => parsed,
                Ok(httparse::Status::Partial) => return Ok(false),
                Err(_) => return Err(Malformed::Chunk),
            };
            let size =
                usize::try_from(size).ok().filter(|size| *size <= RESPONSE_BYTES_MAX).ok_or(Malformed::TooLong)?;
            let rest = &rest[frame..];
            if size == 0 {
                // The last chunk is followed by optional trailers and an empty line.
                return Ok(rest.starts_with(b"\r\n") || rest.windows(4).any(|end| end == b"\r\n\r\n"));
            }
            if rest.len() < size + 2 {
                return Ok(false);
            }
            if &rest[size..size + 2] != b"\r\n" {
                return Err(Malformed::Chunk);
            }
            self.chunks.extend_from_slice(&rest[..size]);
            self.next_chunk += frame + size + 2;
        }
    }

    /// Returns the response, which must be complete.
    pub(super) fn response(&self) -> HttpResponse<'_> {
        let head = self.head.expect("response is complete");
        let body = match head.framing {
            Framing::Length(length) => &self.bytes[head.end..head.end + length],
            Framing::Chunked => &self.chunks,
            Framing::UntilClose => &self.bytes[head.end..self.filled],
        };
        HttpResponse { status: head.status, body }
    }

    /// Returns true if the server will close the connection after this response.
    pub(super) fn closes(&self) -> bool {
        self.head.is_some_and(|head| head.close || head.framing == Framing::UntilClose)
    }

    /// Resets the parser for the next response.
    pub(super) fn clear(&mut self) {
        self.filled = 0;
        self.head = None;
        self.next_chunk = 0;
        self.complete = false;
        self.chunks.clear();
    }
}

fn parse_head(bytes: &[u8]) -> Result<Option<ResponseHead>, Malformed> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(end) = response.parse(bytes).map_err(Malformed::Http)? else { return Ok(None) };
    let status = response.code.unwrap_or_default();
    let mut close = response.version == Some(0);
    let mut framing = Framing::UntilClose;
    for header in response.headers.iter() {
        let has = |word: &[u8]| header.value.trim_ascii().to_ascii_lowercase().ends_with(word);
        if header.name.eq_ignore_ascii_case("content-length") && framing != Framing::Chunked {
            let text = std::str::from_utf8(header.value).map_err(|_| Malformed::Length)?;
            framing = Framing::Length(text.trim().parse().map_err(|_| Malformed::Length)?);
        } else if header.name.eq_ignore_ascii_case("transfer-encoding") && has(b"chunked") {
            framing = Framing::Chunked;
        } else if header.name.eq_ignore_ascii_case("connection") && has(b"close") {
            close = true;
        }
    }
    if matches!(status, 100..200 | 204 | 304) {
        framing = Framing::Length(0);
    }
    Ok(Some(ResponseHead { status, end, framing, close }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a response delivered in `piece`-byte reads. Returns the status, the body, and whether the server closes
    /// the connection.
    fn feed(text: &[u8], piece: usize, ended: bool) -> Result<Option<(u16, Vec<u8>, bool)>, Malformed> {
        let mut incoming = Incoming::default();
        for bytes in text.chunks(piece) {
            incoming.spare()[..bytes.len()].copy_from_slice(bytes);
            incoming.filled(bytes.len());
            incoming.parse(false)?;
        }
        if !incoming.parse(ended)? {
            return Ok(None);
        }
        let closes = incoming.closes();
        let HttpResponse { status, body } = incoming.response();
        Ok(Some((status, body.to_vec(), closes)))
    }

    #[track_caller]
    fn check(text: &str, status: u16, body: &str, closes: bool) {
        for piece in [1, 2, 3, 7, text.len()] {
            assert_eq!(feed(text.as_bytes(), piece, false), Ok(Some((status, body.as_bytes().to_vec(), closes))));
        }
    }

    #[test]
    fn parses_any_read_size() {
        check("HTTP/1.1 200 OK\r\ncontent-length: 5\r\nd3b-slot: 7\r\n\r\nhello", 200, "hello", false);
        check("HTTP/1.1 503 no\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno", 503, "no", true);
        check("HTTP/1.1 204 No Content\r\n\r\n", 204, "", false);
        check("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\ncontent-length: 0\r\n\r\n", 201, "", false);
    }

    #[test]
    fn decodes_chunked_body() {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        check(&format!("{head}4\r\nWiki\r\n6;x=y\r\npedia \r\n0\r\n\r\n"), 200, "Wikipedia ", false);
        check(&format!("{head}1\r\na\r\n0\r\nTrailer: x\r\n\r\n"), 200, "a", false);
        assert_eq!(feed(format!("{head}4\r\nWikix").as_bytes(), 100, false), Ok(None));
        assert_eq!(feed(format!("{head}4\r\nWikixx").as_bytes(), 100, false), Err(Malformed::Chunk));
    }

    #[test]
    fn body_without_length_ends_at_close() {
        let text = b"HTTP/1.0 200 OK\r\n\r\nall of it";
        assert_eq!(feed(text, 4, false), Ok(None));
        assert_eq!(feed(text, 4, true), Ok(Some((200, b"all of it".to_vec(), true))));
    }

    #[test]
    fn rejects_truncated_and_malformed_responses() {
        assert_eq!(feed(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhell", 100, true), Err(Malformed::Truncated));
        assert_eq!(feed(b"HTTP/1.1 200", 100, true), Err(Malformed::Truncated));
        assert_eq!(feed(b"HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n", 100, false), Err(Malformed::Length));
        assert!(matches!(feed(b"SSH-2.0-OpenSSH\r\n", 100, false), Err(Malformed::Http(_))));
    }

    #[test]
    fn reuses_buffer() {
        let mut incoming = Incoming::default();
        for body in ["one", "and another"] {
            let text = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            incoming.spare()[..text.len()].copy_from_slice(text.as_bytes());
            incoming.filled(text.len());
            assert_eq!(incoming.parse(false), Ok(true));
            assert_eq!(incoming.response(), HttpResponse { status: 200, body: body.as_bytes() });
            incoming.clear();
            assert!(incoming.is_empty());
        }
    }
}
