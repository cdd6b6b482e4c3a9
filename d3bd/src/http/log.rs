//! `/v1/log`: the replicated log, for people and tools.

use std::sync::Arc;

use bytes::Bytes;
use d3b::api::LogEntryInfo;
use d3b::{DatabaseName, Problem, Slot};
use d3b_replica::PageAnchor;
use hyper::StatusCode;
use warp::reply::Response;

use super::access::{Caller, Permission};
use super::call::{Call, Shared, json, json_line, set_header};
use super::follow::{self, Lines};
use super::problem::bad_request;

/// The default number of entries in a page.
const LIMIT_DEFAULT: u32 = 100;
/// The largest number of entries in a page.
const LIMIT_MAX: u32 = 1_000;

/// Which entries a client asks for.
#[derive(Debug, Clone)]
struct Filter {
    db: Option<DatabaseName>,
    account: Option<String>,
    /// A part of the statements, their arguments, or the description, in lower case.
    text: Option<String>,
    with_arguments: bool,
}

impl Filter {
    fn of(call: &Call) -> Result<Filter, Problem> {
        Ok(Filter {
            db: call.parameters.text("db").map(DatabaseName::new).transpose()?,
            account: call.parameters.text("account"),
            text: call.parameters.text("text").map(|text| text.to_lowercase()),
            with_arguments: call.parameters.flag("args")?,
        })
    }

    /// Whether a caller gets an entry. Removes what they may not see, or did not ask for.
    fn admits(&self, caller: &Caller, entry: &mut LogEntryInfo) -> bool {
        // What the caller may not see must not decide whether they get the entry.
        caller.redact(entry);
        let has_text = self.text.as_ref().is_none_or(|wanted| {
            let texts = entry.sql.iter().chain(&entry.change).cloned();
            let mut texts = texts.chain(entry.args.iter().map(serde_json::Value::to_string));
            texts.any(|text| text.to_lowercase().contains(wanted))
        });
        if !self.with_arguments {
            entry.args.clear();
        }
        has_text
            && self.db.as_ref().is_none_or(|db| entry.db.as_deref() == Some(db.as_str()))
            && self.account.as_ref().is_none_or(|account| entry.account.as_ref() == Some(account))
    }
}

/// `GET /v1/log`.
pub(crate) async fn list(call: &Call) -> Result<Response, Problem> {
    let from = call.parameters.number("from")?;
    let before = call.parameters.number("before")?;
    let limit = call.parameters.limit(LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT).into();
    let since_ms = call.parameters.moment("since")?.unwrap_or(0);
    let filter = Filter::of(call)?;
    let range = match (from, before) {
        (None, None) => PageAnchor::Newest,
        (Some(from), None) => PageAnchor::From(Slot(from)),
        (None, Some(before)) => PageAnchor::Before(Slot(before)),
        (Some(_), Some(_)) => return Err(bad_request("from and before do not go together")),
    };
    let caller = call.caller.clone();
    let select = move |entry: &mut LogEntryInfo| filter.admits(&caller, entry);
    Ok(json(StatusCode::OK, &call.handle().log().page(range, limit, since_ms, select).await?))
}

/// `GET /v1/log/{slot}`.
pub(crate) async fn entry(slot: String, call: &Call) -> Result<Response, Problem> {
    let slot = slot.parse().map_err(|_| bad_request(format!("a slot is a whole number, not {slot:?}")))?;
    let mut entry = call.handle().log().entry(slot).await?;
    call.caller.redact(&mut entry);
    Ok(json(StatusCode::OK, &entry))
}

/// `GET /v1/log/follow`.
pub(crate) async fn follow(call: &Call) -> Result<Response, Problem> {
    let from = call.parameters.number("from")?;
    let filter = Filter::of(call)?;
    let next = from.unwrap_or_else(|| call.newest_slot().0 + 1);
    // If the first slot was cut off the log, the client gets an error status, because nothing was streamed yet.
    call.handle().log().page(PageAnchor::From(Slot(next)), 1, 0, |_| true).await?;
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
    async fn read(&mut self, caller: &Caller, applied: Slot) -> Result<Bytes, Problem> {
        let mut lines = Vec::new();
        while lines.is_empty() && self.next <= applied.0 {
            let range = PageAnchor::From(Slot(self.next));
            let page = self.shared.handle.log().page(range, LIMIT_DEFAULT.into(), 0, |_| true).await?;
            let before = self.next;
            for mut entry in page.entries.into_iter().take_while(|entry| entry.state == "applied") {
                self.next = entry.slot + 1;
                if self.filter.admits(caller, &mut entry) {
                    lines.extend_from_slice(&json_line(&entry));
                }
            }
            if self.next == before {
                break;
            }
        }
        Ok(lines.into())
    }

    fn quiet(&self) -> Bytes {
        json_line(&serde_json::json!({ "next": self.next })).into()
    }

    fn last(&self, problem: Option<&Problem>) -> Bytes {
        json_line(&match problem {
            Some(problem) => serde_json::json!({ "error": problem.to_json() }),
            None => serde_json::json!({ "end": true, "next": self.next }),
        })
        .into()
    }
}
