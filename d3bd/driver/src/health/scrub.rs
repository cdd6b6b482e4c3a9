//! Decides how the scrubber checks each database, so that replicas compute content digests at the same slot.
//!
//! An idle database is at the same slot everywhere, and each replica scrubs it on its own schedule. A busy database is not. For those,
//! the leader appends an [`DatabaseOperation::Compare`](d3b::DatabaseOperation::Compare) entry, and every replica scrubs the snapshot at that entry,
//! as in CockroachDB's consistency checker. Either way the digests are gossiped, and the majority decides.
//!
//! A database gets at most one such entry per scrub round, and only after a write. The entry is not a write itself, so the log of an
//! idle cluster does not grow.

use std::collections::BTreeMap;

use d3b::{DatabaseId, Slot};

/// What the scrubber should do with a database in the current round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubAction {
    /// Scrub the current state.
    Scrub,
    /// Propose a comparison, which scrubs the database on every replica.
    Propose,
    /// Do nothing, because a recent comparison already scrubbed it.
    Skip,
}

/// Chooses a [`ScrubAction`] for each database. It tracks only databases that were compared in the last two rounds.
#[derive(Debug, Default)]
pub struct ComparisonPlanner {
    current: Option<Round>,
    previous: Option<Round>,
}

#[derive(Debug)]
struct Round {
    /// The last applied slot when the round began.
    began: Slot,
    /// The databases that were compared during the round, each with the slot of its last write before the comparison.
    compared: BTreeMap<DatabaseId, Slot>,
}

impl ComparisonPlanner {
    pub fn begin_round(&mut self, applied: Slot) {
        self.previous = self.current.replace(Round { began: applied, compared: BTreeMap::new() });
    }

    /// Records that this replica has applied a comparison of a database whose last write was at `last_write`.
    pub fn note_compared(&mut self, database: DatabaseId, last_write: Slot) {
        if let Some(round) = &mut self.current {
            round.compared.insert(database, last_write);
        }
    }

    /// Chooses the action for a database. `may_propose` is true on the leader of a cluster that has other members.
    #[must_use]
    pub fn plan(&self, database: DatabaseId, last_write: Slot, may_propose: bool) -> ScrubAction {
        let compared = self.current.iter().chain(&self.previous).find_map(|round| round.compared.get(&database));
        let is_recent = self.previous.as_ref().is_some_and(|previous| last_write > previous.began);
        if !is_recent || compared == Some(&last_write) {
            ScrubAction::Scrub
        } else if may_propose {
            ScrubAction::Propose
        } else if compared.is_some() {
            // A digest at a locally chosen slot would displace the comparable one.
            ScrubAction::Skip
        } else {
            ScrubAction::Scrub
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one round per element, which is the slot of the database's last write at that point. Proposals take effect
    /// immediately.
    fn leader_actions(last_writes: &[u64]) -> Vec<ScrubAction> {
        let database = DatabaseId::catalogue();
        let mut planner = ComparisonPlanner::default();
        let round = |last_write: Slot| {
            planner.begin_round(last_write);
            let action = planner.plan(database, last_write, true);
            if action == ScrubAction::Propose {
                planner.note_compared(database, last_write);
            }
            action
        };
        last_writes.iter().copied().map(Slot).map(round).collect()
    }

    #[test]
    fn proposes_comparison_only_after_write() {
        use ScrubAction::{Propose, Scrub};
        assert_eq!(leader_actions(&[5, 5, 9, 20, 20, 20, 20]), [Scrub, Scrub, Propose, Propose, Scrub, Scrub, Scrub]);
    }

    #[test]
    fn follower_scrubs_busy_database_if_comparisons_stop() {
        let database = DatabaseId::catalogue();
        let mut planner = ComparisonPlanner::default();
        planner.begin_round(Slot(1));
        planner.note_compared(database, Slot(2));
        planner.begin_round(Slot(5));
        assert_eq!(planner.plan(database, Slot(6), false), ScrubAction::Skip);
        planner.begin_round(Slot(9));
        assert_eq!(planner.plan(database, Slot(10), false), ScrubAction::Scrub);
    }
}
