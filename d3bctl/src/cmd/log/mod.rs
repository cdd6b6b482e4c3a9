//! The `log` commands, which inspect the Paxos log and void entries.

pub(super) mod verify;

use d3b::api::{ClusterInfo, EntrySteps, LogEntryInfo, LogPage, MembersChanged};
use d3b::client::Request;
use d3b::sync::parallel_map;
use indicatif::HumanCount;

use super::follow::{self, LineFollower};
use super::watch;
use super::{FAN_OUT, confirm};
use crate::cli::{Format, LogFilter, LogList, LogTail};
use crate::error::Result;
use crate::output::{Column, Listing, Output, cell, columns, fields, json, text};
use crate::session::{Session, print_error};

/// Maximum characters of an entry's SQL in table output.
const WHAT_MAX: usize = 100;
/// Maximum consecutive identical statements in table output. An import has thousands.
const ALIKE_MAX: usize = 3;
/// Maximum changed rows in table output.
const CHANGES_MAX: usize = 20;
/// Maximum characters of a single statement shown next to aggregated ones.
const SINGLE_MAX: usize = 30;
/// A page with fewer entries is sparse: the replica scanned a large bulk load to produce it.
const SPARSE_ENTRIES: usize = 10;
/// An unfiltered listing stops after this many sparse pages.
const SPARSE_PAGES_MAX: usize = 4;

const COLUMNS: &[Column<LogEntryInfo>] = columns![slot, ballot, state, time, kind, db, account, outcome,];

/// Returns the listing's columns. Table output puts the SQL on one line and shows a bulk load as a slot range.
fn list_columns(output: &Output, filter: &LogFilter) -> Vec<Column<LogEntryInfo>> {
    if output.format() != Format::Table || filter.full {
        return [COLUMNS, columns!["summary" = |entry| text(what(entry, usize::MAX, usize::MAX))]].concat();
    }
    let slots: Column<LogEntryInfo> = ("slot", |entry| text(slots(entry)));
    let what: Column<LogEntryInfo> = ("summary", |entry| text(shortened(&what(entry, ALIKE_MAX, SINGLE_MAX))));
    [&[slots], &COLUMNS[1..], &[what]].concat()
}

fn slots(entry: &LogEntryInfo) -> String {
    entry.last_slot.map_or_else(|| entry.slot.to_string(), |last| format!("{}-{last}", entry.slot))
}

/// Describes an entry: its SQL, arguments and any other change. Shows at most `alike_max` consecutive identical
/// statements, and truncates a single statement next to aggregated ones to `single_max` characters.
fn what(entry: &LogEntryInfo, alike_max: usize, single_max: usize) -> String {
    let statement = |index: usize, sql: &str| match (entry.counts.get(index), entry.args.get(index)) {
        (Some(count @ 2..), _) => format!("{} x {sql}", HumanCount(*count)),
        (_, Some(args)) => format!("{sql} {args}"),
        (Some(_), None) if entry.counts.iter().any(|count| *count > 1) => d3b::shortened(sql, single_max),
        (_, None) => sql.to_owned(),
    };
    let mut parts = Vec::new();
    let mut first = 0;
    for alike in entry.sql.chunk_by(|one, next| one == next) {
        parts.extend(alike.iter().zip(first..).take(alike_max).map(|(sql, index)| statement(index, sql)));
        if alike.len() > alike_max {
            parts.push(format!("and {} more with this text", alike.len() - alike_max));
        }
        first += alike.len();
    }
    let left_out = entry.statements.unwrap_or(0).saturating_sub(entry.counts.iter().sum());
    if left_out > 0 {
        parts.push(format!("and {} more", HumanCount(left_out)));
    }
    let sql = parts.join("; ");
    match &entry.change {
        Some(change) if sql.is_empty() => change.clone(),
        Some(change) => format!("{sql} + {change}"),
        None => sql,
    }
}

fn shortened(text: &str) -> String {
    d3b::shortened(&text.split_whitespace().collect::<Vec<_>>().join(" "), WHAT_MAX)
}

pub(super) fn list(arguments: &LogList, session: &Session, output: &mut Output) -> Result<()> {
    let LogList { from, before, limit, since, filter } = arguments;
    let groups = !filter.full && filter.grep.is_none();
    let has_filter = filter.db.is_some() || filter.account.is_some() || since.is_some();
    let request = select(session.local(&["v1", "log"]), filter).optional("since", since.as_ref());
    let request = request.optional("group", groups.then_some("true")).probing("livez");
    let direction = if from.is_some() { "from" } else { "before" };
    let mut bound = from.or(*before);
    let mut found = Vec::new();
    let mut sparse_pages = 0;
    // A replica scans only part of the log per request.
    let mut page = loop {
        let request = request.clone().parameter("limit", limit - found.len() as u64).optional(direction, bound);
        let mut page: LogPage = session.fetch(&request)?;
        sparse_pages += usize::from(groups && !has_filter && page.entries.len() < SPARSE_ENTRIES);
        if from.is_none() {
            page.entries.reverse();
        }
        for entry in std::mem::take(&mut page.entries) {
            if !groups || !entry.join(&mut found) {
                found.push(entry);
            }
        }
        let Some(next) = page.next.filter(|_| (found.len() as u64) < *limit) else { break page };
        if sparse_pages == SPARSE_PAGES_MAX {
            print_error(&format!(
                "notice: stopped early because these entries are large; use --{direction} {next} to continue"
            ));
            break page;
        }
        bound = Some(next);
    };
    found.sort_unstable_by_key(|entry| entry.slot);
    page.entries = found;
    output.list(&json(&page), &list_columns(output, filter), &page.entries)?;
    if page.entries.iter().any(|entry| entry.truncated) {
        session.note("(large entries are shortened; use d3bctl log show SLOT or --full to see them in full)");
    }
    Ok(())
}

fn select(request: Request, filter: &LogFilter) -> Request {
    let LogFilter { db, account, grep, args, full } = filter;
    let request =
        request.optional("db", db.as_ref()).optional("account", account.as_ref()).optional("text", grep.as_ref());
    request.optional("args", args.then_some("true")).optional("full", full.then_some("true"))
}

pub(super) fn show(slot: u64, session: &Session, output: &mut Output) -> Result<()> {
    let path = ["v1", "log", &slot.to_string()];
    let entry: LogEntryInfo = session.get(&path)?;
    // Fetch the entry's state on each replica, skipping those that do not respond.
    let members = session.cluster()?.replicas;
    let states = parallel_map(FAN_OUT, &members, |member| session.ask::<LogEntryInfo>(member, Request::get(&path)));
    let states = members.iter().zip(states).filter_map(|(member, state)| Some((member.id, state.ok()?)));
    let replicas =
        states.map(|(id, it)| format!("{id} {} at ballot {}{}", it.state, it.ballot, steps(it.steps.as_ref())));
    let replicas: Vec<String> = replicas.collect();
    // Row changes are available only with change data capture.
    // A statement with the conflict resolution FAIL keeps some of its rows.
    let changed = entry.state == "applied" && matches!(entry.outcome.as_deref(), None | Some("ok" | "constraint"));
    let db = entry.db.as_deref().filter(|_| changed);
    let changes = db.map_or(Ok(Vec::new()), |db| watch::at_slot(db, slot, session));
    let changes = changes.unwrap_or_else(|error| {
        session.note(&format!("cannot fetch the changed rows: {error}"));
        Vec::new()
    });
    let is_table = output.format() == Format::Table;
    let (alike_max, changes_max) = if is_table { (ALIKE_MAX, CHANGES_MAX) } else { (usize::MAX, usize::MAX) };

    let details = fields(&entry, columns![address, key, fingerprint]);
    let mut fields = fields(&entry, COLUMNS);
    fields.push(("summary", text(what(&entry, alike_max, usize::MAX))));
    fields.extend(details);
    fields.extend(replicas.iter().map(|replica| ("replica", text(replica))));
    fields.extend(changes.iter().take(changes_max).map(|change| ("changed", text(change))));
    if changes.len() > changes_max {
        fields.push(("changed", text(format!("and {} more rows", changes.len() - changes_max))));
    }
    let mut whole = serde_json::to_value(&entry).unwrap_or_default();
    whole["replicas"] = replicas.into();
    whole["changed"] = changes.into();
    output.object(&json(&whole), fields)
}

/// Formats stage times, such as ": written 08:15:41.002, chosen 08:15:41.003, applied 08:15:41.003".
fn steps(steps: Option<&EntrySteps>) -> String {
    let Some(EntrySteps { written, chosen, applied }) = steps else { return String::new() };
    let steps = [("written", written), ("chosen", chosen), ("applied", applied)];
    // Omit the date, which is shown with the entry.
    let time = |time: &str| time.get(11..23).unwrap_or(time).to_owned();
    let steps = steps.iter().filter_map(|(step, at)| Some(format!("{step} {}", time(at.as_deref()?))));
    let steps = steps.collect::<Vec<_>>().join(", ");
    if steps.is_empty() { steps } else { format!(": {steps}") }
}

pub(super) fn tail(arguments: &LogTail, session: &Session, output: &mut Output) -> Result<()> {
    let LogTail { follow, limit, filter } = arguments;
    // Request at least one entry, because the page also gives the commit slot to follow from.
    let request = select(session.local(&["v1", "log"]), filter).parameter("limit", limit.max(&1));
    let mut page: LogPage = session.fetch(&request)?;
    let skip = page.entries.len().saturating_sub(usize::try_from(*limit).unwrap_or(usize::MAX));
    page.next = page.entries.drain(..skip).next_back().map(|skipped| skipped.slot + 1).or(page.next);
    let columns = &list_columns(output, filter);
    if !follow {
        return output.list(&json(&page), columns, &page.entries);
    }
    let mut listing = Listing::new(output, None, columns);
    let request = select(session.local(&["v1", "log", "follow"]), filter);
    let mut follower = LineFollower::new(session, request, page.commit + 1, None);
    for entry in page.entries.iter().filter(|entry| entry.state == "applied") {
        listing.add(entry)?;
        follower.skip_to(entry.slot + 1);
    }
    while let Some(line) = follower.next(|| listing.flush())? {
        let entry = follow::parse(&line)?;
        listing.add(&entry)?;
        follower.skip_to(entry.slot + 1);
    }
    Ok(())
}

/// Voids an entry after the user confirms the risk.
pub(super) fn void(slot: u64, session: &Session, output: &mut Output) -> Result<()> {
    let (replica, cluster) = session.fetch_pinned::<ClusterInfo>(&session.local(&["v1", "cluster"]))?;
    let entry: LogEntryInfo = replica.get(&["v1", "log", &slot.to_string()])?;
    print_error(&format!("slot {slot}, {}: {}", entry.time, shortened(&what(&entry, ALIKE_MAX, usize::MAX))));
    let unknown =
        cluster.replicas.iter().filter(|replica| replica.stalled != Some(slot) && !replica.failed.contains(&slot));
    let unknown: Vec<String> = unknown.map(|replica| replica.id.to_string()).collect();
    if !unknown.is_empty() {
        print_error(&format!(
            "replica {} may already have applied this entry and reported success to the client. Voiding would \
             undo that write, and the replica would have to be rebuilt",
            unknown.join(", ")
        ));
    }
    confirm(session, &format!("void slot {slot} so that it never takes effect"))?;
    let request = Request::post(&["v1", "admin", "void"]).parameter("slot", slot);
    let Some(response) = session.write(&request.waiting(session.settings.wait(), true))? else { return Ok(()) };
    let (_, body): (MembersChanged, _) = response.json_and_bytes()?;
    output.change(&body, &format!("voided slot {slot}"), vec![("voided", cell(slot))])
}

#[derive(serde::Serialize)]
struct LogStatus {
    replica: u32,
    base: u64,
    applied: u64,
    commit: u64,
    ballot: String,
    leader: Option<u32>,
}

pub(super) fn status(session: &Session, output: &mut Output) -> Result<()> {
    // Both responses must come from the same replica.
    let (replica, page) = session.fetch_pinned::<LogPage>(&session.local(&["v1", "log"]).parameter("limit", "1"))?;
    let ClusterInfo { replica, applied, commit, ballot, leader, .. } = replica.cluster()?;
    let status = LogStatus { replica, base: page.base, applied, commit: commit.max(page.commit), ballot, leader };
    output.object(&json(&status), fields(&status, columns![replica, base, applied, commit, ballot, leader]))
}

#[cfg(test)]
mod tests {
    use super::what;
    use d3b::api::LogEntryInfo;
    use serde_json::json;

    #[test]
    fn collapses_repeated_statements() {
        let entry = LogEntryInfo {
            sql: ["BEGIN", "INSERT", "INSERT", "INSERT", "COMMIT"].map(str::to_owned).to_vec(),
            args: vec![json!([]), json!([1]), json!([2]), json!([3]), json!([])],
            change: Some("upload cat.jpg".to_owned()),
            ..LogEntryInfo::default()
        };
        assert_eq!(what(&entry, 3, 0), "BEGIN []; INSERT [1]; INSERT [2]; INSERT [3]; COMMIT [] + upload cat.jpg");
        let short = "BEGIN []; INSERT [1]; and 2 more with this text; COMMIT [] + upload cat.jpg";
        assert_eq!(what(&entry, 1, 0), short);
    }

    #[test]
    fn shows_counts_of_aggregated_statements() {
        let entry = LogEntryInfo {
            sql: ["CREATE TABLE toys(name)", "INSERT INTO toys"].map(str::to_owned).to_vec(),
            counts: vec![1, 1_200_000],
            statements: Some(1_201_002),
            ..LogEntryInfo::default()
        };
        assert_eq!(what(&entry, 3, 17), "CREATE TABLE toys...; 1,200,000 x INSERT INTO toys; and 1,001 more");
    }
}
