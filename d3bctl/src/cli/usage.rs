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
    match text.to_ascii_lowercase().as_str() {
        "default" => Ok(QuotaSetting::Default),
        "unlimited" | "none" => Ok(QuotaSetting::Unlimited),
        size => d3b::api::ByteSize::parse(size).map(|size| QuotaSetting::Bytes(size.0)).ok_or(EXPECTED),
    }
}
