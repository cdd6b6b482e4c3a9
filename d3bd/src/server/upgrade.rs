//! The WebSocket opening handshake ([RFC 6455](https://www.rfc-editor.org/rfc/rfc6455#section-4)).

use d3b::DatabaseName;
use hyper::header::{
    AUTHORIZATION, ORIGIN, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, USER_AGENT,
};
use hyper::{HeaderMap, StatusCode, Version};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use warp::reply::{Reply as _, Response};

use crate::api::context::{Head, ResponseExt as _};
use crate::api::parameters;
use crate::auth::access::Sender;
use crate::encode::dialect::{CLIENT_VERSION, Dialect};
use crate::{Result, bad_request};

/// In order of preference. Each version supports all requests of the older ones.
const SUBPROTOCOLS: [&str; 4] = ["hrana3-protobuf", "hrana3", "hrana2", "hrana1"];

/// The outcome of a handshake, attached to the response as an extension.
#[derive(Debug, Clone)]
pub(crate) struct Upgrade {
    pub(crate) db: DatabaseName,
    pub(crate) dialect: Dialect,
    pub(crate) sender: Sender,
    /// Handshake headers that apply to every request on the socket.
    pub(crate) headers: HeaderMap,
}

/// Accepts a handshake on a database URL. The client authenticates in its first message.
pub(crate) fn accept(head: &Head, version: Version, sender: Sender) -> Result<Response> {
    let db = parameters::database(head.uri.path())?;
    let is_supported =
        version == Version::HTTP_11 && head.headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|sent| sent == "13");
    let has_upgrade = head.headers.contains_key(hyper::header::UPGRADE);
    let Some(key) = head.headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_supported && has_upgrade) else {
        return Err(bad_request(
            "a WebSocket handshake requires HTTP/1.1, Upgrade, Sec-WebSocket-Key and Sec-WebSocket-Version: 13",
        )
        .with_hint("if there is a proxy, configure it to forward WebSocket upgrades"));
    };
    let offered = head.headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().map(|list| list.to_str().unwrap_or_default());
    let offered: Vec<&str> = offered.flat_map(|list| list.split(',')).map(str::trim).collect();
    let chosen = SUBPROTOCOLS.into_iter().find(|known| offered.contains(known));
    // Early clients did not offer a subprotocol.
    if chosen.is_none() && !offered.is_empty() {
        return Err(bad_request(format!("the subprotocol must be one of {}", SUBPROTOCOLS.join(", "))));
    }
    let mut response = StatusCode::SWITCHING_PROTOCOLS
        .into_response()
        .with_optional_header("sec-websocket-protocol", chosen)
        .with_header("connection", "upgrade")
        .with_header("upgrade", "websocket")
        .with_header("sec-websocket-accept", derive_accept_key(key.as_bytes()));
    // Browsers attach the user's cookie and password regardless of origin, and CORS does not apply to WebSockets.
    // Browser clients must therefore send a token.
    let is_browser = head.headers.contains_key(ORIGIN);
    let forwarded = head
        .headers
        .iter()
        .filter(|(name, _)| *name == USER_AGENT || *name == CLIENT_VERSION || (*name == AUTHORIZATION && !is_browser));
    let headers = forwarded.map(|(name, value)| (name.clone(), value.clone())).collect();
    let dialect = if chosen == Some(SUBPROTOCOLS[0]) { Dialect::Protobuf } else { Dialect::Json };
    response.extensions_mut().insert(Upgrade { db, dialect, sender, headers });
    Ok(response)
}
