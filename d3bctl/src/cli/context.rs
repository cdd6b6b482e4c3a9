//! The `context` commands.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save this command's --endpoints, --ca, --cert, --key, --token-file and --as as a context, and switch to it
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
