//! The tokens that `d3bctl login` keeps. Each belongs to the endpoints of its login, and is chosen for no others.

use d3b::client::Endpoint;
use d3b::time;
use serde::{Deserialize, Serialize};

use crate::config::files;
use crate::error::CliError;

const FILE: &str = "logins.toml";

/// The logins of the user, the newest first.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Logins {
    #[serde(default, rename = "login")]
    pub all: Vec<SavedLogin>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedLogin {
    /// The id of the cluster.
    pub cluster: String,
    pub endpoints: Vec<String>,
    pub account: String,
    pub token: String,
    /// `None` if the user has brought the token. Others may use such a token too, so d3bctl never deletes it.
    pub token_id: Option<String>,
    /// When the token expires (RFC 3339), if that is known.
    pub expires: Option<String>,
}

impl SavedLogin {
    pub fn has(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.iter().any(|own| own == endpoint.as_str())
    }

    pub fn has_expired(&self) -> bool {
        self.expires.as_deref().and_then(time::parse).is_some_and(|expires_ms| expires_ms <= time::now_ms())
    }

    /// The day on which the token expires, such as `2026-11-24`.
    pub fn last_day(&self) -> Option<&str> {
        self.expires.as_deref()?.split('T').next()
    }
}

impl Logins {
    pub fn load() -> Result<Logins, CliError> {
        files::load(FILE)
    }

    pub fn update<R>(change: impl FnOnce(&mut Logins) -> R) -> Result<R, CliError> {
        files::update(FILE, change)
    }

    /// The newest login that has all of these endpoints, of one account or of any.
    pub fn find(&self, endpoints: &[Endpoint], account: Option<&str>) -> Option<&SavedLogin> {
        let mut logins = self.all.iter().filter(|login| account.is_none_or(|account| account == login.account));
        logins.find(|login| endpoints.iter().all(|endpoint| login.has(endpoint)))
    }

    /// Adds a login, and returns the earlier ones of its account and cluster. It takes over their endpoints.
    pub fn add(&mut self, mut new: SavedLogin) -> Vec<SavedLogin> {
        // Any server can claim the id of a cluster, so the id counts only together with an endpoint.
        let meets = |old: &SavedLogin| old.endpoints.iter().any(|endpoint| new.endpoints.contains(endpoint));
        let is_replaced = |old: &mut SavedLogin| old.cluster == new.cluster && old.account == new.account && meets(old);
        let replaced: Vec<SavedLogin> = self.all.extract_if(.., is_replaced).collect();
        // Another cluster answers at these endpoints now.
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
    fn a_token_is_only_for_its_own_endpoints() {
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
    fn a_new_login_takes_over_only_the_endpoints_of_its_own_cluster() {
        let mut logins = Logins::default();
        logins.add(login("x", "a,b", "ann", "1"));
        assert_eq!(logins.add(login("x", "a", "ann", "2")).len(), 1);
        assert_eq!(token(&logins, "a,b", None), Some("2"));
        assert!(logins.add(login("x", "c", "ann", "3")).is_empty());
        assert!(logins.add(login("y", "a", "bob", "4")).is_empty());
        assert_eq!((token(&logins, "a", Some("ann")), token(&logins, "b", None)), (None, Some("2")));
    }
}
