//! The `top` and `kill` commands.

use d3b::api::{Cancelled, RequestList, RunningRequest};
use d3b::client::{Method, Request};
use d3b::sync::parallel_map;

use super::{FAN_OUT, all_serve};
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
    let list = RequestList { requests };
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
