//! Checks that the random schedules catch each mutant, which shows that their checks can fail.

use d3b::mutants::Mutant;

use super::random::run;
use super::schedule::RandomSchedule;

/// Runs schedules with the mutant enabled until one fails.
#[track_caller]
fn check_found(mutant: Mutant, checks_messages: bool, seeds: u64) {
    let _mutant = mutant.enable();
    let found = (0..seeds).find_map(|seed| {
        let mut world = RandomSchedule::new(3, seed);
        world.cluster.checks_messages = checks_messages;
        let wipes = mutant == Mutant::WipedDiskVotes;
        run(&mut world, 800, wipes).err().map(|violation| (seed, violation))
    });
    let (seed, violation) = found.unwrap_or_else(|| panic!("mutant {mutant:?} was not caught"));
    println!("{mutant:?}: seed {seed}: {violation:?}");
}

/// The mutants that three cores can expose. The simulator catches two others: one needs five replicas with the
/// leader and a follower partitioned off, and one needs a driver that announces starts. The third needs a crash between two
/// particular writes, and has a golden scene.
fn of_three() -> impl Iterator<Item = Mutant> {
    let others = [Mutant::ReadIndexWithoutQuorum, Mutant::OldDiskVotes, Mutant::BallotKeptWithoutBarrier];
    Mutant::PAXOS.iter().copied().filter(move |mutant| !others.contains(mutant))
}

#[test]
fn catches_mutants() {
    for mutant in of_three() {
        check_found(mutant, true, 1_000);
    }
}

#[test]
fn catches_mutants_by_chosen_applied_or_read_values() {
    for mutant in of_three() {
        check_found(mutant, false, 10_000);
    }
}
