//! A table of pending requests that time out, and the shortest wait for a lock.

use std::collections::{BTreeMap, BTreeSet};

use d3b::Ticket;
use d3b_paxos::types::Ticks;

/// Every request waits at least this long for a held lock. A contended lock passes from holder to holder and is never free,
/// so a client that polls without a busy timeout would starve.
const LOCK_WAIT_MIN: Ticks = Ticks(10);

/// Returns how long the leader should let a request wait for a lock.
pub(crate) fn lock_wait(busy_until: Ticks, now: Ticks) -> Ticks {
    Ticks(busy_until.0.saturating_sub(now.0)).max(LOCK_WAIT_MIN)
}

/// Requests by ticket. Each has exactly one deadline, and some state of type `T`.
#[derive(Debug)]
pub(crate) struct Deadlines<T = ()> {
    by_ticket: BTreeMap<Ticket, (Ticks, T)>,
    by_deadline: BTreeSet<(Ticks, Ticket)>,
}

impl<T> Default for Deadlines<T> {
    fn default() -> Deadlines<T> {
        Deadlines { by_ticket: BTreeMap::new(), by_deadline: BTreeSet::new() }
    }
}

impl<T> Deadlines<T> {
    pub(crate) fn insert(&mut self, ticket: Ticket, deadline: Ticks, request: T) {
        let earlier = self.by_ticket.insert(ticket, (deadline, request));
        debug_assert!(earlier.is_none(), "a ticket identifies one request");
        self.by_deadline.insert((deadline, ticket));
    }

    pub(crate) fn remove(&mut self, ticket: Ticket) -> Option<T> {
        let (deadline, request) = self.by_ticket.remove(&ticket)?;
        self.by_deadline.remove(&(deadline, ticket));
        debug_assert_eq!(self.by_deadline.len(), self.by_ticket.len(), "each request must have exactly one deadline");
        Some(request)
    }

    /// Extends a request's deadline to `until`, unless it is already later.
    pub(crate) fn postpone(&mut self, ticket: Ticket, until: Ticks) {
        let Some((deadline, _)) = self.by_ticket.get_mut(&ticket) else { return };
        self.by_deadline.remove(&(*deadline, ticket));
        *deadline = until.max(*deadline);
        self.by_deadline.insert((*deadline, ticket));
    }

    pub(crate) fn get_mut(&mut self, ticket: Ticket) -> Option<&mut T> {
        self.by_ticket.get_mut(&ticket).map(|(_, request)| request)
    }

    pub(crate) fn deadline(&self, ticket: Ticket) -> Option<Ticks> {
        self.by_ticket.get(&ticket).map(|(deadline, _)| *deadline)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (Ticket, &mut T)> {
        self.by_ticket.iter_mut().map(|(ticket, (_, request))| (*ticket, request))
    }

    pub(crate) fn len(&self) -> usize {
        self.by_ticket.len()
    }

    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the requests whose deadline is at or before `now`, earliest first.
    pub(crate) fn due(&self, now: Ticks) -> Vec<Ticket> {
        self.by_deadline.range(..=(now, Ticket(u64::MAX))).map(|(_, ticket)| *ticket).collect()
    }

    /// Like [`Deadlines::due`], and removes them.
    pub(crate) fn take_due(&mut self, now: Ticks) -> Vec<Ticket> {
        let mut due = self.due(now);
        due.retain(|ticket| self.remove(*ticket).is_some());
        due
    }
}
