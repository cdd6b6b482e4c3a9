//! `/v1/db`: databases as a whole, their files and schemas, and the outcomes of their requests.

use std::time::{Duration, Instant};

use d3b::api::RequestOutcome;
use d3b::{Answer, Code, DatabaseName, IdempotencyKey, InsertMode, Problem};
use hyper::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use warp::reply::{Reply, Response};

use super::call::{Call, json, request_digest, respond, set_header, set_untrusted, with_slot};
use super::problem::bad_request;
use super::results::with_key;
use super::{encode, multipart, parameters, streams};
use d3b_replica::{DatabasePage, Level, ReadOptions, Recorded, WriteAnswer};

/// The default timeout for making a copy of a database.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(1800);
/// The largest number of databases in a page of the list.
const PAGE_MAX: u32 = 1_000;
/// The most characters of an owner.
const OWNER_MAX: usize = 255;

/// `GET /v1/db`.
pub(crate) async fn list(call: &Call) -> Result<Response, Problem> {
    let mut parameters = call.parameters()?;
    let after = parameters.take("after").unwrap_or_default();
    let find = parameters.take("find").unwrap_or_default();
    let limit = parameters.take_number("limit")?;
    let read = parameters.take_read()?;
    parameters.finish()?;
    let limit = match limit.map(u32::try_from).transpose() {
        Ok(limit) if limit.is_none_or(|limit| (1..=PAGE_MAX).contains(&limit)) => limit,
        Ok(_) | Err(_) => return Err(bad_request(format!("limit must be between 1 and {PAGE_MAX}"))),
    };
    let page = DatabasePage { after, find, limit, only: call.caller.rights().databases.clone() };
    let list = call.handle().databases().list(page, read.options()).await?;
    Ok(with_slot(json(StatusCode::OK, &list), call.applied()))
}

/// `GET /v1/db/{db}`.
pub(crate) async fn info(db: &str, call: &Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let mut parameters = call.parameters()?;
    let read = parameters.take_read()?;
    parameters.finish()?;
    let info = call.handle().databases().info(db, read.options()).await?;
    Ok(with_slot(json(StatusCode::OK, &info), call.applied()))
}

/// `DELETE /v1/db/{db}`.
pub(crate) async fn delete(db: &str, call: &Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    parameters.finish()?;
    call.refuse_preconditions()?;
    let options = call.write_options(&db, request_digest(&[b"drop", db.as_str().as_bytes()]), timeout)?;
    let answer = call.handle().databases().delete(db, options).await?;
    Ok(changed(StatusCode::OK, &answer))
}

fn changed(status: StatusCode, answer: &WriteAnswer) -> Response {
    let mut body = Vec::new();
    encode::write_answer(&mut body, &answer.answer, answer.slot);
    body.push(b'\n');
    with_key(with_slot(respond(status, "application/json", body), answer.slot), answer)
}

/// `GET /v1/db/{db}/schema`.
pub(crate) async fn schema(db: &str, call: &Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let mut parameters = call.parameters()?;
    let read = parameters.take_read()?;
    parameters.finish()?;
    let schema = call.handle().databases().schema(db, read.options()).await?;
    Ok(with_slot(json(StatusCode::OK, &schema), call.applied()))
}

/// `GET /v1/db/{db}/requests/{key}`.
pub(crate) async fn outcome(db: &str, key: &str, call: &Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let key = IdempotencyKey::new(parameters::text(key)?)?;
    let mut parameters = call.parameters()?;
    let read = parameters.take_read()?;
    parameters.finish()?;
    let Recorded { key, slot, time, outcome } =
        call.handle().databases().request_outcome(db, key, read.options()).await?;
    let (outcome, answer) = match outcome {
        Ok(answer) => ("ok".to_owned(), encode::answer(&answer, slot)),
        Err(rejection) => (rejection.code.to_string(), Problem::from(rejection).to_json()),
    };
    let found = RequestOutcome { key: key.as_str().to_owned(), slot: slot.0, time, outcome, answer };
    Ok(with_slot(json(StatusCode::OK, &found), call.applied()))
}

/// `GET /v1/db/{db}/file`.
pub(crate) async fn download(db: &str, call: &Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let mut parameters = call.parameters()?;
    let read = parameters.take_read()?;
    parameters.finish()?;
    // Waits for the consistency level with the usual timeout. The copy itself may take longer, and needs no leader.
    call.handle().databases().info(db.clone(), read.options()).await?;
    send_copy(call, db, read.timeout).await
}

/// Answers with a copy of a database in this replica's current state.
pub(crate) async fn send_copy(
    call: &Call,
    db: DatabaseName,
    timeout: parameters::Timeout,
) -> Result<Response, Problem> {
    let options = ReadOptions {
        level: Level::AtLeast(call.applied()),
        deadline: timeout.deadline_or(EXPORT_TIMEOUT),
        result_bytes_max: None,
    };
    let exported = call.handle().databases().export(db.clone(), options).await?;
    let (size, slot) = (exported.size, exported.slot);
    let mut response = if call.method == Method::HEAD {
        StatusCode::OK.into_response()
    } else {
        streams::response(exported.into_stream())
    };
    set_header(&mut response, "content-length", &size.to_string());
    set_header(&mut response, "content-type", "application/vnd.sqlite3");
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

/// `PUT /v1/db/{db}/file`.
pub(crate) async fn upload(db: &str, call: &mut Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    let owner = parameters.take("owner").unwrap_or_default();
    parameters.finish()?;
    if owner.chars().count() > OWNER_MAX || owner.contains('\0') {
        return Err(bad_request(format!("owner is text of at most {OWNER_MAX} characters")));
    }
    call.caller.check_owner(&owner)?;
    if multipart::is_form(call) {
        return Err(Problem::new(Code::UnsupportedMediaType, "PUT takes the database file as its body, not a form")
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
    let options = call.write_options(&db, request_digest(&parts), timeout)?;
    let answer = call.handle().databases().upload(db.clone(), owner, blob, mode, options).await?;
    let replaced = matches!(answer.answer, Answer::Catalogue { replaced: true, .. });
    let mut response = changed(if replaced { StatusCode::OK } else { StatusCode::CREATED }, &answer);
    set_header(&mut response, "location", &format!("/v1/db/{}", db.in_path()));
    Ok(response)
}

fn insert_mode(call: &Call) -> Result<InsertMode, Problem> {
    if call.headers.contains_key(IF_MATCH) {
        return Err(Problem::new(Code::Precondition, "If-Match is not honoured here: databases have no entity tags"));
    }
    match call.headers.get(IF_NONE_MATCH).map(HeaderValue::as_bytes) {
        None => Ok(InsertMode::Replace),
        Some(b"*") => Ok(InsertMode::CreateOnly),
        Some(_) => Err(bad_request("If-None-Match takes * here, and nothing else")),
    }
}

/// Refuses an upload early if it may only create a database and this one exists. Requests with an idempotency key are
/// not refused here: they may be repetitions of a successful one, which must get its answer.
async fn refuse_existing(call: &Call, db: &DatabaseName, mode: InsertMode) -> Result<(), Problem> {
    if mode == InsertMode::Replace || call.idempotency_key()?.is_some() {
        return Ok(());
    }
    let options = ReadOptions {
        level: Level::Stale { max_staleness: None },
        deadline: Instant::now() + Duration::from_secs(1),
        result_bytes_max: None,
    };
    match call.handle().databases().info(db.clone(), options).await {
        Ok(_) => {
            // This replica's state may be out of date, so a linearizable read must confirm it.
            let options = ReadOptions { level: Level::Linearizable, ..options };
            match call.handle().databases().info(db.clone(), options).await {
                Ok(_) => Err(Problem::new(Code::Exists, format!("the database {db} exists"))
                    .with_db(db.as_str())
                    .with_hint("without If-None-Match it would be replaced")),
                Err(_) => Ok(()),
            }
        }
        Err(_) => Ok(()),
    }
}
