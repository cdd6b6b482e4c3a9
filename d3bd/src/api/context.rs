//! The request context passed to handlers, and common response helpers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::position::History;
use d3b::sink::StoredSink;
use d3b::{ApiError, BlobReference, Code, DatabaseName, Digest, Hasher, IdempotencyKey, Role, Slot};
use futures_util::future::Either;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use hyper::header::{ACCEPT, CONTENT_RANGE, HeaderName, IF_MATCH, IF_NONE_MATCH};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use warp::reply::Response;

pub(crate) use super::message::{Head, ResponseExt, respond};
use super::parameters::Options;
use super::statement;
use crate::auth::access::{Authenticator, Caller, Permission};
use crate::encode::Form;
use crate::server::body::{self, BodyChunks, JSON_BYTES_MAX, RelayedBody, UNAUTHENTICATED_BYTES_MAX, utf8};
use crate::server::error::header_text;
use crate::server::memory::Memory;
use crate::server::metrics::RequestCounters;
use crate::server::options::HttpOptions;
use crate::server::relay::Relays;
use crate::shapes::feeds::Feeds;
use crate::{Result, bad_request};
use d3b_replica::{Admission, PermitPool, ReadOptions, Services, WriteOptions};

pub(crate) static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// A body is charged to its client in parts of at least this many bytes. Each part may be delayed by a second.
const CHARGED_BYTES_MIN: u64 = 64 << 10;

/// State shared by all requests.
pub(crate) struct Shared {
    pub(crate) services: Arc<Services>,
    pub(crate) authenticator: Authenticator,
    pub(crate) relays: Relays,
    pub(crate) options: HttpOptions,
    /// Cancelled at the start of shutdown, no later than `drain`. Requests are still served, but `/readyz` fails and
    /// connections are closed after their next response.
    pub(crate) lame_duck: CancellationToken,
    /// Cancelled on shutdown, which ends long-lived streams such as log subscriptions.
    pub(crate) drain: CancellationToken,
    /// Permits for connections and HTTP/2 streams.
    pub(crate) connections: PermitPool,
    pub(crate) admission: Admission,
    /// Memory budget for JSON bodies, in KiB.
    pub(crate) body_memory: PermitPool,
    /// Memory budget for buffered results, in KiB. A result is charged until the client has received it.
    pub(crate) result_memory: PermitPool,
    /// Memory budget for WebSocket messages, streams and stored SQL, in KiB.
    pub(crate) socket_memory: PermitPool,
    /// Permits for long-lived streaming responses.
    pub(crate) subscribers: PermitPool,
    /// Shapes with active subscribers.
    pub(crate) shapes: Feeds,
    pub(crate) requests: RequestCounters,
    /// The sinks as of this replica's last applied entry.
    pub(crate) sinks: watch::Receiver<Vec<StoredSink>>,
}

/// An authorized request.
#[derive(derive_more::Deref)]
pub(crate) struct RequestContext {
    pub(crate) shared: Arc<Shared>,
    #[deref]
    pub(crate) head: Arc<Head>,
    pub(crate) caller: Caller,
    /// The shared query parameters. Set just before the handler runs.
    pub(crate) options: Options,
    /// `None` once taken.
    pub(crate) body: Option<RelayedBody>,
    /// Maximum JSON body size.
    json_bytes_max: u64,
    /// Memory charged for the body; released when the request completes.
    pub(crate) body_memory: Memory,
}

impl RequestContext {
    /// `permission` is the permission that the route requires.
    pub(crate) fn new(
        shared: Arc<Shared>,
        head: Arc<Head>,
        caller: Caller,
        permission: Permission,
        body: RelayedBody,
    ) -> RequestContext {
        let body_memory = Memory::new(&shared.body_memory, caller.client());
        let json_bytes_max = if permission == Permission::Nothing { UNAUTHENTICATED_BYTES_MAX } else { JSON_BYTES_MAX };
        let options = Options { timeout: shared.options.timeout, ..Options::default() };
        RequestContext { shared, head, caller, options, body: Some(body), json_bytes_max, body_memory }
    }

    /// Applies the maximum timeout of the request's database.
    pub(crate) fn limit_timeout(&mut self) {
        self.options.timeout.max =
            self.caller.limits().and_then(|(_, limits)| limits.timeout_ms).map(Duration::from_millis);
    }

    /// Admits the request under the concurrency and rate limits of its database.
    pub(crate) fn admit(&self) -> Result<()> {
        self.caller.limits().map_or(Ok(()), |(db, limits)| self.services().limiter.admit(db, *limits))
    }

    /// Authorizes and admits a request whose database is not in its path.
    pub(crate) async fn admit_to(&mut self, role: Role, db: &DatabaseName) -> Result<()> {
        self.shared.authenticator.authorize_on(&mut self.caller, role, db.clone()).await?;
        self.limit_timeout();
        self.admit()
    }

    /// Returns an empty reservation against the result memory budget.
    pub(crate) fn result_memory(&self) -> Memory {
        Memory::new(&self.shared.result_memory, self.caller.client())
    }

    pub(crate) fn services(&self) -> &Arc<Services> {
        &self.shared.services
    }

    /// Takes the body, unless it is compressed. Later calls return an empty body.
    pub(crate) fn take_body(&mut self) -> Result<impl BodyChunks + use<>> {
        body::check_encoding(&self.headers)?;
        let chunks = self.body.take().unwrap_or_default().into_data_stream();
        // An HTTP/2 body may end with an empty frame.
        let chunks = chunks.try_filter(|chunk| std::future::ready(!chunk.is_empty()));
        let shared = Arc::clone(&self.shared);
        let mut uncharged = 0;
        Ok(chunks.and_then(move |chunk| {
            uncharged += chunk.len() as u64;
            if uncharged < CHARGED_BYTES_MIN {
                return Either::Left(std::future::ready(Ok(chunk)));
            }
            let bytes = std::mem::take(&mut uncharged);
            let shared = Arc::clone(&shared);
            Either::Right(Box::pin(async move {
                shared.admission.receive(bytes).await;
                Ok(chunk)
            }))
        }))
    }

    /// Buffers the whole body, up to `bytes_max` bytes, and verifies its digest if the request declares one.
    pub(crate) async fn buffer_body(&mut self, bytes_max: u64) -> Result<Bytes> {
        let chunks = self.take_body()?;
        let announced = body::check_length(&self.headers, bytes_max)?;
        let buffer = body::buffer_chunks(chunks, announced, bytes_max, &mut self.body_memory).await?;
        if let Some(digest) = body::announced_digest(&self.headers)? {
            body::check_digest(Some(digest), Digest::of(&buffer))?;
        }
        Ok(buffer)
    }

    /// Returns the database that an upload to `db` is charged to. A tenant must not be able to use up an admin's allowance.
    pub(crate) fn charged<'d>(&self, db: &'d DatabaseName) -> Option<&'d DatabaseName> {
        (!self.caller.author().is_exempt).then_some(db)
    }

    /// Streams the body into the blob store, and verifies its digest if the request declares one. An empty body is
    /// stored only if `keep_empty` is set; otherwise this returns `None`.
    pub(crate) async fn store_body(&mut self, db: &DatabaseName, keep_empty: bool) -> Result<Option<BlobReference>> {
        let mut chunks = std::pin::pin!(self.take_body()?.peekable());
        // `curl -C` resumes an interrupted upload, and the partial body would replace the whole file.
        if self.headers.contains_key(CONTENT_RANGE) {
            return Err(bad_request("Content-Range is not supported: upload the whole file"));
        }
        body::check_length(&self.headers, self.shared.options.upload_max)?;
        let announced = body::announced_digest(&self.headers)?;
        let mut blob = None;
        if chunks.as_mut().peek().await.is_some() || keep_empty {
            let db = self.charged(db);
            let upload = body::upload(chunks, self.services(), db, self.shared.options.upload_max).await?;
            blob = Some(upload.finish().await?);
        }
        body::check_digest(announced, blob.map_or_else(|| Digest::of(b""), |blob| blob.digest))?;
        Ok(blob)
    }

    /// Buffers a JSON or protobuf body, charging it to the shared body memory budget.
    pub(crate) async fn json_body(&mut self) -> Result<Bytes> {
        let body = self.buffer_body(self.json_bytes_max).await?;
        // Keep the first body; later calls read an empty one.
        let _ = self.head.json.set(body.clone());
        Ok(body)
    }

    /// Like [`Self::json_body`], with the higher limit for statements and their arguments.
    pub(crate) async fn sql_body(&mut self) -> Result<Bytes> {
        self.json_bytes_max = self.shared.options.request_max;
        let body = self.json_body().await.map_err(|error| match error.code {
            Code::TooLarge => {
                error.with_hint("store large values as media files, send fewer statements, or raise limits.request_max")
            }
            _ => error,
        })?;
        if self.is_large() {
            // Lets the service move the request to a blocking thread.
            tokio::task::yield_now().await;
        }
        Ok(body)
    }

    /// Parses the body as a JSON object. An empty body is treated as `{}`.
    pub(crate) async fn read_json<T: DeserializeOwned>(&mut self) -> Result<T> {
        let body = self.json_body().await?;
        statement::read(&if body.is_empty() { "{}".into() } else { utf8(&body)? })
    }

    /// Returns the last slot handed to this replica's engine. A later read with `level=at-least` and this slot never
    /// sees an older state.
    pub(crate) fn newest_slot(&self) -> Slot {
        self.services().reads.newest_slot()
    }

    /// Returns the history in which to report a slot of `db`. Call it after the operation: if the database has been
    /// replaced since, the position precedes the history and will be rejected. A failed lookup must not hide the
    /// operation's outcome, so it yields no history.
    pub(crate) async fn history(&self, db: &DatabaseName) -> History {
        self.services().reads.history(db).await.unwrap_or_default()
    }

    /// Builds the JSON response to a read of `db`, with this replica's newest position in `D3b-Slot`.
    pub(crate) async fn read_response(&self, db: &DatabaseName, body: impl Serialize + Send + 'static) -> Response {
        let slot = self.newest_slot();
        large_json(body).await.with_position(self.history(db).await, slot)
    }

    /// Returns a header's value as a string.
    pub(crate) fn header(&self, name: &HeaderName) -> Result<Option<&str>> {
        self.headers.get(name).map(|value| header_text(name, value)).transpose()
    }

    pub(crate) fn idempotency_key(&self) -> Result<Option<IdempotencyKey>> {
        Ok(self.header(&IDEMPOTENCY_KEY)?.map(IdempotencyKey::new).transpose()?)
    }

    /// Returns the options for a write whose request digest covers `parts`. The timeout starts now, so read the body
    /// first.
    pub(crate) fn write_options(&self, db: &DatabaseName, parts: &[&[u8]]) -> Result<WriteOptions> {
        let request = request_digest(parts);
        Ok(WriteOptions { request, ..self.make_write_options(db, move || request)?() })
    }

    /// Lazy variant of [`Self::write_options`] for SQL that may turn out to be read-only. `request` computes the
    /// digest, and is called only for a write with an idempotency key.
    pub(crate) fn make_write_options<F: FnOnce() -> Digest + Send + 'static>(
        &self,
        db: &DatabaseName,
        request: F,
    ) -> Result<impl FnOnce() -> WriteOptions + Send + use<F>> {
        let key = self.idempotency_key()?;
        let may_overdraw = self.options.overdraft && self.caller.is_admin();
        let author = self.caller.author_for(db).map(|author| d3b::Author { may_overdraw, ..author });
        let deadline = self.options.timeout.deadline();
        let extension = self.options.timeout.extension();
        Ok(move || {
            let request = if key.is_some() { request() } else { Digest([0; 32]) };
            WriteOptions {
                key,
                request,
                author,
                busy_timeout: None,
                deadline,
                extension,
                counters: d3b::Counters::default(),
                named: None,
            }
        })
    }

    /// Negotiates the result format from the `Accept` header.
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

    /// Returns the media types in the `Accept` header, normalized by [`essence`].
    pub(crate) fn accepted(&self) -> impl Iterator<Item = String> {
        let values = self.headers.get_all(ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).map(essence)
    }

    /// Returns the options for a buffered read. The timeout starts now.
    pub(crate) fn read_options(&self) -> ReadOptions {
        self.options.read()
    }

    /// The deadline for work that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        self.options.timeout.deadline()
    }

    /// Rejects precondition headers on a route that does not support them. Ignoring them would be unsafe, because the
    /// client relies on them.
    pub(crate) fn reject_preconditions(&self) -> Result<()> {
        let sent = [IF_MATCH, IF_NONE_MATCH].into_iter().find(|name| self.headers.contains_key(name));
        let Some(name) = sent else { return Ok(()) };
        let error = ApiError::new(
            Code::Precondition,
            format!("{} {} does not support the {name} header", self.method, self.uri.path()),
        );
        Err(error.with_hint("for a conditional write, use a batch with \"expect\""))
    }
}

/// Computes the digest that identifies a retried request. The parts are the route, the database and the remaining
/// request content. Each part is length-prefixed, so different lists never hash the same bytes.
pub(crate) fn request_digest(parts: &[&[u8]]) -> Digest {
    let mut hasher = Hasher::new();
    hasher.update(b"d3b request v1\0");
    for part in parts {
        hasher.update(&(part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finish()
}

/// Builds a `200 OK` response with a JSON body.
pub(crate) fn json(body: &impl Serialize) -> Response {
    respond("application/json", json_line(body))
}

/// Like [`json`], for a body whose size a tenant chooses. It is not serialized on an async thread.
pub(crate) async fn large_json(body: impl Serialize + Send + 'static) -> Response {
    d3b_replica::blocking(move || json(&body)).await.unwrap_or_else(|lost| crate::server::error::response(lost.into()))
}

pub(crate) fn json_line(value: &impl Serialize) -> Vec<u8> {
    let mut line = Vec::new();
    d3b::json::write(&mut line, value);
    line.push(b'\n');
    line
}

/// Returns a media type in lowercase and without parameters.
pub(crate) fn essence(media_type: &str) -> String {
    media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_requests_have_different_digests() {
        let digest = |parts: &[&[u8]]| request_digest(parts);
        assert_eq!(digest(&[b"query", b"shop", b"{}"]), digest(&[b"query", b"shop", b"{}"]));
        assert_ne!(digest(&[b"query", b"shop", b"{}"]), digest(&[b"batch", b"shop", b"{}"]));
        assert_ne!(digest(&[b"ab", b"c"]), digest(&[b"a", b"bc"]));
    }
}
