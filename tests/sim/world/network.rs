//! The simulated network, which drops, delays and duplicates messages.

use std::collections::{BTreeMap, BTreeSet};

use d3b::ReplicaId;

use super::scenario::Scenario;
use d3b_tests::rng::Random;

/// One direction of a connection, as (sender, receiver).
pub type Link = (ReplicaId, ReplicaId);

/// The state of all links.
#[derive(Debug)]
pub struct SimNetwork {
    random: Random,
    delay_min_us: u64,
    delay_max_us: u64,
    loss_per_mille: u64,
    doubled_per_mille: u64,
    late_per_mille: u64,
    /// Until this time, half of all messages are dropped.
    lossy_until: u64,
    dead: BTreeSet<Link>,
    /// Links that alternate between up and down, with the duration of each phase.
    flapping: BTreeMap<Link, u64>,
    /// Replicas that are partitioned for the rest of the run.
    isolated: BTreeSet<ReplicaId>,
    /// Replicas whose address leads to another disk. They can send, but not receive.
    displaced: BTreeSet<ReplicaId>,
}

impl SimNetwork {
    #[must_use]
    pub fn new(scenario: &Scenario, random: Random) -> SimNetwork {
        SimNetwork {
            random,
            delay_min_us: scenario.delay_min_us,
            delay_max_us: scenario.delay_max_us,
            loss_per_mille: scenario.loss_per_mille,
            doubled_per_mille: scenario.doubled_per_mille,
            late_per_mille: scenario.late_per_mille,
            lossy_until: 0,
            dead: BTreeSet::new(),
            flapping: BTreeMap::new(),
            isolated: BTreeSet::new(),
            displaced: BTreeSet::new(),
        }
    }

    /// Whether the link delivers messages.
    #[must_use]
    pub fn is_up(&self, link: Link, now: u64) -> bool {
        let flaps = self.flapping.get(&link).is_some_and(|period| (now / period) % 2 == 1);
        let isolated = self.isolated.contains(&link.0) || self.isolated.contains(&link.1);
        !(flaps || isolated || self.dead.contains(&link)) && self.is_addressable(link.1)
    }

    /// Whether both directions between two replicas work, as a request with a response needs.
    #[must_use]
    pub fn is_connected(&self, one: ReplicaId, other: ReplicaId, now: u64) -> bool {
        self.is_up((one, other), now) && self.is_up((other, one), now)
    }

    /// Whether the replica's address leads to it.
    #[must_use]
    pub fn is_addressable(&self, replica: ReplicaId) -> bool {
        !self.displaced.contains(&replica)
    }

    pub fn set_addressable(&mut self, replica: ReplicaId, is_addressable: bool) {
        if is_addressable {
            self.displaced.remove(&replica);
        } else {
            self.displaced.insert(replica);
        }
    }

    /// Returns the arrival times (zero, one or two) of a message sent now.
    pub fn arrivals(&mut self, link: Link, now: u64) -> Vec<u64> {
        let loss = if now < self.lossy_until { 500 } else { self.loss_per_mille };
        if !self.is_up(link, now) || self.random.per_mille(loss) {
            return Vec::new();
        }
        let copies = if self.random.per_mille(self.doubled_per_mille) { 2 } else { 1 };
        (0..copies).map(|_| now + self.delay()).collect()
    }

    /// Returns a random message delay.
    pub fn delay(&mut self) -> u64 {
        let usual = self.random.between(self.delay_min_us, self.delay_max_us);
        if self.random.per_mille(self.late_per_mille) { usual + self.random.below(1_000_000) } else { usual }
    }

    /// Cuts every link between `side` and the other replicas.
    pub fn cut(&mut self, side: &BTreeSet<ReplicaId>, all: &[ReplicaId]) {
        for from in all {
            for to in all {
                if side.contains(from) != side.contains(to) {
                    self.dead.insert((*from, *to));
                }
            }
        }
    }

    /// Cuts one direction of a connection.
    pub fn kill(&mut self, link: Link) {
        self.dead.insert(link);
    }

    /// Makes a link alternate between up and down.
    pub fn flap(&mut self, link: Link, period: u64) {
        self.flapping.insert(link, period.max(1));
    }

    /// Drops half of all messages until the given time.
    pub fn lose_until(&mut self, until: u64) {
        self.lossy_until = until;
    }

    /// Restores all links except those of isolated replicas. The scenario's base loss rate still applies.
    pub fn heal(&mut self) {
        self.dead.clear();
        self.flapping.clear();
        self.lossy_until = 0;
    }

    /// Restores all links and stops dropping, duplicating and delaying messages.
    pub fn become_reliable(&mut self) {
        self.heal();
        self.loss_per_mille = 0;
        self.doubled_per_mille = 0;
        self.late_per_mille = 0;
    }

    pub fn reconnect(&mut self, replica: ReplicaId) {
        self.isolated.remove(&replica);
    }

    /// Partitions a replica until [`Self::reconnect`].
    pub fn isolate(&mut self, replica: ReplicaId) {
        self.isolated.insert(replica);
    }
}
