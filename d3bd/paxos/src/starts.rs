//! Detects disk rollback, such as a restored VM snapshot or an old copy of the data directory.
//!
//! A rolled-back disk has lost everything that its replica promised and accepted after the copy was made. Its disk ID
//! is still valid, so only the other members can detect it. Each process therefore generates a random [`StartId`],
//! persists it, and announces it to the other members, which persist it too. A member rejects the announcement if it
//! does not include the last start ID that the member recorded for that replica, because the disk must then be stale. A
//! replica votes only once its start ID is durable on a quorum, including itself.
//!
//! A recorded start makes every other copy of the disk stale. So a process first announces the history that it found on its
//! disk, and only adds a start once a quorum has responded without objection. Members respond to the replica's address, which a
//! copy that runs elsewhere does not have.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DiskId, ReplicaId, Slot};
use serde::{Deserialize, Serialize};

use crate::types::{Configuration, Epoch};

/// A random ID for one start of a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StartId(pub u64);

/// A replica's own start history. Starts are numbered from 1.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OwnStarts {
    /// The number of old starts dropped from `ids`.
    dropped: u64,
    /// The remaining starts, oldest first.
    ids: Vec<StartId>,
}

impl OwnStarts {
    /// The number of starts retained. A member that has missed more than this cannot detect a rollback.
    pub const RETAINED_MAX: usize = 1_000;
    /// Higher start numbers are invalid: no replica restarts that often.
    const NUMBER_MAX: u64 = 1 << 60;

    /// Appends a start to the history.
    pub fn begin(&mut self, id: StartId) {
        if self.ids.len() >= OwnStarts::RETAINED_MAX {
            self.ids.remove(0);
            self.dropped += 1;
        }
        self.ids.push(id);
    }

    #[must_use]
    pub fn last(&self) -> Option<StartId> {
        self.ids.last().copied()
    }

    /// Returns the ID that stands for this history in messages: its last start, or one derived from its disk's ID.
    #[must_use]
    pub fn id(&self, disk: DiskId) -> StartId {
        self.last().unwrap_or(StartId(u128::from_le_bytes(disk.0) as u64))
    }

    /// Returns whether the history contains `start`, or no longer reaches back that far.
    fn contains(&self, start: &RecordedStart) -> bool {
        let Some(index) = start.number.checked_sub(self.dropped + 1) else { return true };
        usize::try_from(index).is_ok_and(|index| self.ids.get(index) == Some(&start.id))
    }

    /// Returns whether the history is within the limits that a correct replica observes.
    fn is_valid(&self) -> bool {
        self.ids.len() <= OwnStarts::RETAINED_MAX
            && self.dropped <= OwnStarts::NUMBER_MAX
            && (self.dropped == 0 || !self.ids.is_empty())
    }
}

/// Messages for rollback detection. The encoding is positional: never reorder variants or fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StartMessage {
    /// Announces the sender's start ID. Resent until the receiver responds.
    Started {
        /// The sender's disk ID.
        disk: DiskId,
        /// The sender's start history. It ends with the current start, unless that has not been added yet.
        starts: OwnStarts,
        /// The epoch of the sender's configuration. A newer configuration may have different members.
        epoch: Epoch,
    },
    /// The sender has persisted the receiver's start ID.
    Recorded {
        /// The sender's disk ID.
        disk: DiskId,
        /// The receiver's start ID.
        start: StartId,
        /// The last slot that the sender knows to have been durable on the receiver.
        held: Slot,
    },
    /// The receiver's history is missing a start that the sender has recorded, so the receiver's disk was rolled back.
    RolledBack {
        /// The receiver's start ID.
        start: StartId,
    },
}

/// The last recorded start of another replica.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct RecordedStart {
    disk: DiskId,
    number: u64,
    id: StartId,
}

/// The result of checking another replica's start history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartCheck {
    /// The start is already recorded.
    Known,
    /// The start is new and must be persisted.
    New,
    /// The other replica's disk was rolled back.
    RolledBack,
    /// The history is malformed and must be ignored.
    Invalid,
}

/// The persistent state for rollback detection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Starts {
    /// This replica's own history.
    pub own: OwnStarts,
    /// The reason, if another member has detected that this disk was rolled back. The replica then never votes again.
    pub outdated: Option<String>,
    noted: BTreeMap<ReplicaId, RecordedStart>,
}

impl Starts {
    /// Checks another replica's start history, and records its latest start if the history is valid.
    pub fn hear(&mut self, from: ReplicaId, disk: DiskId, history: &OwnStarts) -> StartCheck {
        if !history.is_valid() {
            return StartCheck::Invalid;
        }
        let start = RecordedStart { disk, number: history.dropped + history.ids.len() as u64, id: history.id(disk) };
        match self.noted.get(&from) {
            Some(known) if *known == start => StartCheck::Known,
            Some(known) if known.disk == disk && !history.contains(known) => StartCheck::RolledBack,
            Some(_) | None => {
                self.noted.insert(from, start);
                StartCheck::New
            }
        }
    }

    /// Returns the last recorded start ID of another replica.
    #[must_use]
    pub fn noted(&self, of: ReplicaId) -> Option<StartId> {
        self.noted.get(&of).map(|start| start.id)
    }

    /// Discards the starts of replicas that are no longer members.
    pub fn keep(&mut self, members: &Configuration) {
        self.noted.retain(|id, _| members.members.contains_key(id));
    }
}

/// Returns whether `replica` and the members in `recorded_by`, which have recorded its start ID, form a quorum.
#[must_use]
pub fn is_known(configuration: &Configuration, replica: ReplicaId, recorded_by: &BTreeSet<ReplicaId>) -> bool {
    let has_recorded = |id: &ReplicaId| *id == replica || recorded_by.contains(id);
    configuration.voters().filter(has_recorded).count() >= configuration.majority()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: DiskId = DiskId([2; 16]);
    const OF: ReplicaId = ReplicaId(2);

    fn started(ids: impl IntoIterator<Item = u64>) -> OwnStarts {
        let mut own = OwnStarts::default();
        ids.into_iter().for_each(|id| own.begin(StartId(id)));
        own
    }

    #[test]
    fn detects_history_missing_last_start() {
        let mut starts = Starts::default();
        assert_eq!(starts.hear(OF, DISK, &started([7, 8])), StartCheck::New);
        assert_eq!(starts.hear(OF, DISK, &started([7, 8])), StartCheck::Known);
        // The other replica may have restarted any number of times while this one was down.
        assert_eq!(starts.hear(OF, DISK, &started([7, 8, 9, 10])), StartCheck::New);
        // A stale copy is always detected, no matter how often it restarts.
        for copy in [vec![7], vec![7, 8], vec![7, 8, 9], vec![7, 8, 9, 11], vec![7, 8, 9, 11, 12, 13, 14]] {
            assert_eq!(starts.hear(OF, DISK, &started(copy.clone())), StartCheck::RolledBack, "{copy:?}");
        }
        assert_eq!(starts.noted(OF), Some(StartId(10)));
        assert_eq!(starts.hear(OF, DISK, &started([7, 8, 9, 10, 15])), StartCheck::New);
    }

    #[test]
    fn accepts_history_that_dropped_last_start() {
        let mut starts = Starts::default();
        assert_eq!(starts.hear(OF, DISK, &started(1..=5)), StartCheck::New);
        assert_eq!(
            starts.hear(OF, DISK, &started(1..=1_004)),
            StartCheck::New,
            "the fifth start is the oldest one retained"
        );
        let mut starts = Starts::default();
        assert_eq!(starts.hear(OF, DISK, &started(1..=5)), StartCheck::New);
        assert_eq!(starts.hear(OF, DISK, &started(1..=3_000)), StartCheck::New);
        assert_eq!(starts.hear(OF, DISK, &started(1..=2_999)), StartCheck::RolledBack);
    }

    #[test]
    fn ignores_invalid_history() {
        let mut starts = Starts::default();
        let endless = OwnStarts { dropped: u64::MAX, ids: vec![StartId(1)] };
        let long = OwnStarts { dropped: 0, ids: vec![StartId(1); OwnStarts::RETAINED_MAX + 1] };
        for history in [OwnStarts { dropped: 1, ids: Vec::new() }, endless, long] {
            assert_eq!(starts.hear(OF, DISK, &history), StartCheck::Invalid);
        }
        assert_eq!(starts, Starts::default());
    }
}
