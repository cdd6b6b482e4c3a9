//! A harness for a single core, in which the test acts as its peers, disk and clock.

use bytes::Bytes;
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{
    Ballot, Configuration, Entry, LogTime, Now, Payload, PersistId, ProposalId, ReadId, Record, Stamp, Ticks,
};
use d3b_paxos::{CoreSettings, Input, PersistBatch, Proposal, Ready, Replica, Reply, Role};
use d3b_sim::paxos::{CLOCK_MS, MemoryLog, disk_of, founding, start};

use super::schedule::settings;

pub struct SingleCore {
    pub replica: Replica<MemoryLog>,
    pub now: Now,
    count: u32,
    /// The in-flight batch.
    pub writing: Option<PersistBatch>,
    /// Messages to send once the batch is durable.
    after: Vec<Envelope>,
}

pub fn ballot(round: u64, replica: u32) -> Ballot {
    Ballot { round, replica: ReplicaId(replica) }
}

pub fn entry(text: &'static str) -> Entry {
    let stamp = Stamp { time_ms: CLOCK_MS, seed: 1, execution: 1, budget: None };
    Entry { stamp, payload: Payload::Command(Bytes::from_static(text.as_bytes())) }
}

/// An entry whose log time increases with its slot.
fn dated(slot: u64, text: &'static str) -> Entry {
    let mut entry = entry(text);
    entry.stamp.time_ms += slot;
    entry
}

pub fn record(slot: u64, ballot: Ballot, text: &'static str) -> Record {
    Record { slot: Slot(slot), ballot, entry: dated(slot, text) }
}

pub fn accept(ballot: Ballot, start: u64, texts: &[&'static str], commit: u64, round: u64) -> Message {
    let entries = (start..).zip(texts).map(|(slot, text)| dated(slot, text)).collect();
    Message::Accept { ballot, start: Slot(start), entries, commit: Slot(commit), round, time: LogTime::default() }
}

pub fn accepted(ballot: Ballot, upto: u64, round: u64) -> Message {
    Message::Accepted { ballot, upto: Slot(upto), round, clock_ms: CLOCK_MS, applied: Slot(0) }
}

/// A promise in a single chunk.
pub fn promise(ballot: Ballot, commit: u64, from: u64, records: Vec<Record>) -> Message {
    let commit = Slot(commit);
    let from = Slot(from);
    Message::Promise { ballot, commit, log_start: Slot(1), from, records, next: None, clock_ms: CLOCK_MS }
}

/// Replica 1's log before its first start.
pub fn empty_log() -> MemoryLog {
    MemoryLog::default()
}

/// A log in which `configuration` was chosen and adopted.
pub fn log_after(configuration: &Configuration) -> MemoryLog {
    let mut log = empty_log();
    let configuration = Some(Box::new(configuration.clone()));
    log.write(&PersistBatch { id: PersistId(0), promised: None, records: Vec::new(), configuration, commit: None });
    log
}

impl SingleCore {
    /// Replica 1 of a cluster of `count`, with an empty log.
    pub fn new(count: u32) -> SingleCore {
        SingleCore::on(count, empty_log(), 0, |_| {})
    }

    /// Replica 1 of a cluster of `count`, with this log.
    pub fn on(count: u32, log: MemoryLog, applied: u64, adjust: impl FnOnce(&mut CoreSettings)) -> SingleCore {
        let now = Now { ticks: Ticks(10_000), clock_ms: CLOCK_MS };
        let id = ReplicaId(1);
        let mut settings = settings(id, disk_of(id), 42);
        adjust(&mut settings);
        let replica = start(settings, log, &founding(count), Slot(applied), now);
        SingleCore { replica, now, count, writing: None, after: Vec::new() }
    }

    /// Restarts the process, losing anything that is not durable.
    pub fn restart(self, applied: u64) -> SingleCore {
        SingleCore::on(self.count, self.replica.storage().clone(), applied, |_| {})
    }

    pub fn step(&mut self, input: Input) {
        self.replica.step(self.now, input).unwrap();
    }

    pub fn envelope(&self, from: u32, message: Message) -> Envelope {
        let configuration = self.replica.configuration();
        let cluster = configuration.cluster;
        let epoch = configuration.epoch;
        Envelope { cluster, epoch, from: ReplicaId(from), to: ReplicaId(1), message }
    }

    pub fn receive(&mut self, from: u32, message: Message) {
        let envelope = self.envelope(from, message);
        self.step(Input::Message(envelope));
    }

    pub fn pass(&mut self, ticks: u64) {
        self.now.ticks.0 += ticks;
        self.now.clock_ms += ticks;
        self.replica.tick(self.now).unwrap();
    }

    /// Drains the core's output. A batch is not durable until [`SingleCore::persist`].
    pub fn ready(&mut self) -> Ready {
        let ready = self.replica.ready().unwrap();
        if let Some(batch) = &ready.persist {
            assert!(self.writing.is_none(), "two batches in flight");
            self.writing = Some(batch.clone());
            self.after = ready.send_after_persist.clone();
        } else {
            assert!(ready.send_after_persist.is_empty());
        }
        ready
    }

    /// The messages that are ready to send, with their recipients.
    pub fn outgoing(&mut self) -> Vec<(u32, Message)> {
        self.ready().send_now.into_iter().map(|envelope| (envelope.to.0, envelope.message)).collect()
    }

    /// Persists the in-flight batch. Returns the messages that were waiting for it.
    pub fn persist(&mut self) -> Vec<(u32, Message)> {
        let batch = self.writing.take().expect("no batch in flight");
        self.replica.storage_mut().write(&batch);
        self.step(Input::Persisted(batch.id));
        self.after.drain(..).map(|envelope| (envelope.to.0, envelope.message)).collect()
    }

    /// Persists batches until none are left. Returns all messages.
    pub fn settle(&mut self) -> Vec<(u32, Message)> {
        let mut sent = self.outgoing();
        while self.writing.is_some() {
            sent.extend(self.persist());
            sent.extend(self.outgoing());
        }
        sent
    }

    pub fn role(&self) -> Role {
        self.replica.status().role
    }

    /// Fires the election timeout and grants the pre-votes. The ballot is not durable yet.
    pub fn campaign(&mut self) -> Ballot {
        self.pass(700);
        let nonce = self.outgoing().into_iter().find_map(|(_, message)| match message {
            Message::PreVote { nonce, .. } => Some(nonce),
            _ => None,
        });
        let nonce = nonce.expect("expected a pre-vote request");
        for peer in 2..=self.count / 2 + 1 {
            let promised = Ballot::ZERO;
            let commit = Slot(0);
            self.receive(peer, Message::PreVoteReply { nonce, granted: true, promised, commit });
        }
        assert_eq!(self.role(), Role::Candidate);
        self.replica.promised()
    }

    /// Elects the replica with empty promises from a minimal majority. The barrier is not durable yet.
    pub fn lead(&mut self) -> Ballot {
        let ballot = self.campaign();
        self.settle();
        let from = self.replica.status().commit.next();
        for peer in 2..=self.count / 2 + 1 {
            self.receive(peer, promise(ballot, from.previous().0, from.0, Vec::new()));
        }
        assert_eq!(self.role(), Role::Leader);
        ballot
    }

    /// Elects the replica and gets its barrier chosen.
    pub fn lead_with_barrier(&mut self) -> Ballot {
        let ballot = self.lead();
        self.settle();
        let last = self.replica.status().last;
        self.receive(2, accepted(ballot, last.0, 0));
        assert!(self.replica.status().barrier_chosen);
        self.settle();
        ballot
    }

    pub fn propose(&mut self, id: u64, text: &'static str) -> Reply {
        self.propose_after(id, text, 0)
    }

    /// Proposes a command whose log time must be at least `earliest_ms`.
    pub fn propose_after(&mut self, id: u64, text: &'static str, earliest_ms: u64) -> Reply {
        self.step(Input::Propose(Proposal {
            id: ProposalId(id),
            command: Bytes::from_static(text.as_bytes()),
            seed: 9,
            budget: None,
            earliest_ms,
        }));
        // This round's messages are dropped.
        self.ready().replies.pop().expect("expected an immediate reply")
    }

    pub fn read(&mut self, id: u64) {
        self.step(Input::Read(ReadId(id)));
    }

    pub fn persisted(&mut self, id: u64) {
        self.step(Input::Persisted(PersistId(id)));
    }
}
