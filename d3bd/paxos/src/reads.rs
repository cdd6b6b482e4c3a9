//! Linearizable reads using a read index, without relying on clocks. See section 6.4 of [Ongaro's
//! dissertation](https://github.com/ongardie/dissertation).
//!
//! The leader records its commit index as the read index and sends a heartbeat round. Once a quorum acknowledges the
//! round, the index is confirmed: no other leader can have chosen anything before the round began, because it would
//! have needed a promise from a member of that quorum. Every write acknowledged before the read is therefore at or
//! below the index.
//!
//! Only one round is in flight at a time, and new reads wait for the next. Any number of reads thus costs one message
//! per round trip to each voter in a minimal quorum (`ReadQuorum` in `leader.rs`). A follower batches its reads in the
//! same way and sends a single request to the leader. If two voters form a quorum, that request itself acknowledges the
//! leader, which responds without a heartbeat round.

use d3b::{ReplicaId, Slot};

use crate::types::{ReadId, Ticks, mix};

/// A read-index request queued on the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum IndexRequest {
    /// From the local driver.
    Own(ReadId),
    /// From a follower.
    Peer(ReplicaId, ReadId),
}

/// A heartbeat round that a quorum has not confirmed yet.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct HeartbeatRound {
    /// Acknowledgements of this round or a later one confirm it.
    number: u64,
    /// The commit index when the round began, which was after all of its requests arrived.
    index: Slot,
    requests: Vec<IndexRequest>,
}

/// Pending reads on a leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct LeaderReads {
    waiting: Vec<IndexRequest>,
    round: Option<HeartbeatRound>,
}

impl LeaderReads {
    /// Queues a request for the next round. A follower has one request outstanding at a time, so a new request replaces
    /// its previous one.
    pub(crate) fn push(&mut self, request: IndexRequest) {
        if let IndexRequest::Peer(peer, _) = request {
            self.waiting.retain(|other| !matches!(other, IndexRequest::Peer(id, _) if *id == peer));
        }
        self.waiting.push(request);
    }

    /// Returns whether a new round should start.
    pub(crate) fn is_due(&self) -> bool {
        self.round.is_none() && !self.waiting.is_empty()
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        self.round.is_some()
    }

    /// Starts a round for all queued requests.
    pub(crate) fn begin(&mut self, number: u64, index: Slot) {
        debug_assert!(self.round.is_none(), "only one round may be in flight");
        self.round = Some(HeartbeatRound { number, index, requests: std::mem::take(&mut self.waiting) });
    }

    /// Handles a quorum's acknowledgement of round `number`. Returns the confirmed requests and their read index.
    pub(crate) fn confirm(&mut self, number: u64) -> Option<(Slot, Vec<IndexRequest>)> {
        let round = self.round.take_if(|round| round.number <= number)?;
        Some((round.index, round.requests))
    }

    /// Returns all pending requests. Used when the leader steps down.
    pub(crate) fn into_requests(self) -> impl Iterator<Item = IndexRequest> {
        self.round.into_iter().flat_map(|round| round.requests).chain(self.waiting)
    }
}

/// A follower's in-flight read-index request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct SentRequest {
    /// The request ID used on the wire.
    id: ReadId,
    ids: Vec<ReadId>,
    at: Ticks,
}

/// Pending reads on a follower.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct FollowerReads {
    waiting: Vec<ReadId>,
    sent: Option<SentRequest>,
}

impl FollowerReads {
    /// Queues a read for the next request.
    pub(crate) fn push(&mut self, id: ReadId) {
        self.waiting.push(id);
    }

    /// Starts a request if reads are queued and none is in flight. Its ID is derived from the process seed and the
    /// newest read ID, neither of which is ever reused.
    pub(crate) fn begin(&mut self, seed: u64, now: Ticks) -> Option<ReadId> {
        let newest = *self.waiting.last()?;
        if self.sent.is_some() {
            return None;
        }
        let id = ReadId(mix(seed, &[newest.0]));
        self.sent = Some(SentRequest { id, ids: std::mem::take(&mut self.waiting), at: now });
        Some(id)
    }

    /// If the request is at least `age` old, restarts its timeout and returns its ID.
    pub(crate) fn renew(&mut self, now: Ticks, age: Ticks) -> Option<ReadId> {
        let sent = self.sent.as_mut().filter(|sent| now >= sent.at.after(age))?;
        sent.at = now;
        Some(sent.id)
    }

    /// Completes the request with the given ID and returns its reads.
    pub(crate) fn end(&mut self, id: ReadId) -> Option<Vec<ReadId>> {
        Some(self.sent.take_if(|sent| sent.id == id)?.ids)
    }

    /// If the request has timed out, returns its reads.
    pub(crate) fn expire(&mut self, now: Ticks, timeout: Ticks) -> Vec<ReadId> {
        self.sent.take_if(|sent| now > sent.at.after(timeout)).map_or(Vec::new(), |sent| sent.ids)
    }

    /// Returns when the in-flight request times out.
    pub(crate) fn deadline(&self, timeout: Ticks) -> Option<Ticks> {
        self.sent.as_ref().map(|sent| sent.at.after(timeout).after(Ticks(1)))
    }

    /// Returns all pending reads. Used when the leader changes.
    pub(crate) fn into_ids(self) -> impl Iterator<Item = ReadId> {
        self.sent.into_iter().flat_map(|sent| sent.ids).chain(self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_reads_wait_for_next_round() {
        let mut reads = LeaderReads::default();
        reads.push(IndexRequest::Own(ReadId(1)));
        assert!(reads.is_due());
        reads.begin(5, Slot(3));
        reads.push(IndexRequest::Own(ReadId(2)));
        assert!(!reads.is_due());
        assert_eq!(reads.confirm(4), None, "an earlier round confirms nothing");
        assert_eq!(reads.confirm(6), Some((Slot(3), vec![IndexRequest::Own(ReadId(1))])));
        assert!(reads.is_due());
    }

    #[test]
    fn new_follower_request_replaces_previous() {
        let mut reads = LeaderReads::default();
        reads.push(IndexRequest::Peer(ReplicaId(2), ReadId(1)));
        reads.push(IndexRequest::Peer(ReplicaId(3), ReadId(1)));
        reads.push(IndexRequest::Peer(ReplicaId(2), ReadId(9)));
        let requests: Vec<_> = reads.into_requests().collect();
        assert_eq!(
            requests,
            [IndexRequest::Peer(ReplicaId(3), ReadId(1)), IndexRequest::Peer(ReplicaId(2), ReadId(9))]
        );
    }

    #[test]
    fn request_id_depends_on_process_seed() {
        let push = |seed| {
            let mut reads = FollowerReads::default();
            reads.push(ReadId(1));
            reads.begin(seed, Ticks(0)).unwrap()
        };
        assert_ne!(push(1), push(2));
    }

    #[test]
    fn request_times_out() {
        let mut reads = FollowerReads::default();
        reads.push(ReadId(1));
        reads.begin(0, Ticks(10)).unwrap();
        reads.push(ReadId(2));
        assert_eq!(reads.begin(0, Ticks(11)), None);
        assert!(reads.expire(Ticks(15), Ticks(5)).is_empty());
        assert_eq!(reads.expire(Ticks(16), Ticks(5)), [ReadId(1)]);
        assert!(reads.begin(0, Ticks(16)).is_some());
    }
}
