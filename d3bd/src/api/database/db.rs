//! `/v1/db`: listing, uploading, downloading and dropping databases, schemas, and write outcomes.

use std::time::{Duration, Instant};

use d3b::api::{DatabaseChange, DatabaseInfo, DatabaseList, RequestOutcome, Schema};
use d3b::position::History;
use d3b::{ApiError, CatalogueChange, Code, DatabaseName, IdempotencyKey, InsertMode, OperationResult};
use hyper::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::{Reply, Response};

use crate::api::context::{RequestContext, ResponseExt as _, json, respond};
use crate::api::multipart;
use crate::api::openapi::Binary;
use crate::api::parameters::page_size;
use crate::api::route::OCTET_STREAM;
use crate::api::router::{DatabaseRouter, READ, Router, path};
use crate::auth::access::Permission::{AccountOrTenant, Owner};
use crate::server::streams;
use crate::{Result, bad_request, encode};
use d3b_replica::{DatabasePage, Level, ReadOptions, StoredRequest, WriteResponse};

/// Default timeout for exporting a database.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(1800);
/// Maximum page size of the database list.
const PAGE_MAX: u32 = 1_000;

pub(crate) fn list_routes(api: &mut Router) {
    api.get(path!("db"), AccountOrTenant, list, "List databases").read_options().returns::<DatabaseList>();
}

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!(), READ, info, "Describe a database").read_options().returns::<DatabaseInfo>();
    api.delete(path!(), Owner, delete, "Drop a database").returns::<DatabaseChange>();
    api.get(path!("schema"), READ, schema, "List tables, indexes, views and triggers")
        .read_options()
        .returns::<Schema>();
    api.get(path!("file"), READ, download, "Download a copy of a database")
        .read_options()
        .returns_as::<Binary>("application/vnd.sqlite3");
    api.put(path!("file"), Owner, upload, "Upload a database, or create an empty one")
        .takes_as::<Binary>(OCTET_STREAM)
        .returns::<DatabaseChange>()
        .status(201);
    api.get(path!("requests" / { key: IdempotencyKey }), READ, outcome, "Look up a write's outcome by idempotency key")
        .read_options()
        .returns::<RequestOutcome>();
}

#[derive(Deserialize, JsonSchema)]
struct ListQuery {
    /// Only databases whose name contains this string
    search: Option<String>,
    /// Start after this name
    after: Option<String>,
    /// Maximum number of databases
    limit: Option<u32>,
    /// Order by this measure, highest first, instead of by name; the result has only one page
    sort: Option<SortKey>,
}

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(inline)]
enum SortKey {
    Bytes,
    MediaBytes,
    Size,
    Reads,
    Writes,
    Cpu,
}

impl SortKey {
    fn of(self, info: &DatabaseInfo) -> u64 {
        match self {
            SortKey::Bytes => info.usage.bytes,
            SortKey::MediaBytes => info.usage.media_bytes,
            SortKey::Size => info.size,
            SortKey::Reads => info.usage.reads,
            SortKey::Writes => info.usage.writes,
            SortKey::Cpu => info.usage.cpu_us,
        }
    }
}

async fn list(query: ListQuery, ctx: &mut RequestContext) -> Result<Response> {
    if ctx.caller.rights().role < d3b::Role::Reader {
        return Ok(ctx.read_response(&DatabaseName::catalogue(), DatabaseList::default()).await);
    }
    let after = query.after.unwrap_or_default();
    let find = query.search.unwrap_or_default();
    let limit = page_size(query.limit, PAGE_MAX)?;
    let page_limit = limit.filter(|_| query.sort.is_none());
    let page = DatabasePage { after, find, limit: page_limit, only: ctx.caller.rights().databases.clone() };
    let databases = &ctx.services().databases;
    let options = ctx.read_options();
    let mut list = match ctx.options.level {
        Some(_) => databases.list(page, options).await?,
        None => databases.list_at_once(page, options).await?,
    };
    if let Some(key) = query.sort {
        list.databases.sort_by_cached_key(|info| std::cmp::Reverse(key.of(info)));
        list.databases.truncate(limit.map_or(usize::MAX, |limit| limit as usize));
    }
    Ok(ctx.read_response(&DatabaseName::catalogue(), list).await)
}

async fn info(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let info = ctx.services().databases.full_info(db.clone(), ctx.read_options()).await?;
    Ok(ctx.read_response(&db, info).await)
}

async fn delete(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    ctx.reject_preconditions()?;
    let options = ctx.write_options(&db, &[b"drop", db.as_str().as_bytes()])?;
    let write = ctx.services().databases.delete(db, options).await?;
    Ok(changed(&write, ctx))
}

/// Returns the history of the database that a write created or dropped.
fn catalogue_history(write: &WriteResponse, ctx: &RequestContext) -> History {
    match (&write.result, ctx.services().driver.cluster_id()) {
        (OperationResult::Catalogue { id, .. }, Some(cluster)) => History::new(cluster, *id, write.slot),
        _ => History::default(),
    }
}

pub(crate) fn changed(write: &WriteResponse, ctx: &RequestContext) -> Response {
    let history = catalogue_history(write, ctx);
    let body = encode::operation_result(&write.result, history.position(write.slot));
    respond("application/json", body).with_write_headers(write, history)
}

async fn schema(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let schema = ctx.services().databases.schema(db.clone(), ctx.read_options()).await?;
    Ok(ctx.read_response(&db, schema).await)
}

pub(super) async fn outcome(db: DatabaseName, key: IdempotencyKey, ctx: &mut RequestContext) -> Result<Response> {
    let StoredRequest { slot, time_ms, outcome, .. } =
        ctx.services().databases.request_outcome(db.clone(), key.clone(), ctx.read_options()).await?;
    let time = d3b::time::rfc3339(time_ms);
    let slot = ctx.history(&db).await.position(slot);
    let (outcome, response) = match outcome {
        Ok(result) => (
            "ok".to_owned(),
            serde_json::from_slice(&encode::operation_result(&result, slot)).expect("the encoder produces valid JSON"),
        ),
        Err(rejection) => (rejection.code.to_string(), ApiError::from(rejection).to_json()),
    };
    let found = RequestOutcome { key: key.as_str().to_owned(), slot: slot.0, time, outcome, response };
    Ok(ctx.read_response(&db, found).await)
}

async fn download(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    // Wait for the consistency level under the normal timeout. The export may take longer and does not need a leader.
    ctx.services().reads.info(db.clone(), ctx.read_options()).await?;
    send_copy(ctx, db).await
}

/// Responds with a copy of the database as currently applied on this replica.
pub(crate) async fn send_copy(ctx: &RequestContext, db: DatabaseName) -> Result<Response> {
    let deadline = ctx.options.timeout.deadline_or(EXPORT_TIMEOUT);
    let options = ReadOptions { level: Level::AtLeast(ctx.newest_slot()), deadline, result_bytes_max: None };
    let exported = ctx.services().databases.export(db.clone(), options).await?;
    let size = exported.size;
    let slot = exported.slot;
    let suspended = exported.suspended_indexes.len();
    let response = if ctx.method == Method::HEAD {
        StatusCode::OK.into_response()
    } else {
        streams::response(exported.into_stream())
    };
    // A quoted file name must be ASCII, so other names use RFC 8187 encoding.
    let encoded = db.in_path().to_string();
    let name = if encoded == db.as_str() {
        format!("filename=\"{db}.sqlite3\"")
    } else {
        format!("filename*=UTF-8''{encoded}.sqlite3")
    };
    Ok(response
        .with_header("content-length", size.to_string())
        .with_header("content-type", "application/vnd.sqlite3")
        .with_optional_header("d3b-suspended-indexes", (suspended > 0).then(|| suspended.to_string()))
        .untrusted()
        .with_header("content-disposition", format!("attachment; {name}"))
        .with_position(ctx.history(&db).await, slot))
}

#[derive(Deserialize, JsonSchema)]
struct UploadQuery {
    /// The owner of a new database
    owner: Option<String>,
}

async fn upload(db: DatabaseName, query: UploadQuery, ctx: &mut RequestContext) -> Result<Response> {
    let owner = query.owner.unwrap_or_default();
    if !CatalogueChange::is_label(&owner) {
        let limit = CatalogueChange::LABEL_MAX;
        return Err(bad_request(format!("owner must be at most {limit} characters long and must not contain NUL")));
    }
    ctx.caller.check_owner(&owner)?;
    multipart::reject_form(ctx, "the database file", "with curl, use --data-binary @FILE or -T FILE instead of -F")?;
    let mode = insert_mode(ctx)?;
    reject_existing(ctx, &db, mode).await?;
    let blob = ctx.store_body(&db, false).await?;
    let digest = blob.map_or([0; 32], |blob| blob.digest.0);
    let mode_name = match mode {
        InsertMode::Replace => &b"replace"[..],
        InsertMode::CreateOnly => b"create",
    };
    let options = ctx.write_options(&db, &[b"upload", db.as_str().as_bytes(), owner.as_bytes(), mode_name, &digest])?;
    let (write, notices) = ctx.services().databases.upload(db.clone(), owner, blob, mode, options).await?;
    let OperationResult::Catalogue { id, name, replaced } = &write.result else { return Ok(changed(&write, ctx)) };
    let replaced = *replaced;
    let history = catalogue_history(&write, ctx);
    let slot = history.position(write.slot).0;
    let change = DatabaseChange { name: name.to_string(), id: id.to_string(), replaced, slot, notices };
    Ok(json(&change)
        .with_write_headers(&write, history)
        .with_status(if replaced { StatusCode::OK } else { StatusCode::CREATED })
        .with_header("location", format!("/v1/db/{}", db.in_path())))
}

fn insert_mode(ctx: &RequestContext) -> Result<InsertMode> {
    if ctx.headers.contains_key(IF_MATCH) {
        return Err(ApiError::new(Code::Precondition, "If-Match is not supported: databases have no entity tags"));
    }
    match ctx.headers.get(IF_NONE_MATCH).map(HeaderValue::as_bytes) {
        None => Ok(InsertMode::Replace),
        Some(b"*") => Ok(InsertMode::CreateOnly),
        Some(_) => Err(bad_request("If-None-Match must be * when uploading a database")),
    }
}

/// Fails a create-only upload early if the database already exists. Requests with an idempotency key skip this check:
/// they may be retries of a successful upload, which must return the original result.
async fn reject_existing(ctx: &RequestContext, db: &DatabaseName, mode: InsertMode) -> Result<()> {
    if mode == InsertMode::Replace || ctx.idempotency_key()?.is_some() {
        return Ok(());
    }
    let deadline = Instant::now() + Duration::from_secs(1);
    // Local state may be stale, so confirm with a linearizable read.
    for options in [ReadOptions::stale(deadline), ReadOptions::linearizable(deadline)] {
        if ctx.services().reads.info(db.clone(), options).await.is_err() {
            return Ok(());
        }
    }
    let error = ApiError::new(Code::Exists, format!("database {db} already exists")).with_db(db.as_str());
    Err(error.with_hint("omit If-None-Match to replace it"))
}
