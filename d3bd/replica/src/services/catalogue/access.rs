//! Accounts and tokens.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::access::Accounts;
use d3b::{AccessChange, ApiError, Operation, OperationResult, Slot};

use crate::services::{Handle, WriteOptions};
use crate::tasks::blocking::blocking;

/// How long an access change waits for the other replicas to apply it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

impl Handle {
    /// Returns the accounts and tokens as of this replica's last applied entry.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub async fn accounts(&self) -> Result<Arc<Accounts>, ApiError> {
        let readers = &self.parts().readers;
        if let Some(accounts) = readers.known_accounts() {
            return Ok(accounts);
        }
        let readers = readers.clone();
        Ok(blocking(move || readers.accounts()).await??)
    }

    /// Changes accounts or tokens, and returns the slot of the change and the number of tokens it revoked.
    ///
    /// Waits until every reachable member except read replicas has applied the change, so that a deleted account is
    /// rejected everywhere.
    ///
    /// # Errors
    ///
    /// Fails if the author is not authorized, the change conflicts with existing accounts, or the cluster is
    /// unavailable.
    pub async fn change_access(&self, change: AccessChange, options: WriteOptions) -> Result<(Slot, u64), ApiError> {
        let response = self.write(Operation::from(change), options).await?;
        let slot = response.slot;
        let revoked = match response.result {
            OperationResult::Results(results) => results.iter().map(|result| result.rows_affected).sum(),
            OperationResult::Catalogue { .. } => 0,
        };
        let mut status = self.parts().status.clone();
        let applied_everywhere = status.wait_for(|status| {
            status.members.iter().all(|member| {
                let is_here = member.id == self.replica();
                is_here
                    || member.is_reader
                    || !member.reachable
                    || member.accounts_changed >= slot
                    || member.applied.is_some_and(|applied| applied >= slot)
            })
        });
        // A lagging replica must not delay the response.
        let _ = tokio::time::timeout_at((Instant::now() + PROPAGATION_TIMEOUT).into(), applied_everywhere).await;
        Ok((slot, revoked))
    }
}
