//! `REGEXP`, sqlean's `regexp_*` functions and the sqlite3 shell's `regexpi`.
//!
//! `compile` turns a pattern into an automaton, and `matcher` runs it. Both charge for their work by counting it, so the
//! cost does not depend on the CPU, the compiler or earlier statements.

mod compile;
mod matcher;

use std::rc::Rc;

use self::compile::Pattern;
use self::matcher::Matcher;
use super::{CallError, FunctionCall, Meter};

/// Maximum number of different groups that a replacement may refer to. Each one enlarges every thread of the search.
const GROUPS_MAX: usize = 32;

export! {
    d3b_regexp = strict(|call| is_match(call, &*pattern(call, 0, false)?, 1));
    d3b_regexpi = strict(|call| is_match(call, &*pattern(call, 0, true)?, 1));
    d3b_regexp_like = strict(|call| is_match(call, &*pattern(call, 1, false)?, 0));
    d3b_regexp_capture = strict(capture);
    d3b_regexp_replace = strict(replace);
}

/// Compiles an argument. If it is constant, SQLite keeps the result until the statement ends.
fn pattern(call: &FunctionCall<'_>, index: usize, ignores_case: bool) -> Result<Rc<Pattern>, CallError> {
    if let Some(known) = call.remembered(index) {
        return Ok(known);
    }
    let pattern = Rc::new(Pattern::new(call.string(index)?, ignores_case)?);
    call.remember(index, pattern.clone());
    Ok(pattern)
}

fn is_match(call: &FunctionCall<'_>, pattern: &Pattern, text_index: usize) -> Result<(), CallError> {
    let text = call.string(text_index)?;
    call.set_integer(Matcher::new(&pattern.nfa, &[], text).find(0, true)?.into());
    Ok(())
}

/// `regexp_capture(text, pattern, group)`. Without a group it is also `regexp_substr`.
fn capture(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let pattern = pattern(call, 1, false)?;
    let Ok(group) = usize::try_from(if call.arguments.len() > 2 { call.integer(2) } else { 0 }) else { return Ok(()) };
    let text = call.string(0)?;
    let groups = [group];
    let mut matcher = Matcher::new(&pattern.nfa, &groups, text);
    if matcher.find(0, true)?
        && let Some(range) = matcher.group(group)
    {
        call.set_text(&text[range]);
    }
    Ok(())
}

/// `regexp_replace(text, pattern, replacement)` replaces every match.
fn replace(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let pattern = pattern(call, 1, false)?;
    let text = call.string(0)?;
    let replacement = call.string(2)?;
    let mut meter = Meter::default();
    let mut groups = vec![0];
    expand(&pattern, replacement, &mut meter, |piece| {
        if let Piece::Group(group) = piece
            && !groups.contains(&group)
            && groups.len() <= GROUPS_MAX + 1
        {
            groups.push(group);
        }
    })?;
    if groups.len() > GROUPS_MAX + 1 {
        return Err(CallError::Invalid(format!("a replacement can refer to at most {GROUPS_MAX} groups")));
    }
    let mut matcher = Matcher::new(&pattern.nfa, &groups, text);
    call.set_parts(true, |push| {
        let mut copied = 0;
        let mut allows_empty = true;
        while matcher.find(copied, allows_empty)?
            && let Some(found) = matcher.group(0)
        {
            push(&text[copied..found.start]);
            expand(&pattern, replacement, &mut meter, |piece| match piece {
                Piece::Text(literal) => push(literal),
                Piece::Group(group) => push(&text[matcher.group(group).unwrap_or_default()]),
            })?;
            copied = found.end;
            allows_empty = !found.is_empty();
        }
        push(&text[copied..]);
        Ok(())
    })
}

/// A part of a replacement.
enum Piece<'r> {
    Text(&'r [u8]),
    Group(usize),
}

/// Splits a replacement at `$1`, `$name`, `${1}`, `${name}` and `$$`.
fn expand<'r>(
    pattern: &Pattern,
    mut rest: &'r [u8],
    meter: &mut Meter,
    mut emit: impl FnMut(Piece<'r>),
) -> Result<(), CallError> {
    meter.check(rest.len())?;
    while let Some(at) = memchr::memchr(b'$', rest) {
        meter.check(16)?;
        emit(Piece::Text(&rest[..at]));
        rest = &rest[at + 1..];
        let length = |is_part: fn(&u8) -> bool| rest.iter().take_while(|byte| is_part(byte)).count();
        let (name, after) = match rest {
            [b'$', after @ ..] => {
                emit(Piece::Text(b"$"));
                rest = after;
                continue;
            }
            [b'{', inner @ ..] if let Some(end) = memchr::memchr(b'}', inner) => (&inner[..end], &inner[end + 1..]),
            [b'0'..=b'9', ..] => rest.split_at(length(u8::is_ascii_digit)),
            _ => rest.split_at(length(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')),
        };
        let group = str::from_utf8(name).ok().and_then(|name| pattern.group(name)).ok_or_else(|| {
            let name = String::from_utf8_lossy(&name[..name.len().min(40)]);
            CallError::Invalid(format!(
                "${name} in the replacement is not a group of the pattern; write $$ for a dollar sign"
            ))
        })?;
        emit(Piece::Group(group));
        rest = after;
    }
    emit(Piece::Text(rest));
    Ok(())
}
