//! Replica state shared by all roles: the acceptor, the clocks and the outbox.

use std::cmp::Ordering;

use d3b::{ReplicaId, Slot, mutant};

use crate::acceptor::{Acceptor, ReplyHeader};
use crate::interface::{ConfirmedRead, CoreSettings, Ready, Reply, Storage};
use crate::message::{Envelope, Message, MessageKind};
use crate::types::{Ballot, Configuration, Epoch, LogTime, Now, ReadId, Ticks, Uncompared, mix};

/// When this replica last heard from a leader or a viable candidate. It rejects pre-votes for one election timeout
/// afterwards. Safety does not depend on this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LeaderContact {
    /// `None` if this replica has only made a promise, or has just started.
    pub(crate) leader: Option<ReplicaId>,
    pub(crate) at: Ticks,
    /// Whether the connection to the leader has since been lost.
    pub(crate) disconnected: bool,
}

/// The maximum number of times that the campaign backoff doubles.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// The number of election timeouts without a leader after which a replica also grants pre-votes to candidates with a
/// lower commit index.
const ANY_CANDIDATE_TIMEOUTS: u64 = 4;

/// Output accumulated for the next [`crate::Replica::ready`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    pub(crate) send_now: Vec<Envelope>,
    pub(crate) reads: Vec<ConfirmedRead>,
    pub(crate) replies: Vec<Reply>,
}

/// How to handle an incoming message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageAction {
    Accept,
    Drop,
    /// Send the newer configuration to the sender.
    Superseded,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Common<S> {
    pub(crate) settings: CoreSettings,
    pub(crate) configuration: Configuration,
    pub(crate) acceptor: Acceptor<S>,
    /// The clocks as of the last step.
    pub(crate) now: Now,
    /// The highest round seen in any ballot. Campaigns start above it. It is safe to lose this in a crash.
    pub(crate) round_seen: u64,
    pub(crate) contact: LeaderContact,
    /// Consecutive campaigns that failed to gather a quorum of promises. Reset when there is a leader.
    pub(crate) campaigns_failed: u32,
    /// The last slot that the state machine has applied.
    pub(crate) applied: Slot,
    /// The last slot returned in [`crate::Ready::apply`].
    pub(crate) apply_released: Slot,
    pub(crate) outbox: Outbox,
    /// RNG state for timeout jitter.
    random: u64,
    /// Set while too few members have recorded this replica's start ID. Suppresses every message that could count as a
    /// vote.
    pub(crate) voting_disabled: bool,
    pub(crate) dropped: Uncompared<u64>,
    /// The log time last announced by a leader (possibly this replica), and when it was announced.
    pub(crate) log_time: Uncompared<Option<(LogTime, Ticks)>>,
}

impl<S> Common<S> {
    pub(crate) fn new(
        settings: CoreSettings,
        configuration: Configuration,
        acceptor: Acceptor<S>,
        now: Now,
    ) -> Common<S> {
        let random = mix(settings.seed, &[u64::from(settings.id.0)]);
        Common {
            settings,
            configuration,
            acceptor,
            now,
            round_seen: 0,
            contact: LeaderContact { leader: None, at: now.ticks, disconnected: false },
            campaigns_failed: 0,
            applied: Slot::ZERO,
            apply_released: Slot::ZERO,
            outbox: Outbox::default(),
            random,
            voting_disabled: false,
            dropped: Uncompared(0),
            log_time: Uncompared(None),
        }
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.settings.id
    }

    pub(crate) fn majority(&self) -> usize {
        self.configuration.majority()
    }

    /// Returns whether this replica is the only voter.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.configuration.voters().eq([self.settings.id])
    }

    /// The other voters, in ID order.
    pub(crate) fn voters(&self) -> Vec<ReplicaId> {
        self.configuration.voters().filter(|id| *id != self.settings.id).collect()
    }

    /// The other members, in ID order.
    pub(crate) fn peers(&self) -> Vec<ReplicaId> {
        self.configuration.members.keys().copied().filter(|id| *id != self.settings.id).collect()
    }

    pub(crate) fn envelope(&self, to: ReplicaId, message: Message) -> Envelope {
        let Configuration { cluster, epoch, .. } = self.configuration;
        Envelope { cluster, epoch, from: self.settings.id, to, message }
    }

    /// Queues a message that does not depend on a pending log write.
    pub(crate) fn send(&mut self, to: ReplicaId, message: Message) {
        let envelope = self.envelope(to, message);
        self.outbox.send_now.push(envelope);
    }

    pub(crate) fn reply(&mut self, reply: Reply) {
        self.outbox.replies.push(reply);
    }

    pub(crate) fn fail_reads(&mut self, ids: impl IntoIterator<Item = ReadId>) {
        self.outbox.replies.extend(ids.into_iter().map(|id| Reply::ReadFailed { id }));
    }

    pub(crate) fn reply_header(&self) -> ReplyHeader {
        ReplyHeader {
            id: self.settings.id,
            clock_ms: self.now.clock_ms,
            applied: self.applied,
            bytes_max: self.settings.message_bytes_max,
        }
    }

    pub(crate) fn observe_ballot(&mut self, ballot: Ballot) {
        self.round_seen = self.round_seen.max(ballot.round);
    }

    /// Returns a random duration in `min..=max`.
    pub(crate) fn jitter(&mut self, min: Ticks, max: Ticks) -> Ticks {
        let Some(width) = max.0.checked_sub(min.0).filter(|width| *width > 0) else { return min };
        self.random = mix(self.random, &[1]);
        Ticks(min.0.saturating_add(self.random % width.saturating_add(1).max(1)))
    }

    /// Returns a randomized deadline for hearing from a leader or winning a campaign.
    pub(crate) fn election_deadline(&mut self) -> Ticks {
        let span = self.jitter(self.settings.election_timeout_min, self.settings.election_timeout_max);
        self.now.ticks.after(span)
    }

    /// Returns the extra time, beyond the election timeout, that a campaign waits for promises. Other replicas may have
    /// slow disks, so it doubles with each failed campaign, up to a limit.
    pub(crate) fn campaign_backoff(&self) -> Ticks {
        let doublings = self.campaigns_failed.min(BACKOFF_DOUBLINGS_MAX);
        Ticks(self.settings.election_timeout_max.0.saturating_mul(1 << doublings))
    }

    /// Returns whether recent leader contact permits a campaign by `candidate`. A leader that requests a pre-vote has
    /// already stepped down.
    pub(crate) fn allows_campaign(&self, candidate: ReplicaId) -> bool {
        let LeaderContact { leader, at, disconnected } = self.contact;
        disconnected || leader == Some(candidate) || self.now.ticks >= at.after(self.settings.election_timeout_min)
    }

    /// Records contact with a leader or a viable candidate.
    pub(crate) fn expect_leader(&mut self, leader: Option<ReplicaId>) {
        self.contact = LeaderContact { leader, at: self.now.ticks, disconnected: false };
    }

    /// Returns whether the cluster has been leaderless long enough to support a candidate with a lower commit index.
    pub(crate) fn accepts_any_candidate(&self) -> bool {
        let span = self.settings.election_timeout_max.0.saturating_mul(ANY_CANDIDATE_TIMEOUTS);
        self.now.ticks >= self.contact.at.after(Ticks(span))
    }
}

impl<S: Storage> Common<S> {
    /// Returns whether `ballot` is implausibly far above all known ballots. See [`Ballot::LEAP_MAX`].
    pub(crate) fn is_too_far_ahead(&mut self, ballot: Ballot) -> bool {
        let known = self.round_seen.max(self.acceptor.promised().round);
        let furthest = known.saturating_add(Ballot::LEAP_MAX);
        let is_too_far = ballot.round > furthest;
        if is_too_far {
            self.round_seen = furthest.min(Ballot::ROUND_MAX);
        }
        is_too_far
    }

    /// Returns whether the configuration lists this replica with its current disk ID. A replica that lost its disk has
    /// lost its promises and must not vote.
    pub(crate) fn is_participant(&self) -> bool {
        self.configuration.has_member(self.settings.id, self.settings.disk) || mutant!(WipedDiskVotes)
    }

    /// Returns whether this replica counts toward quorums.
    pub(crate) fn votes(&self) -> bool {
        let named = self.configuration.votes(self.settings.id);
        self.is_participant() && (named || mutant!(WipedDiskVotes))
    }

    /// Returns whether this replica may campaign. It must first adopt any chosen configuration, or it would query the
    /// old members about slots that the new configuration governs.
    pub(crate) fn may_campaign(&self) -> bool {
        self.votes() && !self.voting_disabled && self.acceptor.adoptable().is_none()
    }

    /// Returns the round for the next campaign, which is above every ballot promised or seen. A candidate persists its
    /// ballot before sending it, so no ballot is used twice, even across restarts.
    pub(crate) fn next_round(&self) -> u64 {
        let promised = self.acceptor.promised();
        let fresh = self.acceptor.run_ballot() == Ballot::ZERO && promised.replica == self.id();
        if fresh && mutant!(BallotReusedAfterRestart) {
            return promised.round;
        }
        promised.round.max(self.round_seen) + 1
    }

    pub(crate) fn ready_to_apply(&mut self, ready: &mut Ready) {
        let upto = self.acceptor.applicable();
        if upto > self.apply_released {
            ready.apply = Some(self.apply_released.next()..=upto);
            self.apply_released = upto;
        }
    }

    /// Decides how to handle a message. It must be well-formed, addressed to this replica and cluster, and permitted by
    /// both the sender's and the receiver's configuration.
    pub(crate) fn admit(&self, envelope: &Envelope) -> MessageAction {
        let Configuration { cluster, epoch, members, .. } = &self.configuration;
        let own_ballot = match &envelope.message {
            Message::Prepare { ballot, .. }
            | Message::PromiseMore { ballot, .. }
            | Message::Accept { ballot, .. }
            | Message::TimeoutNow { ballot }
            | Message::Behind { ballot, .. } => ballot.replica == envelope.from,
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
            | Message::Promise { .. }
            | Message::Accepted { .. }
            | Message::Nack { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::Superseded { .. }
            | Message::Receiving { .. } => true,
        };
        let valid = envelope.cluster == *cluster
            && envelope.to == self.id()
            && envelope.from != self.id()
            && own_ballot
            && envelope.message.is_valid();
        if envelope.epoch.0 > epoch.0.saturating_add(Epoch::LEAP_MAX) {
            return MessageAction::Drop;
        }
        let known = members.contains_key(&envelope.from);
        let kind = (envelope.message.kind(), envelope.epoch.cmp(epoch));
        if !valid || !self.is_participant() {
            // A removed replica may be the only one that can report the new configuration.
            let removed = valid && !members.contains_key(&self.id());
            let must_report = removed && kind == (MessageKind::Request, Ordering::Less);
            return if must_report { MessageAction::Superseded } else { MessageAction::Drop };
        }
        let accepted = match kind {
            // A response identifies its request, so it is valid even if the sender has not adopted this configuration
            // yet.
            (MessageKind::Response, _) => known,
            // A read index depends only on the leader's configuration, and the follower learns that from the log.
            (MessageKind::Request, Ordering::Less)
                if known && matches!(envelope.message, Message::ReadIndex { .. }) =>
            {
                true
            }
            (MessageKind::Request, Ordering::Less) => return MessageAction::Superseded,
            (MessageKind::Request, Ordering::Equal) => known && self.may_respond(&envelope.message),
            // The sender has a newer configuration, which this replica will learn later. Leadership is never
            // transferred to a replica without the leader's configuration.
            (MessageKind::Request, Ordering::Greater) => !matches!(envelope.message, Message::TimeoutNow { .. }),
        };
        if accepted { MessageAction::Accept } else { MessageAction::Drop }
    }

    /// Returns whether this replica may respond to a request. A non-voter responds only to requests that do not need a
    /// vote.
    fn may_respond(&self, message: &Message) -> bool {
        let asks_for_vote = matches!(
            message,
            Message::PreVote { .. }
                | Message::Prepare { .. }
                | Message::PromiseMore { .. }
                | Message::TimeoutNow { .. }
        );
        !asks_for_vote || (self.votes() && !self.voting_disabled)
    }
}
