//! Positions: what clients see of a database's slots.
//!
//! Slots belong to one log, so a restored cluster uses the same numbers again. A position therefore belongs to a
//! *history*, like a PostgreSQL timeline. Creating, replacing or restoring a database starts a new one, and so does
//! `d3bd recover`. A rename does not.
//!
//! For clients that keep only the number, the positions of a restored database start at an offset taken from the clock.
//! That puts them after those of the source, which the restored cluster cannot know.

use crate::ids::hex::hex_id;
pub use crate::ids::{Position, PositionOffset};
use crate::{ClusterId, DatabaseId, Slot};

hex_id! {
    /// Identifies a history. Positions are comparable only within one.
    HistoryId, 8, "history ID"
}

impl HistoryId {
    /// Derives the ID from two that are random. The database ID changes when the database is replaced or restored.
    #[must_use]
    pub fn new(cluster: ClusterId, database: DatabaseId) -> HistoryId {
        HistoryId(std::array::from_fn(|at| cluster.0[at] ^ database.0.0[at]))
    }
}

/// A database's current history. The default stands for a database that does not exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct History {
    /// The history's ID.
    pub id: Option<HistoryId>,
    /// Converts between slots and positions.
    pub offset: PositionOffset,
    /// The slot that gave the database its name.
    pub start: Slot,
}

impl History {
    /// The history of a database that has had its name since slot `start`.
    #[must_use]
    pub fn new(cluster: ClusterId, database: DatabaseId, start: Slot) -> History {
        History { id: Some(HistoryId::new(cluster, database)), offset: database.offset(), start }
    }

    /// Converts a slot to a position.
    #[must_use]
    pub fn position(self, slot: Slot) -> Position {
        self.offset.position(slot)
    }
}

/// A position that a client presents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientPosition {
    /// The number.
    pub position: Position,
    /// Its history, if the client kept it.
    pub history: Option<HistoryId>,
}

impl ClientPosition {
    /// Whether the client names a history other than this one.
    #[must_use]
    pub fn is_foreign_to(self, history: History) -> bool {
        self.history.is_some() && self.history != history.id
    }
}
