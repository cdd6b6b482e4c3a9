//! Client errors and their retry classification.

use std::io;
use std::time::Duration;

use super::endpoint::Endpoint;
use super::request::WriteKey;
use crate::{ApiError, Effect, Reason, tls};

const TIMEOUT_OPTION: &str = "set the timeout with --timeout (such as --timeout 5m)";

/// An error from [`HttpClient::send`](super::HttpClient::send) or from reading a response.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A replica returned an error response.
    #[error("{error}")]
    ApiError {
        /// The endpoint that responded.
        endpoint: Endpoint,
        /// The error body.
        error: Box<ApiError>,
    },
    /// No endpoint could be reached.
    #[error("cannot reach any endpoint: {}", join_failures(.0))]
    Unreachable(Vec<EndpointFailure>),
    /// At least one endpoint was reached, but none responded in time.
    #[error("request timed out: {}", join_failures(.0))]
    Timeout(Vec<EndpointFailure>),
    /// A read timed out on a healthy replica. The replica aborts it when the connection closes.
    #[error("read on {endpoint} was cancelled after exceeding the {wait:?} timeout")]
    SlowRead {
        /// The endpoint that ran the read.
        endpoint: Endpoint,
        /// The timeout.
        wait: Duration,
    },
    /// A write was sent, but no response confirmed whether it took effect.
    #[error("write outcome is unknown: {}", join_failures(.failures))]
    OutcomeUnknown {
        /// The key for looking up the outcome.
        key: WriteKey,
        /// The failed attempts.
        failures: Vec<EndpointFailure>,
    },
    /// The response did not come from d3bd.
    #[error("{endpoint} returned status {status} and does not appear to be d3bd")]
    Foreign {
        /// The endpoint that responded.
        endpoint: Endpoint,
        /// The HTTP status.
        status: u16,
    },
    /// The connection failed partway through a response.
    #[error("response from {endpoint} was interrupted: {cause}")]
    Interrupted {
        /// The endpoint that responded.
        endpoint: Endpoint,
        /// The connection error.
        cause: String,
    },
    /// The response does not have the expected format.
    #[error("invalid response from {endpoint}: {detail}")]
    Malformed {
        /// The endpoint that responded.
        endpoint: Endpoint,
        /// The parse error.
        detail: String,
    },
    /// The request body could not be read.
    #[error("cannot read the file to upload")]
    Source(#[source] io::Error),
    /// The request is not valid HTTP, for example because a header contains a newline.
    #[error("invalid HTTP request")]
    Request(#[source] ureq::http::Error),
}

/// A failed attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointFailure {
    /// The endpoint that was tried.
    pub endpoint: Endpoint,
    /// A short description of the failure.
    pub cause: String,
    /// A suggested fix specific to this failure, if any.
    pub hint: Option<&'static str>,
}

fn join_failures(failures: &[EndpointFailure]) -> String {
    let lines = failures.iter().map(|failure| format!("{}: {}", failure.endpoint, failure.cause));
    lines.collect::<Vec<_>>().join("; ")
}

impl ClientError {
    /// Whether the error applies to every attempt of its request.
    pub(super) fn is_outcome(&self) -> bool {
        matches!(self, ClientError::ApiError { error, .. } if !error.is_refusal())
    }

    /// Returns the `d3bctl` exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            // The write was executed, but its result is gone. The error's own code would invite a retry.
            ClientError::ApiError { error, .. } if error.settled && error.effect == Effect::Unknown => 8,
            ClientError::ApiError { error, .. } => error.code.exit_code(),
            ClientError::Unreachable(_) => 3,
            ClientError::Timeout(_)
            | ClientError::SlowRead { .. }
            | ClientError::OutcomeUnknown { .. }
            | ClientError::Interrupted { .. } => 8,
            ClientError::Foreign { .. }
            | ClientError::Malformed { .. }
            | ClientError::Source(_)
            | ClientError::Request(_) => 1,
        }
    }

    /// Returns a suggested fix for `d3bctl` users.
    pub fn hint(&self) -> Option<String> {
        match self {
            // The server's hint is generic, so add the d3bctl option.
            ClientError::ApiError { error, .. } if error.reason == Some(Reason::DeadlineExceeded) => {
                error.hint.as_ref().map(|hint| format!("{hint}; {TIMEOUT_OPTION}"))
            }
            ClientError::ApiError { error, .. } => error.hint.clone(),
            ClientError::SlowRead { .. } => Some(format!("increase the timeout, or read fewer rows; {TIMEOUT_OPTION}")),
            ClientError::Unreachable(failures) => {
                let default_hint = "check that d3bd is running, or set other endpoints with -e or D3B_ENDPOINTS";
                Some(failures.iter().find_map(|failure| failure.hint).unwrap_or(default_hint).to_owned())
            }
            ClientError::Timeout(_) => Some("increase the timeout with --timeout".to_owned()),
            ClientError::OutcomeUnknown { key, failures } => {
                Some(key.hint(failures.first().map_or("ENDPOINT", |failure| failure.endpoint.as_str())))
            }
            ClientError::Foreign { .. } => {
                Some("check that this is d3bd's HTTP address, or set a different one with -e".to_owned())
            }
            ClientError::Interrupted { .. } => Some("try again; the output so far is incomplete".to_owned()),
            ClientError::Malformed { .. } => Some("compare client and server versions with d3bctl version".to_owned()),
            ClientError::Source(_) | ClientError::Request(_) => None,
        }
    }
}

/// Why one attempt failed.
#[derive(derive_more::From)]
pub(super) enum AttemptError {
    /// Another attempt may succeed.
    Failed(FailedAttempt),
    /// Retrying would not help.
    Final(ClientError),
}

pub(super) struct FailedAttempt {
    pub(super) cause: String,
    /// Whether the replica may have executed the request.
    pub(super) sent: bool,
    /// Whether to retry the same endpoint after a backoff.
    pub(super) retryable: bool,
    pub(super) timed_out: bool,
    pub(super) hint: Option<&'static str>,
    /// The replica's error response, if any.
    pub(super) error: Option<Box<ApiError>>,
}

impl FailedAttempt {
    /// The replica may have received the request, but the response was lost.
    pub(super) fn lost(cause: String) -> FailedAttempt {
        FailedAttempt { cause, sent: true, retryable: true, timed_out: false, hint: None, error: None }
    }
}

impl From<&ureq::Error> for FailedAttempt {
    fn from(error: &ureq::Error) -> FailedAttempt {
        let tls = tls_error(error);
        let sent = match error {
            _ if tls.is_some_and(is_handshake_failure) => false,
            ureq::Error::HostNotFound | ureq::Error::ConnectionFailed | ureq::Error::BadUri(_) => false,
            ureq::Error::Timeout(timeout) => !matches!(timeout, ureq::Timeout::Resolve | ureq::Timeout::Connect),
            // These errors occur only while connecting.
            ureq::Error::Io(error) => !matches!(
                error.kind(),
                io::ErrorKind::ConnectionRefused
                    | io::ErrorKind::HostUnreachable
                    | io::ErrorKind::NetworkUnreachable
                    | io::ErrorKind::NetworkDown
                    | io::ErrorKind::AddrNotAvailable
            ),
            // Future ureq versions may add errors that occur after sending.
            _ => true,
        };
        let timed_out = sent && matches!(error, ureq::Error::Timeout(_));
        let hint = tls.and_then(|error| tls::explain(error).1);
        FailedAttempt { cause: describe(error), sent, retryable: sent, timed_out, hint, error: None }
    }
}

/// Extracts the underlying TLS error, if any.
fn tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    match error {
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => tls::error_in(error),
        _ => None,
    }
}

/// Returns true if either side rejected the TLS handshake, so that the request was never read.
fn is_handshake_failure(error: &rustls::Error) -> bool {
    match error {
        rustls::Error::InvalidCertificate(_) | rustls::Error::InvalidMessage(_) => true,
        // With TLS 1.3, this alert arrives after the request has been sent.
        rustls::Error::AlertReceived(alert) => tls::is_about_certificate(*alert),
        _ => false,
    }
}

/// Returns a short description of a ureq error.
fn describe(error: &ureq::Error) -> String {
    match error {
        _ if let Some(error) = tls_error(error) => tls::describe(error),
        ureq::Error::Io(error) => describe_io(error),
        ureq::Error::HostNotFound => "unknown host".to_owned(),
        ureq::Error::Timeout(ureq::Timeout::Resolve) => "DNS lookup timed out".to_owned(),
        ureq::Error::Timeout(ureq::Timeout::Connect) => "connection timed out".to_owned(),
        ureq::Error::Timeout(_) => "timed out waiting for a response".to_owned(),
        other => other.to_string(),
    }
}

/// Returns a short description of a connection error.
pub(super) fn describe_io(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => "connection reset".to_owned(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionAborted => "connection closed".to_owned(),
        _ => error.get_ref().and_then(|inner| inner.downcast_ref()).map_or_else(|| error.to_string(), describe),
    }
}
