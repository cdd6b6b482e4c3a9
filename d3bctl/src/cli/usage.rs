//! The options of `list` and `quota`.

use clap::{Args, ValueEnum};
use d3b::api::usage::QuotaSetting;

#[derive(Debug, Default, Args)]
pub struct List {
    /// Show the databases with the highest usage first
    #[arg(long, value_name = "KEY")]
    pub sort: Option<SortKey>,
    /// Show only the first N databases
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SortKey {
    Bytes,
    #[value(alias = "media_bytes")]
    MediaBytes,
    Size,
    Reads,
    Writes,
    #[value(alias = "cpu_us")]
    Cpu,
}

#[derive(Debug, Args)]
pub struct Quota {
    /// Database name
    #[arg(required_unless_present = "default")]
    pub db: Option<String>,
    /// Show or change the cluster default, which applies to every database without a quota of its own
    #[arg(long, conflicts_with = "db")]
    pub default: bool,
    /// Limit on the logical size of rows and media, such as 500MB or 2GiB; or unlimited; or default
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    pub size: Option<QuotaSetting>,
}

fn parse_quota(text: &str) -> Result<QuotaSetting, &'static str> {
    const EXPECTED: &str = "expected a size such as 500MB or 2GiB, unlimited, or default";
    let text = text.to_ascii_lowercase();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit: u64 = match &text[number.len()..] {
        "default" if number.is_empty() => return Ok(QuotaSetting::Default),
        "unlimited" | "none" if number.is_empty() => return Ok(QuotaSetting::Unlimited),
        "" | "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "k" | "kib" => 1 << 10,
        "m" | "mib" => 1 << 20,
        "g" | "gib" => 1 << 30,
        "t" | "tib" => 1 << 40,
        _ => return Err(EXPECTED),
    };
    let bytes = number.trim_end().parse::<f64>().map_err(|_| EXPECTED)? * unit as f64;
    if (0.0..i64::MAX as f64).contains(&bytes) { Ok(QuotaSetting::Bytes(bytes.round() as u64)) } else { Err(EXPECTED) }
}
