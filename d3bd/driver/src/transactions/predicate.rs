//! Guesses which rows a statement is about, before it runs.
//!
//! Two statements have the same *shape* if they differ only in their values, and the same *key* if the values of their
//! `WHERE` clauses are equal too. A wrong guess costs a wait or a conflict, and never changes a result.

use d3b::sql::{self, ParameterNumbers, SqlToken, TokenKind};
use d3b::{Arguments, Statement, StatementResult, Value};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Only this much of a statement's text is examined, in bytes.
const TEXT_BYTES_MAX: usize = 8 << 10;
/// Only this much of a value or token is hashed, in bytes.
const VALUE_BYTES_MAX: usize = 256;
/// Only this many values of a result, and named arguments of a statement, are examined.
const VALUES_MAX: usize = 64;

/// A hash of a statement without its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Shape(pub u64);

/// What a query or DML statement selects. It is the same on every replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Predicate {
    pub(super) shape: Shape,
    /// Names the predicate lock. It is `None` if the statement or a value is too long to examine, because unrelated rows would share it.
    pub(super) key: Option<u64>,
}

impl Predicate {
    /// Returns `None` unless it is a client's statement that reads or writes rows. Without a `WHERE` clause, all its values count.
    pub(super) fn of(statement: &Statement) -> Option<Predicate> {
        if statement.sql.temporary_command().is_some() || !statement.sql.info().is_data() {
            return None;
        }
        let mut shape = 0;
        let mut values = Some(0);
        let mut parameters = ParameterNumbers::default();
        let mut has_where = false;
        for token in sql::significant_tokens(d3b::truncate_bytes(&statement.sql, TEXT_BYTES_MAX)) {
            if token.kind == TokenKind::Parameter {
                let value = argument(&statement.arguments, token, &mut parameters);
                let value = value.filter(|value| value.as_ref().size() <= VALUE_BYTES_MAX);
                values = values.zip(value).map(|(seed, value)| hash_value(seed, value));
            } else if token.kind == TokenKind::Number || token.text.starts_with('\'') {
                values = values
                    .filter(|_| token.text.len() <= VALUE_BYTES_MAX)
                    .map(|seed| hash(seed, token.text.as_bytes()));
            } else {
                shape = hash(shape, token.text.as_bytes());
            }
            if token.is("WHERE") && !std::mem::replace(&mut has_where, true) {
                values = Some(0);
            }
        }
        let values = values.filter(|_| statement.sql.len() <= TEXT_BYTES_MAX);
        Some(Predicate { shape: Shape(shape), key: values.map(|values| hash(shape, &values.to_le_bytes())) })
    }

    /// The hashes under which the [losses](super::contention) of this statement are counted.
    pub(super) fn suspects(self) -> impl Iterator<Item = u64> {
        std::iter::once(self.shape.0).chain(self.key)
    }
}

/// Finds the value of the next parameter in the text.
fn argument<'a, 't>(
    arguments: &'a Arguments,
    parameter: SqlToken<'t>,
    numbers: &mut ParameterNumbers<'t>,
) -> Option<&'a Value> {
    match arguments {
        Arguments::Positional(values) => numbers.assign(parameter.text).and_then(|number| values.get(number - 1)),
        Arguments::Named(values) => {
            values.iter().take(VALUES_MAX).find(|(name, _)| name == parameter.text).map(|(_, value)| value)
        }
    }
}

/// Hashes the start of a statement's rows, and how many it has changed.
pub(super) fn hash_result(result: &StatementResult) -> u64 {
    result.rows.iter().flatten().take(VALUES_MAX).fold(result.rows_affected + result.rows.len() as u64, hash_value)
}

fn hash_value(seed: u64, value: &Value) -> u64 {
    match value {
        Value::Null => hash(seed, &[]),
        Value::Integer(integer) => hash(seed, &integer.to_le_bytes()),
        Value::Real(real) => hash(seed, &real.to_le_bytes()),
        Value::Text(text) => hash(seed, text.as_bytes()),
        Value::Blob(bytes) | Value::RawText(bytes) => hash(seed, bytes),
    }
}

fn hash(seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(&bytes[..bytes.len().min(VALUE_BYTES_MAX)], seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(sql: &str, values: &[i64]) -> Predicate {
        let arguments = Arguments::Positional(values.iter().copied().map(Value::Integer).collect());
        Predicate::of(&Statement { arguments, ..Statement::new(sql) }).unwrap()
    }

    #[test]
    fn key_depends_only_on_the_values_that_select_rows() {
        let named = |amount, id| {
            let values = vec![(":id".to_owned(), Value::Integer(id)), (":n".to_owned(), Value::Integer(amount))];
            let statement = Statement::new("UPDATE t SET n = n + :n WHERE id = :id");
            Predicate::of(&Statement { arguments: Arguments::Named(values), ..statement }).unwrap()
        };
        let forms: [&dyn Fn(i64, i64) -> Predicate; 6] = [
            &|amount, id| of("UPDATE t SET n = n + ? WHERE id = ? RETURNING n", &[amount, id]),
            &|amount, id| of("UPDATE t SET n = n + ?2 where id = ?1", &[id, amount]),
            &|amount, id| of(&format!("UPDATE t SET n = {amount} /* {amount} */ WHERE name = 'n{id}'"), &[]),
            &|_, id| of("INSERT INTO t VALUES(?, 0) ON CONFLICT DO UPDATE SET n = n + 1 RETURNING n", &[id]),
            &|amount, id| of("UPDATE t SET n = :n, m = :n WHERE id = :id", &[amount, id]),
            &named,
        ];
        for form in forms {
            assert_eq!(form(1, 7), form(2, 7));
            assert_eq!(form(1, 7).shape, form(1, 8).shape);
            assert_ne!(form(1, 7).key, form(1, 8).key);
        }
        assert_ne!(of("SELECT n FROM t WHERE id = ?", &[7]).key, of("SELECT n FROM u WHERE id = ?", &[7]).key);
    }

    #[test]
    fn statement_has_no_key_unless_all_its_selecting_values_were_examined() {
        let long = "x".repeat(VALUE_BYTES_MAX + 1);
        let with_text = |sql| {
            let arguments = Arguments::Positional(vec![Value::Text(long.clone())]);
            Predicate::of(&Statement { arguments, ..Statement::new(sql) }).unwrap()
        };
        assert!(with_text("UPDATE t SET x = ? WHERE id = 1").key.is_some());
        assert_eq!(with_text("SELECT n FROM t WHERE x = ?").key, None);
        assert_eq!(of(&format!("SELECT n FROM t WHERE x = '{long}'"), &[]).key, None);
        assert_eq!(of(&format!("SELECT {} n FROM t WHERE id = ?", "n, ".repeat(3_000)), &[1]).key, None);
    }

    #[test]
    fn invalid_parameters_are_left_to_sqlite() {
        of("SELECT ?0, ?4294967295, ?, ?99999999999999999999, ?", &[1]);
        assert_eq!(Predicate::of(&Statement::new("PRAGMA foreign_keys")), None);
    }
}
