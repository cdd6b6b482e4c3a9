//! The details of a database that listings show. They are stored with its [watermark](super::watermarks), so that a listing
//! need not open the database.

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::database::InternalSql as _;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// The size of the file once its WAL is checkpointed, in bytes.
    pub size: u64,
    /// Number of media files.
    pub media: u64,
    /// The logical size of the rows and the schema, in bytes.
    pub bytes: u64,
    /// The size of the media files, in bytes.
    pub media_bytes: u64,
}

impl Summary {
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub fn read(connection: &Connection) -> rusqlite::Result<Summary> {
        let number = |sql| connection.value::<u64>(sql, []);
        Ok(Summary {
            size: number("/*d3b*/PRAGMA page_count")? * number("/*d3b*/PRAGMA page_size")?,
            media: number("/*d3b*/SELECT count(*) FROM sqlite_d3b_media")?,
            bytes: number("/*d3b*/SELECT max(row_bytes + schema_bytes, 0) FROM sqlite_d3b_state")?,
            media_bytes: number("/*d3b*/SELECT max(media_bytes, 0) FROM sqlite_d3b_state")?,
        })
    }
}
