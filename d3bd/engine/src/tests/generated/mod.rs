//! Random logs from a seed, applied in many ways. The result must always be the same.
//!
//! * `expressions`, `queries`, `statements` and `definitions` generate SQL with choices from `rng`, for the tables
//!   that `schema` finds in a database. `applications` has the SQL of typical applications.
//! * `log` combines them to a log with batches, uploads, repeated requests and jumps in time.
//! * `ways` applies the log in other ways, also in another process. `promises` is a model of idempotency keys. `oracle`
//!   compares logs without time and randomness with plain SQLite.
//!
//! `D3B_FUZZ_SEED` runs one seed, to replay a failure. `D3B_FUZZ_MINUTES` runs new seeds for some minutes. `D3B_FUZZ_OTHER`
//! names the test program of another build, whose engine must give the same results.

mod applications;
mod definitions;
mod expressions;
mod log;
mod oracle;
mod promises;
mod queries;
pub(crate) mod rng;
mod schema;
mod shrink;
mod statements;
pub(crate) mod ways;

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant, SystemTime};

use super::*;
pub(crate) use log::Making;
use log::other_rng;
use oracle::Oracle;
use rng::Rng;
use ways::Way;

/// How many entries the log of a seed has.
const LENGTH: usize = 200;

/// The longest message of a failure, in characters.
const MESSAGE_CHARS_MAX: usize = 10_000;

/// The seeds of every test run.
const SEEDS: std::ops::Range<u64> = 0..12;

/// Whether the log of a seed leaves out time and randomness. Each application has seeds with them and without.
fn is_pure(seed: u64) -> bool {
    (seed / applications::APPLICATIONS.len() as u64).is_multiple_of(2)
}

/// Generates SQL.
pub(crate) struct Generator {
    rng: Rng,
    /// Whether time and randomness are left out, so that plain SQLite gives the same results.
    pure: bool,
    /// Whether values may be bound instead of written out.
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

/// Counts for the log of a seed.
#[derive(Debug, Default)]
pub(crate) struct RunTally {
    pub done: usize,
    pub refused: usize,
    pub codes: std::collections::BTreeMap<String, usize>,
    pub compared: u64,
}

/// Generates the log of a seed, applies it in every way, and compares the results.
///
/// # Errors
/// The first difference.
pub(crate) fn check(seed: u64) -> Result<RunTally, String> {
    let mut lab = Lab::in_memory(Options::default());
    let mut making = Making::new(&mut lab, seed);
    let mut generator = Generator::new(seed);
    generator.make(&mut making, LENGTH);
    let context = |problem: String| format!("with the {} beside generated statements: {problem}", making.application());
    promises::check(&making).map_err(context)?;
    let mut tally = RunTally::default();
    if generator.pure {
        let mut oracle = Oracle::new();
        oracle.check(&making).map_err(context)?;
        tally.compared = oracle.compared;
    }
    for applied in &making.applied {
        match &applied.outcome {
            Some(Ok(_)) => tally.done += 1,
            Some(Err(rejection)) => {
                tally.refused += 1;
                *tally.codes.entry(format!("{:?} {}", rejection.code, rejection.detail)).or_default() += 1;
            }
            None => {}
        }
    }
    let Making { applied, operations, .. } = making;
    let explain = |problem: String| {
        let slot = problem.split_whitespace().nth(1).and_then(|slot| slot.trim_end_matches(':').parse::<usize>().ok());
        let operation = slot.and_then(|slot| operations.get(slot.checked_sub(1)?)?.as_ref());
        format!("{problem}\n{operation:#?}")
    };
    let expected = ways::reference(&mut lab, &applied)?;
    for (index, way) in [Way::Restarts, Way::Crashes].into_iter().enumerate() {
        let files = Files(lab.files.0.clone());
        let found = ways::apply_otherwise(&lab.log, files, &mut other_rng(seed, index as u64), way);
        found.and_then(|found| expected.compare(&found)).map_err(|problem| format!("{way:?}: {}", explain(problem)))?;
    }
    let found = ways::apply_elsewhere(&lab, seed);
    found.and_then(|found| expected.compare(&found)).map_err(|problem| format!("elsewhere: {}", explain(problem)))?;
    Ok(tally)
}

/// Prints the smallest log that still shows the failure of a seed.
fn explain(seed: u64) {
    let mut lab = Lab::in_memory(Options::default());
    let mut making = Making::new(&mut lab, seed);
    Generator::new(seed).make(&mut making, LENGTH);
    println!("{}", shrink::shrink(&lab.log, &lab.files).unwrap_or_else(|| "restarts alone do not show it".to_owned()));
}

/// Checks a seed. A failure says how to replay it.
#[track_caller]
fn check_loudly(seed: u64) -> RunTally {
    let problem = match catch_unwind(AssertUnwindSafe(|| check(seed))) {
        Ok(Ok(tally)) => return tally,
        Ok(Err(problem)) => problem,
        Err(panic) => panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_default(),
    };
    let problem: String = problem.chars().take(MESSAGE_CHARS_MAX).collect();
    panic!("seed {seed}; replay with D3B_FUZZ_SEED={seed} cargo test -p d3b-engine generated\n{problem}");
}

fn number_from(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

#[test]
fn generated_logs_give_the_same_state_however_they_are_applied() {
    if let Some(seed) = number_from("D3B_FUZZ_SEED") {
        if catch_unwind(AssertUnwindSafe(|| check(seed).is_ok())).unwrap_or(false) {
            println!("{:#?}", check_loudly(seed));
        } else {
            explain(seed);
            check_loudly(seed);
        }
        return;
    }
    if let Some(minutes) = number_from("D3B_FUZZ_MINUTES") {
        let until = Instant::now() + Duration::from_secs(60 * minutes);
        let first = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64);
        let seeds = (first..).take_while(|_| Instant::now() < until).map(check_loudly).count();
        println!("{seeds} seeds from {first} on");
        return;
    }
    let mut done = 0;
    let mut refused = 0;
    let mut compared = 0;
    for tally in SEEDS.map(check_loudly) {
        done += tally.done;
        refused += tally.refused;
        compared += tally.compared;
    }
    println!("{done} done, {refused} refused, {compared} compared with plain SQLite");
    assert!(done > 500 && refused > 200 && compared > 300, "the logs do something: {done} {refused} {compared}");
}
