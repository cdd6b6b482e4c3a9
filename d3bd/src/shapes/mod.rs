//! `/v1/db/{db}/shape`: live copies of tables, by the protocol of Electric's clients.
//!
//! A client asks for the offset -1, and then again and again for the offset of the last answer. First come the parts of a copy,
//! then changes. Handle and offset say everything, so each request may go to another replica.

pub(crate) mod feeds;
pub(crate) mod follow;
mod follower;
mod request;

use std::sync::Arc;

use d3b::shape::{Shape, ShapeGrant, ShapeOffset};
use d3b::{AccountName, ApiError, ClusterId, Code, DatabaseName, Role, Slot};
use d3b_replica::{Level, ShapePage, ShapePlan};
use hyper::StatusCode;
use hyper::header::IF_NONE_MATCH;
use serde_json::json;
use warp::reply::{Reply as _, Response};

use crate::api::changes;
use crate::api::context::{Call, respond, set_header};
use crate::api::parameters::Parameters;
use crate::encode::shape::{MessageFrame, MessageValues, schema, snapshot, up_to_date, write_messages};
use crate::server::error::bad_request;
use crate::server::streams;
use crate::shapes::feeds::{FeedKey, options};
use follower::ShapeFollower;
use request::{ShapeHandle, ShapeRequest, offset_text};

/// For how long caches may keep the first part of a copy. Its clients then read all changes since.
const FIRST_PART: &str = "max-age=60, stale-while-revalidate=300";
/// What follows an offset stays true.
const LATER_PART: &str = "max-age=3600";
/// An answer to a long poll. It is only kept for the other clients that wait at the same offset.
const LIVE: &str = "max-age=5, stale-while-revalidate=5";
/// An answer that says what is newest.
const NEWEST: &str = "no-cache";

/// `GET /v1/db/{db}/shape`, and `POST` with a subset in the body.
pub(crate) async fn get(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    call.parameters = Parameters::parse(call.uri.query().unwrap_or_default())?;
    let request = ShapeRequest::read(db, call).await?;
    let result = answer(&request, call).await;
    match (result, &request.handle) {
        // The client shows no errors of its later requests, but begins anew. If the cause stays, the first request tells it.
        (Err(problem), Some(handle)) if request.slot().is_some() && ends_copy(&problem, &request.shape) => {
            let mut response = respond(StatusCode::CONFLICT, "application/json", must_refetch(&problem));
            set_header(&mut response, "electric-handle", &handle.successor().to_string());
            set_header(&mut response, "cache-control", "no-store");
            Ok(response)
        }
        // The client gives up after a status of 408, and tries again after 503.
        (Err(problem), _) if problem.code == Code::RequestTimeout => {
            Err(ApiError { hint: problem.hint, db: problem.db, ..ApiError::new(Code::NotReady, problem.detail) })
        }
        (result, _) => result,
    }
}

fn ends_copy(problem: &ApiError, shape: &Shape) -> bool {
    use Code as C;
    matches!(problem.code, C::SlotCompacted | C::Precondition | C::NotFound | C::DatabaseNotFound)
        || shape.subset.is_none() && matches!(problem.code, C::BadRequest | C::SqlError | C::Constraint)
}

fn must_refetch(problem: &ApiError) -> String {
    json!([{ "headers": { "control": "must-refetch", "reason": problem.detail } }]).to_string()
}

async fn answer(request: &ShapeRequest, call: &Call) -> Result<Response, ApiError> {
    let ShapeRequest { db, shape, offset, values, .. } = request;
    let cluster = call.handle().members().cluster();
    let cluster = cluster.ok_or_else(|| ApiError::new(Code::NotReady, "the cluster is not formed yet"))?;
    let other = || ApiError::new(Code::SlotCompacted, "the table was changed, replaced or restored");
    let held = request.handle.as_ref().filter(|_| request.slot().is_some());
    // This comes first, because this log may never reach the slot of another cluster.
    if held.is_some_and(|held| !held.is_of(cluster)) {
        return Err(other());
    }
    if !request.may_resume() {
        return Err(ApiError::new(Code::SlotCompacted, "this handle and offset were not issued for this token"));
    }
    let level = match (request.slot(), offset) {
        (Some(slot), ShapeOffset::Copying { .. }) if shape.subset.is_none() => Level::AtLeast(slot),
        (Some(slot), _) if request.live.is_some() => Level::AtLeast(slot),
        _ => Level::Linearizable,
    };
    let key = held.map(|held| FeedKey { db: db.clone(), shape: shape.clone(), values: *values, digest: held.digest });
    let feed = key.as_ref().filter(|_| request.live.is_some()).and_then(|key| call.shared.shapes.find(key));
    let plan = match &feed {
        Some(feed) => Arc::clone(&feed.borrow().plan),
        None => Arc::new(call.handle().databases().plan_shape(db.clone(), shape.clone(), options(level)).await?),
    };
    if held.is_some_and(|held| held.digest != plan.digest) {
        return Err(other());
    }
    let mut response = match (request.live, offset, key) {
        (Some(frame), ShapeOffset::Following(slot), Some(key)) => {
            let handle = ShapeHandle::new(cluster, plan.digest, request, offset);
            let mut response = ShapeFollower::new(call, key, plan, feed, *slot).answer(frame, request.cursor).await?;
            set_header(&mut response, "electric-handle", &handle.to_string());
            response
        }
        _ => read(request, call, plan, cluster).await?,
    };
    if let Some(kept) = response.headers().get("cache-control").and_then(|kept| kept.to_str().ok()) {
        // A shared cache must not answer for an account. A token in the URL is a part of its key.
        let is_public = call.caller.account().is_none() || call.parameters.text("token").is_some();
        let kept = format!("{}, {kept}", if is_public { "public" } else { "private" });
        set_header(&mut response, "cache-control", &kept);
    }
    // The next user of the same browser may have another token.
    set_header(&mut response, "vary", "origin, authorization, cookie");
    Ok(response)
}

/// Answers with a part of the copy, with a subset, or with the changes that are there. The plan has waited for the slot.
async fn read(
    request: &ShapeRequest,
    call: &Call,
    plan: Arc<ShapePlan>,
    cluster: ClusterId,
) -> Result<Response, ApiError> {
    let is_subset = request.shape.subset.is_some();
    let offset = if is_subset { ShapeOffset::Start } else { request.offset.clone() };
    let is_copy = matches!(offset, ShapeOffset::Start | ShapeOffset::Copying { .. });
    let values = if is_copy { MessageValues::Copy } else { request.values };
    let read = || {
        let mut memory = call.result_memory();
        let encode = move |plan: &ShapePlan, page: ShapePage| {
            let mut body = if is_subset { b"{\"data\":[".to_vec() } else { b"[".to_vec() };
            write_messages(&mut body, plan, &page.changes, values, MessageFrame::Element, &mut memory)?;
            Ok::<_, ApiError>((body, memory, page.next, page.newest))
        };
        let options = options(Level::AtLeast(Slot::ZERO));
        call.handle().databases().read_shape(request.db.clone(), Arc::clone(&plan), offset.clone(), options, encode)
    };
    let (mut body, mut memory, mut next, newest) =
        read_keeping(call, &request.db, request.slot().is_none(), read).await??;

    let is_up_to_date = !is_copy && next == ShapeOffset::Following(newest);
    match &next {
        _ if is_up_to_date => body.extend_from_slice(up_to_date(newest).as_bytes()),
        ShapeOffset::Following(slot) if is_copy && !is_subset => {
            let mut headers = snapshot(*slot);
            headers["control"] = json!("snapshot-end");
            d3b::json::write(&mut body, &json!({ "headers": headers }));
        }
        _ => drop(body.pop_if(|last| *last == b',')),
    }
    body.push(b']');
    if is_subset {
        let mut metadata = snapshot(newest);
        metadata["snapshot_mark"] = json!(getrandom::u32().unwrap_or_default());
        body.extend_from_slice(format!(",\"metadata\":{metadata}}}").as_bytes());
        // The client goes on where it was, and skips the changes that these rows contain.
        next = if request.slot().is_some() { request.offset.clone() } else { next };
    }
    let handle = ShapeHandle::new(cluster, plan.digest, request, &next);

    let tag = format!("W/\"{handle}:{}:{}\"", offset_text(&offset), offset_text(&next));
    let mut response = if !is_subset && call.header(&IF_NONE_MATCH)?.is_some_and(|tags| tags.contains(&tag)) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        memory.grow(body.len())?;
        streams::whole("application/json", body, memory)
    };
    set_header(&mut response, "electric-handle", &handle.to_string());
    set_header(&mut response, "electric-offset", &offset_text(&next));
    set_header(&mut response, "electric-schema", &schema(&plan));
    if is_subset {
        set_header(&mut response, "electric-snapshot", "true");
    } else {
        set_header(&mut response, "etag", &tag);
    }
    if is_up_to_date {
        set_header(&mut response, "electric-up-to-date", "");
    }
    let kept = match offset {
        _ if is_subset || is_up_to_date => NEWEST,
        ShapeOffset::Start => FIRST_PART,
        _ => LATER_PART,
    };
    set_header(&mut response, "cache-control", kept);
    Ok(response)
}

/// Runs a read. The first one of a copy makes the database keep its changes, if the caller may write to it.
async fn read_keeping<T, F: Future<Output = Result<T, ApiError>>>(
    call: &Call,
    db: &DatabaseName,
    is_first: bool,
    read: impl Fn() -> F,
) -> Result<T, ApiError> {
    match read().await {
        Err(problem)
            if problem.code == Code::Precondition && is_first && call.caller.check(Role::Writer, db).is_ok() => {}
        result => return result,
    }
    let write = changes::write_options(db, true, call)?;
    let slot = call.handle().databases().keep_changes(db.clone(), true, write).await?;
    call.handle().wait_until_fresh(options(Level::AtLeast(slot)), Some(db)).await?;
    read().await
}

/// Checks the shapes for which an account is to get a token, and makes their databases keep their changes.
pub(crate) async fn prepare(call: &Call, account: &AccountName, grants: &[ShapeGrant]) -> Result<(), ApiError> {
    let accounts = call.handle().accounts().await?;
    let databases = call.handle().databases();
    for (count, grant @ ShapeGrant { db, table, .. }) in grants.iter().enumerate() {
        call.caller.check(Role::Reader, db)?;
        if accounts.by_name.get(account).is_some_and(|account| !account.rights.include(Role::Reader, db)) {
            return Err(ApiError::new(
                Code::Forbidden,
                format!("the account {account} may not read the database {db}"),
            )
            .with_hint("an admin can change that: d3bctl account rights"));
        }
        if grants[..count].iter().any(|earlier| earlier.db == *db && earlier.table.eq_ignore_ascii_case(table)) {
            return Err(
                bad_request(format!("the table {table} has two shapes")).with_hint("join their filters with OR")
            );
        }
        let shape = Shape { table: table.clone(), grant: Some(grant.clone()), ..Shape::default() };
        let plan = Arc::new(databases.plan_shape(db.clone(), shape, options(Level::Linearizable)).await?);
        let at_once = options(Level::AtLeast(Slot::ZERO));
        read_keeping(call, db, true, || {
            databases.read_shape(db.clone(), Arc::clone(&plan), ShapeOffset::Start, at_once, |_, _| ())
        })
        .await?;
    }
    Ok(())
}
