//! Read access to the Paxos log.

pub(crate) mod describe;
pub(crate) mod page;

use d3b::api::{LogEntryInfo, LogPage};
use d3b::{ApiError, Slot};
use d3b_driver::DriverStatus;

use super::{Handle, acquire_permit};
use crate::services::log::page::{LogQuery, LogView};
use crate::tasks::blocking::blocking;

/// Reads the Paxos log.
#[derive(Clone, Copy)]
pub struct LogApi<'h> {
    pub(super) handle: &'h Handle,
}

impl LogApi<'_> {
    /// Returns a page of log entries in slot order. `select` filters the entries and may modify them.
    ///
    /// # Errors
    ///
    /// Returns `slot-compacted` if the range starts below the log base, or `internal` if the log cannot be read.
    pub async fn page(
        self,
        query: LogQuery,
        select: impl Fn(&mut LogEntryInfo) -> bool + Send + Sync + 'static,
    ) -> Result<LogPage, ApiError> {
        let permit = acquire_permit(&self.handle.inner.limits.reads, None).await?;
        let view = self.view().await;
        blocking(move || {
            let _permit = permit;
            view.page(&query, &select)
        })
        .await?
    }

    /// Returns one log entry.
    ///
    /// # Errors
    ///
    /// Returns `not-found` for a slot past the end of the log, or `slot-compacted` for one below the log base.
    pub async fn entry(self, slot: u64) -> Result<LogEntryInfo, ApiError> {
        let _permit = acquire_permit(&self.handle.inner.limits.reads, None).await?;
        let view = self.view().await;
        let mut entry = blocking(move || view.entry(Slot(slot))).await??;
        entry.steps = Some(self.handle.parts().steps.lock().expect("mutex poisoned").of(Slot(slot)));
        Ok(entry)
    }

    /// Captures the state needed to describe log entries.
    ///
    /// A client that tails the log is woken as soon as entries are applied, slightly before the driver publishes its
    /// status. The status is therefore advanced to the applied slot, so that the client sees the new entries' outcomes.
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
