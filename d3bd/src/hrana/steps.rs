//! Runs a list of conditional statements in order. Pipelines, batches and sequences all reduce to such steps.
//!
//! Clients send most transactions in a single request: BEGIN, statements that each depend on the previous one
//! succeeding, and COMMIT. Such a run is executed as one replicated operation. Only transactions that span requests
//! need to be interactive.

use d3b::functions::{Functions, MissingResults, Round};
use d3b::session::{Flag, Setting};
use d3b::sql::{StatementInfo, TransactionControl};
use d3b::{ApiError, Code, Effect, Rejection, ResultParts, Statement};

use super::error::is_rejection;
use super::protocol::{Condition, HranaBatch, Stmt, check_count};
use super::stream::{Encoding, Stream};
use crate::encode::dialect::Dialect;
use crate::encode::hrana_error::Error;
use crate::{Result, bad_request};

/// A statement with its condition.
#[derive(Debug)]
pub(super) struct Step {
    pub condition: Option<Condition>,
    /// An error if the statement cannot be run at all, for example because arguments are missing.
    pub statement: Result<Statement>,
    pub shown: ResultParts,
    pub functions: Option<Functions>,
}

impl Step {
    pub fn new(condition: Option<Condition>, statement: Result<Statement>, shown: ResultParts) -> Step {
        Step { condition, statement, shown, functions: None }
    }

    fn info(&self) -> Option<&StatementInfo> {
        self.statement.as_ref().ok().map(|statement| statement.sql.info())
    }

    pub fn control(&self) -> Option<&TransactionControl> {
        self.info()?.control()
    }

    fn creates_temporary(&self) -> bool {
        self.info().is_some_and(StatementInfo::creates_temporary)
    }

    /// Whether the statement behaves the same in a batch as on the stream.
    fn fits_batch(&self) -> bool {
        // A batch is one transaction, which is as long as this flag lasts.
        let has_no_state = |info| matches!(Setting::of(info), None | Some(Setting::Flag(Flag::DeferForeignKeys)));
        self.functions.is_none()
            && !self.creates_temporary()
            && self.info().is_some_and(|info| has_no_state(info) && !info.is_local())
    }

    /// Whether the step should run, given the outcomes so far.
    pub fn should_run(&self, outcomes: &[HranaOutcome], stream: &Stream) -> bool {
        self.condition_holds(&|step| status(outcomes, step), stream.is_autocommit())
    }

    /// Evaluates the condition, using `status_of` to look up other steps.
    fn condition_holds(&self, status_of: &dyn Fn(usize) -> StepStatus, autocommit: bool) -> bool {
        self.condition.as_ref().is_none_or(|condition| holds(condition, status_of, autocommit))
    }
}

/// Checks the length of a list of steps, and reserves memory for them and their outcomes. They are much larger than their text.
pub(super) fn admit(stream: &mut Stream, what: &str, count: usize) -> Result<()> {
    check_count(what, count)?;
    stream.step_memory.grow(count * size_of::<(Step, HranaOutcome)>())
}

pub(super) async fn from_batch(stream: &mut Stream, batch: HranaBatch) -> Result<Vec<Step>> {
    admit(stream, "steps", batch.steps.len())?;
    let mut steps = Vec::with_capacity(batch.steps.len());
    for step in batch.steps {
        steps.push(from_stmt(stream, step.condition, step.stmt).await);
    }
    Ok(steps)
}

pub(super) async fn from_stmt(stream: &mut Stream, condition: Option<Condition>, mut stmt: Stmt) -> Step {
    stream.cooperate().await;
    let shown = ResultParts { rows: stmt.want_rows.unwrap_or(true), summary: true };
    let functions =
        stmt.functions.take().map(|functions| *functions).filter(|functions| !functions.declared.is_empty());
    let statement = functions.as_ref().map_or(Ok(()), check_functions).and_then(|()| stream.statement(stmt));
    Step { functions, ..Step::new(condition, statement, shown) }
}

fn check_functions(functions: &Functions) -> Result<()> {
    const DECLARED_MAX: usize = 256;
    const RESULTS_MAX: usize = 500_000;
    if functions.declared.len() > DECLARED_MAX || functions.results.len() > RESULTS_MAX {
        let detail =
            format!("a statement can have at most {DECLARED_MAX} functions and {RESULTS_MAX} function results");
        return Err(ApiError::new(Code::TooLarge, detail).with_hint("apply the functions to fewer rows at a time"));
    }
    for it in &functions.declared {
        if !(1..=255).contains(&it.name.len()) || it.name.contains('\0') || !(-1..=1000).contains(&it.arity) {
            let detail = format!("invalid function {:?} with arity {}", d3b::truncate_bytes(&it.name, 64), it.arity);
            return Err(bad_request(detail).with_hint("a name has 1 to 255 bytes, and the arity is -1 to 1000"));
        }
    }
    Ok(())
}

/// The outcome of a step.
#[derive(Debug)]
pub(super) enum HranaOutcome {
    Skipped,
    /// The encoded result.
    Done(Vec<u8>),
    /// The statement needs the results of the client's functions.
    Incomplete(MissingResults),
    Failed(ApiError),
}

impl HranaOutcome {
    /// Converts the outcome of an unconditional step into a result.
    ///
    /// # Errors
    ///
    /// Fails if the step failed or was skipped.
    pub fn into_result(self, dialect: Dialect) -> Result<Vec<u8>, Error> {
        match self {
            HranaOutcome::Done(result) => Ok(result),
            other => Err(other
                .error(dialect)
                .unwrap_or_else(|| Error::new(&bad_request("the statement was not run"), dialect))),
        }
    }

    /// The error that the client receives, if any.
    pub fn error(&self, dialect: Dialect) -> Option<Error> {
        match self {
            HranaOutcome::Failed(error) => Some(Error::new(error, dialect)),
            HranaOutcome::Incomplete(missing) => Some(Error::incomplete(missing.clone())),
            HranaOutcome::Done(_) | HranaOutcome::Skipped => None,
        }
    }
}

/// The status of a step, as seen by conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepStatus {
    Ok,
    Error,
    /// Skipped or not yet run.
    None,
}

fn holds(condition: &Condition, status_of: &dyn Fn(usize) -> StepStatus, autocommit: bool) -> bool {
    match condition {
        Condition::Ok(step) => status_of(*step) == StepStatus::Ok,
        Condition::Error(step) => status_of(*step) == StepStatus::Error,
        Condition::Not(condition) => !holds(condition, status_of, autocommit),
        Condition::And(conditions) => conditions.iter().all(|condition| holds(condition, status_of, autocommit)),
        Condition::Or(conditions) => conditions.iter().any(|condition| holds(condition, status_of, autocommit)),
        Condition::IsAutocommit => autocommit,
    }
}

fn status(outcomes: &[HranaOutcome], step: usize) -> StepStatus {
    match outcomes.get(step) {
        Some(HranaOutcome::Done(_)) => StepStatus::Ok,
        Some(HranaOutcome::Failed(_) | HranaOutcome::Incomplete(_)) => StepStatus::Error,
        Some(HranaOutcome::Skipped) | None => StepStatus::None,
    }
}

/// Like [`status`], assuming that the steps before `end` that have no outcome yet succeed.
fn assumed_status(outcomes: &[HranaOutcome], end: usize, step: usize) -> StepStatus {
    if (outcomes.len()..end).contains(&step) { StepStatus::Ok } else { status(outcomes, step) }
}

/// Runs all steps and returns one outcome per step.
pub(super) async fn run(stream: &mut Stream, steps: &[Step], encoding: Encoding) -> Vec<HranaOutcome> {
    resume(stream, steps, encoding, Vec::with_capacity(steps.len())).await
}

/// Runs the steps that have no outcome yet.
pub(super) async fn resume(
    stream: &mut Stream,
    steps: &[Step],
    encoding: Encoding,
    mut outcomes: Vec<HranaOutcome>,
) -> Vec<HranaOutcome> {
    while let Some(step) = steps.get(outcomes.len()) {
        stream.cooperate().await;
        if !step.should_run(&outcomes, stream) {
            outcomes.push(HranaOutcome::Skipped);
            continue;
        }
        stream.pace().await;
        if stream.is_autocommit()
            && stream.is_plain()
            && let Some(commit) = commit_of(steps, &outcomes)
            && Box::pin(run_as_one_operation(stream, steps, commit, encoding, &mut outcomes)).await
        {
            continue;
        }
        let is_last = stream.is_ending && outcomes.len() + 1 == steps.len();
        let result = match &step.statement {
            Ok(_) if is_last && step.creates_temporary() => Err(Rejection::vanishing_temporary().into()),
            Ok(statement) => {
                let form = encoding.form(outcomes.len(), step.shown);
                stream.run(statement.clone(), step.functions.as_ref(), form).await
            }
            Err(error) => Err(error.clone()),
        };
        outcomes.push(match result {
            Ok(Round::Complete(result)) => HranaOutcome::Done(result),
            Ok(Round::Incomplete(missing)) => HranaOutcome::Incomplete(missing),
            Err(error) => HranaOutcome::Failed(stream.count_error(error)),
        });
    }
    outcomes
}

/// If the next step is BEGIN, returns the index of its COMMIT. The steps in between must all be ordinary statements
/// that run as long as none fails.
fn commit_of(steps: &[Step], outcomes: &[HranaOutcome]) -> Option<usize> {
    let begin = outcomes.len();
    if !matches!(steps[begin].control(), Some(TransactionControl::Begin(_))) {
        return None;
    }
    for (at, step) in steps.iter().enumerate().skip(begin + 1) {
        if !step.fits_batch() || !step.condition_holds(&|step| assumed_status(outcomes, at, step), false) {
            return None;
        }
        match step.control() {
            None => {}
            Some(TransactionControl::Commit) => return Some(at),
            Some(_) => return None,
        }
    }
    None
}

/// Runs the steps from BEGIN to COMMIT as one operation. Returns false, with no effect, if the steps must be run
/// individually, for example because a statement was rejected and the client would not roll back next.
async fn run_as_one_operation(
    stream: &mut Stream,
    steps: &[Step],
    commit: usize,
    encoding: Encoding,
    outcomes: &mut Vec<HranaOutcome>,
) -> bool {
    let begin = outcomes.len();
    let first = begin + 1;
    let statements = steps[first..commit].iter().filter_map(|step| step.statement.as_ref().ok().cloned());
    let mut statements: Vec<Statement> = statements.collect();
    let form = |at: usize| encoding.form(at, steps[at].shown);
    let empty = |stream: &mut Stream, at: usize| HranaOutcome::Done(stream.encode_empty(form(at)));
    let results: Result<Vec<Vec<u8>>> = match statements.len() {
        0 => Ok(Vec::new()),
        // A read needs no log entry, and `PRAGMA optimize` rarely does.
        1 if let info = statements[0].sql.info()
            && (!info.may_write() || info.optimizes())
            && Setting::of(info).is_none() =>
        {
            let result = stream.run(statements.remove(0), None, form(first)).await.and_then(Round::complete);
            result.map(|result| vec![result]).map_err(|error| ApiError { statement: Some(0), ..error })
        }
        // A reader cannot add to the log, but its transaction can read one snapshot.
        _ if !stream.may_write() && statements.iter().all(|it| !it.sql.info().may_write()) => return false,
        _ => {
            async {
                let mut encoded = Vec::new();
                for result in stream.write(statements, false).await? {
                    stream.cooperate().await;
                    encoded.push(stream.encode(result, form(first + encoded.len())).await);
                }
                Ok(encoded)
            }
            .await
        }
    };
    let error = match results {
        Ok(results) => {
            outcomes.push(empty(stream, begin));
            outcomes.extend(results.into_iter().map(HranaOutcome::Done));
            outcomes.push(empty(stream, commit));
            return true;
        }
        Err(error) => error,
    };
    if !is_rejection(&error) {
        // The outcome is unknown for every step.
        outcomes.extend((begin..=commit).map(|_| HranaOutcome::Failed(stream.count_error(error.clone()))));
        return true;
    }
    // SQLite has ended the transaction, which changes what the remaining steps do.
    if error.effect == Effect::RolledBack {
        return false;
    }
    // An error without a statement index comes from COMMIT.
    let failed = error.statement.map_or(commit, |statement| first + statement as usize);
    let status_of = |step| if step == failed { StepStatus::Error } else { assumed_status(outcomes, failed, step) };
    let next = (failed + 1..steps.len()).find(|step| steps[*step].condition_holds(&status_of, false));
    let Some(rollback) = next.filter(|step| steps[*step].control() == Some(&TransactionControl::Rollback)) else {
        return false;
    };
    // The steps before the failure are rolled back, so the client does not need their results.
    stream.follow_error(&error);
    outcomes.extend((begin..failed).map(|step| empty(stream, step)));
    outcomes.push(HranaOutcome::Failed(stream.count_error(error)));
    outcomes.extend((failed + 1..rollback).map(|_| HranaOutcome::Skipped));
    outcomes.push(empty(stream, rollback));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(sql: &str, condition: Option<&str>) -> Step {
        let condition = condition.map(|json| serde_json::from_str(json).unwrap());
        let statement = Statement::new(sql);
        Step::new(condition, Ok(statement), ResultParts::ALL)
    }

    /// Builds steps as clients do: each is conditional on the previous one succeeding.
    fn chain(texts: &[&str]) -> Vec<Step> {
        let condition = |at: usize| {
            let ok = format!(r#"{{"type":"ok","step":{}}}"#, at.wrapping_sub(1));
            let open = r#"{"type":"not","cond":{"type":"is_autocommit"}}"#;
            (at > 0).then(|| format!(r#"{{"type":"and","conds":[{ok},{open}]}}"#))
        };
        texts.iter().enumerate().map(|(at, sql)| step(sql, condition(at).as_deref())).collect()
    }

    #[test]
    fn detects_single_request_transaction() {
        assert_eq!(commit_of(&chain(&["BEGIN", "a", "b", "COMMIT", "ROLLBACK"]), &[]), Some(3));
        assert_eq!(commit_of(&[step("BEGIN", None), step("a", None), step("END", None)], &[]), Some(2));
        assert_eq!(commit_of(&chain(&["BEGIN", "COMMIT"]), &[]), Some(1));
        for texts in [
            &["a", "COMMIT"][..],
            &["BEGIN", "a"],
            &["BEGIN", "SAVEPOINT a", "COMMIT"],
            &["BEGIN", "BEGIN", "COMMIT"],
            &["BEGIN", "a", "ROLLBACK"],
        ] {
            assert_eq!(commit_of(&chain(texts), &[]), None, "{texts:?}");
        }
        let on_error = step("a", Some(r#"{"type":"error","step":0}"#));
        assert_eq!(commit_of(&[step("BEGIN", None), on_error, step("COMMIT", None)], &[]), None);
    }

    #[test]
    fn evaluates_conditions() {
        let outcomes = [HranaOutcome::Done(Vec::new()), HranaOutcome::Failed(bad_request("")), HranaOutcome::Skipped];
        let check = |json: &str, expected: bool| {
            let due = step("a", Some(json)).condition_holds(&|step| status(&outcomes, step), true);
            assert_eq!(due, expected, "{json}");
        };
        check(r#"{"type":"ok","step":0}"#, true);
        check(r#"{"type":"error","step":0}"#, false);
        check(r#"{"type":"error","step":1}"#, true);
        check(r#"{"type":"ok","step":2}"#, false);
        check(r#"{"type":"error","step":2}"#, false);
        check(r#"{"type":"ok","step":9}"#, false);
        check(r#"{"type":"is_autocommit"}"#, true);
        check(r#"{"type":"not","cond":{"type":"ok","step":0}}"#, false);
        check(r#"{"type":"and","conds":[]}"#, true);
        check(r#"{"type":"or","conds":[]}"#, false);
        check(r#"{"type":"or","conds":[{"type":"ok","step":1},{"type":"ok","step":0}]}"#, true);
    }
}
