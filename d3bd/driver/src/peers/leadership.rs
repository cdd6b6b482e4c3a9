//! Tracks the current leader, and whether this replica is in contact with it.

use d3b::{ReplicaId, Slot};
use d3b_paxos::types::{Ballot, Ticks};
use d3b_paxos::{Replica, Storage};

use crate::SETTLED_MAX;

/// The local view of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leadership {
    pub(crate) leader: Option<ReplicaId>,
    ballot: Option<Ballot>,
    /// The last known leader and its ballot. Pending writes were forwarded to it.
    forwarded_to: Option<(ReplicaId, Ballot)>,
    /// When the leader was last heard from. On the leader itself, when it last had a quorum.
    pub(crate) heard_at: Option<Ticks>,
    /// When this leader and ballot were first observed.
    since: Option<Ticks>,
    /// While catching up: a sample of the leader's commit index, and when it was taken. The replica has caught up once
    /// its log reaches that slot.
    catching_up: Option<(Ticks, Slot)>,
    /// See [`DriverStatus::settled_at`](crate::DriverStatus::settled_at).
    pub(crate) settled_at: Option<Ticks>,
}

impl Leadership {
    /// The current leader or, while there is none, the previous one.
    pub(crate) fn last_leader(&self) -> Option<ReplicaId> {
        self.forwarded_to.map(|(leader, _)| leader)
    }

    /// Reads the leader and ballot from the core. Returns true if either has changed, in which case writes forwarded to
    /// the old leader may be lost.
    pub(crate) fn update<S: Storage>(&mut self, core: &Replica<S>, me: ReplicaId, now: Ticks) -> bool {
        let leader = core.leader();
        let ballot = core.promised();
        if leader == Some(me) {
            self.heard_at = Some(now);
        }
        if (leader, Some(ballot)) == (self.leader, self.ballot) {
            return false;
        }
        // A leader that reappears with the same ballot has not lost any writes.
        let forwarded_to = leader.map(|leader| (leader, ballot));
        let changed = forwarded_to.is_some() && forwarded_to != self.forwarded_to;
        if changed {
            self.forwarded_to = forwarded_to;
        }
        match leader {
            Some(id) if leader != self.leader => tracing::info!(leader = %id, %ballot, "leader elected"),
            None if self.leader.is_some() => tracing::info!(%ballot, "leader lost"),
            Some(_) | None => {}
        }
        self.leader = leader;
        self.ballot = Some(ballot);
        self.since = leader.map(|_| now);
        self.catching_up = None;
        changed
    }

    /// Updates `settled_at`. `writing_since` is the start time of the current log write, if any.
    pub(crate) fn settle<S: Storage>(&mut self, core: &Replica<S>, writing_since: Option<Ticks>, now: Ticks) {
        let recent = |moment: Ticks| now.0 <= moment.0 + SETTLED_MAX.0;
        // A new leader may not know the true commit index yet.
        let in_contact = self.heard_at.is_some_and(recent) && self.since.is_some_and(|since| !recent(since));
        let Some(commit) = core.expected_upto().filter(|_| in_contact && writing_since.is_none_or(recent)) else {
            self.catching_up = None;
            return;
        };
        // Compare against a slightly older commit index, because the disk always lags behind the latest one.
        let (since, end) = *self.catching_up.get_or_insert((now, commit));
        if core.upto_durable() >= end {
            self.settled_at = self.settled_at.max(Some(since));
            self.catching_up = (core.upto_durable() < commit).then_some((now, commit));
        }
    }
}
