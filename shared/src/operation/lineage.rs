//! Lineage: what users regard as one database, although each rollback and replacement gives it a new ID.
//!
//! An owner may restore only states of this lineage. An earlier database with the same name may have been another tenant's.

use serde::{Deserialize, Serialize};

use crate::restore::RestorePoint;
use crate::{DatabaseId, DatabaseName, Slot};

/// Maximum number of former names. States from before the oldest one cannot be restored by the owner.
const FORMER_NAMES_MAX: usize = 32;

/// The origin and former names of an existing database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The database's first ID.
    pub root: DatabaseId,
    /// The first slot after which the state belongs to this lineage.
    pub since: Slot,
    /// The log time of `since`, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Set for a branch.
    pub parent: Option<Parent>,
    /// Oldest first.
    pub former_names: Vec<FormerName>,
}

/// The database that a branch was copied from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// Its name when the branch was created.
    pub name: DatabaseName,
    /// Its [`Lineage::root`].
    pub root: DatabaseId,
    /// The time of the copied state, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// A name that a database had before a rename.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerName {
    /// The name.
    pub name: DatabaseName,
    /// The slot of the rename.
    pub until: Slot,
    /// The log time of `until`, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

/// Where the file of a [`RestoreDatabase`](crate::CatalogueChange::RestoreDatabase) comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreOrigin {
    /// A backup of any cluster. The database keeps the backup's idempotency keys.
    Backup,
    /// Another database of this cluster. The branch gets none of its idempotency keys.
    Branch(Parent),
    /// An earlier state of the database with this ID, which it replaces. Idempotency keys and the change feed setting are
    /// not rolled back.
    Rollback(DatabaseId),
    /// A branch that replaces the database with this ID, in the same way as a rollback.
    Reset(DatabaseId, Parent),
}

impl Lineage {
    /// The lineage of a database that slot `since` created.
    #[must_use]
    pub fn new(root: DatabaseId, since: Slot, since_ms: u64) -> Lineage {
        Lineage { root, since, since_ms, parent: None, former_names: Vec::new() }
    }

    /// Records a rename.
    pub fn add_former_name(&mut self, former: FormerName) {
        self.former_names.push(former);
        if self.former_names.len() > FORMER_NAMES_MAX {
            let oldest = self.former_names.remove(0);
            self.since = oldest.until;
            self.since_ms = oldest.until_ms;
        }
    }

    /// Whether `point` precedes the lineage.
    #[must_use]
    pub fn starts_after(&self, point: RestorePoint) -> bool {
        match point {
            RestorePoint::End => false,
            RestorePoint::Slot(slot) => slot < self.since.0,
            RestorePoint::Time(time_ms) => time_ms < self.since_ms,
        }
    }

    /// Returns the name that the database now called `current` had after `slot`, or `None` if that precedes the lineage.
    #[must_use]
    pub fn name_after<'a>(&'a self, slot: Slot, current: &'a DatabaseName) -> Option<&'a DatabaseName> {
        let former = self.former_names.iter().find(|former| slot < former.until);
        (slot >= self.since).then(|| former.map_or(current, |former| &former.name))
    }
}
