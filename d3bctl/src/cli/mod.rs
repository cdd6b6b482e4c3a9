//! The commands and options of `d3bctl`. `--help`, shell completions and the man page are generated from these types.

mod sql;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueHint};
use d3b::{AccountName, DatabaseName, Role};

mod branches;
mod context;
mod diagnosis;
pub mod examples;
mod globals;
mod import;
mod login;
mod programs;
mod sinks;
mod usage;

pub use branches::{Branch, Rename, Rollback};
pub use context::{ContextCommand, ContextName};
pub use diagnosis::{DebugCommand, Kill, Requests, Statements, Top};
pub use globals::{Format, Globals, ReadLevel};
pub use import::Import;
pub use login::LoginArguments;
pub use programs::{Link, Run, Unlink};
pub use sinks::{SinkAdd, SinkCommand, SinkId};
pub use sql::{Migrate, Query, ShellArguments, Watch};
pub use usage::{Limits, List, Quota, SortKey};

/// Command-line client for d3b, a RESTful distributed database server.
///
/// Each request goes to one replica, and fails over to the next if that replica is unreachable or unavailable. A write
/// is executed only once, even if it has to be retried.
#[derive(Debug, Parser)]
#[command(name = "d3bctl", version, max_term_width = 100, subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: AnyCommand,
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "only one instance exists per process")]
pub enum AnyCommand {
    #[command(flatten)]
    Remote(RemoteCommand),
    /// Run an unmodified SQLite program, so that its linked databases are served by the cluster
    Run(Run),
    /// Log in with a password and save a token for these endpoints
    Login(LoginArguments),
    /// Revoke the saved token and delete it locally
    Logout {
        /// Only delete the local copy, for a cluster that is unreachable
        #[arg(long)]
        local: bool,
    },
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
pub enum RemoteCommand {
    /// Upload an SQLite 3 file as a database
    Upload(Upload),
    /// Create an empty database
    Create(DatabaseArgument),
    /// Download a consistent copy of a database
    Download(Download),
    /// Replace an SQLite file with a marker that refers your programs to a database; see run
    Link(Link),
    /// Replace a marker with a current copy of its database
    Unlink(Unlink),
    /// Drop a database and its media
    Delete(DatabaseArgument),
    /// Copy a database and its media on the server, now or at an earlier time
    Branch(Branch),
    /// Return a database and its media to an earlier state
    Rollback(Rollback),
    /// Rename a database atomically
    Rename(Rename),
    /// Show a database's origin, its branches and the times that can be restored
    Lineage(DatabaseArgument),
    /// List databases and their usage
    List(List),
    /// Show details of a database
    Info(DatabaseArgument),
    /// Show or change a database's settings
    Settings(DatabaseSettings),
    /// Show or change a database's storage quota, or the cluster default
    Quota(Quota),
    /// Limit the requests for a database, make it read-only or suspend it, or show its limits
    Limits(Limits),
    /// Show a database's schema
    Schema(TableArguments),
    /// Run one SQL statement, or several atomically
    Query(Query),
    /// Start an interactive SQL shell, like psql or sqlite3; type .help for commands
    Shell(ShellArguments),
    /// Import rows from a file into a table
    Import(Import),
    /// Dump a database as SQL that sqlite3 and d3bctl shell can load
    Dump(TableArguments),
    /// Apply pending numbered SQL migrations from a directory to one database or many
    Migrate(Migrate),
    /// Stream a database's row changes (change data capture)
    Watch(Watch),
    /// Manage webhooks that receive row changes
    #[command(subcommand)]
    Sink(SinkCommand),
    /// Upload and download a database's media files
    #[command(subcommand)]
    Media(MediaCommand),
    /// Inspect the Paxos log: entries, ballots and outcomes
    #[command(subcommand)]
    Log(LogCommand),
    /// Back up all databases and media to a file, verify a backup, or inspect the continuous backup
    Backup(Backup),
    /// Restore a backup into an empty cluster, or a single database into any cluster
    Restore(RestoreArguments),
    /// Inspect the cluster, change its membership and compare replicas
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage accounts and their rights; creating the first account enables access control
    #[command(subcommand)]
    Account(AccountCommand),
    /// Manage access tokens for applications
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show running statements, open transactions and lock waits on all replicas; non-admins see only their own
    Top(Top),
    /// End a read, a transaction, or a write that no replica has applied yet
    Kill(Kill),
    /// Show the calls, time and rows of each normalized statement, summed over all replicas
    Statements(Statements),
    /// Aliases of top and kill
    #[command(subcommand)]
    Requests(Requests),
    /// Collect diagnostics for a bug report
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Check the health of the cluster, and show the next command for each problem
    Status,
    /// Wait for a leader, for a healthy cluster, or until a replica has applied a slot
    Wait {
        /// leader: until a linearizable read succeeds; healthy: until status succeeds; slot=N: until a replica has applied slot N
        #[arg(long = "for", value_parser = WaitCondition::parse)]
        condition: WaitCondition,
        /// With slot=N: the database whose response contained N; required if it was restored
        #[arg(long, value_name = "DB")]
        db: Option<String>,
    },
    /// Print the client and server versions
    Version,
    /// Show the current account and its rights
    Whoami,
}

#[derive(Debug, Args)]
pub struct DatabaseArgument {
    /// Database name
    pub db: String,
}

#[derive(Debug, Args)]
pub struct DatabaseSettings {
    /// Database name
    pub db: String,
    /// Whether a plain BEGIN means BEGIN CONCURRENT
    #[arg(long, value_name = "true|false")]
    pub begin_concurrent: Option<bool>,
    /// Time zone of SQL's 'localtime' and 'utc' modifiers: an IANA name such as Europe/Berlin, or none
    #[arg(long, value_name = "ZONE")]
    pub time_zone: Option<String>,
}

#[derive(Debug, Args)]
pub struct Upload {
    /// Name for the new database
    pub db: String,
    /// SQLite 3 file, or - for standard input; an empty file creates an empty database
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// Replace an existing database, keeping its media; asks for confirmation on a terminal
    #[arg(long)]
    pub replace: bool,
    /// Account that owns the database; only an admin may name another account than its own
    #[arg(long, value_name = "ACCOUNT")]
    pub owner: Option<String>,
}

#[derive(Debug, Args)]
pub struct Download {
    /// Database name
    pub db: String,
    /// Output file, or - for standard output; defaults to DB.sqlite3
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Backup {
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// Output file, or - for standard output; defaults to d3b-SLOT.d3b
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Verify this backup file offline instead of taking a backup; - is standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "file")]
    pub verify: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Test whether the object store is suitable for continuous backups
    Check(StoreLocation),
    /// List the time ranges available for point-in-time recovery
    List(StoreLocation),
    /// Read and verify every object needed to restore the latest state
    Verify {
        #[command(flatten)]
        store: StoreLocation,
        /// Verify the objects for every restore point
        #[arg(long)]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub struct StoreLocation {
    /// s3://BUCKET/PREFIX or file:///DIRECTORY to access directly; by default, the cluster accesses its own store
    pub url: Option<String>,
    #[command(flatten)]
    pub options: StoreOptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct StoreOptions {
    /// S3 endpoint; defaults to AWS_ENDPOINT_URL, then AWS
    #[arg(long, value_name = "URL")]
    pub s3_endpoint: Option<String>,
    /// S3 region; defaults to AWS_REGION
    #[arg(long, value_name = "NAME")]
    pub s3_region: Option<String>,
    /// Credentials file in ~/.aws/credentials format; defaults to the AWS_* variables, then that file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub s3_credentials_file: Option<PathBuf>,
    /// Encryption key file, as in backup.key_file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub key_file: Option<PathBuf>,
    /// Cluster ID or ID prefix, if the URL holds backups of several clusters
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
}

#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// Backup file, - for standard input, or the URL of a continuous backup
    #[arg(value_name = "FILE|URL", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// Restore up to and including this slot; defaults to the backup's last slot
    #[arg(long, value_name = "SLOT")]
    pub to_slot: Option<u64>,
    /// Restore to this log time, such as 2026-11-24T08:15:00Z; UTC unless an offset is given
    #[arg(long, value_name = "TIME", conflicts_with = "to_slot")]
    pub to_time: Option<String>,
    /// Later backup of the same cluster whose log extends the restorable range; may be repeated, oldest first
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub log: Vec<PathBuf>,
    /// Restore only this database and its media; the cluster need not be empty
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// New name for the restored database; with --db, an --as that follows the word restore is an alias
    #[arg(long = "new-name", value_name = "NEW", requires = "db")]
    pub name: Option<String>,
    /// Restore a database even if replaying the log does not reproduce its recorded fingerprint
    #[arg(long)]
    pub accept_mismatch: bool,
    #[command(flatten)]
    pub options: StoreOptions,
}

#[derive(Debug, Args)]
pub struct TableArguments {
    /// Database name
    pub db: String,
    /// Only this table or view, with its indexes and triggers
    pub table: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum MediaCommand {
    /// Upload a file, optionally in one atomic operation with a statement
    Put(MediaPut),
    /// Download a file, or every file returned by a query
    Get(MediaGet),
    /// List files
    List(DatabaseArgument),
    /// Show details of a file
    Info(MediaId),
    /// Delete files
    Delete(MediaDelete),
}

#[derive(Debug, Args)]
pub struct MediaPut {
    /// Database name
    pub db: String,
    /// Input file, or - for standard input
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// Parameter values for --sql, as in query
    #[arg(value_name = "ARG", allow_negative_numbers = true, requires = "sql")]
    pub args: Vec<String>,
    /// File ID; defaults to the file name
    #[arg(long)]
    pub id: Option<String>,
    /// Statement to run atomically with the upload, or @FILE
    #[arg(long)]
    pub sql: Option<String>,
    /// Media type, such as image/jpeg; inferred from the file extension by default
    #[arg(long = "type", value_name = "TYPE")]
    pub media_type: Option<String>,
}

#[derive(Debug, Args)]
pub struct MediaGet {
    /// Database name
    pub db: String,
    /// File ID
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    pub id: Option<String>,
    /// Output file, or - for standard output; derived from the ID by default
    #[arg(value_hint = ValueHint::FilePath, conflicts_with = "dir")]
    pub file: Option<PathBuf>,
    /// Download every file whose ID is in the first column of this query, or @FILE
    #[arg(long, value_name = "SQL")]
    pub all: Option<String>,
    /// Output directory, created if necessary
    #[arg(long, value_hint = ValueHint::DirPath)]
    pub dir: Option<PathBuf>,
    /// Keep an incomplete download as FILE.part and resume it on the next run
    #[arg(long = "continue")]
    pub resume: bool,
}

#[derive(Debug, Args)]
pub struct MediaId {
    /// Database name
    pub db: String,
    /// File ID
    pub id: String,
}

#[derive(Debug, Args)]
pub struct MediaDelete {
    /// Database name
    pub db: String,
    /// File IDs
    #[arg(value_name = "ID", required = true)]
    pub ids: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// List entries, by default the latest 50; an import is shown as one line
    List(LogList),
    /// Show one entry; -o json includes every statement
    Show(LogShow),
    /// Show the latest entries, and optionally follow new ones
    Tail(LogTail),
    /// Show the first and last slot in the log
    Status,
    /// Verify every replica's entire log and compare them
    Verify,
    /// Void a poison entry that crashes every replica that applies it
    Void(LogShow),
}

#[derive(Debug, Args)]
pub struct LogList {
    /// Start at this slot instead of showing the latest entries
    #[arg(long, value_name = "SLOT")]
    pub from: Option<u64>,
    /// Show the last entries before this slot
    #[arg(long, value_name = "SLOT", conflicts_with = "from")]
    pub before: Option<u64>,
    /// Maximum number of entries
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub limit: u64,
    /// Only entries since this time, such as 2026-11-24T08:15:00Z, or an age such as 90m, 12h or 7d
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    #[command(flatten)]
    pub filter: LogFilter,
}

#[derive(Debug, Default, Args)]
pub struct LogFilter {
    /// Only entries for this database
    #[arg(long)]
    pub db: Option<String>,
    /// Only entries sent by this account
    #[arg(long)]
    pub account: Option<String>,
    /// Only entries whose statements or arguments contain this text, ignoring case
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
    /// Include statement arguments
    #[arg(long)]
    pub args: bool,
    /// Do not truncate or group entries, including imports
    #[arg(long)]
    pub full: bool,
}

#[derive(Debug, Args)]
pub struct LogShow {
    /// Slot number
    #[arg(value_name = "SLOT")]
    pub number: u64,
}

#[derive(Debug, Args)]
pub struct LogTail {
    /// Print new entries as they are applied, until interrupted
    #[arg(short, long)]
    pub follow: bool,
    /// Number of existing entries to show
    #[arg(short = 'n', long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(0..=1000))]
    pub limit: u64,
    #[command(flatten)]
    pub filter: LogFilter,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the members, the leader and each replica's last applied slot
    Status,
    /// Alias for status
    Members,
    /// Add a replica that is running with a fresh disk, and wait until it votes or, for a read replica, has caught up
    Add {
        /// ID of the new replica; must never have been used
        id: u32,
        /// HTTP address of the new replica
        url: String,
    },
    /// Remove a replica; its ID cannot be reused
    Remove {
        /// Replica ID
        id: u32,
    },
    /// Add a replica, and remove another once the new one is a voter
    Replace {
        /// ID of the replica to remove
        old: u32,
        /// ID of the new replica; must never have been used
        new: u32,
        /// HTTP address of the new replica
        url: String,
    },
    /// Transfer leadership to another replica
    Transfer {
        /// ID of the new leader; by default the current leader picks one
        id: Option<u32>,
    },
    /// Check that all replicas have identical databases
    Verify,
    /// Rebuild quarantined replicas from a healthy one
    Rebuild,
}

#[derive(Debug, Subcommand)]
pub enum AccountCommand {
    /// Create an account; prompts for the password or reads it from standard input
    Create(AccountCreate),
    /// List accounts
    List,
    /// Change an account's role and databases
    Rights(AccountRights),
    /// Change a password, by default your own; revokes the account's other tokens and logins
    Password(AccountPassword),
    /// Delete an account and its tokens
    Delete {
        /// Account name
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct AccountCreate {
    /// Name of the new account
    pub name: AccountName,
    /// Role to grant; defaults to admin for the first account and writer for later ones
    #[arg(long)]
    pub role: Option<Role>,
    /// Database the role applies to; may be repeated. Defaults to all databases
    #[arg(long = "db", value_name = "DB")]
    pub databases: Vec<DatabaseName>,
}

#[derive(Debug, Args)]
pub struct AccountRights {
    /// Account name
    pub name: String,
    /// New role
    #[arg(long)]
    pub role: Role,
    /// Database the role applies to; may be repeated. Defaults to all databases
    #[arg(long = "db", value_name = "DB")]
    pub databases: Vec<DatabaseName>,
}

#[derive(Debug, Args)]
pub struct AccountPassword {
    /// Account name
    pub name: Option<String>,
    /// Token to keep valid; may be repeated. Your saved login is always kept
    #[arg(long = "keep-token", value_name = "ID")]
    pub keep_tokens: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; it cannot be retrieved later
    Create(TokenCreate),
    /// List tokens, without their secrets
    List,
    /// Replace a signing key and print the new one; tokens signed with the old key are revoked at once
    Rotate {
        /// Key ID
        id: String,
        /// New public key in PEM format; required if the old key is a public key
        #[arg(long, value_name = "FILE")]
        public_key: Option<PathBuf>,
    },
    /// Delete a token or signing key
    Delete {
        /// Token ID
        id: String,
    },
    /// Revoke the tenant and shape tokens of one database; those that you sign later need its new token_generation, which info shows, as their generation claim
    Revoke {
        /// Database name
        #[arg(long)]
        db: String,
    },
}

#[derive(Debug, Args)]
pub struct TokenCreate {
    /// Description of the token
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
    /// Days until the token expires; by default never, or when the token that created it expires
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: Option<u32>,
    /// Account the token belongs to; defaults to your own
    #[arg(long = "for")]
    pub account: Option<AccountName>,
    /// Create a browser-safe token that can only subscribe to this shape: DB/TABLE or 'DB/TABLE(COLUMNS) WHERE FILTER'.
    /// May be repeated
    #[arg(long = "shape", value_name = "SHAPE")]
    pub shapes: Vec<d3b::shape::ShapeGrant>,
    /// Create a tenant token, which can only access this database; by default it expires after 3650 days
    #[arg(long, value_name = "DB", requires = "role", conflicts_with_all = ["shapes", "signing_key"])]
    pub db: Option<DatabaseName>,
    /// Role of the tenant token; it cannot be monitor
    #[arg(long, requires = "db")]
    pub role: Option<Role>,
    /// Print a key ID and an HS256 signing key instead, so that your server can issue tenant and shape tokens itself
    #[arg(long, conflicts_with = "shapes")]
    pub signing_key: bool,
    /// With --signing-key: register this Ed25519, P-256 or RSA public key in PEM format, and print only its ID
    #[arg(long, value_name = "FILE", requires = "signing_key")]
    pub public_key: Option<PathBuf>,
}

/// The condition for `wait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// A linearizable read succeeds.
    Leader,
    /// `status` succeeds.
    Healthy,
    /// A replica has applied this slot.
    Slot(u64),
}

impl WaitCondition {
    fn parse(text: &str) -> Result<WaitCondition, String> {
        match (text, text.strip_prefix("slot=").map(str::parse)) {
            ("leader", _) => Ok(WaitCondition::Leader),
            ("healthy", _) => Ok(WaitCondition::Healthy),
            (_, Some(Ok(slot))) => Ok(WaitCondition::Slot(slot)),
            _ => Err("expected leader, healthy or slot=N".to_owned()),
        }
    }
}

/// The longest timeout that d3bd accepts.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Parses a duration option.
///
/// # Errors
///
/// Fails unless the duration is more than zero and at most [`TIMEOUT_MAX`].
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match d3b::parse_duration(text).ok_or("expected a duration such as 500ms, 5s or 2m")? {
        Duration::ZERO => Err("it must be more than 0".to_owned()),
        duration if duration > TIMEOUT_MAX => Err("it must be at most an hour".to_owned()),
        duration => Ok(duration),
    }
}

/// Returns the clap definition of the command line.
pub fn command() -> clap::Command {
    let root = <Cli as clap::CommandFactory>::command();
    // A command's help would be buried under the global options, so each gets copies that only completion lists.
    let globals = root.get_arguments().map(|global| global.clone().hide_short_help(true).hide_long_help(true));
    let globals: Vec<_> = globals.collect();
    root.mut_subcommands(|command| examples::add(command.args(&globals), ""))
}

/// Parses the process arguments. Exits after printing help or a usage error.
pub fn parse() -> Cli {
    let mut matches = command().get_matches();
    // For `restore --db`, --as is the new database name. Everywhere else it names an account.
    if matches.subcommand_matches("restore").is_some_and(|restore| restore.contains_id("db")) {
        let mut words: Vec<_> = std::env::args_os().collect();
        for word in words.iter_mut().skip_while(|word| *word != "restore") {
            if let Some(rest) = word.to_str().and_then(|word| word.strip_prefix("--as")) {
                *word = format!("--new-name{rest}").into();
            }
        }
        matches = command().get_matches_from(words);
    }
    <Cli as clap::FromArgMatches>::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

#[cfg(test)]
mod tests;
