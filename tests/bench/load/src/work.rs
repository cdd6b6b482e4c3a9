//! The interface between the event loop and a workload.

use std::time::Duration;

use super::response::HttpResponse;

/// Maximum bytes of an unexpected response quoted in an error message.
const QUOTED_BYTES_MAX: usize = 300;

/// A kind of operation, reported on its own line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkKind {
    pub name: &'static str,
    /// Whether the operation writes, and so counts toward the longest write gap.
    pub writes: bool,
}

/// The result of checking a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResponseVerdict {
    /// The operation succeeded, and wrote or read this many rows or files.
    Done(u64),
    /// The operation has another request, to be sent after this pause. Pauses other than zero must all be equal.
    Continue(Duration),
    /// The transaction was rolled back because of another one. It is not retried.
    Conflict,
    /// The server is temporarily unavailable. The operation is retried.
    Refused,
    /// The outcome is unknown. The operation is not retried.
    Unknown,
    /// The outcome is unknown, but the request is safe to retry.
    Repeat,
    /// The response is unexpected. The operation is not retried, and the message appears in the report.
    Wrong(String),
}

impl ResponseVerdict {
    /// Quotes an unexpected response to an operation of this `kind`.
    pub(super) fn unexpected(kind: &str, response: &HttpResponse<'_>) -> ResponseVerdict {
        let shown = String::from_utf8_lossy(&response.body[..response.body.len().min(QUOTED_BYTES_MAX)]);
        ResponseVerdict::Wrong(format!("{kind}: {} {}", response.status, shown.escape_debug()))
    }
}

/// What to do with an operation that was sent but received no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// Retry it.
    Repeat,
    /// Record an unknown outcome.
    Unknown,
}

/// Builds requests and checks responses for one thread's clients. `client` is an index within the thread. Each client
/// has one operation in flight at a time.
pub trait Workload: Send {
    /// Returns the kinds of operation in this workload.
    fn kinds(&self) -> &[WorkKind];

    /// Picks the client's next operation and returns the index of its kind.
    fn begin(&mut self, client: usize) -> usize;

    /// Appends the HTTP request for the client's operation to `out`. Called once per attempt and request.
    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>);

    /// Checks the response to the client's operation.
    fn check_response(&mut self, client: usize, response: &HttpResponse<'_>) -> ResponseVerdict;

    /// Called when the client's operation was sent but received no response. If `is_final`, the run has ended and the
    /// operation will not be retried.
    fn lost(&mut self, client: usize, is_final: bool) -> Lost;
}

impl<W: Workload + ?Sized> Workload for Box<W> {
    fn kinds(&self) -> &[WorkKind] {
        (**self).kinds()
    }

    fn begin(&mut self, client: usize) -> usize {
        (**self).begin(client)
    }

    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>) {
        (**self).request(client, host, out);
    }

    fn check_response(&mut self, client: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        (**self).check_response(client, response)
    }

    fn lost(&mut self, client: usize, is_final: bool) -> Lost {
        (**self).lost(client, is_final)
    }
}
