//! The FTS5 tokenizer `cjk`, for scripts that do not separate words with spaces.
//!
//! Each Chinese, Japanese or Korean character is a token. FTS5 treats a query word with several tokens as a phrase, so a
//! query of any length matches wherever it occurs, without a dictionary. All other text goes to `unicode61`.
//!
//! The tokens are stored in databases, so these rules must not change.

use std::ffi::{c_char, c_int, c_void};
use std::ops::Range;

use rusqlite::ffi;

use super::bytes;
use crate::limits;

/// The token for punctuation between two characters. It keeps them from matching as one word.
const BREAK: &str = "。";

/// Approximate cost of tokenizing and indexing one byte, in bytes of copying.
const COST_PER_BYTE: u64 = 64;

/// FTS5's `xToken`: a context, flags, the token and its length, and its start and end in the text.
type Token = unsafe extern "C" fn(*mut c_void, c_int, *const c_char, c_int, c_int, c_int) -> c_int;

/// FTS5's `xTokenize`.
type Tokenize = unsafe extern "C" fn(*mut ffi::Fts5Tokenizer, *mut c_void, c_int, *const c_char, c_int, Token) -> c_int;

fn is_cjk(char: char) -> bool {
    matches!(char,
        // Radicals, iteration marks and numerals.
        '\u{2e80}'..='\u{2fdf}' | '\u{3005}'..='\u{3007}' | '\u{3021}'..='\u{3029}' | '\u{3031}'..='\u{303c}'
        // Kana without the middle dot, Bopomofo, and Hangul letters.
        | '\u{3041}'..='\u{309f}' | '\u{30a1}'..='\u{30fa}' | '\u{30fc}'..='\u{31bf}' | '\u{31f0}'..='\u{31ff}'
        // Han.
        | '\u{3400}'..='\u{4dbf}' | '\u{4e00}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{20000}'..='\u{3ffff}'
        // Hangul syllables, halfwidth forms, and historic kana.
        | '\u{ac00}'..='\u{d7a3}' | '\u{ff66}'..='\u{ffdc}' | '\u{1b000}'..='\u{1b16f}')
}

/// Whether two characters with only this between them may belong to one word: whitespace or a variation selector.
fn is_ignorable(char: char) -> bool {
    char.is_ascii_whitespace() || matches!(char, '\u{3000}' | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}')
}

/// Passes tokens to FTS5.
struct Output {
    context: *mut c_void,
    token: Token,
    /// Where the text that `unicode61` is tokenizing starts.
    offset: usize,
    /// Whether `unicode61` has found a token in that text.
    has_word: bool,
}

impl Output {
    fn emit(&self, token: &[u8], range: Range<usize>) -> Result<(), c_int> {
        let length = token.len() as c_int;
        // SAFETY: the callback and its context are valid while the text is tokenized.
        check(unsafe {
            (self.token)(self.context, 0, token.as_ptr().cast(), length, range.start as c_int, range.end as c_int)
        })
    }
}

fn check(code: c_int) -> Result<(), c_int> {
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(code) }
}

/// Receives a token from `unicode61`.
///
/// # Safety
///
/// `output` must point to an [`Output`], and `token` to `length` bytes.
unsafe extern "C" fn forward(
    output: *mut c_void,
    _flags: c_int,
    token: *const c_char,
    length: c_int,
    start: c_int,
    end: c_int,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let (output, token) = unsafe { (&mut *output.cast::<Output>(), bytes(token.cast(), length)) };
    output.has_word = true;
    let range = output.offset + start as usize..output.offset + end as usize;
    output.emit(token, range).err().unwrap_or(ffi::SQLITE_OK)
}

/// # Safety
///
/// Must only be called by FTS5, with the arguments of `xTokenize`. `tokenizer` must be an instance for `other_scripts`.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_tokenize_cjk(
    other_scripts: Tokenize,
    tokenizer: *mut ffi::Fts5Tokenizer,
    context: *mut c_void,
    flags: c_int,
    text: *const c_char,
    length: c_int,
    token: Token,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let text = unsafe { bytes(text.cast(), length) };
    // If the limit is reached, the progress handler interrupts the operation at its next call.
    limits::spend(text.len() as u64 * COST_PER_BYTE);
    let mut output = Output { context, token, offset: 0, has_word: false };
    let result = tokenize(text, &mut output, |output, range| {
        output.offset = range.start;
        output.has_word = false;
        let part = &text[range];
        let output = std::ptr::from_mut(output).cast();
        // SAFETY: guaranteed by the caller, and `forward` gets the context that it expects.
        check(unsafe { other_scripts(tokenizer, output, flags, part.as_ptr().cast(), part.len() as c_int, forward) })
    });
    // The callback returns SQLITE_DONE to stop early.
    result.err().filter(|code| *code != ffi::SQLITE_DONE).unwrap_or(ffi::SQLITE_OK)
}

fn tokenize(
    text: &[u8],
    output: &mut Output,
    other_scripts: impl Fn(&mut Output, Range<usize>) -> Result<(), c_int>,
) -> Result<(), c_int> {
    let mut chunk_start = 0;
    // The end of the last CJK character, and whether anything significant has followed it.
    let mut done = 0;
    let mut has_gap = false;
    for chunk in text.utf8_chunks() {
        for (at, char) in chunk.valid().char_indices() {
            if !is_cjk(char) {
                has_gap |= !is_ignorable(char);
                continue;
            }
            let start = chunk_start + at;
            if std::mem::take(&mut has_gap) {
                other_scripts(output, done..start)?;
                if done > 0 && !output.has_word {
                    output.emit(BREAK.as_bytes(), done..start)?;
                }
            }
            done = start + char.len_utf8();
            output.emit(&text[start..done], start..done)?;
        }
        chunk_start += chunk.valid().len() + chunk.invalid().len();
    }
    if has_gap { other_scripts(output, done..text.len()) } else { Ok(()) }
}
