//! Command errors, each with a cause, an exit code and usually a hint. See d3bctl(1) for the exit codes.

use std::io;
use std::path::PathBuf;

use d3b::client::ClientError;
use d3b::{ApiError, Code, Reason, Rejection};

/// The result of a command, unless another error type is given.
pub type Result<T, E = CliError> = std::result::Result<T, E>;

/// Exit code for a closed output pipe: 128 plus SIGPIPE, as a shell reports it.
pub const EXIT_PIPE: u8 = 141;

/// The kind of an error detected by d3bctl itself. The discriminant is the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The request, the SQL or a local file was rejected.
    Rejected = 1,
    Usage = 2,
    Unreachable = 3,
    NotFound = 5,
    /// Something already exists, or a precondition failed.
    Conflict = 6,
    NoQuorum = 7,
    /// Also any other unknown outcome.
    Timeout = 8,
    /// Data is corrupt.
    Integrity = 9,
    /// A replica is unavailable or has diverged.
    Unhealthy = 10,
    /// `migrate --status` found pending migrations.
    Pending = 11,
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

/// Creates a usage error, for cases that clap does not catch.
pub fn usage(cause: impl ToString) -> CliError {
    Exit::Usage.error(cause)
}

pub fn rejected(cause: impl ToString) -> CliError {
    Exit::Rejected.error(cause)
}

/// A command error.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An error that is only displayed, never matched on. `code` is the exit code.
    #[error("{cause}")]
    Failed { code: u8, cause: String, hint: Option<String> },
    /// An error with its location in a file or statement.
    #[error("{}{error}", .location.name)]
    At { location: Box<ErrorLocation>, error: Box<CliError> },
    /// A local file error.
    #[error("{}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot write output")]
    Output(#[source] io::Error),
    #[error("cannot read standard input")]
    Input(#[source] io::Error),
}

impl From<Rejection> for CliError {
    fn from(rejection: Rejection) -> CliError {
        CliError::Failed { code: rejection.code.exit_code(), cause: rejection.detail, hint: rejection.hint }
    }
}

/// An error's location and a suggested correction. Every part is optional.
#[derive(Debug, Default)]
pub struct ErrorLocation {
    /// A prefix such as `line 7: `.
    pub name: String,
    /// The offending source line, with carets under the error.
    pub excerpt: Option<String>,
    /// A similar name that the user may have meant.
    pub suggestion: Option<String>,
}

impl ErrorLocation {
    /// Creates a location from a label such as `line 7`.
    pub fn named(name: &str) -> ErrorLocation {
        ErrorLocation { name: format!("{name}: "), ..ErrorLocation::default() }
    }

    pub fn of(self, error: CliError) -> CliError {
        CliError::At { location: Box::new(self), error: Box::new(error) }
    }
}

impl CliError {
    /// Creates the error for a download that differs from what the server declared.
    pub fn corrupt(cause: &str) -> CliError {
        Exit::Integrity.with_hint(format!("download is corrupt: {cause}"), "no file was written; try again")
    }

    /// Like [`CliError::api_error`], to reword the response.
    pub fn api_error_mut(&mut self) -> Option<&mut ApiError> {
        match self {
            CliError::At { error, .. } => error.api_error_mut(),
            CliError::Client(ClientError::ApiError { error, .. }) => Some(error),
            _ => None,
        }
    }

    /// Creates the error for a condition that was not met in time.
    pub fn timed_out(cause: &str) -> CliError {
        Exit::Timeout.with_hint(format!("timed out: {cause}"), "increase the timeout with --timeout")
    }

    pub fn no_such_table(db: &str, table: &str) -> CliError {
        let hint = "omit TABLE to see the whole schema";
        Exit::NotFound.with_hint(format!("database {db} has no table or view {table}"), hint)
    }

    /// Returns the server's error response, if this is one, with or without a location.
    pub fn api_error(&self) -> Option<&ApiError> {
        match self {
            CliError::At { error, .. } => error.api_error(),
            CliError::Client(ClientError::ApiError { error, .. }) => Some(error),
            _ => None,
        }
    }

    /// Returns true if the server responded with `code`.
    pub fn is(&self, code: Code) -> bool {
        self.api_error().is_some_and(|error| error.code == code)
    }

    /// Returns the index of the failed statement in a batch.
    pub fn statement(&self) -> Option<usize> {
        self.api_error()?.statement?.try_into().ok()
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            CliError::Client(error) => error.exit_code(),
            CliError::Failed { code, .. } => *code,
            CliError::At { error, .. } => error.exit_code(),
            CliError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => EXIT_PIPE,
            CliError::File { .. } | CliError::Output(_) | CliError::Input(_) => Exit::Rejected as u8,
        }
    }

    /// Returns the server's reason for the error.
    pub fn reason(&self) -> Option<Reason> {
        self.api_error()?.reason
    }

    /// Returns a suggested fix.
    pub fn hint(&self) -> Option<String> {
        let no_quorum =
            "d3bctl cluster status shows which replicas are down; --level stale runs queries without a majority";
        match self {
            // The server's hints refer to HTTP, so substitute d3bctl equivalents.
            _ if self.is(Code::NoQuorum) => Some(no_quorum.to_owned()),
            CliError::Client(error) => error.hint(),
            CliError::Failed { hint, .. } => hint.clone(),
            CliError::At { error, .. } => error.hint(),
            CliError::File { .. } | CliError::Output(_) | CliError::Input(_) => None,
        }
    }
}

/// Converts an error of a temporary file, which has no path of its own.
pub fn temporary(error: io::Error) -> CliError {
    at(std::env::temp_dir())(error)
}

/// Returns a `map_err` adapter that attaches a path to an I/O error.
pub fn at(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> CliError {
    let path = path.into();
    move |source| CliError::File { path, source }
}
