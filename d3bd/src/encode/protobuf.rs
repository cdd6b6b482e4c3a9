//! Field-by-field protobuf encoding and decoding. Derived message types would not allow streaming rows, or checking
//! request limits before allocating.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};

use crate::{Result, bad_request};

/// Writes the output of `write` with a length prefix.
pub(crate) fn write_delimited(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    write(out);
    let end = out.len();
    encode_varint((end - start) as u64, out);
    let length_bytes = out.len() - end;
    out[start..].rotate_right(length_bytes);
}

pub(crate) fn write_message(out: &mut Vec<u8>, tag: u32, write: impl FnOnce(&mut Vec<u8>)) {
    encode_key(tag, WireType::LengthDelimited, out);
    write_delimited(out, write);
}

/// Writes a string, bytes, or an already encoded message.
pub(crate) fn write_bytes(out: &mut Vec<u8>, tag: u32, bytes: impl AsRef<[u8]>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(bytes.as_ref().len() as u64, out);
    out.extend_from_slice(bytes.as_ref());
}

pub(crate) fn write_number(out: &mut Vec<u8>, tag: u32, number: u64) {
    prost::encoding::uint64::encode(tag, &number, out);
}

/// An encoded message. Invariant: every field is well-formed and complete.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WireMessage<'a>(&'a [u8]);

#[derive(Debug, Clone, Copy)]
pub(crate) enum WireValue<'a> {
    Number(u64),
    Real(f64),
    Bytes(&'a [u8]),
    /// A wire type that Hrana does not use.
    Other,
}

impl<'a> WireMessage<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Result<WireMessage<'a>> {
        let mut rest = bytes;
        while !rest.is_empty() {
            take_field(&mut rest).ok_or_else(|| bad_request("invalid or truncated protobuf message"))?;
        }
        Ok(WireMessage(bytes))
    }

    pub(crate) fn fields(mut self) -> impl Iterator<Item = (u32, WireValue<'a>)> {
        std::iter::from_fn(move || if self.0.is_empty() { None } else { take_field(&mut self.0) })
    }

    /// Returns the value of the `oneof` that spans these field numbers.
    pub(crate) fn one_of(self, tags: std::ops::RangeInclusive<u32>) -> Option<(u32, WireValue<'a>)> {
        self.fields().filter(|(tag, _)| tags.contains(tag)).last()
    }

    pub(crate) fn repeated(self, wanted: u32) -> impl Iterator<Item = &'a [u8]> {
        self.fields().filter_map(move |field| match field {
            (tag, WireValue::Bytes(bytes)) if tag == wanted => Some(bytes),
            _ => None,
        })
    }

    pub(crate) fn bytes(self, tag: u32) -> Option<&'a [u8]> {
        self.repeated(tag).last()
    }

    pub(crate) fn text(self, tag: u32) -> Result<Option<String>> {
        let text = self.bytes(tag).map(|bytes| String::from_utf8(bytes.to_vec()));
        text.transpose().map_err(|_| bad_request("protobuf string is not valid UTF-8"))
    }

    #[expect(clippy::cast_possible_truncation, reason = "protobuf extends an int32 to 64 bits")]
    pub(crate) fn int32(self, tag: u32) -> Option<i32> {
        if let (_, WireValue::Number(number)) = self.one_of(tag..=tag)? { Some(number as i32) } else { None }
    }
}

fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, WireValue<'a>)> {
    let (tag, kind) = decode_key(rest).ok()?;
    let value = match kind {
        WireType::Varint => WireValue::Number(decode_varint(rest).ok()?),
        WireType::SixtyFourBit => WireValue::Real(f64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?)),
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            WireValue::Bytes(rest.split_off(..length)?)
        }
        WireType::ThirtyTwoBit | WireType::StartGroup | WireType::EndGroup => {
            skip_field(kind, tag, rest, DecodeContext::default()).ok()?;
            WireValue::Other
        }
    };
    Some((tag, value))
}
