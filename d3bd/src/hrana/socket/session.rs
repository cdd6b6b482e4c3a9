//! Per-WebSocket state: open streams, cursors and stored SQL.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Client, Code};
use d3b_replica::{Permit, blocking_if};
use hyper::header::AUTHORIZATION;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::super::protocol::{HranaRequest, missing};
use super::link::{Hello, SocketLink};
use super::message::{SocketMessage, SocketRequest, hello_response};
use super::worker::{self, StoredSql, StreamJob};
use crate::server::body::JSON_BYTES_MAX;
use crate::{Result, bad_request};

/// Maximum number of in-flight requests. Reading pauses until a response has been sent.
pub(super) const REQUESTS_MAX: usize = 128;
const TOKEN_MAX: usize = 8 << 10;
const STREAMS_MAX: usize = 1_024;
/// Memory charged per request on top of its size, to cover a response too small to be accounted for separately.
const REQUEST_KIB: u64 = 16;
/// Memory charged per stream.
const STREAM_KIB: u64 = 16;
/// Limit for all stored SQL. @libsql/client caches 100 statements of up to 5,000 characters.
const TEXTS_KIB_MAX: u64 = 4 << 10;
/// A request is charged this many times for the stored SQL that it references, which travels in its baton and in that of its response.
const TEXT_COPIES: u64 = 6;

pub(super) struct SocketSession {
    link: Arc<SocketLink>,
    /// Set by the most recent hello.
    hello: Option<Arc<Hello>>,
    streams: HashMap<i32, SocketStream>,
    texts: HashMap<i32, Arc<StoredSql>>,
    workers: JoinSet<()>,
}

struct SocketStream {
    jobs: mpsc::Sender<Box<StreamJob>>,
    cursor_id: Option<i32>,
}

impl SocketSession {
    pub fn new(link: Arc<SocketLink>) -> SocketSession {
        SocketSession { link, hello: None, streams: HashMap::new(), texts: HashMap::new(), workers: JoinSet::new() }
    }

    /// `None` before the first hello.
    pub fn client(&self) -> Option<&Client> {
        self.hello.as_ref().map(|hello| &hello.client)
    }

    /// Responds to a message or dispatches it to its stream.
    ///
    /// # Errors
    ///
    /// Any error is fatal, and the caller must close the WebSocket.
    pub async fn receive(&mut self, bytes: Bytes) -> Result<()> {
        let permit = Arc::clone(&self.link.permits).acquire_owned().await.expect("the semaphore is never closed");
        self.link.client.connection.begin();
        let dialect = self.link.upgrade.dialect;
        let length = bytes.len() as u64;
        let is_large = length > JSON_BYTES_MAX;
        let request = match blocking_if(is_large, move || SocketMessage::read(&bytes, dialect)).await?? {
            SocketMessage::Request(request) => request,
            SocketMessage::Hello(token) => {
                let result = self.handle_hello(&token).await;
                self.link.send(hello_response(result.as_ref().err(), dialect), (permit, None)).await;
                return result;
            }
        };
        let hello = self.hello.clone().ok_or_else(|| bad_request("the first message must be a hello"))?;
        let permit = (permit, Some(self.memory(&hello, REQUEST_KIB + (length >> 10))?));
        let (decoded, request) = blocking_if(is_large, move || (request.decode(dialect), request)).await?;
        let mut job = Box::new(StreamJob { request, texts: Default::default(), hello, permit });
        match self.route(&mut job, decoded) {
            // The queue has capacity for every in-flight request.
            Ok(Some(jobs)) => {
                jobs.try_send(job).map_err(|_| ApiError::new(Code::Internal, "the stream worker has stopped"))?
            }
            result => self.link.send(job.request.status_response(result.as_ref().map(drop), dialect), job.permit).await,
        }
        while self.workers.try_join_next().is_some() {}
        Ok(())
    }

    /// Waits for all stream workers to finish.
    pub async fn finish(mut self) {
        self.streams.clear();
        while self.workers.join_next().await.is_some() {}
    }

    async fn handle_hello(&mut self, token: &str) -> Result<()> {
        let mut headers = self.link.upgrade.headers.clone();
        if token.len() > TOKEN_MAX {
            return Err(bad_request(format!("the token is longer than {TOKEN_MAX} bytes")));
        }
        if !token.is_empty() {
            let bearer =
                format!("Bearer {token}").parse().map_err(|_| bad_request("the token contains invalid characters"))?;
            headers.insert(AUTHORIZATION, bearer);
        }
        let hello = self.link.admit(headers).await?;
        if self.client().is_some_and(|client| *client != hello.client) {
            return Err(ApiError::new(Code::Forbidden, "a repeated hello must use the same account"));
        }
        self.link.client.connection.user.get_or_init(|| hello.client.clone());
        self.hello = Some(Arc::new(hello));
        Ok(())
    }

    fn memory(&self, hello: &Hello, kib: u64) -> Result<Permit> {
        self.link.client.service.shared.socket_memory.take(&hello.client, kib)
    }

    /// Returns the queue of the stream that should run the request, or `None` if the request is already handled.
    fn route(
        &mut self,
        job: &mut StreamJob,
        decoded: Result<HranaRequest>,
    ) -> Result<Option<mpsc::Sender<Box<StreamJob>>>> {
        let SocketRequest { stream_id, cursor_id, .. } = job.request;
        match job.request.r#type.as_str() {
            "open_stream" => self.open_stream(stream_id, &job.hello).map(|()| None),
            // Clients also close streams that they failed to open.
            "close_stream" => Ok(self.streams.remove(&stream_id).map(|stream| stream.jobs)),
            "close_cursor" => Ok(self.stream_of(cursor_id).map(|stream| {
                stream.cursor_id = None;
                stream.jobs.clone()
            })),
            "fetch_cursor" => {
                Ok(Some(self.stream_of(cursor_id).ok_or_else(|| not_open("cursor", cursor_id))?.jobs.clone()))
            }
            "store_sql" => self.store(decoded?, &job.hello).map(|()| None),
            "close_sql" => {
                self.texts.remove(&decoded?.sql_id.ok_or_else(|| missing("close_sql", "sql_id"))?);
                Ok(None)
            }
            "execute" | "batch" | "sequence" | "describe" | "get_autocommit" | "open_cursor" => {
                // Decoding errors are reported by the HTTP route.
                let HranaRequest { stmt, batch, sql_id, .. } = decoded.unwrap_or_default();
                let stmts = batch.into_iter().flat_map(|batch| batch.steps).map(|step| step.stmt).chain(stmt);
                let ids = stmts.filter_map(|stmt| stmt.sql_id).chain(sql_id);
                job.texts = ids.filter_map(|id| Some((id, Arc::clone(self.texts.get(&id)?)))).collect();
                if let Some(memory) = &mut job.permit.1 {
                    memory.grow(job.texts.values().map(|text| TEXT_COPIES * text.memory.amount()).sum())?;
                }
                if job.request.opens_cursor() && self.stream_of(cursor_id).is_some() {
                    return Err(in_use("cursor", cursor_id));
                }
                let stream = self.streams.get_mut(&stream_id).ok_or_else(|| not_open("stream", stream_id))?;
                if stream.cursor_id.is_some() {
                    return Err(bad_request("the stream has an open cursor").with_hint("close the cursor first"));
                }
                stream.cursor_id = job.request.opens_cursor().then_some(cursor_id);
                Ok(Some(stream.jobs.clone()))
            }
            other => Err(bad_request(format!("unknown request type \"{other:.40}\""))),
        }
    }

    fn stream_of(&mut self, cursor_id: i32) -> Option<&mut SocketStream> {
        self.streams.values_mut().find(|stream| stream.cursor_id == Some(cursor_id))
    }

    fn open_stream(&mut self, id: i32, hello: &Hello) -> Result<()> {
        if self.streams.contains_key(&id) {
            return Err(in_use("stream", id));
        }
        if self.streams.len() >= STREAMS_MAX {
            let detail = format!("too many open streams on this WebSocket (limit {STREAMS_MAX})");
            return Err(ApiError::new(Code::Overloaded, detail).with_hint("close unused streams"));
        }
        let (jobs, receiver) = mpsc::channel(REQUESTS_MAX);
        self.workers.spawn(worker::run(Arc::clone(&self.link), receiver, self.memory(hello, STREAM_KIB)?));
        self.streams.insert(id, SocketStream { jobs, cursor_id: None });
        Ok(())
    }

    fn store(&mut self, request: HranaRequest, hello: &Hello) -> Result<()> {
        let (id, sql) = request.sql_id.zip(request.sql).ok_or_else(|| missing("store_sql", "sql_id and sql"))?;
        if self.texts.contains_key(&id) {
            return Err(in_use("stored SQL", id));
        }
        let kib = 1 + (sql.len() as u64 >> 10);
        if self.texts.values().map(|text| text.memory.amount()).sum::<u64>() + kib > TEXTS_KIB_MAX {
            let detail = format!("stored SQL exceeds the limit of {TEXTS_KIB_MAX} KiB per WebSocket");
            return Err(
                ApiError::new(Code::TooLarge, detail).with_hint("free some with close_sql, or send the SQL inline")
            );
        }
        self.texts.insert(id, Arc::new(StoredSql { sql, memory: self.memory(hello, kib)? }));
        Ok(())
    }
}

fn not_open(what: &str, id: i32) -> ApiError {
    bad_request(format!("no open {what} with ID {id}"))
}

fn in_use(what: &str, id: i32) -> ApiError {
    bad_request(format!("{what} ID {id} is already in use"))
}
