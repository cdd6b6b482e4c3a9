//! The handshake that makes a WebSocket of a connection.

use d3b::{ApiError, DatabaseName};
use hyper::header::{
    AUTHORIZATION, ORIGIN, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, USER_AGENT,
};
use hyper::{HeaderMap, StatusCode, Version};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use warp::reply::{Reply as _, Response};

use super::error::bad_request;
use crate::api::context::{Head, set_header};
use crate::api::parameters;
use crate::auth::access::Sender;
use crate::encode::dialect::{CLIENT_VERSION, Dialect};

/// The best one comes first. Each version has all requests of those before it.
const SUBPROTOCOLS: [&str; 4] = ["hrana3-protobuf", "hrana3", "hrana2", "hrana1"];

/// What a handshake has settled. It is attached to the response.
#[derive(Debug, Clone)]
pub(crate) struct Upgrade {
    pub(crate) db: DatabaseName,
    pub(crate) dialect: Dialect,
    pub(crate) sender: Sender,
    /// The headers that count for each request.
    pub(crate) headers: HeaderMap,
}

/// Answers a handshake at the URL of a database. The client says who it is in its first message.
pub(crate) fn accept(head: &Head, version: Version, sender: Sender) -> Result<Response, ApiError> {
    let db = parameters::database(head.uri.path().split('/').nth(3).unwrap_or_default())?;
    let is_current =
        version == Version::HTTP_11 && head.headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|sent| sent == "13");
    let is_passed_on = head.headers.contains_key(hyper::header::UPGRADE);
    let Some(key) = head.headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_current && is_passed_on) else {
        return Err(bad_request(
            "a WebSocket needs HTTP/1.1, Upgrade, Sec-WebSocket-Key and Sec-WebSocket-Version: 13",
        )
        .with_hint("a proxy must be told to pass WebSockets on"));
    };
    let offered = head.headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().map(|list| list.to_str().unwrap_or_default());
    let offered: Vec<&str> = offered.flat_map(|list| list.split(',')).map(str::trim).collect();
    let chosen = SUBPROTOCOLS.into_iter().find(|known| offered.contains(known));
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    match chosen {
        Some(chosen) => set_header(&mut response, "sec-websocket-protocol", chosen),
        // The first clients named none.
        None if offered.is_empty() => {}
        None => return Err(bad_request(format!("the subprotocol must be one of {}", SUBPROTOCOLS.join(", ")))),
    }
    set_header(&mut response, "connection", "upgrade");
    set_header(&mut response, "upgrade", "websocket");
    set_header(&mut response, "sec-websocket-accept", &derive_accept_key(key.as_bytes()));
    // A browser adds its user's cookie and password for any page, and CORS does not hold here. So a page needs a token.
    let is_page = head.headers.contains_key(ORIGIN);
    let kept = head
        .headers
        .iter()
        .filter(|(name, _)| *name == USER_AGENT || *name == CLIENT_VERSION || (*name == AUTHORIZATION && !is_page));
    let headers = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    let dialect = if chosen == Some(SUBPROTOCOLS[0]) { Dialect::Protobuf } else { Dialect::Json };
    response.extensions_mut().insert(Upgrade { db, dialect, sender, headers });
    Ok(response)
}
