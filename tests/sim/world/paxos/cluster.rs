//! An in-memory cluster of production Paxos cores that checks the protocol invariants at every step.
//!
//! The caller drives everything: which message is delivered, which disk write completes and which process crashes. The
//! `paxos` tests choose by seed, `golden` follows a script, and `model` explores every interleaving.

use std::collections::BTreeMap;

use bytes::Bytes;
use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, Configuration, Now, PersistId, ProposalId, ReadId, Record, Ticks};
use d3b_paxos::{ConfirmedRead, CoreSettings, Input, PersistBatch, Proposal, Ready, Replica, Reply, Role};

use super::{CLOCK_MS, Hashed, MemoryLog, disk_of, start};
use crate::paxos::oracle::{Checked, LogOracle, ensure};

/// Steps for a stopped replica are ignored. Steps for an unknown replica ID panic.
#[derive(Debug, Clone, PartialEq, Hash)]
pub struct CoreCluster {
    nodes: BTreeMap<ReplicaId, Hashed<CoreNode>>,
    pub oracle: Hashed<LogOracle>,
    pub ticks: u64,
    /// The highest slot applied by any replica, and therefore possibly visible to clients.
    pub visible: Slot,
    /// Pending reads, each with the minimum read index it may be given.
    reads: BTreeMap<(ReplicaId, ReadId), Slot>,
    /// Whether to check messages, ballots and adopted configurations in addition to chosen, applied and read values.
    pub checks_messages: bool,
}

/// A replica with its disk and state machine.
#[derive(Debug, Clone, Hash)]
pub struct CoreNode {
    /// `None` while the process is down.
    pub core: Option<Replica<MemoryLog>>,
    /// The log while the process is down. A running core owns its log.
    closed_log: MemoryLog,
    pub disk: DiskId,
    /// The in-flight batch and the messages to send once it is durable. The batch ID is zeroed so that states that
    /// differ only in their write history compare equal.
    writing: Option<(PersistBatch, Vec<Envelope>)>,
    /// The last slot applied by the state machine.
    pub applied: Slot,
    /// The last slot the core has released for applying.
    pub to_apply: Slot,
    /// Wall-clock time at tick 0, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// The highest ballot for which this replica has sent a Prepare while using this disk.
    campaigned: Ballot,
    /// Whether voting is disabled because the disk may be a stale copy.
    is_silenced: bool,
}

/// Effects requested by a core, which the test must execute.
#[derive(Debug, Default, PartialEq)]
pub struct CoreOutput {
    pub messages: Vec<Envelope>,
    pub reads: Vec<ConfirmedRead>,
    pub replies: Vec<Reply>,
    /// Whether a new batch is waiting for [`CoreCluster::persist`].
    pub writes: bool,
    /// Whether new slots are waiting for [`CoreCluster::apply_next`].
    pub applies: bool,
}

impl CoreNode {
    pub fn log(&self) -> &MemoryLog {
        self.core.as_ref().map_or(&self.closed_log, Replica::storage)
    }

    pub fn log_mut(&mut self) -> &mut MemoryLog {
        self.core.as_mut().map_or(&mut self.closed_log, Replica::storage_mut)
    }

    pub fn runs(&self) -> bool {
        self.core.is_some()
    }

    pub fn writing(&self) -> Option<&PersistBatch> {
        self.writing.as_ref().map(|(batch, _)| batch)
    }

    /// The promised ballot, if the replica has this role.
    pub fn ballot_as(&self, role: Role) -> Option<Ballot> {
        self.core.as_ref().filter(|core| core.role() == role).map(Replica::promised)
    }

    /// The record and configuration that a snapshot at `slot` installs in the receiver's log.
    pub fn snapshot(&self, slot: Slot) -> Option<(Record, Configuration)> {
        self.log().record(slot).cloned().zip(self.log().configuration())
    }
}

impl CoreCluster {
    /// Creates the founding members without starting them.
    pub fn new(founding: &Configuration) -> CoreCluster {
        let mut cluster = CoreCluster {
            nodes: BTreeMap::new(),
            oracle: Hashed::new(LogOracle::new(founding.clone())),
            ticks: 0,
            visible: Slot::ZERO,
            reads: BTreeMap::new(),
            checks_messages: true,
        };
        for id in founding.members.keys() {
            cluster.add(*id).log_mut().form(founding.clone());
        }
        cluster
    }

    /// Adds a replica with an empty disk, unless it already exists.
    pub fn add(&mut self, id: ReplicaId) -> &mut CoreNode {
        let node = CoreNode {
            core: None,
            closed_log: MemoryLog::default(),
            disk: disk_of(id),
            writing: None,
            applied: Slot::ZERO,
            to_apply: Slot::ZERO,
            clock_ms: CLOCK_MS,
            campaigned: Ballot::ZERO,
            is_silenced: false,
        };
        self.nodes.entry(id).or_insert(Hashed::new(node))
    }

    pub fn nodes(&self) -> impl Iterator<Item = (ReplicaId, &CoreNode)> {
        self.nodes.iter().map(|(id, node)| (*id, &**node))
    }

    pub fn ids(&self) -> Vec<ReplicaId> {
        self.nodes.keys().copied().collect()
    }

    pub fn node(&self, id: ReplicaId) -> &CoreNode {
        self.nodes.get(&id).unwrap_or_else(|| panic!("unknown replica {id}"))
    }

    pub fn node_mut(&mut self, id: ReplicaId) -> &mut CoreNode {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("unknown replica {id}"))
    }

    pub fn now(&self, id: ReplicaId) -> Now {
        Now { ticks: Ticks(self.ticks), clock_ms: self.node(id).clock_ms + self.ticks }
    }

    /// The leader with the highest ballot.
    pub fn leader(&self) -> Option<ReplicaId> {
        self.nodes().filter_map(|(id, node)| Some((node.ballot_as(Role::Leader)?, id))).max().map(|(_, id)| id)
    }

    pub fn is_reading(&self, id: ReplicaId) -> bool {
        self.reads.keys().any(|(reader, _)| *reader == id)
    }

    // Processes.

    /// Starts a process whose state machine has applied every slot up to `applied`.
    pub fn start(&mut self, settings: CoreSettings, applied: Slot) -> Checked<&mut Replica<MemoryLog>> {
        let id = settings.id;
        let now = self.now(settings.id);
        let node = self.node(id);
        if node.disk == disk_of(id) {
            let used = node.campaigned.max(node.log().promised());
            self.oracle.forget_campaigns(id, used);
        }
        let node = self.node_mut(id);
        ensure(!node.runs(), || format!("{id} is already running"))?;
        let configuration = node.log().configuration().ok_or_else(|| format!("{id} has no configuration"))?;
        node.applied = applied;
        node.to_apply = applied;
        node.is_silenced = false;
        let log = std::mem::take(&mut node.closed_log);
        Ok(node.core.insert(start(settings, log, &configuration, applied, now)))
    }

    /// Crashes a process. Returns its in-flight batch, which is lost unless passed to [`CoreCluster::write`].
    pub fn crash(&mut self, id: ReplicaId) -> Option<PersistBatch> {
        self.reads.retain(|(reader, _), _| *reader != id);
        let node = self.node_mut(id);
        node.closed_log = std::mem::take(node.core.take()?.storage_mut());
        node.writing.take().map(|(batch, _)| batch)
    }

    /// Crashes a process and rolls its disk back to contain only `configuration`.
    pub fn erase(&mut self, id: ReplicaId, configuration: Option<Configuration>) {
        self.crash(id);
        self.oracle.wiped(id);
        let node = self.node_mut(id);
        node.closed_log = MemoryLog::default();
        node.applied = Slot::ZERO;
        if let Some(configuration) = configuration {
            node.closed_log.form(configuration);
        }
    }

    /// Crashes a process and replaces its disk with an empty one that has a different ID.
    pub fn wipe(&mut self, id: ReplicaId) {
        self.erase(id, self.node(id).log().configuration());
        let node = self.node_mut(id);
        node.disk = DiskId([0xee; 16]);
        node.campaigned = Ballot::ZERO;
    }

    // Inputs.

    pub fn step(&mut self, id: ReplicaId, input: Input) -> Checked {
        if let Input::Read(read) = input
            && self.node(id).runs()
        {
            self.reads.insert((id, read), self.visible);
        }
        let now = self.now(id);
        let checks_ballots = self.checks_messages;
        let node = self.node_mut(id);
        let candidacy = node.ballot_as(Role::Candidate);
        let Some(core) = &mut node.core else { return Ok(()) };
        if let Input::Vote(may) = input {
            node.is_silenced = !may;
        }
        let promised = core.promised();
        core.step(now, input).map_err(|error| error.message)?;
        ensure(core.promised() >= promised, || format!("promised ballot of {id} decreased"))?;
        let new_ballot = node.ballot_as(Role::Candidate).filter(|ballot| checks_ballots && Some(*ballot) != candidacy);
        ensure(new_ballot.is_none_or(|ballot| ballot > node.campaigned), || format!("{id} reused a ballot"))
    }

    pub fn propose(&mut self, at: ReplicaId, id: ProposalId, command: Bytes, seed: u64) -> Checked {
        self.step(at, Input::Propose(Proposal { id, command, seed, budget: None, earliest_ms: 0 }))
    }

    pub fn tick(&mut self, id: ReplicaId) -> Checked {
        let now = self.now(id);
        let Some(core) = &mut self.node_mut(id).core else { return Ok(()) };
        core.tick(now).map_err(|error| error.message)
    }

    /// Truncates the log below `base`.
    pub fn cut(&mut self, id: ReplicaId, base: Slot) -> Checked {
        ensure(base <= self.node(id).applied, || format!("{id} has not applied slot {base}"))?;
        self.step(id, Input::Compact(base))?;
        self.node_mut(id).log_mut().cut(base);
        Ok(())
    }

    // Outputs.

    /// Drains and checks a core's pending output.
    pub fn ready(&mut self, id: ReplicaId) -> Checked<CoreOutput> {
        let node = self.node_mut(id);
        let Some(core) = &mut node.core else { return Ok(CoreOutput::default()) };
        let Ready { persist, send_now, send_after_persist, apply, reads, replies } =
            core.ready().map_err(|error| error.message)?;
        let writes = persist.is_some();
        let applies = apply.is_some();
        let epoch = core.configuration().epoch;
        ensure(writes || send_after_persist.is_empty(), || {
            format!("{id} deferred messages without a batch to persist")
        })?;
        if let Some(batch) = persist {
            ensure(node.writing.is_none(), || format!("{id} has two batches in flight"))?;
            ensure(core.outstanding() == Some(batch.id), || {
                format!("{id} is waiting for a different batch than the one in flight")
            })?;
            node.writing = Some((PersistBatch { id: PersistId(0), ..batch }, send_after_persist));
        }
        if let Some(range) = apply {
            ensure(*range.start() == node.to_apply.next(), || {
                format!("{id} applies {range:?} after {}", node.to_apply)
            })?;
            node.to_apply = *range.end();
        }
        if let Some(ballot) = node.ballot_as(Role::Candidate)
            && self.checks_messages
            && self.oracle.epoch_of(ballot) != Some(epoch)
        {
            self.oracle.campaigns(ballot, epoch)?;
        }
        self.check_messages(&send_now)?;
        for ConfirmedRead { id: read, index } in &reads {
            let visible = self.end_read(id, *read)?;
            ensure(*index >= visible, || {
                format!("stale read on {id}: read index {index}, but slot {visible} was already visible")
            })?;
        }
        for reply in &replies {
            if let Reply::ReadFailed { id: read } = reply {
                self.end_read(id, *read)?;
            }
        }
        Ok(CoreOutput { messages: send_now, reads, replies, writes, applies })
    }

    fn end_read(&mut self, id: ReplicaId, read: ReadId) -> Checked<Slot> {
        self.reads.remove(&(id, read)).ok_or_else(|| format!("{id} completed a read that was not pending"))
    }

    /// Persists the in-flight batch and notifies the core. Returns the messages that were waiting for it.
    pub fn persist(&mut self, id: ReplicaId) -> Checked<Vec<Envelope>> {
        let node = self.node_mut(id);
        let Some((batch, messages)) = node.writing.take() else { return Ok(Vec::new()) };
        let outstanding = node.core.as_ref().and_then(Replica::outstanding);
        let outstanding = outstanding.ok_or_else(|| format!("{id} lost track of its in-flight batch"))?;
        self.write(id, batch)?;
        self.check_messages(&messages)?;
        self.step(id, Input::Persisted(outstanding))?;
        Ok(messages)
    }

    /// Writes a batch to a replica's disk.
    pub fn write(&mut self, id: ReplicaId, mut batch: PersistBatch) -> Checked {
        let node = self.node_mut(id);
        node.log_mut().write(&batch);
        if node.is_silenced && node.core.as_ref().is_none_or(|core| !core.status().votes) {
            // A non-voting replica never reports what it accepted, so its records do not count toward a quorum.
            batch.records.clear();
        }
        if !self.checks_messages {
            return self.oracle.written(id, &PersistBatch { configuration: None, ..batch }).map(drop);
        }
        self.oracle.written(id, &batch)?;
        batch.records.iter().try_for_each(|record| self.oracle.check_slot(record.slot))
    }

    /// Applies the next released slot, if any.
    pub fn apply_next(&mut self, id: ReplicaId) -> Checked<Option<Slot>> {
        let node = self.node(id);
        if !node.runs() || node.applied >= node.to_apply {
            return Ok(None);
        }
        let slot = node.applied.next();
        let record = node.log().record(slot).ok_or_else(|| format!("{id} has no record in slot {slot}"))?;
        self.oracle.applies(id, record)?;
        self.node_mut(id).applied = slot;
        self.visible = self.visible.max(slot);
        self.step(id, Input::Applied(slot))?;
        Ok(Some(slot))
    }

    /// Checks that messages only claim durable state, and that slots they report as chosen really are.
    fn check_messages(&mut self, messages: &[Envelope]) -> Checked {
        if !self.checks_messages {
            return Ok(());
        }
        for envelope in messages {
            let from = envelope.from;
            let node = self.node(envelope.from);
            self.oracle.sends(envelope, node.log(), node.applied)?;
            if let Message::Promise { commit, .. }
            | Message::Accept { commit, .. }
            | Message::ReadIndexReply { index: Some(commit), .. } = envelope.message
            {
                let is_chosen =
                    (node.applied.0 + 1..=commit.0).all(|slot| self.oracle.chosen().contains_key(&Slot(slot)));
                ensure(is_chosen, || {
                    format!("{from} announced commit index {commit}, but not all slots up to it are chosen")
                })?;
            }
            if let Message::Prepare { ballot, .. } = envelope.message
                && ballot > node.campaigned
            {
                self.node_mut(from).campaigned = ballot;
            }
        }
        Ok(())
    }
}
