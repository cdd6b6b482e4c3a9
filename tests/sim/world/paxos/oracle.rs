//! An omniscient observer of all replicas' disks that determines which values are chosen.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{ReplicaId, Slot};
use d3b_paxos::PersistBatch;
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{Ballot, Change, Configuration, Entry, Epoch, Payload, Record};

use crate::paxos::MemoryLog;
use crate::paxos::durability;

/// The error describes the violated invariant or why the test cannot continue.
pub type Checked<T = ()> = Result<T, String>;

/// Returns the `violation` message as an error unless `holds` is true.
pub fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(violation()) }
}

#[derive(Debug, Clone, Hash)]
pub struct LogOracle {
    /// Configurations by the slot they were chosen in. The founding configuration is in slot 0.
    configurations: BTreeMap<Slot, Configuration>,
    promised: BTreeMap<ReplicaId, Ballot>,
    /// The value accepted for each slot and ballot, and the replicas that have persisted it.
    accepted: BTreeMap<(Slot, Ballot), (Entry, BTreeSet<ReplicaId>)>,
    chosen: BTreeMap<Slot, Entry>,
    /// The configuration epoch of each ballot, where the test has reported it.
    epochs: BTreeMap<Ballot, Epoch>,
}

impl LogOracle {
    pub fn new(founding: Configuration) -> LogOracle {
        LogOracle {
            configurations: BTreeMap::from([(Slot::ZERO, founding)]),
            promised: BTreeMap::new(),
            accepted: BTreeMap::new(),
            chosen: BTreeMap::new(),
            epochs: BTreeMap::new(),
        }
    }

    pub fn chosen(&self) -> &BTreeMap<Slot, Entry> {
        &self.chosen
    }

    /// The highest ballot that any replica has durably promised.
    pub fn highest_promise(&self) -> Ballot {
        self.promised.values().copied().max().unwrap_or(Ballot::ZERO)
    }

    /// All chosen configurations in order, starting with the founding one.
    pub fn configurations(&self) -> impl DoubleEndedIterator<Item = &Configuration> {
        self.configurations.values()
    }

    pub fn last_configuration(&self) -> &Configuration {
        self.configurations().next_back().expect("founding configuration is never removed")
    }

    /// Records the execution version the cluster was bootstrapped with.
    pub fn forms(&mut self, configuration: &Configuration) {
        if let Some(founding) = self.configurations.get_mut(&configuration.slot).filter(|it| it.slot == Slot::ZERO) {
            founding.execution = configuration.execution;
        }
    }

    /// Checks that a configuration adopted by a replica was chosen.
    pub fn adopts(&self, replica: ReplicaId, configuration: &Configuration) -> Checked {
        let chosen = self.configurations.get(&configuration.slot);
        let is_right = configuration.slot == Slot::ZERO || chosen == Some(configuration);
        ensure(is_right, || format!("{replica} adopted a configuration that was not chosen: {configuration:?}"))
    }

    /// Records a batch that a replica has persisted. If this causes a value to be chosen, returns its ballot.
    pub fn written(&mut self, replica: ReplicaId, batch: &PersistBatch) -> Checked<Option<Ballot>> {
        if let Some(configuration) = &batch.configuration {
            self.adopts(replica, configuration)?;
        }
        if let Some(promised) = batch.promised {
            let before = self.promised.insert(replica, promised).unwrap_or(Ballot::ZERO);
            ensure(promised >= before, || {
                format!("durable promise of {replica} decreased from {before} to {promised}")
            })?;
        }
        let mut chosen = None;
        for record in &batch.records {
            if self.accepted(replica, record)? {
                chosen = Some(record.ballot);
            }
        }
        Ok(chosen)
    }

    /// Records an acceptance. Returns whether it causes the value to be chosen.
    fn accepted(&mut self, replica: ReplicaId, record: &Record) -> Checked<bool> {
        let Record { slot, ballot, entry } = record;
        let (value, acceptors) =
            self.accepted.entry((*slot, *ballot)).or_insert_with(|| (entry.clone(), BTreeSet::new()));
        ensure(value == entry, || format!("ballot {ballot} has two values for slot {slot}"))?;
        acceptors.insert(replica);
        if !self.has_quorum(*slot, *ballot) {
            return Ok(false);
        }
        if let Some(chosen) = self.chosen.get(slot) {
            ensure(chosen == entry, || format!("two values were chosen for slot {slot}"))?;
            return Ok(false);
        }
        let governing = self.governing(*slot);
        // A new leader may re-propose a configuration left over from an earlier leader. It is outdated, and no replica
        // may adopt it.
        if let Payload::Configuration(configuration) = &entry.payload
            && configuration.epoch > governing.epoch
        {
            let next = Configuration { slot: *slot, ..(**configuration).clone() };
            ensure(is_step(governing, &next), || {
                format!("slot {slot} changes the configuration in more than one step, from {governing:?} to {next:?}")
            })?;
            let later = self.chosen.range(slot..).next();
            ensure(later.is_none(), || format!("a slot after {slot} was chosen before the configuration in {slot}"))?;
            self.configurations.insert(*slot, next);
        }
        self.chosen.insert(*slot, entry.clone());
        Ok(true)
    }

    /// Returns the configuration in effect for `slot`: the latest one chosen below it.
    fn governing(&self, slot: Slot) -> &Configuration {
        self.configurations.range(..slot).next_back().expect("slot 0 holds no record").1
    }

    /// Whether a quorum has accepted `slot` at `ballot`. Ballots from an earlier membership cannot choose a value.
    fn has_quorum(&self, slot: Slot, ballot: Ballot) -> bool {
        let (governing, (_, acceptors)) = (self.governing(slot), &self.accepted[&(slot, ballot)]);
        let earlier = self.configurations.range(..slot).rev().map(|(_, configuration)| configuration);
        let mut same_members = earlier.take_while(|configuration| configuration.members == governing.members);
        self.epoch_of(ballot).is_none_or(|epoch| same_members.any(|configuration| epoch >= configuration.epoch))
            && acceptors.iter().filter(|id| governing.votes(**id)).count() >= governing.majority()
    }

    /// All values accepted at or after `slot`, ordered by slot and ballot.
    pub fn accepted_from(&self, slot: Slot) -> impl Iterator<Item = (Slot, Ballot, &Entry)> {
        self.accepted.range((slot, Ballot::ZERO)..).map(|((slot, ballot), (entry, _))| (*slot, *ballot, entry))
    }

    /// Number of chosen commands.
    pub fn commands(&self) -> usize {
        self.chosen.values().filter(|entry| matches!(entry.payload, Payload::Command(_))).count()
    }

    pub fn epoch_of(&self, ballot: Ballot) -> Option<Epoch> {
        self.epochs.get(&ballot).copied()
    }

    /// Records the configuration epoch in which a ballot is used for an election.
    pub fn campaigns(&mut self, ballot: Ballot, epoch: Epoch) -> Checked {
        ensure(*self.epochs.entry(ballot).or_insert(epoch) == epoch, || {
            format!("ballot {ballot} belongs to two configurations")
        })
    }

    /// Lets a restarted replica pick ballots above `used` again, in any epoch. They were neither durable nor sent in a `Prepare`.
    pub fn forget_campaigns(&mut self, replica: ReplicaId, used: Ballot) {
        self.epochs.retain(|ballot, _| ballot.replica != replica || *ballot <= used);
    }

    /// Checks that all higher ballots keep the slot's chosen value, and that its log time is ordered with its
    /// neighbours'.
    pub fn check_slot(&self, slot: Slot) -> Checked {
        let Some(chosen) = self.chosen.get(&slot) else { return Ok(()) };
        let ballots = self.accepted_from(slot).take_while(|(at, ..)| *at == slot);
        for (_, ballot, entry) in ballots.skip_while(|(_, ballot, _)| !self.has_quorum(slot, *ballot)) {
            ensure(entry == chosen, || format!("ballot {ballot} differs from the chosen value in slot {slot}"))?;
        }
        check_rising(self.chosen.range(slot.previous()..=slot.next()))
    }

    /// Discards the promise of a replica that lost its disk.
    pub fn wiped(&mut self, replica: ReplicaId) {
        self.promised.remove(&replica);
    }

    /// Checks that a record applied by a replica was chosen.
    pub fn applies(&self, replica: ReplicaId, record: &Record) -> Checked {
        let is_chosen = self.chosen.get(&record.slot) == Some(&record.entry);
        ensure(is_chosen, || format!("{replica} applied an unchosen value in slot {}", record.slot))
    }

    /// Checks that a message claims only state that is durable on the sender's disk.
    pub fn sends(&self, envelope: &Envelope, log: &MemoryLog, applied: Slot) -> Checked {
        durability::check(&envelope.message, log, applied, |slot| self.chosen.get(&slot))
            .map_err(|error| format!("message from {}: {error}", envelope.from))
    }

    /// Checks that log time strictly increases across chosen slots.
    pub fn check_log_time(&self) -> Checked {
        check_rising(self.chosen.iter())
    }
}

fn check_rising<'a>(chosen: impl Iterator<Item = (&'a Slot, &'a Entry)> + Clone) -> Checked {
    for ((slot, entry), (next, later)) in chosen.clone().zip(chosen.skip(1)) {
        let time = entry.stamp.time_ms;
        let later = later.stamp.time_ms;
        let rises = *next != slot.next() || later > time;
        ensure(rises, || format!("log time {later} of slot {next} does not exceed that of slot {slot} ({time})"))?;
    }
    Ok(())
}

/// Whether two configurations differ by a single change, which guarantees that their majorities intersect.
fn is_step(before: &Configuration, after: &Configuration) -> bool {
    let members = &before.members;
    let added = after.members.iter().filter(|(id, _)| !members.contains_key(id)).map(|(id, member)| Change::Add {
        id: *id,
        disk: member.disk,
        peer: member.peer.clone(),
        replaces: member.replaces,
    });
    let removed = members.keys().filter(|id| !after.members.contains_key(id)).map(|id| Change::Remove { id: *id });
    let promoted = members.iter().filter(|(id, member)| !member.votes && after.votes(**id));
    let promoted = promoted.map(|(id, _)| Change::Promote { id: *id });
    let risen = (before.execution != after.execution).then_some(Change::Execution { version: after.execution });
    let held = (!after.voided.held.is_empty()).then(|| Change::Hold(after.voided.held.clone()));
    let d3b_paxos::types::ActiveSqlite { release, source, exact, .. } = after.sqlite;
    let updated = (before.sqlite != after.sqlite).then_some(Change::Sqlite { release, source, exact });
    let mut changes: Vec<Change> =
        added.chain(removed).chain(promoted).chain(risen).chain(updated).chain(held).collect();
    if changes.is_empty() {
        // No run is long enough to drop a void.
        let voids = after.voided.since(&before.voided).cloned().collect();
        changes.push(Change::Void { voids, log_base: Slot::ZERO });
    }
    let follows = |change: &Change| {
        let next = before.changed(change, after.slot);
        next.is_ok_and(|next| Configuration { cluster: after.cluster, ..next } == *after)
    };
    matches!(&changes[..], [change] if follows(change))
}
