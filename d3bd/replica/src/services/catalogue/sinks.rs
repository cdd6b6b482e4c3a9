//! Sink management, and the change reads needed to deliver to sinks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::sinks::SinkChanged;
use d3b::sink::{SINKS_EXECUTION, SinkChange, StoredSink};
use d3b::{ApiError, Code, DatabaseName, DatabaseOperation, Operation, OperationResult, Rejection, Slot};
use d3b_engine::reader::{ChangeFeeds, Demand};

use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::client::acquire_permit;
use crate::services::request::options::{ReadOptions, WriteOptions};
use crate::services::writes::Writes;
use crate::tasks::blocking::blocking;
use crate::tasks::fair_share::PermitPool;

/// How long a sink read waits for a long-running write before reading only the earlier changes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Lists and modifies sinks, and reads the changes to deliver to them.
pub struct Sinks {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    /// Change reads. Each may hold a large entry in memory.
    pub(crate) permits: PermitPool,
}

impl Sinks {
    /// Returns all sinks, including their secrets, ordered by ID.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn list(&self, options: ReadOptions) -> Result<Vec<StoredSink>, ApiError> {
        self.reads.wait_until_fresh(options, Some(&DatabaseName::catalogue())).await?;
        Ok(self.reads.on_readers(options.deadline, |readers, _| readers.catalogue.sinks()).await?)
    }

    /// Applies a change to the sinks. Adding a sink enables change data capture on its database.
    ///
    /// # Errors
    ///
    /// Returns `precondition` while any member runs a version without sink support. Also fails if the change is
    /// rejected or the cluster is unavailable.
    pub async fn change(&self, change: SinkChange, options: WriteOptions) -> Result<SinkChanged, ApiError> {
        let is_too_early = || self.driver.status().execution < SINKS_EXECUTION;
        if is_too_early() {
            // This replica may just be lagging.
            self.reads.read_index(options.deadline).await?;
        }
        if is_too_early() {
            return Err(ApiError::new(Code::Precondition, "sinks require a newer version of d3bd on every replica")
                .with_hint("finish the upgrade, or remove the replicas that no longer exist"));
        }
        if let SinkChange::Add { db, .. } = &change {
            let keep = DatabaseOperation::KeepChanges { keep: true }.on(db.clone());
            self.writes.write(keep, WriteOptions { key: None, ..options.clone() }).await?;
        }
        let written = self.writes.write(Operation::from(change), options).await?;
        let id = match written.result {
            OperationResult::Results(results) => results.first().map_or(0, |result| result.counters.last_insert_rowid),
            OperationResult::Catalogue { .. } => 0,
        };
        Ok(SinkChanged { id: id.cast_unsigned(), slot: written.slot.0 })
    }

    /// Runs a read for a sink. Sinks have their own permit pool, so that thousands of them cannot starve clients. The read
    /// sees entries up to the slot `written`, unless one of them is long-running.
    ///
    /// # Errors
    ///
    /// Fails if the database was dropped, has change data capture disabled, or is out of service on this replica.
    pub async fn read<T: Send + 'static>(
        &self,
        db: &DatabaseName,
        written: Slot,
        read: impl FnOnce(&ChangeFeeds, &DatabaseName) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, ApiError> {
        let _ = self.reads.wait(Demand::All(Some(db)), written, Instant::now() + WRITE_TIMEOUT).await;
        let permit = acquire_permit(&self.permits, None).await?;
        let readers = self.reads.readers.clone();
        let db = db.clone();
        let result = blocking(move || {
            let _permit = permit;
            readers.catalogue.check_served(&db)?;
            read(&readers.feeds, &db)
        });
        let result = result.await??;
        self.driver.check_quarantine()?;
        self.driver.check_release().map(|()| result)
    }
}
