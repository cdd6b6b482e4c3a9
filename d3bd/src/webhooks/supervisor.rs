//! Runs a delivery for each sink while this replica leads, and writes to the log how far they are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::sink::{SinkChange, SinkProgress, StoredSink};
use d3b::{ApiError, Author, Counters, DatabaseName, Digest, Identity, Slot};
use d3b_replica::{Handle, Level, ReadOptions, WriteOptions};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::delivery::{Delivery, SinkOutbox};
use crate::api::context::draining;

/// How long progress is gathered before it is written to the log. A successor repeats about as much.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// How long a read of the sinks, or a report, may take. The daemon waits for the last report when it stops.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two reads of the sinks, while the catalogue keeps changing or cannot be read.
const READ_PAUSE: Duration = Duration::from_millis(50);

/// Runs on every replica until the daemon stops. Publishes the sinks in `known`.
pub(crate) async fn run(
    handle: Handle,
    known: watch::Sender<Vec<StoredSink>>,
    connections_max: u64,
    drain: watch::Receiver<bool>,
) {
    let connections = Arc::new(Semaphore::new(usize::try_from(connections_max).unwrap_or(1)));
    let outbox = Arc::new(SinkOutbox { handle, connections, news: Notify::new() });
    let mut supervisor = SinkSupervisor { outbox, known, running: BTreeMap::new() };
    tokio::select! {
        () = supervisor.supervise() => {}
        () = draining(drain) => {}
    }
    supervisor.end_all().await;
}

struct SinkSupervisor {
    outbox: Arc<SinkOutbox>,
    known: watch::Sender<Vec<StoredSink>>,
    /// By the ids of the sinks. Empty unless this replica leads.
    running: BTreeMap<u64, (Arc<Delivery>, AbortOnDropHandle<()>)>,
}

impl SinkSupervisor {
    async fn supervise(&mut self) {
        let outbox = Arc::clone(&self.outbox);
        let sinks = outbox.handle.sinks();
        let mut catalogue = outbox.handle.databases().watch(&DatabaseName::catalogue());
        let mut report_at = None;
        loop {
            let slot = *catalogue.borrow_and_update();
            let leads = sinks.leads();
            if !leads {
                self.end_all().await;
            }
            let is_read = self.read(slot, leads).await.is_ok();
            sleep(READ_PAUSE).await;
            if !is_read {
                continue;
            }
            let has_sinks = !self.known.borrow().is_empty();
            loop {
                tokio::select! {
                    _ = catalogue.changed() => break,
                    () = sinks.leadership_changed(leads), if has_sinks => break,
                    () = outbox.news.notified(), if report_at.is_none() => report_at = Some(Instant::now() + REPORT_DELAY),
                    () = sleep_until(report_at.unwrap_or_else(Instant::now).into()), if report_at.is_some() => {
                        report_at = self.report(self.news()).await.is_err().then(|| Instant::now() + REPORT_DELAY);
                    }
                }
            }
        }
    }

    /// Reads the sinks after a slot, and makes the deliveries match them.
    async fn read(&mut self, slot: Slot, leads: bool) -> Result<(), ApiError> {
        let sinks = self.outbox.handle.sinks();
        let options = |level| ReadOptions { level, deadline: Instant::now() + TIMEOUT, result_bytes_max: None };
        let mut stored = sinks.list(options(Level::AtLeast(slot))).await?;
        if leads && self.running.is_empty() && !stored.is_empty() {
            // A new leader may not have applied yet that a sink was paused or removed.
            stored = sinks.list(options(Level::Linearizable)).await?;
        }
        if leads {
            let mut before = std::mem::take(&mut self.running);
            for sink in &stored {
                let running = match before.remove(&sink.id) {
                    None => self.start(sink, sink.progress.clone()),
                    Some((delivery, task)) => {
                        let progress = delivery.progress.borrow().clone();
                        match restart_with(&delivery.sink, progress, sink) {
                            None => (delivery, task),
                            Some(progress) => {
                                drop(task);
                                self.start(sink, progress)
                            }
                        }
                    }
                };
                self.running.insert(sink.id, running);
            }
        }
        self.known.send_replace(stored);
        // The last report of an earlier leader may have replaced one of this replica.
        if !self.news().is_empty() {
            self.outbox.news.notify_one();
        }
        Ok(())
    }

    fn start(&self, sink: &StoredSink, progress: SinkProgress) -> (Arc<Delivery>, AbortOnDropHandle<()>) {
        let outbox = Arc::clone(&self.outbox);
        let sink = Arc::new(sink.clone());
        let delivery = Arc::new(Delivery { outbox, sink, progress: watch::Sender::new(progress) });
        let running = Arc::clone(&delivery);
        (delivery, AbortOnDropHandle::new(tokio::spawn(async move { running.run().await })))
    }

    /// Ends all deliveries. A last report lets the successor skip what they have sent.
    async fn end_all(&mut self) {
        let news = self.news();
        self.running.clear();
        let _ = self.report(news).await;
    }

    /// The progress that the catalogue does not have yet.
    fn news(&self) -> BTreeMap<u64, SinkProgress> {
        let changed = |sink: &StoredSink| {
            let progress = self.running.get(&sink.id)?.0.progress.borrow();
            (*progress != sink.progress).then(|| (sink.id, progress.clone()))
        };
        self.known.borrow().iter().filter_map(changed).collect()
    }

    async fn report(&self, news: BTreeMap<u64, SinkProgress>) -> Result<(), ApiError> {
        if news.is_empty() {
            return Ok(());
        }
        let options = WriteOptions {
            key: None,
            request: Digest([0; 32]),
            author: Ok(Author { identity: Identity::Operator, ..Author::anyone(None) }),
            deadline: Instant::now() + TIMEOUT,
            counters: Counters::default(),
        };
        self.outbox.handle.sinks().change(SinkChange::Report(news), options).await.map(drop)
    }
}

/// Decides about a delivery that began with the sink `began` and has come as far as `own`, when the catalogue has `stored`. Returns
/// the progress with which it must begin anew; `None` if it goes on.
fn restart_with(began: &StoredSink, own: SinkProgress, stored: &StoredSink) -> Option<SinkProgress> {
    if stored.progress.next > own.next {
        return Some(stored.progress.clone());
    }
    let is_same = (began.source, began.is_paused, &began.target) == (stored.source, stored.is_paused, &stored.target);
    (!is_same).then_some(own)
}

#[cfg(test)]
mod tests {
    use d3b::DatabaseId;
    use d3b::sink::{SinkSource, SinkTarget};

    use super::*;

    #[test]
    fn a_delivery_begins_anew_only_if_its_sink_has_changed_or_is_further() {
        let at = |next| SinkProgress { next: Slot(next), ..SinkProgress::default() };
        let db = DatabaseName::catalogue();
        let source = SinkSource::Database(DatabaseId::catalogue());
        let began = StoredSink { id: 1, db, source, target: SinkTarget::default(), is_paused: false, progress: at(2) };
        let decide = |stored: StoredSink| restart_with(&began, at(5), &stored);
        assert_eq!(decide(StoredSink { progress: at(5), ..began.clone() }), None, "its own report");
        assert_eq!(decide(StoredSink { progress: at(6), ..began.clone() }), Some(at(6)), "that of an earlier leader");
        assert_eq!(decide(StoredSink { is_paused: true, ..began.clone() }), Some(at(5)));
        assert_eq!(decide(StoredSink { source: SinkSource::Dropped(Slot(9)), ..began.clone() }), Some(at(5)));
    }
}
