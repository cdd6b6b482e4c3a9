//! Recognises a disk that went back in time: a restored VM snapshot, or an old copy of the data directory.
//!
//! Such a disk has forgotten what its replica promised and accepted since the copy was made. It has the right id, so
//! only the other members can tell. Therefore each process takes a new random [`StartId`], writes it to its own disk,
//! and then tells it to the other members, who write it down. A member refuses a start if the disk of its replica does not
//! remember the last start that this member has noted: then the disk is an old copy. A replica votes when its start is
//! on the disks of a quorum, its own included.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DiskId, ReplicaId, Slot};
use serde::{Deserialize, Serialize};

use crate::types::{Configuration, Epoch};

/// Identifies one start of a replica. It is random, so no two are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StartId(pub u64);

/// The starts that a replica's own disk remembers. They are numbered from 1.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OwnStarts {
    /// How many of the oldest starts were dropped from `ids`.
    dropped: u64,
    /// The other starts, oldest first.
    ids: Vec<StartId>,
}

impl OwnStarts {
    /// How many starts a disk remembers. A member that missed more of them cannot recognise an old copy.
    pub const KEPT_MAX: usize = 1_000;
    /// Higher numbers are not genuine: no replica starts so often.
    const NUMBER_MAX: u64 = 1 << 60;

    /// Notes one more start.
    pub fn begin(&mut self, id: StartId) {
        if self.ids.len() >= OwnStarts::KEPT_MAX {
            self.ids.remove(0);
            self.dropped += 1;
        }
        self.ids.push(id);
    }

    #[must_use]
    pub fn last(&self) -> Option<StartId> {
        self.ids.last().copied()
    }

    /// Whether this disk remembers `start`, or has dropped the starts of that time.
    fn remembers(&self, start: &NotedStart) -> bool {
        let Some(index) = start.number.checked_sub(self.dropped + 1) else { return true };
        usize::try_from(index).is_ok_and(|index| self.ids.get(index) == Some(&start.id))
    }

    /// Whether a correct replica can have sent this.
    fn is_sane(&self) -> bool {
        self.ids.len() <= OwnStarts::KEPT_MAX && self.dropped <= OwnStarts::NUMBER_MAX
    }
}

/// The messages about starts. The encoding goes by position: never reorder variants or fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StartMessage {
    /// The sender has started. Repeated until it is answered.
    Started {
        /// The sender's disk.
        disk: DiskId,
        /// The starts that the sender's disk remembers. The last one is the current start.
        starts: OwnStarts,
        /// The epoch of the sender's configuration. There may be a newer one with other members.
        epoch: Epoch,
    },
    /// The receiver's start is on the sender's disk.
    Noted {
        /// The sender's disk.
        disk: DiskId,
        /// The receiver's start.
        start: StartId,
        /// The last slot that the receiver has held durably, as far as the sender knows.
        held: Slot,
    },
    /// The receiver's disk does not remember a start that the sender has noted: it is an old copy.
    Forgotten {
        /// The receiver's start.
        start: StartId,
    },
}

/// The last start of another replica that this one has noted.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct NotedStart {
    disk: DiskId,
    number: u64,
    id: StartId,
}

/// What a replica does with a start that another one tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// Nothing: it is noted already.
    Known,
    /// Write it to the disk.
    New,
    /// Refuse it: the disk of the other replica is an old copy.
    Forgotten,
    /// Ignore it: no correct replica sends this.
    Nonsense,
}

/// All that a disk remembers about starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Starts {
    /// The starts of the replica itself.
    pub own: OwnStarts,
    /// Set when another member has recognised this disk as an old copy. The replica then never votes again.
    pub outdated: Option<String>,
    noted: BTreeMap<ReplicaId, NotedStart>,
}

impl Starts {
    /// Handles the starts that the disk of another replica remembers.
    pub fn hear(&mut self, from: ReplicaId, disk: DiskId, told: &OwnStarts) -> Heard {
        let Some(id) = told.last().filter(|_| told.is_sane()) else { return Heard::Nonsense };
        let start = NotedStart { disk, number: told.dropped + told.ids.len() as u64, id };
        match self.noted.get(&from) {
            Some(known) if *known == start => Heard::Known,
            Some(known) if known.disk == disk && !told.remembers(known) => Heard::Forgotten,
            Some(_) | None => {
                self.noted.insert(from, start);
                Heard::New
            }
        }
    }

    /// The last start of another replica that is noted here.
    #[must_use]
    pub fn noted(&self, of: ReplicaId) -> Option<StartId> {
        self.noted.get(&of).map(|start| start.id)
    }

    /// Forgets the starts of replicas that are no longer members.
    pub fn keep(&mut self, members: &Configuration) {
        self.noted.retain(|id, _| members.members.contains_key(id));
    }
}

/// Whether a quorum knows the start of `replica`: its own disk, and those of the members in `noted_by`.
#[must_use]
pub fn is_known(configuration: &Configuration, replica: ReplicaId, noted_by: &BTreeSet<ReplicaId>) -> bool {
    let knows = |id: &ReplicaId| *id == replica || noted_by.contains(id);
    configuration.voters().filter(knows).count() >= configuration.majority()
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
    fn a_disk_that_does_not_remember_the_last_start_is_an_old_copy() {
        let mut starts = Starts::default();
        assert_eq!(starts.hear(OF, DISK, &started([7, 8])), Heard::New);
        assert_eq!(starts.hear(OF, DISK, &started([7, 8])), Heard::Known);
        // The other replica may have started any number of times while this one was away.
        assert_eq!(starts.hear(OF, DISK, &started([7, 8, 9, 10])), Heard::New);
        // A copy never catches up, however often it starts.
        for copy in [vec![7], vec![7, 8], vec![7, 8, 9], vec![7, 8, 9, 11], vec![7, 8, 9, 11, 12, 13, 14]] {
            assert_eq!(starts.hear(OF, DISK, &started(copy.clone())), Heard::Forgotten, "{copy:?}");
        }
        assert_eq!(starts.noted(OF), Some(StartId(10)));
        assert_eq!(starts.hear(OF, DISK, &started([7, 8, 9, 10, 15])), Heard::New);
    }

    #[test]
    fn starts_dropped_from_the_list_cannot_be_checked() {
        let mut starts = Starts::default();
        assert_eq!(starts.hear(OF, DISK, &started(1..=5)), Heard::New);
        assert_eq!(starts.hear(OF, DISK, &started(1..=1_004)), Heard::New, "the fifth one is the first in the list");
        let mut starts = Starts::default();
        assert_eq!(starts.hear(OF, DISK, &started(1..=5)), Heard::New);
        assert_eq!(starts.hear(OF, DISK, &started(1..=3_000)), Heard::New);
        assert_eq!(starts.hear(OF, DISK, &started(1..=2_999)), Heard::Forgotten);
    }

    #[test]
    fn invalid_starts_are_not_noted() {
        let mut starts = Starts::default();
        let endless = OwnStarts { dropped: u64::MAX, ids: vec![StartId(1)] };
        let long = OwnStarts { dropped: 0, ids: vec![StartId(1); OwnStarts::KEPT_MAX + 1] };
        for told in [OwnStarts::default(), endless, long] {
            assert_eq!(starts.hear(OF, DISK, &told), Heard::Nonsense);
        }
        assert_eq!(starts, Starts::default());
    }
}
