//! The leader role (phase 2). The leader re-proposes the values found in phase 1, proposes new commands, advances the
//! commit index and confirms reads. It steps down if it loses contact with a quorum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use d3b::entry::WriteBudget;
use d3b::{ReplicaId, Slot, mutant};

use crate::acceptor::Acceptor;
use crate::candidate::PhaseOneResult;
use crate::common::Common;
use crate::interface::{ConfirmedRead, PeerStatus, Proposal, Reply, Storage, StorageError};
use crate::message::Message;
use crate::progress::{Flow, PeerProgress};
use crate::quorum::reached;
use crate::reads::{IndexRequest, LeaderReads};
use crate::replica::{Replica, RoleState};
use crate::types::{Ballot, Change, ChangeError, Entry, LogTime, Payload, ProposalId, ReadId, Stamp, Ticks, mix};

/// A leadership transfer in progress.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Transfer {
    target: ReplicaId,
    /// Whether to send [`Message::TimeoutNow`] once the target has caught up.
    send_due: bool,
    /// Whether [`Message::TimeoutNow`] has been sent.
    sent: bool,
    /// When to abort the transfer and resume accepting proposals.
    deadline: Ticks,
}

/// The voters used to confirm reads: the fastest responders to the last heartbeat, just enough to form a quorum with
/// the leader. Contacting the others would cost messages without reducing latency.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct ReadQuorum {
    /// The round of that heartbeat.
    round: u64,
    voters: BTreeSet<ReplicaId>,
}

impl ReadQuorum {
    fn record_ack(&mut self, voter: ReplicaId, round: u64, needed: usize) {
        if round >= self.round && self.voters.len() < needed {
            self.voters.insert(voter);
        }
    }
}

/// Leader state. The leader's log ends at the acceptor's `upto`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Leader {
    ballot: Ballot,
    /// The slot of the no-op that follows all entries found in phase 1. Once it is chosen, every previously
    /// acknowledged write is known to be chosen. If phase 1 found a configuration, there is no barrier entry: this is
    /// then the slot after the configuration, where this ballot never proposes.
    barrier: Slot,
    /// The end of the log prefix that is known to be chosen.
    chosen: Slot,
    /// The highest log time stamped so far.
    time_ms: u64,
    /// The current heartbeat round.
    round: u64,
    peers: BTreeMap<ReplicaId, PeerProgress>,
    /// The sizes of the entries that are not yet both chosen and locally durable. These entries are held in memory.
    window: VecDeque<usize>,
    /// The sum of `window`.
    window_bytes: usize,
    /// When the next heartbeat is due.
    heartbeat_at: Ticks,
    /// Whether to send an Accept to every peer, even if there are no new entries.
    send_to_all: bool,
    reads: LeaderReads,
    read_quorum: ReadQuorum,
    transfer: Option<Transfer>,
}

impl Leader {
    /// Takes over as leader: re-proposes the values found in phase 1 at the new ballot, followed by the barrier.
    pub(crate) fn new<S: Storage>(common: &mut Common<S>, result: PhaseOneResult) -> Result<Leader, StorageError> {
        let PhaseOneResult { ballot, found, promises } = result;
        let now = common.now.ticks;
        common.acceptor.begin_run(ballot);
        let commit = common.acceptor.commit();
        let (mut before, time_ms) = common
            .acceptor
            .record(commit)?
            .map_or((Ballot::ZERO, 0), |record| (record.ballot, record.entry.stamp.time_ms));
        let mut leader = Leader {
            ballot,
            barrier: Slot::ZERO,
            chosen: commit,
            time_ms,
            round: 0,
            peers: BTreeMap::new(),
            window: VecDeque::new(),
            window_bytes: 0,
            heartbeat_at: now,
            send_to_all: false,
            reads: LeaderReads::default(),
            read_quorum: ReadQuorum::default(),
            transfer: None,
        };
        for record in found.into_iter().filter(|record| record.slot > commit) {
            let time_ms = record.entry.stamp.time_ms;
            if time_ms <= leader.time_ms && record.ballot < before {
                // The remaining records come from a superseded leader. See "Log time" in the crate documentation.
                break;
            }
            before = record.ballot;
            leader.time_ms = leader.time_ms.max(time_ms);
            leader.append(common, record.entry);
            if common.acceptor.is_changing() && !mutant!(ProposalsAfterConfiguration) {
                // Later slots are governed by the new configuration. No quorum of the current one has chosen anything
                // there, and this leader must not propose there.
                break;
            }
        }
        let changing = common.acceptor.is_changing();
        let end = if changing { common.acceptor.upto() } else { common.acceptor.upto().next() };
        for id in common.peers() {
            let peer = match promises.get(&id) {
                Some(promise) => PeerProgress::known(promise.commit, promise.clock_ms, now),
                None => PeerProgress::unknown(end.next(), common.configuration.votes(id), now),
            };
            leader.peers.insert(id, peer);
        }
        // This ballot proposes nothing after a configuration, so it has no barrier and confirms no reads. If the
        // configuration was already chosen, its members may have acknowledged writes in later slots.
        leader.barrier =
            if changing { common.acceptor.upto().next() } else { leader.append_new(common, Payload::Noop, 0, None) };
        if mutant!(CommitAcrossBallots) {
            for (id, promise) in &promises {
                leader.peers.get_mut(id).expect("promises come only from peers").upto = promise.last;
            }
        }
        // A slot that any member knows to be chosen is also chosen at this ballot, because phase 1 found the same
        // value.
        let known = promises.values().map(|promise| promise.commit).max().unwrap_or(commit);
        leader.raise_chosen(common, known);
        leader.tick(common);
        common.campaigns_failed = 0;
        Ok(leader)
    }

    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    pub(crate) fn barrier_chosen(&self) -> bool {
        self.chosen >= self.barrier
    }

    pub(crate) fn transferring(&self) -> bool {
        self.transfer.is_some()
    }

    pub(crate) fn next_deadline(&self) -> Ticks {
        self.transfer.as_ref().map_or(self.heartbeat_at, |transfer| transfer.deadline.min(self.heartbeat_at))
    }

    pub(crate) fn peer_status<S>(&self, common: &Common<S>) -> BTreeMap<ReplicaId, PeerStatus> {
        let status = |peer: &PeerProgress| PeerStatus {
            upto: peer.upto,
            applied: peer.applied,
            reachable: common.now.ticks <= peer.heard_at.after(common.settings.election_timeout_max),
        };
        self.peers.iter().map(|(id, peer)| (*id, status(peer))).collect()
    }

    /// Fails all requests that are waiting on this leader.
    pub(crate) fn leave<S: Storage>(self, common: &mut Common<S>) {
        common.log_time.0 = Some((self.log_time(common), common.now.ticks));
        let ballot = common.acceptor.promised();
        for request in self.reads.into_requests() {
            match request {
                IndexRequest::Own(id) => common.reply(Reply::ReadFailed { id }),
                IndexRequest::Peer(to, read) => common.send(to, Message::ReadIndexReply { ballot, read, index: None }),
            }
        }
        if self.transfer.is_some() {
            common.reply(Reply::TransferEnded { handed_over: true });
        }
    }

    // Proposals.

    /// Proposes a command, unless too many bytes are in flight.
    pub(crate) fn propose<S: Storage>(&mut self, common: &mut Common<S>, proposal: Proposal) {
        let Proposal { id, command, seed, budget, earliest_ms } = proposal;
        let draining = common.acceptor.is_changing() && !mutant!(ProposalsAfterConfiguration);
        if self.transfer.is_some() || draining {
            common.reply(Reply::NotLeader { id, leader: None });
            return;
        }
        let bytes = self.window_bytes.saturating_add(command.len());
        let is_over_limit = self.window_bytes > 0 && bytes > common.settings.inflight_limit(command.len());
        if is_over_limit || command.len() > Entry::COMMAND_MAX {
            common.reply(Reply::Overloaded { id });
            if self.is_disk_bottleneck(common) {
                self.begin_transfer(common, None);
            }
            return;
        }
        if earliest_ms > self.time_ms {
            // The requesting replica's clock may itself have been ahead of the quorum by the permitted skew.
            let latest = self.bound_ms(common).saturating_add(common.settings.clock_ahead_ms_max);
            self.time_ms = self.time_ms.max(earliest_ms.min(latest) - 1);
        }
        let slot = self.append_new(common, Payload::Command(command), seed, budget);
        common.reply(Reply::Proposed { id, slot, ballot: self.ballot });
    }

    /// Proposes a configuration. No entry may follow it until it is chosen.
    pub(crate) fn reconfigure<S: Storage>(&mut self, common: &mut Common<S>, id: ProposalId, change: &Change) {
        if self.transfer.is_some() {
            common.reply(Reply::NotLeader { id, leader: None });
            return;
        }
        let slot = common.acceptor.upto().next();
        let next = if !self.barrier_chosen() || common.acceptor.is_changing() {
            Err(ChangeError::InProgress)
        } else if *change == (Change::Remove { id: common.id() }) {
            Err(ChangeError::IsLeader(common.id()))
        } else {
            common.configuration.changed(change, slot)
        };
        match next {
            Ok(configuration) => {
                let slot = self.append_new(common, Payload::Configuration(Box::new(configuration)), 0, None);
                common.reply(Reply::Proposed { id, slot, ballot: self.ballot });
            }
            Err(error) => common.reply(Reply::Rejected { id, error }),
        }
    }

    /// Returns whether most in-flight bytes are waiting only for the leader's own disk. The cluster would be faster
    /// with another leader, but followers cannot detect this because heartbeats still arrive on time.
    fn is_disk_bottleneck<S: Storage>(&self, common: &Common<S>) -> bool {
        // A new leader may know of more chosen slots than a quorum holds at its ballot.
        let chosen = self.chosen.0.saturating_sub(common.acceptor.commit().0);
        let bytes: usize = self.window.iter().take(usize::try_from(chosen).unwrap_or(usize::MAX)).sum();
        bytes > common.settings.inflight_bytes_max / 2
    }

    fn append_new<S: Storage>(
        &mut self,
        common: &mut Common<S>,
        payload: Payload,
        seed: u64,
        budget: Option<WriteBudget>,
    ) -> Slot {
        let slot = common.acceptor.upto().next();
        self.time_ms = self.next_time(common);
        let words = [slot.0, self.ballot.round, u64::from(self.ballot.replica.0)];
        let seed = mix(seed, &words);
        let execution = common.configuration.execution;
        let stamp = Stamp { time_ms: self.time_ms, seed, execution, budget };
        self.append(common, Entry { stamp, payload })
    }

    fn append<S: Storage>(&mut self, common: &mut Common<S>, entry: Entry) -> Slot {
        self.window.push_back(entry.size());
        self.window_bytes += entry.size();
        common.acceptor.append(entry)
    }

    /// Returns the log time for the next entry.
    fn next_time<S>(&self, common: &Common<S>) -> u64 {
        self.log_time(common).clock_ms.max(self.time_ms.saturating_add(1))
    }

    pub(crate) fn log_time<S>(&self, common: &Common<S>) -> LogTime {
        LogTime { reached_ms: self.time_ms, clock_ms: common.now.clock_ms.min(self.bound_ms(common)) }
    }

    /// Returns the upper bound on log time, derived from the quorum's clocks.
    fn bound_ms<S>(&self, common: &Common<S>) -> u64 {
        let clocks = self.voters().map(|peer| peer.clock_ms).chain([common.now.clock_ms]);
        let majority = reached(clocks, common.majority()).unwrap_or(0);
        majority.saturating_add(common.settings.clock_ahead_ms_max)
    }

    // Follower responses.

    /// The peers that count toward quorums.
    fn voters(&self) -> impl Iterator<Item = &PeerProgress> {
        self.peers.values().filter(|peer| peer.votes)
    }

    fn peer_of(&mut self, from: ReplicaId, ballot: Ballot) -> Option<&mut PeerProgress> {
        if ballot == self.ballot { self.peers.get_mut(&from) } else { None }
    }

    /// Counts a follower toward check-quorum. Unlike an acknowledgement, this confirms no read.
    pub(crate) fn hear_from(&mut self, id: ReplicaId, now: Ticks) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.heard_at = now;
        }
    }

    /// Handles a follower's acknowledgement of entries or of a heartbeat.
    pub(crate) fn on_accepted<S: Storage>(&mut self, common: &mut Common<S>, from: ReplicaId, message: &Message) {
        let Message::Accepted { ballot, upto, round, clock_ms, applied } = *message else { return };
        let now = common.now.ticks;
        let last = common.acceptor.upto();
        let own_round = self.round;
        let needed = common.majority() - 1;
        let Some(peer) = self.peer_of(from, ballot) else { return };
        if upto > last || round > own_round {
            common.dropped.0 += 1;
            return;
        }
        peer.heard_at = now;
        peer.round = peer.round.max(round);
        peer.clock_ms = clock_ms;
        peer.applied = peer.applied.max(applied);
        peer.accepted(upto);
        if peer.votes {
            self.read_quorum.record_ack(from, round, needed);
        }
        self.advance(common);
    }

    /// Continues this ballot in a new epoch, which starts with a no-op like any other. That also repeats the heartbeat round, which
    /// followers have rejected if they adopted the configuration first.
    pub(crate) fn begin_epoch<S: Storage>(&mut self, common: &mut Common<S>) {
        self.append_new(common, Payload::Noop, 0, None);
    }

    /// Handles a lost connection to a follower.
    pub(crate) fn on_follower_reset(&mut self, id: ReplicaId) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.reset();
        if self.read_quorum.voters.remove(&id) && self.reads.is_in_flight() {
            // A pending read may have depended on this voter.
            self.send_to_all = true;
        }
    }

    /// Advances the commit index, pending reads and any leadership transfer based on follower acknowledgements.
    pub(crate) fn advance<S: Storage>(&mut self, common: &mut Common<S>) {
        let own = if mutant!(CommitAcrossBallots) { common.acceptor.last() } else { common.acceptor.upto_durable() };
        let ends = self.voters().map(|peer| peer.upto).chain([own]);
        if let Some(chosen) = reached(ends, common.majority()) {
            self.raise_chosen(common, chosen);
        }
        let rounds = self.voters().map(|peer| peer.round).chain([self.round]);
        let needed = if mutant!(ReadWithoutRound) { 1 } else { common.majority() };
        if let Some(round) = reached(rounds, needed) {
            self.confirm_reads(common, round);
        }
        let barrier_chosen = self.barrier_chosen();
        if let Some(transfer) = &mut self.transfer
            && let Some(peer) = self.peers.get(&transfer.target)
            && barrier_chosen
            && peer.upto == common.acceptor.upto()
            && std::mem::take(&mut transfer.send_due)
        {
            transfer.sent = true;
            common.send(transfer.target, Message::TimeoutNow { ballot: self.ballot });
        }
    }

    fn raise_chosen<S: Storage>(&mut self, common: &mut Common<S>, chosen: Slot) {
        self.chosen = self.chosen.max(chosen.min(common.acceptor.upto()));
        common.acceptor.learn_commit(self.chosen);
        let open = usize::try_from(common.acceptor.upto().0 - common.acceptor.commit().0).unwrap_or(usize::MAX);
        while self.window.len() > open {
            self.window_bytes -= self.window.pop_front().unwrap_or(0);
        }
        self.check(&common.acceptor);
    }

    /// Asserts the invariants between leader and acceptor state.
    fn check<S: Storage>(&self, acceptor: &Acceptor<S>) {
        if mutant!(any PAXOS) {
            return;
        }
        let upto = acceptor.upto();
        debug_assert_eq!(acceptor.run_ballot(), self.ballot, "the run must have the leader's ballot");
        debug_assert!(self.chosen <= upto, "a slot was chosen before it was proposed");
        debug_assert!(self.barrier <= upto.next(), "the barrier is more than one slot past the end of the log");
        debug_assert_eq!(
            self.window.len() as u64,
            upto.0 - acceptor.commit().0,
            "the window must start right after the commit index"
        );
        debug_assert!(self.window_bytes == 0 || !self.window.is_empty(), "an empty window has a nonzero size");
    }

    fn confirm_reads<S: Storage>(&mut self, common: &mut Common<S>, round: u64) {
        let Some((index, requests)) = self.reads.confirm(round) else { return };
        for request in requests {
            self.send_read_index(common, request, index);
        }
    }

    fn send_read_index<S>(&self, common: &mut Common<S>, request: IndexRequest, index: Slot) {
        match request {
            IndexRequest::Own(id) => common.outbox.reads.push(ConfirmedRead { id, index }),
            IndexRequest::Peer(to, read) => {
                common.send(to, Message::ReadIndexReply { ballot: self.ballot, read, index: Some(index) });
            }
        }
    }

    /// Returns whether a follower's read-index request is sufficient confirmation. The follower sent it after its reads
    /// began, and it acknowledges this leader's ballot. If two voters form a quorum, no higher ballot can have chosen
    /// anything by then.
    fn is_confirmed_by<S: Storage>(&self, common: &Common<S>, from: ReplicaId, promised: Ballot) -> bool {
        let two_suffice = common.majority() <= 2 || mutant!(ReadIndexWithoutQuorum);
        two_suffice
            && promised == self.ballot
            && self.barrier_chosen()
            && self.peers.get(&from).is_some_and(|peer| peer.votes)
    }

    /// Handles a follower's read-index request. `promised` is the follower's promise at the time of the request, if it
    /// sent one.
    pub(crate) fn on_read_index<S: Storage>(
        &mut self,
        common: &mut Common<S>,
        from: ReplicaId,
        read: ReadId,
        promised: Option<Ballot>,
    ) {
        let request = IndexRequest::Peer(from, read);
        if promised.is_some_and(|promised| self.is_confirmed_by(common, from, promised)) {
            self.send_read_index(common, request, self.chosen);
        } else {
            self.read(request);
        }
    }

    /// Queues a read-index request from the local driver or a follower.
    pub(crate) fn read(&mut self, request: IndexRequest) {
        self.reads.push(request);
    }

    // Timers.

    /// Handles timeouts. Returns false if no quorum has been heard from within an election timeout
    /// (check-quorum).
    pub(crate) fn tick<S: Storage>(&mut self, common: &mut Common<S>) -> bool {
        let now = common.now.ticks;
        if self.transfer.take_if(|transfer| now >= transfer.deadline).is_some() {
            common.reply(Reply::TransferEnded { handed_over: false });
        }
        if now >= self.heartbeat_at {
            self.heartbeat_at = now.after(common.settings.heartbeat);
            self.round += 1;
            self.send_to_all = true;
            self.read_quorum = ReadQuorum { round: self.round, voters: BTreeSet::new() };
            if let Some(transfer) = &mut self.transfer {
                transfer.send_due = true;
            }
        }
        let heard = self.voters().map(|peer| peer.heard_at).chain([now]);
        let heard = reached(heard, common.majority()).unwrap_or(now);
        now <= heard.after(common.settings.election_timeout_max)
    }

    pub(crate) fn begin_transfer<S: Storage>(&mut self, common: &mut Common<S>, target: Option<ReplicaId>) {
        let live = |peer: &PeerProgress| common.now.ticks <= peer.heard_at.after(common.settings.election_timeout_min);
        let voters = || self.peers.iter().filter(|(_, peer)| peer.votes);
        let best = || voters().max_by_key(|(_, peer)| (live(peer), peer.upto)).map(|(id, _)| *id);
        let target = match target {
            Some(id) => Some(id).filter(|id| voters().any(|(voter, _)| voter == id)),
            None => best(),
        };
        let Some(target) = target.filter(|_| self.transfer.is_none()) else {
            common.reply(Reply::TransferEnded { handed_over: false });
            return;
        };
        let deadline = common.now.ticks.after(common.settings.election_timeout_max);
        self.transfer = Some(Transfer { target, send_due: true, sent: false, deadline });
        self.advance(common);
    }

    // Replication.

    /// Sends each peer the entries, commit index and heartbeat round that are due.
    pub(crate) fn ready<S: Storage>(&mut self, common: &mut Common<S>) -> Result<(), StorageError> {
        let readable = self.barrier_chosen() || mutant!(ReadBeforeBarrier);
        let mut use_read_quorum = false;
        if readable && self.reads.is_due() {
            self.round += 1;
            // If one of these voters has just crashed, the next heartbeat reaches all the others.
            use_read_quorum = self.read_quorum.voters.len() >= common.majority() - 1;
            self.send_to_all |= !use_read_quorum;
            self.reads.begin(self.round, self.chosen);
        }
        let send_to_all = std::mem::take(&mut self.send_to_all);
        let Leader { ballot, chosen: commit, round, .. } = *self;
        let time = self.log_time(common);
        let base = common.acceptor.base();
        let last = common.acceptor.upto();
        for (id, peer) in &mut self.peers {
            let mut sent = false;
            if peer.next < base {
                // The log was compacted past the peer's position.
                peer.wait_for_snapshot(last);
            }
            while peer.next <= common.acceptor.upto() && peer.may_send(common.settings.inflight_bytes_max) {
                let start = peer.next;
                let records = common.acceptor.read(start, common.acceptor.upto(), common.settings.message_bytes_max)?;
                let Some(end) = records.last().map(|record| record.slot) else { break };
                let entries: Vec<Entry> = records.into_iter().map(|record| record.entry).collect();
                peer.sent(end, entries.iter().map(Entry::size).sum(), round);
                common.send(*id, Message::Accept { ballot, start, entries, commit, round, time });
                sent = true;
            }
            // An idle leader announces a new commit index immediately. A busy one piggybacks it on the next entries.
            let has_new_commit = peer.flow == Flow::Streaming && peer.commit_sent < commit && peer.next > last;
            let is_polled = send_to_all || (use_read_quorum && self.read_quorum.voters.contains(id));
            if !sent && (is_polled || has_new_commit) {
                let start = peer.next;
                let entries = Vec::new();
                common.send(*id, Message::Accept { ballot, start, entries, commit, round, time });
                sent = true;
            }
            if sent {
                peer.commit_sent = commit;
            }
        }
        // A sole voter receives no responses that would trigger this.
        self.advance(common);
        Ok(())
    }
}

impl<S: Storage> Replica<S> {
    /// Handles a Nack. The follower has either promised a higher ballot, or is missing entries but still acknowledges
    /// this ballot.
    pub(crate) fn on_nack(
        &mut self,
        from: ReplicaId,
        ballot: Ballot,
        promised: Ballot,
        want: Slot,
        round: u64,
    ) -> Result<(), StorageError> {
        let leader = match &mut self.state {
            RoleState::Candidate(candidate) if candidate.ballot() == ballot && promised > ballot => {
                return self.start_pre_vote();
            }
            RoleState::Leader(leader) if leader.ballot == ballot => leader,
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) | RoleState::Leader(_) => {
                return Ok(());
            }
        };
        let is_target = |transfer: &Transfer| transfer.sent && transfer.target == promised.replica;
        if promised > ballot && leader.transfer.as_ref().is_some_and(is_target) {
            // The transfer target is campaigning. Its Prepare must wait for its disk, so its Nack can arrive
            // first.
            self.common.expect_leader(None);
            self.follow(None);
            return Ok(());
        }
        if promised > ballot {
            // If a failed candidate left this promise behind, this replica must campaign with a higher ballot.
            // If another replica is the leader, the pre-vote will fail.
            return self.start_pre_vote();
        }
        let base = self.common.acceptor.base();
        let last = self.common.acceptor.upto();
        let now = self.common.now.ticks;
        let own_round = leader.round;
        let Some(peer) = leader.peer_of(from, ballot) else { return Ok(()) };
        if want > last.next() || round > own_round {
            self.common.dropped.0 += 1;
            return Ok(());
        }
        peer.heard_at = now;
        peer.round = peer.round.max(round);
        if want < base {
            peer.wait_for_snapshot(last);
            self.common.send(from, Message::Behind { ballot, base });
        } else {
            peer.resend_from(want, round);
        }
        leader.advance(&mut self.common);
        Ok(())
    }
}
