//! Hrana over WebSocket.
//!
//! Each WebSocket acts as an in-process client of Hrana over HTTP: it keeps one baton per stream and translates every
//! request into a pipeline or cursor request. Authorization, fair-share limits, request tracking and forwarding to
//! other replicas are therefore shared with HTTP.
//!
//! A message passes through `meter`, [`read`], `session`, its stream's `worker` and `link`. The response is sent by
//! [`write()`].

mod link;
mod message;
mod meter;
mod session;
mod worker;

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
use crate::server::memory::SMALL;
use crate::server::service::AcceptedClient;
use crate::server::upgrade::Upgrade;

/// How long a client has to send its hello message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A ping after this much silence stops proxies from closing the connection. No pong is required, because the Go client
/// only reads while it awaits a response. TCP keepalive detects dead clients.
const PING_INTERVAL: Duration = Duration::from_secs(25);
/// Responses are split into frames of this size, because the write buffer never shrinks.
const FRAME_BYTES: usize = 32 << 10;

/// How long to wait for a rejected client to acknowledge the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a WebSocket until it closes. `early` holds any bytes that arrived with the handshake.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    early: Bytes,
    upgrade: Upgrade,
    client: Arc<AcceptedClient>,
) {
    let meter = MessageMeter::default();
    let shared = Arc::clone(&client.service.shared);
    let (reader, writer) = tokio::io::split(stream);
    let inner = std::io::Cursor::new(early).chain(reader);
    let pool = shared.socket_memory.clone();
    let stream = tokio::io::join(MeteredReader { inner, meter: &meter, pool, memory: None }, writer);
    let bytes_max = usize::try_from(shared.options.request_max).ok();
    let config = WebSocketConfig::default().max_message_size(bytes_max).max_frame_size(bytes_max);
    let config = config.read_buffer_size(SMALL).write_buffer_size(0).max_write_buffer_size(2 * FRAME_BYTES);
    let (sink, mut source) = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await.split();

    let (outbox, outputs) = mpsc::channel(REQUESTS_MAX + 1);
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    let link = Arc::new(SocketLink { client, upgrade, permits, outbox, ended: CancellationToken::new() });
    let reading = async {
        let mut session = SocketSession::new(Arc::clone(&link));
        let mut is_rejected = false;
        tokio::select! {
            (code, reason) = read(&mut source, &mut session, &meter) => {
                is_rejected = code == CloseCode::Policy;
                link.close(code, &reason).await;
            }
            () = link.client.connection.evicted() => link.close(CloseCode::Again, "too many connections").await,
            () = link.ended.cancelled() => {}
            // Requests that have already been read are still served.
            () = shared.drain.child_token().cancelled_owned() => {}
        }
        session.finish().await;
        link.close(CloseCode::Away, "the replica is shutting down").await;
        if is_rejected {
            // The client is still sending. Closing now would make a proxy reset the connection before the client reads
            // the reason.
            let replied = async { while let Some(Ok(_)) = source.next().await {} };
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, replied).await;
        }
    };
    let writing = async {
        if let Err(error) = write(sink, outputs, &link).await {
            tracing::debug!(%error, "WebSocket closed unexpectedly");
        }
        link.ended.cancel();
    };
    tokio::join!(reading, writing);
}

/// Reads and dispatches messages. Returns the close code and reason.
async fn read(
    mut source: impl Stream<Item = Result<Message, Error>> + Unpin,
    session: &mut SocketSession,
    meter: &MessageMeter,
) -> (CloseCode, String) {
    let mut hello_timeout = std::pin::pin!(tokio::time::sleep(HELLO_TIMEOUT));
    loop {
        let message = tokio::select! {
            message = source.next() => message,
            () = &mut hello_timeout, if session.client().is_none() => return (CloseCode::Policy, "timed out waiting for a hello message".to_owned()),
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
        if let Err(error) = session.receive(bytes).await {
            let code = match error.code {
                Code::BadRequest => CloseCode::Protocol,
                Code::Unauthorized | Code::Forbidden => CloseCode::Policy,
                _ => CloseCode::Again,
            };
            return (code, error.detail);
        }
        if let Some(client) = session.client() {
            meter.client.get_or_init(|| client.clone());
        }
    }
}

/// Sends responses until the WebSocket is closed.
async fn write(
    mut sink: impl Sink<Message, Error = Error> + Unpin,
    mut outputs: mpsc::Receiver<SocketOutput>,
    link: &SocketLink,
) -> Result<(), Error> {
    loop {
        match tokio::time::timeout(PING_INTERVAL, outputs.recv()).await {
            Err(_) => sink.send(Message::Ping(Bytes::new())).await?,
            Ok(Some(SocketOutput::Response(mut response, permit))) => {
                let mut kind = if link.upgrade.dialect.is_protobuf() { Data::Binary } else { Data::Text };
                while !response.is_empty() {
                    let part = response.split_to(response.len().min(FRAME_BYTES));
                    sink.send(Message::Frame(Frame::message(part, OpCode::Data(kind), response.is_empty()))).await?;
                    kind = Data::Continue;
                }
                drop(permit);
                if link.permits.available_permits() == REQUESTS_MAX {
                    link.client.connection.end();
                }
            }
            Ok(Some(SocketOutput::Close(frame))) if frame.code != CloseCode::Normal => {
                return sink.send(Message::Close(Some(frame))).await;
            }
            // Acknowledge the client's close frame.
            Ok(Some(SocketOutput::Close(_)) | None) => return sink.close().await,
        }
    }
}
