//! Membership change rules.

use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{
    Ballot, Change, ChangeError, Configuration, Entry, Epoch, LogTime, Payload, ProposalId, ReadId, Stamp,
};
use d3b_paxos::{Input, Reply, Role};
use d3b_sim::paxos::{CLOCK_MS, MemoryLog, disk_of, founding};

use super::single_core::{SingleCore, accept, accepted, ballot, empty_log, entry, log_after, promise, record};

fn add(id: u32) -> Change {
    let id = ReplicaId(id);
    Change::Add { id, disk: disk_of(id), peer: String::new(), replaces: None }
}

fn remove(id: u32) -> Change {
    Change::Remove { id: ReplicaId(id) }
}

fn void(slot: u64) -> Change {
    Change::void(Slot(slot), Vec::new())
}

/// A configuration entry whose log time matches its slot.
fn entry_of(configuration: &Configuration) -> Entry {
    let stamp = Stamp { time_ms: CLOCK_MS + configuration.slot.0, seed: 1, execution: 1, budget: None };
    Entry { stamp, payload: Payload::Configuration(Box::new(configuration.clone())) }
}

fn accept_of(ballot: Ballot, start: u64, entries: Vec<Entry>, commit: u64, round: u64) -> Message {
    Message::Accept { ballot, start: Slot(start), entries, commit: Slot(commit), round, time: LogTime::default() }
}

/// A log whose configuration was learned out of band on joining.
fn log_with_learned(configuration: &Configuration) -> MemoryLog {
    let mut log = empty_log();
    log.form(configuration.clone());
    log
}

impl SingleCore {
    /// Delivers a message from a sender in a different epoch.
    fn receive_in_epoch(&mut self, epoch: u64, from: u32, message: Message) {
        let envelope = self.envelope(from, message);
        self.step(Input::Message(Envelope { epoch: Epoch(epoch), ..envelope }));
    }

    fn reconfigure(&mut self, id: u64, change: Change) -> Reply {
        self.step(Input::Reconfigure { id: ProposalId(id), change });
        self.ready().replies.pop().expect("expected an immediate reply")
    }
}

// Adopting configurations.

#[test]
fn first_configuration_of_an_epoch_wins() {
    // Replica 2 added replica 4 in slot 1. Replica 3 proposed removing replica 2 in slot 2, but no one else accepted
    // it. A later leader recovers and re-proposes that entry, which by then has no effect.
    let founding = founding(3);
    let added = founding.changed(&add(4), Slot(1)).unwrap();
    let rival = founding.changed(&remove(2), Slot(2)).unwrap();
    let mut core = SingleCore::new(3);
    core.receive_in_epoch(1, 2, accept_of(ballot(3, 2), 1, vec![entry_of(&added), entry_of(&rival)], 2, 1));
    core.settle();
    assert_eq!(core.replica.configuration(), &added);
    assert_eq!((core.replica.status().commit, core.replica.status().changing), (Slot(2), false));
}

#[test]
fn new_configuration_requires_adoption_and_new_ballot() {
    let mut core = SingleCore::new(3);
    let own = core.lead_with_barrier();
    let leads = ChangeError::IsLeader(ReplicaId(1));
    assert_eq!(core.reconfigure(1, remove(1)), Reply::Rejected { id: ProposalId(1), error: leads });
    let proposed = Reply::Proposed { id: ProposalId(2), slot: Slot(2), ballot: own };
    assert_eq!(core.reconfigure(2, add(4)), proposed);
    assert_eq!(core.propose(3, "waits"), Reply::NotLeader { id: ProposalId(3), leader: None });
    let under_way = Reply::Rejected { id: ProposalId(4), error: ChangeError::InProgress };
    assert_eq!(core.reconfigure(4, add(5)), under_way);
    core.persist();
    core.receive(2, accepted(own, 2, 1));
    let ready = core.ready();
    assert_eq!(ready.persist.map(|batch| batch.configuration.is_some()), Some(true));
    assert_eq!(ready.apply, None, "chosen, but not adopted");
    assert_eq!(core.propose(5, "waits"), Reply::NotLeader { id: ProposalId(5), leader: None });
    core.persist();
    assert_eq!((core.role(), core.replica.configuration().epoch), (Role::Candidate, Epoch(1)));
    assert!(core.replica.promised() > own);
    assert_eq!(core.ready().apply, Some(Slot(2)..=Slot(2)));
}

#[test]
fn no_campaign_while_adopting_configuration() {
    let added = founding(3).changed(&add(4), Slot(1)).unwrap();
    let mut core = SingleCore::new(3);
    let theirs = ballot(1, 2);
    core.receive(2, accept_of(theirs, 1, vec![entry_of(&added)], 0, 1));
    core.settle();
    core.receive(2, accept_of(theirs, 2, vec![], 1, 2));
    core.outgoing();
    core.receive(2, Message::TimeoutNow { ballot: theirs });
    core.pass(10_000);
    assert_eq!((core.outgoing(), core.role()), (vec![], Role::Follower));
    core.persist();
    assert_eq!(core.replica.configuration(), &added);
    core.pass(700);
    assert_eq!(core.role(), Role::PreCandidate);
    let asked: Vec<u32> = core.outgoing().into_iter().map(|(to, _)| to).collect();
    assert_eq!(asked, [2, 3], "learners must not be asked");
}

#[test]
fn candidate_stops_at_newer_configuration() {
    let added = founding(3).changed(&add(4), Slot(1)).unwrap();
    let mut core = SingleCore::new(3);
    let own = core.campaign();
    core.settle();
    let mut found = vec![record(1, ballot(0, 2), ""), record(2, ballot(0, 3), "of the next configuration")];
    found[0].entry = entry_of(&added);
    core.receive(2, promise(own, 0, 1, found));
    assert_eq!(core.role(), Role::Leader);
    assert_eq!(core.replica.status().last, Slot(1));
    let status = core.replica.status();
    assert!(status.changing && !status.barrier_chosen);
}

/// Its predecessor has kept its ballot, and may have chosen the entry in slot 2.
#[test]
fn leader_that_finds_a_void_needs_a_new_ballot() {
    let voided = founding(3).changed(&void(1), Slot(1)).unwrap();
    let mut core = SingleCore::new(3);
    let own = core.campaign();
    core.settle();
    let mut found = vec![record(1, ballot(0, 3), ""), record(2, ballot(0, 3), "after the void")];
    found[0].entry = entry_of(&voided);
    core.receive(2, promise(own, 0, 1, found));
    core.settle();
    core.receive(2, accepted(own, 1, 1));
    core.settle();
    assert_eq!((core.role(), core.replica.configuration()), (Role::Candidate, &voided));
}

#[test]
fn commit_after_restart_covers_adopted_configuration() {
    let added = founding(3).changed(&add(4), Slot(2)).unwrap();
    let mut core = SingleCore::new(3);
    core.receive(2, accept_of(ballot(1, 2), 1, vec![entry("a"), entry_of(&added)], 2, 1));
    core.settle();
    let mut core = core.restart(0);
    assert_eq!((core.replica.configuration(), core.replica.status().commit), (&added, Slot(2)));
    assert_eq!(core.ready().apply, Some(Slot(1)..=Slot(2)));

    let joiner = SingleCore::on(3, log_with_learned(&added), 0, |_| {});
    assert_eq!(joiner.replica.status().commit, Slot(0), "a configuration learned out of band implies no log contents");
}

#[test]
fn commit_after_restart_does_not_wait_for_the_state_machine() {
    let mut core = SingleCore::on(3, empty_log(), 0, |settings| settings.message_bytes_max = 1);
    for slot in 1..=5 {
        core.receive(2, accept(ballot(1, 2), slot, &["a"], slot - 1, 1));
        core.settle();
    }
    let mut core = core.restart(0);
    assert_eq!(core.ready().apply, Some(Slot(1)..=Slot(4)));
}

// Reads.

#[test]
fn leader_with_recovered_configuration_confirms_no_reads() {
    // If the configuration in slot 1 was already chosen, its voters may have acknowledged later writes that this leader
    // has not seen.
    let added = founding(3).changed(&add(4), Slot(1)).unwrap();
    let mut core = SingleCore::new(3);
    let own = core.campaign();
    core.settle();
    let mut found = record(1, ballot(0, 2), "");
    found.entry = entry_of(&added);
    core.receive(2, promise(own, 0, 1, vec![found]));
    assert_eq!(core.role(), Role::Leader);
    core.outgoing();
    core.read(1);
    core.receive(2, accepted(own, 1, 1));
    core.receive(3, accepted(own, 1, 1));
    core.persist();
    core.receive(3, accepted(own, 1, 1));
    // The disk is slow to persist the configuration.
    let mut reads = core.ready().reads;
    for round in 2..5 {
        core.receive(2, accepted(own, 1, round));
        core.receive(3, accepted(own, 1, round));
        reads.extend(core.ready().reads);
    }
    assert_eq!(core.role(), Role::Leader, "the configuration is not adopted yet");
    assert_eq!(reads, []);
}

// Messages between replicas with different configurations.

#[test]
fn learner_promises_only_in_newer_configuration() {
    let mut learning = founding(3);
    learning.epoch = Epoch(1);
    learning.members.get_mut(&ReplicaId(1)).unwrap().votes = false;
    let mut core = SingleCore::on(3, log_with_learned(&learning), 0, |_| {});
    let prepare = |round| Message::Prepare { ballot: ballot(round, 2), from: Slot(1) };
    core.receive(2, Message::PreVote { round: 1, commit: Slot(0), nonce: 1 });
    core.receive(2, prepare(1));
    core.pass(10_000);
    assert_eq!((core.settle(), core.replica.promised()), (vec![], Ballot::ZERO));
    core.receive(2, accept(ballot(1, 2), 1, &["a"], 0, 1));
    let sent = core.settle();
    assert!(matches!(sent[..], [(2, Message::Accepted { .. })]), "expected Accepted: {sent:?}");
    core.receive_in_epoch(2, 2, prepare(2));
    let sent = core.settle();
    assert!(
        matches!(sent[..], [(2, Message::Promise { .. })]),
        "expected a promise, since it is a voter in that configuration: {sent:?}"
    );
}

#[test]
fn removed_leader_is_rejected() {
    let removed = founding(3).changed(&remove(3), Slot(4)).unwrap();
    let mut core = SingleCore::on(3, log_after(&removed), 0, |_| {});
    let announcement = || vec![(3, Message::Superseded { configuration: Box::new(removed.clone()) })];
    let theirs = ballot(9, 3);
    for question in [
        accept(theirs, 5, &["a"], 4, 1),
        Message::Prepare { ballot: theirs, from: Slot(5) },
        Message::ReadIndex { read: ReadId(7), ballot: None },
        Message::TimeoutNow { ballot: theirs },
    ] {
        core.receive_in_epoch(0, 3, question);
        assert_eq!(core.outgoing(), announcement());
    }
    assert_eq!((core.replica.promised(), core.replica.status().last), (Ballot::ZERO, Slot(4)));
    core.receive(3, Message::Prepare { ballot: theirs, from: Slot(5) });
    assert_eq!(core.outgoing(), [], "the sender is not a member of this configuration");
}

#[test]
fn late_announcement_is_not_invalid() {
    let adopted = founding(3).changed(&void(1), Slot(4)).unwrap();
    let mut core = SingleCore::on(3, log_after(&adopted), 0, |_| {});
    core.receive_in_epoch(1, 2, Message::Superseded { configuration: Box::new(adopted) });
    assert_eq!((core.ready().replies, core.replica.dropped()), (vec![], 0));
}

#[test]
fn only_members_can_announce_newer_configuration() {
    let newer = founding(3).changed(&remove(1), Slot(4)).unwrap();
    let superseded = || Message::Superseded { configuration: Box::new(newer.clone()) };
    let mut core = SingleCore::new(3);
    core.receive_in_epoch(1, 77, superseded());
    core.receive_in_epoch(0, 2, superseded());
    assert_eq!(core.ready().replies, []);
    core.receive_in_epoch(1, 2, superseded());
    assert_eq!(core.ready().replies, [Reply::Superseded { configuration: Box::new(newer) }]);
    assert_eq!(core.replica.configuration(), &founding(3), "the driver must persist it first");
}

#[test]
fn removed_replica_announces_its_removal() {
    // Only the removed replica knows about its removal. If it stayed silent, the other one would wait for its vote
    // forever.
    let removed = founding(2).changed(&remove(1), Slot(4)).unwrap();
    let mut core = SingleCore::on(2, log_after(&removed), 0, |_| {});
    core.receive_in_epoch(0, 2, Message::PreVote { round: 5, commit: Slot(3), nonce: 1 });
    assert_eq!(core.outgoing(), [(2, Message::Superseded { configuration: Box::new(removed) })]);
}
