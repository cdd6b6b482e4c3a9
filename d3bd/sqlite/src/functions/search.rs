//! Linear-time `instr` and `replace`.

use memchr::memmem;
use rusqlite::ffi;

use super::{Bytes, FunctionCall, text_of};
use crate::limits;

export! {
    d3b_instr = charged(instr);
    d3b_replace = charged(replace);
}

/// `instr(text, part)`: the 1-based position of the first match, in characters, or in bytes if both are blobs.
fn instr(call: &FunctionCall<'_>) {
    let kinds = [call.kind(0), call.kind(1)];
    if kinds.contains(&ffi::SQLITE_NULL) {
        return;
    }
    match kinds.map(|kind| kind == ffi::SQLITE_BLOB) {
        [true, true] => {
            let found = find(call, call.blob(0), call.blob(1));
            call.set_integer(found.map_or(0, |at| at as i64 + 1));
        }
        [false, false] => {
            let (Some(text), Some(part)) = (call.text(0), call.text(1)) else { return };
            call.set_integer(position(call, text, part));
        }
        // Reading an argument as text converts it in place, and the statement may reuse it, so convert copies instead.
        _ => {
            // SAFETY: the copies are freed after their last use.
            unsafe {
                let copies = [0, 1].map(|index| ffi::sqlite3_value_dup(call.arguments[index]));
                match copies.map(|copy| text_of(copy)) {
                    [Some(text), Some(part)] => call.set_integer(position(call, text, part)),
                    _ => ffi::sqlite3_result_error_nomem(call.context),
                }
                copies.into_iter().for_each(|copy| ffi::sqlite3_value_free(copy));
            }
        }
    }
}

fn find(call: &FunctionCall<'_>, text: Bytes<'_>, part: Bytes<'_>) -> Option<usize> {
    if !limits::spend((text.len() + part.len()) as u64) {
        call.interrupt();
    }
    memmem::find(text, part)
}

/// `instr` for text arguments. A match must start at a character boundary.
fn position(call: &FunctionCall<'_>, text: Bytes<'_>, part: Bytes<'_>) -> i64 {
    let continues = |byte: &u8| byte & 0xc0 == 0x80;
    let found = match part.first() {
        Some(first) if continues(first) => text.starts_with(part).then_some(0),
        _ => find(call, text, part),
    };
    match found {
        None => 0,
        Some(0) => 1,
        Some(at) => 1 + text[1..=at].iter().filter(|byte| !continues(byte)).count() as i64,
    }
}

/// `replace(text, part, by)`.
fn replace(call: &FunctionCall<'_>) {
    let (Some(text), Some(part)) = (call.text(0), call.text(1)) else { return };
    if part.first().is_none_or(|first| *first == 0) {
        return call.set_text(text);
    }
    let Some(by) = call.text(2) else { return };
    if !limits::spend(2 * (text.len() + part.len()) as u64) {
        return call.interrupt();
    }
    let finder = memmem::Finder::new(part);
    let found = finder.find_iter(text).count();
    if found == 0 {
        return call.set_text(text);
    }
    let size = (text.len() - found * part.len()).saturating_add(found.saturating_mul(by.len()));
    let Some(mut result) = call.buffer(size) else { return };
    let mut from = 0;
    for at in finder.find_iter(text) {
        result.push(&text[from..at]);
        result.push(by);
        from = at + part.len();
    }
    result.push(&text[from..]);
    result.finish(call, true);
}
