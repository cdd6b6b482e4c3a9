//! A blocking HTTP client that fails over between the replicas of a cluster.
//!
//! Retrying a write is safe because every attempt carries the same idempotency key: the cluster executes the write
//! once, and later attempts receive the original response.
//!
//! | failure | action |
//! |---|---|
//! | not sent: connection refused, TLS handshake failed | try the next endpoint; give up if all fail this way |
//! | possibly sent, but no response: connection reset, timeout, other I/O errors such as a failed DNS lookup | try the next endpoint, in repeated rounds until the timeout |
//! | transient error: `no-quorum`, `not-ready`, `overloaded`, `outcome-unknown` | same as above |
//! | replica-specific error: `quarantined`, `database-fenced`, `disk-full` | try each other endpoint once |
//! | a long read timed out on a healthy replica | give up |
//! | a write is [refused](ApiError::is_refusal) after an attempt that may have been sent | give up: the outcome is unknown |
//!
//! Any other response is final. The request timeout covers connecting and waiting for response headers. It excludes
//! body transfers, which fail only if they stop making progress.

mod endpoint;
mod error;
pub mod links;
pub mod marker;
mod request;
mod resolver;
mod response;
pub mod tls;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ureq::http::HeaderValue;
use ureq::http::header::AUTHORIZATION;

use crate::backoff::Backoff;
use crate::client::tls::ClientTls;
use crate::{ApiError, Code, InvalidId, Retry};

use error::{AttemptError, FailedAttempt};
use request::Pauses;

pub use endpoint::Endpoint;
pub use error::{ClientError, EndpointFailure};
pub use request::{Body, Method, Request, WriteKey};
pub use resolver::new_agent;
pub use response::Response;

/// Connect timeout per endpoint.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// Extra time to wait for a response when the replica enforces the timeout itself.
const GRACE: Duration = Duration::from_secs(2);
/// Inactivity timeout for sending a body.
const SEND_STALL_MAX: Duration = Duration::from_secs(30);
/// Inactivity timeout for receiving a body.
const RECEIVE_STALL_MAX: Duration = Duration::from_secs(60);
/// Initial and maximum backoff between rounds over all endpoints.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Minimum remaining time for which another attempt is worthwhile.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// Idle connection timeout. Must be shorter than d3bd's.
pub const IDLE_MAX: Duration = Duration::from_secs(5);

/// A client for one cluster. Clones share a connection pool.
#[derive(Clone, derive_more::Debug)]
#[debug("client for {endpoints:?}")]
pub struct HttpClient {
    agent: ureq::Agent,
    /// Never empty.
    endpoints: Vec<Endpoint>,
    /// Called with one line per attempt and per failure.
    trace: fn(&str),
    /// The `Authorization` header value.
    authorization: Option<HeaderValue>,
    /// Whether [`HttpClient::stop`] was called.
    stopped: Arc<AtomicBool>,
}

impl HttpClient {
    /// Creates a client that tries `endpoints` in order. `tls` applies to `https` endpoints.
    ///
    /// # Panics
    ///
    /// Panics if `endpoints` is empty.
    pub fn new(endpoints: Vec<Endpoint>, tls: &ClientTls, user_agent: &str) -> HttpClient {
        assert!(!endpoints.is_empty(), "at least one endpoint is required");
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            // Ignore proxy settings: proxy errors would be indistinguishable from replica errors.
            .proxy(None)
            .user_agent(user_agent)
            .tls_config(tls.ureq.clone())
            .max_idle_age(IDLE_MAX)
            .max_idle_connections_per_host(8)
            .timeout_per_write(Some(SEND_STALL_MAX))
            .build();
        HttpClient { agent: new_agent(config), endpoints, trace: |_| {}, authorization: None, stopped: Arc::default() }
    }

    /// Sets a callback that receives one line per attempt and per failure.
    #[must_use]
    pub fn with_trace(self, trace: fn(&str)) -> HttpClient {
        HttpClient { trace, ..self }
    }

    /// Sets the `Authorization` header for all requests.
    ///
    /// # Errors
    ///
    /// Fails if the value contains characters that are invalid in a header.
    pub fn with_authorization(self, authorization: &str) -> Result<HttpClient, InvalidId> {
        let mut value = HeaderValue::from_str(authorization)
            .map_err(|_| InvalidId { what: "token", reason: "must be one line of printable characters".to_owned() })?;
        value.set_sensitive(true);
        Ok(HttpClient { authorization: Some(value), ..self })
    }

    /// Returns the endpoints in the order they are tried.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Returns a client pinned to one endpoint, for requests that must reach the same replica.
    #[must_use]
    pub fn only(&self, endpoint: &Endpoint) -> HttpClient {
        HttpClient { endpoints: vec![endpoint.clone()], ..self.clone() }
    }

    /// Returns a client that tries `endpoint` last.
    #[must_use]
    pub fn avoiding(&self, endpoint: &Endpoint) -> HttpClient {
        let mut endpoints = self.endpoints.clone();
        endpoints.sort_by_key(|other| other == endpoint);
        HttpClient { endpoints, ..self.clone() }
    }

    /// Tries `endpoint` first from now on, and the endpoints before it last.
    pub fn prefer(&mut self, endpoint: &Endpoint) {
        let index = self.endpoints.iter().position(|other| other == endpoint);
        self.endpoints.rotate_left(index.unwrap_or(0));
    }

    /// Closes all connections, including those in use by other threads, which aborts their requests on both client and
    /// server. This client and its clones send no further requests.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        self.agent.clone().shutdown();
    }

    /// Whether [`HttpClient::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Returns a client with a new connection pool, usable even after [`HttpClient::stop`].
    #[must_use]
    pub fn renewed(&self) -> HttpClient {
        HttpClient { agent: new_agent(self.agent.config().clone()), stopped: Arc::default(), ..self.clone() }
    }

    /// Sends a request, retrying until a replica responds or the timeout expires.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::ApiError`] for an error response, and [`ClientError::OutcomeUnknown`] if a write was sent
    /// but never confirmed. See [`ClientError`] for transport failures.
    pub fn send(&self, request: &Request) -> Result<Response, ClientError> {
        let mut remaining = request.wait;
        let mut failures = Failures::default();
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let mut retryable = false;
            for (index, endpoint) in self.endpoints.iter().enumerate() {
                // The first round tries every endpoint, regardless of the remaining time.
                if remaining < WAIT_MIN && failures.rounds > 0 {
                    break;
                }
                let others = self.endpoints.len() - index - 1;
                let mut attempt = EndpointAttempt { client: self, endpoint, sending: Duration::ZERO };
                let start = Instant::now();
                match attempt.run(request, others, remaining) {
                    Ok(response) => return Ok(response.after_lost_attempt(failures.sent)),
                    Err(AttemptError::Final(error))
                        if failures.sent && request.key.is_some() && !error.is_outcome() =>
                    {
                        failures.add(endpoint, FailedAttempt::lost(format!("the retry failed: {error}")));
                        return Err(failures.into_error(request));
                    }
                    Err(AttemptError::Final(error)) => return Err(error),
                    Err(AttemptError::Failed(failed)) => {
                        remaining = remaining.saturating_sub(start.elapsed().saturating_sub(attempt.sending));
                        retryable |= failed.retryable;
                        let failure = failures.add(endpoint, failed);
                        if self.is_stopped() {
                            return Err(failures.into_error(request));
                        }
                        (self.trace)(&format!("< {endpoint}: {}", failure.cause));
                    }
                }
            }
            failures.rounds += 1;
            let pause = backoff.next_delay();
            if !retryable || request.once || remaining < WAIT_MIN + pause {
                return Err(failures.into_error(request));
            }
            std::thread::sleep(pause);
            remaining -= pause;
        }
    }
}

/// One attempt against one endpoint.
struct EndpointAttempt<'a> {
    client: &'a HttpClient,
    endpoint: &'a Endpoint,
    /// Time spent sending the body, which is excluded from the timeout.
    sending: Duration,
}

impl EndpointAttempt<'_> {
    /// `others` is the number of endpoints left in this round. The remaining time is split between them.
    fn run(&mut self, request: &Request, others: usize, mut remaining: Duration) -> Result<Response, AttemptError> {
        let budget = (remaining / u32::try_from(others + 1).unwrap_or(u32::MAX)).max(WAIT_MIN);
        let Some(probe) = request.probe else { return self.exchange(request, budget) };
        // Give the replica all the remaining time, but only after it passes a quick health check.
        if others > 0 {
            let start = Instant::now();
            self.probe(probe, budget)?;
            remaining = remaining.saturating_sub(start.elapsed());
        }
        let failed = match self.exchange(request, request.long_wait(remaining).max(WAIT_MIN)) {
            Err(AttemptError::Failed(failed)) if request.is_long_read && request.key.is_none() => failed,
            result => return result,
        };
        let endpoint = self.endpoint.clone();
        Err(match failed.error {
            Some(error) if error.code == Code::RequestTimeout => ClientError::ApiError { endpoint, error }.into(),
            // A timeout could also mean that the replica has gone down, so probe it again.
            _ if failed.timed_out && failed.sent && self.probe(probe, GRACE).is_ok() => {
                ClientError::SlowRead { endpoint, wait: request.wait }.into()
            }
            _ => failed.into(),
        })
    }

    /// Checks the replica's health using `route`.
    fn probe(&mut self, route: &str, wait: Duration) -> Result<Response, AttemptError> {
        self.exchange(&Request::get(&[route]).waiting(wait, false), wait).map_err(|error| match error {
            AttemptError::Failed(failed) => AttemptError::Failed(FailedAttempt { sent: false, ..failed }),
            AttemptError::Final(_) => error,
        })
    }

    /// Sends a request once and reads the response headers, plus the body if it is small.
    fn exchange(&mut self, request: &Request, wait: Duration) -> Result<Response, AttemptError> {
        let EndpointAttempt { client, endpoint, .. } = *self;
        (client.trace)(&format!("> {} {endpoint}{}", request.method, request.target));
        let mut reader = request.body.reader(request.progress.as_deref());
        let mut head = request.head(endpoint, wait).map_err(ClientError::Request)?;
        if let Some(authorization) = &client.authorization {
            head.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        let connect = wait.min(CONNECT_MAX);
        let timeout = if request.is_limited_by_replica() { wait + GRACE } else { wait };
        let stall = match request.pauses {
            Pauses::AtMost(limit) => Some(limit),
            Pauses::Usual => Some(RECEIVE_STALL_MAX.max(timeout)),
            Pauses::Unlimited => None,
        };
        let configured = client
            .agent
            .configure_request(head)
            .timeout_resolve(Some(connect))
            .timeout_connect(Some(connect))
            .timeout_await_100(Some(timeout))
            .timeout_recv_response(Some(timeout))
            .timeout_per_read(stall)
            .build();
        let response = if request.has_body() {
            client.agent.run(configured.map(|()| ureq::SendBody::from_reader(&mut reader)))
        } else {
            client.agent.run(configured)
        };
        self.sending += reader.duration;
        if let Some(error) = reader.error {
            return Err(ClientError::Source(error).into());
        }
        let response = response.map_err(|error| FailedAttempt::from(&error))?;
        let response = Response::receive(endpoint, response).map_err(FailedAttempt::lost)?;
        self.classify(request, response, wait)
    }

    /// Classifies a response as a success, a final error or a retryable failure.
    fn classify(&mut self, request: &Request, response: Response, wait: Duration) -> Result<Response, AttemptError> {
        let endpoint = self.endpoint;
        let status = response.status();
        if status < 400 {
            return Ok(response);
        }
        let error = match response.error() {
            Some(error) => error,
            // A HEAD response has no error body, so repeat the request as a GET.
            None if request.method == Method::HEAD && status < 500 => {
                let get = Request { method: Method::GET, once: true, ..request.clone() };
                self.exchange(&get, wait)?;
                return Err(FailedAttempt::lost("the response changed between HEAD and GET".to_owned()).into());
            }
            None if request.method == Method::HEAD => {
                let code = Code::ALL.iter().copied().find(|code| code.status() == status);
                let detail = format!("replica is unavailable (status {status})");
                ApiError::new(code.unwrap_or(Code::Internal), detail)
            }
            // Possibly a proxy in front of an unresponsive replica. The replica may have received the request.
            None if status >= 500 => {
                return Err(FailedAttempt::lost(format!("status {status} without a d3b error body")).into());
            }
            None => return Err(ClientError::Foreign { endpoint: endpoint.clone(), status }.into()),
        };
        let code = error.code;
        let error = Box::new(error);
        if code.retry() == Retry::Never || error.settled {
            return Err(ClientError::ApiError { endpoint: endpoint.clone(), error }.into());
        }
        let sent = code == Code::OutcomeUnknown;
        let retryable = code.retry() == Retry::Later;
        let lost = FailedAttempt::lost(error.detail.clone());
        Err(AttemptError::Failed(FailedAttempt { sent, retryable, error: Some(error), ..lost }))
    }
}

/// The failed attempts of one request.
#[derive(Default)]
struct Failures {
    /// The latest failure for each endpoint.
    list: Vec<EndpointFailure>,
    /// The number of completed rounds over all endpoints.
    rounds: u32,
    /// Whether a replica may have executed the request.
    sent: bool,
    /// Whether any attempt timed out.
    timed_out: bool,
    /// The latest error response from a replica.
    error: Option<(Endpoint, Box<ApiError>)>,
}

impl Failures {
    fn add(&mut self, endpoint: &Endpoint, failed: FailedAttempt) -> &EndpointFailure {
        self.sent |= failed.sent;
        self.timed_out |= failed.timed_out;
        // A later refusal says nothing about the attempt whose outcome is unknown.
        let is_in_doubt = self.error.as_ref().is_some_and(|(_, error)| error.code == Code::OutcomeUnknown);
        if let Some(error) = failed.error.filter(|_| !is_in_doubt) {
            self.error = Some((endpoint.clone(), error));
        }
        self.list.retain(|failure| failure.endpoint != *endpoint);
        self.list.push(EndpointFailure { endpoint: endpoint.clone(), cause: failed.cause, hint: failed.hint });
        self.list.last().expect("just pushed")
    }

    fn into_error(self, request: &Request) -> ClientError {
        match (request.key.clone().filter(|_| self.sent), self.error) {
            (Some(key), _) => ClientError::OutcomeUnknown { key, failures: self.list },
            (None, Some((endpoint, error))) => ClientError::ApiError { endpoint, error },
            (None, None) if self.timed_out => ClientError::Timeout(self.list),
            (None, None) => ClientError::Unreachable(self.list),
        }
    }
}

/// Quotes a word for a POSIX shell, if necessary. For commands that are shown to the user.
///
/// Unlike `shlex`, it always uses single quotes, which keeps JSON readable.
pub fn shell_quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@%+,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests;
