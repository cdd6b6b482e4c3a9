//! Bounds the uploads that a database with a quota can leave in the blob store.
//!
//! A file stays for the grace period even if its write is refused, or the next write deletes it. The quota sees neither. So each
//! upload is charged to its database from its first byte until its grace period ends, or longer if a member is behind.
//! Admins of all databases are exempt.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use d3b::api::ByteSize;
use d3b::{ApiError, BlobReference, Code, DatabaseName, Digest, Rejection, lock};

use crate::services::request::errors::{EXPIRY_RETRY_AFTER, about, throttled};

/// Recent uploads may have this multiple of the quota. A database file can be several times its logical size.
const QUOTA_MULTIPLE: u64 = 8;

/// They may always have this many bytes.
const BYTES_MIN: u64 = 128 << 20;

/// The size of the recent uploads of each database, in bytes.
type Totals = Arc<Mutex<HashMap<DatabaseName, u64>>>;

#[derive(Debug, Default)]
pub(crate) struct RecentUploads {
    totals: Totals,
    /// See [`RecentUploads::hold`].
    held: Mutex<HashMap<(DatabaseName, Digest), Weak<UploadCharge>>>,
}

impl RecentUploads {
    /// Starts to charge an upload to a database that has a quota of `quota` bytes.
    pub fn charge(&self, db: DatabaseName, quota: u64) -> UploadCharge {
        let bytes_min = d3b::test_override("D3B_TEST_RECENT_UPLOADS_MIN").unwrap_or(BYTES_MIN);
        let bytes_max = quota.saturating_mul(QUOTA_MULTIPLE).max(bytes_min);
        UploadCharge { totals: Arc::clone(&self.totals), db, bytes: 0, bytes_max }
    }

    /// Charges a file that is already on disk, whatever the limit. It counts once, however many entries refer to it.
    pub fn hold(&self, db: DatabaseName, blob: BlobReference) -> Arc<UploadCharge> {
        let mut held = lock(&self.held);
        held.retain(|_, charge| charge.strong_count() > 0);
        let shared = held.entry((db.clone(), blob.digest)).or_default();
        shared.upgrade().unwrap_or_else(|| {
            *lock(&self.totals).entry(db.clone()).or_default() += blob.size;
            let totals = Arc::clone(&self.totals);
            let charge = Arc::new(UploadCharge { totals, db, bytes: blob.size, bytes_max: blob.size });
            *shared = Arc::downgrade(&charge);
            charge
        })
    }
}

/// One upload's part of [`RecentUploads`], released on drop.
#[derive(Debug)]
pub(crate) struct UploadCharge {
    totals: Totals,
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
        let mut recent = lock(&self.totals);
        let total = recent.get(db).unwrap_or(&0) + more;
        if total > *bytes_max {
            let detail = format!("recent uploads to database {db} exceed the {limit} that its quota allows");
            let hint = "an upload counts for blobs.grace even if it was refused, and a script until every replica has \
                        applied it; wait, or ask an admin to raise the quota";
            let error = ApiError::new(Code::Overloaded, detail).with_hint(hint).with_db(db.as_str());
            return Err(throttled(error, EXPIRY_RETRY_AFTER));
        }
        recent.insert(db.clone(), total);
        self.bytes += more;
        Ok(())
    }
}

impl Drop for UploadCharge {
    fn drop(&mut self) {
        let mut recent = lock(&self.totals);
        let rest = recent.remove(&self.db).unwrap_or(0) - self.bytes;
        if rest > 0 {
            recent.insert(self.db.clone(), rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_file_counts_once_until_its_last_entry_is_applied() {
        let recent = RecentUploads::default();
        let db = DatabaseName::new("shop").unwrap();
        let hold = |byte| recent.hold(db.clone(), BlobReference { digest: Digest([byte; 32]), size: 100 });
        let total = || lock(&recent.totals).get(&db).copied();
        let [first, retry, other] = [1, 1, 2].map(hold);
        assert_eq!(total(), Some(200));
        drop((first, other));
        assert_eq!(total(), Some(100));
        drop(retry);
        assert_eq!(total(), None);
    }
}
