//! Errors of commands: each has a cause, an exit code, and often a hint. d3bctl(1) documents the exit codes.

use std::io;
use std::path::PathBuf;

use d3b::client::ClientError;
use d3b::{ApiError, Code};

/// The reader of the output has closed the pipe: 128 plus SIGPIPE, as a shell reports it.
pub const EXIT_PIPE: u8 = 141;

/// What to do about a database that exists already.
pub const REPLACE: &str = "d3bctl upload --replace replaces it";

/// The kind of an error that d3bctl finds by itself. Its number is the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The request, the SQL or a local file was rejected.
    Rejected = 1,
    Usage = 2,
    Unreachable = 3,
    NotFound = 5,
    /// Something exists already, or is not as expected.
    Conflict = 6,
    NoQuorum = 7,
    Timeout = 8,
    /// Data is damaged.
    Integrity = 9,
    /// A replica cannot serve, or differs from the others.
    Unhealthy = 10,
    /// Ctrl-C: 128 plus SIGINT.
    Interrupted = 130,
}

impl Exit {
    pub fn error(self, cause: impl ToString) -> CliError {
        CliError::Failed { code: self as u8, cause: cause.to_string(), hint: None }
    }

    pub fn with_hint(self, cause: impl ToString, hint: &str) -> CliError {
        CliError::Failed { code: self as u8, cause: cause.to_string(), hint: Some(hint.to_owned()) }
    }
}

/// An error of the command line that clap does not find.
pub fn usage(cause: impl ToString) -> CliError {
    Exit::Usage.error(cause)
}

pub fn rejected(cause: impl ToString) -> CliError {
    Exit::Rejected.error(cause)
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An error that only the user has to understand. `code` is the exit code.
    #[error("{cause}")]
    Failed { code: u8, cause: String, hint: Option<String> },
    /// An error with its place in a file or statement.
    #[error("{}{error}", .place.name)]
    At { place: Box<ErrorPlace>, error: Box<CliError> },
    /// An error of a local file.
    #[error("{}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("the output cannot be written")]
    Output(#[source] io::Error),
    #[error("standard input cannot be read")]
    Input(#[source] io::Error),
    /// A download is not what the server sent.
    #[error("the download is damaged: {0}")]
    Corrupt(DownloadCorruption),
}

/// Where an error is, and what may help. Each part may be empty.
#[derive(Debug, Default)]
pub struct ErrorPlace {
    /// Such as `line 7: `.
    pub name: String,
    /// The line of the statement, with a mark below the place.
    pub excerpt: Option<String>,
    /// The name that the user may have meant.
    pub suggestion: Option<String>,
}

impl ErrorPlace {
    /// A place with only a name, such as `line 7`.
    pub fn named(name: &str) -> ErrorPlace {
        ErrorPlace { name: format!("{name}: "), ..ErrorPlace::default() }
    }

    pub fn of(self, error: CliError) -> CliError {
        CliError::At { place: Box::new(self), error: Box::new(error) }
    }
}

/// How a download differs from what the server announced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DownloadCorruption {
    #[error("it has {found} bytes instead of {expected}")]
    Size { expected: u64, found: u64 },
    #[error("its SHA-256 is {found} instead of {expected}")]
    Digest { expected: d3b::Digest, found: d3b::Digest },
    #[error("the file was replaced while it was fetched")]
    Replaced,
}

impl CliError {
    /// A condition did not become true in time.
    pub fn timed_out(cause: &str) -> CliError {
        Exit::Timeout.with_hint(format!("timed out: {cause}"), "allow more time with --timeout")
    }

    pub fn no_such_table(schema: &crate::cli::TableArguments) -> CliError {
        let db = &schema.db;
        let table = schema.table.as_deref().unwrap_or_default();
        let hint = "leave out TABLE to see the whole schema";
        Exit::NotFound.with_hint(format!("the database {db} has no table or view {table}"), hint)
    }

    /// The problem that a replica has answered with.
    pub fn problem(&self) -> Option<&ApiError> {
        if let CliError::Client(ClientError::ApiError { problem, .. }) = self { Some(problem) } else { None }
    }

    /// Whether a replica has answered with this code.
    pub fn is(&self, code: Code) -> bool {
        self.problem().is_some_and(|problem| problem.code == code)
    }

    /// The index of the statement that has failed in a batch.
    pub fn statement(&self) -> Option<usize> {
        self.problem()?.statement?.try_into().ok()
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            CliError::Client(error) => error.exit_code(),
            CliError::Failed { code, .. } => *code,
            CliError::At { error, .. } => error.exit_code(),
            CliError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => EXIT_PIPE,
            CliError::File { .. } | CliError::Output(_) | CliError::Input(_) => Exit::Rejected as u8,
            CliError::Corrupt(_) => Exit::Integrity as u8,
        }
    }

    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        let no_quorum = "d3bctl cluster status shows which replicas are down; --level stale reads without a majority";
        match self {
            // The hints of the server are about HTTP. These have a better form for the user of `d3bctl`.
            _ if self.is(Code::NoQuorum) => Some(no_quorum.to_owned()),
            _ if self.is(Code::Exists) => Some(REPLACE.to_owned()),
            CliError::Client(error) => error.hint(),
            CliError::Failed { hint, .. } => hint.clone(),
            CliError::At { error, .. } => error.hint(),
            CliError::Corrupt(_) => Some("no file was written; try again".to_owned()),
            CliError::File { .. } | CliError::Output(_) | CliError::Input(_) => None,
        }
    }
}

/// For `map_err`: adds the path to an error of a file.
pub fn at(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> CliError {
    let path = path.into();
    move |source| CliError::File { path, source }
}
