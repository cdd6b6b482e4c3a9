//! Scripts: SQL texts of any length, such as dumps and migrations. The engine and `d3bctl` read them by the same rules.

mod control;
mod reader;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{BlobReference, Code, Rejection, sql};
pub use control::{Nesting, NestingChange, ScriptControl, ScriptSetting};
pub use reader::{ScriptError, ScriptReader, ScriptStatement};

/// The longest script that stands in the log itself, in bytes.
pub const INLINE_BYTES_MAX: u64 = 1 << 20;

/// Clients and replicas wait for a script as if it ran at this speed.
pub const BYTES_PER_SECOND_MIN: u64 = 128 << 10;

/// How long to wait for a script of `size` bytes, unless the user says otherwise.
pub fn timeout(size: u64) -> Duration {
    Duration::from_secs(60 + size / BYTES_PER_SECOND_MIN)
}

/// For a DROP TABLE: a query for the other tables whose rows it deletes or changes if foreign keys are on.
pub fn cascade_query(statement: &str) -> Option<String> {
    let words = sql::words(statement, "DROP", 6).filter(|words| words.first().is_some_and(|word| word.is("TABLE")))?;
    let table = sql::quoted_text(&words.last()?.name()?);
    Some(format!(
        "SELECT s.name FROM sqlite_schema s, temp.pragma_foreign_key_list(s.name) k \
         WHERE k.\"table\" = {table} COLLATE NOCASE AND s.name <> {table} COLLATE NOCASE \
         AND k.on_delete NOT IN ('NO ACTION', 'RESTRICT')"
    ))
}

/// Refuses such a DROP TABLE in a file. sqlite3 begins without foreign keys, so the author has never seen the file lose rows.
pub fn cascade_refusal() -> Rejection {
    let detail = "DROP TABLE would delete or change the rows that refer to the table, because foreign keys are on";
    let hint = "PRAGMA foreign_keys=OFF keeps them; put the PRAGMA before BEGIN, or at the beginning of the file";
    Rejection::new(Code::Constraint, detail).with_hint(hint)
}

/// Where the text of a script is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptText {
    /// In the entry.
    Inline(Vec<u8>),
    /// In the blob stores.
    Blob(BlobReference),
}

impl ScriptText {
    /// The length in bytes.
    pub fn size(&self) -> u64 {
        match self {
            ScriptText::Inline(bytes) => bytes.len() as u64,
            ScriptText::Blob(blob) => blob.size,
        }
    }
}
