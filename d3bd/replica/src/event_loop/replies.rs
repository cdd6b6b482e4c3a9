//! Delivers the driver's replies to the tasks waiting for them.

use std::sync::{Mutex, MutexGuard};

use d3b::{Outcome, Serial, Slot, Ticket};
use foldhash::HashMap;
use scopeguard::ScopeGuard;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::storage::blobs::BlobPin;
use crate::tasks::fair_share::Permit;
use d3b_driver::{LockFailure, LockGrant, MemberFailure, SerialCounter, Unavailable, WriteFailure};

type WriteResult = Result<(Slot, Outcome), WriteFailure>;

/// A write awaiting the driver's reply.
type ExpectedWrite = (oneshot::Sender<WriteResult>, HeldForWrite);

/// What a write holds until the driver replies, even if the client disconnects.
#[derive(Debug, Default)]
pub(crate) struct HeldForWrite {
    pub _pin: Option<BlobPin>,
    pub _memory: Option<Permit>,
    pub _window: Option<OwnedSemaphorePermit>,
}

#[derive(Debug, Default)]
struct PendingWrites {
    closed: bool,
    writes: HashMap<Ticket, ExpectedWrite>,
    serials: SerialCounter,
}

/// Requests awaiting a reply from the driver, by ticket. The driver replies to every request by its deadline. After the
/// driver stops, [`Replies::close`] wakes any remaining tasks.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    pending: Mutex<PendingWrites>,
    pub(crate) reads: Waiters<Result<Slot, Unavailable>>,
    pub(crate) member_requests: Waiters<Result<Slot, MemberFailure>>,
    pub(crate) locks: Waiters<Result<LockGrant, LockFailure>>,
}

impl Replies {
    fn pending(&self) -> MutexGuard<'_, PendingWrites> {
        self.pending.lock().expect("mutex poisoned")
    }

    /// Returns the number of writes awaiting an outcome, and of reads awaiting a read index.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        (self.pending().writes.len(), self.reads.senders().as_ref().map_or(0, HashMap::len))
    }

    /// Registers a write before it is sent to the driver. It stays registered until the driver replies, even if the
    /// client disconnects, because the driver may still propose it.
    pub(crate) fn expect_write(&self, ticket: Ticket, held: HeldForWrite) -> oneshot::Receiver<WriteResult> {
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending();
        if !pending.closed {
            let earlier = pending.writes.insert(ticket, (sender, held));
            assert!(earlier.is_none(), "two writes with one ticket would get each other's outcome");
        }
        receiver
    }

    /// Assigns a serial number to a write without an idempotency key. The number is released by [`Self::unsent`] or by
    /// the driver's reply.
    pub(crate) fn number_write(&self, ticket: Ticket) -> Serial {
        self.pending().serials.begin(ticket)
    }

    /// Returns a guard that unregisters a write if it is rejected or abandoned. Disarm it once the driver has the write.
    pub(crate) fn unsent(&self, ticket: Ticket) -> ScopeGuard<Ticket, impl FnOnce(Ticket)> {
        scopeguard::guard(ticket, |ticket| drop(self.end_write(ticket)))
    }

    fn end_write(&self, ticket: Ticket) -> Option<ExpectedWrite> {
        let mut pending = self.pending();
        pending.serials.end(ticket);
        pending.writes.remove(&ticket)
    }

    /// Wakes the task waiting for a write.
    pub(crate) fn write_done(&self, ticket: Ticket, result: WriteResult) {
        if let Some((sender, _held)) = self.end_write(ticket) {
            // The client may have disconnected. If the write has a key, it can still look up the outcome.
            let _ = sender.send(result);
        }
    }

    /// Wakes all waiting tasks without a reply, because the driver has stopped.
    pub(crate) fn close(&self) {
        let ended = std::mem::replace(&mut *self.pending(), PendingWrites { closed: true, ..PendingWrites::default() });
        drop(ended);
        *self.reads.senders() = None;
        *self.member_requests.senders() = None;
        *self.locks.senders() = None;
    }
}

/// Tasks waiting for one kind of reply. `None` once the driver has stopped.
#[derive(Debug)]
pub(crate) struct Waiters<T>(Mutex<Option<HashMap<Ticket, oneshot::Sender<T>>>>);

impl<T> Default for Waiters<T> {
    fn default() -> Waiters<T> {
        Waiters(Mutex::new(Some(HashMap::default())))
    }
}

impl<T> Waiters<T> {
    fn senders(&self) -> MutexGuard<'_, Option<HashMap<Ticket, oneshot::Sender<T>>>> {
        self.0.lock().expect("mutex poisoned")
    }

    /// Registers a request before it is sent to the driver, until the future is dropped. The future resolves to `None`
    /// if the driver has stopped.
    pub(crate) fn expect(&self, ticket: Ticket) -> impl Future<Output = Option<T>> {
        let (sender, receiver) = oneshot::channel();
        if let Some(senders) = &mut *self.senders() {
            let earlier = senders.insert(ticket, sender);
            assert!(earlier.is_none(), "two requests with one ticket would get each other's reply");
        }
        let registration = scopeguard::guard(ticket, |ticket| drop(self.remove(ticket)));
        async move {
            let _registration = registration;
            receiver.await.ok()
        }
    }

    pub(crate) fn done(&self, ticket: Ticket, reply: T) {
        if let Some(sender) = self.remove(ticket) {
            let _ = sender.send(reply);
        }
    }

    fn remove(&self, ticket: Ticket) -> Option<oneshot::Sender<T>> {
        self.senders().as_mut()?.remove(&ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unregisters_read_when_future_is_dropped() {
        let replies = Replies::default();
        drop(replies.reads.expect(Ticket(1)));
        assert_eq!(replies.waiting(), (0, 0));
        let read = replies.reads.expect(Ticket(2));
        replies.reads.done(Ticket(2), Ok(Slot(7)));
        assert_eq!(read.await, Some(Ok(Slot(7))));
    }

    #[test]
    fn unsent_write_releases_its_serial() {
        let replies = Replies::default();
        let [refused, sent] = [1, 2].map(Ticket).map(|ticket| {
            replies.number_write(ticket);
            replies.unsent(ticket)
        });
        drop(refused);
        ScopeGuard::into_inner(sent);
        assert_eq!(replies.number_write(Ticket(3)), Serial { number: 3, oldest: 2 });
    }

    #[tokio::test]
    async fn close_wakes_all_waiters() {
        let replies = Replies::default();
        let write = replies.expect_write(Ticket(1), HeldForWrite::default());
        let read = replies.reads.expect(Ticket(2));
        replies.close();
        assert!(write.await.is_err());
        assert_eq!(read.await, None);
        assert!(replies.expect_write(Ticket(3), HeldForWrite::default()).await.is_err());
        assert_eq!(replies.reads.expect(Ticket(4)).await, None);
    }
}
