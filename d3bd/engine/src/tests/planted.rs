//! Shows that the tests can fail: a test finds each planted bug.
//!
//! A planted bug is active in a whole process. So this test starts its own program again for each bug, with the test
//! that must find it. With `D3B_MUTANTS_ALL` it prints which other tests find the bug too, and how fast.

use std::env;
use std::process::Command as Process;
use std::time::Instant;

use d3b::mutants::{ENV_VAR, Mutant};

/// The fastest test that finds a bug.
fn finder(planted: Mutant) -> &'static str {
    match planted {
        Mutant::AppliedSlotOutsideTransaction | Mutant::KeysOutsideTransaction => "tests::crash::a_crash_at_any_write",
        Mutant::KeysExpireByWallClock => "tests::keys::a_repeated_request_gives_the_stored_answer",
        Mutant::WallClockInSql => "tests::sameness::the_order_of_the_schema_in_memory_does_not_matter",
        Mutant::WallClockSeedsRng => "tests::generated::generated_logs",
        Mutant::ConnectionStateKept => "tests::operations::sql_cannot_see_other_operations",
        Mutant::SchemaKeptInMemory => "tests::sameness::the_order_of_the_schema_in_memory_does_not_matter",
        Mutant::KeysLostOnReplace => "tests::keys::a_database_that_replaces_another_inherits_its_keys",
        Mutant::CreatedRowsOutsideChain => "tests::sameness::the_rows_of_create_table_as_are_in_the_fingerprint",
        Mutant::ModulesKeptInMemory => "tests::sameness::settings_of_full_text_search_in_memory_do_not_matter",
        Mutant::VirtualTablesFlushLate => "tests::sameness::buffers_of_full_text_search_are_in_the_fingerprint",
        Mutant::RolledBackBatchNotReplayed => "tests::operations::an_operation_that_ends_the_transaction_fails_alone",
        Mutant::DeferredKeysUnchecked => {
            "tests::operations::deferred_foreign_keys_are_checked_at_the_end_of_each_operation"
        }
        Mutant::NamesResolvedAsOfNow => "tests::crash::databases_may_be_ahead_of_the_catalogue_and_behind_it",
        Mutant::PreviousProcessAssumedSynced => {
            "tests::crash::the_mark_does_not_pass_unsynced_entries_of_an_earlier_process"
        }
        Mutant::StepCounterNotReset => "tests::hostile::a_cached_statement_counts_its_steps_from_zero",
        Mutant::MaxRowidAllowed => "tests::operations::a_full_sequence_is_an_outcome",
        Mutant::DroppedFilesRemovedUnderSnapshot
        | Mutant::StaleWatermarkInSnapshot
        | Mutant::CopyChangesSchemaVersion => "tests::snapshot::a_replica_from_a_snapshot_comes_to_the_same_state",
        Mutant::WatermarkPassesJob => "tests::slow::a_crash_during_a_long_operation_loses_nothing_and_doubles_nothing",
        Mutant::PendingChangeOvertaken | Mutant::ReplacedBeforeItsEntries => {
            "tests::slow::a_busy_database_is_dropped_and_replaced"
        }
        Mutant::ResultsNotCompared | Mutant::ReadsNotReplayed => {
            "tests::transactions::only_what_the_client_saw_can_conflict"
        }
        Mutant::SerialsIgnored => "tests::serials::a_repeated_write_without_a_key_is_executed_once",
        Mutant::SerialsRecheckedOnReplay => {
            "tests::slow::a_write_without_a_key_that_was_under_way_is_executed_after_a_crash"
        }
        Mutant::StaleSerialsInSnapshot => {
            "tests::snapshot::a_write_that_was_repeated_during_a_snapshot_is_executed_once"
        }
        Mutant::DeferredNotAwaited => "tests::order::readers_see_what_they_are_told",
        Mutant::OpenTransactionNotAwaited => "tests::put_off::a_read_waits_for_the_commit",
        Mutant::WatermarkPassesDeferred => "tests::put_off::a_crash_loses_nothing",
        Mutant::OldCopyAccepted => "tests::repair::a_copy_takes_the_place_of_a_damaged_database_while_entries_wait",
        Mutant::ShapePartsReadAtLatest => "tests::shapes::a_copy_in_parts_is_of_one_slot",
        Mutant::RejectionsNotStored => "tests::keys::a_refusal_is_stored_as_well",
        _ => panic!("no test is assigned to {planted:?}"),
    }
}

/// All groups of tests, for `D3B_MUTANTS_ALL`.
const LAYERS: &[&str] = &[
    "tests::slow",
    "tests::crash",
    "tests::keys",
    "tests::sameness",
    "tests::operations",
    "tests::catalogue",
    "tests::put_off",
    "tests::hostile",
    "tests::snapshot",
    "tests::generated",
];

/// Runs tests in a process with a bug. Describes the failure; `None` if they pass.
fn run(planted: Mutant, tests: &str) -> Option<String> {
    let began = Instant::now();
    let output = Process::new(env::current_exe().unwrap())
        .args([tests, "--test-threads=1"])
        .env(ENV_VAR, format!("{planted:?}"))
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    if output.status.success() {
        return None;
    }
    let stdout = String::from_utf8_lossy(&output.stdout);
    let failed: Vec<&str> = stdout.lines().filter_map(|line| line.strip_prefix("    tests::")).collect();
    let seed = stdout.lines().find(|line| line.starts_with("seed ")).and_then(|line| line.split(';').next());
    let slot = stdout.lines().find_map(|line| line.split_once("slot ").map(|(_, rest)| rest));
    let slot = slot.and_then(|rest| rest.split([':', ' ']).next()).unwrap_or("?");
    let where_found = seed.map_or_else(|| failed.join(", "), |seed| format!("{seed}, slot {slot}"));
    Some(format!("{where_found} ({:.1?})", began.elapsed()))
}

#[test]
fn every_planted_bug_is_found() {
    if env::var_os(ENV_VAR).is_some() {
        return;
    }
    let all = env::var_os("D3B_MUTANTS_ALL").is_some();
    let mut missed = Vec::new();
    for planted in Mutant::ENGINE {
        match run(*planted, finder(*planted)) {
            Some(found) => println!("{planted:?}: {found}"),
            None => missed.push(*planted),
        }
        for layer in LAYERS.iter().filter(|_| all) {
            let found = run(*planted, layer);
            println!("    {layer}: {}", found.unwrap_or_else(|| "not found".to_owned()));
        }
    }
    assert!(missed.is_empty(), "nothing has found {missed:?}");
}
