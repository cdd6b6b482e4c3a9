//! The part of a replica that outlives its roles: its acceptor, its clocks and its outgoing messages.

use std::cmp::Ordering;

use d3b::{ReplicaId, Slot, mutant};

use crate::acceptor::{Acceptor, ReplyHeader};
use crate::interface::{ConfirmedRead, CoreSettings, Ready, Reply, Storage};
use crate::message::{Envelope, Message, MessageKind};
use crate::types::{Ballot, Configuration, Epoch, LogTime, Now, Ticks, Uncompared, mix};

/// When this replica last heard a leader, or a candidate that may win. Until an election timeout later it refuses
/// pre-votes. Safety does not depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LeaderContact {
    /// `None` if this replica only promised, or has just started.
    pub(crate) leader: Option<ReplicaId>,
    pub(crate) at: Ticks,
    /// Whether the leader has probably gone since: its connection broke.
    pub(crate) over: bool,
}

/// A campaign waits at most 2 to the power of this times as long as the first one.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// After this many election timeouts without a leader, a replica grants its pre-vote to a candidate with a lower
/// commit, too.
const ANY_CANDIDATE_TIMEOUTS: u64 = 4;

/// What steps have produced for the next [`crate::Replica::ready`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    pub(crate) send_now: Vec<Envelope>,
    pub(crate) reads: Vec<ConfirmedRead>,
    pub(crate) replies: Vec<Reply>,
}

/// What to do with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageAction {
    Accept,
    Drop,
    /// Tell the sender about the newer configuration.
    Superseded,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Common<S> {
    pub(crate) settings: CoreSettings,
    pub(crate) configuration: Configuration,
    pub(crate) acceptor: Acceptor<S>,
    /// The clocks as of the last step.
    pub(crate) now: Now,
    /// The highest round of any ballot seen. A campaign starts above it. A crash may lose it without harm.
    pub(crate) round_seen: u64,
    pub(crate) contact: LeaderContact,
    /// Campaigns in a row that did not get a quorum of promises. Back to 0 when there is a leader.
    pub(crate) campaigns_failed: u32,
    /// The last slot that the state machine has applied.
    pub(crate) applied: Slot,
    /// The last slot that was handed out in [`crate::Ready::apply`].
    pub(crate) apply_handed: Slot,
    pub(crate) outbox: Outbox,
    /// The state of the random generator for the jitter.
    random: u64,
    /// Whether this replica must not vote yet, because too few members have noted its start. It then sends no message
    /// that could count as a vote.
    pub(crate) silent: bool,
    pub(crate) dropped: Uncompared<u64>,
    /// What the last leader said of log time, and when. It may have been this replica.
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
            contact: LeaderContact { leader: None, at: now.ticks, over: false },
            campaigns_failed: 0,
            applied: Slot::ZERO,
            apply_handed: Slot::ZERO,
            outbox: Outbox::default(),
            random,
            silent: false,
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

    /// Whether this replica is the only voter.
    pub(crate) fn is_alone(&self) -> bool {
        self.configuration.voters().eq([self.settings.id])
    }

    /// The other voters, by ascending id.
    pub(crate) fn voters(&self) -> Vec<ReplicaId> {
        self.configuration.voters().filter(|id| *id != self.settings.id).collect()
    }

    /// The other members, by ascending id.
    pub(crate) fn peers(&self) -> Vec<ReplicaId> {
        self.configuration.members.keys().copied().filter(|id| *id != self.settings.id).collect()
    }

    pub(crate) fn envelope(&self, to: ReplicaId, message: Message) -> Envelope {
        let Configuration { cluster, epoch, .. } = self.configuration;
        Envelope { cluster, epoch, from: self.settings.id, to, message }
    }

    /// Sends a message that does not depend on anything being durable.
    pub(crate) fn send(&mut self, to: ReplicaId, message: Message) {
        let envelope = self.envelope(to, message);
        self.outbox.send_now.push(envelope);
    }

    pub(crate) fn reply(&mut self, reply: Reply) {
        self.outbox.replies.push(reply);
    }

    pub(crate) fn reply_header(&self) -> ReplyHeader {
        ReplyHeader {
            id: self.settings.id,
            clock_ms: self.now.clock_ms,
            applied: self.applied,
            bytes_max: self.settings.message_bytes_max,
        }
    }

    pub(crate) fn note_ballot(&mut self, ballot: Ballot) {
        self.round_seen = self.round_seen.max(ballot.round);
    }

    /// A random duration from `min` to `max`.
    pub(crate) fn jitter(&mut self, min: Ticks, max: Ticks) -> Ticks {
        let Some(width) = max.0.checked_sub(min.0).filter(|width| *width > 0) else { return min };
        self.random = mix(self.random, &[1]);
        Ticks(min.0.saturating_add(self.random % width.saturating_add(1).max(1)))
    }

    /// When to stop waiting for a leader, or for a campaign to succeed.
    pub(crate) fn election_deadline(&mut self) -> Ticks {
        let span = self.jitter(self.settings.election_timeout_min, self.settings.election_timeout_max);
        self.now.ticks.after(span)
    }

    /// How much longer than an election timeout a campaign waits for promises. The disks of the others may be slow, so
    /// the wait doubles with each failed campaign, up to a limit.
    pub(crate) fn campaign_backoff(&self) -> Ticks {
        let doublings = self.campaigns_failed.min(BACKOFF_DOUBLINGS_MAX);
        Ticks(self.settings.election_timeout_max.0.saturating_mul(1 << doublings))
    }

    /// Whether this replica would support a campaign of `candidate`, as far as it knows of leaders. A leader that asks
    /// has given up its own leadership.
    pub(crate) fn welcomes_campaign(&self, candidate: ReplicaId) -> bool {
        let LeaderContact { leader, at, over } = self.contact;
        over || leader == Some(candidate) || self.now.ticks >= at.after(self.settings.election_timeout_min)
    }

    /// Notes that this replica heard a leader, or that a candidate may win.
    pub(crate) fn expect_leader(&mut self, leader: Option<ReplicaId>) {
        self.contact = LeaderContact { leader, at: self.now.ticks, over: false };
    }

    /// Whether there has been no leader for so long that a candidate with a lower commit will do.
    pub(crate) fn accepts_any_candidate(&self) -> bool {
        let span = self.settings.election_timeout_max.0.saturating_mul(ANY_CANDIDATE_TIMEOUTS);
        self.now.ticks >= self.contact.at.after(Ticks(span))
    }
}

impl<S: Storage> Common<S> {
    /// Whether a ballot is too far above all known ones to be genuine; see [`Ballot::LEAP_MAX`].
    pub(crate) fn is_too_far_ahead(&mut self, ballot: Ballot) -> bool {
        let known = self.round_seen.max(self.acceptor.promised().round);
        let furthest = known.saturating_add(Ballot::LEAP_MAX);
        let leaps = ballot.round > furthest;
        if leaps {
            self.round_seen = furthest.min(Ballot::ROUND_MAX);
        }
        leaps
    }

    /// Whether the configuration names this disk for this replica. A replica that lost its disk has forgotten its
    /// promises and must not vote.
    pub(crate) fn takes_part(&self) -> bool {
        let named = self.configuration.members.get(&self.settings.id).map(|member| member.disk);
        named == Some(self.settings.disk) || mutant!(WipedDiskVotes)
    }

    /// Whether this replica counts in quorums.
    pub(crate) fn votes(&self) -> bool {
        let named = self.configuration.votes(self.settings.id);
        self.takes_part() && (named || mutant!(WipedDiskVotes))
    }

    /// Whether this replica may campaign. It must adopt a chosen configuration first: until then it would ask the
    /// members of the old configuration about slots that the new one governs.
    pub(crate) fn may_campaign(&self) -> bool {
        self.votes() && !self.silent && self.acceptor.adoptable().is_none()
    }

    /// The round of the next campaign: above every ballot promised or seen. The own promise of it is durable before any
    /// message names it, so no ballot is used twice, even after a restart.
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
        if upto > self.apply_handed {
            ready.apply = Some(self.apply_handed.next()..=upto);
            self.apply_handed = upto;
        }
    }

    /// Whether to handle a message. It must be valid, addressed to this replica, and of this cluster; and the
    /// configurations of the sender and of this replica must allow it.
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
            | Message::Superseded { .. } => true,
        };
        let valid = envelope.cluster == *cluster
            && envelope.to == self.id()
            && envelope.from != self.id()
            && own_ballot
            && envelope.message.is_sane();
        if envelope.epoch.0 > epoch.0.saturating_add(Epoch::LEAP_MAX) {
            return MessageAction::Drop;
        }
        let known = members.contains_key(&envelope.from);
        let kind = (envelope.message.kind(), envelope.epoch.cmp(epoch));
        if !valid || !self.takes_part() {
            // A removed replica may be the only one that can tell of its removal.
            let removed = valid && !members.contains_key(&self.id());
            let tells = removed && kind == (MessageKind::Request, Ordering::Less);
            return if tells { MessageAction::Superseded } else { MessageAction::Drop };
        }
        let accepted = match kind {
            // A response names its request, so it counts even if the sender does not know this configuration yet.
            (MessageKind::Response, order) => match &envelope.message {
                Message::Superseded { .. } => known && order == Ordering::Greater,
                _ => known,
            },
            (MessageKind::Request, Ordering::Less) => return MessageAction::Superseded,
            (MessageKind::Request, Ordering::Equal) => known && self.may_answer(&envelope.message),
            // The sender is ahead of this replica, which will hear of the newer configuration. A leader never hands
            // over to a replica that does not have its configuration.
            (MessageKind::Request, Ordering::Greater) => !matches!(envelope.message, Message::TimeoutNow { .. }),
        };
        if accepted { MessageAction::Accept } else { MessageAction::Drop }
    }

    /// Whether this replica may answer a request. One that does not vote answers only those that need no vote.
    fn may_answer(&self, message: &Message) -> bool {
        let asks_for_vote = matches!(
            message,
            Message::PreVote { .. }
                | Message::Prepare { .. }
                | Message::PromiseMore { .. }
                | Message::TimeoutNow { .. }
        );
        !asks_for_vote || (self.votes() && !self.silent)
    }
}
