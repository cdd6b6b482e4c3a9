//! Tracks imports of several batches through their idempotency keys, so that no other state is needed to resume one.
//!
//! A run is identified by the file, the table, the hour in which it started, and its number within that hour. Keys
//! expire, so numbering all runs consecutively would leave gaps that hide later runs. A batch's key contains the run and
//! the index of its first row. Each batch's result records its number of rows, and the first also records the table's
//! row count. A final write marks the run as finished.

use d3b::api::RequestOutcome;
use d3b::api::log::{IMPORT_ID_BYTES, IMPORT_KEY};
use d3b::{Code, Digest, IdempotencyKey};
use serde::{Deserialize, Serialize};

use crate::cli::Import;
use crate::error::{Exit, Result, rejected, usage};
use crate::session::{Session, print_error};

/// How long the server retains idempotency keys.
const KEY_HOURS: u64 = 24;
const HOUR_MS: u64 = 3_600_000;
const RUNS_PER_HOUR_MAX: u32 = 10_000;
/// Maximum number of rejected attempts per batch.
const ATTEMPTS_MAX: u32 = 100;
/// The position of the write that marks a run as finished.
pub(super) const END: &str = "end";

/// The result of an import.
#[derive(Default, Serialize)]
pub(super) struct Imported {
    pub(super) rows: u64,
    /// How many of `rows` were imported by an earlier run.
    pub(super) earlier: u64,
    /// Rows that `--skip-existing` skipped. Not included in `rows`.
    pub(super) skipped: u64,
    pub(super) slot: u64,
}

impl Imported {
    /// Adds a batch of `rows` rows.
    pub(super) fn add(&mut self, batch: &Applied, rows: u64, import: &Import) {
        let skipped = if import.skip_existing { rows.saturating_sub(batch.inserted()) } else { 0 };
        self.skipped += skipped;
        self.rows += rows - skipped;
        self.slot = batch.slot;
    }

    /// Returns the index of the next row in the file.
    pub(super) fn position(&self) -> u64 {
        self.rows + self.skipped
    }
}

/// The response to a batch.
#[derive(Deserialize)]
pub(super) struct Applied {
    results: Vec<StatementResult>,
    slot: u64,
}

impl Applied {
    fn inserted(&self) -> u64 {
        self.results.iter().map(|result| result.rows_affected).sum()
    }
}

#[derive(Deserialize)]
struct StatementResult {
    rows: Vec<Vec<u64>>,
    rows_affected: u64,
}

pub(super) enum Step {
    Done(Applied),
    Pending(IdempotencyKey),
}

pub(super) struct Run<'a> {
    import: &'a Import,
    session: &'a Session,
    /// The key prefix.
    id: String,
}

impl<'a> Run<'a> {
    /// Returns the run to resume and its progress, or else a new run. `content` identifies the file's rows, and `count`
    /// is the table's row count.
    pub(super) fn choose(
        import: &'a Import,
        session: &'a Session,
        content: &str,
        count: u64,
    ) -> Result<(Run<'a>, Imported)> {
        let named = |name: String| {
            let digest = Digest::of(format!("{content} {:?} {name}", import.table.to_ascii_lowercase()).as_bytes());
            Run { import, session, id: format!("{IMPORT_KEY}{}", &digest.to_string()[..IMPORT_ID_BYTES]) }
        };
        if let Some(key) = &session.settings.key {
            if import.restart {
                return Err(usage("--restart cannot be used with --idempotency-key; use a different key instead"));
            }
            let run = named(format!("key {}", key.as_str()));
            let (imported, expected) = run.progress()?;
            if imported.position() > 0 && !run.is_done(END)? {
                run.check_count(count, expected)?;
            }
            return Ok((run, imported));
        }
        let numbered = |hour: u64, number: u32| named(format!("run {hour} {number}"));
        let runs_in = |hour: u64| {
            for number in 0..RUNS_PER_HOUR_MAX {
                if !numbered(hour, number).is_done("0")? {
                    return Ok(number);
                }
            }
            Err(rejected(format!(
                "this file was imported {RUNS_PER_HOUR_MAX} times in an hour; pass --idempotency-key"
            )))
        };
        let now = d3b::time::now_ms() / HOUR_MS;
        let next = runs_in(now)?;
        for hour in (now.saturating_sub(KEY_HOURS)..=now).rev() {
            let runs = if hour == now { next } else { runs_in(hour)? };
            let Some(latest) = runs.checked_sub(1).map(|number| numbered(hour, number)) else { continue };
            if import.restart || latest.is_done(END)? {
                break;
            }
            let (imported, expected) = latest.progress()?;
            if count == 0 && expected > 0 && !import.resume {
                print_error("note: the rows of an interrupted import are gone, so the import starts over");
                break;
            }
            latest.check_count(count, expected)?;
            return Ok((latest, imported));
        }
        if import.resume {
            let cause = format!("no import of this file was interrupted in the last {KEY_HOURS} hours");
            return Err(Exit::NotFound.with_hint(cause, "omit --resume to import every row"));
        }
        Ok((numbered(now, next), Imported::default()))
    }

    /// Returns what the run has imported, and the row count that the table has if nothing else has changed it.
    fn progress(&self) -> Result<(Imported, u64)> {
        let mut imported = Imported::default();
        let mut expected = 0;
        while let Step::Done(batch) = self.step(&imported.position().to_string())? {
            // Only the last statement returns a row.
            let summary = batch.results.last().and_then(|result| result.rows.first());
            let Some(&[rows @ 1..=u64::MAX, rows_before]) = summary.map(Vec::as_slice) else {
                return Err(rejected(format!("the idempotency keys {}-* were used for another write", self.id)));
            };
            expected += rows_before + batch.inserted();
            imported.add(&batch, rows, self.import);
        }
        Ok((Imported { earlier: imported.rows, ..imported }, expected))
    }

    /// Refuses to skip rows that may no longer be in the table.
    fn check_count(&self, count: u64, expected: u64) -> Result<()> {
        if count == expected || self.import.resume {
            return Ok(());
        }
        let table = &self.import.table;
        let cause =
            format!("an interrupted import of this file left {expected} rows in {table}, but it now has {count}");
        let hint = "use d3bctl import --resume if the imported rows are still there, or --restart to import every row";
        Err(Exit::Conflict.with_hint(cause, hint))
    }

    fn is_done(&self, position: &str) -> Result<bool> {
        Ok(matches!(self.step(position)?, Step::Done(_)))
    }

    /// Looks up the write at `position`: a row index or [`END`]. Reusing a rejected write's key would return the old
    /// error, so each attempt has its own.
    pub(super) fn step(&self, position: &str) -> Result<Step> {
        for attempt in 0..ATTEMPTS_MAX {
            let key = format!("{}-{position}-{attempt}", self.id);
            match self.session.send(&self.session.read(&["v1", "db", &self.import.db, "requests", &key])) {
                Ok(response) => {
                    let earlier: RequestOutcome = response.json()?;
                    if earlier.outcome == "ok" {
                        let unreadable = |error| rejected(format!("cannot read the stored result of {key}: {error}"));
                        return serde_json::from_value(earlier.answer).map(Step::Done).map_err(unreadable);
                    }
                }
                Err(error) if error.is(Code::NotFound) => {
                    return Ok(Step::Pending(IdempotencyKey::new(key).map_err(usage)?));
                }
                Err(error) => return Err(error),
            }
        }
        Err(rejected(format!("a batch was rejected {ATTEMPTS_MAX} times; use a different --idempotency-key")))
    }
}
