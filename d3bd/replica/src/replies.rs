//! Delivers the driver's answers to the tasks that wait for them.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use d3b::{Outcome, Serial, Slot, Ticket};
use tokio::sync::oneshot;

use crate::blobs::Kept;
use crate::shares::Share;
use d3b_driver::{MemberFailure, Serials, Unavailable, WriteFailure};

type WriteResult = Result<(Slot, Outcome), WriteFailure>;
type ReadResult = Result<Slot, Unavailable>;
type MemberResult = Result<Slot, MemberFailure>;

/// A write that the driver has not answered yet.
#[derive(Debug)]
struct ExpectedWrite {
    sender: oneshot::Sender<WriteResult>,
    _held: HeldForWrite,
}

/// What a write holds until the driver has answered, even if the client has gone away: its blob, which is not collected as
/// garbage, and its share of the writes under way.
type HeldForWrite = (Option<Kept>, Option<Share>);

#[derive(Debug, Default)]
struct PendingReplies {
    closed: bool,
    writes: HashMap<Ticket, ExpectedWrite>,
    serials: Serials,
    reads: HashMap<Ticket, oneshot::Sender<ReadResult>>,
    member_requests: HashMap<Ticket, oneshot::Sender<MemberResult>>,
    turns: HashMap<Ticket, oneshot::Sender<Option<Slot>>>,
}

/// The requests that wait for an answer of the driver, by ticket. The driver answers every request, at its deadline at
/// the latest. When the driver has ended, [`Replies::close`] wakes the tasks that still wait.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    pending: Mutex<PendingReplies>,
}

impl Replies {
    fn pending(&self) -> MutexGuard<'_, PendingReplies> {
        self.pending.lock().expect("no panic while held")
    }

    /// How many writes wait for their outcomes, and how many reads for a read index.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        let pending = self.pending();
        (pending.writes.len(), pending.reads.len())
    }

    /// Registers a write before it is sent to the driver. It stays registered until the driver answers, even if the
    /// client goes away, because the driver may still propose the write.
    pub(crate) fn expect_write(&self, ticket: Ticket, held: HeldForWrite) -> oneshot::Receiver<WriteResult> {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending();
        if !pending.closed {
            pending.writes.insert(ticket, ExpectedWrite { sender, _held: held });
        }
        receiver
    }

    /// Numbers a write that has no idempotency key. [`Replies::forget_write`] or the driver's answer ends it.
    pub(crate) fn number_write(&self, ticket: Ticket) -> Serial {
        self.pending().serials.begin(ticket)
    }

    /// Removes a write that could not be sent to the driver.
    pub(crate) fn forget_write(&self, ticket: Ticket) {
        drop(self.end_write(ticket));
    }

    fn end_write(&self, ticket: Ticket) -> Option<ExpectedWrite> {
        let mut pending = self.pending();
        pending.serials.end(ticket);
        pending.writes.remove(&ticket)
    }

    /// Registers a read before it is sent to the driver. The read is removed when the returned value is dropped.
    pub(crate) fn expect_read(self: &Arc<Self>, ticket: Ticket) -> ExpectedRead {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending();
        if !pending.closed {
            pending.reads.insert(ticket, sender);
        }
        drop(pending);
        ExpectedRead { replies: Arc::clone(self), ticket, receiver }
    }

    /// Registers a change of the members before it is sent to the driver.
    pub(crate) fn expect_member_request(&self, ticket: Ticket) -> oneshot::Receiver<MemberResult> {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending();
        if !pending.closed {
            pending.member_requests.insert(ticket, sender);
        }
        receiver
    }

    /// Wakes the task that waits for a change of the members.
    pub(crate) fn member_request_done(&self, ticket: Ticket, result: MemberResult) {
        let sender = self.pending().member_requests.remove(&ticket);
        if let Some(sender) = sender {
            let _ = sender.send(result);
        }
    }

    /// Registers a request for a turn before it is sent to the driver.
    pub(crate) fn expect_turn(&self, ticket: Ticket) -> oneshot::Receiver<Option<Slot>> {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending();
        if !pending.closed {
            pending.turns.insert(ticket, sender);
        }
        receiver
    }

    /// Wakes the transaction that waits for its turn.
    pub(crate) fn turn_done(&self, ticket: Ticket, result: Option<Slot>) {
        let sender = self.pending().turns.remove(&ticket);
        if let Some(sender) = sender {
            let _ = sender.send(result);
        }
    }

    /// Wakes the task that waits for a write.
    pub(crate) fn write_done(&self, ticket: Ticket, result: WriteResult) {
        let expected = self.end_write(ticket);
        if let Some(ExpectedWrite { sender, _held }) = expected {
            // The client may have gone away. If the write has a key, the client can still ask for the outcome.
            let _ = sender.send(result);
        }
    }

    /// Wakes the task that waits for a read index.
    pub(crate) fn read_done(&self, ticket: Ticket, result: ReadResult) {
        let sender = self.pending().reads.remove(&ticket);
        if let Some(sender) = sender {
            let _ = sender.send(result);
        }
    }

    /// Wakes all waiting tasks without an answer, because the driver has ended.
    pub(crate) fn close(&self) {
        let ended =
            std::mem::replace(&mut *self.pending(), PendingReplies { closed: true, ..PendingReplies::default() });
        drop(ended);
    }
}

/// A future of the driver's answer to a read; `None` if the driver has ended.
pub(crate) struct ExpectedRead {
    replies: Arc<Replies>,
    ticket: Ticket,
    receiver: oneshot::Receiver<ReadResult>,
}

impl Future for ExpectedRead {
    type Output = Option<ReadResult>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ReadResult>> {
        Pin::new(&mut self.receiver).poll(cx).map(Result::ok)
    }
}

impl Drop for ExpectedRead {
    fn drop(&mut self) {
        self.replies.pending().reads.remove(&self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_read_is_removed_when_its_future_is_dropped() {
        let replies = Arc::new(Replies::default());
        drop(replies.expect_read(Ticket(1)));
        assert!(replies.pending().reads.is_empty());
        let read = replies.expect_read(Ticket(2));
        replies.read_done(Ticket(2), Ok(Slot(7)));
        assert_eq!(read.await, Some(Ok(Slot(7))));
    }

    #[tokio::test]
    async fn no_task_waits_for_a_driver_that_has_ended() {
        let replies = Arc::new(Replies::default());
        let (write, read) = (replies.expect_write(Ticket(1), (None, None)), replies.expect_read(Ticket(2)));
        replies.close();
        assert!(write.await.is_err());
        assert_eq!(read.await, None);
        assert!(replies.expect_write(Ticket(3), (None, None)).await.is_err());
        assert_eq!(replies.expect_read(Ticket(4)).await, None);
    }
}
