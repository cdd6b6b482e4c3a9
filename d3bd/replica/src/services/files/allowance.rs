//! Bounds the uploads that a database with a quota can leave in the blob store.
//!
//! A file stays for the grace period even if its write is refused, or the next write deletes it. The quota sees neither. So each
//! upload is charged to its database from its first byte until its grace period ends, or longer if a member is behind.
//! Admins of all databases are exempt.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use d3b::api::ByteSize;
use d3b::{ApiError, Code, DatabaseName, Rejection, lock};

use crate::metrics;
use crate::services::request::errors::about;

/// Recent uploads may have this multiple of the quota. A database file can be several times its logical size.
const QUOTA_MULTIPLE: u64 = 8;

/// They may always have this many bytes.
const BYTES_MIN: u64 = 128 << 20;

/// The size of the recent uploads of each database, in bytes.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentUploads(Arc<Mutex<HashMap<DatabaseName, u64>>>);

impl RecentUploads {
    /// Starts to charge an upload to a database that has a quota of `quota` bytes.
    pub fn charge(&self, db: DatabaseName, quota: u64) -> UploadCharge {
        let bytes_min = d3b::test_override("D3B_TEST_RECENT_UPLOADS_MIN").unwrap_or(BYTES_MIN);
        let bytes_max = quota.saturating_mul(QUOTA_MULTIPLE).max(bytes_min);
        UploadCharge { recent: self.clone(), db, bytes: 0, bytes_max }
    }

    /// Charges a file that is already on disk, whatever the limit.
    pub fn hold(&self, db: DatabaseName, bytes: u64) -> UploadCharge {
        *lock(&self.0).entry(db.clone()).or_default() += bytes;
        UploadCharge { recent: self.clone(), db, bytes, bytes_max: bytes }
    }
}

/// One upload's part of [`RecentUploads`], released on drop.
#[derive(Debug)]
pub(crate) struct UploadCharge {
    recent: RecentUploads,
    db: DatabaseName,
    bytes: u64,
    bytes_max: u64,
}

impl UploadCharge {
    /// Charges `more` bytes. Returns `quota-exceeded` if this upload alone is too large, and `overloaded` if waiting helps.
    pub fn grow(&mut self, more: u64) -> Result<(), ApiError> {
        let UploadCharge { db, bytes_max, .. } = &*self;
        let limit = ByteSize(*bytes_max);
        if self.bytes + more > *bytes_max {
            let detail = format!("the upload exceeds the {limit} that the quota of database {db} allows");
            let hint =
                "nothing was changed; send less, VACUUM a database file first, or ask an admin to raise the quota";
            return Err(about(db, Rejection::new(Code::QuotaExceeded, detail).with_hint(hint)));
        }
        let mut recent = lock(&self.recent.0);
        let total = recent.get(db).unwrap_or(&0) + more;
        if total > *bytes_max {
            let detail = format!("recent uploads to database {db} exceed the {limit} that its quota allows");
            let hint = "an upload counts for blobs.grace even if it was refused, and a script until every replica has \
                        applied it; wait, or ask an admin to raise the quota";
            metrics::THROTTLED.fetch_add(1, Relaxed);
            return Err(ApiError::new(Code::Overloaded, detail).with_hint(hint).with_db(db.as_str()));
        }
        recent.insert(db.clone(), total);
        self.bytes += more;
        Ok(())
    }
}

impl Drop for UploadCharge {
    fn drop(&mut self) {
        let mut recent = lock(&self.recent.0);
        let rest = recent.remove(&self.db).unwrap_or(0) - self.bytes;
        if rest > 0 {
            recent.insert(self.db.clone(), rest);
        }
    }
}
