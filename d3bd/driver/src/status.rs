//! The driver's status, for operators and for the parts of the daemon around the driver.

use std::collections::BTreeSet;

use d3b::api::LinkProblem;
use d3b::{ClusterId, DatabaseId, DiskId, ReplicaId, Slot, SqliteVersion};
use d3b_paxos::types::{Ballot, Configuration, Epoch, LogTime, Ticks, Voided};
use d3b_paxos::{Role, Storage};

use super::{CatchUp, Divergence, Driver, SETTLED_MAX, Stage, missing};
use crate::DurabilityProof;
use crate::active::Active;
use crate::event::waiting_for;
use crate::health::disk_space::DiskRoom;
use crate::health::quarantine::Quarantine;
use crate::message::Standing;

/// Whether a replica takes part, and in which role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// It waits until it has met every founding member.
    Forming {
        /// The founding members that it has not met yet.
        missing: Vec<ReplicaId>,
    },
    /// It takes part as a follower.
    Follower,
    /// It campaigns to become the leader.
    Candidate,
    /// It leads.
    Leader,
    /// Its disk belongs to no member, so it never votes.
    Evicted { reason: String },
    /// It holds other data than the majority, and neither votes nor answers until it is rebuilt.
    Quarantined { reason: String },
}

impl Phase {
    /// The name of the phase in the API.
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

/// One member as this replica sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: ReplicaId,
    /// The address at which peers reach it.
    pub peer: String,
    /// Its disk; `None` while the cluster is being formed.
    pub disk: Option<DiskId>,
    /// Whether it votes. If not, it is a learner or a reader.
    pub votes: bool,
    /// Whether it never votes.
    pub is_reader: bool,
    /// The member that it replaces: the leader removes that member when this one votes and has all files.
    pub replaces: Option<ReplicaId>,
    /// How many files it has yet to fetch; `None` if it has not said so.
    pub missing_files: Option<u64>,
    /// The last slot that it has applied, as far as this replica knows.
    pub applied: Option<Slot>,
    /// How many databases are known to be the same there and here. There may be more.
    pub compared: usize,
    /// Whether a message from it has come lately, and this replica can connect to it.
    pub reachable: bool,
    pub link: Option<LinkProblem>,
    /// The slot at which it is stalled: the entry there killed its processes, and it does not apply that entry.
    pub stalled: Option<Slot>,
    /// The slots of entries that it repeatedly fails to apply. Only their databases are out of service there.
    pub failed: Vec<Slot>,
    /// The last change of accounts or tokens that it is known to have applied.
    pub accounts_changed: Slot,
    /// Whether writes are refused there or wait, because its disk is full.
    pub is_disk_full: bool,
    /// `None` if it has said nothing lately.
    pub sqlite: Option<Standing>,
}

impl MemberStatus {
    /// The name of its role in the API.
    #[must_use]
    pub fn role(&self) -> &'static str {
        match (self.votes, self.is_reader) {
            (true, _) => "voter",
            (false, true) => "reader",
            (false, false) => "learner",
        }
    }
}

/// The status of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriverStatus {
    pub phase: Phase,
    /// The id of the cluster; `None` until it is formed.
    pub cluster: Option<ClusterId>,
    /// The configuration's epoch.
    pub epoch: Epoch,
    /// The slot in which the configuration was chosen.
    pub configured_at: Slot,
    /// The lowest id that no member ever had.
    pub next_id: ReplicaId,
    /// The execution version that entries are stamped with.
    pub execution: u32,
    /// The release of SQLite that counts.
    pub release: SqliteVersion,
    pub sqlite: Standing,
    /// Whether it compares its databases with those of a witness, to become one.
    pub is_comparing: bool,
    /// The voided entries, which every replica refuses instead of executing them.
    pub voided: Voided,
    pub disk: DiskId,
    /// The snapshot that it waits for, or fetches.
    pub catch_up: Option<CatchUp>,
    /// The leader that it knows.
    pub leader: Option<ReplicaId>,
    /// The highest ballot that it has promised.
    pub ballot: Ballot,
    /// The end of the contiguous chosen slots, as far as it knows.
    pub commit: Slot,
    /// The last slot that it has applied.
    pub applied: Slot,
    /// The last slot of its log. On a leader, the last slot that it has proposed: after it there may be entries that
    /// earlier leaders left.
    pub last: Slot,
    /// The first slot of its log.
    pub base: Slot,
    /// What the leader said last of log time, and when; `None` until it has heard a leader.
    pub log_time: Option<(LogTime, Ticks)>,
    /// When it last heard from the leader. On the leader itself, when it last had a majority.
    pub leader_heard_at: Option<Ticks>,
    /// When this replica was last settled: in touch with a leader, with everything in its log that the leader knew to
    /// be chosen, and with a log that writes without delay. Only a settled replica may conclude that no entry names a
    /// file. On a replica that is cut off, waits for a snapshot, or has a disk that hangs, such an entry may still be
    /// on its way.
    pub settled_at: Option<Ticks>,
    /// Whether enough members know of this replica's start. Until then it does not vote.
    pub start_known: bool,
    pub members: Vec<MemberStatus>,
    /// The databases that differ from those of a peer.
    pub divergences: Vec<Divergence>,
    /// Those of them for which no majority of voters is known to agree with this replica. Copies of them cannot be trusted.
    pub disputed: BTreeSet<DatabaseId>,
    /// Increases whenever this process finds a divergence or a database returns to service. An earlier copy may be corrupt.
    pub incidents: u64,
    /// The slot at which this replica is stalled: the entry there killed its processes, and it does not apply that
    /// entry.
    pub stalled: Option<Slot>,
    /// The disk that limits the writes of this replica's clients, and its replica.
    pub least_room: Option<(ReplicaId, DiskRoom)>,
}

impl DriverStatus {
    fn set_configuration(&mut self, configuration: &Configuration) {
        self.cluster = Some(configuration.cluster);
        self.epoch = configuration.epoch;
        self.configured_at = configuration.slot;
        self.next_id = configuration.next_id;
        self.execution = configuration.execution;
        self.release = configuration.sqlite.release;
        self.voided = configuration.voided.clone();
    }

    /// The part of the status whose changes are reported at once.
    #[must_use]
    pub fn outline(&self) -> Outline {
        let DriverStatus { leader, ballot, epoch, start_known, .. } = *self;
        Outline {
            phase: self.phase.name(),
            leader,
            ballot,
            epoch,
            start_known,
            takes_requests: self.sqlite.takes_requests(),
        }
    }

    /// The other members, with those first that can be reached: asking one that does not answer costs a time-out. Readers
    /// may be far away, so they come after the voters, and only if they can be reached.
    #[must_use]
    pub fn others(&self, than: ReplicaId) -> Vec<ReplicaId> {
        let mut others: Vec<&MemberStatus> = self.members.iter().filter(|member| member.id != than).collect();
        others.retain(|member| member.reachable || !member.is_reader);
        others.sort_by_key(|member| (!member.reachable, member.is_reader));
        others.into_iter().map(|member| member.id).collect()
    }

    /// Whether a replica has the role that it will keep: it is a voter or a reader.
    #[must_use]
    pub fn has_its_role(&self, id: ReplicaId) -> bool {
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
}

/// The part of the status whose changes are reported at once, because other parts of the daemon wait for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outline {
    phase: &'static str,
    leader: Option<ReplicaId>,
    ballot: Ballot,
    epoch: Epoch,
    start_known: bool,
    takes_requests: bool,
}

/// Work that is under way, and for whose end a new event may have to wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pending {
    /// The log is writing a batch. New records go into the next batch.
    pub log: bool,
    /// The core is asked for a read index. New reads share the next question.
    pub round: bool,
}

/// How many requests and messages the driver keeps. Each number is bounded, and all are zero when no client waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Writes of this replica's clients.
    pub writes: usize,
    /// Reads of this replica's clients.
    pub reads: usize,
    /// Proposals that the core has not answered yet, and writes that are held back, with those of peers.
    pub proposals: usize,
    /// Blobs that are offered to peers.
    pub offers: usize,
    /// Transactions that have a turn or wait for it.
    pub turns: usize,
    /// Requests to change the members or the leader.
    pub members: usize,
    /// Batches of the log with messages that must wait until the batch is durable.
    pub batches: usize,
}

impl<S: Storage> Active<S> {
    fn load(&self) -> Load {
        let (held, turns) = self.turns.len();
        Load {
            writes: self.writes.len(),
            reads: self.reads.len(),
            proposals: self.proposals.len() + held,
            offers: self.offers.len(),
            turns: turns + self.turn_requests.len(),
            members: 0,
            batches: self.dependent.len(),
        }
    }

    fn pending(&self) -> Pending {
        Pending { log: self.writing_since.is_some(), round: self.reads.is_asked() }
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    #[must_use]
    pub fn load(&self) -> Load {
        let load = self.local.stage.as_active().map(Active::load).unwrap_or_default();
        Load { members: self.members.len(), ..load }
    }

    #[must_use]
    pub fn pending(&self) -> Pending {
        self.local.stage.as_active().map(Active::pending).unwrap_or_default()
    }

    /// The outline of [`Driver::status`], at less cost.
    #[must_use]
    pub fn outline(&self) -> Outline {
        let ballot = self.local.start.promised;
        let start_known = !self.starts.is_waiting();
        let takes_requests = self.local.releases.standing().takes_requests();
        let fixed = |phase| Outline { phase, leader: None, ballot, epoch: Epoch(0), start_known, takes_requests };
        match &self.local.stage {
            Stage::Active(active) => Outline {
                phase: if active.removed.is_some() { "evicted" } else { phase(active.core.role()).name() },
                leader: active.core.leader(),
                ballot: active.core.promised(),
                epoch: active.core.configuration().epoch,
                start_known,
                takes_requests,
            },
            Stage::Forming(_) | Stage::Adopting => fixed("forming"),
            Stage::Evicted(_) => fixed("evicted"),
            Stage::Quarantined(quarantine) => Outline { epoch: quarantine.configuration.epoch, ..fixed("quarantined") },
        }
    }

    /// The end of the chosen slots that are known here, and the last applied slot.
    #[must_use]
    pub fn progress(&self) -> (Slot, Slot) {
        (self.local.core().map_or(self.local.applied, |core| core.commit()), self.local.applied)
    }

    #[must_use]
    pub fn status(&self) -> DriverStatus {
        let mut status = DriverStatus {
            phase: Phase::Forming { missing: Vec::new() },
            cluster: None,
            epoch: Epoch(0),
            configured_at: Slot::ZERO,
            next_id: ReplicaId(0),
            execution: self.local.start.execution,
            release: self.local.start.sqlite,
            sqlite: self.local.releases.standing(),
            is_comparing: self.local.core().is_some_and(|core| self.local.releases.is_comparing(core.configuration())),
            voided: Voided::default(),
            disk: self.local.start.settings.disk,
            catch_up: self.catch_up.clone(),
            leader: None,
            ballot: self.local.start.promised,
            commit: self.local.applied,
            applied: self.local.applied,
            last: self.local.start.last,
            base: self.local.start.base,
            log_time: None,
            leader_heard_at: None,
            settled_at: None,
            start_known: !self.starts.is_waiting(),
            members: Vec::new(),
            divergences: self.fingerprints.divergences(),
            disputed: self.local.core().map_or_else(BTreeSet::new, |core| {
                self.fingerprints.disputed(self.local.me(), &core.configuration().voters().collect::<Vec<_>>())
            }),
            incidents: self.fingerprints.incidents,
            stalled: self.local.stalled().map(|stall| stall.slot),
            least_room: self.local.room_for_clients(),
        };
        match &self.local.stage {
            Stage::Active(active) => self.add_active(active, &mut status),
            Stage::Forming(formation) => {
                status.phase = Phase::Forming { missing: missing(formation) };
                let members = self.local.start.replicas.iter().map(|(id, peer)| self.member(*id, peer));
                status.members = members.collect();
            }
            Stage::Adopting => {}
            Stage::Evicted(reason) => status.phase = Phase::Evicted { reason: reason.clone() },
            Stage::Quarantined(quarantine) => {
                let Quarantine { reason, configuration, base: _ } = &**quarantine;
                status.phase = Phase::Quarantined { reason: reason.clone() };
                status.set_configuration(configuration);
                let members = configuration.members.iter().map(|(id, member)| self.member(*id, &member.peer));
                status.members = members.collect();
            }
        }
        status
    }

    fn add_active(&self, active: &Active<S>, status: &mut DriverStatus) {
        let core = active.core.status();
        status.phase = phase(core.role);
        status.log_time = active.core.log_time();
        status.leader_heard_at = active.leadership.heard_at;
        status.settled_at = active.leadership.settled_at;
        let configuration = active.core.configuration();
        status.set_configuration(configuration);
        if let Some(reason) = &active.removed {
            status.phase = Phase::Evicted { reason: reason.clone() };
        }
        status.leader = core.leader;
        status.ballot = core.promised;
        status.commit = core.commit;
        status.last = core.last;
        status.base = core.base;
        let members = configuration.members.iter().map(|(id, member)| {
            let votes = member.votes;
            let replaces = member.replaces;
            let disk = Some(member.disk);
            let member = MemberStatus { votes, replaces, disk, ..self.member(*id, &member.peer) };
            // Followers acknowledge to the leader more often than they gossip.
            let acknowledged = core.peers.get(id).map(|peer| peer.applied).filter(|slot| *slot > Slot::ZERO);
            MemberStatus { applied: member.applied.max(acknowledged), ..member }
        });
        status.members = members.collect();
    }

    fn member(&self, id: ReplicaId, peer: &str) -> MemberStatus {
        let about = if id == self.local.me() {
            self.local.disks.missing_files
        } else {
            self.local.peers.about(id).and_then(|it| it.missing_files)
        };
        MemberStatus {
            id,
            peer: peer.to_owned(),
            disk: None,
            votes: !self.local.is_reader(id),
            is_reader: self.local.is_reader(id),
            replaces: None,
            missing_files: about,
            applied: self.local.peers.applied(id),
            compared: self.fingerprints.agreed(id),
            reachable: self.local.is_reachable(id),
            link: self.local.links.problem(id, self.local.unavailable().is_none(), self.local.now.ticks),
            stalled: self.local.stall_of(id).map(|stall| stall.slot),
            failed: self.local.failed_on(id).iter().map(|entry| entry.slot).collect(),
            accounts_changed: self.local.peers.get(id).map_or(Slot::ZERO, |peer| peer.accounts_changed),
            is_disk_full: self.local.is_disk_full(id),
            sqlite: self.local.releases.standing_of(id),
        }
    }
}

fn phase(role: Role) -> Phase {
    match role {
        Role::Follower => Phase::Follower,
        Role::PreCandidate | Role::Candidate => Phase::Candidate,
        Role::Leader => Phase::Leader,
    }
}

impl DriverStatus {
    /// The replica's state in a sentence.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut text = match &self.phase {
            Phase::Forming { missing } => waiting_for(missing),
            Phase::Follower => match self.leader {
                Some(leader) => format!("follows replica {leader}"),
                None => "has no leader".to_owned(),
            },
            Phase::Candidate => "campaigns".to_owned(),
            Phase::Leader => "leads".to_owned(),
            Phase::Evicted { reason } => format!("takes no part: {reason}"),
            Phase::Quarantined { reason } => format!("is quarantined: {reason}"),
        };
        if let Some(slot) = self.stalled {
            text.push_str(&format!("; is stalled at slot {slot}"));
        }
        if !self.sqlite.is_witness {
            text.push_str("; relays requests while SQLite is being updated");
        }
        if let Some(catch_up) = &self.catch_up {
            text.push_str(&format!("; {}", catch_up.to_api()));
        }
        for link in self.members.iter().filter(|member| !member.is_reader).filter_map(|member| member.link.as_ref()) {
            text.push_str(&format!("; {}", link.problem));
        }
        text
    }
}
