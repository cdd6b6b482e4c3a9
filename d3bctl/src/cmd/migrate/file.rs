//! Reads one migration file: its checksums, and the comments with which other tools annotate it.

use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::path::Path;

use crc_fast::CrcAlgorithm;
use d3b::Hasher;
use d3b::script::{ScriptError, ScriptTokens};
use d3b::sql::TokenKind;

use crate::error::{Result, at};
use crate::transfer::InputFile;

/// Longer lines are read in chunks.
const CHUNK_BYTES_MAX: u64 = 64 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A file's checksums. They depend neither on its line endings nor on a byte order mark.
#[derive(Default, PartialEq)]
pub(super) struct Checksums {
    pub sha256: String,
    /// Flyway's checksum: the CRC-32 of all lines without their endings.
    pub crc32: i32,
}

impl Checksums {
    pub fn of(file: &InputFile) -> io::Result<Checksums> {
        let mut reader = BufReader::new(file.rewound()?.take(file.length));
        let mut hasher = Hasher::new();
        let mut crc = crc_fast::Digest::new(CrcAlgorithm::Crc32IsoHdlc);
        let mut chunk = Vec::new();
        let mut is_first = true;
        while reader.by_ref().take(CHUNK_BYTES_MAX).read_until(b'\n', &mut chunk)? > 0 {
            if chunk.ends_with(b"\r") {
                reader.by_ref().take(1).read_to_end(&mut chunk)?;
            }
            if chunk.ends_with(b"\r\n") {
                chunk.remove(chunk.len() - 2);
            }
            let line = chunk.strip_prefix(BYTE_ORDER_MARK).filter(|_| is_first).unwrap_or(&chunk);
            hasher.update(line);
            crc.update(line.strip_suffix(b"\n").unwrap_or(line));
            is_first = false;
            chunk.clear();
        }
        Ok(Checksums { sha256: hasher.finish().to_string(), crc32: crc.finalize() as i32 })
    }
}

/// Why a migration cannot run. That only matters while it is pending.
#[derive(Clone)]
pub(super) struct Obstacle {
    /// Names the file.
    pub cause: String,
    pub hint: &'static str,
}

/// The tool whose comments a file contains.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Annotator {
    /// goose, dbmate or sql-migrate.
    Go,
    Drizzle,
}

/// What a file's comments say. Lines inside strings and block comments do not count.
#[derive(Default)]
pub(super) struct Annotations {
    /// The byte ranges of down migrations, and of comments that end a statement, in order.
    skipped: Vec<Range<u64>>,
    /// The line of the first down migration.
    pub down_line: Option<usize>,
    pub annotator: Option<Annotator>,
    /// Whether the file asks its tool not to start a transaction.
    pub avoids_transaction: bool,
    /// The first line with `${` between quotes.
    pub placeholder_line: Option<usize>,
    /// The first error's line, cause and hint.
    pub error: Option<(usize, &'static str, &'static str)>,
}

/// Returns a file's checksums and annotations.
pub(super) fn read(path: &Path) -> Result<(Checksums, Annotations)> {
    let file = InputFile::open(path)?;
    Ok((Checksums::of(&file).map_err(at(path))?, Scanner::run(&file).map_err(at(path))?))
}

impl Annotations {
    /// Returns the up migration. Its statements are on the same lines as in the file.
    pub fn up<'a>(&'a self, file: &'a InputFile) -> io::Result<impl BufRead + 'a> {
        Ok(BufReader::new(UpReader { file: file.rewound()?.take(file.length), skipped: &self.skipped, offset: 0 }))
    }
}

/// Replaces each skipped range with a semicolon and whitespace.
struct UpReader<'a, R> {
    file: R,
    skipped: &'a [Range<u64>],
    offset: u64,
}

impl<R: Read> Read for UpReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(buffer)?;
        for byte in &mut buffer[..length] {
            if self.skipped.first().is_some_and(|range| range.end == self.offset) {
                self.skipped = &self.skipped[1..];
            }
            if let Some(range) = self.skipped.first().filter(|range| range.start <= self.offset && *byte != b'\n') {
                *byte = if range.start == self.offset { b';' } else { b' ' };
            }
            self.offset += 1;
        }
        Ok(length)
    }
}

#[derive(Default)]
struct Scanner {
    found: Annotations,
    has_sql: bool,
    in_statement: bool,
    /// Whether an up marker precedes all SQL.
    has_up: bool,
    /// The offset at which the current down migration starts.
    down: Option<u64>,
    /// An ambiguous comment, which is an error if SQL follows.
    doubt: Option<(usize, &'static str, &'static str)>,
}

impl Scanner {
    fn run(file: &InputFile) -> io::Result<Annotations> {
        let mut tokens = ScriptTokens::new(BufReader::new(file.rewound()?.take(file.length)));
        let mut scanner = Scanner::default();
        let mut offset = 0;
        let mut starts_line = true;
        let mut is_after_dollar = false;
        while scanner.found.error.is_none() {
            let token = match tokens.next(if starts_line || !scanner.in_statement { b"#" } else { b"" }) {
                Ok(Some(token)) => token,
                Err(ScriptError::Io(error)) => return Err(error),
                // A malformed statement is reported when the file is applied.
                Ok(None) | Err(ScriptError::Malformed { .. }) => break,
            };
            let end = offset + token.bytes.len() as u64;
            if token.kind != TokenKind::Space {
                scanner.has_sql = true;
                scanner.found.error = scanner.doubt;
                scanner.in_statement = token.kind != TokenKind::Semicolon;
                if token.bytes.windows(2).any(|pair| pair == b"${") || is_after_dollar && token.bytes.starts_with(b"{")
                {
                    scanner.found.placeholder_line.get_or_insert(token.line);
                }
            } else if let Some((marker, annotator)) = Marker::of(token.bytes, starts_line) {
                scanner.found.annotator = scanner.found.annotator.or(annotator);
                scanner.mark(marker, token.line, offset..end);
            }
            let is_blank = token.kind == TokenKind::Space && !token.bytes.starts_with(b"/*");
            starts_line = is_blank && (starts_line || token.bytes.contains(&b'\n'));
            is_after_dollar = token.bytes.ends_with(b"$");
            offset = end;
        }
        scanner.found.skipped.extend(scanner.down.map(|start| start..file.length));
        Ok(scanner.found)
    }

    /// `comment` is the marker's byte range.
    fn mark(&mut self, marker: Marker, line: usize, comment: Range<u64>) {
        match marker {
            Marker::Up { avoids_transaction } => {
                self.has_up |= !self.has_sql;
                self.found.avoids_transaction |= avoids_transaction;
                self.found.skipped.extend(self.down.take().map(|start| start..comment.start));
            }
            Marker::PlainUp if self.down.is_some() => {
                let hint = "to run what follows, write \"-- migrate:up\"; to skip it, reword the comment";
                self.doubt = Some((line, "this comment may or may not end the down migration", hint));
            }
            Marker::PlainUp => self.has_up |= !self.has_sql,
            Marker::NoTransaction => self.found.avoids_transaction = true,
            _ if self.down.is_some() => {}
            Marker::PlainDown if self.in_statement && !self.has_up => {}
            Marker::PlainDown if self.in_statement || !self.has_up => {
                let hint = "to skip the rest of the file, write \"-- migrate:down\"; to run it, reword the comment";
                self.doubt = Some((line, "this comment may or may not start a down migration", hint));
            }
            Marker::Down | Marker::PlainDown => {
                self.down = Some(comment.start);
                self.found.down_line.get_or_insert(line);
            }
            Marker::StatementEnd if std::mem::take(&mut self.in_statement) => self.found.skipped.push(comment),
            Marker::StatementEnd => {}
            Marker::Substitution => {
                let hint = "write their values into the file, and delete this line";
                self.found.error = Some((line, "environment variables are not substituted", hint));
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Marker {
    Up {
        avoids_transaction: bool,
    },
    /// An up marker that could also be an ordinary comment.
    PlainUp,
    Down,
    /// A down marker that could also be an ordinary comment.
    PlainDown,
    /// Ends a statement, which therefore needs no semicolon.
    StatementEnd,
    NoTransaction,
    Substitution,
}

impl Marker {
    /// Recognizes the markers of goose, sql-migrate, dbmate, Drizzle, node-sqlite, node-pg-migrate, Play, MyBatis and tern.
    fn of(comment: &[u8], starts_line: bool) -> Option<(Marker, Option<Annotator>)> {
        if comment.trim_ascii_end() == b"--> statement-breakpoint" {
            return Some((Marker::StatementEnd, Some(Annotator::Drizzle)));
        }
        let comment = comment.strip_prefix(b"--").or_else(|| comment.strip_prefix(b"#")).filter(|_| starts_line)?;
        let comment = String::from_utf8_lossy(comment).to_ascii_lowercase();
        let words: Vec<&str> = comment.split([' ', '\t', '\r', '\n', '-']).filter(|word| !word.is_empty()).collect();
        let go = |marker| Some((marker, Some(Annotator::Go)));
        match words[..] {
            ["+goose" | "+migrate", "up", ref options @ ..] | ["migrate:up", ref options @ ..] => {
                go(Marker::Up { avoids_transaction: matches!(options, ["notransaction" | "transaction:false", ..]) })
            }
            ["+goose" | "+migrate", "down", ..] | ["migrate:down", ..] => go(Marker::Down),
            ["+goose" | "+migrate", "statementend"] => go(Marker::StatementEnd),
            ["+goose", "no", "transaction"] => go(Marker::NoTransaction),
            ["+goose", "envsub", "on"] => go(Marker::Substitution),
            ["!ups"] => Some((Marker::Up { avoids_transaction: false }, None)),
            ["!downs" | "//@undo"] | ["create", "above", "/", "drop", "below"] => Some((Marker::Down, None)),
            ["up" | "up:"] | ["up", "migration" | "migration:"] | ["migrate" | "migrate:", "up", ..] => {
                Some((Marker::PlainUp, None))
            }
            ["down" | "down:"] | ["down", "migration" | "migration:"] | ["migrate" | "migrate:", "down", ..] => {
                Some((Marker::PlainDown, None))
            }
            _ => None,
        }
    }
}
