//! Tokens saved by `d3bctl login`. Each is used only for the endpoints it was saved with.

use d3b::client::Endpoint;
use d3b::time;
use serde::{Deserialize, Serialize};

use crate::config::files;
use crate::error::Result;

const FILE: &str = "logins.toml";

/// The user's logins, newest first.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Logins {
    #[serde(default, rename = "login")]
    pub all: Vec<SavedLogin>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedLogin {
    /// The cluster ID.
    pub cluster: String,
    pub endpoints: Vec<String>,
    pub account: String,
    pub token: String,
    /// `None` if the user supplied the token. Others may be using such a token, so d3bctl never deletes it.
    pub token_id: Option<String>,
    /// Expiry time (RFC 3339), if known.
    pub expires: Option<String>,
}

impl SavedLogin {
    pub fn has(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.iter().any(|own| own == endpoint.as_str())
    }

    pub fn has_expired(&self) -> bool {
        self.expires.as_deref().and_then(time::parse).is_some_and(|expires_ms| expires_ms <= time::now_ms())
    }

    /// Returns the expiry date, such as `2026-11-24`.
    pub fn last_day(&self) -> Option<&str> {
        self.expires.as_deref()?.split('T').next()
    }
}

impl Logins {
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed.
    pub fn load() -> Result<Logins> {
        files::load(FILE)
    }

    /// # Errors
    ///
    /// Fails if the file cannot be read, parsed or written.
    pub fn update<R>(change: impl FnOnce(&mut Logins) -> R) -> Result<R> {
        files::update(FILE, change)
    }

    /// Returns the newest login that covers all of `endpoints`, optionally for a specific account.
    pub fn find(&self, endpoints: &[Endpoint], account: Option<&str>) -> Option<&SavedLogin> {
        let mut logins = self.all.iter().filter(|login| account.is_none_or(|account| account == login.account));
        logins.find(|login| endpoints.iter().all(|endpoint| login.has(endpoint)))
    }

    /// Adds a login. Returns the earlier logins for the same account and cluster, whose endpoints it inherits.
    pub fn add(&mut self, mut new: SavedLogin) -> Vec<SavedLogin> {
        // Any server can claim a cluster ID, so also require a common endpoint.
        let overlaps = |old: &SavedLogin| old.endpoints.iter().any(|endpoint| new.endpoints.contains(endpoint));
        let is_replaced =
            |old: &mut SavedLogin| old.cluster == new.cluster && old.account == new.account && overlaps(old);
        let replaced: Vec<SavedLogin> = self.all.extract_if(.., is_replaced).collect();
        // These endpoints now belong to a different cluster.
        for old in self.all.iter_mut().filter(|old| old.cluster != new.cluster) {
            old.endpoints.retain(|endpoint| !new.endpoints.contains(endpoint));
        }
        self.all.retain(|old| !old.endpoints.is_empty());
        new.endpoints.extend(replaced.iter().flat_map(|old| old.endpoints.clone()));
        new.endpoints.sort();
        new.endpoints.dedup();
        self.all.insert(0, new);
        replaced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(hosts: &str) -> Vec<Endpoint> {
        hosts.split(',').map(|host| host.parse().unwrap()).collect()
    }

    fn login(cluster: &str, hosts: &str, account: &str, token: &str) -> SavedLogin {
        let endpoints = endpoints(hosts).iter().map(ToString::to_string).collect();
        let cluster = cluster.to_owned();
        let account = account.to_owned();
        let token = token.to_owned();
        SavedLogin { cluster, endpoints, account, token, token_id: None, expires: None }
    }

    fn token<'l>(logins: &'l Logins, hosts: &str, account: Option<&str>) -> Option<&'l str> {
        logins.find(&endpoints(hosts), account).map(|login| login.token.as_str())
    }

    #[test]
    fn token_is_scoped_to_its_endpoints() {
        let mut logins = Logins::default();
        logins.add(login("x", "https://a,https://b", "ann", "1"));
        logins.add(login("x", "https://a", "bob", "2"));
        assert_eq!(token(&logins, "https://b:8055/,https://a", None), Some("1"));
        assert_eq!(token(&logins, "https://a", None), Some("2"));
        assert_eq!(token(&logins, "https://a", Some("ann")), Some("1"));
        for others in ["http://a", "https://a:1", "https://a:8055/other", "https://a,https://c"] {
            assert_eq!(token(&logins, others, None), None, "{others}");
        }
    }

    #[test]
    fn new_login_inherits_only_own_cluster_endpoints() {
        let mut logins = Logins::default();
        logins.add(login("x", "a,b", "ann", "1"));
        assert_eq!(logins.add(login("x", "a", "ann", "2")).len(), 1);
        assert_eq!(token(&logins, "a,b", None), Some("2"));
        assert!(logins.add(login("x", "c", "ann", "3")).is_empty());
        assert!(logins.add(login("y", "a", "bob", "4")).is_empty());
        assert_eq!((token(&logins, "a", Some("ann")), token(&logins, "b", None)), (None, Some("2")));
    }
}
