//! Cancels reads at their deadline or when their client disconnects.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use d3b::lock;
use d3b_sqlite::limits::{ClientBucket, Meter};
use d3b_sqlite::reservation::Reservation;
use d3b_sqlite::time_slice::throttle;
use rusqlite::InterruptHandle;

use crate::reader::CpuAccount;

/// A read's deadline, cancellation flag and accounts. Clones refer to the same read.
#[derive(Clone, derive_more::Debug)]
#[debug("CancelToken {{ deadline: {deadline:?}, .. }}")]
pub struct CancelToken {
    deadline: Instant,
    client: ClientBucket,
    pub account: CpuAccount,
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
        CancelToken {
            deadline,
            client: ClientBucket::default(),
            account: CpuAccount::default(),
            shared: Arc::default(),
        }
    }

    /// Charges the read's memory to the account's client, and its CPU time to the account.
    #[must_use]
    pub fn charged_to(self, account: CpuAccount) -> CancelToken {
        CancelToken { client: ClientBucket::of(account.client()), account, ..self }
    }

    /// A meter that charges SQLite's memory to the read's client, and stops when the read is cancelled.
    pub(crate) fn meter(&self) -> Meter {
        Meter::read(self.client, self.probe())
    }

    /// Returns a function for running SQL, which may pause it and then calls [`CancelToken::is_cancelled`].
    pub fn probe(&self) -> impl Fn() -> bool + Send + use<> {
        let token = self.clone();
        move || throttle(|| token.is_cancelled())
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
