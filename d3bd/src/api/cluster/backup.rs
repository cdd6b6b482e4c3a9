//! `/v1/backup` and `/v1/restore`: cluster backup and restore.

use std::sync::Arc;
use std::time::Duration;

use d3b::api::Restore;
use d3b::api::backup::{BackupSpan, BackupVerified, StoreCheck};
use d3b::position::History;
use d3b::restore::RestorePoint;
use d3b::{ApiError, Code, DatabaseName, Digest};
use d3b_backup::archive;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::{Reply as _, Response};

use crate::api::context::{RequestContext, ResponseExt as _, json};
use crate::api::openapi::Binary;
use crate::api::parameters::Flag;
use crate::api::route::OCTET_STREAM;
use crate::api::router::{Router, path};
use crate::auth::access::Permission::Admin;
use crate::server::body::{check_digest, upload};
use crate::server::streams;
use crate::{Result, bad_request};
use d3b_backup::restore::Inventory;
use d3b_replica::{RestoreSource, RestoreTarget};

/// Default timeout for a restore, which waits until a majority has all files and the databases are installed.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("backup"), Admin, backup, "Download a backup of the cluster")
        .timeout()
        .returns_as::<Binary>(archive::MEDIA_TYPE);
    api.post(path!("backup" / "check"), Admin, check, "Test the continuous backup store")
        .without_timeout()
        .returns::<Vec<StoreCheck>>();
    api.get(path!("backup" / "list"), Admin, list, "List the point-in-time recovery windows")
        .returns::<Vec<BackupSpan>>();
    api.post(path!("backup" / "verify"), Admin, verify, "Verify the data needed to restore the latest state")
        .without_timeout()
        .returns::<BackupVerified>();
    api.put(path!("restore" / "files" / { sha256: Digest }), Admin, put_file, "Stage a file for a restore")
        .without_timeout()
        .takes_as::<Binary>(OCTET_STREAM)
        .status(204);
    api.post(
        path!("restore" / "files" / { sha256: Digest }),
        Admin,
        keep_file,
        "Stage a file that this replica already has",
    )
    .without_timeout()
    .status(204);
    api.post(path!("restore"), Admin, restore, "Restore a backup into an empty cluster, or one database into any")
        .takes_as::<Binary>(OCTET_STREAM)
        .returns::<Restore>();
}

#[derive(Deserialize, JsonSchema)]
struct BackupQuery {
    /// Fail if any database is corrupt on this replica
    #[serde(default)]
    strict: Flag,
}

async fn backup(query: BackupQuery, ctx: &mut RequestContext) -> Result<Response> {
    let backup = ctx.services().backups.take(query.strict.0, ctx.deadline()).await?;
    let slot = d3b::Slot(backup.header.slot);
    Ok(streams::response(backup.into_stream())
        .with_header("content-type", archive::MEDIA_TYPE)
        .with_header("content-disposition", format!("attachment; filename=\"d3b-{slot}.d3b\""))
        .with_slot(slot))
}

async fn check(ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().backups.on_store(|it| Ok(d3b_backup::store::check(&*it.store))).await?))
}

async fn list(ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().backups.on_store(|it| Ok(Inventory::read(it)?.spans())).await?))
}

#[derive(Deserialize, JsonSchema)]
struct VerifyQuery {
    /// Verify the data needed for every restore point
    #[serde(default)]
    all: Flag,
}

async fn verify(query: VerifyQuery, ctx: &mut RequestContext) -> Result<Response> {
    let all = query.all.0;
    let verified =
        ctx.services().backups.on_store(move |it| Inventory::read(it)?.verify(all, d3b::time::now_ms(), &drop));
    Ok(json(&verified.await?))
}

async fn put_file(digest: Digest, ctx: &mut RequestContext) -> Result<Response> {
    // A database may have outgrown the upload limit, so only free disk space limits the size.
    let upload = upload(ctx.take_body()?, ctx.services(), None, u64::MAX).await?;
    check_digest(Some(digest), upload.finish().await?.digest)?;
    keep_file(digest, ctx).await
}

async fn keep_file(digest: Digest, ctx: &mut RequestContext) -> Result<Response> {
    let staged = ctx.services().restores.stage(digest).then(|| StatusCode::NO_CONTENT.into_response());
    staged
        .ok_or_else(|| ApiError::new(Code::NotFound, "file not found on this replica").with_hint("upload it with PUT"))
}

#[derive(Deserialize, JsonSchema)]
struct RestoreQuery {
    /// Restore the state after this slot of the backed-up log
    slot: Option<u64>,
    /// Restore the state as of this time
    time: Option<String>,
    /// The body contains a second, later backup after the first
    #[serde(default)]
    log: Flag,
    /// Restore only this database
    db: Option<String>,
    /// New name for that database
    r#as: Option<String>,
    /// Instead of a body: the SHA-256 of a staged file list
    staged: Option<String>,
    /// Instead of a body: read the database from this cluster's continuous backup
    #[serde(default)]
    continuous: Flag,
    /// Restore a database even if replaying the log does not reproduce its recorded fingerprint
    #[serde(default)]
    accept_mismatch: Flag,
}

async fn restore(query: RestoreQuery, ctx: &mut RequestContext) -> Result<Response> {
    ctx.reject_preconditions()?;
    let body = ctx.take_body()?;
    let restore_point = match (query.slot, &query.time) {
        (None, None) => RestorePoint::End,
        (Some(slot), None) => RestorePoint::Slot(slot),
        (None, Some(time)) => RestorePoint::Time(parse_time(time)?),
        (Some(_), Some(_)) => {
            return Err(bad_request("slot and time are mutually exclusive"));
        }
    };
    let name = |name: Option<String>| name.map(DatabaseName::new).transpose();
    let database = match (name(query.db)?, name(query.r#as)?) {
        (None, Some(_)) => return Err(bad_request("the \"as\" parameter requires \"db\", the database to rename")),
        (old, new) => old.map(|old| (old.clone(), new.unwrap_or(old))),
    };
    let source = match (query.staged, query.continuous.0) {
        (Some(_), true) => return Err(bad_request("staged and continuous are mutually exclusive")),
        (Some(digest), false) => RestoreSource::Staged(digest.parse()?),
        (None, true) => RestoreSource::Own,
        (None, false) => RestoreSource::Archive { body: Box::pin(body), more: query.log.0 },
    };
    let target = RestoreTarget { point: restore_point, database, accepts_mismatch: query.accept_mismatch.0 };
    let key = ctx.idempotency_key()?;
    let deadline = ctx.deadline();
    let services = Arc::clone(ctx.services());
    let options = |manifest: &d3b::Digest| {
        let mut options = ctx.write_options(&DatabaseName::catalogue(), &[b"restore", &manifest.0])?;
        options.deadline = ctx.options.timeout.deadline_or(RESTORE_TIMEOUT);
        Ok(options)
    };
    let (restored, write) = services.restores.restore(target, source, key, deadline, options).await?;
    Ok(json(&restored).with_write_headers(&write, History::default()))
}

pub(crate) fn parse_time(time: &str) -> Result<u64> {
    d3b::time::parse(time)
        .ok_or_else(|| bad_request(format!("invalid time {time:?}: expected a timestamp such as 2026-11-24T08:15:00Z")))
}
