//! The command line of `d3bd`. Help and manual page are generated from it.

use crate::cert::CertCommand;
use crate::config::Flags;
use crate::demo::DemoArguments;

/// A replica of d3b, a RESTful distributed database server.
///
/// Without arguments it is a cluster of one on this machine, with a data directory of its own. Several replicas, each
/// with its own --id, --data-dir, --listen and --peer-listen, and all with the same --replicas, agree by Multi-Paxos
/// on one log of SQL operations and apply them to many SQLite databases.
#[derive(Debug, clap::Parser)]
#[command(name = "d3bd", version, max_term_width = 100, args_conflicts_with_subcommands = true)]
pub struct DaemonCli {
    /// The command; `run` if none is given
    #[command(subcommand)]
    pub command: Option<DaemonCommand>,
    /// Settings.
    #[command(flatten)]
    pub flags: Flags,
}

/// The commands of `d3bd`.
#[derive(Debug, clap::Subcommand)]
pub enum DaemonCommand {
    /// Run a replica (the default)
    Run(Flags),
    /// Start a throw-away cluster on loopback with a sample database, and say what to try
    Demo(DemoArguments),
    /// Make certificates for TLS: a CA for the cluster, and what it signs
    #[command(subcommand)]
    Cert(CertCommand),
    /// Check the configuration and exit
    CheckConfig(Flags),
    /// Print the merged configuration, and where each value came from
    PrintConfig(Flags),
    /// Read the log of a data directory, also while its replica is stopped
    Log(LogArguments),
    /// Make a new cluster of one surviving replica, when a majority of its cluster is gone for good
    Recover(RecoverArguments),
}

/// The arguments of `d3bd recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverArguments {
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Settings: --data-dir, or what it is made from.
    #[command(flatten)]
    pub flags: Flags,
}

/// The arguments of `d3bd log`.
#[derive(Debug, clap::Args)]
pub struct LogArguments {
    /// The first slot
    #[arg(long, value_name = "SLOT", default_value_t = 1)]
    pub from: u64,
    /// How many entries at most
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: u64,
    /// Settings: --data-dir, or what it is made from.
    #[command(flatten)]
    pub flags: Flags,
}

/// The definition of the command line, for manual pages and completions.
pub fn command() -> clap::Command {
    <DaemonCli as clap::CommandFactory>::command()
}
