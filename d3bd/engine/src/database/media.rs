//! Metadata rows for a database's media files. The contents are blobs, which are stored outside the engine.

use d3b::{Batch, BlobReference, Code, Digest, FileId, MediaChange, Rejection, Slot};
use d3b_sqlite::guard::Mode;
use rusqlite::{Connection, OptionalExtension as _, params};

use crate::database::Database;

/// Applies a media change to its database. Returns the rejection, if any.
pub(crate) fn apply(database: &Database, change: &MediaChange, slot: Slot) -> rusqlite::Result<Option<Rejection>> {
    database.guard.set(Mode::Internal);
    database.media_count.set(None);
    let (file_id, new) = match change {
        MediaChange::Upload { file_id, blob, .. } => (file_id, Some(blob.size.cast_signed())),
        MediaChange::Delete { file_id } => (file_id, None),
    };
    let sql = "/*d3b*/SELECT size FROM sqlite_d3b_media WHERE file_id = ?";
    let old = database.own(sql)?.query_row([file_id.as_str()], |row| row.get(0)).optional()?;
    database.recorder.meter().note_media(old, new);
    apply_to(&database.connection, change, slot)
}

/// Like [`apply`], for a connection that may write d3b's internal tables.
pub(crate) fn apply_to(
    connection: &Connection,
    change: &MediaChange,
    slot: Slot,
) -> rusqlite::Result<Option<Rejection>> {
    match change {
        MediaChange::Upload { file_id, blob, media_type } => {
            // SQLite cannot store a larger size. No real file is that large, and a forged size must not crash the
            // replica.
            let Ok(size) = i64::try_from(blob.size) else {
                return Ok(Some(Rejection::new(Code::TooLarge, format!("invalid file size: {} bytes", blob.size))));
            };
            let sql = "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_media(file_id, sha256, size, type, slot) \
                       VALUES(?, ?, ?, ?, ?)";
            connection.prepare_cached(sql)?.execute(params![
                file_id.as_str(),
                blob.digest.0,
                size,
                media_type,
                slot.0
            ])?;
            Ok(None)
        }
        MediaChange::Delete { file_id } => {
            let deleted = connection
                .prepare_cached("/*d3b*/DELETE FROM sqlite_d3b_media WHERE file_id = ?")?
                .execute([file_id.as_str()])?;
            Ok((deleted == 0).then(|| not_found(file_id)))
        }
    }
}

fn not_found(file_id: &FileId) -> Rejection {
    Rejection::new(Code::MediaNotFound, format!("media file {:?} does not exist in this database", file_id.as_str()))
}

/// Copies a database's media rows into its replacement.
pub(crate) fn inherit(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    let mut read = from.prepare("SELECT file_id, sha256, size, type, slot FROM sqlite_d3b_media")?;
    let mut write =
        to.prepare("INSERT INTO sqlite_d3b_media(file_id, sha256, size, type, slot) VALUES(?, ?, ?, ?, ?)")?;
    let mut rows = read.query([])?;
    while let Some(row) = rows.next()? {
        for column in 0..5 {
            write.raw_bind_parameter(column + 1, row.get_ref(column)?)?;
        }
        write.raw_execute()?;
    }
    Ok(())
}

/// Describes a batch's media change for the fingerprint.
pub(crate) fn describe(batch: &Batch) -> String {
    match &batch.media {
        Some(MediaChange::Upload { file_id, blob, media_type }) => {
            format!("upload {} {} {} {media_type}", file_id.as_str(), blob.digest, blob.size)
        }
        Some(MediaChange::Delete { file_id }) => format!("delete {}", file_id.as_str()),
        None => String::new(),
    }
}

/// Calls `visit` with the blob of every media file.
pub(crate) fn visit(connection: &Connection, visit: &mut dyn FnMut(BlobReference)) -> rusqlite::Result<()> {
    let mut statement = connection.prepare("SELECT sha256, size FROM sqlite_d3b_media")?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let size: i64 = row.get(1)?;
        visit(BlobReference { digest: Digest(row.get(0)?), size: size.unsigned_abs() });
    }
    Ok(())
}
