//! Linearizable reads that are waiting for a read index. Each read then waits for its own database outside the driver.

use std::collections::BTreeMap;

use d3b::Ticket;
use d3b_paxos::types::{ReadId, Ticks};

use crate::event::ReadRequest;
use crate::requests::deadlines::Deadlines;

/// The maximum number of pending reads. Further reads are rejected.
const READS_MAX: usize = 65_536;

/// Pending reads from local clients. Each is in `deadlines`, and in either `queued` or `in_flight`.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    next_id: u64,
    pub(crate) deadlines: Deadlines,
    /// Reads that have not been submitted to the core yet.
    queued: Vec<Ticket>,
    /// Reads waiting for a read index, grouped by their shared request.
    in_flight: BTreeMap<ReadId, Vec<Ticket>>,
}

impl Reads {
    /// Queues a read. Returns false if the queue is full.
    pub(crate) fn add(&mut self, request: &ReadRequest) -> bool {
        if self.deadlines.len() >= READS_MAX {
            return false;
        }
        self.deadlines.insert(request.ticket, request.deadline, ());
        self.queued.push(request.ticket);
        self.check();
        true
    }

    fn check(&self) {
        let in_flight: usize = self.in_flight.values().map(Vec::len).sum();
        let waiting = self.queued.len() + in_flight;
        debug_assert_eq!(waiting, self.deadlines.len(), "each read must be either queued or in flight");
    }

    /// Batches all queued reads into one read-index request, and returns its ID.
    pub(crate) fn next_request(&mut self) -> Option<ReadId> {
        if self.queued.is_empty() {
            return None;
        }
        self.next_id += 1;
        let id = ReadId(self.next_id);
        self.in_flight.insert(id, std::mem::take(&mut self.queued));
        Some(id)
    }

    /// Removes and returns the reads covered by a confirmed request.
    pub(crate) fn confirm(&mut self, id: ReadId) -> Vec<Ticket> {
        let tickets = self.in_flight.remove(&id).unwrap_or_default();
        for ticket in &tickets {
            self.deadlines.remove(*ticket);
        }
        self.check();
        tickets
    }

    /// Requeues the reads of a failed request. They are retried with a new ID.
    pub(crate) fn fail(&mut self, id: ReadId) {
        self.queued.extend(self.in_flight.remove(&id).unwrap_or_default());
    }

    /// Returns the number of pending reads, or the number of listed tickets if that is larger, so that the simulator
    /// can detect leaks.
    pub(crate) fn len(&self) -> usize {
        let in_flight: usize = self.in_flight.values().map(Vec::len).sum();
        self.deadlines.len().max(self.queued.len() + in_flight)
    }

    /// Returns whether a read-index request is outstanding.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns whether any reads have not been submitted to the core yet.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Removes and returns the reads that have timed out. Later confirmations for them are ignored.
    pub(crate) fn take_expired(&mut self, now: Ticks) -> Vec<Ticket> {
        let expired = self.deadlines.take_due(now);
        if !expired.is_empty() {
            // Without a leader, nothing is submitted to the core, so `queued` would grow without bound.
            self.queued.retain(|ticket| self.deadlines.deadline(*ticket).is_some());
            for tickets in self.in_flight.values_mut() {
                tickets.retain(|ticket| self.deadlines.deadline(*ticket).is_some());
            }
            self.check();
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(ticket: u64, deadline: u64) -> ReadRequest {
        ReadRequest { ticket: Ticket(ticket), deadline: Ticks(deadline) }
    }

    #[test]
    fn batches_queued_reads() {
        let mut reads = Reads::default();
        assert!(reads.add(&request(1, 100)) && reads.add(&request(2, 100)));
        let id = reads.next_request().unwrap();
        assert_eq!(reads.next_request(), None);
        assert_eq!(reads.confirm(id), [Ticket(1), Ticket(2)]);
        assert_eq!(reads.deadlines.next_deadline(), None);
    }

    #[test]
    fn retries_failed_request_with_new_id() {
        let mut reads = Reads::default();
        reads.add(&request(1, 100));
        let first = reads.next_request().unwrap();
        reads.fail(first);
        let second = reads.next_request().unwrap();
        assert_ne!(first, second);
        assert!(reads.confirm(first).is_empty(), "a late confirmation of the failed request is ignored");
        assert_eq!(reads.confirm(second).len(), 1);
    }

    #[test]
    fn ignores_confirmation_of_expired_read() {
        let mut reads = Reads::default();
        reads.add(&request(1, 10));
        let id = reads.next_request().unwrap();
        assert_eq!(reads.take_expired(Ticks(10)), [Ticket(1)]);
        assert!(reads.confirm(id).is_empty());
    }

    #[test]
    fn expired_queued_reads_do_not_leak() {
        let mut reads = Reads::default();
        for ticket in 0..100 {
            reads.add(&request(ticket, 10 + ticket));
            reads.take_expired(Ticks(10 + ticket));
        }
        assert!(!reads.has_queued() && reads.deadlines.len() == 0 && reads.queued.is_empty());
    }
}
