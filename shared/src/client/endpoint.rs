//! The address of a replica.

use std::str::FromStr;

use ureq::http::uri::Authority;

use crate::InvalidId;

/// The port of d3bd, for endpoints without one.
const PORT: u16 = 8055;

/// Where a replica serves HTTP: `http://HOST:PORT` or `https://HOST:PORT`, and the path below which a proxy serves it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub struct Endpoint(String);

impl Endpoint {
    /// The URL, without a slash at its end.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// `HOST:PORT`, as in the header `Host`.
    pub fn authority(&self) -> &str {
        self.0.split('/').nth(2).unwrap_or_default()
    }

    /// What comes before the path of each request, such as `/db`. Mostly empty.
    pub fn prefix(&self) -> &str {
        self.0.match_indices('/').nth(2).map_or("", |(at, _)| &self.0[at..])
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        let host = self.authority().rsplit_once(':').map_or(self.authority(), |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// Whether the connection is encrypted.
    pub fn is_https(&self) -> bool {
        self.0.starts_with("https://")
    }
}

impl FromStr for Endpoint {
    type Err = InvalidId;

    /// Reads `http://HOST:PORT` or `https://HOST:PORT`. Without a scheme it is `http`, and without a port 8055. A URL with a path
    /// is that of a proxy, so its default port is that of its scheme.
    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let invalid = |problem: String| InvalidId { what: "endpoint", problem };
        let (scheme, address) = match text.trim().split_once("://") {
            Some((scheme @ ("http" | "https"), address)) => (scheme, address),
            Some(_) | None => ("http", text.trim()),
        };
        let address = address.trim_end_matches('/');
        let (address, prefix) = address.split_at(address.find('/').unwrap_or(address.len()));
        if prefix.contains("/v1/db/") {
            return Err(invalid(format!("must be the URL of a server, without /v1/db/DATABASE, not {text:?}")));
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
    fn an_endpoint_knows_its_parts() {
        let endpoint: Endpoint = "https://[::1]:1/db/".parse().unwrap();
        assert_eq!(endpoint.prefix(), "/db");
        assert_eq!((endpoint.is_https(), endpoint.authority(), endpoint.host()), (true, "[::1]:1", "::1"));
    }

    #[test]
    fn endpoints_have_a_scheme_a_host_and_a_port() {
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
