//! Delivers one sink's changes, one request at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::position::HistoryId;
use d3b::sink::{SinkBacklog, SinkProgress, SinkSource, StoredSink};
use d3b::{Code, Slot};
use d3b_replica::{Next, Services, SinkPage, StepFailure, Worker};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::batches::{BODY_BYTES_MAX, Batch, LinePosition, pack, pack_dropped};
use super::webhook::Webhook;
use crate::Result;

/// A sink's error message is shortened to this many bytes.
pub(super) const PROBLEM_BYTES_MAX: usize = 1 << 10;
/// Bytes of batches to prepare ahead while deliveries are succeeding. Otherwise only one batch is prepared.
const PREPARED_BYTES_MAX: usize = 1 << 20;
/// Pause after catching up, so that writes to a busy database are batched.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// How long an idle sink keeps its connection open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for confirming leadership with a majority.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before re-measuring the backlog after a change.
const MEASURE_DELAY: Duration = Duration::from_millis(500);
const FAILURE_HINT: &str = "fix the receiver, or remove the sink with `d3bctl sink remove`";

/// State shared by all deliveries.
pub(super) struct SinkOutbox {
    pub services: Arc<Services>,
    /// Limits the number of connections to receivers.
    pub connections: Arc<Semaphore>,
    /// Notifies the supervisor that a sink's progress has changed.
    pub progress_changed: Notify,
}

/// A sink being delivered by this replica.
pub(super) struct Delivery {
    pub outbox: Arc<SinkOutbox>,
    /// The sink as it was when the delivery started.
    pub sink: Arc<StoredSink>,
    pub progress: watch::Sender<SinkProgress>,
}

/// The state that a delivery keeps between requests.
struct DeliveryState {
    webhook: Webhook,
    /// Held while the webhook may have an open connection.
    permit: Option<OwnedSemaphorePermit>,
    /// The cluster ID, which makes webhook IDs globally unique.
    cluster: String,
    /// The first line that the receiver has not acknowledged.
    position: LinePosition,
    /// Batches starting at `position`. A failed batch is retried unchanged, so that an ID always refers to the same
    /// body.
    batches: VecDeque<Batch>,
    /// Whether the last request was acknowledged with no pause since.
    is_streaming: bool,
}

impl Delivery {
    /// Runs until dropped.
    pub(super) async fn run(self: Arc<Delivery>) {
        tokio::join!(Arc::clone(&self).send_all(), self.measure());
    }

    async fn send_all(self: Arc<Delivery>) {
        if self.sink.is_paused {
            return;
        }
        let mut state = match Webhook::new(&self.sink.target) {
            Ok(webhook) => DeliveryState {
                webhook,
                permit: None,
                cluster: self.outbox.services.driver.cluster_id().map(|id| id.to_string()).unwrap_or_default(),
                position: LinePosition::first_of(self.progress.borrow().next),
                batches: VecDeque::new(),
                is_streaming: false,
            },
            Err(error) => {
                tracing::warn!(sink = self.sink.id, db = %self.sink.db, %error, "cannot use the sink's webhook");
                return self.set_error(Some(error.detail));
            }
        };
        let mut written = self.outbox.services.reads.watch(&self.sink.db);
        let mut has_sent_all = false;
        let reported = Arc::clone(&self);
        let worker = Worker::new(format!("sink {} of {}", self.sink.id, self.sink.db)).log_after(Duration::ZERO);
        let worker = worker.on_status(move |failure| reported.set_error(failure.map(|it| it.detail.clone())));
        let step = async move || {
            if std::mem::take(&mut has_sent_all) {
                state.is_streaming = false;
                if timeout(IDLE_TIMEOUT, written.changed()).await.is_err() {
                    state.release();
                    let _ = written.changed().await;
                }
            }
            let slot = *written.borrow_and_update();
            has_sent_all = self.step(&mut state, slot).await.map_err(|failure| {
                state.release();
                StepFailure { hint: Some(FAILURE_HINT.to_owned()), ..failure }
            })?;
            Ok(Next::After(if has_sent_all { BATCH_DELAY } else { Duration::ZERO }))
        };
        worker.run(step).await;
    }

    /// Sends the next batch, if any. Returns whether the receiver has all changes up to slot `written`.
    async fn step(&self, state: &mut DeliveryState, written: Slot) -> Result<bool, StepFailure> {
        if state.batches.is_empty() {
            let has_read_all;
            (state.batches, has_read_all) = self.read(state, written).await?;
            if state.batches.is_empty() {
                return Ok(has_read_all);
            }
        }
        if !state.batches[0].body.is_empty() {
            self.post(state).await?;
            // Release the connection if other sinks may be waiting. The semaphore is FIFO.
            if self.outbox.connections.available_permits() == 0 {
                state.webhook.close();
                state.permit = None;
            }
        }
        let Batch { after, has_gap, .. } = state.batches.pop_front().expect("the queue is not empty");
        state.position = after;
        state.is_streaming = true;
        if has_gap {
            let hint = "the receiver must reload its tables";
            tracing::warn!(sink = self.sink.id, db = %self.sink.db, hint, "notified webhook receiver of a gap in the change stream");
        }
        self.update(|progress| {
            progress.next = after.slot;
            progress.gaps += u64::from(has_gap);
        });
        Ok(after.slot > written && state.batches.is_empty())
    }

    /// Prepares the next batches. Also returns whether the read reached slot `written`.
    async fn read(&self, state: &DeliveryState, written: Slot) -> Result<(VecDeque<Batch>, bool)> {
        let sink = Arc::clone(&self.sink);
        let from = state.position;
        let id = match sink.source {
            SinkSource::Database(id) => id,
            SinkSource::Dropped(slot) if from.slot <= slot => return Ok((pack_dropped(&sink, slot), true)),
            SinkSource::Dropped(_) => return Ok((VecDeque::new(), true)),
        };
        let (read_max, pack_max) =
            if state.is_streaming { (PREPARED_BYTES_MAX / 4, PREPARED_BYTES_MAX) } else { (BODY_BYTES_MAX, 0) };
        let encode = move |read: SinkPage| (pack(&sink, &read, from, pack_max), read.page.next > written);
        let sinks = &self.outbox.services.sinks;
        sinks
            .read(&self.sink.db, written, move |feeds, db| feeds.sink_page(db, id, from.slot, read_max).map(encode))
            .await
    }

    /// Sends the first batch.
    async fn post(&self, state: &mut DeliveryState) -> Result<(), StepFailure> {
        let SinkOutbox { services, connections, .. } = &*self.outbox;
        if state.permit.is_none() {
            state.permit = Arc::clone(connections).acquire_owned().await.ok();
        }
        // Confirm leadership first: a partitioned or paused replica may not have noticed that another has taken over.
        services.reads.read_index(Instant::now() + CONFIRM_TIMEOUT).await?;
        if !services.driver.leads() {
            return Err("the leader has changed".to_owned().into());
        }
        let Batch { body, first, after, .. } = &state.batches[0];
        // Standard Webhooks does not allow periods in IDs.
        let id = format!("{}-{}-{first}-{after}", state.cluster, self.sink.id).replace('.', "_");
        let db = self.sink.db.in_path().to_string();
        let position = format!("{}.{}", self.sink.source.offset().position(first.slot), first.index);
        let history = match (self.sink.source, services.driver.cluster_id()) {
            (SinkSource::Database(id), Some(cluster)) => Some(HistoryId::new(cluster, id).to_string()),
            _ => None,
        };
        let mut headers = vec![("d3b-database", db.as_str()), ("d3b-position", position.as_str())];
        headers.extend(history.as_deref().map(|history| ("d3b-history", history)));
        state.webhook.post(&id, &headers, body.clone().into()).await
    }

    /// Keeps the backlog measurement current, even while a request hangs or the sink is paused.
    async fn measure(self: Arc<Delivery>) {
        let SinkSource::Database(id) = self.sink.source else {
            return self.update(|progress| progress.backlog = SinkBacklog::default());
        };
        let mut writes = self.outbox.services.reads.watch(&self.sink.db);
        let mut progress = self.progress.subscribe();
        let step = async move || {
            let written = *writes.borrow_and_update();
            let from = progress.borrow().next;
            let sinks = &self.outbox.services.sinks;
            match sinks.read(&self.sink.db, written, move |feeds, db| feeds.backlog(db, id, from)).await {
                Ok(backlog) => self.update(|progress| progress.backlog = backlog),
                // Change data capture is disabled, and only a new entry can enable it.
                Err(error) if error.code == Code::Precondition => {}
                Err(error) => return Err(error.into()),
            }
            tokio::select! {
                _ = writes.changed() => {}
                _ = progress.wait_for(|progress| progress.next != from) => {}
            }
            Ok(Next::After(MEASURE_DELAY))
        };
        sleep(MEASURE_DELAY).await;
        Worker::new("sink-backlog").backoff(MEASURE_DELAY, MEASURE_DELAY).quiet().run(step).await;
    }

    fn set_error(&self, error: Option<String>) {
        self.update(|progress| progress.problem = error.map(|text| d3b::shortened_bytes(&text, PROBLEM_BYTES_MAX)));
    }

    fn update(&self, change: impl FnOnce(&mut SinkProgress)) {
        let has_changed = self.progress.send_if_modified(|progress| {
            let before = progress.clone();
            change(progress);
            *progress != before
        });
        if has_changed {
            self.outbox.progress_changed.notify_one();
        }
    }
}

impl DeliveryState {
    /// Releases the connection and all but the first batch before a pause.
    fn release(&mut self) {
        self.webhook.close();
        self.batches.truncate(1);
        self.batches.shrink_to_fit();
        self.permit = None;
        self.is_streaming = false;
    }
}
