//! Identifies statements that are guaranteed to take microseconds, and may therefore run on network threads.
//!
//! A VDBE step limit is not enough, because a single step can count a whole table, search a string or call a module. A
//! statement is quick only if every [opcode](https://www.sqlite.org/opcode.html) in its program takes constant time on
//! small values.

use rusqlite::limits::Limit;
use rusqlite::{Column, Connection, Statement};

use crate::context::{OperationContext, Report};
use crate::guard::{Guard, Mode, STEPS_PER_CALL};
use crate::{checksum, limits, program};

/// Maximum value size in a quick statement, in bytes.
pub const VALUE_BYTES_MAX: i32 = 16 << 10;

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
pub struct ResultColumns {
    pub names: Vec<String>,
    pub types: Vec<String>,
}

impl ResultColumns {
    #[must_use]
    pub fn of(statement: &Statement<'_>) -> ResultColumns {
        let describe =
            |column: Column<'_>| (column.name().to_owned(), column.decl_type().unwrap_or_default().to_owned());
        let (names, types) = statement.columns().map(describe).unzip();
        ResultColumns { names, types }
    }
}

/// A cached statement whose opcodes all take constant time.
#[derive(Debug)]
pub struct QuickProgram {
    /// If not, the statement would not notice that a view it uses has changed.
    pub opens_database: bool,
    pub columns: ResultColumns,
}

/// The owner of a connection.
pub trait Guarded {
    fn guarded(&self) -> (&Connection, &Guard);
}

/// Installs a progress handler that limits the steps of each [`attempt`], and of nothing else. [`Guard::limit_steps`] includes that.
///
/// # Errors
///
/// Fails if the handler cannot be registered.
pub fn limit_steps(connection: &mut Connection) -> rusqlite::Result<()> {
    connection.progress_handler(STEPS_PER_CALL, Some(|| !limits::permits_steps()))
}

/// Runs `work` on a thread that must not block: with small values, and statements that are already compiled. `context` must have
/// a [quick meter](crate::limits::Meter::quick). The caller repeats failed work on another thread.
///
/// # Errors
///
/// After an error, the connection must be discarded or its transaction restarted.
pub fn attempt<C: Guarded, T>(
    owner: &mut C,
    context: OperationContext<'_>,
    work: impl FnOnce(&mut C) -> T,
) -> rusqlite::Result<(T, Report)> {
    let (connection, guard) = owner.guarded();
    let length_max = connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    guard.frozen.set(true);
    let outcome = context.run(|| work(owner));
    let (connection, guard) = owner.guarded();
    guard.frozen.set(false);
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, length_max)?;
    checksum::check(connection).map(|()| outcome)
}

/// Returns the program of a statement if it is in the cache, and quick. Leaves the guard with internal permissions.
pub(super) fn analyse(connection: &Connection, guard: &Guard, sql: &str) -> rusqlite::Result<Option<QuickProgram>> {
    guard.frozen.set(true);
    let columns = connection.prepare_cached(sql).map(|statement| ResultColumns::of(&statement));
    guard.frozen.set(false);
    guard.set(Mode::Internal);
    let Ok(columns) = columns else { return Ok(None) };
    let mut opens_database = false;
    let is_quick = program::all(connection, sql, |opcode, instruction| {
        opens_database |= opcode == "Transaction" && instruction.get::<_, i64>("p1")? == 0;
        Ok(match opcode {
            "Function" | "PureFunc" | "AggStep" | "AggStep1" => {
                // For example "length(1)".
                let called = instruction.get_ref("p4")?.as_str_or_null()?.unwrap_or_default();
                has_word(FUNCTIONS, called.split('(').next().unwrap_or_default())
            }
            "Compare" => instruction.get::<_, i64>("p3")? <= COMPARED_VALUES_MAX,
            opcode => has_word(INSTRUCTIONS, opcode),
        })
    })?;
    Ok(is_quick.then_some(QuickProgram { opens_database, columns }))
}

fn has_word(words: &str, word: &str) -> bool {
    words.split_ascii_whitespace().any(|known| known == word)
}
