//! Mutation tests: each engine mutant must be caught by some test.
//!
//! A mutant is enabled for a whole process, so this test re-executes its own binary for each one. With
//! `D3B_EFFORT=100`, it also reports which other tests catch each mutant, and how quickly.

use std::env;
use std::process::Command as Process;
use std::time::Instant;

use d3b::effort;
use d3b::mutants::{ENV_VAR, Mutant};

/// The fastest test that catches a mutant.
fn finder(mutant: Mutant) -> &'static str {
    match mutant {
        Mutant::AppliedSlotOutsideTransaction | Mutant::KeysOutsideTransaction => {
            "tests::crash::recovers_from_crash_at_any_write"
        }
        Mutant::KeysExpireByWallClock => "tests::keys::retry_returns_stored_result",
        Mutant::WallClockInSql => "tests::process_state::in_memory_schema_order_does_not_affect_results",
        Mutant::WallClockSeedsRng => "tests::generated::generated_logs",
        Mutant::ConnectionStateKept => "tests::operations::sql_cannot_see_other_operations",
        Mutant::SchemaKeptInMemory => "tests::process_state::in_memory_schema_order_does_not_affect_results",
        Mutant::KeysLostOnReplace => "tests::keys::replacement_inherits_keys",
        Mutant::BoundWriteFollowsName => "tests::renames::bound_batch_never_reaches_a_later_database_with_its_name",
        Mutant::CreatedRowsOutsideChain => "tests::process_state::fingerprint_covers_create_table_as_rows",
        Mutant::ModulesKeptInMemory => "tests::process_state::stale_fts_bindings_do_not_affect_results",
        Mutant::VirtualTablesNotFlushed => "tests::process_state::fingerprint_covers_fts_buffers",
        Mutant::RolledBackBatchNotReplayed => "tests::operations::transaction_rollback_fails_only_its_operation",
        Mutant::DeferredKeysUnchecked => {
            "tests::operations::deferred_foreign_keys_are_checked_at_the_end_of_each_operation"
        }
        Mutant::NamesResolvedAsOfNow => "tests::crash::recovers_with_databases_ahead_of_or_behind_catalogue",
        Mutant::PreviousProcessAssumedSynced => {
            "tests::crash::durable_mark_waits_for_unsynced_entries_of_earlier_process"
        }
        Mutant::StepCounterNotReset => "tests::hostile::cached_statement_counts_steps_from_zero",
        Mutant::MaxRowidAllowed => "tests::operations::rejects_autoincrement_reaching_max_rowid",
        Mutant::DroppedFilesRemovedUnderSnapshot | Mutant::StaleWatermarkInSnapshot => {
            "tests::snapshot::replica_from_snapshot_converges"
        }
        Mutant::WatermarkPassesJob => "tests::slow::slow_operation_is_applied_exactly_once_across_crash",
        Mutant::PendingChangeOvertaken | Mutant::ReplacedBeforeItsEntries => {
            "tests::slow::drops_and_replaces_busy_database"
        }
        Mutant::ResultsNotCompared | Mutant::ReadsNotReplayed => {
            "tests::transactions::only_observed_results_can_conflict"
        }
        Mutant::SerialsIgnored => "tests::serials::retried_keyless_write_is_executed_once",
        Mutant::SerialsRecheckedOnReplay => "tests::slow::in_flight_keyless_write_is_executed_after_crash",
        Mutant::StaleSerialsInSnapshot => "tests::snapshot::write_retried_during_snapshot_is_executed_once",
        Mutant::DeferredNotAwaited => "tests::order::readers_see_at_least_the_published_slot",
        Mutant::OpenTransactionNotAwaited => "tests::deferred::read_waits_for_commit",
        Mutant::WatermarkPassesDeferred => "tests::deferred::crash_loses_no_deferred_work",
        Mutant::OldCopyAccepted => "tests::repair::peer_copy_replaces_corrupt_database_while_entries_wait",
        Mutant::ShapePartsReadAtLatest => "tests::shapes::paginated_copy_is_consistent_at_one_slot",
        Mutant::RejectionsNotStored => "tests::keys::stores_rejections",
        Mutant::RowidReservedTwice => "tests::rowids::rowids_are_reserved_once_and_skipped_by_other_inserts",
        Mutant::PinnedRowidOverwrites => "tests::rowids::taken_rowid_conflicts_whatever_the_conflict_clause",
        _ => panic!("no test is assigned to {mutant:?}"),
    }
}

/// The effort from which each mutant also runs against all [`MODULES`]. That only prints a report, and takes hours.
const REPORT_EFFORT: u64 = 100;

const MODULES: &[&str] = &[
    "tests::slow",
    "tests::crash",
    "tests::keys",
    "tests::process_state",
    "tests::operations",
    "tests::catalogue",
    "tests::deferred",
    "tests::hostile",
    "tests::snapshot",
    "tests::generated",
];

/// Runs tests with a mutant enabled. Returns a description of the failure, or `None` if they pass.
fn run(mutant: Mutant, tests: &str) -> Option<String> {
    let started = Instant::now();
    let output = Process::new(env::current_exe().unwrap())
        .args([tests, "--test-threads=1"])
        .env(ENV_VAR, format!("{mutant:?}"))
        .env("RUST_BACKTRACE", "0")
        // The lowest effort must be enough.
        .env_remove(effort::ENV_VAR)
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
    Some(format!("{where_found} ({:.1?})", started.elapsed()))
}

#[test]
fn every_mutant_is_caught() {
    if env::var_os(ENV_VAR).is_some() {
        return;
    }
    let all = effort::level() >= REPORT_EFFORT;
    let mut missed = Vec::new();
    for mutant in Mutant::ENGINE {
        match run(*mutant, finder(*mutant)) {
            Some(found) => println!("{mutant:?}: {found}"),
            None => missed.push(*mutant),
        }
        for module in MODULES.iter().filter(|_| all) {
            let found = run(*mutant, module);
            println!("    {module}: {}", found.unwrap_or_else(|| "not found".to_owned()));
        }
    }
    assert!(missed.is_empty(), "no test caught {missed:?}");
}
