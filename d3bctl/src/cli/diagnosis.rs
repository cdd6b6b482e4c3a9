//! The commands that show what happens in a cluster.

use std::path::PathBuf;

use clap::{Subcommand, ValueHint};

#[derive(Debug, Subcommand)]
pub enum Requests {
    /// List the requests that run on the replicas now: your own, and for an admin all
    List,
    /// Cancel a request that reads; a write that was proposed cannot be taken back
    Cancel {
        /// The id of the request, from the list or from the header D3b-Request-Id
        id: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Write state, metrics, settings and recent log lines of all replicas to a file, without secrets and SQL values
    Bundle {
        /// The file to write, such as d3b.tar.zst; - is standard output
        #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}
