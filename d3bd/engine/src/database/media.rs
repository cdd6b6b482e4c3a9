//! Metadata rows for a database's media files. The contents are blobs, which are stored outside the engine.

use d3b::{Batch, BlobReference, Code, Digest, FileId, MediaChange, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use rusqlite::{Connection, params};

use crate::database::Database;
use crate::database::rows::{InternalSql as _, copy_rows};

const INSERT: &str =
    "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_media(file_id, sha256, size, type, slot) VALUES(?, ?, ?, ?, ?)";

/// Applies a media change to its database.
pub(crate) fn apply(database: &Database, change: &MediaChange, slot: Slot) -> Result<(), OperationError> {
    database.media_count.set(None);
    let (file_id, new) = match change {
        MediaChange::Upload { file_id, blob, .. } => (file_id, Some(blob.size.cast_signed())),
        MediaChange::Delete { file_id } => (file_id, None),
    };
    let sql = "/*d3b*/SELECT size FROM sqlite_d3b_media WHERE file_id = ?";
    let old = database.find(sql, [file_id.as_str()], |row| row.get(0))?;
    database.growth.note_media(old, new);
    match change {
        MediaChange::Upload { file_id, blob, media_type } => {
            // SQLite cannot store a larger size. No real file is that large, and a forged size must not crash the
            // replica.
            let Ok(size) = i64::try_from(blob.size) else {
                return Err(Rejection::new(Code::TooLarge, format!("invalid file size: {} bytes", blob.size)).into());
            };
            database.own(INSERT)?.execute(params![file_id.as_str(), blob.digest.0, size, media_type, slot.0])?;
            Ok(())
        }
        MediaChange::Delete { file_id } => {
            let mut delete = database.own("/*d3b*/DELETE FROM sqlite_d3b_media WHERE file_id = ?")?;
            if delete.execute([file_id.as_str()])? == 0 { Err(not_found(file_id).into()) } else { Ok(()) }
        }
    }
}

fn not_found(file_id: &FileId) -> Rejection {
    Rejection::new(Code::MediaNotFound, format!("media file {:?} does not exist in this database", file_id.as_str()))
}

/// Copies a database's media rows into its replacement.
pub(crate) fn inherit(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    let select = from.prepare("SELECT file_id, sha256, size, type, slot FROM sqlite_d3b_media")?;
    copy_rows(select, &mut to.prepare(INSERT)?)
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

/// Returns the ID and the blob of every media file.
pub(crate) fn list(connection: &Connection) -> rusqlite::Result<Vec<(FileId, BlobReference)>> {
    connection.list("/*d3b*/SELECT file_id, sha256, size FROM sqlite_d3b_media", [], |row| {
        let file = FileId::new(row.get::<_, String>(0)?).map_err(|_| rusqlite::types::FromSqlError::InvalidType)?;
        Ok((file, BlobReference { digest: Digest(row.get(1)?), size: row.get::<_, i64>(2)?.unsigned_abs() }))
    })
}
