//! Forming the cluster, or joining it, with a fresh disk.

use d3b::{ReplicaId, mutant};
use d3b_paxos::Storage;
use d3b_paxos::formation::{Formation, FormationState, Hello};

use crate::message::PeerMessage;
use crate::{Driver, DurabilityProof, Effect, Stage};

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    pub(crate) fn handle_formation(&mut self, from: ReplicaId, hello: Hello) {
        if mutant!(WipedDiskVotes)
            && let (Stage::Forming(_), Some(formed)) = (&self.local.stage, &hello.formed)
        {
            self.local.effects.push(Effect::PersistConfiguration(formed.clone()));
            self.local.stage = Stage::Adopting;
            return;
        }
        match &mut self.local.stage {
            Stage::Forming(formation) => {
                formation.step(from, hello);
                self.follow_formation();
            }
            Stage::Active(_) => match hello.formed {
                None => self.local.tell_configuration(from),
                Some(configuration) => self.membership().hear_configuration(from, hello.disk, &configuration),
            },
            Stage::Adopting | Stage::Evicted(_) | Stage::Quarantined(_) => {}
        }
    }

    pub(crate) fn follow_formation(&mut self) {
        let Stage::Forming(formation) = &self.local.stage else { return };
        match formation.state() {
            FormationState::Waiting { .. } | FormationState::Spare { .. } => {}
            FormationState::Formed(configuration) => {
                self.local.stage = Stage::Adopting;
                self.local.effects.push(Effect::PersistConfiguration(configuration));
            }
            FormationState::Evicted { reason } => self.local.stage = Stage::Evicted(reason),
        }
    }

    pub(crate) fn say_hello(&mut self) {
        let Stage::Forming(formation) = &self.local.stage else { return };
        for to in self.local.start.replicas.keys().filter(|id| **id != self.local.start.settings.id) {
            // The order matters: a replica that has every hello forms the cluster at once, with the execution version
            // that all replicas have told by then.
            for message in [self.local.about(), PeerMessage::Formation(formation.hello())] {
                self.local.effects.push(Effect::Send { to: *to, message });
            }
        }
    }
}

/// The founding members that this replica has not met yet.
pub(crate) fn missing(formation: &Formation) -> Vec<ReplicaId> {
    match formation.state() {
        FormationState::Waiting { missing } => missing.into_iter().collect(),
        FormationState::Spare { .. } | FormationState::Formed(_) | FormationState::Evicted { .. } => Vec::new(),
    }
}
