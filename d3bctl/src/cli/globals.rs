//! Options accepted by every command.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ColorChoice, ValueEnum, ValueHint};

use super::parse_duration;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// Replicas to connect to, in failover order; defaults to http://127.0.0.1:8055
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
    /// Saved context to use (see d3bctl context); other options override it
    #[arg(long, global = true, env = "D3B_CONTEXT", hide_env_values = true)]
    pub context: Option<String>,
    /// CA certificate for https endpoints; defaults to the public CAs
    #[arg(long, global = true, env = "D3B_CA", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub ca: Option<PathBuf>,
    /// Client certificate, for replicas that require one
    #[arg(long, global = true, env = "D3B_CERT", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub cert: Option<PathBuf>,
    /// Private key for --cert, if it is in a separate file
    #[arg(long, global = true, env = "D3B_KEY", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub key: Option<PathBuf>,
    /// File containing an access token; alternatively, set D3B_TOKEN to the token
    #[arg(long, global = true, env = "D3B_TOKEN_FILE", value_name = "FILE", value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub token_file: Option<PathBuf>,
    /// Account to authenticate as, using D3B_PASSWORD, a saved login or a password prompt, in that order
    #[arg(long = "as", global = true, env = "D3B_ACCOUNT", value_name = "ACCOUNT", hide_env_values = true)]
    pub as_account: Option<String>,
    /// Output format; defaults to table on a terminal and json otherwise
    #[arg(short, long, global = true, env = "D3B_OUTPUT", value_name = "FORMAT", hide_env_values = true)]
    pub output: Option<Format>,
    /// Request timeout across all endpoints, such as 500ms, 5s or 2m; defaults to 10s, and longer for transfers, scripts and wait
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Read consistency level; defaults to linearizable
    #[arg(long, global = true)]
    pub level: Option<ReadLevel>,
    /// Minimum slot for --level at-least, from an earlier response
    #[arg(long, global = true)]
    pub slot: Option<u64>,
    /// Idempotency key for the write; rerunning the command with the same key does not execute it twice
    #[arg(long, global = true, value_name = "KEY")]
    pub idempotency_key: Option<d3b::IdempotencyKey>,
    /// Hide progress bars and informational messages
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Log every request and failed attempt
    #[arg(short, long, global = true, conflicts_with = "quiet")]
    pub verbose: bool,
    /// When to use color; auto means on a terminal, unless NO_COLOR is set
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: ColorChoice,
    /// Skip confirmation before deleting or replacing
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Print write requests instead of sending them; queries count as writes
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Print each request as a curl command
    #[arg(long, global = true)]
    pub show_curl: bool,
}

impl Globals {
    /// Returns the format for standard output.
    pub fn format(&self) -> Format {
        self.output.unwrap_or(if std::io::stdout().is_terminal() { Format::Table } else { Format::Json })
    }

    /// Returns true if output to a stream should be colored.
    pub fn colors(&self, stream: impl IsTerminal) -> bool {
        let is_default = stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        self.color == ColorChoice::Always || self.color == ColorChoice::Auto && is_default
    }

    /// Returns true if endpoints were specified. An empty D3B_ENDPOINTS counts as unset.
    pub fn has_endpoints(&self) -> bool {
        self.endpoints.iter().any(|endpoint| !endpoint.trim().is_empty())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned, human-readable columns
    Table,
    /// The server's JSON response
    Json,
    /// One JSON object per line
    Ndjson,
    /// Comma-separated values with a header line
    Csv,
    /// One value per line, for wide rows
    Line,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReadLevel {
    /// See every write acknowledged before the read started
    Linearizable,
    /// Read the replica's local state, however old; works without a quorum
    Stale,
    /// See every write up to --slot
    AtLeast,
}
