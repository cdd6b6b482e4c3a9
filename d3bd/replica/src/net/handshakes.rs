//! Limits the number of unauthenticated connections.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;

use d3b::fair_share::network;
use itertools::Itertools as _;
use tokio::task::AbortHandle;

/// The tasks of connections with a pending handshake, oldest first.
#[derive(Debug)]
pub struct Handshakes {
    max: usize,
    unfinished: VecDeque<(SocketAddr, AbortHandle)>,
}

impl Handshakes {
    #[must_use]
    pub fn new(max: usize) -> Handshakes {
        Handshakes { max, unfinished: VecDeque::new() }
    }

    /// If the limit is reached, closes the oldest pending handshake of the network that has the most, and returns its
    /// address. This keeps hosts that open idle connections from locking out others.
    pub fn evict_if_full(&mut self) -> Option<SocketAddr> {
        self.unfinished.retain(|(_, handshake)| !handshake.is_finished());
        if self.unfinished.len() < self.max {
            return None;
        }
        let networks = self.unfinished.iter().map(|(address, _)| network(address.ip()));
        let counts = networks.clone().counts();
        // Ties resolve to the first element, which is the oldest.
        let crowded = networks.position_min_by_key(|network| Reverse(counts[&network]))?;
        let (address, handshake) = self.unfinished.remove(crowded)?;
        handshake.abort();
        Some(address)
    }

    /// Registers a pending handshake. Its task must exit when the handshake finishes.
    pub fn add(&mut self, address: SocketAddr, handshake: AbortHandle) {
        debug_assert!(self.unfinished.len() < self.max, "evict_if_full must be called first");
        self.unfinished.push_back((address, handshake));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn evicts_from_network_with_most_handshakes() {
        let mut handshakes = Handshakes::new(4);
        let address = |host: u8, port: u16| SocketAddr::from(([10, 0, 0, host], port));
        for (host, port) in [(1, 1), (2, 1), (2, 2), (2, 3)] {
            assert_eq!(handshakes.evict_if_full(), None);
            handshakes.add(address(host, port), tokio::spawn(std::future::pending::<()>()).abort_handle());
        }
        assert_eq!(handshakes.evict_if_full(), Some(address(2, 1)));
    }
}
