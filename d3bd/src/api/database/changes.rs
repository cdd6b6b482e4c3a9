//! `/v1/db/{db}/changes`: change data capture.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::SlotResponse;
use d3b::json::{Integers, NonJsonValues, ObjectKeys, Style};
use d3b::position::{History, Position};
use d3b::sink::SinkSource;
use d3b::{ApiError, Code, DatabaseName, DatabaseOperation, Slot, Value, ValueRef};
use d3b_replica::{ChangedEntry, ChangesPage, ReadOptions, WriteOptions, blocking_if};
use hyper::header::HeaderName;
use hyper::{Method, StatusCode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use warp::reply::{Reply as _, Response};

use crate::api::context::{RequestContext, ResponseExt as _, Shared, json as json_response};
use crate::api::parameters::client_position;
use crate::api::route::{EVENT_STREAM, NDJSON};
use crate::api::router::{DatabaseRouter, READ, WRITE, path};
use crate::auth::access::Caller;
use crate::encode::{INLINE_BYTES_MAX, size_bound};
use crate::server::memory::{self, Memory};
use crate::shapes::follow::{self, Lines};
use crate::{Result, bad_request};

/// Timeout for reading one page of changes.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Approximate size of a response chunk. Every line repeats the column names, so an entry's lines can be far larger
/// than the entry itself.
const CHUNK_BYTES: usize = 1 << 20;

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("changes"), READ, follow, "Stream row changes")
        .returns_as::<String>(NDJSON)
        .returns_as::<String>(EVENT_STREAM);
    api.put(path!("changes"), WRITE, set_capture, "Enable change data capture").returns::<SlotResponse>();
    api.delete(path!("changes"), WRITE, set_capture, "Disable change data capture and discard captured changes")
        .returns::<SlotResponse>();
}

async fn set_capture(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let keep = ctx.method == Method::PUT;
    let options = write_options(&db, keep, ctx)?;
    if !keep && has_sinks(&db, ctx).await? {
        let detail = format!("cannot disable change data capture: database {db} has sinks");
        let hint = "an admin can remove them with d3bctl sink list and d3bctl sink remove";
        return Err(ApiError::new(Code::Precondition, detail).with_hint(hint));
    }
    let slot = ctx.services().writes.write(DatabaseOperation::KeepChanges { keep }.on(db.clone()), options).await?.slot;
    let history = ctx.history(&db).await;
    Ok(json_response(&SlotResponse { slot: history.position(slot).0 }).with_position(history, slot))
}

/// Returns the write options for enabling (`keep`) or disabling change data capture.
pub(crate) fn write_options(db: &DatabaseName, keep: bool, ctx: &RequestContext) -> Result<WriteOptions> {
    ctx.write_options(db, &[b"changes", db.as_str().as_bytes(), &[keep.into()]])
}

async fn has_sinks(db: &DatabaseName, ctx: &RequestContext) -> Result<bool> {
    let sinks = ctx.services().sinks.list(ctx.read_options()).await?;
    Ok(sinks.iter().any(|sink| sink.db == *db && matches!(sink.source, SinkSource::Database(_))))
}

#[derive(Deserialize, JsonSchema)]
struct FollowQuery {
    /// First position; defaults to the next one
    from: Option<u64>,
    /// With from: the D3b-History header of the response that the position came from
    history: Option<String>,
    /// Last position; by default, stream until the client disconnects
    to: Option<u64>,
    /// Only changes to this table
    table: Option<String>,
    /// JSON type of an integer
    ints: Option<Integers>,
}

async fn follow(db: DatabaseName, query: FollowQuery, ctx: &mut RequestContext) -> Result<Response> {
    let FollowQuery { from, history, to, table, ints } = query;
    let integers = ints.unwrap_or_default();
    let as_events = ctx.accepted().any(|media_type| media_type == EVENT_STREAM);
    // A reconnecting browser sends the ID of the last event it received.
    let last_event_id = ctx.header(&HeaderName::from_static("last-event-id"))?.filter(|id| !id.is_empty());
    let from = match last_event_id {
        None if from.is_none() && history.is_some() => return Err(bad_request("history requires from")),
        None => from.map(|from| client_position(from, history.as_deref())).transpose()?,
        Some(id) => {
            let (from, history) = id.split_once('@').map_or((id, None), |(from, history)| (from, Some(history)));
            let invalid = |_| bad_request(format!("invalid Last-Event-ID header {id:?}: expected POSITION@HISTORY"));
            Some(client_position(from.parse().map_err(invalid)?, history)?)
        }
    };
    let services = ctx.services();
    let deadline = Instant::now() + READ_TIMEOUT;
    let (history, next) = match from {
        Some(from) => services.reads.locate(&db, from, 1, deadline).await?,
        None => {
            let next = services.reads.newest_slot().next();
            services.reads.wait_until_fresh(ReadOptions::stale(deadline), Some(&db)).await?;
            (services.reads.history(&db).await?, next)
        }
    };
    let to = to.map(|to| history.offset.slot(Position(to)));
    // A browser also reconnects to a stream that is complete, and only this status stops it.
    // https://html.spec.whatwg.org/multipage/server-sent-events.html#server-sent-events-intro
    if last_event_id.is_some() && to.is_some_and(|to| next > to) {
        return Ok(StatusCode::NO_CONTENT.into_response().with_header("cache-control", "no-store"));
    }
    // Read once before streaming starts, so that unavailable changes result in an error status.
    services.databases.changes(db.clone(), next, deadline).await?;
    // A renamed database retains earlier changes, but the client may have been following another one under this name.
    if let Some(from) = from.filter(|from| from.history.is_none() && next <= history.start) {
        return Err(services.reads.foreign(&db, from, history));
    }
    // The database may have been created since the lookup.
    let history = if history.id.is_some() { history } else { services.reads.history(&db).await? };
    let format = Arc::new(FeedFormat { history, table, integers, to, as_events });
    let feed = Feed { shared: Arc::clone(&ctx.shared), db, format, next, unsent: None };
    Ok(follow::response(ctx, READ, feed)?
        .with_header("content-type", if as_events { EVENT_STREAM } else { NDJSON })
        .with_header("cache-control", "no-store")
        .with_history(history))
}

/// A subscriber's position in the change stream.
struct Feed {
    shared: Arc<Shared>,
    db: DatabaseName,
    format: Arc<FeedFormat>,
    /// All changes before this slot have been sent.
    next: Slot,
    unsent: Option<Unsent>,
}

/// Which lines a subscriber gets, and in what form.
struct FeedFormat {
    history: History,
    /// If set, changes to other tables are skipped.
    table: Option<String>,
    integers: Integers,
    /// The last slot to send.
    to: Option<Slot>,
    /// Whether to frame lines as server-sent events.
    as_events: bool,
}

/// A partially sent page.
struct Unsent {
    page: ChangesPage,
    /// Index of the entry that the next line belongs to.
    entry: usize,
    /// Number of that entry's lines already sent.
    line: usize,
}

impl Lines for Feed {
    async fn read(&mut self, caller: &Caller, applied: Slot) -> Result<Bytes> {
        let mut lines = Vec::new();
        let mut memory = Memory::new(&self.shared.result_memory, caller.client());
        while lines.is_empty() && self.next <= applied && !self.is_complete() {
            let mut unsent = match self.unsent.take() {
                Some(unsent) => unsent,
                None => {
                    let deadline = Instant::now() + READ_TIMEOUT;
                    let page = self.shared.services.databases.changes(self.db.clone(), self.next, deadline).await?;
                    self.check_history().await?;
                    // A deferred entry is reported as applied, but may still take a long time to execute.
                    if page.next <= self.next {
                        break;
                    }
                    Unsent { page, entry: 0, line: 0 }
                }
            };
            let format = Arc::clone(&self.format);
            let is_large = unsent.page.memory.bytes() > INLINE_BYTES_MAX;
            let write = move || (format.write_chunk(&mut lines, &mut unsent, &mut memory), lines, unsent, memory);
            let written;
            (written, lines, unsent, memory) = blocking_if(is_large, write).await?;
            match written? {
                Some(slot) => (self.next, self.unsent) = (slot, Some(unsent)),
                // The page may go beyond `to`, and the last line must not skip those changes.
                None => {
                    self.next =
                        self.format.to.map_or(unsent.page.next, |to| unsent.page.next.min(Slot(to.0.saturating_add(1))))
                }
            }
        }
        Ok(memory::held(lines, memory))
    }

    fn is_complete(&self) -> bool {
        self.format.to.is_some_and(|to| self.next > to)
    }

    fn heartbeat(&self) -> Bytes {
        if self.format.as_events {
            // Browsers do not dispatch an event without data, but they do record its ID.
            return format!("{}\n", self.format.event_id(self.next)).into();
        }
        format!("{{\"next\":{}}}\n", self.format.history.position(self.next)).into()
    }

    fn last(&self, error: Option<&ApiError>) -> Bytes {
        let next = self.format.history.position(self.next).0;
        let line = match error {
            Some(error) => json!({ "error": error.to_json(), "next": next }),
            None => json!({ "end": true, "next": next }),
        };
        if self.format.as_events {
            // The browser reconnects after the stream ends, and then receives the cause as an error status.
            return format!("event: end\n{}data: {line}\n\n", self.format.event_id(self.next)).into();
        }
        format!("{line}\n").into()
    }
}

impl Feed {
    /// Fails if the database has been replaced or renamed since the stream started.
    async fn check_history(&self) -> Result<()> {
        if self.shared.services.reads.history(&self.db).await? == self.format.history {
            return Ok(());
        }
        Err(ApiError::new(Code::SlotCompacted, format!("database {} was replaced or renamed", self.db))
            .with_hint("reread the tables, then start a new stream"))
    }
}

impl FeedFormat {
    /// Returns the `id` line of an event. The browser sends its value when it reconnects.
    fn event_id(&self, slot: Slot) -> String {
        let history = self.history.id.map(|id| format!("@{id}")).unwrap_or_default();
        format!("id: {}{history}\n", self.history.position(slot))
    }

    /// Writes about [`CHUNK_BYTES`] of lines. Returns the next line's slot, or `None` at the end of the page.
    fn write_chunk(&self, out: &mut Vec<u8>, unsent: &mut Unsent, memory: &mut Memory) -> Result<Option<Slot>> {
        let is_wanted = |entry: &&ChangedEntry| self.to.is_none_or(|to| entry.slot <= to);
        while let Some(entry) = unsent.page.entries.get(unsent.entry).filter(is_wanted) {
            let encoder = EntryEncoder::new(entry, Style { integers: self.integers, non_json: NonJsonValues::Tagged });
            for item in items(entry, self.table.as_deref()).skip(unsent.line) {
                if out.len() >= CHUNK_BYTES {
                    return Ok(Some(entry.slot));
                }
                if let FeedItem::Row(at) = item {
                    memory.grow(out.len() + encoder.row_bound(at))?;
                }
                if self.as_events {
                    out.extend_from_slice(format!("{}data: ", self.event_id(entry.slot)).as_bytes());
                }
                encoder.write(out, item);
                out.extend_from_slice(if self.as_events { b"\n\n" } else { b"\n" });
                memory.grow(out.len())?;
                unsent.line += 1;
            }
            unsent.entry += 1;
            unsent.line = 0;
        }
        Ok(None)
    }
}

/// One line of the change stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FeedItem {
    /// An event other than a row change, identified by its `op`.
    Notice(&'static str),
    /// The changed row at this index in the entry.
    Row(usize),
    /// A `resync` notice for the incomplete table at this index in the entry.
    Incomplete(usize),
}

/// Returns an entry's lines. If `table` is set, lines about other tables are skipped.
///
/// The notices for single tables come last, so that a subscriber applies no older rows to a table that it has reloaded.
pub(crate) fn items(entry: &ChangedEntry, table: Option<&str>) -> impl Iterator<Item = FeedItem> {
    let changes = &entry.changes;
    let is_left_out = changes.left_out && table.is_none_or(|table| changes.invalidates(table));
    let notices = [("schema", changes.schema), ("resync", is_left_out)];
    let notices = notices.into_iter().filter_map(|(op, applies)| applies.then_some(FeedItem::Notice(op)));
    let is_wanted = move |name: &str| table.is_none_or(|wanted| wanted.eq_ignore_ascii_case(name));
    let rows = (0..changes.rows.len()).filter(move |at| is_wanted(&changes.tables[changes.rows[*at].table].name));
    let incomplete =
        (0..changes.incomplete.len()).filter(move |at| !changes.left_out && is_wanted(&changes.incomplete[*at]));
    notices.chain(rows.map(FeedItem::Row)).chain(incomplete.map(FeedItem::Incomplete))
}

/// Encodes an entry's changes as JSON.
pub(crate) struct EntryEncoder<'e> {
    pub(crate) entry: &'e ChangedEntry,
    style: Style,
    /// The fields common to all of the entry's objects, without the closing brace.
    head: String,
    /// Each table is encoded once a line needs it.
    tables: Vec<OnceCell<EncodedTable>>,
}

struct EncodedTable {
    /// A JSON string.
    name: String,
    keys: ObjectKeys,
    /// See [`size_bound`].
    keys_bound: usize,
}

impl EntryEncoder<'_> {
    pub(crate) fn new(entry: &ChangedEntry, style: Style) -> EntryEncoder<'_> {
        let time = d3b::time::rfc3339(entry.time_ms);
        let mut head = json!({ "slot": entry.position.0, "time": time, "account": entry.account }).to_string();
        head.pop();
        EntryEncoder { entry, style, head, tables: entry.changes.tables.iter().map(|_| OnceCell::new()).collect() }
    }

    fn table(&self, index: usize) -> &EncodedTable {
        self.tables[index].get_or_init(|| {
            let table = &self.entry.changes.tables[index];
            let names: Vec<String> = table.columns.iter().flatten().cloned().collect();
            let keys_bound = names.iter().map(|name| size_bound(&ValueRef::Text(name.into()))).sum();
            EncodedTable { name: json!(table.name).to_string(), keys: ObjectKeys::new(&names), keys_bound }
        })
    }

    /// Like [`size_bound`], for the entry's row at this index.
    fn row_bound(&self, at: usize) -> usize {
        let row = &self.entry.changes.rows[at];
        let values = row.old.iter().chain(&row.new).flatten().map(|value| size_bound(&value.as_ref()));
        values.sum::<usize>() + self.table(row.table).keys_bound
    }

    /// Writes one line's JSON object.
    pub(crate) fn write(&self, out: &mut Vec<u8>, item: FeedItem) {
        out.extend_from_slice(self.head.as_bytes());
        let row = match item {
            FeedItem::Notice(op) => return out.extend_from_slice(format!(",\"op\":\"{op}\"}}").as_bytes()),
            FeedItem::Incomplete(at) => {
                let table = json!(self.entry.changes.incomplete[at]);
                return out.extend_from_slice(format!(",\"table\":{table},\"op\":\"resync\"}}").as_bytes());
            }
            FeedItem::Row(at) => &self.entry.changes.rows[at],
        };
        let op = match (&row.old, &row.new) {
            (None, _) => "insert",
            (Some(_), None) => "delete",
            (Some(_), Some(_)) => "update",
        };
        out.extend_from_slice(format!(",\"table\":{},\"op\":\"{op}\"", self.table(row.table).name).as_bytes());
        for (member, values) in [("old", &row.old), ("new", &row.new)] {
            let Some(values) = values else { continue };
            out.extend_from_slice(format!(",\"{member}\":").as_bytes());
            self.write_values(out, row.table, values);
        }
        out.push(b'}');
    }

    /// Writes a row as a JSON object. `table` indexes the entry's tables.
    fn write_values(&self, out: &mut Vec<u8>, table: usize, values: &[Value]) {
        let stored =
            values.iter().zip(&self.entry.changes.tables[table].columns).filter(|(_, column)| column.is_some());
        let stored: Vec<_> = stored.map(|(value, _)| Value::as_ref(value)).collect();
        self.table(table).keys.write_object(out, &stored, self.style);
    }
}
