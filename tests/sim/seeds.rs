//! Simulator tests: fixed seeds, regression seeds, and mutants that must be caught. `cargo run --release --bin sim`
//! explores new seeds. `D3B_EFFORT` raises the number of fixed ones.

use std::ops::Range;
use std::process::Command;
use std::time::Instant;

use d3b::effort;
use d3b::mutants::{self, Mutant};
use d3b_sim::scenario::Scale;
use d3b_sim::{self as sim, MachineKind, RunFailure, RunOptions, RunReport, run};

/// Maximum number of seeds to try per mutant.
const SEEDS_MAX: u64 = 3_000;

fn options(engine: MachineKind) -> RunOptions {
    RunOptions { engine, scale: Scale::Short, record_trace: false, mutant: None }
}

#[track_caller]
fn check(options: RunOptions, seeds: Range<u64>) {
    let mut completed = 0;
    let mut chosen = 0;
    let mut committed = 0;
    let mut conflicts = 0;
    let mut compared = 0;
    for seed in seeds {
        let report = run(seed, options).unwrap_or_else(|failure| panic!("{failure}"));
        compared += report.copies_compared;
        completed += report.completed;
        chosen += report.chosen;
        committed += report.committed;
        conflicts += report.conflicts;
    }
    println!(
        "{chosen} slots chosen, {completed} operations completed, {committed} transactions committed, \
         {conflicts} conflicts"
    );
    assert!(compared > 100 || options.engine != MachineKind::Real, "only {compared} shape comparisons");
    assert!(completed > 0, "no client operation completed");
    assert!(committed > 0 && conflicts > 0, "expected commits and conflicts, got {committed} and {conflicts}");
}

#[test]
fn fixed_seeds_with_fake() {
    check(options(MachineKind::Fake), 0..effort::count(50, 250));
}

#[test]
fn fixed_seeds_with_engine() {
    check(options(MachineKind::Real), 0..effort::count(15, 60));
}

#[test]
fn fixed_seeds_with_files_and_hanging_disks() {
    check(RunOptions { scale: Scale::Files, ..options(MachineKind::Fake) }, 0..effort::count(8, 40));
}

#[test]
fn fixed_seeds_with_read_replicas() {
    check(RunOptions { scale: Scale::Readers, ..options(MachineKind::Fake) }, 0..effort::count(30, 60));
}

#[test]
fn fixed_seeds_with_transactions() {
    let mut covered = Vec::new();
    for (engine, seeds) in [(MachineKind::Fake, 0..120), (MachineKind::Real, 0..3)] {
        let options = RunOptions { scale: Scale::Transactions, ..options(engine) };
        let reports = seeds.map(|seed| run(seed, options).unwrap_or_else(|failure| panic!("{engine:?}: {failure}")));
        let runs: Vec<_> = reports.map(|report| report.transactions).collect();
        let is_covered = runs.iter().any(|it| it.leased > 0 && it.reservations > 0 && it.busy > 0);
        assert!(is_covered, "{engine:?}: {runs:?}");
        covered.extend(runs);
    }
    assert!(covered.iter().any(|it| it.handed_over > 0), "no lock outlasted a leadership transfer");
    assert!(covered.iter().any(|it| it.renewed > 0), "no commit depended on a renewal");
    assert!(covered.iter().any(|it| it.predicate_locks > 0 && it.priorities > 0), "{covered:?}");
    assert!(covered.iter().any(|it| it.failed > 0 && it.reopened > 0), "{covered:?}");
}

#[test]
fn fixed_seeds_with_cancellations() {
    let options = RunOptions { scale: Scale::Cancellations, ..options(MachineKind::Fake) };
    let reports = (0..effort::count(30, 200)).map(|seed| run(seed, options).unwrap_or_else(|it| panic!("{it}")));
    let voided: usize = reports.map(|report| report.voided).sum();
    assert!(voided > 30, "only {voided} writes were cancelled");
}

#[test]
fn fixed_seeds_with_tenants() {
    let options = RunOptions { scale: Scale::Tenants, ..options(MachineKind::Real) };
    let run = |seed| run(seed, options).unwrap_or_else(|failure| panic!("{failure}"));
    let reports: Vec<_> = (0..effort::count(20, 60)).map(run).collect();
    let runs: Vec<_> = reports.iter().map(|report| report.tenants).collect();
    println!("{runs:?}");
    let is_covered = |it: &sim::TenantCoverage| {
        ![it.inserted, it.over_quota, it.renamed, it.branched, it.rolled_back, it.resent_to_successor, it.outlived]
            .contains(&0)
    };
    assert!(runs.iter().any(|it| it.replaced > 0 && it.resent_to_successor > 0), "no run replaced a tenant");
    let covered = reports.iter().find(|report| is_covered(&report.tenants)).expect("no run reached every case");
    assert_eq!(*covered, run(covered.seed), "the run is not deterministic");
}

#[test]
fn fixed_seeds_with_fresh_disks() {
    for (engine, seeds) in [(MachineKind::Fake, 0..effort::count(15, 60)), (MachineKind::Real, 0..2)] {
        let options = RunOptions { scale: Scale::Disks, ..options(engine) };
        let reports = seeds.map(|seed| run(seed, options).unwrap_or_else(|failure| panic!("{engine:?}: {failure}")));
        let replaced: usize = reports.map(|report| report.removed).sum();
        println!("{engine:?}: {replaced} members removed");
        assert!(replaced > 0, "no member was replaced");
    }
}

#[test]
fn fixed_seeds_with_sqlite_upgrades() {
    for (engine, seeds) in [(MachineKind::Fake, 0..effort::count(15, 60)), (MachineKind::Real, 0..effort::count(2, 6))]
    {
        let options = RunOptions { scale: Scale::Releases, ..options(engine) };
        let mut switches = 0;
        let mut copies = 0;
        for seed in seeds {
            let report = run(seed, options).unwrap_or_else(|failure| panic!("{engine:?}: {failure}"));
            switches += report.switches;
            copies += report.repaired + report.rebuilt;
        }
        println!("{engine:?}: {switches} switches, {copies} copies");
        assert!(switches > 0 && copies > 0, "the runs exercised no version switch or no repair");
    }
}

#[test]
fn fixed_seeds_with_backups() {
    let run = |seed| sim::backups::run(seed, false).unwrap_or_else(|failure| panic!("{failure}"));
    let restores: usize = (0..effort::count(60, 600)).map(|seed| run(seed).completed).sum();
    assert!(restores > 1_000, "only {restores} restores succeeded");
    (0..3).for_each(|seed| assert_eq!(run(seed), run(seed)));
}

#[test]
fn catches_backup_mutants() {
    for (bug, expected) in [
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
        let found = failures.find(|it| it.violation.contains(expected) && run(it.seed, None).is_ok());
        println!("{bug:?}: {}", found.unwrap_or_else(|| panic!("mutant {bug:?} was not caught")));
    }
}

#[test]
fn runs_are_deterministic() {
    for seed in 0..effort::count(2, 10) {
        for engine in [MachineKind::Fake, MachineKind::Real] {
            let once = run(seed, options(engine)).expect("fixed seed failed");
            let restart = run(seed, options(engine)).expect("fixed seed failed");
            assert_eq!(once, restart, "seed {seed}");
        }
    }
    let digest = |seed| run(seed, options(MachineKind::Fake)).expect("fixed seed failed").digest;
    assert_ne!(digest(1), digest(2));
}

/// Seeds that once found a bug, with their scale and a description. A seed produces a different run whenever the
/// scenarios change, so each bug also has a dedicated test next to its fix.
const REGRESSIONS: &[(u64, Scale, &str)] = &[
    (149, Scale::Short, "a file was collected while the entry referring to it waited on a hung log"),
    (1_798_409_958_892_588_755, Scale::Readers, "quarantined voters asked only each other for a snapshot"),
    (1_798_399_049_413_333_027, Scale::Readers, "the only active voter was too far behind to rebuild the others"),
    (1_798_414_937_001_582_779, Scale::Long, "a stale disk granted a pre-vote to a candidate from a newer epoch"),
    (1_799_412_431_232_295_532, Scale::Short, "the simulator waited for a file that only a partitioned replica had"),
    (293, Scale::Files, "the checker mistook a file overwritten elsewhere for a lost one"),
    (2_965, Scale::Short, "a disk still hung after it was repaired"),
    (23, Scale::Short, "a learner counted toward the majority that stores a file"),
    (11, Scale::Short, "a removed learner never learned of its removal"),
    (1_359, Scale::Short, "a lost snapshot request caused a 30-second delay"),
    (4_331, Scale::Short, "files were lost when a replica was replaced"),
    (1_151, Scale::Short, "quarantined replicas requested snapshots from each other in a busy loop"),
    (1_551, Scale::Short, "a replica repeatedly fetched a snapshot older than the start of its log"),
    (2_076, Scale::Short, "a replica served a snapshot although it was quarantined while taking it"),
    (1_903, Scale::Short, "an earlier snapshot request without a response blocked a rebuild"),
    (20_004, Scale::Short, "a snapshot request that no replica could serve blocked a rebuild"),
    (
        1_795_534_090_224_552_263,
        Scale::Short,
        "the simulator counted several concurrent fetches of corrupt snapshots as one",
    ),
    (
        1_795_535_480_722_904_922,
        Scale::Short,
        "a quarantined replica compacted its log past the snapshot it was fetching",
    ),
    (
        1_795_547_319_604_771_494,
        Scale::Short,
        "a restarted replica did not wait for its files, which were lost with the member it replaced",
    ),
    (1_795_547_319_604_777_298, Scale::Short, "a new member had no peer that could notify it of its addition"),
    (1_795_547_319_604_779_933, Scale::Short, "a replica collected a file while waiting for a snapshot"),
    (
        1_795_547_319_604_786_791,
        Scale::Short,
        "a corrupt record on the leader permanently blocked snapshots for the others",
    ),
    (1_795_549_418_092_854_497, Scale::Short, "a removed replica did not report its removal after a restart"),
    (1_795_551_238_309_417_882, Scale::Short, "a replica served a snapshot of the data it was about to be rebuilt for"),
    (1_795_551_238_309_437_660, Scale::Short, "a replica requested its rebuild snapshot only from a removed replica"),
    (
        1_795_552_279_537_090_038,
        Scale::Short,
        "a replica requested its rebuild snapshot only from a removed replica that had gossiped earlier",
    ),
    (1_795_555_340_484_362_799, Scale::Short, "every late Nack made the leader resend everything"),
    (
        1_798_168_234_540_456_140,
        Scale::Releases,
        "the last replica on the old SQLite version accepted a snapshot from the new one",
    ),
    (
        1_798_168_234_540_456_068,
        Scale::Releases,
        "logs were compacted past the snapshot that the only witness could serve",
    ),
    (1_798_169_234_702_117_175, Scale::Releases, "a witness served clients while fetching an unverified snapshot"),
    (1_798_169_234_702_117_777, Scale::Releases, "the witnesses were behind the start of an unverified leader's log"),
    (5_313, Scale::Short, "the linearizability checker did not terminate"),
    (
        1_797_520_070_222_056_667,
        Scale::Short,
        "a replica that lost its disk still counted as storing a file until the offer expired",
    ),
    (1_797_520_070_222_053_781, Scale::Short, "a replica forgot that the cluster had grown and became leader alone"),
    (
        1_798_236_616_066_638_003,
        Scale::Readers,
        "the only voter was quarantined and did not request a snapshot from a read replica",
    ),
    (
        1_798_416_377_176_143_498,
        Scale::Readers,
        "the only voter could not apply an entry, and the operator never started a read replica that had applied it",
    ),
    (
        1_799_170_274_478_349_210,
        Scale::Readers,
        "quarantined voters refused the snapshot of the only up-to-date member",
    ),
    (1_799_123_089_747_379_076, Scale::Long, "the checker did not expect a void to quarantine a starting replica"),
];

#[test]
fn regression_seeds() {
    for (seed, scale, what) in REGRESSIONS {
        if let Err(failure) = run(*seed, RunOptions { scale: *scale, ..options(MachineKind::Fake) }) {
            panic!("regression ({what}): {failure}");
        }
    }
}

/// The checker believed a corrupted replica that a write had exceeded its budget.
#[test]
fn regression_seed_with_engine() {
    run(1_799_550_431_892_541_136, options(MachineKind::Real)).unwrap_or_else(|failure| panic!("{failure}"));
}

/// Starting seeds for mutants that are slow to catch from seed 0. Outdated values only make the search slower;
/// `--nocapture` prints the current ones.
const FIRST_SEEDS: &[(&str, u64)] = &[
    ("AnyValueInPhaseOne", 518),
    ("ApplyBeyondDurableUpto", 94),
    ("BallotReusedAfterRestart", 536),
    ("CarelessManifest", 312),
    ("CarelessQuarantine", 96),
    ("CommitRepeated", 190),
    ("CopyAnnouncesOwnConfiguration", 48),
    ("CopySpeaksForOriginal", 875),
    ("ExecutionUpgradeByMajority", 16),
    ("ExecutionWaitsForReaders", 37),
    ("InactiveVersionOutvotes", 1_639),
    ("NoPromiseCheck", 413),
    ("OldDiskVotes", 84),
    ("ProposalsAfterConfiguration", 978),
    ("QuarantinedServesReads", 24),
    ("QuarantinedServesSnapshots", 677),
    ("ReadBeforeBarrier", 62),
    ("ReadIndexWithoutQuorum", 4_182),
    ("ReadWithoutRound", 113),
    ("VoidByMajority", 72),
];

/// Tries seeds until the mutant is caught.
#[track_caller]
fn check_mutant(name: &str, scale: Scale, attempt: impl Fn(u64, RunOptions) -> Result<RunReport, RunFailure>) {
    let started = Instant::now();
    let options = RunOptions { scale, ..options(MachineKind::Fake) };
    let first = FIRST_SEEDS.iter().find(|(bug, _)| *bug == name).map_or(0, |(_, seed)| *seed);
    let found = (first..first + SEEDS_MAX).find_map(|seed| {
        let failure = attempt(seed, options).err()?;
        // The failure only counts if the same seed passes without the mutant.
        run(seed, options).is_ok().then_some((seed, failure))
    });
    let Some((seed, failure)) = found else { panic!("mutant {name} was not caught in {SEEDS_MAX} seeds") };
    let violation: String = failure.violation.lines().next().unwrap_or_default().chars().take(120).collect();
    println!("{name}: seed {seed}, {} events, {:.1?}: {violation}", failure.events, started.elapsed());
}

#[test]
fn catches_driver_mutants() {
    for &mutant in Mutant::DRIVER {
        let scale = match mutant {
            // Files are collected after a few seconds, which is longer than most short runs.
            Mutant::UploadDeletedEarly => Scale::Files,
            Mutant::ExecutionWaitsForReaders | Mutant::CopyAnnouncesOwnConfiguration => Scale::Readers,
            Mutant::VoidByMajority => Scale::Poison,
            Mutant::CancelledByMajority => Scale::Cancellations,
            Mutant::WriteLockNeverExpires => Scale::Transactions,
            // See `catches_transaction_mutants`.
            Mutant::WriteLockGrantedTwice
            | Mutant::GrantOmitsProposals
            | Mutant::LocksNotHandedOver
            | Mutant::BusyWhileInDoubt => continue,
            Mutant::SqliteUpgradeUnverified | Mutant::InactiveVersionOutvotes => Scale::Releases,
            _ => Scale::Short,
        };
        check_mutant(&format!("{mutant:?}"), scale, |seed, options| {
            let _mutant = mutant.enable();
            run(seed, options)
        });
    }
}

/// Each mutant must violate the invariant that its rule protects. The seeds are only where the search starts.
#[test]
fn catches_transaction_mutants() {
    let options = RunOptions { scale: Scale::Transactions, ..options(MachineKind::Fake) };
    for (mutant, first, expected) in [
        (Mutant::WriteLockGrantedTwice, 0, "while its lease held"),
        (Mutant::GrantOmitsProposals, 1, "while its lease held"),
        (Mutant::LocksNotHandedOver, 0, "while its lease held"),
        (Mutant::SnapshotWithoutReadIndex, 22, "not strictly serializable"),
        (Mutant::LockHolderKeepsSnapshot, 0, "while its lease held"),
        (Mutant::RollbackIgnoresCommit, 9, "(Refused) took effect 1 times"),
        (Mutant::RefusedCommitIsFinal, 0, "(Refused) took effect 1 times"),
        (Mutant::RowidReservedTwice, 0, "reserved twice"),
        (Mutant::PinnedRowidOverwrites, 2, "(Acknowledged) took effect 0 times"),
        (Mutant::BusyWhileInDoubt, 64, "(Refused) took effect 1 times"),
    ] {
        let mutated = |seed| {
            let _mutant = mutant.enable();
            run(seed, options).err()
        };
        let mut failures = (first..first + SEEDS_MAX).filter_map(mutated);
        let found = failures.find(|it| it.violation.contains(expected) && run(it.seed, options).is_ok());
        let found = found.unwrap_or_else(|| panic!("mutant {mutant:?} was not caught"));
        println!("{mutant:?}: {:.160}", found.to_string());
    }
}

/// Each mutant must violate the invariant that its rule protects. The seeds are only where the search starts.
#[test]
fn catches_identity_mutants() {
    let cases = [
        (Mutant::JoinReusesId, 15, "given to two disks"),
        (Mutant::JoinIgnoresLiveMember, 2, "admitted a disk"),
        (Mutant::LiveMemberReplaced, 11, "removed a member that responds"),
        (Mutant::ResetCountsAsSilence, 15, "removed a member that responds"),
        (Mutant::SilentFromStart, 3, "that responds"),
        (Mutant::ReplacedBeforeCatchUp, 2, "ends before slot"),
        (Mutant::ReplacedWithoutFiles, 2, "is missing file"),
        (Mutant::StaleFileCount, 107, "is missing file"),
        (Mutant::PromotedBeforeRemoval, 2, "two voters have the address"),
        (Mutant::LostLearnerKept, 11, "one member per address"),
        (Mutant::BootstrapIgnoresSilence, 0, "second cluster"),
        (Mutant::BootstrapByMajority, 0, "second cluster"),
    ];
    assert_eq!(cases.map(|(mutant, ..)| mutant), Mutant::IDENTITY);
    let options = RunOptions { scale: Scale::Disks, ..options(MachineKind::Fake) };
    for (mutant, first, expected) in cases {
        let mutated = |seed| {
            let _mutant = mutant.enable();
            run(seed, options).err()
        };
        let mut failures = (first..first + SEEDS_MAX).filter_map(mutated);
        let found = failures.find(|it| it.violation.contains(expected) && run(it.seed, options).is_ok());
        println!(
            "{mutant:?}: {:.160}",
            found.unwrap_or_else(|| panic!("mutant {mutant:?} was not caught")).to_string()
        );
    }
}

#[test]
fn catches_paxos_mutants() {
    // That one needs a leader change within a void, which is rare here. A golden scene of the core catches it.
    for &mutant in Mutant::PAXOS.iter().filter(|mutant| **mutant != Mutant::BallotKeptWithoutBarrier) {
        check_mutant(&format!("{mutant:?}"), Scale::Short, |seed, options| {
            let _mutant = mutant.enable();
            run(seed, options)
        });
    }
}

#[test]
fn catches_simulated_replica_mutants() {
    for mutant in sim::SimMutant::ALL {
        // Short runs end before a hanging disk can cause a file to be lost.
        let scale = if mutant == sim::SimMutant::CarelessSweep { Scale::Files } else { Scale::Short };
        check_mutant(&format!("{mutant:?}"), scale, |seed, options| {
            run(seed, RunOptions { mutant: Some(mutant), ..options })
        });
    }
}

/// Runs a seed on the engine with a mutant, and returns the violation. Engine mutants are process-wide, so this uses a
/// subprocess.
fn run_with_engine_mutant(mutant: Mutant, scale: Scale, seed: u64) -> Option<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(["--machine", "engine", "--scale", &format!("{scale:?}").to_lowercase(), "--seed", &seed.to_string()])
        .env(mutants::ENV_VAR, format!("{mutant:?}"))
        .env("RUST_BACKTRACE", "0")
        .output()
        .expect("failed to run the simulator");
    if output.status.success() {
        return None;
    }
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    // An assertion of the engine, or of the simulator about it, may fail before a checker does.
    let assertions = ["panicked at d3bd/engine/", "a read would block forever"];
    let found = text.lines().find(|line| line.starts_with("seed ") || assertions.iter().any(|it| line.contains(it)));
    Some(found.unwrap_or_else(|| panic!("{mutant:?}, seed {seed}: unexpected failure: {text}")).to_owned())
}

/// The seeds are only where the search starts.
#[test]
fn catches_engine_mutants() {
    for (mutant, scale, first) in [
        (Mutant::ResultsNotCompared, Scale::Short, 3),
        (Mutant::ReadsNotReplayed, Scale::Short, 3),
        (Mutant::SerialsIgnored, Scale::Short, 11),
        (Mutant::WatermarkPassesDeferred, Scale::Short, 67),
        (Mutant::DeferredNotAwaited, Scale::Short, 0),
        (Mutant::OpenTransactionNotAwaited, Scale::Short, 0),
        (Mutant::NamesResolvedAsOfNow, Scale::Tenants, 35),
        (Mutant::KeysLostOnReplace, Scale::Tenants, 2),
        (Mutant::BoundWriteFollowsName, Scale::Tenants, 15),
    ] {
        let found = (first..first + 60).find_map(|seed| Some((seed, run_with_engine_mutant(mutant, scale, seed)?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("mutant {mutant:?} was not caught"));
        println!("{mutant:?}: seed {seed}: {violation:.120}");
        if let Err(failure) = run(seed, RunOptions { scale, ..options(MachineKind::Real) }) {
            panic!("the seed also fails without {mutant:?}: {failure}");
        }
    }
}
