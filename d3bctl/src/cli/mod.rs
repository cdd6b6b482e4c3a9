//! The commands and options of `d3bctl`. `--help`, the completions and the manual page are generated from this file.

mod sql;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum, ValueHint};

use crate::bench::mix::Mix;

mod diagnosis;
pub mod examples;
mod globals;
mod local;
mod login;
mod sinks;

pub use diagnosis::{DebugCommand, Requests};
pub use globals::{Color, Format, Globals, LevelName, given};
pub use local::{ContextCommand, ContextName, LocalCommand};
pub use login::{LoginArguments, LoginCommand};
pub use sinks::{SinkAdd, SinkCommand, SinkFormatName, SinkId};
pub use sql::{Import, ImportFormat, Migrate, Query, ShellArguments, Watch};

/// The command line of d3b, a RESTful distributed database server.
///
/// It sends each request to one replica, and tries the next one if that replica cannot be reached or cannot serve. A write
/// is executed once, however often it has to be sent.
#[derive(Debug, Parser)]
#[command(name = "d3bctl", version, max_term_width = 100, subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: AnyCommand,
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "a process has one")]
pub enum AnyCommand {
    #[command(flatten)]
    Remote(RemoteCommand),
    #[command(flatten)]
    Login(LoginCommand),
    #[command(flatten)]
    Local(LocalCommand),
}

#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Upload an SQLite 3 file as a database
    Upload(Upload),
    /// Create an empty database
    Create(DatabaseArgument),
    /// Download a consistent copy of a database
    Download(Download),
    /// Drop a database and its media
    Delete(DatabaseArgument),
    /// List the databases
    List,
    /// Show one database
    Info(DatabaseArgument),
    /// Show the schema of a database
    Schema(TableArguments),
    /// Run one SQL statement, or several as one atomic operation
    Query(Query),
    /// Type SQL statements and see their results, as in psql and sqlite3; .help lists its commands
    Shell(ShellArguments),
    /// Import rows from a file into a table
    Import(Import),
    /// Write a database as SQL, which sqlite3 and the shell can read
    Dump(TableArguments),
    /// Run the numbered SQL files of a directory that the database has not seen yet, in their order
    Migrate(Migrate),
    /// Follow the rows that writes change in a database
    Watch(Watch),
    /// Send the rows that writes change to webhooks
    #[command(subcommand)]
    Sink(SinkCommand),
    /// Store and fetch the media files of a database
    #[command(subcommand)]
    Media(MediaCommand),
    /// Read the Paxos log: which entries were chosen, at which ballot, with which outcome
    #[command(subcommand)]
    Log(LogCommand),
    /// Back up all databases and media into one file, verify such a file, or look after the continuous backup
    Backup(Backup),
    /// Restore a backup into an empty cluster, or one database beside the others
    Restore(RestoreArguments),
    /// Show and change the members of the cluster, and compare their data
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage the accounts, which decide who may do what; the first one switches access control on
    #[command(subcommand)]
    Account(AccountCommand),
    /// Manage tokens, with which programs prove who they are
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show and cancel requests that run now
    #[command(subcommand)]
    Requests(Requests),
    /// Collect what a bug report needs
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Show for each endpoint whether it can serve
    Status,
    /// Wait for a leader, or until a replica has applied a slot
    Wait {
        /// leader: there is a leader, so that a linearizable read succeeds; slot=N: a replica has applied slot N
        #[arg(long = "for", value_name = "CONDITION", value_parser = WaitCondition::parse)]
        condition: WaitCondition,
    },
    /// Measure the cluster under load, and verify that it lost no acknowledged write
    Bench(Bench),
    /// Print the versions of d3bctl and of the server
    Version,
    /// Show who you are for the cluster, and what you may do
    Whoami,
}

#[derive(Debug, Args)]
pub struct DatabaseArgument {
    /// The database
    pub db: String,
}

#[derive(Debug, Args)]
pub struct Upload {
    /// The name for the database
    pub db: String,
    /// An SQLite 3 file, or an empty file for an empty database; - is standard input
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// Replace the database if it exists, and keep its media; asks for confirmation on a terminal
    #[arg(long)]
    pub replace: bool,
    /// Any text, kept with the database
    #[arg(long, value_name = "TEXT")]
    pub owner: Option<String>,
}

#[derive(Debug, Args)]
pub struct Download {
    /// The database
    pub db: String,
    /// The file to write; the default is DB.sqlite3; - is standard output
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Backup {
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// The file to write; the default is d3b-SLOT.d3b; - is standard output
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Verify this backup instead of taking one; needs no server; - is standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "file")]
    pub verify: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Try what the store of continuous backups can do
    Check(StorePlace),
    /// Show from when to when the continuous backup can restore
    List(StorePlace),
    /// Read and check all that a restore of the newest moment needs
    Verify {
        #[command(flatten)]
        place: StorePlace,
        /// All that any moment needs
        #[arg(long)]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub struct StorePlace {
    /// s3://BUCKET/PREFIX or file:///DIRECTORY, which needs no cluster; the default is to ask the cluster
    pub url: Option<String>,
    #[command(flatten)]
    pub options: StoreOptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct StoreOptions {
    /// The S3 server; the default is AWS_ENDPOINT_URL, or AWS
    #[arg(long, value_name = "URL")]
    pub s3_endpoint: Option<String>,
    /// The region of the bucket; the default is AWS_REGION
    #[arg(long, value_name = "NAME")]
    pub s3_region: Option<String>,
    /// A file in the form of ~/.aws/credentials; the default is the AWS_* variables, or that file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub s3_credentials_file: Option<PathBuf>,
    /// The key of encrypted backups, as in backup.key_file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub key_file: Option<PathBuf>,
    /// The beginning of a cluster's id, if the URL has backups of several
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
}

#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// A file of d3bctl backup, - for standard input, or the URL of a continuous backup
    #[arg(value_name = "FILE|URL", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// Restore the state after this slot; the default is the last slot of the backup
    #[arg(long, value_name = "SLOT")]
    pub to_slot: Option<u64>,
    /// Restore the state at this log time, such as 2026-11-24T08:15:00Z; without an offset it is UTC
    #[arg(long, value_name = "TIME", conflicts_with = "to_slot")]
    pub to_time: Option<String>,
    /// A later backup of the same cluster, to restore slots up to that one; can be repeated, the oldest first
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub log: Vec<PathBuf>,
    /// Only this database, with its media files; the cluster need not be empty
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// Its new name; with --db, --as after the word restore means this, too
    #[arg(long = "new-name", value_name = "NEW", requires = "db")]
    pub name: Option<String>,
    #[command(flatten)]
    pub options: StoreOptions,
}

#[derive(Debug, Args)]
pub struct TableArguments {
    /// The database
    pub db: String,
    /// Only this table or view, with its indexes and triggers
    pub table: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum MediaCommand {
    /// Store a file, alone or in one atomic step with a statement
    Put(MediaPut),
    /// Fetch a file, or all files that a query names
    Get(MediaGet),
    /// List the files
    List(DatabaseArgument),
    /// Show one file
    Info(MediaId),
    /// Delete files
    Delete(MediaDelete),
}

#[derive(Debug, Args)]
pub struct MediaPut {
    /// The database
    pub db: String,
    /// The file; - is standard input
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,
    /// Values for the parameters of --sql, as for query
    #[arg(value_name = "ARG", allow_negative_numbers = true, requires = "sql")]
    pub args: Vec<String>,
    /// The id of the file in the database; the default is its name
    #[arg(long, value_name = "ID")]
    pub id: Option<String>,
    /// A statement to run in the same atomic step, or @FILE
    #[arg(long, value_name = "SQL")]
    pub sql: Option<String>,
    /// The media type, such as image/jpeg; the default depends on the extension of the file
    #[arg(long = "type", value_name = "TYPE")]
    pub media_type: Option<String>,
}

#[derive(Debug, Args)]
pub struct MediaGet {
    /// The database
    pub db: String,
    /// The id of the file
    #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
    pub id: Option<String>,
    /// The file to write; the default is made from the id; - is standard output
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "dir")]
    pub file: Option<PathBuf>,
    /// Fetch every file whose id is in the first column of this query, or @FILE
    #[arg(long, value_name = "SQL")]
    pub all: Option<String>,
    /// The directory for the files; created if necessary
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: Option<PathBuf>,
    /// Keep an incomplete download as FILE.part, and continue it the next time
    #[arg(long = "continue")]
    pub resume: bool,
}

#[derive(Debug, Args)]
pub struct MediaId {
    /// The database
    pub db: String,
    /// The id of the file
    pub id: String,
}

#[derive(Debug, Args)]
pub struct MediaDelete {
    /// The database
    pub db: String,
    /// The ids of the files
    #[arg(value_name = "ID", required = true)]
    pub ids: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// List entries, by default the newest 50; an import is one line
    List(LogList),
    /// Show one entry; with -o json, every statement of it
    Show(LogShow),
    /// Show the newest entries, and with --follow also new ones
    Tail(LogTail),
    /// Show the first and the last slot of the log
    Status,
    /// Read the log of each replica from end to end, and compare the logs
    Verify,
    /// Void an entry that ends the process of every replica that applies it
    Void(LogShow),
}

#[derive(Debug, Args)]
pub struct LogList {
    /// The first slot; the default is to show the newest entries
    #[arg(long, value_name = "SLOT")]
    pub from: Option<u64>,
    /// Show the last entries before this slot
    #[arg(long, value_name = "SLOT", conflicts_with = "from")]
    pub before: Option<u64>,
    /// The largest number of entries
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub limit: u64,
    /// Only entries since this time: 2026-11-24T08:15:00Z, or 90m, 12h, 7d ago
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    #[command(flatten)]
    pub filter: LogFilter,
}

#[derive(Debug, Default, Args)]
pub struct LogFilter {
    /// Only entries of this database
    #[arg(long, value_name = "DB")]
    pub db: Option<String>,
    /// Only entries that this account has sent
    #[arg(long, value_name = "ACCOUNT")]
    pub account: Option<String>,
    /// Only entries with this text in a statement or an argument, in upper or lower case
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
    /// Show the arguments of statements, too
    #[arg(long)]
    pub args: bool,
    /// Show every entry and statement in full, also those of an import
    #[arg(long)]
    pub full: bool,
}

#[derive(Debug, Args)]
pub struct LogShow {
    /// The slot
    #[arg(value_name = "SLOT")]
    pub number: u64,
}

#[derive(Debug, Args)]
pub struct LogTail {
    /// Show new entries when they are applied, until interrupted
    #[arg(short, long)]
    pub follow: bool,
    /// The number of entries to begin with
    #[arg(short = 'n', long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(0..=1000))]
    pub limit: u64,
    #[command(flatten)]
    pub filter: LogFilter,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the members, the leader, and the last slot that each replica has applied
    Status,
    /// The same as status
    Members,
    /// Add a replica that runs on a fresh disk, and wait until it votes, or has caught up as a reader
    Add {
        /// The id of the new replica; no replica ever had it
        id: u32,
        /// The HTTP address of the new replica
        url: String,
    },
    /// Remove a replica; it cannot come back under its id
    Remove {
        /// The id of the replica
        id: u32,
    },
    /// Add a replica, and remove another one when the new one votes
    Replace {
        /// The id of the replica to remove
        old: u32,
        /// The id of the new replica; no replica ever had it
        new: u32,
        /// The HTTP address of the new replica
        url: String,
    },
    /// Make another replica the leader
    Transfer {
        /// The id of the next leader; by default the leader chooses
        id: Option<u32>,
    },
    /// Ask each replica whether its databases are the same as those of the others
    Verify,
    /// Rebuild the quarantined replicas from a healthy one
    Rebuild,
}

#[derive(Debug, Subcommand)]
pub enum AccountCommand {
    /// Create an account; asks for its password, or reads it from standard input
    Create(AccountCreate),
    /// List the accounts
    List,
    /// Change the role and the databases of an account
    Rights(AccountRights),
    /// Change a password, by default your own; this ends the other tokens and logins of the account
    Password(AccountPassword),
    /// Delete an account with its tokens
    Delete {
        /// The account
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct AccountCreate {
    /// The name of the new account
    pub name: String,
    /// What it may do: read; also write and create databases; or everything. The first account is an admin, later ones are
    /// writers by default
    #[arg(long, value_name = "ROLE")]
    pub role: Option<RoleName>,
    /// A database for which it has the role; may be repeated. The default is all databases
    #[arg(long = "db", value_name = "DB")]
    pub databases: Vec<String>,
}

#[derive(Debug, Args)]
pub struct AccountRights {
    /// The account
    pub name: String,
    /// Its new role
    #[arg(long, value_name = "ROLE")]
    pub role: RoleName,
    /// A database for which it has the role; may be repeated. The default is all databases
    #[arg(long = "db", value_name = "DB")]
    pub databases: Vec<String>,
}

#[derive(Debug, Args)]
pub struct AccountPassword {
    /// The account
    pub name: Option<String>,
    /// A token that stays valid; may be repeated. Your saved login always does
    #[arg(long = "keep-token", value_name = "ID")]
    pub keep_tokens: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// Reads databases and their media
    Reader,
    /// Also writes, and creates databases
    Writer,
    /// Also replaces and drops databases; an admin of all databases manages accounts and the cluster
    Admin,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; the cluster cannot show it again
    Create(TokenCreate),
    /// List the tokens, without their secrets
    List,
    /// Delete a token
    Delete {
        /// The id of the token
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct TokenCreate {
    /// What the token is for
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
    /// After how many days it expires; the default is never, or with the token that creates it
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: Option<u32>,
    /// The account that it acts for; the default is your own
    #[arg(long = "for", value_name = "ACCOUNT")]
    pub account: Option<String>,
    /// Make a token for a web page, which can only keep live copies of this: DB/TABLE, or 'DB/TABLE(COLUMNS) WHERE FILTER'.
    /// May be repeated
    #[arg(long = "shape", value_name = "SHAPE")]
    pub shapes: Vec<d3b::shape::ShapeGrant>,
    /// Print an id and a key instead, with which your server signs tokens for shapes itself
    #[arg(long, conflicts_with = "shapes")]
    pub signing_key: bool,
}

#[derive(Debug, Args)]
pub struct Bench {
    /// The operations: insert, keyed-insert, batch, update, read, stale-read, media-put, media-get; or several with their
    /// weights, such as insert=1,read=9
    #[arg(long, value_name = "MIX", default_value = "insert")]
    pub work: Mix,
    /// The number of clients; each has its own connection and sends one request at a time
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub clients: u32,
    /// Send this number of requests a second, however slow the answers are (an open loop); by default each client sends its
    /// next request after the last answer (a closed loop)
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// How long to measure
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// How long to run the load before measuring; 0 means no warm-up
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration_or_none)]
    pub warm_up: Duration,
    /// The number of databases; the operations are spread evenly over them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub databases: u32,
    /// The number of rows in each database to read and update
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub rows: u32,
    /// The number of rows in a batch
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub batch: u32,
    /// The size of the text in a row
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    pub size: u32,
    /// The size of a media file
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 10, value_parser = clap::value_parser!(u32).range(0..=64 << 20))]
    pub media_size: u32,
    /// The endpoint that a client begins with; after a failure it goes on to the next one
    #[arg(long, value_name = "TARGET", default_value = "all")]
    pub target: BenchTarget,
    /// The number of threads that drive the clients; one is enough for most servers
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub threads: u32,
    /// Also show a table with the results of each second
    #[arg(long)]
    pub timeline: bool,
    /// Keep the databases of the benchmark
    #[arg(long)]
    pub keep: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BenchTarget {
    /// All endpoints, each with the same number of clients
    All,
    /// The first endpoint
    First,
    /// The replica that leads when the benchmark begins
    Leader,
}

/// What `wait` waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// A linearizable read succeeds.
    Leader,
    /// A replica has applied this slot.
    Slot(u64),
}

impl WaitCondition {
    fn parse(text: &str) -> Result<WaitCondition, String> {
        if text == "leader" {
            return Ok(WaitCondition::Leader);
        }
        let slot = text.strip_prefix("slot=").and_then(|slot| slot.parse().ok());
        slot.map(WaitCondition::Slot).ok_or_else(|| "expected leader or slot=N".to_owned())
    }
}

/// The longest timeout that d3bd accepts.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

fn parse_duration(text: &str) -> Result<Duration, String> {
    Some(parse_duration_or_none(text)?).filter(|it| !it.is_zero()).ok_or_else(|| "it must be more than 0".to_owned())
}

fn parse_duration_or_none(text: &str) -> Result<Duration, String> {
    let duration = d3b::parse_duration(text).ok_or("expected a duration such as 500ms, 5s or 2m")?;
    if duration <= TIMEOUT_MAX { Ok(duration) } else { Err("it must be at most an hour".to_owned()) }
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate: &f64| (0.001..=10_000_000.0).contains(rate));
    rate.ok_or_else(|| "expected a number from 0.001 to 10,000,000".to_owned())
}

/// The definition of the command line.
pub fn command() -> clap::Command {
    examples::add(<Cli as clap::CommandFactory>::command(), "")
}

/// Parses the command line of this process. Help and errors end the process.
pub fn parse() -> Cli {
    let mut matches = command().get_matches();
    // Everywhere else, --as names an account.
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
