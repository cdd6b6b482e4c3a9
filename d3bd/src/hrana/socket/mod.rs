//! Hrana over a WebSocket.
//!
//! The WebSocket acts as a client of Hrana over HTTP within this process: it keeps a baton for each stream, and makes a pipeline or a
//! cursor of each request. So rights, shares, the list of running requests and the relay to other replicas are those of HTTP.
//!
//! A message goes through `meter`, [`read`], `session`, the `worker` of its stream and `link`. Its answer goes to [`write()`].

mod link;
mod message;
mod meter;
mod session;
mod worker;

use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::Code;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::{Semaphore, mpsc};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::sync::CancellationToken;

use self::link::{SocketLink, SocketOutput};
use self::meter::{MessageMeter, MeteredReader};
use self::session::{REQUESTS_MAX, SocketSession};
use crate::api::context::draining;
use crate::server::body::JSON_BYTES_MAX;
use crate::server::idle::Connection;
use crate::server::memory::SMALL;
use crate::server::service::Layer;
use crate::server::upgrade::Upgrade;

/// How long a client may take to say hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A ping after this time without an answer keeps proxies from closing the connection. The client need not reply: that of Go reads only
/// while it waits for an answer. The keep-alive of TCP finds clients that have vanished.
const QUIET_MAX: Duration = Duration::from_secs(25);
/// An answer is sent in frames of this size, because the buffer for frames never shrinks.
const FRAME_BYTES: usize = 32 << 10;

/// How long a refused client may take to answer the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a WebSocket until it ends. `early` is what the client has sent with the handshake.
pub(crate) async fn serve(
    (socket, stream): (RawFd, impl AsyncRead + AsyncWrite + Unpin),
    early: Bytes,
    upgrade: Upgrade,
    layer: Arc<Layer>,
    connection: &Connection,
) {
    let meter = MessageMeter::default();
    let shared = Arc::clone(&layer.shared);
    let (reader, writer) = tokio::io::split(stream);
    let inner = std::io::Cursor::new(early).chain(reader);
    let shares = shared.socket_memory.clone();
    let stream = tokio::io::join(MeteredReader { inner, meter: &meter, shares, memory: None }, writer);
    let bytes_max = usize::try_from(JSON_BYTES_MAX).ok();
    let config = WebSocketConfig::default().max_message_size(bytes_max).max_frame_size(bytes_max);
    let config = config.read_buffer_size(SMALL).write_buffer_size(0).max_write_buffer_size(2 * FRAME_BYTES);
    let (sink, mut source) = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await.split();

    let kind = if upgrade.dialect.is_protobuf() { Data::Binary } else { Data::Text };
    let (outbox, outputs) = mpsc::channel(REQUESTS_MAX + 1);
    let link = Arc::new(SocketLink { layer, upgrade, socket, outbox, ended: CancellationToken::new() });
    let places = Arc::new(Semaphore::new(REQUESTS_MAX));
    let reading = async {
        let mut session = SocketSession::new(Arc::clone(&link));
        let mut is_refused = false;
        tokio::select! {
            (code, reason) = read(&mut source, &mut session, &meter, &places, connection) => {
                is_refused = code == CloseCode::Policy;
                link.close(code, &reason).await;
            }
            () = connection.evicted() => link.close(CloseCode::Again, "there are too many connections").await,
            () = link.ended.cancelled() => {}
            // The requests that have arrived are still answered.
            () = draining(shared.drain.clone()) => {}
        }
        session.finish().await;
        link.close(CloseCode::Away, "this replica stops").await;
        if is_refused {
            // The client is still sending. If the socket closed now, a proxy would reset it before it has read why.
            let replied = async { while let Some(Ok(_)) = source.next().await {} };
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, replied).await;
        }
    };
    let writing = async {
        if let Err(error) = write(sink, outputs, kind, &places, connection).await {
            tracing::debug!(%error, "a WebSocket ended early");
        }
        link.ended.cancel();
    };
    tokio::join!(reading, writing);
}

/// Reads messages. Returns why the WebSocket is closed.
async fn read(
    mut source: impl Stream<Item = Result<Message, Error>> + Unpin,
    session: &mut SocketSession,
    meter: &MessageMeter,
    places: &Arc<Semaphore>,
    connection: &Connection,
) -> (CloseCode, String) {
    let mut late = std::pin::pin!(tokio::time::sleep(HELLO_TIMEOUT));
    loop {
        let message = tokio::select! {
            message = source.next() => message,
            () = &mut late, if session.client().is_none() => return (CloseCode::Policy, "no hello has come".to_owned()),
        };
        let bytes = match message {
            Some(Ok(Message::Ping(payload) | Message::Pong(payload))) => {
                meter.end_control(&payload);
                continue;
            }
            None | Some(Ok(Message::Close(_))) => return (CloseCode::Normal, String::new()),
            Some(Ok(message)) => message.into_data(),
            Some(Err(error @ (Error::Capacity(_) | Error::Io(_)))) => return (CloseCode::Size, error.to_string()),
            Some(Err(error)) => return (CloseCode::Protocol, error.to_string()),
        };
        meter.end_message();
        let place = Arc::clone(places).acquire_owned().await.expect("the semaphore is never closed");
        connection.begin();
        if let Err(problem) = session.receive(bytes, place).await {
            let code = match problem.code {
                Code::BadRequest => CloseCode::Protocol,
                Code::Unauthorized | Code::Forbidden => CloseCode::Policy,
                _ => CloseCode::Again,
            };
            return (code, problem.detail);
        }
        if let Some(client) = session.client() {
            meter.client.get_or_init(|| client.clone());
        }
    }
}

/// Sends answers until the WebSocket is closed.
async fn write(
    mut sink: impl Sink<Message, Error = Error> + Unpin,
    mut outputs: mpsc::Receiver<SocketOutput>,
    kind: Data,
    places: &Semaphore,
    connection: &Connection,
) -> Result<(), Error> {
    loop {
        match tokio::time::timeout(QUIET_MAX, outputs.recv()).await {
            Err(_) => sink.send(Message::Ping(Bytes::new())).await?,
            Ok(Some(SocketOutput::Answer(mut answer, place))) => {
                let mut kind = kind;
                while !answer.is_empty() {
                    let part = answer.split_to(answer.len().min(FRAME_BYTES));
                    sink.send(Message::Frame(Frame::message(part, OpCode::Data(kind), answer.is_empty()))).await?;
                    kind = Data::Continue;
                }
                drop(place);
                if places.available_permits() == REQUESTS_MAX {
                    connection.end();
                }
            }
            Ok(Some(SocketOutput::Close(frame))) if frame.code != CloseCode::Normal => {
                return sink.send(Message::Close(Some(frame))).await;
            }
            // Replies to the close frame of the client.
            Ok(Some(SocketOutput::Close(_)) | None) => return sink.close().await,
        }
    }
}
