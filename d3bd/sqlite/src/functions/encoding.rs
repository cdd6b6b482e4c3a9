//! sqlean's SHA-2 hashes, `encode` and `decode`, and the sqlite3 shell's `base64`.

use std::sync::LazyLock;

use data_encoding::{BASE32, BASE64, Encoding, HEXLOWER, HEXLOWER_PERMISSIVE, Specification};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};
use rusqlite::ffi;
use sha2::{Digest, Sha256, Sha384, Sha512};

use super::{CallError, FunctionCall, charge};

/// Approximate cost of hashing or converting one byte, in bytes of copying.
const COST_PER_BYTE: u64 = 32;

/// Everything but the unreserved characters of RFC 3986.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

static BASE32_LENIENT: LazyLock<Encoding> = LazyLock::new(|| variant(&BASE32, make_lenient));
static BASE64_LENIENT: LazyLock<Encoding> = LazyLock::new(|| variant(&BASE64, make_lenient));

/// The shell's output format.
static BASE64_LINES: LazyLock<Encoding> = LazyLock::new(|| {
    variant(&BASE64, |specification| {
        specification.wrap.width = 72;
        specification.wrap.separator.push('\n');
    })
});

fn variant(encoding: &Encoding, change: fn(&mut Specification)) -> Encoding {
    let mut specification = encoding.specification();
    change(&mut specification);
    specification.encoding().expect("the specification is valid")
}

/// Makes a decoder skip whitespace and padding.
fn make_lenient(specification: &mut Specification) {
    specification.padding = None;
    specification.check_trailing_bits = false;
    specification.ignore.push_str(" \t\r\n=");
}

export! {
    d3b_sha256 = strict(hash::<Sha256>);
    d3b_sha384 = strict(hash::<Sha384>);
    d3b_sha512 = strict(hash::<Sha512>);
    d3b_encode = strict(encode);
    d3b_decode = strict(decode);
    d3b_base64 = strict(base64);
}

/// Returns the first argument, and charges for processing it.
fn input<'c>(call: &FunctionCall<'c>) -> Result<&'c [u8], CallError> {
    let data = call.data(0)?;
    charge(data.len() as u64 * COST_PER_BYTE)?;
    Ok(data)
}

fn hash<D: Digest>(call: &FunctionCall<'_>) -> Result<(), CallError> {
    call.set_blob(&D::digest(input(call)?));
    Ok(())
}

/// `encode(data, format)`.
fn encode(call: &FunctionCall<'_>) -> Result<(), CallError> {
    match call.string(1)? {
        b"base32" => encode_with(call, &BASE32),
        b"base64" => encode_with(call, &BASE64),
        b"hex" => encode_with(call, &HEXLOWER),
        b"url" => call.set_parts(true, |push| {
            percent_encode(input(call)?, URL_ESCAPED).for_each(|part| push(part.as_bytes()));
            Ok(())
        }),
        other => Err(unknown_format(other)),
    }
}

/// `decode(text, format)`.
fn decode(call: &FunctionCall<'_>) -> Result<(), CallError> {
    match call.string(1)? {
        b"base32" => decode_with(call, &BASE32_LENIENT, "base32"),
        b"base64" => decode_with(call, &BASE64_LENIENT, "base64"),
        b"hex" => decode_with(call, &HEXLOWER_PERMISSIVE, "hex"),
        b"url" => call.set_parts(false, |push| {
            percent_decode(input(call)?).for_each(|byte| push(&[byte]));
            Ok(())
        }),
        other => Err(unknown_format(other)),
    }
}

/// `base64(value)` encodes a blob and decodes text.
fn base64(call: &FunctionCall<'_>) -> Result<(), CallError> {
    match call.kind(0) {
        ffi::SQLITE_BLOB => encode_with(call, &BASE64_LINES),
        ffi::SQLITE_TEXT => decode_with(call, &BASE64_LENIENT, "base64"),
        _ => Err(CallError::Invalid("base64 accepts only blob or text".to_owned())),
    }
}

fn unknown_format(name: &[u8]) -> CallError {
    let name = String::from_utf8_lossy(&name[..name.len().min(40)]);
    CallError::Invalid(format!("unknown encoding \"{name}\"; use base32, base64, hex or url"))
}

fn encode_with(call: &FunctionCall<'_>, encoding: &Encoding) -> Result<(), CallError> {
    let data = input(call)?;
    let mut result = call.buffer(encoding.encode_len(data.len()))?;
    encoding.encode_mut(data, result.zeroed());
    result.finish(call, true);
    Ok(())
}

fn decode_with(call: &FunctionCall<'_>, encoding: &Encoding, name: &str) -> Result<(), CallError> {
    let text = input(call)?;
    let invalid = |offset: usize| CallError::Invalid(format!("invalid {name} input at offset {offset}"));
    let size = encoding.decode_len(text.len()).map_err(|error| invalid(error.position))?;
    let mut result = call.buffer(size)?;
    result.length = encoding.decode_mut(text, result.zeroed()).map_err(|partial| invalid(partial.error.position))?;
    result.finish(call, false);
    Ok(())
}
