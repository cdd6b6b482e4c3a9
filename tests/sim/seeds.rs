//! The seeds of the simulator that every test run tries: a fixed set, seeds that once found a bug, and planted bugs,
//! which must be found. `cargo run --release --bin sim` tries new seeds.

use std::ops::Range;
use std::process::Command;
use std::time::Instant;

use d3b::mutants::{self, Mutant};
use d3b_tests::sim::scenario::Scale;
use d3b_tests::sim::{self, MachineKind, RunFailure, RunOptions, RunReport, run};

/// How many seeds a planted bug may need to be found.
const SEEDS_MAX: u64 = 3_000;

fn options(engine: MachineKind) -> RunOptions {
    RunOptions { engine, scale: Scale::Short, tell: false, planted: None }
}

#[track_caller]
fn check(options: RunOptions, seeds: Range<u64>) {
    let mut answered = 0;
    let mut chosen = 0;
    let mut committed = 0;
    let mut conflicts = 0;
    let mut compared = 0;
    for seed in seeds {
        let report = run(seed, options).unwrap_or_else(|failure| panic!("{failure}"));
        compared += report.copies_compared;
        answered = answered + report.answered;
        chosen = chosen + report.chosen;
        committed = committed + report.committed;
        conflicts = conflicts + report.conflicts;
    }
    println!(
        "{chosen} slots chosen, {answered} operations answered, {committed} transactions committed, {conflicts} conflicts"
    );
    assert!(compared > 100 || options.engine != MachineKind::Real, "live copies were compared {compared} times");
    assert!(answered > 0, "runs without an answer to a client check nothing");
    assert!(committed > 0 && conflicts > 0, "{committed} transactions were committed, with {conflicts} conflicts");
}

#[test]
fn fixed_seeds_with_the_stand_in() {
    check(options(MachineKind::StandIn), 0..200);
}

#[test]
fn fixed_seeds_with_the_engine() {
    check(options(MachineKind::Real), 0..60);
}

#[test]
fn fixed_seeds_about_files_and_hanging_disks() {
    check(RunOptions { scale: Scale::Files, ..options(MachineKind::StandIn) }, 0..40);
}

#[test]
fn fixed_seeds_with_readers() {
    check(RunOptions { scale: Scale::Readers, ..options(MachineKind::StandIn) }, 0..30);
}

#[test]
fn fixed_seeds_with_updates_of_sqlite() {
    for (engine, seeds) in [(MachineKind::StandIn, 0..60), (MachineKind::Real, 0..6)] {
        let options = RunOptions { scale: Scale::Releases, ..options(engine) };
        let mut switches = 0;
        let mut copies = 0;
        for seed in seeds {
            let report = run(seed, options).unwrap_or_else(|failure| panic!("{engine:?}: {failure}"));
            switches = switches + report.switches;
            copies = copies + report.repaired + report.rebuilt;
        }
        println!("{engine:?}: {switches} switches, {copies} copies");
        assert!(switches > 0 && copies > 0, "such runs check nothing");
    }
}

#[test]
fn fixed_seeds_with_backups() {
    let run = |seed| sim::backups::run(seed, false).unwrap_or_else(|failure| panic!("{failure}"));
    let restores: usize = (0..60).map(|seed| run(seed).answered).sum();
    assert!(restores > 1_000, "only {restores} restores have succeeded");
    (0..3).for_each(|seed| assert_eq!(run(seed), run(seed)));
}

#[test]
fn planted_bugs_of_backups_are_found() {
    for (bug, sign) in [
        (Mutant::OneUploaderAssumed, "never agreed"),
        (Mutant::GapIgnored, "never agreed"),
        (Mutant::ForkIgnored, "never agreed"),
        (Mutant::SettledAtOnce, "cannot be restored"),
        (Mutant::ReaderIgnored, "while a restore reads it"),
    ] {
        let run = |seed, mutant: Option<Mutant>| {
            let _mutant = mutant.map(Mutant::enable);
            sim::backups::run(seed, false)
        };
        let mut failures = (0..SEEDS_MAX).filter_map(|seed| run(seed, Some(bug)).err());
        let found = failures.find(|it| it.violation.contains(sign) && run(it.seed, None).is_ok());
        println!("{bug:?}: {}", found.unwrap_or_else(|| panic!("{bug:?} is not found")));
    }
}

#[test]
fn equal_seeds_give_equal_runs() {
    for seed in 0..10 {
        for engine in [MachineKind::StandIn, MachineKind::Real] {
            let once = run(seed, options(engine)).expect("a seed of the fixed set");
            let again = run(seed, options(engine)).expect("a seed of the fixed set");
            assert_eq!(once, again, "seed {seed}");
        }
    }
    let digest = |seed| run(seed, options(MachineKind::StandIn)).expect("a seed of the fixed set").digest;
    assert_ne!(digest(1), digest(2));
}

/// Seeds that once found a bug, with the scale of the run and the bug. When the scenarios change, a seed draws another
/// run. So each bug also has a test of its own, beside its fix.
const FOUND: &[(u64, Scale, &str)] = &[
    (149, Scale::Short, "a file was dropped while the entry that names it waited for a log that hung"),
    (293, Scale::Files, "the checker took a file that was overwritten elsewhere for a lost one"),
    (2_965, Scale::Short, "a disk still hung after it was repaired"),
    (23, Scale::Short, "a learner counted towards the majority that holds a file"),
    (11, Scale::Short, "a learner was removed and never learned of it"),
    (1_359, Scale::Short, "a lost request for a snapshot cost half a minute"),
    (4_331, Scale::Short, "files were lost with a replica that was replaced"),
    (1_151, Scale::Short, "quarantined replicas asked each other for snapshots without a pause"),
    (1_551, Scale::Short, "a replica fetched again and again a snapshot that ended before its log began"),
    (2_076, Scale::Short, "a replica that was quarantined while it took a snapshot gave that snapshot away"),
    (1_903, Scale::Short, "an earlier request for a snapshot, never answered, kept a rebuild from beginning"),
    (20_004, Scale::Short, "a request for a snapshot that no replica gave kept a rebuild from beginning"),
    (
        1_795_534_090_224_552_263,
        Scale::Short,
        "several replicas fetched corrupted snapshots at once, and the simulator counted each as the only one",
    ),
    (1_795_535_480_722_904_922, Scale::Short, "a quarantined replica cut its log after the snapshot that it fetched"),
    (
        1_795_547_319_604_771_494,
        Scale::Short,
        "after a restart a replica did not wait for its files, and they were lost with the member that it replaced",
    ),
    (1_795_547_319_604_777_298, Scale::Short, "a new member knew no replica that could tell it that it had been added"),
    (1_795_547_319_604_779_933, Scale::Short, "a replica dropped a file while it waited for a snapshot"),
    (
        1_795_547_319_604_786_791,
        Scale::Short,
        "a damaged record of the leader kept the others from a snapshot for ever",
    ),
    (1_795_549_418_092_854_497, Scale::Short, "a removed replica did not tell others of its removal after a restart"),
    (1_795_551_238_309_417_882, Scale::Short, "a replica gave a snapshot of the data for which it was then rebuilt"),
    (1_795_551_238_309_437_660, Scale::Short, "a replica asked only a removed one for the snapshot to rebuild from"),
    (
        1_795_552_279_537_090_038,
        Scale::Short,
        "a replica asked only a removed one, which had sent gossip before, for the snapshot to rebuild from",
    ),
    (1_795_555_340_484_362_799, Scale::Short, "each late refusal made a leader send everything again"),
    (1_798_168_234_540_456_140, Scale::Releases, "the last replica with the old SQLite took a snapshot of the new one"),
    (1_798_168_234_540_456_068, Scale::Releases, "logs were cut above what the only witness could give as a snapshot"),
    (1_798_169_234_702_117_175, Scale::Releases, "a witness answered while it fetched a doubted snapshot"),
    (1_798_169_234_702_117_777, Scale::Releases, "the witnesses were before the log of a doubted leader"),
    (5_313, Scale::Short, "the checker did not finish a history"),
    (
        1_797_520_070_222_056_667,
        Scale::Short,
        "a replica counted as a holder of a file for as long as the offer lasted, and had lost its disk meanwhile",
    ),
    (1_797_520_070_222_053_781, Scale::Short, "a replica forgot that it was not the only one any more, and led alone"),
    (1_798_236_616_066_638_003, Scale::Readers, "the only voter was quarantined, and asked no reader for a snapshot"),
];

#[test]
fn seeds_that_found_something() {
    for (seed, scale, what) in FOUND {
        if let Err(failure) = run(*seed, RunOptions { scale: *scale, ..options(MachineKind::StandIn) }) {
            panic!("a bug is back ({what}): {failure}");
        }
    }
}

/// Where the search begins for the planted bugs that take long to find from seed 0. When the scenarios change, it only takes
/// longer; `--nocapture` prints the new seeds.
const FIRST_SEEDS: &[(&str, u64)] = &[
    ("AnyValueInPhaseOne", 165),
    ("BallotReusedAfterRestart", 31),
    ("CarelessManifest", 81),
    ("CarelessQuarantine", 35),
    ("NoPromiseCheck", 113),
    ("ProposalsAfterConfiguration", 227),
    ("QuarantinedServesSnapshots", 71),
    ("ReadIndexWithoutQuorum", 1_121),
    ("ReadWithoutRound", 46),
];

/// Tries seeds until a planted bug shows.
#[track_caller]
fn check_planted(name: &str, scale: Scale, attempt: impl Fn(u64, RunOptions) -> Result<RunReport, RunFailure>) {
    let began = Instant::now();
    let options = RunOptions { scale, ..options(MachineKind::StandIn) };
    let first = FIRST_SEEDS.iter().find(|(bug, _)| *bug == name).map_or(0, |(_, seed)| *seed);
    let found = (first..first + SEEDS_MAX).find_map(|seed| {
        let failure = attempt(seed, options).err()?;
        // The planted bug is found only if the same seed passes without it.
        run(seed, options).is_ok().then_some((seed, failure))
    });
    let Some((seed, failure)) = found else { panic!("{name} is not found in {SEEDS_MAX} seeds") };
    let violation: String = failure.violation.lines().next().unwrap_or_default().chars().take(120).collect();
    println!("{name}: seed {seed}, {} events, {:.1?}: {violation}", failure.events, began.elapsed());
}

#[test]
fn planted_bugs_of_the_driver_are_found() {
    for &planted in Mutant::DRIVER {
        let scale = match planted {
            // Files are dropped after a few seconds, and most short runs end before that.
            Mutant::UploadDeletedEarly => Scale::Files,
            Mutant::ExecutionWaitsForReaders => Scale::Readers,
            Mutant::VoidByMajority => Scale::Poison,
            Mutant::SqliteUpgradeUnverified | Mutant::InactiveVersionOutvotes => Scale::Releases,
            _ => Scale::Short,
        };
        check_planted(&format!("{planted:?}"), scale, |seed, options| {
            let _mutant = planted.enable();
            run(seed, options)
        });
    }
}

#[test]
fn planted_bugs_are_found() {
    for &planted in Mutant::PAXOS {
        check_planted(&format!("{planted:?}"), Scale::Short, |seed, options| {
            let _mutant = planted.enable();
            run(seed, options)
        });
    }
}

#[test]
fn planted_bugs_of_the_simulated_replicas_are_found() {
    for planted in sim::SimBug::ALL {
        // Short runs end before a hanging disk could cost a file.
        let scale = if planted == sim::SimBug::CarelessSweep { Scale::Files } else { Scale::Short };
        check_planted(&format!("{planted:?}"), scale, |seed, options| {
            run(seed, RunOptions { planted: Some(planted), ..options })
        });
    }
}

/// The engine breaks a rule in a whole process, so this test runs another one in a process of its own.
#[test]
fn planted_bugs_of_the_engine_are_found() {
    let all = [
        Mutant::ResultsNotCompared,
        Mutant::ReadsNotReplayed,
        Mutant::SerialsIgnored,
        Mutant::WatermarkPassesDeferred,
        Mutant::DeferredNotAwaited,
        Mutant::OpenTransactionNotAwaited,
    ];
    for planted in all {
        let mut process = Command::new(std::env::current_exe().expect("the path of this program"));
        process.args(["--exact", "fixed_seeds_with_the_engine"]).env(mutants::ENV_VAR, format!("{planted:?}"));
        let output = process.env("RUST_BACKTRACE", "0").output().expect("this program starts");
        let said = String::from_utf8_lossy(&output.stdout);
        let found = said.lines().find(|line| line.starts_with("seed "));
        let found = found.unwrap_or_else(|| panic!("{planted:?} is not found: {said}"));
        println!("{planted:?}: {}", found.chars().take(120).collect::<String>());
    }
}
