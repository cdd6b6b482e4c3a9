//! Merges the runs of a single-row `INSERT` into one statement.

use d3b::Value;
use d3b::functions::CallValue;
use d3b::sql::{self, ParameterNumbers, Sql, SqlToken, TokenKind};

/// The queue is full at this many rows, or bytes of SQL and values.
const ROWS_MAX: usize = 1_000;
const BYTES_MAX: usize = 256 << 10;
/// What a value counts for, besides its contents.
const VALUE_BYTES: usize = 16;

/// An `INSERT ... VALUES (...)`, and the runs that the program has seen succeed but the cluster has not received.
pub(crate) struct Inserts {
    pub sql: Sql,
    /// Unquoted.
    pub table: String,
    /// Whether no column can refuse NULL.
    pub accepts_null: bool,
    /// The SQL up to and including `VALUES`.
    head: String,
    /// The parenthesized row, with `?` for every parameter.
    row: String,
    /// The 0-based argument for each `?`.
    parameters: Vec<usize>,
    queued: Vec<Vec<CallValue>>,
    bytes: usize,
}

impl Inserts {
    /// Returns `None` unless a statement that SQLite accepts ends with its only row, and has all parameters there.
    pub fn parse(sql: &Sql) -> Option<Inserts> {
        let tokens: Vec<_> = sql::significant_tokens(sql).take_while(|token| token.text != ";").collect();
        let (head, row) = tokens.split_at(tokens.iter().position(|token| token.is("VALUES"))? + 1);
        let is_parameter = |token: &SqlToken<'_>| token.kind == TokenKind::Parameter;
        let closing = 1 + sql::find_unnested(row.get(1..)?, |token| token.text == ")")?;
        if closing + 1 != row.len() || head.iter().any(is_parameter) {
            return None;
        }
        let table = match &head[head.iter().position(|token| token.is("INTO"))? + 1..] {
            [_, dot, table, ..] if dot.text == "." => table,
            rest => rest.first()?,
        };
        let mut numbers = ParameterNumbers::default();
        let parameters = row.iter().filter(|it| is_parameter(it)).map(|it| Some(numbers.assign(it.text)? - 1));
        let (head, row) = sql[..sql::span(sql, row)?.end].split_at(sql::span(sql, head)?.end);
        Some(Inserts {
            sql: sql.clone(),
            table: table.name()?,
            accepts_null: false,
            head: head.to_owned(),
            row: sql::tokens(row).map(|it| if is_parameter(&it) { "?" } else { it.text }).collect(),
            parameters: parameters.collect::<Option<_>>()?,
            queued: Vec::new(),
            bytes: 0,
        })
    }

    pub fn count(&self) -> usize {
        self.queued.len()
    }

    pub fn is_full(&self) -> bool {
        self.queued.len() >= ROWS_MAX || self.bytes >= BYTES_MAX
    }

    fn size(&self, arguments: &[CallValue]) -> usize {
        let size = |index: &usize| VALUE_BYTES + arguments[*index].0.as_ref().size();
        self.row.len() + VALUE_BYTES * arguments.len() + self.parameters.iter().map(size).sum::<usize>()
    }

    /// Whether a run cannot fail because of its arguments.
    pub fn accepts(&self, arguments: &[CallValue]) -> bool {
        self.size(arguments) < BYTES_MAX && (self.accepts_null || arguments.iter().all(|it| it.0 != Value::Null))
    }

    pub fn push(&mut self, arguments: &[CallValue]) {
        self.bytes += self.size(arguments);
        let mut kept = vec![CallValue(Value::Null); arguments.len()];
        self.parameters.iter().for_each(|index| kept[*index].clone_from(&arguments[*index]));
        self.queued.push(kept);
    }

    /// Empties the queue, and returns statements with the same effect. Unless `has_more`, the last run stays on its own, so that
    /// it determines `changes()`.
    pub fn take(&mut self, has_more: bool) -> impl Iterator<Item = (Sql, Vec<CallValue>)> + use<> {
        self.bytes = 0;
        let last = self.queued.pop_if(|_| !has_more).map(|arguments| (self.sql.clone(), arguments));
        let rows = std::mem::take(&mut self.queued);
        let merged = (!rows.is_empty()).then(|| {
            let sql = format!("{}{}", self.head, vec![self.row.as_str(); rows.len()].join(","));
            let arguments = rows.iter().flat_map(|row| self.parameters.iter().map(|index| row[*index].clone()));
            (sql.into(), arguments.collect())
        });
        merged.into_iter().chain(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_rows_with_parameters_in_any_order() {
        let sql = "INSERT INTO main.[a b] /* c */ VALUES(?2, :x, (-1), ?1, :x); -- d";
        let mut inserts = Inserts::parse(&sql.into()).unwrap();
        let values = |numbers: &[i64]| numbers.iter().map(|it| CallValue(Value::Integer(*it))).collect::<Vec<_>>();
        [[1, 2, 3], [4, 5, 6], [7, 8, 9]].iter().for_each(|row| inserts.push(&values(row)));
        let merged = "INSERT INTO main.[a b] /* c */ VALUES(?, ?, (-1), ?, ?),(?, ?, (-1), ?, ?)";
        let expected = [(merged.into(), values(&[2, 3, 1, 3, 5, 6, 4, 6])), (sql.into(), values(&[7, 8, 9]))];
        assert_eq!(inserts.take(false).collect::<Vec<_>>(), expected);
        assert_eq!((inserts.table.as_str(), inserts.count()), ("a b", 0));
    }

    #[test]
    fn needs_a_single_row_at_the_end() {
        for sql in [
            "INSERT INTO t DEFAULT VALUES",
            "INSERT INTO t SELECT ?",
            "INSERT INTO t VALUES(?), (?)",
            "INSERT INTO t VALUES(?) ON CONFLICT DO NOTHING",
            "WITH c AS (SELECT ?) INSERT INTO t VALUES(?)",
            "WITH c AS (VALUES(1)) INSERT INTO t VALUES(?)",
        ] {
            assert!(Inserts::parse(&sql.into()).is_none(), "{sql}");
        }
    }
}
