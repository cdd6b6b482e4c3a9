//! Lists the media files of all databases, for garbage collection and for fetching missing files.

use std::collections::BTreeSet;

use d3b::{BlobReference, DatabaseId, Slot};

use super::{Engine, failed};
use crate::catalogue;
use crate::database::media;
use crate::database::storage::watermarks::Watermark;
use crate::error::{DatabaseError, Fatal, sqlite_failed};

/// Number of database IDs that a media scan reads per batch.
const MEDIA_DATABASES: u32 = 64;

/// A scan in ID order that can pause between databases. Those that are known to have no media files are not opened. Media that
/// was added after the durable mark may be missed until its entry is committed, or reapplied after a restart.
#[derive(Debug, Default)]
pub struct MediaScan {
    /// Restricts the pass to the databases created after this slot.
    pub created_after: Option<Slot>,
    /// The last database that a paused pass has read.
    pub after: Option<DatabaseId>,
    /// Whether any pass has skipped an unreadable database.
    pub is_incomplete: bool,
}

impl MediaScan {
    /// Calls `visit` for the next media files, and pauses after a database if `enough` returns true. Returns whether the pass
    /// has ended; the next call then starts another.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read for a reason other than corruption. The engine stays usable, and the call can
    /// be retried.
    ///
    /// # Panics
    ///
    /// Panics if a catalogue job is running. It could move media to a new database, which the scan would miss.
    pub fn advance(
        &mut self,
        engine: &Engine,
        enough: &dyn Fn() -> bool,
        visit: &mut dyn FnMut(BlobReference),
    ) -> Result<bool, Fatal> {
        assert!(!engine.scheduler.load().is_changing_catalogue, "a media scan must not run during a catalogue change");
        if self.after.is_none() {
            let parked = catalogue::parked::blobs(engine.router.catalogue.connection());
            parked.map_err(failed(engine.queued()))?.into_iter().for_each(&mut *visit);
            engine.router.handovers.predecessors().try_for_each(|id| self.visit(engine, id, visit))?;
        }
        loop {
            let ids = self.candidates(engine).map_err(failed(engine.queued()))?;
            if ids.is_empty() {
                self.after = None;
                return Ok(true);
            }
            for id in ids {
                if Self::must_open(engine, id).map_err(failed(engine.queued()))? {
                    self.visit(engine, id, visit)?;
                }
                self.after = Some(id);
                if enough() {
                    return Ok(false);
                }
            }
        }
    }

    /// The next databases to consider, in ID order.
    fn candidates(&self, engine: &Engine) -> rusqlite::Result<Vec<DatabaseId>> {
        let MediaScan { created_after, after, .. } = *self;
        let catalogue = &engine.router.catalogue;
        if let Some(slot) = created_after {
            return catalogue::created_after(catalogue, slot, after, MEDIA_DATABASES);
        }
        let unstored = engine
            .readers
            .watermarks
            .unsaved_with_media()
            .into_iter()
            .chain(engine.scheduler.corrupt().keys().copied());
        let mut ids: BTreeSet<_> = unstored.filter(|id| Some(*id) > after).collect();
        ids.extend(catalogue::with_media_after(catalogue, after, MEDIA_DATABASES)?);
        Ok(ids.into_iter().take(MEDIA_DATABASES as usize).collect())
    }

    fn must_open(engine: &Engine, id: DatabaseId) -> rusqlite::Result<bool> {
        // The watermark of a fenced database does not cover its rejected entries.
        let may_have_media = engine.scheduler.corrupt().contains_key(&id)
            || engine.readers.watermarks.get(id)?.is_none_or(|watermark| watermark.may_have_media());
        Ok(may_have_media && catalogue::live_name(&engine.router.catalogue, id)?.is_some())
    }

    fn visit(&mut self, engine: &Engine, id: DatabaseId, visit: &mut dyn FnMut(BlobReference)) -> Result<(), Fatal> {
        let path = engine.readers.watermarks.path(id);
        // Its media files are those of its predecessor, or those named by its entry.
        if engine.router.handovers.creating().any(|new| new == id) && !path.exists() {
            return Ok(());
        }
        let opened = engine.readers.watermarks.open_own_tables(id);
        let is_unknown = |watermark: Option<Watermark>| watermark.is_none_or(|it| it.summary.is_none());
        let mut has_media = false;
        let mut visit = |reference| {
            has_media = true;
            visit(reference);
        };
        let visited = opened.and_then(|(connection, _)| Ok(media::visit(&connection, &mut visit)?));
        match visited.map_err(|error| error.blame_file("its media files cannot be listed")) {
            // Only a fault of this machine may fail the scan of all databases.
            Err(DatabaseError::Failed(error)) if path.exists() => {
                return Err(sqlite_failed(error, engine.queued(), id));
            }
            Err(error) => {
                self.is_incomplete = true;
                tracing::warn!(database = %id, ?error, "failed to list the database's media files")
            }
            // With a summary, later scans can skip it.
            Ok(()) if !has_media && engine.readers.watermarks.get(id).is_ok_and(is_unknown) => {
                drop(engine.readers.watermarks.summarize(id));
            }
            Ok(()) => {}
        }
        Ok(())
    }
}
