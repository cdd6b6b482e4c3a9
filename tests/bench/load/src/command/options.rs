//! The command line of `d3b-bench`. It connects and authenticates with the same options as `d3bctl`.

use std::time::Duration;

use clap::{Parser, ValueEnum};
use d3bctl::cli::{Globals, parse_duration};

use crate::mix::Mix;
use crate::tpcb::BeginMode;

/// Benchmark a d3b cluster and verify that no acknowledged write was lost
#[derive(Debug, Parser)]
#[command(name = "d3b-bench", version, max_term_width = 100)]
#[command(after_help = "Example:\n  d3b-bench --work insert=1,read=9 --clients 64 --duration 3s --warm-up 0")]
pub struct Bench {
    /// Operation to run: insert, keyed-insert, batch, update, read, stale-read, media-put, media-get or tpcb; or a
    /// weighted mix such as insert=1,read=9
    #[arg(long, value_name = "MIX", default_value = "insert")]
    pub work: Mix,
    /// Number of clients; each has its own connection and one request in flight
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub clients: u32,
    /// Send this many requests per second regardless of latency (open loop); by default each client waits for its
    /// previous response (closed loop)
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// Measurement duration
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Warm-up time before measuring; 0 disables it
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration_or_zero)]
    pub warm_up: Duration,
    /// Number of databases to spread the operations over
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub databases: u32,
    /// Rows per database for reads and updates
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub rows: u32,
    /// Rows per batch
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub batch: u32,
    /// Size of each row's text
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    pub size: u32,
    /// Size of each media file
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 10, value_parser = clap::value_parser!(u32).range(0..=64 << 20))]
    pub media_size: u32,
    /// Number of branches for tpcb; each has 10 tellers and 100,000 accounts
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub scale: u32,
    /// Statement that starts a tpcb transaction
    #[arg(long, value_name = "MODE", default_value = "plain")]
    pub begin: BeginMode,
    /// Pause between the statements of a tpcb transaction
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = parse_duration_or_zero)]
    pub think: Duration,
    /// Endpoint that clients connect to first; they fail over to the next one
    #[arg(long, default_value = "all")]
    pub target: BenchTarget,
    /// Number of load generator threads; one is enough for most servers
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub threads: u32,
    /// Also print per-second results
    #[arg(long)]
    pub timeline: bool,
    /// Keep the benchmark databases
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub globals: Globals,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BenchTarget {
    /// Spread clients evenly over all endpoints
    All,
    /// The first endpoint
    First,
    /// The leader at the start of the benchmark
    Leader,
}

fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    if d3b::parse_duration(text) == Some(Duration::ZERO) { Ok(Duration::ZERO) } else { parse_duration(text) }
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate: &f64| (0.001..=10_000_000.0).contains(rate));
    rate.ok_or_else(|| "expected a number from 0.001 to 10,000,000".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_values_are_usage_errors() {
        for [option, value] in [["--work", "select"], ["--rate", "0"], ["--duration", "0s"], ["--warm-up", "2h"]] {
            assert_eq!(Bench::try_parse_from(["d3b-bench", option, value]).unwrap_err().exit_code(), 2, "{option}");
        }
    }

    #[test]
    fn allows_zero_warm_up() {
        for (text, seconds) in [("0", 0), ("0s", 0), ("3s", 3)] {
            let bench = Bench::try_parse_from(["d3b-bench", "--warm-up", text]).unwrap();
            assert_eq!(bench.warm_up, Duration::from_secs(seconds));
        }
    }
}
