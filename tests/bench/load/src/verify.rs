//! Compares a run's acknowledged writes with a replica's contents.

use std::collections::{BTreeMap, BTreeSet};

use d3b::Digest;
use d3b::api::MediaInfo;

use super::d3b::{content, given_id, stored_id};
use super::ledger::{Ledger, Number, Tally};

/// Selects each client and the [`Tally`] of its rows.
pub const ENTRIES: &str =
    "SELECT client, count(*), sum(number), sum(number * number % 1000003) FROM entries GROUP BY client";
/// Returns the number of rows in `things`, and the [`Tally`] of their updates.
pub const THINGS: &str = "SELECT count(*), coalesce(sum(changes), 0), coalesce(sum(changes * id), 0), \
    coalesce(sum(changes * (id * id % 1000003)), 0) FROM things";
/// Maximum number of files whose digests are checked. Beyond that, digests are sampled. All sizes are checked.
const DIGESTS_MAX: usize = 1_000;

/// A database's contents before the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InitialContents {
    /// The number of rows in `things`.
    pub rows: u64,
    /// The number of media files.
    pub files: u64,
    /// The size of each media file, in bytes.
    pub media_size: usize,
}

/// A database's contents on one replica.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FoundContents {
    /// Inserted rows, per client.
    pub inserted: BTreeMap<u64, Tally>,
    /// Occurrence counts of the rows with an unknown outcome that are present.
    pub present: BTreeMap<Number, u64>,
    /// The number of rows in `things`.
    pub rows: u64,
    /// Updates applied to `things`.
    pub updated: Tally,
    pub media: Vec<MediaInfo>,
}

/// Builds a query that returns the client, number and occurrence count of each given row that is present.
pub fn present_query(rows: &[Number]) -> String {
    let rows: Vec<String> = rows.iter().map(|(client, number)| format!("({client},{number})")).collect();
    format!(
        "SELECT client, number, count(*) FROM entries WHERE (client, number) IN (VALUES {}) GROUP BY client, number",
        rows.join(",")
    )
}

/// Returns a description of each difference between the expected and actual contents.
pub fn compare(given: InitialContents, ledger: &Ledger, found: &FoundContents) -> Vec<String> {
    let mut mismatches = Vec::new();
    inserted(ledger, found, &mut mismatches);
    updated(given, ledger, found, &mut mismatches);
    media(given, ledger, found, &mut mismatches);
    mismatches
}

/// Acknowledged rows must appear exactly once, rows with an unknown outcome at most once, and other rows never.
fn inserted(ledger: &Ledger, found: &FoundContents, mismatches: &mut Vec<String>) {
    let mut expected = ledger.inserted.clone();
    for ((client, number), times) in &found.present {
        if *times > 1 {
            mismatches.push(format!("client {client}: row {number} appears {times} times"));
        }
        expected.entry(*client).or_default().add(*number);
    }
    for (client, rows) in &ledger.inserted_unknown {
        let actual = rows.clone().filter(|number| found.present.contains_key(&(*client, *number))).count() as u64;
        if actual > 0 && actual < rows.end - rows.start {
            let all = rows.end - rows.start;
            mismatches.push(format!("client {client}: partial batch, found {actual} of {all} rows"));
        }
    }
    let clients: BTreeSet<u64> = expected.keys().chain(found.inserted.keys()).copied().collect();
    for client in clients {
        let expected = expected.get(&client).copied().unwrap_or_default();
        let actual = found.inserted.get(&client).copied().unwrap_or_default();
        if expected.count != actual.count {
            mismatches.push(format!("client {client}: expected {} rows, found {}", expected.count, actual.count));
        } else if expected != actual {
            mismatches.push(format!("client {client}: rows differ from those acknowledged"));
        }
    }
}

/// Each acknowledged update must have taken effect once.
fn updated(given: InitialContents, ledger: &Ledger, found: &FoundContents, mismatches: &mut Vec<String>) {
    if found.rows != given.rows {
        mismatches.push(format!("expected {} rows to update, found {}", given.rows, found.rows));
    }
    let least = ledger.updated.count;
    let most = ledger.updated.count + ledger.updated_unknown;
    if !(least..=most).contains(&found.updated.count) {
        let unknown = ledger.updated_unknown;
        let actual = found.updated.count;
        mismatches.push(format!("{least} updates were acknowledged ({unknown} unknown), but {actual} took effect"));
    } else if ledger.updated_unknown == 0 && found.updated != ledger.updated {
        mismatches.push("the updated rows differ from those acknowledged".to_owned());
    }
}

/// Acknowledged files must be present with the right size and digest. Files with an unknown outcome may be present, but
/// no others.
fn media(given: InitialContents, ledger: &Ledger, found: &FoundContents, mismatches: &mut Vec<String>) {
    let actual: BTreeMap<&str, &MediaInfo> = found.media.iter().map(|file| (file.file_id.as_str(), file)).collect();
    let ids = ledger.media.acknowledged.iter().map(|(client, number)| stored_id(*client, *number));
    let wanted: BTreeSet<String> = (0..given.files).map(given_id).chain(ids).collect();
    let unknown: BTreeSet<String> =
        ledger.media.unknown.iter().map(|(client, number)| stored_id(*client, *number)).collect();
    let missing = wanted.iter().filter(|id| !actual.contains_key(id.as_str())).count();
    if missing > 0 {
        mismatches.push(format!("{missing} of {} files are missing", wanted.len()));
    }
    let unexpected = actual.keys().filter(|id| !wanted.contains(**id) && !unknown.contains(**id)).count();
    if unexpected > 0 {
        mismatches.push(format!("found {unexpected} files that were never uploaded"));
    }
    let step = actual.len().div_ceil(DIGESTS_MAX).max(1);
    let corrupt = actual.values().enumerate().filter(|(at, file)| {
        let size = given.media_size.max(file.file_id.len() + 1);
        file.size != size as u64
            || (at % step == 0 && Digest::of(&content(&file.file_id, given.media_size)).to_string() != file.sha256)
    });
    let corrupt = corrupt.count();
    if corrupt > 0 {
        mismatches.push(format!("{corrupt} files differ from what was uploaded"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIVEN: InitialContents = InitialContents { rows: 10, files: 1, media_size: 30 };

    fn tally(numbers: impl IntoIterator<Item = u64>) -> Tally {
        let mut tally = Tally::default();
        numbers.into_iter().for_each(|number| tally.add(number));
        tally
    }

    fn file(id: &str) -> MediaInfo {
        let bytes = content(id, GIVEN.media_size);
        let size = bytes.len() as u64;
        let sha256 = Digest::of(&bytes).to_string();
        MediaInfo { file_id: id.to_owned(), size, sha256, r#type: String::new(), slot: 1 }
    }

    /// Two clients, with unknown outcomes for two single rows and one batch of three.
    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.inserted.insert(0, tally(0..100));
        ledger.inserted.insert(1, tally((0..50).chain(52..60)));
        ledger.inserted_unknown = vec![(1, 50..51), (1, 51..52), (1, 60..63)];
        ledger.updated = tally([3, 3, 7]);
        ledger.media.acknowledged = vec![(0, 0), (0, 2)];
        ledger.media.unknown = vec![(0, 1)];
        ledger
    }

    fn found() -> FoundContents {
        FoundContents {
            inserted: [(0, tally(0..100)), (1, tally((0..51).chain(52..60)))].into(),
            present: [((1, 50), 1)].into(),
            rows: 10,
            updated: tally([3, 3, 7]),
            media: vec![file("given-0"), file("0-0"), file("0-2")],
        }
    }

    #[track_caller]
    fn check<R>(change: impl FnOnce(&mut Ledger, &mut FoundContents) -> R, mismatch: &str) {
        let mut ledger = ledger();
        let mut found = found();
        change(&mut ledger, &mut found);
        let mismatches = compare(GIVEN, &ledger, &found);
        if mismatch.is_empty() {
            assert!(mismatches.is_empty(), "{mismatches:?}");
        } else {
            assert!(mismatches.iter().any(|it| it.contains(mismatch)), "{mismatch:?} is not in {mismatches:?}");
        }
    }

    #[test]
    fn accepts_correct_contents() {
        check(|_, _| (), "");
        check(|_, found| found.media.push(file("0-1")), "");
        check(|ledger, _| ledger.updated_unknown = 1, "");
        check(
            |_, found| {
                found.present.extend([((1, 60), 1), ((1, 61), 1), ((1, 62), 1)]);
                found.inserted.insert(1, tally((0..51).chain(52..63)));
            },
            "",
        );
    }

    #[test]
    fn detects_lost_write() {
        check(|_, found| found.inserted.insert(0, tally(0..99)), "expected 100 rows, found 99");
        check(|_, found| found.inserted.remove(&0), "expected 100 rows, found 0");
        check(|_, found| found.updated = tally([3, 7]), "3 updates were acknowledged (0 unknown), but 2 took effect");
        check(|_, found| found.media.pop(), "1 of 3 files are missing");
        check(|_, found| found.rows = 9, "expected 10 rows to update, found 9");
    }

    #[test]
    fn detects_duplicate_and_phantom_writes() {
        check(|_, found| found.inserted.get_mut(&0).unwrap().add(7), "expected 100 rows, found 101");
        check(|_, found| found.inserted.insert(2, tally([0])), "client 2: expected 0 rows");
        check(|_, found| found.present.insert((1, 50), 2), "row 50 appears 2 times");
        check(|_, found| found.updated.add(3), "but 4 took effect");
        check(|_, found| found.media.push(file("9-9")), "1 files that were never uploaded");
    }

    #[test]
    fn detects_wrong_rows_with_right_count() {
        // The count and sum match, but the sum of squares does not.
        let numbers = (0..100).filter(|number| ![10, 14].contains(number)).chain([12, 12]);
        check(|_, found| found.inserted.insert(0, tally(numbers)), "client 0: rows differ from those acknowledged");
        check(|_, found| found.updated = tally([3, 3, 8]), "the updated rows differ");
        check(|_, found| found.media[1].sha256 = "00".repeat(32), "1 files differ from what was uploaded");
        check(|_, found| found.media[1].size += 1, "1 files differ from what was uploaded");
    }

    #[test]
    fn detects_partial_batch() {
        check(|_, found| found.present.insert((1, 61), 1), "found 1 of 3 rows");
    }
}
