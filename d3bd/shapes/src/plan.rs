//! Validates a shape against the schema and generates the SQL that selects its rows.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use d3b::position::PositionOffset;
use d3b::shape::{Shape, ShapeFilter};
use d3b::sql::{quoted_blob, quoted_name, quoted_text};
use d3b::{Code, DatabaseId, Rejection, Slot, Value};
use d3b_engine::reader::filter_functions::open_scratch_table;
use d3b_engine::reader::{InternalSql as _, ReadConnection, failure, value_bytes};
use d3b_sqlite::arguments::{self, from_sqlite};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::{Guard, Mode};
use d3b_sqlite::prepare::Cached;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::reservation::Reservation;
use d3b_sqlite::text;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension as _};
use xxhash_rust::xxh3::xxh3_64;

use super::expression;
use super::subquery::{self, Subqueries};
use super::term::{Affinity, Coercion, Column, Relation, Type};

/// Memory overhead per row, in bytes.
const ROW_OVERHEAD: usize = 192;

/// Maximum length of a shape's column names together, in bytes. They are sent in a header.
const NAMES_BYTES_MAX: usize = 256 << 10;

/// A shape that was validated against the table's definition at planning time.
#[derive(Debug)]
pub struct ShapePlan {
    /// The table name as spelled in the schema.
    pub table: String,
    /// A table without a primary key has its rowid as the first column.
    pub columns: Vec<ShapeColumn>,
    /// Identical on every replica. Changes with the filter, its subqueries' results, the columns, the table definition
    /// and the database.
    pub digest: u64,
    pub(super) identity: TableIdentity,
    pub(super) subqueries: Subqueries,
    /// Whether a grant or `queryable_columns` hides rows or columns.
    pub(super) is_restricted: bool,
    /// The sort key of the initial copy: the rowid, or the primary key of a WITHOUT ROWID table.
    cursor: Vec<CursorColumn>,
    /// The query up to the end of the WHERE clause. It selects the cursor, then the columns.
    select: String,
    /// The clauses after WHERE, for a subset.
    subset: Option<String>,
    /// See [`d3b::shape::Subset::replay_from_ms`].
    pub(super) replay_from_ms: Option<u64>,
    /// Whether the shape has no filter and no virtual generated columns.
    is_plain: bool,
    /// Inserts a row into the scratch table, binding the values listed in `inserted`.
    pub(super) insert: String,
    pub(super) inserted: Vec<ValueSource>,
    /// Empties the scratch table.
    pub(super) delete: String,
    /// Memory overhead per row. Every message repeats the column names, so long names count too.
    row_overhead: usize,
    /// Memory reservation for the plan itself, which lives as long as the subscription.
    _memory: Reservation,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShapeColumn {
    pub name: String,
    /// In lower case.
    pub declared_type: String,
    /// Zero-based position in the primary key.
    pub key_index: Option<usize>,
    source: ValueSource,
    /// As reported by `PRAGMA table_xinfo`: 2 for a virtual generated column, 3 for a stored one.
    hidden: u8,
    coercion: Coercion,
}

/// A row, projected to a shape's columns.
#[derive(Debug, Clone, PartialEq)]
pub struct ShapeRow {
    /// The primary key as SQL literals. Unique within the table.
    pub key: String,
    /// In the order of [`ShapePlan::columns`].
    pub values: Vec<Value>,
}

/// A row as stored in the change feed.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredRow<'r> {
    pub rowid: i64,
    pub values: &'r [Value],
}

/// The location of a value in a [`StoredRow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueSource {
    Rowid,
    Column(usize),
}

/// The cursor range `(after, last]`. An empty cursor means unbounded.
#[derive(Clone, Copy, Default)]
pub(super) struct CursorRange<'c> {
    pub after: &'c [Value],
    pub last: &'c [Value],
}

#[derive(Debug)]
struct CursorColumn {
    name: String,
    collation: String,
    source: ValueSource,
}

/// Distinguishes a table from earlier tables with the same name.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TableIdentity {
    database: DatabaseId,
    named: Slot,
    /// The CREATE TABLE statement.
    pub definition: String,
    /// The database's text encoding.
    pub encoding: String,
}

impl TableIdentity {
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn read(reader: &ReadConnection, table: &str) -> rusqlite::Result<Option<TableIdentity>> {
        // Unlike `PRAGMA encoding`, this needs no second statement.
        let sql = "/*d3b*/SELECT named_slot, sql, CASE CAST('a' AS BLOB) WHEN x'6100' THEN 'UTF-16le' WHEN x'0061' THEN 'UTF-16be' \
                   ELSE 'UTF-8' END FROM sqlite_d3b_state, sqlite_schema WHERE type = 'table' AND name = ?";
        let found = reader.own(sql)?.query_row([table], |row| row.try_into()).optional()?;
        let database = reader.id;
        Ok(found.map(|(named, definition, encoding)| TableIdentity {
            database,
            named: Slot(named),
            definition,
            encoding,
        }))
    }
}

impl ShapePlan {
    /// Converts the database's slots to positions.
    #[must_use]
    pub fn offset(&self) -> PositionOffset {
        self.identity.database.offset()
    }

    pub(super) fn new(
        reader: &mut ReadConnection,
        shape: &Shape,
        mut memory: Reservation,
    ) -> Result<ShapePlan, OperationError> {
        let (table, has_rowids) = find_table(reader, &shape.table)?;
        let identity = TableIdentity::read(reader, &table)?.ok_or_else(|| no_table(&table))?;
        // The definition, the columns, `select` and `insert` each hold the column names.
        memory.grow(4 * identity.definition.len())?;
        let mut all = columns_of(reader, &table)?;
        let cursor = if has_rowids { vec![rowid_of(&all)?] } else { primary_key_of(reader, &table)? };
        let name = quoted_name(&table);

        let stored = all.iter().filter(|column| column.hidden == 0).map(|column| (&column.name, column.source));
        let rowid = cursor.iter().filter(|_| has_rowids).map(|rowid| (&rowid.name, rowid.source));
        // If a column is a rowid alias, SQLite uses the last of the two equal values.
        let (names, inserted): (Vec<&String>, Vec<ValueSource>) = rowid.chain(stored).unzip();
        let insert = format!("INSERT INTO {name}({}) VALUES({})", list(names), vec!["?"; inserted.len()].join(", "));

        if all.iter().all(|column| column.key_index.is_none()) {
            all.insert(0, rowid_column(&cursor[0].name));
        }
        let visible = allow(&all, shape.grant.as_ref().map_or(&[], |grant| &grant.columns))?;
        let queryable = allow(&visible, &shape.queryable_columns)?;
        check_lists_key(&queryable, &shape.queryable_columns)?;
        let columns = choose(&queryable, &shape.columns)?;
        if columns.iter().map(|column| column.name.len()).sum::<usize>() > NAMES_BYTES_MAX {
            let detail = format!("the column names of a shape may have at most {} KiB", NAMES_BYTES_MAX >> 10);
            return Err(Rejection::new(Code::TooLarge, detail).with_hint("select fewer columns").into());
        }

        let checker = |usable| FilterChecker::new(&identity.definition, &table, &all, usable);
        let is_hiding = shape.grant.is_some() || queryable.len() < all.len();
        let mut subqueries = Subqueries::new(is_hiding);
        let granted = match &shape.grant {
            Some(grant) => {
                let filter = ShapeFilter { sql: grant.filter.clone(), ..ShapeFilter::default() };
                checker(&all)?.filter(&filter, Some((&*reader, &mut subqueries)))?
            }
            None => "1".to_owned(),
        };
        // The holder of a shape token must not learn anything about other rows or tables.
        let database = shape.grant.is_none().then_some((&*reader, &mut subqueries));
        let mut wanted = checker(&visible)?.client_filter(&shape.filter, database)?;
        subqueries.set_verified(reader.state()?.0);
        let selected =
            cursor.iter().map(|it| quoted_name(&it.name)).chain(columns.iter().map(|it| it.selected(&identity)));
        let selected = selected.collect::<Vec<_>>().join(", ");
        let digest = xxh3_64(format!("{identity:?} {selected} {granted} {wanted}").as_bytes());
        let is_plain = [&granted, &wanted] == ["1", "1"] && columns.iter().all(|column| column.hidden != 2);
        let is_restricted = granted != "1" || queryable.len() < all.len();
        let mut subset = None;
        if let Some(asked) = &shape.subset {
            let checker = checker(&queryable)?;
            // A proxy may have set the shape's filter to authorize the client.
            wanted = guarded(&wanted, checker.client_filter(&asked.filter, None)?);
            let mut order = checker.order(&asked.order, &asked.filter.arguments)?;
            if is_restricted {
                // Otherwise ties would come in the order of an index, which may include hidden columns.
                order += if order.is_empty() { " ORDER BY " } else { ", " };
                order += &cursor_order(&cursor);
            }
            subset = Some(format!("{order} LIMIT {} OFFSET {}", asked.limit.map_or(-1, i64::from), asked.skip));
        }
        let condition = guarded(&granted, wanted);
        let select = format!("SELECT {selected} FROM {name} WHERE {condition}");
        let delete = format!("DELETE FROM {name}");
        reader.prepare(&select.as_str().into(), Mode::Read).map_err(OperationError::without_offset)?;
        memory.grow(condition.len() + subqueries.size() + columns.len() * size_of::<ShapeColumn>())?;
        let row_overhead = ROW_OVERHEAD + columns.iter().map(|it| it.name.len().max(size_of::<Value>())).sum::<usize>();
        Ok(ShapePlan {
            table,
            columns,
            digest,
            identity,
            subqueries,
            is_restricted,
            cursor,
            select,
            subset,
            replay_from_ms: shape.subset.as_ref().and_then(|subset| subset.replay_from_ms),
            is_plain,
            insert,
            inserted,
            delete,
            row_overhead,
            _memory: memory,
        })
    }

    /// Whether a subquery's result, or the type or collation of a column that it may use, has changed since planning.
    pub(super) fn has_stale_subquery(&self, reader: &ReadConnection) -> Result<bool, OperationError> {
        for planned in &self.subqueries.tables {
            let current = subquery_table(reader, &planned.name)?;
            let differs = |old: &Column| current.column(&old.0).is_some_and(|new| (new.1, &new.2) != (old.1, &old.2));
            if planned.columns.iter().any(differs) {
                return Ok(true);
            }
        }
        self.subqueries.have_changed(reader)
    }

    /// Whether the filter reads tables, so that a write can change the digest.
    #[must_use]
    pub fn has_subqueries(&self) -> bool {
        !self.subqueries.tables.is_empty()
    }

    pub(super) fn is_subset(&self) -> bool {
        self.subset.is_some()
    }

    pub(super) fn is_cursor(&self, values: &[Value]) -> bool {
        values.len() == self.cursor.len()
    }

    /// Calls `take` with each cursor and row of the shape in `connection`, in order, until it returns false. Each row is charged
    /// to `memory` before it is copied, and `take` also receives the running total.
    pub(super) fn select(
        &self,
        connection: &Connection,
        guard: &Guard,
        range: CursorRange<'_>,
        memory: &mut Reservation,
        mut take: impl FnMut(Vec<Value>, ShapeRow, usize) -> Result<bool, OperationError>,
    ) -> Result<(), OperationError> {
        let CursorRange { after, last } = range;
        let mut sql = self.select.clone();
        for (_, relation) in [(after, ">"), (last, "<=")].into_iter().filter(|(bound, _)| !bound.is_empty()) {
            let bound: Vec<String> = self.cursor.iter().map(|column| collated("?", column)).collect();
            sql += &format!(" AND ({}) {relation} ({})", list(self.cursor.iter().map(|it| &it.name)), bound.join(", "));
        }
        sql += &self.subset.clone().unwrap_or_else(|| format!(" ORDER BY {}", cursor_order(&self.cursor)));

        let failed = |error| failure(error, guard);
        subquery::repeatable(guard, || {
            let mut statement = Cached::prepare(connection, &sql).map_err(failed)?;
            for (index, value) in after.iter().chain(last).enumerate() {
                arguments::bind_one(&mut statement, index + 1, value, guard)?;
            }
            let mut rows = statement.raw_query();
            while let Some(row) = rows.next().map_err(failed)? {
                let value = |column| row.get_ref(column).map(replace_invalid);
                let width = row.as_ref().column_count();
                let bytes = (0..width).map(|column| row.get_ref(column).map(value_bytes)).sum::<Result<u64, _>>()?;
                memory.grow(self.row_overhead + bytes as usize)?;
                self.check_key(row)?;
                let mut cursor = (0..width).map(value).collect::<Result<Vec<_>, _>>()?;
                let values = cursor.split_off(self.cursor.len());
                let row = self.row(&cursor, values);
                memory.grow(row.key.len())?;
                if !take(cursor, row, memory.bytes())? {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Invalid UTF-8 is replaced when it is sent, so a client would merge rows with different keys.
    fn check_key(&self, selected: &rusqlite::Row<'_>) -> Result<(), OperationError> {
        for (at, column) in self.columns.iter().enumerate().filter(|(_, column)| column.key_index.is_some()) {
            if let ValueRef::Text(text) = selected.get_ref(self.cursor.len() + at)?
                && str::from_utf8(text).is_err()
            {
                let detail = format!("primary key column {} contains text that is not valid Unicode", column.name);
                let hint = "correct these values, or store them as BLOBs";
                return Err(Rejection::new(Code::BadRequest, detail).with_hint(hint).into());
            }
        }
        Ok(())
    }

    /// Projects a row to the shape, if that is possible without running SQL.
    pub(super) fn without_sql(
        &self,
        row: StoredRow<'_>,
        memory: &mut Reservation,
    ) -> Result<Option<ShapeRow>, Rejection> {
        let rowid = Value::Integer(row.rowid);
        let stored = || self.columns.iter().map(|column| (column, row.value(column.source, &rowid)));
        if !self.is_plain || stored().any(|(column, value)| matches!(value, Value::Blob(_)) && column.is_json()) {
            return Ok(None);
        }
        memory.grow(self.row_overhead + stored().map(|(_, value)| value.as_ref().size()).sum::<usize>())?;
        let row =
            self.row(std::slice::from_ref(&rowid), stored().map(|(column, value)| column.as_read(value)).collect());
        memory.grow(row.key.len())?;
        Ok(Some(row))
    }

    /// The [`literals`] of a row's cursor.
    pub(super) fn cursor_text(&self, row: &StoredRow<'_>) -> String {
        let rowid = Value::Integer(row.rowid);
        literals(self.cursor.iter().map(|column| row.value(column.source, &rowid)))
    }

    fn row(&self, cursor: &[Value], values: Vec<Value>) -> ShapeRow {
        let keys = || self.columns.iter().zip(&values).filter_map(|(column, value)| column.key_index.and(Some(value)));
        // In a rowid table, several rows may have NULL in their primary key.
        let rowid = cursor.iter().filter(|_| keys().any(|value| *value == Value::Null));
        ShapeRow { key: literals(keys().chain(rowid)), values }
    }
}

/// Combines two filters so that `inner` never sees a row outside `outer`, whose contents its errors could leak.
fn guarded(outer: &str, inner: String) -> String {
    if outer == "1" { inner } else { format!("{outer} AND CASE WHEN {outer} THEN {inner} END") }
}

fn collated(expression: &str, column: &CursorColumn) -> String {
    format!("{expression} COLLATE {}", quoted_name(&column.collation))
}

fn cursor_order(cursor: &[CursorColumn]) -> String {
    cursor.iter().map(|column| collated(&quoted_name(&column.name), column)).collect::<Vec<_>>().join(", ")
}

impl ShapeColumn {
    #[must_use]
    pub fn is_boolean(&self) -> bool {
        Type::declared(&self.declared_type) == Type::Boolean
    }

    /// Whether the declared type is `JSON`, `JSONB` or a variant such as `JSON TEXT`. Except in a primary key, BLOBs that hold JSON
    /// are then read as text.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.declared_type.contains("json")
    }

    /// The expression that selects the column. Invalid UTF-16 would be converted to other, valid text, so such a key is
    /// replaced by one that [`ShapePlan::check_key`] rejects. `replace` converts its argument to UTF-8 and back.
    fn selected(&self, table: &TableIdentity) -> String {
        let name = quoted_name(&self.name);
        // Different keys may hold the same JSON.
        if self.key_index.is_none() && self.is_json() {
            // 10 accepts text and strictly valid JSONB: https://sqlite.org/json1.html#jvalid
            return format!("iif(typeof({name}) = 'blob' AND json_valid({name}, 10), json({name}), {name})");
        }
        if self.key_index.is_none() || table.encoding == "UTF-8" {
            return name;
        }
        let is_invalid = format!("typeof({name}) = 'text' AND replace({name}, 'a', 'a') <> {name} COLLATE BINARY");
        format!("iif({is_invalid}, CAST(x'd8d8' AS TEXT), {name})")
    }

    /// SQLite stores whole numbers in a REAL column as integers, and converts them back on read.
    fn as_read(&self, stored: &Value) -> Value {
        let has = |parts: &[&str]| parts.iter().any(|part| self.declared_type.contains(part));
        let is_real = || has(&["real", "floa", "doub"]) && !has(&["int", "char", "clob", "text", "blob"]);
        match stored {
            Value::Integer(whole) if is_real() => Value::Real(*whole as f64),
            _ => stored.clone(),
        }
    }
}

impl<'r> StoredRow<'r> {
    pub fn value(&self, source: ValueSource, rowid: &'r Value) -> &'r Value {
        match source {
            ValueSource::Rowid => rowid,
            ValueSource::Column(at) => self.values.get(at).unwrap_or(&Value::Null),
        }
    }
}

/// Copies a value. As in the change feed, invalid UTF-8 is replaced.
fn replace_invalid(value: ValueRef<'_>) -> Value {
    match from_sqlite(value) {
        d3b::ValueRef::RawText(bytes) => Value::Text(String::from_utf8_lossy(bytes).into_owned()),
        other => other.to_owned(),
    }
}

/// Formats values as slash-separated SQL literals. A whole REAL is written as an integer, because SQLite may store it
/// as one.
pub(super) fn literals<'v>(values: impl IntoIterator<Item = &'v Value>) -> String {
    let literal = |value: &Value| match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) if real.fract() == 0.0 => format!("{:.0}", real + 0.0),
        Value::Real(real) => real.to_string(),
        Value::Text(text) => quoted_text(text),
        Value::RawText(bytes) => quoted_text(&String::from_utf8_lossy(bytes)),
        Value::Blob(bytes) => quoted_blob(bytes),
    };
    values.into_iter().map(literal).collect::<Vec<_>>().join("/")
}

/// Where a filter's subqueries run and are recorded, or `None` if they must not read tables.
type OtherTables<'a> = Option<(&'a ReadConnection, &'a mut Subqueries)>;

/// Validates filters against a scratch copy of the table, in a database with nothing else for them to read.
struct FilterChecker {
    scratch: (Connection, Guard),
    /// The quoted table name.
    table: String,
    visible: Relation,
    /// A query over the columns visible to the client, without a WHERE clause.
    of_visible: String,
    /// A scratch copy whose authorizer denies reads of hidden columns; `None` if there are none.
    restricted: Option<Connection>,
}

impl FilterChecker {
    fn new(
        definition: &str,
        name: &str,
        columns: &[ShapeColumn],
        visible: &[ShapeColumn],
    ) -> rusqlite::Result<FilterChecker> {
        let table = quoted_name(name);
        let names = list(visible.iter().map(|column| &column.name));
        let of_visible = format!("SELECT 1 FROM (SELECT {names} FROM {table}) AS {table}");
        let shown: HashSet<&String> = visible.iter().map(|column| &column.name).collect();
        let hidden: HashSet<String> =
            columns.iter().map(|column| &column.name).filter(|name| !shown.contains(name)).cloned().collect();
        let mut restricted = None;
        if !hidden.is_empty() {
            let (mut scratch, _) = open_scratch_table(definition, "UTF-8")?;
            let name = name.to_owned();
            scratch.authorizer(Some(move |context: AuthContext<'_>| match context.action {
                AuthAction::Read { table_name, column_name } if table_name == name && hidden.contains(column_name) => {
                    Authorization::Deny
                }
                _ => Authorization::Allow,
            }))?;
            restricted = Some(scratch);
        }
        let visible = relation(name, visible);
        Ok(FilterChecker { scratch: open_scratch_table(definition, "UTF-8")?, table, visible, of_visible, restricted })
    }

    /// Returns the parenthesized filter, or `1` if it is empty.
    fn filter(&self, filter: &ShapeFilter, database: OtherTables<'_>) -> Result<String, OperationError> {
        if filter.sql.is_empty() {
            return Ok("1".to_owned());
        }
        let mut others = Vec::new();
        if let Some((reader, _)) = &database {
            for name in expression::subquery_tables(&filter.sql)? {
                others.push(subquery_table(reader, &name)?);
            }
        }
        let translation = expression::filter(filter, &self.visible, database.is_some().then_some(&others))?;
        self.check_deterministic(translation.calls)?;
        let mut filter = format!("({})", translation.output);
        if let Some((reader, subqueries)) = database {
            subqueries.tables.extend(others);
            filter = subqueries.inline(reader, &filter, translation.subqueries)?;
        }
        self.check(&format!("SELECT 1 FROM {} WHERE {filter}", self.table))?;
        Ok(filter)
    }

    /// Like [`Self::filter`], but allows only visible columns.
    fn client_filter(&self, filter: &ShapeFilter, database: OtherTables<'_>) -> Result<String, OperationError> {
        let filter = self.filter(filter, database)?;
        self.check_visible(&format!(" WHERE {filter}"))?;
        Ok(filter)
    }

    /// SQLite enforces determinism for partial indexes, and rejects aggregates there.
    fn check_deterministic(&self, calls: BTreeSet<String>) -> Result<(), OperationError> {
        // Tables and indexes share a namespace.
        let index = if self.table.eq_ignore_ascii_case(&quoted_name("i")) { "j" } else { "i" };
        let calls = Vec::from_iter(calls).join(", ");
        self.check(&format!("CREATE INDEX {index} ON {}(0) WHERE 0 IN ({calls})", self.table))
    }

    /// Returns an ORDER BY clause over the visible columns, or an empty string.
    fn order(&self, sql: &str, arguments: &BTreeMap<String, String>) -> Result<String, OperationError> {
        if sql.is_empty() {
            return Ok(String::new());
        }
        let translation = expression::order(sql, arguments, &self.visible)?;
        self.check_deterministic(translation.calls)?;
        let order = format!(" ORDER BY {}", translation.output);
        self.check_visible(&format!("{order} LIMIT 1"))?;
        Ok(order)
    }

    /// Checks that the clauses after FROM read only visible columns.
    fn check_visible(&self, clauses: &str) -> Result<(), OperationError> {
        // This reports a hidden column as nonexistent.
        self.check(&format!("{}{clauses}", self.of_visible))?;
        // Some names, such as `true`, resolve differently against the real table, so the authorizer makes the final
        // decision.
        let Some(scratch) = &self.restricted else { return Ok(()) };
        match scratch.prepare(&format!("SELECT 1 FROM {}{clauses}", self.table)) {
            Ok(_) => Ok(()),
            Err(_) => Err(Rejection::new(Code::SqlError, "the expression uses a hidden column")
                .with_hint("write 1 and 0 for true and false if the table has columns with those names")
                .into()),
        }
    }

    fn check(&self, sql: &str) -> Result<(), OperationError> {
        let (connection, guard) = &self.scratch;
        guard.set(Mode::Write);
        let reword = |it: Rejection| Rejection { detail: d3b::sql::message::about_filter(&it.detail), ..it };
        prepare_single(connection, guard, &sql.into())
            .map(drop)
            .map_err(|error| error.map_rejection(reword).without_offset())
    }
}

fn list<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    names.into_iter().map(|name| quoted_name(name)).collect::<Vec<_>>().join(", ")
}

fn no_table(name: &str) -> Rejection {
    Rejection::new(Code::NotFound, format!("table {name} does not exist"))
        .with_hint("run d3bctl schema to list the tables")
}

/// Returns a table's name as spelled in the schema, and whether it has rowids.
fn find_table(reader: &ReadConnection, name: &str) -> Result<(String, bool), OperationError> {
    // A read forces SQLite to notice schema changes.
    reader.state()?;
    let sql = "/*d3b*/SELECT name, type, wr FROM temp.pragma_table_list(?) WHERE schema = 'main'";
    let found = reader.own(sql)?.query_row([name], |row| <(String, String, bool)>::try_from(row)).optional()?;
    match found.filter(|(name, ..)| !text::starts_with(name, "sqlite_")) {
        None => Err(no_table(name).into()),
        Some((name, kind, without_rowids)) if kind == "table" => Ok((name, !without_rowids)),
        Some((name, ..)) => Err(Rejection::new(Code::BadRequest, format!("{name} is not an ordinary table"))
            .with_hint("views and virtual tables have no change feed; subscribe to the underlying tables")
            .into()),
    }
}

fn columns_of(reader: &ReadConnection, table: &str) -> rusqlite::Result<Vec<ShapeColumn>> {
    let sql = "/*d3b*/SELECT name, lower(type), pk, cid, hidden, \
               iif(lower(type) = 'any', (SELECT strict FROM temp.pragma_table_list(?1) WHERE schema = 'main'), 0) \
               FROM temp.pragma_table_xinfo(?1, 'main') ORDER BY cid";
    let column = |row: &rusqlite::Row<'_>| {
        let (name, declared_type, key, at, hidden, is_strict_any) =
            <(String, String, usize, _, _, bool)>::try_from(row)?;
        let affinity = if is_strict_any { Affinity::Blob } else { Affinity::declared(&declared_type) };
        let (_, collation, ..) = reader.connection().column_metadata(Some("main"), table, name.as_str())?;
        let coercion = Coercion::column(affinity, &collation.unwrap_or_default().to_string_lossy());
        let source = ValueSource::Column(at);
        Ok(ShapeColumn { name, declared_type, key_index: key.checked_sub(1), source, hidden, coercion })
    };
    reader.own(sql)?.query_map([table], column)?.collect()
}

fn relation(name: &str, columns: &[ShapeColumn]) -> Relation {
    let columns = columns
        .iter()
        .map(|column| (column.name.clone(), Type::declared(&column.declared_type), column.coercion.clone()));
    Relation { name: name.to_owned(), columns: columns.collect() }
}

fn subquery_table(reader: &ReadConnection, name: &str) -> Result<Relation, OperationError> {
    let (name, has_rowids) = find_table(reader, name)?;
    let mut columns = columns_of(reader, &name)?;
    columns.extend(has_rowids.then(|| rowid_column("rowid")));
    Ok(relation(&name, &columns))
}

/// The rowid, as the primary key of a table that declares none.
fn rowid_column(name: &str) -> ShapeColumn {
    ShapeColumn {
        name: name.to_owned(),
        declared_type: "integer".to_owned(),
        key_index: Some(0),
        source: ValueSource::Rowid,
        hidden: 0,
        coercion: Coercion { affinity: Some(Affinity::Numeric), collation: None },
    }
}

fn rowid_of(columns: &[ShapeColumn]) -> Result<CursorColumn, Rejection> {
    let is_free = |name: &&str| columns.iter().all(|column| !column.name.eq_ignore_ascii_case(name));
    let name = ["rowid", "_rowid_", "oid"].into_iter().find(is_free).ok_or_else(|| {
        Rejection::new(Code::BadRequest, "the columns rowid, _rowid_ and oid hide the rowid")
            .with_hint("rename one of them")
    })?;
    Ok(CursorColumn { name: name.to_owned(), collation: "BINARY".to_owned(), source: ValueSource::Rowid })
}

fn primary_key_of(reader: &ReadConnection, table: &str) -> rusqlite::Result<Vec<CursorColumn>> {
    let sql = "/*d3b*/SELECT name, coll, cid FROM temp.pragma_index_xinfo(?, 'main') WHERE key ORDER BY seqno";
    let column = |row: &rusqlite::Row<'_>| {
        Ok(CursorColumn { name: row.get(0)?, collation: row.get(1)?, source: ValueSource::Column(row.get(2)?) })
    };
    reader.own(sql)?.query_map([table], column)?.collect()
}

/// Like [`choose`], without the hint, which would list hidden columns.
fn allow(columns: &[ShapeColumn], names: &[String]) -> Result<Vec<ShapeColumn>, Rejection> {
    choose(columns, names).map_err(|rejection| Rejection { hint: None, ..rejection })
}

/// The primary key is always sent, so a list that is meant to hide it cannot be honoured.
fn check_lists_key(columns: &[ShapeColumn], names: &[String]) -> Result<(), Rejection> {
    let is_listed = |column: &ShapeColumn| names.iter().any(|name| column.name.eq_ignore_ascii_case(name));
    match columns.iter().find(|it| !names.is_empty() && it.source != ValueSource::Rowid && !is_listed(it)) {
        Some(key) => {
            let detail = format!("queryable_columns must include the primary key column {}", key.name);
            Err(Rejection::new(Code::BadRequest, detail))
        }
        None => Ok(()),
    }
}

/// Selects the named columns plus the key columns, or all columns if `names` is empty.
fn choose(columns: &[ShapeColumn], names: &[String]) -> Result<Vec<ShapeColumn>, Rejection> {
    let is = |column: &ShapeColumn, name: &String| column.name.eq_ignore_ascii_case(name);
    if let Some(unknown) = names.iter().find(|name| !columns.iter().any(|column| is(column, name))) {
        let hint = format!("available columns: {}", list(columns.iter().map(|column| &column.name)));
        return Err(Rejection::new(Code::BadRequest, format!("column {unknown} does not exist")).with_hint(hint));
    }
    let is_chosen = |column: &&ShapeColumn| {
        names.is_empty() || column.key_index.is_some() || names.iter().any(|name| is(column, name))
    };
    Ok(columns.iter().filter(is_chosen).cloned().collect())
}
