//! Model checking of the production core: explores every interleaving of events in small scenarios ("scenes").
//!
//! Each scene is explored exhaustively, and must reach the states it is meant to cover so that it cannot pass
//! vacuously. Mutants must be caught by one of the scenes. `cargo test --test consensus model -- --nocapture` prints
//! state counts, and `D3B_EFFORT=10` adds larger scenes.

mod scene;
mod state;

use std::collections::BTreeSet;
use std::time::Instant;

use d3b::mutants::Mutant;
use d3b::{ReplicaId, Slot, effort};
use d3b_paxos::types::Change;
use stateright::{Checker, HasDiscoveries, Model, Property};

use scene::Scene;
use state::{Action, ModelState};

struct ClusterModel(Scene);

// The checker calls these methods on its worker threads, so each call enables the mutant for itself.
impl Model for ClusterModel {
    type State = ModelState;
    type Action = Action;

    fn init_states(&self) -> Vec<ModelState> {
        let _mutant = self.0.mutant.map(Mutant::enable);
        vec![ModelState::new(&self.0)]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        let _mutant = self.0.mutant.map(Mutant::enable);
        state.actions(&self.0, actions);
    }

    fn next_state(&self, state: &ModelState, action: Action) -> Option<ModelState> {
        let _mutant = self.0.mutant.map(Mutant::enable);
        state.after(&self.0, action)
    }

    fn properties(&self) -> Vec<Property<ClusterModel>> {
        let rules = vec![Property::always("invariants hold", |_, state: &ModelState| state.violation.is_none())];
        if self.0.mutant.is_some() {
            return rules;
        }
        rules.into_iter().chain(self.coverage()).collect()
    }
}

impl ClusterModel {
    /// Coverage properties: states that the scene must reach.
    fn coverage(&self) -> Vec<Property<ClusterModel>> {
        let Scene { campaigns, replicas, reads, crashes, ref changes, .. } = self.0;
        let mut coverage = vec![
            Property::sometimes("all values are chosen", |model: &ClusterModel, state: &ModelState| {
                state.cluster.oracle.commands() >= usize::from(model.0.proposals)
            }),
            Property::sometimes("every campaign wins", |model: &ClusterModel, state: &ModelState| {
                state.ballots_accepted() >= usize::from(model.0.campaigns)
            }),
        ];
        if !changes.is_empty() {
            // A change requested by two competing leaders is applied once.
            let changed = |model: &ClusterModel, state: &ModelState| {
                let mut changes = model.0.changes.clone();
                changes.dedup();
                state.leads_on(changes.len())
            };
            coverage.push(Property::sometimes("the last configuration has a leader", changed));
        }
        if campaigns > 1 {
            let taken =
                |_: &ClusterModel, state: &ModelState| state.has_successive_values(|earlier, later| earlier == later);
            coverage.push(Property::sometimes("a later ballot adopts an earlier value", taken));
        }
        if campaigns > 1 && replicas > 2 {
            let passed =
                |_: &ClusterModel, state: &ModelState| state.has_successive_values(|earlier, later| earlier != later);
            coverage.push(Property::sometimes("a later ballot has a different value", passed));
        }
        if reads > 0 {
            let reads_done =
                |model: &ClusterModel, state: &ModelState| state.reads_completed() >= usize::from(model.0.reads);
            coverage.push(Property::sometimes("all reads complete", reads_done));
        }
        if crashes > 0 {
            coverage.push(Property::sometimes("a crashed replica becomes leader again", |_, state: &ModelState| {
                state.recovered()
            }));
        }
        coverage
    }
}

fn only(ids: &[u32]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

/// Explores a scene exhaustively, checking its invariants and coverage properties.
#[track_caller]
fn check(name: &str, scene: Scene) {
    let started = Instant::now();
    let checker = ClusterModel(scene).checker().threads(2).spawn_dfs().join();
    println!(
        "{name}: {} states, depth {}, {:.1?}",
        checker.unique_state_count(),
        checker.max_depth(),
        started.elapsed()
    );
    checker.assert_properties();
}

/// Explores a scene with a mutant, breadth first, until an invariant is violated.
#[track_caller]
fn check_mutant(mutant: Mutant, scene: Scene) {
    let started = Instant::now();
    let model = ClusterModel(Scene { mutant: Some(mutant), ..scene });
    let checker = model.checker().threads(2).finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discoveries().into_values().next() else {
        panic!("mutant {mutant:?} was not caught in {states} states");
    };
    let what = path.last_state().violation.clone().unwrap_or_default();
    let steps = path.into_actions().len();
    println!("{mutant:?}: {what}; {steps} steps, {states} states, {:.1?}", started.elapsed());
}

// Scenes. Most have three replicas on empty disks, two of which may campaign.

/// Two leaders that both propose values.
fn two_campaigns() -> Scene {
    Scene { campaigns: 2, proposals: 2, candidates: only(&[1, 2]), fast_disks: true, quiet: true, ..Scene::of(3) }
}

/// A third leader recovers what two earlier ones left. Nacks are dropped, so replicas only learn of a new leader from
/// its messages.
fn three_campaigns() -> Scene {
    Scene { campaigns: 3, proposals: 1, nacks: false, ..two_campaigns() }
}

/// Two leaders, with asynchronous disk writes.
fn slow_disks() -> Scene {
    Scene { proposals: 1, fast_disks: false, nacks: false, ..two_campaigns() }
}

/// A replica crashes at any point, and restarts with either all or none of its applied state.
fn crash() -> Scene {
    Scene { proposals: 0, crashes: 1, ..slow_disks() }
}

/// A crash between two proposals.
fn crash_and_values() -> Scene {
    Scene { proposals: 1, crashes: 1, nacks: false, ..two_campaigns() }
}

/// Reads on any replica during leader changes.
fn reads() -> Scene {
    Scene { proposals: 1, reads: 1, nacks: false, ..two_campaigns() }
}

/// A replica loses its disk and restarts with an empty one.
fn wiped() -> Scene {
    Scene { proposals: 1, wipes: 1, ..two_campaigns() }
}

/// A disk is rolled back to its state before the replica's first start.
fn old_disk() -> Scene {
    Scene { wipes: 0, old_disks: 1, ..wiped() }
}

/// One leader with slow disks and all message types, including heartbeats and catch-up requests.
fn all_messages() -> Scene {
    Scene { campaigns: 1, proposals: 0, heartbeats: 1, quiet: false, fast_disks: false, ..two_campaigns() }
}

/// Messages are redelivered after they were handled, even across a crash.
fn late() -> Scene {
    Scene { proposals: 0, crashes: 1, late: true, nacks: false, ..two_campaigns() }
}

/// Promises arrive in chunks, interleaved with other events.
fn chunks() -> Scene {
    Scene { proposals: 1, crashes: 1, chunks: true, nacks: false, ..two_campaigns() }
}

/// A leadership transfer.
fn transfer() -> Scene {
    Scene { proposals: 1, transfers: 1, ..two_campaigns() }
}

/// Pre-votes are dropped, duplicated and delayed.
fn pre_votes() -> Scene {
    Scene { campaigns: 1, proposals: 0, pre_votes: true, ..two_campaigns() }
}

fn promote(id: u32) -> Change {
    Change::Promote { id: ReplicaId(id) }
}

fn remove(id: u32) -> Change {
    Change::Remove { id: ReplicaId(id) }
}

/// A second replica becomes a voter.
fn from_one_to_two() -> Scene {
    Scene {
        founders: 1,
        changes: vec![promote(2)],
        proposals: 1,
        crashes: 1,
        quiet: true,
        candidates: only(&[1, 2]),
        ..Scene::of(2)
    }
}

/// A third replica becomes a voter.
fn from_two_to_three() -> Scene {
    Scene { founders: 2, changes: vec![promote(3)], campaigns: 2, proposals: 1, nacks: false, ..two_campaigns() }
}

/// One of three voters is removed.
fn from_three_to_two() -> Scene {
    Scene { founders: 3, changes: vec![remove(3)], ..from_two_to_three() }
}

/// A change that keeps the members, and therefore the ballot of the leader that proposes it.
fn void() -> Scene {
    let changes = vec![Change::void(Slot(1), Vec::new())];
    Scene { changes, nacks: false, ..two_campaigns() }
}

#[test]
fn two_campaigns_with_two_values() {
    check("two campaigns, two values", two_campaigns());
    if effort::is_full() {
        check("five replicas", Scene { replicas: 5, proposals: 0, nacks: false, ..two_campaigns() });
    }
}

#[test]
fn three_campaigns_with_one_value() {
    check("three campaigns, one value", three_campaigns());
    if effort::is_full() {
        check("three campaigns, two values", Scene { proposals: 2, ..three_campaigns() });
        check("three campaigns, with Nacks", Scene { proposals: 0, nacks: true, ..three_campaigns() });
        check("three campaigns, slow disks", Scene { proposals: 0, fast_disks: false, ..three_campaigns() });
        check("any replica campaigns", Scene { candidates: only(&[1, 2, 3]), ..three_campaigns() });
    }
}

#[test]
fn slow_disks_with_two_campaigns() {
    check("slow disks", slow_disks());
}

#[test]
fn crashes() {
    check("a crash, slow disks", crash());
    check("a crash and a value", crash_and_values());
    if effort::is_full() {
        check("a crash and a value, slow disks", Scene { proposals: 1, ..crash() });
        check("two crashes", Scene { crashes: 2, ..crash_and_values() });
    }
}

#[test]
fn reads_during_leader_changes() {
    check("reads", reads());
    if effort::is_full() {
        check("reads, slow disks", Scene { proposals: 0, fast_disks: false, ..reads() });
        check("two reads", Scene { proposals: 0, reads: 2, ..reads() });
    }
}

#[test]
fn lost_disk() {
    check("a lost disk", wiped());
}

#[test]
fn rolled_back_disk() {
    check("an old disk", old_disk());
    check("an old disk and a crash", Scene { proposals: 0, crashes: 1, ..old_disk() });
}

#[test]
fn all_message_types() {
    check("chatter", all_messages());
    if effort::is_full() {
        check("chatter, two campaigns", Scene { campaigns: 2, heartbeats: 0, fast_disks: true, ..all_messages() });
        check("chatter, a value", Scene { proposals: 1, heartbeats: 0, ..all_messages() });
    }
}

#[test]
fn late_messages() {
    check("late messages", late());
}

#[test]
fn chunked_promises() {
    check("chunks", chunks());
}

#[test]
fn leadership_transfer() {
    check("transfer", transfer());
}

#[test]
fn late_pre_votes() {
    check("pre-votes", pre_votes());
}

#[test]
fn one_and_two_replicas() {
    check("one replica", Scene { proposals: 2, crashes: 1, ..Scene::of(1) });
    check("two replicas", Scene { campaigns: 2, proposals: 1, quiet: true, ..Scene::of(2) });
}

#[test]
fn membership_changes() {
    check("from one to two", from_one_to_two());
    check("from two to three", from_two_to_three());
    check("from three to two", from_three_to_two());
    check(
        "from one to two and back",
        Scene { campaigns: 1, changes: vec![promote(2), remove(1)], ..from_one_to_two() },
    );
    let changes = vec![promote(3), remove(1)];
    check("from two to three to two others", Scene { proposals: 0, changes, ..from_two_to_three() });
}

#[test]
fn membership_changes_with_crashes() {
    check("from three to two, slow disks", Scene { proposals: 0, fast_disks: false, ..from_three_to_two() });
    check("from three to two, a crash", Scene { proposals: 0, crashes: 1, ..from_three_to_two() });
    if effort::is_full() {
        let slow = Scene { proposals: 0, fast_disks: false, crashes: 1, ..from_three_to_two() };
        check("from three to two, slow disks and a crash", slow.clone());
        check("from three to two, a value and a crash", Scene { crashes: 1, ..from_three_to_two() });
        check("from two to three, slow disks and a crash", Scene { founders: 2, changes: vec![promote(3)], ..slow });
    }
}

/// A replica that learns a configuration out of band stores it as a new replica would, however far behind it is.
#[test]
fn membership_changes_learned_out_of_band() {
    check("from one to two, learned out of band", Scene { configurations_learned: 1, ..from_one_to_two() });
    check(
        "from two to three, learned out of band",
        Scene { proposals: 0, configurations_learned: 1, ..from_two_to_three() },
    );
    check(
        "from three to two, learned out of band",
        Scene { proposals: 0, configurations_learned: 1, ..from_three_to_two() },
    );
    if effort::is_full() {
        let reported = Scene { configurations_learned: 1, crashes: 1, ..from_three_to_two() };
        check("from three to two, learned out of band, with a crash", reported);
    }
}

#[test]
fn voids() {
    check("a void", Scene { proposals: 1, ..void() });
    if effort::is_full() {
        check("a void, two values", void());
        check("a void and a read", Scene { proposals: 1, reads: 1, ..void() });
        check("a void, slow disks", Scene { proposals: 1, fast_disks: false, ..void() });
        check("a void and a crash", Scene { proposals: 1, crashes: 1, ..void() });
        check("a void, learned out of band", Scene { proposals: 1, configurations_learned: 1, ..void() });
        let changes = void().changes.into_iter().chain([remove(3)]).collect();
        check("a void and a removal", Scene { proposals: 1, changes, ..void() });
    }
}

/// Two leaders propose the next configuration in different slots.
#[test]
fn competing_membership_changes() {
    check("rivals", Scene { proposals: 2, changes: vec![promote(3), promote(3)], ..from_two_to_three() });
}

/// Catching the mutants shows that the invariant checks can fail.
#[test]
fn catches_mutants() {
    for &mutant in Mutant::PAXOS {
        let scene = match mutant {
            Mutant::NoPromiseCheck => two_campaigns(),
            Mutant::AckBeforeDurable => crash(),
            Mutant::AnyValueInPhaseOne
            | Mutant::CommitAcrossBallots
            | Mutant::ApplyBeyondDurableUpto
            | Mutant::LeaderCommitUnchecked => three_campaigns(),
            Mutant::ReadBeforeBarrier | Mutant::ReadWithoutRound => reads(),
            // Needs five replicas, which is too many states. The simulator catches it.
            Mutant::ReadIndexWithoutQuorum => continue,
            Mutant::BallotReusedAfterRestart => crash_and_values(),
            Mutant::SendBeforePersist => slow_disks(),
            Mutant::WipedDiskVotes => wiped(),
            Mutant::OldDiskVotes => old_disk(),
            Mutant::ConfigurationAdoptedUnchosen | Mutant::ProposalsAfterConfiguration => from_two_to_three(),
            // Needs two values and slow disks, which is too many states. A golden scene catches it.
            Mutant::BallotKeptWithoutBarrier => continue,
            _ => panic!("no scene for {mutant:?}"),
        };
        check_mutant(mutant, scene);
    }
}
