//! The members of the cluster, and how they change.
//!
//! A configuration is an entry of the log: the one in slot s governs the slots above s. Each change concerns one
//! member, so every quorum before the change has a voter in common with every quorum after it.

use std::collections::BTreeMap;

use d3b::{ClusterId, DiskId, Release, ReplicaId, Slot};
use serde::{Deserialize, Serialize};

use crate::voided::VOIDED_MAX;
pub use crate::voided::Voided;

/// How many voters a cluster may have.
pub const REPLICAS_MAX: usize = 9;
/// How many voters and learners a cluster may have together.
pub const MEMBERS_MAX: usize = 16;
/// How many readers a cluster may have beside them. The leader sends every entry to each one.
pub const READERS_MAX: usize = 100;
/// How long a peer address may be, in bytes.
const PEER_ADDRESS_MAX: usize = 300;
/// The execution version of a cluster before its members have told theirs.
const FIRST_EXECUTION: u32 = 1;

/// The members of the cluster, and the settings that all of them share.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "StoredConfiguration", into = "StoredConfiguration")]
pub struct Configuration {
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// The slot of the entry that carries this configuration, which governs the slots above. Zero for the configuration
    /// that formed the cluster.
    pub slot: Slot,
    /// 1 to 9 voters, the learners and the readers.
    pub members: BTreeMap<ReplicaId, Member>,
    /// The lowest id that no member ever had. Ids are never used again.
    pub next_id: ReplicaId,
    /// The execution version that leaders stamp entries with. It rises when all but the readers support the next one.
    pub execution: u32,
    pub sqlite: CountingRelease,
    pub voided: Voided,
}

/// The release of SQLite whose results count. The core only carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CountingRelease {
    pub release: Release,
    /// It counts for the entries after this slot.
    pub since: Slot,
    /// The replica whose databases at `since` are those of the cluster.
    pub source: ReplicaId,
    /// The source had said that its databases are right up to this slot.
    pub exact: Slot,
}

impl CountingRelease {
    /// The release with which a cluster is formed.
    #[must_use]
    pub fn founding(release: Release) -> CountingRelease {
        CountingRelease { release, since: Slot::ZERO, source: ReplicaId(0), exact: Slot::ZERO }
    }
}

/// A configuration on disk and on the wire.
type StoredConfiguration = (ClusterId, Epoch, Slot, BTreeMap<ReplicaId, Member>, ReplicaId, StoredVersions, Voided);

#[derive(Serialize, Deserialize)]
enum StoredVersions {
    Named(u32, CountingRelease),
    /// The first format had only the execution version here. It was always 1, which is the number of this variant.
    First,
}

impl From<StoredConfiguration> for Configuration {
    fn from((cluster, epoch, slot, members, next_id, versions, voided): StoredConfiguration) -> Configuration {
        let (execution, sqlite) = match versions {
            StoredVersions::Named(execution, sqlite) => (execution, sqlite),
            StoredVersions::First => (FIRST_EXECUTION, CountingRelease::founding(Release::FIRST)),
        };
        Configuration { cluster, epoch, slot, members, next_id, execution, sqlite, voided }
    }
}

impl From<Configuration> for StoredConfiguration {
    fn from(configuration: Configuration) -> StoredConfiguration {
        let Configuration { cluster, epoch, slot, members, next_id, execution, sqlite, voided } = configuration;
        (cluster, epoch, slot, members, next_id, StoredVersions::Named(execution, sqlite), voided)
    }
}

/// The number of a configuration: 0 formed the cluster, and each change adds 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// A message whose epoch is further ahead than this is dropped: no replica misses that many changes.
    pub const LEAP_MAX: u64 = 1 << 20;
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The disk that the member votes with. A replica on another disk is not this member.
    pub disk: DiskId,
    /// The address for its peers, as `host:port`. The core only carries it.
    pub peer: String,
    /// Whether the member counts in quorums. A learner does not: it receives the log until it has caught up and is
    /// promoted. A reader is never promoted.
    pub votes: bool,
    /// The member to remove once this one votes. The core only carries it.
    pub replaces: Option<ReplicaId>,
}

impl Member {
    #[must_use]
    pub fn voter(disk: DiskId, peer: String) -> Member {
        Member { disk, peer, votes: true, replaces: None }
    }

    /// Whether the member only follows the log. Its disk votes only in a cluster that was recovered from it.
    #[must_use]
    pub fn is_reader(&self) -> bool {
        !self.votes && self.disk.is_for_reader()
    }
}

/// A change of the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// Adds a replica with a fresh disk as a learner, or as a reader if the disk is for one.
    Add {
        /// An id that no member ever had.
        id: ReplicaId,
        disk: DiskId,
        /// The address for its peers, as `host:port`.
        peer: String,
        /// The member that the new one is to replace.
        replaces: Option<ReplicaId>,
    },
    /// Makes a learner that has caught up a voter.
    Promote { id: ReplicaId },
    /// Removes a member for good.
    Remove { id: ReplicaId },
    /// Raises the execution version, which every voter and learner must support.
    Execution { version: u32 },
    /// Voids a chosen slot: its entry stopped the replicas that executed it. The core only carries the list.
    Void { slot: Slot },
    /// Makes a release of SQLite count. See [`CountingRelease`].
    Sqlite { release: Release, source: ReplicaId, exact: Slot },
}

/// Why a change was refused.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// The second id is the next free one.
    #[error("the id {0} was used already, and ids are never used again; the next free one is {1}")]
    IdUsed(ReplicaId, ReplicaId),
    #[error("that disk belongs to replica {0} already")]
    DiskUsed(ReplicaId),
    #[error("replica {0} is not a member")]
    NotMember(ReplicaId),
    #[error("replica {0} votes already")]
    Votes(ReplicaId),
    #[error("replica {0} is the only one that votes")]
    LastVoter(ReplicaId),
    #[error(
        "a cluster has at most {REPLICAS_MAX} replicas that vote, {MEMBERS_MAX} with the learners, and {READERS_MAX} readers"
    )]
    TooMany,
    #[error("the execution version is {0} already")]
    Execution(u32),
    #[error("another change is under way")]
    UnderWay,
    #[error("replica {0} leads; it must hand over first")]
    Leads(ReplicaId),
    #[error("slot {0} is voided already")]
    Voided(Slot),
    #[error("replica {0} is a reader: it never votes, and only readers replace each other")]
    Reader(ReplicaId),
}

impl Configuration {
    /// The configuration that forms a cluster of these voters.
    #[must_use]
    pub fn founding(cluster: ClusterId, members: BTreeMap<ReplicaId, Member>) -> Configuration {
        let next_id = ReplicaId(members.keys().next_back().map_or(0, |id| id.0).saturating_add(1));
        Configuration {
            cluster,
            epoch: Epoch(0),
            slot: Slot::ZERO,
            members,
            next_id,
            execution: FIRST_EXECUTION,
            sqlite: CountingRelease::founding(Release::FIRST),
            voided: Voided::default(),
        }
    }

    pub fn voters(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id)
    }

    #[must_use]
    pub fn votes(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(|member| member.votes)
    }

    #[must_use]
    pub fn is_reader(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(Member::is_reader)
    }

    /// The members on which the cluster may depend: the voters, and the learners, which will vote.
    pub fn without_readers(&self) -> impl Iterator<Item = ReplicaId> + Clone + '_ {
        self.members.iter().filter(|(_, member)| !member.is_reader()).map(|(id, _)| *id)
    }

    /// How many voters make a quorum.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether a cluster can have this configuration. Peers and disks may send others.
    #[must_use]
    pub fn is_sane(&self) -> bool {
        let voters = self.voters().count();
        let without_readers = self.without_readers().count();
        (1..=REPLICAS_MAX).contains(&voters)
            && without_readers <= MEMBERS_MAX
            && self.members.len() - without_readers <= READERS_MAX
            && self.members.keys().all(|id| *id < self.next_id)
            && self.members.values().all(|member| member.peer.len() <= PEER_ADDRESS_MAX)
            && self.voided.slots.len() <= VOIDED_MAX
    }

    /// The last slot at which a member has left the cluster. A former member may have applied the slots below.
    #[must_use]
    pub fn left_at(&self) -> Slot {
        self.voided.left_at
    }

    /// The configuration after a change, to be proposed in `slot`.
    ///
    /// # Errors
    /// The change does not fit this configuration.
    pub fn changed(&self, change: &Change, slot: Slot) -> Result<Configuration, ChangeError> {
        let mut next = self.clone();
        next.epoch = Epoch(self.epoch.0 + 1);
        next.slot = slot;
        match change {
            Change::Add { id, disk, peer, replaces } => {
                if *id < self.next_id {
                    return Err(ChangeError::IdUsed(*id, self.next_id));
                }
                if let Some((other, _)) = self.members.iter().find(|(_, member)| member.disk == *disk) {
                    return Err(ChangeError::DiskUsed(*other));
                }
                if let Some(replaced) = *replaces {
                    let old = self.members.get(&replaced).ok_or(ChangeError::NotMember(replaced))?;
                    if old.is_reader() != disk.is_for_reader() {
                        return Err(ChangeError::Reader(if old.is_reader() { replaced } else { *id }));
                    }
                }
                next.next_id = ReplicaId(id.0.saturating_add(1));
                let member = Member { disk: *disk, peer: peer.clone(), votes: false, replaces: *replaces };
                next.members.insert(*id, member);
            }
            Change::Promote { id } => {
                let member = next.members.get_mut(id).ok_or(ChangeError::NotMember(*id))?;
                if member.is_reader() {
                    return Err(ChangeError::Reader(*id));
                }
                if std::mem::replace(&mut member.votes, true) {
                    return Err(ChangeError::Votes(*id));
                }
            }
            Change::Remove { id } => {
                if next.members.remove(id).is_none() {
                    return Err(ChangeError::NotMember(*id));
                }
                for member in next.members.values_mut() {
                    member.replaces = member.replaces.filter(|replaced| replaced != id);
                }
                if next.voters().next().is_none() {
                    return Err(ChangeError::LastVoter(*id));
                }
                next.voided.left_at = slot;
            }
            Change::Execution { version } => {
                if *version <= self.execution {
                    return Err(ChangeError::Execution(self.execution));
                }
                next.execution = *version;
            }
            &Change::Sqlite { release, source, exact } => {
                next.sqlite = CountingRelease { release, since: slot, source, exact };
            }
            Change::Void { slot: voided } => {
                if !next.voided.slots.insert(*voided) {
                    return Err(ChangeError::Voided(*voided));
                }
                if next.voided.slots.len() > VOIDED_MAX {
                    next.voided.slots.pop_first();
                }
            }
        }
        if next.is_sane() { Ok(next) } else { Err(ChangeError::TooMany) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(n: u32) -> DiskId {
        DiskId([n.to_le_bytes()[0]; 16])
    }

    fn cluster(count: u32) -> Configuration {
        let member = |n| (ReplicaId(n), Member::voter(disk(n), format!("127.0.0.1:{}", 8000 + n)));
        Configuration::founding(ClusterId([7; 16]), (1..=count).map(member).collect())
    }

    fn add(id: u32) -> Change {
        Change::Add { id: ReplicaId(id), disk: disk(id), peer: "somewhere:1".to_owned(), replaces: None }
    }

    #[test]
    fn a_new_member_is_a_learner_until_it_is_promoted() {
        let three = cluster(3);
        let learning = three.changed(&add(4), Slot(9)).unwrap();
        assert_eq!((learning.majority(), learning.epoch, learning.slot), (2, Epoch(1), Slot(9)));
        let four = learning.changed(&Change::Promote { id: ReplicaId(4) }, Slot(11)).unwrap();
        assert_eq!((four.majority(), four.voters().count()), (3, 4));
        assert_eq!(
            four.changed(&Change::Promote { id: ReplicaId(4) }, Slot(12)),
            Err(ChangeError::Votes(ReplicaId(4)))
        );
    }

    fn add_reader(id: u32, replaces: Option<u32>) -> Change {
        let mut disk = DiskId([0; 16]).for_reader();
        disk.0[12..].copy_from_slice(&id.to_le_bytes());
        Change::Add { id: ReplicaId(id), disk, peer: String::new(), replaces: replaces.map(ReplicaId) }
    }

    #[test]
    fn a_reader_never_votes_and_changes_places_with_readers_only() {
        let four = cluster(3).changed(&add_reader(4, None), Slot(1)).unwrap();
        let refusal = |change: Change| four.changed(&change, Slot(2)).err();
        assert_eq!(refusal(Change::Promote { id: ReplicaId(4) }), Some(ChangeError::Reader(ReplicaId(4))));
        assert_eq!(refusal(add_reader(5, Some(3))), Some(ChangeError::Reader(ReplicaId(5))));
        let voter = Change::Add { id: ReplicaId(5), disk: disk(5), peer: String::new(), replaces: Some(ReplicaId(4)) };
        assert_eq!(refusal(voter), Some(ChangeError::Reader(ReplicaId(4))));
        assert_eq!(refusal(add_reader(5, Some(4))), None);
    }

    #[test]
    fn readers_leave_room_for_learners() {
        let ids = (10..).take(READERS_MAX);
        let full = ids.fold(cluster(9), |before, id| before.changed(&add_reader(id, None), Slot(1)).unwrap());
        assert_eq!(full.changed(&add_reader(200, None), Slot(2)), Err(ChangeError::TooMany));
        assert_eq!(full.changed(&add(200), Slot(2)).unwrap().majority(), 5);
    }

    #[test]
    fn ids_and_disks_are_never_used_again() {
        let four = cluster(3).changed(&add(4), Slot(1)).unwrap();
        let three = four.changed(&Change::Remove { id: ReplicaId(4) }, Slot(2)).unwrap();
        assert_eq!(three.changed(&add(4), Slot(3)), Err(ChangeError::IdUsed(ReplicaId(4), ReplicaId(5))));
        let same_disk = Change::Add { id: ReplicaId(5), disk: disk(2), peer: String::new(), replaces: None };
        assert_eq!(three.changed(&same_disk, Slot(3)), Err(ChangeError::DiskUsed(ReplicaId(2))));
    }

    #[test]
    fn a_cluster_has_at_least_one_voter_and_at_most_nine() {
        let one = cluster(1);
        let lone = ReplicaId(1);
        assert_eq!(one.changed(&Change::Remove { id: lone }, Slot(1)), Err(ChangeError::LastVoter(lone)));
        let full = cluster(9).changed(&add(10), Slot(1)).unwrap();
        assert_eq!(full.changed(&Change::Promote { id: ReplicaId(10) }, Slot(2)), Err(ChangeError::TooMany));
    }

    #[test]
    fn a_removed_member_is_no_longer_named_as_replaced() {
        let change = Change::Add { id: ReplicaId(4), disk: disk(4), peer: String::new(), replaces: Some(ReplicaId(2)) };
        let next = cluster(3).changed(&change, Slot(1)).unwrap();
        let next = next.changed(&Change::Remove { id: ReplicaId(2) }, Slot(2)).unwrap();
        assert_eq!(next.members[&ReplicaId(4)].replaces, None);
    }

    fn void(configuration: &Configuration, voided: u64, slot: u64) -> Configuration {
        configuration.changed(&Change::Void { slot: Slot(voided) }, Slot(slot)).unwrap()
    }

    #[test]
    fn only_a_removal_raises_the_slot_at_which_a_member_may_have_left() {
        let voided = void(&void(&cluster(3), 7, 9), 8, 10);
        assert_eq!(voided.left_at(), Slot::ZERO);
        let removed = voided.changed(&Change::Remove { id: ReplicaId(3) }, Slot(12)).unwrap();
        assert_eq!(void(&removed, 11, 13).left_at(), Slot(12));
        let removed = cluster(3).changed(&Change::Remove { id: ReplicaId(3) }, Slot(5)).unwrap();
        assert_eq!(void(&removed, 4, 6).left_at(), Slot(5));
    }

    #[test]
    fn a_slot_is_voided_once_and_the_lowest_slots_are_dropped_first() {
        let error = void(&cluster(3), 7, 9).changed(&Change::Void { slot: Slot(7) }, Slot(10)).unwrap_err();
        assert_eq!(error, ChangeError::Voided(Slot(7)));
        let count = VOIDED_MAX as u64 + 1;
        let full = (1..=count).fold(cluster(3), |configuration, slot| void(&configuration, slot, slot + count));
        assert!(full.is_sane() && !full.voided.contains(Slot(1)) && full.voided.contains(Slot(2)));
    }
}
