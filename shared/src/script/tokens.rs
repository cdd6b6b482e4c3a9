//! Runs the SQL lexer over a stream in linear time, holding one token in memory.

use std::io::{self, BufRead};

use crate::sql::TokenKind;
use crate::sql::lexer::{scan, through};

/// Maximum number of bytes that are taken from the input at once.
const READ_BYTES_MAX: usize = 64 << 10;

/// Maximum statement length in bytes. Large enough for the hex literal of the largest BLOB a write may store.
pub(super) const STATEMENT_BYTES_MAX: usize = 130 << 20;

/// An error reading a script.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// Reading the input failed. The reader can resume if the input can.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The script is malformed.
    #[error("line {line}: {reason}")]
    Malformed {
        /// The first line of the statement.
        line: usize,
        /// A description of the error.
        reason: &'static str,
    },
}

impl ScriptError {
    pub(super) fn too_long(line: usize) -> ScriptError {
        ScriptError::Malformed { line, reason: "the statement is longer than 130 MiB" }
    }

    pub(super) fn unexpected_end(line: usize) -> ScriptError {
        ScriptError::Malformed { line, reason: "unexpected end of input in this statement" }
    }
}

/// A token of a script. Its strings and comments may contain any bytes.
#[derive(Debug, Clone, Copy)]
pub struct ScriptToken<'a> {
    /// The kind of the token.
    pub kind: TokenKind,
    /// The text of the token. A comment is always terminated.
    pub bytes: &'a [u8],
    /// The 1-based number of the line on which it starts.
    pub line: usize,
}

/// The tokens of a script, including whitespace and comments.
#[derive(Debug)]
pub struct ScriptTokens<R> {
    input: R,
    buffer: Vec<u8>,
    /// The offset of the next token.
    start: usize,
    /// The offset after the last semicolon or newline. No token looks ahead across those.
    limit: usize,
    /// Where to continue an unterminated token, relative to `start`.
    resume: usize,
    has_ended: bool,
    line: usize,
}

impl<R: BufRead> ScriptTokens<R> {
    /// Starts at line 1.
    pub fn new(input: R) -> ScriptTokens<R> {
        ScriptTokens { input, buffer: Vec::new(), start: 0, limit: 0, resume: 0, has_ended: false, line: 1 }
    }

    /// Returns the next token. If its first byte is one of `line_markers`, the rest of the line is one comment.
    ///
    /// # Errors
    ///
    /// Fails if a token is too long or its quotes are not closed. After an I/O error, it can resume if the input can.
    pub fn next(&mut self, line_markers: &[u8]) -> Result<Option<ScriptToken<'_>>, ScriptError> {
        let (kind, mut length) = loop {
            match self.complete_token(line_markers) {
                Some(token) => break token,
                None if self.has_ended => return Ok(None),
                None => self.read()?,
            }
        };
        let line = self.line;
        // The last token contains the newline that `read` has added.
        if self.has_ended && self.start + length == self.buffer.len() {
            match self.buffer[self.start..] {
                _ if kind == TokenKind::Quoted => return Err(ScriptError::unexpected_end(line)),
                [b'/', b'*', ..] => drop(self.buffer.splice(self.limit - 1.., *b"*/")),
                [first, ..] if first.is_ascii_whitespace() => drop(self.buffer.pop()),
                _ => {}
            }
            self.limit = self.buffer.len();
            length = self.limit - self.start;
        }
        let bytes = &self.buffer[self.start..][..length];
        if matches!(kind, TokenKind::Space | TokenKind::Quoted) {
            self.line += bytes.iter().filter(|byte| **byte == b'\n').count();
        }
        self.start += length;
        self.resume = 0;
        Ok(Some(ScriptToken { kind, bytes, line }))
    }

    /// Returns the kind and length of the next token, unless more input could extend it.
    fn complete_token(&mut self, line_markers: &[u8]) -> Option<(TokenKind, usize)> {
        let bytes = &self.buffer[self.start..self.limit];
        let first = bytes.first()?;
        let (kind, length) = match line_markers.contains(first) {
            true => (TokenKind::Space, through(bytes, self.resume, b"\n")),
            false => scan(bytes, self.resume),
        };
        let ends_line = kind == TokenKind::Space && *first != b'/' && bytes.ends_with(b"\n");
        if length < bytes.len() || kind == TokenKind::Semicolon || ends_line || self.has_ended {
            return Some((kind, length));
        }
        self.resume = length - 1;
        None
    }

    fn read(&mut self) -> Result<(), ScriptError> {
        self.buffer.drain(..self.start);
        self.limit -= std::mem::take(&mut self.start);
        if self.buffer.len() > STATEMENT_BYTES_MAX {
            return Err(ScriptError::too_long(self.line));
        }
        let available = match self.input.fill_buf() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            available => available?,
        };
        let length = available.len().min(READ_BYTES_MAX);
        self.has_ended = length == 0;
        let new = if self.has_ended { b"\n" } else { &available[..length] };
        if let Some(last) = new.iter().rposition(|byte| matches!(byte, b';' | b'\n')) {
            self.limit = self.buffer.len() + last + 1;
        }
        self.buffer.extend_from_slice(new);
        self.input.consume(length);
        Ok(())
    }
}
