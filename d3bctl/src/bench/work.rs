//! The requests of a load, and the checks of their answers.

use super::answer::HttpAnswer;

/// A kind of operation, which has its own line in the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkKind {
    pub name: &'static str,
    /// Whether it writes. The longest gap between acknowledged writes is measured.
    pub writes: bool,
}

/// What an answer means for its operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnswerVerdict {
    /// The operation is done. It wrote or read this number of rows or files.
    Done(u64),
    /// The server refused for now. The operation is sent again.
    Refused,
    /// The outcome is unknown, and the operation ends.
    Unknown,
    /// The outcome is unknown, but sending the same request again is safe.
    Repeat,
    /// The answer is wrong, and the operation ends. The text is for the report.
    Wrong(String),
}

/// What to do with an operation that was sent, but gets no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// Send it again, which is safe.
    Repeat,
    /// End it with an unknown outcome.
    Unknown,
}

/// Makes the requests for the clients of one thread, and checks the answers. `client` is the index of a client in its thread. A
/// client has one operation at a time.
pub trait Workload: Send {
    /// The kinds of operations in this load.
    fn kinds(&self) -> &[WorkKind];

    /// Chooses the next operation of a client, and returns the index of its kind.
    fn begin(&mut self, client: usize) -> usize;

    /// Appends the request for the operation of a client, head and body, to `out`. Called for each attempt.
    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>);

    /// Checks the answer to the operation of a client.
    fn judge(&mut self, client: usize, answer: &HttpAnswer<'_>) -> AnswerVerdict;

    /// Called when the operation of a client was sent, but gets no answer. With `finally`, the load has ended, and the operation
    /// is not sent again.
    fn lost(&mut self, client: usize, finally: bool) -> Lost;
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

    fn judge(&mut self, client: usize, answer: &HttpAnswer<'_>) -> AnswerVerdict {
        (**self).judge(client, answer)
    }

    fn lost(&mut self, client: usize, finally: bool) -> Lost {
        (**self).lost(client, finally)
    }
}
