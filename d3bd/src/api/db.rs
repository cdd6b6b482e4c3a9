//! `/v1/db`: databases as a whole, their files and schemas, and the outcomes of their requests.

use std::time::{Duration, Instant};

use d3b::api::{DatabaseChange, DatabaseInfo, DatabaseList, RequestOutcome, Schema};
use d3b::{ApiError, Code, DatabaseName, IdempotencyKey, InsertMode, OperationResult};
use hyper::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::{Reply, Response};

use super::context::{Call, json, request_digest, respond, set_header, set_untrusted, with_slot};
use super::multipart;
use super::openapi::Binary;
use super::parameters::page_size;
use super::results::of_write;
use super::route::OCTET_STREAM;
use super::router::{DatabaseRouter, READ, Router, path};
use crate::auth::access::Permission::{Account, Owner};
use crate::encode;
use crate::server::error::bad_request;
use crate::server::streams;
use d3b_replica::{DatabasePage, Level, ReadOptions, StoredRequest, WriteResponse};

/// The default timeout for making a copy of a database.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(1800);
/// The largest number of databases in a page of the list.
const PAGE_MAX: u32 = 1_000;
/// The most characters of an owner.
const OWNER_MAX: usize = 255;

pub(super) fn list_routes(api: &mut Router) {
    api.get(path!("db"), Account, list, "List databases").read_options().returns::<DatabaseList>();
}

pub(super) fn routes(api: &mut DatabaseRouter) {
    api.get(path!(), READ, info, "Describe a database").read_options().returns::<DatabaseInfo>();
    api.delete(path!(), Owner, delete, "Drop a database").timeout().returns::<DatabaseChange>();
    api.get(path!("schema"), READ, schema, "List tables, indexes, views and triggers")
        .read_options()
        .returns::<Schema>();
    api.get(path!("file"), READ, download, "Download a copy of a database")
        .read_options()
        .returns_as::<Binary>("application/vnd.sqlite3");
    api.put(path!("file"), Owner, upload, "Upload a database, or create an empty one")
        .timeout()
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
    find: Option<String>,
    /// Start after this name
    after: Option<String>,
    /// Maximum number of databases
    limit: Option<u32>,
}

async fn list(query: ListQuery, call: &mut Call) -> Result<Response, ApiError> {
    let after = query.after.unwrap_or_default();
    let find = query.find.unwrap_or_default();
    let limit = page_size(query.limit, PAGE_MAX)?;
    let page = DatabasePage { after, find, limit, only: call.caller.rights().databases.clone() };
    let databases = call.handle().databases();
    let options = call.read_options();
    let list = match call.options.level {
        Some(_) => databases.list(page, options).await?,
        None => databases.list_at_once(page, options).await?,
    };
    Ok(with_slot(json(StatusCode::OK, &list), call.newest_slot()))
}

async fn info(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let info = call.handle().databases().full_info(db, call.read_options()).await?;
    Ok(with_slot(json(StatusCode::OK, &info), call.newest_slot()))
}

async fn delete(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    call.refuse_preconditions()?;
    let options = call.write_options(&db, request_digest(&[b"drop", db.as_str().as_bytes()]))?;
    let answer = call.handle().databases().delete(db, options).await?;
    Ok(changed(StatusCode::OK, &answer))
}

fn changed(status: StatusCode, answer: &WriteResponse) -> Response {
    of_write(respond(status, "application/json", encode::answer(&answer.result, answer.slot)), answer)
}

async fn schema(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let schema = call.handle().databases().schema(db, call.read_options()).await?;
    Ok(with_slot(json(StatusCode::OK, &schema), call.newest_slot()))
}

async fn outcome(db: DatabaseName, key: IdempotencyKey, call: &mut Call) -> Result<Response, ApiError> {
    let StoredRequest { key, slot, time, outcome } =
        call.handle().databases().request_outcome(db, key, call.read_options()).await?;
    let (outcome, answer) = match outcome {
        Ok(answer) => ("ok".to_owned(), serde_json::from_slice(&encode::answer(&answer, slot)).expect("it is JSON")),
        Err(rejection) => (rejection.code.to_string(), ApiError::from(rejection).to_json()),
    };
    let found = RequestOutcome { key: key.as_str().to_owned(), slot: slot.0, time, outcome, answer };
    Ok(with_slot(json(StatusCode::OK, &found), call.newest_slot()))
}

async fn download(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    // Waits for the consistency level with the usual timeout. The copy itself may take longer, and needs no leader.
    call.handle().databases().info(db.clone(), call.read_options()).await?;
    send_copy(call, db).await
}

/// Answers with a copy of a database in this replica's current state.
pub(crate) async fn send_copy(call: &Call, db: DatabaseName) -> Result<Response, ApiError> {
    let deadline = call.options.timeout.deadline_or(EXPORT_TIMEOUT);
    let options = ReadOptions { level: Level::AtLeast(call.newest_slot()), deadline, result_bytes_max: None };
    let exported = call.handle().databases().export(db.clone(), options).await?;
    let size = exported.size;
    let slot = exported.slot;
    let suspended = exported.suspended_indexes.len();
    let mut response = if call.method == Method::HEAD {
        StatusCode::OK.into_response()
    } else {
        streams::response(exported.into_stream())
    };
    set_header(&mut response, "content-length", &size.to_string());
    set_header(&mut response, "content-type", "application/vnd.sqlite3");
    if suspended > 0 {
        set_header(&mut response, "d3b-suspended-indexes", &suspended.to_string());
    }
    set_untrusted(&mut response);
    // A quoted file name must be ASCII. Other names are encoded as in RFC 8187.
    let encoded = db.in_path().to_string();
    let name = if encoded == db.as_str() {
        format!("filename=\"{db}.sqlite3\"")
    } else {
        format!("filename*=UTF-8''{encoded}.sqlite3")
    };
    set_header(&mut response, "content-disposition", &format!("attachment; {name}"));
    Ok(with_slot(response, slot))
}

#[derive(Deserialize, JsonSchema)]
struct UploadQuery {
    /// The owner of a new database
    owner: Option<String>,
}

async fn upload(db: DatabaseName, query: UploadQuery, call: &mut Call) -> Result<Response, ApiError> {
    let owner = query.owner.unwrap_or_default();
    if owner.chars().count() > OWNER_MAX || owner.contains('\0') {
        return Err(bad_request(format!("owner is text of at most {OWNER_MAX} characters")));
    }
    call.caller.check_owner(&owner)?;
    if multipart::is_form(call) {
        return Err(ApiError::new(Code::UnsupportedMediaType, "PUT takes the database file as its body, not a form")
            .with_hint("curl: --data-binary @FILE or -T FILE instead of -F"));
    }
    let mode = insert_mode(call)?;
    refuse_existing(call, &db, mode).await?;
    let body = call.take_body();
    let blob = body.store(&call.headers, call.handle(), call.shared.upload_max, false).await?;
    let digest = blob.map_or([0; 32], |blob| blob.digest.0);
    let mode_name = match mode {
        InsertMode::Replace => &b"replace"[..],
        InsertMode::CreateOnly => b"create",
    };
    let parts = [&b"upload"[..], db.as_str().as_bytes(), owner.as_bytes(), mode_name, &digest];
    let options = call.write_options(&db, request_digest(&parts))?;
    let answer = call.handle().databases().upload(db.clone(), owner, blob, mode, options).await?;
    let replaced = matches!(answer.result, OperationResult::Catalogue { replaced: true, .. });
    let mut response = changed(if replaced { StatusCode::OK } else { StatusCode::CREATED }, &answer);
    set_header(&mut response, "location", &format!("/v1/db/{}", db.in_path()));
    Ok(response)
}

fn insert_mode(call: &Call) -> Result<InsertMode, ApiError> {
    if call.headers.contains_key(IF_MATCH) {
        return Err(ApiError::new(Code::Precondition, "If-Match is not honoured here: databases have no entity tags"));
    }
    match call.headers.get(IF_NONE_MATCH).map(HeaderValue::as_bytes) {
        None => Ok(InsertMode::Replace),
        Some(b"*") => Ok(InsertMode::CreateOnly),
        Some(_) => Err(bad_request("If-None-Match takes * here, and nothing else")),
    }
}

/// Refuses an upload early if it may only create a database and this one exists. Requests with an idempotency key are
/// not refused here: they may be repetitions of a successful one, which must get its answer.
async fn refuse_existing(call: &Call, db: &DatabaseName, mode: InsertMode) -> Result<(), ApiError> {
    if mode == InsertMode::Replace || call.idempotency_key()?.is_some() {
        return Ok(());
    }
    let deadline = Instant::now() + Duration::from_secs(1);
    // This replica's state may be out of date, so a linearizable read must confirm it.
    for level in [Level::Stale { max_staleness: None }, Level::Linearizable] {
        if call
            .handle()
            .databases()
            .info(db.clone(), ReadOptions { level, deadline, result_bytes_max: None })
            .await
            .is_err()
        {
            return Ok(());
        }
    }
    let problem = ApiError::new(Code::Exists, format!("the database {db} exists")).with_db(db.as_str());
    Err(problem.with_hint("without If-None-Match it would be replaced"))
}
