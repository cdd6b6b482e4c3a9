//! The tables in which virtual tables store their data; see <https://www.sqlite.org/vtab.html#xshadowname>.

use d3b::sql::tokens;

/// Returns the lowercased names that a virtual table's module reserves. `create` is its CREATE VIRTUAL TABLE statement.
///
/// `PRAGMA table_list` has the same information, but it connects every virtual table, which changes module state.
pub(super) fn names(table: &str, create: &str) -> impl Iterator<Item = String> {
    let mut words = tokens(create).skip_while(|token| !token.is("USING")).skip(1);
    let module = words.find_map(|token| token.name()).map(|module| module.to_ascii_lowercase());
    let suffixes: &[&str] = match module.as_deref() {
        Some("fts5") => &["data", "idx", "content", "docsize", "config"],
        Some("fts3" | "fts4") => &["content", "docsize", "segments", "segdir", "stat"],
        Some("rtree" | "rtree_i32" | "geopoly") => &["node", "parent", "rowid"],
        _ => &[],
    };
    let table = table.to_ascii_lowercase();
    suffixes.iter().map(move |suffix| format!("{table}_{suffix}"))
}
