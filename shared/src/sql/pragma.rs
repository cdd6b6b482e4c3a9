//! How d3b handles each SQLite PRAGMA. `docs/reference/differences-from-sqlite.md` describes this for users.
//!
//! Like SQLite, d3b ignores unknown PRAGMAs.

use super::lexer::{SqlToken, TokenKind};

/// How d3b handles a PRAGMA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PragmaRule {
    /// Executed by SQLite. The result depends only on the schema and rows.
    Deterministic,
    /// Executed by SQLite, but never replicated, because the result is replica-specific. Batches and scripts cannot use it.
    Local,
    /// A number stored in the database file. Setting it is a write.
    Stored,
    /// A property of the database file. It can be queried, but setting it has no effect.
    Fixed,
    /// Changes the behavior of writes until the end of the batch, transaction or stream.
    Switch,
    /// A setting that cannot change the result of a successful statement. Querying returns this SQL value, and setting it
    /// has no effect. If its values are given, a session remembers the one that was set.
    Setting(&'static str, Option<TuningValues>),
    /// A setting that promises behavior. Querying returns this SQL value, and another value is rejected with the reason.
    Pinned(&'static str, &'static str),
    /// A command that has no effect. This statement supplies its result.
    Command(&'static str),
    /// `optimize`, whose mask decides whether it writes.
    Optimize,
    /// A flag that must keep the given value, with the reason.
    Only(bool, &'static str),
    /// Not allowed, with the reason.
    Denied(&'static str),
}

/// The values that a [`PragmaRule::Setting`] takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TuningValues {
    /// Any integer.
    Integer,
    /// 0 or 1.
    Boolean,
    /// One of these keywords or its index, which is what a query returns.
    Level(&'static [&'static str]),
    /// One of these keywords. The first is the default.
    Keyword(&'static [&'static str]),
}

use PragmaRule::{Command, Denied, Deterministic, Fixed, Local, Only, Optimize, Pinned, Setting, Stored, Switch};
use TuningValues::{Boolean, Integer, Keyword, Level};

/// A statement that does nothing, and has no columns.
pub const NO_OPERATION: &str = "PRAGMA no_operation";

const DEPRECATED: &str = "it is deprecated in SQLite and would change other clients' results";

/// All PRAGMAs in the bundled SQLite, sorted by name.
pub const PRAGMAS: &[(&str, PragmaRule)] = &[
    ("analysis_limit", Setting("0", Some(Integer))),
    ("application_id", Stored),
    ("auto_vacuum", Fixed),
    ("automatic_index", Setting("1", Some(Boolean))),
    ("busy_timeout", Setting("0", None)),
    ("cache_size", Setting("-2000", Some(Integer))),
    ("cache_spill", Setting("483", None)),
    ("case_sensitive_like", Only(false, "it applies only to libsql streams; use GLOB for case-sensitive matching")),
    ("cell_size_check", Setting("1", Some(Boolean))),
    ("checkpoint_fullfsync", Setting("0", Some(Boolean))),
    ("collation_list", Local),
    ("compile_options", Local),
    ("count_changes", Only(false, DEPRECATED)),
    ("data_version", Local),
    ("database_list", Command("SELECT * FROM temp.pragma_database_list")),
    ("default_cache_size", Setting("-2000", None)),
    ("defer_foreign_keys", Switch),
    ("empty_result_callbacks", Setting("0", None)),
    ("encoding", Fixed),
    ("foreign_key_check", Deterministic),
    ("foreign_key_list", Deterministic),
    ("foreign_keys", Switch),
    ("freelist_count", Local),
    ("full_column_names", Only(false, DEPRECATED)),
    ("fullfsync", Setting("0", Some(Boolean))),
    ("function_list", Local),
    ("hard_heap_limit", Pinned("0", "the server enforces its own memory limits")),
    ("ignore_check_constraints", Switch),
    ("incremental_vacuum", Command(NO_OPERATION)),
    ("index_info", Deterministic),
    ("index_list", Deterministic),
    ("index_xinfo", Deterministic),
    ("integrity_check", Local),
    ("journal_mode", Setting("'wal'", Some(Keyword(&["wal", "delete", "truncate", "persist", "memory", "off"])))),
    ("journal_size_limit", Setting("-1", Some(Integer))),
    ("legacy_alter_table", Switch),
    ("locking_mode", Pinned("'normal'", "a client cannot lock others out; use a transaction")),
    ("max_page_count", Pinned("4294967294", "page counts differ between replicas; limit the size with d3bctl quota")),
    ("mmap_size", Setting("0", Some(Integer))),
    ("module_list", Local),
    ("optimize", Optimize),
    ("page_count", Local),
    ("page_size", Fixed),
    ("pragma_list", Local),
    ("query_only", Pinned("0", "it applies only to scripts and libsql streams; use a read-only token instead")),
    ("quick_check", Local),
    ("read_uncommitted", Setting("0", Some(Boolean))),
    ("recursive_triggers", Switch),
    ("reverse_unordered_selects", Pinned("0", "use ORDER BY to choose the order of rows")),
    ("schema_version", Stored),
    ("secure_delete", Setting("2", None)),
    ("short_column_names", Only(true, DEPRECATED)),
    ("shrink_memory", Command(NO_OPERATION)),
    ("soft_heap_limit", Setting("0", Some(Integer))),
    ("synchronous", Setting("2", Some(Level(&["off", "normal", "full", "extra"])))),
    ("table_info", Deterministic),
    ("table_list", Deterministic),
    ("table_xinfo", Deterministic),
    ("temp_store", Setting("0", Some(Level(&["default", "file", "memory"])))),
    ("temp_store_directory", Denied("it refers to a directory on the server")),
    ("threads", Setting("0", Some(Integer))),
    ("trusted_schema", Setting("0", None)),
    ("user_version", Stored),
    ("wal_autocheckpoint", Setting("1000", Some(Integer))),
    ("wal_checkpoint", Command("SELECT 0 AS busy, -1 AS log, -1 AS checkpointed")),
    ("writable_schema", Switch),
];

/// Settings for which SQLite also returns a row when they are set.
const ECHOED: &str = "analysis_limit busy_timeout hard_heap_limit journal_mode journal_size_limit locking_mode \
    max_page_count mmap_size secure_delete soft_heap_limit threads wal_autocheckpoint";

/// Returns the rule for a lowercase PRAGMA name, or `None` if SQLite has no such PRAGMA.
pub fn rule(name: &str) -> Option<PragmaRule> {
    PRAGMAS.iter().find(|(known, _)| *known == name).map(|(_, rule)| *rule)
}

/// Parses a boolean PRAGMA value the way SQLite does.
pub fn is_true(value: &str) -> bool {
    ["on", "yes", "true"].iter().any(|word| value.eq_ignore_ascii_case(word)) || integer(value) > 0
}

/// Parses a number the way SQLite does. Only an integer part that fits in 32 bits counts; anything else is 0.
fn integer(value: &str) -> i32 {
    let number = value.strip_prefix('+').unwrap_or(value).to_ascii_lowercase();
    let (digits, radix) = number.strip_prefix("0x").map_or((number.as_str(), 10), |hex| (hex, 16));
    let sign = usize::from(number.starts_with('-'));
    let length = digits[sign..].find(|c: char| !c.is_digit(radix)).map_or(digits.len(), |end| sign + end);
    i32::from_str_radix(&digits[..length], radix).unwrap_or(0)
}

/// The argument of [`PRAGMA optimize`](https://sqlite.org/pragma.html#pragma_optimize). It is displayed as that statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("PRAGMA optimize({_0})")]
pub struct OptimizeMask(i32);

impl OptimizeMask {
    pub(super) const NOTHING: OptimizeMask = OptimizeMask(0);
    const DEFAULT: i32 = 0xfffe;
    const DEBUG: i32 = 1;
    const ANALYZE: i32 = 2;

    /// Parses the PRAGMA's value, if it has one.
    pub fn of(value: Option<&str>) -> OptimizeMask {
        OptimizeMask(value.map_or(Self::DEFAULT, integer))
    }

    /// Whether it may run `ANALYZE`.
    pub fn writes(self) -> bool {
        self.0 & (Self::DEBUG | Self::ANALYZE) == Self::ANALYZE
    }

    /// The mask that only lists what this one would do.
    #[must_use]
    pub fn debug(self) -> OptimizeMask {
        OptimizeMask(self.0 | Self::DEBUG)
    }
}

/// Whether setting a [`PragmaRule::Pinned`] PRAGMA to `value` asks for the behavior that it already has.
pub fn keeps_pinned(name: &str, value: &str) -> bool {
    match name {
        "locking_mode" => !value.eq_ignore_ascii_case("exclusive"),
        // Applications lift the limit by setting it to a default of some SQLite version.
        "max_page_count" => value.parse::<i64>().is_ok_and(|pages| !(1..1_073_741_823).contains(&pages)),
        "hard_heap_limit" => value.parse::<i64>().is_ok_and(|bytes| bytes <= 0),
        _ => !is_true(value),
    }
}

/// A PRAGMA statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pragma {
    /// The lowercase name, without a schema qualifier.
    pub name: String,
    /// The value or argument, without quotes.
    pub value: Option<String>,
}

impl Pragma {
    /// Parses the tokens after `PRAGMA`. Returns `None` if they are malformed, or name a schema other than `main` and `temp`.
    pub(super) fn parse(words: &[SqlToken<'_>]) -> Option<Pragma> {
        let is_schema = |token: &SqlToken<'_>| token.names("main") || token.names("temp");
        let (is_temporary, words) = match words {
            [schema, dot, rest @ ..] if is_schema(schema) && dot.text == "." => (schema.names("temp"), rest),
            all => (false, all),
        };
        let (name, value) = match words {
            [name] => (name, None),
            [name, equals, value @ ..] if matches!(equals.text, "=" | "==") => (name, Some(value)),
            [name, open, value @ .., close] if open.text == "(" && close.text == ")" => (name, Some(value)),
            _ => return None,
        };
        let value = match value {
            // SQLite never analyzes temporary tables.
            None | Some([_] | [_, _]) if is_temporary && name.names("optimize") => Some("0".to_owned()),
            None => None,
            Some([value]) => Some(value.name().unwrap_or_else(|| value.text.to_owned())),
            Some([sign, number]) if matches!(sign.text, "+" | "-") && number.kind == TokenKind::Number => {
                Some([sign.text, number.text].concat())
            }
            Some(_) => return None,
        };
        Some(Pragma { name: name.name()?.to_ascii_lowercase(), value })
    }

    /// The mask, if this is `PRAGMA optimize`.
    pub fn optimize_mask(&self) -> Option<OptimizeMask> {
        (self.name == "optimize").then(|| OptimizeMask::of(self.value.as_deref()))
    }

    /// Returns true if the PRAGMA sets a number in the database file.
    pub fn writes(&self) -> bool {
        self.value.is_some() && rule(&self.name) == Some(Stored)
    }

    /// Returns true if the PRAGMA's result is specific to a replica.
    pub fn is_local(&self) -> bool {
        rule(&self.name) == Some(Local)
    }

    /// For a PRAGMA that has no effect, returns a deterministic statement that produces its result. For `optimize`, returns the
    /// statement as it was routed.
    pub fn substitute(&self) -> Option<String> {
        let name = self.name.as_str();
        Some(match (rule(name)?, &self.value) {
            (Command(sql), _) => sql.to_owned(),
            (Optimize, value) => OptimizeMask::of(value.as_deref()).to_string(),
            (Setting(..), value) if name == "busy_timeout" => {
                format!("SELECT {} AS timeout", value.as_ref().and_then(|it| it.parse::<u32>().ok()).unwrap_or(0))
            }
            (Pinned(..), Some(value)) if !keeps_pinned(name, value) => return None,
            (Setting(..) | Pinned(..), Some(_)) if !ECHOED.split(' ').any(|known| known == name) => {
                NO_OPERATION.to_owned()
            }
            (Setting(result, _) | Pinned(result, _), _) => {
                format!("SELECT {result} AS {}", name.trim_start_matches("default_"))
            }
            _ => return None,
        })
    }
}
