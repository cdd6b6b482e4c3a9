//! Proxies between clients and this server: which requests were forwarded, and for whom.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hyper::header::HeaderName;
use hyper::{HeaderMap, Version};
use ipnet::IpNet;

/// The proxies whose `Forwarded` and `X-Forwarded-For` count.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proxies {
    networks: Vec<IpNet>,
    /// Whether every client of the Unix socket is one.
    unix: bool,
}

impl Proxies {
    /// Reads a list of addresses, networks such as `10.0.0.0/8`, and `unix`.
    ///
    /// # Errors
    /// Says which part is something else.
    pub fn parse(list: &[String]) -> Result<Proxies, String> {
        let mut proxies = Proxies::default();
        for part in list {
            match part.parse().ok().or_else(|| part.parse::<IpAddr>().ok().map(IpNet::from)) {
                Some(network) => proxies.networks.push(network),
                None if part == "unix" => proxies.unix = true,
                None => return Err(format!("{part:?} must be an address, a network such as 10.0.0.0/8, or unix")),
            }
        }
        Ok(proxies)
    }

    /// Whether a proxy has this address; `None` is the Unix socket.
    fn include(&self, address: Option<IpAddr>) -> bool {
        address.map_or(self.unix, |address| self.networks.iter().any(|network| network.contains(&address)))
    }

    /// The client for whom `sender` has forwarded a request. A header counts only as far as trusted proxies have written
    /// it: each one appends the address from which it got the request. So the client is the last address that
    /// belongs to none of them.
    pub(crate) fn client(&self, sender: Option<IpAddr>, headers: &HeaderMap) -> Option<IpAddr> {
        let mut client = sender;
        // Most proxies write `X-Forwarded-For`, and pass on what a client has sent as `Forwarded`.
        let mut senders = addresses(headers, "x-forwarded-for", |node| Some(node));
        if senders.is_empty() {
            senders = addresses(headers, "forwarded", sender_in_element);
        }
        while self.include(client) {
            match senders.pop() {
                Some(Some(address)) => client = Some(address),
                // A proxy that does not tell its client stands for it.
                Some(None) | None => break,
            }
        }
        client
    }
}

/// The addresses in all headers of a name, in order; `None` for those that are hidden or malformed. `node` finds the address
/// in an element.
fn addresses(headers: &HeaderMap, name: &str, node: fn(&str) -> Option<&str>) -> Vec<Option<IpAddr>> {
    let values = headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or_default());
    values.flat_map(|value| value.split(',')).map(|element| address(node(element)?)).collect()
}

/// `for=` in an element of `Forwarded`, such as `for="[2001:db8::1]:4711";proto=https` (RFC 7239).
fn sender_in_element(element: &str) -> Option<&str> {
    let mut pairs = element.split(';').filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| name.eq_ignore_ascii_case("for")).map(|(_, node)| node.trim_matches('"'))
}

/// Reads an address, with or without brackets and a port.
fn address(node: &str) -> Option<IpAddr> {
    let node = node.trim();
    let plain = node.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(node);
    let address = node.parse::<SocketAddr>().map(|address| address.ip()).or_else(|_| plain.parse()).ok()?;
    Some(address.to_canonical())
}

/// Whether a proxy has forwarded a request, as far as the request shows it. `server` is the address that it came to.
pub(crate) fn is_forwarded(server: Option<IpAddr>, version: Version, headers: &HeaderMap) -> bool {
    // nginx forwards with this version unless it is told otherwise, and adds no header. Clients have not used it for long.
    version == Version::HTTP_10
        || headers.keys().any(is_added_by_proxies)
        || server.is_some_and(|server| names_another(server, headers))
}

/// `Via`, `Forwarded`, `X-Forwarded-Proto`, `X-Real-IP`, `CF-Connecting-IP`, `True-Client-IP` and their like.
fn is_added_by_proxies(name: &HeaderName) -> bool {
    let name = name.as_str();
    let says_forwarded = name.as_bytes().windows(9).any(|word| word == b"forwarded");
    name == "via" || says_forwarded || name.ends_with("-ip") || name.starts_with("x-envoy-")
}

/// Whether `Host` shows that the client has not connected to `server` itself, but to a proxy that passes `Host` on.
fn names_another(server: IpAddr, headers: &HeaderMap) -> bool {
    let host = headers.get(hyper::header::HOST).and_then(|host| host.to_str().ok());
    let Some(host) = host.filter(|host| !host.is_empty()) else { return false };
    match address(host) {
        Some(address) => address != server,
        // Debian lets the name of a machine resolve to 127.0.1.1.
        None => {
            let name = host.rsplit_once(':').map_or(host, |(name, _)| name).trim_end_matches('.');
            // All names below `localhost` are this machine, too (RFC 6761).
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
    fn the_client_is_the_last_address_that_is_no_proxy() {
        check_client("127.0.0.1", &[], "127.0.0.1");
        check_client("127.0.0.1", &[("x-forwarded-for", "203.0.113.9")], "203.0.113.9");
        check_client("127.0.0.1", &[("x-forwarded-for", "1.1.1.1, 203.0.113.9, 10.2.3.4")], "203.0.113.9");
        check_client("unix", &[("x-forwarded-for", "203.0.113.9:4711")], "203.0.113.9");
        check_client("unix", &[], "unix");
        check_client("127.0.0.1", &[("x-forwarded-for", "1.1.1.1, unknown, 10.2.3.4")], "10.2.3.4");
        // Only what a trusted proxy has sent counts.
        check_client("203.0.113.1", &[("x-forwarded-for", "1.1.1.1")], "203.0.113.1");
        check_client("2001:db8:8000::1", &[("x-forwarded-for", "1.1.1.1")], "2001:db8:8000::1");
        check_client("2001:db8:7fff::1", &[("x-forwarded-for", "::ffff:1.1.1.1")], "1.1.1.1");
        // Several headers count as one list.
        check_client("127.0.0.1", &[("x-forwarded-for", "1.1.1.1"), ("x-forwarded-for", "2.2.2.2")], "2.2.2.2");
    }

    #[test]
    fn the_standard_header_is_read() {
        let forwarded = r#"for=1.1.1.1, FOR="[2001:db8:8000::7]:4711";proto=https, by=_x;for=10.0.0.1"#;
        check_client("127.0.0.1", &[("forwarded", forwarded)], "2001:db8:8000::7");
        check_client("127.0.0.1", &[("forwarded", "for=_hidden")], "127.0.0.1");
        check_client("127.0.0.1", &[("forwarded", "for=1.1.1.1"), ("x-forwarded-for", "2.2.2.2")], "2.2.2.2");
    }

    #[test]
    fn wrong_lists_are_refused() {
        for text in ["10.0.0.0/33", "::/129", "proxy.example", "10.0.0.0/", "10.0.0.0/x", "*"] {
            assert!(Proxies::parse(&[text.to_owned()]).is_err(), "{text}");
        }
    }

    #[test]
    fn forwarded_requests_are_recognized() {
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
