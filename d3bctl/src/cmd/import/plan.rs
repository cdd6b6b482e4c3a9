//! The first pass: finds the columns, their types and their NULL markers, and decides how each field is stored.

use std::borrow::Cow;
use std::collections::HashSet;

use super::csv::DIALECT_HINT;
use super::rows::{Field, ReadError, Row, Type, canonical_integer, is_infinity, is_number};
use crate::cli::{ColumnType, Import};
use crate::error::{Result, rejected};
use crate::session::print_error;
use crate::sql::keywords::quoted_if_needed;
use crate::sql::location::suggest;

/// SQLite's column limit.
const COLUMNS_MAX: usize = 2_000;
/// How common programs write a missing value. These are ordinary words too: NA is also Namibia.
const NULL_MARKERS: [&str; 8] = ["NA", "N/A", "#N/A", "NaN", "nan", "NULL", "null", "\\N"];

/// A column of an existing table.
pub(super) struct TableColumn {
    pub(super) name: String,
    pub(super) declared: String,
}

struct Column {
    name: String,
    /// `name` as an SQL identifier.
    sql: String,
    /// The type of the values, not counting NULL markers.
    inferred: Type,
    /// Like `inferred`, if commas are decimal separators.
    with_commas: Type,
    /// The type from `--type` or the existing table.
    declared: Option<Type>,
    /// The name and all text are quoted, as R writes them. An unquoted marker then cannot be text.
    quotes_text: bool,
    /// The [`NULL_MARKERS`] that occur unquoted.
    markers: Vec<&'static str>,
    /// The line of the first value that is not a number.
    first_text: Option<u64>,
    is_unnamed: bool,
    is_skipped: bool,
}

impl Column {
    fn new(name: String) -> Column {
        Column {
            sql: quoted_if_needed(&name),
            name,
            inferred: Type::Unknown,
            with_commas: Type::Unknown,
            declared: None,
            quotes_text: false,
            markers: Vec::new(),
            first_text: None,
            is_unnamed: false,
            is_skipped: false,
        }
    }

    fn observe(&mut self, field: &Field, line: u64, import: &Import) {
        if let Field::Bare(text) = field
            && import.null.is_empty()
            && let Some(marker) = NULL_MARKERS.into_iter().find(|marker| marker == text)
        {
            if !self.markers.contains(&marker) {
                self.markers.push(marker);
            }
            return;
        }
        self.inferred = self.inferred.and(field);
        let Some(text) = field.text() else { return };
        // More text changes nothing in a column that is known to be unquoted text.
        if self.with_commas == Type::Text && self.first_text.is_some() && !self.quotes_text {
            return;
        }
        let with_point = with_decimal_point(text.trim_matches(' '));
        if self.with_commas != Type::Text {
            self.with_commas = self.with_commas.and_text(&with_point);
        }
        if !is_number(if import.decimal_comma { &with_point } else { text }) {
            self.first_text.get_or_insert(line);
            self.quotes_text &= !matches!(field, Field::Bare(_));
        }
    }

    fn kind(&self) -> Type {
        self.declared.unwrap_or(self.inferred)
    }

    fn is_null(&self, text: &str) -> bool {
        // NA is a valid value of a declared text column, for example as a country code.
        let is_r_text = self.quotes_text && self.declared != Some(Type::Text);
        self.markers.contains(&text) && (text == "\\N" || is_r_text || self.kind().is_number())
    }

    fn convert(&self, field: Field, import: &Import) -> Field {
        match field {
            Field::Bare(text) if self.is_null(&text) => Field::Null,
            Field::Bare(text) | Field::Quoted(text) | Field::Text(text) if self.kind().is_number() => {
                let number = text.trim_matches(' ');
                let number = if import.decimal_comma { with_decimal_point(number) } else { number.into() };
                // An existing column without a declared type stores the text.
                if (import.create || self.declared.is_some())
                    && let Some(integer) = canonical_integer(&number)
                {
                    return Field::Integer(integer);
                }
                if is_infinity(&number) {
                    return Field::Json(format!("{{\"$real\":\"{}\"}}", number.to_ascii_lowercase()));
                }
                // The column's affinity converts it to a number.
                Field::Text(if *number != *text && is_number(&number) { number.into_owned() } else { text })
            }
            other => other,
        }
    }
}

fn with_decimal_point(number: &str) -> Cow<'_, str> {
    if number.contains(',') { number.replacen(',', ".", 1).into() } else { number.into() }
}

pub(super) struct Plan<'a> {
    import: &'a Import,
    columns: Vec<Column>,
    /// The line of the header, or 0. Rows up to this line are not data.
    header_line: u64,
    pub(super) rows: u64,
}

impl<'a> Plan<'a> {
    /// `may_be_document` rejects a lone object with nested values, which would otherwise become one row.
    pub(super) fn read(
        rows: impl Iterator<Item = Result<Row, ReadError>>,
        import: &'a Import,
        may_be_document: bool,
    ) -> Result<Plan<'a>, ReadError> {
        let mut plan = Plan { import, columns: Vec::new(), header_line: 0, rows: 0 };
        let mut is_nested = false;
        for row in rows {
            let row = row?;
            let line = row.line;
            if let Some(names) = &row.names {
                is_nested =
                    plan.rows == 0 && row.fields.iter().filter_map(Field::text).any(|it| it.starts_with(['[', '{']));
                for name in names {
                    if plan.columns.len() <= COLUMNS_MAX && !plan.columns.iter().any(|column| column.name == *name) {
                        plan.columns.push(Column::new(name.clone()));
                    }
                }
            } else if plan.columns.is_empty() && (import.no_header || !row.is_blank()) {
                plan.read_header(&row)?;
            }
            if plan.columns.len() > COLUMNS_MAX {
                return Err(ReadError::new(line, format!("more than {COLUMNS_MAX} columns")));
            }
            let Some(fields) = plan.fields(row)? else { continue };
            for (column, field) in plan.columns.iter_mut().zip(&fields) {
                if let Some(field) = field {
                    column.observe(field, line, import);
                }
            }
            plan.rows += 1;
        }
        if plan.columns.is_empty() {
            return Err(ReadError::new(1, "the file is empty"));
        }
        if may_be_document && is_nested {
            let hint = "extract the array of rows, for example with jq, or pass --format ndjson to import one row";
            return Err(ReadError::new(1, "the file is one nested object, not an array of rows").hint(hint));
        }
        Ok(plan)
    }

    /// Names the columns. The third is `c3` if it has no name, and a repeated `y` becomes `y_2`.
    fn read_header(&mut self, row: &Row) -> Result<(), ReadError> {
        let has_header = !self.import.no_header;
        let is_data = row.fields.iter().all(|field| matches!(field, Field::Bare(text) if is_number(text)));
        if has_header && is_data && !self.import.header {
            let error = ReadError::new(row.line, "the header line contains only numbers");
            return Err(error.hint("pass --no-header if it is data, or --header if these are the column names"));
        }
        self.header_line = if has_header { row.line } else { 0 };
        let given = row.fields.iter().take(COLUMNS_MAX + 1).map(|field| match field {
            Field::Bare(name) if has_header => name.trim(),
            Field::Quoted(name) if has_header => name.as_str(),
            _ => "",
        });
        let reserved: HashSet<String> = given.clone().map(str::to_ascii_lowercase).collect();
        let mut used = HashSet::new();
        for (index, (given, field)) in given.zip(&row.fields).enumerate() {
            let base = if given.is_empty() { format!("c{}", index + 1) } else { given.to_owned() };
            let mut name = base.clone();
            let mut number = 1;
            while name != given && reserved.contains(&name.to_ascii_lowercase())
                || !used.insert(name.to_ascii_lowercase())
            {
                number += 1;
                name = format!("{base}_{number}");
            }
            let quotes_text = has_header && matches!(field, Field::Quoted(_));
            self.columns.push(Column { quotes_text, is_unnamed: has_header && given.is_empty(), ..Column::new(name) });
        }
        Ok(())
    }

    /// Returns a row's fields in column order, with `None` for an absent JSON member. Returns `None` for the header,
    /// and for a blank line in a multi-column file.
    fn fields(&self, row: Row) -> Result<Option<Vec<Option<Field>>>, ReadError> {
        if row.line <= self.header_line || row.is_blank() && self.columns.len() != 1 {
            return Ok(None);
        }
        let Row { line, names, fields } = row;
        if let Some(names) = names {
            let mut ordered = vec![None; self.columns.len()];
            for (name, field) in names.iter().zip(fields) {
                let index = self.columns.iter().position(|column| column.name == *name);
                ordered[index.ok_or_else(|| ReadError::new(line, "the file changed during the import"))?] = Some(field);
            }
            return Ok(Some(ordered));
        }
        if fields.len() != self.columns.len() {
            let reason = format!("expected {} fields, found {}", self.columns.len(), fields.len());
            return Err(ReadError::new(line, reason).hint(DIALECT_HINT));
        }
        let is_null = |field: &Field| matches!(field, Field::Bare(text) if self.import.null.contains(text));
        Ok(Some(fields.into_iter().map(|field| Some(if is_null(&field) { Field::Null } else { field })).collect()))
    }

    /// Applies `--type`.
    pub(super) fn override_types(&mut self) -> Result<()> {
        for (name, kind) in &self.import.types {
            let Some(column) = self.columns.iter_mut().find(|column| column.name.eq_ignore_ascii_case(name)) else {
                let error = rejected(format!("--type: the file has no column {name}"));
                return Err(suggest(error, name, self.columns.iter().map(|column| column.name.as_str())));
            };
            column.declared = Some(match kind {
                ColumnType::Integer => Type::Integer,
                ColumnType::Real => Type::Real,
                ColumnType::Text => Type::Text,
            });
        }
        Ok(())
    }

    /// Matches the file's columns to those of an existing table.
    pub(super) fn match_columns(&mut self, existing: &[TableColumn]) -> Result<()> {
        let table = &self.import.table;
        let by_position = self.import.no_header && self.columns.len() <= existing.len();
        let width = self.columns.len();
        let mut seen = HashSet::new();
        for (index, column) in self.columns.iter_mut().enumerate() {
            let name = &column.name;
            let named = || existing.iter().find(|target| target.name.eq_ignore_ascii_case(name));
            let Some(target) = (if by_position { existing.get(index) } else { named() }) else {
                if index == 0 && column.is_unnamed && width > 1 {
                    print_error(&format!(
                        "note: skipping the unnamed first column, because {table} has no column {name}"
                    ));
                    column.is_skipped = true;
                    continue;
                }
                let error = rejected(format!("table {table} has no column {name}"));
                return Err(suggest(error, name, existing.iter().map(|target| target.name.as_str())));
            };
            // SQLite would keep the first value and silently drop the other.
            if !seen.insert(&target.name) {
                return Err(rejected(format!(
                    "duplicate column {name} in the file (column names are case-insensitive)"
                )));
            }
            let declared = target.declared.to_ascii_uppercase();
            let has = |words: &[&str]| words.iter().any(|word| declared.contains(word));
            column.sql = quoted_if_needed(&target.name);
            if has(&["INT", "REAL", "FLOA", "DOUB", "DECIMAL", "NUMERIC"]) {
                column.declared = Some(Type::Real);
            } else if has(&["CHAR", "CLOB", "TEXT"]) {
                column.declared = Some(Type::Text);
            }
        }
        Ok(())
    }

    /// Settles the column types, and reports the guesses that change values. `has_semicolons` marks the dialect of
    /// locales that use decimal commas.
    pub(super) fn settle(&mut self, has_semicolons: bool) -> Result<(), ReadError> {
        for column in self.columns.iter_mut().filter(|column| !column.is_skipped) {
            let has_commas = column.with_commas.is_number() && column.inferred == Type::Text;
            if has_commas && self.import.decimal_comma {
                column.inferred = column.with_commas;
            }
            let name = &column.name;
            if let Some(line) = column.first_text {
                if has_commas && has_semicolons && column.declared != Some(Type::Text) {
                    let error = ReadError::new(line, format!("column {name} appears to contain decimal commas"));
                    return Err(error.hint("pass --decimal-comma, or use a text column (--type COLUMN=text)"));
                }
                if column.kind().is_number() && self.import.create {
                    let error = ReadError::new(line, format!("the value of column {name} is not a number"));
                    return Err(error.hint("if it stands for a missing value, pass it to --null"));
                }
                if column.kind().is_number() {
                    print_error(&format!("warning: numeric column {name} receives text, first on line {line}"));
                }
            }
            let nulls: Vec<&str> = column.markers.iter().copied().filter(|marker| column.is_null(marker)).collect();
            if !nulls.is_empty() {
                let nulls = nulls.join(" and ");
                print_error(&format!(
                    "note: reading {nulls} as NULL in column {name}; pass --null '' to keep the text"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn create(&self) -> String {
        let columns = self.columns.iter().map(|column| format!("{}{}", column.sql, column.kind().sql()));
        format!("CREATE TABLE {}({})", quoted_if_needed(&self.import.table), columns.collect::<Vec<_>>().join(", "))
    }

    /// Returns a row's arguments, or `None` if the row is not data.
    pub(super) fn insert(&self, row: Row) -> Result<Option<Insert>, ReadError> {
        let line = row.line;
        let Some(fields) = self.fields(row)? else { return Ok(None) };
        let mut insert = Insert { line, absent: Vec::new(), args: Vec::with_capacity(fields.len()) };
        for (index, (column, field)) in self.columns.iter().zip(fields).enumerate() {
            match field {
                _ if column.is_skipped => {}
                Some(field) => insert.args.push(column.convert(field, self.import)),
                None => insert.absent.push(index),
            }
        }
        Ok(Some(insert))
    }

    /// Returns the statement that inserts `rows` rows without the `absent` columns.
    pub(super) fn insert_sql(&self, absent: &[usize], rows: usize) -> String {
        let columns = self.columns.iter().enumerate();
        let present = columns.filter(|(index, column)| !column.is_skipped && absent.binary_search(index).is_err());
        let names: Vec<&str> = present.map(|(_, column)| column.sql.as_str()).collect();
        let table = quoted_if_needed(&self.import.table);
        if names.is_empty() {
            return format!("INSERT INTO {table} DEFAULT VALUES");
        }
        // OR IGNORE would also skip rows that violate NOT NULL or CHECK.
        let conflict = if self.import.skip_existing { " ON CONFLICT DO NOTHING" } else { "" };
        let row = format!("({})", vec!["?"; names.len()].join(","));
        format!("INSERT INTO {table}({}) VALUES{}{conflict}", names.join(", "), vec![row.as_str(); rows].join(","))
    }
}

pub(super) struct Insert {
    pub(super) line: u64,
    /// The indexes of the columns missing from a JSON object, in ascending order. They get their default value.
    pub(super) absent: Vec<usize>,
    pub(super) args: Vec<Field>,
}
