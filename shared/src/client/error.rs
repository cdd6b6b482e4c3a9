//! Errors of the client, and whether they allow another attempt.

use std::io;
use std::time::Duration;

use super::endpoint::Endpoint;
use super::request::WriteKey;
use crate::{ApiError, Code, tls};

const MORE_TIME: &str = "allow more time with --timeout (such as --timeout 5m)";

/// Why a request has no good answer.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A replica answered with a problem.
    #[error("{problem}")]
    ApiError {
        /// The endpoint that answered.
        endpoint: Endpoint,
        /// The body of the answer.
        problem: Box<ApiError>,
    },
    /// No endpoint could be reached.
    #[error("no endpoint can be reached: {}", listed(.0))]
    Unreachable(Vec<EndpointFailure>),
    /// At least one endpoint was reached, but none answered in time.
    #[error("there was no answer in time: {}", listed(.0))]
    Timeout(Vec<EndpointFailure>),
    /// A read has used up its time on a replica that can serve. The replica ends it, because its connection is closed.
    #[error("the read took longer than {wait:?} on {endpoint}, and was stopped")]
    SlowRead {
        /// The endpoint that ran the read.
        endpoint: Endpoint,
        /// The time that the read had.
        wait: Duration,
    },
    /// A write was sent, and no answer says whether it took effect.
    #[error("it is not known whether the write took effect: {}", listed(.failures))]
    OutcomeUnknown {
        /// The key with which to ask for the outcome.
        key: WriteKey,
        /// The failed attempts.
        failures: Vec<EndpointFailure>,
    },
    /// A server answered that is not d3bd.
    #[error("{endpoint} answered with status {status}, but not like d3bd")]
    Foreign {
        /// The endpoint that answered.
        endpoint: Endpoint,
        /// The HTTP status.
        status: u16,
    },
    /// The connection broke in the middle of an answer.
    #[error("the answer of {endpoint} broke off: {cause}")]
    BrokenOff {
        /// The endpoint that answered.
        endpoint: Endpoint,
        /// What happened to the connection.
        cause: String,
    },
    /// An answer has another form than the route should return.
    #[error("the answer of {endpoint} cannot be read: {detail}")]
    Malformed {
        /// The endpoint that answered.
        endpoint: Endpoint,
        /// What is wrong with the answer.
        detail: String,
    },
    /// The body of the request could not be read.
    #[error("the file to send cannot be read")]
    Source(#[source] io::Error),
    /// The request contains something that HTTP does not allow, such as a line feed in a header.
    #[error("the request is not valid HTTP")]
    Request(#[source] ureq::http::Error),
}

/// A failed attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointFailure {
    /// The endpoint that was tried.
    pub endpoint: Endpoint,
    /// The cause, in a few words.
    pub cause: String,
    /// What the user can do about this cause, if there is anything special.
    pub hint: Option<&'static str>,
}

fn listed(failures: &[EndpointFailure]) -> String {
    let texts = failures.iter().map(|failure| format!("{}: {}", failure.endpoint, failure.cause));
    texts.collect::<Vec<_>>().join("; ")
}

impl ClientError {
    /// The exit code of `d3bctl` after this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            ClientError::ApiError { problem, .. } => problem.code.exit_code(),
            ClientError::Unreachable(_) => 3,
            ClientError::Timeout(_)
            | ClientError::SlowRead { .. }
            | ClientError::OutcomeUnknown { .. }
            | ClientError::BrokenOff { .. } => 8,
            ClientError::Foreign { .. }
            | ClientError::Malformed { .. }
            | ClientError::Source(_)
            | ClientError::Request(_) => 1,
        }
    }

    /// What the user of `d3bctl` can do about it.
    pub fn hint(&self) -> Option<String> {
        match self {
            // The server does not know how its client allows more time.
            ClientError::ApiError { problem, .. } if problem.code == Code::RequestTimeout => {
                problem.hint.as_ref().map(|hint| hint.replacen("allow more time", MORE_TIME, 1))
            }
            ClientError::ApiError { problem, .. } => problem.hint.clone(),
            ClientError::SlowRead { .. } => Some(format!("{MORE_TIME}, or ask for less")),
            ClientError::Unreachable(failures) => {
                let usual = "check that d3bd runs there, or name other endpoints with -e or D3B_ENDPOINTS";
                Some(failures.iter().find_map(|failure| failure.hint).unwrap_or(usual).to_owned())
            }
            ClientError::Timeout(_) => Some("allow more time with --timeout".to_owned()),
            ClientError::OutcomeUnknown { key, failures } => {
                Some(key.hint(failures.first().map_or("ENDPOINT", |failure| failure.endpoint.as_str())))
            }
            ClientError::Foreign { .. } => {
                Some("check that this is the HTTP address of d3bd, or name another one with -e".to_owned())
            }
            ClientError::BrokenOff { .. } => Some("try again; the output so far is incomplete".to_owned()),
            ClientError::Malformed { .. } => Some("compare the versions with d3bctl version".to_owned()),
            ClientError::Source(_) | ClientError::Request(_) => None,
        }
    }
}

/// Why one attempt failed.
pub(super) enum AttemptError {
    /// Another attempt may succeed.
    Failed(FailedAttempt),
    /// Every other attempt would fail too.
    Final(ClientError),
}

impl AttemptError {
    /// The replica may have got the request, but its answer was lost.
    pub(super) fn lost(cause: String) -> AttemptError {
        AttemptError::Failed(FailedAttempt::lost(cause))
    }
}

pub(super) struct FailedAttempt {
    pub(super) cause: String,
    /// Whether the replica may have executed the request.
    pub(super) sent: bool,
    /// Whether the same endpoint may answer after a pause.
    pub(super) again: bool,
    /// Whether the attempt ran out of time.
    pub(super) late: bool,
    pub(super) hint: Option<&'static str>,
    /// The answer of the replica, if there was one.
    pub(super) problem: Option<Box<ApiError>>,
}

impl FailedAttempt {
    pub(super) fn lost(cause: String) -> FailedAttempt {
        FailedAttempt { cause, sent: true, again: true, late: false, hint: None, problem: None }
    }
}

impl From<&ureq::Error> for FailedAttempt {
    fn from(error: &ureq::Error) -> FailedAttempt {
        let tls = tls_error(error);
        let sent = match error {
            _ if tls.is_some_and(is_refusal) => false,
            ureq::Error::HostNotFound | ureq::Error::ConnectionFailed | ureq::Error::BadUri(_) => false,
            ureq::Error::Timeout(timeout) => !matches!(timeout, ureq::Timeout::Resolve | ureq::Timeout::Connect),
            // Only connecting fails with these errors.
            ureq::Error::Io(error) => !matches!(
                error.kind(),
                io::ErrorKind::ConnectionRefused
                    | io::ErrorKind::HostUnreachable
                    | io::ErrorKind::NetworkUnreachable
                    | io::ErrorKind::NetworkDown
                    | io::ErrorKind::AddrNotAvailable
            ),
            // Newer versions of ureq may have other errors, which may happen after sending.
            _ => true,
        };
        let late = sent && matches!(error, ureq::Error::Timeout(_));
        FailedAttempt { cause: describe(error), sent, again: sent, late, hint: tls.and_then(tls::hint), problem: None }
    }
}

/// Why TLS failed, if it did.
fn tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    match error {
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => tls::error_in(error),
        _ => None,
    }
}

/// Whether one side has refused the other during the handshake, so that no request was read.
fn is_refusal(error: &rustls::Error) -> bool {
    match error {
        rustls::Error::InvalidCertificate(_) | rustls::Error::InvalidMessage(_) => true,
        // With TLS 1.3 this arrives after the request was sent.
        rustls::Error::AlertReceived(alert) => tls::is_about_certificate(*alert),
        _ => false,
    }
}

/// Describes an error of ureq in a few words.
fn describe(error: &ureq::Error) -> String {
    if let Some(error) = tls_error(error) {
        return tls::describe(error);
    }
    match error {
        ureq::Error::Io(error) => describe_io(error),
        ureq::Error::HostNotFound => "the host is unknown".to_owned(),
        ureq::Error::Timeout(ureq::Timeout::Resolve) => "the name of the host was not resolved in time".to_owned(),
        ureq::Error::Timeout(ureq::Timeout::Connect) => "no connection in time".to_owned(),
        ureq::Error::Timeout(_) => "no answer in time".to_owned(),
        other => other.to_string(),
    }
}

/// Describes an error of a connection in a few words.
pub(super) fn describe_io(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => "the connection was reset".to_owned(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionAborted => "the connection was closed".to_owned(),
        _ => error.get_ref().and_then(|inner| inner.downcast_ref()).map_or_else(|| error.to_string(), describe),
    }
}
