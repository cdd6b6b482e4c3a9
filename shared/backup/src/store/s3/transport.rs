//! Blocking HTTP for `object_store`, with kept connections, timeouts and retries. Each of its errors is a [`ApiError`].
//!
//! It repeats any request, so none may have a condition. It reads each answer into memory.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::ApiError;
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use ureq::http::{Method, Request, Response, StatusCode, request};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::{bad_setting, refusal};

/// The pauses between the attempts of a request, in milliseconds. The first failure is often a kept connection that has been closed.
const PAUSES_MS: [u64; 5] = [0, 50, 200, 500, 1500];
/// No attempt begins later than this after the first.
const RETRY_WINDOW: Duration = Duration::from_secs(30);
/// The longest attempt, even if bytes move: 8 MiB at 10 kB/s.
const ATTEMPT_MAX: Duration = Duration::from_secs(840);
const ANSWER_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Clone)]
pub(super) struct S3Transport(ureq::Agent);

impl S3Transport {
    /// Trusts the CAs in a file, or those of Mozilla.
    pub(super) fn new(ca: Option<&Path>) -> Result<S3Transport, ApiError> {
        let cas = ca.map(d3b::tls::read_certificates).transpose().map_err(|error| bad_setting(error.to_string()))?;
        let roots =
            cas.map_or(RootCerts::WebPki, |cas| cas.iter().map(|it| Certificate::from_der(it).to_owned()).into());
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .user_agent(concat!("d3b/", env!("CARGO_PKG_VERSION")))
            .tls_config(TlsConfig::builder().root_certs(roots).build())
            .max_idle_connections(32)
            .max_idle_connections_per_host(32)
            .timeout_resolve(Some(Duration::from_secs(15)))
            .timeout_per_write(Some(Duration::from_secs(60)))
            .timeout_global(Some(ATTEMPT_MAX));
        Ok(S3Transport(config.build().new_agent()))
    }

    fn send(&self, head: &request::Parts, body: &[u8]) -> Result<Response<Bytes>, ApiError> {
        // The other requests ask for the credentials of a role. Most machines have none, and users must learn that soon.
        let is_signed = head.headers.contains_key("x-amz-date");
        let mut pauses = PAUSES_MS.into_iter().take(if is_signed { PAUSES_MS.len() } else { 1 });
        let begun = Instant::now();
        let mut patience = Duration::from_secs(if is_signed { 4 } else { 2 });
        loop {
            let (problem, may_pass) = match self.attempt(head, body, patience) {
                Ok(answer) => match refusal::in_answer(head, &answer) {
                    Some(refused) => refused,
                    None => return Ok(answer),
                },
                Err(error) => {
                    patience *= if matches!(error, ureq::Error::Timeout(_)) { 3 } else { 1 };
                    refusal::without_answer(head, &error)
                }
            };
            let Some(pause_ms) = pauses.next().filter(|_| may_pass && begun.elapsed() < RETRY_WINDOW) else {
                return Err(if is_signed { problem } else { refusal::without_role(&problem) });
            };
            tracing::debug!(problem = problem.detail, "a request to the store is repeated");
            std::thread::sleep(Duration::from_millis(pause_ms));
        }
    }

    /// `patience` is how long the server may be silent. It is short at first, because a lost answer delays the whole backup.
    fn attempt(&self, head: &request::Parts, body: &[u8], patience: Duration) -> Result<Response<Bytes>, ureq::Error> {
        // A listing may take the server long. A body may still be in the buffers of a slow line: up to 2 MiB at 16 KiB/s.
        let more_s = if head.method == Method::GET { 15 } else { body.len().min(2 << 20) as u64 >> 14 };
        let request = self
            .0
            .configure_request(Request::from_parts(head.clone(), ()))
            .timeout_connect(Some(patience))
            .timeout_per_read(Some(patience + Duration::from_secs(more_s)));
        // Plain HTTP is for the local network and the credentials of the machine, which no proxy should see.
        let request = if head.uri.scheme_str() == Some("https") { request } else { request.proxy(None) }.build();
        let has_body = [Method::PUT, Method::POST].contains(&head.method);
        let answer = if has_body { self.0.run(request.map(|()| body)) } else { self.0.run(request) };
        let (mut head, body) = answer?.into_parts();
        // rclone 1.73.3 sends a range with the status 200.
        if head.status == StatusCode::OK && head.headers.contains_key("content-range") {
            head.status = StatusCode::PARTIAL_CONTENT;
        }
        Ok(Response::from_parts(head, body.into_with_config().limit(ANSWER_BYTES_MAX).read_to_vec()?.into()))
    }
}

impl HttpConnector for S3Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for S3Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let answer = self.send(&head, &body.collect().await?.to_bytes());
        Ok(answer.map_err(|problem| HttpError::new(HttpErrorKind::Unknown, problem))?.map(Into::into))
    }
}
