//! An SQL lexer that follows [SQLite's tokenizer](https://sqlite.org/draft/tokenreq.html). It does not validate syntax.

/// The kind of a [`SqlToken`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// Whitespace or a comment.
    Space,
    /// A keyword or unquoted identifier.
    Word,
    /// A string literal or quoted identifier, including the quotes.
    Quoted,
    /// A parameter, such as `?`, `?1` or `:name`.
    Parameter,
    /// `;`
    Semicolon,
    /// A number without a sign, including any letters that make it invalid.
    Number,
    /// An operator, punctuation, or an invalid token.
    Other,
}

/// An SQL token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SqlToken<'a> {
    /// The kind of the token.
    pub kind: TokenKind,
    /// The text of the token.
    pub text: &'a str,
}

impl<'a> SqlToken<'a> {
    /// Returns true if the token is `keyword`, ignoring case.
    pub fn is(&self, keyword: &str) -> bool {
        self.kind == TokenKind::Word && self.text.eq_ignore_ascii_case(keyword)
    }

    /// Returns true if the token is one of `keywords`, ignoring case.
    pub fn is_any(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.is(keyword))
    }

    /// Returns true if the token is the identifier `name`, quoted or not.
    pub fn names(&self, name: &str) -> bool {
        self.name().is_some_and(|own| own.eq_ignore_ascii_case(name))
    }

    /// Returns the unquoted identifier, or `None` if the token is something else or unterminated.
    pub fn name(&self) -> Option<String> {
        match self.kind {
            TokenKind::Word => Some(self.text.to_owned()),
            TokenKind::Quoted => match self.text.split_at(1) {
                ("[", rest) => rest.strip_suffix(']').map(str::to_owned),
                (quote, rest) => {
                    let is_closed = rest.matches(quote).count() % 2 == 1;
                    rest.strip_suffix(quote).filter(|_| is_closed).map(|inner| inner.replace(&quote.repeat(2), quote))
                }
            },
            _ => None,
        }
    }

    /// Decodes the quoted part of an `x'...'` literal.
    pub fn blob(&self) -> Option<Vec<u8>> {
        let digits = self.text.strip_prefix('\'')?.strip_suffix('\'')?;
        data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()
    }
}

/// Returns the kind and length of the first token in `bytes`, which must not be empty.
///
/// An unterminated token extends to the end. To continue it in linear time after appending more input, pass the offset of
/// a semicolon or newline in it as `resume`. Otherwise pass 0.
pub(crate) fn scan(bytes: &[u8], resume: usize) -> (TokenKind, usize) {
    match bytes {
        [byte, ..] if is_space(*byte) => (TokenKind::Space, count(bytes, is_space)),
        [0xef, 0xbb, 0xbf, ..] => (TokenKind::Space, '\u{feff}'.len_utf8()),
        [b'-', b'-', ..] => (TokenKind::Space, through(bytes, resume, b"\n")),
        [b'/', b'*', ..] => (TokenKind::Space, through(bytes, resume.max(2), b"*/")),
        [quote @ (b'\'' | b'"' | b'`'), ..] => (TokenKind::Quoted, quoted(bytes, resume.max(1), *quote)),
        [b'[', ..] => (TokenKind::Quoted, through(bytes, resume, b"]")),
        [b';', ..] => (TokenKind::Semicolon, 1),
        [b'?', digits @ ..] => (TokenKind::Parameter, 1 + count(digits, |byte| byte.is_ascii_digit())),
        [b'$' | b'@' | b':' | b'#', ..] if resume > 0 => (TokenKind::Parameter, parameter_suffix(bytes, resume)),
        [b'$' | b'@' | b':' | b'#', ..] => match named_parameter(bytes) {
            1 => (TokenKind::Other, 1),
            length => (TokenKind::Parameter, length),
        },
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => (TokenKind::Number, number(bytes)),
        [byte, ..] if is_identifier_byte(*byte) => (TokenKind::Word, count(bytes, is_identifier_byte)),
        [b'-', b'>', b'>', ..] => (TokenKind::Other, 3),
        [b'<' | b'>' | b'=' | b'!', b'=', ..] | [b'<' | b'>' | b'-', b'>', ..] => (TokenKind::Other, 2),
        [b'<', b'<', ..] | [b'|', b'|', ..] => (TokenKind::Other, 2),
        _ => (TokenKind::Other, 1),
    }
}

/// Returns the offset after the first `end` at or after `from`, or the length of `bytes`.
pub(crate) fn through(bytes: &[u8], from: usize, end: &[u8]) -> usize {
    bytes[from..].windows(end.len()).position(|part| part == end).map_or(bytes.len(), |at| from + at + end.len())
}

fn count(bytes: &[u8], belongs: impl Fn(u8) -> bool) -> usize {
    bytes.iter().take_while(|byte| belongs(**byte)).count()
}

/// Like `sqlite3Isspace`. SQLite rejects whitespace that starts with a vertical tab, so accepting it is harmless.
fn is_space(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == b'\x0b'
}

fn is_identifier_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || !byte.is_ascii()
}

/// Returns the length of a number. The final run of letters and digits covers hexadecimal digits and the exponent.
fn number(bytes: &[u8]) -> usize {
    let digits = |from: usize| from + count(&bytes[from..], |byte| byte.is_ascii_digit() || byte == b'_');
    let whole = digits(0);
    let mantissa = if bytes.get(whole) == Some(&b'.') { digits(whole + 1) } else { whole };
    let has_signed_exponent = matches!(bytes[mantissa..], [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..]);
    let rest = if has_signed_exponent { mantissa + 2 } else { mantissa };
    rest + count(&bytes[rest..], is_identifier_byte)
}

/// Returns the length of a quoted token. A doubled quote is an escape.
fn quoted(bytes: &[u8], mut at: usize, quote: u8) -> usize {
    while let Some(found) = bytes[at..].iter().position(|byte| *byte == quote) {
        at += found + 1;
        if bytes.get(at) != Some(&quote) {
            return at;
        }
        at += 1;
    }
    bytes.len()
}

/// Returns the length of a named parameter. As in Tcl, it may contain `::` and end with a parenthesized suffix.
fn named_parameter(bytes: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = bytes.get(at) {
        match byte {
            byte if is_identifier_byte(*byte) => at += 1,
            b':' if bytes.get(at + 1) == Some(&b':') => at += 2,
            b'(' if at > 1 => return parameter_suffix(bytes, at),
            _ => break,
        }
    }
    at
}

/// Returns the end of a parameter whose parenthesized suffix includes offset `at`. SQLite rejects an unterminated one.
fn parameter_suffix(bytes: &[u8], at: usize) -> usize {
    let end = at + count(&bytes[at..], |byte| byte != b')' && !is_space(byte));
    end + usize::from(bytes.get(end) == Some(&b')'))
}

/// Tokenizes SQL, including whitespace and comments.
pub fn tokens(sql: &str) -> impl Iterator<Item = SqlToken<'_>> + Clone {
    let mut rest = sql;
    std::iter::from_fn(move || {
        let (kind, length) = (!rest.is_empty()).then(|| scan(rest.as_bytes(), 0))?;
        let (text, after) = rest.split_at(length);
        rest = after;
        Some(SqlToken { kind, text })
    })
}

/// Like [`tokens`], without whitespace and comments.
pub fn significant_tokens(sql: &str) -> impl Iterator<Item = SqlToken<'_>> {
    tokens(sql).filter(|token| token.kind != TokenKind::Space)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unquotes_identifiers() {
        let name = |sql| tokens(sql).next().and_then(|token| token.name());
        assert_eq!(name("\"a\"\"b\" x").as_deref(), Some("a\"b"));
        assert_eq!(name("[a b]").as_deref(), Some("a b"));
        assert_eq!(name("ab-c").as_deref(), Some("ab"));
        for unterminated in ["'", "\"ab", "\"a\"\"", "[ab"] {
            assert_eq!(name(unterminated), None, "{unterminated}");
        }
        assert_eq!(name("1"), None);
    }

    #[test]
    fn keeps_numbers_and_operators_whole() {
        let check = |sql, expected| assert_eq!(tokens(sql).map(|it| it.text).collect::<Vec<_>>().join(" "), expected);
        check("-1.5e-3+.5*1.e0/1_000.", "- 1.5e-3 + .5 * 1.e0 / 1_000.");
        check("0x1e+5,1e+a,t.c,1.2.3,1e--2", "0x1e + 5 , 1e + a , t . c , 1.2 .3 , 1e --2");
        check("a->b->>c||d<<e>>f<=g>=h<>i!=j==k=-l", "a -> b ->> c || d << e >> f <= g >= h <> i != j == k = - l");
    }

    #[test]
    fn tokenizes_any_input() {
        for sql in ["\u{e4}\u{feff}\u{1f600}", "$", ":(", "$a(b", "[", "/*", "--", "'\u{e4}", "#\0"] {
            assert_eq!(tokens(sql).map(|token| token.text).collect::<String>(), sql);
        }
    }
}
