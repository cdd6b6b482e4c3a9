//! The baton holds all that a stream knows, so any replica can go on with the stream, after any time.
//!
//! It is not signed. A client could send everything in it by itself, and it cannot guess the id of a transaction.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::{ApiError, Code, Counters, DatabaseName};
use d3b_replica::TransactionId;
use serde::{Deserialize, Serialize};

use crate::server::error::bad_request;

/// The first byte of every baton.
const VERSION: u8 = 2;

/// The most bytes that the texts of a stream may have, for the client sends them with every request.
const TEXT_BYTES_MAX: usize = 512 << 10;

/// The state of a stream between two requests.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Baton {
    db: String,
    /// The SQL texts that the client has stored.
    pub stored: BTreeMap<i32, String>,
    /// Whether foreign keys are enforced.
    pub foreign_keys: bool,
    /// The other PRAGMAs that are on.
    pub switches: BTreeSet<String>,
    /// What a connection of SQLite would remember.
    pub counters: Counters,
    pub transaction: Option<BatonTransaction>,
}

/// The transaction of a stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct BatonTransaction {
    pub id: TransactionId,
    /// How many statements were answered. The replica that holds the transaction counts too, so an old baton runs none
    /// again.
    pub statements: u64,
    /// COMMIT was sent, and its outcome is unknown.
    pub committing: bool,
    /// The open savepoints, if the transaction began with one. It ends with the first of them.
    pub savepoints: Option<Vec<String>>,
}

impl BatonTransaction {
    pub fn new(id: TransactionId, savepoints: Option<Vec<String>>) -> BatonTransaction {
        BatonTransaction { id, statements: 0, committing: false, savepoints }
    }
}

impl Baton {
    /// The state of a new stream.
    pub fn new(db: &DatabaseName) -> Baton {
        Baton { db: db.as_str().to_owned(), foreign_keys: true, ..Baton::default() }
    }

    /// Reads a baton.
    ///
    /// # Errors
    /// It is damaged, or belongs to another database.
    pub fn open(baton: &str, db: &DatabaseName) -> Result<Baton, ApiError> {
        let bytes = URL_SAFE_NO_PAD.decode(baton).ok();
        let body = bytes.as_deref().and_then(|bytes| bytes.strip_prefix(&[VERSION]));
        let state = body.and_then(|body| postcard::take_from_bytes::<Baton>(body).ok());
        let Some((state, [])) = state else {
            return Err(bad_request("the baton is not one of this cluster").with_hint("open a new stream"));
        };
        if state.db != db.as_str() {
            return Err(bad_request(format!("the baton belongs to the database {:?}", state.db)));
        }
        Ok(state)
    }

    pub fn to_baton(&self) -> String {
        let bytes = postcard::to_extend(self, vec![VERSION]).expect("the state is made of what postcard can write");
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Checks that the stream may keep one more text.
    pub fn check_room(&self, text: &str) -> Result<(), ApiError> {
        let savepoints = self.transaction.iter().flat_map(|transaction| transaction.savepoints.iter().flatten());
        let kept = self.stored.values().chain(savepoints).map(String::len).sum::<usize>();
        if kept + text.len() <= TEXT_BYTES_MAX {
            return Ok(());
        }
        let detail = format!("the stored texts of a stream would have more than {} KiB", TEXT_BYTES_MAX >> 10);
        Err(ApiError::new(Code::TooLarge, detail).with_hint("close some, or send the statement itself"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> DatabaseName {
        DatabaseName::new("shop").unwrap()
    }

    #[test]
    fn a_baton_holds_the_state_of_its_stream() {
        let mut state = Baton::new(&shop());
        state.stored.insert(-1, "SELECT 1".to_owned());
        assert_eq!(Baton::open(&state.to_baton(), &shop()).unwrap(), state);
        let id = "2-0000000000000000000000000000002a".parse().unwrap();
        state.transaction = Some(BatonTransaction::new(id, Some(vec!["a".to_owned()])));
        assert_eq!(Baton::open(&state.to_baton(), &shop()).unwrap(), state);
    }

    #[test]
    fn bad_batons_are_refused() {
        let good = Baton::new(&shop()).to_baton();
        let other = DatabaseName::new("other").unwrap();
        assert!(Baton::open(&good, &other).unwrap_err().detail.contains("\"shop\""));
        for bad in ["", "x", "AAAA", &good[1..], &format!("{good}AAAA"), "\u{e4}"] {
            let problem = Baton::open(bad, &shop()).unwrap_err();
            assert_eq!(problem.code, Code::BadRequest, "{bad}");
        }
    }

    #[test]
    fn stored_texts_are_bounded() {
        let mut state = Baton::new(&shop());
        state.stored.insert(1, "x".repeat(TEXT_BYTES_MAX - 1));
        assert!(state.check_room("x").is_ok());
        assert_eq!(state.check_room("xx").unwrap_err().code, Code::TooLarge);
    }
}
