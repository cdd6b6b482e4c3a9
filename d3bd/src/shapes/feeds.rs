//! The newest changes of each shape that clients follow. One task reads and encodes them, and all followers send the same bytes.
//!
//! A feed is only a cache. A follower that finds none, or is too far back for it, reads the database by itself.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::shape::{Shape, ShapeOffset};
use d3b::{ApiError, Client, DatabaseName, Slot};
use d3b_replica::{Handle, Level, ReadOptions, ShapePage, ShapePlan, Share, Shares, client};
use tokio::sync::watch;

use crate::encode::shape::{MessageFrame, MessageValues, write_messages};
use crate::server::memory::Memory;

/// How many shapes may be followed on one replica.
const FEEDS_MAX: u64 = 16_384;
/// How many KiB all feeds may hold, with what slow followers have yet to receive.
const KIB_MAX: u64 = 512 << 10;
/// A feed keeps its changes for this long, and stays for this long without a follower. Long polls come back meanwhile.
const KEPT_FOR: Duration = Duration::from_secs(3);
/// The most bytes and reads that a feed keeps, beside those of the newest read.
const KEPT_BYTES_MAX: usize = 4 << 20;
const KEPT_PAGES_MAX: usize = 64;
/// How often a feed looks after itself. This also keeps the replica from gathering entries.
const LOOK: Duration = Duration::from_millis(400);
/// How long a read of a shape may take. A filter may have to pass many rows until a part is full.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// A feed pauses this long for each follower after it has had changes, so that many followers get few large answers.
const PAUSE_PER_FOLLOWER: Duration = Duration::from_micros(50);
/// It also pauses this many times as long as its read took, so that writes keep most of the processor.
const PAUSE_PER_READ: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The options for a read of a shape.
pub(crate) fn options(level: Level) -> ReadOptions {
    ReadOptions { level, deadline: Instant::now() + READ_TIMEOUT, result_bytes_max: None }
}

/// Followers with equal keys get the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FeedKey {
    pub db: DatabaseName,
    pub shape: Shape,
    pub values: MessageValues,
    /// That of the plan.
    pub digest: u64,
}

/// All feeds of a replica. Clones share them.
#[derive(Clone)]
pub(crate) struct Feeds {
    running: Arc<Mutex<HashMap<FeedKey, watch::Sender<RecentChanges>>>>,
    places: Shares,
    memory: Shares,
}

impl Default for Feeds {
    fn default() -> Feeds {
        Feeds {
            running: Arc::default(),
            places: Shares::new("places for shapes", FEEDS_MAX),
            memory: Shares::new("KiB of memory for the changes of shapes", KIB_MAX),
        }
    }
}

/// What a feed has: all changes after one slot, up to another one.
pub(crate) struct RecentChanges {
    pub plan: Arc<ShapePlan>,
    after: Slot,
    pub last: Slot,
    /// Oldest first. None is empty.
    pages: VecDeque<EncodedChanges>,
    /// How many followers have taken changes since the newest page came.
    takers: AtomicU32,
}

/// The changes of one read, in both frames.
struct EncodedChanges {
    read_at: Instant,
    last: Slot,
    elements: EncodedMessages,
    events: EncodedMessages,
}

struct EncodedMessages {
    bytes: Bytes,
    /// Where the messages of each slot begin.
    starts: Vec<(Slot, usize)>,
}

/// Bytes that count until the last follower has received them.
struct CountedBytes(Vec<u8>, #[expect(dead_code, reason = "it is held")] Share);

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Feeds {
    pub fn find(&self, key: &FeedKey) -> Option<watch::Receiver<RecentChanges>> {
        self.running().get(key).map(watch::Sender::subscribe)
    }

    /// Finds a feed, or starts one that has the changes after a slot. That uses the shares of the client.
    ///
    /// # Errors
    /// `overloaded` if the client follows too many shapes.
    pub fn join(
        &self,
        handle: &Handle,
        client: Client,
        key: &FeedKey,
        plan: &Arc<ShapePlan>,
        after: Slot,
    ) -> Result<watch::Receiver<RecentChanges>, ApiError> {
        let mut running = self.running();
        if let Some(feed) = running.get(key) {
            return Ok(feed.subscribe());
        }
        let _place = self.places.take(&client, 1)?;
        let plan = Arc::clone(plan);
        let pages = VecDeque::new();
        let takers = AtomicU32::new(0);
        let (recent, receiver) = watch::channel(RecentChanges { plan, after, last: after, pages, takers });
        running.insert(key.clone(), recent.clone());
        let task = FeedTask { feeds: self.clone(), handle: handle.clone(), client, key: key.clone(), recent, _place };
        drop(running);
        tokio::spawn(client::detach(task.run()));
        Ok(receiver)
    }

    fn running(&self) -> MutexGuard<'_, HashMap<FeedKey, watch::Sender<RecentChanges>>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RecentChanges {
    /// The messages after a slot; `None` if they are not all here any more.
    pub fn take(&self, after: Slot, frame: MessageFrame) -> Option<Vec<Bytes>> {
        let newer = self.pages.range(self.pages.partition_point(|page| page.last <= after)..);
        let piece = |page: &EncodedChanges| {
            let EncodedMessages { bytes, starts } =
                if frame == MessageFrame::Event { &page.events } else { &page.elements };
            starts.get(starts.partition_point(|(slot, _)| *slot <= after)).map(|(_, start)| bytes.slice(start..))
        };
        let pieces: Vec<Bytes> = (after >= self.after).then(|| newer.filter_map(piece).collect())?;
        self.takers.fetch_add((!pieces.is_empty()).into(), Relaxed);
        Some(pieces)
    }

    fn drop_old(&mut self) {
        let size = |page: &EncodedChanges| page.elements.bytes.len() + page.events.bytes.len();
        let mut bytes: usize = self.pages.iter().rev().skip(1).map(size).sum();
        while let Some(oldest) = self.pages.front()
            && (bytes > KEPT_BYTES_MAX || self.pages.len() > KEPT_PAGES_MAX || oldest.read_at.elapsed() > KEPT_FOR)
        {
            self.after = oldest.last;
            bytes = bytes.saturating_sub(size(oldest));
            self.pages.pop_front();
        }
    }
}

/// Fills one feed. Its followers notice when it is dropped.
struct FeedTask {
    feeds: Feeds,
    handle: Handle,
    client: Client,
    key: FeedKey,
    recent: watch::Sender<RecentChanges>,
    _place: Share,
}

impl FeedTask {
    /// Runs until no client follows, or a read fails. Each follower then meets the error in a read of its own.
    async fn run(self) -> Option<()> {
        let mut entries = self.handle.databases().watch(&self.key.db);
        let mut look = tokio::time::interval(LOOK);
        // The catalogue drops and replaces the database. Most of its entries do neither, so they wait for the next look.
        let catalogue = self.handle.databases().watch(&DatabaseName::catalogue());
        let mut newest = Slot::ZERO;
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let (mut seen, mut followed_at) = (self.recent.borrow().last, Instant::now());
        loop {
            if self.recent.receiver_count() > 0 || self.recent.borrow().takers.load(Relaxed) > 0 {
                followed_at = Instant::now();
            } else if followed_at.elapsed() > KEPT_FOR {
                return None;
            }
            newest = newest.max(*entries.borrow_and_update());
            if newest > seen {
                seen = self.read(newest).await.ok()?;
                continue;
            }
            tokio::select! {
                changed = entries.changed() => changed.ok()?,
                _ = look.tick() => {
                    newest = newest.max(*catalogue.borrow());
                    self.handle.note_local_read();
                    self.recent.send_if_modified(|recent| {
                        recent.drop_old();
                        *recent.takers.get_mut() = 0;
                        false
                    });
                }
            }
        }
    }

    /// Reads the next changes when the entry of a slot is applied, and pauses. Returns up to which slot it has seen all entries.
    async fn read(&self, newest: Slot) -> Result<Slot, ApiError> {
        let options = options(Level::AtLeast(newest));
        self.handle.wait_until_fresh(options, Some(&self.key.db)).await?;
        let (plan, after) = (Arc::clone(&self.recent.borrow().plan), self.recent.borrow().last);
        let began = Instant::now();
        let values = self.key.values;
        let memory = self.feeds.memory.clone();
        let client = self.client.clone();
        let encode = move |plan: &ShapePlan, page: ShapePage| {
            let ShapeOffset::Following(last) = page.next else { unreachable!("changes follow changes") };
            let encode = |frame| {
                let mut bytes = Vec::new();
                let mut growing = Memory::new(&memory, client.clone());
                let starts = write_messages(&mut bytes, plan, &page.changes, values, frame, &mut growing)?;
                // A feed keeps many small pages, so each is charged exactly.
                drop(growing);
                let share = memory.take(&client, bytes.capacity().div_ceil(1 << 10) as u64)?;
                Ok::<_, ApiError>(EncodedMessages { bytes: Bytes::from_owner(CountedBytes(bytes, share)), starts })
            };
            let elements = encode(MessageFrame::Element)?;
            let events = encode(MessageFrame::Event)?;
            Ok::<_, ApiError>((EncodedChanges { read_at: Instant::now(), last, elements, events }, last >= page.newest))
        };
        let db = self.key.db.clone();
        let offset = ShapeOffset::Following(after);
        let (page, is_all) = self.handle.databases().read_shape(db, plan, offset, options, encode).await??;

        let last = page.last;
        let has_changes = !page.events.starts.is_empty();
        let waiting = self.recent.receiver_count();
        self.recent.send_if_modified(|recent| {
            recent.pages.extend(has_changes.then_some(page));
            (recent.last, *recent.takers.get_mut()) = (last, 0);
            recent.drop_old();
            has_changes
        });
        if !is_all {
            return Ok(last);
        }
        // Long polls that were on their way come for these changes during the pause, and make it longer.
        let ended = Instant::now();
        let took = began.elapsed();
        let waiting = if has_changes { u32::try_from(waiting).unwrap_or(u32::MAX) } else { 0 };
        let followers = || waiting.max(self.recent.borrow().takers.load(Relaxed));
        let until = || ended + (PAUSE_PER_FOLLOWER * followers()).max(took * PAUSE_PER_READ).min(PAUSE_MAX);
        while Instant::now() < until() {
            tokio::time::sleep_until(until().into()).await;
        }
        Ok(newest)
    }
}

impl Drop for FeedTask {
    fn drop(&mut self) {
        self.feeds.running().remove(&self.key);
    }
}
