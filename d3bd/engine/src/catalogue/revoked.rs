//! Rejects entries whose authors lost their rights after a replica admitted the request.
//!
//! A lagging replica authorizes requests against stale accounts, so each entry records the last account change that the
//! admitting replica had applied. The engine compares it with the last account change before the entry, and looks up
//! the author's rights only if they differ.
//!
//! After a crash the catalogue may be ahead of other databases. Their entries must get the same verdict as before, but
//! only the latest accounts are available. Each account change therefore also stores which earlier entries were
//! rejected.

use std::collections::BTreeMap;

use d3b::Slot;

use crate::catalogue::access::{self, Refusal};
use crate::database::Database;
use crate::entry::Entry;

/// Number of rejections at or below the durable mark that are retained for single-database replay.
const REFUSALS_KEPT: usize = 1024;

/// Authorization state that the engine tracks across account changes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Revoked {
    /// Slot of the last account change.
    pub changed: Slot,
    /// Rejected entries: all of those after the durable mark, and the most recent ones before it.
    pub refused: BTreeMap<Slot, Refusal>,
}

impl Revoked {
    /// Decides whether an entry's author is still authorized. The catalogue must have applied all earlier account
    /// changes.
    pub fn judge(&mut self, catalogue: &Database, entry: Entry<'_>) -> rusqlite::Result<Option<Refusal>> {
        let Entry { slot, time_ms, author, keyed, .. } = entry;
        if author.is_some_and(|author| author.proof.has_expired(time_ms)) {
            return Ok(Some(Refusal::Unknown));
        }
        if slot <= self.changed {
            // The verdict was decided before a crash.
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

    /// Returns the verdict of [`Revoked::judge`] for an earlier entry.
    pub fn recall(&self, entry: Entry<'_>) -> Option<Refusal> {
        let has_expired = entry.author.is_some_and(|author| author.proof.has_expired(entry.time_ms));
        if has_expired { Some(Refusal::Unknown) } else { self.refused.get(&entry.slot).copied() }
    }

    /// Whether [`Revoked::recall`] is accurate for all entries after `slot`.
    pub fn knows_after(&self, slot: Slot) -> bool {
        self.refused.len() < REFUSALS_KEPT || self.refused.keys().next().is_some_and(|oldest| *oldest <= slot)
    }

    /// Discards all but the last [`REFUSALS_KEPT`] rejections at or below the new durable mark.
    pub fn forget(&mut self, mark: Slot) {
        if let Some((&oldest, _)) = self.refused.range(..=mark).nth_back(REFUSALS_KEPT - 1) {
            self.refused = self.refused.split_off(&oldest);
        }
    }

    /// Discards the verdicts after `last`, because those slots will be reused for other entries.
    pub fn end_log_at(&mut self, last: Slot) {
        self.changed = self.changed.min(last);
        self.refused.split_off(&last.next());
    }
}
