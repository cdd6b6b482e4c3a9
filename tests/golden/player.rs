//! Plays a scene: replicas, their disks, the network between them, and one clock. It does what the script says and
//! prints what happens. An [`LogOracle`] watches all disks, so a broken rule of the protocol ends the scene.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{Ballot, Change, Configuration, Epoch, Now, ProposalId, ReadId, Record, Ticks};
use d3b_paxos::{Input, PersistBatch, Proposal, Ready, Replica, Reply, Role, Status, Storage as _};
use d3b_tests::consensus::{CLOCK_MS, disk_of, founding, settings, start};
use d3b_tests::oracle::{Checked, LogOracle};
use d3b_tests::sim::disk::{Disk, LogFile};

use crate::script::{Link, SceneCommand};
use crate::words;

/// A batch that is being written, and the messages to send when it is durable.
#[derive(Debug)]
struct Writing {
    batch: PersistBatch,
    dependent: Vec<Envelope>,
}

/// A replica with its surroundings.
pub struct Node {
    /// `None` while the process is down.
    replica: Option<Replica<LogFile>>,
    /// Survives the process.
    disk: Disk,
    /// Whether a batch waits until the script says `sync`.
    is_slow: bool,
    writing: Option<Writing>,
    pub applied: Slot,
    /// How many processes the replica has had.
    starts: u64,
    /// How many messages the current process has sent.
    pub sent: usize,
    /// The role, leader and promise that were printed last.
    printed: (Role, Option<ReplicaId>, Ballot),
    /// The newest configuration that the driver got as superseding its own.
    pub superseded: Option<Epoch>,
    /// The log base that made the driver ask for a snapshot.
    pub behind: Option<Slot>,
    /// Reads whose index is not applied yet.
    confirmed: Vec<(Slot, String)>,
}

impl Node {
    fn new(id: ReplicaId, configuration: Configuration) -> Node {
        let disk = Disk::blank(disk_of(id));
        disk.log.form(configuration);
        Node {
            replica: None,
            disk,
            is_slow: false,
            writing: None,
            applied: Slot::ZERO,
            starts: 0,
            sent: 0,
            printed: (Role::Follower, None, Ballot::ZERO),
            superseded: None,
            behind: None,
            confirmed: Vec::new(),
        }
    }

    pub fn log(&self) -> &LogFile {
        &self.disk.log
    }

    pub fn configuration(&self) -> Configuration {
        self.disk.log.configuration().expect("every node begins with a configuration")
    }

    /// The record in a slot of the log, if there is one.
    pub fn record(&self, slot: Slot) -> Option<Record> {
        self.disk.log.read(slot, slot, 0).ok()?.pop()
    }
}

pub struct World {
    nodes: BTreeMap<ReplicaId, Node>,
    oracle: LogOracle,
    ticks: u64,
    /// The messages in flight, in the order in which they were sent.
    network: Vec<Envelope>,
    held: BTreeSet<Link>,
    cut: BTreeSet<Link>,
    /// While time passes: the messages of each link that were printed. The same message is then only counted.
    printed: BTreeSet<(Link, String)>,
    repeated: Option<usize>,
    /// What the current command has printed so far.
    lines: Vec<String>,
    proposals: Vec<String>,
    reads: u64,
    /// The commands that clients wait for, by the replica that took them and their slot.
    waiting: BTreeMap<(ReplicaId, Slot), String>,
    /// What clients got: `None` is no answer yet, `Some(None)` an error, and otherwise it is a slot.
    answers: BTreeMap<String, Option<Option<Slot>>>,
}

impl World {
    pub fn new() -> World {
        World {
            nodes: BTreeMap::new(),
            oracle: LogOracle::new(founding(0)),
            ticks: 0,
            network: Vec::new(),
            held: BTreeSet::new(),
            cut: BTreeSet::new(),
            printed: BTreeSet::new(),
            repeated: None,
            lines: Vec::new(),
            proposals: Vec::new(),
            reads: 0,
            waiting: BTreeMap::new(),
            answers: BTreeMap::new(),
        }
    }

    /// Plays a command and returns what it prints.
    pub fn run(&mut self, command: SceneCommand) -> Checked<Vec<String>> {
        match command {
            SceneCommand::Replicas(count) => self.form(count)?,
            SceneCommand::Elected(at) => self.elect(at)?,
            SceneCommand::Campaign(at) => self.campaign(at)?,
            SceneCommand::Put(at, command) => self.put(at, command)?,
            SceneCommand::Read(at) => {
                self.reads += 1;
                self.answers.insert(format!("r{}", self.reads), None);
                self.print(format!("{at} receives r{}", self.reads));
                self.step(at, Input::Read(ReadId(self.reads)))?;
            }
            SceneCommand::Deliver(None) => self.deliver_all()?,
            SceneCommand::Deliver(Some((link, count))) => {
                for envelope in self.take(link, count)? {
                    self.deliver(envelope)?;
                }
            }
            SceneCommand::Drop(link, count) => {
                for envelope in self.take(link, count)? {
                    self.print_message(&envelope, "-x");
                }
            }
            SceneCommand::DropAll => self.network.clear(),
            SceneCommand::Double(link) => {
                let copies: Vec<Envelope> = self.network.iter().filter(|e| (e.from, e.to) == link).cloned().collect();
                self.network.extend(copies);
            }
            SceneCommand::Hold(link) => drop(self.held.insert(link)),
            SceneCommand::Release(Some(link)) => drop(self.held.remove(&link)),
            SceneCommand::Release(None) => self.held.clear(),
            SceneCommand::Partition(side) => {
                let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
                let links = ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to)));
                self.cut.extend(links.filter(|(from, to)| side.contains(from) != side.contains(to)));
            }
            SceneCommand::Heal => self.cut.clear(),
            SceneCommand::Disk(at, is_slow) => self.node_mut(at)?.is_slow = is_slow,
            SceneCommand::Sync(at) => self.sync(at)?,
            SceneCommand::Crash(at) => self.crash(at)?,
            SceneCommand::Wipe(at) => self.wipe(at)?,
            SceneCommand::Restart(at, applied) => self.restart(at, applied)?,
            SceneCommand::Reset(peer) => {
                let others: Vec<ReplicaId> = self.running().into_iter().filter(|id| *id != peer).collect();
                for id in others {
                    self.step(id, Input::ConnectionReset(peer))?;
                }
            }
            SceneCommand::Transfer(from, to) => self.step(from, Input::Transfer(Some(to)))?,
            SceneCommand::Change(at, change, name) => self.change(at, change, name)?,
            SceneCommand::Join(id, member) => self.join(id, member)?,
            SceneCommand::Cut(at, base) => self.cut_log(at, base)?,
            SceneCommand::Install(at, from) => self.install(at, from)?,
            SceneCommand::Tick(ticks) => self.pass(ticks, false)?,
            SceneCommand::Run(ticks) => self.pass(ticks, true)?,
            SceneCommand::Status => self.print_status(),
            SceneCommand::Expect(expectation) => expectation.check(self)?,
        }
        Ok(std::mem::take(&mut self.lines))
    }

    // Queries of expectations.

    pub fn node(&self, id: ReplicaId) -> Checked<&Node> {
        self.nodes.get(&id).ok_or_else(|| format!("there is no replica {id}"))
    }

    fn node_mut(&mut self, id: ReplicaId) -> Checked<&mut Node> {
        self.nodes.get_mut(&id).ok_or_else(|| format!("there is no replica {id}"))
    }

    fn replica_mut(&mut self, id: ReplicaId) -> Checked<&mut Replica<LogFile>> {
        self.node_mut(id)?.replica.as_mut().ok_or_else(|| format!("{id} is down"))
    }

    pub fn status(&self, id: ReplicaId) -> Checked<Status> {
        let replica = self.node(id)?.replica.as_ref();
        Ok(replica.ok_or_else(|| format!("{id} is down"))?.status())
    }

    /// Every replica that leads, with its ballot.
    pub fn leaders(&self) -> Vec<(ReplicaId, Ballot)> {
        let status = |(id, node): (&ReplicaId, &Node)| Some((*id, node.replica.as_ref()?.status()));
        let leaders = self.nodes.iter().filter_map(status).filter(|(_, status)| status.role == Role::Leader);
        leaders.map(|(id, status)| (id, status.promised)).collect()
    }

    pub fn chosen(&self, slot: Slot) -> Option<String> {
        self.oracle.chosen().get(&slot).map(|entry| words::payload(&entry.payload))
    }

    /// What the client of a command or read got; see [`World::answers`].
    pub fn answer(&self, name: &str) -> Checked<Option<Option<Slot>>> {
        self.answers.get(name).copied().ok_or_else(|| format!("no client sent {name}"))
    }

    // Commands.

    fn print(&mut self, line: String) {
        self.lines.push(line);
    }

    fn now(&self) -> Now {
        Now { ticks: Ticks(self.ticks), clock_ms: CLOCK_MS + self.ticks }
    }

    fn running(&self) -> Vec<ReplicaId> {
        self.nodes.iter().filter(|(_, node)| node.replica.is_some()).map(|(id, _)| *id).collect()
    }

    fn form(&mut self, count: u32) -> Checked {
        let configuration = founding(count);
        self.oracle = LogOracle::new(configuration.clone());
        for id in (1..=count).map(ReplicaId) {
            self.nodes.insert(id, Node::new(id, configuration.clone()));
        }
        for id in (1..=count).map(ReplicaId) {
            self.restart(id, None)?;
        }
        Ok(())
    }

    fn change(&mut self, id: ReplicaId, change: Change, name: String) -> Checked {
        self.print(format!("{id} receives {name}"));
        self.proposals.push(name);
        self.step(id, Input::Reconfigure { id: ProposalId(self.proposals.len() as u64), change })
    }

    /// Starts a new replica with the configuration of a member.
    fn join(&mut self, id: ReplicaId, member: ReplicaId) -> Checked {
        let configuration = self.node(member)?.configuration();
        self.print(format!("{id} gets {} from {member}", words::members(&configuration)));
        self.nodes.insert(id, Node::new(id, configuration));
        self.restart(id, None)
    }

    fn cut_log(&mut self, id: ReplicaId, base: Slot) -> Checked {
        if base > self.node(id)?.applied {
            return Err(format!("{id} has not applied slot {base}"));
        }
        self.step(id, Input::Cut(base))?;
        self.node(id)?.disk.log.cut(base);
        self.print(format!("{id} disk   cuts the log below {base}"));
        Ok(())
    }

    /// Installs a snapshot of all that another replica has applied.
    fn install(&mut self, id: ReplicaId, from: ReplicaId) -> Checked {
        let source = self.node(from)?;
        let (slot, configuration) = (source.applied, source.configuration());
        let record = source.record(slot).ok_or_else(|| format!("{from} has no record in slot {slot}"))?;
        self.crash(id)?;
        if !self.node(id)?.disk.log.begin_at(&record, &configuration, false) {
            return Err(format!("the log of {id} begins after slot {slot}"));
        }
        self.print(format!("{id} disk   installs a snapshot of {from}, as of {slot}"));
        self.restart(id, Some(slot))
    }

    fn restart(&mut self, id: ReplicaId, applied: Option<Slot>) -> Checked {
        let now = self.now();
        let node = self.node_mut(id)?;
        if node.replica.is_some() {
            return Err(format!("{id} is running"));
        }
        node.starts += 1;
        node.applied = applied.unwrap_or(node.applied);
        node.sent = 0;
        node.confirmed.clear();
        let settings = settings(id, node.disk.id, u64::from(id.0) * 1_000 + node.starts);
        let (promised, last, applied) = (node.disk.log.promised(), node.disk.log.last(), node.applied);
        node.printed = (Role::Follower, None, promised);
        node.replica = Some(start(settings, &node.disk.log, &node.configuration(), applied, now));
        if node.starts > 1 {
            self.print(format!("{id} starts: promised {promised}, log up to {last}, applied {applied}"));
        }
        self.settle(id)
    }

    fn crash(&mut self, id: ReplicaId) -> Checked {
        let node = self.node_mut(id)?;
        node.replica.take().ok_or_else(|| format!("{id} is down already"))?;
        let lost = node.writing.take();
        self.print(format!("{id} crashes"));
        if let Some(Writing { batch, .. }) = lost {
            self.print(format!("{id} disk   did not write: {}", words::batch(&batch)));
        }
        self.waiting.retain(|(at, _), _| *at != id);
        Ok(())
    }

    fn wipe(&mut self, id: ReplicaId) -> Checked {
        if self.node(id)?.replica.is_some() {
            self.crash(id)?;
        }
        let node = self.node_mut(id)?;
        let configuration = node.configuration();
        node.disk = Disk::blank(DiskId([0xee; 16]));
        node.disk.log.form(configuration);
        node.applied = Slot::ZERO;
        self.oracle.wiped(id);
        self.print(format!("{id} disk   is replaced by an empty one"));
        Ok(())
    }

    fn put(&mut self, id: ReplicaId, command: String) -> Checked {
        if self.answers.insert(command.clone(), None).is_some() {
            return Err("every command of a scene must be different".to_owned());
        }
        self.print(format!("{id} receives {command}"));
        let command_bytes = Bytes::from(command.clone());
        self.proposals.push(command);
        let proposal = Proposal {
            id: ProposalId(self.proposals.len() as u64),
            command: command_bytes,
            seed: 0,
            budget: None,
            earliest_ms: 0,
        };
        self.step(id, Input::Propose(proposal))
    }

    fn campaign(&mut self, id: ReplicaId) -> Checked {
        for _ in 0..10 {
            let replica = self.replica_mut(id)?;
            if replica.status().role != Role::Follower {
                return Ok(());
            }
            let deadline = replica.next_deadline().ok_or_else(|| format!("{id} has no timeout"))?;
            self.ticks = self.ticks.max(deadline.0);
            self.tick(id)?;
        }
        Err(format!("{id} does not campaign"))
    }

    /// Makes a replica the leader, and brings every log to its end. Prints only the result.
    fn elect(&mut self, id: ReplicaId) -> Checked {
        self.campaign(id)?;
        self.deliver_all()?;
        let Status { role, promised, last, .. } = self.status(id)?;
        if role != Role::Leader || self.nodes.values().any(|node| node.applied != last) {
            return Err(format!("{id} does not lead every replica"));
        }
        self.lines.clear();
        self.print(format!("{id} leads at {promised}, and every replica has applied its barrier in slot {last}"));
        Ok(())
    }

    fn tick(&mut self, id: ReplicaId) -> Checked {
        let now = self.now();
        self.replica_mut(id)?.tick(now).map_err(|error| error.message)?;
        self.settle(id)
    }

    /// Lets time pass with its timeouts. Messages are delivered at once, or stay in flight.
    fn pass(&mut self, ticks: u64, delivers: bool) -> Checked {
        let end = self.ticks + ticks;
        self.printed.clear();
        self.repeated = Some(0);
        if delivers {
            self.deliver_all()?;
        }
        loop {
            let due = |node: &Node| node.replica.as_ref().and_then(Replica::next_deadline);
            let next = self.nodes.values().filter_map(due).min().map_or(end, |next| next.0.max(self.ticks));
            if next >= end {
                break;
            }
            self.ticks = next;
            for id in self.running() {
                if due(self.node(id)?).is_some_and(|deadline| deadline.0 <= next) {
                    self.tick(id)?;
                }
            }
            if delivers {
                self.deliver_all()?;
            }
            // A tick sets a later deadline, except while the replica waits for its disk. Then the clock must go on.
            self.ticks += 1;
        }
        self.ticks = self.ticks.max(end);
        if let Some(repeated) = self.repeated.take().filter(|repeated| *repeated > 0) {
            self.print(format!("({repeated} repeated messages)"));
        }
        Ok(())
    }

    fn print_status(&mut self) {
        let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        for id in ids {
            let Ok(Status { role, promised, commit, applied, last, .. }) = self.status(id) else {
                self.print(format!("{id} is down"));
                continue;
            };
            let role = format!("{role:?}");
            self.print(format!("{id} {role:<12} promised {promised}, applied {applied}, commit {commit}, last {last}"));
        }
    }

    // The network.

    /// Takes the first `count` messages in flight on a link.
    fn take(&mut self, link: Link, count: usize) -> Checked<Vec<Envelope>> {
        let mut taken = Vec::new();
        let mut rest = Vec::new();
        for envelope in self.network.drain(..) {
            let wanted = (envelope.from, envelope.to) == link && taken.len() < count;
            if wanted { taken.push(envelope) } else { rest.push(envelope) }
        }
        self.network = rest;
        if taken.is_empty() { Err(format!("no message is in flight from {} to {}", link.0, link.1)) } else { Ok(taken) }
    }

    fn deliver_all(&mut self) -> Checked {
        for _ in 0..10_000 {
            let free = |envelope: &Envelope| !self.held.contains(&(envelope.from, envelope.to));
            let Some(index) = self.network.iter().position(free) else { return Ok(()) };
            let envelope = self.network.remove(index);
            self.deliver(envelope)?;
        }
        Err("every message leads to another one, without end".to_owned())
    }

    fn deliver(&mut self, envelope: Envelope) -> Checked {
        let link = (envelope.from, envelope.to);
        // A member that was added may not have started yet.
        let runs = self.nodes.get(&envelope.to).is_some_and(|node| node.replica.is_some());
        if self.cut.contains(&link) || !runs {
            self.print_message(&envelope, "-x");
            return Ok(());
        }
        self.print_message(&envelope, "->");
        self.step(envelope.to, Input::Message(envelope))
    }

    fn print_message(&mut self, envelope: &Envelope, arrow: &str) {
        let Envelope { from, to, message, .. } = envelope;
        let text = words::message(message);
        if let Some(repeated) = &mut self.repeated
            && !self.printed.insert(((*from, *to), text.clone()))
        {
            *repeated += 1;
            return;
        }
        let round = words::round(message).map_or(String::new(), |round| format!(", round {round}"));
        self.print(format!("{from} {arrow} {to}   {text}{round}"));
    }

    fn send(&mut self, envelope: Envelope) -> Checked {
        let node = self.nodes.get_mut(&envelope.from).ok_or("an unknown sender")?;
        self.oracle.sends(&envelope, &node.disk.log, node.applied)?;
        node.sent += 1;
        self.network.push(envelope);
        Ok(())
    }

    // Replicas.

    fn step(&mut self, id: ReplicaId, input: Input) -> Checked {
        let now = self.now();
        self.replica_mut(id)?.step(now, input).map_err(|error| error.message)?;
        self.settle(id)
    }

    /// Carries out what a replica asks for, until it asks for nothing more.
    fn settle(&mut self, id: ReplicaId) -> Checked {
        for _ in 0..100 {
            self.print_role(id)?;
            let ready = self.replica_mut(id)?.ready().map_err(|error| error.message)?;
            if ready == Ready::default() {
                return Ok(());
            }
            self.carry_out(id, ready)?;
        }
        Err(format!("{id} never settles"))
    }

    fn carry_out(&mut self, id: ReplicaId, ready: Ready) -> Checked {
        let Ready { persist, send_now, send_after_persist, apply, reads, replies } = ready;
        for envelope in send_now {
            self.send(envelope)?;
        }
        for reply in replies {
            self.take_reply(id, reply)?;
        }
        if let Some(batch) = persist {
            let is_slow = self.node(id)?.is_slow;
            if is_slow {
                self.print(format!("{id} disk   begins to write: {}", words::batch(&batch)));
            }
            self.node_mut(id)?.writing = Some(Writing { batch, dependent: send_after_persist });
            if !is_slow {
                self.write(id)?;
            }
        }
        if let Some(slots) = apply {
            self.apply(id, *slots.start(), *slots.end())?;
        }
        for read in reads {
            self.node_mut(id)?.confirmed.push((read.index, format!("r{}", read.id.0)));
        }
        self.answer_reads(id)
    }

    fn sync(&mut self, id: ReplicaId) -> Checked {
        if self.node(id)?.writing.is_none() {
            return Err(format!("the disk of {id} has nothing to write"));
        }
        self.write(id)?;
        self.settle(id)
    }

    /// Makes the current batch durable.
    fn write(&mut self, id: ReplicaId) -> Checked {
        let node = self.node_mut(id)?;
        let Some(Writing { batch, dependent }) = node.writing.take() else { return Ok(()) };
        node.disk.log.write(&batch);
        self.print(format!("{id} disk   {}", words::batch(&batch)));
        let open: Vec<&Record> =
            batch.records.iter().filter(|record| !self.oracle.chosen().contains_key(&record.slot)).collect();
        self.oracle.written(id, &batch)?;
        for Record { slot, ballot, .. } in open {
            if let Some(value) = self.chosen(*slot) {
                self.print(format!("* chosen in slot {slot}: {value}, at {ballot}"));
            }
        }
        for envelope in dependent {
            self.send(envelope)?;
        }
        let now = self.now();
        self.replica_mut(id)?.step(now, Input::Persisted(batch.id)).map_err(|error| error.message)
    }

    fn apply(&mut self, id: ReplicaId, first: Slot, last: Slot) -> Checked {
        self.print(format!("{id} applies {}", words::slots(first, last)));
        for slot in (first.0..=last.0).map(Slot) {
            let record = self.node(id)?.record(slot).ok_or_else(|| format!("{id} has no record in slot {slot}"))?;
            self.oracle.applies(id, &record)?;
            if let Some(command) = self.waiting.remove(&(id, slot))
                && words::payload(&record.entry.payload) == command
            {
                self.print(format!("{id} answers {command}: slot {slot}"));
                self.answers.insert(command, Some(Some(slot)));
            }
        }
        let now = self.now();
        self.node_mut(id)?.applied = last;
        self.replica_mut(id)?.step(now, Input::Applied(last)).map_err(|error| error.message)
    }

    fn answer_reads(&mut self, id: ReplicaId) -> Checked {
        let node = self.node_mut(id)?;
        let applied = node.applied;
        let ready: Vec<(Slot, String)> = node.confirmed.extract_if(.., |(index, _)| *index <= applied).collect();
        for (index, name) in ready {
            self.print(format!("{id} answers {name}: as of slot {index}"));
            self.answers.insert(name, Some(Some(index)));
        }
        Ok(())
    }

    fn take_reply(&mut self, id: ReplicaId, reply: Reply) -> Checked {
        let command = |id: ProposalId| {
            let index = usize::try_from(id.0).ok().and_then(|number| number.checked_sub(1));
            index.and_then(|index| self.proposals.get(index)).cloned().ok_or("a reply without a proposal")
        };
        let (name, error) = match reply {
            Reply::Proposed { id: proposal, slot, ballot } => {
                let command = command(proposal)?;
                self.print(format!("{id} proposes {command} in slot {slot} at {ballot}"));
                self.waiting.insert((id, slot), command);
                return Ok(());
            }
            Reply::NotLeader { id: proposal, leader: Some(leader) } => (command(proposal)?, format!("{leader} leads")),
            Reply::NotLeader { id: proposal, leader: None } => {
                (command(proposal)?, "it does not lead, and knows no leader".to_owned())
            }
            Reply::Overloaded { id: proposal } => (command(proposal)?, "too many bytes are in flight".to_owned()),
            Reply::Refused { id: proposal, error } => (command(proposal)?, error.to_string()),
            Reply::ReadFailed { id: read } => (format!("r{}", read.0), "no leader has confirmed it".to_owned()),
            Reply::TransferEnded { handed_over } => {
                let result = if handed_over { "has handed over" } else { "still leads: the transfer has failed" };
                self.print(format!("{id} {result}"));
                return Ok(());
            }
            Reply::Behind { peer, base } => {
                self.node_mut(id)?.behind = Some(base);
                self.print(format!("{id} needs a snapshot: the log of {peer} begins at {base}"));
                return Ok(());
            }
            Reply::Superseded { configuration } => {
                self.node_mut(id)?.superseded = Some(configuration.epoch);
                self.print(format!("{id} learns of {}", words::members(&configuration)));
                return Ok(());
            }
        };
        self.print(format!("{id} refuses {name}: {error}"));
        self.answers.insert(name, Some(None));
        Ok(())
    }

    /// Prints a change of the role, the leader or the promise.
    fn print_role(&mut self, id: ReplicaId) -> Checked {
        let status = self.status(id)?;
        let (role, leader, promised) = (status.role, status.leader, status.promised);
        let node = self.node_mut(id)?;
        let before = std::mem::replace(&mut node.printed, (role, leader, promised));
        if before == node.printed {
            return Ok(());
        }
        let same = (before.0, before.1) == (role, leader);
        let line = match role {
            Role::PreCandidate if same => None,
            Role::PreCandidate => Some("asks for pre-votes".to_owned()),
            Role::Candidate => Some(format!("campaigns at {promised}")),
            Role::Leader => Some(format!("leads at {promised}")),
            Role::Follower => match leader {
                Some(leader) => Some(format!("follows {leader} at {promised}")),
                None if same => None,
                None => Some("follows no leader".to_owned()),
            },
        };
        if before.0 == Role::Leader && role != Role::Leader {
            self.print(format!("{id} steps down"));
        }
        if promised != before.2 && matches!(role, Role::Follower | Role::PreCandidate) {
            // A promise binds at once. A line of the disk says when it is durable.
            self.print(format!("{id} promises {promised}"));
        }
        if let Some(line) = line {
            self.print(format!("{id} {line}"));
        }
        Ok(())
    }
}
