//! sqlean's `text_lower`, `text_upper` and `text_casefold`, which apply Unicode's simple case mappings.
//!
//! The standard library's tables change with the compiler, so replicas from different builds would disagree.

use unicode_case_mapping::{UNICODE_VERSION, case_folded, to_lowercase, to_titlecase, to_uppercase};

use super::{CallError, FunctionCall, Meter};

const _: () = assert!(UNICODE_VERSION.0 == 16, "other tables need a new execution version, and invalidate indexes");

export! {
    d3b_text_lower = strict(|call| convert(call, |char| to_lowercase(char)[0]));
    d3b_text_upper = strict(|call| convert(call, upper));
    d3b_text_casefold = strict(|call| convert(call, |char| case_folded(char).map_or(0, u32::from)));
}

/// Where the full mapping has several characters, the simple one is the title case or does not exist.
fn upper(char: char) -> u32 {
    match (to_uppercase(char), to_titlecase(char)) {
        ([single, 0, 0], _) | (_, [single, 0, 0]) => single,
        _ => 0,
    }
}

/// `mapping` returns 0 to keep a character. Invalid UTF-8 is kept too.
fn convert(call: &FunctionCall<'_>, mapping: fn(char) -> u32) -> Result<(), CallError> {
    let text = call.string(0)?;
    let mut meter = Meter::default();
    call.set_parts(true, |push| {
        for chunk in text.utf8_chunks() {
            for char in chunk.valid().chars() {
                meter.check(2)?;
                let mapped = char::from_u32(mapping(char)).filter(|mapped| *mapped != '\0');
                push(mapped.unwrap_or(char).encode_utf8(&mut [0; 4]).as_bytes());
            }
            meter.check(2)?;
            push(chunk.invalid());
        }
        Ok(())
    })
}
