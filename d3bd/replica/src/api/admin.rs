//! The operator's requests to one replica: checkpoint, compaction of the log, verification, rebuild. A replica also does
//! these by itself.

use std::time::{Duration, Instant};

use d3b::api::{Compared, LogCorruption, LogVerified, Verified, Version};
use d3b::{ApiError, Code, Slot};
use tokio::sync::oneshot;

use super::{Handle, stopping};
use crate::apply::ApplierRequest;
use crate::storage::log::{LogCheck, LogReader};
use crate::tasks::blocking::blocking;
use d3b_driver::{DriverStatus, Event, Phase};

/// How often [`AdminApi::compact`] checks whether the log was cut.
const LOOK: Duration = Duration::from_millis(20);
/// How many bytes of the log are read at once.
const PIECE: u64 = 1 << 20;

/// Inspects and maintains this replica.
#[derive(Clone, Copy)]
pub struct AdminApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl AdminApi<'_> {
    /// How many connections of clients the files of this process allow.
    #[must_use]
    pub fn clients_max(self) -> u64 {
        self.handle.parts().clients_max
    }

    /// Makes every applied entry durable in the databases of this replica, and returns the last durable slot.
    ///
    /// # Errors
    /// `overloaded`, `request-timeout`, or `not-ready` if this replica is stopping.
    pub async fn checkpoint(self, deadline: Instant) -> Result<Slot, ApiError> {
        let (reply, done) = oneshot::channel();
        self.ask_applier(ApplierRequest::Checkpoint(reply), done, deadline).await
    }

    /// Cuts this replica's log at slot `upto`, or at the highest slot below it that is safe. Returns the new log base.
    ///
    /// # Errors
    /// `overloaded`, `request-timeout`, or `not-ready` if this replica is stopping.
    pub async fn compact(self, upto: Slot, deadline: Instant) -> Result<Slot, ApiError> {
        let (reply, done) = oneshot::channel();
        let base = self.ask_applier(ApplierRequest::Cut { upto, reply }, done, deadline).await?;
        // The driver and then the log thread carry out the cut.
        while self.handle.parts().log.base() < base {
            if Instant::now() >= deadline {
                return Err(late());
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(self.handle.parts().log.base())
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
            Err(_) => Err(late()),
        }
    }

    /// Returns how many databases this replica has compared with each other replica, and where they differ. With `log`,
    /// it also reads its whole log and checks it for damage.
    ///
    /// # Errors
    /// `overloaded` while another request verifies the log, `internal` if the log cannot be read.
    pub async fn verify(self, log: bool) -> Result<Verified, ApiError> {
        let parts = self.handle.parts();
        let readers = parts.readers.clone();
        let here = self.handle.cluster();
        let databases = blocking(move || readers.ids()).await?.map_err(ApiError::from)?.len() as u64;
        let status = DriverStatus::clone(&parts.status.borrow());
        // Readers tell no fingerprints.
        let others = status.members.iter().filter(|member| member.id != parts.replica && !member.is_reader);
        let compared =
            others.map(|member| Compared { replica: member.id.0, databases: (member.compared as u64).min(databases) });
        let compared = compared.collect();
        let log = if log {
            let place = self.handle.inner.limits.log_check.begin();
            let place = place.ok_or_else(|| ApiError::new(Code::Overloaded, "another request is verifying the log"))?;
            let reader = parts.log.clone();
            let read = blocking(move || {
                let _place = place;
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

    /// Begins to replace this replica's databases by those of a healthy peer. Returns before that is finished.
    ///
    /// # Errors
    /// `precondition` if this replica is not quarantined. With `force`, only if it can reach no other one, either.
    pub fn rebuild(self, force: bool) -> Result<(), ApiError> {
        let status = self.handle.status();
        if matches!(status.phase, Phase::Quarantined { .. }) {
            return self.handle.parts().send(Event::Rebuild { force });
        }
        if force {
            if !status.members.iter().any(|member| member.id != self.handle.replica() && member.reachable) {
                return Err(ApiError::new(
                    Code::Precondition,
                    "this replica can reach no other one to be rebuilt from",
                )
                .with_hint("start another replica first"));
            }
            return self.handle.parts().send(Event::Rebuild { force });
        }
        Err(ApiError::new(
            Code::Precondition,
            "this replica is not quarantined: it repairs damaged databases by itself",
        )
        .with_hint("force=true replaces its databases all the same"))
    }

    #[must_use]
    pub fn version(self) -> Version {
        Version {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            sqlite: d3b_engine::release::own().to_string(),
            execution: self.handle.parts().execution,
        }
    }

    /// Describes this replica's state in one sentence.
    #[must_use]
    pub fn summary(self) -> String {
        self.handle.status().summary()
    }
}

fn late() -> ApiError {
    ApiError::new(Code::RequestTimeout, "this replica has not finished yet").with_hint("it continues; ask again later")
}

/// Reads every record and verifies its checksum.
fn read_log(log: &LogReader) -> Result<LogVerified, ApiError> {
    let mut base = log.base();
    let last = log.last();
    let mut next = base;
    let mut corrupt = None;
    while next <= last {
        match log.check(next, last, PIECE) {
            LogCheck::Sound { last: end, .. } if end >= next => next = end.next(),
            LogCheck::Sound { .. } => break,
            LogCheck::Corrupt { slot, .. } if slot < log.base() => {
                // The log was cut in the meantime, so this record is gone and not damaged.
                base = log.base();
                next = next.max(base);
            }
            LogCheck::Corrupt { slot, problem } => {
                corrupt = Some(LogCorruption { slot: slot.0, problem });
                break;
            }
            LogCheck::Unread(problem) => {
                return Err(ApiError::new(Code::Internal, format!("the log cannot be read: {problem}")));
            }
        }
    }
    Ok(LogVerified { base: base.0, last: last.0, corrupt })
}
