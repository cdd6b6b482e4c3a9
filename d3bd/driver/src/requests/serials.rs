//! Assigns serial numbers to writes that have no client-supplied idempotency key.
//!
//! A replica may submit a write more than once, and the engine detects duplicates by their [`Serial`]. Each write also
//! carries the oldest serial that may still be resent, so that older ones can be discarded.

use std::collections::{BTreeSet, HashMap};

use d3b::{Serial, Ticket};

/// Allocates serial numbers for one process.
#[derive(Debug, Default)]
pub struct SerialCounter {
    last: u64,
    /// The serials of writes that are still in flight.
    open: BTreeSet<u64>,
    by_ticket: HashMap<Ticket, u64>,
}

impl SerialCounter {
    /// Assigns a serial to a write. The write must not be resent after [`SerialCounter::end`].
    pub fn begin(&mut self, ticket: Ticket) -> Serial {
        debug_assert!(!self.by_ticket.contains_key(&ticket), "a second serial for a write would never be released");
        self.last += 1;
        self.open.insert(self.last);
        self.by_ticket.insert(ticket, self.last);
        Serial { number: self.last, oldest: self.open.first().copied().unwrap_or(self.last) }
    }

    /// Releases a write's serial once the driver has completed the write, or if it never received it. Does nothing if
    /// the write has no serial.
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
    fn tracks_oldest_in_flight_serial() {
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
