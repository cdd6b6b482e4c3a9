//! A run as data. A script's file has one line of JSON for the setup, and one for each step.
//!
//! Every subsequence of a script is a valid script: a step that lacks its database or its mark does nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The machines are numbered from 1. A machine keeps its number when its replica gets a new ID.
pub const MACHINES: u32 = 3;

/// The machine of the read replica, if there is one.
pub const READER: u32 = MACHINES + 1;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Script {
    pub setup: Setup,
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Setup {
    /// Flags of `d3bd`, with a value for each machine.
    pub settings: BTreeMap<String, [String; MACHINES as usize]>,
    pub continuous_backup: bool,
    /// The size of each machine's own disk, which needs root. Otherwise they share the temporary directory.
    pub disk_mib: Option<u64>,
    /// Gives each machine a private network namespace, which needs root. Otherwise there are no partitions.
    pub virtual_network: bool,
    pub read_replica: bool,
    /// Requires authentication. `Sql` steps then use a tenant token, and all others an admin's.
    pub accounts: bool,
    /// Sends the bystander's changes to a webhook.
    pub sink: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Step {
    Sql(Request),
    /// Like `Sql`, and compares the CPU time with the model's.
    Measure(Request),
    /// Like `Sql`, for `VACUUM ERASE`, which needs the admin and restarts the change feed.
    Erase(Request),
    /// Sends reads while another client holds the write lock.
    ReadWhileLocked(Request),
    /// Starts an interactive transaction, which stays open during the following steps.
    Begin(Request),
    /// Runs more statements in the oldest open transaction, and commits it.
    Commit {
        machine: u32,
        statements: Vec<String>,
    },
    Race(Race),
    /// A race for a database that cannot apply its entries until the steps in `meanwhile` have ended.
    Stuck {
        stall: Stall,
        race: Race,
    },
    /// A write that fails on every replica, so that the cluster must void it. Its steps start `delay_ms` after it. This needs the
    /// test hooks of a build with debug assertions.
    Poison {
        db: String,
        delay_ms: u64,
        meanwhile: Vec<Step>,
    },
    /// Kills a few of the logged writes that wait in the current race.
    Kill,
    /// Sends bytes, one per character, to the HTTP port.
    Malformed {
        machine: u32,
        bytes: String,
        half_close: bool,
    },

    /// Creates or replaces a database with a file that plain SQLite builds, starting from the model of `like`.
    Upload {
        db: String,
        like: Option<String>,
        statements: Vec<String>,
    },
    Download {
        db: String,
    },
    /// Remembers the current state, for branches and rollbacks.
    Mark {
        db: String,
    },
    /// `mark` counts back from the database's latest mark, and wraps around.
    Branch {
        db: String,
        name: String,
        mark: Option<usize>,
    },
    Rollback {
        db: String,
        mark: usize,
    },
    Rename {
        db: String,
        name: String,
    },
    /// Replaces `name`, if both databases exist, by a rename or a branch.
    ReplaceDatabase {
        db: String,
        name: String,
        by_rename: bool,
    },
    Drop {
        db: String,
    },
    /// Sets a database's quota, or the default one.
    Quota {
        db: Option<String>,
        size: Option<u64>,
    },
    /// Sets a database's time zone to one of [`TIME_ZONES`], or removes it.
    TimeZone {
        db: String,
        zone: Option<String>,
    },
    /// Suspends a database, lets it continue with generous limits, and revokes its tokens.
    Suspend {
        db: String,
    },
    PutMedia {
        db: String,
        id: String,
        size: usize,
    },
    DeleteMedia {
        db: String,
        id: String,
    },
    /// Follows the change feed, and the shape of the rows of `table` whose `v` is less than `below`.
    Subscribe {
        db: String,
        table: String,
        below: u64,
    },

    /// Impairs a machine until the next fault or `Heal`.
    Fault {
        machine: u32,
        fault: Fault,
    },
    Heal,
    /// Offsets one machine's wall clock, and corrects the others.
    Clock {
        machine: u32,
        seconds: i64,
    },
    /// Kills and restarts all replicas.
    CrashAll,
    /// Erases a machine's disk. Its replica must rejoin.
    Wipe {
        machine: u32,
    },
    /// Strikes all machines at once. An operator then follows `d3bctl status`. Subscriptions, transactions and marks do not
    /// survive it.
    Disaster {
        mishaps: [Mishap; MACHINES as usize],
    },
    /// Adds a replica, checks it and removes it.
    Join,
    TransferLeadership,
    /// Makes all databases durable and compacts the log.
    Compact,
    /// Restores a new archive, or the continuous backup, into another cluster and compares the two.
    Restore {
        continuous: bool,
    },
    /// Compares all databases and subscribers with the model, and the replicas with each other.
    Check,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Kill,
    Pause,
    FullDisk,
    /// The machine is cut off from its peers, but not from clients.
    Partition,
    /// Only its outgoing packets are lost.
    OneWayPartition,
}

/// What a disaster does to one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::VariantArray)]
#[serde(rename_all = "snake_case")]
pub enum Mishap {
    None,
    Down,
    FullDisk,
    LostDisk,
    /// The disk is replaced with a copy from before the last restart.
    OldCopy,
    CorruptLog,
    CorruptCatalogue,
}

/// Concurrent clients of one database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Race {
    pub db: String,
    /// Batches and interactive transactions, which are dealt out to several writers.
    pub requests: Vec<Request>,
    pub rival: Option<Rival>,
    /// Steps for the cluster as a whole, which start while requests are in flight.
    pub meanwhile: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Stall {
    pub cause: Cause,
    pub machines: Vec<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// A statement takes minutes. This needs the test hooks of a build with debug assertions.
    SlowStatement,
    /// Writes to the database's files fail.
    WriteErrors,
    /// Syncs of the database's files fail.
    SyncErrors,
}

/// An operation on a database that competes with its writers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rival {
    Branch { name: String },
    Rename { name: String },
    PutMedia { id: String, size: usize },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    #[default]
    Deferred,
    Immediate,
    /// The model cannot predict the rowids of this mode.
    Concurrent,
}

/// Statements of one client connection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub db: String,
    /// The next machine stands in for an impaired one.
    pub machine: u32,
    pub route: Route,
    pub expect: Expect,
    pub statements: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Route {
    /// A request for each statement.
    Query,
    Batch {
        deferred_foreign_keys: bool,
    },
    Script,
    Transaction {
        foreign_keys: bool,
        #[serde(default)]
        mode: Mode,
    },
    /// A Hrana stream. Each user-defined function takes any number of arguments and returns [`FUNCTION_RESULT`].
    Stream {
        functions: Vec<String>,
    },
    /// A program that uses the drop-in library, in a time zone that is `hours` ahead of UTC. Its statements may contain
    /// [`LOCAL_TIME`], or start with [`LATIN_1`].
    Linked {
        hours: u8,
    },
}

pub const LOCAL_TIME: &str = "time('2020-07-01', 'localtime')";

/// The rest of the statement is sent in this encoding, so its literals are not valid UTF-8.
pub const LATIN_1: &str = ".latin1 ";

/// Each with its local time at midnight UTC on 1 July 2020.
pub const TIME_ZONES: [(&str, &str); 2] = [("Europe/Berlin", "02:00:00"), ("Asia/Kathmandu", "05:45:00")];

pub const FUNCTION_RESULT: &str = "client";

/// How closely d3b must follow the model. A quota or a full disk may refuse any request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expect {
    Same,
    /// d3b may refuse a statement that it does not support, or that exceeds a limit.
    SameOrDenied,
    /// The statements depend on time or randomness. From here on, the database is only compared with its copies.
    Unpredictable,
}

impl Step {
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Whether it can stop a replica or change the leader.
    pub fn is_disruptive(&self) -> bool {
        matches!(
            self,
            Step::Fault { .. }
                | Step::CrashAll
                | Step::Wipe { .. }
                | Step::Join
                | Step::Stuck { .. }
                | Step::Poison { .. }
                | Step::TransferLeadership
        )
    }

    pub fn request(&self) -> Option<&Request> {
        match self {
            Step::Sql(request)
            | Step::Measure(request)
            | Step::Erase(request)
            | Step::ReadWhileLocked(request)
            | Step::Begin(request) => Some(request),
            _ => None,
        }
    }

    pub fn race_mut(&mut self) -> Option<&mut Race> {
        match self {
            Step::Race(race) | Step::Stuck { race, .. } => Some(race),
            _ => None,
        }
    }

    /// The lists from which the shrinker may remove elements.
    pub fn lists(&mut self) -> Vec<&mut Vec<String>> {
        match self {
            Step::Sql(request)
            | Step::Measure(request)
            | Step::Erase(request)
            | Step::ReadWhileLocked(request)
            | Step::Begin(request) => match &mut request.route {
                Route::Stream { functions } => vec![&mut request.statements, functions],
                _ => vec![&mut request.statements],
            },
            Step::Upload { statements, .. } | Step::Commit { statements, .. } => vec![statements],
            Step::Race(race) | Step::Stuck { race, .. } => {
                race.requests.iter_mut().map(|request| &mut request.statements).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", serde_json::json!(self.setup))?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{}", serde_json::json!(step)))
    }
}

impl FromStr for Script {
    type Err = serde_json::Error;

    /// Ignores empty lines and those that start with `#`.
    fn from_str(text: &str) -> Result<Script, serde_json::Error> {
        let mut lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let setup = serde_json::from_str(lines.next().unwrap_or_default())?;
        Ok(Script { setup, steps: lines.map(serde_json::from_str).collect::<Result<_, _>>()? })
    }
}
