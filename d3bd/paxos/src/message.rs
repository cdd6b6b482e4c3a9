//! Consensus messages. The protocol tolerates loss, duplication, reordering and delay of any message.

use d3b::{ClusterId, ReplicaId, Slot};
use serde::{Deserialize, Serialize};

use crate::types::{Ballot, Configuration, Entry, Epoch, LogTime, ReadId, Record, Ticks};

/// A message with its routing information.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Envelope {
    /// Replicas drop messages from other clusters.
    pub cluster: ClusterId,
    /// The epoch of the sender's configuration.
    pub epoch: Epoch,
    pub from: ReplicaId,
    pub to: ReplicaId,
    pub message: Message,
}

/// A consensus message. The encoding is positional: never reorder variants or fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// Asks whether the receiver would promise. Pre-votes are not persisted. They keep a partitioned replica from
    /// disrupting a healthy leader.
    PreVote {
        /// The round that the sender would campaign with.
        round: u64,
        /// The sender's commit index.
        commit: Slot,
        /// Identifies the request.
        nonce: u64,
    },
    /// The response to [`Message::PreVote`]. It is never a promise.
    PreVoteReply {
        /// The nonce of the request.
        nonce: u64,
        /// Whether the sender would promise now.
        granted: bool,
        /// The highest ballot that the sender has promised. The candidate starts above it.
        promised: Ballot,
        /// The sender's commit index.
        commit: Slot,
    },
    /// Phase 1a: requests a promise for every slot starting at `from`.
    Prepare {
        ballot: Ballot,
        /// The candidate's commit index plus one.
        from: Slot,
    },
    /// Phase 1b: a promise, with the sender's accepted records starting at `from`. A large promise is split into
    /// chunks.
    Promise {
        /// The promised ballot.
        ballot: Ballot,
        /// The sender's commit index.
        commit: Slot,
        /// The first slot in the sender's log.
        log_start: Slot,
        /// The first slot of this chunk.
        from: Slot,
        /// The accepted records, in slot order and without gaps.
        records: Vec<Record>,
        /// The first slot of the next chunk. `None` in the last chunk.
        next: Option<Slot>,
        /// The sender's wall clock, so that a new leader can bound log time immediately.
        clock_ms: u64,
    },
    /// Requests the next chunk of a promise.
    PromiseMore {
        /// The promised ballot.
        ballot: Ballot,
        /// The `next` field of the last [`Message::Promise`].
        from: Slot,
    },
    /// Phase 2a: proposes entries. An Accept without entries is a heartbeat.
    Accept {
        ballot: Ballot,
        /// The slot of the first entry. In a heartbeat, the slot after the last entry sent to the receiver, which lets
        /// a follower detect missing entries and request them.
        start: Slot,
        /// The entries for consecutive slots starting at `start`.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Slot,
        /// The heartbeat round. Acknowledging a round confirms the reads that began before it.
        round: u64,
        /// The log time when the message was sent.
        time: LogTime,
    },
    /// Phase 2b: every slot up to `upto` is durable on the sender, and is either accepted at `ballot` or committed.
    Accepted {
        ballot: Ballot,
        /// The end of the sender's run.
        upto: Slot,
        /// The highest heartbeat round that the sender has seen at this ballot.
        round: u64,
        /// The sender's wall clock, used to bound log time.
        clock_ms: u64,
        /// The last slot that the sender has applied. Consensus does not depend on it.
        applied: Slot,
    },
    /// Rejects an Accept or a Prepare.
    Nack {
        /// The ballot of the rejected message.
        ballot: Ballot,
        /// The sender's promise. If it is higher than `ballot`, that ballot is permanently rejected; otherwise the
        /// sender is only missing entries.
        promised: Ballot,
        /// The next slot that the sender needs. It may be lower than an earlier [`Message::Accepted`], because a
        /// restart shortens the run. Meaningless if the ballot is permanently rejected.
        want: Slot,
        /// As in [`Message::Accepted`]: a follower that is missing entries still acknowledges its leader.
        round: u64,
    },
    /// Requests a read index for all reads that are queued on the sender.
    ReadIndex {
        /// The request ID. It is derived from the newest read's ID and the process seed, so a response to a previous
        /// process is never mistaken for a response to this one.
        read: ReadId,
        /// The sender's promise, which acknowledges the leader's ballot. If two voters form a quorum, this lets the
        /// leader respond immediately. `None` while the sender must not vote.
        ballot: Option<Ballot>,
    },
    /// The response to [`Message::ReadIndex`].
    ReadIndexReply {
        /// The ballot that confirmed the index, or the sender's promise if there is no index.
        ballot: Ballot,
        /// The request ID.
        read: ReadId,
        /// The reads may be served once every slot up to this one is applied. `None` if the sender is not the leader.
        index: Option<Slot>,
    },
    /// Transfers leadership: the receiver should campaign immediately, without a pre-vote.
    TimeoutNow {
        /// The leader's ballot.
        ballot: Ballot,
    },
    /// The receiver needs slots that the leader has compacted from its log.
    Behind {
        /// The leader's ballot.
        ballot: Ballot,
        /// The first slot in the leader's log.
        base: Slot,
    },
    /// The sender has a newer configuration than the receiver.
    Superseded { configuration: Box<Configuration> },
    /// The sender is still reading the receiver's messages, so its response will be late. It only restarts timeouts.
    Receiving {
        /// The sender's promise.
        ballot: Ballot,
    },
}

/// Whether a message is a request or a response. The two are treated differently when the sender and the receiver have
/// different configurations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageKind {
    /// A message from a leader or candidate, or a request to the leader. A receiver with a newer configuration rejects
    /// it.
    Request,
    /// Refers to the ballot, nonce or read ID of one of the receiver's requests. It is valid regardless of the sender's
    /// configuration.
    Response,
}

impl Message {
    /// Returns the ballot that the receiver learns from this message. The receiver either promises it or campaigns
    /// above it.
    pub(crate) fn raises_ballot_to(&self) -> Option<Ballot> {
        match self {
            Message::Prepare { ballot, .. } | Message::Accept { ballot, .. } => Some(*ballot),
            Message::PreVoteReply { promised, .. } | Message::Nack { promised, .. } => Some(*promised),
            // These either carry the receiver's own ballot, or are ignored unless they carry the ballot that it has
            // promised.
            Message::PreVote { .. }
            | Message::Promise { .. }
            | Message::PromiseMore { .. }
            | Message::Accepted { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::Behind { .. }
            | Message::Superseded { .. }
            | Message::Receiving { .. } => None,
        }
    }

    /// Returns the form of this message that may be sent while voting is disabled, if any. It must not grant a pre-vote,
    /// promise, accept or acknowledge a leader.
    pub(crate) fn without_vote(self) -> Option<Message> {
        match self {
            Message::PreVoteReply { granted: true, .. }
            | Message::Prepare { .. }
            | Message::Promise { .. }
            | Message::PromiseMore { .. }
            | Message::Accept { .. }
            | Message::Accepted { .. }
            | Message::Nack { .. }
            | Message::ReadIndexReply { index: Some(_), .. }
            | Message::TimeoutNow { .. }
            | Message::Receiving { .. } => None,
            Message::ReadIndex { read, .. } => Some(Message::ReadIndex { read, ballot: None }),
            Message::PreVote { .. }
            | Message::PreVoteReply { granted: false, .. }
            | Message::ReadIndexReply { index: None, .. }
            | Message::Behind { .. }
            | Message::Superseded { .. } => Some(self),
        }
    }

    pub(crate) fn kind(&self) -> MessageKind {
        match self {
            Message::PreVote { .. }
            | Message::Prepare { .. }
            | Message::PromiseMore { .. }
            | Message::Accept { .. }
            | Message::ReadIndex { .. }
            | Message::TimeoutNow { .. }
            | Message::Behind { .. } => MessageKind::Request,
            Message::PreVoteReply { .. }
            | Message::Promise { .. }
            | Message::Accepted { .. }
            | Message::Nack { .. }
            | Message::ReadIndexReply { .. }
            | Message::Superseded { .. }
            | Message::Receiving { .. } => MessageKind::Response,
        }
    }

    /// Returns whether the message's values are in range for a correct replica. Other messages are dropped before they
    /// can overflow a counter or exhaust the ballot space.
    pub(crate) fn is_valid(&self) -> bool {
        let ballot = |ballot: &Ballot| ballot.round <= Ballot::ROUND_MAX;
        let slot = |slot: &Slot| slot.0 <= SLOT_MAX;
        match self {
            Message::PreVote { round, commit, .. } => *round <= Ballot::ROUND_MAX && slot(commit),
            Message::PreVoteReply { promised, commit, .. } => ballot(promised) && slot(commit),
            Message::Prepare { ballot: of, from } | Message::PromiseMore { ballot: of, from } => {
                ballot(of) && slot(from) && *from > Slot::ZERO
            }
            Message::Promise { ballot: of, commit, log_start, from, records, next, .. } => {
                // Evaluated last, after `from` has been range-checked.
                let in_order = || {
                    let mut expected = records.iter().zip(from.0..);
                    expected
                        .all(|(record, slot)| record.slot.0 == slot && record.ballot <= *of && record.entry.is_valid())
                };
                ballot(of)
                    && slot(commit)
                    && slot(log_start)
                    && slot(from)
                    && next.as_ref().is_none_or(slot)
                    && in_order()
            }
            Message::Accept { ballot: of, start, entries, commit, time, round: _ } => {
                let slots = slot(start) && *start > Slot::ZERO && slot(commit);
                let is_valid = time.after(Ticks(0)) <= Entry::TIME_MS_MAX;
                ballot(of) && slots && is_valid && entries.iter().all(Entry::is_valid)
            }
            Message::Accepted { ballot: of, upto, applied, .. } => ballot(of) && slot(upto) && slot(applied),
            Message::Nack { ballot: of, promised, want, .. } => ballot(of) && ballot(promised) && slot(want),
            Message::ReadIndex { ballot: of, .. } => of.as_ref().is_none_or(ballot),
            Message::ReadIndexReply { ballot: of, index, .. } => ballot(of) && index.as_ref().is_none_or(slot),
            Message::TimeoutNow { ballot: of } | Message::Receiving { ballot: of } => ballot(of),
            Message::Behind { ballot: of, base } => ballot(of) && slot(base),
            Message::Superseded { configuration } => configuration.is_valid() && slot(&configuration.slot),
        }
    }
}

/// Messages with higher slots are dropped: no log grows that long.
const SLOT_MAX: u64 = 1 << 60;
