//! [CORS](https://fetch.spec.whatwg.org/#http-cors-protocol) and `Host` checks.
//!
//! `warp::cors()` cannot be used: it rejects same-origin requests unless their origin is listed, requires a fixed list of
//! request headers, and checks neither `Host` nor `Sec-Fetch-Site`.

use std::net::IpAddr;

use d3b::{ApiError, Code};
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use warp::reply::{Reply as _, Response};

use super::addressing::subdomain;
use super::error::header_text;
use crate::Result;

/// Adds the headers that let a page from `origin` read the response.
pub(super) fn allow_origin(mut response: Response, origin: Option<HeaderValue>) -> Response {
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        headers.append(VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// The hosts and origins from which browsers may send requests. Same-origin requests are always allowed.
#[derive(Debug, Clone, Default)]
pub struct CorsPolicy {
    /// Host names accepted in addition to IP addresses and localhost. `*.db.example` matches all subdomains.
    pub hosts: Vec<String>,
    /// Allowed cross-origin origins, such as `https://app.example`.
    pub origins: Vec<String>,
}

impl CorsPolicy {
    /// Rejects requests that a third-party site makes through a user's browser. Such a request carries that site's
    /// `Origin` or, with DNS rebinding, its `Host`. The `Host` check is skipped over TLS, where the client has verified
    /// the name against the certificate.
    pub(crate) fn check(&self, uri: &Uri, headers: &HeaderMap, is_encrypted: bool) -> Result<()> {
        let header = |name: HeaderName| headers.get(&name).map(|value| header_text(&name, value)).transpose();
        let host = header(HOST)?;
        for authority in [host, uri.authority().map(|authority| authority.as_str())].into_iter().flatten() {
            if !is_encrypted && !is_allowed_host(authority, &self.hosts) {
                return Err(ApiError::new(Code::WrongHost, format!("host {authority:?} is not allowed"))
                    .with_hint("connect by IP address or localhost, or add the name to --hosts"));
            }
        }
        if let Some(origin) = header(ORIGIN)? {
            if self.allowed_origin(headers).is_some() {
                return Ok(());
            }
            let authority = origin.split_once("://").map(|(_, authority)| authority);
            if authority.is_none() || authority != host {
                return Err(ApiError::new(Code::Forbidden, format!("origin {origin:?} is not allowed"))
                    .with_hint("add it to --origins to allow cross-origin requests"));
            }
        }
        // For embedded images, scripts and frames, browsers send `Sec-Fetch-Site` but no `Origin`. Top-level navigation
        // is allowed.
        static SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
        let is_cross_site = headers.get(&SITE).is_some_and(|site| site == "cross-site" || site == "same-site");
        let has = |name: &str, value: &str| headers.get(name).is_some_and(|found| found == value);
        if is_cross_site && !(has("sec-fetch-mode", "navigate") && has("sec-fetch-dest", "document")) {
            return Err(ApiError::new(Code::Forbidden, "cross-site requests are not allowed"));
        }
        Ok(())
    }

    /// Returns the request's origin if it is on the allow list. The response must echo it, or the browser blocks access
    /// to the response.
    pub(crate) fn allowed_origin<'h>(&self, headers: &'h HeaderMap) -> Option<&'h HeaderValue> {
        if self.origins.is_empty() {
            return None;
        }
        headers.get(ORIGIN).filter(|origin| self.origins.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes()))
    }

    /// Responds to a CORS preflight request from an allowed origin. Preflights carry no credentials.
    pub(crate) fn preflight(&self, method: &Method, headers: &HeaderMap) -> Option<Response> {
        self.allowed_origin(headers)?;
        if method != Method::OPTIONS || !headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
            return None;
        }
        let mut response = StatusCode::NO_CONTENT.into_response();
        let response_headers = response.headers_mut();
        let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE");
        response_headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        response_headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("7200"));
        if let Some(requested) = headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            response_headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
        }
        Some(response)
    }
}

/// Whether `authority`, with or without a port, is an IP address, localhost, or listed in `hosts`.
fn is_allowed_host(authority: &str, hosts: &[String]) -> bool {
    let host = match authority.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((host, port)) if port.is_empty() || port.starts_with(':') => host,
            Some(_) | None => return false,
        },
        None => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    host.parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || hosts.iter().any(|known| host.eq_ignore_ascii_case(known))
        || hosts.iter().filter_map(|known| known.strip_prefix("*.")).any(|domain| subdomain(host, domain).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(host: Option<&str>, origin: Option<&str>, expected: Option<Code>) {
        let mut headers = HeaderMap::new();
        for (name, value) in [(HOST, host), (ORIGIN, origin)] {
            if let Some(value) = value {
                headers.insert(name, HeaderValue::from_str(value).unwrap());
            }
        }
        let policy =
            CorsPolicy { hosts: vec!["db.example".to_owned()], origins: vec!["https://app.example".to_owned()] };
        let found = policy.check(&Uri::from_static("/"), &headers, false).err().map(|error| error.code);
        assert_eq!(found, expected, "{host:?} {origin:?}");
    }

    #[test]
    fn hosts() {
        for host in [
            "127.0.0.1:8055",
            "[::1]:8055",
            "[::1]",
            "localhost:8055",
            "LOCALHOST",
            "db.example:1",
            "10.0.0.1",
            "localhost.",
        ] {
            check(Some(host), None, None);
        }
        check(None, None, None);
        for host in ["evil.example", "localhost.evil.example:8055", "127.0.0.1.evil.example", "[::1", "[::1]x", ""] {
            check(Some(host), None, Some(Code::WrongHost));
        }
    }

    #[test]
    fn origins() {
        check(Some("127.0.0.1:8055"), Some("http://127.0.0.1:8055"), None);
        check(Some("127.0.0.1:8055"), Some("http://127.0.0.1:9999"), Some(Code::Forbidden));
        check(Some("127.0.0.1:8055"), Some("https://evil.example"), Some(Code::Forbidden));
        check(Some("127.0.0.1:8055"), Some("null"), Some(Code::Forbidden));
        check(None, Some("null"), Some(Code::Forbidden));
        check(Some("127.0.0.1:8055"), Some("https://app.example"), None);
        check(Some("127.0.0.1:8055"), Some("http://app.example"), Some(Code::Forbidden));
        check(Some("evil.example"), Some("https://app.example"), Some(Code::WrongHost));
    }

    #[test]
    fn preflight_succeeds_only_for_allowed_origins() {
        let policy = CorsPolicy { origins: vec!["https://app.example".to_owned()], ..CorsPolicy::default() };
        let preflight = |origin: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ORIGIN, HeaderValue::from_static(origin));
            headers.insert(ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("POST"));
            headers.insert(ACCESS_CONTROL_REQUEST_HEADERS, HeaderValue::from_static("authorization"));
            policy.preflight(&Method::OPTIONS, &headers)
        };
        let response = preflight("https://app.example").unwrap();
        assert_eq!(response.headers()[ACCESS_CONTROL_ALLOW_HEADERS], "authorization");
        assert!(preflight("https://evil.example").is_none());
    }

    #[test]
    fn rejects_cross_site_embeds_but_allows_navigation() {
        let check = |fields: &[(&'static str, &'static str)], expected: Option<Code>| {
            let mut headers = HeaderMap::new();
            for (name, value) in fields {
                headers.insert(*name, HeaderValue::from_static(value));
            }
            let found =
                CorsPolicy::default().check(&Uri::from_static("/"), &headers, false).err().map(|error| error.code);
            assert_eq!(found, expected, "{fields:?}");
        };
        let site = "sec-fetch-site";
        let mode = "sec-fetch-mode";
        let dest = "sec-fetch-dest";
        check(&[(site, "cross-site"), (mode, "no-cors"), (dest, "image")], Some(Code::Forbidden));
        check(&[(site, "same-site"), (mode, "navigate"), (dest, "iframe")], Some(Code::Forbidden));
        check(&[(site, "cross-site"), (mode, "navigate"), (dest, "document")], None);
        check(&[(site, "same-origin"), (mode, "cors"), (dest, "empty")], None);
        check(&[(site, "none"), (mode, "navigate"), (dest, "document")], None);
    }

    #[test]
    fn checks_host_in_request_line() {
        let uri = Uri::from_static("http://evil.example/v1/db");
        let error = CorsPolicy::default().check(&uri, &HeaderMap::new(), false).unwrap_err();
        assert_eq!(error.code, Code::WrongHost);
    }
}
