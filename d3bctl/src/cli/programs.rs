//! Arguments of the commands that connect unmodified SQLite programs to a cluster.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueHint};

#[derive(Debug, Args)]
pub struct Link {
    /// Database name
    pub db: String,
    /// Path that the program opens; an existing file is kept as PATH.before-d3b
    #[arg(value_hint = ValueHint::FilePath)]
    pub path: PathBuf,
    /// Link even if the file has changes that are not in the database, or is linked to another database; always writes a new marker
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct Unlink {
    /// Marker or linked path; if its marker is gone, only the link is removed
    #[arg(value_hint = ValueHint::FilePath)]
    pub path: PathBuf,
    /// Unlink even if the database is still being written to
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct Run {
    /// Program to run, and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}
