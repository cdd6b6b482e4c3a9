//! Binds user-supplied arguments to statement parameters.

use d3b::{Arguments, Code, Reason, Rejection, Value};
use rusqlite::Statement;
use rusqlite::types::ValueRef;

use crate::error::OperationError;
use crate::guard::Guard;

/// Binds arguments to a statement's parameters.
///
/// # Errors
///
/// Fails if the arguments do not match the parameters, or a value is too large.
pub fn bind(statement: &mut Statement<'_>, arguments: &Arguments, guard: &Guard) -> Result<(), OperationError> {
    let expected = statement.parameter_count();
    match arguments {
        Arguments::Positional(values) if values.len() != expected => {
            reject(format!("the statement has {expected} parameters, but {} arguments were given", values.len()))
        }
        Arguments::Positional(values) => {
            values.iter().enumerate().try_for_each(|(index, value)| bind_one(statement, index + 1, value, guard))
        }
        Arguments::Named(values) => bind_named(statement, values, guard),
    }
}

fn reject(detail: String) -> Result<(), OperationError> {
    Err(Rejection::new(Code::BadRequest, detail).with_reason(Reason::Arguments).into())
}

fn bind_named(statement: &mut Statement<'_>, values: &[(String, Value)], guard: &Guard) -> Result<(), OperationError> {
    let mut bound = vec![false; statement.parameter_count()];
    for (name, value) in values {
        // Parameter names cannot contain NUL, and the lookup does not accept one.
        let index = if name.contains('\0') { None } else { statement.parameter_index(name).ok().flatten() };
        let Some(index) = index else {
            return reject(format!("the statement has no parameter {name:?}"));
        };
        if std::mem::replace(&mut bound[index - 1], true) {
            return reject(format!("argument {name:?} was given twice"));
        }
        bind_one(statement, index, value, guard)?;
    }
    match bound.iter().position(|bound| !bound).map(|index| statement.parameter_name(index + 1)) {
        None => Ok(()),
        Some(Some(name)) => reject(format!("missing argument for parameter {name}")),
        Some(None) => reject("cannot bind named arguments to a statement with unnamed parameters".to_owned()),
    }
}

/// Binds one parameter by its 1-based index.
///
/// # Errors
///
/// Fails if SQLite cannot bind the value, for example because it is too large.
pub fn bind_one(
    statement: &mut Statement<'_>,
    index: usize,
    value: &Value,
    guard: &Guard,
) -> Result<(), OperationError> {
    let value = match value {
        Value::Null => ValueRef::Null,
        Value::Integer(integer) => ValueRef::Integer(*integer),
        Value::Real(real) => ValueRef::Real(*real),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::RawText(bytes) => ValueRef::Text(bytes),
        Value::Blob(bytes) => ValueRef::Blob(bytes),
    };
    let explain = |it: Rejection| Rejection { detail: format!("cannot bind argument {index}: {}", it.detail), ..it };
    statement.raw_bind_parameter(index, value).map_err(|error| guard.failure(error).map_rejection(explain))
}

/// Converts a value read from SQLite.
pub fn from_sqlite(value: ValueRef<'_>) -> d3b::ValueRef<'_> {
    match value {
        ValueRef::Null => d3b::ValueRef::Null,
        ValueRef::Integer(integer) => d3b::ValueRef::Integer(integer),
        ValueRef::Real(real) => d3b::ValueRef::Real(real),
        ValueRef::Text(bytes) => {
            str::from_utf8(bytes).map_or(d3b::ValueRef::RawText(bytes), |text| d3b::ValueRef::Text(text.into()))
        }
        ValueRef::Blob(bytes) => d3b::ValueRef::Blob(bytes),
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    #[test]
    fn arguments_must_match_parameters() {
        let mut connection = Connection::open_in_memory().unwrap();
        let guard = Guard::install(&mut connection).unwrap();
        let try_bind = |sql: &str, arguments: Arguments| {
            let mut statement = connection.prepare(sql).unwrap();
            bind(&mut statement, &arguments, &guard).map_err(|error| match error {
                OperationError::Rejected(rejection) => rejection.detail,
                OperationError::Failed(error) => panic!("{error}"),
            })
        };
        let named = |names: &[&str]| {
            Arguments::Named(names.iter().map(|name| ((*name).to_owned(), Value::Integer(1))).collect())
        };
        let positional = |count| Arguments::Positional(vec![Value::Null; count]);
        assert_eq!(try_bind("SELECT ?, ?", positional(2)), Ok(()));
        assert_eq!(try_bind("SELECT ?2", positional(2)), Ok(()));
        assert_eq!(try_bind("SELECT :a, $b, @c, :a", named(&[":a", "@c", "$b"])), Ok(()));
        assert_eq!(try_bind("SELECT 1", named(&[])), Ok(()));
        for (sql, arguments, expected) in [
            ("SELECT ?", positional(2), "1 parameters, but 2 arguments"),
            ("SELECT ?", positional(0), "1 parameters, but 0 arguments"),
            ("SELECT :a", named(&[":a", ":b"]), "no parameter \":b\""),
            ("SELECT :a", named(&["a"]), "no parameter \"a\""),
            ("SELECT :a", named(&[":a", ":a"]), "given twice"),
            ("SELECT :a, :b", named(&[":a"]), "parameter :b"),
            ("SELECT :a, ?", named(&[":a"]), "unnamed parameters"),
            ("SELECT :a", named(&[":a\0"]), "no parameter"),
        ] {
            let detail = try_bind(sql, arguments).unwrap_err();
            assert!(detail.contains(expected), "{detail}");
        }
    }
}
