//! Cancels reads at their deadline or when their client disconnects.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use d3b::{Client, lock};
use d3b_sqlite::limits::{Meter, ReadingClient};
use d3b_sqlite::reservation::Reservation;
use rusqlite::InterruptHandle;

/// A read's deadline, cancellation flag and memory account. Clones refer to the same read.
#[derive(Clone, derive_more::Debug)]
#[debug("CancelToken {{ deadline: {deadline:?}, .. }}")]
pub struct CancelToken {
    deadline: Instant,
    client: ReadingClient,
    shared: Arc<CancelState>,
}

#[derive(Default)]
struct CancelState {
    cancelled: AtomicBool,
    /// The connection that runs the read.
    connection: Mutex<Option<InterruptHandle>>,
}

impl CancelToken {
    #[must_use]
    pub fn until(deadline: Instant) -> CancelToken {
        CancelToken { deadline, client: ReadingClient::default(), shared: Arc::default() }
    }

    /// Charges the read's memory to `client`.
    #[must_use]
    pub fn of_client(self, client: &Client) -> CancelToken {
        CancelToken { client: ReadingClient::of(client), ..self }
    }

    /// A meter that charges SQLite's memory to the read's client, and stops when the read is cancelled.
    pub(crate) fn meter(&self) -> Meter {
        Meter::read(self.client, self.probe())
    }

    /// Returns a function that calls [`CancelToken::is_cancelled`].
    pub(crate) fn probe(&self) -> impl Fn() -> bool + Send + use<> {
        let token = self.clone();
        move || token.is_cancelled()
    }

    /// An empty reservation that is charged to the read's client.
    pub fn reservation(&self) -> Reservation {
        Reservation::new(self.client)
    }

    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Cancels the read, even if it has not started yet.
    pub fn cancel(&self) {
        self.shared.cancelled.store(true, Ordering::Release);
        if let Some(connection) = &*lock(&self.shared.connection) {
            connection.interrupt();
        }
    }

    /// Whether the read was cancelled or its deadline has passed.
    pub fn is_cancelled(&self) -> bool {
        self.shared.cancelled.load(Ordering::Acquire) || Instant::now() >= self.deadline
    }

    /// Lets [`CancelToken::cancel`] interrupt a connection until the returned guard is dropped. The connection may then
    /// be reused for other reads.
    pub(crate) fn running(&self, connection: InterruptHandle) -> impl Drop {
        *lock(&self.shared.connection) = Some(connection);
        scopeguard::guard(&self.shared.connection, |connection| *lock(connection) = None)
    }
}
