//! The simulator's event loop. It drives time, the network, disks and clients from a single queue in one thread, using
//! only seeded randomness.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use d3b::{BlobReference, ClusterId, DatabaseId, Digest, DiskId, ReplicaId, Slot};
use d3b_driver::{Effect, Event, PeerMessage};
use d3b_paxos::message::Message;
use d3b_paxos::types::{Configuration, Member};

use super::SimMutant;
use super::clients::{ClientHistory, SimClient};
use super::disk::Written;
use super::healing::Healing;
use super::host::Executor;
use super::identity::{Hosts, Volumes};
use super::machine::Machine;
use super::members::Operator;
use super::network::SimNetwork;
use super::node::{Node, UNLIMITED_SPACE};
use super::oracle::{SimOracle, Violation, ensure};
use super::queue::Queue;
use super::repairs::allowed_in_quarantine;
use super::scenario::{Fault, Scenario};
use super::tenants::Tenants;
use super::trace::{describe, fact};
use super::transactions::TransactionOracle;
use d3b_tests::rng::Random;

/// A run that reaches this many events is considered livelocked.
const EVENTS_MAX: u64 = 20_000_000;
/// Maximum number of events queued for a paused process. Further events are dropped.
const HELD_MAX: usize = 10_000;
/// Upper bound on the requests that the few simulated clients can have in flight at one replica.
const LOAD_MAX: usize = 2_000;
/// Maximum number of effects a driver may return at once.
const EFFECTS_MAX: usize = 100_000;
/// A message that takes longer than this starts to arrive this early, in microseconds.
const SLOW_MESSAGE_US: u64 = 200_000;

/// A simulation event. `start` identifies the target process; events for a process that has exited are dropped.
#[derive(Debug)]
pub enum SimEvent {
    /// A message arrives.
    Deliver { from: ReplicaId, to: ReplicaId, message: PeerMessage },
    /// A part of a message arrives.
    Receiving { from: ReplicaId, to: ReplicaId },
    /// One end of a connection sees it reset.
    Reset { at: ReplicaId, peer: ReplicaId },
    /// A driver's deadline is reached.
    Tick { at: ReplicaId, start: u64 },
    /// A driver runs `decide` for the events it has handled.
    Settle { at: ReplicaId, start: u64 },
    /// A log write completes.
    Written { at: ReplicaId, start: u64 },
    /// The state machine applies the next entries.
    Apply { at: ReplicaId, start: u64 },
    /// A blob fetch completes or fails.
    Fetched { at: ReplicaId, start: u64, from: ReplicaId, reference: BlobReference, offered: bool },
    /// A snapshot's files have been copied.
    Taken { at: ReplicaId, start: u64, to: ReplicaId },
    /// A snapshot chunk fetch completes or fails.
    Piece { at: ReplicaId, start: u64, from: ReplicaId, manifest: Digest },
    /// A process restarts at its driver's request.
    Restart { at: ReplicaId, start: u64 },
    /// Periodic maintenance: checkpointing and blob collection.
    Maintenance { at: ReplicaId, start: u64 },
    /// The result of background work reaches the driver.
    Late { at: ReplicaId, start: u64, event: Event<Written> },
    /// A client sends its next request.
    Client { index: usize, step: u64 },
    /// A client times out.
    ClientTimeout { index: usize, step: u64 },
    /// A transaction host runs its timers.
    HostTick { at: ReplicaId, start: u64 },
    /// The operator makes its next request.
    Operator,
    /// Fresh disks ask to join, and the operator checks the hosts.
    Hosts,
    /// A peer's copy of an out-of-service database arrives.
    Repair { at: ReplicaId, start: u64, database: DatabaseId, from: ReplicaId, after: Slot },
    /// The operator requests the rebuild of a quarantined replica.
    Rebuild { at: ReplicaId },
    /// The operator checks on a stalled replica.
    OperatorCheck { at: ReplicaId, start: u64 },
    /// The next fault is injected.
    Fault,
    /// A process starts.
    Start { at: ReplicaId },
    /// The operator stops a mistaken copy, and puts the current disk back.
    PutBack { at: ReplicaId },
    /// A paused process resumes.
    Resume { at: ReplicaId },
    /// All links are restored.
    Heal,
    /// A disk's faults are cleared.
    RestoreDisk { at: ReplicaId },
}

/// A simulated cluster and its environment.
pub struct World<M: Machine> {
    pub(super) scenario: Scenario,
    pub(super) random: Random,
    pub(super) time: u64,
    queue: Queue,
    pub(super) nodes: BTreeMap<ReplicaId, Node<M>>,
    pub(super) network: SimNetwork,
    pub(super) oracle: SimOracle,
    pub(super) transactions: TransactionOracle,
    pub(super) tenants: Tenants,
    pub(super) clients: Vec<SimClient>,
    pub(super) history: ClientHistory,
    pub(super) operator: Operator,
    pub(super) volumes: Volumes,
    /// The proposed configurations that [`Healing::check`] has seen.
    pub(super) checked_configurations: Vec<Configuration>,
    /// Clients waiting for a response, by replica and ticket.
    pub(super) waiting: BTreeMap<(ReplicaId, u64), usize>,
    /// Injection count per fault.
    pub(super) faults: BTreeMap<Fault, u32>,
    /// Whether the run is in the phase with faults and random client requests.
    pub(super) faults_enabled: bool,
    /// Whether blobs are corrupted in transit.
    pub(super) flips_blobs: bool,
    pub(super) mutant: Option<SimMutant>,
    /// Number of replicas quarantined for divergent data.
    pub(super) quarantined: u32,
    /// Number of quarantined replicas that were rebuilt.
    pub(super) rebuilt: u32,
    /// Number of single-database repairs.
    pub(super) repaired: u32,
    /// Number of snapshots installed.
    pub(super) installed: u32,
    /// Number of the operator's membership changes that were committed.
    pub(super) committed_changes: u32,
    /// Whether to crash the leader the next time an entry with its ballot is chosen.
    pub(super) ambush: bool,
    pub(super) events: u64,
    digest: u64,
    /// The human-readable trace, if enabled.
    trace: Option<String>,
}

impl<M: Machine> World<M> {
    #[must_use]
    pub fn new(scenario: Scenario, mut random: Random, record_trace: bool) -> World<M> {
        let seed_peers: BTreeMap<_, _> = (1..=scenario.replicas).map(ReplicaId).map(|id| (id, address(id))).collect();
        let founder =
            |id: &ReplicaId| (*id, Node { seed_peers: seed_peers.clone(), ..Node::new(*id, disk_id(*id, 0)) });
        let reader = |id| {
            (id, Node { seed_peers: seed_peers.clone(), joins: true, ..Node::new(id, disk_id(id, 0).for_reader()) })
        };
        let readers = (1..=scenario.readers).map(|number| reader(ReplicaId(scenario.replicas + number)));
        let nodes: BTreeMap<ReplicaId, Node<M>> = seed_peers.keys().map(founder).chain(readers).collect();
        let member =
            |node: &Node<M>| (node.id, Member { votes: !node.joins, ..Member::voter(node.disk.id, address(node.id)) });
        let founding = Configuration::founding(ClusterId([7; 16]), nodes.values().map(member).collect());
        let network = SimNetwork::new(&scenario, random.fork());
        let clients = (0..scenario.clients).map(|_| SimClient::new(random.fork())).collect();
        let operator = Operator::new(random.fork());
        let oracle = SimOracle::new(founding);
        World {
            random,
            time: 0,
            queue: Queue::default(),
            nodes,
            network,
            oracle,
            transactions: TransactionOracle::default(),
            clients,
            tenants: Tenants::default(),
            history: ClientHistory::default(),
            operator,
            volumes: Volumes::default(),
            checked_configurations: Vec::new(),
            waiting: BTreeMap::new(),
            faults: BTreeMap::new(),
            faults_enabled: true,
            flips_blobs: false,
            mutant: None,
            quarantined: 0,
            rebuilt: 0,
            repaired: 0,
            installed: 0,
            committed_changes: 0,
            ambush: false,
            events: 0,
            digest: 0,
            trace: record_trace.then(String::new),
            scenario,
        }
    }

    #[must_use]
    pub fn ids(&self) -> Vec<ReplicaId> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn node(&mut self, id: ReplicaId) -> &mut Node<M> {
        self.nodes.get_mut(&id).expect("unknown replica")
    }

    /// A digest of all events so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Takes the trace recorded so far.
    pub fn take_trace(&mut self) -> String {
        self.trace.replace(String::new()).unwrap_or_default()
    }

    /// Adds an event to the digest and, if tracing is enabled, a line to the trace.
    pub(super) fn note(&mut self, fact: u64, line: impl FnOnce(&World<M>) -> String) {
        let mut mixed = Random::new(self.digest ^ fact ^ self.time.rotate_left(32));
        self.digest = mixed.word();
        if self.trace.is_some() {
            let line = line(self);
            let time = self.time;
            if let Some(trace) = &mut self.trace {
                let _ = writeln!(trace, "{:>4}.{:06}  {line}", time / 1_000_000, time % 1_000_000);
            }
        }
    }

    /// Schedules an event after a delay.
    pub(super) fn after(&mut self, delay: u64, sim_event: SimEvent) {
        self.at(self.time + delay, sim_event);
    }

    fn at(&mut self, time: u64, sim_event: SimEvent) {
        self.queue.push(time.max(self.time), sim_event);
    }

    /// Runs until `done` holds or time `end` is reached. Returns whether `done` holds.
    ///
    /// # Errors
    ///
    /// Returns the first violated invariant.
    pub fn run_until(&mut self, end: u64, mut done: impl FnMut(&mut World<M>) -> bool) -> Result<bool, Violation> {
        while let Some((time, sim_event)) = self.queue.pop_until(end) {
            self.time = time;
            self.events += 1;
            ensure!(self.events < EVENTS_MAX, "livelock: exceeded {EVENTS_MAX} events");
            self.dispatch(sim_event)?;
            if done(self) {
                return Ok(true);
            }
        }
        self.time = self.time.max(end);
        Ok(done(self))
    }

    fn dispatch(&mut self, sim_event: SimEvent) -> Result<(), Violation> {
        match sim_event {
            SimEvent::Deliver { from, to, message } => self.event(to, Event::Peer { from, message }),
            SimEvent::Receiving { from, to } => self.event(to, Event::Receiving(from)),
            SimEvent::Reset { at, peer } => self.event(at, Event::ConnectionReset(peer)),
            SimEvent::Tick { at, start } => self.tick(at, start),
            SimEvent::Settle { at, start } if self.is_process(at, start) => self.settle(at),
            SimEvent::Written { at, start } if self.is_process(at, start) => self.written(at),
            SimEvent::Apply { at, start } if self.is_process(at, start) => self.apply(at),
            SimEvent::Fetched { at, start, from, reference, offered } if self.is_process(at, start) => {
                self.fetched(at, from, reference, offered)
            }
            SimEvent::Maintenance { at, start } if self.is_process(at, start) => self.maintain(at),
            SimEvent::Taken { at, start, to } if self.is_process(at, start) => self.taken(at, to),
            SimEvent::Piece { at, start, from, manifest } if self.is_process(at, start) => {
                self.piece(at, from, manifest)
            }
            SimEvent::Restart { at, start } if self.is_process(at, start) => self.restart(at),
            SimEvent::Repair { at, start, database, from, after } if self.is_process(at, start) => {
                self.end_repair(at, database, from, after)
            }
            SimEvent::Late { at, start, event } if self.is_process(at, start) => self.event(at, event),
            SimEvent::HostTick { at, start } if self.is_process(at, start) => Executor { world: self, at }.tick(),
            SimEvent::Settle { .. }
            | SimEvent::HostTick { .. }
            | SimEvent::Late { .. }
            | SimEvent::Written { .. }
            | SimEvent::Apply { .. }
            | SimEvent::Fetched { .. }
            | SimEvent::Taken { .. }
            | SimEvent::Piece { .. }
            | SimEvent::Restart { .. }
            | SimEvent::Repair { .. }
            | SimEvent::Maintenance { .. } => Ok(()),
            SimEvent::Client { index, step } => self.client_step(index, step),
            SimEvent::ClientTimeout { index, step } => self.client_gives_up(index, step),
            SimEvent::Operator => self.operate(),
            SimEvent::Hosts => Hosts::of(self).poll(),
            SimEvent::Rebuild { at } => self.request_rebuild(at),
            SimEvent::OperatorCheck { at, start } if self.is_process(at, start) => self.check_stalled_replica(at),
            SimEvent::OperatorCheck { .. } => Ok(()),
            SimEvent::Fault => self.next_fault(),
            SimEvent::Start { at } => self.start(at),
            SimEvent::PutBack { at } => self.put_back(at),
            SimEvent::Resume { at } => self.resume(at),
            SimEvent::Heal => {
                self.network.heal();
                self.note(1, |_| "the network heals".to_owned());
                Ok(())
            }
            SimEvent::RestoreDisk { at } => {
                self.restore_disk(at);
                Ok(())
            }
        }
    }

    /// Clears a disk's faults and completes any hung write.
    pub(super) fn restore_disk(&mut self, id: ReplicaId) {
        let usual = self.scenario.sync_us;
        let node = self.node(id);
        node.slowness = 1;
        node.fails_next_sync = false;
        node.full = false;
        node.log_waits = false;
        node.free_space = UNLIMITED_SPACE;
        let start = node.starts;
        if node.process.as_ref().is_some_and(|process| process.writing.is_some()) {
            self.after(usual, SimEvent::Written { at: id, start });
        }
    }

    pub(super) fn is_process(&self, id: ReplicaId, start: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.starts == start && node.process.is_some())
    }

    // The driver.

    /// Passes an event to a replica's driver. Sometimes delays `decide` to batch several events.
    pub(super) fn event(&mut self, id: ReplicaId, event: Event<Written>) -> Result<(), Violation> {
        let time = self.time;
        let waits = self.random.percent(self.scenario.burst_percent);
        let node = self.node(id);
        let now = node.now(time);
        let start = node.starts;
        let Some(process) = &mut node.process else { return Ok(()) };
        if process.paused {
            if process.held.len() < HELD_MAX {
                process.held.push(event);
            }
            return Ok(());
        }
        let fact = u64::from(id.0) << 8 | fact(&event);
        self.note(fact, |_| format!("{id} <- {}", describe(&event)));
        self.transactions.observe(id, &event, time);
        let process = self.node(id).process.as_mut().expect("process was checked above");
        if let Event::Peer { from, .. } = &event {
            process.contacts.hear(*from, time);
        }
        if let Err(error) = process.driver.handle(now, event) {
            return self.lose(id, &error.message);
        }
        if waits {
            if !std::mem::replace(&mut process.unsettled, true) {
                self.after(50, SimEvent::Settle { at: id, start });
            }
            return Ok(());
        }
        self.settle(id)
    }

    fn tick(&mut self, id: ReplicaId, start: u64) -> Result<(), Violation> {
        if !self.is_process(id, start) {
            return Ok(());
        }
        let time = self.time;
        let process = self.node(id).process.as_mut().expect("process was checked above");
        if process.tick_at != Some(time) {
            return Ok(());
        }
        process.tick_at = None;
        if process.paused { Ok(()) } else { self.settle(id) }
    }

    /// Runs `decide` and executes the resulting effects until there are none.
    pub(super) fn settle(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let node = self.node(id);
        let now = node.now(time);
        let Some(process) = node.process.as_mut().filter(|process| !process.paused) else { return Ok(()) };
        process.unsettled = false;
        loop {
            let Some(process) = &mut self.node(id).process else { return Ok(()) };
            let effects = match process.driver.decide(now) {
                Ok(effects) => effects,
                Err(error) => return self.lose(id, &error.message),
            };
            let load = process.driver.load();
            let most =
                [load.writes, load.reads, load.proposals, load.offers, load.locks].into_iter().max().unwrap_or(0);
            ensure!(
                most < LOAD_MAX && load.batches <= 1,
                "{id} holds more requests than its clients could have sent: {load:?}"
            );
            if effects.is_empty() {
                break;
            }
            ensure!(effects.len() < EFFECTS_MAX, "{id} returned {} effects at once", effects.len());
            for effect in effects {
                self.execute_effect(id, effect)?;
                if self.nodes[&id].process.is_none() {
                    return Ok(());
                }
            }
        }
        self.schedule_tick(id);
        Ok(())
    }

    fn schedule_tick(&mut self, id: ReplicaId) {
        let time = self.time;
        let node = self.node(id);
        let start = node.starts;
        let Some(process) = &mut node.process else { return };
        let due = process.moment(process.driver.next_deadline()).max(time + 1_000);
        if process.tick_at.is_none_or(|at| due < at || at < time) {
            process.tick_at = Some(due);
            self.at(due, SimEvent::Tick { at: id, start });
        }
    }

    fn execute_effect(&mut self, id: ReplicaId, effect: Effect<Written>) -> Result<(), Violation> {
        match effect {
            Effect::Persist(batch) => {
                if self.scenario.swaps_disks {
                    Healing { world: self }.check(id, &batch)?;
                }
                let usual = self.scenario.sync_us;
                let delay = self.random.around(usual);
                let node = self.node(id);
                let delay = delay * node.slowness;
                let start = node.starts;
                let Some(process) = &mut node.process else { return Ok(()) };
                ensure!(process.writing.is_none(), "{id} has two batches in flight");
                process.writing = Some(batch);
                self.after(delay, SimEvent::Written { at: id, start });
                Ok(())
            }
            Effect::PersistConfiguration(configuration) => {
                self.note(400 + u64::from(id.0), |_| format!("{id} is formed"));
                self.oracle.core.forms(&configuration);
                let node = self.node(id);
                ensure!(node.disk.log.get().configuration().is_none(), "{id} was formed twice");
                node.disk.log.get_mut().form(configuration.clone());
                self.complete(id, Event::ConfigurationPersisted(configuration))
            }
            Effect::PersistStarts(starts) => {
                let is_intact = !self.node(id).outdated;
                ensure!(!is_intact || starts.outdated.is_none(), "{id} was evicted with its current disk: {starts:?}");
                self.node(id).disk.starts = (*starts).clone();
                self.complete(id, Event::StartsPersisted(starts))
            }
            Effect::Send { to, message } => self.send(id, to, message),
            Effect::SendDependent { proof, messages } => {
                let _ = proof;
                messages.into_iter().try_for_each(|(to, message)| self.send(id, to, message))
            }
            Effect::Apply(d3b_driver::ApplyRange { slots: range, voided }) => {
                let node = self.node(id);
                let Some(process) = &mut node.process else { return Ok(()) };
                ensure!(process.to_apply.is_none(), "{id} was asked to apply {range:?} while still applying");
                process.to_apply = Some(*range.end());
                process.voided = voided;
                self.apply_later(id);
                Ok(())
            }
            Effect::FetchBlob { from, reference } => self.fetch(id, from, reference, true),
            Effect::Connect(_) => Ok(()),
            Effect::CompactLog(base) => {
                let node = self.node(id);
                let durable = node.process.as_ref().map_or(Slot::ZERO, |process| process.machine.resume_after());
                ensure!(
                    base <= durable,
                    "{id} compacted its log to {base}, but its state is only durable up to {durable}"
                );
                node.disk.log.get_mut().cut(base);
                Ok(())
            }
            Effect::TakeSnapshot { to, configuration, above } => self.take_snapshot(id, to, configuration, above),
            Effect::FetchSnapshot { from, manifest, .. } => {
                self.fetch_snapshot(id, from, manifest);
                Ok(())
            }
            Effect::InstallSnapshot { manifest } => self.decide(id, manifest),
            Effect::RestartWith(configuration) => {
                let node = self.node(id);
                let start = node.starts;
                node.disk.log.get_mut().form(configuration);
                self.after(0, SimEvent::Restart { at: id, start });
                Ok(())
            }
            Effect::MemberRequestDone { ticket, result } => self.member_request_done(id, ticket, result),
            Effect::PersistQuarantine(reason) => self.quarantine(id, reason),
            Effect::PersistUpgradeMarker(mark) => {
                self.note(1_850 + u64::from(id.0), |_| format!("*** {id} stores {mark:?}"));
                self.node(id).upgrade_marker = mark;
                Ok(())
            }
            Effect::ReadChains { asker, databases } => {
                let node = self.node(id);
                let start = node.starts;
                let found = node.process.as_ref().and_then(|it| it.machine.chains(databases));
                let delay = self.random.around(self.scenario.apply_us);
                self.after(delay, SimEvent::Late { at: id, start, event: Event::ChainsRead { asker, found } });
                self.report_deferred(id)
            }
            Effect::StopServing { database, reason } => self.stop_serving(id, database, &reason),
            Effect::RepairDatabase { database, from } => self.begin_repair(id, database, from),
            // The simulated scrubber already reads every database in each round.
            Effect::CheckDatabase { .. } => Ok(()),
            Effect::Hold { hold, voided } => {
                self.hold(id, hold, voided);
                Ok(())
            }
            Effect::Void(entry) => Err(Violation(format!("the engine failed to apply slot {}", entry.slot))),
            Effect::ServeRemains { database } => Err(Violation(format!("{database} is corrupt on every replica"))),
            Effect::WriteDone { ticket, result } => self.write_done(id, ticket, result),
            Effect::ReadDone { ticket, result } => self.read_done(id, ticket, result),
            Effect::LockDone { ticket, result } => {
                Executor { world: self, at: id }.lock_done(ticket, result);
                Ok(())
            }
        }
    }

    /// Delivers an effect's completion immediately, while other effects from the same decision are still being
    /// executed.
    pub(super) fn complete(&mut self, id: ReplicaId, event: Event<Written>) -> Result<(), Violation> {
        let time = self.time;
        let node = self.node(id);
        let now = node.now(time);
        let Some(process) = &mut node.process else { return Ok(()) };
        process.driver.handle(now, event).map_err(|error| Violation(error.message))
    }

    fn send(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) -> Result<(), Violation> {
        let awaits_rebuild = self.nodes[&from].awaits_rebuild;
        ensure!(!awaits_rebuild || allowed_in_quarantine(&message), "{from} is quarantined but sent {message:?}");
        if let PeerMessage::Paxos(envelope) = &message {
            let node = &self.nodes[&from];
            ensure!(!node.wiped || is_non_voting(envelope), "{from} voted after losing its disk: {envelope:?}");
            ensure!(!node.outdated || is_non_voting(envelope), "{from} voted with a stale disk: {envelope:?}");
            self.oracle.core.sends(envelope, &node.disk.log.get(), node.applied())?;
            if let Message::Accept { entries, .. } = &envelope.message {
                entries.iter().for_each(|entry| self.oracle.proposes(entry));
            }
        }
        if let (PeerMessage::HandedOverLockEnded(lock), Some(process)) = (&message, &self.nodes[&from].process) {
            self.transactions.end_lease(&lock.owner.key, &process.driver.status());
        }
        if self.scenario.swaps_disks {
            Hosts::of(self).dial(from, to);
        }
        // The ID may be assigned to a disk that has not learned of it.
        if !self.nodes.contains_key(&to) {
            return Ok(());
        }
        let mut arrivals = self.network.arrivals((from, to), self.time);
        let last = arrivals.pop();
        // Connections deliver a frame at most once. Paxos tolerates duplicates, but rejected writes and lock requests
        // would not.
        if matches!(
            message,
            PeerMessage::Forward { .. } | PeerMessage::ForwardReply { .. } | PeerMessage::LockRequest { .. }
        ) {
            arrivals.clear();
        }
        for arrival in arrivals {
            self.at(arrival, SimEvent::Deliver { from, to, message: message.clone() });
        }
        if let Some(arrival) = last {
            // The network has no bandwidth, so this only checks that reports of progress are safe.
            if arrival > self.time + SLOW_MESSAGE_US {
                self.at(arrival - SLOW_MESSAGE_US, SimEvent::Receiving { from, to });
            }
            self.at(arrival, SimEvent::Deliver { from, to, message });
        }
        Ok(())
    }
}

/// The ID of a replica's disk after `exchange` replacements.
pub(super) fn disk_id(id: ReplicaId, exchange: u8) -> DiskId {
    let mut bytes = [exchange; 16];
    bytes[0] = u8::try_from(id.0).expect("replica ID out of range");
    // A read replica's disk ID overwrites the leading bytes.
    bytes[15] = bytes[0];
    DiskId(bytes)
}

pub(super) fn address(id: ReplicaId) -> String {
    format!("127.0.0.1:{}", 8_000 + id.0)
}

/// Whether a replica that has lost its promises may send this message, meaning that it neither casts nor requests a
/// vote.
fn is_non_voting(envelope: &d3b_paxos::message::Envelope) -> bool {
    use d3b_paxos::message::Message;
    match &envelope.message {
        Message::PreVote { .. }
        | Message::Prepare { .. }
        | Message::Promise { .. }
        | Message::Accepted { .. }
        | Message::Receiving { .. }
        | Message::ReadIndex { ballot: Some(_), .. }
        | Message::PreVoteReply { granted: true, .. } => false,
        Message::PreVoteReply { granted: false, .. }
        | Message::PromiseMore { .. }
        | Message::Accept { .. }
        | Message::Nack { .. }
        | Message::ReadIndex { ballot: None, .. }
        | Message::ReadIndexReply { .. }
        | Message::TimeoutNow { .. }
        | Message::Behind { .. }
        | Message::Superseded { .. } => true,
    }
}
