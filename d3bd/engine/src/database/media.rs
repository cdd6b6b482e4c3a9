//! The rows of a database's attached files. The files themselves are blobs, which the engine does not store.

use std::path::Path;

use d3b::{BlobReference, Code, Digest, FileId, MediaChange, Rejection, Slot};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::guard::Mode;
use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, params};

use crate::database::Database;

/// Applies a change of media to its database. Returns the rejection, if it is refused.
pub(crate) fn apply(database: &Database, change: &MediaChange, slot: Slot) -> rusqlite::Result<Option<Rejection>> {
    database.guard.set(Mode::Internal);
    apply_to(&database.connection, change, slot)
}

/// [`apply`] for a connection that may write d3b's own tables.
pub(crate) fn apply_to(
    connection: &Connection,
    change: &MediaChange,
    slot: Slot,
) -> rusqlite::Result<Option<Rejection>> {
    match change {
        MediaChange::Upload { file_id, blob, media_type } => {
            // SQLite cannot store a larger size. No file has it, and a false size must not stop the replica.
            let Ok(size) = i64::try_from(blob.size) else {
                return Ok(Some(Rejection::new(Code::TooLarge, format!("a file cannot have {} bytes", blob.size))));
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
    Rejection::new(Code::MediaNotFound, format!("the database has no media file {:?}", file_id.as_str()))
}

/// Copies the media rows of a database into the one that replaces it.
pub(crate) fn inherit(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    let mut read = from.prepare("SELECT file_id, sha256, size, type, slot FROM sqlite_d3b_media")?;
    let mut write =
        to.prepare("INSERT INTO sqlite_d3b_media(file_id, sha256, size, type, slot) VALUES(?, ?, ?, ?, ?)")?;
    let mut rows = read.query([])?;
    while let Some(row) = rows.next()? {
        for column in 0..5 {
            write.raw_bind_parameter(column + 1, ToSqlOutput::Borrowed(row.get_ref(column)?))?;
        }
        write.raw_execute()?;
    }
    Ok(())
}

/// Describes a change for the fingerprint.
pub(crate) fn describe(change: &MediaChange) -> String {
    match change {
        MediaChange::Upload { file_id, blob, media_type } => {
            format!("upload {} {} {} {media_type}", file_id.as_str(), blob.digest, blob.size)
        }
        MediaChange::Delete { file_id } => format!("delete {}", file_id.as_str()),
    }
}

/// Calls `show` with the blob of every media file in a database file. The file must be complete, and nothing may write
/// to it.
///
/// # Errors
/// The file cannot be read.
pub fn media_of_file(path: &Path, show: &mut dyn FnMut(BlobReference)) -> rusqlite::Result<()> {
    visit(&open_immutable(path)?, show)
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
