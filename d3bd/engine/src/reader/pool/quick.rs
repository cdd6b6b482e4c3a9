//! Identifies statements that are guaranteed to take microseconds, and may therefore run on network threads.
//!
//! A VDBE step limit is not enough, because a single step can count a whole table, search a string or call a module. A
//! statement is quick only if every [opcode](https://www.sqlite.org/opcode.html) in its program takes constant time on
//! small values.

use foldhash::HashMap;
use rusqlite::{Column, Connection, Statement};

/// Maximum value size in a quick read, in bytes.
pub(crate) const VALUE_BYTES_MAX: i32 = 16 << 10;

/// Maximum number of analyzed statements per connection. The map is cleared when full.
const STATEMENTS_MAX: usize = 256;

/// Opcodes that take constant time, or time proportional to a value's size. The last line is for writes. EXPLAIN lists the
/// programs of their triggers too.
const INSTRUCTIONS: &str = "\
    Add AddImm Affinity AggFinal And BeginSubrtn BitAnd BitNot BitOr Blob Cast Close CollSeq Column Concat \
    Copy DecrJumpZero DeferredSeek Delete Divide ElseEq EndCoroutine Eq Explain Filter FilterAdd FinishSeek Found Ge \
    Gosub Goto Gt Halt IdxDelete IdxGE IdxGT IdxInsert IdxLE IdxLT IdxRowid If IfEmpty IfNoHope IfNot IfNotZero \
    IfNullRow IfPos Init InitCoroutine Insert Int64 IntCopy Integer IsNull IsTrue IsType Jump Last Le Lt MakeRecord \
    Move Multiply MustBeInt Ne NewRowid Next NoConflict Noop Not NotExists NotFound NotNull Null NullRow OffsetLimit \
    Once OpenAutoindex OpenDup OpenEphemeral OpenPseudo OpenRead Or Permutation Prev Real RealAffinity ReleaseReg \
    Remainder ReopenIdx ResultRow Return Rewind RowData RowSetAdd RowSetRead RowSetTest Rowid SCopy SeekGE SeekGT \
    SeekHit SeekLE SeekLT SeekRowid SeekScan Sequence ShiftLeft ShiftRight SoftNull Sort SorterData SorterInsert \
    SorterNext SorterOpen SorterSort String String8 Subtract Transaction Variable Yield ZeroOrNull \
    CursorLock CursorUnlock FkCheck FkCounter FkIfZero HaltIfNull MemMax OpenWrite Param Program ResetCount TypeCheck";

/// Maximum number of values that one `Compare` opcode may compare.
const COMPARED_VALUES_MAX: i64 = 8;

/// Functions with the same property. Further arguments are charged.
const FUNCTIONS: &str = "\
    abs avg count current_date current_time current_timestamp length lower max min round sum total typeof upper";

/// The names and declared types of a result's columns.
#[derive(Debug)]
pub(crate) struct ResultColumns {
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

/// Classification of a statement's VDBE program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramKind {
    Slow,
    Quick,
    /// Quick, and never opens the database, so it would not notice that a view it uses has changed.
    Constant,
}

/// Analysis results for a connection's cached statements.
#[derive(Debug, Default)]
pub(crate) struct QuickStatements {
    /// Keyed by trimmed SQL, like the prepared statement cache. Invariant: SQLite has not re-prepared a statement since
    /// it was inserted here.
    known: HashMap<Box<str>, (ProgramKind, ResultColumns)>,
}

impl QuickStatements {
    /// Returns the statement's analysis if it is known to be quick.
    pub fn get(&self, sql: &str) -> Option<&(ProgramKind, ResultColumns)> {
        self.known.get(sql.trim_ascii()).filter(|(kind, _)| *kind != ProgramKind::Slow)
    }

    /// Removes a statement before SQLite may re-prepare it.
    pub fn take(&mut self, sql: &str) -> Option<ProgramKind> {
        self.known.remove(sql.trim_ascii()).map(|(kind, _)| kind)
    }

    pub fn insert(&mut self, sql: &str, kind: ProgramKind, columns: ResultColumns) {
        if self.known.len() >= STATEMENTS_MAX {
            self.known.clear();
        }
        self.known.insert(sql.trim_ascii().into(), (kind, columns));
    }
}

pub(crate) fn analyse(connection: &Connection, sql: &str) -> rusqlite::Result<ProgramKind> {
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
            "Compare" => instruction.get::<_, i64>("p3")? <= COMPARED_VALUES_MAX,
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
