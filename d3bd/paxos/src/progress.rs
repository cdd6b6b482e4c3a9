//! The leader's view of one peer: how much of the log the peer holds, and what is in flight to it.

use std::collections::VecDeque;

use d3b::Slot;

use crate::types::Ticks;

/// How the leader sends entries to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Flow {
    /// Only heartbeats, because the leader does not know what the peer holds. The answer to a heartbeat tells.
    HeartbeatsOnly,
    /// One message at a time, because the peer missed something. It ends when the peer accepts one. Several refusals of
    /// the same loss may arrive: the round tells them from a refusal that shows that this message was lost, too.
    Probing {
        /// The heartbeat round when the message was sent.
        round: u64,
    },
    /// Without waiting for answers, as much as the limits allow.
    Streaming,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PeerProgress {
    /// Whether the peer counts in quorums.
    pub(crate) votes: bool,
    pub(crate) flow: Flow,
    /// The highest run end that the peer has reported at the leader's ballot. It never falls: what was durable stays
    /// durable, even if a restart shortens the peer's run.
    pub(crate) upto: Slot,
    /// The next slot to send.
    pub(crate) next: Slot,
    /// The last slot and the size of each message in flight.
    in_flight: VecDeque<(Slot, usize)>,
    /// How many messages may be in flight: one after a refusal, and one more for each message that is accepted. On a
    /// link that reorders messages, almost all of them are refused and sent again. The window keeps that below what was
    /// accepted since the last refusal.
    window: usize,
    /// The last commit that the leader has told this peer.
    pub(crate) commit_told: Slot,
    /// When the peer last acknowledged the ballot.
    pub(crate) heard_at: Ticks,
    /// The highest heartbeat round that the peer has acknowledged.
    pub(crate) round: u64,
    /// The last reported wall clock.
    pub(crate) clock_ms: u64,
    /// The last slot that the peer has reported as applied. Only for people.
    pub(crate) applied: Slot,
}

impl PeerProgress {
    /// For a peer that has promised, and so has told its commit.
    pub(crate) fn known(commit: Slot, clock_ms: u64, now: Ticks) -> PeerProgress {
        PeerProgress { flow: Flow::Streaming, clock_ms, ..PeerProgress::unknown(commit.next(), true, now) }
    }

    /// For a peer that has not promised. `next` is the slot after the leader's log.
    pub(crate) fn unknown(next: Slot, votes: bool, now: Ticks) -> PeerProgress {
        PeerProgress {
            votes,
            flow: Flow::HeartbeatsOnly,
            upto: Slot::ZERO,
            next,
            in_flight: VecDeque::new(),
            window: usize::MAX,
            commit_told: Slot::ZERO,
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

    /// Notes that the entries up to `end` were sent.
    pub(crate) fn sent(&mut self, end: Slot, bytes: usize, round: u64) {
        debug_assert!(self.next <= end, "entries are sent in order");
        self.in_flight.push_back((end, bytes));
        self.next = end.next();
        if let Flow::Probing { .. } = self.flow {
            self.flow = Flow::Probing { round };
        }
    }

    /// Notes that the peer holds every slot up to this one.
    pub(crate) fn accepted(&mut self, upto: Slot) {
        self.upto = self.upto.max(upto);
        let before = self.in_flight.len();
        self.in_flight.retain(|(end, _)| *end > upto);
        let accepted = before - self.in_flight.len();
        self.window = self.window.saturating_add(accepted);
        self.next = self.next.max(upto.next());
        match self.flow {
            // A peer accepts a heartbeat only if it misses nothing before it.
            Flow::HeartbeatsOnly => self.flow = Flow::Streaming,
            Flow::Probing { .. } if accepted > 0 || self.in_flight.is_empty() => self.flow = Flow::Streaming,
            Flow::Probing { .. } | Flow::Streaming => {}
        }
    }

    /// The connection broke. What was in flight is probably lost, and so would be more.
    pub(crate) fn reset(&mut self) {
        self.in_flight.clear();
        self.flow = Flow::HeartbeatsOnly;
    }

    /// The peer needs slots that the leader has cut. Heartbeats at the end of the log will show when a snapshot has
    /// brought the peer up to date.
    pub(crate) fn wait_for_snapshot(&mut self, last: Slot) {
        self.in_flight.clear();
        self.next = last.next();
        self.flow = Flow::HeartbeatsOnly;
    }

    /// The peer misses the slot `want`. `round` is the last heartbeat round that it has seen.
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
    fn refusals_of_what_was_sent_before_the_probe_are_ignored() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        for end in [5, 10, 15] {
            peer.sent(Slot(end), 100, 7);
        }
        peer.resend_from(Slot(1), 7);
        assert!(peer.may_send(1));
        peer.sent(Slot(5), 100, 7);
        peer.resend_from(Slot(1), 7);
        assert_eq!(peer.next, Slot(6), "the second refusal is of the same loss");
        assert!(!peer.may_send(1_000), "one message at a time");
        peer.resend_from(Slot(1), 8);
        assert_eq!(peer.next, Slot(1), "a later heartbeat found the probe missing");
        peer.sent(Slot(5), 100, 8);
        peer.accepted(Slot(5));
        assert_eq!(peer.flow, Flow::Streaming);
    }

    #[test]
    fn what_is_sent_after_a_refusal_grows_with_what_is_accepted() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        let fill = |peer: &mut PeerProgress| {
            let from = peer.next;
            while peer.may_send(usize::MAX) && peer.next < Slot(1_000) {
                let end = peer.next;
                peer.sent(end, 1, 7);
            }
            peer.next.0 - from.0
        };
        assert_eq!(fill(&mut peer), 999, "nothing was refused yet");
        peer.resend_from(Slot(1), 7);
        assert_eq!(fill(&mut peer), 1);
        for (accepted, sent) in [(1, 2), (2, 2), (3, 2), (7, 8)] {
            peer.accepted(Slot(accepted));
            assert_eq!(fill(&mut peer), sent);
        }
        // Each late refusal costs one message. Together they cost at most what was in flight before the first one.
        for _ in 0..10 {
            peer.resend_from(Slot(2), 7);
            assert_eq!(fill(&mut peer), 1);
            peer.accepted(Slot(7));
            assert_eq!(peer.next, Slot(8));
        }
    }

    #[test]
    fn a_peer_that_restarted_is_resent_what_it_had_acknowledged() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        peer.sent(Slot(9), 10, 1);
        peer.accepted(Slot(9));
        peer.resend_from(Slot(4), 2);
        assert_eq!((peer.next, peer.upto), (Slot(4), Slot(9)));
    }

    #[test]
    fn nothing_is_sent_into_a_broken_connection() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        peer.sent(Slot(9), 10, 1);
        peer.reset();
        assert!(!peer.may_send(1_000));
        assert_eq!(peer.next, Slot(10), "a heartbeat after what was sent shows whether it arrived");
        peer.accepted(Slot(9));
        assert!(peer.may_send(1_000));
    }

    #[test]
    fn bytes_under_way_are_bounded() {
        let mut peer = PeerProgress::known(Slot(0), 0, Ticks(0));
        assert!(peer.may_send(0), "something may always be under way");
        peer.sent(Slot(1), 60, 1);
        assert!(peer.may_send(100));
        peer.sent(Slot(2), 60, 1);
        assert!(!peer.may_send(100));
        peer.accepted(Slot(1));
        assert!(peer.may_send(100));
    }
}
