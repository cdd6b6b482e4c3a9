//! Resumes imports of several batches.
//!
//! Each batch ends with a statement that returns a [`Checkpoint`], which the server stores under the batch's idempotency
//! key. The key identifies the file and table, the run, and the batch's first row. One lookup finds the latest checkpoint
//! for a file, so no other state is needed.

use d3b::api::RequestOutcome;
use d3b::api::log::{IMPORT_FILE_ID_BYTES, IMPORT_ID_BYTES, IMPORT_KEY};
use d3b::client::{Request, Response};
use d3b::{ApiError, Code, Digest, IdempotencyKey};
use serde::Deserialize;

use crate::cli::Import;
use crate::error::{Exit, Result, rejected, usage};
use crate::session::{Session, print_error};

/// Maximum number of rejected attempts per batch.
const ATTEMPTS_MAX: u32 = 100;

/// The progress of a run.
#[derive(Clone, Copy, Default)]
pub(super) struct Checkpoint {
    /// The index of the next row in the file.
    pub position: u64,
    pub inserted: u64,
    /// The table's row count when the run started.
    pub rows_before: u64,
    pub slot: u64,
}

impl Checkpoint {
    /// Returns the statement that ends a batch of `rows` rows. An empty batch marks the run as finished.
    pub fn sql(&self, rows: u64) -> String {
        let Checkpoint { position, inserted, rows_before, .. } = self;
        format!(
            "SELECT {rows} AS batch_rows, {position} AS position, {inserted} AS inserted, {rows_before} AS rows_before"
        )
    }

    /// Returns the progress after a batch of `rows` rows.
    pub fn after(self, batch: &Applied, rows: u64) -> Checkpoint {
        let inserted = self.inserted + batch.results.iter().map(|result| result.rows_affected).sum::<u64>();
        Checkpoint { position: self.position + rows, inserted, slot: batch.slot, ..self }
    }

    /// Returns the progress after a stored batch, and whether that finished its run. Returns `None` if the result was not
    /// kept, as when the database has been dropped.
    fn stored(request: &RequestOutcome) -> Option<(Checkpoint, bool)> {
        let batch = Applied::deserialize(&request.response).ok()?;
        let [rows, position, inserted, rows_before] = *batch.results.last()?.rows.first()?;
        Some((Checkpoint { position, inserted, rows_before, slot: 0 }.after(&batch, rows), rows == 0))
    }
}

/// The response to a batch.
#[derive(Deserialize)]
pub(super) struct Applied {
    results: Vec<StatementResult>,
    slot: u64,
}

#[derive(Deserialize)]
struct StatementResult {
    rows: Vec<[u64; 4]>,
    rows_affected: u64,
}

pub(super) struct Run {
    /// The key prefix.
    id: String,
    /// What earlier commands have imported.
    pub start: Checkpoint,
}

impl Run {
    /// Returns the run to resume, or else a new one. `content` identifies the file's rows, and `count` is the table's row
    /// count.
    pub fn choose(import: &Import, session: &Session, content: &str, count: u64) -> Result<Run> {
        let Import { db, table, resume, restart, .. } = import;
        let key = session.settings.flags.idempotency_key.as_ref().map(IdempotencyKey::as_str);
        if key.is_some() && *restart {
            return Err(usage("--restart cannot be used with --idempotency-key; use a different key instead"));
        }
        let hash = |text: &str, length| Digest::of(text.as_bytes()).to_string()[..length].to_owned();
        let file = hash(&format!("{content} {:?} {key:?}", table.to_ascii_lowercase()), IMPORT_FILE_ID_BYTES);
        let latest = look_up(&session.read(&["v1", "db", db, "import"]).parameter("file", &file), session)?;
        let latest_key = latest.as_ref().map_or("", |request| &request.key);
        let stored = latest.as_ref().and_then(Checkpoint::stored);
        let start_over = if key.is_some() { "a different --idempotency-key" } else { "--restart" };
        if let Some((start, is_finished)) = stored.filter(|(_, is_finished)| key.is_some() || !is_finished && !restart)
        {
            let expected = start.rows_before + start.inserted;
            if is_finished || count == expected || *resume {
                return Ok(Run { id: latest_key.chars().take(IMPORT_KEY.len() + IMPORT_ID_BYTES).collect(), start });
            }
            if count > 0 || key.is_some() {
                let cause = format!(
                    "an interrupted import of this file left {expected} rows in {table}, but it now has {count}"
                );
                let hint = format!(
                    "use d3bctl import --resume if the imported rows are still there, or {start_over} to import every row"
                );
                return Err(Exit::Conflict.with_hint(cause, &hint));
            }
            print_error("note: the rows of an interrupted import are gone, so the import starts over");
        } else if count > 0 && !restart && latest.as_ref().is_some_and(is_erased) {
            let cause = format!(
                "{table} may already have rows of this file, but that import's progress was removed, \
                 by VACUUM ERASE or by the quota's limit on stored results"
            );
            let hint = format!("check the table; to import every row, use {start_over}, perhaps with --skip-existing");
            return Err(Exit::Timeout.with_hint(cause, &hint));
        } else if *resume && key.is_none() {
            let cause = "no import of this file was interrupted in the last 24 hours";
            return Err(Exit::NotFound.with_hint(cause, "omit --resume to import every row"));
        }
        // A rerun derives the same ID while the first batch is still in flight, and so cannot repeat it.
        let id = format!("{IMPORT_KEY}{file}{}", hash(latest_key, IMPORT_ID_BYTES - IMPORT_FILE_ID_BYTES));
        Ok(Run { id, start: Checkpoint { rows_before: count, ..Checkpoint::default() } })
    }

    /// Returns the key for the batch that starts at row `position`, or `None` if that has been applied. Reusing a rejected
    /// write's key would return the old error, so each attempt has its own.
    pub fn key(&self, position: u64, db: &str, session: &Session) -> Result<Option<IdempotencyKey>> {
        for attempt in 0..ATTEMPTS_MAX {
            let key = format!("{}-{position}-{attempt}", self.id);
            match look_up(&session.read(&["v1", "db", db, "requests", &key]), session)? {
                None => return IdempotencyKey::new(key).map(Some).map_err(usage),
                Some(earlier) if earlier.outcome == "ok" => return Ok(None),
                Some(_) => {}
            }
        }
        Err(rejected(format!("a batch was rejected {ATTEMPTS_MAX} times; use a different --idempotency-key")))
    }
}

fn is_erased(request: &RequestOutcome) -> bool {
    ApiError::from_json(request.response.to_string().as_bytes()).is_some_and(|error| error.code == Code::KeyExpired)
}

fn look_up(request: &Request, session: &Session) -> Result<Option<RequestOutcome>> {
    Ok(session.find(request, Code::NotFound)?.map(Response::json).transpose()?)
}
