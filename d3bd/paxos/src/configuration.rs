//! Cluster membership and reconfiguration.
//!
//! A configuration is a log entry: the configuration in slot s governs the slots above s. Each change affects at most
//! one member, so quorums of consecutive configurations always intersect.

use std::collections::BTreeMap;
use std::sync::Arc;

use d3b::{ClusterId, DiskId, ReplicaId, Slot, SqliteVersion, mutant};
use serde::{Deserialize, Serialize};

pub use crate::voided::{HELD_MAX, VOIDED_MAX, Void, Voided};

/// The maximum number of voters.
pub const REPLICAS_MAX: usize = 9;
/// The maximum number of voters and learners combined.
pub const MEMBERS_MAX: usize = 16;
/// The maximum number of read replicas. The leader sends every entry to each of them.
pub const READERS_MAX: usize = 100;
/// The maximum length of a peer address, in bytes.
const PEER_ADDRESS_MAX: usize = 300;
/// The default execution version, used until the members have reported theirs.
const FIRST_EXECUTION: u32 = 1;

/// The cluster's members and cluster-wide settings.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Configuration {
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// The slot of this configuration's log entry, or zero for the initial configuration. It governs all later slots.
    pub slot: Slot,
    /// 1 to 9 voters, plus any learners and read replicas.
    pub members: BTreeMap<ReplicaId, Member>,
    /// The next available replica ID. IDs are never reused.
    pub next_id: ReplicaId,
    /// The execution version that leaders stamp on entries. It is raised once all voters and learners support a newer
    /// one.
    pub execution: u32,
    pub sqlite: ActiveSqlite,
    pub voided: Voided,
}

/// The active SQLite version, whose results are authoritative. Opaque to the core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ActiveSqlite {
    pub release: SqliteVersion,
    /// The version is active for entries after this slot.
    pub since: Slot,
    /// The replica whose databases are authoritative as of `since`.
    pub source: ReplicaId,
    /// The slot up to which `source` reported its databases as verified.
    pub exact: Slot,
}

impl ActiveSqlite {
    /// Returns the active version for a newly formed cluster.
    #[must_use]
    pub fn founding(release: SqliteVersion) -> ActiveSqlite {
        ActiveSqlite { release, since: Slot::ZERO, source: ReplicaId(0), exact: Slot::ZERO }
    }
}

/// A configuration's sequence number. The initial configuration is epoch 0, and each change increments it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Messages whose epoch is further ahead than this are dropped: no replica misses that many changes.
    pub const LEAP_MAX: u64 = 1 << 20;
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The member's disk ID. A replica running on any other disk is not this member.
    pub disk: DiskId,
    /// The peer address, as `host:port`. Opaque to the core.
    pub peer: String,
    /// Whether the member counts toward quorums. A learner receives the log without voting until it has caught up and
    /// is promoted. A read replica is never promoted.
    pub votes: bool,
    /// The member that this one replaces, or has replaced. Opaque to the core.
    pub replaces: Option<ReplicaId>,
}

impl Member {
    #[must_use]
    pub fn voter(disk: DiskId, peer: String) -> Member {
        Member { disk, peer, votes: true, replaces: None }
    }

    /// Returns whether the member is a read replica. A read replica's disk votes only in a cluster that was recovered
    /// from it.
    #[must_use]
    pub fn is_reader(&self) -> bool {
        !self.votes && self.disk.is_for_reader()
    }
}

/// A configuration change.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// Adds a replica with an empty disk as a learner, or as a read replica if its disk ID marks it as one.
    Add {
        /// A replica ID that has never been used.
        id: ReplicaId,
        disk: DiskId,
        /// The peer address, as `host:port`.
        peer: String,
        /// The member that the new one replaces.
        replaces: Option<ReplicaId>,
    },
    /// Promotes a learner that has caught up to a voter.
    Promote { id: ReplicaId },
    /// Permanently removes a member.
    Remove { id: ReplicaId },
    /// Raises the execution version. Every voter and learner must support the new version.
    Execution { version: u32 },
    /// Voids chosen entries, so that replicas reject them. The list of voided slots is opaque to the core.
    Void {
        voids: Vec<Void>,
        /// No member's log starts before this slot. See [`Voided::capacity`].
        log_base: Slot,
    },
    /// Sets [`Voided::held`]. Every other change clears it.
    Hold(Vec<Slot>),
    /// Activates a SQLite version. See [`ActiveSqlite`].
    Sqlite { release: SqliteVersion, source: ReplicaId, exact: Slot },
}

impl Change {
    /// Returns the change that voids one entry, and drops no older void.
    #[must_use]
    pub fn void(slot: Slot, unpromised: Vec<ReplicaId>) -> Change {
        Change::Void { voids: vec![Void { slot, unpromised }], log_base: Slot::ZERO }
    }
}

/// The reason that a configuration change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// Contains the requested ID and the next available ID.
    #[error("replica ID {0} has already been used and cannot be reused; the next available ID is {1}")]
    IdUsed(ReplicaId, ReplicaId),
    #[error("the disk already belongs to replica {0}")]
    DiskUsed(ReplicaId),
    #[error("replica {0} is not a member")]
    NotMember(ReplicaId),
    #[error("replica {0} is already a voter")]
    Votes(ReplicaId),
    #[error("replica {0} is the only voter")]
    LastVoter(ReplicaId),
    #[error(
        "too many members: a cluster supports at most {REPLICAS_MAX} voters, {MEMBERS_MAX} voters and learners \
         combined, and {READERS_MAX} read replicas"
    )]
    TooMany,
    #[error("the execution version is already {0}")]
    Execution(u32),
    #[error("another membership change is in progress")]
    InProgress,
    #[error("replica {0} is the leader; transfer leadership first")]
    IsLeader(ReplicaId),
    #[error("slot {0} is already voided")]
    Voided(Slot),
    #[error(
        "replica {0} is a read replica: it cannot vote, and can only replace or be replaced by another read \
         replica"
    )]
    Reader(ReplicaId),
    #[error("too many entries have been voided since the members last compacted their logs")]
    TooManyVoids,
}

impl Configuration {
    /// Creates the initial configuration for a cluster of the given voters.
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
            sqlite: ActiveSqlite::founding(SqliteVersion::FIRST),
            voided: Voided::default(),
        }
    }

    pub fn voters(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id)
    }

    /// Returns whether a replica is a member with this disk. On any other disk, it is not that member.
    #[must_use]
    pub fn has_member(&self, id: ReplicaId, disk: DiskId) -> bool {
        self.members.get(&id).is_some_and(|member| member.disk == disk)
    }

    #[must_use]
    pub fn votes(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(|member| member.votes)
    }

    #[must_use]
    pub fn is_reader(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(Member::is_reader)
    }

    /// Returns the voters and learners, which are the members that the cluster may depend on.
    pub fn without_readers(&self) -> impl Iterator<Item = ReplicaId> + Clone + '_ {
        self.members.iter().filter(|(_, member)| !member.is_reader()).map(|(id, _)| *id)
    }

    /// Returns the quorum size.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns whether the configuration is well-formed. Use this on configurations received from a peer or read from
    /// disk.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let voters = self.voters().count();
        let without_readers = self.without_readers().count();
        (1..=REPLICAS_MAX).contains(&voters)
            && without_readers <= MEMBERS_MAX
            && self.members.len() - without_readers <= READERS_MAX
            && self.members.keys().all(|id| *id < self.next_id)
            && self.members.values().all(|member| member.peer.len() <= PEER_ADDRESS_MAX)
            && self.voided.voids.len() <= VOIDED_MAX
            && self.voided.held.len() <= HELD_MAX
            && self.voided.voids.iter().all(|(void, _)| void.unpromised.len() <= MEMBERS_MAX + READERS_MAX)
    }

    /// Returns the slot of the most recent member removal. A former member may have applied earlier slots.
    #[must_use]
    pub fn left_at(&self) -> Slot {
        self.voided.left_at
    }

    /// Returns the configuration that results from proposing `change` in `slot`.
    ///
    /// # Errors
    ///
    /// Returns a [`ChangeError`] if the change is invalid for this configuration or exceeds a membership limit.
    pub fn changed(&self, change: &Change, slot: Slot) -> Result<Configuration, ChangeError> {
        let mut next = self.clone();
        next.epoch = Epoch(self.epoch.0 + 1);
        next.slot = slot;
        next.voided.held.clear();
        match change {
            Change::Add { id, disk, peer, replaces } => {
                if *id < self.next_id && !mutant!(JoinReusesId) {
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
                next.sqlite = ActiveSqlite { release, since: slot, source, exact };
            }
            Change::Void { voids, log_base } => {
                if let Some(void) = voids.iter().find(|void| self.voided.contains(void.slot)) {
                    return Err(ChangeError::Voided(void.slot));
                }
                if voids.len() > self.voided.capacity(*log_base) {
                    return Err(ChangeError::TooManyVoids);
                }
                let kept = self.voided.voids[self.voided.obsolete(*log_base)..].iter().cloned();
                // A recovery voids entries that follow its configuration.
                let added = voids.iter().map(|void| (void.clone(), slot.max(void.slot)));
                next.voided.voids = Arc::new(kept.chain(added).collect());
            }
            Change::Hold(slots) => next.voided.held.clone_from(slots),
        }
        if next.is_valid() { Ok(next) } else { Err(ChangeError::TooMany) }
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
    fn new_member_is_learner_until_promoted() {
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
    fn read_replica_cannot_vote_or_replace_voter() {
        let four = cluster(3).changed(&add_reader(4, None), Slot(1)).unwrap();
        let rejection = |change: Change| four.changed(&change, Slot(2)).err();
        assert_eq!(rejection(Change::Promote { id: ReplicaId(4) }), Some(ChangeError::Reader(ReplicaId(4))));
        assert_eq!(rejection(add_reader(5, Some(3))), Some(ChangeError::Reader(ReplicaId(5))));
        let voter = Change::Add { id: ReplicaId(5), disk: disk(5), peer: String::new(), replaces: Some(ReplicaId(4)) };
        assert_eq!(rejection(voter), Some(ChangeError::Reader(ReplicaId(4))));
        assert_eq!(rejection(add_reader(5, Some(4))), None);
    }

    #[test]
    fn read_replicas_do_not_count_toward_member_limit() {
        let ids = (10..).take(READERS_MAX);
        let full = ids.fold(cluster(9), |before, id| before.changed(&add_reader(id, None), Slot(1)).unwrap());
        assert_eq!(full.changed(&add_reader(200, None), Slot(2)), Err(ChangeError::TooMany));
        assert_eq!(full.changed(&add(200), Slot(2)).unwrap().majority(), 5);
    }

    #[test]
    fn rejects_reused_id_or_disk() {
        let four = cluster(3).changed(&add(4), Slot(1)).unwrap();
        let three = four.changed(&Change::Remove { id: ReplicaId(4) }, Slot(2)).unwrap();
        assert_eq!(three.changed(&add(4), Slot(3)), Err(ChangeError::IdUsed(ReplicaId(4), ReplicaId(5))));
        let same_disk = Change::Add { id: ReplicaId(5), disk: disk(2), peer: String::new(), replaces: None };
        assert_eq!(three.changed(&same_disk, Slot(3)), Err(ChangeError::DiskUsed(ReplicaId(2))));
    }

    #[test]
    fn voter_count_stays_between_one_and_nine() {
        let one = cluster(1);
        let lone = ReplicaId(1);
        assert_eq!(one.changed(&Change::Remove { id: lone }, Slot(1)), Err(ChangeError::LastVoter(lone)));
        let full = cluster(9).changed(&add(10), Slot(1)).unwrap();
        assert_eq!(full.changed(&Change::Promote { id: ReplicaId(10) }, Slot(2)), Err(ChangeError::TooMany));
    }

    fn void(configuration: &Configuration, voided: u64, slot: u64) -> Configuration {
        configuration.changed(&Change::void(Slot(voided), Vec::new()), Slot(slot)).unwrap()
    }

    #[test]
    fn only_removal_advances_left_at() {
        let voided = void(&void(&cluster(3), 7, 9), 8, 10);
        assert_eq!(voided.left_at(), Slot::ZERO);
        let removed = voided.changed(&Change::Remove { id: ReplicaId(3) }, Slot(12)).unwrap();
        assert_eq!(void(&removed, 11, 13).left_at(), Slot(12));
        let removed = cluster(3).changed(&Change::Remove { id: ReplicaId(3) }, Slot(5)).unwrap();
        assert_eq!(void(&removed, 4, 6).left_at(), Slot(5));
    }

    #[test]
    fn void_is_kept_until_every_log_is_compacted_past_it() {
        let again = Change::void(Slot(7), Vec::new());
        assert_eq!(void(&cluster(3), 7, 9).changed(&again, Slot(10)), Err(ChangeError::Voided(Slot(7))));
        let count = VOIDED_MAX as u64;
        let full = (1..=count).fold(cluster(3), |configuration, slot| void(&configuration, slot, 2_000 + slot));
        let oldest_after = |log_base| {
            let voids = vec![Void { slot: Slot(count + 1), unpromised: Vec::new() }];
            full.changed(&Change::Void { voids, log_base }, Slot(5_000)).map(|it| it.voided.slots().next())
        };
        assert_eq!(oldest_after(Slot(2_001)), Err(ChangeError::TooManyVoids));
        assert_eq!(oldest_after(Slot(2_002)), Ok(Some(Slot(2))));
        assert_eq!(oldest_after(full.voided.wanted_log_base().unwrap()), Ok(Some(Slot(769))));
        assert_eq!(oldest_after(Slot(4_999)), Ok(Some(Slot(769))));
    }

    #[test]
    fn hold_lasts_for_one_configuration() {
        let held = cluster(3).changed(&Change::Hold(vec![Slot(7)]), Slot(9)).unwrap();
        assert_eq!(held.voided.held, [Slot(7)]);
        assert_eq!(held.changed(&add(4), Slot(10)).unwrap().voided.held, []);
    }
}
