//! Makes room when there are too many connections: of the client with the most, the one that has been idle for the longest time is
//! closed. So clients that connect and send nothing, however many they are, do not keep others out.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use d3b::Client;
use tokio::sync::Notify;

/// A connection, as the others see it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    opened: Instant,
    /// Milliseconds after `opened` at which the server last sent something; `BUSY` while it handles a request.
    last_sent: AtomicU64,
    evicted: Notify,
}

const BUSY: u64 = u64::MAX;

impl Connection {
    /// A request has arrived completely enough to be handled.
    pub(crate) fn begin(&self) {
        self.last_sent.store(BUSY, Ordering::Relaxed);
    }

    /// The answer of a request is ready, and is sent from now on.
    pub(crate) fn end(&self) {
        self.last_sent.store(self.age(), Ordering::Relaxed);
    }

    /// A part of an answer was sent.
    pub(crate) fn sent(&self) {
        if self.last_sent.load(Ordering::Relaxed) != BUSY {
            self.end();
        }
    }

    /// Waits until the connection has to make room for others.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    fn age(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(BUSY - 1)
    }

    /// For how many milliseconds nothing was sent to the client; `None` while a request is handled.
    fn idle(&self) -> Option<u64> {
        match self.last_sent.load(Ordering::Relaxed) {
            BUSY => None,
            last_sent => Some(self.age().saturating_sub(last_sent)),
        }
    }
}

/// All open connections.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: Vec<Weak<Connection>>,
}

impl Connections {
    pub(crate) fn add(&mut self, client: Client) -> Arc<Connection> {
        // Removing those that are closed costs little if it happens rarely.
        if self.open.len() == self.open.capacity() {
            self.open.retain(|connection| connection.strong_count() > 0);
        }
        let opened = Instant::now();
        let last_sent = AtomicU64::new(0);
        let evicted = Notify::new();
        let connection = Arc::new(Connection { client, opened, last_sent, evicted });
        self.open.push(Arc::downgrade(&connection));
        connection
    }

    /// Tells an idle connection to close, if there is one.
    pub(crate) fn evict(&mut self) {
        let open: Vec<Arc<Connection>> = self.open.iter().filter_map(Weak::upgrade).collect();
        let mut counts: HashMap<&Client, usize> = HashMap::new();
        open.iter().for_each(|connection| *counts.entry(&connection.client).or_default() += 1);
        let idle =
            open.iter().filter_map(|connection| Some(((counts[&connection.client], connection.idle()?), connection)));
        if let Some((_, connection)) = idle.max_by_key(|(rank, _)| *rank) {
            connection.evicted.notify_one();
            self.open.retain(|other| other.as_ptr() != Arc::as_ptr(connection));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn the_connection_that_was_idle_for_longest_makes_room() {
        let mut connections = Connections::default();
        let [few, busy, old, used] =
            [1, 2, 2, 2].map(|client| connections.add(Client::Address([10, 0, 0, client].into())));
        busy.begin();
        let later = old.age() + 5;
        used.last_sent.store(later, Ordering::Relaxed);
        while old.age() <= later {
            tokio::task::yield_now().await;
        }
        // The client with the most connections comes first.
        for idle in [&old, &used, &few] {
            connections.evict();
            tokio::time::timeout(Duration::from_secs(60), idle.evicted()).await.unwrap();
        }
        connections.evict();
        assert_eq!(connections.open.len(), 1, "a request is being handled");
        busy.end();
        connections.evict();
        assert_eq!(connections.open.len(), 0);
    }
}
