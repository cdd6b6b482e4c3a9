//! Forms or joins a cluster from an empty disk, and adopts newer configurations from peers.

use d3b::{DiskId, ReplicaId, mutant};
use d3b_paxos::Storage;
use d3b_paxos::formation::{Formation, FormationState, Hello};
use d3b_paxos::types::Configuration;

use super::removal_reason;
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
                Some(configuration) => self.handle_peer_configuration(from, hello.disk, &configuration),
            },
            Stage::Adopting | Stage::Evicted(_) | Stage::Quarantined(_) => {}
        }
    }

    /// Handles a configuration sent by another replica.
    fn handle_peer_configuration(&mut self, from: ReplicaId, disk: DiskId, configuration: &Configuration) {
        let Some(replica) = self.local.core() else { return };
        let known = replica.configuration();
        // All previously known members may have been replaced, so members of the new configuration are trusted too.
        let is_peer = known.has_member(from, disk) || configuration.has_member(from, disk);
        if is_peer && configuration.cluster == known.cluster && configuration.epoch > known.epoch {
            self.handle_superseded(configuration);
        }
    }

    /// Handles a newer configuration reported by another member. Normally this replica adopts it from the log. If the
    /// configuration excludes this replica, no leader will send it the log, so it evicts itself.
    pub(crate) fn handle_superseded(&mut self, configuration: &Configuration) {
        let me = self.local.me();
        if configuration.has_member(me, self.local.start.settings.disk) {
            self.starts.learn(configuration);
            self.local.effects.push(Effect::Connect(configuration.clone()));
            // A leader would replicate the configuration through the log. Without one, the others may need this
            // replica's vote in the new configuration to elect a leader, so it adopts the configuration directly, like
            // a joining replica.
            let newer = self.local.core().is_some_and(|replica| replica.configuration().epoch < configuration.epoch);
            if newer && self.local.leader().is_none() {
                // A returning replica dispatches a poison entry again. That must not cost it a rebuild.
                self.check_voided(configuration, self.local.upgrade.standing().executed);
                self.local.with_active(|_, ctx| ctx.effects.push(Effect::RestartWith(configuration.clone())));
            }
        } else {
            self.local.leave(removal_reason(me, configuration));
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
