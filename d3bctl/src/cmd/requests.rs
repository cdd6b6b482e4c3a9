//! The `top`, `kill` and `statements` commands.

use d3b::api::statements::{StatementList, StatementStatistics};
use d3b::api::{Cancelled, RequestList, RunningRequest};
use d3b::client::{Method, Request};

use super::all_serve;
use crate::cli::Statements;
use crate::error::Result;
use crate::output::{Column, Output, cell, columns, text};
use crate::session::{Session, print_error};

const COLUMNS: &[Column<RunningRequest>] = columns![
    id,
    db,
    account,
    kind,
    state,
    holds_lock,
    age_ms,
    "cpu_ms" = |it| cell(it.cpu_us.map(|us| us / 1_000)),
    statement
];

pub(super) fn list(db: Option<&str>, session: &Session, output: &mut Output) -> Result<()> {
    let request = session.local(&["v1", "requests"]).parameter("cluster", true).optional("db", db);
    let (list, body): (RequestList, _) = session.send(&request)?.json_and_bytes()?;
    output.list(&body, COLUMNS, &list.requests)?;
    if list.omitted > 0 {
        print_error(&format!("{} more requests of the busiest clients are not shown", list.omitted));
    }
    report_unavailable(&list.unavailable)
}

fn report_unavailable(replicas: &[u32]) -> Result<()> {
    replicas.iter().for_each(|id| print_error(&format!("replica {id} is unavailable, and is not included")));
    all_serve(replicas.len())
}

pub(super) fn cancel(id: &str, session: &Session, output: &mut Output) -> Result<()> {
    let request = Request::new(Method::DELETE, &["v1", "requests", id]).parameter("cluster", true);
    let request = request.waiting(session.settings.wait(), false);
    let Some(response) = session.write(&request)? else { return Ok(()) };
    let (result, body): (Cancelled, _) = response.json_and_bytes()?;
    output.change(&body, &format!("cancelled request {id}"), vec![("cancelled", text(result.cancelled))])
}

const STATEMENT_COLUMNS: &[Column<StatementStatistics>] = columns![
    db,
    totals.calls,
    "time_ms" = |it| cell(it.totals.time_us / 1_000),
    "mean_us" = |it| cell(it.totals.time_us.checked_div(it.totals.calls)),
    totals.rows_read,
    totals.rows_written,
    statement
];

pub(super) fn statements(arguments: &Statements, session: &Session, output: &mut Output) -> Result<()> {
    let request = session.local(&["v1", "statements"]).parameter("cluster", true).optional("db", arguments.db.as_ref());
    let request = request.parameter("sort", arguments.sort).parameter("limit", arguments.limit);
    let (list, body): (StatementList, _) = session.send(&request)?.json_and_bytes()?;
    output.list(&body, STATEMENT_COLUMNS, &list.statements)?;
    report_unavailable(&list.unavailable)
}
