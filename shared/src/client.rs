//! An HTTP client for a cluster. It sends a request to one replica after another until one of them answers.
//!
//! This is safe for writes because of their idempotency key. All attempts have the same key, so the cluster executes the
//! write once, and a later attempt gets the answer of the first one.
//!
//! What the client does after a failed attempt:
//!
//! | failure | next |
//! |---|---|
//! | not sent: connection refused, unknown host, TLS refused | the next endpoint; if all fail like this, the client gives up |
//! | sent, but no answer: connection reset, timeout | the next endpoint, in several rounds while there is time |
//! | refused for now: `no-quorum`, `not-ready`, `overloaded`, `outcome-unknown` | the same |
//! | refused by this replica: `quarantined`, `database-fenced`, `disk-full` | the next endpoint, in one round |
//! | a long read ran out of time on a replica that can serve | the client gives up |
//!
//! Any other answer is final. The timeout of a request limits the time in which the client waits for connections and for
//! answers to begin. The time for sending and receiving bodies does not count; a body fails when no byte moves for a while.

mod endpoint;
mod error;
mod request;
mod response;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ureq::http::HeaderValue;
use ureq::http::header::AUTHORIZATION;

use crate::tls::ClientTls;
use crate::{ApiError, Code, InvalidId, Retry};

use error::{AttemptError, FailedAttempt};

pub use endpoint::Endpoint;
pub use error::{ClientError, EndpointFailure};
pub use request::{Body, Method, Request, WriteKey};
pub use response::Response;

/// The longest wait for a connection to one endpoint.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// When the replica itself limits the time, the client waits this much longer for its answer.
const GRACE: Duration = Duration::from_secs(2);
/// Sending a body fails when no byte moves for this long.
const SEND_STALL_MAX: Duration = Duration::from_secs(30);
/// Receiving a body fails when no byte moves for this long.
const RECEIVE_STALL_MAX: Duration = Duration::from_secs(60);
/// The pause after the first round over all endpoints. It doubles after each round.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The shortest wait that is worth an attempt.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// Idle connections are closed after this time. It must be less than the time after which d3bd closes them.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// A client of one cluster. Clones share their idle connections.
#[derive(Clone, derive_more::Debug)]
#[debug("a client of {endpoints:?}")]
pub struct HttpClient {
    agent: ureq::Agent,
    /// Never empty.
    endpoints: Vec<Endpoint>,
    /// Gets a line for each attempt, and for each failure.
    trace: fn(&str),
    /// What proves who the user is.
    authorization: Option<HeaderValue>,
    /// Whether [`HttpClient::stop`] was called.
    stopped: Arc<AtomicBool>,
}

impl HttpClient {
    /// Creates a client that tries the endpoints in this order. `tls` is for those with `https`.
    ///
    /// # Panics
    /// There are no endpoints.
    pub fn new(endpoints: Vec<Endpoint>, tls: &ClientTls, user_agent: &str) -> HttpClient {
        assert!(!endpoints.is_empty(), "a client has at least one endpoint");
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            // No proxy: its errors would look like those of a replica.
            .proxy(None)
            .user_agent(user_agent)
            .tls_config(tls.ureq.clone())
            .max_idle_age(IDLE_MAX)
            .max_idle_connections_per_host(8)
            .timeout_per_write(Some(SEND_STALL_MAX))
            .build();
        HttpClient { agent: config.new_agent(), endpoints, trace: |_| {}, authorization: None, stopped: Arc::default() }
    }

    /// The same client, which gives `trace` a line for each attempt and for each failure.
    #[must_use]
    pub fn with_trace(self, trace: fn(&str)) -> HttpClient {
        HttpClient { trace, ..self }
    }

    /// The same client, which sends this value of the header `Authorization` with every request.
    ///
    /// # Errors
    /// It has characters that a header cannot have.
    pub fn with_authorization(self, authorization: &str) -> Result<HttpClient, InvalidId> {
        let mut value = HeaderValue::from_str(authorization)
            .map_err(|_| InvalidId { what: "token", problem: "must be one line of printable characters".to_owned() })?;
        value.set_sensitive(true);
        Ok(HttpClient { authorization: Some(value), ..self })
    }

    /// The endpoints in the order in which they are tried.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// The same client with one endpoint only, for requests that must go to the same replica.
    #[must_use]
    pub fn only(&self, endpoint: &Endpoint) -> HttpClient {
        HttpClient { endpoints: vec![endpoint.clone()], ..self.clone() }
    }

    /// The same client, which tries this endpoint last.
    #[must_use]
    pub fn avoiding(&self, endpoint: &Endpoint) -> HttpClient {
        let mut endpoints = self.endpoints.clone();
        endpoints.sort_by_key(|other| other == endpoint);
        HttpClient { endpoints, ..self.clone() }
    }

    /// Closes all connections, also those in use by other threads. This ends their requests, here and on the server. The
    /// client and its clones send no more requests.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        self.agent.clone().shutdown();
    }

    /// Whether [`HttpClient::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// The same client with new connections, which also works after [`HttpClient::stop`].
    #[must_use]
    pub fn renewed(&self) -> HttpClient {
        HttpClient { agent: self.agent.config().new_agent(), stopped: Arc::default(), ..self.clone() }
    }

    /// Sends a request until a replica answers, or until its time is over.
    ///
    /// # Errors
    /// The replica answered with a problem, or no replica answered.
    pub fn send(&self, request: &Request) -> Result<Response, ClientError> {
        let mut left = request.wait;
        let mut failures = Failures::default();
        let mut pause = PAUSE_MIN;
        loop {
            let mut again = false;
            for (place, endpoint) in self.endpoints.iter().enumerate() {
                // The first round tries every endpoint, however little time is left.
                if left < WAIT_MIN && failures.rounds > 0 {
                    break;
                }
                let others = self.endpoints.len() - place - 1;
                let mut attempt = EndpointAttempt { client: self, endpoint, sending: Duration::ZERO };
                let began = Instant::now();
                match attempt.run(request, others, left) {
                    Ok(response) => return Ok(response),
                    Err(AttemptError::Final(error)) => return Err(error),
                    Err(AttemptError::Failed(failed)) => {
                        left = left.saturating_sub(began.elapsed().saturating_sub(attempt.sending));
                        again |= failed.again;
                        let failure = failures.add(endpoint, failed);
                        if self.is_stopped() {
                            return Err(failures.conclude(request));
                        }
                        (self.trace)(&format!("< {endpoint}: {}", failure.cause));
                    }
                }
            }
            failures.rounds += 1;
            if !again || request.once || left < WAIT_MIN + pause {
                return Err(failures.conclude(request));
            }
            std::thread::sleep(pause);
            left -= pause;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

/// An attempt to get an answer from one endpoint.
struct EndpointAttempt<'a> {
    client: &'a HttpClient,
    endpoint: &'a Endpoint,
    /// How long a body was being sent, which does not count as waiting.
    sending: Duration,
}

impl EndpointAttempt<'_> {
    /// `others` is the number of endpoints after it in this round, with which it shares the time left.
    fn run(&mut self, request: &Request, others: usize, left: Duration) -> Result<Response, AttemptError> {
        let result = self.probe_and_send(request, others, left);
        let Some(probe) = request.probe.filter(|_| request.is_long_read && request.key.is_none()) else {
            return result;
        };
        let endpoint = self.endpoint.clone();
        match result {
            Err(AttemptError::Failed(FailedAttempt { problem: Some(problem), .. }))
                if problem.code == Code::RequestTimeout =>
            {
                Err(AttemptError::Final(ClientError::ApiError { endpoint, problem }))
            }
            // Silence may also mean that the replica has stopped meanwhile.
            Err(AttemptError::Failed(FailedAttempt { late: true, sent: true, .. }))
                if self.probe(probe, GRACE).is_ok() =>
            {
                Err(AttemptError::Final(ClientError::SlowRead { endpoint, wait: request.wait }))
            }
            result => result,
        }
    }

    fn probe_and_send(&mut self, request: &Request, others: usize, left: Duration) -> Result<Response, AttemptError> {
        let divisor = u32::try_from(others + 1).unwrap_or(u32::MAX);
        let share = (left / divisor).max(WAIT_MIN);
        let Some(probe) = request.probe.filter(|_| others > 0) else {
            let wait = if request.probe.is_some() { request.long_wait(left) } else { share };
            return self.exchange(request, wait.max(WAIT_MIN));
        };
        // The replica gets all the time left, but only after it has answered a short probe.
        let began = Instant::now();
        self.probe(probe, share)?;
        let wait = request.long_wait(left.saturating_sub(began.elapsed()));
        self.exchange(request, wait.max(WAIT_MIN))
    }

    /// Asks a route whether the replica can serve.
    fn probe(&mut self, route: &str, wait: Duration) -> Result<Response, AttemptError> {
        self.exchange(&Request::get(&[route]).waiting(wait, false), wait).map_err(|error| match error {
            AttemptError::Failed(failed) => AttemptError::Failed(FailedAttempt { sent: false, ..failed }),
            AttemptError::Final(_) => error,
        })
    }

    /// Sends a request once and reads the head of the answer, or all of it if it is small.
    fn exchange(&mut self, request: &Request, wait: Duration) -> Result<Response, AttemptError> {
        let EndpointAttempt { client, endpoint, .. } = *self;
        (client.trace)(&format!("> {} {endpoint}{}", request.method, request.target));
        let mut reader = request.body.reader(request.progress.as_deref());
        let mut head =
            request.head(endpoint, wait).map_err(|error| AttemptError::Final(ClientError::Request(error)))?;
        if let Some(authorization) = &client.authorization {
            head.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        let connect = wait.min(CONNECT_MAX);
        let answer = if request.is_limited_by_replica() { wait + GRACE } else { wait };
        let stall = if request.endless { None } else { Some(RECEIVE_STALL_MAX.max(answer)) };
        let configured = client
            .agent
            .configure_request(head)
            .timeout_resolve(Some(connect))
            .timeout_connect(Some(connect))
            .timeout_await_100(Some(answer))
            .timeout_recv_response(Some(answer))
            .timeout_per_read(stall)
            .build();
        let answer = if request.has_body() {
            client.agent.run(configured.map(|()| ureq::SendBody::from_reader(&mut reader)))
        } else {
            client.agent.run(configured)
        };
        self.sending += reader.duration();
        if let Some(error) = reader.error {
            return Err(AttemptError::Final(ClientError::Source(error)));
        }
        let answer = answer.map_err(|error| AttemptError::Failed(FailedAttempt::from(&error)))?;
        let response = Response::receive(endpoint, answer).map_err(AttemptError::lost)?;
        self.judge(request, response, wait)
    }

    /// Decides whether an answer is good, a final problem, or a reason for another attempt.
    fn judge(&mut self, request: &Request, response: Response, wait: Duration) -> Result<Response, AttemptError> {
        let endpoint = self.endpoint;
        let status = response.status();
        if status < 400 {
            return Ok(response);
        }
        let problem = match response.problem() {
            Some(problem) => problem,
            // The answer to a HEAD has no body for the problem. The same request as a GET returns it.
            None if request.method == Method::HEAD && status < 500 => {
                let get = Request { method: Method::GET, once: true, ..request.clone() };
                self.exchange(&get, wait)?;
                return Err(AttemptError::lost("the answer changed meanwhile".to_owned()));
            }
            None if request.method == Method::HEAD => {
                let code = Code::ALL.iter().copied().find(|code| code.status() == status);
                let detail = format!("the replica cannot serve this now: status {status}");
                ApiError::new(code.unwrap_or(Code::Internal), detail)
            }
            // This may be a proxy in front of a replica that does not answer. The replica may have got the request.
            None if status >= 500 => {
                return Err(AttemptError::lost(format!("status {status} without an error of d3b")));
            }
            None => return Err(AttemptError::Final(ClientError::Foreign { endpoint: endpoint.clone(), status })),
        };
        let code = problem.code;
        let problem = Box::new(problem);
        if code.retry() == Retry::Never {
            return Err(AttemptError::Final(ClientError::ApiError { endpoint: endpoint.clone(), problem }));
        }
        let sent = code == Code::OutcomeUnknown;
        let again = code.retry() == Retry::Later;
        let lost = FailedAttempt::lost(problem.detail.clone());
        Err(AttemptError::Failed(FailedAttempt { sent, again, problem: Some(problem), ..lost }))
    }
}

/// The failed attempts of one request.
#[derive(Default)]
struct Failures {
    /// The last failure at each endpoint.
    list: Vec<EndpointFailure>,
    /// The number of completed rounds over all endpoints.
    rounds: u32,
    /// Whether a replica may have executed the request.
    sent: bool,
    /// Whether an attempt ran out of time.
    late: bool,
    /// The last problem that a replica answered with.
    problem: Option<(Endpoint, Box<ApiError>)>,
}

impl Failures {
    fn add(&mut self, endpoint: &Endpoint, failed: FailedAttempt) -> &EndpointFailure {
        self.sent |= failed.sent;
        self.late |= failed.late;
        // `sent` already says that the outcome is unknown.
        if let Some(problem) = failed.problem.filter(|problem| problem.code != Code::OutcomeUnknown) {
            self.problem = Some((endpoint.clone(), problem));
        }
        self.list.retain(|failure| failure.endpoint != *endpoint);
        self.list.push(EndpointFailure { endpoint: endpoint.clone(), cause: failed.cause, hint: failed.hint });
        self.list.last().expect("one was just added")
    }

    fn conclude(self, request: &Request) -> ClientError {
        if self.sent
            && let Some(key) = request.key.clone()
        {
            return ClientError::OutcomeUnknown { key, failures: self.list };
        }
        match self.problem {
            Some((endpoint, problem)) => ClientError::ApiError { endpoint, problem },
            None if self.late => ClientError::Timeout(self.list),
            None => ClientError::Unreachable(self.list),
        }
    }
}

#[cfg(test)]
mod tests;
