//! Outcomes of recent entries, for log inspection. Databases store outcomes only under idempotency keys, and not every
//! write has one.

use std::collections::BTreeMap;
use std::sync::Mutex;

use d3b::entry::Applied;
use d3b::{Slot, lock};

use crate::database::fingerprint::Fingerprint;
use crate::database::requests;

/// Number of outcomes retained.
const OUTCOMES_MAX: usize = 16_384;

/// The outcome code and resulting database fingerprint, by slot.
#[derive(Default)]
pub(super) struct LastOutcomes(Mutex<BTreeMap<Slot, (&'static str, Fingerprint)>>);

impl LastOutcomes {
    pub fn add(&self, results: &[Applied]) {
        let mut outcomes = lock(&self.0);
        for applied in results {
            if let (Some(outcome), Some(fingerprint)) = (&applied.outcome, applied.fingerprint) {
                outcomes.insert(applied.slot, (requests::code(outcome), Fingerprint(fingerprint)));
            }
        }
        while outcomes.len() > OUTCOMES_MAX {
            outcomes.pop_first();
        }
    }

    pub fn at(&self, slot: Slot) -> Option<(&'static str, Fingerprint)> {
        lock(&self.0).get(&slot).copied()
    }
}
