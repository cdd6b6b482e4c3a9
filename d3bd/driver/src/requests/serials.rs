//! Numbers the writes to which their clients gave no idempotency key.
//!
//! A replica may send a write to the cluster several times. The databases recognize a repetition by the [`Serial`] of the
//! write. So that they can forget numbers, each write also says which is the oldest that may still be sent again.

use std::collections::{BTreeSet, HashMap};

use d3b::{Serial, Ticket};

/// The numbers of one process.
#[derive(Debug, Default)]
pub struct SerialCounter {
    last: u64,
    /// The numbers of writes that have not ended.
    open: BTreeSet<u64>,
    by_ticket: HashMap<Ticket, u64>,
}

impl SerialCounter {
    /// Numbers a write. It must not be sent any more after [`SerialCounter::end`].
    pub fn begin(&mut self, ticket: Ticket) -> Serial {
        self.last += 1;
        self.open.insert(self.last);
        self.by_ticket.insert(ticket, self.last);
        Serial { number: self.last, oldest: self.open.first().copied().unwrap_or(self.last) }
    }

    /// Notes that a write has ended: the driver has answered it, or never got it. Does nothing if it has no number.
    pub fn end(&mut self, ticket: Ticket) {
        if let Some(number) = self.by_ticket.remove(&ticket) {
            self.open.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_stays_the_oldest_until_its_write_ends() {
        let mut serials = SerialCounter::default();
        assert_eq!(serials.begin(Ticket(7)), Serial { number: 1, oldest: 1 });
        assert_eq!(serials.begin(Ticket(5)), Serial { number: 2, oldest: 1 });
        serials.end(Ticket(5));
        assert_eq!(serials.begin(Ticket(9)), Serial { number: 3, oldest: 1 });
        serials.end(Ticket(7));
        serials.end(Ticket(8));
        assert_eq!(serials.begin(Ticket(10)), Serial { number: 4, oldest: 3 });
    }
}
