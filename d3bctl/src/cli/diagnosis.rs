//! Diagnostic commands.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};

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

#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Write status, metrics, settings and recent logs of all replicas to a file, omitting secrets and SQL values
    Bundle {
        /// Output file, such as d3b.tar.zst, or - for standard output
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}
