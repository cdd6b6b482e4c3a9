//! Forms or joins a cluster, starting from an empty disk.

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
                None => self.local.send_configuration(from),
                Some(configuration) => self.membership().handle_peer_configuration(from, hello.disk, &configuration),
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

    pub(crate) fn send_hellos(&mut self) {
        let Stage::Forming(formation) = &self.local.stage else { return };
        for to in self.local.start.replicas.keys().filter(|id| **id != self.local.start.settings.id) {
            // The order matters: a replica forms the cluster as soon as it has every hello, using the execution
            // versions reported by then.
            for message in [PeerMessage::About(self.local.about()), PeerMessage::Formation(formation.hello())] {
                self.local.effects.push(Effect::Send { to: *to, message });
            }
        }
    }
}

/// Returns the initial members that this replica has not heard from.
pub(crate) fn missing(formation: &Formation) -> Vec<ReplicaId> {
    match formation.state() {
        FormationState::Waiting { missing } => missing.into_iter().collect(),
        FormationState::Spare { .. } | FormationState::Formed(_) | FormationState::Evicted { .. } => Vec::new(),
    }
}
