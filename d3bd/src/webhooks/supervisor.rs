//! Runs one delivery per sink while this replica is the leader, and records their progress in the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::sink::{SinkChange, SinkProgress, StoredSink};
use d3b::{Author, DatabaseName, Operation, Slot};
use d3b_replica::{Level, Next, ReadOptions, Services, StepFailure, Worker, WriteOptions};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::delivery::{Delivery, PROBLEM_BYTES_MAX, SinkOutbox};
use crate::Result;

/// Progress is written to the log at most this often. After a failover, about this much is redelivered.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Timeout for listing sinks or reporting progress. Shutdown waits for the final report.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of sinks in one report. Their numbers take far less space than their longest error messages.
const REPORT_SINKS_MAX: usize = Operation::CATALOGUE_BYTES_MAX / (2 * PROBLEM_BYTES_MAX);
/// Minimum delay between reads of the sink list, for when the catalogue keeps changing.
const READ_PAUSE: Duration = Duration::from_millis(50);
/// Maximum delay after a failed read.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Runs on every replica until shutdown, and publishes the current sinks to `known`.
pub(crate) async fn run(
    services: Arc<Services>,
    known: watch::Sender<Vec<StoredSink>>,
    connections_max: u64,
    drain: CancellationToken,
) {
    let connections = Arc::new(Semaphore::new(usize::try_from(connections_max).unwrap_or(1)));
    let outbox = Arc::new(SinkOutbox { services, connections, progress_changed: Notify::new() });
    let catalogue = outbox.services.reads.watch(&DatabaseName::catalogue());
    let mut supervisor = SinkSupervisor { outbox, known, catalogue, running: BTreeMap::new(), report_at: None };
    let step = async move || {
        let Some(step) = drain.run_until_cancelled(supervisor.step()).await else {
            supervisor.stop_all().await;
            return Ok(Next::Done);
        };
        step
    };
    Worker::new("sinks").backoff(READ_PAUSE, BACKOFF_MAX).quiet().run(step).await;
}

struct SinkSupervisor {
    outbox: Arc<SinkOutbox>,
    known: watch::Sender<Vec<StoredSink>>,
    /// The slot of the catalogue's last change.
    catalogue: watch::Receiver<Slot>,
    /// When to report progress, if there is any.
    report_at: Option<Instant>,
    /// Deliveries by sink ID. Empty unless this replica is the leader.
    running: BTreeMap<u64, (Arc<Delivery>, AbortOnDropHandle<()>)>,
}

impl SinkSupervisor {
    /// Reads the sinks, and reports their progress until the catalogue or the leader changes.
    async fn step(&mut self) -> Result<Next, StepFailure> {
        let outbox = Arc::clone(&self.outbox);
        let driver = &outbox.services.driver;
        let slot = *self.catalogue.borrow_and_update();
        let is_leader = driver.leads();
        if !is_leader {
            self.stop_all().await;
        }
        self.read(slot, is_leader).await?;
        sleep(READ_PAUSE).await;
        let has_sinks = !self.known.borrow().is_empty();
        loop {
            let report_at = self.report_at;
            let must_report = tokio::select! {
                _ = self.catalogue.changed() => break,
                () = driver.leadership_changed(is_leader), if has_sinks => break,
                () = outbox.progress_changed.notified(), if report_at.is_none() => true,
                () = sleep_until(report_at.unwrap_or_else(Instant::now).into()), if report_at.is_some() => {
                    self.report(self.unreported()).await.is_err()
                }
            };
            self.report_at = must_report.then(|| Instant::now() + REPORT_DELAY);
        }
        Ok(Next::After(Duration::ZERO))
    }

    /// Reads the sinks as of at least `slot`, and starts or stops deliveries to match.
    async fn read(&mut self, slot: Slot, is_leader: bool) -> Result<()> {
        let sinks = &self.outbox.services.sinks;
        let options = |level| ReadOptions { level, deadline: Instant::now() + TIMEOUT, result_bytes_max: None };
        let mut stored = sinks.list(options(Level::AtLeast(slot))).await?;
        if is_leader && self.running.is_empty() && !stored.is_empty() {
            // A new leader may not have applied the entry that paused or removed a sink yet.
            stored = sinks.list(options(Level::Linearizable)).await?;
        }
        if is_leader {
            let mut before = std::mem::take(&mut self.running);
            for sink in &stored {
                let old = before.remove(&sink.id);
                let progress = match &old {
                    Some((delivery, _)) => restart_with(&delivery.sink, delivery.progress.borrow().clone(), sink),
                    None => Some(sink.progress.clone()),
                };
                // The old delivery stops before its successor starts.
                let running = old.filter(|_| progress.is_none()).or_else(|| Some(self.start(sink, progress?)));
                self.running.extend(running.map(|running| (sink.id, running)));
            }
        }
        self.known.send_replace(stored);
        // The previous leader's final report may have overwritten one of ours.
        if !self.unreported().is_empty() {
            self.outbox.progress_changed.notify_one();
        }
        Ok(())
    }

    fn start(&self, sink: &StoredSink, progress: SinkProgress) -> (Arc<Delivery>, AbortOnDropHandle<()>) {
        let outbox = Arc::clone(&self.outbox);
        let sink = Arc::new(sink.clone());
        let delivery = Arc::new(Delivery { outbox, sink, progress: watch::Sender::new(progress) });
        let running = Arc::clone(&delivery);
        (delivery, AbortOnDropHandle::new(tokio::spawn(running.run())))
    }

    /// Stops all deliveries and reports their progress, so that the next leader does not resend it.
    async fn stop_all(&mut self) {
        let updates = self.unreported();
        self.running.clear();
        let _ = self.report(updates).await;
    }

    /// Returns the progress not yet recorded in the catalogue.
    fn unreported(&self) -> BTreeMap<u64, SinkProgress> {
        let changed = |sink: &StoredSink| {
            let progress = self.running.get(&sink.id)?.0.progress.borrow();
            (*progress != sink.progress).then(|| (sink.id, progress.clone()))
        };
        self.known.borrow().iter().filter_map(changed).collect()
    }

    async fn report(&self, updates: BTreeMap<u64, SinkProgress>) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for part in Vec::from_iter(updates).chunks(REPORT_SINKS_MAX) {
            let options = WriteOptions::new(Author::operator(), deadline);
            self.outbox.services.sinks.change(SinkChange::Report(part.iter().cloned().collect()), options).await?;
        }
        Ok(())
    }
}

/// Decides whether a delivery must restart. It was started for `original` and has reached `own`, while the catalogue
/// now holds `stored`. Returns the progress to restart from, or `None` to keep it running.
fn restart_with(original: &StoredSink, own: SinkProgress, stored: &StoredSink) -> Option<SinkProgress> {
    if stored.progress.next > own.next {
        return Some(stored.progress.clone());
    }
    let is_same = *original == StoredSink { progress: original.progress.clone(), ..stored.clone() };
    (!is_same).then_some(own)
}

#[cfg(test)]
mod tests {
    use d3b::DatabaseId;
    use d3b::sink::{SinkSource, SinkTarget};

    use super::*;

    #[test]
    fn restarts_only_if_sink_changed_or_advanced() {
        let at = |next| SinkProgress { next: Slot(next), ..SinkProgress::default() };
        let db = DatabaseName::catalogue();
        let source = SinkSource::Database(DatabaseId::catalogue());
        let original =
            StoredSink { id: 1, db, source, target: SinkTarget::default(), is_paused: false, progress: at(2) };
        let decide = |stored: StoredSink| restart_with(&original, at(5), &stored);
        assert_eq!(decide(StoredSink { progress: at(5), ..original.clone() }), None, "own report");
        assert_eq!(
            decide(StoredSink { progress: at(6), ..original.clone() }),
            Some(at(6)),
            "report from a previous leader"
        );
        assert_eq!(decide(StoredSink { is_paused: true, ..original.clone() }), Some(at(5)));
        assert_eq!(decide(StoredSink { source: SinkSource::Dropped(Slot(9)), ..original.clone() }), Some(at(5)));
    }
}
