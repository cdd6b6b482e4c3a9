//! Reads an array or a sequence of JSON objects, holding only one object in memory.

use std::io::BufRead;

use d3b::json::{ObjectMembers, well_formed};

use crate::rows::{COLUMNS_MAX, Diagnostic, Field, ROW_BYTES_MAX, Row};

#[derive(Clone, Copy)]
enum State {
    Start,
    Sequence,
    /// After the opening bracket.
    First,
    /// After an array element.
    Element,
    /// After the closing bracket.
    End,
}

pub(crate) struct JsonReader<R> {
    input: R,
    state: State,
    line: u64,
}

impl<R: BufRead> JsonReader<R> {
    pub(crate) fn new(input: R) -> JsonReader<R> {
        JsonReader { input, state: State::Start, line: 1 }
    }

    /// Reads the next row, or returns `None` at the end of input.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, Diagnostic> {
        loop {
            let mut token = self.token()?;
            self.state = match (self.state, token) {
                (State::Start | State::Sequence | State::End, None) => return Ok(None),
                (State::First | State::Element, None) => return Err(Diagnostic::new(self.line, "unterminated array")),
                (State::Start, Some(b'[')) => State::First,
                (State::First | State::Element, Some(b']')) => State::End,
                (State::Start | State::Sequence, _) => State::Sequence,
                (State::First, _) => State::Element,
                (State::Element, Some(b',')) => {
                    token = self.token()?;
                    State::Element
                }
                (State::Element, _) => return Err(Diagnostic::new(self.line, "expected , or ] after an object")),
                (State::End, _) => return Err(Diagnostic::new(self.line, "unexpected text after the array")),
            };
            match (self.state, token) {
                (State::First | State::End, _) => {}
                (_, Some(b'{')) => return self.object().map(Some),
                _ => {
                    let hint = r#"each row must be an object, such as {"id":1}"#;
                    return Err(Diagnostic::new(self.line, "expected a JSON object").hint(hint));
                }
            }
        }
    }

    /// Reads an object whose opening brace has been consumed.
    fn object(&mut self) -> Result<Row, Diagnostic> {
        let line = self.line;
        let mut bytes = vec![b'{'];
        let mut depth = 1;
        let mut width = 0;
        let mut in_string = false;
        let mut is_escaped = false;
        while depth > 0 {
            let byte = self.byte()?.ok_or_else(|| Diagnostic::new(line, "unterminated object"))?;
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = true,
                b'"' => in_string = !in_string,
                b'{' if !in_string => depth += 1,
                b'}' if !in_string => depth -= 1,
                b':' if !in_string && depth == 1 => width += 1,
                _ => {}
            }
            bytes.push(byte);
            if bytes.len() >= ROW_BYTES_MAX {
                return Err(Diagnostic::too_long(line));
            }
        }
        if width > COLUMNS_MAX {
            return Err(Diagnostic::too_wide(line));
        }
        let text = well_formed(str::from_utf8(&bytes).map_err(|_| Diagnostic::not_utf8(line))?);
        let ObjectMembers(members) =
            serde_json::from_str(&text).map_err(|error| Diagnostic::new(line, format!("{error} of this object")))?;
        let members = members.into_iter().map(|(name, value)| Field::of_json(value).map(|field| (name, field)));
        let (names, fields) = members.collect::<Result<_, _>>().map_err(|error| Diagnostic::new(line, error))?;
        Ok(Row { line, names: Some(names), fields })
    }

    /// Reads the next byte that is not whitespace.
    fn token(&mut self) -> Result<Option<u8>, Diagnostic> {
        loop {
            match self.byte()? {
                Some(byte) if byte.is_ascii_whitespace() => {}
                other => return Ok(other),
            }
        }
    }

    fn byte(&mut self) -> Result<Option<u8>, Diagnostic> {
        let byte = self.input.fill_buf().map_err(|error| Diagnostic::new(self.line, error))?.first().copied();
        self.input.consume(usize::from(byte.is_some()));
        self.line += u64::from(byte == Some(b'\n'));
        Ok(byte)
    }
}
