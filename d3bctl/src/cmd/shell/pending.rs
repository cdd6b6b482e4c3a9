//! The statements of files and pipes that the shell has read, and not sent yet. Their memory is bounded.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::rc::Rc;

use d3b::client::Body;
use d3b::pragma::Pragma;
use d3b::script::{INLINE_BYTES_MAX, Nesting, ScriptControl, ScriptSetting, ScriptStatement};
use d3b::sql;

/// Statements are sent when they have this many bytes. Most requests then fit into an entry of the log.
pub(super) const GROUP_BYTES: usize = INLINE_BYTES_MAX as usize * 3 / 4;

/// A statement of the shell's input.
pub(super) struct InputStatement {
    pub statement: ScriptStatement,
    /// What stands before the number of its line in an error; `None` if a person has typed it.
    pub source: Option<Rc<str>>,
    pub control: Option<ScriptControl>,
    /// Whether no transaction is open after it.
    pub is_committed: bool,
}

impl InputStatement {
    /// Whether it has a result, as far as its words tell.
    pub fn has_rows(&self) -> bool {
        let sql = &self.statement.sql;
        let returns =
            || sql.to_ascii_uppercase().contains("RETURNING") && sql::tokens(sql).any(|it| it.is("RETURNING"));
        match self.control {
            Some(ScriptControl::Get(_)) => true,
            Some(_) => false,
            None => sql::begins_with(sql, &["PRAGMA"]) && !sql.contains('=') || self.only_reads() || returns(),
        }
    }

    pub fn only_reads(&self) -> bool {
        sql::only_reads(&self.statement.sql)
    }

    /// Whether it is better sent as a query than in a script. A query streams its rows, and needs no right to write.
    pub fn is_query(&self) -> bool {
        self.control.is_none() && (self.only_reads() || sql::begins_with(&self.statement.sql, &["PRAGMA", "VACUUM"]))
    }
}

/// The PRAGMAs that are on, and `foreign_keys` if it was set. Each script and transaction begins with them.
#[derive(Debug, Clone, Default)]
pub(super) struct ShellSettings(Vec<(ScriptSetting, bool)>);

impl ShellSettings {
    /// Follows a statement that has succeeded.
    pub fn follow(&mut self, input: &InputStatement) {
        let (setting, on) = match input.control {
            Some(ScriptControl::Set(ScriptSetting::ForeignKeys, _)) if !input.is_committed => return,
            Some(ScriptControl::Set(ScriptSetting::WritableSchema, _) | ScriptControl::Get(_)) => return,
            Some(ScriptControl::Set(setting, on)) => (setting, on),
            _ if input.is_committed => (ScriptSetting::DeferForeignKeys, false),
            _ => return,
        };
        self.0.retain(|(other, _)| *other != setting);
        self.0.extend((on || setting == ScriptSetting::ForeignKeys).then_some((setting, on)));
    }

    pub fn has_foreign_keys(&self) -> bool {
        !self.0.contains(&(ScriptSetting::ForeignKeys, false))
    }

    pub fn has_chosen_keys(&self) -> bool {
        self.0.iter().any(|(setting, _)| *setting == ScriptSetting::ForeignKeys)
    }

    /// Whether `PRAGMA query_only` forbids a statement.
    pub fn forbid(&self, input: &InputStatement) -> bool {
        let writes = || Pragma::parse(&input.statement.sql).map_or(!input.only_reads(), |pragma| pragma.writes());
        self.0.contains(&(ScriptSetting::QueryOnly, true)) && input.control.is_none() && writes()
    }

    pub fn statements(&self) -> Vec<String> {
        self.0.iter().map(|(setting, on)| format!("PRAGMA {}={on};\n", setting.name())).collect()
    }
}

#[derive(Default)]
pub(super) struct PendingStatements {
    pub nesting: Nesting,
    /// Whole transactions and single statements, and then the beginning of the open transaction.
    pub statements: Vec<InputStatement>,
    /// The length of their texts.
    pub bytes: usize,
    /// The open transaction, if it is too long for memory. `statements` is empty then.
    pub spool: Option<Spool>,
}

impl PendingStatements {
    /// Takes the statements before the open transaction.
    pub fn take_committed(&mut self) -> Vec<InputStatement> {
        let taken: Vec<_> = self.statements.drain(..committed(&self.statements)).collect();
        self.bytes = self.statements.iter().map(|input| input.statement.sql.len()).sum();
        taken
    }
}

/// How many statements there are before the transaction that is open after the last one.
pub(super) fn committed(statements: &[InputStatement]) -> usize {
    statements.iter().rposition(|input| input.is_committed).map_or(0, |last| last + 1)
}

/// A transaction in temporary files.
pub(super) struct Spool {
    text: BufWriter<File>,
    length: u64,
    /// A line for each statement: its position and length in `text`, its line, and its source.
    places: BufWriter<File>,
    /// The settings after the last statement.
    pub settings: ShellSettings,
}

impl Spool {
    pub fn new(settings: ShellSettings) -> io::Result<Spool> {
        let file = || tempfile::tempfile().map(BufWriter::new);
        Ok(Spool { text: file()?, length: 0, places: file()?, settings })
    }

    pub fn push(&mut self, input: &InputStatement) -> io::Result<()> {
        let ScriptStatement { sql, line } = &input.statement;
        writeln!(self.places, "{} {} {line} {}", self.length, sql.len(), input.source.as_deref().unwrap_or("line"))?;
        self.length += (sql.len() + ";\n".len()) as u64;
        self.settings.follow(input);
        writeln!(self.text, "{sql};")
    }

    pub fn body(&mut self) -> io::Result<Body> {
        self.text.flush()?;
        Ok(Body::file(self.text.get_ref().try_clone()?, self.length))
    }

    /// A statement of the body, and its source.
    pub fn find(&mut self, index: usize) -> Option<(ScriptStatement, String)> {
        self.places.rewind().ok()?;
        let place = BufReader::new(self.places.get_ref()).lines().nth(index)?.ok()?;
        let [at, length, line, source] = place.splitn(4, ' ').collect::<Vec<_>>()[..] else { return None };
        let mut sql = vec![0; length.parse().ok()?];
        self.text.get_ref().read_exact_at(&mut sql, at.parse().ok()?).ok()?;
        Some((ScriptStatement { sql: String::from_utf8(sql).ok()?, line: line.parse().ok()? }, source.to_owned()))
    }
}
