//! Commands for sinks, which deliver changes to webhooks.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};

#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// Deliver a database's future changes to a webhook, in order and at least once
    Add(SinkAdd),
    /// List sinks with their backlogs and errors
    List {
        /// Only sinks for this database
        db: Option<String>,
    },
    /// Pause delivery; changes queue up for as long as the database retains them
    Pause(SinkId),
    /// Resume delivery after a pause or a restore
    Resume(SinkId),
    /// Remove a sink and discard its backlog
    Remove(SinkId),
}

#[derive(Debug, Args)]
pub struct SinkId {
    /// Sink ID
    pub id: u64,
}

#[derive(Debug, Args)]
pub struct SinkAdd {
    /// Database name; change data capture is enabled on it
    pub db: String,
    /// Webhook URL (http or https)
    pub url: String,
    /// Payload format
    #[arg(long, default_value = "changes")]
    pub format: d3b::sink::SinkFormat,
    /// Only changes to this table
    #[arg(long)]
    pub table: Option<String>,
    /// Header to add to each request, as NAME: VALUE, or @FILE with one header per line; may be repeated
    #[arg(long = "header", value_name = "HEADER")]
    pub headers: Vec<String>,
    /// File containing a Standard Webhooks signing secret (whsec_ followed by base64)
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub secret_file: Option<PathBuf>,
    /// CA certificates to trust for the webhook instead of the public CAs
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub receiver_ca: Option<PathBuf>,
}
