//! Reverse proxy support: detects forwarded requests and determines the original client address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hyper::header::HeaderName;
use hyper::{HeaderMap, Version};
use ipnet::IpNet;

/// The proxies whose `Forwarded` and `X-Forwarded-For` headers are trusted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proxies {
    networks: Vec<IpNet>,
    /// Whether all Unix socket clients are trusted proxies.
    unix: bool,
}

impl Proxies {
    /// Parses a list of IP addresses, networks such as `10.0.0.0/8`, and `unix`.
    ///
    /// # Errors
    ///
    /// Returns a message naming the first invalid item.
    pub fn parse(list: &[String]) -> Result<Proxies, String> {
        let mut proxies = Proxies::default();
        for part in list {
            match part.parse().ok().or_else(|| part.parse::<IpAddr>().ok().map(IpNet::from)) {
                Some(network) => proxies.networks.push(network),
                None if part == "unix" => proxies.unix = true,
                None => return Err(format!("{part:?} must be an IP address, a network such as 10.0.0.0/8, or unix")),
            }
        }
        Ok(proxies)
    }

    /// Whether `address` is a trusted proxy. `None` stands for the Unix socket.
    pub(crate) fn include(&self, address: Option<IpAddr>) -> bool {
        address.map_or(self.unix, |address| self.networks.iter().any(|network| network.contains(&address)))
    }

    /// Returns the original client of a request received from `sender`. Each proxy appends the address it received the
    /// request from, and only entries written by trusted proxies are reliable. The client is therefore the last address
    /// that is not a trusted proxy.
    pub(crate) fn client(&self, sender: Option<IpAddr>, headers: &HeaderMap) -> Option<IpAddr> {
        let mut client = sender;
        // Prefer `X-Forwarded-For`: most proxies write it, and pass a client-supplied `Forwarded` through unchanged.
        let mut senders = addresses(headers, "x-forwarded-for", |node| Some(node));
        if senders.is_empty() {
            senders = addresses(headers, "forwarded", sender_in_element);
        }
        while self.include(client) {
            match senders.pop() {
                Some(Some(address)) => client = Some(address),
                // A proxy that does not disclose its client is treated as the client.
                Some(None) | None => break,
            }
        }
        client
    }
}

/// Returns the addresses in all `name` headers, in order, with `None` for obfuscated or malformed ones. `node` extracts
/// the address from a list element.
fn addresses(headers: &HeaderMap, name: &str, node: fn(&str) -> Option<&str>) -> Vec<Option<IpAddr>> {
    let values = headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or_default());
    values.flat_map(|value| value.split(',')).map(|element| address(node(element)?)).collect()
}

/// Extracts `for=` from a `Forwarded` element such as `for="[2001:db8::1]:4711";proto=https` ([RFC
/// 7239](https://www.rfc-editor.org/rfc/rfc7239)).
fn sender_in_element(element: &str) -> Option<&str> {
    let mut pairs = element.split(';').filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| name.eq_ignore_ascii_case("for")).map(|(_, node)| node.trim_matches('"'))
}

/// Parses an IP address with optional brackets and port.
fn address(node: &str) -> Option<IpAddr> {
    let node = node.trim();
    let plain = node.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(node);
    let address = node.parse::<SocketAddr>().map(|address| address.ip()).or_else(|_| plain.parse()).ok()?;
    Some(address.to_canonical())
}

/// Whether the request shows signs of having passed through a proxy. `server` is the local address it arrived on.
pub(crate) fn is_forwarded(server: Option<IpAddr>, version: Version, headers: &HeaderMap) -> bool {
    // By default, nginx forwards requests as HTTP/1.0 and adds no header. Real clients stopped using HTTP/1.0 long ago.
    version == Version::HTTP_10
        || headers.keys().any(is_added_by_proxies)
        || server.is_some_and(|server| host_differs(server, headers))
}

/// Matches `Via`, `Forwarded`, `X-Forwarded-Proto`, `X-Real-IP`, `CF-Connecting-IP`, `True-Client-IP` and similar
/// headers.
fn is_added_by_proxies(name: &HeaderName) -> bool {
    let name = name.as_str();
    let mentions_forwarded = name.as_bytes().windows(9).any(|word| word == b"forwarded");
    name == "via" || mentions_forwarded || name.ends_with("-ip") || name.starts_with("x-envoy-")
}

/// Whether `Host` shows that the client connected to a proxy that preserves `Host`, rather than directly to `server`.
fn host_differs(server: IpAddr, headers: &HeaderMap) -> bool {
    let host = headers.get(hyper::header::HOST).and_then(|host| host.to_str().ok());
    let Some(host) = host.filter(|host| !host.is_empty()) else { return false };
    match address(host) {
        Some(address) => address != server,
        // Debian resolves the machine's own host name to 127.0.1.1.
        None => {
            let name = host.rsplit_once(':').map_or(host, |(name, _)| name).trim_end_matches('.');
            // Subdomains of `localhost` are also loopback names (RFC 6761).
            let is_localhost = name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"));
            !is_localhost && (server == Ipv4Addr::LOCALHOST || server == Ipv6Addr::LOCALHOST)
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
        let field = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), HeaderValue::from_str(value).unwrap())
        };
        fields.iter().map(field).collect()
    }

    #[track_caller]
    fn check_client(sender: &str, fields: &[(&'static str, &str)], expected: &str) {
        let trusted = ["127.0.0.1", "10.0.0.0/8", "2001:db8::/33", "unix"].map(str::to_owned);
        let proxies = Proxies::parse(&trusted).unwrap();
        let client = proxies.client(sender.parse().ok(), &headers(fields));
        assert_eq!(client, expected.parse().ok(), "{sender} {fields:?}");
    }

    #[test]
    fn client_is_last_untrusted_address() {
        check_client("127.0.0.1", &[], "127.0.0.1");
        check_client("127.0.0.1", &[("x-forwarded-for", "203.0.113.9")], "203.0.113.9");
        check_client("127.0.0.1", &[("x-forwarded-for", "1.1.1.1, 203.0.113.9, 10.2.3.4")], "203.0.113.9");
        check_client("unix", &[("x-forwarded-for", "203.0.113.9:4711")], "203.0.113.9");
        check_client("unix", &[], "unix");
        check_client("127.0.0.1", &[("x-forwarded-for", "1.1.1.1, unknown, 10.2.3.4")], "10.2.3.4");
        // Headers from untrusted senders are ignored.
        check_client("203.0.113.1", &[("x-forwarded-for", "1.1.1.1")], "203.0.113.1");
        check_client("2001:db8:8000::1", &[("x-forwarded-for", "1.1.1.1")], "2001:db8:8000::1");
        check_client("2001:db8:7fff::1", &[("x-forwarded-for", "::ffff:1.1.1.1")], "1.1.1.1");
        // Repeated headers form a single list.
        check_client("127.0.0.1", &[("x-forwarded-for", "1.1.1.1"), ("x-forwarded-for", "2.2.2.2")], "2.2.2.2");
    }

    #[test]
    fn parses_forwarded_header() {
        let forwarded = r#"for=1.1.1.1, FOR="[2001:db8:8000::7]:4711";proto=https, by=_x;for=10.0.0.1"#;
        check_client("127.0.0.1", &[("forwarded", forwarded)], "2001:db8:8000::7");
        check_client("127.0.0.1", &[("forwarded", "for=_hidden")], "127.0.0.1");
        check_client("127.0.0.1", &[("forwarded", "for=1.1.1.1"), ("x-forwarded-for", "2.2.2.2")], "2.2.2.2");
    }

    #[test]
    fn rejects_invalid_proxy_lists() {
        for text in ["10.0.0.0/33", "::/129", "proxy.example", "10.0.0.0/", "10.0.0.0/x", "*"] {
            assert!(Proxies::parse(&[text.to_owned()]).is_err(), "{text}");
        }
    }

    #[test]
    fn detects_forwarded_requests() {
        let check = |server: &str, fields: &[(&'static str, &str)], expected: bool| {
            let found = is_forwarded(server.parse().ok(), Version::HTTP_11, &headers(fields));
            assert_eq!(found, expected, "{server} {fields:?}");
        };
        for name in ["via", "forwarded", "x-forwarded-for", "x-forwarded-proto", "x-real-ip", "cf-connecting-ip"] {
            check("127.0.0.1", &[("host", "127.0.0.1:8055"), (name, "x")], true);
            check("unix", &[(name, "x")], true);
        }
        check("127.0.0.1", &[("host", "localhost:8055"), ("user-agent", "curl"), ("accept", "*/*")], false);
        check("::1", &[("host", "[::1]:8055")], false);
        check("10.0.0.1", &[("host", "db1.example:8055")], false);
        check("127.0.1.1", &[("host", "db1:8055")], false);
        check("127.0.0.1", &[("host", "db1.example")], true);
        check("127.0.0.1", &[("host", "203.0.113.5")], true);
        check("unix", &[("host", "anything")], false);
        assert!(is_forwarded(None, Version::HTTP_10, &HeaderMap::new()));
    }
}
