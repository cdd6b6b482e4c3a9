//! Decides by time, not by the number of slots, whether a member keeps up with the log.

use d3b::Slot;
use d3b_paxos::types::Ticks;

/// A member keeps up if it is at most this far behind, and does not if it is twice as far behind.
const DELAY_MAX: Ticks = Ticks(10_000);

/// Remembers where the leader's log ended a while ago.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// The end of the log at least [`DELAY_MAX`] ago, or `None` if the leader is newer than that.
    pub(crate) due: Option<Slot>,
    /// The next value for `due`, and when the log ended there.
    next: Option<(Slot, Ticks)>,
}

impl Pace {
    /// Records that the log now ends at `last`.
    pub(crate) fn advance(&mut self, last: Slot, now: Ticks) {
        if self.next.is_none_or(|(_, at)| now.0 >= at.0 + DELAY_MAX.0) {
            self.due = self.next.replace((last, now)).map(|(slot, _)| slot);
        }
    }
}
