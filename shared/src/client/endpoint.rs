//! Replica addresses.

use std::str::FromStr;

use ureq::http::uri::Authority;

use crate::InvalidId;

/// d3bd's default port.
const PORT: u16 = 8055;

/// A replica's base URL: `http://HOST:PORT` or `https://HOST:PORT`, with an optional path prefix for reverse proxies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub struct Endpoint(String);

impl Endpoint {
    /// Returns the URL without a trailing slash.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `HOST:PORT`, as used in the `Host` header.
    pub fn authority(&self) -> &str {
        self.0.split('/').nth(2).unwrap_or_default()
    }

    /// Returns the path prefix, such as `/db`. Usually empty.
    pub fn prefix(&self) -> &str {
        self.0.match_indices('/').nth(2).map_or("", |(at, _)| &self.0[at..])
    }

    /// Returns the host, without brackets if it is an IPv6 address.
    pub fn host(&self) -> &str {
        let host = self.authority().rsplit_once(':').map_or(self.authority(), |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// Returns true if the scheme is `https`.
    pub fn is_https(&self) -> bool {
        self.0.starts_with("https://")
    }
}

impl FromStr for Endpoint {
    type Err = InvalidId;

    /// Parses `http://HOST:PORT` or `https://HOST:PORT`. The scheme defaults to `http` and the port to 8055. A URL with
    /// a path is assumed to point to a proxy, and defaults to the scheme's standard port.
    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let invalid = |reason: String| InvalidId { what: "endpoint", reason };
        let (scheme, address) = match text.trim().split_once("://") {
            Some((scheme @ ("http" | "https"), address)) => (scheme, address),
            Some(_) | None => ("http", text.trim()),
        };
        let address = address.trim_end_matches('/');
        let (address, prefix) = address.split_at(address.find('/').unwrap_or(address.len()));
        if prefix.contains("/v1/db/") {
            return Err(invalid(format!("must be a server URL without /v1/db/DATABASE, not {text:?}")));
        }
        let port = match (prefix, scheme) {
            ("", _) => PORT,
            (_, "https") => 443,
            _ => 80,
        };
        let form = || invalid(format!("must have the form http://HOST:PORT or https://HOST:PORT, not {text:?}"));
        let authority: Authority = address.parse().map_err(|_| form())?;
        let is_path = prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%:@+=".contains(&byte));
        if !is_path || authority.host().is_empty() || authority.as_str().contains('@') {
            return Err(form());
        }
        match &authority.as_str()[authority.host().len()..] {
            "" => Ok(Endpoint(format!("{scheme}://{authority}:{port}{prefix}"))),
            port => match port.trim_start_matches(':').parse::<u16>() {
                Ok(port) if port > 0 => Ok(Endpoint(format!("{scheme}://{authority}{prefix}"))),
                Ok(_) | Err(_) => Err(form()),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_endpoint_into_parts() {
        let endpoint: Endpoint = "https://[::1]:1/db/".parse().unwrap();
        assert_eq!(endpoint.prefix(), "/db");
        assert_eq!((endpoint.is_https(), endpoint.authority(), endpoint.host()), (true, "[::1]:1", "::1"));
    }

    #[test]
    fn normalizes_and_validates_endpoints() {
        let check =
            |text: &str, expected: &str| assert_eq!(text.parse::<Endpoint>().unwrap().as_str(), expected, "{text}");
        check("127.0.0.1:1", "http://127.0.0.1:1");
        check("http://localhost:1/", "http://localhost:1");
        check(" [::1] ", "http://[::1]:8055");
        check("db.example", "http://db.example:8055");
        check("https://db.example/", "https://db.example:8055");
        check("https://example.com/db/", "https://example.com:443/db");
        check("example.com:81/a/b", "http://example.com:81/a/b");
        for bad in [
            "",
            "http://",
            "https://",
            "a:0",
            "a:99999",
            "a:",
            "http://a/b?c",
            "http://a/v1/db/shop",
            "http://u@a:1",
            "a b",
            "ftp://a:1",
            "a?b",
        ] {
            assert!(bad.parse::<Endpoint>().is_err(), "{bad:?}");
        }
    }
}
