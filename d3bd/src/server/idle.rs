//! Evicts idle connections when the connection limit is near. The victim is the longest-idle connection of the client
//! with the most connections, so clients that connect and send nothing cannot lock others out.

use std::collections::HashMap;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use d3b::Client;
use d3b_replica::client::is_readable;
use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;

/// A connection's activity, shared with the eviction logic.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    /// Who has authenticated on a WebSocket. Behind a proxy, `client` is the same for all.
    pub(crate) user: OnceLock<Client>,
    opened: Instant,
    /// When the server last sent data, in milliseconds since `opened`, or `BUSY` while a request is being handled.
    last_sent: AtomicU64,
    evicted: CancellationToken,
    is_closed: AtomicBool,
}

const BUSY: u64 = u64::MAX;

/// How long to keep discarding client input after the last response. Closing immediately would make the kernel reset
/// the connection, and the client might never see the response.
pub(crate) const LINGER: Duration = Duration::from_secs(2);

/// How long a client may go without reading any of its response.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(30);

/// How long an evicted connection may take to close gracefully.
const EVICTION_GRACE: Duration = Duration::from_millis(100);

/// How long shutdown waits for a client's handshake or next request.
pub(crate) const REQUEST_GRACE: Duration = Duration::from_secs(1);

/// How often, and how many times, a [`grace_period`] is extended for unread input.
const EXTENSION: Duration = Duration::from_millis(10);
const EXTENSIONS_MAX: u32 = 100;

/// Gives a client `duration` to send something. It also waits until the caller, which must poll `socket` in the same task, has
/// read what has arrived: the timers of an overloaded or suspended process can fire before the runtime notices its input.
pub(crate) async fn grace_period(socket: RawFd, duration: Duration) {
    tokio::time::sleep(duration).await;
    for _ in (0..EXTENSIONS_MAX).take_while(|_| is_readable(socket)) {
        tokio::time::sleep(EXTENSION).await;
    }
}

impl Connection {
    /// Marks the start of request handling.
    pub(crate) fn begin(&self) {
        self.last_sent.store(BUSY, Ordering::Relaxed);
    }

    /// Marks the response as ready to send.
    pub(crate) fn end(&self) {
        self.last_sent.store(self.age(), Ordering::Relaxed);
    }

    /// Records that part of a response was sent.
    pub(crate) fn sent(&self) {
        if self.last_sent.load(Ordering::Relaxed) != BUSY {
            self.end();
        }
    }

    /// Waits until this connection is evicted.
    pub(crate) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }

    /// Runs the future that owns the socket, until it ends or shortly after an eviction.
    pub(crate) async fn run(self: Arc<Self>, serve: impl Future<Output = ()>) {
        scopeguard::defer!(self.is_closed.store(true, Ordering::Release));
        tokio::select! {
            biased;
            () = serve => {}
            () = self.evicted().then(|()| tokio::time::sleep(EVICTION_GRACE)) => {}
        }
    }

    /// Waits before closing this connection at shutdown if it was just opened or used, because a request may be on its
    /// way. A client cannot determine whether such a request was executed.
    pub(crate) async fn wait_for_next_request(&self, socket: RawFd) {
        if let Some(idle) = self.idle() {
            grace_period(socket, REQUEST_GRACE.saturating_sub(Duration::from_millis(idle))).await;
        }
    }

    fn owner(&self) -> &Client {
        self.user.get().unwrap_or(&self.client)
    }

    fn age(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(BUSY - 1)
    }

    /// Returns the milliseconds since data was last sent, or `None` while a request is being handled.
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
    evicted: Vec<Arc<Connection>>,
}

impl Connections {
    pub(crate) fn add(&mut self, client: Client) -> Arc<Connection> {
        // Prune closed connections only when the vector is full, to amortize the cost.
        if self.open.len() == self.open.capacity() {
            self.open.retain(|connection| connection.strong_count() > 0);
        }
        let connection = Arc::new(Connection {
            client,
            user: OnceLock::new(),
            opened: Instant::now(),
            last_sent: AtomicU64::new(0),
            evicted: CancellationToken::new(),
            is_closed: AtomicBool::new(false),
        });
        self.open.push(Arc::downgrade(&connection));
        connection
    }

    /// The number of evicted connections that have not closed yet.
    pub(crate) fn closing(&mut self) -> u64 {
        self.evicted.retain(|connection| !connection.is_closed.load(Ordering::Acquire));
        self.evicted.len() as u64
    }

    /// Evicts one idle connection, if there is any. Among equals, it is the oldest.
    pub(crate) fn evict(&mut self) {
        let open: Vec<Arc<Connection>> = self.open.iter().filter_map(Weak::upgrade).collect();
        let mut counts: HashMap<&Client, usize> = HashMap::new();
        open.iter().for_each(|connection| *counts.entry(connection.owner()).or_default() += 1);
        let idle =
            open.iter().filter_map(|connection| Some(((counts[connection.owner()], connection.idle()?), connection)));
        if let Some((_, connection)) = idle.rev().max_by_key(|(rank, _)| *rank) {
            connection.evicted.cancel();
            self.evicted.push(Arc::clone(connection));
            self.open.retain(|other| other.as_ptr() != Arc::as_ptr(connection));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn evicts_longest_idle_connection() {
        let mut connections = Connections::default();
        let [few, busy, old, used] =
            [1, 2, 2, 2].map(|client| connections.add(Client::Address([10, 0, 0, client].into())));
        busy.begin();
        let later = old.age() + 5;
        used.last_sent.store(later, Ordering::Relaxed);
        while old.age() <= later {
            tokio::task::yield_now().await;
        }
        // The client with the most connections is evicted first.
        for idle in [&old, &used, &few] {
            connections.evict();
            tokio::time::timeout(Duration::from_secs(60), idle.evicted()).await.unwrap();
        }
        connections.evict();
        assert_eq!(connections.open.len(), 1, "a busy connection must not be evicted");
        busy.end();
        connections.evict();
        assert_eq!(connections.open.len(), 0);
    }
}
