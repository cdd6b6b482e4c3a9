//! The baton carries a stream's entire state, so any replica can resume the stream at any time.
//!
//! It is not signed: its state has only the client's own permissions, and transaction IDs are unguessable.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::position::HistoryId;
use d3b::session::Session;
use d3b::{ApiError, Code, DatabaseName, Slot};
use d3b_replica::TransactionId;
use postcard::de_flavors::{Flavor, Slice};
use postcard::{Deserializer, UnexpectedEnd};
use serde::{Deserialize, Serialize};

use crate::{Result, bad_request};

/// The format version, stored in the first byte.
const VERSION: u8 = 5;

/// Size limit for stored SQL. The client sends it back with every request.
const TEXT_BYTES_MAX: usize = 512 << 10;

/// A shorter text counts as this many bytes.
const TEXT_BYTES_MIN: usize = 64;

/// Maximum number of strings in a baton, which is more than a stream can have. An empty one takes 24 times as much memory as input.
const STRINGS_MAX: usize = 2 * TEXT_BYTES_MAX / TEXT_BYTES_MIN;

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
    /// Whether its host has said that it is concurrent.
    pub is_concurrent: bool,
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
        let state = body.and_then(|body| {
            let mut input = Deserializer::from_flavor(BoundedInput { bytes: Slice::new(body), strings: 0 });
            Baton::deserialize(&mut input).ok().zip(input.finalize().ok())
        });
        let state = state.filter(|(state, _)| state.session.is_within_limits());
        let Some((state, [])) = state else {
            return Err(bad_request("invalid baton").with_hint("open a new stream"));
        };
        if state.db != db.as_str() {
            return Err(bad_request(format_args!("the baton belongs to database {:?}", state.db)));
        }
        Ok(state)
    }

    pub fn to_baton(&self) -> String {
        let bytes = postcard::serialize_with_flavor(&(VERSION, self), Vec::with_capacity(128))
            .expect("a baton is serializable");
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Checks that storing `text` stays within [`TEXT_BYTES_MAX`].
    ///
    /// # Errors
    ///
    /// Returns [`Code::TooLarge`] if the limit would be exceeded.
    pub fn check_capacity(&self, text: &str) -> Result<()> {
        let used = self.stored.values().map(|text| text.len().max(TEXT_BYTES_MIN)).sum::<usize>();
        if used + text.len().max(TEXT_BYTES_MIN) <= TEXT_BYTES_MAX {
            return Ok(());
        }
        let detail = format!("stored SQL exceeds the limit of {} KiB per stream", TEXT_BYTES_MAX >> 10);
        Err(ApiError::new(Code::TooLarge, detail).with_hint("free some with close_sql, or send the SQL inline"))
    }
}

/// An encoded baton that ends in an error after [`STRINGS_MAX`] strings.
struct BoundedInput<'de> {
    bytes: Slice<'de>,
    strings: usize,
}

impl<'de> Flavor<'de> for BoundedInput<'de> {
    type Remainder = &'de [u8];
    type PopError = UnexpectedEnd;
    type FinalizeError = !;

    fn pop(&mut self) -> Result<u8, UnexpectedEnd> {
        self.bytes.pop()
    }

    fn try_take_n(&mut self, count: usize) -> Result<&'de [u8], UnexpectedEnd> {
        self.strings += 1;
        if self.strings > STRINGS_MAX { Err(UnexpectedEnd) } else { self.bytes.try_take_n(count) }
    }

    fn finalize(self) -> Result<&'de [u8], !> {
        self.bytes.finalize()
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
        state.transaction =
            Some(BatonTransaction { id, statements: 0, committing: false, is_concurrent: true, temporary: None });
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
    fn limits_the_number_of_strings_to_more_than_a_stream_can_store() {
        let mut state = Baton::new(&shop());
        state.stored = (0..(TEXT_BYTES_MAX / TEXT_BYTES_MIN) as i32).map(|id| (id, String::new())).collect();
        assert!(state.check_capacity("x").is_err() && Baton::open(&state.to_baton(), &shop()).is_ok());
        state.temporary = vec![String::new(); STRINGS_MAX];
        assert!(Baton::open(&state.to_baton(), &shop()).is_err());
    }

    #[test]
    fn limits_stored_sql() {
        let mut state = Baton::new(&shop());
        state.stored.insert(1, "x".repeat(TEXT_BYTES_MAX - 100));
        assert!(state.check_capacity(&"x".repeat(100)).is_ok());
        assert_eq!(state.check_capacity(&"x".repeat(101)).unwrap_err().code, Code::TooLarge);
    }
}
