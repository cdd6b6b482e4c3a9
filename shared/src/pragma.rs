//! What d3b does with each PRAGMA of SQLite. `docs/sql.md` has the same table for users.
//!
//! SQLite ignores a PRAGMA that it does not know, and so does d3b.

use crate::sql::{SqlToken, words};

/// What d3b does with a PRAGMA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PragmaRule {
    /// SQLite answers it from the schema or the rows.
    Answered,
    /// SQLite answers it in a read. The answer describes one replica, so writes and transactions cannot ask.
    Local,
    /// A number in the file. Setting it is a write.
    Stored,
    /// A property of the file. SQLite answers it, and setting it has no effect.
    Fixed,
    /// It changes what writes do, until the end of its batch, transaction or stream.
    Switch,
    /// A setting that d3b chooses itself. Asking gives this SQL value, and setting it has no effect.
    Setting(&'static str),
    /// A command without effect. This statement gives its answer.
    Command(&'static str),
    /// A flag that must keep this value, for this reason.
    Only(bool, &'static str),
    /// It is refused, for this reason.
    Refused(&'static str),
}

use PragmaRule::{Answered, Command, Fixed, Local, Only, Refused, Setting, Stored, Switch};

/// A statement that does nothing, and has no columns.
pub const NO_OPERATION: &str = "PRAGMA no_operation";

const DEPRECATED: &str = "SQLite has deprecated it, and it would change the answers to other clients";

/// All PRAGMAs of the bundled SQLite, ordered by name.
pub const PRAGMAS: &[(&str, PragmaRule)] = &[
    ("analysis_limit", Setting("0")),
    ("application_id", Stored),
    ("auto_vacuum", Fixed),
    ("automatic_index", Setting("1")),
    ("busy_timeout", Setting("0")),
    ("cache_size", Setting("-2000")),
    ("cache_spill", Setting("483")),
    ("case_sensitive_like", Only(false, "indexes and constraints with LIKE would become wrong; GLOB respects case")),
    ("cell_size_check", Setting("1")),
    ("checkpoint_fullfsync", Setting("0")),
    ("collation_list", Local),
    ("compile_options", Local),
    ("count_changes", Only(false, DEPRECATED)),
    ("data_version", Local),
    ("database_list", Command("SELECT * FROM temp.pragma_database_list")),
    ("default_cache_size", Setting("-2000")),
    ("defer_foreign_keys", Switch),
    ("empty_result_callbacks", Setting("0")),
    ("encoding", Fixed),
    ("foreign_key_check", Answered),
    ("foreign_key_list", Answered),
    ("foreign_keys", Switch),
    ("freelist_count", Local),
    ("full_column_names", Only(false, DEPRECATED)),
    ("fullfsync", Setting("0")),
    ("function_list", Local),
    ("hard_heap_limit", Setting("0")),
    ("ignore_check_constraints", Switch),
    ("incremental_vacuum", Command(NO_OPERATION)),
    ("index_info", Answered),
    ("index_list", Answered),
    ("index_xinfo", Answered),
    ("integrity_check", Local),
    ("journal_mode", Setting("'wal'")),
    ("journal_size_limit", Setting("-1")),
    ("legacy_alter_table", Switch),
    ("locking_mode", Setting("'normal'")),
    ("max_page_count", Setting("4294967294")),
    ("mmap_size", Setting("0")),
    ("module_list", Local),
    ("optimize", Command("SELECT NULL AS optimize WHERE 0")),
    ("page_count", Local),
    ("page_size", Fixed),
    ("pragma_list", Local),
    ("query_only", Setting("0")),
    ("quick_check", Local),
    ("read_uncommitted", Setting("0")),
    ("recursive_triggers", Switch),
    ("reverse_unordered_selects", Setting("0")),
    ("schema_version", Fixed),
    ("secure_delete", Setting("2")),
    ("short_column_names", Only(true, DEPRECATED)),
    ("shrink_memory", Command(NO_OPERATION)),
    ("soft_heap_limit", Setting("0")),
    ("synchronous", Setting("2")),
    ("table_info", Answered),
    ("table_list", Answered),
    ("table_xinfo", Answered),
    ("temp_store", Setting("0")),
    ("temp_store_directory", Refused("it names a directory of the server")),
    ("threads", Setting("0")),
    ("trusted_schema", Setting("0")),
    ("user_version", Stored),
    ("wal_autocheckpoint", Setting("1000")),
    ("wal_checkpoint", Command("SELECT 0 AS busy, 0 AS log, 0 AS checkpointed")),
    ("writable_schema", Only(false, "a mistake in the schema would damage the database; use ALTER TABLE")),
];

/// The settings that SQLite also answers when they are set.
const ECHOED: &str = "analysis_limit busy_timeout hard_heap_limit journal_mode journal_size_limit locking_mode \
    max_page_count mmap_size secure_delete soft_heap_limit threads wal_autocheckpoint";

/// The rule of a PRAGMA, whose name is in lower case; `None` if SQLite does not know it.
pub fn rule(name: &str) -> Option<PragmaRule> {
    PRAGMAS.iter().find(|(known, _)| *known == name).map(|(_, rule)| *rule)
}

/// Reads the value of a flag as SQLite does.
pub fn is_true(value: &str) -> bool {
    ["on", "yes", "true"].iter().any(|word| value.eq_ignore_ascii_case(word))
        || value
            .strip_prefix("0x")
            .map_or_else(|| value.parse(), |hex| u64::from_str_radix(hex, 16))
            .is_ok_and(|number| number != 0)
}

/// A PRAGMA statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pragma {
    /// The name, in lower case and without its schema.
    pub name: String,
    /// The value or argument, without quotes.
    pub value: Option<String>,
}

impl Pragma {
    /// `None` if the text is not one PRAGMA, or names another schema than `main` and `temp`.
    pub fn parse(sql: &str) -> Option<Pragma> {
        let words = words(sql, "PRAGMA", 8)?;
        let is_schema = |token: &SqlToken<'_>| token.names("main") || token.names("temp");
        let words = match &words[..] {
            [schema, dot, rest @ ..] if is_schema(schema) && dot.text == "." => rest,
            all => all,
        };
        let (name, value) = match words {
            [name] => (name, None),
            [name, equals, value @ ..] if equals.text == "=" => (name, Some(value)),
            [name, open, value @ .., close] if open.text == "(" && close.text == ")" => (name, Some(value)),
            _ => return None,
        };
        let value = match value {
            None => None,
            Some([value]) => Some(value.name().unwrap_or_else(|| value.text.to_owned())),
            Some([sign, number]) if matches!(sign.text, "+" | "-") => Some(format!("{}{}", sign.text, number.text)),
            Some(_) => return None,
        };
        Some(Pragma { name: name.name()?.to_ascii_lowercase(), value })
    }

    /// Whether it changes the database.
    pub fn writes(&self) -> bool {
        self.value.is_some() && rule(&self.name) == Some(Stored)
    }

    /// For a PRAGMA without effect: a statement that gives its answer, the same on every replica.
    pub fn substitute(&self) -> Option<String> {
        let name = self.name.as_str();
        Some(match (rule(name)?, &self.value) {
            (Command(sql), _) => sql.to_owned(),
            (Setting(_), value) if name == "busy_timeout" => {
                format!("SELECT {} AS timeout", value.as_ref().and_then(|it| it.parse::<u32>().ok()).unwrap_or(0))
            }
            (Setting(_), Some(_)) if !ECHOED.split(' ').any(|known| known == name) => NO_OPERATION.to_owned(),
            (Setting(answer), _) => format!("SELECT {answer} AS {}", name.trim_start_matches("default_")),
            _ => return None,
        })
    }
}
