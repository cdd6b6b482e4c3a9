//! Non-recursive `LIKE` and `GLOB`. Results match SQLite's built-ins, including for invalid UTF-8.
//!
//! After a mismatch, only the last multi-character wildcard needs to be retried with one more character, because it can
//! match anything that an earlier one could. The algorithm therefore needs a single backtrack position and no stack.

use rusqlite::ffi;

use super::{Bytes, CallError, FunctionCall, Meter};

/// An operator's wildcard characters, or 0 if it has none. The layout matches SQLite's `struct compareInfo`.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(super) struct Wildcards {
    pub many: u8,
    pub one: u8,
    pub set: u8,
    pub ignores_case: u8,
}

export! {
    d3b_like = lenient(like);
}

/// `like(pattern, text)`, `like(pattern, text, escape)` and `glob(pattern, text)`.
fn like(call: &FunctionCall<'_>) -> Result<(), CallError> {
    // SAFETY: only `d3b_like` calls this, and the patches register it with a `Wildcards` as its user data.
    let mut wildcards = unsafe { *ffi::sqlite3_user_data(call.context).cast::<Wildcards>() };
    let pattern_length = call.text(0).map_or(0, <[u8]>::len);
    if pattern_length > call.limit(ffi::SQLITE_LIMIT_LIKE_PATTERN_LENGTH) {
        return Err(CallError::Invalid("LIKE or GLOB pattern too complex".to_owned()));
    }
    let mut escape = u32::from(wildcards.set);
    if call.arguments.len() == 3 {
        let Some(text) = call.text_to_nul(2) else { return Ok(()) };
        let mut at = 0;
        escape = Meter::default().read(text, &mut at);
        if text.is_empty() || at != text.len() {
            return Err(CallError::Invalid("ESCAPE expression must be a single character".to_owned()));
        }
        // The escape character is not a wildcard.
        if escape == u32::from(wildcards.many) {
            wildcards.many = 0;
        }
        if escape == u32::from(wildcards.one) {
            wildcards.one = 0;
        }
    }
    let (Some(pattern), Some(text)) = (call.text_to_nul(0), call.text_to_nul(1)) else { return Ok(()) };
    matches(pattern, text, wildcards, escape).map(|matches| call.set_integer(matches.into()))
}

/// The backtrack position: the last multi-character wildcard and its current match.
struct Many {
    /// The pattern position after the wildcard.
    pattern: usize,
    /// The text after its match must start with one of these bytes; `None` if a single byte cannot decide that.
    next: Option<(u8, u8)>,
    /// The end of its match in the text.
    text: usize,
}

/// Whether `text` matches `pattern`. Fails if the operation must stop.
pub(super) fn matches(
    pattern: Bytes<'_>,
    text: Bytes<'_>,
    wildcards: Wildcards,
    escape: u32,
) -> Result<bool, CallError> {
    let many = u32::from(wildcards.many);
    let one = u32::from(wildcards.one);
    let mut meter = Meter::default();
    let mut last: Option<Many> = None;
    let mut at = 0;
    let mut from = 0;
    loop {
        let before = at;
        let wanted = meter.read(pattern, &mut at);
        let fits = if wanted == 0 {
            if from == text.len() {
                return Ok(true);
            }
            false
        } else if wanted == many {
            if at == pattern.len() {
                return Ok(true);
            }
            let next = next_byte(pattern, at, wildcards, escape, &mut meter);
            let Some(found) = skip_to(text, from, next, &mut meter)? else { return Ok(false) };
            last = Some(Many { pattern: at, next, text: found });
            from = found;
            true
        } else if wanted == escape && wildcards.set != 0 {
            let found = meter.read(text, &mut from);
            found != 0 && is_in_set(pattern, &mut at, found, &mut meter)
        } else if wanted == escape {
            let literal = meter.read(pattern, &mut at);
            if literal == 0 {
                return Ok(false);
            }
            is_same(literal, meter.read(text, &mut from), wildcards)
        } else {
            let found = meter.read(text, &mut from);
            is_same(wanted, found, wildcards) || (wanted == one && found != 0)
        };
        meter.check(1 + (at - before) / 16)?;
        if fits {
            continue;
        }
        // Backtrack: extend the last wildcard's match by one character.
        let Some(last) = last.as_mut().filter(|last| last.text < text.len()) else { return Ok(false) };
        meter.read(text, &mut last.text);
        let Some(found) = skip_to(text, last.text, last.next, &mut meter)? else { return Ok(false) };
        last.text = found;
        at = last.pattern;
        from = last.text;
    }
}

/// The byte, in lower and upper case, with which any match of the rest of the pattern must start.
fn next_byte(
    pattern: Bytes<'_>,
    mut at: usize,
    wildcards: Wildcards,
    escape: u32,
    meter: &mut Meter,
) -> Option<(u8, u8)> {
    let mut next = meter.read(pattern, &mut at);
    if next == u32::from(wildcards.many) || next == u32::from(wildcards.one) {
        return None;
    }
    if next == escape {
        if wildcards.set != 0 {
            return None;
        }
        next = meter.read(pattern, &mut at);
    }
    let next = u8::try_from(next).ok().filter(|next| next.is_ascii() && *next != 0)?;
    Some(if wildcards.ignores_case == 0 {
        (next, next)
    } else {
        (next.to_ascii_lowercase(), next.to_ascii_uppercase())
    })
}

/// Finds the next occurrence of either byte. The bytes are ASCII, so they always start a character.
fn skip_to(text: &[u8], from: usize, next: Option<(u8, u8)>, meter: &mut Meter) -> Result<Option<usize>, CallError> {
    let Some((one, other)) = next else { return Ok(Some(from)) };
    let found = memchr::memchr2(one, other, &text[from..]);
    let passed = found.unwrap_or(text.len() - from);
    meter.check(passed / 64).map(|()| found.map(|found| from + found))
}

fn is_same(wanted: u32, found: u32, wildcards: Wildcards) -> bool {
    let folds = wildcards.ignores_case != 0 && wanted < 0x80 && found < 0x80;
    wanted == found || folds && (wanted as u8).eq_ignore_ascii_case(&(found as u8))
}

/// Whether a character is in the set that starts at `at`, just after its opening bracket. Advances `at` past the set.
/// An unterminated set matches nothing.
fn is_in_set(pattern: Bytes<'_>, at: &mut usize, wanted: u32, meter: &mut Meter) -> bool {
    let mut seen = false;
    let mut inverted = false;
    let mut before = 0;
    let mut next = meter.read(pattern, at);
    if next == u32::from(b'^') {
        inverted = true;
        next = meter.read(pattern, at);
    }
    if next == u32::from(b']') {
        seen = wanted == next;
        next = meter.read(pattern, at);
    }
    while next != 0 && next != u32::from(b']') {
        let is_range = next == u32::from(b'-') && before > 0 && pattern.get(*at).is_some_and(|next| *next != b']');
        if is_range {
            next = meter.read(pattern, at);
            seen |= (before..=next).contains(&wanted);
            before = 0;
        } else {
            seen |= wanted == next;
            before = next;
        }
        next = meter.read(pattern, at);
    }
    next != 0 && seen != inverted
}

impl Meter {
    /// Decodes the character at `at` and advances past it; returns 0 at the end. As in SQLite, a stray continuation byte is
    /// treated as a character, and a character may have any number of them. A long one counts toward the next [`Meter::check`].
    pub(super) fn read(&mut self, text: Bytes<'_>, at: &mut usize) -> u32 {
        let Some(first) = text.get(*at) else { return 0 };
        *at += 1;
        if *first < 0xc0 {
            return u32::from(*first);
        }
        // The leading ones encode the length.
        let mut character = u32::from(*first) & (0xff >> first.leading_ones());
        let start = *at;
        while let Some(next) = text.get(*at).filter(|next| **next & 0xc0 == 0x80) {
            character = (character << 6).wrapping_add(u32::from(*next & 0x3f));
            *at += 1;
        }
        self.iterations += (*at - start) as u64 / 4;
        if character < 0x80 || character & 0xffff_f800 == 0xd800 { 0xfffd } else { character }
    }
}
