//! Acceptor rules: promising, accepting and message validation.

use d3b::{ClusterId, DiskId, ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, Change, Epoch, LogTime, Payload, ReadId};
use d3b_paxos::{Input, Reply, Role, Status};
use d3b_sim::paxos::{CLOCK_MS, founding};

use super::single_core::{SingleCore, accept, accepted, ballot, empty_log, entry, log_after, promise, record};

// Promises.

#[test]
fn promise_binds_on_receipt_and_is_sent_after_sync() {
    let mut core = SingleCore::new(3);
    core.receive(2, Message::Prepare { ballot: ballot(2, 2), from: Slot(1) });
    core.receive(3, accept(ballot(1, 3), 1, &["old"], 0, 1));
    let sent = core.outgoing();
    assert!(matches!(sent[..], [(3, Message::Nack { promised, .. })] if promised == ballot(2, 2)), "{sent:?}");
    assert_eq!(core.writing.as_ref().unwrap().promised, Some(ballot(2, 2)));
    assert_eq!(core.persist(), [(2, promise(ballot(2, 2), 0, 1, vec![]))]);
}

#[test]
fn stored_ballot_is_not_promised_to_other_candidate() {
    // Failure mode 16 in docs/internals/failure-modes.md: of two candidates, only the higher ballot gets the promise.
    let mut core = SingleCore::new(3);
    core.receive(2, Message::Prepare { ballot: ballot(2, 2), from: Slot(1) });
    core.receive(3, Message::Prepare { ballot: ballot(2, 3), from: Slot(1) });
    core.receive(2, Message::Prepare { ballot: ballot(2, 2), from: Slot(1) });
    let sent = core.settle();
    assert!(matches!(
        sent[..],
        [(2, Message::Nack { .. }), (3, Message::Promise { ballot: granted, .. })] if granted == ballot(2, 3)
    ));
}

#[test]
fn promise_reports_accepted_values_in_chunks() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &["a", "b", "c", "d", "e", "f"], 0, 1));
    core.settle();
    let ballot = ballot(2, 3);
    core.receive(3, Message::Prepare { ballot, from: Slot(2) });
    let mut reported = Vec::new();
    let mut sent = core.settle();
    loop {
        let Some((3, Message::Promise { records, next, .. })) = sent.pop() else { panic!("no promise") };
        reported.extend(records.into_iter().map(|record| record.slot.0));
        let Some(from) = next else { break };
        core.receive(3, Message::PromiseMore { ballot, from });
        sent = core.settle();
    }
    assert_eq!(reported, [2, 3, 4, 5, 6]);
}

#[test]
fn pre_votes_change_nothing_and_are_not_votes() {
    // Failure mode 9 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    core.pass(299);
    let before = format!("{:?}", core.replica);
    core.receive(2, Message::PreVote { round: 9, commit: Slot(0), nonce: 5 });
    let sent = core.outgoing();
    assert!(
        matches!(sent[..], [(2, Message::PreVoteReply { nonce: 5, granted: false, .. })]),
        "the replica has just started"
    );
    assert_eq!(format!("{:?}", core.replica), before);

    let ballot = core.campaign();
    core.settle();
    let granted = true;
    let promised = Ballot::ZERO;
    let commit = Slot(0);
    for peer in [2, 3] {
        core.receive(peer, Message::PreVoteReply { nonce: 5, granted, promised, commit });
    }
    assert_eq!((core.role(), core.replica.promised()), (Role::Candidate, ballot));
}

#[test]
fn grants_pre_votes_only_without_live_leader() {
    let mut core = SingleCore::new(3);
    let ask = |core: &mut SingleCore, from, commit| {
        core.receive(from, Message::PreVote { round: 9, commit: Slot(commit), nonce: 5 });
        match core.outgoing().pop() {
            Some((_, Message::PreVoteReply { granted, .. })) => granted,
            other => panic!("expected a PreVoteReply: {other:?}"),
        }
    };
    core.receive(2, accept(ballot(1, 2), 1, &["a"], 0, 1));
    core.settle();
    core.receive(2, accept(ballot(1, 2), 2, &[], 1, 2));
    core.settle();
    assert!(!ask(&mut core, 3, 1), "the replica has just heard from a leader");
    assert!(ask(&mut core, 2, 1), "the request comes from the leader itself");
    core.step(Input::ConnectionReset(ReplicaId(3)));
    assert!(!ask(&mut core, 3, 1), "that was not the leader's connection");
    core.step(Input::ConnectionReset(ReplicaId(2)));
    assert!(ask(&mut core, 3, 1), "the leader's connection was reset");
    assert!(!ask(&mut core, 3, 0), "the candidate has a lower commit");
    core.now.ticks.0 += 4 * 600;
    assert!(ask(&mut core, 3, 0), "no better candidate has appeared for a long time");
}

#[test]
fn grants_no_pre_vote_while_voting_is_disabled() {
    for epoch in [Epoch(0), Epoch(1)] {
        for may_vote in [true, false] {
            let mut core = SingleCore::new(3);
            core.step(Input::Vote(may_vote));
            core.now.ticks.0 += 4 * 600;
            let request = core.envelope(2, Message::PreVote { round: 9, commit: Slot(0), nonce: 5 });
            core.step(Input::Message(Envelope { epoch, ..request }));
            let sent = core.outgoing();
            let granted =
                sent.iter().any(|(_, message)| matches!(message, Message::PreVoteReply { granted: true, .. }));
            assert_eq!(granted, may_vote, "{epoch:?}");
        }
    }
}

#[test]
fn own_promise_counts_only_when_durable() {
    // Failure mode 18 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let ballot = core.campaign();
    assert!(!core.outgoing().iter().any(|(_, message)| matches!(message, Message::Prepare { .. })));
    core.receive(2, promise(ballot, 0, 1, vec![]));
    assert_eq!(core.role(), Role::Candidate);
    let sent = core.persist();
    assert!(matches!(sent[..], [(2, Message::Prepare { .. }), (3, Message::Prepare { .. })]), "{sent:?}");
    assert_eq!(core.role(), Role::Leader);
}

#[test]
fn ballots_are_never_reused() {
    let mut core = SingleCore::new(3);
    let first = core.campaign();
    core.settle();
    let mut core = core.restart(0);
    let second = core.campaign();
    assert!(second > first, "{second} after {first}");
}

#[test]
fn phase_one_adopts_highest_ballot_values_and_appends_barrier() {
    let mut core = SingleCore::new(5);
    core.receive(2, accept(ballot(1, 2), 1, &["a1", "b1"], 0, 1));
    core.settle();
    let own = core.campaign();
    core.settle();
    core.receive(2, promise(own, 0, 1, vec![record(1, ballot(1, 2), "a1")]));
    let records = vec![record(1, ballot(1, 4), "a2"), record(2, ballot(1, 2), "b1"), record(3, ballot(1, 2), "c1")];
    core.receive(4, promise(own, 0, 1, records));
    assert_eq!(core.role(), Role::Leader);
    let log: Vec<_> = (1..=4).map(|slot| core.replica.record(Slot(slot)).unwrap().unwrap()).collect();
    assert!(log.iter().all(|record| record.ballot == own));
    let payloads: Vec<_> = log.into_iter().map(|record| record.entry.payload).collect();
    let expected: Vec<_> = ["a2", "b1", "c1"].into_iter().map(|text| entry(text).payload).collect();
    assert_eq!(payloads[..3], expected);
    assert_eq!(payloads[3], Payload::Noop);
}

#[test]
fn leftover_with_earlier_log_time_is_not_reproposed() {
    let mut core = SingleCore::new(3);
    let own = {
        core.receive(2, Message::Prepare { ballot: ballot(7, 2), from: Slot(1) });
        core.settle();
        core.campaign()
    };
    core.settle();
    let dated = |slot, ballot, text, time_ms| {
        let mut record = record(slot, ballot, text);
        record.entry.stamp.time_ms = time_ms;
        record
    };
    let old = ballot(5, 2);
    let new = ballot(6, 3);
    let records = vec![
        dated(1, old, "a", 100),
        dated(2, new, "b", 300),
        dated(3, new, "c", 400),
        dated(4, old, "leftover", 400),
        dated(5, old, "leftover", 500),
    ];
    core.receive(2, promise(own, 0, 1, records));
    assert_eq!(core.role(), Role::Leader);
    assert_eq!(core.replica.status().last, Slot(4));
    let barrier = core.replica.record(Slot(4)).unwrap().unwrap();
    assert_eq!(barrier.entry.payload, Payload::Noop);
    assert!(barrier.entry.stamp.time_ms > 400);
}

#[test]
fn candidate_behind_compacted_log_does_not_lead() {
    let mut core = SingleCore::new(3);
    let ballot = core.campaign();
    core.settle();
    let commit = Slot(9);
    let log_start = Slot(7);
    let from = Slot(7);
    core.receive(2, Message::Promise { ballot, commit, log_start, from, records: vec![], next: None, clock_ms: 0 });
    assert_eq!(core.role(), Role::Follower);
}

#[test]
fn drops_promise_missing_chosen_records() {
    let mut core = SingleCore::new(3);
    let own = core.campaign();
    core.settle();
    core.receive(2, promise(own, 2, 1, vec![record(1, ballot(1, 2), "a")]));
    core.receive(2, promise(own, 0, 1, vec![record(2, ballot(1, 2), "b")]));
    core.receive(2, promise(own, 0, 1, vec![record(1, ballot(99, 2), "c")]));
    assert_eq!(core.role(), Role::Candidate);
}

// Accepting.

#[test]
fn accepted_is_sent_after_sync_and_only_for_durable_slots() {
    // Failure mode 6 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let ballot = ballot(1, 2);
    core.receive(2, accept(ballot, 1, &["a"], 0, 1));
    assert_eq!(core.outgoing(), []);
    core.receive(2, accept(ballot, 2, &["b"], 0, 2));
    assert_eq!(core.outgoing(), [], "a batch is in flight and the ballot is not durable");
    let accepted_message =
        |upto, round| (2, Message::Accepted { ballot, upto: Slot(upto), round, clock_ms: CLOCK_MS, applied: Slot(0) });
    assert_eq!(core.persist(), [accepted_message(1, 1)]);
    assert_eq!(
        core.outgoing(),
        [accepted_message(1, 2)],
        "the round is acknowledged while the second entry is being written"
    );
    assert_eq!(core.persist(), [accepted_message(2, 2)]);
}

#[test]
fn entries_from_older_ballot_are_not_applied() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &["a", "b"], 0, 1));
    core.settle();
    core.receive(3, accept(ballot(2, 3), 1, &[], 2, 1));
    assert_eq!(core.ready().apply, None, "slot 2 is chosen, but possibly with different values");
    core.persist();
    assert_eq!(core.ready().apply, None);
    core.receive(3, accept(ballot(2, 3), 1, &["A", "B"], 2, 1));
    assert_eq!(core.ready().apply, None, "not durable yet");
    core.persist();
    assert_eq!(core.ready().apply, Some(Slot(1)..=Slot(2)));
    assert_eq!(core.replica.record(Slot(2)).unwrap(), Some(record(2, ballot(2, 3), "B")));
}

#[test]
fn follower_detects_gap_from_heartbeat() {
    let mut core = SingleCore::new(3);
    let ballot = ballot(1, 2);
    core.receive(2, accept(ballot, 1, &["a"], 0, 1));
    core.settle();
    core.receive(2, accept(ballot, 5, &[], 0, 2));
    let nack = Message::Nack { ballot, promised: ballot, want: Slot(2), round: 2 };
    assert_eq!(core.settle(), [(2, nack)]);
}

#[test]
fn restart_forgets_run_and_requests_acknowledged_entries() {
    let mut core = SingleCore::new(3);
    let ballot = ballot(1, 2);
    core.receive(2, accept(ballot, 1, &["a", "b", "c"], 2, 1));
    core.settle();
    let mut core = core.restart(1);
    core.receive(2, accept(ballot, 4, &[], 3, 2));
    let nack = Message::Nack { ballot, promised: ballot, want: Slot(2), round: 2 };
    assert_eq!(core.settle(), [(2, nack)]);
    assert_eq!(
        core.replica.status().commit,
        Slot(1),
        "a commit index learned from the leader must not survive a restart"
    );
}

#[test]
fn records_beyond_run_are_kept() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &["a", "b", "c"], 0, 1));
    core.settle();
    core.receive(3, accept(ballot(2, 3), 1, &["A"], 0, 1));
    core.settle();
    assert_eq!(core.replica.status().last, Slot(3));
    assert_eq!(core.replica.record(Slot(3)).unwrap(), Some(record(3, ballot(1, 2), "c")));
}

#[test]
fn duplicate_and_late_messages_change_nothing() {
    // Failure mode 19 in docs/internals/failure-modes.md.
    let mut core = SingleCore::new(3);
    let old = ballot(1, 2);
    let new = ballot(2, 3);
    core.receive(2, accept(old, 1, &["a", "b"], 0, 1));
    core.settle();
    core.receive(3, Message::Prepare { ballot: new, from: Slot(1) });
    core.settle();
    core.receive(3, accept(new, 1, &["A", "B"], 2, 1));
    core.settle();
    let before = core.replica.status();
    let log = format!("{:?}", core.replica.storage());
    core.receive(3, accept(new, 1, &["A", "B"], 2, 1));
    core.receive(3, accept(new, 1, &["A"], 0, 1));
    core.receive(3, Message::Prepare { ballot: new, from: Slot(1) });
    core.receive(3, Message::PromiseMore { ballot: new, from: Slot(2) });
    core.receive(2, accept(old, 1, &["a", "b"], 0, 1));
    core.receive(2, Message::Prepare { ballot: old, from: Slot(1) });
    core.receive(2, Message::TimeoutNow { ballot: old });
    for message in [promise(new, 0, 1, vec![]), accepted(new, 1, 1)] {
        core.receive(2, message);
    }
    core.settle();
    assert_eq!(Status { dropped: before.dropped, ..core.replica.status() }, before);
    assert_eq!(format!("{:?}", core.replica.storage()), log);
}

#[test]
fn stale_or_duplicate_persist_is_harmless() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &["a"], 0, 1));
    core.ready();
    let id = core.writing.as_ref().unwrap().id.0;
    core.persisted(id + 1);
    core.persisted(id.wrapping_sub(1));
    assert_eq!(core.replica.outstanding().map(|id| id.0), Some(id));
    core.persist();
    core.receive(2, accept(ballot(1, 2), 2, &["b"], 2, 1));
    core.ready();
    core.persisted(id);
    assert_eq!(core.replica.status().commit, Slot(1), "the second entry is still being written");
}

#[test]
fn entries_arriving_during_sync_form_one_batch() {
    let mut core = SingleCore::new(3);
    core.lead_with_barrier();
    core.propose(1, "a");
    for id in 2..=4 {
        assert!(matches!(core.propose(id, "more"), Reply::Proposed { .. }));
    }
    assert_eq!(core.writing.as_ref().unwrap().records.len(), 1);
    core.persist();
    assert_eq!(core.ready().persist.unwrap().records.len(), 3);
}

// Message validation.

#[test]
fn wiped_disk_never_votes() {
    // Failure mode 17 in docs/internals/failure-modes.md.
    let mut core = SingleCore::on(3, empty_log(), 0, |settings| settings.disk = DiskId([0xee; 16]));
    assert!(!core.replica.status().votes);
    core.receive(2, Message::PreVote { round: 1, commit: Slot(0), nonce: 1 });
    core.receive(2, Message::Prepare { ballot: ballot(1, 2), from: Slot(1) });
    core.receive(2, accept(ballot(1, 2), 1, &["a"], 0, 1));
    core.pass(10_000);
    assert_eq!((core.settle(), core.role()), (vec![], Role::Follower));
    assert_eq!(core.replica.next_deadline(), None);
}

#[test]
fn drops_misaddressed_messages() {
    let mut core = SingleCore::new(3);
    let good_ballot = ballot(1, 2);
    let good = core.envelope(2, Message::Prepare { ballot: good_ballot, from: Slot(1) });
    let mut strange = vec![good.clone(); 5];
    strange[0].cluster = ClusterId([9; 16]);
    strange[1] =
        core.envelope(77, Message::PreVoteReply { nonce: 1, granted: true, promised: good_ballot, commit: Slot(0) });
    strange[2].to = ReplicaId(3);
    strange[3].from = ReplicaId(77);
    strange[4].from = ReplicaId(3);
    for envelope in strange {
        core.step(Input::Message(envelope));
    }
    assert_eq!((core.replica.promised(), core.replica.status().dropped), (Ballot::ZERO, 5));
    core.step(Input::Message(good));
    assert_eq!(core.replica.promised(), ballot(1, 2));
}

#[test]
fn serves_newer_epoch_and_rejects_older() {
    let mut core = SingleCore::new(3);
    let mut newer = core.envelope(77, Message::Prepare { ballot: ballot(1, 77), from: Slot(1) });
    newer.epoch = Epoch(1);
    core.step(Input::Message(newer));
    assert_eq!(core.replica.promised(), ballot(1, 77), "the sender may be a new member unknown to this replica");

    let changed = founding(3).changed(&Change::Remove { id: ReplicaId(3) }, Slot(0)).unwrap();
    let mut core = SingleCore::on(3, log_after(&changed), 0, |_| {});
    let older = core.envelope(3, Message::PreVote { round: 5, commit: Slot(9), nonce: 1 });
    core.step(Input::Message(Envelope { epoch: Epoch(0), ..older }));
    assert_eq!(core.outgoing(), [(3, Message::Superseded { configuration: Box::new(changed) })]);
}

#[test]
fn drops_invalid_numbers() {
    let mut core = SingleCore::new(3);
    let far = ballot(u64::MAX, 2);
    let end = Slot(u64::MAX);
    let nonsense = [
        Message::PreVote { round: u64::MAX, commit: end, nonce: 0 },
        Message::PreVoteReply { nonce: 0, granted: true, promised: far, commit: end },
        Message::Prepare { ballot: far, from: end },
        Message::Prepare { ballot: ballot(1, 2), from: Slot(0) },
        Message::PromiseMore { ballot: far, from: end },
        Message::Promise {
            ballot: ballot(1, 1),
            commit: end,
            log_start: end,
            from: Slot(0),
            records: vec![],
            next: Some(end),
            clock_ms: u64::MAX,
        },
        Message::Accept {
            ballot: far,
            start: end,
            entries: vec![entry("a")],
            commit: end,
            round: u64::MAX,
            time: LogTime::default(),
        },
        Message::Accept {
            ballot: ballot(1, 2),
            start: Slot(0),
            entries: vec![],
            commit: end,
            round: u64::MAX,
            time: LogTime::default(),
        },
        Message::Accepted { ballot: far, upto: end, round: u64::MAX, clock_ms: u64::MAX, applied: end },
        Message::Nack { ballot: far, promised: far, want: end, round: u64::MAX },
        Message::ReadIndexReply { ballot: far, read: ReadId(0), index: Some(end) },
        Message::TimeoutNow { ballot: far },
    ];
    let dropped = nonsense.len() as u64;
    for message in nonsense.iter().cloned() {
        core.receive(2, message);
    }
    assert_eq!((core.replica.promised(), core.replica.status().dropped), (Ballot::ZERO, dropped));
    let own = core.lead_with_barrier();
    for message in nonsense {
        core.receive(2, message);
    }
    core.receive(2, Message::Nack { ballot: own, promised: own, want: Slot(0), round: 1 });
    core.receive(2, Message::Nack { ballot: own, promised: own, want: Slot(99), round: 1 });
    core.receive(2, accepted(own, 1, u64::MAX));
    core.settle();
    assert_eq!((core.role(), core.replica.promised()), (Role::Leader, own));
}

#[test]
fn rejects_log_ending_before_applied_slot() {
    let mut core = SingleCore::on(3, empty_log(), 5, |_| {});
    assert!(core.replica.ready().is_err());
    assert!(core.replica.tick(core.now).is_err());
}

// Slow transfers.

#[test]
fn follower_waits_only_for_a_transfer_from_its_leader() {
    for (sender, role) in [(2, Role::Follower), (3, Role::PreCandidate)] {
        let mut core = SingleCore::new(3);
        core.receive(2, accept(ballot(1, 2), 1, &["a"], 0, 1));
        core.settle();
        for _ in 0..10 {
            core.step(Input::Receiving(ReplicaId(sender)));
            let reports = core.outgoing().contains(&(sender, Message::Receiving { ballot: ballot(1, 2) }));
            assert_eq!(reports, sender == 2);
            core.pass(100);
        }
        assert_eq!(core.role(), role);
    }
}

#[test]
fn leader_waits_only_for_a_follower_of_its_ballot() {
    for (lead, role) in [(0, Role::Leader), (1, Role::Follower)] {
        let mut core = SingleCore::new(3);
        let own = core.lead_with_barrier();
        core.read(1);
        for _ in 0..7 {
            core.receive(2, Message::Receiving { ballot: Ballot { round: own.round + lead, ..own } });
            assert_eq!(core.ready().reads, [], "progress confirms no read");
            core.pass(100);
        }
        assert_eq!(core.role(), role);
    }
}

#[test]
fn candidate_repeats_no_request_while_a_promise_arrives() {
    let mut core = SingleCore::new(3);
    let own = core.campaign();
    core.settle();
    for _ in 0..20 {
        core.step(Input::Receiving(ReplicaId(2)));
        core.pass(100);
        assert_eq!(core.outgoing(), [(2, Message::Receiving { ballot: own })]);
    }
    core.receive(2, promise(own, 0, 1, Vec::new()));
    assert_eq!(core.role(), Role::Leader);
}

#[test]
fn read_index_may_arrive_after_a_slow_transfer() {
    let mut core = SingleCore::new(3);
    core.receive(2, accept(ballot(1, 2), 1, &["a"], 0, 1));
    core.settle();
    core.read(1);
    let mut requests = Vec::new();
    for _ in 0..10 {
        core.step(Input::Receiving(ReplicaId(2)));
        for (_, message) in core.outgoing() {
            if let Message::ReadIndex { read, .. } = message {
                requests.push(read);
            }
        }
        core.pass(100);
    }
    assert_eq!(requests, [requests[0]; 4]);
    core.receive(2, Message::ReadIndexReply { ballot: ballot(1, 2), read: requests[0], index: Some(Slot(1)) });
    assert_eq!(core.ready().reads.len(), 1);
}
