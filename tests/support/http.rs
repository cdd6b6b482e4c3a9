//! A minimal HTTP client that does not retry, follow redirects or treat any status code as an error.

use std::io::Read;
use std::time::Duration;

use d3b::{ApiError, Code, Hasher};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{HeaderMap, Request};
use ureq::tls::TlsConfig;
use ureq::{Agent, AsSendBody, Body, SendBody};

/// Request timeout. The daemon always responds sooner, even if only with an error.
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone)]
pub struct Http {
    agent: Agent,
}

impl Default for Http {
    fn default() -> Http {
        Http::new()
    }
}

impl Http {
    /// Creates a client that opens a new connection per request, so replica restarts do not affect it.
    pub fn new() -> Http {
        Http::with(0, TIMEOUT, TlsConfig::default())
    }

    /// Like [`Http::new`], but for HTTPS with the given certificates.
    pub fn secure(tls: TlsConfig) -> Http {
        Http::with(0, TIMEOUT, tls)
    }

    /// Creates a client that reuses its connection, for generating load.
    pub fn persistent(timeout: Duration) -> Http {
        Http::with(1, timeout, TlsConfig::default())
    }

    fn with(idle: usize, timeout: Duration, tls: TlsConfig) -> Http {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_connections(idle)
            .max_idle_connections_per_host(idle)
            .timeout_connect(Some(Duration::from_secs(5)))
            .timeout_global(Some(timeout))
            .allow_non_standard_methods(true)
            .tls_config(tls)
            .build();
        Http { agent: d3b::client::new_agent(config) }
    }

    /// Sends a request and reads the whole response.
    ///
    /// # Errors
    ///
    /// Fails on a connection error, in which case the request may or may not have been executed.
    pub fn try_send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: impl AsSendBody,
    ) -> Result<TestResponse, ureq::Error> {
        let mut response = self.run(method, url, headers, body)?;
        let body = response.body_mut().with_config().limit(1 << 30).read_to_vec()?;
        Ok(TestResponse {
            what: format!("{method} {url}"),
            status: response.status().as_u16(),
            headers: response.headers().clone(),
            body,
        })
    }

    /// Like [`Http::try_send`], but panics on a connection error.
    #[track_caller]
    pub fn send(&self, method: &str, url: &str, headers: &[(&str, &str)], body: impl AsSendBody) -> TestResponse {
        self.try_send(method, url, headers, body).unwrap_or_else(|error| panic!("{method} {url}: {error}"))
    }

    /// Sends a GET request.
    ///
    /// # Errors
    ///
    /// Fails on a connection error.
    pub fn try_get(&self, url: &str) -> Result<TestResponse, ureq::Error> {
        self.try_send("GET", url, &[], SendBody::none())
    }

    #[track_caller]
    pub fn get(&self, url: &str) -> TestResponse {
        self.send("GET", url, &[], SendBody::none())
    }

    #[track_caller]
    pub fn delete(&self, url: &str) -> TestResponse {
        self.send("DELETE", url, &[], SendBody::none())
    }

    #[track_caller]
    pub fn put(&self, url: &str, body: &[u8]) -> TestResponse {
        self.send("PUT", url, &[], body)
    }

    #[track_caller]
    pub fn post(&self, url: &str, body: &Value) -> TestResponse {
        self.try_post(url, None, body).unwrap_or_else(|error| panic!("POST {url}: {error}"))
    }

    /// Sends a POST request with an idempotency key.
    #[track_caller]
    pub fn post_keyed(&self, url: &str, key: &str, body: &Value) -> TestResponse {
        self.try_post(url, Some(key), body).unwrap_or_else(|error| panic!("POST {url}: {error}"))
    }

    /// Sends a POST request with an optional idempotency key.
    ///
    /// # Errors
    ///
    /// Fails on a connection error, in which case the request may or may not have been executed.
    pub fn try_post(&self, url: &str, key: Option<&str>, body: &Value) -> Result<TestResponse, ureq::Error> {
        let mut headers = vec![("content-type", "application/json")];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        self.try_send("POST", url, &headers, body.to_string().as_bytes())
    }

    /// Sends a PUT request with a streamed body.
    #[track_caller]
    pub fn put_reader(&self, url: &str, length: u64, mut reader: impl Read) -> TestResponse {
        let length = length.to_string();
        self.send("PUT", url, &[("content-length", &length)], SendBody::from_reader(&mut reader))
    }

    /// Sends a GET request that must succeed, and returns its unread body.
    #[track_caller]
    pub fn open(&self, url: &str) -> impl Read + use<> {
        let response = self.run("GET", url, &[], SendBody::none()).unwrap_or_else(|error| panic!("GET {url}: {error}"));
        assert_eq!(response.status(), 200, "GET {url}");
        response.into_body().into_reader()
    }

    /// Sends a GET request and streams the body into a hasher. Returns the status and the hasher.
    #[track_caller]
    pub fn get_digest(&self, url: &str) -> (u16, Hasher) {
        let mut response =
            self.run("GET", url, &[], SendBody::none()).unwrap_or_else(|error| panic!("GET {url}: {error}"));
        let mut hasher = Hasher::new();
        let mut buffer = vec![0; 1 << 16];
        let mut reader = response.body_mut().as_reader();
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => return (response.status().as_u16(), hasher),
                Ok(length) => hasher.update(&buffer[..length]),
                Err(error) => panic!("GET {url}: {error} after {} bytes", hasher.length()),
            }
        }
    }

    fn run(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: impl AsSendBody,
    ) -> Result<ureq::http::Response<Body>, ureq::Error> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.agent.run(request.body(body)?)
    }
}

#[derive(Debug, Clone)]
pub struct TestResponse {
    /// Method and URL of the request, for failure messages.
    pub what: String,
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl TestResponse {
    /// Asserts the status code.
    #[track_caller]
    pub fn expect(self, status: u16) -> TestResponse {
        assert_eq!(self.status, status, "{}: {}", self.what, self.text());
        self
    }

    /// Asserts that the response is an error with the given code.
    #[track_caller]
    pub fn expect_error(&self, code: Code) -> ApiError {
        let error = self.error();
        assert_eq!((self.status, error.code), (code.status(), code), "{}: {}", self.what, self.text());
        error
    }

    /// Parses the body as an RFC 9457 problem document.
    #[track_caller]
    pub fn error(&self) -> ApiError {
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{}: {} {}",
            self.what,
            self.status,
            self.text()
        );
        ApiError::from_json(&self.body)
            .unwrap_or_else(|| panic!("{}: invalid problem document: {}", self.what, self.text()))
    }

    /// Parses the body as JSON.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{}: {error}: {}", self.what, self.text()))
    }

    /// The `rows` field of a query response.
    #[track_caller]
    pub fn rows(&self) -> Value {
        self.json::<Value>()["rows"].take()
    }

    /// The first 4,000 bytes of the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(4_000)]).into_owned()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The value of the `D3b-Slot` header.
    #[track_caller]
    pub fn slot(&self) -> u64 {
        let slot = self.header("d3b-slot").unwrap_or_else(|| panic!("{}: no D3b-Slot", self.what));
        slot.parse().unwrap_or_else(|_| panic!("{}: D3b-Slot: {slot}", self.what))
    }
}

/// Encodes a multipart form like `curl -F`. Returns the content type and the body.
pub fn form(parts: &[(&str, &[u8])]) -> (String, Vec<u8>) {
    const BOUNDARY: &str = "----d3b-tests-4711";
    let mut body = Vec::new();
    for (name, bytes) in parts {
        let file = if *name == "file" { "; filename=\"file\"\r\nContent-Type: image/jpeg" } else { "" };
        let head = format!("--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"{file}\r\n\r\n");
        body.extend_from_slice(head.as_bytes());
        body.extend_from_slice(bytes);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{BOUNDARY}--\r\n").as_bytes());
    (format!("multipart/form-data; boundary={BOUNDARY}"), body)
}
