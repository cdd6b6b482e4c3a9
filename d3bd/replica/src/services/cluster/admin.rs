//! Maintenance operations on a single replica: checkpoint, log compaction, verification and rebuild. A replica also
//! performs these automatically.

use std::time::{Duration, Instant};

use d3b::api::{Compared, LogCorruption, LogVerified, Verified, Version};
use d3b::{ApiError, Code, Slot};
use tokio::sync::oneshot;

use crate::apply::ApplierRequest;
use crate::services::{Handle, stopping};
use crate::storage::log::{LogCheck, LogReader};
use crate::tasks::blocking::blocking;
use d3b_driver::{DriverStatus, Event, Phase};

/// How often [`AdminApi::compact`] checks whether compaction has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of log bytes to verify per read.
const READ_BYTES: u64 = 1 << 20;

/// Inspects and maintains this replica.
#[derive(Clone, Copy)]
pub struct AdminApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl AdminApi<'_> {
    /// Returns the maximum number of client connections allowed by the file descriptor limit.
    #[must_use]
    pub fn clients_max(self) -> u64 {
        self.handle.parts().clients_max
    }

    /// Makes all applied entries durable in this replica's databases, and returns the last durable slot.
    ///
    /// # Errors
    ///
    /// Returns `overloaded`, `request-timeout`, or `not-ready` if the replica is shutting down.
    pub async fn checkpoint(self, deadline: Instant) -> Result<Slot, ApiError> {
        let (reply, done) = oneshot::channel();
        self.ask_applier(ApplierRequest::Checkpoint(reply), done, deadline).await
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
    pub async fn compact(self, upto: Slot, must_erase: bool, deadline: Instant) -> Result<Slot, ApiError> {
        if must_erase {
            let published = self.handle.parts().published.clone();
            blocking(move || published.withdraw_if_contains(|_| true)).await?;
        }
        let (reply, done) = oneshot::channel();
        let base = self.ask_applier(ApplierRequest::Cut { upto, reply }, done, deadline).await?;
        // Compaction is asynchronous: it passes through the driver and then the log writer.
        while self.handle.parts().log.base() < base {
            if Instant::now() >= deadline {
                return Err(timed_out());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let base = self.handle.parts().log.base();
        let (reply, done) = oneshot::channel();
        self.handle.parts().log_eraser.erase(move |is_erased| _ = reply.send(is_erased));
        let is_erased = tokio::time::timeout_at(deadline.into(), done).await.map_err(|_| timed_out())?;
        let is_erased = is_erased.map_err(|_| stopping())?;
        let cause = match (must_erase, base < upto, is_erased) {
            (false, ..) | (true, false, true) => return Ok(base),
            (true, true, _) => format!("slot {base} is not applied yet, or a backup or a new snapshot still needs it"),
            (true, false, false) => "too many entries remain, the disk is full, or the log is being read".to_owned(),
        };
        Err(ApiError::new(Code::Precondition, format!("cannot erase the log below slot {upto}: {cause}"))
            .with_hint("retry later, with a recent slot"))
    }

    async fn ask_applier(
        self,
        request: ApplierRequest,
        done: oneshot::Receiver<Slot>,
        deadline: Instant,
    ) -> Result<Slot, ApiError> {
        let requests = &self.handle.parts().applier_requests;
        requests
            .try_send(request)
            .map_err(|_| ApiError::new(Code::Overloaded, "too many maintenance requests are queued"))?;
        match tokio::time::timeout_at(deadline.into(), done).await {
            Ok(done) => done.map_err(|_| stopping()),
            Err(_) => Err(timed_out()),
        }
    }

    /// Reports how many databases have been compared with each peer, and which ones diverge. If `log` is set, also
    /// scans the entire log for corruption.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if a log verification is already running, or `internal` if the log cannot be read.
    pub async fn verify(self, log: bool) -> Result<Verified, ApiError> {
        let parts = self.handle.parts();
        let readers = parts.readers.clone();
        let here = self.handle.cluster();
        let databases = blocking(move || readers.ids()).await?.map_err(ApiError::from)?.len() as u64;
        let status = DriverStatus::clone(&parts.status.borrow());
        // Read replicas do not report fingerprints.
        let others = status.members.iter().filter(|member| member.id != parts.replica && !member.is_reader);
        let compared =
            others.map(|member| Compared { replica: member.id.0, databases: (member.compared as u64).min(databases) });
        let compared = compared.collect();
        let log = if log {
            let permit = self.handle.inner.limits.log_check.begin();
            let permit =
                permit.ok_or_else(|| ApiError::new(Code::Overloaded, "a log verification is already in progress"))?;
            let reader = parts.log.clone();
            let read = blocking(move || {
                let _permit = permit;
                read_log(&reader)
            });
            Some(read.await??)
        } else {
            None
        };
        let replica = here.replica;
        let state = here.state;
        let applied = here.applied;
        let divergent = here.divergent;
        Ok(Verified { replica, state, applied, databases, compared, divergent, log })
    }

    /// Starts replacing this replica's databases with those of a healthy peer. Does not wait for completion.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if the replica is not quarantined, unless `force` is set and a peer is reachable.
    pub fn rebuild(self, force: bool) -> Result<(), ApiError> {
        let status = self.handle.status();
        if matches!(status.phase, Phase::Quarantined { .. }) {
            return self.handle.parts().send(Event::Rebuild { force });
        }
        if force {
            if !status.members.iter().any(|member| member.id != self.handle.replica() && member.reachable) {
                return Err(ApiError::new(Code::Precondition, "cannot rebuild: no other replica is reachable")
                    .with_hint("start another replica first"));
            }
            return self.handle.parts().send(Event::Rebuild { force });
        }
        Err(ApiError::new(
            Code::Precondition,
            "this replica is not quarantined; it repairs corrupt databases automatically",
        )
        .with_hint("use force=true to replace its databases anyway"))
    }

    #[must_use]
    pub fn version(self) -> Version {
        Version {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            sqlite: d3b_engine::release::own().to_string(),
            execution: self.handle.parts().execution,
            peer_port: self.handle.parts().peer_port,
        }
    }

    /// Describes this replica's state in one sentence.
    #[must_use]
    pub fn summary(self) -> String {
        self.handle.members().join_error().map_or_else(|| self.handle.status().summary(), |error| error.detail)
    }
}

fn timed_out() -> ApiError {
    ApiError::new(Code::RequestTimeout, "timed out waiting for the operation to finish")
        .with_hint("the operation continues in the background; retry later")
}

/// Reads every record and verifies its checksum.
fn read_log(log: &LogReader) -> Result<LogVerified, ApiError> {
    let mut base = log.base();
    let last = log.last();
    let mut next = base;
    let mut corrupt = None;
    while next <= last {
        match log.check(next, last, READ_BYTES) {
            LogCheck::Intact { last: end, .. } if end >= next => next = end.next(),
            LogCheck::Intact { .. } => break,
            LogCheck::Corrupt { slot, .. } if slot < log.base() => {
                // The record was compacted concurrently; it is not corrupt.
                base = log.base();
                next = next.max(base);
            }
            LogCheck::Corrupt { slot, reason } => {
                corrupt = Some(LogCorruption { slot: slot.0, problem: reason });
                break;
            }
            LogCheck::Unread(reason) => {
                return Err(ApiError::new(Code::Internal, format!("cannot read the log: {reason}")));
            }
        }
    }
    Ok(LogVerified { base: base.0, last: last.0, corrupt })
}
