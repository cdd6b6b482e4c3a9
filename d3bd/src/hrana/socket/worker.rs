//! The task behind one WebSocket stream. It runs the stream's requests in order and keeps the baton between them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Code};
use d3b_replica::{Permit, client};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::super::baton::Baton;
use super::link::{Hello, RequestPermit, ResponseReader, SocketLink, response_lost};
use super::message::{BatonResponse, SocketRequest};
use crate::encode::dialect::Dialect;
use crate::server::memory::{Memory, held};
use crate::{Result, bad_request};

/// A `fetch_cursor` response takes no more entries once it reaches this size.
const FETCH_BYTES: usize = 256 << 10;

/// A request queued for a stream.
pub(super) struct StreamJob {
    pub request: SocketRequest,
    /// The stored SQL that the request references, captured when it arrived.
    pub texts: BTreeMap<i32, Arc<StoredSql>>,
    pub hello: Arc<Hello>,
    pub permit: RequestPermit,
}

pub(super) struct StoredSql {
    pub sql: String,
    pub memory: Permit,
}

struct StreamWorker {
    link: Arc<SocketLink>,
    dialect: Dialect,
    /// Excludes stored SQL, which belongs to the WebSocket.
    baton: Baton,
    /// The entries not yet fetched, or the error that ended the cursor.
    cursor: Option<Result<ResponseReader>>,
}

/// Runs jobs until the queue closes, then rolls back any open transaction.
pub(super) async fn run(link: Arc<SocketLink>, mut jobs: mpsc::Receiver<Box<StreamJob>>, _memory: Permit) {
    let dialect = link.upgrade.dialect;
    let baton = Baton::new(&link.upgrade.db);
    let mut worker = StreamWorker { link: Arc::clone(&link), dialect, baton, cursor: None };
    let mut last_hello = None;
    // A disconnect can fail a statement, such as BEGIN, before the socket's reader notices it. The next ones must not run then.
    let is_connected = || !link.ended.is_cancelled() && !client::is_closed(link.client.socket);
    while let Some(job) = jobs.recv().await.filter(|_| is_connected()) {
        let result = worker.execute(&job).await;
        let response = result.clone().unwrap_or_else(|error| job.request.status_response(Err(&error), dialect));
        link.send(response, job.permit).await;
        last_hello = Some(job.hello);
        // Without the new baton, later statements could run outside their transaction.
        if let Err(ApiError { code: Code::OutcomeUnknown | Code::Internal, detail, .. }) = result {
            link.close(CloseCode::Error, &detail).await;
        }
    }
    if let Some(hello) = last_hello {
        worker.close(&hello).await;
    }
}

impl StreamWorker {
    async fn execute(&mut self, job: &StreamJob) -> Result<Bytes> {
        let memory = Memory::new(&self.link.client.service.shared.result_memory, job.hello.client.clone());
        match job.request.r#type.as_str() {
            "close_stream" => self.close(&job.hello).await,
            "close_cursor" => self.cursor = None,
            "open_cursor" => {
                let opened = self.open_cursor(job).await;
                self.cursor.insert(opened).as_ref().map_err(ApiError::clone)?;
            }
            "fetch_cursor" => {
                // An error may have lost entries, so the cursor must not continue.
                return self
                    .fetch(&job.request, memory)
                    .await
                    .inspect_err(|error| self.cursor = Some(Err(error.clone())));
            }
            _ => return self.pipeline(job, memory).await,
        }
        Ok(job.request.status_response(Ok(()), self.dialect))
    }

    async fn call(&self, job: &StreamJob) -> Result<ResponseReader> {
        let mut baton = self.baton.clone();
        baton.stored = job.texts.iter().map(|(id, text)| (*id, text.sql.clone())).collect();
        self.link.call(&job.request, baton, &job.hello).await
    }

    /// Parses a response and stores its baton.
    fn accept_response<'a>(&mut self, response: &'a [u8]) -> Result<BatonResponse<'a>> {
        let response = BatonResponse::read(response, self.dialect).ok_or_else(|| response_lost("missing baton"))?;
        self.baton = Baton::open(&response.baton, &self.link.upgrade.db).map_err(response_lost)?;
        self.baton.stored.clear();
        Ok(response)
    }

    async fn pipeline(&mut self, job: &StreamJob, mut memory: Memory) -> Result<Bytes> {
        let mut reader = self.call(job).await?;
        let mut body = Vec::new();
        while reader.read_buf(&mut body).await.map_err(response_lost)? > 0 {
            memory.grow(body.len()).map_err(response_lost)?;
        }
        drop(reader);
        let result = self.accept_response(&body)?.result.ok_or_else(|| response_lost("missing result"))?;
        Ok(held(job.request.response(result, self.dialect), memory))
    }

    async fn open_cursor(&mut self, job: &StreamJob) -> Result<ResponseReader> {
        let mut reader = self.call(job).await?;
        self.accept_response(&next_entry(&mut reader, self.dialect).await.map_err(response_lost)?.unwrap_or_default())?;
        Ok(reader)
    }

    async fn fetch(&mut self, request: &SocketRequest, mut memory: Memory) -> Result<Bytes> {
        let cursor = self.cursor.as_mut().ok_or_else(|| bad_request("the cursor is closed"))?;
        let reader = cursor.as_mut().map_err(|error| error.clone())?;
        let mut entries = Vec::new();
        let mut done = false;
        while entries.len() < request.max_count as usize && memory.added < FETCH_BYTES {
            let Some(entry) = next_entry(reader, self.dialect).await.map_err(response_lost)? else {
                // Clients prefetch, so more fetch requests can arrive after the end.
                *reader = Box::pin(tokio::io::empty());
                done = true;
                break;
            };
            memory.add(entry.len()).map_err(response_lost)?;
            entries.push(entry);
        }
        Ok(held(request.entries_response(entries, done, self.dialect), memory))
    }

    async fn close(&mut self, hello: &Hello) {
        self.cursor = None;
        if self.baton.transaction.is_some() || self.baton.suspended.is_some() {
            // Errors are ignored: the idle timeout eventually rolls the transaction back.
            let _ = self.link.call(&SocketRequest::close(self.dialect), std::mem::take(&mut self.baton), hello).await;
        }
    }
}

/// Reads the next cursor entry: a JSON line or a length-prefixed protobuf message. Returns `None` at the end.
async fn next_entry(reader: &mut ResponseReader, dialect: Dialect) -> io::Result<Option<Vec<u8>>> {
    if reader.fill_buf().await?.is_empty() {
        return Ok(None);
    }
    let mut entry = Vec::new();
    if dialect.is_protobuf() {
        let mut length = Vec::new();
        while length.last().is_none_or(|byte| *byte >= 0x80) {
            length.push(reader.read_u8().await?);
        }
        reader.take(prost::decode_length_delimiter(&length[..])? as u64).read_to_end(&mut entry).await?;
    } else {
        reader.read_until(b'\n', &mut entry).await?;
    }
    Ok(Some(entry))
}
