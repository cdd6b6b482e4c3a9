//! The requests of the protocol. Members that are not known here are ignored, as the specification demands.

use base64::Engine as _;
use base64::alphabet;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use d3b::{ApiError, Code, Value};
use serde::Deserialize;

/// The most steps of a batch, and requests of a pipeline.
pub(super) const STEPS_MAX: usize = 10_000;

/// The types of the requests of a pipeline, and of their responses, with their tags in protobuf.
pub(super) fn request_types() -> impl Iterator<Item = (u32, &'static str)> {
    (1..).zip(["close", "execute", "batch", "sequence", "describe", "store_sql", "close_sql", "get_autocommit"])
}

pub(super) fn tag_of(request_type: &str) -> Option<u32> {
    request_types().find(|(_, name)| *name == request_type).map(|(tag, _)| tag)
}

pub(super) fn check_count(what: &str, count: usize) -> Result<(), ApiError> {
    if count <= STEPS_MAX {
        return Ok(());
    }
    Err(ApiError::new(Code::TooLarge, format!("{count} {what} are more than {STEPS_MAX}")))
}

pub(super) fn missing(part: &str, member: &str) -> ApiError {
    ApiError::new(Code::BadRequest, format!("{part} needs {member}"))
}

/// The body of `pipeline`.
#[derive(Debug, Deserialize)]
pub(super) struct Pipeline {
    pub baton: Option<String>,
    pub requests: Vec<HranaRequest>,
}

/// The body of `execute` in Hrana 1.
#[derive(Debug, Deserialize)]
pub(super) struct ExecuteBody {
    pub stmt: Stmt,
}

/// The body of `cursor`, and of `batch` in Hrana 1.
#[derive(Debug, Deserialize)]
pub(super) struct CursorBody {
    pub baton: Option<String>,
    pub batch: HranaBatch,
}

/// A request on a stream. Its type says which members it has.
#[derive(Debug, Default, Deserialize)]
pub(super) struct HranaRequest {
    pub r#type: String,
    pub stmt: Option<Stmt>,
    pub batch: Option<HranaBatch>,
    pub sql: Option<String>,
    pub sql_id: Option<i32>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Stmt {
    pub sql: Option<String>,
    pub sql_id: Option<i32>,
    pub args: Option<Vec<Argument>>,
    pub named_args: Option<Vec<NamedArgument>>,
    pub want_rows: Option<bool>,
}

#[derive(Debug, Deserialize)]
pub(super) struct NamedArgument {
    pub name: String,
    pub value: Argument,
}

#[derive(Debug, Deserialize)]
pub(super) struct HranaBatch {
    pub steps: Vec<BatchStep>,
}

#[derive(Debug, Deserialize)]
pub(super) struct BatchStep {
    pub condition: Option<Condition>,
    pub stmt: Stmt,
}

/// When a step of a batch runs. The parsers bound how deep conditions are nested.
#[derive(Debug, Deserialize)]
#[serde(try_from = "ConditionBody")]
pub(super) enum Condition {
    Ok(usize),
    Error(usize),
    Not(Box<Condition>),
    And(Vec<Condition>),
    Or(Vec<Condition>),
    IsAutocommit,
}

#[derive(Deserialize)]
struct ConditionBody {
    r#type: ConditionKind,
    step: Option<usize>,
    cond: Option<Box<Condition>>,
    conds: Option<Vec<Condition>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ConditionKind {
    Ok,
    Error,
    Not,
    And,
    Or,
    IsAutocommit,
}

impl TryFrom<ConditionBody> for Condition {
    type Error = &'static str;

    fn try_from(body: ConditionBody) -> Result<Condition, &'static str> {
        let ConditionBody { r#type, step, cond, conds } = body;
        let step = step.ok_or("the condition needs a step");
        let conds = conds.ok_or("the condition needs conds");
        match r#type {
            ConditionKind::Ok => step.map(Condition::Ok),
            ConditionKind::Error => step.map(Condition::Error),
            ConditionKind::Not => cond.map(Condition::Not).ok_or("the condition needs a cond"),
            ConditionKind::And => conds.map(Condition::And),
            ConditionKind::Or => conds.map(Condition::Or),
            ConditionKind::IsAutocommit => Ok(Condition::IsAutocommit),
        }
    }
}

/// An SQL value.
#[derive(Debug, Deserialize)]
#[serde(try_from = "ValueBody")]
pub(super) struct Argument(pub Value);

#[derive(Deserialize)]
struct ValueBody {
    r#type: ValueKind,
    value: Option<Scalar>,
    base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ValueKind {
    Null,
    Integer,
    Float,
    Text,
    Blob,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Scalar {
    Text(String),
    Integer(i64),
    Real(f64),
}

/// Clients send base64 with and without padding.
pub(super) const BASE64: GeneralPurpose = {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    GeneralPurpose::new(&alphabet::STANDARD, config)
};

impl TryFrom<ValueBody> for Argument {
    type Error = String;

    fn try_from(body: ValueBody) -> Result<Argument, String> {
        Ok(Argument(match (body.r#type, body.value) {
            (ValueKind::Null, _) => Value::Null,
            (ValueKind::Integer, Some(Scalar::Integer(integer))) => Value::Integer(integer),
            (ValueKind::Integer, Some(Scalar::Text(text))) => {
                Value::Integer(text.parse().map_err(|_| format!("{text:?} is not an integer of 64 bits"))?)
            }
            (ValueKind::Float, Some(Scalar::Real(real))) => Value::Real(real),
            #[expect(clippy::cast_precision_loss, reason = "the client calls it a float")]
            (ValueKind::Float, Some(Scalar::Integer(integer))) => Value::Real(integer as f64),
            (ValueKind::Text, Some(Scalar::Text(text))) => Value::Text(text),
            (ValueKind::Blob, _) => {
                let text = body.base64.ok_or("a blob needs base64")?;
                Value::Blob(BASE64.decode(text).map_err(|error| format!("the blob is not base64: {error}"))?)
            }
            (ValueKind::Integer | ValueKind::Float | ValueKind::Text, _) => {
                return Err("the value does not have the form of its type".to_owned());
            }
        }))
    }
}
