//! Checks the membership changes that leaders propose while [disks are swapped](super::identity). No operator requests
//! changes in these runs, so every change is automatic.
//!
//! - An ID is never given to two disks, so a lost disk's ID never votes again.
//! - An address never has two voters, so healing never increases their number.
//! - A member that responds to the leader is neither removed nor given a replacement.
//! - A voter or read replica is removed only after its replacement has caught up, including files.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::PersistBatch;
use d3b_paxos::types::{Ballot, Configuration, Entry, Member, Payload, Record};

use super::blobs::blob_of;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::world::World;

/// A member responds if its messages arrive at least this often. Drivers allow three seconds on their own clocks.
const SILENCE_US: u64 = 2_500_000;
/// The delay before a failed connection attempt is repeated.
const REDIAL_US: u64 = 250_000;

/// What one process has observed of its peers.
#[derive(Debug, Default)]
pub struct Contacts {
    /// The first and last arrival in each peer's current unbroken run of messages.
    heard: BTreeMap<ReplicaId, (u64, u64)>,
    /// When the process last began a log write. It made the proposals in its next write after that.
    persisted_at: u64,
    /// The result and time of the last connection attempt to each peer.
    dialed: BTreeMap<ReplicaId, (bool, u64)>,
}

impl Contacts {
    /// Records a message that the driver handles.
    pub fn hear(&mut self, from: ReplicaId, now: u64) {
        let since = self.responds_since(from, now).unwrap_or(now);
        self.heard.insert(from, (since, now));
    }

    /// Returns whether the process makes a connection attempt now, given whether it would succeed.
    pub fn dials(&mut self, peer: ReplicaId, connects: bool, now: u64) -> bool {
        let is_due = |(connected, at): &(bool, u64)| *connected != connects || !connects && at + REDIAL_US <= now;
        let dials = self.dialed.get(&peer).is_none_or(is_due);
        if dials {
            self.dialed.insert(peer, (connects, now));
        }
        dials
    }

    fn responds_since(&self, peer: ReplicaId, now: u64) -> Option<u64> {
        self.heard.get(&peer).filter(|(_, last)| last + SILENCE_US >= now).map(|(since, _)| *since)
    }
}

/// Checks proposed configurations against the state of the whole cluster.
pub(super) struct Healing<'a, M: Machine> {
    pub(super) world: &'a mut World<M>,
}

impl<M: Machine> Healing<'_, M> {
    /// Checks the configurations that a leader is about to write to its log for the first time.
    pub(super) fn check(&mut self, id: ReplicaId, batch: &PersistBatch) -> Result<(), Violation> {
        for record in &batch.records {
            let Payload::Configuration(next) = &record.entry.payload else { continue };
            if self.world.checked_configurations.contains(next) {
                continue;
            }
            self.world.checked_configurations.push((**next).clone());
            self.check_members(next)?;
            let before = self.world.oracle.core.configurations().find(|before| before.epoch.0 + 1 == next.epoch.0);
            if let Some(before) = before.filter(|_| record.ballot.replica == id) {
                self.check_change(id, before, next)?;
            }
        }
        let time = self.world.time;
        if let Some(process) = &mut self.world.node(id).process {
            process.contacts.persisted_at = time;
        }
        Ok(())
    }

    fn check_members(&self, next: &Configuration) -> Result<(), Violation> {
        let earlier = self.world.oracle.core.configurations().filter(|earlier| earlier.epoch < next.epoch);
        let mut disks: BTreeMap<ReplicaId, DiskId> = BTreeMap::new();
        for (id, member) in earlier.chain([next]).flat_map(|configuration| &configuration.members) {
            ensure!(*disks.entry(*id).or_insert(member.disk) == member.disk, "ID {id} was given to two disks");
        }
        let mut addresses = BTreeSet::new();
        for Member { peer, .. } in next.members.values().filter(|member| member.votes) {
            ensure!(addresses.insert(peer), "two voters have the address {peer}: {:?}", next.members);
        }
        Ok(())
    }

    fn check_change(&self, leader: ReplicaId, before: &Configuration, next: &Configuration) -> Result<(), Violation> {
        let Some(process) = &self.world.nodes[&leader].process else { return Ok(()) };
        let contacts = &process.contacts;
        // A process that has just started cannot know who is silent.
        let is_new = process.started_at + SILENCE_US > self.world.time;
        let responds = |id: ReplicaId| {
            id == leader
                || is_new
                || contacts.responds_since(id, self.world.time).is_some_and(|since| since < contacts.persisted_at)
        };
        for (id, old) in &before.members {
            let mut others = next.members.iter().filter(|(other, member)| *other != id && member.peer == old.peer);
            if next.members.contains_key(id) {
                let is_added = others.any(|(other, _)| !before.members.contains_key(other));
                ensure!(
                    !is_added || !responds(*id),
                    "{leader} admitted a disk in place of a member that responds: {id}"
                );
                continue;
            }
            ensure!(!responds(*id), "{leader} removed a member that responds: {id}");
            if old.votes || old.is_reader() {
                let lags: Vec<_> = others.map(|(other, _)| self.lag(*other, leader, before.slot)).collect();
                ensure!(lags.contains(&None), "{leader} removed {id} before its replacement caught up: {lags:?}");
            }
        }
        Ok(())
    }

    /// Describes which part of the state at `slot` a member is missing. Read replicas fetch files on demand.
    fn lag(&self, id: ReplicaId, leader: ReplicaId, slot: Slot) -> Option<String> {
        let node = self.world.nodes.get(&id).filter(|node| node.disk.log.get().last() >= slot);
        let Some(node) = node else { return Some(format!("the log of {id} ends before slot {slot}")) };
        // A file that either replica no longer references was overwritten or deleted.
        let referenced = |id: ReplicaId| self.world.nodes[&id].process.as_ref()?.machine.referenced().ok();
        let own = referenced(id).filter(|_| !node.disk.id.is_for_reader())?;
        let leaders = referenced(leader)?;
        let record =
            |(slot, entry): (&Slot, &Entry)| Record { slot: *slot, ballot: Ballot::ZERO, entry: entry.clone() };
        let files = self.world.oracle.core.chosen().range(..=slot).filter_map(|chosen| blob_of(&record(chosen)));
        let mut needed = files.map(|(_, file)| file.digest).filter(|file| own.contains(file) && leaders.contains(file));
        needed.find(|file| !node.disk.blobs.holds(file)).map(|file| format!("{id} is missing file {file}"))
    }
}
