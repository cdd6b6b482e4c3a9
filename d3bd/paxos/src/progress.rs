//! Per-peer replication progress and flow control, as tracked by the leader.

use std::collections::VecDeque;

use d3b::Slot;

use crate::types::Ticks;

/// How the leader sends entries to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Flow {
    /// Only heartbeats are sent, because the peer's log position is unknown. The heartbeat response reveals it.
    HeartbeatsOnly,
    /// The peer missed entries, so one message is sent at a time until it accepts one. A single loss can cause several
    /// Nacks; the heartbeat round distinguishes those from a Nack showing that the probe itself was lost.
    Probing {
        /// The heartbeat round in which the probe was sent.
        round: u64,
    },
    /// Messages are pipelined, up to the in-flight limits.
    Streaming,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PeerProgress {
    /// Whether the peer counts toward quorums.
    pub(crate) votes: bool,
    pub(crate) flow: Flow,
    /// The highest `upto` that the peer has reported at the leader's ballot. It never decreases: durable entries stay
    /// durable even if a restart shortens the peer's run.
    pub(crate) upto: Slot,
    /// The next slot to send.
    pub(crate) next: Slot,
    /// The last slot and the size of each message in flight.
    in_flight: VecDeque<(Slot, usize)>,
    /// The maximum number of messages in flight. It drops to one after a Nack and grows by one for each accepted
    /// message. On a link that reorders messages, nearly all of them are rejected and resent; the window bounds that
    /// waste by the number accepted since the last Nack.
    window: usize,
    /// The last commit index sent to this peer.
    pub(crate) commit_sent: Slot,
    /// When the peer last acknowledged the ballot, or a transfer to or from it made progress.
    pub(crate) heard_at: Ticks,
    /// The highest heartbeat round that the peer has acknowledged.
    pub(crate) round: u64,
    /// The last reported wall clock.
    pub(crate) clock_ms: u64,
    /// The last slot that the peer has reported as applied. Consensus does not depend on it.
    pub(crate) applied: Slot,
}

impl PeerProgress {
    /// Creates the progress for a peer that has promised, and so has reported its commit index.
    pub(crate) fn known(commit: Slot, clock_ms: u64, now: Ticks) -> PeerProgress {
        PeerProgress { flow: Flow::Streaming, clock_ms, ..PeerProgress::unknown(commit.next(), true, now) }
    }

    /// Creates the progress for a peer that has not promised. `next` is the first slot after the leader's log.
    pub(crate) fn unknown(next: Slot, votes: bool, now: Ticks) -> PeerProgress {
        PeerProgress {
            votes,
            flow: Flow::HeartbeatsOnly,
            upto: Slot::ZERO,
            next,
            in_flight: VecDeque::new(),
            window: usize::MAX,
            commit_sent: Slot::ZERO,
            heard_at: now,
            round: 0,
            clock_ms: 0,
            applied: Slot::ZERO,
        }
    }

    pub(crate) fn may_send(&self, bytes_max: usize) -> bool {
        match self.flow {
            Flow::HeartbeatsOnly => false,
            // While probing, the window is one message.
            Flow::Probing { .. } | Flow::Streaming => {
                let bytes = || self.in_flight.iter().map(|(_, bytes)| bytes).sum::<usize>();
                self.in_flight.is_empty() || (self.in_flight.len() < self.window && bytes() < bytes_max)
            }
        }
    }

    /// Records that entries up to `end` were sent.
    pub(crate) fn sent(&mut self, end: Slot, bytes: usize, round: u64) {
        debug_assert!(self.next <= end, "entries must be sent in order");
        self.in_flight.push_back((end, bytes));
        self.next = end.next();
        if let Flow::Probing { .. } = self.flow {
            self.flow = Flow::Probing { round };
        }
    }

    /// Records that the peer holds every slot up to `upto`.
    pub(crate) fn accepted(&mut self, upto: Slot) {
        self.upto = self.upto.max(upto);
        let before = self.in_flight.len();
        self.in_flight.retain(|(end, _)| *end > upto);
        let accepted = before - self.in_flight.len();
        self.window = self.window.saturating_add(accepted);
        self.next = self.next.max(upto.next());
        match self.flow {
            // A peer accepts a heartbeat only if it has all preceding entries.
            Flow::HeartbeatsOnly => self.flow = Flow::Streaming,
            Flow::Probing { .. } if accepted > 0 || self.in_flight.is_empty() => self.flow = Flow::Streaming,
            Flow::Probing { .. } | Flow::Streaming => {}
        }
    }

    /// Handles a lost connection. In-flight messages are probably lost, and further entries would be too.
    pub(crate) fn reset(&mut self) {
        self.in_flight.clear();
        self.flow = Flow::HeartbeatsOnly;
    }

    /// Pauses replication because the peer needs compacted slots. Heartbeats at the end of the log reveal when the peer
    /// has caught up from a snapshot.
    pub(crate) fn wait_for_snapshot(&mut self, last: Slot) {
        self.reset();
        self.next = last.next();
    }

    /// Rewinds to `want`, the first slot that the peer is missing. `round` is the last heartbeat round that it has
    /// seen.
    pub(crate) fn resend_from(&mut self, want: Slot, round: u64) {
        match self.flow {
            Flow::Probing { round: probed } if round <= probed && !self.in_flight.is_empty() => {}
            Flow::HeartbeatsOnly | Flow::Probing { .. } | Flow::Streaming => {
                self.in_flight.clear();
                self.window = 1;
                self.next = want;
                self.flow = Flow::Probing { round };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_nacks_from_before_probe() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        for end in [5, 10, 15] {
            peer.sent(Slot(end), 100, 7);
        }
        peer.resend_from(Slot(1), 7);
        assert!(peer.may_send(1));
        peer.sent(Slot(5), 100, 7);
        peer.resend_from(Slot(1), 7);
        assert_eq!(peer.next, Slot(6), "the second Nack reports the same loss");
        assert!(!peer.may_send(1_000), "one message at a time");
        peer.resend_from(Slot(1), 8);
        assert_eq!(peer.next, Slot(1), "a later heartbeat shows that the probe was lost");
        peer.sent(Slot(5), 100, 8);
        peer.accepted(Slot(5));
        assert_eq!(peer.flow, Flow::Streaming);
    }

    #[test]
    fn window_grows_with_accepted_messages() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        let fill = |peer: &mut PeerProgress| {
            let from = peer.next;
            while peer.may_send(usize::MAX) && peer.next < Slot(1_000) {
                let end = peer.next;
                peer.sent(end, 1, 7);
            }
            peer.next.0 - from.0
        };
        assert_eq!(fill(&mut peer), 999, "nothing has been rejected yet");
        peer.resend_from(Slot(1), 7);
        assert_eq!(fill(&mut peer), 1);
        for (accepted, sent) in [(1, 2), (2, 2), (3, 2), (7, 8)] {
            peer.accepted(Slot(accepted));
            assert_eq!(fill(&mut peer), sent);
        }
        // Each late Nack costs one message, so together they cost at most what was in flight before the first one.
        for _ in 0..10 {
            peer.resend_from(Slot(2), 7);
            assert_eq!(fill(&mut peer), 1);
            peer.accepted(Slot(7));
            assert_eq!(peer.next, Slot(8));
        }
    }

    #[test]
    fn resends_acknowledged_entries_after_peer_restart() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        peer.sent(Slot(9), 10, 1);
        peer.accepted(Slot(9));
        peer.resend_from(Slot(4), 2);
        assert_eq!((peer.next, peer.upto), (Slot(4), Slot(9)));
    }

    #[test]
    fn pauses_after_connection_reset() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        peer.sent(Slot(9), 10, 1);
        peer.reset();
        assert!(!peer.may_send(1_000));
        assert_eq!(peer.next, Slot(10), "the next heartbeat shows whether the entries arrived");
        peer.accepted(Slot(9));
        assert!(peer.may_send(1_000));
    }

    #[test]
    fn bounds_bytes_in_flight() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        assert!(peer.may_send(0), "one message is always allowed");
        peer.sent(Slot(1), 60, 1);
        assert!(peer.may_send(100));
        peer.sent(Slot(2), 60, 1);
        assert!(!peer.may_send(100));
        peer.accepted(Slot(1));
        assert!(peer.may_send(100));
    }
}
