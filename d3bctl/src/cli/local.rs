//! The commands that need no server.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum LocalCommand {
    /// Save how to reach a cluster under a name, and choose which cluster commands use
    #[command(subcommand)]
    Context(ContextCommand),
    /// Print a script that completes commands and names in a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save the endpoints, certificates, token file and account of this command line under a name, and use them from now on
    Save(ContextName),
    /// Use this context for commands that name neither a context nor endpoints
    Use(ContextName),
    /// Use no context
    Leave,
    /// List the contexts
    List,
    /// Delete a context
    Delete(ContextName),
}

#[derive(Debug, Args)]
pub struct ContextName {
    /// The name of the context
    #[arg(value_name = "CONTEXT")]
    pub name: String,
}
