//! What a client has opened on a WebSocket: streams, cursors and stored texts.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Client, Code};
use d3b_replica::Share;
use hyper::header::AUTHORIZATION;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;

use super::super::protocol::{HranaRequest, missing};
use super::link::{Greeting, SocketLink};
use super::message::{SocketMessage, SocketRequest, hello_answer};
use super::worker::{self, StoredText, StreamJob};
use crate::server::error::bad_request;

/// How many requests may wait for their answers. The next message is read when one of them was sent.
pub(super) const REQUESTS_MAX: usize = 128;
const TOKEN_MAX: usize = 8 << 10;
const STREAMS_MAX: usize = 1_024;
/// The memory that a request counts for besides its bytes: an answer that is too small to be counted itself.
const REQUEST_KIB: u64 = 16;
/// The memory that a stream counts for.
const STREAM_KIB: u64 = 16;
/// The most memory of all stored texts. @libsql/client keeps 100 texts of up to 5,000 characters.
const TEXTS_KIB_MAX: u64 = 4 << 10;

pub(super) struct SocketSession {
    link: Arc<SocketLink>,
    /// Of the last hello.
    greeting: Option<Arc<Greeting>>,
    streams: HashMap<i32, SocketStream>,
    texts: HashMap<i32, Arc<StoredText>>,
    workers: JoinSet<()>,
}

struct SocketStream {
    jobs: mpsc::Sender<Box<StreamJob>>,
    cursor_id: Option<i32>,
}

impl SocketSession {
    pub fn new(link: Arc<SocketLink>) -> SocketSession {
        SocketSession { link, greeting: None, streams: HashMap::new(), texts: HashMap::new(), workers: JoinSet::new() }
    }

    /// `None` before the first hello.
    pub fn client(&self) -> Option<&Client> {
        self.greeting.as_ref().map(|greeting| &greeting.client)
    }

    /// Answers a message, or gives it to its stream.
    ///
    /// # Errors
    /// Why the WebSocket must be closed.
    pub async fn receive(&mut self, bytes: Bytes, place: OwnedSemaphorePermit) -> Result<(), ApiError> {
        let dialect = self.link.upgrade.dialect;
        let request = match SocketMessage::read(&bytes, dialect)? {
            SocketMessage::Request(request) => request,
            SocketMessage::Hello(token) => {
                let result = self.greet(&token).await;
                self.link.send(hello_answer(result.as_ref().err(), dialect), (place, None)).await;
                return result;
            }
        };
        let greeting = self.greeting.clone().ok_or_else(|| bad_request("the first message must be a hello"))?;
        let place = (place, Some(self.memory(&greeting, REQUEST_KIB + (bytes.len() as u64 >> 10))?));
        let mut job = Box::new(StreamJob { request, texts: Default::default(), greeting, place });
        match self.route(&mut job) {
            // The queue has room for all requests.
            Ok(Some(jobs)) => jobs.try_send(job).map_err(|_| ApiError::new(Code::Internal, "the stream has ended"))?,
            result => self.link.send(job.request.short_answer(result.as_ref().map(drop), dialect), job.place).await,
        }
        while self.workers.try_join_next().is_some() {}
        Ok(())
    }

    /// Waits until all streams have ended.
    pub async fn finish(mut self) {
        self.streams.clear();
        while self.workers.join_next().await.is_some() {}
    }

    async fn greet(&mut self, token: &str) -> Result<(), ApiError> {
        let mut headers = self.link.upgrade.headers.clone();
        if token.len() > TOKEN_MAX {
            return Err(bad_request(format!("the token has more than {TOKEN_MAX} bytes")));
        }
        if !token.is_empty() {
            let bearer = format!("Bearer {token}").parse().map_err(|_| bad_request("the token is not plain text"))?;
            headers.insert(AUTHORIZATION, bearer);
        }
        let greeting = self.link.admit(headers).await?;
        if self.client().is_some_and(|client| *client != greeting.client) {
            return Err(ApiError::new(Code::Forbidden, "a later hello must be one of the same account"));
        }
        self.greeting = Some(Arc::new(greeting));
        Ok(())
    }

    fn memory(&self, greeting: &Greeting, kib: u64) -> Result<Share, ApiError> {
        self.link.layer.shared.socket_memory.take(&greeting.client, kib)
    }

    /// Finds the stream that carries out a request. `None` if nothing is left to do.
    fn route(&mut self, job: &mut StreamJob) -> Result<Option<mpsc::Sender<Box<StreamJob>>>, ApiError> {
        let SocketRequest { stream_id, cursor_id, .. } = job.request;
        let decode = || job.request.decode(self.link.upgrade.dialect);
        match job.request.r#type.as_str() {
            "open_stream" => self.open_stream(stream_id, &job.greeting).map(|()| None),
            // Clients also close what they could not open.
            "close_stream" => Ok(self.streams.remove(&stream_id).map(|stream| stream.jobs)),
            "close_cursor" => Ok(self.stream_of(cursor_id).map(|stream| {
                stream.cursor_id = None;
                stream.jobs.clone()
            })),
            "fetch_cursor" => {
                Ok(Some(self.stream_of(cursor_id).ok_or_else(|| not_open("cursor", cursor_id))?.jobs.clone()))
            }
            "store_sql" => {
                let request = decode()?;
                self.store(request, &job.greeting).map(|()| None)
            }
            "close_sql" => {
                self.texts.remove(&decode()?.sql_id.ok_or_else(|| missing("close_sql", "sql_id"))?);
                Ok(None)
            }
            "execute" | "batch" | "sequence" | "describe" | "get_autocommit" | "open_cursor" => {
                // The route of HTTP refuses a request that cannot be read.
                let HranaRequest { stmt, batch, sql_id, .. } = decode().unwrap_or_default();
                let stmts = batch.into_iter().flat_map(|batch| batch.steps).map(|step| step.stmt).chain(stmt);
                let ids = stmts.filter_map(|stmt| stmt.sql_id).chain(sql_id);
                job.texts = ids.filter_map(|id| Some((id, Arc::clone(self.texts.get(&id)?)))).collect();
                if job.request.opens_cursor() && self.stream_of(cursor_id).is_some() {
                    return Err(in_use("cursor", cursor_id));
                }
                let stream = self.streams.get_mut(&stream_id).ok_or_else(|| not_open("stream", stream_id))?;
                if stream.cursor_id.is_some() {
                    return Err(bad_request("the stream has an open cursor").with_hint("close that first"));
                }
                stream.cursor_id = job.request.opens_cursor().then_some(cursor_id);
                Ok(Some(stream.jobs.clone()))
            }
            other => Err(bad_request(format!("there is no request of the type \"{other:.40}\""))),
        }
    }

    fn stream_of(&mut self, cursor_id: i32) -> Option<&mut SocketStream> {
        self.streams.values_mut().find(|stream| stream.cursor_id == Some(cursor_id))
    }

    fn open_stream(&mut self, id: i32, greeting: &Greeting) -> Result<(), ApiError> {
        if self.streams.contains_key(&id) {
            return Err(in_use("stream", id));
        }
        if self.streams.len() >= STREAMS_MAX {
            let detail = format!("the WebSocket has {STREAMS_MAX} open streams");
            return Err(ApiError::new(Code::Overloaded, detail).with_hint("close some"));
        }
        let (jobs, receiver) = mpsc::channel(REQUESTS_MAX);
        self.workers.spawn(worker::run(Arc::clone(&self.link), receiver, self.memory(greeting, STREAM_KIB)?));
        self.streams.insert(id, SocketStream { jobs, cursor_id: None });
        Ok(())
    }

    fn store(&mut self, request: HranaRequest, greeting: &Greeting) -> Result<(), ApiError> {
        let (id, sql) = request.sql_id.zip(request.sql).ok_or_else(|| missing("store_sql", "sql_id and sql"))?;
        if self.texts.contains_key(&id) {
            return Err(in_use("stored text", id));
        }
        let kib = 1 + (sql.len() as u64 >> 10);
        if self.texts.values().map(|text| text.memory.amount()).sum::<u64>() + kib > TEXTS_KIB_MAX {
            let detail = format!("the stored texts of a WebSocket would have more than {TEXTS_KIB_MAX} KiB");
            return Err(ApiError::new(Code::TooLarge, detail).with_hint("close some, or send the statement itself"));
        }
        self.texts.insert(id, Arc::new(StoredText { sql, memory: self.memory(greeting, kib)? }));
        Ok(())
    }
}

fn not_open(what: &str, id: i32) -> ApiError {
    bad_request(format!("there is no open {what} with the id {id}"))
}

fn in_use(what: &str, id: i32) -> ApiError {
    bad_request(format!("there is a {what} with the id {id} already"))
}
