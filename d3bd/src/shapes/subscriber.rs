//! A client subscribed to a shape's changes, by long polling or server-sent events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::shape::ShapeOffset;
use d3b::{ApiError, Slot};
use d3b_replica::{Level, ShapePage, ShapePlan};
use futures_util::StreamExt as _;
use futures_util::stream::{iter, unfold};
use tokio::sync::watch;
use tokio::time::Instant;
use warp::reply::Response;

use super::LIVE;
use super::feeds::{FeedKey, RecentChanges, options};
use super::follow::AuthGuard;
use crate::Result;
use crate::api::context::{RequestContext, ResponseExt as _, Shared};
use crate::auth::access::Permission;
use crate::encode::shape::{MessageFrame, up_to_date, write_messages};
use crate::server::memory::{Memory, held};
use crate::server::streams;

/// After this long without a change, the client is sent an `up-to-date` message.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Subscribers are disconnected if the replica has had no contact with a leader for this long.
const STALENESS_MAX: Duration = Duration::from_secs(10);

pub(super) struct ShapeSubscriber {
    shared: Arc<Shared>,
    auth: AuthGuard,
    key: FeedKey,
    plan: Arc<ShapePlan>,
    feed: Option<watch::Receiver<RecentChanges>>,
    /// The client has received all changes up to this slot.
    slot: Slot,
    /// Where the next long poll starts, see [`ShapePage::shared`]. The shape has no changes between this and `slot`.
    resume: Slot,
}

impl ShapeSubscriber {
    pub fn new(
        ctx: &RequestContext,
        key: FeedKey,
        plan: Arc<ShapePlan>,
        feed: Option<watch::Receiver<RecentChanges>>,
        slot: Slot,
    ) -> ShapeSubscriber {
        let shared = Arc::clone(&ctx.shared);
        let auth = AuthGuard::new(ctx, Permission::Shape);
        ShapeSubscriber { shared, auth, key, plan, feed, slot, resume: slot }
    }

    /// `cursor` is the request's `cursor` parameter.
    ///
    /// # Errors
    ///
    /// Fails if the shape's next changes cannot be read.
    pub async fn respond(mut self, frame: MessageFrame, cursor: u64) -> Result<Response> {
        // An error status can only be sent before the first event, so an event stream starts immediately with whatever
        // is available.
        let timeout = if frame == MessageFrame::Event { Duration::ZERO } else { POLL_TIMEOUT };
        let requested = self.slot;
        let base = self.plan.offset();
        let mut chunks = self.next(frame, timeout).await?;
        let (response, slot) = if frame == MessageFrame::Event {
            (self.into_events(chunks), requested)
        } else {
            chunks.insert(0, Bytes::from_static(b"["));
            chunks.push((up_to_date(base.position(self.slot)) + "]").into());
            let length: usize = chunks.iter().map(Bytes::len).sum();
            let response = streams::response(iter(chunks).map(Ok))
                .with_header("content-length", itoa::Buffer::new().format(length))
                .with_header("content-type", "application/json")
                .with_header("cache-control", LIVE)
                .with_header("electric-up-to-date", "");
            (response, self.resume)
        };
        // Concurrent pollers get the same cursor, and each client's next URL differs from its last.
        let period = d3b::time::now_ms() / 1_000 / POLL_TIMEOUT.as_secs();
        let cursor = if slot == requested { period.max(cursor.saturating_add(1)) } else { period };
        let offset = format!("{}_0", base.position(slot));
        Ok(response.with_header("electric-cursor", cursor.to_string()).with_header("electric-offset", offset))
    }

    /// Any error ends the event stream. The client reconnects and receives the error then.
    fn into_events(self, first: Vec<Bytes>) -> Response {
        let base = self.plan.offset();
        let batch = move |chunks: Vec<Bytes>, slot| {
            iter(chunks).chain(iter([format!("data: {}\n\n", up_to_date(base.position(slot))).into()]))
        };
        let first = batch(first, self.slot);
        let rest = unfold(self, move |mut subscriber| async move {
            let chunks = subscriber.next(MessageFrame::Event, POLL_TIMEOUT).await.ok()?;
            let is_stopping = subscriber.shared.drain.is_cancelled();
            (!is_stopping).then(|| (batch(chunks, subscriber.slot), subscriber))
        });
        streams::response(first.chain(rest.flatten()).map(Ok))
            .with_header("content-type", "text/event-stream")
            .with_header("cache-control", "no-store")
            // Stop nginx from buffering the events.
            .with_header("x-accel-buffering", "no")
    }

    /// Waits for the next messages. Returns none on timeout or shutdown.
    async fn next(&mut self, frame: MessageFrame, timeout: Duration) -> Result<Vec<Bytes>> {
        let deadline = Instant::now() + timeout;
        let chunks = loop {
            let chunks = match self.take(frame) {
                Some(chunks) => chunks,
                None => Box::pin(self.read(frame)).await?,
            };
            if !chunks.is_empty() || Instant::now() >= deadline || self.shared.drain.is_cancelled() {
                break chunks;
            }
            let Some(feed) = &mut self.feed else { continue };
            tokio::select! {
                changed = feed.changed() => self.feed = self.feed.take().filter(|_| changed.is_ok()),
                () = tokio::time::sleep_until(deadline) => {}
                () = self.shared.drain.cancelled() => {}
            }
        };
        let caller = self.auth.caller().await?;
        self.shared.authenticator.check_shape_token(caller, &self.key.db).await?;
        if chunks.is_empty() {
            let recent = options(Level::Stale { max_staleness: Some(STALENESS_MAX) });
            Box::pin(self.shared.services.reads.wait_until_fresh(recent, Some(&self.key.db))).await?;
        }
        Ok(chunks)
    }

    /// Takes new messages from the feed, if it still has everything that the client is missing.
    fn take(&mut self, frame: MessageFrame) -> Option<Vec<Bytes>> {
        let recent = self.feed.as_mut()?.borrow_and_update();
        let chunks = recent.take(self.slot, frame)?;
        self.slot = self.slot.max(recent.last);
        self.resume = self.resume.max(recent.shared);
        Some(chunks)
    }

    /// Reads changes directly for this client, and joins the feed once it has caught up.
    async fn read(&mut self, frame: MessageFrame) -> Result<Vec<Bytes>> {
        let values = self.key.values;
        let client = self.auth.caller().await?.client();
        let mut memory = Memory::new(&self.shared.result_memory, client.clone());
        let encode = move |plan: &ShapePlan, page: ShapePage| {
            let mut bytes = Vec::new();
            write_messages(&mut bytes, plan, &page.changes, values, frame, &mut memory)?;
            Ok::<_, ApiError>((bytes, memory, page.next, page.shared, page.newest))
        };
        let db = self.key.db.clone();
        let plan = Arc::clone(&self.plan);
        let offset = ShapeOffset::Following(self.slot);
        let Shared { services, shapes, .. } = &*self.shared;
        let read = services.databases.read_shape(db, plan, offset, options(Level::AtLeast(self.slot)), encode);
        let (bytes, memory, ShapeOffset::Following(slot), shared, newest) = read.await?? else {
            unreachable!("reading from a change offset returns a change offset")
        };
        self.resume = self.resume.max(shared);
        let join = || shapes.join(services, client, &self.key, &self.plan, self.resume, slot);
        self.feed = (slot >= newest).then(join).transpose()?;
        self.slot = slot;
        Ok(if bytes.is_empty() { Vec::new() } else { vec![held(bytes, memory)] })
    }
}
