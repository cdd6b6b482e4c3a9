//! `trim` and `unhex`, which look up each character of a string in a set. They charge for their work, because the set
//! may be as long as the string.

use rusqlite::ffi;

use super::{Bytes, CallError, FunctionCall, Meter};

/// Flags for the ends to trim, as used in SQLite's user data for `trim`, `ltrim` and `rtrim`.
const LEFT: usize = 1;
const RIGHT: usize = 2;

export! {
    d3b_trim = lenient(trim);
    d3b_unhex = lenient(unhex);
}

/// `trim(text)` and `trim(text, characters)`.
fn trim(call: &FunctionCall<'_>) -> Result<(), CallError> {
    // SAFETY: the context is valid during the call.
    let ends = unsafe { ffi::sqlite3_user_data(call.context) }.addr();
    let Some(mut text) = call.text(0) else { return Ok(()) };
    let set = if call.arguments.len() == 1 { Some(&b" "[..]) } else { call.text_to_nul(1) };
    let Some(set) = set else { return Ok(()) };
    let mut meter = Meter::default();
    if ends & LEFT != 0 {
        while let Some(length) = find(set, &mut meter, |bytes, _| text.starts_with(bytes))? {
            text = &text[length..];
        }
    }
    if ends & RIGHT != 0 {
        while let Some(length) = find(set, &mut meter, |bytes, _| text.ends_with(bytes))? {
            text = &text[..text.len() - length];
        }
    }
    meter.report().map(|()| call.set_text(text))
}

/// Returns the length of the first character in `set` that satisfies `test`, which gets its bytes and its code point.
fn find(
    mut set: Bytes<'_>,
    meter: &mut Meter,
    test: impl Fn(Bytes<'_>, u32) -> bool,
) -> Result<Option<usize>, CallError> {
    while !set.is_empty() {
        let mut length = 0;
        let character = meter.read(set, &mut length);
        meter.check(1)?;
        if test(&set[..length], character) {
            return Ok(Some(length));
        }
        set = &set[length..];
    }
    Ok(None)
}

/// `unhex(text)` and `unhex(text, characters)`. The given characters may appear between digit pairs.
fn unhex(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let set = if call.arguments.len() == 1 { Some(&b""[..]) } else { call.text(1) };
    let (Some(text), Some(set)) = (call.text_to_nul(0), set) else { return Ok(()) };
    let mut result = call.buffer(text.len() / 2)?;
    let digit = |byte: Option<&u8>| byte.and_then(|byte| char::from(*byte).to_digit(16));
    let mut meter = Meter::default();
    let mut at = 0;
    while at < text.len() {
        if let Some(high) = digit(text.get(at)) {
            let Some(low) = digit(text.get(at + 1)) else { return Ok(()) };
            result.push(&[(high << 4 | low) as u8]);
            at += 2;
            continue;
        }
        let character = meter.read(text, &mut at);
        if find(set, &mut meter, |_, allowed| allowed == character)?.is_none() {
            return Ok(());
        }
    }
    result.finish(call, false);
    Ok(())
}
