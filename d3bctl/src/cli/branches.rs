//! The arguments of `branch`, `rollback` and `rename`.

use clap::Args;

#[derive(Debug, Args)]
pub struct Branch {
    /// Database to copy
    pub db: String,
    /// Name for the copy
    pub new: String,
    /// Atomically replace an existing database and its media; asks for confirmation on a terminal
    #[arg(long)]
    pub replace: bool,
    /// Copy the state at this time, such as 2026-11-24T08:15:00Z or '10m ago'; needs a continuous backup
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Copy the state after this log slot; needs a continuous backup
    #[arg(long, value_name = "SLOT", conflicts_with = "at")]
    pub at_slot: Option<u64>,
}

#[derive(Debug, Args)]
pub struct Rollback {
    /// Database name
    pub db: String,
    /// Return to the state at this time, such as 2026-11-24T08:15:00Z or '10m ago'
    #[arg(long, visible_alias = "to", value_name = "TIME", required_unless_present = "at_slot")]
    pub at: Option<String>,
    /// Return to the state after this log slot
    #[arg(long, value_name = "SLOT", conflicts_with = "at")]
    pub at_slot: Option<u64>,
}

#[derive(Debug, Args)]
pub struct Rename {
    /// Current name
    pub db: String,
    /// New name
    pub new: String,
    /// Atomically replace an existing database and its media; asks for confirmation on a terminal
    #[arg(long)]
    pub replace: bool,
}
