//! Verifies after a run that every replica holds exactly the acknowledged writes, as of one slot.

use d3b::api::{DatabaseInfo, MediaInfo, MediaList};
use d3b::client::{Request, Response};
use d3bctl::error::Result;
use d3bctl::output::progress;
use d3bctl::session::Session;
use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Serialize};
use serde_json::{Value, json};

use super::STEP_WAIT;
use crate::d3b::{Spec, content};
use crate::ledger::Number;
use crate::mix::OperationKind;
use crate::verify::{ENTRIES, FoundContents, InitialContents, THINGS, compare, present_query};
use crate::{Ledger, Tally, tpcb};

/// Maximum rows with an unknown outcome per query.
const NAMED_MAX: usize = 200;
/// Page size for listing media files.
const PAGE: usize = 10_000;
/// Number of files per database to download and compare.
const FETCHED_MAX: usize = 16;
/// Maximum mismatches reported per replica.
const PROBLEMS_MAX: usize = 10;

#[derive(Debug, Serialize)]
pub(super) struct ReplicaReport {
    pub id: u32,
    pub endpoint: Option<String>,
    /// Why the replica could not be verified.
    pub error: Option<String>,
    /// The fingerprint of each database.
    #[serde(skip)]
    pub fingerprints: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Verification {
    /// The slot at which the replicas were compared.
    pub slot: u64,
    /// The number of acknowledged rows in all databases.
    pub rows: u64,
    /// The number of acknowledged updates.
    pub changes: u64,
    /// The number of acknowledged media files.
    pub files: u64,
    /// The number of acknowledged TPC-B transactions.
    pub transactions: u64,
    pub replicas: Vec<ReplicaReport>,
    /// Differences between replicas, or from the acknowledged writes. Normally empty.
    pub problems: Vec<String>,
}

impl Verification {
    /// The number of replicas that could not be verified.
    pub(super) fn unchecked(&self) -> usize {
        self.replicas.iter().filter(|replica| replica.error.is_some()).count()
    }
}

pub(super) fn verify(spec: &Spec, ledgers: &[Ledger], session: &Session) -> Result<Verification> {
    let progress = progress::waiting(&session.settings, "verifying");
    let slot = current_slot(&spec.databases[0], session)?;
    let mut problems: Vec<String> = Vec::new();
    let mut replicas = Vec::new();
    for replica in &session.cluster()?.replicas {
        progress.set_message(format!("verifying replica {}", replica.id));
        let member = session.member(replica);
        let endpoint = member.as_ref().ok().map(|member| member.client.endpoints()[0].to_string());
        let mut report = ReplicaReport { id: replica.id, endpoint, error: None, fingerprints: Vec::new() };
        match member.and_then(|member| ReplicaAt { slot, session: &member }.verify(spec, ledgers)) {
            Ok((fingerprints, found)) => {
                let all = found.len();
                let shown = found.into_iter().take(PROBLEMS_MAX);
                problems.extend(shown.map(|mismatch| format!("replica {}: {mismatch}", replica.id)));
                if all > PROBLEMS_MAX {
                    problems.push(format!("replica {}: and {} more", replica.id, all - PROBLEMS_MAX));
                }
                report.fingerprints = fingerprints;
            }
            Err(error) => report.error = Some(error.to_string()),
        }
        replicas.push(report);
    }
    problems.extend(fingerprint_mismatches(spec, &replicas));
    let rows = ledgers.iter().flat_map(|ledger| ledger.inserted.values()).map(|tally| tally.count).sum();
    let changes = ledgers.iter().map(|ledger| ledger.updated.count).sum();
    let files = ledgers.iter().map(|ledger| ledger.media.acknowledged.len() as u64).sum();
    let transactions = ledgers.iter().map(|ledger| ledger.committed.count).sum();
    Ok(Verification { slot, rows, changes, files, transactions, replicas, problems })
}

/// Reports each database whose fingerprint differs between replicas.
fn fingerprint_mismatches(spec: &Spec, replicas: &[ReplicaReport]) -> Vec<String> {
    let checked: Vec<&ReplicaReport> = replicas.iter().filter(|replica| replica.error.is_none()).collect();
    let [first, others @ ..] = checked.as_slice() else { return Vec::new() };
    let differ = |(at, db): (usize, &String)| {
        let other = others.iter().find(|other| other.fingerprints[at] != first.fingerprints[at])?;
        Some(format!("the fingerprints of {db} differ between replicas {} and {}", first.id, other.id))
    };
    spec.databases.iter().enumerate().filter_map(differ).collect()
}

fn query(db: &str, sql: &str) -> Request {
    Request::post(&["v1", "db", db, "query"]).json(&json!({ "sql": sql }))
}

/// Returns the slot of a linearizable read, which is at or after every acknowledged write.
pub(super) fn current_slot(db: &str, session: &Session) -> Result<u64> {
    let wait = session.settings.wait().max(STEP_WAIT);
    let response = session.send(&query(db, "SELECT 1").waiting(wait, true))?;
    Ok(response.number("d3b-slot").ok_or_else(|| response.malformed("missing D3b-Slot header"))?)
}

/// Reads from one replica once it has applied `slot`.
pub(super) struct ReplicaAt<'a> {
    pub slot: u64,
    /// A session for this replica only.
    pub session: &'a Session,
}

impl ReplicaAt<'_> {
    fn send(&self, request: Request) -> Result<Response> {
        let wait = self.session.settings.wait().max(STEP_WAIT);
        let request = request.parameter("level", "at-least").parameter("slot", self.slot);
        self.session.send(&request.waiting(wait, true).once())
    }

    /// Waits until the replica has applied the slot.
    pub(super) fn catch_up(&self, db: &str) -> Result<()> {
        self.send(query(db, "SELECT 1")).map(|_| ())
    }

    /// Returns the database fingerprints and any mismatches.
    fn verify(&self, spec: &Spec, ledgers: &[Ledger]) -> Result<(Vec<String>, Vec<String>)> {
        let given = InitialContents { rows: spec.rows, files: spec.files, media_size: spec.media_size };
        let mut fingerprints = Vec::new();
        let mut problems = Vec::new();
        for (db, ledger) in spec.databases.iter().zip(ledgers) {
            let found = self.found(db, ledger)?;
            problems.extend(compare(given, ledger, &found).into_iter().map(|mismatch| format!("{db}: {mismatch}")));
            problems.extend(self.compare_contents(db, &found.media, spec.media_size)?);
            if spec.mix.has(OperationKind::Tpcb) {
                let mismatches =
                    self.rows(db, &tpcb::audit_query())?.into_iter().flat_map(|row| tpcb::audit(ledger, row));
                problems.extend(mismatches.map(|mismatch| format!("{db}: {mismatch}")));
            }
            let info: DatabaseInfo = self.send(Request::get(&["v1", "db", db]))?.json()?;
            fingerprints.push(info.fingerprint);
        }
        Ok((fingerprints, problems))
    }

    fn found(&self, db: &str, ledger: &Ledger) -> Result<FoundContents> {
        let mut found = FoundContents::default();
        for [client, count, sum, squares] in self.rows(db, ENTRIES)? {
            found.inserted.insert(client, Tally { count, sum, squares });
        }
        for [rows, count, sum, squares] in self.rows(db, THINGS)? {
            found.rows = rows;
            found.updated = Tally { count, sum, squares };
        }
        let unknown = ledger.inserted_unknown.iter();
        let unknown: Vec<Number> =
            unknown.flat_map(|(client, numbers)| numbers.clone().map(|number| (*client, number))).collect();
        for rows in unknown.chunks(NAMED_MAX) {
            for [client, number, times] in self.rows(db, &present_query(rows))? {
                found.present.insert((client, number), times);
            }
        }
        found.media = self.media(db)?;
        Ok(found)
    }

    /// Runs a query that returns only integers.
    fn rows<const N: usize>(&self, db: &str, sql: &str) -> Result<Vec<[u64; N]>>
    where
        [u64; N]: DeserializeOwned,
    {
        let response = self.send(query(db, sql))?;
        let malformed = response.malformed("expected rows of integers");
        Ok(Vec::deserialize(&response.json::<Value>()?["rows"]).map_err(|_| malformed)?)
    }

    /// Lists all media files.
    fn media(&self, db: &str) -> Result<Vec<MediaInfo>> {
        let mut files = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let request = Request::get(&["v1", "db", db, "media"]).parameter("limit", PAGE);
            let page: MediaList = self.send(request.optional("after", after))?.json()?;
            files.extend(page.media);
            let Some(next) = page.next else { return Ok(files) };
            after = Some(next);
        }
    }

    /// Downloads a sample of the files and reports each one with wrong content.
    fn compare_contents(&self, db: &str, files: &[MediaInfo], size: usize) -> Result<Vec<String>> {
        let mut problems = Vec::new();
        let step = files.len().div_ceil(FETCHED_MAX).max(1);
        for file in files.iter().step_by(step) {
            let bytes = self.send(Request::get(&["v1", "db", db, "media", &file.file_id]))?.read_all()?;
            if bytes != content(&file.file_id, size) {
                problems.push(format!("{db}: file {} differs from what was uploaded", file.file_id));
            }
        }
        Ok(problems)
    }
}
