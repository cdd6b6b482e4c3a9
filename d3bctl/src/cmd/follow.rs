//! Follows a streaming response, failing over between replicas.

use std::io::BufReader;

use d3b::client::{Request, Response};
use serde::Deserialize;

use crate::error::{Exit, Result};
use crate::session::Session;
use crate::sql::results::{parse_line, read_line};

const UNKNOWN_LINE: &str = "the server sent a line that this version of d3bctl cannot parse";

/// Follows a stream of lines tagged with slots. Each line is returned once, even across a failover.
pub(super) struct LineFollower<'a> {
    session: &'a Session,
    /// The request, without the `from` parameter.
    request: Request,
    /// The last slot, if there is one.
    to: Option<u64>,
    reader: Option<BufReader<Response>>,
    /// The slot of the last line, or the slot after everything sent so far.
    slot: u64,
    /// The history that `slot` belongs to, if the stream has one.
    history: Option<String>,
    /// The number of lines for `slot` already returned, and the number received from the current replica.
    returned: usize,
    received: usize,
}

/// A line's position in the stream. A line without a slot is a control line.
#[derive(Deserialize)]
struct LinePosition {
    slot: Option<u64>,
    next: Option<u64>,
    end: Option<bool>,
}

impl<'a> LineFollower<'a> {
    pub fn new(session: &'a Session, request: Request, from: u64, to: Option<u64>) -> LineFollower<'a> {
        let request = request.optional("to", to).endless();
        LineFollower { session, request, to, reader: None, slot: from, history: None, returned: 0, received: 0 }
    }

    /// Records that there are no more lines before `slot`.
    pub fn skip_to(&mut self, slot: u64) {
        if slot != self.slot {
            self.slot = slot;
            self.returned = 0;
            self.received = 0;
        }
    }

    /// Returns the next line, or `None` after the last slot. Calls `flush` before blocking, so that lines received
    /// together are written together.
    ///
    /// # Errors
    ///
    /// Fails if the request fails, the server sends a malformed line or an error, or `flush` fails.
    pub fn next(&mut self, mut flush: impl FnMut() -> Result<()>) -> Result<Option<String>> {
        loop {
            if self.reader.as_ref().is_none_or(|reader| !reader.buffer().contains(&b'\n')) {
                flush()?;
            }
            let Some(reader) = &mut self.reader else {
                let request = self.request.clone().parameter("from", self.slot);
                let response = self.session.send(&request.optional("history", self.history.as_ref()))?;
                self.history = response.header("d3b-history").map(str::to_owned);
                self.reader = Some(BufReader::new(response));
                self.received = 0;
                continue;
            };
            let mut line = String::new();
            if read_line(reader, &mut line).is_err() {
                let endpoint = reader.get_ref().endpoint();
                self.session.note(&format!("lost connection to {endpoint}; resuming from slot {}", self.slot));
                self.reader = None;
                continue;
            }
            let LinePosition { slot, next, end } = parse_line(&line, reader.get_ref())?;
            let reached = slot.or(next).ok_or_else(|| reader.get_ref().malformed(UNKNOWN_LINE))?;
            self.skip_to(reached);
            self.received += usize::from(slot.is_some());
            match end {
                Some(_) if self.to.is_some_and(|to| reached > to) => return Ok(None),
                // The replica is shutting down.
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

/// Parses a line returned by [`LineFollower::next`].
pub(super) fn parse<'l, T: Deserialize<'l>>(line: &'l str) -> Result<T> {
    let hint = "compare client and server versions with d3bctl version";
    serde_json::from_str(line).map_err(|error| Exit::Rejected.with_hint(format!("{UNKNOWN_LINE}: {error}"), hint))
}
