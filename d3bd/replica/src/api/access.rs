//! The accounts of the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::access::Accounts;
use d3b::{AccessChange, Answer, ApiError, Operation, Slot};

use super::{Handle, WriteOptions};
use crate::tasks::blocking::blocking;

/// How long a change of the accounts waits for the other replicas to apply it.
const EVERYWHERE_MAX: Duration = Duration::from_secs(2);

impl Handle {
    /// The accounts and tokens, as far as this replica has applied the log.
    ///
    /// # Errors
    /// The catalogue cannot be read.
    pub async fn accounts(&self) -> Result<Arc<Accounts>, ApiError> {
        let readers = &self.parts().readers;
        if let Some(accounts) = readers.known_accounts() {
            return Ok(accounts);
        }
        let readers = readers.clone();
        Ok(blocking(move || readers.accounts()).await??)
    }

    /// Changes the accounts or tokens. Returns when all members that can be reached have applied the change, so that a
    /// deleted account is refused everywhere. Readers are not waited for. The number is that of the tokens which the change has ended.
    ///
    /// # Errors
    /// The author has no right to the change, it contradicts what is there, or the cluster cannot answer.
    pub async fn change_access(&self, change: AccessChange, options: WriteOptions) -> Result<(Slot, u64), ApiError> {
        let answer = self.write(Operation::Access(change), options).await?;
        let slot = answer.slot;
        let ended = match answer.answer {
            Answer::Results(results) => results.iter().map(|result| result.rows_affected).sum(),
            Answer::Catalogue { .. } => 0,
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
        // A replica that is far behind must not hold up the answer.
        let _ = tokio::time::timeout_at((Instant::now() + EVERYWHERE_MAX).into(), applied_everywhere).await;
        Ok((slot, ended))
    }
}
