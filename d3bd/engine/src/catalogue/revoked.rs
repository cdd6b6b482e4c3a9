//! Refuses entries whose authors have lost their rights since a replica has let them in.
//!
//! A replica that is behind the log checks requests by old accounts. So each entry says which change of the accounts was the
//! last one that the replica knew. The engine compares that with the last change before the entry. Only if they differ, it
//! looks up the rights of the author.
//!
//! After a crash the catalogue may be ahead of other databases. Their entries must then be judged as before, but only the
//! newest accounts are there. So each change of the accounts stores which entries before it were refused.

use std::collections::BTreeMap;

use d3b::Slot;

use crate::catalogue::access::{self, Refusal};
use crate::database::Database;
use crate::entry::Entry;

/// How many refusals up to the durable mark are remembered, for the replay of a single database.
const REFUSALS_KEPT: usize = 1024;

/// What the engine knows of changes to the accounts.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Revoked {
    /// The last slot that has changed the accounts.
    pub changed: Slot,
    /// The entries that were refused: all after the durable mark, and the last ones before it.
    pub refused: BTreeMap<Slot, Refusal>,
}

impl Revoked {
    /// Decides whether the author of an entry may still do it. The catalogue has applied all changes of the accounts before
    /// the entry.
    pub fn judge(&mut self, catalogue: &Database, entry: Entry<'_>) -> rusqlite::Result<Option<Refusal>> {
        let Entry { slot, time_ms, author, keyed, .. } = entry;
        if author.is_some_and(|author| author.proof.has_expired(time_ms)) {
            return Ok(Some(Refusal::Unknown));
        }
        if slot <= self.changed {
            // The entry was judged before a crash.
            return Ok(self.refused.get(&slot).copied());
        }
        if author.map_or(Slot::ZERO, |author| author.checked_at) >= self.changed {
            return Ok(None);
        }
        let refusal = access::refusal(catalogue, author, &keyed.operation)?;
        if let Some(refusal) = refusal {
            self.refused.insert(slot, refusal);
        }
        Ok(refusal)
    }

    /// What [`Revoked::judge`] decided for an earlier entry.
    pub fn recall(&self, entry: Entry<'_>) -> Option<Refusal> {
        let has_expired = entry.author.is_some_and(|author| author.proof.has_expired(entry.time_ms));
        if has_expired { Some(Refusal::Unknown) } else { self.refused.get(&entry.slot).copied() }
    }

    /// Whether [`Revoked::recall`] is right for all entries after a slot.
    pub fn knows_after(&self, slot: Slot) -> bool {
        self.refused.len() < REFUSALS_KEPT || self.refused.keys().next().is_some_and(|oldest| *oldest <= slot)
    }

    /// Forgets all but the last [`REFUSALS_KEPT`] refusals up to the new durable mark.
    pub fn forget(&mut self, mark: Slot) {
        if let Some((&oldest, _)) = self.refused.range(..=mark).nth_back(REFUSALS_KEPT - 1) {
            self.refused = self.refused.split_off(&oldest);
        }
    }

    /// Forgets the entries after a slot, because the log will have others there.
    pub fn end_log_at(&mut self, last: Slot) {
        self.changed = self.changed.min(last);
        self.refused.split_off(&last.next());
    }
}
