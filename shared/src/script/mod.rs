//! SQL scripts of any length, such as dumps and migrations. The engine and `d3bctl` parse them with the same code.

mod export;
mod reader;
mod reserved;
mod tokens;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::sql::{self, StatementInfo};
use crate::{BlobReference, Code, Rejection};
pub use export::{ExportPart, has_conflict_clause};
pub use reader::{ScriptReader, ScriptStatement};
pub use reserved::ReservedWrite;
pub use tokens::{ScriptError, ScriptToken, ScriptTokens};

/// Maximum size of a script stored inline in the log, in bytes.
pub const INLINE_BYTES_MAX: u64 = 1 << 20;

/// The minimum execution speed assumed when computing script timeouts.
pub const BYTES_PER_SECOND_MIN: u64 = 128 << 10;

const TIMEOUT_SECONDS_MIN: u64 = 60;

/// Returns the default timeout for a script of `size` bytes.
pub fn timeout(size: u64) -> Duration {
    Duration::from_secs(TIMEOUT_SECONDS_MIN + size / BYTES_PER_SECOND_MIN)
}

/// For a DROP TABLE statement, returns a query that lists the tables it would cascade to when foreign keys are on.
pub fn cascade_query(statement: &StatementInfo) -> Option<String> {
    let table = sql::quoted_text(statement.dropped_table()?);
    Some(format!(
        "SELECT s.name FROM sqlite_schema s, temp.pragma_foreign_key_list(s.name, 'main') k \
         WHERE k.\"table\" = {table} COLLATE NOCASE AND s.name <> {table} COLLATE NOCASE \
         AND k.on_delete NOT IN ('NO ACTION', 'RESTRICT')"
    ))
}

/// The error for a cascading DROP TABLE in a file. sqlite3 defaults to foreign keys off, so the file's author would not
/// expect rows to be lost.
pub fn cascade_rejection() -> Rejection {
    let detail = "DROP TABLE would delete or change the rows that reference the table, because foreign keys are on";
    let hint = "PRAGMA foreign_keys=OFF keeps them; put it before BEGIN or at the top of the file";
    Rejection::new(Code::Constraint, detail).with_hint(hint)
}

/// Where a script's text is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptText {
    /// In the log entry.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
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
