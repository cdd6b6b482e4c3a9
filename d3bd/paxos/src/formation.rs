//! Cluster bootstrap. The replicas exchange disk IDs. Once the replica with the lowest ID has heard from all others, it
//! generates the cluster ID and the initial configuration. Each replica persists that configuration before it first
//! votes.
//!
//! A replica's driver announces the configuration only after it is durable. The first replica can therefore safely
//! crash before persisting its configuration and generate a new one after restarting: no other replica has seen the old
//! one.
//!
//! A replica that lost its disk finds that the cluster lists its ID with a different disk. It has lost its promises and
//! must never vote again, so it is evicted.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{ClusterId, DiskId, ReplicaId, SqliteVersion};
use serde::{Deserialize, Serialize};

pub use crate::configuration::REPLICAS_MAX;
use crate::types::{ActiveSqlite, Configuration, Member, mix};

/// The bootstrap message. The encoding is positional: never reorder fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's disk ID.
    pub disk: DiskId,
    /// The configuration stored on the sender's disk, if any.
    pub formed: Option<Configuration>,
}

/// One replica's view of the bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum FormationState {
    /// Some members have not been heard from, or the replica with the lowest ID has not sent the configuration yet.
    Waiting {
        /// The members that have not been heard from.
        missing: BTreeSet<ReplicaId>,
    },
    /// The cluster was formed without this replica, which is waiting to be added.
    Spare {
        /// The newest configuration seen.
        met: Configuration,
    },
    /// The configuration to persist. The replica may participate once it is durable.
    Formed(Configuration),
    /// This replica must never vote.
    Evicted {
        /// A human-readable explanation.
        reason: String,
    },
}

/// Bootstrap state for a replica with an empty disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Formation {
    id: ReplicaId,
    disk: DiskId,
    /// The initial members and their peer addresses. Must be identical on every replica.
    replicas: BTreeMap<ReplicaId, String>,
    seed: u64,
    /// Whether this replica may form a new cluster. False if it is joining an existing one.
    may_bootstrap: bool,
    /// The disk IDs of the members heard from so far, including this one.
    met: BTreeMap<ReplicaId, DiskId>,
    /// The newest execution version supported by each replica heard from so far, including this one.
    executions: BTreeMap<ReplicaId, u32>,
    /// The SQLite version to activate if this replica forms the cluster.
    sqlite: SqliteVersion,
    /// The newest configuration seen that does not include this replica.
    excluded_from: Option<Configuration>,
    /// The final result: the configuration, or the reason that this replica is evicted.
    result: Option<Result<Configuration, String>>,
}

impl Formation {
    /// Starts bootstrapping a new cluster. `seed` must be freshly random, because the cluster ID is derived from it.
    /// `execution` is the newest execution version that this replica supports.
    #[must_use]
    pub fn new(
        id: ReplicaId,
        disk: DiskId,
        replicas: BTreeMap<ReplicaId, String>,
        seed: u64,
        execution: u32,
        sqlite: SqliteVersion,
    ) -> Formation {
        let result = if !replicas.contains_key(&id) {
            Some(Err(format!("replica {id} is not in the list of replicas")))
        } else if replicas.len() > REPLICAS_MAX {
            Some(Err(format!("a cluster supports at most {REPLICAS_MAX} replicas, but {} are listed", replicas.len())))
        } else {
            None
        };
        let executions = BTreeMap::from([(id, execution)]);
        let joining = Formation::join(id, disk, replicas);
        let mut formation = Formation { seed, may_bootstrap: true, executions, sqlite, result, ..joining };
        formation.form_if_complete();
        formation
    }

    /// Starts joining an existing cluster with an empty disk.
    #[must_use]
    pub fn join(id: ReplicaId, disk: DiskId, replicas: BTreeMap<ReplicaId, String>) -> Formation {
        let met = BTreeMap::from([(id, disk)]);
        let executions = BTreeMap::new();
        Formation {
            id,
            disk,
            replicas,
            seed: 0,
            may_bootstrap: false,
            met,
            executions,
            sqlite: SqliteVersion::FIRST,
            excluded_from: None,
            result: None,
        }
    }

    /// Returns the message to send periodically to every other replica while waiting.
    #[must_use]
    pub fn hello(&self) -> Hello {
        Hello { disk: self.disk, formed: None }
    }

    /// Records the newest execution version that another replica supports. Replicas send it before their hello.
    pub fn record_execution(&mut self, from: ReplicaId, execution: u32) {
        if self.replicas.contains_key(&from) {
            self.executions.insert(from, execution);
        }
    }

    /// Handles a message from another replica.
    pub fn step(&mut self, from: ReplicaId, Hello { disk, formed }: Hello) {
        if self.result.is_some() || from == self.id {
            return;
        }
        match formed {
            Some(configuration) => self.on_configuration(from, disk, configuration),
            // Initial members are voters, so a read replica cannot be one.
            None if self.replicas.contains_key(&from) && !disk.is_for_reader() => {
                self.met.insert(from, disk);
                self.form_if_complete();
            }
            None => {}
        }
    }

    /// Handles a configuration from another replica. Ignored unless it is well-formed and lists the sender with its
    /// disk ID.
    fn on_configuration(&mut self, from: ReplicaId, disk: DiskId, configuration: Configuration) {
        if !configuration.has_member(from, disk) || !configuration.is_valid() {
            return;
        }
        match configuration.members.get(&self.id) {
            Some(member) if member.disk == self.disk => self.result = Some(Ok(configuration)),
            Some(_) => {
                self.result = Some(Err(format!(
                    "cluster {} already exists and lists replica {} with a different disk; a replica that has \
                     lost its disk cannot vote again and must join with a new ID",
                    configuration.cluster, self.id
                )));
            }
            None if self.id < configuration.next_id => {
                self.result = Some(Err(format!(
                    "cluster {} already exists without replica {}, and that ID is no longer available; join \
                     with ID {} or higher",
                    configuration.cluster, self.id, configuration.next_id
                )));
            }
            None => {
                let newer = self.excluded_from.as_ref().is_none_or(|known| known.epoch < configuration.epoch);
                if newer {
                    self.excluded_from = Some(configuration);
                }
            }
        }
    }

    #[must_use]
    pub fn state(&self) -> FormationState {
        match &self.result {
            Some(Ok(configuration)) => FormationState::Formed(configuration.clone()),
            Some(Err(reason)) => FormationState::Evicted { reason: reason.clone() },
            None if let Some(met) = &self.excluded_from => FormationState::Spare { met: met.clone() },
            None => {
                let missing = self.replicas.keys().filter(|id| !self.met.contains_key(id)).copied().collect();
                FormationState::Waiting { missing }
            }
        }
    }

    fn form_if_complete(&mut self) {
        let lowest = self.replicas.keys().next() == Some(&self.id);
        if self.result.is_some()
            || !self.may_bootstrap
            || self.excluded_from.is_some()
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
        // If a version report was lost, the first leader raises the version later.
        let execution = |id| self.executions.get(id).copied().unwrap_or(founding.execution);
        let execution = self.replicas.keys().map(execution).min().unwrap_or(founding.execution);
        self.result = Some(Ok(Configuration { execution, sqlite: ActiveSqlite::founding(self.sqlite), ..founding }));
    }

    /// Derives the cluster ID from the seed and the local disk ID, both of which are random.
    fn cluster_id(&self) -> ClusterId {
        let mut id = [0; 16];
        for (half, bytes) in id.as_chunks_mut().0.iter_mut().zip(self.disk.0.as_chunks().0) {
            *half = mix(self.seed, &[u64::from_le_bytes(*bytes)]).to_le_bytes();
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
        Formation::new(ReplicaId(u32::from(id)), disk(id), replicas(3), 7, 2, SqliteVersion::FIRST)
    }

    fn formed(formation: &Formation) -> Configuration {
        match formation.state() {
            FormationState::Formed(configuration) => configuration,
            other => panic!("not formed: {other:?}"),
        }
    }

    #[test]
    fn lowest_id_forms_cluster_after_hearing_from_all() {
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
        assert!(matches!(second.state(), FormationState::Waiting { .. }), "only the lowest ID forms a cluster");
        second.step(ReplicaId(1), Hello { disk: disk(1), formed: Some(configuration.clone()) });
        assert_eq!(formed(&second), configuration);
    }

    #[test]
    fn cluster_starts_at_lowest_execution_version() {
        let check = |reported: &[(u32, u32)], expected: u32| {
            let mut first = fresh(1);
            for (id, execution) in reported {
                first.record_execution(ReplicaId(*id), *execution);
            }
            first.step(ReplicaId(2), fresh(2).hello());
            first.step(ReplicaId(3), fresh(3).hello());
            assert_eq!(formed(&first).execution, expected, "{reported:?}");
        };
        check(&[(2, 2), (3, 2)], 2);
        check(&[(2, 3), (3, 2), (9, 1)], 2);
        check(&[(2, 2)], 1);
        check(&[], 1);
    }

    #[test]
    fn single_replica_forms_immediately() {
        let lone = Formation::new(ReplicaId(1), disk(1), replicas(1), 7, 2, SqliteVersion::FIRST);
        assert_eq!((formed(&lone).members.len(), formed(&lone).execution), (1, 2));
    }

    #[test]
    fn wiped_replica_is_evicted() {
        let mut first = fresh(1);
        first.step(ReplicaId(2), fresh(2).hello());
        first.step(ReplicaId(3), fresh(3).hello());
        let configuration = formed(&first);

        let mut wiped = Formation::new(ReplicaId(1), disk(9), replicas(3), 8, 2, SqliteVersion::FIRST);
        wiped.step(ReplicaId(2), Hello { disk: disk(2), formed: Some(configuration.clone()) });
        assert!(matches!(wiped.state(), FormationState::Evicted { .. }));
        wiped.step(ReplicaId(2), fresh(2).hello());
        wiped.step(ReplicaId(3), fresh(3).hello());
        assert!(matches!(wiped.state(), FormationState::Evicted { .. }), "eviction is permanent");
    }

    #[test]
    fn joining_replica_waits_until_added() {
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
        assert!(matches!(fourth.state(), FormationState::Spare { .. }), "the sender's disk ID does not match");
        fourth.step(ReplicaId(2), Hello { disk: disk(2), formed: Some(four.clone()) });
        assert_eq!(formed(&fourth), four);

        let mut second = Formation::join(ReplicaId(2), disk(8), replicas(3));
        second.step(ReplicaId(1), Hello { disk: disk(1), formed: Some(four.clone()) });
        assert!(matches!(second.state(), FormationState::Evicted { .. }));
    }

    #[test]
    fn ignores_unknown_replicas_and_duplicate_hellos() {
        let mut first = fresh(1);
        for _ in 0..3 {
            first.step(ReplicaId(2), fresh(2).hello());
            first.step(ReplicaId(77), fresh(2).hello());
        }
        assert!(matches!(first.state(), FormationState::Waiting { .. }));
    }

    #[test]
    fn rejects_invalid_replica_list() {
        let absent = Formation::new(ReplicaId(4), disk(4), replicas(3), 7, 2, SqliteVersion::FIRST);
        assert!(matches!(absent.state(), FormationState::Evicted { .. }));
        let many = Formation::new(ReplicaId(1), disk(1), replicas(10), 7, 2, SqliteVersion::FIRST);
        assert!(matches!(many.state(), FormationState::Evicted { .. }));
    }
}
