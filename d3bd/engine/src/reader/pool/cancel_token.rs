//! Cancels reads at their deadline or when their client disconnects.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::{Code, Rejection, lock};
use d3b_sqlite::heap::Retained;
use d3b_sqlite::limits::{ClientBucket, Failure, Meter};
use d3b_sqlite::reservation::Reservation;
use d3b_sqlite::time_slice::throttle;
use rusqlite::InterruptHandle;

use crate::reader::CpuAccount;

/// The timeout of a [detached](CancelToken::detached) read. It leaves time for the slowest schema to load.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(60);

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

    /// A token for one of d3b's own reads, which does not end with a request.
    #[must_use]
    pub fn detached() -> CancelToken {
        CancelToken::until(Instant::now() + DETACHED_TIMEOUT)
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

    /// Runs `work` with that meter, on a connection that holds `retained`.
    ///
    /// # Errors
    ///
    /// Fails if `work` does, with `overloaded` if the client has its fair share of memory.
    pub(crate) fn run_metered<T>(
        &self,
        retained: Retained,
        work: impl FnOnce() -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let (result, report) = self.meter().with_retained(retained).context().run(work);
        // At a memory limit, d3b's own statements fail with `not-ready`, as if the replica were out of memory.
        result.map_err(|error| {
            let limit = report.allocation_failure.filter(|_| error.code == Code::NotReady);
            limit.and_then(Failure::rejection).unwrap_or(error)
        })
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
