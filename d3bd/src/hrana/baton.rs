//! The baton carries a stream's entire state, so any replica can resume the stream at any time.
//!
//! It is not signed: a client could set all of this state through ordinary requests, and transaction IDs are
//! unguessable.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::position::HistoryId;
use d3b::session::Session;
use d3b::{ApiError, Code, DatabaseName, Slot};
use d3b_replica::TransactionId;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::server::error::bad_request;

/// The format version, stored in the first byte.
const VERSION: u8 = 4;

/// Size limit for stored SQL. The client sends it back with every request.
const TEXT_BYTES_MAX: usize = 512 << 10;

/// The state of a stream between requests.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Baton {
    db: String,
    /// Where the stream first used its database: the cluster's history, and a slot at which the database had the name.
    pub origin: Option<(HistoryId, Slot)>,
    /// SQL stored with `store_sql`, by ID.
    pub stored: BTreeMap<i32, String>,
    pub session: Session,
    /// Statements that recreate the temporary objects as of the last commit. They run with the client's permissions.
    pub temporary: Vec<String>,
    pub transaction: Option<BatonTransaction>,
    /// The transaction of an autocommit statement that is between rounds. It keeps the snapshot and the write lock.
    pub suspended: Option<BatonTransaction>,
}

/// A stream's open transaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct BatonTransaction {
    pub id: TransactionId,
    /// Number of completed statements. The replica that owns the transaction checks it, so replaying an old baton
    /// cannot run a statement twice.
    pub statements: u64,
    /// COMMIT was sent, and its outcome is unknown.
    pub committing: bool,
    /// Replaces [`Baton::temporary`] if the transaction commits. It is `None` until a statement may have changed a temporary
    /// object, and is filled in before COMMIT.
    pub temporary: Option<Vec<String>>,
}

impl Baton {
    pub fn new(db: &DatabaseName) -> Baton {
        Baton { db: db.as_str().to_owned(), ..Baton::default() }
    }

    /// Decodes a baton.
    ///
    /// # Errors
    ///
    /// Fails if the baton is malformed or belongs to another database.
    pub fn open(baton: &str, db: &DatabaseName) -> Result<Baton> {
        let bytes = URL_SAFE_NO_PAD.decode(baton).ok();
        let body = bytes.as_deref().and_then(|bytes| bytes.strip_prefix(&[VERSION]));
        let state = body.and_then(|body| postcard::take_from_bytes::<Baton>(body).ok());
        let state = state.filter(|(state, _)| state.session.is_within_limits());
        let Some((state, [])) = state else {
            return Err(bad_request("invalid baton").with_hint("open a new stream"));
        };
        if state.db != db.as_str() {
            return Err(bad_request(format!("the baton belongs to database {:?}", state.db)));
        }
        Ok(state)
    }

    pub fn to_baton(&self) -> String {
        let bytes = postcard::to_extend(&(VERSION, self), Vec::with_capacity(128)).expect("a baton is serializable");
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Checks that storing `text` stays within [`TEXT_BYTES_MAX`].
    ///
    /// # Errors
    ///
    /// Returns [`Code::TooLarge`] if the limit would be exceeded.
    pub fn check_capacity(&self, text: &str) -> Result<()> {
        let used = self.stored.values().map(String::len).sum::<usize>();
        if used + text.len() <= TEXT_BYTES_MAX {
            return Ok(());
        }
        let detail = format!("stored SQL exceeds the limit of {} KiB per stream", TEXT_BYTES_MAX >> 10);
        Err(ApiError::new(Code::TooLarge, detail).with_hint("free some with close_sql, or send the SQL inline"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> DatabaseName {
        DatabaseName::new("shop").unwrap()
    }

    #[test]
    fn round_trips_stream_state() {
        let mut state = Baton::new(&shop());
        state.stored.insert(-1, "SELECT 1".to_owned());
        assert_eq!(Baton::open(&state.to_baton(), &shop()).unwrap(), state);
        let id = "2-0000000000000000000000000000002a".parse().unwrap();
        state.transaction = Some(BatonTransaction { id, statements: 0, committing: false, temporary: None });
        assert_eq!(Baton::open(&state.to_baton(), &shop()).unwrap(), state);
    }

    #[test]
    fn rejects_invalid_batons() {
        let good = Baton::new(&shop()).to_baton();
        let other = DatabaseName::new("other").unwrap();
        assert!(Baton::open(&good, &other).unwrap_err().detail.contains("\"shop\""));
        for bad in ["", "x", "AAAA", &good[1..], &format!("{good}AAAA"), "\u{e4}"] {
            let error = Baton::open(bad, &shop()).unwrap_err();
            assert_eq!(error.code, Code::BadRequest, "{bad}");
        }
    }

    #[test]
    fn limits_stored_sql() {
        let mut state = Baton::new(&shop());
        state.stored.insert(1, "x".repeat(TEXT_BYTES_MAX - 1));
        assert!(state.check_capacity("x").is_ok());
        assert_eq!(state.check_capacity("xx").unwrap_err().code, Code::TooLarge);
    }
}
