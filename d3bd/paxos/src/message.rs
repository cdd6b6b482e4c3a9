//! The messages between replicas. Each of them may be lost, duplicated, reordered or delayed without harm.

use d3b::{ClusterId, ReplicaId, Slot};
use serde::{Deserialize, Serialize};

use crate::types::{Ballot, Configuration, Entry, Epoch, LogTime, ReadId, Record, Ticks};

/// A message with its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Envelope {
    /// A replica drops messages of another cluster.
    pub cluster: ClusterId,
    /// The epoch of the sender's configuration.
    pub epoch: Epoch,
    pub from: ReplicaId,
    pub to: ReplicaId,
    pub message: Message,
}

/// The encoding goes by position: never reorder variants or fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// Asks whether the receiver would promise. It changes nothing on any disk, and keeps a replica that was cut off
    /// from disturbing a leader that works.
    PreVote {
        /// The round that the sender would campaign with.
        round: u64,
        /// The sender's commit.
        commit: Slot,
        /// Identifies the request.
        nonce: u64,
    },
    /// Answers [`Message::PreVote`]. It never counts as a promise.
    PreVoteReply {
        /// The nonce of the request.
        nonce: u64,
        /// Whether the sender would promise now.
        granted: bool,
        /// The highest ballot that the sender has promised. The candidate starts above it.
        promised: Ballot,
        /// The sender's commit.
        commit: Slot,
    },
    /// Phase one: asks for a promise that covers every slot from `from` on.
    Prepare {
        ballot: Ballot,
        /// The candidate's commit plus one.
        from: Slot,
    },
    /// A promise, with the records that the sender has accepted from `from` on. A long promise comes in chunks.
    Promise {
        /// The promised ballot.
        ballot: Ballot,
        /// The sender's commit.
        commit: Slot,
        /// The first slot of the sender's log.
        log_start: Slot,
        /// The first slot of this chunk.
        from: Slot,
        /// The accepted records, by ascending slot and without gaps.
        records: Vec<Record>,
        /// The first slot of the next chunk. `None` in the last chunk.
        next: Option<Slot>,
        /// The sender's wall clock, so that a new leader knows the clocks of a quorum at once.
        clock_ms: u64,
    },
    /// Asks for the next chunk of a promise.
    PromiseMore {
        /// The promised ballot.
        ballot: Ballot,
        /// The `next` of the last [`Message::Promise`].
        from: Slot,
    },
    /// Phase two: proposes entries. Without entries it is the leader's heartbeat.
    Accept {
        ballot: Ballot,
        /// The slot of the first entry. In a heartbeat: the slot after everything that the leader has sent to the
        /// receiver. A follower that missed something notices the gap and asks for it.
        start: Slot,
        /// One for each slot from `start` on.
        entries: Vec<Entry>,
        /// The leader's commit.
        commit: Slot,
        /// The heartbeat round. An acknowledgement of a round confirms the reads that began before it.
        round: u64,
        /// Log time when the leader sent this.
        time: LogTime,
    },
    /// Every slot up to `upto` is durable at the sender, accepted at `ballot` or committed.
    Accepted {
        ballot: Ballot,
        /// The end of the sender's run.
        upto: Slot,
        /// The highest heartbeat round that the sender has seen at this ballot.
        round: u64,
        /// The sender's wall clock. It bounds log time.
        clock_ms: u64,
        /// The last slot that the sender has applied. Consensus does not depend on it.
        applied: Slot,
    },
    /// Refuses an Accept or a Prepare.
    Nack {
        /// The ballot of the refused message.
        ballot: Ballot,
        /// The sender's promise. If it is above `ballot`, that ballot is refused for good; otherwise the sender only
        /// misses entries.
        promised: Ballot,
        /// The slot that the sender needs next. It may lie below an earlier [`Message::Accepted`], because a restart
        /// shortens the run. Meaningless if the ballot is refused for good.
        want: Slot,
        /// As in [`Message::Accepted`]: a follower that misses entries still acknowledges its leader.
        round: u64,
    },
    /// Asks the leader for a read index, for all the reads that wait at the sender.
    ReadIndex {
        /// Identifies the request. It is derived from the id of the youngest read and the seed of the process, so that
        /// an answer to an earlier process is never taken for an answer to this one.
        read: ReadId,
        /// The sender's promise, which acknowledges the leader's ballot. Where two voters are a quorum, the leader then answers
        /// at once. `None` while the sender must not vote.
        ballot: Option<Ballot>,
    },
    /// Answers [`Message::ReadIndex`].
    ReadIndexReply {
        /// The ballot that confirmed the index. Without an index: the sender's promise.
        ballot: Ballot,
        /// The id of the request.
        read: ReadId,
        /// The reads may be served when every slot up to this one is applied. `None` if the sender does not lead.
        index: Option<Slot>,
    },
    /// The leader hands over: the receiver is to campaign now, without a pre-vote.
    TimeoutNow {
        /// The ballot of the leader.
        ballot: Ballot,
    },
    /// The receiver needs slots that the leader has cut from its log.
    Behind {
        /// The ballot of the leader.
        ballot: Ballot,
        /// The first slot of the leader's log.
        base: Slot,
    },
    /// The sender has a newer configuration than the receiver.
    Superseded { configuration: Box<Configuration> },
}

/// Whether a message is a request or a response. The two are treated differently when the sender and the receiver have
/// different configurations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageKind {
    /// What a leader or candidate sends, and what a leader is asked. A receiver with a newer configuration refuses it.
    Request,
    /// Names the ballot, the nonce or the read of a request of the receiver. It counts whatever configuration the
    /// sender has.
    Response,
}

impl Message {
    /// The ballot that the receiver learns from this message. It promises that ballot, or campaigns above it.
    pub(crate) fn raises_ballot_to(&self) -> Option<Ballot> {
        match self {
            Message::Prepare { ballot, .. } | Message::Accept { ballot, .. } => Some(*ballot),
            Message::PreVoteReply { promised, .. } | Message::Nack { promised, .. } => Some(*promised),
            // These name a ballot of the receiver, or are ignored unless they name the ballot that it has promised.
            Message::PreVote { .. }
            | Message::Promise { .. }
            | Message::PromiseMore { .. }
            | Message::Accepted { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::Behind { .. }
            | Message::Superseded { .. } => None,
        }
    }

    /// The message that a sender may send instead while it must not vote: one that promises nothing, accepts nothing,
    /// and acknowledges no leader.
    pub(crate) fn without_vote(self) -> Option<Message> {
        match self {
            Message::Prepare { .. }
            | Message::Promise { .. }
            | Message::PromiseMore { .. }
            | Message::Accept { .. }
            | Message::Accepted { .. }
            | Message::Nack { .. }
            | Message::ReadIndexReply { index: Some(_), .. }
            | Message::TimeoutNow { .. } => None,
            Message::ReadIndex { read, .. } => Some(Message::ReadIndex { read, ballot: None }),
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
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
            | Message::Superseded { .. } => MessageKind::Response,
        }
    }

    /// Whether a correct replica can have sent these numbers. Other messages are dropped before they can overflow a
    /// counter or use up the range of ballots.
    pub(crate) fn is_sane(&self) -> bool {
        let ballot = |ballot: &Ballot| ballot.round <= Ballot::ROUND_MAX;
        let slot = |slot: &Slot| slot.0 <= SLOT_MAX;
        match self {
            Message::PreVote { round, commit, .. } => *round <= Ballot::ROUND_MAX && slot(commit),
            Message::PreVoteReply { promised, commit, .. } => ballot(promised) && slot(commit),
            Message::Prepare { ballot: of, from } | Message::PromiseMore { ballot: of, from } => {
                ballot(of) && slot(from) && *from > Slot::ZERO
            }
            Message::Promise { ballot: of, commit, log_start, from, records, next, .. } => {
                // Evaluated last: `from` is known to be within the range by then.
                let in_order = || {
                    let mut expected = records.iter().zip(from.0..);
                    expected
                        .all(|(record, slot)| record.slot.0 == slot && record.ballot <= *of && record.entry.is_sane())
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
                let is_sane = time.after(Ticks(0)) <= Entry::TIME_MS_MAX;
                ballot(of) && slots && is_sane && entries.iter().all(Entry::is_sane)
            }
            Message::Accepted { ballot: of, upto, applied, .. } => ballot(of) && slot(upto) && slot(applied),
            Message::Nack { ballot: of, promised, want, .. } => ballot(of) && ballot(promised) && slot(want),
            Message::ReadIndex { ballot: of, .. } => of.as_ref().is_none_or(ballot),
            Message::ReadIndexReply { ballot: of, index, .. } => ballot(of) && index.as_ref().is_none_or(slot),
            Message::TimeoutNow { ballot: of } => ballot(of),
            Message::Behind { ballot: of, base } => ballot(of) && slot(base),
            Message::Superseded { configuration } => configuration.is_sane() && slot(&configuration.slot),
        }
    }
}

/// Messages with higher slots are dropped: no log grows that long.
const SLOT_MAX: u64 = 1 << 60;
