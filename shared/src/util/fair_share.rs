//! The fair-share rule for limited resources such as memory and read permits.
//!
//! A client may acquire more only if its new total is at most what was free beforehand, and at most half of the
//! resource. That leaves capacity for the next client, so half of a pool must hold the largest request. A few clients together can still
//! take all of it, so a [`Capacity`] also has a reserve.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::{AccountName, DatabaseName, Identity};

/// Returns true if a client that holds `held` may acquire `amount` more while `free` of `total` is available.
#[must_use]
pub fn may_take(held: u64, amount: u64, free: u64, total: u64) -> bool {
    held.saturating_add(amount) <= free.min(total.div_ceil(2))
}

/// The size of a pool, in any unit.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// What clients share by [`may_take`].
    pub shared: u64,
    /// An additional amount for newcomers: clients that then hold only one unit, or 1/256 of the reserve if that is more.
    pub reserve: u64,
}

impl Capacity {
    /// Adds a quarter as the reserve.
    #[must_use]
    pub const fn new(shared: u64) -> Capacity {
        Capacity { shared, reserve: shared / 4 }
    }

    /// Returns true if a client that holds `held` may acquire `amount` more while all clients together hold `taken`.
    #[must_use]
    pub fn admits(self, held: u64, amount: u64, taken: u64) -> bool {
        may_take(held, amount, self.shared.saturating_sub(taken), self.shared)
            || held.saturating_add(amount) <= self.reserve.div_ceil(256) && taken + amount <= self.shared + self.reserve
    }

    /// Like [`Capacity::admits`], for a known client. There can be any number of tenants and addresses, so they leave an eighth of
    /// the reserve to accounts, which includes the admins.
    #[must_use]
    pub fn admits_client(self, client: &Client, held: u64, amount: u64, taken: u64) -> bool {
        match client {
            Client::Account(_) | Client::Host => self.admits(held, amount, taken),
            Client::Address(_) | Client::Tenant(_) => {
                Capacity { reserve: self.reserve * 7 / 8, ..self }.admits(held, amount, taken)
            }
            Client::Proxy => amount <= self.shared.saturating_sub(taken),
        }
    }
}

impl From<u64> for Capacity {
    fn from(shared: u64) -> Capacity {
        Capacity::new(shared)
    }
}

/// The unit of fair-share accounting: an account, a tenant, or otherwise an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
pub enum Client {
    /// All requests from one account, regardless of address.
    #[display("account {_0}")]
    Account(AccountName),
    /// Unauthenticated requests from one address. An IPv6 /64 counts as one client, because one user controls all of
    /// it.
    #[display("address {_0}")]
    Address(IpAddr),
    /// Unauthenticated requests over the Unix socket, and the replica's own work.
    #[display("this machine")]
    #[default]
    Host,
    /// All tenant tokens for one database that one account's keys have signed. Boxed to keep this type small.
    #[display("tenant {}/{}", _0.0, _0.1)]
    Tenant(Box<(AccountName, DatabaseName)>),
    /// The connections of trusted proxies. They have no limit of their own, because each request is charged to its sender.
    #[display("a trusted proxy")]
    Proxy,
}

impl Client {
    /// Identifies the client behind a request. `address` is `None` for the Unix socket.
    pub fn of(identity: &Identity, address: Option<IpAddr>) -> Client {
        match (identity, address) {
            (Identity::Account(name), _) => Client::Account(name.clone()),
            (Identity::Tenant(tenant), _) => Client::Tenant(Box::new((tenant.account.clone(), tenant.db.clone()))),
            (Identity::Operator, _) | (Identity::Anyone, None) => Client::Host,
            (Identity::Anyone, Some(address)) => Client::Address(network(address)),
        }
    }

    /// Whether both are the same account, or tenants whose tokens it has signed.
    #[must_use]
    pub fn shares_account(&self, other: &Client) -> bool {
        self.account().is_some_and(|account| other.account() == Some(account))
    }

    fn account(&self) -> Option<&AccountName> {
        match self {
            Client::Account(account) => Some(account),
            Client::Tenant(tenant) => Some(&tenant.0),
            Client::Address(_) | Client::Host | Client::Proxy => None,
        }
    }
}

/// Maps an IPv6 address to its /64 network, which is usually assigned to one user. IPv4 addresses are unchanged.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_gets_half_of_the_remainder() {
        let mut free = 64;
        let mut allocations = Vec::new();
        while free > 0 {
            let mut held = 0;
            while may_take(held, 1, free, 64) {
                held += 1;
                free -= 1;
            }
            allocations.push(held);
        }
        assert_eq!(allocations, [32, 16, 8, 4, 2, 1, 1]);
        assert!(may_take(0, 1, 1, 1) && !may_take(0, 2, 1, 64) && !may_take(u64::MAX, 1, u64::MAX, u64::MAX));
    }

    #[test]
    fn greedy_clients_leave_the_reserve_to_newcomers_and_accounts() {
        let capacity = Capacity { shared: 64, reserve: 256 };
        let mut taken = 0;
        let mut take_all = |client: Client| {
            let held = (0..).find(|held| !capacity.admits_client(&client, *held, 1, taken + held)).unwrap();
            taken += held;
            held
        };
        let held: Vec<u64> = (0..=255).map(|n| take_all(Client::Address([10, 0, 0, n].into()))).collect();
        assert_eq!(held, [&[32, 16, 8, 4, 2, 1, 1][..], &[1; 224], &[0; 25]].concat());
        assert_eq!(take_all(Client::Account(AccountName::new("root").unwrap())), 1);
    }

    #[test]
    fn large_request_stops_at_half() {
        assert!(may_take(0, 32, 64, 64) && !may_take(0, 33, 64, 64));
        assert!(may_take(8, 24, 56, 64) && !may_take(8, 25, 56, 64));
    }

    #[test]
    fn ipv6_network_is_one_client() {
        let of = |address: &str| Client::of(&Identity::Anyone, Some(address.parse().unwrap()));
        assert_eq!(of("2001:db8::1"), of("2001:db8::ffff:2"));
        assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_eq!(of("::1"), of("127.0.0.1"));
        let ann = Identity::Account(AccountName::new("ann").unwrap());
        assert_eq!(Client::of(&ann, None), Client::of(&ann, Some([10, 0, 0, 1].into())));
    }
}
