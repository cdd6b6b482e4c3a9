//! A cluster of production drivers on simulated disks, into whose network a test can inject arbitrary messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use d3b::{DiskId, ReplicaId, Slot, Ticket};
use d3b_driver::{ApplyReport, Driver, Effect, Event, PeerMessage, Phase, Repair, Start, WriteRequest};
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Configuration, Now, Payload, Ticks};
use d3b_paxos::{PersistBatch, Storage as _};
use d3b_sim::SimDriver;
use d3b_sim::disk::{Disk, Written};
use d3b_sim::paxos::{CLOCK_MS, disk_of, founding, settings};
use d3b_tests::rng::Random;

use super::forge::{Forge, Sent};

/// The configured limit on in-flight entry bytes per peer.
pub const INFLIGHT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of effects per event.
const EFFECTS_MAX: usize = 200;
/// Maximum number of messages in flight. Further messages are dropped.
const NETWORK_MAX: usize = 2_000;

pub struct DriverNode {
    pub driver: SimDriver,
    disk: Disk,
    writing: Option<PersistBatch>,
    /// Whether disk writes hang forever.
    pub is_stuck: bool,
    /// The applied commands by slot.
    pub applied: BTreeMap<Slot, Bytes>,
    applied_upto: Slot,
}

pub struct DriverCluster {
    pub nodes: BTreeMap<ReplicaId, DriverNode>,
    /// The founding configuration.
    pub configuration: Configuration,
    pub random: Random,
    pub forge: Forge,
    ticks: u64,
    network: Vec<Sent>,
    next_ticket: u64,
}

impl DriverCluster {
    /// Creates three replicas, either already formed into a cluster or about to bootstrap.
    pub fn new(seed: u64, is_formed: bool) -> DriverCluster {
        let configuration = founding(3);
        let mut random = Random::new(seed);
        let forge = Forge::new(random.word(), configuration.clone());
        let mut cluster = DriverCluster {
            nodes: BTreeMap::new(),
            configuration,
            random,
            forge,
            ticks: 0,
            network: Vec::new(),
            next_ticket: 0,
        };
        for id in (1..=3).map(ReplicaId) {
            let node = cluster.node(id, disk_of(id), is_formed);
            cluster.nodes.insert(id, node);
        }
        for id in cluster.ids() {
            cluster.settle(id);
        }
        cluster
    }

    fn node(&mut self, id: ReplicaId, disk: DiskId, is_formed: bool) -> DriverNode {
        let settings = settings(id, disk, self.random.word());
        let replicas = self.configuration.members.iter().map(|(id, member)| (*id, member.peer.clone())).collect();
        let disk = Disk::blank(disk);
        let start = Start {
            settings,
            execution: 1,
            sqlite: d3b::SqliteVersion::FIRST,
            upgrade_marker: d3b_driver::UpgradeMarker::FIRST,
            joins: false,
            repair: Repair::default(),
            replicas,
            configuration: is_formed.then(|| self.configuration.clone()),
            commit_durable: Slot::ZERO,
            promised: disk.log.get().promised(),
            base: Slot(1),
            last: Slot::ZERO,
            applied: Slot::ZERO,
            durable: Slot::ZERO,
            starts: Starts::default(),
            start_lifetime: Ticks(10_000),
            stall: None,
        };
        let driver = Driver::new(start, disk.log.clone(), self.now()).expect("failed to read empty log");
        let applied = BTreeMap::new();
        DriverNode { driver, disk, writing: None, is_stuck: false, applied, applied_upto: Slot::ZERO }
    }

    /// Restarts a replica on a disk that is not in the configuration.
    pub fn make_evicted(&mut self, id: ReplicaId) {
        let node = self.node(id, DiskId([0xee; 16]), true);
        self.nodes.insert(id, node);
        self.settle(id);
        assert!(matches!(self.phase(id), Phase::Evicted { .. }));
    }

    /// Removes a replica and the messages addressed to it, and resets its peers' connections.
    pub fn remove(&mut self, gone: ReplicaId) {
        self.nodes.remove(&gone);
        self.network.retain(|sent| sent.to != gone);
        for id in self.ids() {
            self.event(id, Event::ConnectionReset(gone));
        }
    }

    pub fn ids(&self) -> Vec<ReplicaId> {
        self.nodes.keys().copied().collect()
    }

    pub fn phase(&self, id: ReplicaId) -> Phase {
        self.nodes[&id].driver.status().phase
    }

    fn now(&self) -> Now {
        Now { ticks: Ticks(self.ticks), clock_ms: CLOCK_MS + self.ticks }
    }

    /// Passes an event to a replica and executes the resulting effects.
    pub fn event(&mut self, id: ReplicaId, event: Event<Written>) {
        self.handle(id, event);
        self.settle(id);
    }

    fn handle(&mut self, id: ReplicaId, event: Event<Written>) {
        let now = self.now();
        let handled = self.node_mut(id).driver.handle(now, event);
        handled.unwrap_or_else(|error| panic!("replica {id} must stop: {error}"));
    }

    fn node_mut(&mut self, id: ReplicaId) -> &mut DriverNode {
        self.nodes.get_mut(&id).expect("unknown replica ID")
    }

    /// Delivers a message over a connection authenticated as `from`.
    pub fn hear(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) {
        self.event(to, Event::Peer { from, message });
    }

    fn settle(&mut self, id: ReplicaId) {
        let now = self.now();
        let mut count = 0;
        loop {
            let decided = self.node_mut(id).driver.decide(now);
            let effects = decided.unwrap_or_else(|error| panic!("replica {id} must stop: {error}"));
            if effects.is_empty() {
                return;
            }
            count += effects.len();
            assert!(count < EFFECTS_MAX, "replica {id} returned {count} effects, including {effects:?}");
            for effect in effects {
                self.execute(id, effect);
            }
        }
    }

    fn execute(&mut self, id: ReplicaId, effect: Effect<Written>) {
        let node = self.node_mut(id);
        match effect {
            Effect::Persist(batch) => {
                assert!(node.writing.is_none(), "two batches in flight");
                node.writing = Some(batch);
            }
            Effect::PersistConfiguration(configuration) => {
                node.disk.log.get_mut().form(configuration.clone());
                self.handle(id, Event::ConfigurationPersisted(configuration));
            }
            Effect::PersistStarts(starts) => self.handle(id, Event::StartsPersisted(starts)),
            Effect::Send { to, message } => self.send(id, to, message),
            Effect::SendDependent { proof: _, messages } => {
                for (to, message) in messages {
                    self.send(id, to, message);
                }
            }
            Effect::Apply(d3b_driver::ApplyRange { slots: range, .. }) => {
                let first = *range.start();
                let last = *range.end();
                let records = node.disk.log.read(first, last, usize::MAX).expect("failed to read log");
                assert_eq!(records.len() as u64, last.0 + 1 - first.0, "applied slots must be on disk");
                assert_eq!(first, node.applied_upto.next(), "slots must be applied in order");
                for record in records {
                    if let Payload::Command(command) = record.entry.payload {
                        node.applied.insert(record.slot, command);
                    }
                }
                node.applied_upto = last;
                let report = ApplyReport {
                    applied: last,
                    executed: last,
                    own: Vec::new(),
                    fingerprints: Vec::new(),
                    finished: true,
                };
                self.handle(id, Event::Applied(report));
            }
            Effect::FetchBlob { .. }
            | Effect::CompactLog(_)
            | Effect::RestartWith(_)
            | Effect::WriteDone { .. }
            | Effect::ReadDone { .. }
            | Effect::Connect(_)
            | Effect::TakeSnapshot { .. }
            | Effect::FetchSnapshot { .. }
            | Effect::InstallSnapshot { .. }
            | Effect::PersistQuarantine(_)
            | Effect::PersistUpgradeMarker(_)
            | Effect::ReadChains { .. }
            | Effect::StopServing { .. }
            | Effect::RepairDatabase { .. }
            | Effect::Void(_)
            | Effect::Hold { .. }
            | Effect::ServeRemains { .. }
            | Effect::CheckDatabase { .. }
            | Effect::LockDone { .. }
            | Effect::MemberRequestDone { .. } => {}
        }
    }

    fn send(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) {
        let sent = Sent { from, to, message };
        // Connections never duplicate messages, and a duplicate Forward would execute a command twice.
        if !matches!(sent.message, PeerMessage::Forward { .. } | PeerMessage::ForwardReply { .. }) {
            self.forge.record(sent.clone());
        }
        if self.network.len() < NETWORK_MAX && self.nodes.contains_key(&to) {
            self.network.push(sent);
        }
    }

    /// Drops all in-flight messages and clears the forge's recorded ones.
    pub fn forget_network(&mut self) {
        self.network = Vec::new();
        self.forge.forget();
    }

    /// Delivers an in-flight message, usually the oldest.
    pub fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let span = if self.random.percent(80) { 1 } else { self.network.len().min(10) };
        let index = usize::try_from(self.random.below(span as u64)).expect("index fits in usize");
        let Sent { from, to, message } = self.network.remove(index);
        self.hear(from, to, message);
    }

    /// Persists the in-flight batch, unless the disk is stuck.
    pub fn sync(&mut self, id: ReplicaId) {
        let node = self.node_mut(id);
        if node.is_stuck {
            return;
        }
        if let Some(batch) = node.writing.take() {
            let written = node.disk.log.write(&batch);
            self.event(id, Event::Durable(written));
        }
    }

    /// Sends a client write to a replica.
    pub fn write(&mut self, at: ReplicaId, command: Bytes) {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        let deadline = Ticks(self.ticks + 5_000);
        self.event(
            at,
            Event::Write(WriteRequest {
                ticket,
                command,
                need: d3b_driver::Need::Write,
                blob: None,
                busy_until: Some(deadline),
                deadline,
                extension: Ticks(0),
            }),
        );
    }

    pub fn pass(&mut self, ticks: u64) {
        self.ticks += ticks;
        for id in self.ids() {
            self.settle(id);
        }
    }

    /// Advances time without faults.
    pub fn run_without_faults(&mut self, ticks: u64) {
        let end = self.ticks + ticks;
        while self.ticks < end {
            for _ in 0..500 {
                if self.network.is_empty() {
                    break;
                }
                self.deliver();
            }
            for id in self.ids() {
                self.sync(id);
            }
            self.pass(10);
        }
    }

    /// Performs one random step of normal operation.
    pub fn live(&mut self) {
        let ids = self.ids();
        let id = *self.random.pick(&ids);
        match self.random.below(10) {
            0..5 => self.deliver(),
            5..8 => self.sync(id),
            8 => {
                let ticks = self.random.below(40);
                self.pass(ticks);
            }
            _ => {
                let command = format!("command {} of {id}", self.next_ticket);
                self.write(id, Bytes::from(command));
            }
        }
        let status = self.nodes[&id].driver.status();
        self.forge.near = (status.ballot.round, status.last.0);
    }

    #[track_caller]
    pub fn check_progress(&mut self, what: &str) {
        if let Err(states) = self.progress() {
            panic!("{what}: {states}");
        }
    }

    /// Waits until a majority applies a new command. After a bounded time, fails with the state of each replica.
    pub fn progress(&mut self) -> Result<(), String> {
        for attempt in 0..20 {
            let command = Bytes::from(format!("progress {attempt}"));
            for id in self.ids() {
                self.write(id, command.clone());
            }
            self.run_without_faults(2_000);
            let has = |node: &&DriverNode| node.applied.values().any(|applied| *applied == command);
            if self.nodes.values().filter(has).count() >= 2 {
                return Ok(());
            }
        }
        let states: Vec<_> = self.nodes.values().map(|node| node.driver.status()).collect();
        Err(format!("no progress after 40 seconds: {states:#?}"))
    }

    /// Asserts that all replicas applied the same command in each slot.
    #[track_caller]
    pub fn check_agreement(&self, what: &str) {
        let mut all: BTreeMap<Slot, &Bytes> = BTreeMap::new();
        for (id, node) in &self.nodes {
            for (slot, command) in &node.applied {
                let other = all.entry(*slot).or_insert(command);
                assert_eq!(*other, command, "{what}: replica {id} applied a different command in slot {slot}");
            }
        }
    }
}
