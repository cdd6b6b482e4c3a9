//! Maintenance operations on a single replica: checkpoint, log compaction, verification and rebuild. A replica also
//! performs these automatically.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::{ClusterInfo, LogVerified, Verified};
use d3b::{ApiError, Code, Slot};
use d3b_driver::{Event, MemberStatus, Phase};
use tokio::sync::oneshot;

use super::comparison::Comparison;
use super::status::ClusterView;
use crate::apply::{ApplierRequest, ApplierRequests};
use crate::error::stopping;
use crate::net::http_client::PeerConnector;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::storage::copies::OneAtATime;
use crate::storage::log::{LogEraser, LogReader};
use crate::storage::snapshot::PublishedSnapshot;
use crate::tasks::blocking::blocking;

/// How often [`Maintenance::compact`] checks whether compaction has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Inspects and maintains this replica.
pub struct Maintenance {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) cluster: Arc<ClusterView>,
    pub(crate) peers: PeerConnector,
    pub(crate) log: LogReader,
    pub(crate) applier: ApplierRequests,
    pub(crate) log_eraser: LogEraser,
    pub(crate) published: PublishedSnapshot,
    pub(crate) log_check: OneAtATime,
}

impl Maintenance {
    /// Makes all applied entries durable in this replica's databases, and returns the last durable slot.
    ///
    /// # Errors
    ///
    /// Returns `overloaded`, `request-timeout`, or `not-ready` if the replica is shutting down.
    pub async fn checkpoint(&self, deadline: Instant) -> Result<Slot, ApiError> {
        within(deadline, self.applier.ask(ApplierRequest::Checkpoint)).await
    }

    /// Compacts the log up to slot `upto`, or up to the highest safe slot below it. Returns the new log base.
    ///
    /// If few records remain, the removed ones are also erased from the log's files. With `must_erase`, the published
    /// snapshot is withdrawn first, and the call fails unless every record below `upto` was erased.
    ///
    /// # Errors
    ///
    /// Returns `overloaded`, `request-timeout`, or `not-ready` if the replica is shutting down, and `precondition` if a
    /// required erasure is not possible now.
    pub async fn compact(&self, upto: Slot, must_erase: bool, deadline: Instant) -> Result<Slot, ApiError> {
        if must_erase {
            let published = self.published.clone();
            blocking(move || published.withdraw()).await?;
        }
        let base = within(deadline, self.applier.ask(|reply| ApplierRequest::Cut { upto, reply })).await?;
        // Compaction is asynchronous: it passes through the driver and then the log writer.
        while self.log.base() < base {
            if Instant::now() >= deadline {
                return Err(timed_out());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let base = self.log.base();
        let (reply, done) = oneshot::channel();
        self.log_eraser.erase(move |is_erased| _ = reply.send(is_erased));
        let is_erased = within(deadline, async { done.await.map_err(|_| stopping()) }).await?;
        let parked = self.reads.look_up(|readers| readers.catalogue.first_parked()).await?;
        let kept = parked.map_or(base, |parked| base.min(parked.previous()));
        let cause = match (must_erase, kept < upto, is_erased) {
            (false, ..) | (true, false, true) => return Ok(base),
            (true, true, _) => format!("slot {kept} is not applied yet, or a backup or a new snapshot still needs it"),
            (true, false, false) => "too many entries remain, the disk is full, or the log is being read".to_owned(),
        };
        Err(ApiError::new(Code::Precondition, format!("cannot erase the log below slot {upto}: {cause}"))
            .with_hint("retry later, with a recent slot"))
    }

    /// Compares every database with each peer's, and reports how many were compared and which ones diverge. If `log` is set, also
    /// scans the entire log for corruption.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if a log verification is already running, or `internal` if the log cannot be read.
    pub async fn verify(&self, log: bool) -> Result<Verified, ApiError> {
        let ids = self.reads.look_up(|readers| readers.catalogue.ids()).await?;
        let status = self.driver.status();
        // The cluster does not depend on read replicas. They compare themselves with the others.
        let others = status.members.iter().filter(|member| member.id != self.driver.replica && !member.is_reader);
        let compare = |member: &MemberStatus| Comparison::run(&self.reads, &self.peers, member.id, &ids);
        let comparisons = futures_util::future::join_all(others.map(compare)).await;
        let existing = BTreeSet::from_iter(self.reads.look_up(|readers| readers.catalogue.ids()).await?);
        let ids: Vec<_> = ids.into_iter().filter(|id| existing.contains(id)).collect();
        let databases = ids.len() as u64;
        let compared = comparisons.iter().map(|comparison| comparison.result(&ids)).collect();
        let ClusterInfo { replica, state, applied, mut divergent, .. } = self.cluster.describe();
        for found in comparisons.into_iter().flat_map(|comparison| comparison.divergent) {
            if !divergent.iter().any(|known| (&known.id, known.replica) == (&found.id, found.replica)) {
                divergent.push(found);
            }
        }
        let log = if log { Some(self.verify_log().await?) } else { None };
        Ok(Verified { replica, state, applied, databases, compared, divergent, log })
    }

    /// Reads every record and verifies its checksum.
    async fn verify_log(&self) -> Result<LogVerified, ApiError> {
        let busy = || ApiError::new(Code::Overloaded, "a log verification is already in progress");
        let permit = self.log_check.begin().ok_or_else(busy)?;
        let log = self.log.clone();
        let last = log.last();
        let (corruption, _permit) = blocking(move || (log.verify(log.base(), last, |_| true), permit)).await?;
        let corruption =
            corruption.map_err(|error| ApiError::new(Code::Internal, format!("cannot read the log: {error}")))?;
        Ok(LogVerified { base: self.log.base().0, last: last.0, corruption })
    }

    /// Starts replacing this replica's databases with those of a healthy peer. Does not wait for completion.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if the replica is not quarantined, unless `force` is set and a peer is reachable.
    pub fn rebuild(&self, force: bool) -> Result<(), ApiError> {
        let status = self.driver.status();
        let has_peer = status.members.iter().any(|member| member.id != self.driver.replica && member.reachable);
        if matches!(status.phase, Phase::Quarantined { .. }) || force && has_peer {
            return self.driver.send(Event::Rebuild { force });
        }
        if force {
            return Err(ApiError::new(Code::Precondition, "cannot rebuild: no other replica is reachable")
                .with_hint("start another replica first"));
        }
        let detail = "this replica is not quarantined; it repairs corrupt databases automatically";
        Err(ApiError::new(Code::Precondition, detail).with_hint("use force=true to replace its databases anyway"))
    }
}

pub(crate) async fn within<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::time::timeout_at(deadline.into(), work).await.map_err(|_| timed_out())?
}

fn timed_out() -> ApiError {
    ApiError::new(Code::RequestTimeout, "timed out waiting for the operation to finish")
        .with_hint("the operation continues in the background; retry later")
}
