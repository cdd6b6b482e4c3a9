//! Recognizes the statements with which dumps write to SQLite's internal tables. Only scripts may do that.

use crate::sql;

/// A write to one of SQLite's internal tables.
#[derive(Debug, Clone, Copy)]
pub enum ReservedWrite {
    /// Inserts into `sqlite_schema`.
    Schema,
    /// Creates `sqlite_sequence`.
    CreateSequence,
    /// Deletes from `sqlite_sequence`. Dumps do this even if the last AUTOINCREMENT table was dropped.
    ClearSequence,
    /// Modifies the statistics tables.
    Statistics,
    /// Creates a statistics table. Turso's dumps do this without running ANALYZE.
    CreateStatistics,
    /// A no-op: creates or writes statistics that SQLite no longer reads.
    NoOp,
}

impl ReservedWrite {
    /// Returns `None` for other statements.
    pub fn of(sql: &str) -> Option<ReservedWrite> {
        let before_name = ["INTO", "FROM", "TABLE", "IF", "NOT", "EXISTS"];
        let mut tokens = sql::significant_tokens(sql);
        let verb = tokens.next()?;
        let table = tokens.find(|token| !token.is_any(&before_name))?.name();
        let table = table?.to_ascii_lowercase();
        match (verb.text.to_ascii_lowercase().as_str(), table.strip_prefix("sqlite_")?) {
            ("insert", "schema" | "master") => Some(ReservedWrite::Schema),
            ("create", "sequence") => Some(ReservedWrite::CreateSequence),
            ("delete", "sequence") => Some(ReservedWrite::ClearSequence),
            ("insert" | "delete", "stat1" | "stat4") => Some(ReservedWrite::Statistics),
            ("create", "stat1" | "stat4") => Some(ReservedWrite::CreateStatistics),
            ("create" | "insert" | "delete", "stat2" | "stat3") => Some(ReservedWrite::NoOp),
            _ => None,
        }
    }
}
