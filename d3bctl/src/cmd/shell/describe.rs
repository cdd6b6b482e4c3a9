//! Commands that describe a database's schema, including changes made by the open transaction.

use d3b::Value;
use d3b::sql::{self, SqlToken, TokenKind, quoted_text};

use super::Shell;
use crate::error::{CliError, Exit, Result};
use crate::output::escaped;
use crate::sql::location::suggest;
use crate::sql::results::{self, ResultReader};

/// SQL condition that excludes internal objects.
const USER_OBJECTS: &str = r"name NOT LIKE 'sqlite\_%' ESCAPE '\'";

/// Lists table and view names. `types` is an SQL list.
pub(super) fn tables(shell: &mut Shell, types: &str, pattern: Option<&str>) -> Result<()> {
    let like = like(pattern);
    let sql = format!(
        "SELECT name FROM sqlite_schema WHERE type IN ({types}) AND {USER_OBJECTS} AND name {like} ORDER BY name"
    );
    let names: Vec<[String; 1]> = string_rows(shell, &sql)?;
    if names.is_empty() {
        shell.session.note("(none)");
    }
    let mut output = shell.screen.output();
    names.iter().try_for_each(|[name]| output.line(escaped(name, false).as_bytes()))?;
    output.flush()
}

pub(super) fn indexes(shell: &mut Shell, pattern: Option<&str>) -> Result<()> {
    let like = like(pattern);
    let sql = format!(
        "SELECT name, tbl_name AS \"table\" FROM sqlite_schema WHERE type = 'index' AND (tbl_name {like} OR name {like}) \
         ORDER BY tbl_name, name"
    );
    shell.query(&sql.into())
}

/// Prints the SQL of the objects whose name or table matches a pattern.
pub(super) fn schema(shell: &mut Shell, pattern: Option<&str>) -> Result<()> {
    let like = like(pattern);
    let sql = format!(
        "SELECT sql FROM sqlite_schema WHERE {USER_OBJECTS} AND (tbl_name {like} OR name {like}) ORDER BY rowid"
    );
    let statements: Vec<[String; 1]> = string_rows(shell, &sql)?;
    if let Some(name) = pattern.filter(|_| statements.is_empty()) {
        return Err(no_such_table(shell, name));
    }
    let mut output = shell.screen.description();
    statements.iter().try_for_each(|[sql]| output.line(format!("{};", escaped(sql, true)).as_bytes()))?;
    output.flush()
}

fn no_such_table(shell: &mut Shell, name: &str) -> CliError {
    // If this fails, omit the suggestion.
    let names: Vec<[String; 1]> =
        string_rows(shell, &format!("SELECT name FROM sqlite_schema WHERE {USER_OBJECTS}")).unwrap_or_default();
    let error = Exit::NotFound.error(format!("no such table: {name}"));
    suggest(error, name, names.iter().map(|[name]| name.as_str()))
}

/// Accepts both sqlite3's `%` and psql's `*` and `?` as wildcards.
fn like(pattern: Option<&str>) -> String {
    format!("LIKE {}", quoted_text(&pattern.unwrap_or("%").replace('*', "%").replace('?', "_")))
}

/// Describes a table or view. Given an index or trigger, describes its table.
pub(super) fn table(shell: &mut Shell, name: &str) -> Result<()> {
    let sql = format!(
        "SELECT type, name, sql FROM sqlite_schema WHERE type IN ('table', 'view') AND name COLLATE NOCASE = \
         (SELECT tbl_name FROM sqlite_schema WHERE name = {} COLLATE NOCASE ORDER BY type = 'trigger')",
        quoted_text(name)
    );
    let Some([kind, table, definition]) = string_rows(shell, &sql)?.pop() else {
        return Err(no_such_table(shell, name));
    };
    let quoted = quoted_text(&table);
    let sql = format!(
        "SELECT name, type, iif(\"notnull\", 'not null', ''), iif(hidden > 1, 'generated', dflt_value), \
         iif(pk, 'primary key', '') FROM temp.pragma_table_xinfo({quoted}) WHERE hidden != 1"
    );
    let columns: Vec<[String; 5]> = string_rows(shell, &sql)?;
    let (outgoing, incoming) = foreign_keys(shell, &table)?;
    let is_query = kind == "view" || sql::plain_words(&definition).nth(1).is_some_and(|word| word == "virtual");
    let sections = [
        ("Indexes", index_lines(shell, &quoted)?),
        ("Checks", checks(&definition)),
        ("Foreign keys", outgoing),
        ("Referenced by", incoming),
        ("Triggers", triggers(shell, &quoted)?),
        ("Definition", if is_query { definition.lines().map(|it| it.replace('\t', "  ")).collect() } else { vec![] }),
    ];

    let mut output = shell.screen.description();
    output.line(escaped(&format!("{kind} {table}"), false).as_bytes())?;
    let sheet = output.sheet(["column", "type", "null", "default", "key"].map(str::to_owned).into());
    output.rows(sheet, columns.into_iter().map(|column| Ok(column.map(Value::Text).into())))?;
    for (title, lines) in sections.iter().filter(|(_, lines)| !lines.is_empty()) {
        output.line(format!("{title}:").as_bytes())?;
        lines.iter().try_for_each(|line| output.line(format!("  {}", escaped(line, false)).as_bytes()))?;
    }
    output.flush()
}

fn index_lines(shell: &mut Shell, table: &str) -> Result<Vec<String>> {
    let sql = format!(
        "SELECT i.name, CASE WHEN i.origin = 'pk' THEN 'PRIMARY KEY ' WHEN i.\"unique\" THEN 'UNIQUE ' END, \
         (SELECT sql FROM sqlite_schema WHERE type = 'index' AND name = i.name), \
         (SELECT group_concat(name, ', ' ORDER BY seqno) FROM temp.pragma_index_info(i.name)) \
         FROM temp.pragma_index_list({table}) i ORDER BY i.origin != 'pk', i.name"
    );
    let line = |[name, kind, sql, columns]: [String; 4]| {
        // Only the SQL shows expressions, sort orders and the WHERE clause. Constraint indexes have no SQL.
        let written = one_line(sql::tokens(&sql).skip_while(|token| token.text != "("));
        format!("{name} {kind}{}", if written.is_empty() { format!("({columns})") } else { written })
    };
    Ok(string_rows(shell, &sql)?.into_iter().map(line).collect())
}

/// Returns a table's outgoing and incoming foreign keys.
fn foreign_keys(shell: &mut Shell, table: &str) -> Result<(Vec<String>, Vec<String>)> {
    // A key without parent columns references the primary key.
    let sql = format!(
        "SELECT s.name, group_concat(k.\"from\", ', ' ORDER BY k.seq), k.\"table\", group_concat(coalesce(k.\"to\", \
         (SELECT name FROM temp.pragma_table_info(k.\"table\") WHERE pk = k.seq + 1)), ', ' ORDER BY k.seq), \
         concat(' ON UPDATE ' || nullif(k.on_update, 'NO ACTION'), ' ON DELETE ' || nullif(k.on_delete, 'NO ACTION')) \
         FROM sqlite_schema s, temp.pragma_foreign_key_list(s.name) k \
         WHERE s.type = 'table' AND {} COLLATE NOCASE IN (s.name, k.\"table\") GROUP BY s.name, k.id ORDER BY 1, 2",
        quoted_text(table)
    );
    let mut outgoing = Vec::new();
    let mut incoming = Vec::new();
    for [child, from, parent, to, actions] in string_rows(shell, &sql)? {
        let key = format!("({from}) REFERENCES {parent}({to}){actions}");
        incoming.extend(parent.eq_ignore_ascii_case(table).then(|| format!("{child}{key}")));
        outgoing.extend((child == table).then_some(key));
    }
    Ok((outgoing, incoming))
}

/// Returns each trigger's name and firing condition.
fn triggers(shell: &mut Shell, table: &str) -> Result<Vec<String>> {
    let sql = format!(
        "SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = {table} COLLATE NOCASE ORDER BY name"
    );
    let head = |[sql]: [String; 1]| {
        let after_create = sql::tokens(&sql).skip_while(|token| !token.is("TRIGGER")).skip(1);
        one_line(after_create.take_while(|token| !token.is("BEGIN")))
    };
    Ok(string_rows(shell, &sql)?.into_iter().map(head).collect())
}

/// Extracts the CHECK constraints from a table's SQL.
fn checks(definition: &str) -> Vec<String> {
    let mut tokens = sql::tokens(definition);
    let mut checks = Vec::new();
    while tokens.any(|token| token.is("CHECK")) {
        let mut depth = 0;
        let condition = tokens.by_ref().skip_while(|token| token.text != "(").take_while(|token| {
            depth += i32::from(token.text == "(") - i32::from(token.text == ")");
            depth > 0
        });
        checks.push(format!("{})", one_line(condition)));
    }
    checks
}

/// Joins tokens into one line without comments.
fn one_line<'s>(tokens: impl Iterator<Item = SqlToken<'s>>) -> String {
    let mut words: Vec<&str> = tokens.map(|it| if it.kind == TokenKind::Space { " " } else { it.text }).collect();
    words.dedup_by(|one, other| *one == " " && *other == " ");
    words.concat().trim().to_owned()
}

/// Runs a query that returns strings. NULL becomes an empty string.
fn string_rows<const N: usize>(shell: &mut Shell, sql: &str) -> Result<Vec<[String; N]>> {
    let rows = if shell.transaction.is_none() {
        results::select(&shell.session, shell.db()?, sql)?
    } else {
        shell.send_query(sql)?.map_or(Ok(Vec::new()), |response| ResultReader::new(response)?.rows().collect())?
    };
    let text = |value: Option<&Value>| if let Some(Value::Text(text)) = value { text.clone() } else { String::new() };
    Ok(rows.iter().map(|row| std::array::from_fn(|index| text(row.get(index)))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_checks_with_nested_parentheses() {
        let sql = "CREATE TABLE t(a CHECK (a IN (1, -- one\n 2)), \"check\" DEFAULT 'CHECK(', CHECK(a != ')'))";
        assert_eq!(checks(sql), ["(a IN (1, 2))", "(a != ')')"]);
    }
}
