//! Rejects entries whose authors lost their rights after a replica admitted the request.
//!
//! A lagging replica authorizes requests against stale accounts, so each entry records the last account change that the
//! admitting replica had applied. The engine compares it with the last account change before the entry, and looks up
//! the author's rights only if they differ.
//!
//! After a crash the catalogue may be ahead of other databases. Their entries must get the same verdict as before, but
//! only the latest accounts are available. Each account change therefore also stores which earlier entries were
//! rejected.

use d3b::Slot;

use crate::catalogue::access::{self, AuthFailure};
use crate::catalogue::released;
use crate::catalogue::verdicts::Verdicts;
use crate::database::Database;
use crate::entry::Entry;

/// Authorization state that the engine tracks across account changes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Revoked {
    /// Slot of the last account change.
    pub changed: Slot,
    /// The rejected entries.
    pub denied: Verdicts<AuthFailure>,
}

impl Revoked {
    /// Decides whether an entry's author is still authorized. The catalogue must have applied all earlier account
    /// changes.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn authorize(&mut self, catalogue: &Database, entry: Entry<'_>) -> rusqlite::Result<Option<AuthFailure>> {
        let Entry { slot, time_ms, author, keyed, .. } = entry;
        if author.is_some_and(|author| author.proof.has_expired(time_ms)) {
            return Ok(Some(AuthFailure::Unknown));
        }
        if slot <= self.changed {
            // The verdict was decided before a crash.
            return Ok(self.denied.get(slot));
        }
        if author.map_or(Slot::ZERO, |author| author.checked_at) >= self.changed {
            return Ok(None);
        }
        let auth_failure = access::auth_failure(catalogue, author, &keyed.operation)?;
        if let Some(auth_failure) = auth_failure {
            self.denied.insert(slot, auth_failure);
        }
        Ok(auth_failure)
    }

    /// Rejects an entry whose tenant token was issued for an earlier database. Call it for an entry that
    /// [`Revoked::authorize`] accepted, once the catalogue has applied all earlier entries for that name.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn check_name(&mut self, catalogue: &Database, entry: Entry<'_>) -> rusqlite::Result<Option<AuthFailure>> {
        let Some(tenant) = access::tenant_of(entry.author).filter(|_| entry.slot > self.changed) else {
            return Ok(None);
        };
        if !tenant.origin.is_revoked(released::generation(catalogue, tenant.db.as_str(), entry.slot)?) {
            return Ok(None);
        }
        self.denied.insert(entry.slot, AuthFailure::NameReleased);
        Ok(Some(AuthFailure::NameReleased))
    }

    /// Discards the verdicts after `last`, because those slots will be reused for other entries.
    pub fn end_log_at(&mut self, last: Slot) {
        self.changed = self.changed.min(last);
        self.denied.end_log_at(last);
    }
}
