//! A small HTTP client without retries and redirects. No status is an error.

use std::io::Read;
use std::time::Duration;

use d3b::{ApiError, Code, Hasher};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{HeaderMap, Request};
use ureq::tls::TlsConfig;
use ureq::{Agent, AsSendBody, Body, SendBody};

/// How long a request may take. A daemon answers sooner, even if it refuses.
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
    /// Opens a connection for every request, so that a restart of the replica does not matter.
    pub fn new() -> Http {
        Http::with(0, TIMEOUT, TlsConfig::default())
    }

    /// The same with these certificates, for HTTPS.
    pub fn secure(tls: TlsConfig) -> Http {
        Http::with(0, TIMEOUT, tls)
    }

    /// Keeps its connection, for loads.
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
        Http { agent: config.new_agent() }
    }

    /// Sends a request and reads the whole answer.
    ///
    /// # Errors
    /// The connection failed. The request may have been carried out or not.
    pub fn try_send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: impl AsSendBody,
    ) -> Result<TestResponse, ureq::Error> {
        let mut answer = self.run(method, url, headers, body)?;
        let body = answer.body_mut().with_config().limit(1 << 30).read_to_vec()?;
        Ok(TestResponse {
            what: format!("{method} {url}"),
            status: answer.status().as_u16(),
            headers: answer.headers().clone(),
            body,
        })
    }

    /// [`Http::try_send`] to a server that must answer.
    #[track_caller]
    pub fn send(&self, method: &str, url: &str, headers: &[(&str, &str)], body: impl AsSendBody) -> TestResponse {
        self.try_send(method, url, headers, body).unwrap_or_else(|error| panic!("{method} {url}: {error}"))
    }

    /// GET.
    ///
    /// # Errors
    /// The connection failed.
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

    /// POST with an idempotency key.
    #[track_caller]
    pub fn post_keyed(&self, url: &str, key: &str, body: &Value) -> TestResponse {
        self.try_post(url, Some(key), body).unwrap_or_else(|error| panic!("POST {url}: {error}"))
    }

    /// POST, perhaps with an idempotency key.
    ///
    /// # Errors
    /// The connection failed. The request may have been carried out or not.
    pub fn try_post(&self, url: &str, key: Option<&str>, body: &Value) -> Result<TestResponse, ureq::Error> {
        let mut headers = vec![("content-type", "application/json")];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        self.try_send("POST", url, &headers, body.to_string().as_bytes())
    }

    /// PUT of a body that may be larger than the memory.
    #[track_caller]
    pub fn put_reader(&self, url: &str, length: u64, mut reader: impl Read) -> TestResponse {
        let length = length.to_string();
        self.send("PUT", url, &[("content-length", &length)], SendBody::from_reader(&mut reader))
    }

    /// GET of a body that may be larger than the memory. Returns its status, and a hasher that has read the body.
    #[track_caller]
    pub fn get_digest(&self, url: &str) -> (u16, Hasher) {
        let mut answer =
            self.run("GET", url, &[], SendBody::none()).unwrap_or_else(|error| panic!("GET {url}: {error}"));
        let mut hasher = Hasher::new();
        let mut buffer = vec![0; 1 << 16];
        let mut reader = answer.body_mut().as_reader();
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => return (answer.status().as_u16(), hasher),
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
    /// The request, for error messages.
    pub what: String,
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl TestResponse {
    /// Demands a status.
    #[track_caller]
    pub fn expect(self, status: u16) -> TestResponse {
        assert_eq!(self.status, status, "{}: {}", self.what, self.text());
        self
    }

    /// Demands an error with this code.
    #[track_caller]
    pub fn expect_error(&self, code: Code) -> ApiError {
        let problem = self.problem();
        assert_eq!((self.status, problem.code), (code.status(), code), "{}: {}", self.what, self.text());
        problem
    }

    /// The error in the body.
    #[track_caller]
    pub fn problem(&self) -> ApiError {
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{}: {} {}",
            self.what,
            self.status,
            self.text()
        );
        ApiError::from_json(&self.body).unwrap_or_else(|| panic!("{}: not a problem: {}", self.what, self.text()))
    }

    /// The body as JSON.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{}: {error}: {}", self.what, self.text()))
    }

    /// The rows in the answer to a statement.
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

    /// The header `D3b-Slot`.
    #[track_caller]
    pub fn slot(&self) -> u64 {
        let slot = self.header("d3b-slot").unwrap_or_else(|| panic!("{}: no D3b-Slot", self.what));
        slot.parse().unwrap_or_else(|_| panic!("{}: D3b-Slot: {slot}", self.what))
    }
}

/// Encodes a form as `curl -F` does. Returns the content type and the body.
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
