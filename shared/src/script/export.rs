//! Recognizes the output of [`wrangler d1 export`](https://developers.cloudflare.com/d1/best-practices/import-export-data/).
//!
//! An export has no transaction and does not turn foreign keys off. It starts with `PRAGMA defer_foreign_keys=TRUE`, which D1
//! applies to the whole file, and SQLite only to the next statement. Rows precede their parent tables and the unique indexes of
//! those, and triggers precede their views. So it can only be loaded as a whole.

use super::ReservedWrite;
use crate::session::{Flag, Setting};
use crate::sql::pragma::is_true;
use crate::sql::{Sql, StatementInfo, significant_tokens};

/// Where a statement is in an export. An export only adds objects and rows, and no trigger of it fires, so its result depends neither
/// on foreign key actions nor on when the triggers are created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportPart {
    /// The PRAGMA, and everything before the first trigger.
    Data,
    /// A trigger.
    Trigger,
    /// A view or index after a trigger.
    Rest,
}

impl ExportPart {
    /// Returns the first part, if the statement starts an export when no transaction is open.
    pub fn first(statement: &StatementInfo) -> Option<ExportPart> {
        let is_on = statement.pragma()?.value.as_deref().is_some_and(is_true);
        (is_on && Setting::of(statement) == Some(Setting::Flag(Flag::DeferForeignKeys))).then_some(ExportPart::Data)
    }

    /// Returns the part of the next statement, or `None` if the export ends before it.
    pub fn next(self, sql: &Sql) -> Option<ExportPart> {
        let second = significant_tokens(sql).nth(1);
        let is_second = |words: &[&str]| second.as_ref().is_some_and(|token| token.is_any(words));
        let is_data = match sql.info() {
            StatementInfo::Create { is_temporary: false, has_query: false } => {
                if is_second(&["TRIGGER"]) {
                    return Some(ExportPart::Trigger);
                }
                if is_second(&["VIEW", "INDEX", "UNIQUE"]) && self != ExportPart::Data {
                    return Some(ExportPart::Rest);
                }
                !is_second(&["VIRTUAL"])
            }
            StatementInfo::Insert => {
                is_second(&["INTO"]) && significant_tokens(sql).next()?.is("INSERT") && !has_conflict_clause(sql)
            }
            StatementInfo::Delete => ReservedWrite::of(sql).is_some(),
            StatementInfo::Analyze => true,
            _ => false,
        };
        (is_data && self == ExportPart::Data).then_some(ExportPart::Data)
    }
}

/// Whether a statement has `ON CONFLICT`, with which an insert can change or delete rows.
pub fn has_conflict_clause(sql: &str) -> bool {
    significant_tokens(sql).skip_while(|token| !token.is("ON")).any(|token| token.is("CONFLICT"))
}
