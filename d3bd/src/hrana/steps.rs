//! Runs statements in order, each under its condition. A pipeline, a batch and a sequence are such steps.
//!
//! Clients send most transactions in one request: BEGIN, statements that each run only if the one before succeeded,
//! COMMIT. Such a run of steps is one operation, and as fast as one. Only a transaction that waits for its client has to
//! be an interactive one.

use d3b::{ApiError, Code, Shown, Statement, StatementResult};

use super::control::Control;
use super::problem::is_refusal;
use super::protocol::{Condition, HranaBatch, Stmt, check_count};
use super::stream::{Encoding, Stream};

/// A statement with its condition.
#[derive(Debug)]
pub(super) struct Step {
    pub condition: Option<Condition>,
    /// The problem is that of a statement which cannot be run, such as one with too few arguments.
    pub statement: Result<Statement, ApiError>,
    pub control: Option<Control>,
    pub shown: Shown,
}

impl Step {
    pub fn new(condition: Option<Condition>, statement: Result<Statement, ApiError>, shown: Shown) -> Step {
        let control = statement.as_ref().ok().and_then(|statement| Control::of(&statement.sql));
        Step { condition, statement, control, shown }
    }

    /// Whether the step runs after these outcomes.
    pub fn follows(&self, outcomes: &[HranaOutcome], stream: &Stream) -> bool {
        self.is_due(&|step| end(outcomes, step), stream.is_autocommit())
    }

    /// Whether the step runs, after steps with these ends.
    fn is_due(&self, end_of: &dyn Fn(usize) -> StepEnd, autocommit: bool) -> bool {
        self.condition.as_ref().is_none_or(|condition| holds(condition, end_of, autocommit))
    }
}

pub(super) fn of_batch(stream: &mut Stream, batch: HranaBatch) -> Result<Vec<Step>, ApiError> {
    check_count("steps", batch.steps.len())?;
    Ok(batch.steps.into_iter().map(|step| of_stmt(stream, step.condition, step.stmt)).collect())
}

pub(super) fn of_stmt(stream: &mut Stream, condition: Option<Condition>, stmt: Stmt) -> Step {
    let shown = Shown { rows: stmt.want_rows.unwrap_or(true), summary: true };
    Step::new(condition, stream.statement(stmt), shown)
}

/// What has become of a step.
#[derive(Debug)]
pub(super) enum HranaOutcome {
    Skipped,
    /// The encoded result.
    Done(Vec<u8>),
    Failed(ApiError),
}

impl HranaOutcome {
    /// The result of a step without a condition.
    pub fn into_result(self) -> Result<Vec<u8>, ApiError> {
        match self {
            HranaOutcome::Done(result) => Ok(result),
            HranaOutcome::Failed(problem) => Err(problem),
            HranaOutcome::Skipped => Err(ApiError::new(Code::BadRequest, "the statement was not run")),
        }
    }

    pub fn problem(&self) -> Option<&ApiError> {
        if let HranaOutcome::Failed(problem) = self { Some(problem) } else { None }
    }
}

/// What conditions ask about a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepEnd {
    Ok,
    Error,
    /// It was skipped, or comes later.
    None,
}

fn holds(condition: &Condition, end_of: &dyn Fn(usize) -> StepEnd, autocommit: bool) -> bool {
    match condition {
        Condition::Ok(step) => end_of(*step) == StepEnd::Ok,
        Condition::Error(step) => end_of(*step) == StepEnd::Error,
        Condition::Not(condition) => !holds(condition, end_of, autocommit),
        Condition::And(conditions) => conditions.iter().all(|condition| holds(condition, end_of, autocommit)),
        Condition::Or(conditions) => conditions.iter().any(|condition| holds(condition, end_of, autocommit)),
        Condition::IsAutocommit => autocommit,
    }
}

fn end(outcomes: &[HranaOutcome], step: usize) -> StepEnd {
    match outcomes.get(step) {
        Some(HranaOutcome::Done(_)) => StepEnd::Ok,
        Some(HranaOutcome::Failed(_)) => StepEnd::Error,
        Some(HranaOutcome::Skipped) | None => StepEnd::None,
    }
}

/// Runs all steps. There is one outcome for each.
pub(super) async fn run(stream: &mut Stream, steps: &[Step], encoding: Encoding) -> Vec<HranaOutcome> {
    go_on(stream, steps, encoding, Vec::with_capacity(steps.len())).await
}

/// Runs the steps that have no outcome yet.
pub(super) async fn go_on(
    stream: &mut Stream,
    steps: &[Step],
    encoding: Encoding,
    mut outcomes: Vec<HranaOutcome>,
) -> Vec<HranaOutcome> {
    while let Some(step) = steps.get(outcomes.len()) {
        if !step.follows(&outcomes, stream) {
            outcomes.push(HranaOutcome::Skipped);
            continue;
        }
        if stream.is_autocommit()
            && stream.has_usual_pragmas()
            && let Some(commit) = commit_of(steps, &outcomes)
            && Box::pin(run_at_once(stream, steps, commit, encoding, &mut outcomes)).await
        {
            continue;
        }
        let result = match &step.statement {
            Ok(statement) => {
                let form = encoding.form(outcomes.len(), step.shown);
                stream.run(statement.clone(), step.control.as_ref(), form).await
            }
            Err(problem) => Err(problem.clone()),
        };
        outcomes.push(result.map_or_else(HranaOutcome::Failed, HranaOutcome::Done));
    }
    outcomes
}

/// If the next step is a BEGIN, finds its COMMIT. There must be only statements for the database between them, which all
/// run if none fails.
fn commit_of(steps: &[Step], outcomes: &[HranaOutcome]) -> Option<usize> {
    let begin = outcomes.len();
    if !matches!(steps[begin].control, Some(Control::Begin { .. })) {
        return None;
    }
    for (at, step) in steps.iter().enumerate().skip(begin + 1) {
        let end_of = |step| match step {
            step if step < begin => end(outcomes, step),
            step if step < at => StepEnd::Ok,
            _ => StepEnd::None,
        };
        if step.statement.is_err() || !step.is_due(&end_of, false) {
            return None;
        }
        match step.control {
            None => {}
            Some(Control::Commit) => return Some(at),
            Some(_) => return None,
        }
    }
    None
}

/// Runs the steps from a BEGIN to its COMMIT as one operation. Returns false if the steps have to be run one by one,
/// because one was refused and the client does not roll back then. Nothing has happened in this case.
async fn run_at_once(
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
    let empty =
        |stream: &mut Stream, at: usize| HranaOutcome::Done(stream.encode(&StatementResult::default(), form(at)));
    let results: Result<Vec<Vec<u8>>, ApiError> = match statements.len() {
        0 => Ok(Vec::new()),
        // A single read needs no place in the log.
        1 => {
            let result = stream.run(statements.remove(0), None, form(first)).await;
            result.map(|result| vec![result]).map_err(|problem| ApiError { statement: Some(0), ..problem })
        }
        _ => stream.write(statements).await.map(|results| {
            results.iter().enumerate().map(|(at, result)| stream.encode(result, form(first + at))).collect()
        }),
    };
    let problem = match results {
        Ok(results) => {
            outcomes.push(empty(stream, begin));
            outcomes.extend(results.into_iter().map(HranaOutcome::Done));
            outcomes.push(empty(stream, commit));
            return true;
        }
        Err(problem) => problem,
    };
    if !is_refusal(&problem) {
        // The outcome of all steps is equally unknown.
        outcomes.extend((begin..=commit).map(|_| HranaOutcome::Failed(problem.clone())));
        return true;
    }
    // Without the number of a statement it was COMMIT that failed.
    let failed = problem.statement.map_or(commit, |statement| first + statement as usize);
    let end_of = |step| match step {
        step if step < begin => end(outcomes, step),
        step if step < failed => StepEnd::Ok,
        step if step == failed => StepEnd::Error,
        _ => StepEnd::None,
    };
    let next = (failed + 1..steps.len()).find(|step| steps[*step].is_due(&end_of, false));
    let Some(rollback) = next.filter(|step| steps[*step].control == Some(Control::Rollback)) else { return false };
    // Everything before the failed step is rolled back, so the client does not need its results.
    outcomes.extend((begin..failed).map(|step| empty(stream, step)));
    outcomes.push(HranaOutcome::Failed(problem));
    outcomes.extend((failed + 1..rollback).map(|_| HranaOutcome::Skipped));
    outcomes.push(empty(stream, rollback));
    true
}

#[cfg(test)]
mod tests {
    use d3b::Arguments;

    use super::*;

    fn step(sql: &str, condition: Option<&str>) -> Step {
        let condition = condition.map(|json| serde_json::from_str(json).unwrap());
        let statement = Statement { sql: sql.to_owned(), arguments: Arguments::default(), expect: None };
        Step::new(condition, Ok(statement), Shown::ALL)
    }

    /// The form that clients send: each step under the condition that the one before has succeeded.
    fn chain(texts: &[&str]) -> Vec<Step> {
        let condition = |at: usize| {
            let ok = format!(r#"{{"type":"ok","step":{}}}"#, at.wrapping_sub(1));
            let open = r#"{"type":"not","cond":{"type":"is_autocommit"}}"#;
            (at > 0).then(|| format!(r#"{{"type":"and","conds":[{ok},{open}]}}"#))
        };
        texts.iter().enumerate().map(|(at, sql)| step(sql, condition(at).as_deref())).collect()
    }

    #[test]
    fn a_transaction_in_one_request_is_found() {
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
    fn conditions() {
        let outcomes = [
            HranaOutcome::Done(Vec::new()),
            HranaOutcome::Failed(super::super::super::problem::bad_request("")),
            HranaOutcome::Skipped,
        ];
        let check = |json: &str, expected: bool| {
            let due = step("a", Some(json)).is_due(&|step| end(&outcomes, step), true);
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
