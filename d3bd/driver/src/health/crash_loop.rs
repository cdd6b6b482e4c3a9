//! Finds entries that kill the process that applies them. The replica's disk remembers the deaths.
//!
//! 1. A process marks the slots that its jobs may be executing. It may answer a marked entry, and notes that first.
//! 2. If the process dies, the next one finds the mark. It cannot know which of the entries was to blame, so it applies
//!    each of them alone. It marks only entries whose effects are not in the databases yet.
//! 3. An entry that was alone in two deaths is not applied a third time: the replica is stalled there (see
//!    `stalled.rs`).

use std::ops::RangeInclusive;

use d3b::Slot;
use serde::{Deserialize, Serialize};

/// How many processes may die of an entry before the replica stops applying it.
const DEATHS_MAX: u32 = 2;

/// An entry that this replica does not apply, because it killed the processes that tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    /// The slot of the entry.
    pub slot: Slot,
    /// Whether it is certain that this replica never applied the entry. Otherwise the replica may have applied it, answered
    /// its client, and lost the effect when the process died or the power was cut.
    pub certain: bool,
}

/// What a process finds on its disk when it starts.
#[derive(Debug, Clone)]
pub struct Found {
    /// The entries that the last process was applying when it died.
    pub mark: Option<RangeInclusive<Slot>>,
    /// The last entry whose client the last process may have answered. Its transaction may still have been open, so that
    /// the effect is lost.
    pub answered: Slot,
    /// Identifies the boot of the machine. Within one boot, whatever a process has committed outlives it, synced or not.
    /// `None` if the system does not tell; then every process may be the first one after a power cut.
    pub boot: Option<String>,
    /// Every entry up to this slot is durably applied.
    pub durable: Slot,
    /// The last slot of the log.
    pub last: Slot,
}

/// The deaths that still matter. A process writes and syncs them before it applies anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deaths {
    /// The boot in which the last process started.
    boot: Option<String>,
    /// Entries up to this slot may have been applied and answered by a process whose death undid it, or before a power cut.
    forgotten: Slot,
    /// The first and the last of the entries that are applied one by one.
    suspects: Option<(Slot, Slot)>,
    /// The entry that was alone in the last death, and how many processes have died of it.
    alone: Option<(Slot, u32)>,
    stall: Option<Stall>,
}

impl Deaths {
    /// The deaths as the next process knows them, after what it found on its disk.
    #[must_use]
    pub fn after(mut self, found: Found) -> Deaths {
        let Found { mark, answered, boot, durable, last } = found;
        if boot.is_none() || self.boot != boot {
            self.boot = boot;
            self.forgotten = last;
        }
        self.forgotten = self.forgotten.max(answered);
        self.suspects = self.suspects.filter(|(_, end)| *end > durable);
        self.alone = self.alone.filter(|(slot, _)| *slot > durable);
        self.stall = self.stall.filter(|stall| stall.slot > durable);
        if let Some(mark) = mark.filter(|mark| *mark.end() > durable) {
            self.blame(*mark.start(), *mark.end());
        }
        self
    }

    fn blame(&mut self, first: Slot, end: Slot) {
        let (from, upto) = self.suspects.unwrap_or((first, end));
        self.suspects = Some((from.min(first), upto.max(end)));
        if first != end {
            return;
        }
        let before = self.alone.filter(|(slot, _)| *slot == first).map_or(0, |(_, deaths)| deaths);
        self.alone = Some((first, before + 1));
        if before + 1 >= DEATHS_MAX {
            self.stall = Some(Stall { slot: first, certain: first > self.forgotten });
        }
    }

    /// The entry at which this replica is stalled.
    #[must_use]
    pub fn stall(&self) -> Option<Stall> {
        self.stall
    }

    /// The last entry that an earlier process may have applied and acknowledged.
    #[must_use]
    pub fn possibly_applied(&self) -> Slot {
        self.forgotten
    }

    #[must_use]
    pub fn suspects(&self, slot: Slot) -> bool {
        self.suspects.is_some_and(|(first, last)| (first..=last).contains(&slot))
    }

    /// The last entry, from `next` to `end`, that may be given to the engine together with `next`.
    #[must_use]
    pub fn together(&self, next: Slot, end: Slot) -> Slot {
        match self.suspects {
            Some((first, _)) if next < first => end.min(first.previous()),
            Some((_, last)) if next <= last => next,
            Some(_) | None => end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: Slot = Slot(20);

    /// What a process finds whose predecessor applied nothing. Everything up to slot 3 is durable.
    fn found(boot: &str, last: Slot) -> Found {
        Found { mark: None, answered: Slot::ZERO, boot: Some(boot.to_owned()), durable: Slot(3), last }
    }

    /// A process died at these entries; everything up to slot 3 was durable by then.
    fn died(deaths: Deaths, mark: (u64, u64)) -> Deaths {
        let mark = Some(Slot(mark.0)..=Slot(mark.1));
        deaths.after(Found { mark, ..found("first", LAST) })
    }

    fn fresh() -> Deaths {
        Deaths::default().after(found("first", Slot(3)))
    }

    #[test]
    fn an_entry_that_was_alone_in_two_deaths_is_not_applied_again() {
        let once = died(fresh(), (5, 5));
        assert_eq!(once.stall(), None);
        assert_eq!(died(once.clone(), (6, 6)).stall(), None, "another entry");
        assert_eq!(died(once, (5, 5)).stall(), Some(Stall { slot: Slot(5), certain: true }));
    }

    #[test]
    fn entries_that_were_applied_together_are_applied_alone_after_a_death() {
        let deaths = died(fresh(), (5, 9));
        let together = |next| deaths.together(Slot(next), LAST).0;
        assert_eq!([4, 5, 8, 9, 10].map(together), [4, 5, 8, 9, 20]);
        let deaths = died(died(deaths, (5, 9)), (7, 7));
        assert_eq!(deaths.stall(), None, "it was alone once");
        assert_eq!(died(deaths, (7, 7)).stall().map(|stall| stall.slot), Some(Slot(7)));
    }

    #[test]
    fn deaths_at_durably_applied_entries_are_forgotten() {
        let stalled = died(died(fresh(), (5, 5)), (5, 5));
        let found = Found { mark: Some(Slot(5)..=Slot(5)), durable: Slot(5), ..found("first", LAST) };
        let after = stalled.after(found);
        assert_eq!((after.stall(), after.together(Slot(6), LAST)), (None, LAST));
    }

    #[test]
    fn after_a_power_cut_it_is_uncertain_what_was_applied() {
        let second = |deaths: Deaths, mark: Option<RangeInclusive<Slot>>| {
            deaths.after(Found { mark, ..found("second", Slot(7)) })
        };
        let died_again = |slot: u64| {
            let mark = Some(Slot(slot)..=Slot(slot));
            let deaths = second(second(second(fresh(), None), mark.clone()), mark);
            deaths.stall().map(|stall| stall.certain)
        };
        assert_eq!(died_again(7), Some(false), "the log held it before the power cut");
        assert_eq!(died_again(8), Some(true), "the log did not hold it then");
        // A stall that was certain stays so: the replica has applied nothing from there on.
        let stalled = second(died(died(fresh(), (5, 5)), (5, 5)), None);
        assert_eq!(stalled.stall(), Some(Stall { slot: Slot(5), certain: true }));
    }
}
