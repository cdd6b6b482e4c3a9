//! Host name resolution with a timeout and a short-lived cache.
//!
//! ureq's own resolver starts a thread for every request, even if it then reuses a connection, and does not use [`Builder`].

use std::collections::HashMap;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ureq::config::Config;
use ureq::http::Uri;
use ureq::http::uri::{Authority, Scheme};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout, time};

use crate::lock;
use crate::thread::Builder;

/// Short, so that a replica that has moved is found again during the same failover.
const TIME_TO_LIVE: Duration = Duration::from_secs(1);

/// Creates an agent with an empty connection pool and address cache. The cache keeps an entry for every host and port, so
/// use the agent only with a fixed set of servers.
pub fn new_agent(config: Config) -> ureq::Agent {
    // ureq uses the default provider of the process. This fails only if it is already installed.
    let _ = Arc::unwrap_or_clone(super::tls::provider()).install_default();
    ureq::Agent::with_parts(config, DefaultConnector::new(), CachingResolver::default())
}

/// The scheme determines the port if the authority has none.
type Origin = (Option<Scheme>, Option<Authority>);

#[derive(Debug, Default)]
struct CachingResolver(Mutex<HashMap<Origin, (Instant, ResolvedSocketAddrs)>>);

impl Resolver for CachingResolver {
    fn resolve(&self, uri: &Uri, config: &Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let key = (uri.scheme().cloned(), uri.authority().cloned());
        if let Some((_, addresses)) = lock(&self.0).get(&key).filter(|(at, _)| at.elapsed() < TIME_TO_LIVE) {
            return Ok(addresses.clone());
        }
        let addresses = look_up(uri.clone(), config.clone(), timeout)?;
        lock(&self.0).insert(key, (Instant::now(), addresses.clone()));
        Ok(addresses)
    }
}

/// The system's resolver cannot be interrupted, so it runs on a thread that may outlive the timeout.
fn look_up(uri: Uri, config: Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
    let (sender, addresses) = channel();
    // Without a timeout, ureq starts no thread.
    let unlimited = NextTimeout { after: time::Duration::NotHappening, ..timeout };
    let resolve = move || drop(sender.send(DefaultResolver::default().resolve(&uri, &config, unlimited)));
    Builder::new("d3b-resolve").spawn(resolve)?;
    addresses.recv_timeout(*timeout.after).map_err(|_| ureq::Error::Timeout(timeout.reason))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_address_has_the_port_of_its_scheme() {
        let resolver = CachingResolver::default();
        for (uri, port) in [("http://127.0.0.1/", 80), ("https://127.0.0.1/", 443), ("http://127.0.0.1:9000/", 9000)] {
            let addresses = resolver.resolve(&uri.parse().unwrap(), &Config::default(), NextTimeout::default());
            assert_eq!(addresses.unwrap()[0].port(), port, "{uri}");
        }
    }
}
