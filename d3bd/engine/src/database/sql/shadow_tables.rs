//! The tables in which virtual tables store their data; see <https://www.sqlite.org/vtab.html#xshadowname>.

use d3b_sqlite::text::virtual_table_module;

/// Returns the lowercased names that a virtual table's module reserves. `create` is its CREATE VIRTUAL TABLE statement.
/// The module always creates the first one.
///
/// `PRAGMA table_list` has the same information, but it connects every virtual table, which changes module state.
pub(crate) fn names(table: &str, create: &str) -> impl Iterator<Item = String> {
    let suffixes: &[&str] = match virtual_table_module(create).as_deref() {
        Some("fts5") => &["data", "idx", "content", "docsize", "config"],
        Some("fts3" | "fts4") => &["segments", "segdir", "content", "docsize", "stat"],
        Some("rtree" | "rtree_i32" | "geopoly") => &["node", "parent", "rowid"],
        _ => &[],
    };
    let table = table.to_ascii_lowercase();
    suffixes.iter().map(move |suffix| format!("{table}_{suffix}"))
}

/// Like [`names`], without the tables that an option turns off. A user's table may have such a name.
pub(crate) fn owned(table: &str, create: &str) -> Vec<String> {
    let words: Vec<String> = d3b::sql::plain_words(create).collect();
    let has_option = |name: &str| words.windows(2).any(|pair| pair[0] == name && matches!(&*pair[1], "=" | "=="));
    let is_fts3 = virtual_table_module(create).as_deref() == Some("fts3");
    let is_optional = |name: &str| match name.rsplit('_').next() {
        Some("content") => has_option("content"),
        Some("docsize") => is_fts3 || has_option("columnsize") || has_option("matchinfo"),
        _ => false,
    };
    names(table, create).filter(|name| !is_optional(name)).collect()
}
