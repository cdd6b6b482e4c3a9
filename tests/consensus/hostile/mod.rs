//! Hostile peers: messages from a peer that knows the cluster's key and sends anything. The driver must not panic or
//! stop, its memory must stay within a limit, it must never run out of ballots, and it must go on when the messages
//! end.
//!
//! There are three kinds of messages. *Nonsense* cannot come from a correct replica: it has a wrong cluster or sender,
//! or a number out of range. *Replays* are real messages that come again. Neither may change anything, so the replicas
//! still agree. *Lies* say anything that a replica could say. They may break the agreement, but the receiver must
//! survive them.
//!
//! The tests print their seeds. `D3B_HOSTILE_ROUNDS` sets how many seeds run, and `D3B_HOSTILE_SEED` runs a single one.

mod cluster;
mod forge;
mod memory;

use d3b::{ReplicaId, Slot, Ticket};
use d3b_driver::{PeerMessage, Phase};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, Entry, LogTime, Payload, ReadId, Stamp};
use d3b_tests::consensus::CLOCK_MS;

use cluster::{DriverCluster, INFLIGHT_BYTES_MAX};
use forge::Sent;

/// Runs a test over seeds.
fn over_seeds(rounds: u64, test: impl Fn(u64)) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    if let Some(seed) = number("D3B_HOSTILE_SEED") {
        println!("seed {seed}");
        return test(seed);
    }
    for seed in 0..number("D3B_HOSTILE_ROUNDS").unwrap_or(rounds) {
        // The last printed seed is the one that failed.
        println!("D3B_HOSTILE_SEED={seed}");
        test(seed);
    }
}

/// A random sender and another receiver.
fn pair(cluster: &mut DriverCluster) -> (ReplicaId, ReplicaId) {
    let ids = cluster.ids();
    let to = *cluster.random.pick(&ids);
    let others: Vec<ReplicaId> = ids.into_iter().filter(|id| *id != to).collect();
    (*cluster.random.pick(&others), to)
}

#[test]
fn nonsense_and_replays_change_nothing() {
    over_seeds(40, |seed| {
        let mut cluster = DriverCluster::new(seed, true);
        cluster.calm(2_000);
        for _ in 0..1_500 {
            cluster.live();
            let (from, to) = pair(&mut cluster);
            if cluster.random.percent(50) {
                let message = cluster.forge.nonsense(from, to);
                cluster.hear(from, to, message);
            } else if let Some(Sent { from, to, message }) = cluster.forge.replay() {
                cluster.hear(from, to, message);
            }
        }
        cluster.demand_agreement("under nonsense and replays");
        cluster.demand_progress("after nonsense and replays");
        cluster.demand_agreement("after nonsense and replays");
    });
}

#[test]
fn lies_are_survived_in_every_role() {
    over_seeds(60, |seed| {
        let mut cluster = DriverCluster::new(seed, true);
        let mut roles = std::collections::BTreeSet::new();
        if seed % 3 > 0 {
            cluster.calm(2_000);
        }
        for _ in 0..1_500 {
            cluster.live();
            let (from, to) = pair(&mut cluster);
            let lie = if cluster.random.percent(30) { cluster.forge.mutated() } else { None };
            let lie = lie.unwrap_or_else(|| cluster.forge.lie(from, to));
            cluster.hear(from, to, lie);
            roles.insert(cluster.phase(to).name());
        }
        for id in cluster.ids() {
            let ballot = cluster.nodes[&id].driver.status().ballot;
            assert!(ballot.round < Ballot::ROUND_MAX / 2, "replica {id} was lifted to {ballot}");
        }
        cluster.demand_progress("after lies");
        assert!(roles.contains("follower"), "{roles:?}");
    });
}

#[test]
fn a_cluster_forms_despite_lies() {
    over_seeds(60, |seed| {
        let mut cluster = DriverCluster::new(seed, false);
        for step in 0..300 {
            let (from, to) = pair(&mut cluster);
            let lie = cluster.forge.lie(from, to);
            cluster.hear(from, to, lie);
            if step % 10 == 0 {
                cluster.pass(20);
            }
        }
        cluster.demand_progress("after lies during the formation");
    });
}

#[test]
fn an_evicted_stays_silent_whatever_it_hears() {
    over_seeds(20, |seed| {
        let mut cluster = DriverCluster::new(seed, true);
        let evicted = ReplicaId(3);
        cluster.make_evicted(evicted);
        for _ in 0..500 {
            let from = ReplicaId(1 + u32::try_from(cluster.random.below(2)).expect("small"));
            let lie = cluster.forge.lie(from, evicted);
            cluster.hear(from, evicted, lie);
            let sent = cluster.forge.has_sent(evicted, |message| matches!(message, PeerMessage::Paxos(_)));
            assert!(!sent, "an evicted replica has sent a message of the protocol");
            assert!(matches!(cluster.phase(evicted), Phase::Evicted { .. }));
        }
        cluster.demand_progress("beside an evicted replica");
    });
}

/// A message with correct addresses.
fn envelope(cluster: &DriverCluster, from: u32, to: u32, message: Message) -> PeerMessage {
    let (cluster, epoch) = (cluster.configuration.cluster, cluster.configuration.epoch);
    PeerMessage::Paxos(Envelope { cluster, epoch, from: ReplicaId(from), to: ReplicaId(to), message })
}

fn entry(length: usize) -> Entry {
    let stamp = Stamp { time_ms: CLOCK_MS, seed: 0, execution: 1, budget: None };
    Entry { stamp, payload: Payload::Command(vec![0xaa; length].into()) }
}

/// After a message with the highest valid round, a replica must still have ballots to campaign with.
#[test]
fn no_message_lifts_the_ballots_to_the_end_of_their_range() {
    let ballot = Ballot { round: Ballot::ROUND_MAX, replica: ReplicaId(3) };
    let messages = [
        Message::Prepare { ballot, from: Slot(1) },
        Message::Accept {
            ballot,
            start: Slot(1),
            entries: vec![entry(1)],
            commit: Slot(0),
            round: 1,
            time: LogTime::default(),
        },
        Message::PreVoteReply { nonce: 0, granted: false, promised: ballot, commit: Slot(0) },
        Message::Nack { ballot, promised: ballot, want: Slot(1), round: 0 },
        Message::Promise {
            ballot,
            commit: Slot(0),
            log_start: Slot(1),
            from: Slot(1),
            records: Vec::new(),
            next: None,
            clock_ms: 0,
        },
    ];
    for message in messages {
        let what = format!("after {message:?}");
        let mut cluster = DriverCluster::new(1, true);
        cluster.calm(2_000);
        for to in [1, 2] {
            for _ in 0..3 {
                let message = envelope(&cluster, 3, to, message.clone());
                cluster.hear(ReplicaId(3), ReplicaId(to), message);
            }
        }
        // Without replica 3 the others need a new leader, with a ballot above all that they have seen.
        cluster.remove(ReplicaId(3));
        cluster.calm(5_000);
        cluster.demand_progress(&what);
        let round = cluster.nodes[&ReplicaId(1)].driver.status().ballot.round;
        assert!(round < Ballot::ROUND_MAX / 2, "{what}: round {round}");
    }
}

/// If one replica has promised a ballot far above the others, they reach it step by step.
#[test]
fn replicas_catch_up_with_a_ballot_far_above_theirs() {
    let mut cluster = DriverCluster::new(1, true);
    cluster.calm(2_000);
    for step in 1..=5 {
        let ballot = Ballot { round: step * Ballot::LEAP_MAX, replica: ReplicaId(3) };
        let message = envelope(&cluster, 3, 1, Message::Prepare { ballot, from: Slot(1) });
        cluster.hear(ReplicaId(3), ReplicaId(1), message);
    }
    assert_eq!(cluster.nodes[&ReplicaId(1)].driver.status().ballot.round, 5 * Ballot::LEAP_MAX);
    cluster.remove(ReplicaId(3));
    cluster.demand_progress("with a far higher ballot");
}

/// A log time after the year 9999 would stop every engine that has to store it.
#[test]
fn no_message_brings_an_impossible_time_into_the_log() {
    let mut cluster = DriverCluster::new(1, true);
    let ballot = Ballot { round: 9, replica: ReplicaId(3) };
    let mut late = entry(1);
    late.stamp.time_ms = u64::MAX;
    let message = Message::Accept {
        ballot,
        start: Slot(1),
        entries: vec![late],
        commit: Slot(0),
        round: 1,
        time: LogTime::default(),
    };
    let message = envelope(&cluster, 3, 1, message);
    cluster.hear(ReplicaId(3), ReplicaId(1), message);
    assert_eq!(cluster.nodes[&ReplicaId(1)].driver.status().last, Slot(0));
}

/// A replica could not send on an entry that is larger than a message, nor anything after it.
#[test]
fn no_command_is_too_large_to_be_sent_on() {
    let mut cluster = DriverCluster::new(1, true);
    cluster.calm(2_000);
    for id in cluster.ids() {
        let last = cluster.nodes[&id].driver.status().last;
        let from = ReplicaId(id.0 % 3 + 1);
        let command = vec![0; 33 << 20].into();
        cluster.hear(from, id, PeerMessage::Forward { ticket: Ticket(1), command });
        assert_eq!(cluster.nodes[&id].driver.status().last, last, "replica {id}");
        let ballot = Ballot { round: 9 + u64::from(id.0), replica: from };
        let accept = Message::Accept {
            ballot,
            start: Slot(1),
            entries: vec![entry(33 << 20)],
            commit: Slot(0),
            round: 1,
            time: LogTime::default(),
        };
        let message = envelope(&cluster, from.0, id.0, accept);
        cluster.hear(from, id, message);
        assert_eq!(cluster.nodes[&id].driver.status().last, last, "replica {id}");
    }
    cluster.demand_progress("after commands that are too large");
}

/// Floods a replica whose disk is stuck, and demands that its memory grows by less than `bound` bytes.
#[track_caller]
fn check_flood(what: &str, bound: usize, prepare: impl Fn(&mut DriverCluster), flood: impl Fn(u64) -> Vec<Message>) {
    let mut cluster = DriverCluster::new(1, true);
    prepare(&mut cluster);
    for node in cluster.nodes.values_mut() {
        node.is_stuck = true;
    }
    let before = memory::allocated();
    for turn in 0..2_000 {
        for message in flood(turn) {
            let message = envelope(&cluster, 3, 1, message);
            cluster.hear(ReplicaId(3), ReplicaId(1), message);
        }
        cluster.forget_network();
    }
    let grown = memory::allocated().saturating_sub(before);
    assert!(grown < bound, "{what}: {grown} bytes more are allocated");
}

/// How much the memory of a flooded replica may grow: some times the limit for entries in flight.
const HELD_MAX: usize = 8 * INFLIGHT_BYTES_MAX;

#[test]
fn a_flood_of_accepts_takes_bounded_memory() {
    let accept = |round: u64, start: u64, entries: Vec<Entry>| Message::Accept {
        ballot: Ballot { round, replica: ReplicaId(3) },
        start: Slot(start),
        entries,
        commit: Slot(0),
        round: 1,
        time: LogTime::default(),
    };
    check_flood("large entries", HELD_MAX, |_| {}, |turn| vec![accept(9, turn + 1, vec![entry(10_000)])]);
    check_flood("small entries", HELD_MAX, |_| {}, |turn| vec![accept(9, turn * 50 + 1, vec![entry(0); 50])]);
    check_flood("ballots", HELD_MAX, |_| {}, |turn| vec![accept(9 + turn, 1, vec![entry(1_000); 10])]);
}

#[test]
fn a_flood_of_requests_takes_bounded_memory() {
    let ballot = |turn| Ballot { round: 9 + turn, replica: ReplicaId(3) };
    let led = |cluster: &mut DriverCluster| cluster.calm(2_000);
    check_flood("prepares", HELD_MAX, led, |turn| vec![Message::Prepare { ballot: ballot(turn), from: Slot(1) }]);
    let reads = |turn| {
        let read = |n| Message::ReadIndex { read: ReadId(turn * 10 + n), ballot: None };
        (0..10).map(read).collect()
    };
    check_flood("reads", HELD_MAX, led, reads);
}

#[test]
fn a_flood_of_everything_takes_bounded_memory() {
    let mut cluster = DriverCluster::new(1, true);
    cluster.calm(2_000);
    for node in cluster.nodes.values_mut() {
        node.is_stuck = true;
    }
    let before = memory::allocated();
    for _ in 0..20_000 {
        let (from, to) = pair(&mut cluster);
        let lie = cluster.forge.lie(from, to);
        cluster.hear(from, to, lie);
        cluster.forget_network();
    }
    let grown = memory::allocated().saturating_sub(before);
    assert!(grown < 3 * HELD_MAX, "{grown} bytes more are allocated");
}
