//! The options of `list`, `quota` and `limits`.

use std::num::NonZeroU32;

use clap::{Args, ValueEnum};
use d3b::api::limits::{Access, LimitChange};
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
    /// Limit on the logical size of rows, indexes, the schema and media, such as 500MB or 2GiB; or unlimited; or default
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    pub size: Option<QuotaSetting>,
}

fn parse_quota(text: &str) -> Result<QuotaSetting, &'static str> {
    const EXPECTED: &str = "expected a size such as 500MB or 2GiB, unlimited, or default";
    match text.to_ascii_lowercase().as_str() {
        "default" => Ok(QuotaSetting::Default),
        "unlimited" | "none" => Ok(QuotaSetting::Unlimited),
        size => d3b::api::ByteSize::parse(size).map(|size| QuotaSetting::AtMost(size.0)).ok_or(EXPECTED),
    }
}

#[derive(Debug, Args)]
pub struct Limits {
    /// Database name
    #[arg(required_unless_present = "default")]
    pub db: Option<String>,
    /// Show or change the cluster defaults, which apply wherever a database has no setting of its own
    #[arg(long, conflicts_with = "db")]
    pub default: bool,
    /// What clients may do: read-write, read-only, suspended or default
    #[arg(long, value_parser = parse_access)]
    pub access: Option<LimitChange<Access>>,
    /// Maximum timeout of a request, such as 5s; or unlimited; or default
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    pub timeout_max: Option<LimitChange<NonZeroU32>>,
    /// Maximum number of requests in progress on each replica; or unlimited; or default
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub concurrency: Option<LimitChange<NonZeroU32>>,
    /// Maximum number of requests per second on each replica; or unlimited; or default
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub rate: Option<LimitChange<NonZeroU32>>,
}

fn parse_access(text: &str) -> Result<LimitChange<Access>, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected read-write, read-only, suspended or default")
}

fn parse_timeout(text: &str) -> Result<LimitChange<NonZeroU32>, String> {
    let duration = |_| Ok(parse_count(&super::parse_duration(text)?.as_millis().max(1).to_string())?);
    serde_json::from_value(text.into()).or_else(duration)
}

fn parse_count(text: &str) -> Result<LimitChange<NonZeroU32>, &'static str> {
    let parsed = text.parse().map(LimitChange::Value).or_else(|_| serde_json::from_value(text.into()));
    parsed.map_err(|_| "expected a positive number, unlimited, or default")
}
