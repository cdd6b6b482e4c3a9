//! Bounds the number of connections whose other side has not proved yet who it is.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use d3b::shares::network;
use tokio::task::AbortHandle;

/// The tasks of the connections whose handshake is not finished, oldest first.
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

    /// Makes room for one more if there are too many, by closing one of the network that has the most: the oldest, which has
    /// had the most time. So hosts that connect and say nothing cannot keep others out. Returns the address of the closed one.
    pub fn make_room(&mut self) -> Option<SocketAddr> {
        self.unfinished.retain(|(_, handshake)| !handshake.is_finished());
        if self.unfinished.len() < self.max {
            return None;
        }
        let mut counts: HashMap<IpAddr, usize> = HashMap::new();
        self.unfinished.iter().for_each(|(address, _)| *counts.entry(network(address.ip())).or_default() += 1);
        let addresses = self.unfinished.iter().map(|(address, _)| network(address.ip())).enumerate();
        // The first of equal ones is the oldest.
        let (crowded, _) = addresses.min_by_key(|(_, network)| Reverse(counts[network]))?;
        let (address, handshake) = self.unfinished.remove(crowded)?;
        handshake.abort();
        Some(address)
    }

    /// Adds a handshake that has begun. Its task must end with the handshake.
    pub fn add(&mut self, address: SocketAddr, handshake: AbortHandle) {
        self.unfinished.push_back((address, handshake));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_network_with_the_most_handshakes_makes_room() {
        let mut handshakes = Handshakes::new(4);
        let address = |host: u8, port: u16| SocketAddr::from(([10, 0, 0, host], port));
        for (host, port) in [(1, 1), (2, 1), (2, 2), (2, 3)] {
            assert_eq!(handshakes.make_room(), None);
            handshakes.add(address(host, port), tokio::spawn(std::future::pending::<()>()).abort_handle());
        }
        assert_eq!(handshakes.make_room(), Some(address(2, 1)));
    }
}
