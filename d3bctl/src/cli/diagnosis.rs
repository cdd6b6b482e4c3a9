//! Diagnostic commands.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};
use d3b::api::statements::{STATEMENTS_MAX, StatementOrder};

#[derive(Debug, Subcommand)]
pub enum Requests {
    /// Same as top
    List(Top),
    /// Same as kill
    Cancel(Kill),
}

#[derive(Debug, Args)]
pub struct Top {
    /// Show only this database
    #[arg(long)]
    pub db: Option<String>,
}

#[derive(Debug, Args)]
pub struct Kill {
    /// Request ID, from top or the D3b-Request-Id header
    pub id: String,
}

#[derive(Debug, Args)]
pub struct Statements {
    /// Show only this database
    #[arg(long)]
    pub db: Option<String>,
    /// Show the statements with the highest total first
    #[arg(long, value_name = "KEY", value_enum, default_value_t)]
    pub sort: StatementOrder,
    /// Show only the first N statements
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(STATEMENTS_MAX)))]
    pub limit: u32,
}

#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Write status, metrics, settings and recent logs of all replicas to a file, omitting secrets and SQL values
    Bundle {
        /// Output file, such as d3b.tar.zst, or - for standard output
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}
