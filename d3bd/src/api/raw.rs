//! `POST /`: the original API. Its wire format is frozen so that old clients keep working.

use d3b::{
    ApiError, Arguments, Batch, CatalogueChange, Code, DatabaseName, FileId, MediaChange, Operation, Role, Statement,
    Value,
};
use serde::Deserialize;
use serde_json::value::RawValue;
use warp::reply::Response;

use super::context::{RequestContext, request_digest};
use super::database::media;
use super::multipart;
use super::openapi::{AnyObject, Binary};
use super::results::{MakeWriteOptions, Run, write_response};
use super::route::OCTET_STREAM;
use super::router::{Router, path};
use super::statement;
use crate::auth::access::Permission::AccountOrTenant;
use crate::encode::Form;
use crate::hrana::{self, legacy};
use crate::server::addressing::no_database;
use crate::server::body::utf8;
use crate::server::error;
use crate::{Result, bad_request};
use d3b_replica::{Level, ReadOptions};

pub(super) fn routes(api: &mut Router) {
    // The body names the database, so the handler checks the role.
    api.post(path!(), AccountOrTenant, post, "Use the original API")
        .read_options()
        .takes::<AnyObject>()
        .takes_as::<AnyObject>("multipart/form-data")
        .returns::<Vec<AnyObject>>()
        .returns_as::<Binary>(OCTET_STREAM);
}

/// The request body. Unknown fields are ignored for backward compatibility.
#[derive(Deserialize)]
struct RawBody<'a> {
    table: Option<String>,
    query: Option<String>,
    #[serde(default, borrow)]
    args: Option<&'a RawValue>,
    media_op: Option<String>,
    file_id: Option<String>,
}

/// A parsed request.
#[derive(Debug, PartialEq)]
struct RawRequest {
    table: DatabaseName,
    /// `None` if `query` is empty.
    statement: Option<Statement>,
    media: Option<MediaRequest>,
}

#[derive(Debug, PartialEq)]
enum MediaRequest {
    Upload(FileId),
    Delete(FileId),
    Get(FileId),
}

async fn post(ctx: &mut RequestContext) -> Result<Response> {
    if multipart::is_form(ctx) {
        return Box::pin(upload(ctx)).await;
    }
    let body = ctx.json_body().await?;
    let text = utf8(&body)?;
    let RawRequest { table, statement, media } = match read_request(&text) {
        Err(_) if legacy::is_plain(&text) => {
            let response = Box::pin(run_libsql(&text, ctx)).await.unwrap_or_else(error::response);
            return Ok(hrana::error::write_out(response, &ctx.request_id));
        }
        request => request?,
    };
    ctx.admit_to(Role::Reader, &table).await?;
    if let Some(media) = media {
        return Box::pin(with_media(table, statement, media, &body, ctx)).await;
    }
    let statement = statement.ok_or_else(|| bad_request("\"query\" must not be empty"))?;
    let write: MakeWriteOptions = Box::new(ctx.make_write_options(&table, move || request_digest(&[b"raw", &body]))?);
    Run { db: table, statement, options: ctx.options, write: Some(write), form: Form::Legacy }.run(ctx).await
}

async fn with_media(
    table: DatabaseName,
    statement: Option<Statement>,
    media: MediaRequest,
    body: &[u8],
    ctx: &mut RequestContext,
) -> Result<Response> {
    match media {
        MediaRequest::Get(file_id) if table.is_catalogue() => {
            let db = find_database(ctx, &file_id).await?;
            ctx.admit_to(Role::Reader, &db).await?;
            super::database::db::send_copy(ctx, db).await
        }
        MediaRequest::Get(file_id) => {
            let media = ctx.services().media.open(table, file_id).await?;
            media::serve(ctx, &media, false).await
        }
        MediaRequest::Delete(file_id) => {
            let options = ctx.write_options(&table, &[b"raw", body])?;
            let delete = if table.is_catalogue() {
                let statement = statement.ok_or_else(|| catalogue_query("DELETE FROM tables WHERE name = ?"))?;
                Operation::from(CatalogueChange::RawDelete { statement, file_id })
            } else {
                operation(table.clone(), statement, MediaChange::Delete { file_id })
            };
            let response = ctx.services().writes.write(delete, options).await?;
            Ok(write_response(Form::Legacy, response, ctx.history(&table).await).await)
        }
        MediaRequest::Upload(_) => Err(bad_request("\"media_op\":\"upload\" requires a file")
            .with_hint("send multipart/form-data with the parts \"json\" and \"file\"")),
    }
}

/// Handles older libsql clients, which post statements to the same path.
async fn run_libsql(body: &str, ctx: &mut RequestContext) -> Result<Response> {
    let db = ctx.default_database.clone().ok_or_else(no_database)?;
    ctx.admit_to(Role::Reader, &db).await?;
    legacy::run_plain(db, body, ctx).await
}

async fn upload(ctx: &mut RequestContext) -> Result<Response> {
    // The file may precede the part that names the database.
    let only = if let [only] = &ctx.caller.rights().databases[..] { Some(only.clone()) } else { None };
    if let Some(db) = &only {
        ctx.admit_to(Role::Writer, db).await?;
    }
    let received = multipart::receive(ctx, only.as_ref(), |text| {
        let request = read_request(text)?;
        match request.media {
            Some(MediaRequest::Upload(file_id)) => Ok((request.table, (request.statement, file_id))),
            Some(MediaRequest::Delete(_) | MediaRequest::Get(_)) | None => {
                Err(bad_request("a file upload requires \"media_op\":\"upload\" and \"file_id\""))
            }
        }
    })
    .await?;
    let table = received.db;
    let (statement, file_id) = received.json;
    let options =
        ctx.write_options(&table, &[b"raw", &received.text, received.media_type.as_bytes(), &received.blob.digest.0])?;
    let services = ctx.services();
    let blob = received.blob;
    let response = if table.is_catalogue() {
        let statement =
            statement.ok_or_else(|| catalogue_query("INSERT INTO tables (owner, name, fileid) VALUES (?,?,?)"))?;
        services.databases.raw_upload(statement, file_id, blob, options).await?
    } else {
        let media = MediaChange::Upload { file_id, blob, media_type: received.media_type };
        services.writes.write(operation(table.clone(), statement, media), options).await?
    };
    Ok(write_response(Form::Legacy, response, ctx.history(&table).await).await)
}

/// Finds the database that was uploaded under `file_id`, using local state. The original API treats databases as media
/// files of the catalogue.
async fn find_database(ctx: &RequestContext, file_id: &FileId) -> Result<DatabaseName> {
    let statement = Statement {
        arguments: Arguments::Positional(vec![Value::Text(file_id.as_str().to_owned())]),
        ..Statement::new("SELECT name FROM tables WHERE fileid = ?")
    };
    let options = ReadOptions { level: Level::Stale { max_staleness: None }, ..ctx.read_options() };
    let (results, _) = ctx.services().queries.read_batch(DatabaseName::catalogue(), vec![statement], options).await?;
    match results.iter().flat_map(|result| &result.rows).flatten().next() {
        Some(Value::Text(name)) => Ok(name.parse()?),
        _ => Err(ApiError::new(Code::MediaNotFound, format!("no database was uploaded as {:?}", file_id.as_str()))),
    }
}

fn catalogue_query(example: &str) -> ApiError {
    bad_request("\"query\" must not be empty when \"table\" is \"schemas\"").with_hint(format!("use {example}"))
}

fn operation(db: DatabaseName, statement: Option<Statement>, media: MediaChange) -> Operation {
    let statements = statement.into_iter().collect();
    Batch { statements, media: Some(media), ..Batch::default() }.on(db)
}

fn read_request(text: &str) -> Result<RawRequest> {
    let body: RawBody<'_> = statement::read(text)?;
    let missing = |name: &str| bad_request(format!("{name:?} is missing"));
    let table = body.table.ok_or_else(|| missing("table"))?;
    let query = body.query.ok_or_else(|| missing("query"))?;
    let args = body.args.ok_or_else(|| missing("args"))?;
    let table = DatabaseName::new(table)?;
    let statement = if query.is_empty() { None } else { Some(statement::statement(query, Some(args))?) };
    let file_id = || Ok::<_, ApiError>(FileId::new(body.file_id.ok_or_else(|| missing("file_id"))?)?);
    let media = match body.media_op.as_deref() {
        None => None,
        Some("upload") => Some(MediaRequest::Upload(file_id()?)),
        Some("delete") => Some(MediaRequest::Delete(file_id()?)),
        Some("get") => Some(MediaRequest::Get(file_id()?)),
        Some(other) => return Err(bad_request(format!("\"media_op\" must be upload, delete or get, not {other:?}"))),
    };
    Ok(RawRequest { table, statement, media })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_rejected(text: &str, expected: &str) {
        let error = read_request(text).expect_err(text);
        assert!(error.detail.contains(expected), "{text}: {error}");
    }

    #[test]
    fn parses_requests() {
        let request = read_request(r#"{"table":"shop","query":"SELECT ?","args":[7],"extra":[[[]]]}"#).unwrap();
        assert_eq!(request.table.as_str(), "shop");
        assert_eq!(request.statement.unwrap().arguments, d3b::Arguments::Positional(vec![Value::Integer(7)]));
        assert_eq!(request.media, None);
        let get = r#"{"table":"shop","query":"","args":[],"media_op":"get","file_id":"cat.jpg"}"#;
        let request = read_request(get).unwrap();
        assert_eq!(
            (request.statement, request.media),
            (None, Some(MediaRequest::Get(FileId::new("cat.jpg").unwrap())))
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        check_rejected(r#"{"query":"","args":[]}"#, "\"table\" is missing");
        check_rejected(r#"{"table":"a","args":[]}"#, "\"query\" is missing");
        check_rejected(r#"{"table":"a","query":""}"#, "\"args\" is missing");
        check_rejected(r#"{"table":"a","query":"","args":[],"media_op":"get"}"#, "\"file_id\" is missing");
        check_rejected(r#"{"table":"a","query":"","args":[],"media_op":"put","file_id":"x"}"#, "upload, delete or get");
        check_rejected(r#"{"table":"../a","query":"","args":[]}"#, "database name");
        check_rejected("[]", "invalid request body");
    }
}
