//! Commands that do not contact a server.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum LocalCommand {
    /// Save and switch between named cluster connections
    #[command(subcommand)]
    Context(ContextCommand),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save this command's endpoints, certificates, token file and account as a context, and switch to it
    Save(ContextName),
    /// Set the default context, used when a command specifies neither a context nor endpoints
    Use(ContextName),
    /// Unset the default context
    Leave,
    /// List contexts
    List,
    /// Delete a context
    Delete(ContextName),
}

#[derive(Debug, Args)]
pub struct ContextName {
    /// Context name
    #[arg(value_name = "CONTEXT")]
    pub name: String,
}
