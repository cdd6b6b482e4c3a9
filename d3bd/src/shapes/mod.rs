//! `/v1/db/{db}/shape`: live table sync, compatible with [Electric](https://electric-sql.com/docs/api/http) clients.
//!
//! A client starts at offset -1 and then keeps requesting the offset from the previous response. It first receives the
//! initial snapshot in pages, then changes. The handle and offset carry all state, so each request can go to a
//! different replica.

pub(crate) mod feeds;
pub(crate) mod follow;
mod request;
mod subscriber;

use std::sync::Arc;

use d3b::shape::{Shape, ShapeGrant, ShapeOffset};
use d3b::{AccountName, ApiError, ClusterId, Code, DatabaseName, DatabaseOperation, Role, Slot};
use d3b_replica::{Level, ShapePage, ShapePlan};
use hyper::StatusCode;
use hyper::header::IF_NONE_MATCH;
use serde_json::json;
use warp::reply::{Reply as _, Response};

use crate::api::context::{RequestContext, ResponseExt as _, respond};
use crate::api::database::changes;
use crate::encode::shape::{MessageFrame, MessageValues, schema, snapshot, up_to_date, write_messages};
use crate::server::streams;
use crate::shapes::feeds::{FeedKey, options};
use crate::{Result, bad_request};
use request::{STALE_DIGEST, ShapeHandle, ShapeQuery, ShapeRequest, offset_text};
use subscriber::ShapeSubscriber;

/// Cache policy for the first page of a snapshot. Clients served from a cache catch up through the changes.
const CACHE_FIRST_PAGE: &str = "max-age=60, stale-while-revalidate=300";
/// The data after a given offset never changes.
const CACHE_LATER_PAGE: &str = "max-age=3600";
/// Long poll responses are cached only for other clients waiting at the same offset.
const LIVE: &str = "max-age=5, stale-while-revalidate=5";
/// For responses that claim to be current.
const CACHE_CURRENT: &str = "no-cache";

/// `GET /v1/db/{db}/shape`, or `POST` with a subset in the body.
pub(crate) async fn get(db: DatabaseName, query: ShapeQuery, ctx: &mut RequestContext) -> Result<Response> {
    let mut request = ShapeRequest::read(db, query, ctx).await?;
    let mut result = serve(&request, ctx).await;
    // On status 409 for a subset, the client only retries and keeps its rows. It gets the subset instead, with a handle
    // that makes its stream refetch.
    if request.shape.subset.is_some()
        && request.offset.slot().is_some()
        && result.as_ref().is_err_and(|error| invalidates_shape(error, &request.shape))
    {
        request.offset = ShapeOffset::Now;
        request.handle.iter_mut().for_each(|handle| handle.digest = STALE_DIGEST);
        result = Box::pin(serve(&request, ctx)).await;
    }
    // Another database may have taken the name since the request was admitted. Only a check after the read rules that out.
    ctx.shared.authenticator.check_shape_token(&ctx.caller, &request.db).await?;
    match (result, &request.handle) {
        // On `must-refetch` the client restarts without reporting an error. If the cause persists, its first request
        // reports it.
        (Err(error), Some(handle)) if request.offset.slot().is_some() && invalidates_shape(&error, &request.shape) => {
            let response = respond("application/json", must_refetch(&error)).with_status(StatusCode::CONFLICT);
            // The client's next subsets carry this handle, which tells whether the shape changes again between them.
            let mut successor = handle.successor();
            let local = options(Level::AtLeast(Slot::ZERO));
            let plan =
                Box::pin(ctx.services().databases.plan_shape(request.db.clone(), request.shape.clone(), local)).await;
            successor.digest = plan.map_or(STALE_DIGEST, |plan| plan.digest);
            Ok(response.with_header("electric-handle", successor.to_string()).with_header("cache-control", "no-store"))
        }
        // The client retries only on status 503. A first request gets `slot-compacted` if the table or a subquery's
        // result changes between planning and reading.
        (Err(error), _) if matches!(error.code, Code::RequestTimeout | Code::SlotCompacted) => {
            Err(ApiError { hint: error.hint, db: error.db, ..ApiError::new(Code::NotReady, error.detail) })
        }
        (result, _) => result,
    }
}

fn invalidates_shape(error: &ApiError, shape: &Shape) -> bool {
    use Code as C;
    matches!(error.code, C::SlotCompacted | C::Precondition | C::NotFound | C::DatabaseNotFound)
        || shape.subset.is_none() && matches!(error.code, C::BadRequest | C::SqlError | C::Constraint)
}

fn must_refetch(error: &ApiError) -> String {
    json!([{ "headers": { "control": "must-refetch", "reason": error.detail } }]).to_string()
}

async fn serve(request: &ShapeRequest, ctx: &RequestContext) -> Result<Response> {
    let ShapeRequest { db, shape, offset, values, .. } = request;
    let cluster = ctx.services().driver.cluster_id();
    let cluster = cluster.ok_or_else(|| ApiError::new(Code::NotReady, "the cluster has not been formed yet"))?;
    let stale_handle = || {
        let detail = "the table was altered, replaced or restored, or a subquery's result changed";
        ApiError::new(Code::SlotCompacted, detail)
    };
    let held = request.handle.as_ref().filter(|_| request.offset.slot().is_some());
    // Check this first, because this log may never reach a slot from another cluster.
    if held.is_some_and(|held| !held.is_of(cluster)) {
        return Err(stale_handle());
    }
    if !request.may_resume() {
        return Err(ApiError::new(Code::SlotCompacted, "this handle and offset were not issued for this token"));
    }
    let level = match offset {
        ShapeOffset::Copying { slot, .. } if shape.subset.is_none() => Level::AtLeast(*slot),
        ShapeOffset::Following(slot) if request.live.is_some() => Level::AtLeast(*slot),
        _ => Level::Linearizable,
    };
    let key = held.map(|held| FeedKey { db: db.clone(), shape: shape.clone(), values: *values, digest: held.digest });
    let feed = key.as_ref().filter(|_| request.live.is_some()).and_then(|key| ctx.shared.shapes.find(key));
    let plan = match &feed {
        Some(feed) => Arc::clone(&feed.borrow().plan),
        None => Arc::new(ctx.services().databases.plan_shape(db.clone(), shape.clone(), options(level)).await?),
    };
    if held.is_some_and(|held| held.digest != plan.digest) {
        return Err(stale_handle());
    }
    let response = match (request.live, offset, key) {
        (Some(frame), ShapeOffset::Following(slot), Some(key)) => {
            let handle = ShapeHandle::new(cluster, &plan, request, offset);
            let response = ShapeSubscriber::new(ctx, key, plan, feed, *slot).respond(frame, request.cursor).await?;
            response.with_header("electric-handle", handle.to_string())
        }
        _ => read(request, ctx, plan, cluster).await?,
    };
    // Shared caches must not store authenticated responses, unless the token is in the URL and thus part of the cache
    // key.
    let is_public = (ctx.caller.account().is_none() && ctx.caller.tenant().is_none()) || request.has_url_token;
    let policy = response.headers().get("cache-control").and_then(|policy| policy.to_str().ok());
    let cache_control = policy.map(|policy| format!("{}, {policy}", if is_public { "public" } else { "private" }));
    // The next user of the same browser may have a different token. A public response does not depend on credentials in
    // headers, and varying by them would stop a cache from collapsing requests.
    let vary = if is_public { "origin" } else { "origin, authorization, cookie" };
    Ok(response.with_optional_header("cache-control", cache_control).with_header("vary", vary))
}

/// Responds with a snapshot page, a subset, or the available changes. Planning has already waited for the slot.
async fn read(
    request: &ShapeRequest,
    ctx: &RequestContext,
    plan: Arc<ShapePlan>,
    cluster: ClusterId,
) -> Result<Response> {
    let is_subset = request.shape.subset.is_some();
    let offset = if is_subset { ShapeOffset::Start } else { request.offset.clone() };
    let is_copy = matches!(offset, ShapeOffset::Start | ShapeOffset::Copying { .. });
    let values = if is_copy { MessageValues::Copy } else { request.values };
    let read = || {
        let mut memory = ctx.result_memory();
        let encode = move |plan: &ShapePlan, page: ShapePage| {
            let mut body = if is_subset { b"{\"data\":[".to_vec() } else { b"[".to_vec() };
            write_messages(&mut body, plan, &page.changes, values, MessageFrame::Element, &mut memory)?;
            Ok::<_, ApiError>((body, memory, page.next, page.shared, page.newest))
        };
        let options = options(Level::AtLeast(Slot::ZERO));
        ctx.services().databases.read_shape(request.db.clone(), Arc::clone(&plan), offset.clone(), options, encode)
    };
    let (mut body, mut memory, mut next, shared, newest) =
        read_with_capture(ctx, &request.db, request.offset.slot().is_none(), read).await??;

    let base = plan.offset();
    let is_up_to_date = !is_copy && next == ShapeOffset::Following(newest);
    match &next {
        _ if is_up_to_date => body.extend_from_slice(up_to_date(base.position(newest)).as_bytes()),
        ShapeOffset::Following(slot) if is_copy && !is_subset => {
            let mut headers = snapshot(base.position(*slot));
            headers["control"] = json!("snapshot-end");
            d3b::json::write(&mut body, &json!({ "headers": headers }));
        }
        _ => drop(body.pop_if(|last| *last == b',')),
    }
    body.push(b']');
    if is_subset {
        // The client resumes at its previous offset.
        next = match (next, request.token_slot()) {
            _ if request.offset.slot().is_some() => request.offset.clone(),
            (ShapeOffset::Following(slot), Some(created)) => ShapeOffset::Following(slot.max(created.min(newest))),
            (next, _) => next,
        };
        // The client skips changes that the metadata covers. It must not skip any, because the response to a concurrent
        // subset can arrive later and overwrite these rows with older versions.
        let resumed = if let ShapeOffset::Following(slot) = &next { newest.min(*slot) } else { newest };
        let mut metadata = snapshot(base.position(resumed));
        metadata["snapshot_mark"] = json!(u32::from_le_bytes(d3b::random_bytes()));
        body.extend_from_slice(format!(",\"metadata\":{metadata}}}").as_bytes());
    }
    let handle = ShapeHandle::new(cluster, &plan, request, &next);

    let tag = format!("W/\"{handle}:{}:{}\"", offset_text(&offset, base), offset_text(&next, base));
    if is_up_to_date && let ShapeOffset::Following(requested) = offset {
        next = ShapeOffset::Following(requested.max(shared));
    }
    let schema = schema(&plan);
    let response = if !is_subset && ctx.header(&IF_NONE_MATCH)?.is_some_and(|tags| tags.contains(&tag)) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        memory.grow(body.len() + schema.len())?;
        streams::whole("application/json", body, memory)
    };
    let cache_control = match offset {
        _ if is_subset || is_up_to_date => CACHE_CURRENT,
        ShapeOffset::Start => CACHE_FIRST_PAGE,
        _ => CACHE_LATER_PAGE,
    };
    Ok(response
        .with_header("electric-handle", handle.to_string())
        .with_header("electric-offset", offset_text(&next, base))
        .with_header("electric-schema", schema)
        .with_optional_header("electric-snapshot", is_subset.then_some("true"))
        .with_optional_header("etag", (!is_subset).then_some(tag))
        .with_optional_header("electric-up-to-date", is_up_to_date.then_some(""))
        .with_header("cache-control", cache_control))
}

/// Runs a read. The first read of a snapshot enables change data capture on the database if the caller has write
/// access.
async fn read_with_capture<T, F: Future<Output = Result<T>>>(
    ctx: &RequestContext,
    db: &DatabaseName,
    is_first: bool,
    read: impl Fn() -> F,
) -> Result<T> {
    match read().await {
        Err(error) if error.code == Code::Precondition && is_first && ctx.caller.check(Role::Writer, db).is_ok() => {}
        result => return result,
    }
    let write = changes::write_options(db, true, ctx)?;
    let keep = DatabaseOperation::KeepChanges { keep: true }.on(db.clone());
    let slot = ctx.services().writes.write(keep, write).await?.slot;
    ctx.services().reads.wait_until_fresh(options(Level::AtLeast(slot)), Some(db)).await?;
    read().await
}

/// Validates the shapes for a new shape token and enables change data capture on their databases.
pub(crate) async fn prepare(ctx: &RequestContext, account: &AccountName, grants: &[ShapeGrant]) -> Result<()> {
    let accounts = ctx.services().reads.accounts(ctx.deadline()).await?;
    let databases = &ctx.services().databases;
    for (count, grant @ ShapeGrant { db, table, .. }) in grants.iter().enumerate() {
        ctx.caller.check(Role::Reader, db)?;
        if accounts.by_name.get(account).is_some_and(|account| !account.rights.include(Role::Reader, db)) {
            let detail = format!("account {account} does not have read access to database {db}");
            let hint = "an admin can grant access with `d3bctl account rights`";
            return Err(ApiError::new(Code::Forbidden, detail).with_hint(hint));
        }
        if grants[..count].iter().any(|earlier| earlier.db == *db && earlier.table.eq_ignore_ascii_case(table)) {
            return Err(bad_request(format!("more than one shape for table {table}"))
                .with_hint("combine their filters with OR"));
        }
        let shape = Shape { table: table.clone(), grant: Some(grant.clone()), ..Shape::default() };
        let plan = Arc::new(databases.plan_shape(db.clone(), shape, options(Level::Linearizable)).await?);
        let immediate = options(Level::AtLeast(Slot::ZERO));
        read_with_capture(ctx, db, true, || {
            databases.read_shape(db.clone(), Arc::clone(&plan), ShapeOffset::Start, immediate, |_, _| ())
        })
        .await?;
    }
    Ok(())
}
