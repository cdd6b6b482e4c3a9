//! libsql's vector indexes, `CREATE INDEX i ON t(libsql_vector_idx(c))`, and their search function, `vector_top_k`.
//!
//! The search is exact: it scans all rows and breaks ties by key. The index only names the column and the metric. Its
//! entries are the vectors' types, so checking its first and last entry verifies that all vectors match the column.

use d3b::sql::{quoted_name, significant_tokens, tokens};
use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension as _, ffi, named_params};

use super::FunctionCall;
use super::tables::{OUTER_LOOP, TableFunction, TableRows};
use super::vector::{ELEMENTS, Element, Vector, column_type};
use crate::error::sql_error;
use crate::indexes::IndexDefinition;
use crate::limits;
use crate::prepare::prepare_first;

const MARKER: &str = "libsql_vector_idx";

/// Settings for libsql's approximate search. They are accepted and ignored.
const TUNING: [&str; 6] = ["type", "compress_neighbors", "max_neighbors", "alpha", "search_l", "insert_l"];

/// Memory limit for the keys of one search, in bytes, counting 64 bytes of overhead per row.
const FOUND_BYTES_MAX: usize = 8 << 20;

/// Approximate cost of preparing a search, in bytes of copying.
const BYTES_PER_SEARCH: u64 = 1 << 20;

pub(super) const TOP_K: TableFunction = TableFunction {
    columns: c"CREATE TABLE x(idx HIDDEN, vector HIDDEN, k HIDDEN, id)",
    key_column: 3,
    arguments: 0..3,
    plan: |given| if given == 0b111 { Ok(OUTER_LOOP) } else { Err("vector_top_k takes 3 arguments") },
    // SAFETY: this thread is running a statement on the connection, and the borrowed handle does not close it.
    rows: |table, _, call| top_k(&unsafe { Connection::from_handle(table.connection) }?, call),
};

/// The parts of a vector index, as SQL.
struct VectorIndex {
    table: String,
    column: String,
    /// The `libsql_vector_idx(...)` expression.
    entry: String,
    condition: String,
    /// The distance function for the metric.
    distance: &'static str,
    element: Element,
    /// The type that every vector must have.
    column_type: String,
}

impl IndexDefinition {
    /// Whether it uses `libsql_vector_idx`.
    pub fn is_vector(&self) -> bool {
        tokens(&self.sql).skip_while(|token| token.text != "(").any(|token| token.is(MARKER))
    }
}

impl VectorIndex {
    /// Returns the indexes that use `libsql_vector_idx`.
    fn definitions(connection: &Connection) -> rusqlite::Result<Vec<IndexDefinition>> {
        let mut all = IndexDefinition::all(connection, &format!("instr(lower(sql), '{MARKER}')"))?;
        all.retain(IndexDefinition::is_vector);
        Ok(all)
    }

    fn read(connection: &Connection, index: &IndexDefinition) -> rusqlite::Result<VectorIndex> {
        let invalid = |message: &str| sql_error(format!("vector index {}: {message}", index.name));
        let (head, condition) = index.split();
        let words: Vec<_> = significant_tokens(head).collect();
        let open = words.iter().position(|token| token.text == "(").unwrap_or(0);
        let (column, settings) = match &words[open..] {
            [_, marker, left, column, settings @ .., right, _]
                if marker.is(MARKER) && [left.text, right.text] == ["(", ")"] && !words[1].is("UNIQUE") =>
            {
                (column.name().unwrap_or_default(), settings)
            }
            _ => return Err(invalid("write CREATE INDEX name ON table(libsql_vector_idx(column))")),
        };
        let mut distance = "vector_distance_cos";
        for setting in settings.iter().filter(|token| token.text != ",") {
            match setting.name().unwrap_or_default().to_ascii_lowercase().split_once('=') {
                Some(("metric", "cosine" | "cos")) => distance = "vector_distance_cos",
                Some(("metric", "l2")) => distance = "vector_distance_l2",
                Some((name, _)) if TUNING.contains(&name) => {}
                _ => return Err(invalid("only settings such as 'metric=cosine' or 'metric=l2' may follow the column")),
            }
        }
        let sql = "SELECT upper(replace(type, ' ', '')) FROM temp.pragma_table_xinfo(?, 'main') \
                   WHERE name = ? COLLATE NOCASE";
        let declared: Option<String> =
            connection.query_row(sql, [&index.table, &column], |row| row.get(0)).optional()?;
        let shape = declared.and_then(|declared| {
            let (name, dimensions) = declared.strip_suffix(')')?.split_once('(')?;
            let part = name.strip_prefix("FLOAT").or_else(|| name.strip_prefix('F')?.strip_suffix("_BLOB"))?;
            Some((ELEMENTS.iter().find(|(_, known)| *known == part)?.0, dimensions.parse().ok()?))
        });
        let (element, dimensions) = shape.ok_or_else(|| invalid("the column needs a type such as F32_BLOB(384)"))?;
        Ok(VectorIndex {
            table: quoted_name(&index.table),
            column: quoted_name(&column),
            entry: words[open + 1..words.len() - 1].iter().map(|token| token.text).collect(),
            condition: condition.unwrap_or("1").to_owned(),
            distance,
            element,
            column_type: column_type(element, dimensions),
        })
    }

    fn check_type(&self, found: &str) -> rusqlite::Result<()> {
        let VectorIndex { column, column_type, .. } = self;
        if found == column_type {
            return Ok(());
        }
        // Mastra matches libsql's wording and parses the two numbers.
        let message = match [found, column_type].map(|it| it.split(['(', ')']).nth(1).unwrap_or_default()) {
            [one, other] if one != other => format!("dimensions are different: {one} != {other}"),
            _ => format!("vector type differs from column type: {found} != {column_type}"),
        };
        Err(sql_error(format!("vector index on {column}: {message}")))
    }
}

/// Whether a statement may define a vector index.
pub fn is_mentioned(sql: &str) -> bool {
    tokens(sql).any(|token| token.is(MARKER))
}

/// The cost of preparing the statements that check one index.
const STEPS_PER_CHECK: u64 = 500;

/// Validates all vector index definitions, and checks that their vectors match their column types.
///
/// # Errors
///
/// Returns an SQL error for an invalid definition or a mismatched vector, or any error from reading the database.
pub fn check(connection: &Connection) -> rusqlite::Result<()> {
    for definition in VectorIndex::definitions(connection)? {
        limits::spend_steps(STEPS_PER_CHECK);
        let index = VectorIndex::read(connection, &definition)?;
        let VectorIndex { table, entry, condition, .. } = &index;
        let name = quoted_name(&definition.name);
        for order in ["ASC", "DESC"] {
            let sql = format!(
                "SELECT {entry} FROM main.{table} INDEXED BY {name} WHERE {entry} > '' AND ({condition}) \
                 ORDER BY 1 {order} LIMIT 1"
            );
            let text = |row: &rusqlite::Row<'_>| -> rusqlite::Result<String> {
                Ok(String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?).into_owned())
            };
            let found = prepare_first(connection, &sql)?.raw_query().next()?.map(text).transpose()?;
            found.map_or(Ok(()), |found| index.check_type(&found))?;
        }
    }
    Ok(())
}

/// `vector_top_k(index, vector, k)`: the keys of the `k` nearest rows, nearest first.
fn top_k(connection: &Connection, call: &FunctionCall<'_>) -> rusqlite::Result<TableRows> {
    limits::spend(BYTES_PER_SEARCH);
    // No name or number is that long.
    let text = |index| String::from_utf8_lossy(call.text(index).filter(|text| text.len() < 4_096).unwrap_or_default());
    let name = text(0);
    let definitions = VectorIndex::definitions(connection)?;
    let definition = definitions.iter().find(|it| it.name.eq_ignore_ascii_case(name.trim_start_matches("main.")));
    let definition = definition.ok_or_else(|| sql_error(format!("no such vector index: {name:.100}")))?;
    let index = VectorIndex::read(connection, definition)?;
    // JavaScript sends every number as a REAL.
    let count: u32 =
        text(2).trim_end_matches(".0").parse().map_err(|_| sql_error("k must be a non-negative integer"))?;
    let mut vector = Vector::of(call, 1).map_err(sql_error)?;
    if call.kind(1) == ffi::SQLITE_TEXT {
        vector.element = index.element;
    }
    index.check_type(&vector.column_type())?;
    let sql = "SELECT max(coalesce(name, '_rowid_')), count(*) FROM temp.pragma_index_xinfo(?, 'main') WHERE NOT key";
    let (key, 1) = connection.query_row(sql, [&definition.name], |row| <(String, u32)>::try_from(row))? else {
        return Err(sql_error("vector_top_k requires a table with a rowid or a single-column primary key"));
    };
    let VectorIndex { table, column, condition, distance, element, .. } = index;
    let key = quoted_name(&key);
    let mut search = prepare_first(
        connection,
        &format!(
            "SELECT {key}, octet_length({key}) FROM main.{table} WHERE {column} NOT NULL AND ({condition}) \
             ORDER BY {distance}({column}, :vector) NULLS LAST, 1 LIMIT :count"
        ),
    )?;
    let mut bytes = 0;
    let vector = vector.encode(element).map_err(sql_error)?;
    let found = search.query_map(named_params! { ":vector": vector, ":count": count }, |row| {
        bytes += 64 + row.get::<_, usize>(1)?;
        if bytes > FOUND_BYTES_MAX {
            return Err(sql_error("the vector_top_k result is too large; use a smaller k"));
        }
        row.get(0)
    });
    let keys: Vec<Value> = found?.collect::<Result<_, _>>()?;
    Ok(TableRows { keys: Box::new(keys.into_iter()), constants: Vec::new() })
}
