//! Shared change feeds for live shapes. One task per shape reads and encodes changes, and all subscribers send the same
//! bytes.
//!
//! A feed is only a cache. A subscriber reads the database directly if there is no feed or it has fallen too far
//! behind.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::shape::{Shape, ShapeOffset};
use d3b::{ApiError, Client, DatabaseName, Slot, lock};
use d3b_replica::{Level, Permit, PermitPool, ReadOptions, Services, ShapePage, ShapePlan, client};
use tokio::sync::watch;

use crate::Result;
use crate::encode::shape::{MessageFrame, MessageValues, write_messages};
use crate::server::memory::{Memory, held};

/// How long a feed retains changes, and how long it outlives its last subscriber. Long polls reconnect within this
/// time.
const RETENTION: Duration = Duration::from_secs(3);
/// Limits on the retained bytes and pages. The byte limit excludes the newest page.
const RETAINED_BYTES_MAX: usize = 4 << 20;
const RETAINED_PAGES_MAX: usize = 64;
/// Interval for feed housekeeping. Each tick also counts as a local read, which stops the replica from deferring
/// entries.
const TICK_INTERVAL: Duration = Duration::from_millis(400);
/// Timeout for reading a shape. A selective filter may scan many rows to fill one page.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause per subscriber after delivering changes, so that a large audience receives fewer, larger responses.
const PAUSE_PER_SUBSCRIBER: Duration = Duration::from_micros(50);
/// The pause is at least this multiple of the read time, leaving most of the CPU for writes.
const PAUSE_PER_READ: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Read options for shape queries.
pub(crate) fn options(level: Level) -> ReadOptions {
    ReadOptions { level, deadline: Instant::now() + READ_TIMEOUT, result_bytes_max: None }
}

/// Subscribers with equal keys receive identical bytes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FeedKey {
    pub db: DatabaseName,
    pub shape: Shape,
    pub values: MessageValues,
    /// The digest of the shape's plan.
    pub digest: u64,
}

/// The feeds on a replica. Clones share state.
#[derive(Clone)]
pub(crate) struct Feeds {
    running: Arc<Mutex<HashMap<FeedKey, watch::Sender<RecentChanges>>>>,
    permits: PermitPool,
    memory: PermitPool,
}

impl Default for Feeds {
    fn default() -> Feeds {
        Feeds {
            running: Arc::default(),
            permits: PermitPool::new("shape permits", d3b::pools::SHAPES),
            memory: PermitPool::new("KiB of memory for shape changes", d3b::pools::SHAPE_KIB),
        }
    }
}

/// A feed's contents: all changes in the slots `(after, last]`.
pub(crate) struct RecentChanges {
    pub plan: Arc<ShapePlan>,
    after: Slot,
    pub last: Slot,
    /// The newest [`ShapePage::shared`].
    pub shared: Slot,
    /// Oldest first. No page is empty.
    pages: VecDeque<EncodedChanges>,
    /// Number of subscribers that have fetched changes since the newest page was added.
    fetches: AtomicU32,
}

/// The changes from one read, encoded in both framings.
struct EncodedChanges {
    read_at: Instant,
    last: Slot,
    elements: EncodedMessages,
    events: EncodedMessages,
}

struct EncodedMessages {
    bytes: Bytes,
    /// The offset at which each slot's messages start.
    starts: Vec<(Slot, usize)>,
}

impl Feeds {
    pub fn find(&self, key: &FeedKey) -> Option<watch::Receiver<RecentChanges>> {
        lock(&self.running).get(key).map(watch::Sender::subscribe)
    }

    /// Subscribes to a feed. If it does not exist, starts it and charges it to `client`. The shape must have
    /// no changes in the slots `(after, last]`.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if the client has too many live shapes.
    pub fn join(
        &self,
        services: &Arc<Services>,
        client: Client,
        key: &FeedKey,
        plan: &Arc<ShapePlan>,
        after: Slot,
        last: Slot,
    ) -> Result<watch::Receiver<RecentChanges>> {
        let mut running = lock(&self.running);
        if let Some(feed) = running.get(key) {
            return Ok(feed.subscribe());
        }
        let _permit = self.permits.take(&client, 1)?;
        let plan = Arc::clone(plan);
        let pages = VecDeque::new();
        let fetches = AtomicU32::new(0);
        let (recent, receiver) =
            watch::channel(RecentChanges { plan, after, last, shared: Slot::ZERO, pages, fetches });
        running.insert(key.clone(), recent.clone());
        let task =
            FeedTask { feeds: self.clone(), services: Arc::clone(services), client, key: key.clone(), recent, _permit };
        drop(running);
        tokio::spawn(client::detach(task.run()));
        Ok(receiver)
    }
}

impl RecentChanges {
    /// Returns the messages after a slot, or `None` if some have already been discarded.
    pub fn take(&self, after: Slot, frame: MessageFrame) -> Option<Vec<Bytes>> {
        let newer = self.pages.range(self.pages.partition_point(|page| page.last <= after)..);
        let chunk = |page: &EncodedChanges| {
            let EncodedMessages { bytes, starts } =
                if frame == MessageFrame::Event { &page.events } else { &page.elements };
            starts.get(starts.partition_point(|(slot, _)| *slot <= after)).map(|(_, start)| bytes.slice(start..))
        };
        let chunks: Vec<Bytes> = (after >= self.after).then(|| newer.filter_map(chunk).collect())?;
        self.fetches.fetch_add((!chunks.is_empty()).into(), Relaxed);
        Some(chunks)
    }

    fn drop_old(&mut self) {
        let size = |page: &EncodedChanges| page.elements.bytes.len() + page.events.bytes.len();
        let mut bytes: usize = self.pages.iter().rev().skip(1).map(size).sum();
        while let Some(oldest) = self.pages.front()
            && (bytes > RETAINED_BYTES_MAX
                || self.pages.len() > RETAINED_PAGES_MAX
                || oldest.read_at.elapsed() > RETENTION)
        {
            self.after = oldest.events.starts.last().map_or(oldest.last, |(slot, _)| *slot);
            bytes = bytes.saturating_sub(size(oldest));
            self.pages.pop_front();
        }
    }
}

/// The task that fills one feed. Dropping it closes the subscribers' channels.
struct FeedTask {
    feeds: Feeds,
    services: Arc<Services>,
    client: Client,
    key: FeedKey,
    recent: watch::Sender<RecentChanges>,
    _permit: Permit,
}

impl FeedTask {
    /// Runs until there are no subscribers or a read fails. After a failure, each subscriber gets the error from its
    /// own read.
    async fn run(self) -> Option<()> {
        let mut entries = self.services.reads.watch(&self.key.db);
        let mut tick = tokio::time::interval(TICK_INTERVAL);
        // Catalogue entries can drop or replace the database. Most do neither, so they are only checked on the next
        // tick.
        let catalogue = self.services.reads.watch(&DatabaseName::catalogue());
        let mut newest = Slot::ZERO;
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let mut seen = self.recent.borrow().last;
        let mut last_used = Instant::now();
        loop {
            if self.recent.receiver_count() > 0 || self.recent.borrow().fetches.load(Relaxed) > 0 {
                last_used = Instant::now();
            } else if last_used.elapsed() > RETENTION {
                return None;
            }
            newest = newest.max(*entries.borrow_and_update());
            if newest > seen {
                seen = self.read(newest).await.ok()?;
                continue;
            }
            tokio::select! {
                changed = entries.changed() => changed.ok()?,
                _ = tick.tick() => {
                    newest = newest.max(*catalogue.borrow());
                    self.services.driver.note_local_read();
                    self.recent.send_if_modified(|recent| {
                        recent.drop_old();
                        *recent.fetches.get_mut() = 0;
                        false
                    });
                }
            }
        }
    }

    /// Waits for `newest` to be applied, reads the next changes, then pauses. Returns the slot up to which all entries
    /// have been read.
    async fn read(&self, newest: Slot) -> Result<Slot> {
        let options = options(Level::AtLeast(newest));
        self.services.reads.wait_until_fresh(options, Some(&self.key.db)).await?;
        let plan = Arc::clone(&self.recent.borrow().plan);
        let after = self.recent.borrow().last;
        let started = Instant::now();
        let values = self.key.values;
        let memory = self.feeds.memory.clone();
        let client = self.client.clone();
        let encode = move |plan: &ShapePlan, page: ShapePage| {
            let ShapeOffset::Following(last) = page.next else {
                unreachable!("reading from a change offset returns a change offset")
            };
            let encode = |frame| {
                let mut bytes = Vec::new();
                let mut growing = Memory::new(&memory, client.clone());
                let starts = write_messages(&mut bytes, plan, &page.changes, values, frame, &mut growing)?;
                // A feed holds many small pages, so charge each for its exact size.
                drop(growing);
                let permit = memory.take(&client, bytes.capacity().div_ceil(1 << 10) as u64)?;
                Ok::<_, ApiError>(EncodedMessages { bytes: held(bytes, permit), starts })
            };
            let elements = encode(MessageFrame::Element)?;
            let events = encode(MessageFrame::Event)?;
            let encoded = EncodedChanges { read_at: Instant::now(), last, elements, events };
            Ok::<_, ApiError>((encoded, page.shared, last >= page.newest))
        };
        let db = self.key.db.clone();
        let offset = ShapeOffset::Following(after);
        let (page, shared, is_all) = self.services.databases.read_shape(db, plan, offset, options, encode).await??;

        let last = page.last;
        let has_changes = !page.events.starts.is_empty();
        let waiting = self.recent.receiver_count();
        self.recent.send_if_modified(|recent| {
            recent.pages.extend(has_changes.then_some(page));
            recent.last = last;
            recent.shared = recent.shared.max(shared);
            *recent.fetches.get_mut() = 0;
            recent.drop_old();
            has_changes
        });
        if !is_all {
            return Ok(last);
        }
        // Long polls that reconnect during the pause fetch these changes and extend the pause.
        let ended = Instant::now();
        let took = started.elapsed();
        let waiting = if has_changes { u32::try_from(waiting).unwrap_or(u32::MAX) } else { 0 };
        let subscribers = || waiting.max(self.recent.borrow().fetches.load(Relaxed));
        let until = || ended + (PAUSE_PER_SUBSCRIBER * subscribers()).max(took * PAUSE_PER_READ).min(PAUSE_MAX);
        while Instant::now() < until() {
            tokio::time::sleep_until(until().into()).await;
        }
        Ok(newest)
    }
}

impl Drop for FeedTask {
    fn drop(&mut self) {
        lock(&self.feeds.running).remove(&self.key);
    }
}
