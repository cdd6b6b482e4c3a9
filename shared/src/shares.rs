//! The rule by which clients share what is limited, such as memory or places for reads.
//!
//! A client may take more only if it then holds no more than was free before. So one client gets half at most, and there
//! is room for the next one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::{AccountName, Identity};

/// Whether a client that holds `held` may take `amount` more while `free` is left.
#[must_use]
pub fn may_take(held: u64, amount: u64, free: u64) -> bool {
    held.saturating_add(amount) <= free
}

/// Who has a share: an account, or else an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
pub enum Client {
    /// All requests of an account, wherever they come from.
    #[display("the account {_0}")]
    Account(AccountName),
    /// Requests without an account from an address. An IPv6 network has one share, because its user has all addresses of it.
    #[display("the address {_0}")]
    Address(IpAddr),
    /// Requests through the Unix socket without an account, and the replica's own work.
    #[display("this machine")]
    Host,
}

impl Client {
    /// The client that sends a request. `address` is `None` for the Unix socket.
    pub fn of(identity: &Identity, address: Option<IpAddr>) -> Client {
        match (identity, address) {
            (Identity::Account(name), _) => Client::Account(name.clone()),
            (Identity::Operator, _) | (Identity::Anyone, None) => Client::Host,
            (Identity::Anyone, Some(address)) => Client::Address(network(address)),
        }
    }
}

/// The first address of an IPv6 network, which is usually given to one user. An IPv4 address stands for itself.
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
    fn one_client_gets_half_and_the_next_one_gets_some() {
        let mut free = 64;
        let mut shares = Vec::new();
        while free > 0 {
            let mut held = 0;
            while may_take(held, 1, free) {
                held += 1;
                free -= 1;
            }
            shares.push(held);
        }
        assert_eq!(shares, [32, 16, 8, 4, 2, 1, 1]);
        assert!(may_take(0, 1, 1) && !may_take(0, 2, 1) && !may_take(u64::MAX, 1, u64::MAX - 1));
    }

    #[test]
    fn a_network_is_one_client() {
        let of = |address: &str| Client::of(&Identity::Anyone, Some(address.parse().unwrap()));
        assert_eq!(of("2001:db8::1"), of("2001:db8::ffff:2"));
        assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_eq!(of("::1"), of("127.0.0.1"));
        let ann = Identity::Account(AccountName::new("ann").unwrap());
        assert_eq!(Client::of(&ann, None), Client::of(&ann, Some([10, 0, 0, 1].into())));
    }
}
