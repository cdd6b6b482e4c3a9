//! Runs a scene's script on a [`CoreCluster`] and prints a trace. An invariant violation aborts the scene.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{ReplicaId, Slot};
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{Ballot, Change, Configuration, Epoch, ProposalId, ReadId, Record, Ticks};
use d3b_paxos::{Input, Replica, Reply, Role, Status};
use d3b_sim::network::Link;
use d3b_sim::paxos::oracle::{Checked, ensure};
use d3b_sim::paxos::{CoreCluster, CoreNode, CoreOutput, founding, settings};

use super::format;
use super::script::SceneCommand;

/// The player's per-replica state.
#[derive(Default)]
pub struct PlayerNotes {
    /// Whether batches wait for an explicit `sync` command.
    is_slow: bool,
    /// Number of starts so far.
    starts: u64,
    /// Number of messages sent by the current process.
    pub sent: usize,
    /// The most recently printed role, leader and promise.
    printed: Option<(Role, Option<ReplicaId>, Ballot)>,
    /// The latest superseding configuration reported to the driver.
    pub superseded: Option<Epoch>,
    /// The peer's log base that made the driver request a snapshot.
    pub behind: Option<Slot>,
    /// Reads whose read index has not been applied yet.
    confirmed: Vec<(Slot, String)>,
}

pub struct ScenePlayer {
    pub cluster: CoreCluster,
    pub notes: BTreeMap<ReplicaId, PlayerNotes>,
    /// In-flight messages, in send order.
    network: Vec<Envelope>,
    held: BTreeSet<Link>,
    cut: BTreeSet<Link>,
    /// Messages already printed per link while time passes. Repeats are only counted.
    printed: BTreeSet<(Link, String)>,
    repeated: Option<usize>,
    /// Output of the current command so far.
    lines: Vec<String>,
    proposals: Vec<String>,
    reads: u64,
    /// Commands with a waiting client, by receiving replica and slot.
    waiting: BTreeMap<(ReplicaId, Slot), String>,
    /// Client results: `None` while pending, `Some(None)` for an error, otherwise the slot.
    responses: BTreeMap<String, Option<Option<Slot>>>,
}

impl ScenePlayer {
    pub fn new() -> ScenePlayer {
        ScenePlayer {
            cluster: CoreCluster::new(&founding(0)),
            notes: BTreeMap::new(),
            network: Vec::new(),
            held: BTreeSet::new(),
            cut: BTreeSet::new(),
            printed: BTreeSet::new(),
            repeated: None,
            lines: Vec::new(),
            proposals: Vec::new(),
            reads: 0,
            waiting: BTreeMap::new(),
            responses: BTreeMap::new(),
        }
    }

    /// Runs a command and returns its trace.
    pub fn run(&mut self, command: SceneCommand) -> Checked<Vec<String>> {
        match command {
            SceneCommand::Replicas(count) => self.form(count)?,
            SceneCommand::Elected(at) => self.elect(at)?,
            SceneCommand::Campaign(at) => self.campaign(at)?,
            SceneCommand::Put(at, command) => self.put(at, command)?,
            SceneCommand::Read(at) => {
                self.reads += 1;
                self.responses.insert(format!("r{}", self.reads), None);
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
                let ids = self.cluster.ids();
                let links = ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to)));
                self.cut.extend(links.filter(|(from, to)| side.contains(from) != side.contains(to)));
            }
            SceneCommand::Heal => self.cut.clear(),
            SceneCommand::Disk(at, is_slow) => self.notes(at).is_slow = is_slow,
            SceneCommand::Sync(at) => {
                self.write(at)?;
                self.settle(at)?;
            }
            SceneCommand::Crash(at) => self.crash(at)?,
            SceneCommand::Wipe(at) => self.wipe(at)?,
            SceneCommand::Restart(at, applied) => self.restart(at, applied)?,
            SceneCommand::Reset(peer) => {
                let others: Vec<ReplicaId> = self.running().into_iter().filter(|id| *id != peer).collect();
                for id in others {
                    self.step(id, Input::ConnectionReset(peer))?;
                }
            }
            SceneCommand::Receiving(at, from) => self.step(at, Input::Receiving(from))?,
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

    // Accessors for expectations.

    fn notes(&mut self, id: ReplicaId) -> &mut PlayerNotes {
        self.notes.entry(id).or_default()
    }

    pub fn configuration(&self, id: ReplicaId) -> Configuration {
        self.cluster.node(id).log().configuration().expect("every replica starts with a configuration")
    }

    pub fn status(&self, id: ReplicaId) -> Checked<Status> {
        let replica = self.cluster.node(id).core.as_ref();
        Ok(replica.ok_or_else(|| format!("{id} is down"))?.status())
    }

    pub fn chosen(&self, slot: Slot) -> Option<String> {
        self.cluster.oracle.chosen().get(&slot).map(|entry| format::payload(&entry.payload))
    }

    /// The result of a command or read; see [`ScenePlayer::responses`].
    pub fn response(&self, name: &str) -> Checked<Option<Option<Slot>>> {
        self.responses.get(name).copied().ok_or_else(|| format!("no client sent {name}"))
    }

    // Commands.

    fn print(&mut self, line: String) {
        self.lines.push(line);
    }

    fn running(&self) -> Vec<ReplicaId> {
        self.cluster.nodes().filter(|(_, node)| node.runs()).map(|(id, _)| id).collect()
    }

    fn form(&mut self, count: u32) -> Checked {
        self.cluster = CoreCluster::new(&founding(count));
        self.cluster.ids().into_iter().try_for_each(|id| self.restart(id, None))
    }

    fn change(&mut self, id: ReplicaId, change: Change, name: String) -> Checked {
        self.print(format!("{id} receives {name}"));
        self.proposals.push(name);
        self.step(id, Input::Reconfigure { id: ProposalId(self.proposals.len() as u64), change })
    }

    /// Starts a new replica with an existing member's configuration.
    fn join(&mut self, id: ReplicaId, member: ReplicaId) -> Checked {
        let configuration = self.configuration(member);
        self.print(format!("{id} gets {} from {member}", format::members(&configuration)));
        self.cluster.add(id).log_mut().form(configuration);
        self.restart(id, None)
    }

    fn cut_log(&mut self, id: ReplicaId, base: Slot) -> Checked {
        self.cluster.cut(id, base)?;
        self.settle(id)?;
        self.print(format!("{id} disk   truncates the log below {base}"));
        Ok(())
    }

    /// Installs a snapshot of everything that another replica has applied.
    fn install(&mut self, id: ReplicaId, from: ReplicaId) -> Checked {
        let source = self.cluster.node(from);
        let slot = source.applied;
        let (record, configuration) =
            source.snapshot(slot).ok_or_else(|| format!("{from} has no record in slot {slot}"))?;
        self.crash(id)?;
        if !self.cluster.node_mut(id).log_mut().begin_at(&record, &configuration, false) {
            return Err(format!("the log of {id} starts after slot {slot}"));
        }
        self.print(format!("{id} disk   installs a snapshot of {from}, as of {slot}"));
        self.restart(id, Some(slot))
    }

    fn restart(&mut self, id: ReplicaId, applied: Option<Slot>) -> Checked {
        let node = self.cluster.node(id);
        let notes = self.notes.entry(id).or_default();
        let promised = node.log().promised();
        let last = node.log().last();
        let applied = applied.unwrap_or(node.applied);
        notes.starts += 1;
        notes.sent = 0;
        notes.confirmed.clear();
        notes.printed = Some((Role::Follower, None, promised));
        self.cluster.start(settings(id, node.disk, u64::from(id.0) * 1_000 + notes.starts), applied)?;
        if notes.starts > 1 {
            self.print(format!("{id} starts: promised {promised}, log up to {last}, applied {applied}"));
        }
        self.settle(id)
    }

    fn crash(&mut self, id: ReplicaId) -> Checked {
        ensure(self.cluster.node(id).runs(), || format!("{id} is already down"))?;
        self.print(format!("{id} crashes"));
        if let Some(batch) = self.cluster.crash(id) {
            self.print(format!("{id} disk   did not write: {}", format::batch(&batch)));
        }
        self.waiting.retain(|(at, _), _| *at != id);
        Ok(())
    }

    fn wipe(&mut self, id: ReplicaId) -> Checked {
        if self.cluster.node(id).core.is_some() {
            self.crash(id)?;
        }
        self.cluster.wipe(id);
        self.print(format!("{id} disk   is replaced by an empty one"));
        Ok(())
    }

    fn put(&mut self, id: ReplicaId, command: String) -> Checked {
        if self.responses.insert(command.clone(), None).is_some() {
            return Err("commands in a scene must be unique".to_owned());
        }
        self.print(format!("{id} receives {command}"));
        self.proposals.push(command.clone());
        self.cluster.propose(id, ProposalId(self.proposals.len() as u64), command.into(), 0)?;
        self.settle(id)
    }

    fn campaign(&mut self, id: ReplicaId) -> Checked {
        for _ in 0..10 {
            if self.status(id)?.role != Role::Follower {
                return Ok(());
            }
            let deadline = due(self.cluster.node(id)).ok_or_else(|| format!("{id} has no timeout"))?;
            self.cluster.ticks = self.cluster.ticks.max(deadline.0);
            self.tick(id)?;
        }
        Err(format!("{id} does not campaign"))
    }

    /// Elects a replica and brings all logs up to date, printing only the result.
    fn elect(&mut self, id: ReplicaId) -> Checked {
        self.campaign(id)?;
        self.deliver_all()?;
        let Status { role, promised, last, .. } = self.status(id)?;
        if role != Role::Leader || self.cluster.nodes().any(|(_, node)| node.applied != last) {
            return Err(format!("not every replica follows {id}"));
        }
        self.lines.clear();
        self.print(format!("{id} leads at {promised}, and every replica has applied its barrier in slot {last}"));
        Ok(())
    }

    fn tick(&mut self, id: ReplicaId) -> Checked {
        self.cluster.tick(id)?;
        self.settle(id)
    }

    /// Advances time, firing timeouts. Messages are delivered immediately if `delivers` is set.
    fn pass(&mut self, ticks: u64, delivers: bool) -> Checked {
        let end = self.cluster.ticks + ticks;
        self.printed.clear();
        self.repeated = Some(0);
        if delivers {
            self.deliver_all()?;
        }
        loop {
            let next = self
                .cluster
                .nodes()
                .filter_map(|(_, node)| due(node))
                .min()
                .map_or(end, |next| next.0.max(self.cluster.ticks));
            if next >= end {
                break;
            }
            self.cluster.ticks = next;
            for id in self.running() {
                if due(self.cluster.node(id)).is_some_and(|deadline| deadline.0 <= next) {
                    self.tick(id)?;
                }
            }
            if delivers {
                self.deliver_all()?;
            }
            // A tick normally moves the deadline forward, but not while the replica waits for its disk, so always
            // advance the clock.
            self.cluster.ticks += 1;
        }
        self.cluster.ticks = self.cluster.ticks.max(end);
        if let Some(repeated) = self.repeated.take().filter(|repeated| *repeated > 0) {
            self.print(format!("({repeated} repeated messages)"));
        }
        Ok(())
    }

    fn print_status(&mut self) {
        let ids = self.cluster.ids();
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
        Err("message delivery does not terminate".to_owned())
    }

    fn deliver(&mut self, envelope: Envelope) -> Checked {
        let link = (envelope.from, envelope.to);
        // A newly added member may not have started yet.
        let runs = self.running().contains(&envelope.to);
        if self.cut.contains(&link) || !runs {
            self.print_message(&envelope, "-x");
            return Ok(());
        }
        self.print_message(&envelope, "->");
        self.step(envelope.to, Input::Message(envelope))
    }

    fn print_message(&mut self, envelope: &Envelope, arrow: &str) {
        let Envelope { from, to, message, .. } = envelope;
        let text = format::message(message);
        if let Some(repeated) = &mut self.repeated
            && !self.printed.insert(((*from, *to), text.clone()))
        {
            *repeated += 1;
            return;
        }
        let round = format::round(message).map_or(String::new(), |round| format!(", round {round}"));
        self.print(format!("{from} {arrow} {to}   {text}{round}"));
    }

    fn send(&mut self, from: ReplicaId, messages: Vec<Envelope>) {
        self.notes(from).sent += messages.len();
        self.network.extend(messages);
    }

    // Replicas.

    fn step(&mut self, id: ReplicaId, input: Input) -> Checked {
        self.cluster.step(id, input)?;
        self.settle(id)
    }

    /// Executes a replica's effects until there are none left.
    fn settle(&mut self, id: ReplicaId) -> Checked {
        for _ in 0..100 {
            self.print_role(id)?;
            let output = self.cluster.ready(id)?;
            if output == CoreOutput::default() {
                return Ok(());
            }
            self.execute(id, output)?;
        }
        Err(format!("{id} never settles"))
    }

    fn execute(&mut self, id: ReplicaId, output: CoreOutput) -> Checked {
        self.send(id, output.messages);
        for reply in output.replies {
            self.take_reply(id, reply)?;
        }
        match self.cluster.node(id).writing().filter(|_| output.writes) {
            Some(batch) if self.notes[&id].is_slow => {
                self.print(format!("{id} disk   starts writing: {}", format::batch(batch)))
            }
            Some(_) => self.write(id)?,
            None => {}
        }
        if output.applies {
            self.apply(id)?;
        }
        self.notes(id).confirmed.extend(output.reads.iter().map(|read| (read.index, format!("r{}", read.id.0))));
        self.complete_reads(id)
    }

    /// Persists the in-flight batch.
    fn write(&mut self, id: ReplicaId) -> Checked {
        let batch = self.cluster.node(id).writing().cloned();
        let batch = batch.ok_or_else(|| format!("the disk of {id} has nothing to write"))?;
        self.print(format!("{id} disk   {}", format::batch(&batch)));
        let open: Vec<&Record> =
            batch.records.iter().filter(|record| !self.cluster.oracle.chosen().contains_key(&record.slot)).collect();
        let messages = self.cluster.persist(id)?;
        self.send(id, messages);
        for Record { slot, ballot, .. } in open {
            if let Some(value) = self.chosen(*slot) {
                self.print(format!("* chosen in slot {slot}: {value}, at {ballot}"));
            }
        }
        Ok(())
    }

    fn apply(&mut self, id: ReplicaId) -> Checked {
        let node = self.cluster.node(id);
        self.print(format!("{id} applies {}", format::slots(node.applied.next(), node.to_apply)));
        while let Some(slot) = self.cluster.apply_next(id)? {
            if let Some(command) = self.waiting.remove(&(id, slot))
                && self.chosen(slot).as_ref() == Some(&command)
            {
                self.print(format!("{id} responds to {command}: slot {slot}"));
                self.responses.insert(command, Some(Some(slot)));
            }
        }
        Ok(())
    }

    fn complete_reads(&mut self, id: ReplicaId) -> Checked {
        let applied = self.cluster.node(id).applied;
        let ready: Vec<(Slot, String)> =
            self.notes(id).confirmed.extract_if(.., |(index, _)| *index <= applied).collect();
        for (index, name) in ready {
            self.print(format!("{id} responds to {name}: as of slot {index}"));
            self.responses.insert(name, Some(Some(index)));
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
                (command(proposal)?, "not the leader, and no leader is known".to_owned())
            }
            Reply::Overloaded { id: proposal } => (command(proposal)?, "too many bytes are in flight".to_owned()),
            Reply::Rejected { id: proposal, error } => (command(proposal)?, error.to_string()),
            Reply::ReadFailed { id: read } => (format!("r{}", read.0), "no leader has confirmed it".to_owned()),
            Reply::TransferEnded { handed_over } => {
                let result =
                    if handed_over { "has transferred leadership" } else { "still leads: the transfer has failed" };
                self.print(format!("{id} {result}"));
                return Ok(());
            }
            Reply::Behind { peer, base } => {
                self.notes(id).behind = Some(base);
                self.print(format!("{id} needs a snapshot: the log of {peer} starts at {base}"));
                return Ok(());
            }
            Reply::Superseded { configuration } => {
                self.notes(id).superseded = Some(configuration.epoch);
                self.print(format!("{id} learns of {}", format::members(&configuration)));
                return Ok(());
            }
        };
        self.print(format!("{id} rejects {name}: {error}"));
        self.responses.insert(name, Some(None));
        Ok(())
    }

    /// Prints any change of role, leader or promise.
    fn print_role(&mut self, id: ReplicaId) -> Checked {
        let status = self.status(id)?;
        let role = status.role;
        let leader = status.leader;
        let promised = status.promised;
        let before = self.notes(id).printed.replace((role, leader, promised)).expect("replica was not started");
        if before == (role, leader, promised) {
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
            // A promise is binding immediately. A separate disk line shows when it becomes durable.
            self.print(format!("{id} promises {promised}"));
        }
        if let Some(line) = line {
            self.print(format!("{id} {line}"));
        }
        Ok(())
    }
}

fn due(node: &CoreNode) -> Option<Ticks> {
    node.core.as_ref().and_then(Replica::next_deadline)
}
