//! Read access to the Paxos log.

pub(crate) mod page;

use std::sync::{Arc, Mutex};

use d3b::api::{LogEntryInfo, LogPage};
use d3b::{ApiError, Slot, lock};
use d3b_driver::DriverStatus;

use super::driver::DriverClient;
use super::reads::Reads;
use super::request::client::acquire_permit;
use crate::event_loop::timeline::Timeline;
use crate::services::log::page::{EntryFilter, LogQuery, LogView};
use crate::storage::log::LogReader;
use crate::tasks::blocking::blocking;

/// Reads the Paxos log.
pub struct LogBrowser {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) log: LogReader,
    pub(crate) steps: Arc<Mutex<Timeline>>,
}

impl LogBrowser {
    /// Returns a page of log entries in slot order.
    ///
    /// # Errors
    ///
    /// Returns `slot-compacted` if the range starts below the log base, or `internal` if the log cannot be read.
    pub async fn page(&self, query: LogQuery, filter: impl EntryFilter) -> Result<LogPage, ApiError> {
        self.read(move |view| view.page(&query, &filter)).await
    }

    /// Returns one log entry.
    ///
    /// # Errors
    ///
    /// Returns `not-found` for a slot past the end of the log, or `slot-compacted` for one below the log base.
    pub async fn entry(&self, slot: u64) -> Result<LogEntryInfo, ApiError> {
        let mut entry = self.read(move |view| view.entry(Slot(slot))).await?;
        entry.steps = Some(lock(&self.steps).of(Slot(slot)));
        Ok(entry)
    }

    /// Runs `work` on a blocking thread, which keeps its read permit even if the client disconnects.
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(LogView) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = acquire_permit(&self.reads.permits, None).await?;
        let view = self.view().await;
        blocking(move || {
            let _permit = permit;
            work(view)
        })
        .await?
    }

    /// Captures the state needed to describe log entries.
    ///
    /// A client that tails the log is woken as soon as entries are applied, slightly before the driver publishes its
    /// status. The status is therefore advanced to the applied slot, so that the client sees the new entries' outcomes.
    async fn view(&self) -> LogView {
        let mut status = DriverStatus::clone(&self.driver.status());
        status.applied = status.applied.max(*self.reads.progress.borrow());
        // Deferred entries have no outcome yet.
        self.reads.wait_for_recent(None).await;
        status.commit = status.commit.max(status.applied);
        status.applied = status.applied.min(self.reads.readers.progress.committed_everywhere());
        LogView { log: self.log.clone(), readers: self.reads.readers.clone(), status }
    }
}
