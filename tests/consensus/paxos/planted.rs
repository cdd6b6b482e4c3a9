//! The random schedules find each planted bug, which shows that their checks can fail.

use d3b::mutants::Mutant;

use super::random::run;
use super::schedule::RandomSchedule;

/// Runs schedules with the planted bug until one of them fails.
#[track_caller]
fn check_found(planted: Mutant, checks_messages: bool, seeds: u64) {
    let _mutant = planted.enable();
    let found = (0..seeds).find_map(|seed| {
        let mut world = RandomSchedule::new(3, seed);
        world.cluster.checks_messages = checks_messages;
        let wipes = planted == Mutant::WipedDiskVotes;
        run(&mut world, 800, wipes).err().map(|violation| (seed, violation))
    });
    let (seed, violation) = found.unwrap_or_else(|| panic!("{planted:?} was not found"));
    println!("{planted:?}: seed {seed}: {violation:?}");
}

/// The planted bugs that three cores can show. The simulator finds the others: one needs five replicas, of which a
/// leader and another one are cut off, and one needs a driver that tells of starts.
fn of_three() -> impl Iterator<Item = Mutant> {
    let others = [Mutant::ReadIndexWithoutQuorum, Mutant::OldDiskVotes];
    Mutant::PAXOS.iter().copied().filter(move |planted| !others.contains(planted))
}

#[test]
fn every_planted_bug_is_found() {
    for planted in of_three() {
        check_found(planted, true, 1_000);
    }
}

#[test]
fn every_planted_bug_shows_in_what_is_chosen_applied_or_read() {
    for planted in of_three() {
        check_found(planted, false, 10_000);
    }
}
