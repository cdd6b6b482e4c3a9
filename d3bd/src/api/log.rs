//! `/v1/log`: the replicated log, for people and tools.

use std::sync::Arc;

use bytes::Bytes;
use d3b::api::LogEntryInfo;
use d3b::{ApiError, DatabaseName, Slot};
use d3b_replica::{EntryForm, LogQuery, PageAnchor};
use hyper::StatusCode;
use warp::reply::Response;

use super::context::{Call, Shared, json, json_line, set_header};
use crate::auth::access::{Caller, Permission};
use crate::server::error::bad_request;
use crate::shapes::follow::{self, Lines};

/// The default number of entries in a page.
const LIMIT_DEFAULT: u32 = 100;
/// The largest number of entries in a page.
const LIMIT_MAX: u32 = 1_000;

/// Which entries a client asks for.
#[derive(Debug, Clone)]
struct Filter {
    db: Option<DatabaseName>,
    account: Option<String>,
    form: EntryForm,
}

impl Filter {
    fn of(call: &Call) -> Result<Filter, ApiError> {
        Ok(Filter {
            db: call.parameters.text("db").map(DatabaseName::new).transpose()?,
            account: call.parameters.text("account"),
            form: EntryForm {
                is_full: call.parameters.flag("full")?,
                with_arguments: call.parameters.flag("args")?,
                text: call.parameters.text("text").map(|text| text.to_lowercase()),
            },
        })
    }

    fn query(&self, range: PageAnchor, limit: u32) -> LogQuery {
        LogQuery { range, limit: limit as usize, since_ms: 0, form: self.form.clone(), groups: false }
    }

    /// Tells whether a caller gets an entry, and removes what they may not see.
    fn selection(self, caller: Caller) -> impl Fn(&mut LogEntryInfo) -> bool + Send + Sync + 'static {
        move |entry| {
            // What the caller may not see must not decide whether they get the entry.
            let may_search = self.form.text.is_none() || caller.may_see(entry);
            caller.redact(entry);
            may_search
                && self.db.as_ref().is_none_or(|db| entry.db.as_deref() == Some(db.as_str()))
                && self.account.as_ref().is_none_or(|account| entry.account.as_ref() == Some(account))
        }
    }
}

/// `GET /v1/log`.
pub(crate) async fn list(call: &Call) -> Result<Response, ApiError> {
    let from = call.parameters.number("from")?;
    let before = call.parameters.number("before")?;
    let limit = call.parameters.limit(LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT);
    let since_ms = call.parameters.moment("since")?.unwrap_or(0);
    let filter = Filter::of(call)?;
    let range = match (from, before) {
        (None, None) => PageAnchor::Newest,
        (Some(from), None) => PageAnchor::From(Slot(from)),
        (None, Some(before)) => PageAnchor::Before(Slot(before)),
        (Some(_), Some(_)) => return Err(bad_request("from and before do not go together")),
    };
    let groups = call.parameters.flag("group")?;
    if groups && (filter.form.is_full || filter.form.text.is_some()) {
        return Err(bad_request("group does not go together with full or text"));
    }
    let query = LogQuery { since_ms, groups, ..filter.query(range, limit) };
    Ok(json(StatusCode::OK, &call.handle().log().page(query, filter.selection(call.caller.clone())).await?))
}

/// `GET /v1/log/{slot}`.
pub(crate) async fn entry(slot: String, call: &Call) -> Result<Response, ApiError> {
    let slot = slot.parse().map_err(|_| bad_request(format!("a slot is a whole number, not {slot:?}")))?;
    let mut entry = call.handle().log().entry(slot).await?;
    call.caller.redact(&mut entry);
    Ok(json(StatusCode::OK, &entry))
}

/// `GET /v1/log/follow`.
pub(crate) async fn follow(call: &Call) -> Result<Response, ApiError> {
    let from = call.parameters.number("from")?;
    let filter = Filter::of(call)?;
    let next = from.unwrap_or_else(|| call.newest_slot().0 + 1);
    // If the first slot was cut off the log, the client gets an error status, because nothing was streamed yet.
    let first = LogQuery { form: EntryForm::default(), ..filter.query(PageAnchor::From(Slot(next)), 1) };
    call.handle().log().page(first, |_| true).await?;
    let shared = Arc::clone(&call.shared);
    let mut response = follow::response(call, Permission::Account, FollowedEntries { shared, filter, next })?;
    set_header(&mut response, "content-type", "application/x-ndjson");
    Ok(response)
}

/// The entries that a client follows.
struct FollowedEntries {
    shared: Arc<Shared>,
    filter: Filter,
    next: u64,
}

impl Lines for FollowedEntries {
    async fn read(&mut self, caller: &Caller, applied: Slot) -> Result<Bytes, ApiError> {
        let mut lines = Vec::new();
        while lines.is_empty() && self.next <= applied.0 {
            let query = self.filter.query(PageAnchor::AppliedFrom(Slot(self.next)), LIMIT_DEFAULT);
            let page = self.shared.handle.log().page(query, self.filter.clone().selection(caller.clone())).await?;
            lines.extend(page.entries.iter().flat_map(json_line));
            let Some(next) = page.next.filter(|next| *next > self.next) else { break };
            self.next = next;
        }
        Ok(lines.into())
    }

    fn heartbeat(&self) -> Bytes {
        json_line(&serde_json::json!({ "next": self.next })).into()
    }

    fn last(&self, problem: Option<&ApiError>) -> Bytes {
        json_line(&match problem {
            Some(problem) => serde_json::json!({ "error": problem.to_json() }),
            None => serde_json::json!({ "end": true, "next": self.next }),
        })
        .into()
    }
}
