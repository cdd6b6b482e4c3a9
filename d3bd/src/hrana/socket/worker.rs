//! A stream of a WebSocket: a task that carries out its requests in order, and keeps the baton between them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Code};
use d3b_replica::Share;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::super::baton::Baton;
use super::link::{AnswerReader, Greeting, RequestPlace, SocketLink, answer_lost};
use super::message::{BatonAnswer, SocketRequest};
use crate::encode::dialect::Dialect;
use crate::server::error::bad_request;
use crate::server::memory::{Memory, held};

/// An answer to `fetch_cursor` gets no further entry once it has this many bytes.
const FETCH_BYTES: usize = 256 << 10;

/// A request that waits for its stream.
pub(super) struct StreamJob {
    pub request: SocketRequest,
    /// The stored texts that it names, as they were when it arrived.
    pub texts: BTreeMap<i32, Arc<StoredText>>,
    pub greeting: Arc<Greeting>,
    pub place: RequestPlace,
}

pub(super) struct StoredText {
    pub sql: String,
    pub memory: Share,
}

struct StreamWorker {
    link: Arc<SocketLink>,
    dialect: Dialect,
    /// Without stored texts: those belong to the WebSocket.
    baton: Baton,
    /// The entries that the client has not fetched yet, or why it gets none.
    cursor: Option<Result<AnswerReader, ApiError>>,
}

/// Carries out jobs until there are no more, and then rolls back an open transaction.
pub(super) async fn run(link: Arc<SocketLink>, mut jobs: mpsc::Receiver<Box<StreamJob>>, _memory: Share) {
    let dialect = link.upgrade.dialect;
    let baton = Baton::new(&link.upgrade.db);
    let mut worker = StreamWorker { link: Arc::clone(&link), dialect, baton, cursor: None };
    let mut last_greeting = None;
    while let Some(job) = jobs.recv().await.filter(|_| !link.ended.is_cancelled()) {
        let result = worker.carry_out(&job).await;
        let answer = result.clone().unwrap_or_else(|problem| job.request.short_answer(Err(&problem), dialect));
        link.send(answer, job.place).await;
        last_greeting = Some(job.greeting);
        // Without the new baton, later statements could run outside of their transaction.
        if let Err(ApiError { code: Code::OutcomeUnknown | Code::Internal, detail, .. }) = result {
            link.close(CloseCode::Error, &detail).await;
        }
    }
    if let Some(greeting) = last_greeting {
        worker.close(&greeting).await;
    }
}

impl StreamWorker {
    async fn carry_out(&mut self, job: &StreamJob) -> Result<Bytes, ApiError> {
        let memory = Memory::new(&self.link.layer.shared.result_memory, job.greeting.client.clone());
        match job.request.r#type.as_str() {
            "close_stream" => self.close(&job.greeting).await,
            "close_cursor" => self.cursor = None,
            "open_cursor" => {
                let opened = self.open_cursor(job).await;
                self.cursor.insert(opened).as_ref().map_err(ApiError::clone)?;
            }
            "fetch_cursor" => {
                // After an error entries are missing, so the cursor must not go on.
                return self
                    .fetch(&job.request, memory)
                    .await
                    .inspect_err(|problem| self.cursor = Some(Err(problem.clone())));
            }
            _ => return self.pipeline(job, memory).await,
        }
        Ok(job.request.short_answer(Ok(()), self.dialect))
    }

    async fn call(&self, job: &StreamJob) -> Result<AnswerReader, ApiError> {
        let baton = {
            let mut baton = self.baton.clone();
            baton.stored = job.texts.iter().map(|(id, text)| (*id, text.sql.clone())).collect();
            baton.to_baton()
        };
        self.link.call(&job.request, baton, &job.greeting).await
    }

    /// Reads an answer, and keeps its baton.
    fn go_on<'a>(&mut self, answer: &'a [u8]) -> Result<BatonAnswer<'a>, ApiError> {
        let answer = BatonAnswer::read(answer, self.dialect).ok_or_else(|| answer_lost("it has no baton"))?;
        self.baton = Baton::open(&answer.baton, &self.link.upgrade.db).map_err(answer_lost)?;
        self.baton.stored.clear();
        Ok(answer)
    }

    async fn pipeline(&mut self, job: &StreamJob, mut memory: Memory) -> Result<Bytes, ApiError> {
        let mut reader = self.call(job).await?;
        let mut body = Vec::new();
        while reader.read_buf(&mut body).await.map_err(answer_lost)? > 0 {
            memory.grow(body.len()).map_err(answer_lost)?;
        }
        drop(reader);
        let result = self.go_on(&body)?.result.ok_or_else(|| answer_lost("it has no result"))?;
        Ok(held(job.request.answer(result, self.dialect), memory))
    }

    async fn open_cursor(&mut self, job: &StreamJob) -> Result<AnswerReader, ApiError> {
        let mut reader = self.call(job).await?;
        self.go_on(&next_entry(&mut reader, self.dialect).await.map_err(answer_lost)?.unwrap_or_default())?;
        Ok(reader)
    }

    async fn fetch(&mut self, request: &SocketRequest, mut memory: Memory) -> Result<Bytes, ApiError> {
        let cursor = self.cursor.as_mut().ok_or_else(|| bad_request("the cursor is closed"))?;
        let reader = cursor.as_mut().map_err(|problem| problem.clone())?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut done = false;
        while entries.len() < request.max_count as usize && bytes < FETCH_BYTES {
            let Some(entry) = next_entry(reader, self.dialect).await.map_err(answer_lost)? else {
                // Clients ask ahead, so more requests come after the end.
                *reader = Box::pin(tokio::io::empty());
                done = true;
                break;
            };
            bytes += entry.len();
            memory.grow(bytes).map_err(answer_lost)?;
            entries.push(entry);
        }
        Ok(held(request.entries_answer(entries, done, self.dialect), memory))
    }

    async fn close(&mut self, greeting: &Greeting) {
        self.cursor = None;
        if self.baton.transaction.is_some() {
            // A transaction that is not rolled back here ends by itself when it was idle for too long.
            let _ = self.link.call(&SocketRequest::close(self.dialect), self.baton.to_baton(), greeting).await;
            self.baton.transaction = None;
        }
    }
}

/// The next entry of a cursor: a line of JSON, or protobuf after its length. `None` at the end.
async fn next_entry(reader: &mut AnswerReader, dialect: Dialect) -> io::Result<Option<Vec<u8>>> {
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
