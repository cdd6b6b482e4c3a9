//! Forges messages that no correct replica would send, with extreme numbers, out-of-order records or wrong addresses.
//! Also replays and mutates real messages.

use bytes::Bytes;
use d3b::{Client, ClusterId, DatabaseId, DatabaseName, Digest, DiskId, IdempotencyKey, ReplicaId, Slot, Ticket};
use d3b_driver::{ForwardResult, HeldLock, LockGrant, LockOwner, LockResult, LockUpdate, Need, PeerMessage};
use d3b_paxos::formation::Hello;
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::starts::{OwnStarts, StartId, StartMessage};
use d3b_paxos::types::{Ballot, Configuration, Entry, Epoch, LogTime, Member, Payload, ReadId, Record, Stamp};
use d3b_sim::paxos::CLOCK_MS;
use d3b_tests::rng::Random;

/// Maximum number of real messages kept for replay and mutation.
const RECORDED_MAX: usize = 512;

/// A real message with its sender and receiver.
#[derive(Debug, Clone)]
pub struct Sent {
    pub from: ReplicaId,
    pub to: ReplicaId,
    pub message: PeerMessage,
}

pub struct Forge {
    random: Random,
    recorded: Vec<Sent>,
    /// The cluster's configuration, used to generate plausible addresses.
    configuration: Configuration,
    /// A round and slot close to the current ones, used to generate plausible lies.
    pub near: (u64, u64),
}

impl Forge {
    pub fn new(seed: u64, configuration: Configuration) -> Forge {
        Forge { random: Random::new(seed), recorded: Vec::new(), configuration, near: (1, 1) }
    }

    /// Records a real message.
    pub fn record(&mut self, sent: Sent) {
        if self.recorded.len() < RECORDED_MAX {
            self.recorded.push(sent);
        } else {
            let index = self.index(RECORDED_MAX);
            self.recorded[index] = sent;
        }
    }

    /// Whether the replica has sent a message that matches `kind`.
    pub fn has_sent(&self, id: ReplicaId, kind: impl Fn(&PeerMessage) -> bool) -> bool {
        self.recorded.iter().any(|sent| sent.from == id && kind(&sent.message))
    }

    /// Clears the recorded messages.
    pub fn forget(&mut self) {
        self.recorded = Vec::new();
    }

    fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.random.below(length as u64)).expect("index fits in usize")
    }

    /// Returns a recorded message, unchanged.
    pub fn replay(&mut self) -> Option<Sent> {
        if self.recorded.is_empty() {
            return None;
        }
        let index = self.index(self.recorded.len());
        Some(self.recorded[index].clone())
    }

    /// Returns a recorded message with a few bytes changed, if it still decodes.
    pub fn mutated(&mut self) -> Option<PeerMessage> {
        let mut bytes = postcard::to_vec(&self.replay()?.message).expect("failed to serialize");
        for _ in 0..self.random.between(1, 4) {
            let index = self.index(bytes.len());
            bytes[index] = match self.random.below(4) {
                0 => 0,
                1 => 0xff,
                _ => self.random.word().to_le_bytes()[0],
            };
        }
        postcard::from_bytes(&bytes).ok()
    }

    /// Returns an invalid message, with a wrong cluster, sender or receiver, or an out-of-range number. It must have no
    /// effect.
    pub fn nonsense(&mut self, from: ReplicaId, to: ReplicaId) -> PeerMessage {
        let mut envelope = self.envelope(from, to);
        match self.random.below(6) {
            0 => envelope.cluster = ClusterId([0xbb; 16]),
            // Claims that the receiver is superseded by its own configuration.
            1 => envelope.message = Message::Superseded { configuration: Box::new(self.configuration.clone()) },
            2 => envelope.from = ReplicaId(self.random.between(10, 20).try_into().expect("value out of range")),
            3 => envelope.to = ReplicaId(self.random.between(10, 20).try_into().expect("value out of range")),
            4 => envelope.from = to,
            _ => {
                let ballot = Ballot { round: self.beyond(), replica: from };
                envelope.message = match self.random.below(4) {
                    0 => Message::Prepare { ballot, from: Slot(1) },
                    1 => Message::Nack { ballot, promised: ballot, want: Slot(1), round: 0 },
                    2 => Message::Accept {
                        ballot,
                        start: Slot(1),
                        entries: vec![self.entry()],
                        commit: Slot(1),
                        round: 0,
                        time: LogTime::default(),
                    },
                    _ => Message::PreVoteReply { nonce: 0, granted: true, promised: ballot, commit: Slot(0) },
                };
            }
        }
        PeerMessage::Paxos(envelope)
    }

    fn beyond(&mut self) -> u64 {
        *self.random.pick(&[Ballot::ROUND_MAX + 1, 1 << 62, u64::MAX - 1, u64::MAX])
    }

    /// Returns an arbitrary message.
    pub fn lie(&mut self, from: ReplicaId, to: ReplicaId) -> PeerMessage {
        match self.random.below(24) {
            0..12 => PeerMessage::Paxos(self.envelope(from, to)),
            12 => PeerMessage::Formation(self.hello(from)),
            13 => PeerMessage::Forward {
                ticket: Ticket(self.number()),
                command: self.bytes(),
                need: if self.random.percent(50) {
                    Need::Write
                } else {
                    Need::Blob { here: self.number(), elsewhere: self.number() }
                },
                hold_ms: self.random.percent(50).then(|| self.number()),
            },
            14 => PeerMessage::ForwardReply { ticket: Ticket(self.number()), result: self.forward_result() },
            15 => PeerMessage::BlobOffer(d3b::BlobReference { digest: self.digest(), size: self.number() }),
            16 => PeerMessage::BlobHeld { digest: self.digest() },
            17 => PeerMessage::BlobFetchFailed { digest: self.digest(), reason: "x".repeat(self.index(1_000)) },
            18 => {
                let count = self.index(600);
                let fingerprints = (0..count).map(|_| (self.database(), self.slot(), [7; 16])).collect();
                PeerMessage::Gossip { applied: self.slot(), fingerprints }
            }
            19 => self.start(from),
            20 => PeerMessage::LockRequest {
                ticket: Ticket(self.number()),
                owner: self.lock_owner(),
                timeout_ms: self.number(),
            },
            21 => {
                let grant = LockGrant { base: self.slot(), ballot: self.ballot(from), has_waited: false };
                let lock = HeldLock { owner: self.lock_owner(), host: from, ticket: Ticket(self.number()), grant };
                let result = *self.random.pick(&[LockResult::Granted(grant), LockResult::Busy, LockResult::Returned]);
                match self.random.below(4) {
                    0 => PeerMessage::LocksHandedOver(vec![lock]),
                    1 => PeerMessage::HandedOverLockEnded(lock),
                    _ => PeerMessage::LockReply { ticket: Ticket(self.number()), result },
                }
            }
            22 => {
                PeerMessage::LockUpdate(self.lock_owner(), *self.random.pick(&[LockUpdate::Renew, LockUpdate::Release]))
            }
            _ => PeerMessage::BlobFetching { digest: self.digest() },
        }
    }

    fn lock_owner(&mut self) -> LockOwner {
        let db = DatabaseName::new(format!("db{}", self.index(3))).expect("invalid database name");
        let key = IdempotencyKey::new(self.number().to_string()).expect("invalid idempotency key");
        let client = Client::Address([10, 0, 0, self.index(200).to_le_bytes()[0]].into());
        LockOwner { db, key, client, predicate: (self.index(4) as u64).checked_sub(1) }
    }

    /// Forges a start message. Replicas are trusted about their own starts, so it names a different disk.
    fn start(&mut self, from: ReplicaId) -> PeerMessage {
        let disk = self.configuration.members.get(&from).map_or(DiskId([0xdd; 16]), |member| member.disk);
        let start = StartId(self.number());
        PeerMessage::start(match self.random.below(3) {
            0 => {
                let mut starts = OwnStarts::default();
                (0..self.index(2_000)).for_each(|id| starts.begin(StartId(id as u64)));
                StartMessage::Started { disk: DiskId([0xdd; 16]), starts, epoch: Epoch(self.number()) }
            }
            1 => StartMessage::Recorded { disk, start, held: self.slot() },
            _ => StartMessage::RolledBack { start },
        })
    }

    fn forward_result(&mut self) -> ForwardResult {
        match self.random.below(4) {
            0 => ForwardResult::Proposed { slot: self.slot() },
            1 => ForwardResult::NotLeader,
            2 => ForwardResult::Locked,
            _ => ForwardResult::Overloaded,
        }
    }

    fn envelope(&mut self, from: ReplicaId, to: ReplicaId) -> Envelope {
        let Configuration { cluster, epoch, .. } = self.configuration;
        let mut envelope = Envelope { cluster, epoch, from, to, message: self.message(from) };
        if self.random.percent(10) {
            envelope.cluster = ClusterId([self.random.word().to_le_bytes()[0]; 16]);
        }
        if self.random.percent(10) {
            // An old epoch, or one too far ahead. Those in between are plausible, and members are trusted about them.
            envelope.epoch = Epoch(self.number().saturating_add(Epoch::LEAP_MAX + 1));
        }
        if self.random.percent(5) {
            envelope.from = self.id();
        }
        if self.random.percent(5) {
            envelope.to = self.id();
        }
        envelope
    }

    fn message(&mut self, from: ReplicaId) -> Message {
        let ballot = self.ballot(from);
        match self.random.below(13) {
            0 => Message::PreVote { round: self.round(), commit: self.slot(), nonce: self.number() },
            1 => {
                let granted = self.random.percent(50);
                let promised = self.ballot(from);
                Message::PreVoteReply { nonce: self.number(), granted, promised, commit: self.slot() }
            }
            2 => Message::Prepare { ballot, from: self.slot() },
            3 => {
                let start = self.slot();
                let records = self.records(start);
                let next = self.random.percent(50).then(|| self.slot());
                let commit = self.slot();
                let log_start = self.slot();
                let clock_ms = self.number();
                Message::Promise { ballot, commit, log_start, from: start, records, next, clock_ms }
            }
            4 => Message::PromiseMore { ballot, from: self.slot() },
            5 | 6 => {
                let count = self.count();
                let entries = (0..count).map(|_| self.entry()).collect();
                let start = self.slot();
                let commit = self.slot();
                let round = self.number();
                let time = LogTime { reached_ms: self.number(), clock_ms: CLOCK_MS };
                Message::Accept { ballot, start, entries, commit, round, time }
            }
            7 => {
                let upto = self.slot();
                let applied = self.slot();
                Message::Accepted { ballot, upto, round: self.number(), clock_ms: self.number(), applied }
            }
            8 => Message::Nack { ballot, promised: self.ballot(from), want: self.slot(), round: self.number() },
            9 => {
                let ballot = self.random.percent(50).then_some(ballot);
                Message::ReadIndex { read: ReadId(self.number()), ballot }
            }
            10 => {
                let index = self.random.percent(50).then(|| self.slot());
                Message::ReadIndexReply { ballot, read: ReadId(self.number()), index }
            }
            11 => Message::Receiving { ballot },
            _ => Message::TimeoutNow { ballot },
        }
    }

    // Field generators.

    /// Returns a boundary, near-boundary or ordinary value.
    fn number(&mut self) -> u64 {
        match self.random.below(12) {
            0 => 0,
            1 => 1,
            2 => self.random.below(10),
            3 => u64::from(u32::MAX),
            4 => Ballot::ROUND_MAX - 1,
            5 => Ballot::ROUND_MAX,
            6 => Ballot::ROUND_MAX + 1,
            7 => i64::MAX as u64,
            8 => u64::MAX - 1,
            9 => u64::MAX,
            10 => CLOCK_MS,
            _ => self.random.word(),
        }
    }

    fn round(&mut self) -> u64 {
        if self.random.percent(70) { self.near.0 + self.random.below(3) } else { self.number() }
    }

    fn slot(&mut self) -> Slot {
        match self.random.below(10) {
            0..7 => Slot((self.near.1 + self.random.below(6)).saturating_sub(3)),
            _ => Slot(self.number()),
        }
    }

    fn id(&mut self) -> ReplicaId {
        ReplicaId(*self.random.pick(&[0, 1, 2, 3, 4, 9, u32::MAX]))
    }

    fn ballot(&mut self, from: ReplicaId) -> Ballot {
        let replica = if self.random.percent(80) { from } else { self.id() };
        Ballot { round: self.round(), replica }
    }

    fn count(&mut self) -> usize {
        match self.random.below(20) {
            0 => self.index(2_000),
            1..8 => 0,
            _ => self.index(5),
        }
    }

    fn bytes(&mut self) -> Bytes {
        let length = match self.random.below(30) {
            0 => self.index(200_000),
            1..4 => 0,
            _ => self.index(100),
        };
        Bytes::from(vec![0xaa; length])
    }

    fn entry(&mut self) -> Entry {
        let time_ms = if self.random.percent(60) { CLOCK_MS } else { self.number() };
        let stamp = Stamp { time_ms, seed: self.random.word(), execution: 1, budget: None };
        let payload = if self.random.percent(30) { Payload::Noop } else { Payload::Command(self.bytes()) };
        Entry { stamp, payload }
    }

    /// Usually in order; sometimes with gaps or duplicates, or reversed.
    fn records(&mut self, start: Slot) -> Vec<Record> {
        let count = self.count();
        let mut records = Vec::new();
        for index in 0..count as u64 {
            let ballot = self.ballot(ReplicaId(1));
            records.push(Record { slot: Slot(start.0.wrapping_add(index)), ballot, entry: self.entry() });
        }
        if self.random.percent(20) {
            records.reverse();
        }
        if self.random.percent(20) && !records.is_empty() {
            let index = self.index(records.len());
            records[index].slot = self.slot();
        }
        records
    }

    fn digest(&mut self) -> Digest {
        Digest::of(&self.random.below(50).to_le_bytes())
    }

    fn database(&mut self) -> DatabaseId {
        let name = DatabaseName::new(format!("db{}", self.random.below(1_000))).expect("expected a name");
        DatabaseId::derive(&name, "")
    }

    /// Forges a hello with the sender's real disk ID, which peers trust, and an invalid configuration: empty, without
    /// the sender, or too large.
    fn hello(&mut self, from: ReplicaId) -> Hello {
        let disk = self.configuration.members.get(&from).map_or(DiskId([0xdd; 16]), |member| member.disk);
        let ids = match self.random.below(4) {
            0 => return Hello { disk, formed: None },
            1 => 1..1,
            2 => 5..8,
            _ => 1..1_000,
        };
        let member = |id: u32| (ReplicaId(id), Member::voter(DiskId([0xdd; 16]), "nowhere:1".to_owned()));
        let formed = Configuration::founding(ClusterId([0xcc; 16]), ids.map(member).collect());
        Hello { disk, formed: Some(Configuration { epoch: Epoch(self.number()), ..formed }) }
    }
}
