//! The whole-system test: random scripts that mix all features and machine faults, on three real replicas.
//!
//! * `script` defines the steps, `generate` chooses them, and `exclusions` lists the known faults that it avoids.
//! * `run` executes them on the cluster (`system`) and on plain SQLite (`model`). `failure` lists the oracles.
//! * `shrink` reduces a failing script.
//!
//! `cargo test` runs short scripts from fixed seeds. `cargo run --release --bin fuzz -- --minutes 60` runs new ones, with larger data.

mod exclusions;
mod failure;
mod generate;
mod model;
mod run;
mod script;
mod shrink;
mod system;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use clap::builder::PossibleValuesParser;
use d3b_tests::faults::needs::{MOUNTS, NETWORK, are_met};
use exclusions::EXCLUSIONS;
use failure::{Failure, Oracle};
use generate::{Options, Planner};
use run::{Counts, play};
use script::{Script, Step};
use strum::VariantNames as _;

/// Runs random scripts on three real replicas, and shrinks those that fail.
#[derive(Debug, Parser)]
#[command(name = "fuzz")]
struct FuzzCli {
    /// Start new scripts for this many minutes; 0 runs one script
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: u64,
    /// Seed of the first script; each further script takes the next number [default: the current time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of random steps per script
    #[arg(long, value_name = "N", default_value_t = 300)]
    steps: usize,
    /// Generate the short scripts of `cargo test`, which also suit unoptimized programs
    #[arg(long)]
    light: bool,
    /// Run the script in this file instead
    #[arg(long, value_name = "FILE", conflicts_with_all = ["minutes", "seed", "steps"])]
    replay: Option<PathBuf>,
    /// Maximum number of replays for shrinking a failure
    #[arg(long, value_name = "N", default_value_t = 150)]
    shrink: usize,
    /// Continue after a failure, and shrink only the first one with each symptom
    #[arg(long)]
    keep_going: bool,
    /// Also write failing scripts to this directory
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
    /// Generate the steps that this exclusion avoids; may be repeated
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(EXCLUSIONS.iter().map(|it| it.name)))]
    include: Vec<String>,
    /// Leave out steps of this kind, to look past a frequent failure; may be repeated
    #[arg(long, value_name = "KIND", value_parser = PossibleValuesParser::new(Step::VARIANTS))]
    skip: Vec<String>,
    /// Timeout for responses, rejoins and other conditions, in seconds
    #[arg(long, value_name = "N", default_value_t = 60)]
    patience: u64,
    /// Directory that contains optimized builds of d3bd, d3bctl and the drop-in library [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// A script and how it fails.
struct Finding {
    script: Script,
    failure: Failure,
}

impl Finding {
    fn shrink(self, replays: usize, patience: Duration) -> Finding {
        let mut failure = self.failure;
        let script = shrink::shrink(self.script, replays, |candidate| {
            let similar = replay(candidate, patience).filter(|other| other.is_like(&failure));
            similar.map(|similar| failure = similar).is_some()
        });
        Finding { script, failure }
    }
}

/// A file for `--replay`, with the failure as a comment.
impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.failure.to_string().lines().try_for_each(|line| writeln!(f, "# {line}"))?;
        self.script.fmt(f)
    }
}

/// Generates a script while running it, because each step depends on the schemas that the earlier ones left.
fn explore(seed: u64, options: &Options, patience: Duration, counts: &mut Counts) -> Option<Finding> {
    let mut planner = Planner::new(seed, options);
    let setup = planner.setup.clone();
    let mut steps = Vec::new();
    let failure = play(&setup, patience, counts, |model| planner.next(model).inspect(|step| steps.push(step.clone())))?;
    let script = Script { setup, steps };
    // CPU time is noisy, so an excess must occur twice.
    let failure = if failure.oracle == Oracle::Cost { replay(&script, patience)? } else { failure };
    Some(Finding { script, failure })
}

fn replay(script: &Script, patience: Duration) -> Option<Failure> {
    let mut steps = script.steps.iter().cloned();
    play(&script.setup, patience, &mut Counts::new(), |_| steps.next())
}

impl FuzzCli {
    fn patience(&self) -> Duration {
        Duration::from_secs(self.patience)
    }

    /// Prints a script, and saves it.
    fn report(&self, name: &str, finding: &Finding) -> std::io::Result<()> {
        println!("{name}: {} steps:\n{finding}", finding.script.steps.len());
        let Some(directory) = &self.save else { return Ok(()) };
        std::fs::create_dir_all(directory)?;
        std::fs::write(directory.join(format!("{name}.jsonl")), finding.to_string())
    }

    fn report_shrunk(&self, name: &str, finding: Finding) -> std::io::Result<()> {
        self.report(&format!("{name}-shrunk"), &finding.shrink(self.shrink, self.patience()))
    }

    /// Returns the number of failures.
    fn run(&self) -> std::io::Result<usize> {
        let Some(path) = &self.replay else { return self.search() };
        let script = std::fs::read_to_string(path)?.parse()?;
        let Some(failure) = replay(&script, self.patience()) else { return Ok(0) };
        println!("FAILED: {failure}");
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        self.report_shrunk(&name, Finding { script, failure }).map(|()| 1)
    }

    fn search(&self) -> std::io::Result<usize> {
        let options = Options {
            steps: self.steps,
            is_light: self.light || (self.programs.is_none() && cfg!(debug_assertions)),
            may_mount: !self.light && are_met(&[MOUNTS]),
            may_partition: !self.light && are_met(&[NETWORK]),
            may_link: are_met(&[d3b_tests::linked::NEEDS]),
            included: self.include.clone(),
            skipped: self.skip.clone(),
        };
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64);
        let started = Instant::now();
        let mut counts = Counts::new();
        let mut failures: Vec<Failure> = Vec::new();
        for seed in self.seed.unwrap_or(now).. {
            let finding = explore(seed, &options, self.patience(), &mut counts);
            let outcome = finding.as_ref().map_or("ok".to_owned(), |it| format!("FAILED: {}", it.failure));
            println!("{} s: seed {seed}: {outcome}", started.elapsed().as_secs());
            if let Some(finding) = finding {
                let is_known = failures.iter().any(|known| known.is_like(&finding.failure));
                failures.push(finding.failure.clone());
                // Shrinking can take hours, and a seed does not reproduce a script whose steps depended on timing.
                let name = format!("seed-{seed}");
                self.report(&name, &finding)?;
                if !is_known {
                    self.report_shrunk(&name, finding)?;
                }
            }
            if started.elapsed().as_secs() >= 60 * self.minutes || !(failures.is_empty() || self.keep_going) {
                break;
            }
        }
        counts.iter().for_each(|(what, count)| println!("{count:>9} {what}"));
        Ok(failures.len())
    }
}

fn main() -> std::io::Result<ExitCode> {
    let cli = FuzzCli::parse();
    cli.programs.as_deref().into_iter().for_each(d3b_tests::build::use_programs_in);
    let failures = cli.run()?;
    println!("failures: {failures}");
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
