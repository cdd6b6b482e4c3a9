//! Lists the media files of all databases, for garbage collection and for fetching missing files.

use std::collections::BTreeSet;
use std::sync::Arc;

use d3b::{BlobReference, DatabaseId, Slot};

use super::{Engine, failed};
use crate::catalogue;
use crate::database::media;
use crate::database::storage::watermarks::Watermark;
use crate::error::{DatabaseError, Fatal, sqlite_failed};
use crate::schedule::router::Router;

/// Number of database IDs that a media scan reads per batch.
const MEDIA_DATABASES: u32 = 64;

/// A scan of the databases that exist when it starts, in ID order. It can pause between databases. Those that are known to have no
/// media files are not opened.
///
/// It may miss the media files that an entry names, unless that entry was durable at the start. A later database has no others,
/// except for those that it inherits from a scanned one.
#[derive(Debug, Default)]
pub struct MediaScan {
    paused: Option<Pass>,
    /// Whether the scan has skipped an unreadable database.
    pub is_incomplete: bool,
}

/// One pass over the databases that existed at its start.
#[derive(Debug)]
struct Pass {
    /// The last database that it has read.
    after: Option<DatabaseId>,
    /// The last change to the catalogue before the start.
    slot: Slot,
    /// The databases without a file yet. Their media files are those of their predecessor, or those named by their entry.
    unbuilt: BTreeSet<DatabaseId>,
    /// Keeps the files of the databases that are dropped or replaced during the scan.
    _pin: Arc<()>,
}

impl MediaScan {
    /// Calls `visit` for the next media files, and pauses after a database if `enough` returns true. Returns whether the scan
    /// has ended.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read for a reason other than corruption. The engine stays usable, and the next call
    /// starts again.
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
        let mut pass = match self.paused.take() {
            Some(pass) => pass,
            None => self.begin(engine, visit)?,
        };
        loop {
            let ids = pass.candidates(engine).map_err(failed(engine.queued()))?;
            if ids.is_empty() {
                return Ok(true);
            }
            for id in ids {
                if pass.must_open(engine, id).map_err(failed(engine.queued()))? {
                    self.visit(engine, id, visit)?;
                }
                pass.after = Some(id);
                if enough() {
                    self.paused = Some(pass);
                    return Ok(false);
                }
            }
        }
    }

    /// Visits the files of parked entries, and the databases that are being replaced.
    fn begin(&mut self, engine: &Engine, visit: &mut dyn FnMut(BlobReference)) -> Result<Pass, Fatal> {
        let Router { catalogue, handovers, .. } = &engine.router;
        let pass = Pass {
            after: None,
            slot: catalogue::last_change(catalogue).map_err(failed(engine.queued()))?,
            unbuilt: handovers.creating().filter(|id| !engine.readers.watermarks.path(*id).exists()).collect(),
            _pin: Arc::clone(&engine.checkpointer.pin),
        };
        engine.parked_blobs()?.into_iter().for_each(&mut *visit);
        let mut predecessors = handovers.predecessors().filter(|id| !pass.unbuilt.contains(id));
        predecessors.try_for_each(|id| self.visit(engine, id, visit))?;
        Ok(pass)
    }

    fn visit(&mut self, engine: &Engine, id: DatabaseId, visit: &mut dyn FnMut(BlobReference)) -> Result<(), Fatal> {
        let path = engine.readers.watermarks.path(id);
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
                tracing::warn!(database = %id, %error, "failed to list the database's media files")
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

impl Pass {
    /// The next databases to consider, in ID order.
    fn candidates(&self, engine: &Engine) -> rusqlite::Result<Vec<DatabaseId>> {
        let unsaved = engine.readers.watermarks.unsaved_with_media();
        let unstored = unsaved.into_iter().chain(engine.scheduler.corrupt().keys().copied());
        let mut ids: BTreeSet<_> = unstored.filter(|id| Some(*id) > self.after).collect();
        ids.extend(catalogue::with_media_after(&engine.router.catalogue, self.after, MEDIA_DATABASES)?);
        Ok(ids.into_iter().take(MEDIA_DATABASES as usize).collect())
    }

    fn must_open(&self, engine: &Engine, id: DatabaseId) -> rusqlite::Result<bool> {
        // The watermark of a fenced database does not cover its rejected entries.
        let may_have_media = engine.scheduler.corrupt().contains_key(&id)
            || engine.readers.watermarks.get(id)?.is_none_or(|watermark| watermark.may_have_media());
        Ok(may_have_media
            && !self.unbuilt.contains(&id)
            && catalogue::existed_at(&engine.router.catalogue, id, self.slot)?)
    }
}

impl Engine {
    /// The files that [parked](catalogue::parked) entries name.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read. The engine stays usable.
    pub fn parked_blobs(&self) -> Result<Vec<BlobReference>, Fatal> {
        catalogue::parked::blobs(self.router.catalogue.connection()).map_err(failed(self.queued()))
    }
}
