//! Which web pages may send requests.

use std::net::IpAddr;
use std::sync::Arc;

use d3b::{ApiError, Code};
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use warp::reply::{Reply as _, Response};
use warp::{Filter, Rejection};

use super::addressing::subdomain;
use super::error;
use super::inbound::{self, Inbound, Source};

/// The outcome of the CORS and Host checks.
#[derive(Default)]
pub(super) struct Cors {
    /// A preflight response or a rejection, to be sent instead of running the handler.
    pub(super) response: Option<Box<Response>>,
    /// The request's origin, if it is an allowed cross-origin request.
    pub(super) origin: Option<HeaderValue>,
}

/// Checks requests from HTTP clients. `warp::cors()` cannot be used: it rejects same-origin requests unless their origin is
/// listed, requires a fixed list of request headers, and checks neither `Host` nor `Sec-Fetch-Site`.
pub(super) fn filter(pages: AllowedPages) -> impl Filter<Extract = (Cors,), Error = Rejection> + Clone {
    let pages = Arc::new(pages);
    inbound::filter().map(move |inbound: Arc<Inbound>| {
        let Source::Client { sender, uri, .. } = &inbound.source else { return Cors::default() };
        let headers = &inbound.head.headers;
        // A browser can reach the Unix socket only through a proxy.
        let response = if sender.is_on_socket() {
            None
        } else if let Err(error) = pages.check(uri, headers, sender.is_encrypted) {
            Some(error::response(error))
        } else {
            pages.preflight(&inbound.head.method, headers)
        };
        Cors { response: response.map(Box::new), origin: pages.foreign_origin(headers).cloned() }
    })
}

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

/// The pages of this server may send requests, and those of origins that the settings allow.
#[derive(Debug, Clone, Default)]
pub struct AllowedPages {
    /// Names of this server, besides addresses and localhost. `*.db.example` stands for all names that end so.
    pub hosts: Vec<String>,
    /// Such as `https://app.example`.
    pub origins: Vec<String>,
}

impl AllowedPages {
    /// Refuses requests that another web page makes in the browser of a user of this machine or network. Such a request
    /// carries the page's own origin. If the page lets its host name resolve to this server (DNS rebinding), it carries the
    /// page's host. With TLS, the client has compared the host with the certificate.
    pub(crate) fn check(&self, uri: &Uri, headers: &HeaderMap, is_encrypted: bool) -> Result<(), ApiError> {
        let header = |name: HeaderName| match headers.get(&name).map(HeaderValue::to_str) {
            None => Ok(None),
            Some(Ok(text)) => Ok(Some(text)),
            Some(Err(_)) => Err(ApiError::new(Code::BadRequest, format!("the header {name} is not plain text"))),
        };
        let host = header(HOST)?;
        for authority in [host, uri.authority().map(|authority| authority.as_str())].into_iter().flatten() {
            if !is_encrypted && !is_ours(authority, &self.hosts) {
                return Err(ApiError::new(Code::WrongHost, format!("{authority:?} is not a name of this server"))
                    .with_hint("use its address or localhost, or list the name with --hosts"));
            }
        }
        if let Some(origin) = header(ORIGIN)? {
            if self.foreign_origin(headers).is_some() {
                return Ok(());
            }
            let authority = origin.split_once("://").map(|(_, authority)| authority);
            if authority.is_none() || authority != host {
                return Err(ApiError::new(Code::Forbidden, format!("requests of the web page {origin:?} are refused"))
                    .with_hint("--origins allows the pages of other servers"));
            }
        }
        // If a page embeds an image, a script or a frame, the browser sends no origin, but it sends `Sec-Fetch-Site`. A
        // link that a person follows is allowed.
        static SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
        let is_foreign = headers.get(&SITE).is_some_and(|site| site == "cross-site" || site == "same-site");
        let has = |name: &str, value: &str| headers.get(name).is_some_and(|found| found == value);
        if is_foreign && !(has("sec-fetch-mode", "navigate") && has("sec-fetch-dest", "document")) {
            return Err(ApiError::new(Code::Forbidden, "requests of other web pages are refused"));
        }
        Ok(())
    }

    /// The origin of a request, if it is one that the settings allow. The answer must then name it, or the browser hides the
    /// answer from the page.
    pub(crate) fn foreign_origin<'h>(&self, headers: &'h HeaderMap) -> Option<&'h HeaderValue> {
        if self.origins.is_empty() {
            return None;
        }
        headers.get(ORIGIN).filter(|origin| self.origins.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes()))
    }

    /// Answers a browser that asks whether a page may send a request. Such a question has no credentials.
    pub(crate) fn preflight(&self, method: &Method, headers: &HeaderMap) -> Option<Response> {
        self.foreign_origin(headers)?;
        if method != Method::OPTIONS || !headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
            return None;
        }
        let mut answer = StatusCode::NO_CONTENT.into_response();
        let answered = answer.headers_mut();
        let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE");
        answered.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        answered.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("7200"));
        if let Some(wanted) = headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            answered.insert(ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone());
        }
        Some(answer)
    }
}

/// Whether a host, with or without a port, is an IP address, localhost, or listed in `hosts`.
fn is_ours(authority: &str, hosts: &[String]) -> bool {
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
        let pages =
            AllowedPages { hosts: vec!["db.example".to_owned()], origins: vec!["https://app.example".to_owned()] };
        let found = pages.check(&Uri::from_static("/"), &headers, false).err().map(|problem| problem.code);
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
    fn a_page_of_an_allowed_origin_may_ask_first() {
        let pages = AllowedPages { origins: vec!["https://app.example".to_owned()], ..AllowedPages::default() };
        let asked = |origin: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ORIGIN, HeaderValue::from_static(origin));
            headers.insert(ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("POST"));
            headers.insert(ACCESS_CONTROL_REQUEST_HEADERS, HeaderValue::from_static("authorization"));
            pages.preflight(&Method::OPTIONS, &headers)
        };
        let answer = asked("https://app.example").unwrap();
        assert_eq!(answer.headers()[ACCESS_CONTROL_ALLOW_HEADERS], "authorization");
        assert!(asked("https://evil.example").is_none());
    }

    #[test]
    fn embedded_requests_of_other_pages_are_refused_and_links_are_not() {
        let check = |fields: &[(&'static str, &'static str)], expected: Option<Code>| {
            let mut headers = HeaderMap::new();
            for (name, value) in fields {
                headers.insert(*name, HeaderValue::from_static(value));
            }
            let found = AllowedPages::default()
                .check(&Uri::from_static("/"), &headers, false)
                .err()
                .map(|problem| problem.code);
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
    fn a_host_in_the_request_line_counts_too() {
        let uri = Uri::from_static("http://evil.example/v1/db");
        let problem = AllowedPages::default().check(&uri, &HeaderMap::new(), false).unwrap_err();
        assert_eq!(problem.code, Code::WrongHost);
    }
}
