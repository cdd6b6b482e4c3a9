//! `/v1/log`: read access to the replicated log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::{LogEntryInfo, LogPage};
use d3b::{ApiError, DatabaseName, Slot};
use d3b_replica::{EntryFilter, EntryForm, LogQuery, PageAnchor};
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use crate::api::context::{RequestContext, ResponseExt as _, Shared, json_line, large_json};
use crate::api::parameters::{Flag, Timestamp, page_size};
use crate::api::route::NDJSON;
use crate::api::router::{Router, path};
use crate::auth::access::Caller;
use crate::auth::access::Permission::Account;
use crate::server::memory::{Memory, held};
use crate::shapes::follow::{self, Lines};
use crate::{Result, bad_request};

/// Default page size.
const LIMIT_DEFAULT: u32 = 100;
/// Maximum page size.
const LIMIT_MAX: u32 = 1_000;

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("log"), Account, list, "List log entries").returns::<LogPage>();
    api.get(path!("log" / "follow"), Account, follow, "Stream log entries as they are applied")
        .returns_as::<String>(NDJSON);
    api.get(path!("log" / { slot: String }), Account, entry, "Get a log entry").returns::<LogEntryInfo>();
}

// Selects the entries to return.
#[derive(Clone, Default, Deserialize, JsonSchema)]
struct Filter {
    /// Only entries for this database
    db: Option<DatabaseName>,
    /// Only entries written by this account
    account: Option<String>,
    /// Only entries whose SQL, arguments or description contain this string
    text: Option<String>,
    /// Include statement arguments
    #[serde(default)]
    args: Flag,
    /// Do not truncate statements or arguments
    #[serde(default)]
    full: Flag,
}

impl Filter {
    fn query(&self, range: PageAnchor, limit: u32) -> LogQuery {
        let text = self.text.as_deref().map(str::to_lowercase);
        let form = EntryForm { is_full: self.full.0, with_arguments: self.args.0, text };
        LogQuery { range, limit: limit as usize, since_ms: 0, form, groups: false }
    }
}

struct Selection {
    filter: Filter,
    caller: Caller,
}

impl EntryFilter for Selection {
    fn selects(&self, entry: &LogEntryInfo) -> bool {
        let Filter { db, account, text, .. } = &self.filter;
        // Redacted content must not influence the match, or a search would leak it.
        if !self.caller.may_see(entry) {
            return db.is_none() && account.is_none() && text.is_none();
        }
        db.as_ref().is_none_or(|db| entry.db.as_deref() == Some(db.as_str()))
            && account.as_ref().is_none_or(|account| entry.account.as_ref() == Some(account))
    }

    fn redact(&self, entry: &mut LogEntryInfo) {
        self.caller.redact(entry);
    }
}

#[derive(Deserialize, JsonSchema)]
struct ListQuery {
    /// First slot
    from: Option<u64>,
    /// End before this slot
    before: Option<u64>,
    /// Maximum number of entries
    limit: Option<u32>,
    /// Only entries since this time, such as 2026-11-24T08:15:00Z or 12h (ago)
    since: Option<Timestamp>,
    /// Collapse the entries of an import or other bulk load into one
    #[serde(default)]
    group: Flag,
    #[serde(flatten)]
    filter: Filter,
}

async fn list(query: ListQuery, ctx: &mut RequestContext) -> Result<Response> {
    let limit = page_size(query.limit, LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT);
    let since_ms = query.since.map_or(0, |since| since.0);
    let filter = query.filter;
    let range = match (query.from, query.before) {
        (None, None) => PageAnchor::Newest,
        (Some(from), None) => PageAnchor::From(Slot(from)),
        (None, Some(before)) => PageAnchor::Before(Slot(before)),
        (Some(_), Some(_)) => return Err(bad_request("from and before are mutually exclusive")),
    };
    let groups = query.group.0;
    if groups && (filter.full.0 || filter.text.is_some()) {
        return Err(bad_request("group cannot be combined with full or text"));
    }
    let query = LogQuery { since_ms, groups, ..filter.query(range, limit) };
    Ok(large_json(ctx.services().log.page(query, Selection { filter, caller: ctx.caller.clone() }).await?).await)
}

async fn entry(slot: String, ctx: &mut RequestContext) -> Result<Response> {
    let slot = slot.parse().map_err(|_| bad_request(format!("invalid slot {slot:?}: expected a positive integer")))?;
    let mut entry = ctx.services().log.entry(slot).await?;
    ctx.caller.redact(&mut entry);
    Ok(large_json(entry).await)
}

#[derive(Deserialize, JsonSchema)]
struct FollowQuery {
    /// First slot
    from: Option<u64>,
    #[serde(flatten)]
    filter: Filter,
}

async fn follow(FollowQuery { from, filter }: FollowQuery, ctx: &mut RequestContext) -> Result<Response> {
    let next = from.unwrap_or_else(|| ctx.newest_slot().0 + 1);
    // Read once before streaming starts, so that a compacted first slot results in an error status.
    let first = LogQuery { form: EntryForm::default(), ..filter.query(PageAnchor::From(Slot(next)), 1) };
    ctx.services().log.page(first, Selection { filter: Filter::default(), caller: ctx.caller.clone() }).await?;
    let shared = Arc::clone(&ctx.shared);
    Ok(follow::response(ctx, Account, LogSubscription { shared, filter, next })?.with_header("content-type", NDJSON))
}

/// How long a subscription waits for the memory of the client's other responses. An error would end it.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// A subscriber's position in the log.
struct LogSubscription {
    shared: Arc<Shared>,
    filter: Filter,
    next: u64,
}

impl Lines for LogSubscription {
    async fn read(&mut self, caller: &Caller, applied: Slot) -> Result<Bytes> {
        let mut lines = Vec::new();
        while lines.is_empty() && self.next <= applied.0 {
            let query = self.filter.query(PageAnchor::AppliedFrom(Slot(self.next)), LIMIT_DEFAULT);
            let selection = Selection { filter: self.filter.clone(), caller: caller.clone() };
            let page = self.shared.services.log.page(query, selection).await?;
            let entries = page.entries;
            lines = d3b_replica::blocking_if(!entries.is_empty(), move || entries.iter().flat_map(json_line).collect())
                .await?;
            let Some(next) = page.next.filter(|next| *next > self.next) else { break };
            self.next = next;
        }
        let memory = Memory::new(&self.shared.result_memory, caller.client());
        let memory = memory.wait_for_more(lines.len(), Instant::now() + MEMORY_WAIT).await?;
        Ok(held(lines, memory))
    }

    fn heartbeat(&self) -> Bytes {
        json_line(&serde_json::json!({ "next": self.next })).into()
    }

    fn last(&self, error: Option<&ApiError>) -> Bytes {
        json_line(&match error {
            Some(error) => serde_json::json!({ "error": error.to_json() }),
            None => serde_json::json!({ "end": true, "next": self.next }),
        })
        .into()
    }
}
