//! The requests that read the Paxos log.

pub(crate) mod describe;
pub(crate) mod page;

use d3b::api::{LogEntryInfo, LogPage};
use d3b::{ApiError, Slot};
use d3b_driver::DriverStatus;

use super::{Handle, place};
use crate::api::log::page::{LogQuery, LogView};
use crate::tasks::blocking::blocking;

/// Reads the Paxos log.
#[derive(Clone, Copy)]
pub struct LogApi<'h> {
    pub(super) handle: &'h Handle,
}

impl LogApi<'_> {
    /// Returns entries of the Paxos log in the order of their slots. `select` chooses entries, and may change how they are shown.
    ///
    /// # Errors
    /// `slot-compacted` if the range begins below the log base, `internal` if the log cannot be read.
    pub async fn page(
        self,
        query: LogQuery,
        select: impl Fn(&mut LogEntryInfo) -> bool + Send + Sync + 'static,
    ) -> Result<LogPage, ApiError> {
        let place = place(&self.handle.inner.limits.reads, None).await?;
        let view = self.view().await;
        blocking(move || {
            let _place = place;
            view.page(&query, &select)
        })
        .await?
    }

    /// Returns one entry of the Paxos log.
    ///
    /// # Errors
    /// `not-found` above the last slot, `slot-compacted` below the log base.
    pub async fn entry(self, slot: u64) -> Result<LogEntryInfo, ApiError> {
        let _place = place(&self.handle.inner.limits.reads, None).await?;
        let view = self.view().await;
        let mut entry = blocking(move || view.entry(Slot(slot))).await??;
        entry.steps = Some(self.handle.parts().steps.lock().expect("no panic while held").of(Slot(slot)));
        Ok(entry)
    }

    /// Returns what it takes to describe log entries. The driver publishes its status a little after entries are
    /// applied, but a client that follows the log is woken when they are applied. So this raises the status to the
    /// applied slot: the client sees the outcomes of the new entries.
    async fn view(self) -> LogView {
        let parts = self.handle.parts();
        let mut status = DriverStatus::clone(&self.handle.status());
        status.applied = status.applied.max(*parts.progress.borrow());
        // Deferred entries have no outcome yet.
        self.handle.wait_for_recent(None).await;
        status.commit = status.commit.max(status.applied);
        status.applied = status.applied.min(parts.readers.progress().committed_everywhere());
        LogView { log: parts.log.clone(), readers: parts.readers.clone(), status }
    }
}
