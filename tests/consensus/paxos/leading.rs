//! The rules of leading: commit, reads, limits, log time, transfers.

use std::collections::BTreeSet;

use bytes::Bytes;
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, LogTime, ProposalId, ReadId, Ticks};
use d3b_paxos::{ConfirmedRead, Input, Proposal, Reply, Role};
use d3b_tests::consensus::CLOCK_MS;

use super::one::{One, accept, accepted, ballot, promise, record};

// Leading.

#[test]
fn the_leader_counts_itself_after_its_own_sync() {
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    one.propose(1, "a");
    one.hear(2, accepted(ballot, 2, 1));
    assert_eq!(one.ready().apply, None, "one durable copy of three");
    one.persist();
    assert_eq!(one.ready().apply, Some(Slot(2)..=Slot(2)));
}

#[test]
fn a_majority_of_followers_chooses_before_the_leaders_disk() {
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    one.propose(1, "a");
    one.hear(2, accepted(ballot, 2, 1));
    one.hear(3, accepted(ballot, 2, 1));
    assert_eq!(one.ready().apply, None, "chosen, but not durable here");
    let told = one.replica.status().commit;
    assert_eq!(told, Slot(1));
    one.persist();
    assert_eq!(one.ready().apply, Some(Slot(2)..=Slot(2)));
}

#[test]
fn acknowledgements_of_another_ballot_or_beyond_the_log_count_for_nothing() {
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    one.propose(1, "a");
    one.persist();
    one.hear(2, accepted(ballot(own.round - 1, 1), 2, 1));
    one.hear(2, accepted(ballot(own.round + 1, 1), 2, 1));
    one.hear(2, accepted(own, 99, 1));
    assert_eq!(one.replica.status().commit, Slot(1));
}

#[test]
fn a_leader_without_acknowledgements_steps_down() {
    // Fault 10 of docs/faults.md: a refusal at another ballot does not count as an acknowledgement.
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    for _ in 0..13 {
        one.pass(50);
        one.hear(2, Message::Nack { ballot: ballot(0, 1), promised: own, want: Slot(1), round: 1 });
        one.settle();
    }
    assert_eq!(one.role(), Role::Follower);
    assert_eq!(one.replica.leader(), None);
}

#[test]
fn a_leader_that_is_asked_for_more_goes_on() {
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    for _ in 0..20 {
        one.pass(50);
        one.hear(2, Message::Nack { ballot, promised: ballot, want: Slot(1), round: 1 });
        one.settle();
    }
    assert_eq!(one.role(), Role::Leader);
}

#[test]
fn a_leader_that_meets_a_higher_promise_campaigns_above_it() {
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    let promised = ballot(own.round + 7, 3);
    one.hear(3, Message::Nack { ballot: own, promised, want: Slot(1), round: 1 });
    assert_eq!(one.role(), Role::PreCandidate);
    let nonce = one.says().into_iter().find_map(|(_, message)| match message {
        Message::PreVote { nonce, .. } => Some(nonce),
        _ => None,
    });
    let nonce = nonce.unwrap();
    one.hear(2, Message::PreVoteReply { nonce, granted: true, promised: own, commit: Slot(0) });
    assert!(one.replica.promised() > promised);
}

#[test]
fn entries_under_way_are_bounded() {
    // Fault 33 of docs/faults.md: peers that are down must not fill the leader's memory.
    let mut one = One::new(3);
    one.lead_with_barrier();
    let replies: Vec<_> = (1..100).map(|id| one.propose(id, "forty bytes of a command, more or less")).collect();
    let taken = replies.iter().filter(|reply| matches!(reply, Reply::Proposed { .. })).count();
    assert_eq!(taken, 2_000 / (48 + 38));
    assert_eq!(replies[98], Reply::Overloaded { id: ProposalId(99) });
}

#[test]
fn entries_that_wait_for_the_own_disk_are_bounded() {
    // Fault 33 of docs/faults.md: the disks of the others are fast, and the leader's own hangs.
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    let replies: Vec<_> = (1..100)
        .map(|id| {
            let reply = one.propose(id, "forty bytes of a command, more or less");
            let last = one.replica.status().last;
            for peer in [2, 3] {
                one.hear(peer, accepted(ballot, last.0, 1));
            }
            reply
        })
        .collect();
    let taken = replies.iter().filter(|reply| matches!(reply, Reply::Proposed { .. })).count();
    assert_eq!(taken, 2_000 / (48 + 38));
    one.settle();
    for _ in 0..13 {
        one.pass(50);
        one.hear(2, accepted(ballot, one.replica.status().last.0, 1));
        one.settle();
    }
    assert!(matches!(one.propose(100, "the disk is back"), Reply::Proposed { .. }));
}

#[test]
fn a_leader_whose_own_disk_is_the_slowest_hands_over() {
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    let mut said = Vec::new();
    for id in 1..100 {
        one.step(Input::Propose(Proposal {
            id: ProposalId(id),
            command: Bytes::from_static(&[7; 40]),
            seed: 9,
            budget: None,
            earliest_ms: 0,
        }));
        said.extend(one.says());
        let last = one.replica.status().last;
        one.hear(2, accepted(ballot, last.0, 1));
        one.hear(3, accepted(ballot, last.0, 1));
    }
    assert!(said.iter().any(|(_, message)| *message == Message::TimeoutNow { ballot }));
}

#[test]
fn a_leader_that_is_not_the_slowest_does_not_hand_over() {
    let mut one = One::new(3);
    one.lead_with_barrier();
    for id in 1..100 {
        one.propose(id, "forty bytes of a command, more or less");
    }
    assert!(!one.replica.status().transferring);
}

#[test]
fn a_new_leader_may_know_more_than_its_ballot_has_chosen() {
    // The new leader knows that slot 2 is chosen. At its own ballot, only its own disk holds that slot.
    let mut one = One::new(3);
    one.hear(2, accept(ballot(1, 2), 1, &["x"], 2, 1));
    one.settle();
    let own = one.campaign();
    one.hear(3, promise(own, 1, 2, vec![record(2, ballot(1, 2), "y")]));
    one.settle();
    assert_eq!((one.role(), one.replica.status().commit), (Role::Leader, Slot(2)));
    let replies: Vec<_> = (1..100).map(|id| one.propose(id, "forty bytes of a command, more or less")).collect();
    assert_eq!(replies[98], Reply::Overloaded { id: ProposalId(99) });
    assert!(!one.replica.status().transferring, "no entry waits only for the leader's disk");
}

#[test]
fn a_peer_that_lost_messages_is_sent_them_again() {
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    one.propose(1, "a");
    one.propose(2, "b");
    one.settle();
    one.hear(2, Message::Nack { ballot, promised: ballot, want: Slot(2), round: 1 });
    let said = one.settle();
    let resent = said.iter().find_map(|(to, message)| match message {
        Message::Accept { start, entries, .. } if *to == 2 => Some((start.0, entries.len())),
        _ => None,
    });
    assert_eq!(resent, Some((2, 2)));
}

#[test]
fn log_time_keeps_within_the_bound_of_the_majoritys_clocks() {
    // Fault 27 of docs/faults.md: the leader's clock jumps by two hours, and back.
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    one.now.clock_ms += 5;
    one.propose(1, "a");
    assert_eq!(last_time(&one), one.now.clock_ms);
    one.now.clock_ms += 7_200_000;
    one.propose(2, "b");
    assert_eq!(last_time(&one), CLOCK_MS + 1_000, "the clocks of the others are at CLOCK_MS, or unknown");
    one.now.clock_ms = 5;
    one.propose(3, "c");
    assert_eq!(last_time(&one), CLOCK_MS + 1_001);
    one.now.clock_ms = CLOCK_MS + 9_000;
    let clock_ms = CLOCK_MS + 8_500;
    one.hear(2, Message::Accepted { ballot, upto: Slot(1), round: 1, clock_ms, applied: Slot(0) });
    one.propose(4, "d");
    assert_eq!(last_time(&one), CLOCK_MS + 9_000);
}

/// The time of the newest entry.
fn last_time(one: &One) -> u64 {
    one.replica.record(one.replica.status().last).unwrap().unwrap().entry.stamp.time_ms
}

/// Otherwise the commit would be in conflict, although nothing else has written.
#[test]
fn a_commit_is_not_earlier_than_what_its_transaction_has_seen() {
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    one.hear(3, accepted(ballot, 1, 1));
    one.now.clock_ms += 7_200_000;
    one.propose(1, "a");
    // Until the leader hears of the clocks of the others again, its own counts no further.
    let seen = one.replica.log_time().unwrap().0.after(Ticks(30));
    assert_eq!(seen, CLOCK_MS + 1_030);
    one.propose_after(2, "b", seen);
    assert_eq!(last_time(&one), seen);
    one.now.clock_ms = 5;
    one.propose_after(3, "c", seen + 30);
    assert_eq!(last_time(&one), seen + 30);
    one.propose_after(4, "d", seen);
    assert_eq!(last_time(&one), seen + 31, "log time rises");
    one.propose_after(5, "e", u64::MAX);
    assert_eq!(last_time(&one), CLOCK_MS + 2_000, "no client sees more while most clocks are right");
}

/// Transactions on any replica see log time, also if its own clock is wrong.
#[test]
fn every_replica_knows_log_time_from_its_leader() {
    let mut one = One::new(3);
    assert_eq!(one.replica.log_time(), None);
    let ballot = one.lead_with_barrier();
    one.propose(1, "a");
    let (led, _) = one.replica.log_time().unwrap();
    assert!(led.clock_ms <= led.reached_ms, "the entry has this time, or the one after that of the entry before");
    one.now.clock_ms -= 60_000;
    one.propose(2, "b");
    let (set_back, at) = one.replica.log_time().unwrap();
    assert_eq!((set_back.reached_ms, at), (led.reached_ms + 1, one.now.ticks));
    assert_eq!(
        set_back.after(Ticks(59_000)),
        set_back.reached_ms,
        "log time stands still until the clock has caught up"
    );
    assert!(set_back.after(Ticks(61_000)) > set_back.reached_ms);

    let next = Ballot { round: ballot.round + 1, replica: ReplicaId(2) };
    let time = LogTime { reached_ms: CLOCK_MS + 7, clock_ms: CLOCK_MS + 9 };
    one.hear(2, Message::Accept { ballot: next, start: Slot(9), entries: vec![], commit: Slot(0), round: 1, time });
    assert_eq!(one.replica.log_time(), Some((time, one.now.ticks)));
}

#[test]
fn equal_proposals_have_unequal_seeds() {
    let mut one = One::new(3);
    one.lead_with_barrier();
    let seeds: BTreeSet<u64> = (1..=3)
        .map(|id| {
            one.propose(id, "same");
            one.replica.record(Slot(1 + id)).unwrap().unwrap().entry.stamp.seed
        })
        .collect();
    assert_eq!(seeds.len(), 3);
}

#[test]
fn a_lone_replica_leads_at_once() {
    let mut one = One::new(1);
    one.settle();
    assert_eq!(one.role(), Role::Leader);
    assert!(one.replica.status().barrier_chosen);
    one.read(1);
    assert_eq!(one.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
    one.propose(1, "a");
    one.persist();
    assert_eq!(one.replica.status().commit, Slot(2));
    let mut one = one.restart(1);
    one.settle();
    assert_eq!(one.replica.status().commit, Slot(3), "the entry, and another barrier");
}

// Reads.

#[test]
fn no_read_is_answered_before_the_barrier_is_chosen() {
    // Fault 3 of docs/faults.md.
    let mut one = One::new(3);
    let ballot = one.lead();
    one.read(1);
    one.settle();
    one.hear(2, accepted(ballot, 0, 1));
    assert_eq!(one.ready().reads, []);
    one.hear(2, accepted(ballot, 1, 1));
    assert_eq!(one.ready().reads, [], "this round began before the read");
    one.hear(2, accepted(ballot, 1, 2));
    assert_eq!(one.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
}

#[test]
fn a_read_waits_for_a_round_that_began_after_it() {
    // Fault 2 of docs/faults.md.
    let mut one = One::new(3);
    let ballot = one.lead_with_barrier();
    one.read(1);
    one.settle();
    one.read(2);
    one.hear(2, accepted(ballot, 1, 2));
    let ready = one.ready();
    assert_eq!(ready.reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
    one.hear(3, accepted(ballot, 1, 2));
    one.hear(2, accepted(ballot, 1, 1));
    assert_eq!(one.ready().reads, [], "old rounds confirm nothing");
    one.hear(3, accepted(ballot, 1, 3));
    assert_eq!(one.ready().reads, [ConfirmedRead { id: ReadId(2), index: Slot(1) }]);
}

/// The peers that got a heartbeat, and its round.
fn asked(said: &[(u32, Message)]) -> (BTreeSet<u32>, u64) {
    let rounds = said.iter().filter_map(|(to, message)| match message {
        Message::Accept { entries, round, .. } if entries.is_empty() => Some((*to, *round)),
        _ => None,
    });
    let rounds: Vec<(u32, u64)> = rounds.collect();
    (rounds.iter().map(|(to, _)| *to).collect(), rounds.iter().map(|(_, round)| *round).max().unwrap_or(0))
}

/// Replica 1 leads five replicas. 3 and 5 were the first ones to answer its last heartbeat.
fn led_with_fast_voters() -> (One, Ballot) {
    let mut one = One::new(5);
    let ballot = one.lead();
    one.settle();
    for peer in 2..=5 {
        one.hear(peer, accepted(ballot, 1, 1));
    }
    one.settle();
    one.pass(50);
    let (peers, heartbeat) = asked(&one.says());
    assert_eq!(peers, BTreeSet::from([2, 3, 4, 5]));
    for peer in [5, 3, 2, 4] {
        one.hear(peer, accepted(ballot, 1, heartbeat));
    }
    one.settle();
    (one, ballot)
}

#[test]
fn reads_are_confirmed_by_the_fastest_voters() {
    let (mut one, ballot) = led_with_fast_voters();
    one.read(1);
    let (few, round) = asked(&one.says());
    assert_eq!(few, BTreeSet::from([3, 5]));
    one.hear(5, accepted(ballot, 1, round));
    assert_eq!(one.ready().reads, [], "two of five");
    one.hear(3, accepted(ballot, 1, round));
    assert_eq!(one.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
}

#[test]
fn a_read_without_answers_is_confirmed_by_the_next_heartbeat() {
    let (mut one, ballot) = led_with_fast_voters();
    one.read(1);
    one.says();
    one.pass(50);
    let (peers, heartbeat) = asked(&one.says());
    assert_eq!(peers, BTreeSet::from([2, 3, 4, 5]));
    one.hear(2, accepted(ballot, 1, heartbeat));
    one.hear(4, accepted(ballot, 1, heartbeat));
    assert_eq!(one.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
    one.read(2);
    assert_eq!(asked(&one.says()).0, BTreeSet::from([2, 4]));
}

#[test]
fn a_read_asks_the_other_voters_at_once_when_a_connection_breaks() {
    let (mut one, ballot) = led_with_fast_voters();
    one.read(1);
    one.says();
    one.step(Input::ConnectionReset(ReplicaId(2)));
    assert_eq!(asked(&one.says()).0, BTreeSet::new(), "the read does not wait for replica 2");
    one.step(Input::ConnectionReset(ReplicaId(5)));
    let (peers, round) = asked(&one.says());
    assert_eq!(peers, BTreeSet::from([2, 3, 4, 5]));
    one.hear(3, accepted(ballot, 1, round));
    one.hear(4, accepted(ballot, 1, round));
    assert_eq!(one.ready().reads, [ConfirmedRead { id: ReadId(1), index: Slot(1) }]);
}

#[test]
fn a_deposed_leader_answers_no_read() {
    // Faults 2 and 4 of docs/faults.md.
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    one.read(1);
    one.hear(3, Message::ReadIndex { read: ReadId(77), ballot: None });
    one.settle();
    one.hear(2, Message::Prepare { ballot: ballot(own.round + 1, 2), from: Slot(1) });
    one.hear(3, accepted(own, 1, 2));
    let ready = one.ready();
    assert_eq!((ready.reads, ready.replies), (vec![], vec![Reply::ReadFailed { id: ReadId(1) }]));
    let refusal =
        |envelope: &Envelope| matches!(envelope.message, Message::ReadIndexReply { read: ReadId(77), index: None, .. });
    assert!(ready.send_now.iter().any(refusal));
}

/// The answers to a follower's read-index request.
fn answered(one: &mut One, from: u32, question: Message) -> Vec<Option<Slot>> {
    one.hear(from, question);
    let said = one.says();
    let index = |(to, message): (u32, Message)| match message {
        Message::ReadIndexReply { read: ReadId(77), index, .. } if to == from => Some(index),
        _ => None,
    };
    said.into_iter().filter_map(index).collect()
}

#[test]
fn a_request_at_the_leaders_ballot_confirms_itself_where_two_are_a_quorum() {
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    let question = |ballot| Message::ReadIndex { read: ReadId(77), ballot: Some(ballot) };
    assert_eq!(answered(&mut one, 3, question(own)), [Some(Slot(1))]);
    one.read(1);
    one.says();
    assert_eq!(answered(&mut one, 3, question(own)), [Some(Slot(1))]);
    assert_eq!(one.ready().reads, [], "a read at the leader still needs a heartbeat round");
    for other in [ballot(own.round - 1, 1), ballot(own.round + 1, 2)] {
        assert_eq!(answered(&mut one, 3, question(other)), [], "the follower has promised another ballot");
    }
    assert_eq!(answered(&mut one, 3, Message::ReadIndex { read: ReadId(77), ballot: None }), []);
    let (mut one, own) = led_with_fast_voters();
    assert_eq!(answered(&mut one, 3, question(own)), [], "two of five are no quorum");
}

#[test]
fn no_request_confirms_itself_before_the_barrier_is_chosen() {
    // Fault 3 of docs/faults.md.
    let mut one = One::new(3);
    let own = one.lead();
    assert_eq!(answered(&mut one, 3, Message::ReadIndex { read: ReadId(77), ballot: Some(own) }), []);
}

#[test]
fn a_followers_reads_share_a_request() {
    // Fault 5 of docs/faults.md.
    let mut one = One::new(3);
    let ballot = ballot(1, 2);
    one.read(1);
    assert_eq!(one.ready().replies, [Reply::ReadFailed { id: ReadId(1) }], "there is no leader");
    one.hear(2, accept(ballot, 1, &[], 0, 1));
    one.read(2);
    one.read(3);
    let said = one.settle();
    let questions: Vec<_> = said
        .iter()
        .filter_map(|(to, message)| match message {
            Message::ReadIndex { read, ballot: Some(at) } if *at == ballot => Some((*to, *read)),
            _ => None,
        })
        .collect();
    let [(2, read)] = questions[..] else { panic!("not a single request to the leader: {said:?}") };
    one.read(4);
    one.hear(3, Message::ReadIndexReply { ballot, read, index: Some(Slot(0)) });
    assert_eq!(one.ready().reads, [], "replica 3 is not the leader");
    one.hear(2, Message::ReadIndexReply { ballot, read, index: Some(Slot(5)) });
    let ids: Vec<_> = one.ready().reads.into_iter().map(|read| (read.id.0, read.index.0)).collect();
    assert_eq!(ids, [(2, 5), (3, 5)]);
}

#[test]
fn a_followers_reads_fail_with_their_leader() {
    let mut one = One::new(3);
    one.hear(2, accept(ballot(1, 2), 1, &[], 0, 1));
    one.read(1);
    one.settle();
    one.read(2);
    one.hear(3, accept(ballot(2, 3), 1, &[], 0, 1));
    assert_eq!(one.ready().replies, [1, 2].map(|id| Reply::ReadFailed { id: ReadId(id) }));
}

// What a follower should hold.

#[track_caller]
fn check_expected(one: &One, expected: Option<u64>, durable: u64) {
    assert_eq!((one.replica.expected_upto(), one.replica.upto_durable()), (expected.map(Slot), Slot(durable)));
}

#[test]
fn a_follower_knows_which_slots_it_should_hold() {
    let mut one = One::new(3);
    let theirs = ballot(1, 2);
    check_expected(&one, None, 0);
    one.hear(2, accept(theirs, 1, &["a", "b"], 1, 1));
    check_expected(&one, Some(1), 0);
    one.settle();
    check_expected(&one, Some(1), 2);
    // More is chosen.
    one.hear(2, accept(theirs, 3, &[], 5, 2));
    check_expected(&one, Some(5), 2);
    one.hear(2, accept(theirs, 3, &["c", "d", "e"], 5, 2));
    one.settle();
    check_expected(&one, Some(5), 5);
    // The leader assumes that the follower holds more.
    one.hear(2, accept(theirs, 9, &[], 5, 3));
    check_expected(&one, Some(8), 5);
    one.hear(2, accept(theirs, 6, &[], 5, 3));
    check_expected(&one, Some(5), 5);
}

#[test]
fn a_leader_knows_what_is_chosen_once_its_barrier_is() {
    let mut one = One::new(3);
    let own = one.lead();
    one.settle();
    check_expected(&one, None, 1);
    one.hear(2, accepted(own, 1, 1));
    check_expected(&one, Some(1), 1);
}

// Handing over.

#[test]
fn a_leader_hands_over_when_its_successor_holds_everything() {
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    one.propose(1, "a");
    one.settle();
    one.step(Input::Transfer(Some(ReplicaId(2))));
    assert_eq!(one.propose(2, "b"), Reply::NotLeader { id: ProposalId(2), leader: None });
    assert!(!one.settle().iter().any(|(_, message)| matches!(message, Message::TimeoutNow { .. })));
    one.hear(2, accepted(own, 2, 1));
    assert!(one.settle().contains(&(2, Message::TimeoutNow { ballot: own })));
    one.hear(2, Message::Prepare { ballot: ballot(own.round + 1, 2), from: Slot(1) });
    assert_eq!(one.ready().replies, [Reply::TransferEnded { handed_over: true }]);
}

#[test]
fn a_leader_that_hands_over_does_not_campaign_against_its_successor() {
    // The successor's Prepare waits until its promise is durable. Its refusals do not wait.
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    let called = ballot(own.round + 1, 2);
    one.step(Input::Transfer(Some(ReplicaId(2))));
    one.hear(2, accepted(own, 1, 1));
    assert!(one.settle().contains(&(2, Message::TimeoutNow { ballot: own })));
    one.hear(2, Message::Nack { ballot: own, promised: called, want: Slot(2), round: 1 });
    assert_eq!(one.role(), Role::Follower);
    assert_eq!(one.ready().replies, [Reply::TransferEnded { handed_over: true }]);
    one.hear(2, Message::Prepare { ballot: called, from: Slot(2) });
    assert!(one.settle().iter().any(|(to, said)| *to == 2 && matches!(said, Message::Promise { .. })));

    // If no new leader appears, the former one campaigns like any other replica.
    one.pass(601);
    assert_eq!(one.role(), Role::PreCandidate);
}

#[test]
fn a_leader_that_hands_over_campaigns_above_an_older_promise() {
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    one.propose(1, "a");
    one.settle();
    one.step(Input::Transfer(Some(ReplicaId(2))));
    // Replica 2 took this ballot before it was asked to take over.
    one.hear(3, Message::Nack { ballot: own, promised: ballot(own.round + 1, 2), want: Slot(2), round: 1 });
    assert_eq!(one.role(), Role::PreCandidate);
}

#[test]
fn a_leader_that_cannot_hand_over_goes_on() {
    let mut one = One::new(3);
    let own = one.lead_with_barrier();
    one.step(Input::Transfer(None));
    assert!(one.replica.status().transferring);
    let mut replies = Vec::new();
    for _ in 0..12 {
        one.pass(50);
        one.hear(3, accepted(own, 1, 1));
        replies.extend(one.ready().replies);
    }
    assert_eq!(replies, [Reply::TransferEnded { handed_over: false }]);
    assert!(matches!(one.propose(1, "a"), Reply::Proposed { .. }));
}

#[test]
fn a_follower_that_is_handed_the_leadership_campaigns_at_once() {
    let mut one = One::new(3);
    one.hear(2, accept(ballot(1, 2), 1, &[], 0, 1));
    one.settle();
    one.hear(3, Message::TimeoutNow { ballot: ballot(1, 3) });
    assert_eq!(one.role(), Role::Follower, "that is not its leader");
    one.hear(2, Message::TimeoutNow { ballot: ballot(1, 2) });
    assert_eq!(one.role(), Role::Candidate);
    assert!(one.replica.promised() > ballot(1, 2));
}

#[test]
fn a_reset_connection_of_the_leader_is_a_timeout() {
    let mut one = One::new(3);
    one.hear(2, accept(ballot(1, 2), 1, &[], 0, 1));
    one.settle();
    one.step(Input::ConnectionReset(ReplicaId(2)));
    one.pass(51);
    assert_eq!(one.role(), Role::PreCandidate);
}
