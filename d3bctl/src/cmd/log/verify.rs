//! The `log verify` command: has each replica scan its entire log, then compares the logs.

use std::time::Duration;

use d3b::Code;
use d3b::api::{LogEntryInfo, LogPage, ReplicaInfo, Verified};
use d3b::client::Request;
use d3b::sync::parallel_map;
use serde::Serialize;

use crate::cmd::{FAN_OUT, all_serve};
use crate::error::{Exit, Result};
use crate::output::progress::{self, ProgressBar};
use crate::output::{Column, Output, columns, json};
use crate::session::Session;

/// Entries per request.
const PAGE: u64 = 1_000;

/// Default timeout for a replica to scan its log.
const READ_MAX: Duration = Duration::from_secs(3_600);

/// The result for one replica.
#[derive(Debug, Default, Serialize)]
struct ReplicaLog {
    id: u32,
    /// The first slot in the log.
    base: Option<u64>,
    /// The last slot in the log.
    last: Option<u64>,
    /// The number of entries that match the other replicas.
    compared: u64,
    /// A description of any corruption.
    corruption: Option<String>,
    /// Why the log could not be read.
    problem: Option<String>,
    /// The last slot that the replica has applied.
    #[serde(skip)]
    applied: u64,
}

const COLUMNS: &[Column<ReplicaLog>] = columns![id, base, last, compared, corruption, problem,];

pub(in crate::cmd) fn verify(session: &Session, output: &mut Output) -> Result<()> {
    let cluster = session.cluster()?;
    let progress = progress::waiting(&session.settings, "reading the logs");
    let mut logs = parallel_map(FAN_OUT, &cluster.replicas, |replica| read(replica, session));
    compare(&mut logs, &cluster.replicas, session, &progress)?;
    drop(progress);
    output.list(&json(&logs), COLUMNS, &logs)?;
    let corrupt = logs.iter().filter(|log| log.corruption.is_some()).count();
    if corrupt > 0 {
        let cause = format!("log is corrupt or diverged on {corrupt} replicas");
        return Err(Exit::Integrity.with_hint(cause, "see d3b-recovery(7) to repair a corrupt log"));
    }
    all_serve(cluster.replicas.iter().zip(&logs).filter(|(of, log)| !of.is_reader() && log.problem.is_some()).count())
}

/// Asks a replica to verify the checksum of every log record.
fn read(replica: &ReplicaInfo, session: &Session) -> ReplicaLog {
    let request = Request::post(&["v1", "admin", "verify"]).parameter("log", "true");
    let request = request.waiting(session.settings.wait_or(READ_MAX), false).once();
    let log = ReplicaLog { id: replica.id, ..ReplicaLog::default() };
    match session.member(replica).and_then(|member| member.fetch(&request)) {
        Ok(Verified { applied, log: Some(read), .. }) => {
            let corruption =
                read.corruption.map(|corruption| format!("slot {}: {}", corruption.slot, corruption.problem));
            ReplicaLog { base: Some(read.base), last: Some(read.last), corruption, applied, ..log }
        }
        Ok(_) => ReplicaLog { problem: Some("the replica did not verify its log".to_owned()), ..log },
        Err(error) => ReplicaLog { problem: Some(error.to_string()), ..log },
    }
}

/// Compares the entries that are present in all readable logs.
fn compare(logs: &mut [ReplicaLog], replicas: &[ReplicaInfo], session: &Session, progress: &ProgressBar) -> Result<()> {
    let (mut readable, replicas): (Vec<_>, Vec<_>) =
        logs.iter_mut().zip(replicas).filter(|(log, _)| log.problem.is_none()).unzip();
    let upto = readable.iter().map(|log| log.applied).min().unwrap_or(0);
    let mut next = readable.iter().filter_map(|log| log.base).max().unwrap_or(1).max(1);
    while next <= upto && readable.iter().all(|log| log.corruption.is_none()) {
        progress.set_message(format!("slot {next} of {upto}"));
        let pages = replicas.iter().map(|it| entries(next, &session.member(it)?)).collect::<Result<Vec<_>>>()?;
        if let Some(base) = pages.iter().map(|page| page.base).max().filter(|base| *base > next) {
            // A log was compacted in the meantime.
            next = base;
            continue;
        }
        let shared = pages.iter().map(|page| page.entries.len()).min().unwrap_or(0);
        if shared == 0 {
            let missing = readable.iter_mut().zip(&pages).filter(|(_, page)| page.entries.is_empty());
            missing.for_each(|(log, _)| log.corruption = Some(format!("slot {next}: entry is missing")));
            return Ok(());
        }
        for (index, slot) in (next..=upto).take(shared).enumerate() {
            let entries: Vec<&LogEntryInfo> = pages.iter().map(|page| &page.entries[index]).collect();
            for (log, difference) in readable.iter_mut().zip(differences(slot, &entries)) {
                log.compared += u64::from(difference.is_none());
                log.corruption = log.corruption.take().or(difference);
            }
        }
        next += shared as u64;
    }
    Ok(())
}

/// Fetches a page from one replica. If `from` has been compacted, returns an empty page with the new base.
fn entries(from: u64, session: &Session) -> Result<LogPage> {
    let page = |limit| session.local(&["v1", "log"]).parameter("limit", limit);
    match session.find(&page(PAGE).parameter("from", from).parameter("full", "true"), Code::SlotCompacted)? {
        Some(response) => Ok(response.json()?),
        None => Ok(LogPage { entries: Vec::new(), ..session.fetch(&page(1))? }),
    }
}

/// Returns a description for each replica whose entry differs from the majority's. If there is no majority, all entries
/// are reported.
fn differences(slot: u64, entries: &[&LogEntryInfo]) -> Vec<Option<String>> {
    // Compare outcomes and fingerprints only if every replica has them.
    let known = entries.iter().all(|entry| entry.outcome.is_some() && entry.fingerprint.is_some());
    let contents =
        entries.iter().map(|LogEntryInfo { kind, db, sql, change, time, key, outcome, fingerprint, .. }| {
            (kind, db, sql, change, time, key, known.then_some((outcome, fingerprint)))
        });
    let contents: Vec<_> = contents.collect();
    let check = |(entry, content): (&&LogEntryInfo, _)| {
        if entry.slot != slot {
            return Some(format!("slot {slot}: entry is missing"));
        }
        let equal = contents.iter().filter(|other| *other == content).count();
        (equal <= entries.len() / 2).then(|| format!("slot {slot}: entry differs from other replicas"))
    };
    entries.iter().zip(&contents).map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(slot: u64, sql: &str, fingerprint: &str) -> LogEntryInfo {
        LogEntryInfo {
            slot,
            ballot: format!("{}.1", fingerprint.len()),
            state: "applied".to_owned(),
            kind: "sql".to_owned(),
            db: Some("shop".to_owned()),
            sql: vec![sql.to_owned()],
            time: "2026-01-01T00:00:00.000Z".to_owned(),
            outcome: Some("ok".to_owned()),
            fingerprint: (!fingerprint.is_empty()).then(|| fingerprint.to_owned()),
            ..LogEntryInfo::default()
        }
    }

    #[track_caller]
    fn check(entries: &[(u64, &str, &str)], expected: &[bool]) {
        let entries: Vec<LogEntryInfo> =
            entries.iter().map(|(slot, sql, fingerprint)| entry(*slot, sql, fingerprint)).collect();
        let found = differences(7, &entries.iter().collect::<Vec<_>>());
        assert_eq!(found.iter().map(Option::is_some).collect::<Vec<_>>(), expected, "{found:?}");
    }

    #[test]
    fn reports_entries_that_differ_from_majority() {
        check(&[(7, "a", "1"), (7, "a", "1"), (7, "a", "1")], &[false, false, false]);
        check(&[(7, "a", "1"), (7, "b", "1"), (7, "a", "1")], &[false, true, false]);
        check(&[(7, "a", "1"), (7, "a", "2"), (7, "a", "1")], &[false, true, false]);
        check(&[(8, "a", "1"), (7, "a", "1"), (7, "a", "1")], &[true, false, false]);
        check(&[(7, "a", "1"), (7, "b", "1")], &[true, true]);
        check(&[(7, "a", "1"), (7, "b", "1"), (7, "c", "1")], &[true, true, true]);
    }

    #[test]
    fn ignores_fingerprints_missing_on_a_replica() {
        check(&[(7, "a", ""), (7, "a", "22"), (7, "a", "333")], &[false, false, false]);
    }
}
