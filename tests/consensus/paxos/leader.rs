//! Leader rules: commit, reads, flow control, log time and leadership transfer.

use std::collections::BTreeSet;

use bytes::Bytes;
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, LogTime, ProposalId, ReadId, Ticks};
use d3b_paxos::{ConfirmedRead, Input, Proposal, Reply, Role};
use d3b_sim::paxos::CLOCK_MS;

use super::single_core::{SingleCore, accept, accepted, ballot, promise, record};

// Replication.

#[test]
fn leader_counts_itself_only_after_sync() {
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    core.propose(1, "a");
    core.receive(2, accepted(ballot, 2, 1));
    assert_eq!(core.ready().apply, None, "one durable copy of three");
    core.persist();
    assert_eq!(core.ready().apply, Some(Slot(2)..=Slot(2)));
}

#[test]
fn followers_can_choose_before_leader_syncs() {
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    core.propose(1, "a");
    core.receive(2, accepted(ballot, 2, 1));
    core.receive(3, accepted(ballot, 2, 1));
    assert_eq!(core.ready().apply, None, "chosen, but not durable here");
    let reported = core.replica.status().commit;
    assert_eq!(reported, Slot(1));
    core.persist();
    assert_eq!(core.ready().apply, Some(Slot(2)..=Slot(2)));
}

#[test]
fn ignores_acks_for_other_ballot_or_beyond_log() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    core.propose(1, "a");
    core.persist();
    core.receive(2, accepted(ballot(own.round - 1, 1), 2, 1));
    core.receive(2, accepted(ballot(own.round + 1, 1), 2, 1));
    core.receive(2, accepted(own, 99, 1));
    assert_eq!(core.replica.status().commit, Slot(1));
}

#[test]
fn leader_steps_down_without_acks() {
    // Failure mode 10 in docs/internals/failure-modes.md: a Nack for another ballot is not an acknowledgement.
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    for _ in 0..13 {
        core.pass(50);
        core.receive(2, Message::Nack { ballot: ballot(0, 1), promised: own, want: Slot(1), round: 1 });
        core.settle();
    }
    assert_eq!(core.role(), Role::Follower);
    assert_eq!(core.replica.leader(), None);
}

#[test]
fn leader_continues_after_catch_up_request() {
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    for _ in 0..20 {
        core.pass(50);
        core.receive(2, Message::Nack { ballot, promised: ballot, want: Slot(1), round: 1 });
        core.settle();
    }
    assert_eq!(core.role(), Role::Leader);
}

#[test]
fn leader_campaigns_above_higher_promise() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    let promised = ballot(own.round + 7, 3);
    core.receive(3, Message::Nack { ballot: own, promised, want: Slot(1), round: 1 });
    assert_eq!(core.role(), Role::PreCandidate);
    let nonce = core.outgoing().into_iter().find_map(|(_, message)| match message {
        Message::PreVote { nonce, .. } => Some(nonce),
        _ => None,
    });
    let nonce = nonce.unwrap();
    core.receive(2, Message::PreVoteReply { nonce, granted: true, promised: own, commit: Slot(0) });
    assert!(core.replica.promised() > promised);
}

#[test]
fn in_flight_entries_are_bounded() {
    // Failure mode 33 in docs/internals/failure-modes.md: unreachable peers must not exhaust the leader's memory.
    let mut core = SingleCore::new(3);
    core.lead_with_barrier();
    let replies: Vec<_> = (1..100).map(|id| core.propose(id, "forty bytes of a command, more or less")).collect();
    let taken = replies.iter().filter(|reply| matches!(reply, Reply::Proposed { .. })).count();
    assert_eq!(taken, 2_000 / (48 + 38));
    assert_eq!(replies[98], Reply::Overloaded { id: ProposalId(99) });
}

#[test]
fn large_entries_leave_space_for_small_ones() {
    let mut core = SingleCore::new(3);
    core.lead_with_barrier();
    let replies: Vec<_> = (1..=4).map(|id| core.propose(id, "x".repeat(450).leak())).collect();
    assert_eq!(replies[3], Reply::Overloaded { id: ProposalId(4) });
    assert!(matches!(core.propose(5, "small"), Reply::Proposed { .. }));
}

#[test]
fn entries_waiting_for_own_disk_are_bounded() {
    // Failure mode 33 in docs/internals/failure-modes.md: the followers' disks are fast, but the leader's hangs.
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    let replies: Vec<_> = (1..100)
        .map(|id| {
            let reply = core.propose(id, "forty bytes of a command, more or less");
            let last = core.replica.status().last;
            for peer in [2, 3] {
                core.receive(peer, accepted(ballot, last.0, 1));
            }
            reply
        })
        .collect();
    let taken = replies.iter().filter(|reply| matches!(reply, Reply::Proposed { .. })).count();
    assert_eq!(taken, 2_000 / (48 + 38));
    core.settle();
    for _ in 0..13 {
        core.pass(50);
        core.receive(2, accepted(ballot, core.replica.status().last.0, 1));
        core.settle();
    }
    assert!(matches!(core.propose(100, "the disk is back"), Reply::Proposed { .. }));
}

#[test]
fn leader_with_slowest_disk_transfers_leadership() {
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    let mut sent = Vec::new();
    for id in 1..100 {
        core.step(Input::Propose(Proposal {
            id: ProposalId(id),
            command: Bytes::from_static(&[7; 40]),
            seed: 9,
            budget: None,
            earliest_ms: 0,
        }));
        sent.extend(core.outgoing());
        let last = core.replica.status().last;
        core.receive(2, accepted(ballot, last.0, 1));
        core.receive(3, accepted(ballot, last.0, 1));
    }
    assert!(sent.iter().any(|(_, message)| *message == Message::TimeoutNow { ballot }));
}

#[test]
fn leader_with_faster_disk_keeps_leadership() {
    let mut core = SingleCore::new(3);
    core.lead_with_barrier();
    for id in 1..100 {
        core.propose(id, "forty bytes of a command, more or less");
    }
    assert!(!core.replica.status().transferring);
}

#[test]
fn new_leader_commit_may_exceed_its_ballot() {
    // The new leader knows that slot 2 is chosen, but only its own disk has that slot at the new ballot.
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &["x"], 2, 1));
    core.settle();
    let own = core.campaign();
    core.receive(3, promise(own, 1, 2, vec![record(2, ballot(1, 2), "y")]));
    core.settle();
    assert_eq!((core.role(), core.replica.status().commit), (Role::Leader, Slot(2)));
    let replies: Vec<_> = (1..100).map(|id| core.propose(id, "forty bytes of a command, more or less")).collect();
    assert_eq!(replies[98], Reply::Overloaded { id: ProposalId(99) });
    assert!(!core.replica.status().transferring, "no entry is waiting only for the leader's disk");
}

#[test]
fn resends_lost_messages() {
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    core.propose(1, "a");
    core.propose(2, "b");
    core.settle();
    core.receive(2, Message::Nack { ballot, promised: ballot, want: Slot(2), round: 1 });
    let sent = core.settle();
    let resent = sent.iter().find_map(|(to, message)| match message {
        Message::Accept { start, entries, .. } if *to == 2 => Some((start.0, entries.len())),
        _ => None,
    });
    assert_eq!(resent, Some((2, 2)));
}

#[test]
fn log_time_is_bounded_by_majority_clocks() {
    // Failure mode 27 in docs/internals/failure-modes.md: the leader's clock jumps two hours ahead and back.
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    core.now.clock_ms += 5;
    core.propose(1, "a");
    assert_eq!(last_time(&core), core.now.clock_ms);
    core.now.clock_ms += 7_200_000;
    core.propose(2, "b");
    assert_eq!(last_time(&core), CLOCK_MS + 1_000, "the peers' clocks are at CLOCK_MS or unknown");
    core.now.clock_ms = 5;
    core.propose(3, "c");
    assert_eq!(last_time(&core), CLOCK_MS + 1_001);
    core.now.clock_ms = CLOCK_MS + 9_000;
    let clock_ms = CLOCK_MS + 8_500;
    core.receive(2, Message::Accepted { ballot, upto: Slot(1), round: 1, clock_ms, applied: Slot(0) });
    core.propose(4, "d");
    assert_eq!(last_time(&core), CLOCK_MS + 9_000);
}

/// The log time of the latest entry.
fn last_time(core: &SingleCore) -> u64 {
    core.replica.record(core.replica.status().last).unwrap().unwrap().entry.stamp.time_ms
}

/// Otherwise the commit would conflict even without a concurrent write.
#[test]
fn commit_time_follows_transaction_time() {
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    core.receive(3, accepted(ballot, 1, 1));
    core.now.clock_ms += 7_200_000;
    core.propose(1, "a");
    // Until the leader gets new clock readings from its peers, its own clock cannot advance log time further.
    let seen = core.replica.log_time().unwrap().0.after(Ticks(30));
    assert_eq!(seen, CLOCK_MS + 1_030);
    core.propose_after(2, "b", seen);
    assert_eq!(last_time(&core), seen);
    core.now.clock_ms = 5;
    core.propose_after(3, "c", seen + 30);
    assert_eq!(last_time(&core), seen + 30);
    core.propose_after(4, "d", seen);
    assert_eq!(last_time(&core), seen + 31, "log time must increase");
    core.propose_after(5, "e", u64::MAX);
    assert_eq!(
        last_time(&core),
        CLOCK_MS + 2_000,
        "no client can see a later time while a majority of clocks are correct"
    );
}

/// Transactions see log time on every replica, even one with a wrong clock.
#[test]
fn followers_learn_log_time_from_leader() {
    let mut core = SingleCore::new(3);
    assert_eq!(core.replica.log_time(), None);
    let ballot = core.lead_with_barrier();
    core.propose(1, "a");
    let (led, _) = core.replica.log_time().unwrap();
    assert!(led.clock_ms <= led.reached_ms, "the entry gets this time or its predecessor's time plus one");
    core.now.clock_ms -= 60_000;
    core.propose(2, "b");
    let (set_back, at) = core.replica.log_time().unwrap();
    assert_eq!((set_back.reached_ms, at), (led.reached_ms + 1, core.now.ticks));
    assert_eq!(
        set_back.after(Ticks(59_000)),
        set_back.reached_ms,
        "log time must not advance until the clock catches up"
    );
    assert!(set_back.after(Ticks(61_000)) > set_back.reached_ms);

    let next = Ballot { round: ballot.round + 1, replica: ReplicaId(2) };
    let time = LogTime { reached_ms: CLOCK_MS + 7, clock_ms: CLOCK_MS + 9 };
    core.receive(2, Message::Accept { ballot: next, start: Slot(9), entries: vec![], commit: Slot(0), round: 1, time });
    assert_eq!(core.replica.log_time(), Some((time, core.now.ticks)));
}

#[test]
fn equal_proposals_get_different_seeds() {
    let mut core = SingleCore::new(3);
    core.lead_with_barrier();
    let seeds: BTreeSet<u64> = (1..=3)
        .map(|id| {
            core.propose(id, "same");
            core.replica.record(Slot(1 + id)).unwrap().unwrap().entry.stamp.seed
        })
        .collect();
    assert_eq!(seeds.len(), 3);
}

#[test]
fn single_replica_leads_immediately() {
    let mut core = SingleCore::new(1);
    core.settle();
    assert_eq!(core.role(), Role::Leader);
    assert!(core.replica.status().barrier_chosen);
    core.read(1);
    assert_eq!(core.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
    core.propose(1, "a");
    core.persist();
    assert_eq!(core.replica.status().commit, Slot(2));
    let mut core = core.restart(1);
    core.settle();
    assert_eq!(core.replica.status().commit, Slot(3), "expected the entry and a new barrier");
}

// Reads.

#[test]
fn no_read_before_barrier_is_chosen() {
    // Failure mode 3 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let ballot = core.lead();
    core.read(1);
    core.settle();
    core.receive(2, accepted(ballot, 0, 1));
    assert_eq!(core.ready().reads, []);
    core.receive(2, accepted(ballot, 1, 1));
    assert_eq!(core.ready().reads, [], "this round started before the read");
    core.receive(2, accepted(ballot, 1, 2));
    assert_eq!(core.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
}

#[test]
fn read_waits_for_later_round() {
    // Failure mode 2 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let ballot = core.lead_with_barrier();
    core.read(1);
    core.settle();
    core.read(2);
    core.receive(2, accepted(ballot, 1, 2));
    let ready = core.ready();
    assert_eq!(ready.reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
    core.receive(3, accepted(ballot, 1, 2));
    core.receive(2, accepted(ballot, 1, 1));
    assert_eq!(core.ready().reads, [], "earlier rounds must not confirm the read");
    core.receive(3, accepted(ballot, 1, 3));
    assert_eq!(core.ready().reads, [ConfirmedRead { id: ReadId(2), index: Slot(1) }]);
}

/// The peers that were sent a heartbeat, and its round.
fn asked(sent: &[(u32, Message)]) -> (BTreeSet<u32>, u64) {
    let rounds = sent.iter().filter_map(|(to, message)| match message {
        Message::Accept { entries, round, .. } if entries.is_empty() => Some((*to, *round)),
        _ => None,
    });
    let rounds: Vec<(u32, u64)> = rounds.collect();
    (rounds.iter().map(|(to, _)| *to).collect(), rounds.iter().map(|(_, round)| *round).max().unwrap_or(0))
}

/// Replica 1 leads a cluster of five, in which 3 and 5 were first to acknowledge the last heartbeat.
fn led_with_fast_voters() -> (SingleCore, Ballot) {
    let mut core = SingleCore::new(5);
    let ballot = core.lead();
    core.settle();
    for peer in 2..=5 {
        core.receive(peer, accepted(ballot, 1, 1));
    }
    core.settle();
    core.pass(50);
    let (peers, heartbeat) = asked(&core.outgoing());
    assert_eq!(peers, BTreeSet::from([2, 3, 4, 5]));
    for peer in [5, 3, 2, 4] {
        core.receive(peer, accepted(ballot, 1, heartbeat));
    }
    core.settle();
    (core, ballot)
}

#[test]
fn fastest_voters_confirm_reads() {
    let (mut core, ballot) = led_with_fast_voters();
    core.read(1);
    let (few, round) = asked(&core.outgoing());
    assert_eq!(few, BTreeSet::from([3, 5]));
    core.receive(5, accepted(ballot, 1, round));
    assert_eq!(core.ready().reads, [], "two of five");
    core.receive(3, accepted(ballot, 1, round));
    assert_eq!(core.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
}

#[test]
fn next_heartbeat_confirms_unacknowledged_read() {
    let (mut core, ballot) = led_with_fast_voters();
    core.read(1);
    core.outgoing();
    core.pass(50);
    let (peers, heartbeat) = asked(&core.outgoing());
    assert_eq!(peers, BTreeSet::from([2, 3, 4, 5]));
    core.receive(2, accepted(ballot, 1, heartbeat));
    core.receive(4, accepted(ballot, 1, heartbeat));
    assert_eq!(core.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
    core.read(2);
    assert_eq!(asked(&core.outgoing()).0, BTreeSet::from([2, 4]));
}

#[test]
fn read_asks_other_voters_on_connection_reset() {
    let (mut core, ballot) = led_with_fast_voters();
    core.read(1);
    core.outgoing();
    core.step(Input::ConnectionReset(ReplicaId(2)));
    assert_eq!(asked(&core.outgoing()).0, BTreeSet::new(), "the read does not wait for replica 2");
    core.step(Input::ConnectionReset(ReplicaId(5)));
    let (peers, round) = asked(&core.outgoing());
    assert_eq!(peers, BTreeSet::from([2, 3, 4, 5]));
    core.receive(3, accepted(ballot, 1, round));
    core.receive(4, accepted(ballot, 1, round));
    assert_eq!(core.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
}

#[test]
fn deposed_leader_serves_no_reads() {
    // Failure modes 2 and 4 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    core.read(1);
    core.receive(3, Message::ReadIndex { read: ReadId(77), ballot: None });
    core.settle();
    core.receive(2, Message::Prepare { ballot: ballot(own.round + 1, 2), from: Slot(1) });
    core.receive(3, accepted(own, 1, 2));
    let ready = core.ready();
    assert_eq!((ready.reads, ready.replies), (vec![], vec![Reply::ReadFailed { id: ReadId(1) }]));
    let refusal =
        |envelope: &Envelope| matches!(envelope.message, Message::ReadIndexReply { read: ReadId(77), index: None, .. });
    assert!(ready.send_now.iter().any(refusal));
}

/// The responses to a follower's read index request.
fn read_index_replies(core: &mut SingleCore, from: u32, request: Message) -> Vec<Option<Slot>> {
    core.receive(from, request);
    let sent = core.outgoing();
    let index = |(to, message): (u32, Message)| match message {
        Message::ReadIndexReply { read: ReadId(77), index, .. } if to == from => Some(index),
        _ => None,
    };
    sent.into_iter().filter_map(index).collect()
}

#[test]
fn follower_request_confirms_itself_if_two_are_quorum() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    let request = |ballot| Message::ReadIndex { read: ReadId(77), ballot: Some(ballot) };
    assert_eq!(read_index_replies(&mut core, 3, request(own)), [Some(Slot(1))]);
    core.read(1);
    core.outgoing();
    assert_eq!(read_index_replies(&mut core, 3, request(own)), [Some(Slot(1))]);
    assert_eq!(core.ready().reads, [], "a read at the leader still needs a heartbeat round");
    for other in [ballot(own.round - 1, 1), ballot(own.round + 1, 2)] {
        assert_eq!(
            read_index_replies(&mut core, 3, request(other)),
            [],
            "the follower has promised a different ballot"
        );
    }
    assert_eq!(read_index_replies(&mut core, 3, Message::ReadIndex { read: ReadId(77), ballot: None }), []);
    let (mut core, own) = led_with_fast_voters();
    assert_eq!(read_index_replies(&mut core, 3, request(own)), [], "two of five is not a quorum");
}

#[test]
fn no_self_confirmation_before_barrier_is_chosen() {
    // Failure mode 3 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let own = core.lead();
    assert_eq!(read_index_replies(&mut core, 3, Message::ReadIndex { read: ReadId(77), ballot: Some(own) }), []);
}

#[test]
fn follower_batches_read_index_requests() {
    // Failure mode 5 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let ballot = ballot(1, 2);
    core.read(1);
    assert_eq!(core.ready().replies, [Reply::ReadFailed { id: ReadId(1) }], "there is no leader");
    core.receive(2, accept(ballot, 1, &[], 0, 1));
    core.read(2);
    core.read(3);
    let sent = core.settle();
    let requests: Vec<_> = sent
        .iter()
        .filter_map(|(to, message)| match message {
            Message::ReadIndex { read, ballot: Some(at) } if *at == ballot => Some((*to, *read)),
            _ => None,
        })
        .collect();
    let [(2, read)] = requests[..] else { panic!("expected exactly one request to the leader: {sent:?}") };
    core.read(4);
    core.receive(3, Message::ReadIndexReply { ballot, read, index: Some(Slot(0)) });
    assert_eq!(core.ready().reads, [], "replica 3 is not the leader");
    core.receive(2, Message::ReadIndexReply { ballot, read, index: Some(Slot(5)) });
    let ids: Vec<_> = core.ready().reads.into_iter().map(|read| (read.id.0, read.index.0)).collect();
    assert_eq!(ids, [(2, 5), (3, 5)]);
}

#[test]
fn follower_reads_fail_when_leader_is_lost() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &[], 0, 1));
    core.read(1);
    core.settle();
    core.read(2);
    core.receive(3, accept(ballot(2, 3), 1, &[], 0, 1));
    assert_eq!(core.ready().replies, [1, 2].map(|id| Reply::ReadFailed { id: ReadId(id) }));
}

// Expected log length.

#[track_caller]
fn check_expected(core: &SingleCore, expected: Option<u64>, durable: u64) {
    assert_eq!((core.replica.expected_upto(), core.replica.upto_durable()), (expected.map(Slot), Slot(durable)));
}

#[test]
fn follower_tracks_expected_log_length() {
    let mut core = SingleCore::new(3);
    let theirs = ballot(1, 2);
    check_expected(&core, None, 0);
    core.receive(2, accept(theirs, 1, &["a", "b"], 1, 1));
    check_expected(&core, Some(1), 0);
    core.settle();
    check_expected(&core, Some(1), 2);
    // More slots are chosen.
    core.receive(2, accept(theirs, 3, &[], 5, 2));
    check_expected(&core, Some(5), 2);
    core.receive(2, accept(theirs, 3, &["c", "d", "e"], 5, 2));
    core.settle();
    check_expected(&core, Some(5), 5);
    // The leader assumes that the follower has more entries.
    core.receive(2, accept(theirs, 9, &[], 5, 3));
    check_expected(&core, Some(8), 5);
    core.receive(2, accept(theirs, 6, &[], 5, 3));
    check_expected(&core, Some(5), 5);
}

#[test]
fn leader_knows_commit_once_barrier_is_chosen() {
    let mut core = SingleCore::new(3);
    let own = core.lead();
    core.settle();
    check_expected(&core, None, 1);
    core.receive(2, accepted(own, 1, 1));
    check_expected(&core, Some(1), 1);
}

// Leadership transfer.

#[test]
fn transfer_waits_for_successor_to_catch_up() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    core.propose(1, "a");
    core.settle();
    core.step(Input::Transfer(Some(ReplicaId(2))));
    assert_eq!(core.propose(2, "b"), Reply::NotLeader { id: ProposalId(2), leader: None });
    assert!(!core.settle().iter().any(|(_, message)| matches!(message, Message::TimeoutNow { .. })));
    core.receive(2, accepted(own, 2, 1));
    assert!(core.settle().contains(&(2, Message::TimeoutNow { ballot: own })));
    core.receive(2, Message::Prepare { ballot: ballot(own.round + 1, 2), from: Slot(1) });
    assert_eq!(core.ready().replies, [Reply::TransferEnded { handed_over: true }]);
}

#[test]
fn transferring_leader_does_not_campaign_against_successor() {
    // The successor's Prepare waits for its promise to be durable, but its Nacks are sent immediately.
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    let called = ballot(own.round + 1, 2);
    core.step(Input::Transfer(Some(ReplicaId(2))));
    core.receive(2, accepted(own, 1, 1));
    assert!(core.settle().contains(&(2, Message::TimeoutNow { ballot: own })));
    core.receive(2, Message::Nack { ballot: own, promised: called, want: Slot(2), round: 1 });
    assert_eq!(core.role(), Role::Follower);
    assert_eq!(core.ready().replies, [Reply::TransferEnded { handed_over: true }]);
    core.receive(2, Message::Prepare { ballot: called, from: Slot(2) });
    assert!(core.settle().iter().any(|(to, sent)| *to == 2 && matches!(sent, Message::Promise { .. })));

    // If no new leader emerges, the former leader campaigns like any other replica.
    core.pass(601);
    assert_eq!(core.role(), Role::PreCandidate);
}

#[test]
fn transferring_leader_campaigns_above_older_promise() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    core.propose(1, "a");
    core.settle();
    core.step(Input::Transfer(Some(ReplicaId(2))));
    // Replica 2 promised this ballot before the transfer was requested.
    core.receive(3, Message::Nack { ballot: own, promised: ballot(own.round + 1, 2), want: Slot(2), round: 1 });
    assert_eq!(core.role(), Role::PreCandidate);
}

#[test]
fn leader_continues_after_failed_transfer() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    core.step(Input::Transfer(None));
    assert!(core.replica.status().transferring);
    let mut replies = Vec::new();
    for _ in 0..12 {
        core.pass(50);
        core.receive(3, accepted(own, 1, 1));
        replies.extend(core.ready().replies);
    }
    assert_eq!(replies, [Reply::TransferEnded { handed_over: false }]);
    assert!(matches!(core.propose(1, "a"), Reply::Proposed { .. }));
}

#[test]
fn transfer_target_campaigns_immediately() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &[], 0, 1));
    core.settle();
    core.receive(3, Message::TimeoutNow { ballot: ballot(1, 3) });
    assert_eq!(core.role(), Role::Follower, "the sender is not its leader");
    core.receive(2, Message::TimeoutNow { ballot: ballot(1, 2) });
    assert_eq!(core.role(), Role::Candidate);
    assert!(core.replica.promised() > ballot(1, 2));
}

#[test]
fn leader_connection_reset_acts_as_timeout() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &[], 0, 1));
    core.settle();
    core.step(Input::ConnectionReset(ReplicaId(2)));
    core.pass(51);
    assert_eq!(core.role(), Role::PreCandidate);
}
