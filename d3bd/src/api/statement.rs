//! Parses SQL statements from JSON bodies.

use d3b::json::parse_arguments;
use d3b::{ApiError, Batch, Code, Expectation, Statement};
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::{Result, bad_request};

/// Maximum size of a statement's text.
const SQL_BYTES_MAX: usize = d3b_replica::SQL_BYTES_MAX.unsigned_abs() as usize;
/// Maximum number of statements in a batch, or of requests in a Hrana pipeline.
pub(crate) const STATEMENTS_MAX: usize = 200_000;
/// Maximum number of values and fields in a body. Each takes many times its encoded size in memory.
const ITEMS_MAX: usize = 4_000_000;

/// The body of `POST /v1/db/{db}/query`: a statement with positional (array) or named (object) arguments.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename = "Statement")]
pub(crate) struct QueryBody<'a> {
    sql: String,
    #[serde(borrow)]
    #[schemars(with = "Option<Vec<SqlValue>>")]
    args: Option<&'a RawValue>,
}

/// The body of `POST /v1/db/{db}/batch`: statements that are executed atomically.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename = "Batch")]
pub(crate) struct BatchBody<'a> {
    #[schemars(length(min = 1))]
    #[serde(borrow)]
    statements: Vec<Object<BatchStatement<'a>>>,
    #[serde(default)]
    deferred_foreign_keys: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BatchStatement<'a> {
    sql: String,
    #[serde(borrow)]
    #[schemars(with = "Option<Vec<SqlValue>>")]
    args: Option<&'a RawValue>,
    /// A condition on the statement's result. If it is not met, the whole batch is rolled back.
    expect: Option<Object<ExpectBody>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename = "Expectation")]
struct ExpectBody {
    rows_affected: Option<u64>,
    rows_returned: Option<u64>,
}

/// Deserializes a struct from a JSON object only. By default serde also accepts an array of field values, which would
/// hide a client's mistake.
#[derive(JsonSchema)]
#[schemars(inline, description = "")]
struct Object<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OnlyMaps<T>(std::marker::PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for OnlyMaps<T> {
            type Value = T;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_map(OnlyMaps(std::marker::PhantomData)).map(Object)
    }
}

/// Rejects a body that has `count` values and fields, if that is too many.
pub(crate) fn check_items(count: usize) -> Result<()> {
    if count <= ITEMS_MAX {
        return Ok(());
    }
    let detail = format!("the request has more than {ITEMS_MAX} values and fields");
    Err(ApiError::new(Code::TooLarge, detail).with_hint("split it into several requests in one transaction"))
}

/// Applies [`check_items`] to JSON before it is parsed, by counting the commas and objects outside strings.
pub(crate) fn check_json_items(text: &str) -> Result<()> {
    if text.len() <= 2 * ITEMS_MAX {
        return Ok(());
    }
    let items = |outside: &str| outside.bytes().filter(|byte| matches!(byte, b',' | b'{')).count();
    let mut count = 0;
    let mut rest = text;
    while let Some((outside, string)) = rest.split_once('"') {
        count += items(outside);
        rest = string;
        // The string ends at a quote that follows an even number of backslashes.
        while let Some((inside, after)) = rest.split_once('"') {
            rest = after;
            if (inside.len() - inside.trim_end_matches('\\').len()).is_multiple_of(2) {
                break;
            }
        }
    }
    check_items(count + items(rest))
}

/// Parses a JSON object.
pub(crate) fn read<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    check_json_items(text)?;
    match serde_json::from_str(text) {
        Ok(Object(body)) => Ok(body),
        Err(error) => Err(bad_request(format_args!("invalid request body: {error}"))),
    }
}

/// NULL, a number, a string, {"$blob": BASE64} or {"$real": "inf"}.
#[derive(JsonSchema)]
#[schemars(rename = "Value", extend("type" = ["null", "boolean", "number", "string", "object"]))]
pub(crate) struct SqlValue;

/// Builds a statement from SQL text and JSON arguments.
pub(crate) fn statement(sql: String, args: Option<&RawValue>) -> Result<Statement> {
    let arguments = parse_arguments(args).map_err(|error| bad_request(error.to_string()))?;
    let statement = Statement { arguments, ..Statement::new(sql) };
    check_size(&statement)?;
    Ok(statement)
}

/// Rejects a statement whose text is too long for SQLite's parser.
pub(crate) fn check_size(statement: &Statement) -> Result<()> {
    let size = statement.sql.len();
    if size <= SQL_BYTES_MAX {
        return Ok(());
    }
    let detail = format!("statement too large: {size} bytes of SQL, limit {SQL_BYTES_MAX}");
    Err(ApiError::new(Code::TooLarge, detail)
        .with_hint("pass large values as arguments, or send the statement as a script"))
}

/// Parses a query request body.
pub(crate) fn read_query(text: &str) -> Result<Statement> {
    let hint = r#"send JSON such as {"sql":"SELECT ?","args":[1]}, or send plain SQL to /script"#;
    let body: QueryBody<'_> =
        read(text).map_err(|error| if error.hint.is_none() { error.with_hint(hint) } else { error })?;
    statement(body.sql, body.args)
}

/// Builds a statement from the `sql` and `args` query parameters.
pub(crate) fn read_query_string(sql: String, args: Option<&str>) -> Result<Statement> {
    let args = args.map(serde_json::from_str).transpose();
    statement(sql, args.map_err(|error| bad_request(format!("args must be a JSON array or object: {error}")))?)
}

pub(crate) fn read_batch(text: &str) -> Result<Batch> {
    let body: BatchBody<'_> = read(text)?;
    if body.statements.is_empty() {
        return Err(bad_request("the batch has no statements"));
    }
    if body.statements.len() > STATEMENTS_MAX {
        let detail = format!("batch too large: {} statements, limit {STATEMENTS_MAX}", body.statements.len());
        return Err(ApiError::new(Code::TooLarge, detail).with_hint("split it into several batches"));
    }
    let statements = body.statements.into_iter().enumerate().map(|(index, Object(statement))| {
        batch_statement(statement).map_err(|error| ApiError { statement: u32::try_from(index).ok(), ..error })
    });
    let statements = statements.collect::<Result<_, _>>()?;
    Ok(Batch { statements, deferred_foreign_keys: body.deferred_foreign_keys, ..Batch::default() })
}

fn batch_statement(body: BatchStatement<'_>) -> Result<Statement> {
    let expect = match body.expect.map(|Object(expect)| expect) {
        None => None,
        Some(ExpectBody { rows_affected: Some(rows), rows_returned: None }) => Some(Expectation::RowsAffected(rows)),
        Some(ExpectBody { rows_affected: None, rows_returned: Some(rows) }) => Some(Expectation::RowsReturned(rows)),
        Some(ExpectBody { .. }) => {
            return Err(bad_request("expect must contain either rows_affected or rows_returned"));
        }
    };
    Ok(Statement { expect, ..statement(body.sql, body.args)? })
}

#[cfg(test)]
mod tests {
    use d3b::{Arguments, Value};

    use super::*;

    #[track_caller]
    fn check_rejected<T>(result: Result<T, ApiError>, code: Code, detail: &str) {
        let Err(error) = result else { panic!("{detail}: accepted") };
        assert_eq!(error.code, code, "{error}");
        assert!(error.detail.contains(detail), "{error}");
    }

    #[test]
    fn parses_queries() {
        let query = read_query(r#"{"sql":"SELECT ?","args":[9007199254740993]}"#).unwrap();
        assert_eq!(query.arguments, Arguments::Positional(vec![Value::Integer(9_007_199_254_740_993)]));
        assert_eq!(read_query(r#"{"sql":"SELECT 1","args":null}"#).unwrap().arguments, Arguments::default());
        assert_eq!(
            read_query_string("SELECT 1".into(), Some("[1]")).unwrap(),
            read_query(r#"{"sql":"SELECT 1","args":[1]}"#).unwrap()
        );
    }

    #[test]
    fn rejects_malformed_queries() {
        check_rejected(read_query("{"), Code::BadRequest, "EOF");
        assert!(read_query("SELECT 1").unwrap_err().hint.unwrap().contains("/script"));
        check_rejected(read_query("{}"), Code::BadRequest, "missing field `sql`");
        check_rejected(read_query(r#"{"sql":"x","arg":[]}"#), Code::BadRequest, "unknown field `arg`");
        check_rejected(read_query(r#"{"sql":"x","sql":"y"}"#), Code::BadRequest, "duplicate field");
        check_rejected(read_query(r#"{"sql":"x","args":[[1]]}"#), Code::BadRequest, "argument 1");
        check_rejected(read_query(r#"{"sql":7}"#), Code::BadRequest, "expected a string");
        check_rejected(read_query(r#"["SELECT 1"]"#), Code::BadRequest, "expected an object");
        check_rejected(read_query_string("x".into(), Some("[1")), Code::BadRequest, "args must be");
        let long = format!(r#"{{"sql":"{}"}}"#, "x".repeat(SQL_BYTES_MAX + 1));
        check_rejected(read_query(&long), Code::TooLarge, "4194305 bytes");
    }

    #[test]
    fn parses_batches() {
        let text = r#"{"statements":[{"sql":"a"},{"sql":"b","args":[1],"expect":{"rows_affected":1}}]}"#;
        let batch = read_batch(text).unwrap();
        assert_eq!(batch.statements[1].expect, Some(Expectation::RowsAffected(1)));
        assert!(!batch.deferred_foreign_keys);
    }

    #[test]
    fn rejects_malformed_batches() {
        check_rejected(read_batch(r#"{"statements":[]}"#), Code::BadRequest, "no statements");
        check_rejected(read_batch(r#"{"statements":[{"sql":"a","expect":{}}]}"#), Code::BadRequest, "either");
        check_rejected(read_batch(r#"[[{"sql":"a"}]]"#), Code::BadRequest, "expected an object");
        check_rejected(read_batch(r#"{"statements":[["a"]]}"#), Code::BadRequest, "expected an object");
        let listed = r#"{"statements":[{"sql":"a","expect":[1,null]}]}"#;
        check_rejected(read_batch(listed), Code::BadRequest, "expected an object");
        let many = format!(r#"{{"statements":[{}]}}"#, vec![r#"{"sql":"a"}"#; STATEMENTS_MAX + 1].join(","));
        check_rejected(read_batch(&many), Code::TooLarge, "200001 statements");
        let error = read_batch(r#"{"statements":[{"sql":"a"},{"sql":"b","args":{"n":1}}]}"#).unwrap_err();
        assert_eq!(error.statement, Some(1));
    }
}
