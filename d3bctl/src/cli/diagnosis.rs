//! Diagnostic commands.

use std::path::PathBuf;

use clap::{Subcommand, ValueHint};

#[derive(Debug, Subcommand)]
pub enum Requests {
    /// List in-flight requests on all replicas; non-admins see only their own
    List,
    /// Cancel a read; a write that has been proposed cannot be cancelled
    Cancel {
        /// Request ID, from the list or the D3b-Request-Id header
        id: String,
    },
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
