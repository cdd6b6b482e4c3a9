//! A client that waits for the changes of a shape: in a long poll, or for server-sent events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::shape::ShapeOffset;
use d3b::{ApiError, Slot};
use d3b_replica::{Level, ShapePage, ShapePlan};
use futures_util::StreamExt as _;
use futures_util::stream::{iter, unfold};
use hyper::header::CONTENT_LENGTH;
use tokio::sync::watch;
use tokio::time::Instant;
use warp::reply::Response;

use super::LIVE;
use super::feeds::{FeedKey, RecentChanges, options};
use super::follow::Admitted;
use crate::api::context::{Call, Shared, draining, set_header};
use crate::auth::access::Permission;
use crate::encode::shape::{MessageFrame, up_to_date, write_messages};
use crate::server::memory::{Memory, held};
use crate::server::streams;

/// After this time without a change, the client is told that it is up to date.
const QUIET_MAX: Duration = Duration::from_secs(20);
/// A replica that has not heard from a leader for this long sends its followers away.
const STALENESS_MAX: Duration = Duration::from_secs(10);

pub(super) struct ShapeFollower {
    shared: Arc<Shared>,
    admitted: Admitted,
    key: FeedKey,
    plan: Arc<ShapePlan>,
    feed: Option<watch::Receiver<RecentChanges>>,
    /// The client has all changes up to this slot.
    slot: Slot,
}

impl ShapeFollower {
    pub fn new(
        call: &Call,
        key: FeedKey,
        plan: Arc<ShapePlan>,
        feed: Option<watch::Receiver<RecentChanges>>,
        slot: Slot,
    ) -> ShapeFollower {
        let shared = Arc::clone(&call.shared);
        let admitted = Admitted::new(call, Permission::Shape);
        ShapeFollower { shared, admitted, key, plan, feed, slot }
    }

    /// `cursor` is that of the request.
    pub async fn answer(mut self, frame: MessageFrame, cursor: u64) -> Result<Response, ApiError> {
        // An error has a status only before the first event, so events begin at once with what is there.
        let patience = if frame == MessageFrame::Event { Duration::ZERO } else { QUIET_MAX };
        let asked = self.slot;
        let mut pieces = self.next(frame, patience).await?;
        let (mut response, slot) = if frame == MessageFrame::Event {
            (self.into_events(pieces), asked)
        } else {
            pieces.insert(0, Bytes::from_static(b"["));
            pieces.push((up_to_date(self.slot) + "]").into());
            let length: usize = pieces.iter().map(Bytes::len).sum();
            let mut response = streams::response(iter(pieces).map(Ok));
            response.headers_mut().insert(CONTENT_LENGTH, length.into());
            set_header(&mut response, "content-type", "application/json");
            set_header(&mut response, "cache-control", LIVE);
            set_header(&mut response, "electric-up-to-date", "");
            (response, self.slot)
        };
        // Clients that poll at the same time get the same cursor, and each client another URL than before.
        let period = d3b::time::now_ms() / 1_000 / QUIET_MAX.as_secs();
        let cursor = if slot == asked { period.max(cursor.saturating_add(1)) } else { period };
        set_header(&mut response, "electric-cursor", &cursor.to_string());
        set_header(&mut response, "electric-offset", &format!("{slot}_0"));
        Ok(response)
    }

    /// The events end with any error. The client connects again, and is told the cause then.
    fn into_events(self, first: Vec<Bytes>) -> Response {
        let batch =
            |pieces: Vec<Bytes>, slot| iter(pieces).chain(iter([format!("data: {}\n\n", up_to_date(slot)).into()]));
        let first = batch(first, self.slot);
        let rest = unfold(self, move |mut follower| async move {
            let pieces = follower.next(MessageFrame::Event, QUIET_MAX).await.ok()?;
            let is_stopping = *follower.shared.drain.borrow();
            (!is_stopping).then(|| (batch(pieces, follower.slot), follower))
        });
        let mut response = streams::response(first.chain(rest.flatten()).map(Ok));
        set_header(&mut response, "content-type", "text/event-stream");
        set_header(&mut response, "cache-control", "no-store");
        // nginx would collect the events.
        set_header(&mut response, "x-accel-buffering", "no");
        response
    }

    /// The next messages; none if the time is over, or the daemon stops.
    async fn next(&mut self, frame: MessageFrame, patience: Duration) -> Result<Vec<Bytes>, ApiError> {
        let deadline = Instant::now() + patience;
        let pieces = loop {
            let pieces = match self.take(frame) {
                Some(pieces) => pieces,
                None => Box::pin(self.read(frame)).await?,
            };
            if !pieces.is_empty() || Instant::now() >= deadline || *self.shared.drain.borrow() {
                break pieces;
            }
            let Some(feed) = &mut self.feed else { continue };
            tokio::select! {
                changed = feed.changed() => self.feed = self.feed.take().filter(|_| changed.is_ok()),
                () = tokio::time::sleep_until(deadline) => {}
                () = draining(self.shared.drain.clone()) => {}
            }
        };
        self.admitted.caller().await?;
        if pieces.is_empty() {
            let recent = options(Level::Stale { max_staleness: Some(STALENESS_MAX) });
            Box::pin(self.shared.handle.wait_until_fresh(recent, Some(&self.key.db))).await?;
        }
        Ok(pieces)
    }

    /// Takes what the feed has, if it has all that the client lacks.
    fn take(&mut self, frame: MessageFrame) -> Option<Vec<Bytes>> {
        let recent = self.feed.as_mut()?.borrow_and_update();
        let pieces = recent.take(self.slot, frame)?;
        self.slot = self.slot.max(recent.last);
        Some(pieces)
    }

    /// Reads changes for this client alone. When it has all, it joins the feed.
    async fn read(&mut self, frame: MessageFrame) -> Result<Vec<Bytes>, ApiError> {
        let values = self.key.values;
        let client = self.admitted.caller().await?.client();
        let mut memory = Memory::new(&self.shared.result_memory, client.clone());
        let encode = move |plan: &ShapePlan, page: ShapePage| {
            let mut bytes = Vec::new();
            write_messages(&mut bytes, plan, &page.changes, values, frame, &mut memory)?;
            Ok::<_, ApiError>((bytes, memory, page.next, page.newest))
        };
        let db = self.key.db.clone();
        let plan = Arc::clone(&self.plan);
        let offset = ShapeOffset::Following(self.slot);
        let Shared { handle, shapes, .. } = &*self.shared;
        let read = handle.databases().read_shape(db, plan, offset, options(Level::AtLeast(self.slot)), encode);
        let (bytes, memory, ShapeOffset::Following(slot), newest) = read.await?? else {
            unreachable!("changes follow changes")
        };
        self.feed = (slot >= newest).then(|| shapes.join(handle, client, &self.key, &self.plan, slot)).transpose()?;
        self.slot = slot;
        Ok(if bytes.is_empty() { Vec::new() } else { vec![held(bytes, memory)] })
    }
}
