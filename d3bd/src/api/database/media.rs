//! `/v1/db/{db}/media`: files stored alongside a database.

use d3b::api::{MediaInfo, MediaList, SlotResponse};
use d3b::position::{History, Position};
use d3b::{ApiError, Batch, BlobReference, Code, DatabaseName, Digest, FileId, MediaChange, Slot, Statement};
use hyper::header::{IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use hyper::{Method, StatusCode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;
use warp::reply::{Reply, Response};

use crate::api::context::{RequestContext, ResponseExt as _, essence, json, respond};
use crate::api::multipart;
use crate::api::openapi::{Binary, MediaStored};
use crate::api::parameters::{Flag, page_size};
use crate::api::range::{self, Selected};
use crate::api::route::OCTET_STREAM;
use crate::api::router::{DatabaseRouter, READ, WRITE, path};
use crate::api::statement;
use crate::api::statement::SqlValue;
use crate::encode;
use crate::server::body::media_type;
use crate::server::error;
use crate::server::streams;
use crate::{Result, bad_request};
use d3b_replica::{MediaFile, WriteResponse};

/// Default page size of the file list.
const PAGE_DEFAULT: u32 = 1_000;
/// Maximum page size of the file list.
const PAGE_MAX: u32 = 10_000;

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("media" / { file_id: FileId }), READ, get, "Download a media file")
        .read_options()
        .returns_as::<Binary>(OCTET_STREAM);
    api.put(path!("media" / { file_id: FileId }), WRITE, put, "Upload a media file")
        .takes_as::<Binary>(OCTET_STREAM)
        .returns::<MediaInfo>()
        .status(201);
    api.delete(path!("media" / { file_id: FileId }), WRITE, delete, "Delete a media file").returns::<SlotResponse>();
    api.get(path!("media"), READ, list, "List media files").read_options().returns::<MediaList>();
    api.post(path!("media"), WRITE, post, "Upload a media file and execute a statement atomically")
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

async fn list(db: DatabaseName, query: ListQuery, ctx: &mut RequestContext) -> Result<Response> {
    let limit = page_size(query.limit, PAGE_MAX)?.unwrap_or(PAGE_DEFAULT);
    let list = ctx.services().media.list(db.clone(), query.after, limit, ctx.read_options()).await?;
    Ok(ctx.read_response(&db, list).await)
}

#[derive(Deserialize, JsonSchema)]
struct GetQuery {
    /// Redirect (307) to a presigned object store URL, if one is available
    #[serde(default)]
    redirect: Flag,
}

/// Without `level`, the file is served from local state.
async fn get(db: DatabaseName, file_id: FileId, query: GetQuery, ctx: &mut RequestContext) -> Result<Response> {
    let media = match ctx.options.level {
        Some(_) => ctx.services().media.info(db, file_id, ctx.read_options()).await?,
        None => ctx.services().media.open(db, file_id).await?,
    };
    serve(ctx, &media, query.redirect.0).await
}

/// Responds with a file's content, honoring `Range`, conditional headers and `HEAD`.
pub(crate) async fn serve(ctx: &RequestContext, media: &MediaFile, redirect: bool) -> Result<Response> {
    let tag = entity_tag(&media.digest);
    let size = media.info.size;
    let slot = Slot(media.info.slot);
    if ctx.header(&IF_MATCH)?.is_some_and(|tags| !range::matches(tags, &tag)) {
        return Err(ApiError::new(Code::Precondition, format!("If-Match does not match the file's entity tag {tag}")));
    }
    if ctx.header(&IF_NONE_MATCH)?.is_some_and(|tags| range::matches(tags, &tag)) {
        return Ok(StatusCode::NOT_MODIFIED.into_response().with_header("etag", tag).with_slot(slot));
    }
    let unchanged = ctx.header(&IF_RANGE)?.is_none_or(|if_range| if_range.trim() == tag);
    let range = ctx.header(&RANGE)?.filter(|_| unchanged && ctx.method != Method::HEAD);
    let (status, offset, length) = match range::select(range, size) {
        Selected::Whole => (StatusCode::OK, 0, size),
        Selected::Part { offset, length } => (StatusCode::PARTIAL_CONTENT, offset, length),
        Selected::Unsatisfiable => {
            let error = ApiError::new(Code::Range, format!("range not satisfiable: the file size is {size} bytes"));
            return Ok(error::response(error).with_header("content-range", format!("bytes */{size}")));
        }
    };
    // The object store uses different entity tags, so it cannot evaluate conditional requests.
    if redirect && ctx.method == Method::GET && ctx.header(&IF_MATCH)?.or(ctx.header(&IF_RANGE)?).is_none() {
        let disposition = if is_inline(&media.info.r#type) { "inline" } else { "attachment" };
        let headers =
            vec![("content-type", media.info.r#type.clone()), ("content-disposition", disposition.to_owned())];
        if let Some(url) = ctx.services().media.signed_url(media, headers).await {
            let response = StatusCode::TEMPORARY_REDIRECT.into_response();
            return Ok(response.with_header("location", url).with_header("cache-control", "no-store").with_slot(slot));
        }
    }
    let response = if ctx.method == Method::HEAD || length == 0 {
        status.into_response()
    } else {
        streams::response(ctx.services().media.bytes(media, offset, length).await?)
    };
    let is_partial = status == StatusCode::PARTIAL_CONTENT;
    let content_range = is_partial.then(|| format!("bytes {offset}-{}/{size}", offset + length - 1));
    let response = response
        .with_status(status)
        .with_optional_header("content-range", content_range)
        .with_header("content-length", length.to_string())
        .with_header("accept-ranges", "bytes")
        .with_header("content-type", &media.info.r#type)
        .untrusted()
        .with_optional_header("content-disposition", (!is_inline(&media.info.r#type)).then_some("attachment"));
    Ok(with_digest(response, &media.digest).with_slot(slot))
}

/// Whether a browser may display this media type inline. Any other type could contain scripts and is served as an
/// attachment.
fn is_inline(media_type: &str) -> bool {
    match essence(media_type).split_once('/') {
        Some(("image", kind)) => !kind.contains("svg") && !kind.contains("xml"),
        Some(("audio" | "video", kind)) => !kind.contains("xml"),
        Some(("text", "plain") | ("application", "json")) => true,
        Some(_) | None => false,
    }
}

async fn put(db: DatabaseName, file_id: FileId, ctx: &mut RequestContext) -> Result<Response> {
    ctx.reject_preconditions()?;
    let hint = format!("send the form to POST /v1/db/{}/media", db.in_path());
    multipart::reject_form(ctx, "the file content", &hint)?;
    let media_type = media_type(&ctx.headers)?;
    let existed = existed(ctx, &db, &file_id).await?;
    let blob = ctx.store_body(&db, true).await?.expect("empty bodies are stored when keep_empty is set");
    let stored = StoredFile { db, file_id, blob, media_type };
    let (write, history) = stored.write(stored.file_id.as_str().as_bytes(), Vec::new(), ctx).await?;
    let status = if existed { StatusCode::OK } else { StatusCode::CREATED };
    Ok(stored.respond(json(&stored.info(history.position(write.slot))), &write, history).with_status(status))
}

/// Whether the file exists on this replica. Fails if the database does not exist, so that the client finds out before
/// uploading.
async fn existed(ctx: &RequestContext, db: &DatabaseName, file_id: &FileId) -> Result<bool> {
    match ctx.services().media.open(db.clone(), file_id.clone()).await {
        Ok(_) => Ok(true),
        Err(error) if error.code == Code::DatabaseNotFound => {
            // The database may have just been created through another replica.
            ctx.services().reads.info(db.clone(), ctx.read_options()).await.map(|_| false)
        }
        Err(error) if error.code == Code::MediaNotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// A media file ID and the statement to execute with the upload.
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

/// A media file upload with an optional statement.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct MediaForm {
    json: MediaStatement<'static>,
    file: Binary,
}

async fn post(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    if !multipart::is_form(ctx) {
        return Err(ApiError::new(Code::UnsupportedMediaType, "Content-Type must be multipart/form-data").with_hint(
            "send the parts \"json\" and \"file\"; to upload a file without SQL, use PUT .../media/FILE_ID",
        ));
    }
    let received = multipart::receive(ctx, Some(&db), |text| Ok((db.clone(), read_post(text)?))).await?;
    let (file_id, statements) = received.json;
    let stored = StoredFile { db, file_id, blob: received.blob, media_type: received.media_type };
    let (mut write, history) = stored.write(&received.text, statements, ctx).await?;
    let mut body = serde_json::to_vec(&stored.info(history.position(write.slot))).expect("MediaInfo is serializable");
    // The results become the last member of that object.
    body.pop();
    body.push(b',');
    let mut body = encode::with_results(body, encode::take_results(&mut write.result), ctx.json_form()).await;
    body.extend_from_slice(b"}\n");
    Ok(stored.respond(respond("application/json", body), &write, history).with_status(StatusCode::CREATED))
}

fn read_post(text: &str) -> Result<(FileId, Vec<Statement>)> {
    let body: MediaStatement<'_> = statement::read(text)?;
    let statements = match body.sql {
        Some(sql) => vec![statement::statement(sql, body.args)?],
        None if body.args.is_some() => return Err(bad_request("args requires sql")),
        None => Vec::new(),
    };
    Ok((body.file_id, statements))
}

async fn delete(db: DatabaseName, file_id: FileId, ctx: &mut RequestContext) -> Result<Response> {
    ctx.reject_preconditions()?;
    let options = ctx.write_options(&db, &[b"media delete", db.as_str().as_bytes(), file_id.as_str().as_bytes()])?;
    let mut body = serde_json::json!({ "file_id": file_id.as_str() });
    let media = Some(MediaChange::Delete { file_id });
    let operation = Batch { statements: Vec::new(), media, ..Batch::default() }.on(db.clone());
    let write = ctx.services().writes.write(operation, options).await?;
    let history = ctx.history(&db).await;
    body["slot"] = history.position(write.slot).0.into();
    Ok(json(&body).with_write_headers(&write, history))
}

struct StoredFile {
    db: DatabaseName,
    file_id: FileId,
    blob: BlobReference,
    media_type: String,
}

impl StoredFile {
    /// Replicates the file together with `statements`. `request` is the remaining input of the request digest.
    async fn write(
        &self,
        request: &[u8],
        statements: Vec<Statement>,
        ctx: &RequestContext,
    ) -> Result<(WriteResponse, History)> {
        let StoredFile { db, file_id, blob, media_type } = self;
        let parts = [b"media", db.as_str().as_bytes(), request, media_type.as_bytes(), &blob.digest.0];
        let media = Some(MediaChange::Upload { file_id: file_id.clone(), blob: *blob, media_type: media_type.clone() });
        let operation = Batch { statements, media, ..Batch::default() }.on(db.clone());
        let write = ctx.services().writes.write(operation, ctx.write_options(db, &parts)?).await?;
        Ok((write, ctx.history(db).await))
    }

    fn info(&self, position: Position) -> MediaInfo {
        MediaInfo {
            file_id: self.file_id.as_str().to_owned(),
            size: self.blob.size,
            sha256: self.blob.digest.to_string(),
            r#type: self.media_type.clone(),
            slot: position.0,
        }
    }

    fn respond(&self, response: Response, write: &WriteResponse, history: History) -> Response {
        let path = d3b::percent_encoded(self.file_id.as_str());
        let response = response.with_header("location", format!("/v1/db/{}/media/{path}", self.db.in_path()));
        with_digest(response, &self.blob.digest).with_write_headers(write, history)
    }
}

fn entity_tag(digest: &Digest) -> String {
    format!("\"sha256-{digest}\"")
}

fn with_digest(response: Response, digest: &Digest) -> Response {
    response.with_header("etag", entity_tag(digest)).with_header("repr-digest", digest.to_repr_digest())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scriptable_types_are_not_inline() {
        for inline in ["image/jpeg", "IMAGE/PNG", "video/mp4", "audio/ogg; codecs=opus", "text/plain;charset=utf-8"] {
            assert!(is_inline(inline), "{inline}");
        }
        for attachment in
            ["text/html", "Text/HTML; charset=utf-8", "image/svg+xml", "application/xhtml+xml", "text/xml", ""]
        {
            assert!(!is_inline(attachment), "{attachment}");
        }
    }

    #[test]
    fn parses_json_part() {
        let (file_id, statements) = read_post(r#"{"file_id":"a/b","sql":"INSERT","args":[1]}"#).unwrap();
        assert_eq!((file_id.as_str(), statements.len()), ("a/b", 1));
        assert!(read_post(r#"{"file_id":"a"}"#).unwrap().1.is_empty());
        assert!(read_post(r#"{"file_id":"a","args":[1]}"#).unwrap_err().detail.contains("args requires sql"));
        assert!(read_post(r#"{"file_id":"a\nb"}"#).unwrap_err().detail.contains("control"));
    }
}
