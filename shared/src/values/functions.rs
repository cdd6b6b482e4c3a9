//! The Hrana extension for user-defined functions, which run in the client.
//!
//! A statement declares the client's functions in [`Functions`]. If it makes calls for which it has no result, it has no
//! effect and fails with [`RESULTS_MISSING`] and [`MissingResults`]. The client evaluates the calls and sends the statement
//! again with all results so far. Each attempt is a round.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ids::hex::hex_id;
use crate::json::Shallow;
use crate::{ApiError, Code, Value};

/// The Hrana error code of an incomplete round. The error object also has the members of [`MissingResults`].
pub const RESULTS_MISSING: &str = "FUNCTION_RESULTS_MISSING";

hex_id! {
    /// Identifies a call in all rounds of a statement. It is a digest of the function, the arguments and, unless the function
    /// is deterministic, the number of earlier calls with the same arguments.
    CallId, 16, "call ID"
}

/// The `functions` member of a Hrana statement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Functions {
    /// The client's functions. They take precedence over built-in functions.
    pub declared: Vec<Declaration>,
    /// The results of all earlier rounds.
    #[serde(default)]
    pub results: Vec<CallResult>,
    /// The [`MissingResults::context`] of the previous round, or `None` in the first round.
    #[serde(default)]
    pub context: Option<String>,
}

/// A function that the client implements.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The name, which is case-insensitive.
    pub name: String,
    /// The number of arguments, or -1 for any number.
    pub arity: i32,
    /// Whether it is an aggregate function. These can also be used as window functions.
    #[serde(default)]
    pub aggregate: bool,
    /// Whether equal arguments give equal results, so that one result serves all such calls.
    #[serde(default)]
    pub deterministic: bool,
}

impl CallId {
    /// Returns the ID of a function's first call with these arguments.
    #[must_use]
    pub fn first(function: usize, rows: &[Vec<CallValue>]) -> CallId {
        let bytes = postcard::to_vec(&(function, rows)).expect("serializing to a Vec cannot fail");
        CallId(crate::Digest::of(&bytes).truncated())
    }

    /// Returns the ID of the call that follows `count` equal ones, of which this is the first.
    #[must_use]
    pub fn after(self, count: u64) -> CallId {
        CallId(u128::from_be_bytes(self.0).wrapping_add(count.into()).to_be_bytes())
    }
}

/// What replicas need to run a statement without its client.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StepFunctions {
    /// The client's functions.
    pub declared: Vec<Declaration>,
    /// The results of their calls.
    pub results: Vec<CallResult>,
    /// The stream's `PRAGMA case_sensitive_like`.
    pub case_sensitive_like: bool,
}

impl StepFunctions {
    /// Returns the approximate memory size, in bytes.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let result = |result: &CallResult| match &result.outcome {
            CallOutcome::Value(value) => value.0.as_ref().size(),
            CallOutcome::Error { message, .. } => message.len(),
        };
        self.declared.iter().map(|it| size_of_val(it) + it.name.len()).sum::<usize>()
            + self.results.iter().map(|it| size_of_val(it) + result(it)).sum::<usize>()
    }
}

/// Returns the approximate memory size of one row of arguments, in bytes.
#[must_use]
pub fn row_size(row: &[CallValue]) -> usize {
    32 + row.iter().map(|value| size_of_val(value) + value.0.as_ref().size()).sum::<usize>()
}

/// How one run of a statement has ended, unless it failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Round<T> {
    /// The statement has run, with this result.
    Complete(T),
    /// The statement has had no effect, and must run again with the results of these calls.
    Incomplete(MissingResults),
}

impl<T> Round<T> {
    /// Returns the result of a statement that has declared no functions.
    ///
    /// # Errors
    ///
    /// Returns `internal` if the round is incomplete nonetheless.
    pub fn complete(self) -> Result<T, ApiError> {
        match self {
            Round::Complete(result) => Ok(result),
            Round::Incomplete(_) => Err(ApiError::new(Code::Internal, "a statement called an undeclared function")),
        }
    }
}

/// The calls that the client must evaluate before the next round.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MissingResults {
    /// The calls, in execution order. Never empty.
    pub calls: Vec<Call>,
    /// An opaque value to send in the next round. It preserves the statement's time and random values.
    pub context: String,
}

/// A call without a result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Call {
    /// The ID to send with the result.
    pub id: CallId,
    /// An index into [`Functions::declared`].
    pub function: usize,
    /// The arguments: one row for a scalar function, or the rows of a group or window frame, possibly none.
    pub rows: Vec<Vec<CallValue>>,
}

/// The result of a [`Call`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CallResult {
    /// The call's ID.
    pub call: CallId,
    /// What the function returned.
    pub outcome: CallOutcome,
}

/// What a function returned.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallOutcome {
    /// A value.
    Value(CallValue),
    /// An error. The statement fails with it only if the final round makes this call.
    Error {
        /// The message, as for `sqlite3_result_error`.
        message: String,
        /// SQLite's extended result code, usually 1 (`SQLITE_ERROR`).
        code: i32,
    },
}

/// An argument or result. In JSON it is a Hrana value, except that an infinite float has the value `"inf"` or `"-inf"`, and
/// that text has `base64` instead of a value if it is not valid UTF-8.
#[derive(Debug, Clone, PartialEq)]
pub struct CallValue(pub Value);

/// The JSON form of a [`CallValue`].
#[derive(Serialize, Deserialize)]
struct Tagged {
    r#type: Kind,
    #[serde(default, skip_serializing_if = "Shallow::is_null")]
    value: Shallow,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Null,
    Integer,
    Float,
    Text,
    Blob,
}

impl Serialize for CallValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return self.0.serialize(serializer);
        }
        let tagged = |r#type, value| Tagged { r#type, value: Shallow(value), base64: None };
        let binary = |kind, bytes: &[u8]| Tagged {
            base64: Some(STANDARD_NO_PAD.encode(bytes)),
            ..tagged(kind, serde_json::Value::Null)
        };
        let tagged = match &self.0 {
            Value::Null => tagged(Kind::Null, serde_json::Value::Null),
            Value::Integer(integer) => tagged(Kind::Integer, integer.to_string().into()),
            Value::Real(real) if real.is_finite() => tagged(Kind::Float, (*real).into()),
            Value::Real(real) => tagged(Kind::Float, real.to_string().into()),
            Value::Text(text) => tagged(Kind::Text, text.as_str().into()),
            Value::RawText(bytes) => binary(Kind::Text, bytes),
            Value::Blob(bytes) => binary(Kind::Blob, bytes),
        };
        tagged.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CallValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<CallValue, D::Error> {
        if !deserializer.is_human_readable() {
            return Value::deserialize(deserializer).map(CallValue);
        }
        let Tagged { r#type, value: Shallow(value), base64 } = Tagged::deserialize(deserializer)?;
        let value = match (r#type, value) {
            (Kind::Null, _) => Some(Value::Null),
            (Kind::Integer, serde_json::Value::String(text)) => {
                let invalid = |_| D::Error::custom(format!("{text:?} is not a 64-bit integer"));
                Some(Value::Integer(text.parse().map_err(invalid)?))
            }
            (Kind::Integer, number) => number.as_i64().map(Value::Integer),
            (Kind::Float, serde_json::Value::String(text)) => match text.as_str() {
                "inf" => Some(Value::Real(f64::INFINITY)),
                "-inf" => Some(Value::Real(f64::NEG_INFINITY)),
                // As in SQLite.
                "NaN" => Some(Value::Null),
                _ => None,
            },
            (Kind::Float, number) => number.as_f64().map(Value::Real),
            (Kind::Text, serde_json::Value::String(text)) => Some(Value::Text(text)),
            (Kind::Text, _) => {
                base64.as_deref().map(decode_blob).transpose().map_err(D::Error::custom)?.map(Value::text)
            }
            (Kind::Blob, _) => {
                let text = base64.ok_or_else(|| D::Error::custom("the blob is missing the field base64"))?;
                Some(Value::Blob(decode_blob(&text).map_err(D::Error::custom)?))
            }
        };
        value.map(CallValue).ok_or_else(|| D::Error::custom("the value does not match its declared type"))
    }
}

/// Decodes the base64 of a Hrana blob. Clients send it with and without padding.
///
/// # Errors
///
/// Returns `bad-request` for invalid base64.
pub fn decode_blob(text: &str) -> Result<Vec<u8>, ApiError> {
    let invalid = |error| ApiError::new(Code::BadRequest, format!("invalid base64 in blob: {error}"));
    STANDARD_NO_PAD.decode(text.trim_end_matches('=')).map_err(invalid)
}
