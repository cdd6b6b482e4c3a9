//! Driver status, for operators and for the rest of the daemon.

use std::collections::BTreeSet;

use d3b::api::{CatchingUp, Divergence, LinkProblem, SnapshotProblem};
use d3b::{ClusterId, DatabaseId, DiskId, ReplicaId, Slot, SqliteVersion};
use d3b_paxos::types::{Ballot, Epoch, LogTime, Ticks, Voided};
use d3b_paxos::{Replica, Role, Status, Storage};

use super::{Driver, SETTLED_MAX, Stage, missing};
use crate::DurabilityProof;
use crate::event::waiting_for;
use crate::health::disk_space::DiskReport;
use crate::message::UpgradeStatus;

/// A replica's lifecycle phase and consensus role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// Waiting to hear from all initial members.
    Forming {
        /// The initial members that have not been heard from.
        missing: Vec<ReplicaId>,
    },
    /// Following a leader, or waiting for one.
    Follower,
    /// Campaigning for leadership.
    Candidate,
    /// Leading the cluster.
    Leader,
    /// No longer a member, and permanently barred from voting.
    Evicted { reason: String },
    /// Diverged from the majority. The replica neither votes nor serves requests until it is rebuilt.
    Quarantined { reason: String },
}

impl Phase {
    /// Returns the phase's name in the API.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Phase::Forming { .. } => "forming",
            Phase::Follower => "follower",
            Phase::Candidate => "candidate",
            Phase::Leader => "leader",
            Phase::Evicted { .. } => "evicted",
            Phase::Quarantined { .. } => "quarantined",
        }
    }
}

/// The local view of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: ReplicaId,
    /// The member's peer address.
    pub peer: String,
    /// The member's disk ID, or `None` while the cluster is forming.
    pub disk: Option<DiskId>,
    /// Whether the member is a voter, as opposed to a learner or read replica.
    pub votes: bool,
    /// Whether the member is a read replica.
    pub is_reader: bool,
    /// The member that this one replaces, or has replaced.
    pub replaces: Option<ReplicaId>,
    /// The number of files that the member still has to fetch, or `None` if it has not reported.
    pub missing_files: Option<u64>,
    /// The member's last known applied slot.
    pub applied: Option<Slot>,
    /// Whether the member has reported databases that are out of service.
    pub has_unserved: bool,
    /// Whether the member was heard from recently and accepts connections.
    pub reachable: bool,
    pub link: Option<LinkProblem>,
    /// The slot of the poison entry at which the member is stalled.
    pub stalled: Option<Slot>,
    /// The slots of entries that the member repeatedly fails to apply. Only the affected databases are out of service.
    pub failed: Vec<Slot>,
    /// The last account or token change that the member is known to have applied.
    pub accounts_changed: Slot,
    /// Whether the member's disk is full, causing writes to be rejected or blocked.
    pub is_disk_full: bool,
    /// The member's SQLite upgrade status, or `None` if it has not reported recently.
    pub sqlite: Option<UpgradeStatus>,
}

impl MemberStatus {
    /// Returns the member's role name in the API.
    #[must_use]
    pub fn role(&self) -> &'static str {
        match (self.votes, self.is_reader) {
            (true, _) => "voter",
            (false, true) => "reader",
            (false, false) => "learner",
        }
    }
}

/// A snapshot of a replica's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriverStatus {
    /// Once [`Driver::outline`] differs from this, a new status must be published.
    pub outline: Outline,
    pub phase: Phase,
    /// The cluster ID, or `None` until the cluster is formed.
    pub cluster: Option<ClusterId>,
    /// The configuration's epoch.
    pub epoch: Epoch,
    /// The slot in which the configuration was chosen.
    pub configured_at: Slot,
    /// The next available replica ID.
    pub next_id: ReplicaId,
    /// The execution version that entries are stamped with.
    pub execution: u32,
    /// The active SQLite version.
    pub release: SqliteVersion,
    pub sqlite: UpgradeStatus,
    /// Whether this replica is verifying its databases against an authoritative replica.
    pub is_comparing: bool,
    /// The voided entries, which every replica rejects instead of executing.
    pub voided: Voided,
    pub disk: DiskId,
    /// The snapshot that this replica has requested or is downloading.
    pub catch_up: Option<CatchingUp>,
    /// Why this process last failed to get a snapshot.
    pub snapshot_failure: Option<SnapshotProblem>,
    /// The databases whose last repair failed because the disk had no space.
    pub repairs_lacking_space: Vec<DatabaseId>,
    /// The current leader, if known.
    pub leader: Option<ReplicaId>,
    /// Whether this replica is the leader, and is transferring leadership.
    pub is_transferring: bool,
    /// The highest promised ballot.
    pub ballot: Ballot,
    /// The local commit index.
    pub commit: Slot,
    /// The last applied slot.
    pub applied: Slot,
    /// The last slot in the log. On a leader, the last slot that it proposed; entries from earlier leaders may follow.
    pub last: Slot,
    /// The first slot in the log.
    pub base: Slot,
    /// When the leader was last heard from. On the leader itself, when it last had a quorum.
    pub leader_heard_at: Option<Ticks>,
    /// When this replica was last *settled*: in contact with a leader, caught up to the leader's commit index, and
    /// writing its log without delay.
    ///
    /// Only a settled replica may conclude that no entry references a file. If a replica is partitioned, is waiting for
    /// a snapshot or has a hung disk, such an entry may still be in flight.
    pub settled_at: Option<Ticks>,
    /// Whether enough members have recorded this replica's start ID. It does not vote until then.
    pub start_known: bool,
    pub members: Vec<MemberStatus>,
    /// The databases that have diverged from a peer's copy.
    pub divergences: Vec<Divergence>,
    /// The diverged databases for which no majority of voters is known to agree with this replica. Copies of them
    /// cannot be trusted.
    pub disputed: BTreeSet<DatabaseId>,
    /// Increases whenever this process finds a divergence or a database returns to service. An earlier copy may be corrupt.
    pub incidents: u64,
    /// The slot of the poison entry at which this replica is stalled.
    pub stalled: Option<Slot>,
    /// The member whose disk limits writes from local clients.
    pub limiting_disk: Option<(ReplicaId, DiskReport)>,
    /// The local writes that a leader has returned because of a lock, and has not proposed since.
    pub lock_waits: std::collections::BTreeSet<d3b::Ticket>,
}

impl DriverStatus {
    /// Returns the other members in the order in which to contact them. Reachable members come first, because an
    /// unreachable one costs a timeout. Read replicas may be remote, so they follow the voters, and are omitted if
    /// unreachable.
    #[must_use]
    pub fn others(&self, than: ReplicaId) -> Vec<ReplicaId> {
        let mut others: Vec<&MemberStatus> = self.members.iter().filter(|member| member.id != than).collect();
        others.retain(|member| member.reachable || !member.is_reader);
        others.sort_by_key(|member| (!member.reachable, member.is_reader));
        others.into_iter().map(|member| member.id).collect()
    }

    /// Returns the voters other than `than`.
    #[must_use]
    pub fn other_voters(&self, than: ReplicaId) -> Vec<ReplicaId> {
        self.members.iter().filter(|member| member.votes && member.id != than).map(|member| member.id).collect()
    }

    /// Returns whether a replica has its final role, which is either voter or read replica.
    #[must_use]
    pub fn has_final_role(&self, id: ReplicaId) -> bool {
        self.members.iter().any(|member| member.id == id && (member.votes || member.is_reader))
    }

    #[must_use]
    pub fn is_reader(&self, id: ReplicaId) -> bool {
        self.members.iter().any(|member| member.id == id && member.is_reader)
    }

    #[must_use]
    pub fn is_settled(&self, now: Ticks) -> bool {
        self.settled_at.is_some_and(|settled| now.0 <= settled.0 + SETTLED_MAX.0)
    }

    /// Returns a one-line summary of the replica's state.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut text = match &self.phase {
            Phase::Forming { missing } => waiting_for(missing),
            Phase::Follower => match self.leader {
                Some(leader) => format!("following replica {leader}"),
                None => "no leader".to_owned(),
            },
            Phase::Candidate => "campaigning".to_owned(),
            Phase::Leader => "leading".to_owned(),
            Phase::Evicted { reason } => format!("evicted: {reason}"),
            Phase::Quarantined { reason } => format!("quarantined: {reason}"),
        };
        if let Some(slot) = self.stalled {
            text.push_str(&format!("; stalled at slot {slot}"));
        }
        if !self.sqlite.is_authoritative {
            text.push_str("; relaying requests during a SQLite upgrade");
        }
        if let Some(catch_up) = &self.catch_up {
            text.push_str(&format!("; {catch_up}"));
        }
        for link in self.members.iter().filter(|member| !member.is_reader).filter_map(|member| member.link.as_ref()) {
            text.push_str(&format!("; {}", link.problem));
        }
        text
    }
}

/// The status fields whose changes are published immediately, because other parts of the daemon wait on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outline {
    phase: &'static str,
    leader: Option<ReplicaId>,
    ballot: Ballot,
    epoch: Epoch,
    start_known: bool,
    takes_requests: bool,
}

/// In-flight work that a new event may have to wait for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pending {
    /// The log is writing a batch. New records go into the next batch.
    pub log: bool,
    /// A read-index request is outstanding. New reads are batched into the next one.
    pub round: bool,
}

/// The sizes of the driver's queues. Each is bounded, and all are zero when no client is waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Writes from local clients.
    pub writes: usize,
    /// Reads from local clients.
    pub reads: usize,
    /// Proposals awaiting a reply from the core, plus writes deferred by a write lock. Includes forwarded writes.
    pub proposals: usize,
    /// Blobs on offer to peers.
    pub offers: usize,
    /// Transactions that hold or are waiting for a write lock.
    pub locks: usize,
    /// Membership change and leadership transfer requests.
    pub members: usize,
    /// Log batches that have messages waiting for them to become durable.
    pub batches: usize,
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    #[must_use]
    pub fn load(&self) -> Load {
        let members = self.members.len();
        let Some(active) = self.local.stage.as_active() else { return Load { members, ..Load::default() } };
        let (held, locks) = active.locks.len();
        Load {
            writes: active.writes.len(),
            reads: active.reads.len(),
            proposals: active.proposals.len() + held,
            offers: active.offers.len(),
            locks: locks + active.lock_requests.pending.len(),
            members,
            batches: active.dependent.len(),
        }
    }

    #[must_use]
    pub fn pending(&self) -> Pending {
        let Some(active) = self.local.stage.as_active() else { return Pending::default() };
        Pending { log: active.writing_since.is_some(), round: active.reads.has_in_flight() }
    }

    /// Returns the fields whose changes are published immediately, without building the full status.
    #[must_use]
    pub fn outline(&self) -> Outline {
        let core = self.local.core();
        Outline {
            phase: self.phase().name(),
            leader: core.and_then(Replica::leader),
            ballot: core.map_or(self.local.inactive_log.promised, Replica::promised),
            epoch: self.local.configuration().map_or(Epoch(0), |configuration| configuration.epoch),
            start_known: !self.starts.is_waiting(),
            takes_requests: self.local.upgrade.standing().takes_requests(),
        }
    }

    fn phase(&self) -> Phase {
        match &self.local.stage {
            Stage::Active(active) => match (&active.removed, active.core.role()) {
                (Some(reason), _) => Phase::Evicted { reason: reason.clone() },
                (None, Role::Follower) => Phase::Follower,
                (None, Role::PreCandidate | Role::Candidate) => Phase::Candidate,
                (None, Role::Leader) => Phase::Leader,
            },
            Stage::Forming(formation) => Phase::Forming { missing: missing(formation) },
            Stage::Adopting => Phase::Forming { missing: Vec::new() },
            Stage::Evicted(reason) => Phase::Evicted { reason: reason.clone() },
            Stage::Quarantined(quarantine) => Phase::Quarantined { reason: quarantine.reason.clone() },
        }
    }

    /// Returns the commit index and the last applied slot.
    #[must_use]
    pub fn progress(&self) -> (Slot, Slot) {
        (self.local.core().map_or(self.local.applied, |core| core.commit()), self.local.applied)
    }

    /// Returns the log time last announced by a leader and when it was announced, or `None` if no leader has been heard from.
    #[must_use]
    pub fn log_time(&self) -> Option<(LogTime, Ticks)> {
        self.local.core()?.log_time()
    }

    #[must_use]
    pub fn status(&self) -> DriverStatus {
        let outline @ Outline { leader, ballot, epoch, start_known, .. } = self.outline();
        let (commit, applied) = self.progress();
        let start = &self.local.start;
        let configuration = self.local.configuration();
        let active = self.local.stage.as_active();
        let core = self.local.core().map(Replica::status);
        DriverStatus {
            outline,
            phase: self.phase(),
            cluster: configuration.map(|it| it.cluster),
            epoch,
            configured_at: configuration.map_or(Slot::ZERO, |it| it.slot),
            next_id: configuration.map_or(ReplicaId::UNASSIGNED, |it| it.next_id),
            execution: configuration.map_or(start.execution, |it| it.execution),
            release: configuration.map_or(start.sqlite, |it| it.sqlite.release),
            sqlite: self.local.upgrade.standing(),
            is_comparing: self.local.core().is_some_and(|core| self.local.upgrade.is_comparing(core.configuration())),
            voided: configuration.map(|it| it.voided.clone()).unwrap_or_default(),
            disk: start.settings.disk,
            catch_up: self.catch_up.as_ref().map(|catch_up| catch_up.progress),
            snapshot_failure: self.local.snapshot_failure.clone(),
            repairs_lacking_space: self.repairs.lacking_space(),
            leader,
            is_transferring: core.as_ref().is_some_and(|core| core.transferring),
            ballot,
            commit,
            applied,
            last: core.as_ref().map_or(self.local.inactive_log.last, |core| core.last),
            base: core.as_ref().map_or(self.local.inactive_log.base, |core| core.base),
            leader_heard_at: active.and_then(|active| active.leadership.heard_at),
            settled_at: active.and_then(|active| active.leadership.settled_at),
            start_known,
            members: self.member_list(core.as_ref()),
            divergences: self.fingerprints.divergences(),
            disputed: self.local.core().map_or_else(BTreeSet::new, |core| {
                self.fingerprints.disputed(self.local.me(), &core.configuration().voters().collect::<Vec<_>>())
            }),
            incidents: self.fingerprints.incidents,
            stalled: self.local.stalled().map(|stall| stall.slot),
            limiting_disk: self.local.client_limiting_disk(),
            lock_waits: active.map(|it| it.writes.lock_waits.clone()).unwrap_or_default(),
        }
    }

    fn member_list(&self, core: Option<&Status>) -> Vec<MemberStatus> {
        if let Stage::Forming(_) = self.local.stage {
            return self.local.start.replicas.iter().map(|(id, peer)| self.member(*id, peer)).collect();
        }
        let members = self.local.configuration().into_iter().flat_map(|it| &it.members).map(|(id, member)| {
            let known = self.member(*id, &member.peer);
            let Some(core) = core else { return known };
            // Followers acknowledge entries to the leader more often than they gossip.
            let acknowledged = core.peers.get(id).map(|peer| peer.applied).filter(|slot| *slot > Slot::ZERO);
            let applied = known.applied.max(acknowledged);
            MemberStatus { votes: member.votes, replaces: member.replaces, disk: Some(member.disk), applied, ..known }
        });
        members.collect()
    }

    fn member(&self, id: ReplicaId, peer: &str) -> MemberStatus {
        MemberStatus {
            id,
            peer: peer.to_owned(),
            disk: None,
            votes: !self.local.is_reader(id),
            is_reader: self.local.is_reader(id),
            replaces: None,
            missing_files: self.local.about_member(id).and_then(|about| about.missing_files),
            applied: self.local.peers.applied(id),
            has_unserved: self.local.about_member(id).and_then(|about| about.unserved).is_some_and(|hash| hash != 0),
            reachable: self.local.is_reachable(id),
            link: self.local.links.link_error(id, self.local.unavailable().is_none(), self.local.now.ticks),
            stalled: self.local.stall_of(id).map(|stall| stall.slot),
            failed: self.local.failed_on(id).iter().map(|entry| entry.slot).collect(),
            accounts_changed: self.local.peers.get(id).map_or(Slot::ZERO, |peer| peer.accounts_changed),
            is_disk_full: self.local.is_disk_full(id),
            sqlite: self.local.upgrade.status_of(id),
        }
    }
}
