//! Outcomes of recent entries, for log inspection and backups. Databases store outcomes only under idempotency keys, and not every
//! write has one.

use std::collections::BTreeMap;
use std::sync::Mutex;

use d3b::entry::{Applied, RecordedState};
use d3b::{Slot, lock};

use crate::database::keys::requests;

/// Number of outcomes retained.
const OUTCOMES_MAX: usize = 16_384;

/// The outcome code and resulting state, by slot.
#[derive(Default)]
pub struct LastOutcomes(Mutex<BTreeMap<Slot, (&'static str, RecordedState)>>);

impl LastOutcomes {
    /// Call it before the slots are published.
    pub(crate) fn add(&self, results: &[Applied]) {
        let mut outcomes = lock(&self.0);
        for applied in results {
            if let (Some(outcome), Some(state)) = (&applied.outcome, applied.state()) {
                outcomes.insert(applied.slot, (requests::code(outcome), state));
            }
        }
        while outcomes.len() > OUTCOMES_MAX {
            outcomes.pop_first();
        }
    }

    /// Returns the state that the entry at a slot produced, if this process has executed it recently. Does not block.
    #[must_use]
    pub fn recorded(&self, slot: Slot) -> Option<RecordedState> {
        self.at(slot).map(|(_, state)| state)
    }

    pub(super) fn at(&self, slot: Slot) -> Option<(&'static str, RecordedState)> {
        lock(&self.0).get(&slot).copied()
    }
}
