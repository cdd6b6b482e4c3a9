//! Samples and the results table.

use std::fmt;

use d3b_tests::measure::{Probe, Spread};
use serde::Serialize;

use super::system::{Benchmark, System};

/// One scenario on one system in one round.
#[derive(Debug, Serialize)]
pub struct Sample {
    pub round: usize,
    pub system: &'static str,
    pub scenario: &'static str,
    /// Operations per second.
    pub per_second: f64,
    pub p50_us: u64,
    pub p99_us: u64,
    /// CPU time of all three replicas per operation, in microseconds.
    pub server_cpu_us: f64,
    /// CPU time of the load generator per operation, in microseconds.
    pub generator_cpu_us: f64,
    /// Number of failed operations.
    pub errors: u64,
    /// The first few error messages.
    pub messages: Vec<String>,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sample { scenario, per_second, p50_us, p99_us, errors, .. } = self;
        write!(f, "{scenario:14} {per_second:9.0}/s  p50 {p50_us} us  p99 {p99_us} us")?;
        if *errors > 0 {
            write!(f, "  {errors} failures: {:?}", self.messages)?;
        }
        Ok(())
    }
}

/// Prints medians and ranges across rounds, and d3b's throughput relative to each system.
pub fn print(systems: &[Box<dyn System>], scenarios: &[&Benchmark], samples: &[Sample], probe: &Probe) {
    println!(
        "| Workload | System | Per second | Range | p50 (ms) | p99 (ms) | Server CPU (µs) | Client CPU (µs) | d3b's ratio |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    for scenario in scenarios {
        for system in systems {
            let of = |name: &str| -> Vec<&Sample> {
                samples.iter().filter(|it| it.scenario == scenario.name && it.system == name).collect()
            };
            let own = of(system.name());
            let median =
                |value: fn(&Sample) -> f64| Spread::of(own.iter().map(|sample| value(sample)).collect()).median;
            let Spread { median: rate, lowest: least, highest: most } =
                Spread::of(own.iter().map(|sample| sample.per_second).collect());
            // Compute the ratio per round, because a temporary slowdown affects both systems in that round.
            let ratios = of("d3b").into_iter().zip(&own).map(|(d3b, peer)| d3b.per_second / peer.per_second);
            let ratio = Spread::of(ratios.collect());
            let ratio = match system.name() {
                "d3b" => String::new(),
                _ => format!("{:.2} ({:.2} to {:.2})", ratio.median, ratio.lowest, ratio.highest),
            };
            println!(
                "| {} | {} | {rate:.0} | {least:.0} to {most:.0} | {:.2} | {:.2} | {:.0} | {:.0} | {ratio} |",
                scenario.name,
                system.name(),
                median(|sample| sample.p50_us as f64) / 1000.0,
                median(|sample| sample.p99_us as f64) / 1000.0,
                median(|sample| sample.server_cpu_us),
                median(|sample| sample.generator_cpu_us),
            );
        }
    }
    println!();
    for system in systems {
        println!("* {}: {}", system.name(), system.terms());
    }
    println!("* the disk: fdatasync of 4 KiB p50 {} us, p99 {} us", probe.quantile(0.5), probe.quantile(0.99));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    println!("* the machine: {cores} cores, shared by servers and load generator");
}
