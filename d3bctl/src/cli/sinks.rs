//! The commands for sinks, which send changes to webhooks.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum, ValueHint};

#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// Send the changes of a database to a webhook from now on: in order, and at least once
    Add(SinkAdd),
    /// List the sinks with their backlogs and problems
    List {
        /// Only the sinks of this database
        db: Option<String>,
    },
    /// Send nothing for now; the changes wait as long as the database keeps them
    Pause(SinkId),
    /// Go on after a pause, or after a restore
    Resume(SinkId),
    /// Remove a sink; its receiver does not get the backlog
    Remove(SinkId),
}

#[derive(Debug, Args)]
pub struct SinkId {
    /// The id of the sink, from the list
    pub id: u64,
}

#[derive(Debug, Args)]
pub struct SinkAdd {
    /// The database; it keeps its changes from now on
    pub db: String,
    /// The URL of the receiver, with http or https
    pub url: String,
    /// What the receiver gets
    #[arg(long, value_name = "FORMAT", default_value = "changes")]
    pub format: SinkFormatName,
    /// Only the rows of this table
    #[arg(long, value_name = "TABLE")]
    pub table: Option<String>,
    /// A header for each request, as NAME: VALUE; @FILE reads such lines from a file; may be repeated
    #[arg(long = "header", value_name = "HEADER")]
    pub headers: Vec<String>,
    /// Sign each request as Standard Webhooks does, with the secret in this file: whsec_ and base64
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub secret_file: Option<PathBuf>,
    /// Trust the CAs in this file for the receiver, instead of the public ones
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub receiver_ca: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum SinkFormatName {
    /// Lines of JSON, as watch -o ndjson prints them
    Changes,
    /// One event of Debezium in each request
    Debezium,
}
