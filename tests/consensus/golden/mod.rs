//! Golden traces that document the protocol by example.
//!
//! Each file in `scenes/` starts with a comment that explains what it demonstrates, followed by commands and the trace
//! each one produces. The test runs the commands against the production core, with in-memory disks and a scripted
//! network, and compares the traces.
//!
//! `D3B_BLESS=1 cargo test --test consensus golden` updates the traces; review `git diff` to see how the protocol
//! changed. A scene's `expect` commands must hold either way.

mod expect;
mod format;
mod page;
mod player;
mod script;

use std::path::{Path, PathBuf};

use page::{ScenePage, first_difference};
use player::ScenePlayer;

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/scenes")
}

/// Plays a scene and compares the result with its file, or updates the file if `D3B_BLESS` is set.
#[track_caller]
fn check(name: &str) {
    let path = directory().join(format!("{name}.scene"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let page = ScenePage::parse(&text);
    assert!(page.has_header(), "{name}: a scene must start with an explanatory comment");
    let mut player = ScenePlayer::new();
    let mut expectations = 0;
    let played = page.play(|line| {
        let command = script::parse(line)?;
        expectations += usize::from(command.is_expectation());
        player.run(command)
    });
    let played = played.unwrap_or_else(|fault| panic!("{name}, line {}: {}", fault.line, fault.text));
    assert!(expectations > 0, "{name}: a scene must contain at least one `expect`");
    if played == text {
        return;
    }
    if std::env::var_os("D3B_BLESS").is_some() {
        std::fs::write(&path, played).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        return;
    }
    panic!(
        "{name} differs from its golden file (- expected, + actual) at {}\n\
         To see all differences: D3B_BLESS=1 cargo test --test consensus golden, then git diff.",
        first_difference(&text, &played)
    );
}

macro_rules! scenes {
    ($($test:ident: $name:literal,)*) => {
        $(
            #[test]
            fn $test() {
                check($name);
            }
        )*

        const SCENES: &[&str] = &[$($name),*];
    };
}

scenes! {
    clean_write: "01-clean-write",
    lost_leader: "02-lost-leader",
    duelling_candidates: "03-duelling-candidates",
    partitioned_leaders_reads: "04-partitioned-leaders-reads",
    gap_filled: "05-gap-filled",
    late_accept: "06-late-accept",
    catch_up: "07-catch-up",
    transfer: "08-transfer",
    read_before_the_barrier: "09-read-before-the-barrier",
    forgotten_commit: "10-forgotten-commit",
    leftover_overwritten: "11-leftover-overwritten",
    check_quorum: "12-check-quorum",
    pre_vote: "13-pre-vote",
    lost_disk: "14-lost-disk",
    slow_disk: "15-slow-disk",
    majority_at_one_ballot: "16-majority-at-one-ballot",
    promise_binds_at_once: "17-promise-binds-at-once",
    replica_joins: "18-a-replica-joins",
    after_a_configuration: "19-after-a-configuration",
    removed_replica: "20-a-removed-replica",
    candidate_of_an_old_configuration: "21-a-candidate-of-an-old-configuration",
    behind_a_cut_log: "22-behind-a-cut-log",
    void: "23-a-void",
    void_found_in_phase_1: "24-a-void-found-in-phase-1",
    slow_transfer: "25-a-slow-transfer",
}

/// The oracle must object. The scene's own expectations are skipped.
#[test]
fn scene_catches_a_ballot_that_is_kept_without_a_barrier() {
    let _mutant = d3b::mutants::Mutant::BallotKeptWithoutBarrier.enable();
    let text = std::fs::read_to_string(directory().join("24-a-void-found-in-phase-1.scene")).unwrap();
    let mut player = ScenePlayer::new();
    let commands = text.lines().filter_map(|line| line.strip_prefix("> ")).map(|line| script::parse(line).unwrap());
    let fault = commands.filter(|command| !command.is_expectation()).find_map(|command| player.run(command).err());
    let fault = fault.expect("the mutant was not caught");
    assert!(fault.contains("differs from the chosen value"), "{fault}");
}

#[test]
fn every_scene_file_has_a_test() {
    let entries = std::fs::read_dir(directory()).expect("failed to list scenes");
    let mut names: Vec<String> = entries
        .map(|entry| entry.expect("failed to read directory entry").file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    let expected: Vec<String> = SCENES.iter().map(|name| format!("{name}.scene")).collect();
    assert_eq!(names, expected);
}
