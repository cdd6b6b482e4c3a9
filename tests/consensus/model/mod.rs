//! A model checker runs the shipped core in small scenes, with every possible order of events.
//!
//! Each scene is explored completely. It must also reach what it is meant to show, or it would prove nothing. Each
//! planted bug is found in one of the scenes. `cargo test --test consensus model -- --nocapture` prints the numbers of states,
//! and `D3B_MODELS_LONG=1` adds larger scenes.

mod scene;
mod state;

use std::collections::BTreeSet;
use std::time::Instant;

use d3b::ReplicaId;
use d3b::mutants::Mutant;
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
        let _mutant = self.0.planted.map(Mutant::enable);
        vec![ModelState::new(&self.0)]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        let _mutant = self.0.planted.map(Mutant::enable);
        state.actions(&self.0, actions);
    }

    fn next_state(&self, state: &ModelState, action: Action) -> Option<ModelState> {
        let _mutant = self.0.planted.map(Mutant::enable);
        state.after(&self.0, action)
    }

    fn properties(&self) -> Vec<Property<ClusterModel>> {
        let rules = vec![Property::always("no rule is broken", |_, state: &ModelState| state.violation.is_none())];
        if self.0.planted.is_some() {
            return rules;
        }
        rules.into_iter().chain(self.purposes()).collect()
    }
}

impl ClusterModel {
    /// What must happen somewhere in the scene.
    fn purposes(&self) -> Vec<Property<ClusterModel>> {
        let Scene { campaigns, replicas, reads, crashes, ref changes, .. } = self.0;
        let mut purposes = vec![
            Property::sometimes("all values are chosen", |model: &ClusterModel, state: &ModelState| {
                state.cluster.oracle.commands() >= usize::from(model.0.proposals)
            }),
            Property::sometimes("every campaign leads", |model: &ClusterModel, state: &ModelState| {
                state.ballots_accepted() >= usize::from(model.0.campaigns)
            }),
        ];
        if !changes.is_empty() {
            // A change that two rivals ask for is made once.
            let changed = |model: &ClusterModel, state: &ModelState| {
                let mut changes = model.0.changes.clone();
                changes.dedup();
                state.leads_on(changes.len())
            };
            purposes.push(Property::sometimes("the last configuration has a leader", changed));
        }
        if campaigns > 1 {
            let taken =
                |_: &ClusterModel, state: &ModelState| state.has_successive_values(|earlier, later| earlier == later);
            purposes.push(Property::sometimes("a later ballot takes an earlier value", taken));
        }
        if campaigns > 1 && replicas > 2 {
            let passed =
                |_: &ClusterModel, state: &ModelState| state.has_successive_values(|earlier, later| earlier != later);
            purposes.push(Property::sometimes("a later ballot has another value", passed));
        }
        if reads > 0 {
            let answered =
                |model: &ClusterModel, state: &ModelState| state.reads_answered() >= usize::from(model.0.reads);
            purposes.push(Property::sometimes("all reads are answered", answered));
        }
        if crashes > 0 {
            purposes.push(Property::sometimes("a replica leads again after a crash", |_, state: &ModelState| {
                state.went_on()
            }));
        }
        purposes
    }
}

fn only(ids: &[u32]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

/// Explores the whole scene. No rule may be broken in it, and it must reach its purposes.
#[track_caller]
fn check(name: &str, scene: Scene) {
    let began = Instant::now();
    let checker = ClusterModel(scene).checker().threads(2).spawn_dfs().join();
    println!("{name}: {} states, depth {}, {:.1?}", checker.unique_state_count(), checker.max_depth(), began.elapsed());
    checker.assert_properties();
}

/// Explores a scene with a planted bug, breadth first, until a rule is broken.
#[track_caller]
fn check_planted(planted: Mutant, scene: Scene) {
    let began = Instant::now();
    let model = ClusterModel(Scene { planted: Some(planted), ..scene });
    let checker = model.checker().threads(2).finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discoveries().into_values().next() else {
        panic!("{planted:?} was not found in {states} states");
    };
    let what = path.last_state().violation.clone().unwrap_or_default();
    let steps = path.into_actions().len();
    println!("{planted:?}: {what}; {steps} steps, {states} states, {:.1?}", began.elapsed());
}

fn long() -> bool {
    std::env::var_os("D3B_MODELS_LONG").is_some()
}

// The scenes. Most have three replicas on fresh disks, two of which may campaign.

/// Two leaders, which propose values.
fn two_campaigns() -> Scene {
    Scene { campaigns: 2, proposals: 2, candidates: only(&[1, 2]), fast_disks: true, quiet: true, ..Scene::of(3) }
}

/// A third leader finds what two others have left. Replicas do not hear refusals, only that another one leads.
fn three_campaigns() -> Scene {
    Scene { campaigns: 3, proposals: 1, refusals: false, ..two_campaigns() }
}

/// Two leaders, and writes that take time.
fn slow_disks() -> Scene {
    Scene { proposals: 1, fast_disks: false, refusals: false, ..two_campaigns() }
}

/// A replica crashes at any moment. It comes back with everything applied that it had applied, or with nothing.
fn crash() -> Scene {
    Scene { proposals: 0, crashes: 1, ..slow_disks() }
}

/// A crash between two proposals.
fn crash_and_values() -> Scene {
    Scene { proposals: 1, crashes: 1, refusals: false, ..two_campaigns() }
}

/// Any replica reads while leaders change.
fn reads() -> Scene {
    Scene { proposals: 1, reads: 1, refusals: false, ..two_campaigns() }
}

/// A replica loses its disk, and comes back on a fresh one.
fn wiped() -> Scene {
    Scene { proposals: 1, wipes: 1, ..two_campaigns() }
}

/// A disk goes back to its state before the first start of its replica.
fn old_disk() -> Scene {
    Scene { wipes: 0, old_disks: 1, ..wiped() }
}

/// One leader, slow disks, and all messages: heartbeats and requests for missed entries, too.
fn chatter() -> Scene {
    Scene { campaigns: 1, proposals: 0, heartbeats: 1, quiet: false, fast_disks: false, ..two_campaigns() }
}

/// Messages come again after they were answered, also after a crash.
fn late() -> Scene {
    Scene { proposals: 0, crashes: 1, late: true, refusals: false, ..two_campaigns() }
}

/// Promises come in chunks, with other events in between.
fn chunks() -> Scene {
    Scene { proposals: 1, crashes: 1, chunks: true, refusals: false, ..two_campaigns() }
}

/// A leader is asked to hand over.
fn transfer() -> Scene {
    Scene { proposals: 1, transfers: 1, ..two_campaigns() }
}

/// Pre-votes are lost, duplicated and late.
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
    Scene { founders: 2, changes: vec![promote(3)], campaigns: 2, proposals: 1, refusals: false, ..two_campaigns() }
}

/// One of three voters is removed.
fn from_three_to_two() -> Scene {
    Scene { founders: 3, changes: vec![remove(3)], ..from_two_to_three() }
}

#[test]
fn two_campaigns_with_two_values() {
    check("two campaigns, two values", two_campaigns());
}

#[test]
fn three_campaigns_with_one_value() {
    check("three campaigns, one value", three_campaigns());
}

#[test]
fn slow_disks_with_two_campaigns() {
    check("slow disks", slow_disks());
}

#[test]
fn a_crash_in_the_middle() {
    check("a crash, slow disks", crash());
    check("a crash and a value", crash_and_values());
}

#[test]
fn reads_while_leaders_change() {
    check("reads", reads());
}

#[test]
fn a_lost_disk() {
    check("a lost disk", wiped());
}

#[test]
fn a_disk_that_went_back_in_time() {
    check("an old disk", old_disk());
    check("an old disk and a crash", Scene { proposals: 0, crashes: 1, ..old_disk() });
}

#[test]
fn everything_that_one_leader_says() {
    check("chatter", chatter());
}

#[test]
fn messages_that_come_late() {
    check("late messages", late());
}

#[test]
fn promises_in_chunks() {
    check("chunks", chunks());
}

#[test]
fn a_leader_that_hands_over() {
    check("transfer", transfer());
}

#[test]
fn pre_votes_that_come_late() {
    check("pre-votes", pre_votes());
}

#[test]
fn one_and_two_replicas() {
    check("one replica", Scene { proposals: 2, crashes: 1, ..Scene::of(1) });
    check("two replicas", Scene { campaigns: 2, proposals: 1, quiet: true, ..Scene::of(2) });
}

#[test]
fn a_change_of_members() {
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
fn a_change_of_members_among_crashes() {
    check("from three to two, slow disks", Scene { proposals: 0, fast_disks: false, ..from_three_to_two() });
    check("from three to two, a crash", Scene { proposals: 0, crashes: 1, ..from_three_to_two() });
}

/// A replica that is told a configuration stores it like a new replica, however far behind it is.
#[test]
fn a_change_of_members_with_told_configurations() {
    check("from one to two, told", Scene { configurations_told: 1, ..from_one_to_two() });
    check("from two to three, told", Scene { proposals: 0, configurations_told: 1, ..from_two_to_three() });
    check("from three to two, told", Scene { proposals: 0, configurations_told: 1, ..from_three_to_two() });
}

/// Two leaders propose the next configuration in different slots.
#[test]
fn rivals_for_one_change() {
    check("rivals", Scene { proposals: 2, changes: vec![promote(3), promote(3)], ..from_two_to_three() });
}

#[test]
fn larger_scenes() {
    if !long() {
        println!("larger scenes: only with D3B_MODELS_LONG=1");
        return;
    }
    check("long: a crash and a value, slow disks", Scene { proposals: 1, ..crash() });
    check("long: two crashes", Scene { crashes: 2, ..crash_and_values() });
    check("long: three campaigns, two values", Scene { proposals: 2, ..three_campaigns() });
    check("long: three campaigns, refusals heard", Scene { proposals: 0, refusals: true, ..three_campaigns() });
    check("long: three campaigns, slow disks", Scene { proposals: 0, fast_disks: false, ..three_campaigns() });
    check("long: any replica campaigns", Scene { candidates: only(&[1, 2, 3]), ..three_campaigns() });
    check("long: chatter, two campaigns", Scene { campaigns: 2, heartbeats: 0, fast_disks: true, ..chatter() });
    check("long: chatter, a value", Scene { proposals: 1, heartbeats: 0, ..chatter() });
    check("long: reads, slow disks", Scene { proposals: 0, fast_disks: false, ..reads() });
    check("long: two reads", Scene { proposals: 0, reads: 2, ..reads() });
    check("long: five replicas", Scene { replicas: 5, proposals: 0, refusals: false, ..two_campaigns() });
}

#[test]
fn larger_scenes_of_changes() {
    if !long() {
        println!("larger scenes of changes: only with D3B_MODELS_LONG=1");
        return;
    }
    let slow = Scene { proposals: 0, fast_disks: false, crashes: 1, ..from_three_to_two() };
    check("long: from three to two, slow disks and a crash", slow.clone());
    check("long: from three to two, a value and a crash", Scene { crashes: 1, ..from_three_to_two() });
    check("long: from two to three, slow disks and a crash", Scene { founders: 2, changes: vec![promote(3)], ..slow });
    let told = Scene { configurations_told: 1, crashes: 1, ..from_three_to_two() };
    check("long: from three to two, told, and a crash", told);
}

/// Each planted bug but one is found, which shows that the rules can be broken.
#[test]
fn every_planted_bug_is_found() {
    for &planted in Mutant::PAXOS {
        let scene = match planted {
            Mutant::NoPromiseCheck => two_campaigns(),
            Mutant::AckBeforeDurable => crash(),
            Mutant::AnyValueInPhaseOne
            | Mutant::CommitAcrossBallots
            | Mutant::ApplyBeyondDurableUpto
            | Mutant::LeaderCommitUnchecked => three_campaigns(),
            Mutant::ReadBeforeBarrier | Mutant::ReadWithoutRound => reads(),
            // This one needs five replicas, which are too many states. The simulator finds it.
            Mutant::ReadIndexWithoutQuorum => continue,
            Mutant::BallotReusedAfterRestart => crash_and_values(),
            Mutant::SendBeforePersist => slow_disks(),
            Mutant::WipedDiskVotes => wiped(),
            Mutant::OldDiskVotes => old_disk(),
            Mutant::ConfigurationAdoptedUnchosen | Mutant::ProposalsAfterConfiguration => from_two_to_three(),
            _ => panic!("no scene for {planted:?}"),
        };
        check_planted(planted, scene);
    }
}
