//! The first pass: finds the columns, their types and their NULL markers, and decides how each field is stored.

use std::borrow::{Borrow, Cow};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;

use d3b::Value;
use d3b::sql::keywords::quoted_if_needed;
use serde::{Deserialize, Serialize};

use crate::csv::DIALECT_HINT;
use crate::options::ImportOptions;
use crate::rows::{COLUMNS_MAX, Diagnostic, Field, Row, Type, canonical_integer, is_infinity, is_number};
use crate::source::Source;

/// Maximum total length of the column names, which must fit in a statement.
const NAMES_BYTES_MAX: usize = 2 << 20;
/// How common programs write a missing value. These are ordinary words too: NA is also Namibia.
const NULL_MARKERS: [&str; 8] = ["NA", "N/A", "#N/A", "NaN", "nan", "NULL", "null", "\\N"];

/// A column of the table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableColumn {
    pub name: String,
    /// Its SQL type. In a new table, an empty one is inferred.
    pub declared: String,
}

/// A column of the file.
#[derive(Default)]
pub struct Column {
    pub name: String,
    /// The header has no name for it.
    pub is_unnamed: bool,
    /// Where its values go, or `None` to skip them. Change it before [`Plan::settle`].
    pub target: Option<TableColumn>,
    /// The type of the values, not counting NULL markers.
    inferred: Type,
    /// Like `inferred`, if commas are decimal separators.
    with_commas: Type,
    /// The type of the target.
    declared: Option<Type>,
    /// The name and all text are quoted, as R writes them. An unquoted marker then cannot be text.
    quotes_text: bool,
    /// The [`NULL_MARKERS`] that occur unquoted.
    markers: Vec<&'static str>,
    /// The line of the first value that is not a number.
    first_text: Option<u64>,
}

impl Column {
    fn new(name: String) -> Column {
        let target = Some(TableColumn { name: name.clone(), declared: String::new() });
        Column { name, target, ..Column::default() }
    }

    /// Returns the SQL type that holds all values, or an empty string if they have several types.
    pub fn inferred(&self) -> &'static str {
        self.inferred.sql()
    }

    fn observe(&mut self, field: &Field, line: u64, options: &ImportOptions) {
        if let Field::Bare(text) = field
            && options.null.is_empty()
            && let Some(marker) = NULL_MARKERS.into_iter().find(|marker| marker == text)
        {
            if !self.markers.contains(&marker) {
                self.markers.push(marker);
            }
            return;
        }
        let has_one_type = self.inferred == self.with_commas;
        self.inferred = self.inferred.and(field);
        // The field is a number without a comma, so it need not be parsed again.
        if has_one_type && self.inferred.is_number() && matches!(field, Field::Bare(_)) {
            self.with_commas = self.inferred;
            return;
        }
        let Some(text) = field.text() else { return };
        // More text changes nothing in a column that is known to be unquoted text.
        if self.with_commas == Type::Text && self.first_text.is_some() && !self.quotes_text {
            return;
        }
        let with_point = with_decimal_point(text.trim_matches(' '));
        if self.with_commas != Type::Text {
            self.with_commas = self.with_commas.and_text(&with_point);
        }
        if !is_number(if options.decimal_comma { &with_point } else { text }) {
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

    fn convert(&self, field: Field, options: &ImportOptions) -> Value {
        let text = match field {
            Field::Null => return Value::Null,
            Field::Bare(text) if self.is_null(&text) => return Value::Null,
            Field::Bare(text) | Field::Quoted(text) if self.kind() == Type::Blob => {
                return data_encoding::BASE64.decode(text.as_bytes()).map_or(Value::Text(text), Value::Blob);
            }
            Field::Bare(text) | Field::Quoted(text) | Field::Json(Value::Text(text)) => text,
            Field::Json(value) => return value,
        };
        if !self.kind().is_number() {
            return Value::Text(text);
        }
        let number = text.trim_matches(' ');
        let number = if options.decimal_comma { with_decimal_point(number) } else { number.into() };
        // An existing column without a declared type stores the text.
        if let Some(integer) = canonical_integer(&number).filter(|_| options.create || self.declared.is_some()) {
            return Value::Integer(integer);
        }
        if is_infinity(&number) {
            return Value::Real(if number.starts_with('-') { f64::NEG_INFINITY } else { f64::INFINITY });
        }
        // The column's affinity converts it to a number.
        Value::Text(if *number != *text && is_number(&number) { number.into_owned() } else { text })
    }
}

fn with_decimal_point(number: &str) -> Cow<'_, str> {
    if number.contains(',') { number.replacen(',', ".", 1).into() } else { number.into() }
}

/// How the rows of a file are stored in a table.
#[derive(Default)]
pub struct Plan {
    /// As an SQL identifier.
    table: String,
    options: ImportOptions,
    pub columns: Vec<Column>,
    /// The index of each column, by name.
    indexes: HashMap<String, usize>,
    /// The line of the header, or 0. Rows up to this line are not data.
    header_line: u64,
    /// The number of data rows.
    pub rows: u64,
}

impl Plan {
    /// Reads the whole file. `observe` is passed to [`Source::rows`].
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, malformed or empty.
    pub fn read(
        source: &Source,
        table: &str,
        options: &ImportOptions,
        observe: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<Plan, Diagnostic> {
        let mut plan = Plan { table: quoted_if_needed(table), options: options.clone(), ..Plan::default() };
        let mut is_nested = false;
        for row in source.rows(observe)? {
            let row = row?;
            let line = row.line;
            if let Some(names) = &row.names {
                is_nested =
                    plan.rows == 0 && row.fields.iter().filter_map(Field::text).any(|it| it.starts_with(['[', '{']));
                for name in names {
                    if !plan.indexes.contains_key(name) {
                        plan.add(Column::new(name.clone()), line)?;
                    }
                }
            } else if plan.columns.is_empty() && (options.no_header || !row.is_blank()) {
                plan.read_header(&row)?;
            }
            let Some(fields) = plan.fields(row)? else { continue };
            for (index, field) in fields {
                plan.columns[index].observe(&field, line, options);
            }
            plan.rows += 1;
        }
        if plan.columns.is_empty() {
            return Err(Diagnostic::new(1, "the file is empty"));
        }
        if source.may_be_document && is_nested {
            let hint = "extract the array of rows, for example with jq, or pass --format ndjson to import one row";
            return Err(Diagnostic::new(1, "the file is one nested object, not an array of rows").hint(hint));
        }
        Ok(plan)
    }

    fn add(&mut self, column: Column, line: u64) -> Result<(), Diagnostic> {
        self.indexes.insert(column.name.clone(), self.columns.len());
        self.columns.push(column);
        if self.columns.iter().map(|column| column.name.len()).sum::<usize>() > NAMES_BYTES_MAX {
            return Err(Diagnostic::new(line, format!("the column names exceed {} MiB", NAMES_BYTES_MAX >> 20)));
        }
        if self.columns.len() > COLUMNS_MAX { Err(Diagnostic::too_wide(line)) } else { Ok(()) }
    }

    /// Names the columns. The third is `c3` if it has no name, and a repeated `y` becomes `y_2`.
    fn read_header(&mut self, row: &Row) -> Result<(), Diagnostic> {
        let has_header = !self.options.no_header;
        let is_data = row.fields.iter().all(|field| matches!(field, Field::Bare(text) if is_number(text)));
        if has_header && is_data && !self.options.header {
            let error = Diagnostic::new(row.line, "the header line contains only numbers");
            return Err(error.hint("pass --no-header if it is data, or --header if these are the column names"));
        }
        self.header_line = if has_header { row.line } else { 0 };
        let given = row.fields.iter().map(|field| match field {
            Field::Bare(name) if has_header => name.trim(),
            Field::Quoted(name) if has_header => name.as_str(),
            _ => "",
        });
        let reserved: HashSet<String> = given.clone().map(str::to_ascii_lowercase).collect();
        let mut used = HashSet::new();
        let mut last_numbers = HashMap::new();
        for (index, (given, field)) in given.zip(&row.fields).enumerate() {
            let base = if given.is_empty() { format!("c{}", index + 1) } else { given.to_owned() };
            let mut name = base.clone();
            let number = last_numbers.entry(base.to_ascii_lowercase()).or_insert(1);
            while name != given && reserved.contains(&name.to_ascii_lowercase())
                || !used.insert(name.to_ascii_lowercase())
            {
                *number += 1;
                name = format!("{base}_{number}");
            }
            let quotes_text = has_header && matches!(field, Field::Quoted(_));
            let is_unnamed = has_header && given.is_empty();
            self.add(Column { quotes_text, is_unnamed, ..Column::new(name) }, row.line)?;
        }
        Ok(())
    }

    /// Returns a row's fields in column order, each with its column's index. Returns `None` for the header,
    /// and for a blank line in a multi-column file.
    fn fields(&self, row: Row) -> Result<Option<Vec<(usize, Field)>>, Diagnostic> {
        if row.line <= self.header_line || row.is_blank() && self.columns.len() != 1 {
            return Ok(None);
        }
        let Row { line, names, fields } = row;
        if let Some(names) = names {
            // Of repeated members, the last one counts.
            let indexed = names.iter().zip(fields).map(|(name, field)| Some((*self.indexes.get(name)?, field)));
            let ordered = indexed.collect::<Option<BTreeMap<_, _>>>().map(Vec::from_iter);
            return ordered.map(Some).ok_or_else(|| Diagnostic::new(line, "the file changed during the import"));
        }
        if fields.len() != self.columns.len() {
            let reason = format!("expected {} fields, found {}", self.columns.len(), fields.len());
            return Err(Diagnostic::new(line, reason).hint(DIALECT_HINT));
        }
        let is_null = |field: &Field| matches!(field, Field::Bare(text) if self.options.null.contains(text));
        Ok(Some(
            fields.into_iter().map(|field| if is_null(&field) { Field::Null } else { field }).enumerate().collect(),
        ))
    }

    /// Sets the targets to the columns of an existing table: by name, or by position if the file has no header.
    pub fn match_columns(&mut self, existing: &[TableColumn]) {
        let by_name: HashMap<_, _> = existing.iter().map(|target| (target.name.to_ascii_lowercase(), target)).collect();
        for (index, column) in self.columns.iter_mut().enumerate() {
            let named = by_name.get(&column.name.to_ascii_lowercase()).copied();
            column.target = if self.options.no_header { existing.get(index) } else { named }.cloned();
        }
    }

    /// Settles the column types, and returns notes on the guesses that change values.
    ///
    /// # Errors
    ///
    /// Fails if there is no target, if one is used twice, or if values do not suit their target.
    pub fn settle(&mut self, source: &Source) -> Result<Vec<Diagnostic>, Diagnostic> {
        let unquoted = "the file is not valid as quoted TSV, so quotes are read as ordinary characters";
        let mut notes = Vec::from_iter(source.ignores_quotes.then(|| Diagnostic::new(1, unquoted)));
        let mut seen = HashSet::new();
        for column in &mut self.columns {
            let Some(TableColumn { name, declared }) = &column.target else { continue };
            // SQLite would keep the first value and silently drop the other.
            if !seen.insert(name.to_ascii_lowercase()) {
                return Err(Diagnostic::new(1, format!("duplicate column {name} (column names are case-insensitive)")));
            }
            column.declared = Type::of_declared(declared);
            let has_commas = column.with_commas.is_number() && column.inferred == Type::Text;
            if has_commas && self.options.decimal_comma {
                column.inferred = column.with_commas;
            }
            if let Some(line) = column.first_text {
                // Locales that use decimal commas separate fields with semicolons.
                if has_commas && source.delimiter() == Some(';') && column.declared != Some(Type::Text) {
                    let error = Diagnostic::new(line, format!("column {name} appears to contain decimal commas"));
                    return Err(error.hint("pass --decimal-comma, or use a text column (--type COLUMN=text)"));
                }
                if column.kind().is_number() && self.options.create {
                    let error = Diagnostic::new(line, format!("the value of column {name} is not a number"));
                    return Err(error.hint("if it stands for a missing value, pass it to --null"));
                }
                if column.kind().is_number() {
                    let reason = format!("numeric column {name} receives text, first on line {line}");
                    notes.push(Diagnostic::new(line, reason));
                }
            }
            let nulls: Vec<&str> = column.markers.iter().copied().filter(|marker| column.is_null(marker)).collect();
            if !nulls.is_empty() {
                let note = Diagnostic::new(1, format!("reading {} as NULL in column {name}", nulls.join(" and ")));
                notes.push(note.hint("pass --null '' to keep the text"));
            }
        }
        if seen.is_empty() { Err(Diagnostic::new(1, "no column is selected")) } else { Ok(notes) }
    }

    /// Returns the statement that creates the table.
    pub fn create(&self) -> String {
        let columns = self.columns.iter().filter_map(|column| {
            let name = quoted_if_needed(&column.target.as_ref()?.name);
            Some(format!("{name} {}", column.kind().sql()).trim_end_matches(' ').to_owned())
        });
        format!("CREATE TABLE {}({})", self.table, columns.collect::<Vec<_>>().join(", "))
    }

    /// Converts the result of [`Source::rows`] to values, skipping the rows that are not data.
    pub fn inserts(
        &self,
        rows: impl Iterator<Item = Result<Row, Diagnostic>>,
    ) -> impl Iterator<Item = Result<Insert, Diagnostic>> {
        rows.filter_map(|row| row.and_then(|row| self.insert(row)).transpose())
    }

    fn insert(&self, row: Row) -> Result<Option<Insert>, Diagnostic> {
        let line = row.line;
        let Some(fields) = self.fields(row)? else { return Ok(None) };
        let used = fields.into_iter().filter(|(index, _)| self.columns[*index].target.is_some());
        let values = used.map(|(index, field)| (index, self.columns[index].convert(field, &self.options)));
        let (columns, values) = values.unzip();
        Ok(Some(Insert { line, columns, values }))
    }

    /// Returns the statement that inserts into the targets of `columns`. Each row is a list of SQL expressions.
    pub fn insert_sql(&self, columns: &[usize], rows: &[impl Borrow<str>]) -> String {
        let targets = columns.iter().filter_map(|index| self.columns[*index].target.as_ref());
        let names: Vec<String> = targets.map(|target| quoted_if_needed(&target.name)).collect();
        if names.is_empty() {
            return format!("INSERT INTO {} DEFAULT VALUES", self.table);
        }
        // OR IGNORE would also skip rows that violate NOT NULL or CHECK.
        let conflict = if self.options.skip_existing { " ON CONFLICT DO NOTHING" } else { "" };
        format!("INSERT INTO {}({}) VALUES({}){conflict}", self.table, names.join(", "), rows.join("),("))
    }
}

/// A row that is ready to insert.
pub struct Insert {
    /// The line in the file at which it starts.
    pub line: u64,
    /// For each value, its index in [`Plan::columns`]. A member that a JSON object omits gets its column's default.
    pub columns: Vec<usize>,
    pub values: Vec<Value>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_row_costs_only_its_own_members() {
        let mut plan = Plan::default();
        (0..COLUMNS_MAX).for_each(|index| plan.add(Column::new(format!("c{index}")), 1).unwrap());
        let value = |integer| Field::Json(Value::Integer(integer));
        let names = Some(["c1999", "c7", "c1999"].map(str::to_owned).into());
        let fields = plan.fields(Row { line: 1, names, fields: [1, 2, 3].map(value).into() }).unwrap();
        assert_eq!(fields, Some(vec![(7, value(2)), (1999, value(3))]));
    }
}
