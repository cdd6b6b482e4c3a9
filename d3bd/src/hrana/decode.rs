//! Request decoding from JSON and protobuf. The numeric literals are field numbers from the Hrana 3 specification.

use std::cell::Cell;

use bytes::Bytes;
use d3b::functions::CallValue;
use d3b::{TimeZone, Value};
use d3b_replica::blocking_if;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::protocol::{
    BatchStep, Condition, CursorBody, HranaBatch, HranaRequest, NamedArgument, Pipeline, Stmt, check_count, missing,
    request_types,
};
use crate::api::context::RequestContext;
use crate::api::statement::{check_items, check_json_items};
use crate::encode::dialect::Dialect;
use crate::encode::protobuf::{WireMessage, WireValue};
use crate::server::body::{JSON_BYTES_MAX, utf8};
use crate::{Result, bad_request};

/// Maximum nesting depth of conditions.
const DEPTH_MAX: usize = 64;

/// Decodes a request body in the encoding that the path selects. The response uses the same encoding.
pub(super) async fn body<T: DeserializeOwned + Send + 'static>(
    ctx: &mut RequestContext,
    protobuf: fn(&[u8]) -> Result<T>,
) -> Result<(T, Dialect)> {
    let body: Bytes = ctx.sql_body().await?;
    let is_protobuf = ctx.uri.path().as_bytes().split(|byte| *byte == b'/').nth(4) == Some(b"v3-protobuf");
    let dialect = if is_protobuf { Dialect::Protobuf } else { Dialect::json_for(&ctx.headers) };
    let is_large = body.len() as u64 > JSON_BYTES_MAX;
    let decode = move || if is_protobuf { protobuf(&body) } else { json(&utf8(&body)?) };
    Ok((blocking_if(is_large, decode).await??, dialect))
}

pub(super) fn json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    check_json_items(text)?;
    serde_json::from_str(text).map_err(|error| bad_request(format_args!("invalid Hrana request: {error}")))
}

pub(super) fn time_zone(base64: &str) -> Result<TimeZone> {
    let invalid = |cause: &dyn std::fmt::Display| bad_request(format_args!("invalid time_zone: {cause}"));
    let bytes = data_encoding::BASE64.decode(base64.as_bytes()).map_err(|error| invalid(&error))?;
    TimeZone::from_bytes(bytes).map_err(|error| invalid(&error))
}

/// Counts the steps, arguments and conditions of one protobuf message.
#[derive(Default)]
pub(super) struct ItemCount(Cell<usize>);

impl ItemCount {
    fn add(&self, count: usize) -> Result<()> {
        self.0.set(self.0.get() + count);
        check_items(self.0.get())
    }
}

pub(super) fn pipeline(bytes: &[u8]) -> Result<Pipeline> {
    let message = WireMessage::new(bytes)?;
    check_count("requests", message.repeated(2).count())?;
    let items = ItemCount::default();
    let requests = message.repeated(2).map(|bytes| request(bytes, &items)).collect::<Result<_>>()?;
    Ok(Pipeline { baton: message.text(1)?, requests })
}

pub(super) fn cursor(bytes: &[u8]) -> Result<CursorBody> {
    let message = WireMessage::new(bytes)?;
    let baton = message.text(1)?;
    let batch = batch(message.bytes(2).unwrap_or_default(), &ItemCount::default())?;
    Ok(CursorBody { baton, batch, ..CursorBody::default() })
}

pub(super) fn request(bytes: &[u8], items: &ItemCount) -> Result<HranaRequest> {
    let message = WireMessage::new(bytes)?;
    let (name, bytes) = request_types().find_map(|(tag, name)| Some((name, message.bytes(tag)?))).unwrap_or_default();
    let message = WireMessage::new(bytes)?;
    let mut request = HranaRequest { r#type: name.to_owned(), ..HranaRequest::default() };
    match name {
        "execute" => request.stmt = message.bytes(1).map(|bytes| stmt(bytes, items)).transpose()?,
        "batch" => request.batch = message.bytes(1).map(|bytes| batch(bytes, items)).transpose()?,
        "sequence" | "describe" => (request.sql, request.sql_id) = (message.text(1)?, message.int32(2)),
        "store_sql" | "close_sql" => {
            request.sql_id = Some(message.int32(1).unwrap_or_default());
            request.sql = Some(message.text(2)?.unwrap_or_default());
        }
        _ => {}
    }
    Ok(request)
}

pub(super) fn batch(bytes: &[u8], items: &ItemCount) -> Result<HranaBatch> {
    let message = WireMessage::new(bytes)?;
    check_count("steps", message.repeated(1).count())?;
    items.add(message.repeated(1).count())?;
    let steps = message.repeated(1).map(|bytes| {
        let step = WireMessage::new(bytes)?;
        let condition = step.bytes(1).map(|bytes| condition(bytes, 0, items)).transpose()?;
        let bytes = step.bytes(2).filter(|bytes| !bytes.is_empty()).ok_or_else(|| missing("a step", "stmt"))?;
        Ok(BatchStep { condition, stmt: stmt(bytes, items)? })
    });
    Ok(HranaBatch { steps: steps.collect::<Result<_>>()? })
}

fn condition(bytes: &[u8], depth: usize, items: &ItemCount) -> Result<Condition> {
    items.add(1)?;
    if depth > DEPTH_MAX {
        return Err(bad_request(format!("conditions are nested more than {DEPTH_MAX} levels deep")));
    }
    let step = |number| usize::try_from(number).unwrap_or(usize::MAX);
    let list = |bytes| -> Result<Vec<Condition>> {
        WireMessage::new(bytes)?.repeated(1).map(|bytes| condition(bytes, depth + 1, items)).collect()
    };
    Ok(match WireMessage::new(bytes)?.one_of(1..=6) {
        Some((1, WireValue::Number(number))) => Condition::Ok(step(number)),
        Some((2, WireValue::Number(number))) => Condition::Error(step(number)),
        Some((3, WireValue::Bytes(bytes))) => Condition::Not(Box::new(condition(bytes, depth + 1, items)?)),
        Some((4, WireValue::Bytes(bytes))) => Condition::And(list(bytes)?),
        Some((5, WireValue::Bytes(bytes))) => Condition::Or(list(bytes)?),
        Some((6, _)) => Condition::IsAutocommit,
        _ => return Err(missing("a condition", "a known type")),
    })
}

fn stmt(bytes: &[u8], items: &ItemCount) -> Result<Stmt> {
    let message = WireMessage::new(bytes)?;
    items.add(message.fields().count())?;
    let named = message.repeated(4).map(|bytes| {
        let named = WireMessage::new(bytes)?;
        Ok(NamedArgument {
            name: named.text(1)?.unwrap_or_default(),
            value: argument(named.bytes(2).unwrap_or_default())?,
        })
    });
    Ok(Stmt {
        sql: message.text(1)?,
        sql_id: message.int32(2),
        args: Some(message.repeated(3).map(argument).collect::<Result<_, _>>()?),
        named_args: Some(named.collect::<Result<_>>()?),
        want_rows: message.int32(5).map(|flag| flag != 0),
        functions: None,
    })
}

fn argument(bytes: &[u8]) -> Result<CallValue> {
    let message = WireMessage::new(bytes)?;
    Ok(CallValue(match message.one_of(1..=5) {
        Some((1, _)) => Value::Null,
        Some((2, WireValue::Number(zigzag))) => {
            Value::Integer((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
        }
        // SQLite also converts NaN to NULL.
        Some((3, WireValue::Real(real))) if real.is_nan() => Value::Null,
        Some((3, WireValue::Real(real))) => Value::Real(real),
        Some((4, WireValue::Bytes(_))) => Value::Text(message.text(4)?.unwrap_or_default()),
        Some((5, WireValue::Bytes(bytes))) => Value::Blob(bytes.to_vec()),
        _ => return Err(missing("a value", "a known type")),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::protobuf::write_bytes;

    #[test]
    fn rejects_oversized_or_truncated_protobuf() {
        let wrap = |inner: Vec<u8>, tag| {
            let mut out = Vec::new();
            write_bytes(&mut out, tag, inner);
            out
        };
        let nested = |depth| std::iter::repeat_n(3, depth).fold(wrap(Vec::new(), 6), wrap);
        assert!(condition(&nested(DEPTH_MAX), 0, &ItemCount::default()).is_ok());
        assert!(condition(&nested(DEPTH_MAX + 1), 0, &ItemCount::default()).unwrap_err().detail.contains("nested"));
        let whole = [1, 1, 2, 2].into_iter().fold(b"SELECT 1".to_vec(), wrap);
        assert_eq!(pipeline(&whole).unwrap().requests[0].stmt.as_ref().unwrap().sql.as_deref(), Some("SELECT 1"));
        assert!((1..whole.len()).all(|length| pipeline(&whole[..length]).is_err()));
        assert_eq!(pipeline(&whole.repeat(200_001)).unwrap_err().code, d3b::Code::TooLarge);
    }
}
