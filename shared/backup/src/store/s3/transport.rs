//! A blocking HTTP transport for `object_store`, with connection pooling, timeouts and retries. Request failures are
//! reported as [`ApiError`]s.
//!
//! Any request may be retried, so conditional requests must not be used. Responses are buffered in memory.

use std::path::Path;
use std::time::{Duration, Instant};

use backon::BlockingRetryable as _;
use bytes::Bytes;
use d3b::ApiError;
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use ureq::http::{Method, Request, Response, StatusCode, request};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::{bad_setting, error};

/// The timeout of the first attempt of a signed request.
const FIRST_TIMEOUT: Duration = Duration::from_secs(4);
const FIRST_UNSIGNED_TIMEOUT: Duration = Duration::from_secs(2);

/// Retry delays in milliseconds. The first retry is immediate, because the usual cause is a pooled connection that the
/// server has closed.
const RETRY_DELAYS_MS: [u64; 5] = [0, 50, 200, 500, 1500];
/// No retry is scheduled once this much time has passed since the first attempt.
const RETRY_WINDOW: Duration = Duration::from_secs(30);
/// Overall timeout per attempt, even if the transfer is making progress. Allows 8 MiB at 10 kB/s.
const ATTEMPT_MAX: Duration = Duration::from_secs(840);
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Clone)]
pub(super) struct S3Transport(ureq::Agent);

impl S3Transport {
    /// Creates a transport that trusts the CA certificates in `ca`, or Mozilla's root certificates by default.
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
        Ok(S3Transport(d3b::client::new_agent(config.build())))
    }

    fn send(&self, head: &request::Parts, body: &[u8]) -> Result<Response<Bytes>, ApiError> {
        // Unsigned requests fetch role credentials. Most machines have no role, so these requests should fail fast.
        let is_signed = head.headers.contains_key("x-amz-date");
        let delays = RETRY_DELAYS_MS.into_iter().take(if is_signed { RETRY_DELAYS_MS.len() } else { 1 });
        let started = Instant::now();
        let mut timeout = if is_signed { FIRST_TIMEOUT } else { FIRST_UNSIGNED_TIMEOUT };
        let attempt = || match self.attempt(head, body, timeout) {
            Ok(response) => error::from_response(head, &response).map_or(Ok(response), Err),
            Err(error) => {
                timeout *= if matches!(error, ureq::Error::Timeout(_)) { 3 } else { 1 };
                Err(error::from_transport(head, &error))
            }
        };
        attempt
            .retry(delays.map(Duration::from_millis))
            .when(|(_, retryable)| *retryable && started.elapsed() < RETRY_WINDOW)
            .notify(|(error, _), _| tracing::debug!(error = error.detail, "retrying object store request"))
            .call()
            .map_err(|(error, _)| if is_signed { error } else { error::without_role(&error) })
    }

    /// Sends the request once. `timeout` is the idle timeout. It starts short, because a lost response delays the whole
    /// backup.
    fn attempt(&self, head: &request::Parts, body: &[u8], timeout: Duration) -> Result<Response<Bytes>, ureq::Error> {
        // Allow extra time for slow listings, and for a request body that is still buffered on a slow link (up to 2 MiB
        // at 16 KiB/s).
        let extra_secs = if head.method == Method::GET { 15 } else { body.len().min(2 << 20) as u64 >> 14 };
        let request = self
            .0
            .configure_request(Request::from_parts(head.clone(), ()))
            .timeout_connect(Some(timeout))
            .timeout_per_read(Some(timeout + Duration::from_secs(extra_secs)));
        // Bypass the proxy for plain HTTP, which is used for local stores and instance credentials.
        let request = if head.uri.scheme_str() == Some("https") { request } else { request.proxy(None) }.build();
        let has_body = [Method::PUT, Method::POST].contains(&head.method);
        let response = if has_body { self.0.run(request.map(|()| body)) } else { self.0.run(request) };
        let (mut head, body) = response?.into_parts();
        // rclone 1.73.3 responds to range requests with status 200 instead of 206.
        if head.status == StatusCode::OK && head.headers.contains_key("content-range") {
            head.status = StatusCode::PARTIAL_CONTENT;
        }
        Ok(Response::from_parts(head, body.into_with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?.into()))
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
        let response = self.send(&head, &body.collect().await?.to_bytes());
        Ok(response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?.map(Into::into))
    }
}
