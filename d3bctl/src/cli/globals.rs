//! The options that every command takes.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, ValueHint};

use super::parse_duration;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// The replicas to use, in this order; if one fails, the next one is tried. The default is http://127.0.0.1:8055
    #[arg(
        short,
        long,
        global = true,
        env = "D3B_ENDPOINTS",
        value_name = "URL,...",
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub endpoints: Vec<String>,
    /// The saved context to use, see d3bctl context; other options take precedence over it
    #[arg(long, global = true, env = "D3B_CONTEXT", value_name = "CONTEXT", hide_env_values = true)]
    pub context: Option<String>,
    /// The certificate of the cluster's CA, for https; without it, the public CAs are trusted
    #[arg(long, global = true, env = "D3B_CA", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub ca: Option<PathBuf>,
    /// The certificate to show to replicas that demand one
    #[arg(long, global = true, env = "D3B_CERT", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub cert: Option<PathBuf>,
    /// The private key of --cert, if it is in another file
    #[arg(long, global = true, env = "D3B_KEY", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub key: Option<PathBuf>,
    /// A file with the token that proves who you are; D3B_TOKEN may have the token itself
    #[arg(long, global = true, env = "D3B_TOKEN_FILE", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub token_file: Option<PathBuf>,
    /// Act as this account: with the password in D3B_PASSWORD, else with its login, else the password is asked for
    #[arg(long = "as", global = true, env = "D3B_ACCOUNT", value_name = "ACCOUNT", hide_env_values = true)]
    pub as_account: Option<String>,
    /// The format of the output; the default is table on a terminal, else json
    #[arg(short, long, global = true, env = "D3B_OUTPUT", value_name = "FORMAT", hide_env_values = true)]
    pub output: Option<Format>,
    /// How long to wait for an answer, over all endpoints: 500ms, 5s, 2m; the default is 10s, and more for uploads and wait
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// How fresh a read must be; the default is linearizable
    #[arg(long, global = true, value_name = "LEVEL")]
    pub level: Option<LevelName>,
    /// For --level at-least: the slot that a read must see, from an earlier answer
    #[arg(long, global = true, value_name = "SLOT")]
    pub slot: Option<u64>,
    /// The idempotency key of the write: running the command again with the same key does not execute it twice
    #[arg(long, global = true, value_name = "KEY")]
    pub idempotency_key: Option<String>,
    /// Show no progress bars and no notes
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Show every request and every failed attempt
    #[arg(short, long, global = true, conflicts_with = "quiet")]
    pub verbose: bool,
    /// When to use colours; auto means on terminals, unless NO_COLOR is set
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: Color,
    /// Do not ask for confirmation before something is deleted or replaced
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Show the write requests, but do not send them; a query counts as a write
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Show each request as a curl command
    #[arg(long, global = true)]
    pub show_curl: bool,
}

impl Globals {
    /// Whether endpoints were given. An empty D3B_ENDPOINTS is the same as none.
    pub fn has_endpoints(&self) -> bool {
        self.endpoints.iter().any(|endpoint| !endpoint.trim().is_empty())
    }
}

/// The path of an option. An empty variable, such as D3B_CA, is the same as none.
pub fn given(path: &Option<PathBuf>) -> Option<PathBuf> {
    path.clone().filter(|path| !path.as_os_str().is_empty())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns, for people
    Table,
    /// The JSON of the server
    Json,
    /// One JSON object on each line
    Ndjson,
    /// Comma-separated values with a header line
    Csv,
    /// One value on each line, for wide rows
    Line,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LevelName {
    /// The read sees every write that was acknowledged before it began
    Linearizable,
    /// The read sees what the replica has, however old; works without a majority
    Stale,
    /// The read sees every write up to --slot
    AtLeast,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// On terminals
    Auto,
    /// Everywhere, also in files and pipes
    Always,
    /// Nowhere
    Never,
}
