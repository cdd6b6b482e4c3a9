//! Reads responses without an end, from one replica after the other.

use std::io::{BufRead as _, BufReader};

use d3b::client::{Request, Response};
use serde::Deserialize;

use crate::error::{CliError, Exit};
use crate::session::Session;
use crate::sql::results::parse_line;

const UNKNOWN_LINE: &str = "this version of d3bctl does not understand a line";

/// Follows lines that have a slot. Each line comes once, also if a replica goes away.
pub(super) struct LineFollower<'a> {
    session: &'a Session,
    /// The request, without the parameter `from`.
    request: Request,
    /// Whether the request names a last slot.
    has_end: bool,
    reader: Option<BufReader<Response>>,
    /// The slot of the last line, or the one after everything that was sent.
    slot: u64,
    /// How many lines of `slot` were returned, and how many of them the current replica has sent.
    returned: usize,
    received: usize,
}

/// What a line says about its place. A line without a slot is about the response itself.
#[derive(Deserialize)]
struct LinePlace {
    slot: Option<u64>,
    next: Option<u64>,
    end: Option<bool>,
}

impl<'a> LineFollower<'a> {
    pub fn new(session: &'a Session, request: Request, from: u64, to: Option<u64>) -> LineFollower<'a> {
        let request = request.optional("to", to).endless();
        LineFollower { session, request, has_end: to.is_some(), reader: None, slot: from, returned: 0, received: 0 }
    }

    /// Notes that no more lines come before this slot.
    pub fn skip_to(&mut self, slot: u64) {
        if slot != self.slot {
            self.slot = slot;
            self.returned = 0;
            self.received = 0;
        }
    }

    /// The next line; `None` after the last slot. Calls `flush` before it waits, so that lines which were received together
    /// are written together.
    pub fn next(&mut self, mut flush: impl FnMut() -> Result<(), CliError>) -> Result<Option<String>, CliError> {
        loop {
            if self.reader.as_ref().is_none_or(|reader| !reader.buffer().contains(&b'\n')) {
                flush()?;
            }
            let Some(reader) = &mut self.reader else {
                let response = self.session.send(&self.request.clone().parameter("from", self.slot))?;
                self.reader = Some(BufReader::new(response));
                self.received = 0;
                continue;
            };
            let mut line = String::new();
            if reader.read_line(&mut line).is_err() || !line.ends_with('\n') {
                let endpoint = reader.get_ref().endpoint();
                self.session.note(&format!("{endpoint} went away; going on from slot {}", self.slot));
                self.reader = None;
                continue;
            }
            let LinePlace { slot, next, end } = parse_line(&line, reader.get_ref())?;
            let reached = slot.or(next).ok_or_else(|| reader.get_ref().malformed(UNKNOWN_LINE))?;
            self.skip_to(reached);
            self.received += usize::from(slot.is_some());
            match end {
                Some(_) if self.has_end => return Ok(None),
                Some(_) => self.reader = None,
                None if self.received > self.returned => {
                    self.returned += 1;
                    return Ok(Some(line));
                }
                None => {}
            }
        }
    }
}

/// Parses a line that [`LineFollower::next`] has returned.
pub(super) fn parse<'l, T: Deserialize<'l>>(line: &'l str) -> Result<T, CliError> {
    let hint = "compare the versions with d3bctl version";
    serde_json::from_str(line).map_err(|error| Exit::Rejected.with_hint(format!("{UNKNOWN_LINE}: {error}"), hint))
}
