//! Disks that come and go at fixed addresses, and the cluster's automatic healing.
//!
//! Messages reach only the disk that is [attached](Presence::Attached) at an address. A fresh disk has no ID and runs
//! no driver: it sends join requests until a member lists it. No disk is ever destroyed, so any of them can come back.
//! A majority may be missing at once; the operator then brings old disks back until there is a quorum again.
//!
//! [`healing`](super::healing) checks the resulting membership changes.

use d3b::{DiskId, ReplicaId, Ticket};
use d3b_driver::{DialFailure, DiskState, Event, JoinRequest, MemberRequest, MemberStatus, Phase, bootstrap_target};
use d3b_paxos::types::Ticks;

use super::machine::Machine;
use super::node::{Node, SimProcess};
use super::oracle::{Violation, ensure};
use super::world::{SimEvent, World, address};

/// Mean interval at which fresh disks retry and the operator checks the hosts.
const POLL_US: u64 = 150_000;
/// Faults add no more disks than this, because every disk slows down the run.
const VOLUMES_MAX: usize = 24;

/// An address, identified by the ID of the first replica that had it.
type Host = ReplicaId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The disk's address leads to its process.
    Attached,
    /// The process runs and can send until the given time, but its address leads to another disk.
    Zombie { until: u64 },
    /// No process runs on the disk.
    Detached,
}

#[derive(Debug, Clone, Copy)]
struct Volume {
    disk: DiskId,
    host: Host,
    /// The ID that the disk's process uses, or `None` while it is asking for one.
    id: Option<ReplicaId>,
    presence: Presence,
    /// Whether a member has responded to the current process.
    has_seen_cluster: bool,
}

/// Every disk of a run. Empty unless the scenario [swaps disks](crate::scenario::Scenario::swaps_disks).
#[derive(Debug, Default)]
pub struct Volumes {
    all: Vec<Volume>,
    hosts: Vec<Host>,
    /// The host of the latest fault. Faults prefer it, so that they interrupt a replacement.
    last_host: Option<Host>,
    /// The operator does not restore a lost quorum before this time.
    outage_until: u64,
    last_ticket: u64,
}

/// Moves disks between addresses, and acts for fresh disks and the operator.
pub(super) struct Hosts<'a, M: Machine> {
    world: &'a mut World<M>,
}

impl<'a, M: Machine> Hosts<'a, M> {
    pub(super) fn of(world: &'a mut World<M>) -> Hosts<'a, M> {
        Hosts { world }
    }

    /// Registers the founders' disks, and a fresh disk at every additional address.
    pub(super) fn attach_disks(&mut self) {
        for node in self.world.nodes.values() {
            self.world.volumes.hosts.push(node.id);
            self.world.volumes.all.push(Volume {
                disk: node.disk.id,
                host: node.id,
                id: Some(node.id),
                presence: Presence::Attached,
                has_seen_cluster: true,
            });
        }
        let founders = self.world.scenario.replicas + self.world.scenario.readers;
        for host in (1..=self.world.scenario.joiners).map(|number| ReplicaId(founders + number)) {
            self.world.volumes.hosts.push(host);
            self.attach_fresh_disk(host);
        }
        self.world.after(0, SimEvent::Hosts);
    }

    /// Reports connection attempts to the driver. As in production, one that reaches another disk also counts as a
    /// connection reset.
    pub(super) fn dial(&mut self, from: ReplicaId, peer: ReplicaId) {
        let is_running = self.world.nodes.get(&peer).is_some_and(|node| node.process.is_some());
        let connects = is_running && self.world.network.is_up((from, peer), self.world.time);
        let time = self.world.time;
        let node = self.world.node(from);
        let start = node.starts;
        if !node.process.as_mut().is_some_and(|process| process.contacts.dials(peer, connects, time)) {
            return;
        }
        let failure =
            (!connects).then(|| DialFailure { reason: "the connection failed".to_owned(), is_duplicate: false });
        let event = Event::Dialed { peer, address: String::new(), failure };
        self.world.after(0, SimEvent::Late { at: from, start, event });
        if !self.world.network.is_addressable(peer) {
            self.world.after(0, SimEvent::Reset { at: from, peer });
        }
    }

    // Faults.

    /// Replaces the disk at one address with a fresh one.
    pub(super) fn replace_disk(&mut self, duration: u64) -> Result<bool, Violation> {
        if self.world.volumes.all.len() >= VOLUMES_MAX {
            return Ok(false);
        }
        let host = self.pick_host();
        self.vacate(host, duration)?;
        self.attach_fresh_disk(host);
        Ok(true)
    }

    /// Replaces a majority of the disks, or all but one, with fresh ones.
    pub(super) fn replace_majority(&mut self, duration: u64) -> Result<bool, Violation> {
        let mut hosts = self.world.volumes.hosts.clone();
        if self.world.volumes.all.len() + hosts.len() > VOLUMES_MAX {
            return Ok(false);
        }
        let count = hosts.len() as u64;
        for _ in 0..self.world.random.between(count / 2 + 1, count - 1) {
            let host = *self.world.random.pick(&hosts);
            hosts.retain(|other| *other != host);
            self.vacate(host, duration)?;
            self.attach_fresh_disk(host);
        }
        Ok(true)
    }

    /// Brings back a detached disk, either at its address or as a zombie.
    pub(super) fn return_disk(&mut self, duration: u64) -> Result<bool, Violation> {
        let host = self.pick_host();
        let away = self.volumes_where(|volume| volume.host == host && volume.presence != Presence::Attached);
        if away.is_empty() {
            return Ok(false);
        }
        let index = *self.world.random.pick(&away);
        if self.world.random.percent(60) {
            self.reattach(index, duration)?;
        } else {
            self.set_presence(index, Presence::Zombie { until: self.world.time + 2 * duration })?;
        }
        Ok(true)
    }

    fn pick_host(&mut self) -> Host {
        let any = *self.world.random.pick(&self.world.volumes.hosts);
        let host = self.world.volumes.last_host.filter(|_| self.world.random.percent(60)).unwrap_or(any);
        *self.world.volumes.last_host.insert(host)
    }

    /// Takes an address away from its disk, whose process sometimes keeps running.
    fn vacate(&mut self, host: Host, duration: u64) -> Result<(), Violation> {
        self.world.volumes.outage_until = self.world.time + duration;
        let survives = self.world.faults_enabled && self.world.random.percent(30);
        let presence =
            if survives { Presence::Zombie { until: self.world.time + 2 * duration } } else { Presence::Detached };
        self.set_presence(self.attached_at(host), presence)
    }

    fn reattach(&mut self, index: usize, duration: u64) -> Result<(), Violation> {
        self.vacate(self.world.volumes.all[index].host, duration)?;
        self.set_presence(index, Presence::Attached)
    }

    fn attach_fresh_disk(&mut self, host: Host) {
        let disk =
            DiskId((u128::from(self.world.random.word()) << 64 | u128::from(self.world.random.word())).to_le_bytes());
        let disk = if self.is_reader_host(host) { disk.for_reader() } else { disk };
        self.world.note(2_100, |_| format!("*** fresh disk {disk} at {}", address(host)));
        self.world.volumes.all.push(Volume {
            disk,
            host,
            id: None,
            presence: Presence::Attached,
            has_seen_cluster: false,
        });
    }

    fn set_presence(&mut self, index: usize, presence: Presence) -> Result<(), Violation> {
        let volume = &mut self.world.volumes.all[index];
        volume.presence = presence;
        volume.has_seen_cluster &= presence != Presence::Detached;
        let Volume { disk, host, id, .. } = *volume;
        self.world.note(2_101, |_| format!("*** disk {disk} ({id:?}) at {} is {presence:?}", address(host)));
        let Some(id) = id else { return Ok(()) };
        self.world.network.set_addressable(id, presence == Presence::Attached);
        self.world.node(id).stopped = presence == Presence::Detached;
        if presence == Presence::Detached {
            return self.world.crash(id, true);
        }
        self.world.after(0, SimEvent::Start { at: id });
        Ok(())
    }

    // Fresh disks and the operator.

    /// Runs one step of every fresh disk and of the operator, and schedules the next.
    pub(super) fn poll(&mut self) -> Result<(), Violation> {
        let delay = self.world.random.around(POLL_US);
        self.world.after(delay, SimEvent::Hosts);
        for index in 0..self.world.volumes.all.len() {
            let Volume { id, presence, .. } = self.world.volumes.all[index];
            match (presence, id) {
                (Presence::Detached, _) => {}
                (Presence::Zombie { until }, _) if until <= self.world.time => {
                    self.set_presence(index, Presence::Detached)?
                }
                (_, None) => self.ask_for_id(index)?,
                (_, Some(id)) => self.rejoin_if_needed(index, id)?,
            }
        }
        self.restore_quorum()?;
        self.run_init()
    }

    /// Contacts a random address. Takes the ID that its member lists for this disk, or else asks to join.
    fn ask_for_id(&mut self, index: usize) -> Result<(), Violation> {
        let Volume { disk, host, .. } = self.world.volumes.all[index];
        let seed = *self.world.random.pick(&self.world.volumes.hosts);
        let Some(member) = self.world.volumes.all[self.attached_at(seed)].id else { return Ok(()) };
        let node = &self.world.nodes[&member];
        let Some(process) = node.process.as_ref().filter(|process| !process.paused) else { return Ok(()) };
        let status = process.driver.status();
        if status.cluster.is_none() {
            return Ok(());
        }
        let deadline = Ticks(node.now(self.world.time).ticks.0 + 2_000);
        self.world.volumes.all[index].has_seen_cluster = true;
        if let Some(listed) = status.members.iter().find(|listed| listed.disk == Some(disk)) {
            return self.take_id(index, listed.id, &status.members);
        }
        // Founders are configured with their original ID, and ask for it again after losing their disk.
        let id = Some(host).filter(|host| host.0 <= self.world.scenario.replicas && self.world.scenario.joiners == 0);
        let request = MemberRequest::Join(JoinRequest { disk, peer: address(host), id });
        self.world.volumes.last_ticket += 1;
        let ticket = Ticket(1 << 61 | self.world.volumes.last_ticket);
        let event = Event::MemberRequest { ticket, request, deadline };
        let start = self.world.nodes[&member].starts;
        let delay = self.world.network.delay();
        self.world.after(delay, SimEvent::Late { at: member, start, event });
        Ok(())
    }

    fn take_id(&mut self, index: usize, id: ReplicaId, members: &[MemberStatus]) -> Result<(), Violation> {
        let Volume { disk, presence, .. } = self.world.volumes.all[index];
        let seed_peers = members.iter().map(|member| (member.id, member.peer.clone())).collect();
        let execution = self.world.nodes.values().map(|node| node.execution).max().unwrap_or(1);
        let node = self.world.nodes.entry(id).or_insert_with(|| Node { joins: true, execution, ..Node::new(id, disk) });
        ensure!(node.disk.id == disk, "ID {id} was given to two disks");
        node.seed_peers = seed_peers;
        self.world.volumes.all[index].id = Some(id);
        self.set_presence(index, presence)?;
        self.world.start(id)
    }

    /// A disk without a stored configuration asks for an ID again after its process exits, or if it cannot join with
    /// the one it has. A removed member's disk is moved aside.
    fn rejoin_if_needed(&mut self, index: usize, id: ReplicaId) -> Result<(), Violation> {
        let Volume { host, presence, .. } = self.world.volumes.all[index];
        let node = &self.world.nodes[&id];
        let stored = node.disk.log.get().configuration();
        let known: Vec<ReplicaId> = match &stored {
            Some(stored) => stored.members.keys().copied().collect(),
            None => node.seed_peers.keys().copied().collect(),
        };
        // If every member that it knows is gone, only a timeout or the operator can tell that it was removed.
        let is_stranded = !known.into_iter().any(|other| other != id && self.is_attached_member(other));
        let is_removed = !self.world.oracle.core.last_configuration().members.contains_key(&id);
        let is_evicted = |process: &SimProcess<M>| matches!(process.driver.status().phase, Phase::Evicted { .. });
        let gives_up = is_removed && (is_stranded || node.process.as_ref().is_some_and(is_evicted));
        if stored.is_none() && (gives_up || node.process.is_none()) {
            self.set_presence(index, Presence::Detached)?;
            self.world.volumes.all[index] = Volume { id: None, presence, ..self.world.volumes.all[index] };
        } else if gives_up && presence == Presence::Attached && self.world.random.percent(20) {
            self.set_presence(index, Presence::Detached)?;
            self.attach_fresh_disk(host);
        }
        Ok(())
    }

    /// Brings back one old disk if the attached ones are not a quorum. Until a majority has adopted the latest
    /// configuration, the previous one needs a quorum too.
    fn restore_quorum(&mut self) -> Result<(), Violation> {
        if self.world.time < self.world.volumes.outage_until {
            return Ok(());
        }
        let away = self.world.nodes.keys().copied().filter(|id| !self.world.network.is_addressable(*id)).collect();
        let needed =
            self.world.oracle.core.configurations().rev().take(if self.world.is_adopted(&away) { 1 } else { 2 });
        let mut missing = Vec::new();
        for configuration in needed {
            let is_attached = |volume: &Volume| volume.presence == Presence::Attached;
            let disks: Vec<DiskId> = configuration.voters().map(|id| configuration.members[&id].disk).collect();
            let absent = self.volumes_where(|volume| disks.contains(&volume.disk) && !is_attached(volume));
            if disks.len() - absent.len() < configuration.majority() {
                missing = absent;
                break;
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let index = *self.world.random.pick(&missing);
        self.reattach(index, 0)
    }

    /// Runs `d3bd init` again, which must change nothing while any address has a disk of the cluster.
    fn run_init(&mut self) -> Result<(), Violation> {
        let mut reports = Vec::new();
        let mut has_cluster = false;
        for host in &self.world.volumes.hosts {
            let volume = self.world.volumes.all[self.attached_at(*host)];
            let node = volume.id.map(|id| &self.world.nodes[&id]);
            has_cluster |= node.is_some_and(|node| node.disk.log.get().configuration().is_some());
            reports.push(if self.world.random.percent(10) || node.is_some_and(|node| !node.is_awake()) {
                DiskState::Unknown
            } else if node.is_some() || volume.has_seen_cluster {
                DiskState::InCluster
            } else {
                DiskState::Empty(volume.disk)
            });
        }
        ensure!(!has_cluster || bootstrap_target(&reports).is_none(), "init formed a second cluster from {reports:?}");
        Ok(())
    }

    /// Whether the only members are the attached disks, each in its final role.
    pub(super) fn is_healed(&self) -> bool {
        let last = self.world.oracle.core.last_configuration();
        let is_ready = |id: &ReplicaId| self.is_attached_member(*id) && (last.votes(*id) || last.is_reader(*id));
        last.members.len() == self.world.volumes.hosts.len() && last.members.keys().all(is_ready)
    }

    fn is_attached_member(&self, id: ReplicaId) -> bool {
        let is_member = self.world.oracle.core.last_configuration().members.contains_key(&id);
        is_member && self.world.nodes.contains_key(&id) && self.world.network.is_addressable(id)
    }

    fn is_reader_host(&self, host: Host) -> bool {
        (self.world.scenario.replicas + 1..=self.world.scenario.replicas + self.world.scenario.readers)
            .contains(&host.0)
    }

    fn attached_at(&self, host: Host) -> usize {
        let is_attached = |volume: &Volume| volume.host == host && volume.presence == Presence::Attached;
        self.world.volumes.all.iter().position(is_attached).expect("every address has a disk")
    }

    fn volumes_where(&self, matches: impl Fn(&Volume) -> bool) -> Vec<usize> {
        (0..self.world.volumes.all.len()).filter(|index| matches(&self.world.volumes.all[*index])).collect()
    }
}
