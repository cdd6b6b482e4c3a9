//! Converts the positions that clients present to slots, and rejects those from another history. See [`d3b::position`].

use std::time::Instant;

use d3b::position::{ClientPosition, History};
use d3b::{ApiError, Code, DatabaseName, Slot};
use d3b_engine::reader::Demand;

use super::Reads;
use crate::services::request::errors::{about, no_database};

/// An `at-least` read waits for a position up to this many slots ahead. Beyond that, it asks the leader whether the
/// position exists.
const LAG_MAX: u64 = 1 << 16;

impl Reads {
    /// Returns the database's history on this replica.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub async fn history(&self, db: &DatabaseName) -> Result<History, ApiError> {
        let found = match self.readers.catalogue.known_origin(db) {
            Some(known) => Some(known),
            None => {
                let name = db.clone();
                let origin = self.look_up(move |readers| readers.catalogue.origin(&name)).await;
                origin.map_err(|rejection| about(db, rejection))?
            }
        };
        let cluster = self.driver.status.borrow().cluster;
        Ok(found.zip(cluster).map_or_else(History::default, |((id, start), cluster)| History::new(cluster, id, start)))
    }

    /// Returns the history and slot of a position that is at most `lead` slots ahead of the log. The slot may precede
    /// the history's start.
    ///
    /// # Errors
    ///
    /// Returns `slot-compacted` if the position names another history or is further ahead. Also fails if that cannot be
    /// confirmed with the leader.
    pub async fn locate(
        &self,
        db: &DatabaseName,
        at: ClientPosition,
        lead: u64,
        deadline: Instant,
    ) -> Result<(History, Slot), ApiError> {
        let fits = |history: History| {
            !at.is_foreign_to(history) && history.offset.slot(at.position).0 <= self.newest_slot().0 + lead
        };
        let mut history = self.history(db).await?;
        if !fits(history) || at.position.0 < history.offset.0 {
            // This replica may be lagging.
            let slot = self.read_index(deadline).await?;
            self.wait(Demand::All(Some(db)), slot, deadline).await?;
            history = self.history(db).await?;
        }
        if fits(history) { Ok((history, history.offset.slot(at.position))) } else { Err(self.foreign(db, at, history)) }
    }

    /// Waits until the database has reached a position, and returns its slot.
    pub(crate) async fn reach(
        &self,
        db: &DatabaseName,
        at: ClientPosition,
        deadline: Instant,
    ) -> Result<Slot, ApiError> {
        let (_, slot) = self.locate(db, at, LAG_MAX, deadline).await?;
        self.check_served(db, deadline).await?;
        self.wait(Demand::All(Some(db)), slot, deadline).await?;
        let history = self.history(db).await?;
        // Position 0 stands for no write at all. Without a history, an earlier one may belong to another database with this name.
        let is_earlier = at.history.is_none() && at.position.0 > 0 && at.position < history.position(history.start);
        if is_earlier || at.is_foreign_to(history) { Err(self.foreign(db, at, history)) } else { Ok(slot) }
    }

    /// Returns the error for a position that is not known to be in `history`.
    #[must_use]
    pub fn foreign(&self, db: &DatabaseName, at: ClientPosition, history: History) -> ApiError {
        let Some(id) = history.id else { return no_database(db) };
        let detail = format!("position {} is not in the current history of database {db}", at.position);
        let newest = history.position(self.newest_slot());
        let hint = format!(
            "the database may have been replaced, renamed or restored; reread it, then continue from position {newest} of history {id}"
        );
        ApiError::new(Code::SlotCompacted, detail).with_hint(hint).with_db(db.as_str())
    }
}
