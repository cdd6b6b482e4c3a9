//! `trim` and `unhex`, which look up each character of a string in a set. They charge for their work, because the set
//! may be as long as the string.

use rusqlite::ffi;

use super::pattern::read;
use super::{Bytes, FunctionCall, Meter};

/// Flags for the ends to trim, as used in SQLite's user data for `trim`, `ltrim` and `rtrim`.
const LEFT: usize = 1;
const RIGHT: usize = 2;

export! {
    d3b_trim = charged(trim);
    d3b_unhex = charged(unhex);
}

/// `trim(text)` and `trim(text, characters)`.
fn trim(call: &FunctionCall<'_>) {
    // SAFETY: the context is valid during the call.
    let ends = unsafe { ffi::sqlite3_user_data(call.context) }.addr();
    let Some(mut text) = call.text(0) else { return };
    let set = if call.arguments.len() == 1 { Some(&b" "[..]) } else { call.text_to_nul(1) };
    let Some(set) = set else { return };
    let mut meter = Meter::default();
    if ends & LEFT != 0 {
        while let Some(length) = find_in_set(set, &mut meter, |character| text.starts_with(character)) {
            text = &text[length..];
        }
    }
    if ends & RIGHT != 0 {
        while let Some(length) = find_in_set(set, &mut meter, |character| text.ends_with(character)) {
            text = &text[..text.len() - length];
        }
    }
    if meter.report() { call.set_text(text) } else { call.interrupt() }
}

/// Returns the length of the first character in `set` that satisfies `passes`, or `None` if there is none or the
/// operation must stop.
fn find_in_set(set: Bytes<'_>, meter: &mut Meter, passes: impl Fn(Bytes<'_>) -> bool) -> Option<usize> {
    let mut at = 0;
    while at < set.len() {
        let from = at;
        read(set, &mut at);
        if !meter.count(1) {
            return None;
        }
        if passes(&set[from..at]) {
            return Some(at - from);
        }
    }
    None
}

/// `unhex(text)` and `unhex(text, characters)`. The given characters may appear between digit pairs.
fn unhex(call: &FunctionCall<'_>) {
    let set = if call.arguments.len() == 1 { Some(&b""[..]) } else { call.text(1) };
    let (Some(text), Some(set)) = (call.text_to_nul(0), set) else { return };
    let Some(mut result) = call.buffer(text.len() / 2) else { return };
    let digit = |byte: Option<&u8>| byte.and_then(|byte| char::from(*byte).to_digit(16));
    let mut meter = Meter::default();
    let mut at = 0;
    while at < text.len() {
        if let Some(high) = digit(text.get(at)) {
            let Some(low) = digit(text.get(at + 1)) else { return };
            result.push(&[(high << 4 | low) as u8]);
            at += 2;
            continue;
        }
        let character = read(text, &mut at);
        let mut from = 0;
        let mut is_allowed = false;
        while from < set.len() && !is_allowed {
            is_allowed = read(set, &mut from) == character;
            if !meter.count(1) {
                return call.interrupt();
            }
        }
        if !is_allowed {
            return;
        }
    }
    result.finish(call, false);
}
