//! The event loop of the simulator. It plays time, the network, the disks and the clients around the replicas, in one
//! thread, with one queue of events and with random numbers from the seed only.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use d3b::{BlobReference, ClusterId, DatabaseId, Digest, DiskId, ReplicaId, Slot};
use d3b_driver::{Effect, Event, PeerMessage, Turn};
use d3b_paxos::message::Message;
use d3b_paxos::types::{Configuration, Member};

use super::SimBug;
use super::clients::{ClientHistory, SimClient};
use super::disk::Written;
use super::machine::Machine;
use super::members::Operator;
use super::network::SimNetwork;
use super::node::{AMPLE_ROOM, Node};
use super::oracle::{SimOracle, Violation, demand};
use super::queue::Queue;
use super::repairs::stays_away;
use super::scenario::{Fault, Scenario};
use super::story::{describe, fact};
use crate::rng::Random;

/// A run with this number of events is taken for a livelock.
const EVENTS_MAX: u64 = 20_000_000;
/// How many events are kept for a paused process. More are lost.
const HELD_MAX: usize = 10_000;
/// How many requests a handful of clients can have under way at one replica.
const LOAD_MAX: usize = 2_000;
/// How many effects a driver may return at once.
const EFFECTS_MAX: usize = 100_000;

/// An event of the simulation. `start` is the number of the process that it is for; an event for a process that has
/// ended is dropped.
#[derive(Debug)]
pub enum Happening {
    /// A message arrives.
    Deliver { from: ReplicaId, to: ReplicaId, message: PeerMessage },
    /// One end of a connection sees it break.
    Reset { at: ReplicaId, peer: ReplicaId },
    /// A deadline of a driver has come.
    Tick { at: ReplicaId, start: u64 },
    /// A driver decides on the events that it has taken.
    Settle { at: ReplicaId, start: u64 },
    /// The log has written its batch.
    Written { at: ReplicaId, start: u64 },
    /// The state machine applies the next entries.
    Apply { at: ReplicaId, start: u64 },
    /// The fetching of a blob ends, with or without success.
    Fetched { at: ReplicaId, start: u64, from: ReplicaId, reference: BlobReference, offered: bool },
    /// The files of a snapshot have been copied.
    Taken { at: ReplicaId, start: u64, to: ReplicaId },
    /// The fetching of a piece of a snapshot ends, with or without success.
    Piece { at: ReplicaId, start: u64, from: ReplicaId, manifest: Digest },
    /// A process restarts because its driver wants it to.
    Again { at: ReplicaId, start: u64 },
    /// Periodic work: the state machine is synced, and unneeded blobs are dropped.
    Upkeep { at: ReplicaId, start: u64 },
    /// The result of work on another thread reaches the driver.
    Late { at: ReplicaId, start: u64, event: Event<Written> },
    /// A client sends its next request.
    Client { index: usize, turn: u64 },
    /// A client gives up waiting.
    Patience { index: usize, turn: u64 },
    /// A transaction has ended that had a turn.
    TurnEnd { at: ReplicaId, turn: Turn, committed: bool },
    /// The operator makes its next request.
    Operator,
    /// A replica gets the copy of a peer for a database that it does not serve.
    Repair { at: ReplicaId, start: u64, database: DatabaseId, from: ReplicaId, after: Slot },
    /// The operator wants a quarantined replica to be rebuilt.
    Rebuild { at: ReplicaId },
    /// The operator looks after a stalled replica.
    Person { at: ReplicaId, start: u64 },
    /// The next fault strikes.
    Fault,
    /// A process starts.
    Start { at: ReplicaId },
    /// A paused process continues.
    Resume { at: ReplicaId },
    /// Every link works again.
    Heal,
    /// A disk works as usual again.
    Mend { at: ReplicaId },
}

/// A simulated cluster with everything around it.
pub struct World<M: Machine> {
    pub(super) scenario: Scenario,
    pub(super) random: Random,
    pub(super) time: u64,
    queue: Queue,
    pub(super) nodes: BTreeMap<ReplicaId, Node<M>>,
    pub(super) network: SimNetwork,
    pub(super) oracle: SimOracle,
    pub(super) clients: Vec<SimClient>,
    pub(super) history: ClientHistory,
    pub(super) operator: Operator,
    /// The clients that wait for an answer, by replica and ticket.
    pub(super) waiting: BTreeMap<(ReplicaId, u64), usize>,
    /// How often each fault struck.
    pub(super) faults: BTreeMap<Fault, u32>,
    /// Whether faults strike and clients draw requests.
    pub(super) is_rough: bool,
    /// Whether blobs are damaged on their way.
    pub(super) flips_blobs: bool,
    pub(super) planted: Option<SimBug>,
    /// How many replicas were quarantined because of their data.
    pub(super) quarantined: u32,
    /// How many quarantined replicas were rebuilt.
    pub(super) rebuilt: u32,
    /// How many databases were repaired alone.
    pub(super) repaired: u32,
    /// How many snapshots were installed.
    pub(super) installed: u32,
    /// How many of the operator's changes of the members got into the log.
    pub(super) answered_changes: u32,
    /// Whether the next leader dies at the moment when an entry of its ballot is chosen.
    pub(super) ambush: bool,
    pub(super) events: u64,
    digest: u64,
    /// The readable trace, if it is recorded.
    trace: Option<String>,
}

impl<M: Machine> World<M> {
    /// A cluster before its first event.
    #[must_use]
    pub fn new(scenario: Scenario, mut random: Random, tell: bool) -> World<M> {
        let greets: BTreeMap<_, _> = (1..=scenario.replicas).map(ReplicaId).map(|id| (id, address(id))).collect();
        let founder = |id: &ReplicaId| (*id, Node { greets: greets.clone(), ..Node::new(*id, disk_id(*id, 0)) });
        let reader =
            |id| (id, Node { greets: greets.clone(), joins: true, ..Node::new(id, disk_id(id, 0).for_reader()) });
        let readers = (1..=scenario.readers).map(|number| reader(ReplicaId(scenario.replicas + number)));
        let nodes: BTreeMap<ReplicaId, Node<M>> = greets.keys().map(founder).chain(readers).collect();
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
            clients,
            history: ClientHistory::default(),
            operator,
            waiting: BTreeMap::new(),
            faults: BTreeMap::new(),
            is_rough: true,
            flips_blobs: false,
            planted: None,
            quarantined: 0,
            rebuilt: 0,
            repaired: 0,
            installed: 0,
            answered_changes: 0,
            ambush: false,
            events: 0,
            digest: 0,
            trace: tell.then(String::new),
            scenario,
        }
    }

    #[must_use]
    pub fn ids(&self) -> Vec<ReplicaId> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn node(&mut self, id: ReplicaId) -> &mut Node<M> {
        self.nodes.get_mut(&id).expect("a replica of this world")
    }

    /// A digest of all events so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// The trace so far.
    pub fn take_story(&mut self) -> String {
        self.trace.replace(String::new()).unwrap_or_default()
    }

    /// Adds an event to the digest, and a line to the trace if it is recorded.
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
    pub(super) fn after(&mut self, delay: u64, happening: Happening) {
        self.at(self.time + delay, happening);
    }

    fn at(&mut self, time: u64, happening: Happening) {
        self.queue.push(time.max(self.time), happening);
    }

    /// Runs events until a moment, or until a condition holds. Returns whether the condition holds.
    ///
    /// # Errors
    /// An invariant was broken.
    pub fn run_until(&mut self, end: u64, mut done: impl FnMut(&mut World<M>) -> bool) -> Result<bool, Violation> {
        while let Some((time, happening)) = self.queue.pop_until(end) {
            self.time = time;
            self.events += 1;
            demand!(self.events < EVENTS_MAX, "{EVENTS_MAX} events have happened: this is a livelock");
            self.happen(happening)?;
            if done(self) {
                return Ok(true);
            }
        }
        self.time = self.time.max(end);
        Ok(done(self))
    }

    fn happen(&mut self, happening: Happening) -> Result<(), Violation> {
        match happening {
            Happening::Deliver { from, to, message } => self.event(to, Event::Peer { from, message }),
            Happening::Reset { at, peer } => self.event(at, Event::ConnectionReset(peer)),
            Happening::Tick { at, start } => self.tick(at, start),
            Happening::Settle { at, start } if self.is_process(at, start) => self.settle(at),
            Happening::Written { at, start } if self.is_process(at, start) => self.written(at),
            Happening::Apply { at, start } if self.is_process(at, start) => self.apply(at),
            Happening::Fetched { at, start, from, reference, offered } if self.is_process(at, start) => {
                self.fetched(at, from, reference, offered)
            }
            Happening::Upkeep { at, start } if self.is_process(at, start) => self.upkeep(at),
            Happening::Taken { at, start, to } if self.is_process(at, start) => self.taken(at, to),
            Happening::Piece { at, start, from, manifest } if self.is_process(at, start) => {
                self.piece(at, from, manifest)
            }
            Happening::Again { at, start } if self.is_process(at, start) => self.again(at),
            Happening::Repair { at, start, database, from, after } if self.is_process(at, start) => {
                self.end_repair(at, database, from, after)
            }
            Happening::Late { at, start, event } if self.is_process(at, start) => self.event(at, event),
            Happening::Settle { .. }
            | Happening::Late { .. }
            | Happening::Written { .. }
            | Happening::Apply { .. }
            | Happening::Fetched { .. }
            | Happening::Taken { .. }
            | Happening::Piece { .. }
            | Happening::Again { .. }
            | Happening::Repair { .. }
            | Happening::Upkeep { .. } => Ok(()),
            Happening::Client { index, turn } => self.client_turn(index, turn),
            Happening::Patience { index, turn } => self.client_gives_up(index, turn),
            Happening::TurnEnd { at, turn, committed } => self.event(at, Event::TurnEnd { turn, committed }),
            Happening::Operator => self.operate(),
            Happening::Rebuild { at } => self.ask_to_rebuild(at),
            Happening::Person { at, start } if self.is_process(at, start) => self.look_after_stalled(at),
            Happening::Person { .. } => Ok(()),
            Happening::Fault => self.next_fault(),
            Happening::Start { at } => self.start(at),
            Happening::Resume { at } => self.resume(at),
            Happening::Heal => {
                self.network.heal();
                self.note(1, |_| "the network heals".to_owned());
                Ok(())
            }
            Happening::Mend { at } => {
                self.mend(at);
                Ok(())
            }
        }
    }

    /// Makes a disk work as usual again, and ends a write that hangs.
    pub(super) fn mend(&mut self, id: ReplicaId) {
        let usual = self.scenario.sync_us;
        let node = self.node(id);
        node.slowness = 1;
        node.fails_next_sync = false;
        node.full = false;
        node.log_waits = false;
        node.room = AMPLE_ROOM;
        let start = node.starts;
        if node.process.as_ref().is_some_and(|process| process.writing.is_some()) {
            self.after(usual, Happening::Written { at: id, start });
        }
    }

    pub(super) fn is_process(&self, id: ReplicaId, start: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.starts == start && node.process.is_some())
    }

    // The driver.

    /// Passes an event to a replica's driver. In some cases the driver decides later, on several events together.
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
        let process = self.node(id).process.as_mut().expect("the process that was just there");
        if let Err(error) = process.driver.handle(now, event) {
            return self.lose(id, &error.message);
        }
        if waits {
            if !std::mem::replace(&mut process.unsettled, true) {
                self.after(50, Happening::Settle { at: id, start });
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
        let process = self.node(id).process.as_mut().expect("a process that was just there");
        if process.tick_at != Some(time) {
            return Ok(());
        }
        process.tick_at = None;
        if process.paused { Ok(()) } else { self.settle(id) }
    }

    /// Has a driver decide, and carries out its effects, until there are none.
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
                [load.writes, load.reads, load.proposals, load.offers, load.turns].into_iter().max().unwrap_or(0);
            demand!(
                most < LOAD_MAX && load.batches <= 1,
                "{id} keeps more requests than its clients can have made: {load:?}"
            );
            if effects.is_empty() {
                break;
            }
            demand!(effects.len() < EFFECTS_MAX, "{id} wants {} things done at once", effects.len());
            for effect in effects {
                self.carry_out(id, effect)?;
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
            self.at(due, Happening::Tick { at: id, start });
        }
    }

    fn carry_out(&mut self, id: ReplicaId, effect: Effect<Written>) -> Result<(), Violation> {
        match effect {
            Effect::Persist(batch) => {
                let usual = self.scenario.sync_us;
                let delay = self.random.around(usual);
                let node = self.node(id);
                let delay = delay * node.slowness;
                let start = node.starts;
                let Some(process) = &mut node.process else { return Ok(()) };
                demand!(process.writing.is_none(), "{id} writes two batches at once");
                process.writing = Some(batch);
                self.after(delay, Happening::Written { at: id, start });
                Ok(())
            }
            Effect::PersistConfiguration(configuration) => {
                self.note(400 + u64::from(id.0), |_| format!("{id} is formed"));
                self.oracle.core.forms(&configuration);
                let node = self.node(id);
                demand!(node.disk.log.get().configuration().is_none(), "{id} is formed twice");
                node.disk.log.get_mut().form(configuration.clone());
                self.answer(id, Event::ConfigurationPersisted(configuration))
            }
            Effect::PersistStarts(starts) => {
                self.node(id).disk.starts = (*starts).clone();
                self.answer(id, Event::StartsPersisted(starts))
            }
            Effect::Send { to, message } => self.send(id, to, message),
            Effect::SendDependent { proof, messages } => {
                let _ = proof;
                messages.into_iter().try_for_each(|(to, message)| self.send(id, to, message))
            }
            Effect::Apply { range, voided } => {
                let node = self.node(id);
                let Some(process) = &mut node.process else { return Ok(()) };
                demand!(process.to_apply.is_none(), "{id} is to apply {range:?} while it applies");
                process.to_apply = Some(*range.end());
                process.voided = voided;
                self.apply_later(id);
                Ok(())
            }
            Effect::FetchBlob { from, reference } => self.fetch(id, from, reference, true),
            Effect::Connect(_) => Ok(()),
            Effect::CutLog(base) => {
                let node = self.node(id);
                let durable = node.process.as_ref().map_or(Slot::ZERO, |process| process.machine.resume_after());
                demand!(base <= durable, "{id} cuts its log at {base}, and what it applied is durable up to {durable}");
                node.disk.log.get_mut().cut(base);
                Ok(())
            }
            Effect::TakeSnapshot { to, configuration, above } => self.take_snapshot(id, to, configuration, above),
            Effect::FetchSnapshot { from, manifest } => {
                self.fetch_snapshot(id, from, manifest);
                Ok(())
            }
            Effect::InstallSnapshot { manifest } => self.decide(id, manifest),
            Effect::StartOver(configuration) => {
                let node = self.node(id);
                let start = node.starts;
                node.disk.log.get_mut().form(configuration);
                self.after(0, Happening::Again { at: id, start });
                Ok(())
            }
            Effect::MemberRequestDone { ticket, result } => self.member_request_done(id, ticket, result),
            Effect::PersistQuarantine(reason) => self.quarantine(id, reason),
            Effect::PersistReleaseMark(mark) => {
                self.note(1_850 + u64::from(id.0), |_| format!("*** {id} stores {mark:?}"));
                self.node(id).release_mark = mark;
                Ok(())
            }
            Effect::ReadChains { asker, databases } => {
                let node = self.node(id);
                let start = node.starts;
                let found = node.process.as_ref().and_then(|it| it.machine.chains(databases));
                let delay = self.random.around(self.scenario.apply_us);
                self.after(delay, Happening::Late { at: id, start, event: Event::ChainsRead { asker, found } });
                self.report_deferred(id)
            }
            Effect::StopServing { database, problem } => self.stop_serving(id, database, &problem),
            Effect::RepairDatabase { database, from } => self.begin_repair(id, database, from),
            // The simulated scrubber reads all databases in each of its rounds.
            Effect::CheckDatabase { .. } => Ok(()),
            Effect::Void(entry) => Err(Violation(format!("the engine has failed to apply slot {}", entry.slot))),
            Effect::ServeRemains { database } => Err(Violation(format!("{database} is damaged on every replica"))),
            Effect::WriteDone { ticket, result } => self.write_done(id, ticket, result),
            Effect::ReadDone { ticket, result } => self.read_done(id, ticket, result),
            Effect::TurnDone { ticket, .. } => {
                self.turn_done(id, ticket);
                Ok(())
            }
        }
    }

    /// Answers an effect at once, while the other effects of the same decision are still being carried out.
    pub(super) fn answer(&mut self, id: ReplicaId, event: Event<Written>) -> Result<(), Violation> {
        let time = self.time;
        let node = self.node(id);
        let now = node.now(time);
        let Some(process) = &mut node.process else { return Ok(()) };
        process.driver.handle(now, event).map_err(|error| Violation(error.message))
    }

    fn send(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) -> Result<(), Violation> {
        let condemned = self.nodes[&from].condemned;
        demand!(!condemned || stays_away(&message), "{from} is quarantined and says {message:?}");
        if let PeerMessage::Paxos(envelope) = &message {
            let node = &self.nodes[&from];
            demand!(!node.wiped || votes_nothing(envelope), "{from} has lost its disk and votes: {envelope:?}");
            demand!(!node.outdated || votes_nothing(envelope), "the disk of {from} is old, and it votes: {envelope:?}");
            self.oracle.core.sends(envelope, &node.disk.log.get(), node.applied())?;
            if let Message::Accept { entries, .. } = &envelope.message {
                entries.iter().for_each(|entry| self.oracle.proposes(entry));
            }
        }
        let mut arrivals = self.network.arrivals((from, to), self.time);
        let last = arrivals.pop();
        // A connection delivers a frame once or not at all. The protocol could bear duplicates, but a refused write
        // could not.
        if matches!(message, PeerMessage::Forward { .. } | PeerMessage::ForwardReply { .. }) {
            arrivals.clear();
        }
        for arrival in arrivals {
            self.at(arrival, Happening::Deliver { from, to, message: message.clone() });
        }
        if let Some(arrival) = last {
            self.at(arrival, Happening::Deliver { from, to, message });
        }
        Ok(())
    }
}

/// The id of a replica's disk after `exchange` replacements.
pub(super) fn disk_id(id: ReplicaId, exchange: u8) -> DiskId {
    let mut bytes = [exchange; 16];
    bytes[0] = u8::try_from(id.0).expect("ids are small");
    // The disk of a reader begins with other bytes.
    bytes[15] = bytes[0];
    DiskId(bytes)
}

pub(super) fn address(id: ReplicaId) -> String {
    format!("127.0.0.1:{}", 8_000 + id.0)
}

/// Whether a replica that has forgotten its promises may send this message: it is no vote, and asks for none.
fn votes_nothing(envelope: &d3b_paxos::message::Envelope) -> bool {
    use d3b_paxos::message::Message;
    match &envelope.message {
        Message::PreVote { .. }
        | Message::Prepare { .. }
        | Message::Promise { .. }
        | Message::Accepted { .. }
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
