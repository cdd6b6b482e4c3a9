//! `/v1/db/{db}/branches`, `rollback`, `rename` and `lineage`.

use std::time::Duration;

use d3b::api::DatabaseChange;
use d3b::api::branches::{LineageInfo, NewBranch, Rename, Rollback};
use d3b::restore::RestorePoint;
use d3b::{DatabaseName, Role};
use d3b_replica::{NewName, WriteOptions};
use hyper::StatusCode;
use warp::reply::Response;

use crate::api::cluster::backup::parse_time;
use crate::api::context::{RequestContext, ResponseExt as _, json_line};
use crate::api::database::db::changed;
use crate::api::router::{DatabaseRouter, path};
use crate::auth::access::Permission::Owner;
use crate::{Result, bad_request};

/// Default timeout for copying a database and installing it on a majority.
const COPY_TIMEOUT: Duration = Duration::from_secs(1800);

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.post(path!("branches"), Owner, branch, "Copy a database with its media, now or at an earlier time")
        .takes::<NewBranch>()
        .returns::<DatabaseChange>()
        .status(201);
    api.post(path!("rollback"), Owner, roll_back, "Return a database to an earlier state")
        .takes::<Rollback>()
        .returns::<DatabaseChange>();
    api.post(path!("rename"), Owner, rename, "Rename a database").takes::<Rename>().returns::<DatabaseChange>();
    api.get(
        path!("lineage"),
        Owner,
        lineage,
        "Show a database's origin, its branches and the times that can be restored",
    )
    .timeout()
    .returns::<LineageInfo>();
}

async fn branch(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let body: NewBranch = ctx.read_json().await?;
    let point = restore_point(body.at.as_deref(), body.slot)?;
    let name = DatabaseName::new(body.name.clone())?;
    let options = write_options(ctx, "branch", &db, &name, &body)?;
    let location = format!("/v1/db/{}", name.in_path());
    let target = NewName { name, replace: body.replace };
    let write = ctx.services().branches.branch(&db, target, point, ctx.deadline(), options).await?;
    Ok(changed(&write, ctx).with_status(StatusCode::CREATED).with_header("location", location))
}

async fn roll_back(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let body: Rollback = ctx.read_json().await?;
    let point = restore_point(body.at.as_deref(), body.slot)?;
    if point == RestorePoint::End {
        return Err(bad_request("a rollback requires \"at\" or \"slot\""));
    }
    let options = write_options(ctx, "rollback", &db, &db, &body)?;
    let write = ctx.services().branches.roll_back(&db, point, ctx.deadline(), options).await?;
    Ok(changed(&write, ctx))
}

async fn rename(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let body: Rename = ctx.read_json().await?;
    let to = DatabaseName::new(body.name.clone())?;
    let options = write_options(ctx, "rename", &db, &to, &body)?;
    let target = NewName { name: to, replace: body.replace };
    let write = ctx.services().branches.rename(&db, target, ctx.deadline(), options).await?;
    Ok(changed(&write, ctx))
}

async fn lineage(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let author = ctx.caller.author();
    let may_read = |branch: &DatabaseName| ctx.caller.rights().include(Role::Reader, branch);
    let lineage = ctx.services().branches.lineage(&db, &author, ctx.deadline(), may_read).await?;
    Ok(ctx.read_response(&db, lineage).await)
}

/// Returns the options for a request that reads `db` and writes `target`.
fn write_options(
    ctx: &RequestContext,
    route: &str,
    db: &DatabaseName,
    target: &DatabaseName,
    body: &impl serde::Serialize,
) -> Result<WriteOptions> {
    ctx.reject_preconditions()?;
    let options = ctx.write_options(target, &[route.as_bytes(), db.as_str().as_bytes(), &json_line(body)])?;
    Ok(WriteOptions { deadline: ctx.options.timeout.deadline_or(COPY_TIMEOUT), ..options })
}

fn restore_point(at: Option<&str>, slot: Option<u64>) -> Result<RestorePoint> {
    match (at, slot) {
        (None, None) => Ok(RestorePoint::End),
        (None, Some(slot)) => Ok(RestorePoint::Slot(slot)),
        (Some(at), None) => match at.strip_suffix(" ago").and_then(d3b::parse_duration) {
            Some(age) => {
                let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                Ok(RestorePoint::Time(d3b::time::now_ms().saturating_sub(age_ms)))
            }
            None => {
                let time_ms =
                    parse_time(at).map_err(|error| error.with_hint("a duration such as \"10m ago\" also works"))?;
                Ok(RestorePoint::Time(time_ms))
            }
        },
        (Some(_), Some(_)) => Err(bad_request("\"at\" and \"slot\" are mutually exclusive")),
    }
}
