//! Requests to the driver, and what its published status means for a request.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use d3b::api::ByteSize;
use d3b::{ApiError, Code, Origin, Rejection, ReplicaId, Ticket};
use d3b_driver::{CLIENT_ACTIVITY_WINDOW, DriverStatus, Event, Need, Phase, Unavailable};
use d3b_paxos::types::Ticks;
use tokio::sync::watch;

use super::request::errors::unavailable;
use crate::error::stopping;
use crate::event_loop::AnnouncedTime;
use crate::event_loop::replies::{Replies, Waiters};
use crate::storage::events::{DriverEvent, Events};
use crate::tasks::mailbox::Refused;
use crate::tasks::process::Clock;

/// Sends requests to the driver and watches its status.
pub struct DriverClient {
    pub replica: ReplicaId,
    /// Distinguishes this start of the replica from all others.
    pub(crate) incarnation: u64,
    pub(crate) clock: Clock,
    pub(crate) events: Events,
    pub(crate) replies: Arc<Replies>,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) log_time: AnnouncedTime,
    pub(crate) next_ticket: AtomicU64,
    /// The earliest tick at which to notify the driver of another local read.
    pub(crate) local_read_due: AtomicU64,
}

impl DriverClient {
    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.next_ticket.fetch_add(1, Relaxed))
    }

    /// Identifies one of this process's writes in the log.
    pub(crate) fn origin(&self, ticket: Ticket) -> Origin {
        Origin { replica: self.replica, incarnation: self.incarnation, ticket }
    }

    pub(crate) fn send(&self, event: DriverEvent) -> Result<(), ApiError> {
        self.events.try_send(event).map_err(|refused| match refused {
            Refused::Full => ApiError::new(Code::Overloaded, "the request queue is full"),
            Refused::Closed => stopping(),
        })
    }

    /// Sends the request that `event` builds, and waits for the reply. The driver replies by the request's deadline.
    pub(crate) async fn ask<T>(
        &self,
        waiters: impl FnOnce(&Replies) -> &Waiters<T>,
        event: impl FnOnce(Ticket) -> DriverEvent,
    ) -> Result<T, ApiError> {
        let ticket = self.ticket();
        let reply = waiters(&self.replies).expect(ticket);
        self.send(event(ticket))?;
        reply.await.ok_or_else(stopping)
    }

    /// Notifies the driver of a local read, so that it does not hold back entries for batching while a client waits.
    pub fn note_local_read(&self) {
        let now = self.clock.ticks(Instant::now()).0;
        let due = &self.local_read_due;
        if now >= due.load(Relaxed) {
            due.store(now + CLIENT_ACTIVITY_WINDOW.0 / 2, Relaxed);
            // If the driver's queue is full, the next notification will get through.
            let _ = self.send(Event::LocalRead);
        }
    }

    /// Returns the driver's current status. Forces a publish, because the published status can be about one heartbeat
    /// old. A low-priority thread gets the published status: see [`crate::tasks::mailbox`].
    pub(crate) fn status(&self) -> Arc<DriverStatus> {
        self.events.publish();
        Arc::clone(&self.status.borrow())
    }

    /// Waits until the status satisfies `reached`. Returns false if `deadline` passes first.
    pub(crate) async fn wait_for(
        &self,
        deadline: Instant,
        reached: impl Fn(&DriverStatus) -> bool,
    ) -> Result<bool, ApiError> {
        let mut status = self.status.clone();
        let waited = status.wait_for(|status| reached(status));
        match tokio::time::timeout_at(tokio::time::Instant::from_std(deadline), waited).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Ok(false),
        }
    }

    /// Waits until `other` is unreachable, or the driver has stopped.
    pub(crate) fn unreachable(&self, other: ReplicaId) -> impl Future<Output = ()> + Send + use<> {
        let mut status = self.status.clone();
        async move { drop(status.wait_for(|now| !now.members.iter().any(|it| it.id == other && it.reachable)).await) }
    }

    /// Returns the cluster ID, or `None` until the cluster has formed.
    #[must_use]
    pub fn cluster_id(&self) -> Option<d3b::ClusterId> {
        // It never changes, so the driver's lock is needed only until it has been published.
        let published = self.status.borrow().cluster;
        published.or_else(|| self.status().cluster)
    }

    pub(crate) fn other_replicas(&self) -> Vec<ReplicaId> {
        self.status.borrow().others(self.replica)
    }

    /// Returns whether this replica believes it is the leader. Use a read index to confirm that this is current.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.status().phase == Phase::Leader
    }

    /// Waits until [`Self::leads`] differs from `leads`.
    pub async fn leadership_changed(&self, leads: bool) {
        let mut status = self.status.clone();
        if status.wait_for(|status| (status.phase == Phase::Leader) != leads).await.is_err() {
            std::future::pending().await
        }
    }

    /// Estimates the current log time, in milliseconds since the Unix epoch, from the leader's last timestamp and the
    /// time elapsed since.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if this replica has not heard from a leader yet.
    pub(crate) fn log_time_ms(&self) -> Result<u64, Rejection> {
        let (time, at) = d3b::lock(&self.log_time).ok_or_else(no_leader_yet)?;
        // Both instants are rounded, and the estimate must not be ahead of the leader.
        let elapsed = self.clock.ticks(Instant::now()).0.saturating_sub(at.0).saturating_sub(1);
        Ok(time.after(Ticks(elapsed)))
    }

    /// Returns whether this replica accepts new requests. During a SQLite upgrade, requests may have to wait or be
    /// relayed.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        self.status.borrow().sqlite.takes_requests()
    }

    /// Fails unless this replica's data is known to come from the active SQLite version.
    pub(crate) fn check_release(&self) -> Result<(), ApiError> {
        if self.status.borrow().sqlite.is_authoritative { Ok(()) } else { Err(unavailable(Unavailable::SqliteUpgrade)) }
    }

    /// Fails while this replica is quarantined. Its data has diverged from the majority, so not even a stale read may
    /// return it.
    pub(crate) fn check_quarantine(&self) -> Result<(), ApiError> {
        let Phase::Quarantined { reason } = &self.status.borrow().phase else { return Ok(()) };
        Err(unavailable(Unavailable::Quarantined { reason: reason.clone() }))
    }

    pub(crate) fn has_full_disk(&self) -> bool {
        self.status().members.iter().any(|member| member.id == self.replica && member.is_disk_full)
    }

    /// Rejects an operation before it is proposed if any replica has too little free space for it.
    pub(crate) fn check_disk_space(&self, need: Need, command_bytes: usize) -> Result<(), ApiError> {
        // Free space is unknown until the cluster has formed.
        let Some((replica, disk)) = self.status.borrow().limiting_disk else { return Ok(()) };
        let Some(space) = disk.left_for(need, command_bytes) else { return Ok(()) };
        let files = match need {
            Need::Blob { here, .. } if replica == self.replica => here,
            Need::Blob { elsewhere, .. } => elsewhere,
            Need::Little | Need::Removal | Need::Write => 0,
        };
        if space > files {
            return Ok(());
        }
        let detail = format!("not enough disk space: replica {replica} can accept only {} of writes", ByteSize(space));
        let hint = if replica == self.replica {
            "use another replica, and free up disk space on this one; see d3b-recovery(7)"
        } else {
            "free up disk space on that replica, or drop databases; see d3b-recovery(7)"
        };
        Err(ApiError::new(Code::DiskFull, detail).with_hint(hint))
    }

    /// Fails if the last contact with the leader was more than `bound` ago.
    pub(crate) fn check_staleness(&self, bound: Duration) -> Result<(), ApiError> {
        let heard_at = self.status().leader_heard_at.ok_or_else(no_leader_yet)?;
        let age = self.clock.ticks(Instant::now()).0.saturating_sub(heard_at.0);
        let limit = bound.as_millis();
        if u128::from(age) <= limit {
            return Ok(());
        }
        let detail =
            format!("last contact with the leader was {age} ms ago, which exceeds the staleness limit of {limit} ms");
        Err(ApiError::new(Code::NotReady, detail))
    }
}

fn no_leader_yet() -> Rejection {
    Rejection::new(Code::NotReady, "this replica has not heard from a leader yet")
}
