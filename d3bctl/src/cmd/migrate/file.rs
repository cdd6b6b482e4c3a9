//! Reads one migration file: its checksum, and where its down migration starts.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

use d3b::Hasher;
use d3b::script::{ScriptError, ScriptReader, ScriptTokens};
use d3b::session::Flag;
use d3b::sql::{StatementInfo, TokenKind, Vacuum};

use crate::error::{Exit, Result, at};
use crate::transfer::InputFile;

/// Longer lines are read in chunks.
const CHUNK_BYTES_MAX: u64 = 64 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A migration that is ready to send.
pub(super) struct MigrationFile {
    /// The file, cut off before its down migration.
    pub up: InputFile,
    pub sha256: String,
    pub down_line: Option<usize>,
}

impl MigrationFile {
    /// # Errors
    ///
    /// Fails on I/O errors, or if it is unclear which statements belong to the up migration.
    pub fn open(path: &Path) -> Result<MigrationFile> {
        let mut up = InputFile::open(path)?;
        let sha256 = digest(&up).map_err(at(path))?;
        let sections = Sections::read(&up).map_err(at(path))?;
        if let Some((line, cause, hint)) = sections.error {
            return Err(Exit::Rejected.with_hint(format!("{} line {line}: {cause}", path.display()), hint));
        }
        up.length = sections.down.map_or(up.length, |down| down.offset);
        Ok(MigrationFile { up, sha256, down_line: sections.down.map(|down| down.line) })
    }

    /// Returns true unless the file has statements that do not work inside a transaction. Most migration tools wrap a
    /// file in one, and deferred foreign keys depend on that.
    pub fn needs_transaction(&self) -> io::Result<bool> {
        let fits = |statement: &StatementInfo| match statement {
            StatementInfo::Transaction(_) | StatementInfo::Vacuum(Vacuum::Compact) => false,
            StatementInfo::Pragma(Some(pragma)) => pragma.name != Flag::ForeignKeys.name() || pragma.value.is_none(),
            _ => true,
        };
        let mut statements = ScriptReader::new(BufReader::new(self.up.rewound()?.take(self.up.length)));
        Ok(statements.all(|statement| statement.is_ok_and(|statement| fits(statement.sql.info()))))
    }
}

/// Returns a file's SHA-256, computed with LF line endings and without a byte order mark.
pub(super) fn checksum(path: &Path) -> Result<String> {
    digest(&InputFile::open(path)?).map_err(at(path))
}

fn digest(file: &InputFile) -> io::Result<String> {
    let mut reader = BufReader::new(file.rewound()?.take(file.length));
    let mut hasher = Hasher::new();
    let mut chunk = Vec::new();
    let mut is_first = true;
    while reader.by_ref().take(CHUNK_BYTES_MAX).read_until(b'\n', &mut chunk)? > 0 {
        if chunk.ends_with(b"\r") {
            reader.by_ref().take(1).read_to_end(&mut chunk)?;
        }
        if chunk.ends_with(b"\r\n") {
            chunk.remove(chunk.len() - 2);
        }
        hasher.update(chunk.strip_prefix(BYTE_ORDER_MARK).filter(|_| is_first).unwrap_or(&chunk));
        is_first = false;
        chunk.clear();
    }
    Ok(hasher.finish().to_string())
}

#[derive(Clone, Copy)]
struct Position {
    line: usize,
    offset: u64,
}

/// Finds section markers, ignoring lines inside strings and block comments.
#[derive(Default)]
struct Sections {
    has_sql: bool,
    in_statement: bool,
    /// Whether an up marker precedes all SQL.
    has_up: bool,
    down: Option<Position>,
    /// The first error's line, cause and hint.
    error: Option<(usize, &'static str, &'static str)>,
}

impl Sections {
    fn read(file: &InputFile) -> io::Result<Sections> {
        let mut tokens = ScriptTokens::new(BufReader::new(file.rewound()?.take(file.length)));
        let mut sections = Sections::default();
        let mut offset = 0;
        let mut starts_line = true;
        while sections.error.is_none() {
            let token = match tokens.next(if starts_line || !sections.in_statement { b"#" } else { b"" }) {
                Ok(Some(token)) => token,
                Err(ScriptError::Io(error)) => return Err(error),
                // The server reports a malformed statement.
                Ok(None) | Err(ScriptError::Malformed { .. }) => break,
            };
            if token.kind != TokenKind::Space {
                sections.has_sql = true;
                sections.in_statement = token.kind != TokenKind::Semicolon;
            } else if let Some(marker) = Marker::of(token.bytes).filter(|_| starts_line) {
                sections.mark(marker, Position { line: token.line, offset });
            }
            let is_blank = token.kind == TokenKind::Space && !token.bytes.starts_with(b"/*");
            starts_line = is_blank && (starts_line || token.bytes.contains(&b'\n'));
            offset += token.bytes.len() as u64;
        }
        Ok(sections)
    }

    fn mark(&mut self, marker: Marker, position: Position) {
        let line = position.line;
        match marker {
            Marker::Up if self.down.is_some() => {
                self.error = Some((line, "the up migration follows the down migration", "move it to the top"));
            }
            Marker::Up => self.has_up |= !self.has_sql,
            _ if self.down.is_some() => {}
            Marker::PlainDown if self.in_statement && !self.has_up => {}
            Marker::PlainDown if self.in_statement || !self.has_up => {
                let hint = "to skip the rest of the file, write \"-- migrate:down\"; to run it, reword the comment";
                self.error = Some((line, "cannot tell whether this comment starts a down migration", hint));
            }
            Marker::Down | Marker::PlainDown => self.down = Some(position),
        }
    }
}

#[derive(Clone, Copy)]
enum Marker {
    Up,
    Down,
    /// A down marker that could also be an ordinary comment.
    PlainDown,
}

impl Marker {
    /// Recognizes the markers of goose, sql-migrate, dbmate, node-sqlite, node-pg-migrate, Play, MyBatis and tern.
    fn of(line: &[u8]) -> Option<Marker> {
        let comment = line.strip_prefix(b"--").or_else(|| line.strip_prefix(b"#"))?;
        let comment = String::from_utf8_lossy(comment).to_ascii_lowercase();
        let words: Vec<&str> =
            comment.split([' ', '\t', '\r', '\n', '-', ':']).filter(|word| !word.is_empty()).collect();
        let is_dbmate = |marker| comment.split_whitespace().next() == Some(marker);
        match words[..] {
            ["+goose" | "+migrate" | "migrate", "up", ..] | ["up" | "!ups"] | ["up", "migration"] => Some(Marker::Up),
            ["+goose" | "+migrate", "down", ..]
            | ["!downs" | "//@undo"]
            | ["create", "above", "/", "drop", "below"] => Some(Marker::Down),
            _ if is_dbmate("migrate:down") => Some(Marker::Down),
            ["down"] | ["down", "migration"] | ["migrate", "down", ..] => Some(Marker::PlainDown),
            _ => None,
        }
    }
}
