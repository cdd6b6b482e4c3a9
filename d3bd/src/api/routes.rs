//! The table of all operations of the HTTP API, and the search in it.
//!
//! `GET /openapi.json` describes the API from the same table.

use std::sync::LazyLock;

use d3b::api::access::{
    AccessChanged, AccountChanges, AccountList, CreatedToken, Login, NewAccount, SessionInfo, TokenList, TokenRequest,
};
use d3b::api::backup::{BackupSpan, BackupVerified, StoreCheck};
use d3b::api::history::ClusterHistory;
use d3b::api::sinks::{SinkChanged, SinkList, SinkPause};
use d3b::api::{
    AddReplica, OpenedTransaction, Cancelled, ClusterInfo, Compacted, DatabaseChange, DatabaseInfo, DatabaseList, DebugInfo,
    LogEntryInfo, LogPage, MediaInfo, MediaList, MembersChanged, Rebuild, RequestList, RequestOutcome, Restore, Schema,
    SlotResponse, Snapshotted, TransferRequest, Verified, Version,
};
use d3b::sink::SinkTarget;
use d3b::{ApiError, Code, Role};
use hyper::header::{ALLOW, HeaderValue};
use hyper::{Method, StatusCode};
use warp::reply::{Reply as _, Response};

use super::accounts;
use super::admin;
use super::backup;
use super::changes;
use super::cluster;
use super::console;
use super::context::{Call, respond};
use super::db;
use super::log;
use super::media;
use super::openapi;
use super::openapi::{AnyObject, BatchResults, Binary, MediaStored, QueryResult, ScriptResults, schema_of};
use super::parameters::segment;
use super::query;
use super::raw;
use super::route::{Content, Parameter, ParameterKind, Route, delete, get, parameter, patch, post, put, required};
use super::sinks;
use super::statement;
use super::status;
use super::transactions;
use crate::auth::access::Permission;
use crate::hrana;
use crate::server::error;
use crate::shapes;

use Permission::{Account, Admin, Nothing, Owner};

const READ: Permission = Permission::Database(Role::Reader);
const WRITE: Permission = Permission::Database(Role::Writer);

/// Makes the handler of an operation from a function. The numbers tell which segments it takes.
macro_rules! handler {
    ($function:path $(, $index:literal)*) => {
        |_segments, call| Ok(Box::pin($function($(segment(_segments[$index])?,)* call)))
    };
}

const JSON: &str = "application/json";
const LINES: &str = "application/x-ndjson";
const ANY: &str = "application/octet-stream";

macro_rules! json {
    ($type:ty) => {
        &[(JSON, schema_of::<$type>)]
    };
}

const TIMEOUT: &[Parameter] = &[parameter("timeout", ParameterKind::Duration, "How long to wait, such as 500ms or 2m")];
const LEVEL: &[Parameter] = &[
    parameter("level", ParameterKind::OneOf(&["linearizable", "stale", "at-least"]), "How fresh the read must be"),
    parameter("slot", ParameterKind::Number, "With level=at-least: the slot that the read must see"),
    parameter("max_staleness", ParameterKind::Duration, "With level=stale: how old the data may be"),
];
const FORM: &[Parameter] = &[
    parameter("format", ParameterKind::OneOf(&["arrays", "objects"]), "Whether a row is an array or an object"),
    parameter("ints", ParameterKind::OneOf(&["number", "string"]), "Whether an integer is a number or a string"),
];
const LOG_FILTER: &[Parameter] = &[
    parameter("db", ParameterKind::Text, "Only entries of this database"),
    parameter("account", ParameterKind::Text, "Only entries of this account"),
    parameter(
        "text",
        ParameterKind::Text,
        "Only entries with this text in a statement, an argument or the description",
    ),
    parameter("args", ParameterKind::Flag, "With the arguments of the statements"),
    parameter("full", ParameterKind::Flag, "With all statements and arguments, however many and long they are"),
];

const SHAPE: &[Parameter] = &[
    required("table", ParameterKind::Text, "The table"),
    required(
        "offset",
        ParameterKind::Text,
        "-1 at first, then electric-offset of the last answer; now for changes only",
    ),
    parameter("handle", ParameterKind::Text, "electric-handle of the last answer"),
    parameter("where", ParameterKind::Text, "An SQL expression that selects rows; params[1] is the value of its $1"),
    parameter("columns", ParameterKind::Text, "Only these columns and the primary key, with commas between them"),
    parameter("live", ParameterKind::Flag, "Wait for changes"),
    parameter("live_sse", ParameterKind::Flag, "With live: send changes as server-sent events, without an end"),
    parameter(
        "replica",
        ParameterKind::OneOf(&["default", "full"]),
        "With full, updates and deletions have whole rows",
    ),
    parameter("log", ParameterKind::OneOf(&["full", "changes_only"]), "Whether the shape begins with its rows"),
    parameter("token", ParameterKind::Text, "A token for shapes, instead of the header Authorization"),
];

const PROTOBUF: Content = &[("application/x-protobuf", schema_of::<Binary>)];
const RESULT: Content =
    &[(JSON, schema_of::<QueryResult>), ("text/csv", schema_of::<String>), (LINES, schema_of::<String>)];

/// The most frequent operations come first.
#[rustfmt::skip]
pub(crate) const ROUTES: &[Route] = &[
    // A reader may send a statement by POST, too. If it writes, the options of the write refuse it.
    post("/v1/db/{db}/query", READ, "Run a statement", handler!(query::post, 0))
        .with(&[&[parameter("transaction", ParameterKind::Text, "The id of an open transaction")], LEVEL, TIMEOUT, FORM])
        .takes(json!(statement::QueryBody<'_>)).returns(200, RESULT),
    get("/v1/db/{db}/query", READ, "Run a statement that reads", handler!(query::get, 0), RESULT)
        .with(&[&[required("sql", ParameterKind::Text, "The statement"), parameter("args", ParameterKind::Text, "Its arguments, in JSON")], LEVEL, TIMEOUT, FORM]),
    post("/v1/db/{db}/batch", WRITE, "Run statements of which all take effect, or none", handler!(query::batch, 0))
        .with(&[&[parameter("read_only", ParameterKind::Flag, "The statements only read, on one replica and without the log")], LEVEL, TIMEOUT, FORM])
        .takes(json!(statement::BatchBody<'_>)).returns(200, json!(BatchResults)),
    post("/v1/db/{db}/v3/pipeline", READ, "Run requests of the protocol Hrana 3", handler!(hrana::pipeline, 0)).with(&[TIMEOUT]).takes(json!(AnyObject)).returns(200, json!(AnyObject)),
    post("/v1/db/{db}/v2/pipeline", READ, "Run requests of the protocol Hrana 2", handler!(hrana::pipeline, 0)).with(&[TIMEOUT]).takes(json!(AnyObject)).returns(200, json!(AnyObject)),
    post("/v1/db/{db}/v3/cursor", READ, "Run a batch of the protocol Hrana 3, and stream its rows", handler!(hrana::cursor::post, 0))
        .with(&[TIMEOUT]).takes(json!(AnyObject)).returns(200, &[(LINES, schema_of::<String>)]),
    get("/v1/db/{db}/v3", READ, "Succeeds: Hrana 3 is supported", handler!(hrana::version), &[]).ignoring_query(),
    get("/v1/db/{db}/v2", READ, "Succeeds: Hrana 2 is supported", handler!(hrana::version), &[]).ignoring_query(),
    post("/v1/db/{db}/v3-protobuf/pipeline", READ, "Run requests of Hrana 3 in protobuf", handler!(hrana::pipeline, 0)).with(&[TIMEOUT]).takes(PROTOBUF).returns(200, PROTOBUF),
    post("/v1/db/{db}/v3-protobuf/cursor", READ, "Run a batch of Hrana 3 in protobuf, and stream its rows", handler!(hrana::cursor::post, 0)).with(&[TIMEOUT]).takes(PROTOBUF).returns(200, PROTOBUF),
    get("/v1/db/{db}/v3-protobuf", READ, "Succeeds: Hrana 3 in protobuf is supported", handler!(hrana::version), &[]).ignoring_query(),
    post("/v1/db/{db}/v1/execute", READ, "Run a statement of the protocol Hrana 1", handler!(hrana::legacy::execute, 0)).with(&[TIMEOUT]).takes(json!(AnyObject)).returns(200, json!(AnyObject)),
    post("/v1/db/{db}/v1/batch", READ, "Run a batch of the protocol Hrana 1", handler!(hrana::legacy::batch, 0)).with(&[TIMEOUT]).takes(json!(AnyObject)).returns(200, json!(AnyObject)),
    get("/v1/db/{db}/v1", READ, "Succeeds: Hrana 1 is supported", handler!(hrana::version), &[]).ignoring_query(),
    post("/v1/db/{db}", READ, "Run statements as libsql did before Hrana", handler!(hrana::legacy::plain, 0)).with(&[TIMEOUT]).takes(json!(AnyObject)).returns(200, json!(Vec<Option<AnyObject>>)),
    // The database is named in the body.
    post("/", Account, "The original API", handler!(raw::post)).takes(&[(JSON, schema_of::<AnyObject>), ("multipart/form-data", schema_of::<AnyObject>)])
        .with(&[LEVEL, TIMEOUT]).returns(200, &[(JSON, schema_of::<Vec<AnyObject>>), (ANY, schema_of::<Binary>)]),
    get("/", Nothing, "The web console, for browsers", handler!(console::page), &[("text/html", schema_of::<String>)]).ignoring_query(),
    get("/console/{file}", Nothing, "A file of the web console", handler!(console::file, 0), &[(ANY, schema_of::<Binary>)]).ignoring_query(),

    post("/v1/db/{db}/script", WRITE, "Run an SQL file of any size, of which all takes effect, or nothing", handler!(query::script, 0))
        .with(&[&[
            parameter("last_insert_rowid", ParameterKind::Number, "What last_insert_rowid() returns at the beginning"),
            parameter("changes", ParameterKind::Number, "What changes() returns at the beginning"),
        ], TIMEOUT, FORM])
        .takes(&[("text/plain", schema_of::<String>)]).returns(200, json!(ScriptResults)),

    post("/v1/db/{db}/transactions", READ, "Begin a transaction", handler!(transactions::begin, 0)).with(&[TIMEOUT]).takes(json!(transactions::BeginTransaction)).returns(201, json!(OpenedTransaction)),
    delete("/v1/db/{db}/transactions/{id}", READ, "Roll a transaction back", handler!(transactions::roll_back, 0, 1)).with(&[TIMEOUT]).returns(204, &[]),
    post("/v1/db/{db}/transactions/{id}/commit", READ, "Commit a transaction", handler!(transactions::commit, 0, 1)).with(&[TIMEOUT]).returns(200, json!(SlotResponse)),

    get("/v1/db/{db}/media/{file_id}", READ, "Get a media file", handler!(media::get, 0, 1), &[(ANY, schema_of::<Binary>)])
        .with(&[&[parameter("redirect", ParameterKind::Flag, "Answer 307 with a signed URL of the bucket, if there is one")], LEVEL, TIMEOUT]),
    put("/v1/db/{db}/media/{file_id}", WRITE, "Store a media file", handler!(media::put, 0, 1)).with(&[TIMEOUT]).takes(&[(ANY, schema_of::<Binary>)]).returns(201, json!(MediaInfo)),
    delete("/v1/db/{db}/media/{file_id}", WRITE, "Delete a media file", handler!(media::delete, 0, 1)).with(&[TIMEOUT]).returns(200, json!(SlotResponse)),
    get("/v1/db/{db}/media", READ, "List the media files", handler!(media::list, 0), json!(MediaList))
        .with(&[&[parameter("after", ParameterKind::Text, "The list begins after this id"), parameter("limit", ParameterKind::Number, "The most files of the page")], LEVEL, TIMEOUT]),
    post("/v1/db/{db}/media", WRITE, "Store a media file and run a statement in one step", handler!(media::post, 0))
        .with(&[TIMEOUT, FORM]).takes(&[("multipart/form-data", schema_of::<media::MediaForm>)]).returns(201, json!(MediaStored)),

    get("/v1/db", Account, "List the databases", handler!(db::list), json!(DatabaseList))
        .with(&[&[
            parameter("find", ParameterKind::Text, "Only databases whose names contain this"),
            parameter("after", ParameterKind::Text, "The list begins after this name"),
            parameter("limit", ParameterKind::Number, "The most databases of the page"),
        ], LEVEL, TIMEOUT]),
    get("/v1/db/{db}", READ, "Describe a database", handler!(db::info, 0), json!(DatabaseInfo)).with(&[LEVEL, TIMEOUT]),
    delete("/v1/db/{db}", Owner, "Drop a database", handler!(db::delete, 0)).with(&[TIMEOUT]).returns(200, json!(DatabaseChange)),
    get("/v1/db/{db}/schema", READ, "List tables, indexes, views and triggers", handler!(db::schema, 0), json!(Schema)).with(&[LEVEL, TIMEOUT]),
    get("/v1/db/{db}/file", READ, "Download a copy of a database", handler!(db::download, 0), &[("application/vnd.sqlite3", schema_of::<Binary>)]).with(&[LEVEL, TIMEOUT]),
    put("/v1/db/{db}/file", Owner, "Upload a database, or create an empty one", handler!(db::upload, 0))
        .with(&[&[parameter("owner", ParameterKind::Text, "The owner of a new database")], TIMEOUT])
        .takes(&[(ANY, schema_of::<Binary>)]).returns(201, json!(DatabaseChange)),
    get("/v1/db/{db}/changes", READ, "Follow the changes of rows", handler!(changes::follow, 0), &[(LINES, schema_of::<String>), ("text/event-stream", schema_of::<String>)])
        .with(&[&[
            parameter("from", ParameterKind::Number, "The first slot; the default is the next one"),
            parameter("to", ParameterKind::Number, "The last slot; the default is to follow until the client goes away"),
            parameter("table", ParameterKind::Text, "Only changes of this table"),
            parameter("ints", ParameterKind::OneOf(&["number", "string"]), "Whether an integer is a number or a string"),
        ]]),
    put("/v1/db/{db}/changes", WRITE, "Keep the changes of rows from now on", handler!(changes::set_kept, 0)).with(&[TIMEOUT]).returns(200, json!(SlotResponse)),
    delete("/v1/db/{db}/changes", WRITE, "Drop the changes of rows, and keep none", handler!(changes::set_kept, 0)).with(&[TIMEOUT]).returns(200, json!(SlotResponse)),
    // Electric's clients add parameters of their own, and those of their applications.
    get("/v1/db/{db}/shape", Permission::Shape, "Keep a live copy of a table, by the protocol of Electric", handler!(shapes::get, 0), &[(JSON, schema_of::<serde_json::Value>), ("text/event-stream", schema_of::<String>)])
        .with(&[SHAPE]).ignoring_query(),
    post("/v1/db/{db}/shape", Permission::Shape, "Read a subset of a shape", handler!(shapes::get, 0))
        .with(&[SHAPE]).ignoring_query().takes(json!(AnyObject)).returns(200, json!(AnyObject)),
    get("/v1/db/{db}/requests/{key}", READ, "Find the outcome of a write by its idempotency key", handler!(db::outcome, 0, 1), json!(RequestOutcome)).with(&[LEVEL, TIMEOUT]),

    post("/v1/db/{db}/sinks", Admin, "Send the changes of a database to a webhook from now on", handler!(sinks::add, 0))
        .with(&[TIMEOUT]).takes(json!(SinkTarget)).returns(201, json!(SinkChanged)),
    get("/v1/sinks", Admin, "List the sinks with their backlogs", handler!(sinks::list), json!(SinkList))
        .with(&[&[parameter("db", ParameterKind::Text, "Only sinks of this database")], LEVEL, TIMEOUT]),
    patch("/v1/sinks/{id}", Admin, "Pause a sink, or let it go on", handler!(sinks::pause, 0)).with(&[TIMEOUT]).takes(json!(SinkPause)).returns(200, json!(SinkChanged)),
    delete("/v1/sinks/{id}", Admin, "Remove a sink", handler!(sinks::remove, 0)).with(&[TIMEOUT]).returns(200, json!(SinkChanged)),

    get("/v1/log", Account, "List entries of the log", handler!(log::list), json!(LogPage))
        .with(&[&[
            parameter("from", ParameterKind::Number, "The first slot"),
            parameter("before", ParameterKind::Number, "The slot after the last entry"),
            parameter("limit", ParameterKind::Number, "The most entries of the page"),
            parameter("since", ParameterKind::Moment, "Only entries since this time: 2026-11-24T08:15:00Z, or 12h ago"),
            parameter("group", ParameterKind::Flag, "The entries of an import or another bulk load become one"),
        ], LOG_FILTER]),
    get("/v1/log/follow", Account, "Stream entries of the log when they are applied", handler!(log::follow), &[(LINES, schema_of::<String>)])
        .with(&[&[parameter("from", ParameterKind::Number, "The first slot")], LOG_FILTER]),
    get("/v1/log/{slot}", Account, "Get an entry of the log", handler!(log::entry, 0), json!(LogEntryInfo)),

    get("/v1/requests", Account, "List what runs on this replica now", handler!(status::requests), json!(RequestList)),
    delete("/v1/requests/{id}", Account, "Cancel a request that runs on this replica", handler!(status::cancel, 0)).returns(200, json!(Cancelled)),

    get("/v1/session", Account, "Tell which account the caller has, and what it may do", handler!(accounts::session), json!(SessionInfo)),
    post("/v1/session", Nothing, "Log a browser in", handler!(accounts::log_in)).with(&[TIMEOUT]).takes(json!(Login)).returns(200, json!(SessionInfo)),
    delete("/v1/session", Nothing, "Log a browser out", handler!(accounts::log_out)).with(&[TIMEOUT]).returns(204, &[]),
    get("/v1/accounts", Account, "List the accounts", handler!(accounts::list_accounts), json!(AccountList)),
    post("/v1/accounts", Admin, "Create an account", handler!(accounts::create_account)).with(&[TIMEOUT]).takes(json!(NewAccount)).returns(201, json!(AccessChanged)),
    patch("/v1/accounts/{account}", Account, "Change an account", handler!(accounts::change_account, 0)).with(&[TIMEOUT]).takes(json!(AccountChanges)).returns(200, json!(AccessChanged)),
    delete("/v1/accounts/{account}", Admin, "Delete an account", handler!(accounts::delete_account, 0)).with(&[TIMEOUT]).returns(200, json!(AccessChanged)),
    get("/v1/tokens", Account, "List the tokens", handler!(accounts::list_tokens), json!(TokenList)),
    post("/v1/tokens", Account, "Create a token", handler!(accounts::post_token)).with(&[TIMEOUT]).takes(json!(TokenRequest)).returns(201, json!(CreatedToken)),
    delete("/v1/tokens/{id}", Account, "Delete a token", handler!(accounts::delete_token, 0)).with(&[TIMEOUT]).returns(200, json!(AccessChanged)),

    get("/v1/cluster", Account, "Describe the cluster", handler!(status::cluster), json!(ClusterInfo)),
    get("/v1/cluster/history", Account, "Get what the replicas have measured in the last hour", handler!(status::history), json!(ClusterHistory))
        .with(&[&[parameter("since", ParameterKind::Moment, "Only samples since this time: 2026-11-24T08:15:00Z, or 5m ago")]]),
    post("/v1/cluster/replicas", Admin, "Add a replica", handler!(cluster::add)).with(&[TIMEOUT]).takes(json!(AddReplica)).returns(200, json!(MembersChanged)),
    delete("/v1/cluster/replicas/{id}", Admin, "Remove a replica", handler!(cluster::remove, 0)).with(&[TIMEOUT]).returns(200, json!(MembersChanged)),
    post("/v1/cluster/transfer", Admin, "Make another replica the leader", handler!(cluster::transfer)).with(&[TIMEOUT]).takes(json!(TransferRequest)).returns(200, json!(MembersChanged)),
    post("/v1/admin/snapshot", Admin, "Sync the databases of this replica", handler!(admin::snapshot)).with(&[TIMEOUT]).returns(200, json!(Snapshotted)),
    post("/v1/admin/compact", Admin, "Cut the log of this replica", handler!(admin::compact))
        .with(&[&[parameter("to_slot", ParameterKind::Number, "The first slot to keep")], TIMEOUT]).returns(200, json!(Compacted)),
    post("/v1/admin/verify", Admin, "Compare the databases of this replica with those of the others", handler!(admin::verify))
        .with(&[&[parameter("log", ParameterKind::Flag, "Also check the log of this replica")]]).returns(200, json!(Verified)),
    post("/v1/admin/rebuild", Admin, "Rebuild this replica from a healthy one", handler!(admin::rebuild))
        .with(&[&[parameter("force", ParameterKind::Flag, "Also if the replica is healthy")]]).returns(202, json!(Rebuild)),
    post("/v1/admin/void", Admin, "Make all replicas refuse an entry that ends their processes", handler!(admin::void))
        .with(&[&[required("slot", ParameterKind::Number, "The slot of the entry")], TIMEOUT]).returns(200, json!(ClusterInfo)),
    get("/v1/admin/debug", Admin, "Get settings and recent log lines for a bug report", handler!(admin::debug), json!(DebugInfo)),
    get("/v1/backup", Admin, "Back the cluster up", handler!(backup::backup), &[("application/vnd.d3b.backup", schema_of::<Binary>)])
        .with(&[&[parameter("whole", ParameterKind::Flag, "Fail if a database is damaged on this replica")], TIMEOUT]),
    post("/v1/backup/check", Admin, "Try what the store of the continuous backup can do", handler!(backup::check)).returns(200, json!(Vec<StoreCheck>)),
    get("/v1/backup/list", Admin, "Tell from when to when the continuous backup can restore", handler!(backup::list), json!(Vec<BackupSpan>)),
    post("/v1/backup/verify", Admin, "Read and check what a restore of the newest moment needs", handler!(backup::verify))
        .with(&[&[parameter("all", ParameterKind::Flag, "What any moment needs")]]).returns(200, json!(BackupVerified)),
    put("/v1/restore/files/{sha256}", Admin, "Send a file for a restore", handler!(backup::put_file, 0)).takes(&[(ANY, schema_of::<Binary>)]).returns(204, &[]),
    post("/v1/restore/files/{sha256}", Admin, "Keep a file for a restore, if this replica has it", handler!(backup::keep_file, 0)).returns(204, &[]),
    post("/v1/restore", Admin, "Restore a backup into an empty cluster, or one database of it into any", handler!(backup::restore))
        .with(&[&[
            parameter("slot", ParameterKind::Number, "Restore the state after this slot of the old log"),
            parameter("time", ParameterKind::Text, "Restore the last state at this time"),
            parameter("log", ParameterKind::Flag, "A second, later backup follows the first one"),
            parameter("db", ParameterKind::Text, "Only this database"),
            parameter("as", ParameterKind::Text, "Its new name"),
            parameter("staged", ParameterKind::Text, "Instead of a body: the SHA-256 of a list of files that were sent before"),
        ], TIMEOUT])
        .takes(&[(ANY, schema_of::<Binary>)]).returns(200, json!(Restore)),

    get("/metrics", Account, "Measurements for Prometheus", handler!(status::metrics), &[("text/plain", schema_of::<String>)]),
    get("/livez", Nothing, "Succeeds if the process runs", handler!(status::livez), &[("text/plain", schema_of::<String>)]),
    get("/readyz", Nothing, "Succeeds if a linearizable read would succeed", handler!(status::readyz), &[("text/plain", schema_of::<String>)])
        .with(&[&[parameter("verbose", ParameterKind::Flag, "With details")]]),
    get("/version", Nothing, "The versions of d3bd and SQLite", handler!(status::version), json!(Version)),
    get("/openapi.json", Nothing, "This description of the API", handler!(document), json!(AnyObject)),
];

/// `GET /openapi.json`.
async fn document(_call: &Call) -> Result<Response, ApiError> {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| openapi::describe(ROUTES).to_string());
    Ok(respond(StatusCode::OK, "application/json", DOCUMENT.as_str()))
}

/// Finds the operation that a request asks for. Returns its place in [`ROUTES`].
///
/// # Errors
/// The answer to an unknown path, to a method that the path does not take, and to OPTIONS.
pub(crate) fn find(method: &Method, path: &str) -> Result<usize, Box<Response>> {
    let method = if *method == Method::HEAD { &Method::GET } else { method };
    let fits = |operation: &Route| operation.arguments(path).is_some();
    if let Some(index) = ROUTES.iter().position(|operation| operation.method == method.as_str() && fits(operation)) {
        return Ok(index);
    }
    let mut allowed: Vec<&str> = ROUTES.iter().filter(|it| fits(it)).map(|operation| operation.method).collect();
    if allowed.is_empty() {
        let problem = ApiError::new(Code::NotFound, "there is no such route");
        return Err(Box::new(error::response(problem.with_hint("d3b-http(7) lists the routes"))));
    }
    if allowed.contains(&"GET") {
        allowed.push("HEAD");
    }
    allowed.push("OPTIONS");
    let allowed = allowed.join(", ");
    let mut response = if *method == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else {
        let problem = ApiError::new(Code::MethodNotAllowed, format!("{path} does not take {method}"));
        error::response(problem.with_hint(format!("it takes {allowed}")))
    };
    response.headers_mut().insert(ALLOW, HeaderValue::from_str(&allowed).expect("methods are plain text"));
    Err(Box::new(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(method: Method, path: &str, expected: Result<Permission, (u16, &str)>) {
        let found = find(&method, path).map(|index| ROUTES[index].need).map_err(|response| {
            let response = error::write_out(*response, "");
            let allow = response.headers().get(ALLOW).map(|allow| allow.to_str().unwrap().to_owned());
            (response.status().as_u16(), allow.unwrap_or_default())
        });
        assert_eq!(found, expected.map_err(|(status, allow)| (status, allow.to_owned())), "{method} {path}");
    }

    #[test]
    fn a_request_finds_its_operation() {
        check(Method::GET, "/", Ok(Nothing));
        check(Method::POST, "/", Ok(Account));
        check(Method::HEAD, "/v1/db/", Ok(Account));
        check(Method::POST, "/v1/db/shop/query", Ok(READ));
        check(Method::PUT, "/v1/db/shop/media/a%2Fb/", Ok(WRITE));
        check(Method::DELETE, "/v1/db/query", Ok(Owner));
        check(Method::GET, "/v1/log/follow", Ok(Account));
        check(Method::GET, "/v1/db/{db}x/media/{", Ok(READ));
        check(Method::OPTIONS, "/v1/backup", Err((204, "GET, HEAD, OPTIONS")));
        check(Method::PATCH, "/v1/db/shop", Err((405, "POST, GET, DELETE, HEAD, OPTIONS")));
        for unknown in ["//", "/v1", "/v1//db", "/v1/db//query", "/v1/db/shop/query/x", "/V1/db", "/v1/backup//"] {
            check(Method::GET, unknown, Err((404, "")));
        }
    }

    #[test]
    fn every_route_has_room_for_its_arguments() {
        ROUTES.iter().for_each(|route| assert!(route.arguments(route.path).is_some(), "{}", route.path));
    }

    #[test]
    fn every_reference_in_the_document_is_defined() {
        let document = openapi::describe(ROUTES);
        let mut values = vec![&document];
        let mut references = 0;
        while let Some(value) = values.pop() {
            match value {
                serde_json::Value::Object(members) => {
                    if let Some(target) = members.get("$ref").and_then(serde_json::Value::as_str) {
                        references += 1;
                        assert!(document.pointer(target.trim_start_matches('#')).is_some(), "{target}");
                    }
                    values.extend(members.values());
                }
                serde_json::Value::Array(elements) => values.extend(elements),
                serde_json::Value::Null
                | serde_json::Value::Bool(_)
                | serde_json::Value::Number(_)
                | serde_json::Value::String(_) => {}
            }
        }
        assert!(references > 50, "{references}");
    }
}
