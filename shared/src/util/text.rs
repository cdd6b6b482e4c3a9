//! String helpers.

use std::fmt::{self, Write as _};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};

/// Truncates a string to at most `length_max` bytes, at a character boundary.
pub fn truncate_bytes(text: &str, length_max: usize) -> &str {
    &text[..text.floor_char_boundary(length_max)]
}

/// Like [`truncate_bytes`], and appends `...` if anything was removed.
pub fn shortened_bytes(text: &str, length_max: usize) -> String {
    if text.len() > length_max { format!("{}...", truncate_bytes(text, length_max)) } else { text.to_owned() }
}

/// Like [`shortened_bytes`], but stops formatting at the limit.
pub(crate) fn excerpt(value: impl fmt::Display, length_max: usize) -> String {
    struct Excerpt(String, usize);
    impl fmt::Write for Excerpt {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let fitting = truncate_bytes(text, self.1 - self.0.len());
            self.0.push_str(fitting);
            if fitting.len() == text.len() { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut excerpt = Excerpt(String::new(), length_max);
    if write!(excerpt, "{value}").is_err() {
        excerpt.0.push_str("...");
    }
    excerpt.0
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
