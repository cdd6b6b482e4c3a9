//! Tracks the leader, and whether this replica is in touch with it.

use d3b::{ReplicaId, Slot};
use d3b_paxos::types::{Ballot, Ticks};
use d3b_paxos::{Replica, Storage};

use crate::SETTLED_MAX;

/// The leader as this replica knows it.
#[derive(Debug)]
pub(crate) struct Leadership {
    pub(crate) leader: Option<ReplicaId>,
    ballot: Ballot,
    /// The last known leader and its ballot. Pending writes were handed to it.
    handed_to: Option<(ReplicaId, Ballot)>,
    /// When the leader was last heard from, or had a majority if it is this replica.
    pub(crate) heard_at: Option<Ticks>,
    /// When this replica first knew of this leader with this ballot.
    since: Option<Ticks>,
    /// While this replica catches up: when it last noted the leader's commit, and that slot. It has caught up when its
    /// log holds everything up to there.
    catching_up: Option<(Ticks, Slot)>,
    /// See [`DriverStatus::settled_at`](crate::DriverStatus::settled_at).
    pub(crate) settled_at: Option<Ticks>,
}

impl Leadership {
    pub(crate) fn new() -> Leadership {
        Leadership {
            leader: None,
            ballot: Ballot::ZERO,
            handed_to: None,
            heard_at: None,
            since: None,
            catching_up: None,
            settled_at: None,
        }
    }

    /// Takes the leader and the ballot from the core. Returns true if either is new: then writes that the old leader
    /// was given may be lost.
    pub(crate) fn update<S: Storage>(&mut self, core: &Replica<S>, me: ReplicaId, now: Ticks) -> bool {
        let leader = core.leader();
        let ballot = core.promised();
        if leader == Some(me) {
            self.heard_at = Some(now);
        }
        if (leader, ballot) == (self.leader, self.ballot) {
            return false;
        }
        // A leader that comes back with the same ballot has lost nothing.
        let handed_to = leader.map(|leader| (leader, ballot));
        let changed = handed_to.is_some() && handed_to != self.handed_to;
        if changed {
            self.handed_to = handed_to;
        }
        match leader {
            Some(id) if leader != self.leader => tracing::info!(leader = %id, %ballot, "has a leader"),
            None if self.leader.is_some() => tracing::info!(%ballot, "has no leader"),
            Some(_) | None => {}
        }
        self.leader = leader;
        self.ballot = ballot;
        self.since = leader.map(|_| now);
        self.catching_up = None;
        changed
    }

    /// Notes when this replica is settled. `writing_since` is when the log began the write that is under way.
    pub(crate) fn settle<S: Storage>(&mut self, core: &Replica<S>, writing_since: Option<Ticks>, now: Ticks) {
        let recent = |moment: Ticks| now.0 <= moment.0 + SETTLED_MAX.0;
        // A new leader may not know yet how much is chosen.
        let in_touch = self.heard_at.is_some_and(recent) && self.since.is_some_and(|since| !recent(since));
        let Some(commit) = core.expected_upto().filter(|_| in_touch && writing_since.is_none_or(recent)) else {
            self.catching_up = None;
            return;
        };
        // Compare with a commit from a moment ago: the disk is always a little behind the newest one.
        let (since, end) = *self.catching_up.get_or_insert((now, commit));
        if core.upto_durable() >= end {
            self.settled_at = self.settled_at.max(Some(since));
            self.catching_up = Some((now, commit)).filter(|_| core.upto_durable() < commit);
        }
    }
}
