//! Tests with a malicious peer that has the cluster key and sends arbitrary messages. The driver must not panic, stop,
//! use unbounded memory or run out of ballots, and it must recover once the messages stop.
//!
//! There are three kinds of messages. *Nonsense* could not come from a correct replica: it has a wrong cluster or
//! sender, or an out-of-range number. *Replays* are duplicates of real messages. Neither may have any effect, so
//! replicas must still agree. *Lies* are plausible but false. They may break agreement, but the receiver must survive
//! them. A replica that lies about its own log may be evicted, and the cluster stops if that happens to a majority.
//!
//! The tests print their seeds. `D3B_EFFORT` raises the number of seeds, and `D3B_SEED` replays one.

mod cluster;
mod forge;
mod memory;

use d3b::{ReplicaId, Slot, Ticket, effort};
use d3b_driver::{PeerMessage, Phase};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, Entry, LogTime, Payload, ReadId, Stamp};
use d3b_sim::paxos::CLOCK_MS;

use cluster::{DriverCluster, INFLIGHT_BYTES_MAX};
use forge::Sent;

/// Runs a test once per seed. `count` is the number of seeds at the lowest effort.
fn over_seeds(count: u64, test: impl FnMut(u64)) {
    effort::seeds(count, 10 * count).for_each(test);
}

/// Picks a random sender and a different receiver.
fn pair(cluster: &mut DriverCluster) -> (ReplicaId, ReplicaId) {
    let ids = cluster.ids();
    let to = *cluster.random.pick(&ids);
    let others: Vec<ReplicaId> = ids.into_iter().filter(|id| *id != to).collect();
    (*cluster.random.pick(&others), to)
}

#[test]
fn nonsense_and_replays_have_no_effect() {
    over_seeds(40, |seed| {
        let mut cluster = DriverCluster::new(seed, true);
        cluster.run_without_faults(2_000);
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
        cluster.check_agreement("under nonsense and replays");
        cluster.check_progress("after nonsense and replays");
        cluster.check_agreement("after nonsense and replays");
    });
}

#[test]
fn survives_lies_in_every_role() {
    let seeds = effort::count(60, 600);
    let mut lost_quorums = Vec::new();
    over_seeds(60, |seed| {
        let mut cluster = DriverCluster::new(seed, true);
        let mut roles = std::collections::BTreeSet::new();
        if seed % 3 > 0 {
            cluster.run_without_faults(2_000);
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
            assert!(ballot.round < Ballot::ROUND_MAX / 2, "replica {id} was pushed to ballot {ballot}");
        }
        if let Err(states) = cluster.progress() {
            // A replica that is missing slots it has reported looks rolled back, so rollback detection must evict it.
            let has_overstated = |id: &ReplicaId| match cluster.phase(*id) {
                Phase::Evicted { reason } => reason.contains("it once held slot"),
                _ => false,
            };
            assert!(cluster.ids().into_iter().filter(has_overstated).count() >= 2, "after lies: {states}");
            println!("seed {seed} lost its quorum: {states}");
            lost_quorums.push(seed);
        }
        assert!(roles.contains("follower"), "{roles:?}");
    });
    assert!(lost_quorums.len() as u64 <= seeds / 50, "too many seeds lost their quorum: {lost_quorums:?}");
}

#[test]
fn bootstraps_despite_lies() {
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
        cluster.check_progress("after lies during bootstrap");
    });
}

#[test]
fn evicted_replica_stays_silent() {
    over_seeds(20, |seed| {
        let mut cluster = DriverCluster::new(seed, true);
        let evicted = ReplicaId(3);
        cluster.make_evicted(evicted);
        for _ in 0..500 {
            let from = ReplicaId(1 + u32::try_from(cluster.random.below(2)).expect("value out of range"));
            let lie = cluster.forge.lie(from, evicted);
            cluster.hear(from, evicted, lie);
            let sent = cluster.forge.has_sent(evicted, |message| matches!(message, PeerMessage::Paxos(_)));
            assert!(!sent, "an evicted replica sent a Paxos message");
            assert!(matches!(cluster.phase(evicted), Phase::Evicted { .. }));
        }
        cluster.check_progress("with an evicted replica");
    });
}

/// Wraps a message in a correctly addressed envelope.
fn envelope(cluster: &DriverCluster, from: u32, to: u32, message: Message) -> PeerMessage {
    let epoch = cluster.configuration.epoch;
    let cluster = cluster.configuration.cluster;
    PeerMessage::Paxos(Envelope { cluster, epoch, from: ReplicaId(from), to: ReplicaId(to), message })
}

fn entry(length: usize) -> Entry {
    let stamp = Stamp { time_ms: CLOCK_MS, seed: 0, execution: 1, budget: None };
    Entry { stamp, payload: Payload::Command(vec![0xaa; length].into()) }
}

/// After a message with the highest valid round, replicas must still have ballots left for elections.
#[test]
fn no_message_exhausts_ballots() {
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
        cluster.run_without_faults(2_000);
        for to in [1, 2] {
            for _ in 0..3 {
                let message = envelope(&cluster, 3, to, message.clone());
                cluster.hear(ReplicaId(3), ReplicaId(to), message);
            }
        }
        // Without replica 3, the others must elect a leader at a ballot above any they have seen.
        cluster.remove(ReplicaId(3));
        cluster.run_without_faults(5_000);
        cluster.check_progress(&what);
        let round = cluster.nodes[&ReplicaId(1)].driver.status().ballot.round;
        assert!(round < Ballot::ROUND_MAX / 2, "{what}: round {round}");
    }
}

/// If one replica has promised a much higher ballot, the others catch up in bounded steps.
#[test]
fn replicas_catch_up_with_much_higher_ballot() {
    let mut cluster = DriverCluster::new(1, true);
    cluster.run_without_faults(2_000);
    for step in 1..=5 {
        let ballot = Ballot { round: step * Ballot::LEAP_MAX, replica: ReplicaId(3) };
        let message = envelope(&cluster, 3, 1, Message::Prepare { ballot, from: Slot(1) });
        cluster.hear(ReplicaId(3), ReplicaId(1), message);
    }
    assert_eq!(cluster.nodes[&ReplicaId(1)].driver.status().ballot.round, 5 * Ballot::LEAP_MAX);
    cluster.remove(ReplicaId(3));
    cluster.check_progress("with a far higher ballot");
}

/// A log time after the year 9999 would stop every engine that tried to store it.
#[test]
fn rejects_impossible_log_time() {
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

/// An entry larger than a message could not be replicated, and would block all later entries.
#[test]
fn rejects_oversized_commands() {
    let mut cluster = DriverCluster::new(1, true);
    cluster.run_without_faults(2_000);
    for id in cluster.ids() {
        let last = cluster.nodes[&id].driver.status().last;
        let from = ReplicaId(id.0 % 3 + 1);
        let command = vec![0; 33 << 20].into();
        cluster.hear(
            from,
            id,
            PeerMessage::Forward { ticket: Ticket(1), command, need: d3b_driver::Need::Write, hold_ms: None },
        );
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
    cluster.check_progress("after oversized commands");
}

/// Floods a replica whose disk is stuck, and asserts that its memory grows by less than `bound` bytes.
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
    assert!(grown < bound, "{what}: memory grew by {grown} bytes");
}

/// Maximum memory growth of a flooded replica: a small multiple of the in-flight limit.
const HELD_MAX: usize = 8 * INFLIGHT_BYTES_MAX;

#[test]
fn accept_flood_uses_bounded_memory() {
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
fn request_flood_uses_bounded_memory() {
    let ballot = |turn| Ballot { round: 9 + turn, replica: ReplicaId(3) };
    let led = |cluster: &mut DriverCluster| cluster.run_without_faults(2_000);
    check_flood("prepares", HELD_MAX, led, |turn| vec![Message::Prepare { ballot: ballot(turn), from: Slot(1) }]);
    let reads = |turn| {
        let read = |n| Message::ReadIndex { read: ReadId(turn * 10 + n), ballot: None };
        (0..10).map(read).collect()
    };
    check_flood("reads", HELD_MAX, led, reads);
}

#[test]
fn mixed_flood_uses_bounded_memory() {
    let mut cluster = DriverCluster::new(1, true);
    cluster.run_without_faults(2_000);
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
    assert!(grown < 3 * HELD_MAX, "memory grew by {grown} bytes");
}
