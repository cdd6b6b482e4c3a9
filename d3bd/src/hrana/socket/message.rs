//! Converts between WebSocket envelopes and HTTP envelopes. The numeric literals are field numbers from the Hrana 3
//! specification.

use bytes::Bytes;
use d3b::ApiError;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::super::decode;
use super::super::protocol::{HranaRequest, missing, tag_of};
use crate::encode::dialect::Dialect;
use crate::encode::hrana_error::encode_error;
use crate::encode::protobuf::{WireMessage, WireValue, write_bytes, write_message, write_number};
use crate::server::body::utf8;
use crate::{Result, bad_request};

/// Request and response types, with their protobuf field numbers.
fn request_types() -> impl Iterator<Item = (u32, &'static str)> {
    const NAMES: &str = "open_stream close_stream execute batch open_cursor close_cursor fetch_cursor sequence describe \
        store_sql close_sql get_autocommit";
    (2..).zip(NAMES.split(' '))
}

pub(super) enum SocketMessage {
    /// Contains the token, which may be empty.
    Hello(String),
    Request(SocketRequest),
}

/// Which fields are meaningful depends on the request type.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SocketRequest {
    #[serde(skip)]
    pub id: i32,
    pub r#type: String,
    pub stream_id: i32,
    pub cursor_id: i32,
    pub max_count: u32,
    /// The request in its pipeline encoding. For `open_cursor`, the batch.
    #[serde(skip)]
    content: Vec<u8>,
}

/// The union of the fields of all JSON envelopes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct JsonEnvelope<'a> {
    r#type: String,
    jwt: Option<String>,
    request_id: Option<i32>,
    #[serde(borrow)]
    request: Option<&'a RawValue>,
    batch: Option<&'a RawValue>,
}

impl SocketMessage {
    /// # Errors
    ///
    /// Fails if the message is malformed, or is neither a hello nor a request with an ID.
    pub fn read(bytes: &Bytes, dialect: Dialect) -> Result<SocketMessage> {
        let unknown = || bad_request("expected a hello message or a request with an ID");
        if dialect.is_protobuf() {
            return match WireMessage::new(bytes)?.one_of(1..=2) {
                Some((1, WireValue::Bytes(hello))) => {
                    Ok(SocketMessage::Hello(WireMessage::new(hello)?.text(1)?.unwrap_or_default()))
                }
                Some((_, WireValue::Bytes(request))) => {
                    SocketRequest::from_protobuf(request).map(SocketMessage::Request)
                }
                _ => Err(unknown()),
            };
        }
        let text = utf8(bytes)?;
        let envelope: JsonEnvelope<'_> = decode::json(&text)?;
        match (envelope.r#type.as_str(), envelope.request_id, envelope.request) {
            ("hello", ..) => Ok(SocketMessage::Hello(envelope.jwt.unwrap_or_default())),
            ("request", Some(id), Some(mut content)) => {
                let request: SocketRequest = decode::json(content.get())?;
                if request.opens_cursor() {
                    let JsonEnvelope { batch, .. } = decode::json(content.get())?;
                    content = batch.ok_or_else(|| missing("open_cursor", "batch"))?;
                }
                Ok(SocketMessage::Request(SocketRequest { id, content: content.get().into(), ..request }))
            }
            _ => Err(unknown()),
        }
    }
}

impl SocketRequest {
    fn from_protobuf(bytes: &[u8]) -> Result<SocketRequest> {
        let outer = WireMessage::new(bytes)?;
        let (name, bytes) = request_types().find_map(|(tag, name)| Some((name, outer.bytes(tag)?))).unwrap_or_default();
        let inner = WireMessage::new(bytes)?;
        let [id, first, second] = [outer.int32(1), inner.int32(1), inner.int32(2)].map(Option::unwrap_or_default);
        let mut request = SocketRequest { id, r#type: name.to_owned(), stream_id: first, ..SocketRequest::default() };
        match (name, tag_of(name)) {
            ("open_cursor", _) => {
                request.cursor_id = second;
                request.content = inner.bytes(3).unwrap_or_default().into();
            }
            (_, None) => {
                request.cursor_id = first;
                request.max_count = second.cast_unsigned();
            }
            ("store_sql" | "close_sql", Some(tag)) => write_bytes(&mut request.content, tag, bytes),
            // Pipeline requests have no leading stream ID field, so the other field numbers shift down by one.
            (_, Some(tag)) => write_message(&mut request.content, tag, |out| {
                for field in inner.fields() {
                    match field {
                        (tag @ 2.., WireValue::Bytes(bytes)) => write_bytes(out, tag - 1, bytes),
                        (tag @ 2.., WireValue::Number(number)) => write_number(out, tag - 1, number),
                        _ => {}
                    }
                }
            }),
        }
        Ok(request)
    }

    /// A pipeline request that closes the stream.
    pub fn close(dialect: Dialect) -> SocketRequest {
        let mut content = Vec::new();
        if dialect.is_protobuf() {
            write_bytes(&mut content, 1, b"");
        } else {
            content.extend_from_slice(br#"{"type":"close"}"#);
        }
        SocketRequest { content, ..SocketRequest::default() }
    }

    pub fn opens_cursor(&self) -> bool {
        self.r#type == "open_cursor"
    }

    /// Decodes the request's statements and SQL.
    ///
    /// # Errors
    ///
    /// Fails if the request is malformed.
    pub fn decode(&self, dialect: Dialect) -> Result<HranaRequest> {
        let from_batch = |batch| HranaRequest { batch: Some(batch), ..HranaRequest::default() };
        match (dialect.is_protobuf(), self.opens_cursor()) {
            (true, true) => decode::batch(&self.content, &decode::ItemCount::default()).map(from_batch),
            (true, false) => decode::request(&self.content, &decode::ItemCount::default()),
            (false, true) => decode::json(&String::from_utf8_lossy(&self.content)).map(from_batch),
            (false, false) => decode::json(&String::from_utf8_lossy(&self.content)),
        }
    }

    /// Builds the HTTP body for a cursor, or for a pipeline containing only this request.
    pub fn http_body(&self, baton: &str, dialect: Dialect) -> Vec<u8> {
        if dialect.is_protobuf() {
            let mut out = Vec::new();
            write_bytes(&mut out, 1, baton);
            write_bytes(&mut out, 2, &self.content);
            return out;
        }
        let (before, after) = if self.opens_cursor() { ("\"batch\":", "}") } else { ("\"requests\":[", "]}") };
        [format!("{{\"baton\":\"{baton}\",{before}").as_bytes(), &self.content, after.as_bytes()].concat()
    }

    /// Wraps an encoded response or error in a response message.
    pub fn response(&self, result: Result<&[u8], &[u8]>, dialect: Dialect) -> Vec<u8> {
        let (Ok(content) | Err(content)) = result;
        if !dialect.is_protobuf() {
            let (end, member) = if result.is_ok() { ("ok", "response") } else { ("error", "error") };
            let before = format!(r#"{{"type":"response_{end}","request_id":{},"{member}":"#, self.id);
            return [before.as_bytes(), content, b"}"].concat();
        }
        let response_tag = request_types().find(|(_, name)| result.is_ok() && *name == self.r#type);
        let (outer, inner) = response_tag.map_or((4, 2), |(tag, _)| (3, tag));
        let mut out = Vec::new();
        write_message(&mut out, outer, |out| {
            prost::encoding::int32::encode(1, &self.id, out);
            write_bytes(out, inner, content);
        });
        out
    }

    /// Builds a response message that reports only success or failure.
    pub fn status_response(&self, result: Result<(), &ApiError>, dialect: Dialect) -> Bytes {
        Bytes::from(match result {
            Err(error) => self.response(Err(&encode_error(error, dialect)), dialect),
            Ok(()) if dialect.is_protobuf() => self.response(Ok(b""), dialect),
            Ok(()) => self.response(Ok(format!(r#"{{"type":"{}"}}"#, self.r#type).as_bytes()), dialect),
        })
    }

    /// Builds the response to `fetch_cursor`.
    pub fn entries_response(&self, entries: Vec<Vec<u8>>, done: bool, dialect: Dialect) -> Vec<u8> {
        let mut out = Vec::new();
        if dialect.is_protobuf() {
            entries.into_iter().for_each(|entry| write_bytes(&mut out, 1, entry));
            write_number(&mut out, 2, done.into());
        } else {
            out.extend_from_slice(format!(r#"{{"type":"fetch_cursor","done":{done},"entries":"#).as_bytes());
            d3b::json::write_list(&mut out, entries, |out, entry| out.extend_from_slice(entry.trim_ascii_end()));
            out.push(b'}');
        }
        self.response(Ok(&out), dialect)
    }
}

pub(super) fn hello_response(rejection: Option<&ApiError>, dialect: Dialect) -> Bytes {
    let mut out = Vec::new();
    match (rejection.map(|error| encode_error(error, dialect)), dialect.is_protobuf()) {
        (None, true) => write_bytes(&mut out, 1, b""),
        (Some(error), true) => write_message(&mut out, 2, |out| write_bytes(out, 1, error)),
        (None, false) => out.extend_from_slice(br#"{"type":"hello_ok"}"#),
        (Some(error), false) => out = [br#"{"type":"hello_error","error":"#, &error[..], b"}"].concat(),
    }
    out.into()
}

/// The response to a single-request pipeline, or the first entry of a cursor.
pub(super) struct BatonResponse<'a> {
    pub baton: String,
    /// The encoded response or error. `None` for a cursor.
    pub result: Option<Result<&'a [u8], &'a [u8]>>,
}

#[derive(Deserialize)]
struct JsonBatonResponse<'a> {
    baton: String,
    #[serde(borrow)]
    results: Option<[JsonPipelineResult<'a>; 1]>,
}

#[derive(Deserialize)]
struct JsonPipelineResult<'a> {
    #[serde(borrow)]
    response: Option<&'a RawValue>,
    error: Option<&'a RawValue>,
}

impl<'a> BatonResponse<'a> {
    pub fn read(bytes: &'a [u8], dialect: Dialect) -> Option<BatonResponse<'a>> {
        if !dialect.is_protobuf() {
            let JsonBatonResponse { baton, results } = serde_json::from_slice(bytes).ok()?;
            let result = results.and_then(|[JsonPipelineResult { response, error }]| match response {
                Some(response) => Some(Ok(response.get().as_bytes())),
                None => Some(Err(error?.get().as_bytes())),
            });
            return Some(BatonResponse { baton, result });
        }
        let only_field = |bytes| match WireMessage::new(bytes).ok()?.fields().next()? {
            (tag, WireValue::Bytes(bytes)) => Some((tag, bytes)),
            _ => None,
        };
        let message = WireMessage::new(bytes).ok()?;
        let result = match message.bytes(3).and_then(only_field) {
            Some((1, response)) => Some(Ok(only_field(response)?.1)),
            error => error.map(|(_, error)| Err(error)),
        };
        Some(BatonResponse { baton: message.text(1).ok()??, result })
    }
}
