//! Statements read from files and pipes but not yet sent. Memory use is bounded.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Seek as _, Write as _};
use std::rc::Rc;

use d3b::client::Body;
use d3b::script::{ExportPart, INLINE_BYTES_MAX, ScriptReader, ScriptStatement};
use d3b::session::{Nesting, Session};
use d3b::sql::{self, StatementInfo};

use crate::cmd::script::concerns_session;

/// Pending statements are sent at this size, so that most requests fit inline in a log entry.
pub(super) const GROUP_BYTES: usize = INLINE_BYTES_MAX as usize * 3 / 4;

/// A statement from the shell's input.
pub(super) struct InputStatement {
    pub statement: ScriptStatement,
    /// The label for line numbers in errors, or `None` for interactive input.
    pub source: Option<Rc<str>>,
    /// True if no transaction is open after this statement.
    pub is_committed: bool,
}

impl InputStatement {
    pub fn info(&self) -> &StatementInfo {
        self.statement.sql.info()
    }

    /// Returns true if the statement appears to return rows, judging by its keywords.
    pub fn has_rows(&self) -> bool {
        let sql = &self.statement.sql;
        match sql.info() {
            StatementInfo::Pragma(_) => sql::tokens(sql).all(|token| !matches!(token.text, "=" | "==")),
            info => info.is_query() || info.is_dml() && sql::tokens(sql).any(|token| token.is("RETURNING")),
        }
    }

    /// Returns true if the statement should be sent as a query and not in a script. Queries stream their rows and need
    /// no write access.
    pub fn is_query(&self) -> bool {
        let info = self.info();
        !concerns_session(info)
            && (info.is_query() || matches!(info, StatementInfo::Pragma(_) | StatementInfo::Vacuum(_)))
    }
}

#[derive(Default)]
pub(super) struct PendingStatements {
    pub nesting: Nesting,
    /// Set within a D1 export, which is sent whole, like a transaction.
    pub export: Option<ExportPart>,
    /// Complete transactions and standalone statements, followed by the start of any open transaction.
    pub statements: Vec<InputStatement>,
    /// Total SQL length of `statements`.
    pub bytes: usize,
    /// The open transaction, if it is too large for memory. `statements` is then empty.
    pub spool: Option<Spool>,
}

impl PendingStatements {
    /// Removes and returns the statements that precede the open transaction.
    pub fn take_committed(&mut self) -> Vec<InputStatement> {
        let taken: Vec<_> = self.statements.drain(..committed(&self.statements)).collect();
        self.bytes = self.statements.iter().map(|input| input.statement.sql.len()).sum();
        taken
    }
}

/// Returns the number of statements that precede the open transaction.
pub(super) fn committed(statements: &[InputStatement]) -> usize {
    statements.iter().rposition(|input| input.is_committed).map_or(0, |last| last + 1)
}

/// A transaction spooled to temporary files.
pub(super) struct Spool {
    text: BufWriter<File>,
    /// One line per statement: its line number and its source.
    locations: BufWriter<File>,
    /// The state after the last statement.
    pub state: Session,
}

impl Spool {
    /// # Errors
    ///
    /// Fails if the temporary files cannot be created.
    pub fn new(state: Session) -> io::Result<Spool> {
        let file = || tempfile::tempfile().map(BufWriter::new);
        Ok(Spool { text: file()?, locations: file()?, state })
    }

    /// # Errors
    ///
    /// Fails if the temporary files cannot be written.
    pub fn push(&mut self, input: &InputStatement) -> io::Result<()> {
        let ScriptStatement { sql, line } = &input.statement;
        writeln!(self.locations, "{line} {}", input.source.as_deref().unwrap_or("line"))?;
        self.state.follow(input.info());
        writeln!(self.text, "{sql};")
    }

    /// # Errors
    ///
    /// Fails if the temporary file cannot be flushed or its handle cannot be duplicated.
    pub fn body(&mut self) -> io::Result<Body> {
        self.text.flush()?;
        Ok(Body::file(self.text.get_ref().try_clone()?, self.text.stream_position()?))
    }

    /// Returns the statement at `index` and its source.
    pub fn find(&mut self, index: usize) -> Option<(ScriptStatement, String)> {
        self.locations.rewind().and(self.text.rewind()).ok()?;
        let location = BufReader::new(self.locations.get_ref()).lines().nth(index)?.ok()?;
        let (line, source) = location.split_once(' ')?;
        let sql = ScriptReader::new(BufReader::new(self.text.get_ref())).nth(index)?.ok()?.sql;
        Some((ScriptStatement { sql, line: line.parse().ok()? }, source.to_owned()))
    }
}
