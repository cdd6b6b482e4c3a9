//! Known faults that the generator avoids. Delete a row with the fix of its fault; `--include NAME` ignores one.

use crate::script::{Expect, Setup, Step};

pub struct Exclusion {
    pub name: &'static str,
    /// Whether a step could meet the fault.
    pub covers: fn(&Setup, &Step) -> bool,
}

pub const EXCLUSIONS: &[Exclusion] = &[
    // A pooled connection can report corruption in an intact full-text index.
    Exclusion { name: "stale-integrity-check", covers: |_, step| predicts(step, &["integrity_check", "quick_check"]) },
    // `PRAGMA optimize` is accepted and does nothing.
    Exclusion { name: "optimize-does-nothing", covers: |_, step| predicts(step, &["PRAGMA optimize"]) },
];

/// Whether the model would have to predict a statement that contains one of `words`.
fn predicts(step: &Step, words: &[&str]) -> bool {
    let request = step.request().filter(|request| request.expect != Expect::Unpredictable);
    request.is_some_and(|request| request.statements.iter().any(|sql| words.iter().any(|word| sql.contains(word))))
}
