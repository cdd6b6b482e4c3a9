//! A short-lived cache of host addresses.
//!
//! ureq resolves the host on a new thread for every request, even if it then reuses a connection.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ureq::config::Config;
use ureq::http::Uri;
use ureq::http::uri::Authority;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

use crate::lock;

/// Short, so that a replica that has moved is found again during the same failover.
const TIME_TO_LIVE: Duration = Duration::from_secs(1);

/// Creates an agent with an empty connection pool and address cache.
pub(super) fn new_agent(config: Config) -> ureq::Agent {
    ureq::Agent::with_parts(config, DefaultConnector::new(), CachingResolver::default())
}

/// Has at most one entry per endpoint.
#[derive(Debug, Default)]
struct CachingResolver(Mutex<HashMap<Option<Authority>, (Instant, ResolvedSocketAddrs)>>);

impl Resolver for CachingResolver {
    fn resolve(&self, uri: &Uri, config: &Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let key = uri.authority().cloned();
        if let Some((_, addresses)) = lock(&self.0).get(&key).filter(|(at, _)| at.elapsed() < TIME_TO_LIVE) {
            return Ok(addresses.clone());
        }
        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;
        lock(&self.0).insert(key, (Instant::now(), addresses.clone()));
        Ok(addresses)
    }
}
