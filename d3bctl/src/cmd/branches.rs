//! The `branch`, `rollback`, `rename` and `lineage` commands.

use std::time::Duration;

use d3b::api::DatabaseChange;
use d3b::api::branches::{self, BranchInfo, LineageInfo};
use d3b::client::Request;
use itertools::Itertools as _;

use super::{confirm, database};
use crate::cli::{Branch, Rename, Rollback};
use crate::error::Result;
use crate::output::{Output, columns, fields, progress, text};
use crate::session::Session;

/// Timeout for the cluster to copy a database. Matches d3bd's default.
const COPY_WAIT: Duration = Duration::from_secs(1800);

pub(super) fn branch(arguments: &Branch, session: &Session, output: &mut Output) -> Result<()> {
    let Branch { db, new, replace, at, at_slot } = arguments;
    confirm_target(new, *replace, session)?;
    let body = branches::NewBranch { name: new.clone(), replace: *replace, at: at.clone(), slot: *at_slot };
    let request = Request::post(&["v1", "db", db, "branches"]).json(&body);
    send(session.change(request, new), &format!("{new} branched from {db}"), session, output)
}

pub(super) fn roll_back(arguments: &Rollback, session: &Session, output: &mut Output) -> Result<()> {
    let Rollback { db, at, at_slot } = arguments;
    let point = at.clone().unwrap_or_else(|| format!("slot {}", at_slot.unwrap_or_default()));
    confirm(session, &format!("roll back database {db} to {point}"))?;
    let body = branches::Rollback { at: at.clone(), slot: *at_slot };
    let request = Request::post(&["v1", "db", db, "rollback"]).json(&body);
    send(session.change(request, db), &format!("{db} rolled back"), session, output)
}

pub(super) fn rename(arguments: &Rename, session: &Session, output: &mut Output) -> Result<()> {
    let Rename { db, new, replace } = arguments;
    confirm_target(new, *replace, session)?;
    let request =
        Request::post(&["v1", "db", db, "rename"]).json(&branches::Rename { name: new.clone(), replace: *replace });
    send(session.change(request, db), &format!("{db} renamed to {new}"), session, output)
}

fn confirm_target(db: &str, replace: bool, session: &Session) -> Result<()> {
    if replace
        && !session.settings.flags.dry_run
        && let Some(what) = database::describe(session, db)?
    {
        database::confirm_replacement(session, &what, "replaced too")?;
    }
    Ok(())
}

/// Sends a request that may copy a database, and reports that `what` has happened.
fn send(request: Request, what: &str, session: &Session, output: &mut Output) -> Result<()> {
    let progress = progress::waiting(&session.settings, "waiting for the cluster");
    let response = session.write(&session.slow(request, COPY_WAIT).probing("readyz"))?;
    drop(progress);
    let Some(response) = response else { return Ok(()) };
    let (change, body): (DatabaseChange, _) = response.json_and_bytes()?;
    output.change(&body, &format!("{what} at slot {}", change.slot), fields(&change, columns![name, id, slot]))
}

pub(super) fn lineage(db: &str, session: &Session, output: &mut Output) -> Result<()> {
    let (lineage, body): (LineageInfo, _) =
        session.send(&session.local(&["v1", "db", db, "lineage"]))?.json_and_bytes()?;
    let describe = |it: &BranchInfo| format!("{} (as of {})", it.name, it.time);
    let former_names = lineage.former_names.iter().map(|it| format!("{} (until {})", it.name, it.until)).join(", ");
    let fields = vec![
        ("since", text(&lineage.since)),
        ("parent", text(lineage.parent.iter().map(describe).join(", "))),
        ("former_names", text(former_names)),
        ("branches", text(lineage.branches.iter().map(describe).join(", "))),
        ("windows", text(lineage.windows.iter().map(|it| format!("{} to {}", it.from, it.to)).join(", "))),
        ("problem", text(lineage.problem.unwrap_or_default())),
    ];
    output.object(&body, fields)
}
