//! Known faults that the generator avoids. Delete a row with the fix of its fault; `--include NAME` ignores one.

use crate::script::{Expect, Fault, Race, Rival, Setup, Step};

pub struct Exclusion {
    pub name: &'static str,
    /// Whether a step could meet the fault.
    pub covers: fn(&Setup, &Step) -> bool,
}

pub const EXCLUSIONS: &[Exclusion] = &[
    // `last_insert_rowid()`, `changes()` and `total_changes()` can differ from SQLite's.
    Exclusion { name: "counters-differ", covers: |_, step| predicts(step, &["last_insert_rowid()", "changes()"]) },
    // A pooled connection can report corruption in an intact full-text index.
    Exclusion { name: "stale-integrity-check", covers: |_, step| predicts(step, &["integrity_check", "quick_check"]) },
    // `PRAGMA optimize` is accepted and does nothing.
    Exclusion { name: "optimize-does-nothing", covers: |_, step| predicts(step, &["PRAGMA optimize"]) },
    // A branch or rename can be refused outside the log, while an earlier attempt with its key waits in a paused replica.
    Exclusion { name: "refused-retry-takes-effect", covers: |_, step| pauses_a_change_of_names(step) },
];

fn pauses_a_change_of_names(step: &Step) -> bool {
    let (Step::Race(race) | Step::Stuck { race, .. }) = step else { return false };
    let Race { rival: Some(Rival::Branch { .. } | Rival::Rename { .. }), meanwhile, .. } = race else { return false };
    meanwhile.iter().any(|step| matches!(step, Step::Fault { fault: Fault::Pause, .. }))
}

/// Whether the model would have to predict a statement that contains one of `words`.
fn predicts(step: &Step, words: &[&str]) -> bool {
    let request = step.request().filter(|request| request.expect != Expect::Unpredictable);
    request.is_some_and(|request| request.statements.iter().any(|sql| words.iter().any(|word| sql.contains(word))))
}
