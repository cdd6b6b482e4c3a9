//! Records when recent entries were written, chosen and applied, for diagnostics.

use std::collections::VecDeque;

use d3b::Slot;
use d3b::api::EntrySteps;

use d3b::time::rfc3339;

/// Maximum number of timestamps kept per step.
const TIMESTAMPS_MAX: usize = 16_384;

/// A replica's progress through its log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Reached {
    /// The last slot that is durable in the log.
    pub(crate) written: Slot,
    /// The last slot that is known to be chosen.
    pub(crate) chosen: Slot,
    /// The last slot that is applied.
    pub(crate) applied: Slot,
}

/// When each step reached each slot.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    written: Timestamps,
    chosen: Timestamps,
    applied: Timestamps,
}

impl Timeline {
    /// Records the current progress. `now_ms` is in milliseconds since the Unix epoch.
    pub(crate) fn note(&mut self, reached: Reached, now_ms: u64) {
        self.written.note(reached.written, now_ms);
        self.chosen.note(reached.chosen, now_ms);
        self.applied.note(reached.applied, now_ms);
    }

    /// Returns when the entry at `slot` completed each step. A time is missing if the step is still pending, happened
    /// before this process started, or is too old.
    pub(crate) fn of(&self, slot: Slot) -> EntrySteps {
        let time = |timestamps: &Timestamps| timestamps.of(slot).map(rfc3339);
        EntrySteps { written: time(&self.written), chosen: time(&self.chosen), applied: time(&self.applied) }
    }
}

/// Increasing slots, each with the time at which a step first reached it.
#[derive(Debug, Default)]
struct Timestamps(VecDeque<(Slot, u64)>);

impl Timestamps {
    fn note(&mut self, slot: Slot, now_ms: u64) {
        if self.0.back().is_some_and(|(last, _)| slot <= *last) {
            return;
        }
        if self.0.len() == TIMESTAMPS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((slot, now_ms));
    }

    fn of(&self, slot: Slot) -> Option<u64> {
        // Slots up to the first timestamp may have been reached at any earlier time.
        let index = self.0.partition_point(|(reached, _)| *reached < slot);
        self.0.get(index).filter(|_| index > 0).map(|(_, time_ms)| *time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::{Reached, TIMESTAMPS_MAX, Timeline};
    use d3b::Slot;
    use d3b::api::EntrySteps;

    #[test]
    fn uses_first_timestamp_that_covers_slot() {
        let mut steps = Timeline::default();
        let at =
            |written, chosen, applied| Reached { written: Slot(written), chosen: Slot(chosen), applied: Slot(applied) };
        steps.note(at(5, 5, 4), 1_000);
        steps.note(at(9, 5, 5), 2_000);
        steps.note(at(9, 8, 5), 3_000);
        let time = |second| Some(format!("1970-01-01T00:00:0{second}.000Z"));
        assert_eq!(steps.of(Slot(7)), EntrySteps { written: time(2), chosen: time(3), applied: None });
        assert_eq!(steps.of(Slot(5)), EntrySteps { written: None, chosen: None, applied: time(2) });
        assert_eq!(steps.of(Slot(10)), EntrySteps::default());
    }

    #[test]
    fn drops_old_timestamps() {
        let mut steps = Timeline::default();
        for slot in 1..=TIMESTAMPS_MAX as u64 + 100 {
            steps.note(Reached { written: Slot(slot), ..Reached::default() }, slot);
        }
        assert_eq!(steps.written.0.len(), TIMESTAMPS_MAX);
        assert_eq!(steps.of(Slot(50)).written, None);
    }
}
