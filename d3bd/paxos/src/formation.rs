//! How a cluster is formed, once. The replicas tell each other their disks. When the replica with the lowest id has met
//! all the others, it creates the cluster's id and the first configuration. Each replica writes that configuration to
//! its disk before it votes for the first time.
//!
//! A replica says that the cluster is formed only when the configuration is on its disk; its driver sends that answer.
//! So the first replica may crash before its configuration is durable, and create another one after its restart: no
//! other replica has seen the first one.
//!
//! A replica that lost its disk finds that the cluster knows its id with another disk. It has forgotten its promises
//! and must never vote again. It is an evicted replica.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{ClusterId, DiskId, Release, ReplicaId};
use serde::{Deserialize, Serialize};

pub use crate::configuration::REPLICAS_MAX;
use crate::types::{Configuration, CountingRelease, Member, mix};

/// What a replica says while a cluster is formed. The encoding goes by position: never reorder fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's disk.
    pub disk: DiskId,
    /// The configuration on the sender's disk.
    pub formed: Option<Configuration>,
}

/// The state of the formation, as one replica sees it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum FormationState {
    /// Some members were not met yet, or the replica with the lowest id has not answered with the configuration.
    Waiting {
        /// The members that were not met yet.
        missing: BTreeSet<ReplicaId>,
    },
    /// The cluster is formed without this replica, which waits to be added.
    Spare {
        /// The newest configuration seen.
        met: Configuration,
    },
    /// The configuration to write to the disk. The replica takes part when it is durable.
    Formed(Configuration),
    /// This replica never votes.
    Evicted {
        /// An explanation for people.
        reason: String,
    },
}

/// The formation at a replica with a fresh disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Formation {
    id: ReplicaId,
    disk: DiskId,
    /// The members to be and their peer addresses. The list is the same at every replica.
    replicas: BTreeMap<ReplicaId, String>,
    seed: u64,
    /// Whether this replica may form a cluster. False if it joins an existing one.
    founds: bool,
    /// The disks of the members met so far, this one included.
    met: BTreeMap<ReplicaId, DiskId>,
    /// The newest execution version of each replica met so far, this one included.
    executions: BTreeMap<ReplicaId, u32>,
    /// The release of SQLite that counts if this replica forms the cluster.
    sqlite: Release,
    /// The newest configuration seen that does not name this replica.
    without: Option<Configuration>,
    /// The end of the formation, which never changes: the configuration, or why this replica is an evicted replica.
    end: Option<Result<Configuration, String>>,
}

impl Formation {
    /// Begins at a replica with a fresh disk. `seed` must be fresh randomness, because the cluster's id is derived from
    /// it. `execution` is the newest execution version that this replica supports.
    #[must_use]
    pub fn new(
        id: ReplicaId,
        disk: DiskId,
        replicas: BTreeMap<ReplicaId, String>,
        seed: u64,
        execution: u32,
        sqlite: Release,
    ) -> Formation {
        let end = if !replicas.contains_key(&id) {
            Some(Err(format!("replica {id} is not in the list of replicas")))
        } else if replicas.len() > REPLICAS_MAX {
            Some(Err(format!("a cluster has at most {REPLICAS_MAX} replicas, not {}", replicas.len())))
        } else {
            None
        };
        let met = BTreeMap::from([(id, disk)]);
        let executions = BTreeMap::from([(id, execution)]);
        let mut formation =
            Formation { id, disk, replicas, seed, founds: true, met, executions, sqlite, without: None, end };
        formation.form_if_complete();
        formation
    }

    /// Begins at a replica with a fresh disk that joins an existing cluster.
    #[must_use]
    pub fn join(id: ReplicaId, disk: DiskId, replicas: BTreeMap<ReplicaId, String>) -> Formation {
        let met = BTreeMap::from([(id, disk)]);
        let executions = BTreeMap::new();
        Formation {
            id,
            disk,
            replicas,
            seed: 0,
            founds: false,
            met,
            executions,
            sqlite: Release::FIRST,
            without: None,
            end: None,
        }
    }

    /// The message to send to every other replica, repeatedly, while this one waits.
    #[must_use]
    pub fn hello(&self) -> Hello {
        Hello { disk: self.disk, formed: None }
    }

    /// Notes the newest execution version of another replica, which tells it before its hello.
    pub fn hear_execution(&mut self, from: ReplicaId, execution: u32) {
        if self.replicas.contains_key(&from) {
            self.executions.insert(from, execution);
        }
    }

    /// Handles a message from another replica.
    pub fn step(&mut self, from: ReplicaId, Hello { disk, formed }: Hello) {
        if self.end.is_some() || from == self.id {
            return;
        }
        match formed {
            Some(configuration) => self.on_configuration(from, disk, configuration),
            // Founders vote, so a reader is never one of them.
            None if self.replicas.contains_key(&from) && !disk.is_for_reader() => {
                self.met.insert(from, disk);
                self.form_if_complete();
            }
            None => {}
        }
    }

    /// Handles a configuration from another replica. It counts only if it is valid and names the sender with its disk.
    fn on_configuration(&mut self, from: ReplicaId, disk: DiskId, configuration: Configuration) {
        let is_member = configuration.members.get(&from).is_some_and(|member| member.disk == disk);
        if !is_member || !configuration.is_sane() {
            return;
        }
        match configuration.members.get(&self.id) {
            Some(member) if member.disk == self.disk => self.end = Some(Ok(configuration)),
            Some(_) => {
                self.end = Some(Err(format!(
                    "cluster {} is formed already and knows replica {} with another disk: this disk is fresh, and a \
                     replica that has lost its disk never votes again; it must join under a new id",
                    configuration.cluster, self.id
                )));
            }
            None if self.id < configuration.next_id => {
                self.end = Some(Err(format!(
                    "cluster {} is formed already, without replica {}, and that id is not free any more: join under \
                     a new one, {} or higher",
                    configuration.cluster, self.id, configuration.next_id
                )));
            }
            None => {
                let newer = self.without.as_ref().is_none_or(|known| known.epoch < configuration.epoch);
                if newer {
                    self.without = Some(configuration);
                }
            }
        }
    }

    #[must_use]
    pub fn state(&self) -> FormationState {
        match &self.end {
            Some(Ok(configuration)) => FormationState::Formed(configuration.clone()),
            Some(Err(reason)) => FormationState::Evicted { reason: reason.clone() },
            None => match &self.without {
                Some(met) => FormationState::Spare { met: met.clone() },
                None => {
                    let missing = self.replicas.keys().filter(|id| !self.met.contains_key(id)).copied().collect();
                    FormationState::Waiting { missing }
                }
            },
        }
    }

    fn form_if_complete(&mut self) {
        let lowest = self.replicas.keys().next() == Some(&self.id);
        if self.end.is_some()
            || !self.founds
            || self.without.is_some()
            || !lowest
            || self.met.len() < self.replicas.len()
        {
            return;
        }
        let member = |(id, peer): (&ReplicaId, &String)| {
            let disk = *self.met.get(id)?;
            Some((*id, Member::voter(disk, peer.clone())))
        };
        let members = self.replicas.iter().filter_map(member).collect();
        let founding = Configuration::founding(self.cluster_id(), members);
        // The message that tells the version may have been lost. The first leader raises it then.
        let execution = |id| self.executions.get(id).copied().unwrap_or(founding.execution);
        let execution = self.replicas.keys().map(execution).min().unwrap_or(founding.execution);
        self.end = Some(Ok(Configuration { execution, sqlite: CountingRelease::founding(self.sqlite), ..founding }));
    }

    /// Derives the cluster's id from the seed and the own disk's id. Both are random.
    fn cluster_id(&self) -> ClusterId {
        let mut id = [0; 16];
        for (half, bytes) in id.chunks_exact_mut(8).zip(self.disk.0.chunks_exact(8)) {
            let word = u64::from_le_bytes(bytes.try_into().expect("chunks of eight bytes"));
            half.copy_from_slice(&mix(self.seed, &[word]).to_le_bytes());
        }
        ClusterId(id)
    }
}

#[cfg(test)]
mod tests {
    use d3b::Slot;

    use super::*;

    fn disk(n: u8) -> DiskId {
        DiskId([n; 16])
    }

    fn replicas(count: u32) -> BTreeMap<ReplicaId, String> {
        (1..=count).map(|n| (ReplicaId(n), format!("127.0.0.1:{}", 8000 + n))).collect()
    }

    fn fresh(id: u8) -> Formation {
        Formation::new(ReplicaId(u32::from(id)), disk(id), replicas(3), 7, 2, Release::FIRST)
    }

    fn formed(formation: &Formation) -> Configuration {
        match formation.state() {
            FormationState::Formed(configuration) => configuration,
            other => panic!("not formed: {other:?}"),
        }
    }

    #[test]
    fn the_lowest_id_forms_the_cluster_when_it_has_met_every_member() {
        let mut first = fresh(1);
        first.step(ReplicaId(2), fresh(2).hello());
        let missing = BTreeSet::from([ReplicaId(3)]);
        assert_eq!(first.state(), FormationState::Waiting { missing });
        first.step(ReplicaId(3), fresh(3).hello());
        let configuration = formed(&first);
        assert_eq!(configuration.members.len(), 3);
        assert_eq!(configuration.members[&ReplicaId(2)].disk, disk(2));

        let mut second = fresh(2);
        second.step(ReplicaId(1), fresh(1).hello());
        second.step(ReplicaId(3), fresh(3).hello());
        assert!(matches!(second.state(), FormationState::Waiting { .. }), "only the lowest id forms a cluster");
        second.step(ReplicaId(1), Hello { disk: disk(1), formed: Some(configuration.clone()) });
        assert_eq!(formed(&second), configuration);
    }

    #[test]
    fn the_cluster_begins_with_the_version_that_every_replica_has() {
        let check = |told: &[(u32, u32)], expected: u32| {
            let mut first = fresh(1);
            for (id, execution) in told {
                first.hear_execution(ReplicaId(*id), *execution);
            }
            first.step(ReplicaId(2), fresh(2).hello());
            first.step(ReplicaId(3), fresh(3).hello());
            assert_eq!(formed(&first).execution, expected, "{told:?}");
        };
        check(&[(2, 2), (3, 2)], 2);
        check(&[(2, 3), (3, 2), (9, 1)], 2);
        check(&[(2, 2)], 1);
        check(&[], 1);
    }

    #[test]
    fn a_lone_replica_forms_at_once() {
        let lone = Formation::new(ReplicaId(1), disk(1), replicas(1), 7, 2, Release::FIRST);
        assert_eq!((formed(&lone).members.len(), formed(&lone).execution), (1, 2));
    }

    #[test]
    fn a_fresh_disk_that_meets_a_formed_cluster_is_an_evicted() {
        let mut first = fresh(1);
        first.step(ReplicaId(2), fresh(2).hello());
        first.step(ReplicaId(3), fresh(3).hello());
        let configuration = formed(&first);

        let mut wiped = Formation::new(ReplicaId(1), disk(9), replicas(3), 8, 2, Release::FIRST);
        wiped.step(ReplicaId(2), Hello { disk: disk(2), formed: Some(configuration.clone()) });
        assert!(matches!(wiped.state(), FormationState::Evicted { .. }));
        wiped.step(ReplicaId(2), fresh(2).hello());
        wiped.step(ReplicaId(3), fresh(3).hello());
        assert!(matches!(wiped.state(), FormationState::Evicted { .. }), "for good");
    }

    #[test]
    fn a_replica_that_joins_waits_until_it_is_added() {
        use crate::types::Change;

        let mut first = fresh(1);
        first.step(ReplicaId(2), fresh(2).hello());
        first.step(ReplicaId(3), fresh(3).hello());
        let three = formed(&first);

        let mut fourth = Formation::join(ReplicaId(4), disk(4), replicas(3));
        fourth.step(ReplicaId(2), Hello { disk: disk(2), formed: Some(three.clone()) });
        assert_eq!(fourth.state(), FormationState::Spare { met: three.clone() });
        let change = Change::Add { id: ReplicaId(4), disk: disk(4), peer: String::new(), replaces: None };
        let four = three.changed(&change, Slot(7)).unwrap();
        fourth.step(ReplicaId(2), Hello { disk: disk(9), formed: Some(four.clone()) });
        assert!(matches!(fourth.state(), FormationState::Spare { .. }), "the sender is on another disk");
        fourth.step(ReplicaId(2), Hello { disk: disk(2), formed: Some(four.clone()) });
        assert_eq!(formed(&fourth), four);

        let mut second = Formation::join(ReplicaId(2), disk(8), replicas(3));
        second.step(ReplicaId(1), Hello { disk: disk(1), formed: Some(four.clone()) });
        assert!(matches!(second.state(), FormationState::Evicted { .. }));
    }

    #[test]
    fn unknown_replicas_and_repeated_hellos_do_not_count() {
        let mut first = fresh(1);
        for _ in 0..3 {
            first.step(ReplicaId(2), fresh(2).hello());
            first.step(ReplicaId(77), fresh(2).hello());
        }
        assert!(matches!(first.state(), FormationState::Waiting { .. }));
    }

    #[test]
    fn a_list_without_this_replica_or_with_too_many_is_refused() {
        let absent = Formation::new(ReplicaId(4), disk(4), replicas(3), 7, 2, Release::FIRST);
        assert!(matches!(absent.state(), FormationState::Evicted { .. }));
        let many = Formation::new(ReplicaId(1), disk(1), replicas(10), 7, 2, Release::FIRST);
        assert!(matches!(many.state(), FormationState::Evicted { .. }));
    }
}
