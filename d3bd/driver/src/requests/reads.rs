//! Linearizable reads that wait for a read index. After that, each waits for its own database, outside of the driver.

use std::collections::{BTreeMap, BTreeSet};

use d3b::Ticket;
use d3b_paxos::types::{ReadId, Ticks};

use crate::event::ReadRequest;

/// How many reads may wait at once; more are refused.
const READS_MAX: usize = 65_536;

/// The reads of this replica's clients. Each is in `deadlines`, and in `arrived` or `asked`.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    next_id: u64,
    deadlines: BTreeMap<Ticket, Ticks>,
    by_deadline: BTreeSet<(Ticks, Ticket)>,
    /// Reads for which the core has not been asked yet.
    arrived: Vec<Ticket>,
    /// Reads that wait for a read index, by the question that they share.
    asked: BTreeMap<ReadId, Vec<Ticket>>,
}

impl Reads {
    /// Takes a read. Returns false if too many wait.
    pub(crate) fn add(&mut self, request: &ReadRequest) -> bool {
        if self.deadlines.len() >= READS_MAX {
            return false;
        }
        self.deadlines.insert(request.ticket, request.deadline);
        self.by_deadline.insert((request.deadline, request.ticket));
        self.arrived.push(request.ticket);
        self.check();
        true
    }

    fn check(&self) {
        let asked: usize = self.asked.values().map(Vec::len).sum();
        let waiting = self.arrived.len() + asked;
        debug_assert_eq!(waiting, self.deadlines.len(), "a read waits for one thing at a time");
        debug_assert_eq!(self.by_deadline.len(), self.deadlines.len(), "each read has one deadline");
    }

    /// Makes one question to the core for all reads that have arrived since the last call.
    pub(crate) fn ask(&mut self) -> Option<ReadId> {
        let tickets: Vec<Ticket> =
            self.arrived.drain(..).filter(|ticket| self.deadlines.contains_key(ticket)).collect();
        if tickets.is_empty() {
            return None;
        }
        self.next_id += 1;
        let id = ReadId(self.next_id);
        self.asked.insert(id, tickets);
        Some(id)
    }

    /// Removes and returns the reads whose question the core has answered.
    pub(crate) fn confirm(&mut self, id: ReadId) -> Vec<Ticket> {
        let tickets = self.asked.remove(&id).unwrap_or_default();
        for ticket in &tickets {
            if let Some(deadline) = self.deadlines.remove(ticket) {
                self.by_deadline.remove(&(deadline, *ticket));
            }
        }
        self.check();
        tickets
    }

    /// The core could not answer a question: its reads will be asked for again, under another id.
    pub(crate) fn fail(&mut self, id: ReadId) {
        self.arrived.extend(self.asked.remove(&id).unwrap_or_default());
    }

    /// How many reads are kept, or how many tickets the lists hold if that is more. So the simulator sees tickets that
    /// are never removed.
    pub(crate) fn len(&self) -> usize {
        let asked: usize = self.asked.values().map(Vec::len).sum();
        self.deadlines.len().max(self.arrived.len() + asked)
    }

    /// Whether a question to the core has no answer yet.
    pub(crate) fn is_asked(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Whether there are reads for which the core has not been asked yet.
    pub(crate) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Removes and returns the reads that have timed out. Later answers to them are ignored.
    pub(crate) fn take_expired(&mut self, now: Ticks) -> Vec<Ticket> {
        let mut expired = Vec::new();
        while let Some(&(deadline, ticket)) = self.by_deadline.first() {
            if deadline > now {
                break;
            }
            self.by_deadline.pop_first();
            self.deadlines.remove(&ticket);
            expired.push(ticket);
        }
        if !expired.is_empty() {
            // Without a leader the core is not asked, and `arrived` would grow for ever.
            self.arrived.retain(|ticket| self.deadlines.contains_key(ticket));
            for tickets in self.asked.values_mut() {
                tickets.retain(|ticket| self.deadlines.contains_key(ticket));
            }
            self.check();
        }
        expired
    }

    /// Removes and returns every read. Later answers to them are ignored.
    pub(crate) fn take_all(&mut self) -> Vec<Ticket> {
        let all = std::mem::replace(self, Reads { next_id: self.next_id, ..Reads::default() });
        all.deadlines.into_keys().collect()
    }

    /// When the next read times out.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(ticket: u64, deadline: u64) -> ReadRequest {
        ReadRequest { ticket: Ticket(ticket), deadline: Ticks(deadline) }
    }

    #[test]
    fn reads_that_arrive_together_share_a_question() {
        let mut reads = Reads::default();
        assert!(reads.add(&request(1, 100)) && reads.add(&request(2, 100)));
        let id = reads.ask().unwrap();
        assert_eq!(reads.ask(), None);
        assert_eq!(reads.confirm(id), [Ticket(1), Ticket(2)]);
        assert_eq!(reads.next_deadline(), None);
    }

    #[test]
    fn a_failed_question_is_asked_again_under_a_fresh_id() {
        let mut reads = Reads::default();
        reads.add(&request(1, 100));
        let first = reads.ask().unwrap();
        reads.fail(first);
        let second = reads.ask().unwrap();
        assert_ne!(first, second);
        assert!(reads.confirm(first).is_empty(), "the answer to the failed question counts for nothing");
        assert_eq!(reads.confirm(second).len(), 1);
    }

    #[test]
    fn an_expired_read_is_gone_for_good() {
        let mut reads = Reads::default();
        reads.add(&request(1, 10));
        let id = reads.ask().unwrap();
        assert_eq!(reads.take_expired(Ticks(10)), [Ticket(1)]);
        assert!(reads.confirm(id).is_empty());
    }

    #[test]
    fn reads_that_expire_unasked_leave_nothing_behind() {
        let mut reads = Reads::default();
        for ticket in 0..100 {
            reads.add(&request(ticket, 10 + ticket));
            reads.take_expired(Ticks(10 + ticket));
        }
        assert!(!reads.has_arrived() && reads.deadlines.is_empty() && reads.arrived.is_empty());
    }
}
