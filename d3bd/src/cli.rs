//! The command line of `d3bd`. Help and manual page are generated from it.

use std::ffi::OsString;

use crate::cert::CertCommand;
use crate::config::Flags;
use crate::demo::DemoArguments;

/// A replica of d3b, a RESTful distributed database server.
///
/// Without arguments it is a cluster of one on this machine, with a data directory of its own. Several replicas, each
/// with its own --id, --data-dir, --listen and --peer-listen, and all with the same --replicas, agree by Multi-Paxos
/// on one log of SQL operations and apply them to many SQLite databases. The options of a command may stand before it
/// or after it.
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

/// Moves the words that name the command before all options, where clap expects them. `words` begins with the program.
pub fn command_first(mut words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let root = command();
    let mut named = &root;
    let mut names = Vec::from_iter(words.next());
    let mut options = Vec::new();
    while let Some(word) = words.next() {
        if let Some(inner) = named.find_subcommand(&word) {
            named = inner;
            names.push(word);
            continue;
        }
        let text = word.to_string_lossy().into_owned();
        options.push(word);
        match text.strip_prefix("--") {
            // A value may look like a command: --data-dir log.
            Some(long) if takes_value(&root, long) => options.extend(words.next()),
            _ if text.starts_with('-') => {}
            _ => break,
        }
    }
    names.into_iter().chain(options).chain(words).collect()
}

/// Whether a command, or one below it, has this option with a value.
fn takes_value(command: &clap::Command, long: &str) -> bool {
    command.get_arguments().any(|it| it.get_long() == Some(long) && it.get_action().takes_values())
        || command.get_subcommands().any(|inner| takes_value(inner, long))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_may_stand_on_either_side_of_the_command() {
        let check = |given: &str, expected: &str| {
            let words = command_first(given.split(' ').map(OsString::from));
            assert_eq!(words, expected.split(' ').collect::<Vec<_>>());
        };
        check("d3bd --config a.toml check-config --id 2", "d3bd check-config --config a.toml --id 2");
        check("d3bd --insecure --id=2 print-config", "d3bd print-config --insecure --id=2");
        check("d3bd -y --data-dir log recover", "d3bd recover -y --data-dir log");
        check("d3bd --dir ca cert --name client node", "d3bd cert node --dir ca --name client");
        for unchanged in ["d3bd", "d3bd --data-dir demo", "d3bd help log", "d3bd log --from 3", "d3bd --id"] {
            check(unchanged, unchanged);
        }
    }
}
