//! `/v1/db/{db}/media`: files that belong to a database.

use d3b::api::{MediaInfo, MediaList, SlotResponse};
use d3b::{ApiError, BlobReference, Code, DatabaseName, Digest, FileId, MediaChange, Operation, Slot, Statement};
use hyper::header::{IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use hyper::{Method, StatusCode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;
use warp::reply::{Reply, Response};

use super::context::{Call, essence, json, request_digest, respond, set_header, set_untrusted, with_slot};
use super::multipart;
use super::openapi::{Binary, MediaStored};
use super::parameters::{Flag, page_size};
use super::range::{self, Selected};
use super::results::of_write;
use super::route::OCTET_STREAM;
use super::router::{DatabaseRouter, READ, WRITE, path};
use super::statement;
use super::statement::SqlValue;
use crate::encode::{self, Form};
use crate::server::body::media_type;
use crate::server::error::{self, bad_request};
use crate::server::streams;
use d3b_replica::{MediaFile, WriteResponse};

/// The default number of files in a page of the list.
const PAGE_DEFAULT: u32 = 1_000;
/// The largest number of files in a page of the list.
const PAGE_MAX: u32 = 10_000;

pub(super) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("media" / { file_id: FileId }), READ, get, "Download a media file")
        .read_options()
        .returns_as::<Binary>(OCTET_STREAM);
    api.put(path!("media" / { file_id: FileId }), WRITE, put, "Upload a media file")
        .timeout()
        .takes_as::<Binary>(OCTET_STREAM)
        .returns::<MediaInfo>()
        .status(201);
    api.delete(path!("media" / { file_id: FileId }), WRITE, delete, "Delete a media file")
        .timeout()
        .returns::<SlotResponse>();
    api.get(path!("media"), READ, list, "List media files").read_options().returns::<MediaList>();
    api.post(path!("media"), WRITE, post, "Upload a media file and execute a statement atomically")
        .timeout()
        .format()
        .takes_as::<MediaForm>("multipart/form-data")
        .returns::<MediaStored>()
        .status(201);
}

#[derive(Deserialize, JsonSchema)]
struct ListQuery {
    /// Start after this file ID
    after: Option<String>,
    /// Maximum number of files
    limit: Option<u32>,
}

async fn list(db: DatabaseName, query: ListQuery, call: &mut Call) -> Result<Response, ApiError> {
    let limit = page_size(query.limit, PAGE_MAX)?.unwrap_or(PAGE_DEFAULT);
    let list = call.handle().media().list(db, query.after, limit, call.read_options()).await?;
    Ok(with_slot(json(StatusCode::OK, &list), call.newest_slot()))
}

#[derive(Deserialize, JsonSchema)]
struct GetQuery {
    /// Redirect (307) to a presigned object store URL, if one is available
    #[serde(default)]
    redirect: Flag,
}

/// Without `level`, this replica answers from its own state.
async fn get(db: DatabaseName, file_id: FileId, query: GetQuery, call: &mut Call) -> Result<Response, ApiError> {
    let media = match call.options.level {
        Some(_) => call.handle().media().info(db, file_id, call.read_options()).await?,
        None => call.handle().media().open(db, file_id).await?,
    };
    serve(call, &media, query.redirect.0).await
}

/// Answers with a file's bytes, or with the part that `Range`, `If-None-Match` and `HEAD` select.
pub(crate) async fn serve(call: &Call, media: &MediaFile, redirect: bool) -> Result<Response, ApiError> {
    let tag = entity_tag(&media.digest);
    let size = media.info.size;
    if call.header(&IF_MATCH)?.is_some_and(|tags| !range::matches(tags, &tag)) {
        return Err(ApiError::new(Code::Precondition, format!("the file's entity tag is {tag}")));
    }
    if let Some(tags) = call.header(&IF_NONE_MATCH)?
        && range::matches(tags, &tag)
    {
        let mut response = StatusCode::NOT_MODIFIED.into_response();
        set_header(&mut response, "etag", &tag);
        return Ok(with_slot(response, Slot(media.info.slot)));
    }
    let unchanged = call.header(&IF_RANGE)?.is_none_or(|if_range| if_range.trim() == tag);
    let range = call.header(&RANGE)?.filter(|_| unchanged && call.method != Method::HEAD);
    let (status, offset, length) = match range::select(range, size) {
        Selected::Whole => (StatusCode::OK, 0, size),
        Selected::Part { offset, length } => (StatusCode::PARTIAL_CONTENT, offset, length),
        Selected::Unsatisfiable => {
            let problem = ApiError::new(Code::Range, format!("the file has {size} bytes"));
            let mut response = error::response(problem);
            set_header(&mut response, "content-range", &format!("bytes */{size}"));
            return Ok(response);
        }
    };
    // The store has other entity tags, so it cannot decide conditions.
    if redirect && call.method == Method::GET && call.header(&IF_MATCH)?.or(call.header(&IF_RANGE)?).is_none() {
        let disposition = if is_shown(&media.info.r#type) { "inline" } else { "attachment" };
        let headers =
            vec![("content-type", media.info.r#type.clone()), ("content-disposition", disposition.to_owned())];
        if let Some(url) = call.handle().media().signed_url(media, headers).await {
            let mut response = StatusCode::TEMPORARY_REDIRECT.into_response();
            set_header(&mut response, "location", &url);
            set_header(&mut response, "cache-control", "no-store");
            return Ok(with_slot(response, Slot(media.info.slot)));
        }
    }
    let mut response = if call.method == Method::HEAD || length == 0 {
        status.into_response()
    } else {
        streams::response(call.handle().media().bytes(media, offset, length).await?)
    };
    *response.status_mut() = status;
    if status == StatusCode::PARTIAL_CONTENT {
        set_header(&mut response, "content-range", &format!("bytes {offset}-{}/{size}", offset + length - 1));
    }
    set_header(&mut response, "content-length", &length.to_string());
    set_header(&mut response, "accept-ranges", "bytes");
    set_header(&mut response, "content-type", &media.info.r#type);
    set_untrusted(&mut response);
    if !is_shown(&media.info.r#type) {
        set_header(&mut response, "content-disposition", "attachment");
    }
    set_header(&mut response, "etag", &tag);
    set_digest(&mut response, &media.digest);
    Ok(with_slot(response, Slot(media.info.slot)))
}

/// Whether a browser may show a file of this type. Every other type could be a page with scripts, so the browser saves it.
fn is_shown(media_type: &str) -> bool {
    match essence(media_type).split_once('/') {
        Some(("image", kind)) => !kind.contains("svg") && !kind.contains("xml"),
        Some(("audio" | "video", kind)) => !kind.contains("xml"),
        Some(("text", "plain") | ("application", "json")) => true,
        Some(_) | None => false,
    }
}

async fn put(db: DatabaseName, file_id: FileId, call: &mut Call) -> Result<Response, ApiError> {
    call.refuse_preconditions()?;
    if multipart::is_form(call) {
        return Err(ApiError::new(Code::UnsupportedMediaType, "PUT takes the file's bytes as its body, not a form")
            .with_hint(format!("send the form to POST /v1/db/{}/media", db.in_path())));
    }
    let media_type = media_type(&call.headers)?;
    let existed = existed(call, &db, &file_id).await?;
    let body = call.take_body();
    let blob = body.store(&call.headers, call.handle(), call.shared.upload_max, true).await?;
    let blob = blob.expect("an empty body is kept");
    let parts =
        [&b"media"[..], db.as_str().as_bytes(), file_id.as_str().as_bytes(), media_type.as_bytes(), &blob.digest.0];
    let options = call.write_options(&db, request_digest(&parts))?;
    let stored = StoredFile { db, file_id, blob, media_type };
    let answer = call.handle().write(stored.operation(Vec::new()), options).await?;
    let status = if existed { StatusCode::OK } else { StatusCode::CREATED };
    Ok(stored.respond(json(status, &stored.info(answer.slot)), &answer))
}

/// Whether this replica knows a file with this id. If the database does not exist, the client learns it before the file
/// is received.
async fn existed(call: &Call, db: &DatabaseName, file_id: &FileId) -> Result<bool, ApiError> {
    match call.handle().media().open(db.clone(), file_id.clone()).await {
        Ok(_) => Ok(true),
        Err(problem) if problem.code == Code::DatabaseNotFound => {
            // The database may have been created on another replica just now.
            call.handle().databases().info(db.clone(), call.read_options()).await.map(|_| false)
        }
        Err(problem) if problem.code == Code::MediaNotFound => Ok(false),
        Err(problem) => Err(problem),
    }
}

/// The id of a media file, and the statement to run with it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct MediaStatement<'a> {
    #[schemars(with = "String", length(min = 1))]
    file_id: FileId,
    sql: Option<String>,
    #[serde(borrow)]
    #[schemars(with = "Option<Vec<SqlValue>>")]
    args: Option<&'a RawValue>,
}

/// A media file to store, with a statement.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct MediaForm {
    json: MediaStatement<'static>,
    file: Binary,
}

async fn post(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    if !multipart::is_form(call) {
        return Err(ApiError::new(Code::UnsupportedMediaType, "this route takes multipart/form-data")
            .with_hint("with the parts \"json\" and \"file\"; a file without SQL goes to PUT .../media/FILE_ID"));
    }
    let received = multipart::receive(call, read_post).await?;
    let (file_id, statements) = received.json;
    let text = &received.text[..];
    let digest = &received.blob.digest.0;
    let parts = [&b"media"[..], db.as_str().as_bytes(), text, received.media_type.as_bytes(), digest];
    let options = call.write_options(&db, request_digest(&parts))?;
    let stored = StoredFile { db, file_id, blob: received.blob, media_type: received.media_type };
    let answer = call.handle().write(stored.operation(statements), options).await?;
    let body = stored.info_with_results(&answer, call.json_form());
    Ok(stored.respond(respond(StatusCode::CREATED, "application/json", body), &answer))
}

fn read_post(text: &str) -> Result<(FileId, Vec<Statement>), ApiError> {
    let body: MediaStatement<'_> = statement::read(text)?;
    let statements = match body.sql {
        Some(sql) => vec![statement::statement(sql, body.args)?],
        None if body.args.is_some() => return Err(bad_request("args without sql")),
        None => Vec::new(),
    };
    Ok((body.file_id, statements))
}

async fn delete(db: DatabaseName, file_id: FileId, call: &mut Call) -> Result<Response, ApiError> {
    call.refuse_preconditions()?;
    let parts = [&b"media delete"[..], db.as_str().as_bytes(), file_id.as_str().as_bytes()];
    let options = call.write_options(&db, request_digest(&parts))?;
    let mut body = serde_json::json!({ "file_id": file_id.as_str() });
    let media = Some(MediaChange::Delete { file_id });
    let operation = Operation::Sql { db, statements: Vec::new(), deferred_foreign_keys: false, media };
    let answer = call.handle().write(operation, options).await?;
    body["slot"] = answer.slot.0.into();
    Ok(of_write(json(StatusCode::OK, &body), &answer))
}

/// A file that is being stored.
struct StoredFile {
    db: DatabaseName,
    file_id: FileId,
    blob: BlobReference,
    media_type: String,
}

impl StoredFile {
    fn operation(&self, statements: Vec<Statement>) -> Operation {
        let media =
            MediaChange::Upload { file_id: self.file_id.clone(), blob: self.blob, media_type: self.media_type.clone() };
        Operation::Sql { db: self.db.clone(), statements, deferred_foreign_keys: false, media: Some(media) }
    }

    fn info(&self, slot: Slot) -> MediaInfo {
        MediaInfo {
            file_id: self.file_id.as_str().to_owned(),
            size: self.blob.size,
            sha256: self.blob.digest.to_string(),
            r#type: self.media_type.clone(),
            slot: slot.0,
        }
    }

    /// The description of the file, together with the results of the SQL.
    fn info_with_results(&self, answer: &WriteResponse, form: Form) -> Vec<u8> {
        let mut body = serde_json::to_vec(&self.info(answer.slot)).expect("our own types are JSON");
        body.pop();
        body.push(b',');
        encode::write_results(&mut body, &answer.result, form);
        body.extend_from_slice(b"}\n");
        body
    }

    fn respond(&self, mut response: Response, answer: &WriteResponse) -> Response {
        let path = d3b::percent_encoded(self.file_id.as_str());
        set_header(&mut response, "location", &format!("/v1/db/{}/media/{path}", self.db.in_path()));
        set_header(&mut response, "etag", &entity_tag(&self.blob.digest));
        set_digest(&mut response, &self.blob.digest);
        of_write(response, answer)
    }
}

fn entity_tag(digest: &Digest) -> String {
    format!("\"sha256-{digest}\"")
}

fn set_digest(response: &mut Response, digest: &Digest) {
    set_header(response, "repr-digest", &digest.to_repr_digest());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_browser_saves_what_could_run() {
        for shown in ["image/jpeg", "IMAGE/PNG", "video/mp4", "audio/ogg; codecs=opus", "text/plain;charset=utf-8"] {
            assert!(is_shown(shown), "{shown}");
        }
        for saved in ["text/html", "Text/HTML; charset=utf-8", "image/svg+xml", "application/xhtml+xml", "text/xml", ""]
        {
            assert!(!is_shown(saved), "{saved}");
        }
    }

    #[test]
    fn the_json_part_is_read() {
        let (file_id, statements) = read_post(r#"{"file_id":"a/b","sql":"INSERT","args":[1]}"#).unwrap();
        assert_eq!((file_id.as_str(), statements.len()), ("a/b", 1));
        assert!(read_post(r#"{"file_id":"a"}"#).unwrap().1.is_empty());
        assert!(read_post(r#"{"file_id":"a","args":[1]}"#).unwrap_err().detail.contains("args without sql"));
        assert!(read_post(r#"{"file_id":"a\nb"}"#).unwrap_err().detail.contains("control"));
    }
}
