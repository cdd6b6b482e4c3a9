//! The tables in which virtual tables store their data; see <https://www.sqlite.org/vtab.html#xshadowname>.

use d3b_sqlite::text::virtual_table_module;

/// Returns the lowercased names that a virtual table's module reserves. `create` is its CREATE VIRTUAL TABLE statement.
///
/// `PRAGMA table_list` has the same information, but it connects every virtual table, which changes module state.
pub(super) fn names(table: &str, create: &str) -> impl Iterator<Item = String> {
    let suffixes: &[&str] = match virtual_table_module(create).as_deref() {
        Some("fts5") => &["data", "idx", "content", "docsize", "config"],
        Some("fts3" | "fts4") => &["content", "docsize", "segments", "segdir", "stat"],
        Some("rtree" | "rtree_i32" | "geopoly") => &["node", "parent", "rowid"],
        _ => &[],
    };
    let table = table.to_ascii_lowercase();
    suffixes.iter().map(move |suffix| format!("{table}_{suffix}"))
}
