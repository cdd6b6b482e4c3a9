//! Finds the statements that certainly take microseconds. They may run on threads that serve peers and clients.
//!
//! A limit of steps of SQLite's virtual machine is not enough, because one step can count a whole table, search a text,
//! or run a module. So a statement is quick only if every instruction of its program takes constant time on small
//! values.

use foldhash::HashMap;
use rusqlite::{Column, Connection, Statement};

/// The largest value that a quick read may use, in bytes.
pub(super) const VALUE_BYTES_MAX: i32 = 16 << 10;

/// How many statements of a connection are remembered. When there are more, all are dropped.
const TEXTS_MAX: usize = 256;

/// The instructions that take constant time, or a time proportional to a value.
const INSTRUCTIONS: &str = "\
    Add AddImm Affinity AggFinal And BeginSubrtn BitAnd BitNot BitOr Blob Cast Close CollSeq Column Compare Concat \
    Copy DecrJumpZero DeferredSeek Delete Divide ElseEq EndCoroutine Eq Explain Filter FilterAdd FinishSeek Found Ge \
    Gosub Goto Gt Halt IdxDelete IdxGE IdxGT IdxInsert IdxLE IdxLT IdxRowid If IfEmpty IfNoHope IfNot IfNotZero \
    IfNullRow IfPos Init InitCoroutine Insert Int64 IntCopy Integer IsNull IsTrue IsType Jump Last Le Lt MakeRecord \
    Move Multiply MustBeInt Ne NewRowid Next NoConflict Noop Not NotExists NotFound NotNull Null NullRow OffsetLimit \
    Once OpenAutoindex OpenDup OpenEphemeral OpenPseudo OpenRead Or Permutation Prev Real RealAffinity ReleaseReg \
    Remainder ReopenIdx ResultRow Return Rewind RowData RowSetAdd RowSetRead RowSetTest Rowid SCopy SeekGE SeekGT \
    SeekHit SeekLE SeekLT SeekRowid SeekScan Sequence ShiftLeft ShiftRight SoftNull Sort SorterData SorterInsert \
    SorterNext SorterOpen SorterSort String String8 Subtract Transaction Variable Yield ZeroOrNull";

/// The functions that do so too.
const FUNCTIONS: &str = "abs avg count length lower max min round sum total typeof upper";

/// The names of the columns of a result, and their declared types.
#[derive(Debug)]
pub(super) struct ResultColumns {
    pub names: Vec<String>,
    pub types: Vec<String>,
}

impl ResultColumns {
    pub fn of(statement: &Statement<'_>) -> ResultColumns {
        let describe =
            |column: Column<'_>| (column.name().to_owned(), column.decl_type().unwrap_or_default().to_owned());
        let (names, types) = statement.columns().map(describe).unzip();
        ResultColumns { names, types }
    }
}

/// What the program of a statement tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProgramKind {
    Slow,
    Quick,
    /// It is quick, and never opens the database. So it does not notice if a view that it uses has changed.
    Constant,
}

/// What is known of the cached statements of a connection.
#[derive(Debug, Default)]
pub(super) struct QuickStatements {
    /// By the trimmed text, as in the cache of prepared statements. Invariant: SQLite has not prepared a statement anew since it
    /// was put here.
    known: HashMap<Box<str>, (ProgramKind, ResultColumns)>,
}

impl QuickStatements {
    /// A statement that is known to be quick.
    pub fn get(&self, sql: &str) -> Option<&(ProgramKind, ResultColumns)> {
        self.known.get(sql.trim()).filter(|(kind, _)| *kind != ProgramKind::Slow)
    }

    /// Takes a statement out before SQLite may prepare it anew.
    pub fn take(&mut self, sql: &str) -> Option<ProgramKind> {
        self.known.remove(sql.trim()).map(|(kind, _)| kind)
    }

    pub fn insert(&mut self, sql: &str, kind: ProgramKind, columns: ResultColumns) {
        if self.known.len() >= TEXTS_MAX {
            self.known.clear();
        }
        self.known.insert(sql.trim().into(), (kind, columns));
    }
}

pub(super) fn analyse(connection: &Connection, sql: &str) -> rusqlite::Result<ProgramKind> {
    let mut kind = ProgramKind::Constant;
    let mut explained = connection.prepare(&format!("EXPLAIN {sql}"))?;
    let mut program = explained.raw_query();
    while let Some(instruction) = program.next()? {
        let name = instruction.get_ref(1)?.as_str()?;
        let quick = match name {
            "Function" | "PureFunc" | "AggStep" | "AggStep1" => {
                // For example "length(1)".
                let called = instruction.get_ref(5)?.as_str_or_null()?.unwrap_or_default();
                has_word(FUNCTIONS, called.split('(').next().unwrap_or_default())
            }
            name => has_word(INSTRUCTIONS, name),
        };
        if !quick {
            return Ok(ProgramKind::Slow);
        }
        if name == "Transaction" && instruction.get::<_, i64>("p1")? == 0 {
            kind = ProgramKind::Quick;
        }
    }
    Ok(kind)
}

fn has_word(words: &str, word: &str) -> bool {
    words.split_ascii_whitespace().any(|known| known == word)
}
