//! `/v1/backup` and `/v1/restore`: a backup of the whole cluster, and its restoration.

use std::time::Duration;

use d3b::api::Restore;
use d3b::restore::RestorePoint;
use d3b::{ApiError, Code, DatabaseName, Digest};
use d3b_backup::archive;
use hyper::StatusCode;
use warp::reply::{Reply as _, Response};

use super::context::{Call, json, request_digest, set_header, with_slot};
use super::results::of_write;
use crate::server::body::{check_digest, check_encoding};
use crate::server::error::bad_request;
use crate::server::streams;
use d3b_backup::restore::Inventory;
use d3b_replica::RestoreTarget;

/// The default timeout of a restore, which waits until a majority holds all files and the databases are in place.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);

/// `GET /v1/backup`.
pub(crate) async fn backup(call: &Call) -> Result<Response, ApiError> {
    let whole = call.parameters.flag("whole")?;
    let backup = call.handle().backups().take(whole, call.timeout.deadline()).await?;
    let slot = d3b::Slot(backup.header().slot);
    let name = format!("d3b-{slot}.d3b");
    let mut response = streams::response(backup.into_stream());
    set_header(&mut response, "content-type", archive::MEDIA_TYPE);
    set_header(&mut response, "content-disposition", &format!("attachment; filename=\"{name}\""));
    Ok(with_slot(response, slot))
}

/// `POST /v1/backup/check`.
pub(crate) async fn check(call: &Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().backups().on_store(|it| Ok(d3b_backup::store::check(&*it.store))).await?))
}

/// `GET /v1/backup/list`.
pub(crate) async fn list(call: &Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().backups().on_store(|it| Ok(Inventory::read(it)?.spans())).await?))
}

/// `POST /v1/backup/verify`.
pub(crate) async fn verify(call: &Call) -> Result<Response, ApiError> {
    let all = call.parameters.flag("all")?;
    let verified =
        call.handle().backups().on_store(move |it| Inventory::read(it)?.verify(all, d3b::time::now_ms(), &drop));
    Ok(json(StatusCode::OK, &verified.await?))
}

/// `PUT /v1/restore/files/{sha256}`.
pub(crate) async fn put_file(digest: Digest, call: &mut Call) -> Result<Response, ApiError> {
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

/// `POST /v1/restore/files/{sha256}`.
pub(crate) async fn keep_file(digest: Digest, call: &Call) -> Result<Response, ApiError> {
    let kept = call.handle().backups().stage(digest).then(|| StatusCode::NO_CONTENT.into_response());
    kept.ok_or_else(|| ApiError::new(Code::NotFound, "this replica has no such file").with_hint("send it with PUT"))
}

/// `POST /v1/restore`.
pub(crate) async fn restore(call: &mut Call) -> Result<Response, ApiError> {
    let slot = call.parameters.number("slot")?;
    let time = call.parameters.text("time");
    let more = call.parameters.flag("log")?;
    call.refuse_preconditions()?;
    check_encoding(&call.headers)?;
    let wanted = match (slot, &time) {
        (None, None) => RestorePoint::End,
        (Some(slot), None) => RestorePoint::Slot(slot),
        (None, Some(time)) => RestorePoint::Time(milliseconds(time)?),
        (Some(_), Some(_)) => {
            return Err(bad_request("slot and time exclude each other: give only one of them"));
        }
    };
    let name = |parameter| call.parameters.text(parameter).map(DatabaseName::new).transpose();
    let database = match (name("db")?, name("as")?) {
        (None, Some(_)) => return Err(bad_request("as is the new name of one database: give db, too")),
        (old, new) => old.map(|old| (old.clone(), new.unwrap_or(old))),
    };
    let staged = call.parameters.text("staged").map(|digest| digest.parse()).transpose()?;
    let wish = RestoreTarget { point: wanted, database };
    let key = call.idempotency_key()?;
    let mut intake =
        call.handle().backups().begin_restore(wish, staged, more, key.as_ref(), call.timeout.deadline()).await?;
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
        options.deadline = call.timeout.deadline_or(RESTORE_TIMEOUT);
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
