//! Sends the changes of one sink, one request after the other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::sink::{SinkBacklog, SinkProgress, SinkSource, StoredSink};
use d3b::{ApiError, Code, Slot};
use d3b_replica::{Handle, SinkPage, SinkSlots};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::parcels::{BODY_BYTES_MAX, LinePosition, Parcel, pack, pack_dropped};
use super::webhook::{SendFailure, Webhook};

/// How many bytes of requests a sink prepares at once while its receiver takes them. Otherwise it prepares one request.
const PREPARED_BYTES_MAX: usize = 1 << 20;
/// The pause after a sink has sent everything, so that the writes of a busy database share requests.
const GATHER: Duration = Duration::from_millis(10);
/// How long an idle sink keeps its connection.
const IDLE_MAX: Duration = Duration::from_secs(4);
/// The pause after the first failure. It doubles with each further one, up to the second value.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// The longest pause that a receiver can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// How long a majority may take to confirm that this replica leads.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a backlog that has changed is measured.
const MEASURE_DELAY: Duration = Duration::from_millis(500);

/// What all deliveries share.
pub(super) struct SinkOutbox {
    pub handle: Handle,
    /// Places for connections to receivers.
    pub connections: Arc<Semaphore>,
    /// Tells the supervisor that the progress of a sink has changed.
    pub news: Notify,
}

/// A sink that this replica serves.
pub(super) struct Delivery {
    pub outbox: Arc<SinkOutbox>,
    /// As it was when the delivery began.
    pub sink: Arc<StoredSink>,
    pub progress: watch::Sender<SinkProgress>,
}

/// What a delivery keeps from one request to the next.
struct Courier {
    webhook: Webhook,
    /// It is held while the webhook may have a connection.
    place: Option<OwnedSemaphorePermit>,
    /// The id of the cluster, which makes the ids of requests unique.
    cluster: String,
    /// The next line that the receiver has not acknowledged.
    position: LinePosition,
    /// The parcels from there on. One that has failed stays as it is, so that its id means the same body.
    parcels: VecDeque<Parcel>,
    /// Whether the last request was acknowledged, and there was no pause since.
    is_flowing: bool,
}

impl Delivery {
    /// Runs until it is dropped.
    pub(super) async fn run(&self) {
        tokio::join!(self.send_all(), self.measure());
    }

    async fn send_all(&self) {
        if self.sink.is_paused {
            return;
        }
        let mut courier = match Webhook::new(&self.sink.target) {
            Ok(webhook) => Courier {
                webhook,
                place: None,
                cluster: self.outbox.handle.members().cluster().map(|id| id.to_string()).unwrap_or_default(),
                position: LinePosition::first_of(self.progress.borrow().next),
                parcels: VecDeque::new(),
                is_flowing: false,
            },
            Err(problem) => return self.set_problem(Some(problem.detail)),
        };
        let mut written = self.outbox.handle.databases().watch(&self.sink.db);
        let mut failures = 0;
        loop {
            let slot = *written.borrow_and_update();
            let has_sent_all = match self.step(&mut courier, slot).await {
                Ok(has_sent_all) => has_sent_all,
                Err(SendFailure { problem, retry_after }) => {
                    self.set_problem(Some(problem));
                    courier.rest();
                    sleep(back_off(failures, retry_after, getrandom::u32().unwrap_or_default())).await;
                    failures += 1;
                    continue;
                }
            };
            failures = 0;
            self.set_problem(None);
            if has_sent_all {
                courier.is_flowing = false;
                sleep(GATHER).await;
                if timeout(IDLE_MAX, written.changed()).await.is_err() {
                    courier.rest();
                    let _ = written.changed().await;
                }
            }
        }
    }

    /// Sends the next parcel, if there is one. Returns whether the receiver has all changes up to the slot `written`.
    async fn step(&self, courier: &mut Courier, written: Slot) -> Result<bool, SendFailure> {
        if courier.parcels.is_empty() {
            let has_read_all;
            (courier.parcels, has_read_all) = self.read(courier, written).await?;
            if courier.parcels.is_empty() {
                return Ok(has_read_all);
            }
        }
        if !courier.parcels[0].body.is_empty() {
            self.post(courier).await?;
            // Other sinks may wait for a connection. They get it in the order in which they have asked.
            if self.outbox.connections.available_permits() == 0 {
                courier.webhook.close();
                courier.place = None;
            }
        }
        let Parcel { after, has_gap, .. } = courier.parcels.pop_front().expect("it was sent just now");
        courier.position = after;
        courier.is_flowing = true;
        if has_gap {
            tracing::warn!(sink = self.sink.id, db = %self.sink.db, "a receiver was told that changes are missing");
        }
        self.update(|progress| {
            progress.next = after.slot;
            progress.gaps += u64::from(has_gap);
        });
        Ok(after.slot > written && courier.parcels.is_empty())
    }

    /// Prepares the next parcels. Also returns whether the read has seen the entries up to the slot `written`.
    async fn read(&self, courier: &Courier, written: Slot) -> Result<(VecDeque<Parcel>, bool), ApiError> {
        let sink = Arc::clone(&self.sink);
        let from = courier.position;
        let id = match sink.source {
            SinkSource::Database(id) => id,
            SinkSource::Dropped(slot) if from.slot <= slot => return Ok((pack_dropped(&sink, slot), true)),
            SinkSource::Dropped(_) => return Ok((VecDeque::new(), true)),
        };
        let (read_max, pack_max) =
            if courier.is_flowing { (PREPARED_BYTES_MAX / 4, PREPARED_BYTES_MAX) } else { (BODY_BYTES_MAX, 0) };
        let encode = move |read: SinkPage| (pack(&sink, &read, from, pack_max), read.page.next > written);
        let slots = SinkSlots { from: from.slot, written };
        self.outbox.handle.sinks().read((&self.sink.db, id), slots, read_max, encode).await
    }

    /// Sends the first parcel.
    async fn post(&self, courier: &mut Courier) -> Result<(), SendFailure> {
        let SinkOutbox { handle, connections, .. } = &*self.outbox;
        if courier.place.is_none() {
            courier.place = Arc::clone(connections).acquire_owned().await.ok();
        }
        // A replica that was cut off or stopped for a while may not know yet that another one sends now.
        handle.read_index(Instant::now() + CONFIRM_TIMEOUT).await?;
        if !handle.sinks().leads() {
            return Err("the leader has changed".to_owned().into());
        }
        let Parcel { body, first, after, .. } = &courier.parcels[0];
        // Standard Webhooks allows no full stop in an id.
        let id = format!("{}-{}-{first}-{after}", courier.cluster, self.sink.id).replace('.', "_");
        let db = self.sink.db.in_path().to_string();
        let position = first.to_string();
        courier.webhook.post(&id, &[("d3b-database", &db), ("d3b-position", &position)], body.clone().into()).await
    }

    /// Keeps the backlog up to date, also while a request hangs or the sink is paused.
    async fn measure(&self) {
        let SinkSource::Database(id) = self.sink.source else {
            return self.update(|progress| progress.backlog = SinkBacklog::default());
        };
        let sinks = self.outbox.handle.sinks();
        let mut writes = self.outbox.handle.databases().watch(&self.sink.db);
        let mut progress = self.progress.subscribe();
        loop {
            sleep(MEASURE_DELAY).await;
            let (written, from) = (*writes.borrow_and_update(), progress.borrow().next);
            match sinks.backlog((&self.sink.db, id), SinkSlots { from, written }).await {
                Ok(backlog) => self.update(|progress| progress.backlog = backlog),
                // The database keeps no changes, and only an entry can change that.
                Err(problem) if problem.code == Code::Precondition => {}
                Err(_) => continue,
            }
            tokio::select! {
                _ = writes.changed() => {}
                _ = progress.wait_for(|progress| progress.next != from) => {}
            }
        }
    }

    fn set_problem(&self, problem: Option<String>) {
        let sink = self.sink.id;
        let db = &self.sink.db;
        let was_failing = self.progress.borrow().problem.is_some();
        match &problem {
            Some(problem) if !was_failing => tracing::warn!(sink, %db, problem, "a sink fails, and tries again"),
            None if was_failing => tracing::info!(sink, %db, "a sink works again"),
            Some(_) | None => {}
        }
        self.update(|progress| progress.problem = problem);
    }

    fn update(&self, change: impl FnOnce(&mut SinkProgress)) {
        let has_changed = self.progress.send_if_modified(|progress| {
            let before = progress.clone();
            change(progress);
            *progress != before
        });
        if has_changed {
            self.outbox.news.notify_one();
        }
    }
}

impl Courier {
    /// Gives up what a sink does not need during a pause.
    fn rest(&mut self) {
        self.webhook.close();
        self.parcels.truncate(1);
        self.parcels.shrink_to_fit();
        self.place = None;
        self.is_flowing = false;
    }
}

/// The pause after a failure that `failures` others came before. `chance` takes up to a quarter off, so that the sinks of one
/// receiver do not all come back at once.
fn back_off(failures: u32, retry_after: Option<Duration>, chance: u32) -> Duration {
    let pause = BACK_OFF.0.saturating_mul(2_u32.saturating_pow(failures)).min(BACK_OFF.1);
    (pause - pause * (chance % 256) / 1_024).max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_are_bounded() {
        let pauses = [0, 1, 8, 9, u32::MAX].map(|failures| back_off(failures, None, 0).as_millis());
        assert_eq!(pauses, [100, 200, 25_600, 30_000, 30_000]);
        assert_eq!(back_off(20, None, u32::MAX).as_secs(), 22);
        let asked = [0, 7, u64::MAX].map(|seconds| back_off(0, Some(Duration::from_secs(seconds)), 0).as_millis());
        assert_eq!(asked, [100, 7_000, 300_000]);
    }
}
