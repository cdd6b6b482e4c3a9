//! Enforces the limits of databases on new work. It never affects a write that is already in the log.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::api::limits::Limits;
use d3b::{ApiError, Code, DatabaseName, lock};
use foldhash::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::request::client::{self, DatabasePermit};
use super::request::errors::throttled;
use crate::metrics;

/// A database that has been idle may use its rate for this long at once.
const BURST: Duration = Duration::from_secs(1);
/// The longest pause of a statement, or of a write whose window is stalled. It is well below the default time for which a
/// transaction may leave its lock idle.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A name with a quota may store this many idempotency keys in the catalogue at once, and then one per interval. They last 27 hours.
const CATALOGUE_KEYS: u32 = 10_000;
const CATALOGUE_KEY_INTERVAL: Duration = Duration::from_secs(10);

/// The size of the large writes that this replica has in flight for one database. They are applied one at a time, so more would only
/// form a queue in the log, which all databases share.
const WINDOW_BYTES: usize = 1 << 20;

/// The load of the databases that have recently been checked against a limit.
#[derive(Default)]
pub struct Limiter {
    databases: Mutex<HashMap<DatabaseName, DatabaseLoad>>,
}

struct DatabaseLoad {
    permit: DatabasePermit,
    /// The theoretical arrival time of the [GCRA](https://en.wikipedia.org/wiki/Generic_cell_rate_algorithm).
    due_at: Instant,
    /// Like `due_at`, for paced statements. It counts all work in full, so it is never earlier.
    paced_at: Instant,
    /// Like `due_at`, for keys in the catalogue.
    keyed_at: Instant,
    /// The unused part of [`WINDOW_BYTES`].
    window: Arc<Semaphore>,
    /// When a write last entered the window.
    entered_at: Instant,
}

impl Limiter {
    /// Charges the current request to its database, once. A transaction is charged only when it begins, because its locks would stay
    /// taken if it could not continue.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if that exceeds `limits`.
    pub fn admit(&self, db: &DatabaseName, limits: Limits) -> Result<(), ApiError> {
        let request = limits.concurrency.or(limits.rate).and_then(|_| client::current());
        let Some(request) = request.filter(|it| it.database_permit.get().is_none()) else { return Ok(()) };
        let permit = self.with_load(db, |load, now| load.admit(limits, now)).map_err(|(limit, unit)| {
            metrics::THROTTLED.fetch_add(1, Relaxed);
            ApiError::new(Code::Overloaded, format!("database {db} has reached its limit of {limit} {unit}"))
                .with_hint("retry shortly; an admin can raise the limit with `d3bctl limits`")
                .with_db(db.as_str())
        })?;
        request.database_permit.get_or_init(|| Arc::new(permit));
        Ok(())
    }

    /// Charges a further statement of a transaction or pipeline to its database's rate. Those are never refused, so it waits for its turn.
    pub async fn pace(&self, db: &DatabaseName, limits: Limits) {
        let Some(rate) = limits.rate else { return };
        let pause = self.with_load(db, |load, now| load.pace(rate, now));
        if !pause.is_zero() {
            metrics::THROTTLED.fetch_add(1, Relaxed);
            let request = client::current();
            let _ = Box::pin(tokio::time::timeout(pause, client::cancelled(request.as_deref()))).await;
        }
    }

    /// Charges a write that stores its idempotency key in the catalogue to a name that has a quota.
    pub(crate) fn admit_catalogue_key(&self, db: &DatabaseName) -> Result<(), ApiError> {
        let burst = d3b::test_override("D3B_TEST_KEYS_MIN").unwrap_or(CATALOGUE_KEYS);
        if self.with_load(db, |load, now| load.admit_key(burst, now)) {
            return Ok(());
        }
        let detail = format!("too many recent requests have uploaded, replaced, dropped or not found database {db}");
        let hint = format!("retry in {} seconds, or ask an admin of all databases", CATALOGUE_KEY_INTERVAL.as_secs());
        let error = ApiError::new(Code::Overloaded, detail).with_hint(hint).with_db(db.as_str());
        Err(throttled(error, CATALOGUE_KEY_INTERVAL))
    }

    /// Waits until a write of `bytes` fits into its database's [window](WINDOW_BYTES), or for a larger one, until that is empty.
    ///
    /// This only paces writes, and refuses none. It returns `None` at `until`, or once no write has entered for [`PAUSE_MAX`]: those
    /// in the window are then probably waiting for a lock, a file or a slow statement.
    pub(crate) async fn enter_window(
        &self,
        db: &DatabaseName,
        bytes: usize,
        until: Instant,
    ) -> Option<OwnedSemaphorePermit> {
        let pause_max = d3b::test_override("D3B_TEST_WINDOW_PAUSE").map_or(PAUSE_MAX, Duration::from_millis);
        let give_up_at = || until.min(self.with_load(db, |load, _| load.entered_at) + pause_max);
        let window = self.with_load(db, |load, _| Arc::clone(&load.window));
        let mut entering = pin!(window.acquire_many_owned(bytes.min(WINDOW_BYTES) as u32));
        loop {
            match tokio::time::timeout_at(give_up_at().into(), &mut entering).await {
                Ok(permit) => {
                    self.with_load(db, |load, now| load.entered_at = now);
                    return permit.ok();
                }
                Err(_) if Instant::now() >= give_up_at() => return None,
                Err(_) => {}
            }
        }
    }

    fn with_load<T>(&self, db: &DatabaseName, change: impl FnOnce(&mut DatabaseLoad, Instant) -> T) -> T {
        let now = Instant::now();
        let mut databases = lock(&self.databases);
        // Only before the map would grow, to amortize the cost.
        if databases.len() == databases.capacity() {
            databases.retain(|_, load| load.is_in_use(now));
        }
        change(databases.entry(db.clone()).or_insert_with(|| DatabaseLoad::new(now)), now)
    }
}

impl DatabaseLoad {
    fn new(now: Instant) -> DatabaseLoad {
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        DatabaseLoad { permit: Arc::default(), due_at: now, paced_at: now, keyed_at: now, window, entered_at: now }
    }

    fn is_in_use(&self, now: Instant) -> bool {
        self.in_progress() > 0 || self.paced_at.max(self.keyed_at) > now || Arc::strong_count(&self.window) > 1
    }

    fn admit_key(&mut self, burst: u32, now: Instant) -> bool {
        let keyed_at = self.keyed_at.max(now) + CATALOGUE_KEY_INTERVAL;
        let fits = keyed_at <= now + burst * CATALOGUE_KEY_INTERVAL;
        if fits {
            self.keyed_at = keyed_at;
        }
        fits
    }

    fn in_progress(&self) -> u64 {
        Arc::strong_count(&self.permit) as u64 - 1
    }

    /// Fails with the limit that is reached, and its unit.
    fn admit(&mut self, limits: Limits, now: Instant) -> Result<DatabasePermit, (u64, &'static str)> {
        if let Some(limit) = limits.concurrency.filter(|limit| self.in_progress() >= *limit) {
            return Err((limit, "concurrent requests"));
        }
        if let Some(rate) = limits.rate {
            let due_at = self.due_at.max(now) + interval(rate);
            if due_at > now + BURST {
                return Err((rate, "requests per second"));
            }
            self.due_at = due_at;
            self.delay_statements(rate, now);
        }
        Ok(Arc::clone(&self.permit))
    }

    /// Returns how long a statement must wait. Statements leave half of the burst, and at least one turn, to new requests.
    fn pace(&mut self, rate: u64, now: Instant) -> Duration {
        let share = BURST.saturating_sub(interval(rate)).min(BURST / 2);
        let due_at = (self.due_at.max(now) + interval(rate)).min(now + share);
        self.due_at = self.due_at.max(due_at);
        self.delay_statements(rate, now);
        self.paced_at.saturating_duration_since(now + BURST)
    }

    fn delay_statements(&mut self, rate: u64, now: Instant) {
        self.paced_at = (self.paced_at.max(now) + interval(rate)).min(now + BURST + PAUSE_MAX);
    }
}

fn interval(rate: u64) -> Duration {
    Duration::from_nanos(1_000_000_000 / rate.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_allows_a_burst_of_one_second_and_does_not_count_refusals() {
        let start = Instant::now();
        let mut load = DatabaseLoad::new(start);
        let limits = Limits { rate: Some(30), ..Limits::default() };
        let admitted = |ms| (0..100).filter(|_| load.admit(limits, start + Duration::from_millis(ms)).is_ok()).count();
        assert_eq!([0, 10, 100, 600, 60_000].map(admitted), [30, 0, 3, 15, 30]);
    }

    #[test]
    fn paced_statements_wait_for_their_turn_and_leave_room_for_new_requests() {
        let now = Instant::now();
        let mut load = DatabaseLoad::new(now);
        assert_eq!([2; 6].map(|rate| load.pace(rate, now).as_millis()), [0, 0, 500, 1_000, 1_000, 1_000]);
        let limits = Limits { rate: Some(2), ..Limits::default() };
        let is_admitted = |ms| load.admit(limits, now + Duration::from_millis(ms)).is_ok();
        assert_eq!([0, 499, 500].map(is_admitted), [true, false, true]);
    }

    #[tokio::test]
    async fn write_waits_for_a_full_window_only_while_it_moves() {
        let limiter = Limiter::default();
        let [shop, other] = ["shop", "other"].map(|name| name.parse::<DatabaseName>().unwrap());
        let far = Instant::now() + Duration::from_secs(3_600);
        let oversized = limiter.enter_window(&shop, 8 * WINDOW_BYTES, far).await;
        assert!(oversized.is_some() && limiter.enter_window(&other, WINDOW_BYTES, far).await.is_some());
        assert!(limiter.with_load(&shop, |load, _| load.is_in_use(far)));
        assert!(limiter.enter_window(&shop, 1, Instant::now()).await.is_none());
        limiter.with_load(&shop, |load, _| load.entered_at = far);
        let (next, ()) =
            tokio::join!(biased; limiter.enter_window(&shop, WINDOW_BYTES, far), async { drop(oversized) });
        assert!(next.is_some());
        let stalled = tokio::time::timeout(Duration::from_secs(60), limiter.enter_window(&shop, 1, far));
        assert!(stalled.await.unwrap().is_none());
    }
}
