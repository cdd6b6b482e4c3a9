//! `/v1/backup` and `/v1/restore`: a backup of the whole cluster, and its restoration.

use std::time::Duration;

use d3b::api::Restore;
use d3b::api::backup::{BackupSpan, BackupVerified, StoreCheck};
use d3b::restore::RestorePoint;
use d3b::{ApiError, Code, DatabaseName, Digest};
use d3b_backup::archive;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::{Reply as _, Response};

use super::context::{Call, json, request_digest, set_header, with_slot};
use super::openapi::Binary;
use super::parameters::Flag;
use super::results::of_write;
use super::route::OCTET_STREAM;
use super::router::{Router, path};
use crate::auth::access::Permission::Admin;
use crate::server::body::{check_digest, check_encoding};
use crate::server::error::bad_request;
use crate::server::streams;
use d3b_backup::restore::Inventory;
use d3b_replica::RestoreTarget;

/// The default timeout of a restore, which waits until a majority holds all files and the databases are in place.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) fn routes(api: &mut Router) {
    api.get(path!("backup"), Admin, backup, "Download a backup of the cluster")
        .timeout()
        .returns_as::<Binary>(archive::MEDIA_TYPE);
    api.post(path!("backup" / "check"), Admin, check, "Test the continuous backup store").returns::<Vec<StoreCheck>>();
    api.get(path!("backup" / "list"), Admin, list, "List the point-in-time recovery windows")
        .returns::<Vec<BackupSpan>>();
    api.post(path!("backup" / "verify"), Admin, verify, "Verify the data needed to restore the latest state")
        .returns::<BackupVerified>();
    api.put(path!("restore" / "files" / { sha256: Digest }), Admin, put_file, "Stage a file for a restore")
        .takes_as::<Binary>(OCTET_STREAM)
        .status(204);
    api.post(
        path!("restore" / "files" / { sha256: Digest }),
        Admin,
        keep_file,
        "Stage a file that this replica already has",
    )
    .status(204);
    api.post(path!("restore"), Admin, restore, "Restore a backup into an empty cluster, or one database into any")
        .timeout()
        .takes_as::<Binary>(OCTET_STREAM)
        .returns::<Restore>();
}

#[derive(Deserialize, JsonSchema)]
struct BackupQuery {
    /// Fail if any database is corrupt on this replica
    #[serde(default)]
    whole: Flag,
}

async fn backup(query: BackupQuery, call: &mut Call) -> Result<Response, ApiError> {
    let backup = call.handle().backups().take(query.whole.0, call.deadline()).await?;
    let slot = d3b::Slot(backup.header().slot);
    let name = format!("d3b-{slot}.d3b");
    let mut response = streams::response(backup.into_stream());
    set_header(&mut response, "content-type", archive::MEDIA_TYPE);
    set_header(&mut response, "content-disposition", &format!("attachment; filename=\"{name}\""));
    Ok(with_slot(response, slot))
}

async fn check(call: &mut Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().backups().on_store(|it| Ok(d3b_backup::store::check(&*it.store))).await?))
}

async fn list(call: &mut Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().backups().on_store(|it| Ok(Inventory::read(it)?.spans())).await?))
}

#[derive(Deserialize, JsonSchema)]
struct VerifyQuery {
    /// Verify the data needed for every restore point
    #[serde(default)]
    all: Flag,
}

async fn verify(query: VerifyQuery, call: &mut Call) -> Result<Response, ApiError> {
    let all = query.all.0;
    let verified =
        call.handle().backups().on_store(move |it| Inventory::read(it)?.verify(all, d3b::time::now_ms(), &drop));
    Ok(json(StatusCode::OK, &verified.await?))
}

async fn put_file(digest: Digest, call: &mut Call) -> Result<Response, ApiError> {
    check_encoding(&call.headers)?;
    // A database may have grown beyond the limit of uploads. The room on the disk bounds it.
    let mut body = call.take_body();
    let mut upload = call.handle().begin_blob(u64::MAX).await?.local();
    while let Some(piece) = body.next().await? {
        upload.write(piece).await?;
    }
    check_digest(Some(digest), upload.finish().await?.digest)?;
    keep_file(digest, call).await
}

async fn keep_file(digest: Digest, call: &mut Call) -> Result<Response, ApiError> {
    let kept = call.handle().backups().stage(digest).then(|| StatusCode::NO_CONTENT.into_response());
    kept.ok_or_else(|| ApiError::new(Code::NotFound, "this replica has no such file").with_hint("send it with PUT"))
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
}

async fn restore(query: RestoreQuery, call: &mut Call) -> Result<Response, ApiError> {
    call.refuse_preconditions()?;
    check_encoding(&call.headers)?;
    let wanted = match (query.slot, &query.time) {
        (None, None) => RestorePoint::End,
        (Some(slot), None) => RestorePoint::Slot(slot),
        (None, Some(time)) => RestorePoint::Time(milliseconds(time)?),
        (Some(_), Some(_)) => {
            return Err(bad_request("slot and time exclude each other: give only one of them"));
        }
    };
    let name = |name: Option<String>| name.map(DatabaseName::new).transpose();
    let database = match (name(query.db)?, name(query.r#as)?) {
        (None, Some(_)) => return Err(bad_request("as is the new name of one database: give db, too")),
        (old, new) => old.map(|old| (old.clone(), new.unwrap_or(old))),
    };
    let staged = query.staged.map(|digest| digest.parse()).transpose()?;
    let wish = RestoreTarget { point: wanted, database };
    let key = call.idempotency_key()?;
    let mut intake =
        call.handle().backups().begin_restore(wish, staged, query.log.0, key.as_ref(), call.deadline()).await?;
    let mut body = call.take_body();
    while let Some(piece) = body.next().await? {
        // Writing stops at the first error; `finish_restore` reports it.
        if !intake.write(piece).await {
            break;
        }
    }
    let handle = call.handle().clone();
    let options = |manifest: &d3b::Digest| {
        let mut options = call.write_options(&DatabaseName::catalogue(), request_digest(&[b"restore", &manifest.0]))?;
        options.deadline = call.options.timeout.deadline_or(RESTORE_TIMEOUT);
        Ok(options)
    };
    let restored = handle.backups().finish_restore(intake, options).await?;
    let body = Restore {
        slot: restored.write.slot.0,
        cluster: restored.cluster,
        restored_slot: restored.slot,
        restored_time: d3b::time::rfc3339(restored.time_ms),
        databases: restored.databases as u64,
        media: restored.media as u64,
        revived: restored.revived,
        skipped: restored.skipped,
        left_out: restored.left_out,
        unverified: restored.unverified,
    };
    Ok(of_write(json(StatusCode::OK, &body), &restored.write))
}

fn milliseconds(time: &str) -> Result<u64, ApiError> {
    d3b::time::parse(time)
        .ok_or_else(|| bad_request(format!("time must be a moment such as 2026-11-24T08:15:00Z, not {time:?}")))
}
