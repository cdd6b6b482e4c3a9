//! Randomized tests: generate a log from a seed, apply it in different ways, and check that the results are identical.
//!
//! * `expressions`, `queries`, `statements` and `definitions` generate SQL using `rng`, for the tables that `schema`
//!   finds in a database. `applications` has typical application workloads.
//! * `log` combines them into a log with batches, uploads, retried requests and clock jumps.
//! * `ways` applies the log with different settings, including in another process. `key_model` is a model of
//!   idempotency keys. `oracle` compares logs without time and randomness against stock SQLite.
//!
//! `D3B_SEED` runs one seed, to reproduce a failure. `D3B_EFFORT` raises the number of seeds.
//! `D3B_FUZZ_OTHER` names the test binary of another build, whose engine must produce the same results.

mod applications;
mod definitions;
mod expressions;
mod key_model;
mod log;
mod oracle;
mod queries;
pub(crate) mod rng;
mod schema;
mod shrink;
mod statements;
pub(crate) mod ways;

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
pub(crate) use log::LogBuilder;
use log::other_rng;
use oracle::Oracle;
use rng::Rng;
use ways::Way;

/// Number of entries per generated log.
const LENGTH: usize = 200;

/// Maximum length of a failure message, in characters.
const MESSAGE_CHARS_MAX: usize = 10_000;

/// Whether a seed's log excludes time and randomness. Each application has seeds of both kinds.
fn is_pure(seed: u64) -> bool {
    (seed / applications::APPLICATIONS.len() as u64).is_multiple_of(2)
}

/// Generates SQL.
pub(crate) struct Generator {
    rng: Rng,
    /// Whether time and randomness are excluded, so that stock SQLite produces the same results.
    pure: bool,
    /// Whether values may be bound as parameters instead of inlined.
    binds: bool,
    /// The arguments of the current statement.
    arguments: Vec<Value>,
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator { rng: Rng::new(seed), pure: is_pure(seed), binds: false, arguments: Vec::new() }
    }

    /// A parameter with this value, or a constant if the statement cannot have parameters.
    fn bind(&mut self, value: Value) -> String {
        if !self.binds {
            return "5".to_owned();
        }
        self.arguments.push(value);
        "?".to_owned()
    }
}

/// Statistics for one seed's log.
#[derive(Debug, Default)]
pub(crate) struct RunTally {
    pub done: usize,
    pub rejected: usize,
    pub codes: std::collections::BTreeMap<String, usize>,
    pub compared: u64,
}

/// Generates a seed's log, applies it in every way, and compares the results.
///
/// # Errors
///
/// Describes the first difference.
pub(crate) fn check(seed: u64) -> Result<RunTally, String> {
    let mut lab = Lab::in_memory(Options::default());
    let mut builder = LogBuilder::new(&mut lab, seed);
    let mut generator = Generator::new(seed);
    generator.make(&mut builder, LENGTH);
    let context = |reason: String| format!("with the {} workload: {reason}", builder.application());
    key_model::check(&builder).map_err(context)?;
    let mut tally = RunTally::default();
    if generator.pure {
        let mut oracle = Oracle::new();
        oracle.check(&builder).map_err(context)?;
        tally.compared = oracle.compared;
    }
    for applied in &builder.applied {
        match &applied.outcome {
            Some(Ok(_)) => tally.done += 1,
            Some(Err(rejection)) => {
                tally.rejected += 1;
                *tally.codes.entry(format!("{:?} {}", rejection.code, rejection.detail)).or_default() += 1;
            }
            None => {}
        }
    }
    let LogBuilder { applied, operations, .. } = builder;
    let explain = |reason: String| {
        let slot = reason.split_whitespace().nth(1).and_then(|slot| slot.trim_end_matches(':').parse::<usize>().ok());
        let operation = slot.and_then(|slot| operations.get(slot.checked_sub(1)?)?.as_ref());
        format!("{reason}\n{operation:#?}")
    };
    let expected = ways::reference(&mut lab, &applied)?;
    for (index, way) in [Way::Restarts, Way::Crashes].into_iter().enumerate() {
        let files = Files(lab.files.0.clone());
        let found = ways::apply_otherwise(&lab.log, files, &mut other_rng(seed, index as u64), way);
        found.and_then(|found| expected.compare(&found)).map_err(|reason| format!("{way:?}: {}", explain(reason)))?;
    }
    let found = ways::apply_elsewhere(&lab, seed);
    found.and_then(|found| expected.compare(&found)).map_err(|reason| format!("elsewhere: {}", explain(reason)))?;
    Ok(tally)
}

/// Prints a minimized log that still reproduces a seed's failure.
fn explain(seed: u64) {
    let mut lab = Lab::in_memory(Options::default());
    let mut builder = LogBuilder::new(&mut lab, seed);
    Generator::new(seed).make(&mut builder, LENGTH);
    println!(
        "{}",
        shrink::shrink(&lab.log, &lab.files)
            .unwrap_or_else(|| "the failure does not reproduce with restarts alone".to_owned())
    );
}

/// Checks a seed, and on failure panics with instructions to reproduce it.
#[track_caller]
fn check_or_panic(seed: u64) -> RunTally {
    let reason = match catch_unwind(AssertUnwindSafe(|| check(seed))) {
        Ok(Ok(tally)) => return tally,
        Ok(Err(reason)) => reason,
        Err(panic) => panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_default(),
    };
    let reason: String = reason.chars().take(MESSAGE_CHARS_MAX).collect();
    panic!("seed {seed}; replay with D3B_SEED={seed} cargo test --lib generated\n{reason}");
}

#[test]
fn generated_logs_give_the_same_state_however_they_are_applied() {
    if let Some(seed) = d3b::effort::replayed_seed() {
        if catch_unwind(AssertUnwindSafe(|| check(seed).is_ok())).unwrap_or(false) {
            println!("{:#?}", check_or_panic(seed));
        } else {
            explain(seed);
            check_or_panic(seed);
        }
        return;
    }
    let mut done = 0;
    let mut rejected = 0;
    let mut compared = 0;
    // The first twelve seeds run each application in both kinds. The lowest effort alternates between the kinds.
    let is_selected = |seed: &u64| d3b::effort::level() > 1 || is_pure(*seed) == seed.is_multiple_of(2);
    for tally in d3b::effort::seeds(12, 60).filter(is_selected).map(check_or_panic) {
        done += tally.done;
        rejected += tally.rejected;
        compared += tally.compared;
    }
    println!("{done} succeeded, {rejected} rejected, {compared} compared with stock SQLite");
    assert!(
        done > 500 && rejected > 200 && compared > 300,
        "the logs exercise too little: {done} {rejected} {compared}"
    );
}
