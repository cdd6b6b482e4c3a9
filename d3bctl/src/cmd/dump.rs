//! The `dump` command: writes a database as SQL.
//!
//! The schema and all rows are streamed from a single query, so the dump is consistent and uses little memory. The
//! result starts with the schema. If that differs from the schema the query was built for, the dump restarts.

use d3b::{Value, ValueRef, sql};
use itertools::Itertools as _;

use crate::cli::TableArguments;
use crate::error::{CliError, Result};
use crate::output::Output;
use crate::session::Session;
use crate::sql::results::{ResultReader, select};
use d3b::sql::keywords::quoted_if_needed;

/// Maximum attempts if the schema keeps changing.
const ATTEMPTS_MAX: u32 = 5;
/// SQLite allows at most 500 terms in a UNION ALL, so tables are combined in groups.
const UNION_MAX: usize = 200;
/// Limits per INSERT: a maximum row count, and a size after which the statement is ended.
const INSERT_ROWS_MAX: usize = 100;
const INSERT_BYTES_MAX: usize = 256 << 10;

/// Excludes d3b's internal objects and automatic indexes, which have no SQL. A virtual table brings along its shadow
/// tables, which are named after it with a suffix following the last `_`.
const SCHEMA: &str = "SELECT type, name, tbl_name, sql FROM sqlite_schema \
    WHERE name NOT LIKE 'sqlite\\_d3b\\_%' ESCAPE '\\' AND sql IS NOT NULL \
    AND (?1 IS NULL OR tbl_name = ?1 COLLATE NOCASE OR name = 'sqlite_sequence' OR tbl_name IN ( \
        SELECT name FROM temp.pragma_table_list WHERE type = 'shadow' \
        AND rtrim(name, replace(name, '_', '')) = ?1 || '_' COLLATE NOCASE)) ORDER BY rowid";
const SCHEMA_COLUMNS: usize = 4;

/// Lists each column's table, name and `hidden` flag, and whether the table has a rowid that this column does not
/// alias. A primary key aliases the rowid exactly if it has no index.
const COLUMNS: &str = "SELECT s.name, c.name, c.hidden, \
        s.name NOT IN (SELECT name FROM temp.pragma_table_list WHERE wr) \
        AND (c.pk = 0 OR EXISTS (SELECT 1 FROM temp.pragma_index_list(s.name) WHERE origin = 'pk')) \
    FROM sqlite_schema s, temp.pragma_table_xinfo(s.name) c \
    WHERE s.type = 'table' AND s.sql NOT LIKE 'CREATE VIRTUAL%' ORDER BY s.name, c.cid";

/// A table with this many columns leaves no result column for its rowid, because SQLite allows 2,000.
const WIDE_COLUMNS: usize = 1_999;

/// A table whose rows are dumped.
struct DumpedTable {
    name: String,
    /// The non-generated columns, preceded by the rowid if no column aliases it.
    columns: Vec<String>,
    /// Whether `columns` differs from the declared columns, in which case INSERTs must list them.
    lists_columns: bool,
}

impl DumpedTable {
    /// `rows` are the table's rows from [`COLUMNS`].
    fn new(name: &str, rows: &[Vec<Value>]) -> DumpedTable {
        // Full-text indexes, R*Trees and applications can all refer to implicit rowids, and the schema does not always
        // show that. A rowid whose three names are all taken by columns cannot be read.
        let has_implicit_rowid = !name.starts_with("sqlite_") && rows.iter().all(|row| row[3] == Value::Integer(1));
        let is_free = |alias: &&str| !rows.iter().any(|row| text(&row[1]).eq_ignore_ascii_case(alias));
        let rowid = ["rowid", "_rowid_", "oid"]
            .into_iter()
            .find(is_free)
            .filter(|_| has_implicit_rowid && rows.len() < WIDE_COLUMNS);
        let stored = rows.iter().filter(|row| row[2] == Value::Integer(0)).map(|row| text(&row[1]));
        let columns: Vec<String> = rowid.into_iter().chain(stored).map(str::to_owned).collect();
        DumpedTable { name: name.to_owned(), lists_columns: rowid.is_some() || columns.len() < rows.len(), columns }
    }
}

/// The objects and tables to dump.
struct DumpPlan {
    schema: Vec<Vec<Value>>,
    tables: Vec<DumpedTable>,
    /// The value of `PRAGMA encoding`.
    encoding: String,
}

pub(super) fn run(arguments: &TableArguments, session: &Session, output: &mut Output) -> Result<()> {
    let TableArguments { db, table } = arguments;
    for _ in 0..ATTEMPTS_MAX {
        let plan = DumpPlan::make(session, arguments)?;
        if plan.write(session, db, table.as_deref(), output)? {
            return Ok(());
        }
    }
    Err(CliError::timed_out("the schema keeps changing"))
}

fn text(value: &Value) -> &str {
    if let Value::Text(text) = value { text } else { "" }
}

fn schema_query(table: Option<&str>) -> String {
    SCHEMA.replace("?1", &table.map_or_else(|| "NULL".to_owned(), text_literal))
}

impl DumpPlan {
    fn make(session: &Session, arguments: &TableArguments) -> Result<DumpPlan> {
        let TableArguments { db, table } = arguments;
        let schema = select(session, db, &schema_query(table.as_deref()))?;
        if let Some(table) = table
            && !schema.iter().any(|object| text(&object[2]).eq_ignore_ascii_case(table))
        {
            return Err(CliError::no_such_table(db, table));
        }
        let columns = select(session, db, COLUMNS)?.into_iter().into_group_map_by(|row| text(&row[0]).to_owned());
        let names = schema.iter().filter(|object| text(&object[0]) == "table").map(|object| text(&object[1]));
        let tables = names.filter_map(|name| Some(DumpedTable::new(name, columns.get(name)?)));
        // Dump SQLite's own tables last: inserts into AUTOINCREMENT tables change `sqlite_sequence`, and ANALYZE
        // creates `sqlite_stat1`.
        let tables = tables.sorted_by_key(|table| table.name.starts_with("sqlite_").then(|| table.name.clone()));
        let encoding = select(session, db, "PRAGMA encoding")?.iter().flatten().map(text).collect();
        Ok(DumpPlan { schema, tables: tables.collect(), encoding })
    }

    /// Returns the schema objects of the given types.
    fn objects(&self, types: &[&str]) -> impl Iterator<Item = &Vec<Value>> {
        self.schema.iter().filter(move |object| types.contains(&text(&object[0])))
    }

    /// Builds the query for the schema and all rows. The first column is 0 for schema rows, and otherwise the table's
    /// number.
    fn sql(&self, table: Option<&str>) -> String {
        let width = self.tables.iter().map(|table| table.columns.len()).max().unwrap_or_default().max(SCHEMA_COLUMNS);
        let padding = |columns: usize| ",0".repeat(width - columns);
        let schema = schema_query(table);
        let mut queries =
            vec![format!("SELECT 0, +type, +name, +tbl_name, +sql{} FROM ({schema})", padding(SCHEMA_COLUMNS))];
        for (index, table) in self.tables.iter().enumerate() {
            // The unary plus stops a value from taking the affinity of another table's column.
            let columns = table.columns.iter().map(|column| format!("+{}", quoted_if_needed(column))).join(",");
            let padding = padding(table.columns.len());
            // NOT INDEXED preserves rowid order.
            let name = quoted_if_needed(&table.name);
            queries.push(format!("SELECT {}, {columns}{padding} FROM {name} NOT INDEXED", index + 1));
        }
        let groups = queries.chunks(UNION_MAX).map(|group| format!("SELECT * FROM ({})", group.join(" UNION ALL ")));
        let all = groups.collect::<Vec<_>>().join(" UNION ALL ");
        let names = (0..width).map(|index| format!("c{index}")).join(",");
        let values = (0..width).map(|index| exact_text(&format!("c{index}"))).join(",");
        // OFFSET stops SQLite from copying the expressions into each table's subquery.
        format!("WITH sqlite_rows(number,{names}) AS ({all} LIMIT -1 OFFSET 0) SELECT number,{values} FROM sqlite_rows")
    }

    /// Writes the dump. Returns false, without writing anything, if the schema has changed.
    fn write(&self, session: &Session, db: &str, only: Option<&str>, output: &mut Output) -> Result<bool> {
        let mut result = ResultReader::select(session, db, &self.sql(only))?;
        let mut schema = self.schema.iter();
        let mut writer = DumpWriter { plan: self, output, only, started: 0, insert: String::new(), rows: 0 };
        while let Some(row) = result.next()? {
            let malformed = |detail| CliError::from(result.response().malformed(detail));
            let (number, row) = row.split_first().ok_or_else(|| malformed("empty row"))?;
            let number = if let Value::Integer(number) = number { usize::try_from(*number).ok() } else { None };
            match number {
                Some(0) if schema.next().is_some_and(|object| row.starts_with(object)) => {}
                Some(0) => return Ok(false),
                Some(_) if schema.len() > 0 => return Ok(false),
                Some(number) if (writer.started..=self.tables.len()).contains(&number) => {
                    writer.begin_tables(number)?;
                    writer.row(&self.tables[number - 1], row)?;
                }
                _ => return Err(malformed("rows are out of order")),
            }
        }
        if schema.len() > 0 {
            return Ok(false);
        }
        writer.begin_tables(self.tables.len())?;
        writer.end()?;
        Ok(true)
    }
}

struct DumpWriter<'a> {
    plan: &'a DumpPlan,
    output: &'a mut Output,
    /// If set, only this table is dumped.
    only: Option<&'a str>,
    /// The number of tables started so far.
    started: usize,
    /// The INSERT being built, and its row count.
    insert: String,
    rows: usize,
}

impl DumpWriter<'_> {
    /// Writes the CREATE statements for all tables up to `number`.
    fn begin_tables(&mut self, number: usize) -> Result<()> {
        if self.started < number {
            self.end_insert()?;
        }
        if self.started == 0 {
            self.output.line(b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;")?;
        }
        while self.started < number {
            let name = &self.plan.tables[self.started].name;
            self.started += 1;
            let sql = match (name.as_str(), self.only) {
                ("sqlite_sequence", None)
                    if !self.plan.tables.iter().any(|table| self.has_autoincrement(&table.name)) =>
                {
                    self.create_reserved(name)
                }
                ("sqlite_sequence", None) => "DELETE FROM sqlite_sequence".to_owned(),
                // `sqlite_sequence` exists only if a table uses AUTOINCREMENT.
                ("sqlite_sequence", Some(only)) if !self.has_autoincrement(only) => continue,
                ("sqlite_sequence", Some(only)) => {
                    format!("DELETE FROM sqlite_sequence WHERE name = {} COLLATE NOCASE", text_literal(only))
                }
                ("sqlite_stat1", _) => "ANALYZE sqlite_schema".to_owned(),
                // Only some SQLite builds create the other statistics tables.
                (name, _) if name.starts_with("sqlite_stat") => self.create_reserved(name),
                _ => self.sql_of(name).to_owned(),
            };
            self.output.line(terminated(&sql).as_bytes())?;
        }
        Ok(())
    }

    /// Returns SQL that creates one of SQLite's internal tables if it does not exist.
    fn create_reserved(&self, table: &str) -> String {
        let create = self.sql_of(table).replacen("CREATE TABLE", "CREATE TABLE IF NOT EXISTS", 1);
        format!("PRAGMA writable_schema=ON;\n{create};\nPRAGMA writable_schema=OFF")
    }

    fn has_autoincrement(&self, table: &str) -> bool {
        sql::tokens(self.sql_of(table)).any(|token| token.is("AUTOINCREMENT"))
    }

    fn sql_of(&self, table: &str) -> &str {
        let object = self.plan.objects(&["table"]).find(|object| text(&object[1]).eq_ignore_ascii_case(table));
        object.map(|object| text(&object[3])).unwrap_or_default()
    }

    /// Writes virtual tables directly into the schema, as sqlite3 does. CREATE VIRTUAL TABLE would also create the
    /// shadow tables, which are dumped as ordinary tables.
    fn virtual_tables(&mut self) -> Result<()> {
        let is_virtual = |object: &&Vec<Value>| text(&object[3]).starts_with("CREATE VIRTUAL");
        let mut objects = self.plan.schema.iter().filter(is_virtual).peekable();
        if objects.peek().is_none() {
            return Ok(());
        }
        self.output.line(b"PRAGMA writable_schema=ON;")?;
        for object in objects {
            let [name, sql] = [&object[1], &object[3]].map(|value| literal(&value.as_ref()));
            let line = format!(
                "INSERT INTO sqlite_schema(type, name, tbl_name, rootpage, sql) \
                 VALUES('table', {name}, {name}, 0, {sql});"
            );
            self.output.line(line.as_bytes())?;
        }
        self.output.line(b"PRAGMA writable_schema=OFF;")
    }

    fn row(&mut self, table: &DumpedTable, row: &[Value]) -> Result<()> {
        let values: Vec<String> =
            row.iter().take(table.columns.len()).map(|value| stored_literal(value, &self.plan.encoding)).collect();
        let is_other = |only| !values.first().is_some_and(|name| name.eq_ignore_ascii_case(&text_literal(only)));
        if table.name == "sqlite_sequence" && self.only.is_some_and(is_other) {
            return Ok(());
        }
        if self.rows > 0 {
            self.insert.push_str(",\n");
        } else {
            self.insert = format!("INSERT INTO {}", quoted_if_needed(&table.name));
            if table.lists_columns {
                let columns: Vec<String> = table.columns.iter().map(|column| quoted_if_needed(column)).collect();
                self.insert.push_str(&format!("({})", columns.join(", ")));
            }
            self.insert.push_str(" VALUES\n");
        }
        self.insert.push_str(&format!("({})", values.join(",")));
        self.rows += 1;
        if self.rows >= INSERT_ROWS_MAX || self.insert.len() >= INSERT_BYTES_MAX { self.end_insert() } else { Ok(()) }
    }

    fn end_insert(&mut self) -> Result<()> {
        if std::mem::take(&mut self.rows) > 0 {
            self.insert.push(';');
            self.output.line(self.insert.as_bytes())?;
        }
        Ok(())
    }

    /// Writes virtual tables, indexes and views, and finally triggers, which must not fire for the dumped rows.
    fn end(&mut self) -> Result<()> {
        self.end_insert()?;
        self.virtual_tables()?;
        for object in self.plan.objects(&["index", "view"]).chain(self.plan.objects(&["trigger"])) {
            self.output.line(terminated(text(&object[3])).as_bytes())?;
        }
        self.output.line(b"COMMIT;")
    }
}

/// Wraps a column of [`DumpPlan::sql`] so that table text is returned as hex. SQLite text may contain arbitrary bytes,
/// and JSON would replace invalid UTF-8.
fn exact_text(column: &str) -> String {
    format!("iif(number AND typeof({column})='text',hex({column}),{column})")
}

/// Formats a value read through [`exact_text`] as SQL. `encoding` is the database's text encoding.
fn stored_literal(value: &Value, encoding: &str) -> String {
    let Value::Text(digits) = value else { return literal(&value.as_ref()) };
    let bytes = data_encoding::HEXUPPER.decode(digits.as_bytes()).unwrap_or_default();
    let bytes = match encoding {
        "UTF-16le" => utf8_of(&bytes, u16::from_le_bytes),
        "UTF-16be" => utf8_of(&bytes, u16::from_be_bytes),
        _ => bytes,
    };
    literal(&Value::text(bytes).as_ref())
}

/// Converts UTF-16 to UTF-8, preserving unpaired surrogates.
fn utf8_of(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    let mut utf8 = Vec::new();
    for decoded in char::decode_utf16(bytes.as_chunks().0.iter().copied().map(unit)) {
        match decoded.map_err(|error| error.unpaired_surrogate()) {
            Ok(c) => utf8.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            Err(half) => utf8.extend([0xed, 0x80 | (half >> 6 & 0x3f) as u8, 0x80 | (half & 0x3f) as u8]),
        }
    }
    utf8
}

/// Formats a string as SQL that works in every SQLite version and encoding. sqlite3 ends an input line at NUL and
/// strips a trailing carriage return, so both are written as placeholders.
fn text_literal(text: &str) -> String {
    let mut literal = sql::quoted_text(text);
    for (c, code) in [('\r', 13), ('\0', 0)].into_iter().filter(|(c, _)| text.contains(*c)) {
        let mut placeholder = format!("<{code}>");
        while text.contains(&placeholder) {
            placeholder.insert_str(1, &"_".repeat(placeholder.len()));
        }
        literal = format!("replace({},'{placeholder}',char({code}))", literal.replace(c, &placeholder));
    }
    literal
}

/// Terminates a schema statement with a semicolon. The stored SQL may end in a comment.
fn terminated(statement: &str) -> String {
    let mut candidates = [";", "\n;", "*/;"].into_iter().map(|end| format!("{statement}{end}"));
    candidates.find(|text| sql::first_complete(text).is_some()).unwrap_or_else(|| format!("{statement};"))
}

/// Formats a value as SQL that round-trips exactly.
fn literal(value: &ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(integer) => integer.to_string(),
        ValueRef::Real(real) if real.is_infinite() => if *real > 0.0 { "9e999" } else { "-9e999" }.to_owned(),
        ValueRef::Real(real) => exact(*real),
        ValueRef::Text(text) => text_literal(text),
        ValueRef::RawText(bytes) => format!("CAST({} AS TEXT)", sql::quoted_blob(bytes)),
        ValueRef::Blob(bytes) => sql::quoted_blob(bytes),
    }
}

/// Formats a finite float as SQL. SQLite does not round every decimal correctly, so risky values are written as an
/// integer multiplied or divided by powers of two, which is always exact.
fn exact(real: f64) -> String {
    const POWER: u32 = 62;
    let decimal = format!("{real:?}");
    let bits = real.abs().to_bits();
    let exponent = i32::try_from(bits >> 52).unwrap_or_default();
    let mantissa = (bits & ((1 << 52) - 1)) | if exponent > 0 { 1 << 52 } else { 0 };
    if mantissa == 0 || is_read_exactly(&decimal, mantissa, exponent.max(1) - 1075) {
        return decimal;
    }
    let zeros = mantissa.trailing_zeros();
    let power = exponent.max(1) - 1075 + i32::try_from(zeros).unwrap_or_default();
    let sign = if real < 0.0 { "-" } else { "" };
    let mut sql = format!("{sign}{}*1.0", mantissa >> zeros);
    let operator = if power < 0 { '/' } else { '*' };
    let mut left = power.unsigned_abs();
    while left > 0 {
        let step = left.min(POWER);
        sql.push_str(&format!("{operator}{}", 1_u64 << step));
        left -= step;
    }
    sql
}

/// Returns true if every SQLite version parses `decimal` as `mantissa * 2^power`. That holds if it has few digits and
/// is not near the midpoint between two floats.
fn is_read_exactly(decimal: &str, mantissa: u64, power: i32) -> bool {
    const DECIMALS_MAX: u32 = 22;
    let Some((whole, decimals)) = decimal.trim_start_matches('-').split_once('.') else { return false };
    let scale = u32::try_from(decimals.len())
        .ok()
        .filter(|decimals| *decimals <= DECIMALS_MAX)
        .map(|decimals| 10_u128.pow(decimals));
    let digits = format!("{whole}{decimals}").parse::<u64>().ok().filter(|digits| *digits < 1 << 60);
    let (Some(scale), Some(digits)) = (scale, digits) else { return false };
    // Compare both values after multiplying by the scale and by 2^-power.
    let shift = power.unsigned_abs();
    if power > 0 || u128::from(digits).leading_zeros() < shift {
        return false;
    }
    let distance = (u128::from(digits) << shift).abs_diff(u128::from(mantissa) * scale);
    distance * 100 < scale * 49
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_literals() {
        let check = |value: ValueRef<'_>, expected| assert_eq!(literal(&value), expected);
        check(ValueRef::Integer(i64::MIN), "-9223372036854775808");
        check(ValueRef::Real(0.1 + 0.2), "0.30000000000000004");
        check(ValueRef::Real(-19.99), "-19.99");
        check(ValueRef::Real(0.0), "0.0");
        check(ValueRef::Real(2_f64.powi(70)), "1*1.0*4611686018427387904*256");
        check(ValueRef::Real(-3.0 * 2_f64.powi(-80)), "-3*1.0/4611686018427387904/262144");
        check(ValueRef::Real(1.0), "1.0");
        check(ValueRef::Real(f64::NEG_INFINITY), "-9e999");
        check(ValueRef::Text("it's\nso".into()), "'it''s\nso'");
        check(ValueRef::Text("a\0\r\n".into()), "replace(replace('a<0><13>\n','<13>',char(13)),'<0>',char(0))");
        check(ValueRef::Text("<13>\r".into()), "replace('<13><____13>','<____13>',char(13))");
        check(ValueRef::Blob(&[0, 255]), "x'00ff'");
    }
}
