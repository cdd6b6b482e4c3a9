//! Adapts the literals that dumps contain and SQLite cannot parse.
//!
//! The large literals of an oversized statement become bound parameters. SQLite's parser needs many times the size of its input in
//! memory, so SQL text is limited to [`SQL_BYTES_MAX`].

use d3b::sql::{self, Sql, SqlToken, StatementInfo};
use d3b::{Arguments, Code, Rejection, Statement, Value};
use d3b_sqlite::limits::SQL_BYTES_MAX;

/// Maximum number of literals to extract.
const ARGUMENTS_MAX: usize = 32_000;

/// Builds a statement from SQL text, extracting large literals if it is too long.
pub(super) fn statement(sql: Sql) -> Result<Statement, Rejection> {
    let mut sql = spell_infinity(sql);
    let bytes_max = SQL_BYTES_MAX.unsigned_abs() as usize;
    let mut values = Vec::new();
    if sql.len() > bytes_max && sql.info().is_data() {
        let is_long =
            |token: &SqlToken<'_>| token.text.starts_with('\'') && token.text.len() > sql.len() / ARGUMENTS_MAX;
        let mut short = String::new();
        let mut after_x = false;
        for token in sql::tokens(&sql) {
            let value = || if after_x { token.blob().map(Value::Blob) } else { token.name().map(Value::Text) };
            if let Some(value) = is_long(&token).then(value).flatten() {
                short.truncate(short.len() - usize::from(after_x));
                short.push_str("? ");
                values.push(value);
            } else {
                short.push_str(token.text);
            }
            after_x = token.is("x");
        }
        sql = short.into();
    }
    if sql.len() > bytes_max {
        let detail = format!("the statement exceeds {} MiB, not counting its large literals", bytes_max >> 20);
        return Err(Rejection::new(Code::TooLarge, detail).with_hint("insert fewer rows per INSERT statement"));
    }
    Ok(Statement { arguments: Arguments::Positional(values), ..Statement::new(sql) })
}

/// The dumps of tursodb 0.6.0 and sqlite3 3.53.4 have the bare word `Inf` for infinity. In a list of values it cannot be a column.
fn spell_infinity(sql: Sql) -> Sql {
    const SPELLINGS: [&str; 2] = ["inf", "Inf"];
    // Searching is much faster than tokenizing.
    if *sql.info() != StatementInfo::Insert || !SPELLINGS.iter().any(|word| sql.contains(word)) {
        return sql;
    }
    let mut in_values = false;
    let mut has_columns = false;
    let spelled = sql::tokens(&sql).map(|token| {
        in_values |= token.is("VALUES");
        has_columns |= token.is_any(&["WITH", "SELECT", "IN", "ON", "RETURNING"]);
        if in_values && !has_columns && SPELLINGS.contains(&token.text) { "9e999" } else { token.text }
    });
    spelled.collect::<String>().into()
}
