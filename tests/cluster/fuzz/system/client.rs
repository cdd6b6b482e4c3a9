//! An HTTP client that tells definite responses from the rest.

use std::time::Duration;

use d3b::ApiError;
use d3b_tests::{Http, TestResponse};

use crate::failure::code;

#[derive(Clone)]
pub struct Client {
    http: Http,
    pub token: Option<String>,
}

impl Client {
    pub fn new(timeout: Duration) -> Client {
        Client { http: Http::persistent(timeout), token: None }
    }

    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { token: self.token.clone(), ..Client::new(timeout) }
    }

    /// Sends a request once. Fails if the response only says that the cluster is slow or unavailable.
    pub fn attempt(&self, method: &str, url: &str, key: Option<&str>, body: &[u8]) -> Result<TestResponse, String> {
        let response = self.send(method, url, key, body)?;
        if matches!(response.status, 503 | 504) {
            Err(format!("{method} {url}: {}", response.text()))
        } else {
            Ok(response)
        }
    }

    pub fn send(&self, method: &str, url: &str, key: Option<&str>, body: &[u8]) -> Result<TestResponse, String> {
        let content_type = if body.starts_with(b"{") { "application/json" } else { "application/octet-stream" };
        // With the extension, Hrana errors include those of the REST API.
        let mut headers = vec![("content-type", content_type), ("d3b-extensions", "library")];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        let authorization = self.token.as_ref().map(|token| format!("Bearer {token}"));
        headers.extend(authorization.as_deref().map(|value| ("authorization", value)));
        let response = match method {
            "GET" | "DELETE" => self.http.try_send(method, url, &headers, ()),
            _ => self.http.try_send(method, url, &headers, body),
        };
        response.map_err(|error| format!("{method} {url}: {error}"))
    }
}

/// Fails if a write should be sent again. The refusal of a retry says nothing about the earlier attempts.
pub fn conclusive(response: TestResponse, is_retry: bool) -> Result<TestResponse, String> {
    match &*code(&response) {
        _ if ApiError::from_json(&response.body).is_some_and(|error| error.settled) => Ok(response),
        "busy" | "overloaded" => Err(response.text()),
        "disk-full" | "request-timeout" if is_retry => Err(response.text()),
        _ => Ok(response),
    }
}
