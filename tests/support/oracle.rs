//! Watches the disks of all replicas of the consensus core, and knows what no single replica knows: what is chosen.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{ReplicaId, Slot};
use d3b_paxos::PersistBatch;
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{Ballot, Change, Configuration, Entry, Epoch, Payload, Record};

use crate::consensus::MemoryLog;
use crate::durability;

/// An error names the broken rule, or says why the test cannot go on.
pub type Checked<T = ()> = Result<T, String>;

/// An error with this text, unless the condition holds.
pub fn demand(holds: bool, violation: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(violation()) }
}

#[derive(Debug, Clone, Hash)]
pub struct LogOracle {
    /// The founding configuration in slot 0, and every later one in the slot that chose it.
    configurations: BTreeMap<Slot, Configuration>,
    promised: BTreeMap<ReplicaId, Ballot>,
    /// The value of each slot at each ballot, and the replicas that have it on disk.
    accepted: BTreeMap<(Slot, Ballot), (Entry, BTreeSet<ReplicaId>)>,
    chosen: BTreeMap<Slot, Entry>,
    /// The epoch of the configuration that a ballot belongs to, as far as the test tells.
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

    /// Every chosen configuration, in order. The founding one comes first.
    pub fn configurations(&self) -> impl DoubleEndedIterator<Item = &Configuration> {
        self.configurations.values()
    }

    pub fn last_configuration(&self) -> &Configuration {
        self.configurations().next_back().expect("the founding configuration stays")
    }

    /// Notes the execution version with which the cluster has formed itself.
    pub fn forms(&mut self, configuration: &Configuration) {
        if let Some(founding) = self.configurations.get_mut(&configuration.slot).filter(|it| it.slot == Slot::ZERO) {
            founding.execution = configuration.execution;
        }
    }

    /// Checks a configuration that a replica adopts.
    pub fn adopts(&self, replica: ReplicaId, configuration: &Configuration) -> Checked {
        let chosen = self.configurations.get(&configuration.slot);
        let is_right = configuration.slot == Slot::ZERO || chosen == Some(configuration);
        demand(is_right, || format!("{replica} adopts a configuration that was not chosen: {configuration:?}"))
    }

    /// Takes note of what a replica has made durable. Returns the ballot of the value that is chosen by it, if there is
    /// one.
    pub fn written(&mut self, replica: ReplicaId, batch: &PersistBatch) -> Checked<Option<Ballot>> {
        if let Some(configuration) = &batch.configuration {
            self.adopts(replica, configuration)?;
        }
        if let Some(promised) = batch.promised {
            let before = self.promised.insert(replica, promised).unwrap_or(Ballot::ZERO);
            demand(promised >= before, || {
                format!("the durable promise of {replica} fell from {before} to {promised}")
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

    /// Notes an accepted record. Returns whether its value is chosen by that.
    fn accepted(&mut self, replica: ReplicaId, record: &Record) -> Checked<bool> {
        let Record { slot, ballot, entry } = record;
        let (value, acceptors) =
            self.accepted.entry((*slot, *ballot)).or_insert_with(|| (entry.clone(), BTreeSet::new()));
        demand(value == entry, || format!("ballot {ballot} has two values for slot {slot}"))?;
        acceptors.insert(replica);
        if !self.has_quorum(*slot, *ballot) {
            return Ok(false);
        }
        if let Some(chosen) = self.chosen.get(slot) {
            demand(chosen == entry, || format!("two values are chosen in slot {slot}"))?;
            return Ok(false);
        }
        let governing = self.governing(*slot);
        // A new leader may propose again what an earlier one had left. Such a configuration is out of date, and no replica
        // may adopt it.
        if let Payload::Configuration(configuration) = &entry.payload
            && configuration.epoch > governing.epoch
        {
            let next = Configuration { slot: *slot, ..(**configuration).clone() };
            demand(is_step(governing, &next), || {
                format!("slot {slot} changes the configuration at once from {governing:?} to {next:?}")
            })?;
            let later = self.chosen.range(slot..).next();
            demand(later.is_none(), || format!("a slot after {slot} was chosen before the configuration in {slot}"))?;
            self.configurations.insert(*slot, next);
        }
        self.chosen.insert(*slot, entry.clone());
        Ok(true)
    }

    /// The newest configuration below a slot governs it.
    fn governing(&self, slot: Slot) -> &Configuration {
        self.configurations.range(..slot).next_back().expect("slot 0 holds no record").1
    }

    /// Whether a quorum has accepted a slot at a ballot. A ballot of an earlier configuration cannot choose anything.
    fn has_quorum(&self, slot: Slot, ballot: Ballot) -> bool {
        let (governing, (_, acceptors)) = (self.governing(slot), &self.accepted[&(slot, ballot)]);
        self.epoch_of(ballot).is_none_or(|epoch| epoch >= governing.epoch)
            && acceptors.iter().filter(|id| governing.votes(**id)).count() >= governing.majority()
    }

    /// Every value that was accepted from a slot on, by slot and ballot.
    pub fn accepted_from(&self, slot: Slot) -> impl Iterator<Item = (Slot, Ballot, &Entry)> {
        self.accepted.range((slot, Ballot::ZERO)..).map(|((slot, ballot), (entry, _))| (*slot, *ballot, entry))
    }

    /// How many commands are chosen.
    pub fn commands(&self) -> usize {
        self.chosen.values().filter(|entry| matches!(entry.payload, Payload::Command(_))).count()
    }

    pub fn epoch_of(&self, ballot: Ballot) -> Option<Epoch> {
        self.epochs.get(&ballot).copied()
    }

    /// Notes the configuration in which a replica campaigns with a ballot.
    pub fn campaigns(&mut self, ballot: Ballot, epoch: Epoch) -> Checked {
        demand(*self.epochs.entry(ballot).or_insert(epoch) == epoch, || {
            format!("ballot {ballot} belongs to two configurations")
        })
    }

    /// Checks that the chosen value of a slot stays at all later ballots, and that its log time fits its neighbours.
    pub fn check_slot(&self, slot: Slot) -> Checked {
        let Some(chosen) = self.chosen.get(&slot) else { return Ok(()) };
        let ballots = self.accepted_from(slot).take_while(|(at, ..)| *at == slot);
        for (_, ballot, entry) in ballots.skip_while(|(_, ballot, _)| !self.has_quorum(slot, *ballot)) {
            demand(entry == chosen, || {
                format!("ballot {ballot} has another value than the chosen one in slot {slot}")
            })?;
        }
        check_rising(self.chosen.range(slot.previous()..=slot.next()))
    }

    /// Forgets the promise of a replica that has lost its disk.
    pub fn wiped(&mut self, replica: ReplicaId) {
        self.promised.remove(&replica);
    }

    /// Checks a record that a replica applies.
    pub fn applies(&self, replica: ReplicaId, record: &Record) -> Checked {
        let is_chosen = self.chosen.get(&record.slot) == Some(&record.entry);
        demand(is_chosen, || format!("{replica} applies in slot {} what is not chosen", record.slot))
    }

    /// Checks that a message claims no more than the sender's disk holds.
    pub fn sends(&self, envelope: &Envelope, log: &MemoryLog, applied: Slot) -> Checked {
        durability::check(&envelope.message, log, applied, |slot| self.chosen.get(&slot))
            .map_err(|error| format!("a message of {}: {error}", envelope.from))
    }

    /// Checks that log time rises from each chosen slot to the next.
    pub fn check_log_time(&self) -> Checked {
        check_rising(self.chosen.iter())
    }
}

fn check_rising<'a>(chosen: impl Iterator<Item = (&'a Slot, &'a Entry)> + Clone) -> Checked {
    for ((slot, entry), (next, later)) in chosen.clone().zip(chosen.skip(1)) {
        let time = entry.stamp.time_ms;
        let later = later.stamp.time_ms;
        let rises = *next != slot.next() || later > time;
        demand(rises, || format!("slot {next} is dated {later}, and slot {slot} before it {time}"))?;
    }
    Ok(())
}

/// Whether two configurations differ by one change. Then any two of their majorities have a member in common.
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
    let voided = after.voided.slots().filter(|slot| !before.voided.contains(*slot)).map(|slot| Change::Void { slot });
    let d3b_paxos::types::CountingRelease { release, source, exact, .. } = after.sqlite;
    let updated = (before.sqlite != after.sqlite).then_some(Change::Sqlite { release, source, exact });
    let changes: Vec<Change> = added.chain(removed).chain(promoted).chain(risen).chain(updated).chain(voided).collect();
    let follows = |change: &Change| {
        let next = before.changed(change, after.slot);
        next.is_ok_and(|next| Configuration { cluster: after.cluster, ..next } == *after)
    };
    matches!(&changes[..], [change] if follows(change))
}
