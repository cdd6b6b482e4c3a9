//! Linear-time `instr` and `replace`.

use memchr::memmem;
use rusqlite::ffi;

use super::{Bytes, CallError, FunctionCall, charge, text_of};

export! {
    d3b_instr = strict(instr);
    d3b_replace = lenient(replace);
}

/// `instr(text, part)`: the 1-based position of the first match, in characters, or in bytes if both are blobs.
fn instr(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let before = match [0, 1].map(|index| call.kind(index) == ffi::SQLITE_BLOB) {
        [true, true] => find(call.blob(0), call.blob(1)),
        [false, false] => position([call.text(0), call.text(1)]),
        // Reading an argument as text converts it in place, and the statement may reuse it, so convert copies instead.
        // SAFETY: the copies are freed after their last use.
        _ => unsafe {
            let copies = [0, 1].map(|index| ffi::sqlite3_value_dup(call.arguments[index]));
            let found = position(copies.map(|copy| text_of(copy)));
            copies.into_iter().for_each(|copy| ffi::sqlite3_value_free(copy));
            found
        },
    };
    before.map(|before| call.set_integer(before.map_or(0, |count| count as i64 + 1)))
}

fn find(text: Bytes<'_>, part: Bytes<'_>) -> Result<Option<usize>, CallError> {
    charge((text.len() + part.len()) as u64).map(|()| memmem::find(text, part))
}

/// The number of characters before the first match, which must start at a character boundary.
fn position(arguments: [Option<Bytes<'_>>; 2]) -> Result<Option<usize>, CallError> {
    let [Some(text), Some(part)] = arguments else { return Err(CallError::OutOfMemory) };
    let continues = |byte: &u8| byte & 0xc0 == 0x80;
    let found =
        if part.first().is_some_and(continues) { text.starts_with(part).then_some(0) } else { find(text, part)? };
    Ok(found.map(|at| text.iter().skip(1).take(at).filter(|byte| !continues(byte)).count()))
}

/// `replace(text, part, by)`.
fn replace(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let (Some(text), Some(part)) = (call.text(0), call.text(1)) else { return Ok(()) };
    if part.first().is_none_or(|first| *first == 0) {
        call.set_text(text);
        return Ok(());
    }
    let Some(by) = call.text(2) else { return Ok(()) };
    charge(2 * (text.len() + part.len()) as u64)?;
    let finder = memmem::Finder::new(part);
    let found = finder.find_iter(text).count();
    if found == 0 {
        call.set_text(text);
        return Ok(());
    }
    let size = (text.len() - found * part.len()).saturating_add(found.saturating_mul(by.len()));
    let mut result = call.buffer(size)?;
    let mut from = 0;
    for at in finder.find_iter(text) {
        result.push(&text[from..at]);
        result.push(by);
        from = at + part.len();
    }
    result.push(&text[from..]);
    result.finish(call, true);
    Ok(())
}
