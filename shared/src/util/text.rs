//! String helpers.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};

/// Truncates a string to at most `length_max` bytes, at a character boundary.
pub fn truncate_bytes(text: &str, length_max: usize) -> &str {
    &text[..text.floor_char_boundary(length_max)]
}

/// Like [`truncate_bytes`], and appends `...` if anything was removed.
pub fn shortened_bytes(text: &str, length_max: usize) -> String {
    if text.len() > length_max { format!("{}...", truncate_bytes(text, length_max)) } else { text.to_owned() }
}

/// Truncates a string to `characters_max` characters, appending `...` if anything was removed.
pub fn shortened(text: &str, characters_max: usize) -> String {
    text.char_indices().nth(characters_max).map_or_else(|| text.to_owned(), |(end, _)| format!("{}...", &text[..end]))
}

/// Percent-encodes a string as a URL path segment or query value.
pub fn percent_encoded(text: &str) -> PercentEncode<'_> {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ENCODED)
}
