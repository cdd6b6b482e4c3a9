//! The `top`, `kill` and `statements` commands.

use d3b::api::statements::{StatementList, StatementStatistics};
use d3b::api::{Cancelled, RequestList, RunningRequest};
use d3b::client::{Method, Request};
use d3b::sync::parallel_map;

use super::{FAN_OUT, all_serve};
use crate::cli::Statements;
use crate::error::Result;
use crate::output::{Column, Output, cell, columns, json, text};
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
    let replicas = session.cluster()?.replicas;
    let lists = parallel_map(FAN_OUT, &replicas, |replica| {
        session.ask::<RequestList>(replica, Request::get(&["v1", "requests"]))
    });
    let mut requests = Vec::new();
    let mut unreachable = 0;
    for (replica, list) in replicas.iter().zip(lists) {
        match list {
            Ok(list) => requests.extend(list.requests),
            Err(error) => {
                unreachable += usize::from(!replica.is_reader());
                print_error(&format!("replica {}: {error}", replica.id));
            }
        }
    }
    requests.retain(|request| db.is_none_or(|db| request.db == db));
    requests.sort_by_key(|request| std::cmp::Reverse(request.age_ms));
    let list = RequestList { requests, unavailable: Vec::new() };
    output.list(&json(&list), COLUMNS, &list.requests)?;
    all_serve(unreachable)
}

pub(super) fn cancel(id: &str, session: &Session, output: &mut Output) -> Result<()> {
    // A request ID starts with the ID of the replica that runs it. Other replicas would return not-found.
    let replica = id.split('-').next().and_then(|replica| replica.parse::<u32>().ok());
    let replicas = session.cluster()?.replicas;
    let member = replicas.iter().find(|known| Some(known.id) == replica).map(|it| session.member(it)).transpose()?;
    let request = session.quick(Request::new(Method::DELETE, &["v1", "requests", id]));
    let Some(response) = member.as_ref().unwrap_or(session).write(&request)? else { return Ok(()) };
    let (result, body): (Cancelled, _) = response.json_and_bytes()?;
    output.change(&body, &format!("cancelled request {id}"), vec![("cancelled", text(result.cancelled))])
}

const STATEMENT_COLUMNS: &[Column<StatementStatistics>] = columns![
    db,
    "calls" = |it| cell(it.totals.calls),
    "time_ms" = |it| cell(it.totals.time_us / 1_000),
    "mean_us" = |it| cell(it.totals.time_us.checked_div(it.totals.calls)),
    "rows_read" = |it| cell(it.totals.rows_read),
    "rows_written" = |it| cell(it.totals.rows_written),
    statement
];

pub(super) fn statements(arguments: &Statements, session: &Session, output: &mut Output) -> Result<()> {
    let request = session.local(&["v1", "statements"]).parameter("cluster", true).optional("db", arguments.db.as_ref());
    let request = request.parameter("sort", arguments.sort).parameter("limit", arguments.limit);
    let (list, body): (StatementList, _) = session.send(&request)?.json_and_bytes()?;
    output.list(&body, STATEMENT_COLUMNS, &list.statements)?;
    list.unavailable.iter().for_each(|id| print_error(&format!("replica {id} did not respond, and is not included")));
    all_serve(list.unavailable.len())
}
