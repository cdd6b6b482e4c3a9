//! The `d3bd` command line. `--help` and the man page are generated from these definitions.

use std::ffi::OsString;

use crate::cert::CertCommand;
use crate::config::{Flags, SETTINGS};
use crate::demo::DemoArguments;
use crate::kubernetes::KubernetesCommand;
use crate::membership::{MembershipArguments, RejoinArguments};

/// A replica of d3b, a RESTful distributed database server.
///
/// With no arguments, d3bd runs a single-node cluster on this machine in a default data directory. To run several
/// replicas, give each its own --data-dir, --listen, --peer-listen and --advertise, give all of them the same --join, and
/// run `d3bd init` once. They use Multi-Paxos to agree on one log of SQL operations and apply it to many SQLite
/// databases. Options may come before or after the command.
#[derive(Debug, clap::Parser)]
#[command(name = "d3bd", version, max_term_width = 100, args_conflicts_with_subcommands = true)]
pub struct DaemonCli {
    /// The command to execute; defaults to `run`
    #[command(subcommand)]
    pub command: Option<DaemonCommand>,
    /// Settings.
    #[command(flatten)]
    pub flags: Flags,
}

/// Subcommands of `d3bd`.
#[derive(Debug, clap::Subcommand)]
pub enum DaemonCommand {
    /// Run a replica (the default)
    Run(Flags),
    /// Start a temporary local cluster with a sample database, and print commands to try
    Demo(DemoArguments),
    /// Create a new cluster from running replicas that have peer.join set and empty disks; does nothing if one exists
    Init(MembershipArguments),
    /// Remove this replica from its cluster, or the members at the given peer addresses
    Leave(MembershipArguments),
    /// Move this replica's data aside, and join the cluster as a new replica; a running voter must be stopped first
    Rejoin(RejoinArguments),
    /// Generate a cluster CA and TLS certificates
    #[command(subcommand)]
    Cert(CertCommand),
    /// Check the configuration and exit
    CheckConfig(Flags),
    /// Print the effective configuration and the source of each value
    PrintConfig(Flags),
    /// Print the replicated log in a data directory; works whether or not the replica is running
    Log {
        /// First slot to print
        #[arg(long, value_name = "SLOT", default_value_t = 1)]
        from: u64,
        /// Maximum number of entries to print
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: u64,
        #[command(flatten)]
        flags: Flags,
    },
    /// Form a new cluster from one surviving replica after a majority is permanently lost
    Recover {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        flags: Flags,
    },
    /// Lifecycle hooks for the Helm chart
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
}

/// Returns the command definition, for man pages and shell completions.
pub fn command() -> clap::Command {
    <DaemonCli as clap::CommandFactory>::command().mut_subcommands(without_settings_in_help)
}

/// Leaves all settings but the data directory out of a subcommand's help, where they would bury its own options.
fn without_settings_in_help(command: clap::Command) -> clap::Command {
    let is_setting =
        |it: &clap::Arg| SETTINGS.iter().any(|setting| it.get_id() == setting.key && setting.flag != "data-dir");
    let command = command.mut_subcommands(without_settings_in_help);
    if !command.get_arguments().any(is_setting) {
        return command;
    }
    command
        .mut_args(|it| if is_setting(&it) { it.hide_short_help(true).hide_long_help(true) } else { it })
        .after_help("This command also takes the replica's other settings; see d3bd --help.")
}

/// Parses the command line. `words` starts with the program name.
///
/// # Errors
///
/// Returns clap's error for invalid arguments, and for a request for help or the version.
pub fn parse(words: impl Iterator<Item = OsString>) -> Result<DaemonCli, clap::Error> {
    clap::FromArgMatches::from_arg_matches(&command().try_get_matches_from(command_first(words))?)
}

/// Moves subcommand names in front of all options, where clap expects them. `words` starts with the program name.
fn command_first(mut words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let root = command();
    let mut current = &root;
    let mut names = Vec::from_iter(words.next());
    let mut options = Vec::new();
    while let Some(word) = words.next() {
        if let Some(inner) = current.find_subcommand(&word) {
            current = inner;
            names.push(word);
            continue;
        }
        let text = word.to_string_lossy().into_owned();
        options.push(word);
        match text.strip_prefix("--") {
            // An option value can look like a subcommand, as in `--data-dir log`.
            Some(long) if takes_value(&root, long) => options.extend(words.next()),
            _ if text.starts_with('-') => {}
            _ => break,
        }
    }
    names.into_iter().chain(options).chain(words).collect()
}

/// Whether `--long` takes a value in this command or any of its subcommands.
fn takes_value(command: &clap::Command, long: &str) -> bool {
    command.get_arguments().any(|it| it.get_long() == Some(long) && it.get_action().takes_values())
        || command.get_subcommands().any(|inner| takes_value(inner, long))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_top_level_help_lists_settings() {
        let parse = |line: &str| parse(line.split(' ').map(OsString::from));
        assert!(parse("d3bd --help").unwrap_err().to_string().contains("--keep-alive"));
        let help = parse("d3bd log --help").unwrap_err().to_string();
        assert!(
            help.contains("--from") && !help.contains("--keep-alive") && help.contains("see d3bd --help"),
            "{help}"
        );
        assert!(parse("d3bd log --keep-alive 1s").is_ok());
    }

    #[test]
    fn accepts_options_before_and_after_command() {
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
