//! Scrubbing: reads a whole database to verify that the disk still returns what was written.
//!
//! SQLite detects structural corruption, but not a changed value in a row. Scrubbing therefore also computes a digest
//! of all rows, which must match on every replica at the same slot.
//!
//! SQLite also reports inconsistencies that users can cause, such as a full-text index that is out of sync with its
//! table. Those are only warnings: the digest determines whether the disk is at fault.

pub(crate) mod compare;
pub(crate) mod detached;
pub mod release;

use std::sync::Arc;
use std::time::Duration;

use d3b::{DatabaseId, Slot};
use d3b_sqlite::connection::has_moved;
use d3b_sqlite::error::{OperationError, has_code};
use d3b_sqlite::{checksum, metered, records};
use rusqlite::{Connection, ErrorCode};

use self::detached::{Detached, Ended};
use crate::database::fingerprint::Fingerprint;
use crate::database::storage::integrity::{self, Cause, IntegrityWarnings};
use crate::error::{CorruptionKind, DatabaseError};
use crate::image::DatabaseImage;
use crate::image::digest::digest;
use crate::reader::{CatalogueReader, CommitProgress, PinnedSnapshot, Pool, STEPS_PER_CALL};

/// Error limit for `PRAGMA quick_check`.
const FINDINGS_MAX: usize = 100;

/// How long the check of a schema may make no progress.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The CPU time for the check of a schema: this much, and a second for each MiB of the file.
const CHECK_TIME_MIN: Duration = Duration::from_secs(10);

/// Rate limiter for scrubbing.
pub trait ScrubPace: Send + Sync {
    /// Called after another `bytes` have been read. May block; returning `false` cancels the scrub.
    fn read(&self, bytes: u64) -> bool;
}

/// The result of scrubbing a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scrubbed {
    /// All rows are readable.
    Intact {
        /// The database's last applied slot.
        slot: Slot,
        /// The database's fingerprint after that slot.
        chain: Fingerprint,
        /// A digest of the schema and all rows. Of d3b's internal tables, only the media table is included.
        digest: [u8; 16],
    },
    /// The file structure is corrupt or a row is unreadable. Another replica may have an
    /// intact copy.
    Corrupt {
        /// The database's last applied slot, if readable.
        slot: Slot,
        reason: String,
    },
    /// The database was dropped or is temporarily unreadable, or the scrub was cancelled.
    Skipped(String),
}

/// What a scrub has seen besides its verdict.
#[derive(Default)]
struct Observations {
    finding: Option<(Cause, String)>,
    is_replaced: bool,
}

/// Verifies whole databases, and reads what replicas compare.
pub struct Scrubber {
    pub(crate) pool: Arc<Pool>,
    pub(crate) catalogue: Arc<CatalogueReader>,
    pub(crate) progress: Arc<CommitProgress>,
    pub(crate) warnings: Arc<IntegrityWarnings>,
    pub(crate) detached: Detached,
}

impl Scrubber {
    /// Scrubs a consistent snapshot of a database. Uses a new connection, because cached pages would hide the state of
    /// the disk. SQLite cannot restart the database's WAL during the scrub.
    #[must_use]
    pub fn scrub(&self, id: DatabaseId, pace: &Arc<dyn ScrubPace>) -> Scrubbed {
        if self.pool.fenced(id).is_some() {
            return Scrubbed::Skipped("it is out of service".to_owned());
        }
        // Replicas can only compare digests at the same slot. If the database is busy, its older state is still
        // checked.
        self.catalogue.wait_committed(id, self.progress.reported());
        let image = DatabaseImage::open(&self.pool.watermarks, id);
        if !self.pool.watermarks.path(id).exists() {
            return Scrubbed::Skipped("it was dropped".to_owned());
        }
        self.scrub_image(id, image, pace)
    }

    /// Scrubs the state that a comparison has pinned.
    #[must_use]
    pub fn scrub_pinned(&self, pinned: PinnedSnapshot, pace: &Arc<dyn ScrubPace>) -> Scrubbed {
        self.scrub_image(pinned.database, Ok(pinned.image), pace)
    }

    fn scrub_image(
        &self,
        id: DatabaseId,
        image: Result<DatabaseImage, DatabaseError>,
        pace: &Arc<dyn ScrubPace>,
    ) -> Scrubbed {
        let slot = image.as_ref().map_or(Slot::ZERO, DatabaseImage::slot);
        let mut seen = Observations::default();
        let checks_schema = self.detached.is_available();
        let verified = image.and_then(|mut image| {
            let verified = verify(&mut image, pace, &mut seen.finding);
            seen.is_replaced = has_moved(&image.connection);
            if verified.is_ok() && checks_schema {
                self.check_detached(id, image.connection, &**pace, &mut seen)?;
            }
            verified
        });
        let Observations { mut finding, is_replaced } = seen;
        let scrubbed = match verified {
            Ok(intact) => intact,
            // The engine fences a regressed database without waiting for the driver's verdict.
            Err(DatabaseError::Corrupt(corruption)) if corruption.kind != CorruptionKind::Regressed => {
                let reason = integrity::shorten(&corruption.reason);
                finding =
                    finding.filter(|(cause, _)| *cause >= Cause::Index).or(Some((Cause::Structure, reason.clone())));
                Scrubbed::Corrupt { slot, reason }
            }
            Err(error) => return Scrubbed::Skipped(error.to_string()),
        };
        if is_replaced || self.pool.distrusted(id).is_some() {
            return Scrubbed::Skipped("it was fenced or replaced during the scrub".to_owned());
        }
        if finding.is_none() && !checks_schema {
            return scrubbed;
        }
        // The name comes from the catalogue. If that is unreadable, the next round retries.
        let name = finding.as_ref().and_then(|_| self.catalogue.name_of(id)).map(|name| name.to_string());
        self.warnings.set(id, name.zip(finding.map(|(cause, reason)| integrity::describe(cause, &reason))));
        scrubbed
    }

    /// Runs [`check_schema`]. The stored bytes are intact, so whatever it finds is only a warning.
    fn check_detached(
        &self,
        id: DatabaseId,
        mut connection: Connection,
        pace: &dyn ScrubPace,
        seen: &mut Observations,
    ) -> Result<(), DatabaseError> {
        let time_max = CHECK_TIME_MIN + Duration::from_secs(metered::database_bytes(&connection)? >> 20);
        let check = move || (check_schema(&mut connection), has_moved(&connection));
        match self.detached.run(pace, time_max, STALL_MAX, check)? {
            Ended::InTime((found, is_replaced)) => {
                *seen = Observations { finding: found?, is_replaced };
                return Ok(());
            }
            Ended::Late((_, is_replaced)) => seen.is_replaced = is_replaced,
            Ended::Abandoned => tracing::warn!(database = %id, "abandoned a check of rows that makes no progress"),
        }
        let reason = "the rows cannot be checked against the schema: it needs too much memory or time";
        seen.finding = Some((Cause::Unchecked, reason.to_owned()));
        Ok(())
    }
}

/// Reads every page and row. `finding` receives what the page check has found.
fn verify(
    image: &mut DatabaseImage,
    pace: &Arc<dyn ScrubPace>,
    finding: &mut Option<(Cause, String)>,
) -> Result<Scrubbed, DatabaseError> {
    let DatabaseImage { state, connection, .. } = image;
    let handler_pace = Arc::clone(pace);
    connection.progress_handler(STEPS_PER_CALL, Some(move || !handler_pace.read(0)))?;
    // Unlike a copy, a scrub reports a wrong number of index entries: the digest would not show it, and a peer can repair it.
    if let Some(reason) = records::check_pages(connection)? {
        *finding = Some((Cause::of(&reason), reason.clone()));
        return Err(DatabaseError::corrupt(reason));
    }
    // That check does not read free pages, but a backup does.
    if connection.query_row("PRAGMA freelist_count", [], |row| row.get::<_, u32>(0))? > 0 {
        checksum::read_all_pages(connection)?;
    }
    let digest = digest(connection, &mut |bytes| pace.read(bytes))?;
    Ok(Scrubbed::Intact { slot: state.slot, chain: state.fingerprint, digest })
}

/// Checks the rows against their constraints, and the virtual tables. Returns the most serious finding.
fn check_schema(connection: &mut Connection) -> rusqlite::Result<Option<(Cause, String)>> {
    let check = format!("PRAGMA quick_check({FINDINGS_MAX})");
    Ok(match metered::run(connection, || false, |it| integrity::find(it, &check, |_| false)) {
        Ok(found) => found,
        Err(OperationError::Rejected(rejection)) => {
            Some((Cause::Unchecked, format!("the rows cannot be checked against the schema: {}", rejection.detail)))
        }
        Err(OperationError::Failed(error)) if has_code(&error, ErrorCode::DatabaseCorrupt) => {
            Some((Cause::Contents, error.to_string()))
        }
        Err(OperationError::Failed(error)) => return Err(error),
    })
}
