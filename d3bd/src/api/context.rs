//! A request as handlers see it, and helpers that most handlers need.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use d3b::sink::StoredSink;
use d3b::{ApiError, Code, DatabaseName, Digest, Hasher, IdempotencyKey, Slot};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use warp::reply::Response;

use super::parameters::{ConsistencyQuery, Options, QuerySpec};
use super::statement;
use crate::auth::access::{Authenticator, Caller, Permission};
use crate::encode::Form;
use crate::server::body::{JSON_BYTES_MAX, RelayedBody, RequestBody, STRANGERS_BYTES_MAX, utf8};
use crate::server::error::bad_request;
use crate::server::memory::Memory;
use crate::server::metrics::RequestCounters;
use crate::shapes::feeds::Feeds;
use d3b_replica::{Handle, Level, PermitPool, ReadOptions, WriteOptions};

static D3B_SLOT: HeaderName = HeaderName::from_static("d3b-slot");
static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// What all requests share.
pub(crate) struct Shared {
    pub(crate) handle: Handle,
    pub(crate) gate: Arc<Authenticator>,
    /// The largest file that may be uploaded.
    pub(crate) upload_max: u64,
    /// A description of all settings, for bug reports.
    pub(crate) settings: String,
    /// Becomes true when the daemon stops. Responses without an end, such as a followed log, then end.
    pub(crate) drain: watch::Receiver<bool>,
    /// Places for connections, and for the streams of HTTP/2.
    pub(crate) connections: PermitPool,
    /// KiB of memory for JSON bodies.
    pub(crate) body_memory: PermitPool,
    /// KiB of memory for buffered results. A result counts until its client has received it.
    pub(crate) result_memory: PermitPool,
    /// KiB of memory for what WebSockets hold: messages, streams and stored texts.
    pub(crate) socket_memory: PermitPool,
    /// Places for responses without an end.
    pub(crate) followers: PermitPool,
    /// The shapes that clients follow.
    pub(crate) shapes: Feeds,
    pub(crate) requests: RequestCounters,
    /// The sinks, as far as this replica has applied the log.
    pub(crate) sinks: watch::Receiver<Vec<StoredSink>>,
}

/// Waits until the daemon stops.
pub(crate) async fn draining(mut drain: watch::Receiver<bool>) {
    // A dropped sender means the same as the signal.
    let _ = drain.wait_for(|draining| *draining).await;
}

/// A request without its body.
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// The id of the request, for its answer and the log.
    pub(crate) request_id: String,
    /// The default database of the replica to which the client has sent the request.
    pub(crate) default_database: Option<DatabaseName>,
    /// The JSON body, once a handler has read it.
    pub(crate) json: OnceLock<Bytes>,
}

impl Head {
    /// Whether the client accepts old data.
    pub(crate) fn is_stale(&self) -> bool {
        let level = QuerySpec::default().parse(self.uri.query().unwrap_or_default()).and_then(ConsistencyQuery::level);
        matches!(level, Ok(Some(Level::Stale { .. })))
    }
}

/// A request that may be carried out.
pub(crate) struct Call {
    pub(crate) shared: Arc<Shared>,
    pub(crate) head: Arc<Head>,
    pub(crate) caller: Caller,
    /// The shared query parameters. Set just before the handler runs.
    pub(crate) options: Options,
    /// `None` once it was taken.
    pub(crate) body: Option<RelayedBody>,
    /// The largest JSON body.
    json_bytes_max: u64,
    /// The memory of the body; released when the request is answered.
    pub(crate) body_memory: Memory,
}

impl Deref for Call {
    type Target = Head;

    fn deref(&self) -> &Head {
        &self.head
    }
}

impl Call {
    /// `need` is what the operation demands of the caller.
    pub(crate) fn new(
        shared: Arc<Shared>,
        head: Arc<Head>,
        caller: Caller,
        need: Permission,
        body: RelayedBody,
    ) -> Call {
        let body_memory = Memory::new(&shared.body_memory, caller.client());
        let json_bytes_max = if need == Permission::Nothing { STRANGERS_BYTES_MAX } else { JSON_BYTES_MAX };
        Call { shared, head, caller, options: Options::default(), body: Some(body), json_bytes_max, body_memory }
    }

    /// Memory for a result.
    pub(crate) fn result_memory(&self) -> Memory {
        Memory::new(&self.shared.result_memory, self.caller.client())
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.shared.handle
    }

    /// Takes the body. A second call returns an empty one.
    pub(crate) fn take_body(&mut self) -> RequestBody {
        RequestBody::new(self.body.take().unwrap_or_default())
    }

    /// Reads a whole body of JSON or protobuf. The memory of all such bodies together is bounded.
    pub(crate) async fn json_body(&mut self) -> Result<Bytes, ApiError> {
        let body = self.take_body().collect(&self.head.headers, self.json_bytes_max, &mut self.body_memory).await?;
        // A second body is empty.
        let _ = self.head.json.set(body.clone());
        Ok(body)
    }

    /// Reads the JSON object in the body. An empty body counts as `{}`.
    pub(crate) async fn read_json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        let body = self.json_body().await?;
        statement::read(&if body.is_empty() { "{}".into() } else { utf8(&body)? })
    }

    /// The last slot that this replica has given to its engine. A later read with `level=at-least` and this slot sees no older
    /// state.
    pub(crate) fn newest_slot(&self) -> Slot {
        self.handle().newest_slot()
    }

    /// The text of a header.
    pub(crate) fn header(&self, name: &HeaderName) -> Result<Option<&str>, ApiError> {
        let text = self.headers.get(name).map(HeaderValue::to_str).transpose();
        text.map_err(|_| bad_request(format!("the header {name} is not plain text")))
    }

    pub(crate) fn idempotency_key(&self) -> Result<Option<IdempotencyKey>, ApiError> {
        Ok(self.header(&IDEMPOTENCY_KEY)?.map(IdempotencyKey::new).transpose()?)
    }

    /// The options of a write to a database. The timeout runs from now, so the body must have been read.
    pub(crate) fn write_options(&self, db: &DatabaseName, request: Digest) -> Result<WriteOptions, ApiError> {
        Ok(WriteOptions { request, ..self.make_write_options(db, move || request)?() })
    }

    /// The same for SQL, which may turn out to write. `request` computes the digest if it does, and has an idempotency key.
    pub(crate) fn make_write_options<F: FnOnce() -> Digest + Send + 'static>(
        &self,
        db: &DatabaseName,
        request: F,
    ) -> Result<impl FnOnce() -> WriteOptions + Send + use<F>, ApiError> {
        let key = self.idempotency_key()?;
        let author = self.caller.author_for(db);
        let deadline = self.options.timeout.deadline();
        Ok(move || {
            let request = if key.is_some() { request() } else { Digest([0; 32]) };
            WriteOptions { key, request, author, deadline, counters: d3b::Counters::default() }
        })
    }

    /// The form of the result, chosen by the `Accept` header.
    pub(crate) fn form(&self) -> Form {
        for media_type in self.accepted() {
            match media_type.as_str() {
                "text/csv" => return Form::Csv,
                "application/x-ndjson" | "application/jsonl" => {
                    return Form::Lines(self.options.rows, self.options.integers);
                }
                "application/json" | "*/*" | "application/*" => break,
                _ => {}
            }
        }
        self.json_form()
    }

    pub(crate) fn json_form(&self) -> Form {
        Form::Json(self.options.rows, self.options.integers)
    }

    /// The media types in the `Accept` header, see [`essence`].
    pub(crate) fn accepted(&self) -> impl Iterator<Item = String> {
        let values = self.headers.get_all(ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).map(essence)
    }

    /// The options of a read whose result is collected in memory. The timeout runs from now.
    pub(crate) fn read_options(&self) -> ReadOptions {
        self.options.read().options()
    }

    /// The deadline for work that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        self.options.timeout.deadline()
    }

    /// Refuses preconditions where they are not supported: a client that sends one relies on it.
    pub(crate) fn refuse_preconditions(&self) -> Result<(), ApiError> {
        let sent = [IF_MATCH, IF_NONE_MATCH].into_iter().find(|name| self.headers.contains_key(name));
        let Some(name) = sent else { return Ok(()) };
        let problem = ApiError::new(Code::Precondition, format!("{} {} takes no {name}", self.method, self.uri.path()));
        Err(problem.with_hint("a batch with \"expect\" makes a change depend on what is there"))
    }
}

/// The digest by which a repeated request is recognised. The parts are the route, the database, and whatever else the
/// request says. Each part is hashed with its length, so that different lists never give the same bytes.
pub(crate) fn request_digest(parts: &[&[u8]]) -> Digest {
    let mut hasher = Hasher::new();
    hasher.update(b"d3b request v1\0");
    for part in parts {
        hasher.update(&(part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finish()
}

pub(crate) fn respond(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(body.into().into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn json(status: StatusCode, body: &impl serde::Serialize) -> Response {
    respond(status, "application/json", json_line(body))
}

pub(crate) fn json_line(value: &impl serde::Serialize) -> Vec<u8> {
    let mut line = Vec::new();
    d3b::json::write(&mut line, value);
    line.push(b'\n');
    line
}

/// Adds the slot to which an answer belongs.
pub(crate) fn with_slot(mut response: Response, slot: Slot) -> Response {
    response.headers_mut().insert(&D3B_SLOT, slot.0.into());
    response
}

/// Sets a header. The value was made here, or was checked.
pub(crate) fn set_header(response: &mut Response, name: &'static str, value: &str) {
    // A value that is not valid header text, such as an old stored media type, is omitted, so that the answer does not
    // fail.
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

/// Marks an answer whose bytes a client has stored. A browser must neither guess their type nor run them as a part of this
/// server.
pub(crate) fn set_untrusted(response: &mut Response) {
    set_header(response, "x-content-type-options", "nosniff");
    set_header(response, "content-security-policy", "sandbox; default-src 'none'");
}

/// A media type in lower case and without its parameters.
pub(crate) fn essence(media_type: &str) -> String {
    media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_differ_have_different_digests() {
        let digest = |parts: &[&[u8]]| request_digest(parts);
        assert_eq!(digest(&[b"query", b"shop", b"{}"]), digest(&[b"query", b"shop", b"{}"]));
        assert_ne!(digest(&[b"query", b"shop", b"{}"]), digest(&[b"batch", b"shop", b"{}"]));
        assert_ne!(digest(&[b"ab", b"c"]), digest(&[b"a", b"bc"]));
    }
}
