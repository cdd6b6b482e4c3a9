//! Hrana request types. Unknown fields are ignored, as the specification requires.

use d3b::functions::CallValue;
use d3b::{ApiError, Code};
use serde::Deserialize;

use crate::{Result, bad_request};

/// Maximum number of steps in a batch, or of requests in a pipeline.
pub(super) const STEPS_MAX: usize = crate::api::statement::STATEMENTS_MAX;

/// Pipeline request and response types, with their protobuf field numbers.
pub(super) fn request_types() -> impl Iterator<Item = (u32, &'static str)> {
    (1..).zip(["close", "execute", "batch", "sequence", "describe", "store_sql", "close_sql", "get_autocommit"])
}

pub(super) fn tag_of(request_type: &str) -> Option<u32> {
    request_types().find(|(_, name)| *name == request_type).map(|(tag, _)| tag)
}

pub(super) fn check_count(what: &str, count: usize) -> Result<()> {
    if count <= STEPS_MAX {
        return Ok(());
    }
    Err(ApiError::new(Code::TooLarge, format!("too many {what}: {count} exceeds the limit of {STEPS_MAX}")))
}

pub(super) fn missing(part: &str, member: &str) -> ApiError {
    bad_request(format!("{part} requires {member}"))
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
#[derive(Debug, Default, Deserialize)]
pub(super) struct CursorBody {
    pub baton: Option<String>,
    /// An extension for the drop-in library: PRAGMAs that assign session settings before the batch runs.
    pub settings: Option<String>,
    /// Likewise: whether a deferred `BEGIN` runs after those.
    #[serde(default)]
    pub begin: bool,
    /// Likewise: the rules of the program's time zone, in base64.
    pub time_zone: Option<String>,
    pub batch: HranaBatch,
}

/// A request on a stream. Which fields are set depends on its type.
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
    pub args: Option<Vec<CallValue>>,
    pub named_args: Option<Vec<NamedArgument>>,
    pub want_rows: Option<bool>,
    pub functions: Option<Box<d3b::functions::Functions>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct NamedArgument {
    pub name: String,
    pub value: CallValue,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct HranaBatch {
    pub steps: Vec<BatchStep>,
}

#[derive(Debug, Deserialize)]
pub(super) struct BatchStep {
    pub condition: Option<Condition>,
    pub stmt: Stmt,
}

/// The condition under which a batch step runs. The parsers limit the nesting depth.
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
        let step = step.ok_or("the condition is missing the field step");
        let conds = conds.ok_or("the condition is missing the field conds");
        match r#type {
            ConditionKind::Ok => step.map(Condition::Ok),
            ConditionKind::Error => step.map(Condition::Error),
            ConditionKind::Not => cond.map(Condition::Not).ok_or("the condition is missing the field cond"),
            ConditionKind::And => conds.map(Condition::And),
            ConditionKind::Or => conds.map(Condition::Or),
            ConditionKind::IsAutocommit => Ok(Condition::IsAutocommit),
        }
    }
}
