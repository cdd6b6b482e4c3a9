//! The sinks of the cluster, and what the replica needs that sends their changes.

use std::time::{Duration, Instant};

use d3b::api::sinks::SinkChanged;
use d3b::sink::{SINKS_EXECUTION, SinkBacklog, SinkChange, StoredSink};
use d3b::{Answer, ApiError, Code, DatabaseId, DatabaseName, Operation, Rejection, Slot};
use d3b_driver::Phase;
use d3b_engine::reader::{Demand, SinkPage, SinkReader};

use super::{Handle, ReadOptions, WriteOptions, place};
use crate::tasks::blocking::blocking;

/// How long a read for a sink waits for a long write. Then it reads the changes before that write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The slots that a read for a sink is about.
#[derive(Debug, Clone, Copy)]
pub struct SinkSlots {
    /// The first one whose changes it reads.
    pub from: Slot,
    /// It sees the entries up to this one, unless one of them takes long.
    pub written: Slot,
}

/// Lists and changes sinks, and reads the changes that they send.
#[derive(Clone, Copy)]
pub struct SinkApi<'h> {
    pub(super) handle: &'h Handle,
}

impl SinkApi<'_> {
    /// All sinks with their secrets, ordered by id.
    ///
    /// # Errors
    /// The cluster cannot answer.
    pub async fn list(self, options: ReadOptions) -> Result<Vec<StoredSink>, ApiError> {
        self.handle.wait_until_fresh(options, Some(&DatabaseName::catalogue())).await?;
        self.handle.on_readers(options.deadline, |readers, _| Ok(SinkReader(readers).all()?)).await
    }

    /// Changes the sinks. The database of a new sink keeps its changes from now on.
    ///
    /// # Errors
    /// `precondition` while a member has a build without sinks; the change is refused, or the cluster cannot answer.
    pub async fn change(self, change: SinkChange, options: WriteOptions) -> Result<SinkChanged, ApiError> {
        let is_too_early = || self.handle.status().execution < SINKS_EXECUTION;
        if is_too_early() {
            // This replica may only be behind.
            self.handle.read_index(options.deadline).await?;
        }
        if is_too_early() {
            return Err(ApiError::new(Code::Precondition, "sinks need a newer d3bd on every replica")
                .with_hint("finish the update, or remove the replicas that are gone"));
        }
        if let SinkChange::Add { db, .. } = &change {
            self.handle
                .databases()
                .keep_changes(db.clone(), true, WriteOptions { key: None, ..options.clone() })
                .await?;
        }
        let written = self.handle.write(Operation::Sink(change), options).await?;
        let id = match written.answer {
            Answer::Results(results) => results.first().map_or(0, |result| result.counters.last_insert_rowid),
            Answer::Catalogue { .. } => 0,
        };
        Ok(SinkChanged { id: id.cast_unsigned(), slot: written.slot.0 })
    }

    /// Whether this replica takes itself for the leader. A read index makes sure that this is not old news.
    #[must_use]
    pub fn leads(self) -> bool {
        self.handle.status().phase == Phase::Leader
    }

    /// Waits until [`Self::leads`] is no longer `leads`.
    pub async fn leadership_changed(self, leads: bool) {
        let mut status = self.handle.parts().status.clone();
        if status.wait_for(|status| (status.phase == Phase::Leader) != leads).await.is_err() {
            std::future::pending().await
        }
    }

    /// Reads about `bytes_max` bytes of changes from a slot on, and has `encode` work on them on the same thread.
    ///
    /// # Errors
    /// The database is gone, does not keep its changes, or is not served here now.
    pub async fn read<T: Send + 'static>(
        self,
        source: (&DatabaseName, DatabaseId),
        SinkSlots { from, written }: SinkSlots,
        bytes_max: usize,
        encode: impl FnOnce(SinkPage) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.on_changes(source, written, move |reader, source| reader.page(source, from, bytes_max).map(encode)).await
    }

    /// Measures the changes that [`Self::read`] would find.
    ///
    /// # Errors
    /// The same.
    pub async fn backlog(
        self,
        source: (&DatabaseName, DatabaseId),
        SinkSlots { from, written }: SinkSlots,
    ) -> Result<SinkBacklog, ApiError> {
        self.on_changes(source, written, move |reader, source| reader.backlog(source, from)).await
    }

    /// Runs a read for a sink. Sinks have places of their own, so that thousands of them keep no client waiting.
    async fn on_changes<T: Send + 'static>(
        self,
        (db, id): (&DatabaseName, DatabaseId),
        written: Slot,
        read: impl FnOnce(SinkReader<'_>, (&DatabaseName, DatabaseId)) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, ApiError> {
        let handle = self.handle;
        let _ = handle.wait(Demand::All(Some(db)), written, Instant::now() + WRITE_TIMEOUT).await;
        let place = place(&handle.inner.limits.sink_reads, None).await?;
        let readers = handle.parts().readers.clone();
        let db = db.clone();
        let result = blocking(move || {
            let _place = place;
            readers.check_served(&db)?;
            read(SinkReader(&readers), (&db, id))
        });
        let result = result.await??;
        handle.check_quarantine()?;
        handle.check_release().map(|()| result)
    }
}
