//! The acceptor: the promise, the accepted records, and the run at the leader's ballot. The safety of the protocol
//! rests on this file. The other files only decide when it is used.

use std::collections::BTreeMap;

use d3b::{ReplicaId, Slot, mutant};

use crate::interface::{PersistBatch, Restored, Storage, StorageError};
use crate::message::Message;
use crate::types::{Ballot, Configuration, Entry, Epoch, Payload, PersistId, Record, Uncompared};

/// The fields of [`Message::Accept`].
#[derive(Debug)]
pub(crate) struct AcceptRequest {
    pub(crate) ballot: Ballot,
    /// The slot of the first entry.
    pub(crate) start: Slot,
    pub(crate) entries: Vec<Entry>,
    /// The leader's commit.
    pub(crate) commit: Slot,
    /// The leader's heartbeat round.
    pub(crate) round: u64,
}

/// A batch between [`crate::Ready`] and [`crate::Input::Persisted`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct PendingBatch {
    /// Not compared: two replicas that wrote the same in different batches are equal.
    id: Uncompared<PersistId>,
    /// The promise that becomes durable with this batch.
    promised: Ballot,
    /// Storage does not return these records yet.
    records: BTreeMap<Slot, Record>,
    /// The run when the batch began.
    run_ballot: Ballot,
    upto: Slot,
    /// The configuration that is adopted with this batch.
    configuration: Option<Configuration>,
}

/// What a durable batch contained.
#[derive(Debug)]
pub(crate) enum Persisted {
    /// Nothing: it was not the batch in progress.
    Nothing,
    /// A promise or records.
    Records,
    /// A configuration to adopt, among others.
    Adopted(Configuration),
}

/// An answer to Prepare that waits until the promise is durable.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct OwedPromise {
    to: ReplicaId,
    ballot: Ballot,
    from: Slot,
}

/// An answer to Accept that waits for the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum OwedAccepted {
    Nothing,
    /// For entries: it is sent when they are durable.
    Entries,
    /// For a heartbeat round: it is sent at once, because the leader waits to hear that it still leads.
    Round,
}

/// Answers, by when they may be sent.
pub(crate) struct Answers {
    /// Now: what they say is durable.
    pub(crate) now: Vec<(ReplicaId, Message)>,
    /// When the batch that was just begun is durable.
    pub(crate) after: Vec<(ReplicaId, Message)>,
}

/// What a replica adds to its answers, and the limit for their size.
pub(crate) struct ReplyHeader {
    pub(crate) id: ReplicaId,
    pub(crate) clock_ms: u64,
    pub(crate) applied: Slot,
    pub(crate) bytes_max: usize,
}

/// The state of one acceptor. `check` asserts how its fields depend on each other. Besides, every slot of `base..=last`
/// has a record, and the records up to `commit` are chosen.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Acceptor<S> {
    pub(crate) storage: S,
    /// The log base: the first slot that the log holds.
    base: Slot,
    /// Binding from the moment when a message raises it.
    promised: Ballot,
    /// The promise that survives a crash.
    promised_durable: Ballot,
    /// The last slot of the log, durable or not.
    last: Slot,
    /// The last slot that storage returns.
    last_durable: Slot,
    /// The ballot of the run: of the last Accept that was taken.
    run_ballot: Ballot,
    /// The end of the run: every slot up to here is accepted at `run_ballot`, or committed.
    upto: Slot,
    /// The end of the durable part of the run.
    upto_durable: Slot,
    /// The highest heartbeat round seen at `run_ballot`.
    round: u64,
    /// The highest commit that any leader has told. It says nothing about what this replica holds.
    leader_commit: Slot,
    /// The last slot that the leader assumed to be here when it sent its last Accept.
    accept_previous: Uncompared<Slot>,
    /// Every slot up to here is chosen, and its chosen value is durable here.
    commit: Slot,
    /// Accepted since the last batch began.
    unwritten: BTreeMap<Slot, Record>,
    /// The sum of their sizes.
    unwritten_bytes: usize,
    /// The batch in progress.
    writing: Option<PendingBatch>,
    persist_id: Uncompared<PersistId>,
    owed_promise: Option<OwedPromise>,
    owed_accepted: OwedAccepted,
    /// Configurations accepted at `run_ballot` and not adopted yet. The commit stops at the first one until it is
    /// adopted, because it governs the slots that follow.
    proposed: BTreeMap<Slot, Configuration>,
    /// The epoch of the adopted configuration. Entries with configurations up to this epoch have no effect.
    epoch: Epoch,
}

impl<S: Storage> Acceptor<S> {
    pub(crate) fn new(restored: &Restored, storage: S) -> Acceptor<S> {
        // The disk tells at which ballot each record was accepted, but not which records are chosen. Only the applied
        // slots are known to be chosen, so the next run begins there.
        let commit = restored.applied.max(restored.commit_durable);
        Acceptor {
            storage,
            base: restored.base.max(Slot(1)),
            promised: restored.promised,
            promised_durable: restored.promised,
            last: restored.last.max(commit),
            last_durable: restored.last.max(commit),
            run_ballot: Ballot::ZERO,
            upto: commit,
            upto_durable: commit,
            round: 0,
            leader_commit: commit,
            accept_previous: Uncompared(commit),
            commit,
            unwritten: BTreeMap::new(),
            unwritten_bytes: 0,
            writing: None,
            persist_id: Uncompared(PersistId(0)),
            owed_promise: None,
            owed_accepted: OwedAccepted::Nothing,
            proposed: BTreeMap::new(),
            epoch: restored.configuration.epoch,
        }
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.promised
    }

    pub(crate) fn promised_durable(&self) -> Ballot {
        self.promised_durable
    }

    /// Whether the promise is not durable yet, so that no other replica knows it.
    pub(crate) fn is_promising(&self) -> bool {
        self.promised_durable < self.promised
    }

    pub(crate) fn run_ballot(&self) -> Ballot {
        self.run_ballot
    }

    pub(crate) fn upto(&self) -> Slot {
        self.upto
    }

    pub(crate) fn upto_durable(&self) -> Slot {
        self.upto_durable
    }

    pub(crate) fn round(&self) -> u64 {
        self.round
    }

    pub(crate) fn commit(&self) -> Slot {
        self.commit
    }

    /// The highest commit that a leader has told.
    pub(crate) fn leader_commit(&self) -> Slot {
        self.leader_commit
    }

    /// The last slot that this replica should hold, by what its leader told it.
    pub(crate) fn expected_upto(&self) -> Slot {
        self.leader_commit.max(self.accept_previous.0)
    }

    pub(crate) fn last(&self) -> Slot {
        self.last
    }

    pub(crate) fn base(&self) -> Slot {
        self.base
    }

    pub(crate) fn outstanding(&self) -> Option<PersistId> {
        self.writing.as_ref().map(|writing| writing.id.0)
    }

    /// The last slot that may be applied. Every slot up to it is chosen, and durable here at the ballot of the leader
    /// that said so.
    pub(crate) fn applicable(&self) -> Slot {
        if mutant!(ApplyBeyondDurableUpto) {
            return self.commit.max(self.leader_commit.min(self.last_durable));
        }
        // A configuration counts as applied when it is adopted. After a crash before that, it is adopted then.
        self.adoptable().map_or(self.commit, |configuration| self.commit.min(configuration.slot.previous()))
    }

    /// Notes that the log is cut below this slot.
    pub(crate) fn cut(&mut self, base: Slot) {
        self.base = self.base.max(base.min(self.commit));
    }

    // Configurations.

    /// Whether a configuration is accepted and not adopted yet.
    pub(crate) fn is_changing(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// The configuration that is chosen and not adopted yet. Until it is adopted this replica must not campaign: it
    /// would ask the members of the old configuration about slots that the new one governs.
    pub(crate) fn adoptable(&self) -> Option<&Configuration> {
        let unchosen = mutant!(ConfigurationAdoptedUnchosen);
        let first = self.proposed.first_key_value();
        first.filter(|(slot, _)| unchosen || **slot <= self.commit).map(|(_, configuration)| configuration)
    }

    // Phase one.

    /// Promises a ballot that is not below the current promise. It is binding at once, long before it is durable.
    pub(crate) fn promise(&mut self, ballot: Ballot) {
        assert!(ballot >= self.promised, "a promise never falls");
        self.promised = ballot;
        if self.owed_promise.as_ref().is_some_and(|owed| owed.ballot < ballot) {
            self.owed_promise = None;
        }
    }

    /// Notes that a Prepare or PromiseMore for the promised ballot must be answered. Once Accepts of that ballot have
    /// come, its phase one is over, and a late request needs no answer.
    pub(crate) fn owe_promise(&mut self, to: ReplicaId, ballot: Ballot, from: Slot) {
        if self.run_ballot != ballot {
            self.owed_promise = Some(OwedPromise { to, ballot, from });
        }
    }

    // Phase two.

    /// Whether Accepts of this ballot are refused for good.
    pub(crate) fn refuses(&self, ballot: Ballot) -> bool {
        ballot < self.promised && !mutant!(NoPromiseCheck)
    }

    /// Begins the run of a ballot at the commit, unless that run exists.
    pub(crate) fn begin_run(&mut self, ballot: Ballot) {
        if self.run_ballot == ballot {
            return;
        }
        self.promise(ballot.max(self.promised));
        self.run_ballot = ballot;
        self.upto = self.commit;
        self.upto_durable = self.commit;
        let commit = self.commit;
        self.proposed.retain(|slot, _| *slot <= commit);
        self.round = 0;
        self.owed_accepted = OwedAccepted::Nothing;
        self.owed_promise = None;
        self.check();
    }

    /// Takes an Accept that is not refused. If `unwritten_bytes_max` bytes wait for the disk, the rest of the entries
    /// is dropped as if it had been lost. No correct leader has that much in flight; another one would fill the memory.
    ///
    /// # Errors
    /// There is a gap between the run and the entries. The error is the slot that is needed next.
    pub(crate) fn accept(&mut self, request: AcceptRequest, unwritten_bytes_max: usize) -> Result<(), Slot> {
        self.begin_run(request.ballot);
        let new_round = request.round > self.round;
        self.round = self.round.max(request.round);
        let hole = request.start > self.upto.next();
        self.accept_previous = Uncompared(request.start.previous());
        if !hole {
            if new_round {
                self.owed_accepted = OwedAccepted::Round;
            } else if !request.entries.is_empty() && self.owed_accepted == OwedAccepted::Nothing {
                self.owed_accepted = OwedAccepted::Entries;
            }
            for (slot, entry) in (request.start.0..).map(Slot).zip(request.entries) {
                // Up to the end of the run the entry is here already: a ballot has one value per slot.
                if slot > self.upto {
                    if self.unwritten_bytes >= unwritten_bytes_max {
                        break;
                    }
                    self.append(entry);
                }
            }
        }
        self.learn_commit(request.commit);
        if hole { Err(self.upto.next()) } else { Ok(()) }
    }

    /// Accepts an entry in the slot after the run.
    pub(crate) fn append(&mut self, entry: Entry) -> Slot {
        let slot = self.upto.next();
        self.unwritten_bytes += entry.size();
        if let Payload::Configuration(configuration) = &entry.payload
            && configuration.epoch > self.epoch
        {
            self.proposed.insert(slot, Configuration { slot, ..(**configuration).clone() });
        }
        if let Some(replaced) = self.unwritten.insert(slot, Record { slot, ballot: self.run_ballot, entry }) {
            self.unwritten_bytes -= replaced.entry.size();
        }
        self.upto = slot;
        self.last = self.last.max(slot);
        slot
    }

    /// A leader of `run_ballot`, or an earlier one, says that every slot up to `commit` is chosen. Only the records of
    /// the run are known to be the chosen ones.
    pub(crate) fn learn_commit(&mut self, commit: Slot) {
        self.leader_commit = self.leader_commit.max(commit);
        let held = if mutant!(LeaderCommitUnchecked) { self.last } else { self.upto_durable };
        let governed = self.proposed.first_key_value().map_or(Slot(u64::MAX), |(slot, _)| *slot);
        self.commit = self.commit.max(self.leader_commit.min(held).min(governed));
        if mutant!(LeaderCommitUnchecked) {
            self.upto = self.upto.max(self.commit);
            self.upto_durable = self.upto_durable.max(self.commit);
        }
        self.check();
    }

    /// Asserts the invariants. They hold whatever other replicas send, and whatever the disk had at the start.
    fn check(&self) {
        if mutant!(any PAXOS) {
            return;
        }
        let Acceptor { promised, promised_durable, run_ballot, commit, upto_durable, upto, last, .. } = *self;
        assert!(promised_durable <= promised && run_ballot <= promised, "no ballot is above the promise");
        assert!(commit <= upto_durable, "what counts as chosen here is durable here, at the ballot of the run");
        assert!(upto_durable <= upto && upto <= last, "the run is a part of the log");
        debug_assert!(commit <= self.leader_commit, "only a leader finds out what is chosen");
        debug_assert!(self.last_durable <= last, "storage has no slot that the log does not have");
        debug_assert!(
            self.proposed.keys().all(|slot| (commit..=upto).contains(slot)),
            "the commit stops at a configuration until it is adopted"
        );
    }

    // The disk.

    /// Begins the next batch. `None` if there is nothing to write, or a batch is in progress.
    pub(crate) fn begin_batch(&mut self) -> Option<PersistBatch> {
        let risen = self.promised > self.promised_durable;
        let configuration = self.adoptable().cloned();
        if self.writing.is_some() || (!risen && self.unwritten.is_empty() && configuration.is_none()) {
            return None;
        }
        self.persist_id.0.0 += 1;
        let records = std::mem::take(&mut self.unwritten);
        debug_assert_eq!(self.unwritten_bytes, records.values().map(|record| record.entry.size()).sum::<usize>());
        debug_assert!(
            mutant!(any PAXOS)
                || (records.values().filter(|record| self.commit < record.slot && record.slot <= self.upto))
                    .all(|record| record.ballot == self.run_ballot),
            "the records of a run have its ballot"
        );
        self.unwritten_bytes = 0;
        let batch = PersistBatch {
            id: self.persist_id.0,
            promised: risen.then_some(self.promised),
            records: records.values().cloned().collect(),
            configuration: configuration.clone(),
        };
        let Acceptor { promised, run_ballot, upto, .. } = *self;
        self.writing = Some(PendingBatch { id: self.persist_id, promised, records, run_ballot, upto, configuration });
        Some(batch)
    }

    /// Handles that a batch is durable.
    pub(crate) fn persisted(&mut self, id: PersistId) -> Persisted {
        if self.outstanding() != Some(id) {
            return Persisted::Nothing;
        }
        let Some(writing) = self.writing.take() else { return Persisted::Nothing };
        self.promised_durable = self.promised_durable.max(writing.promised);
        if let Some((slot, _)) = writing.records.last_key_value() {
            self.last_durable = self.last_durable.max(*slot);
        }
        if writing.run_ballot == self.run_ballot {
            self.upto_durable = self.upto_durable.max(writing.upto);
        }
        if let Some(configuration) = &writing.configuration {
            self.epoch = configuration.epoch;
            // Rival proposals of the same epoch, which another leader left in later slots, have no effect any more.
            self.proposed.retain(|_, other| other.epoch > configuration.epoch);
        }
        self.learn_commit(self.leader_commit);
        writing.configuration.map_or(Persisted::Records, Persisted::Adopted)
    }

    /// The answers that are due. `began` says whether [`Acceptor::begin_batch`] has just begun a batch.
    pub(crate) fn answers(&mut self, began: bool, header: &ReplyHeader) -> Result<Answers, StorageError> {
        let mut answers = Answers { now: Vec::new(), after: Vec::new() };
        if let Some(owed) = self.owed_promise.take() {
            if owed.ballot <= self.promised_durable {
                answers.now.push((owed.to, self.promise_chunk(&owed, header)?));
            } else if began {
                answers.after.push((owed.to, self.promise_chunk(&owed, header)?));
            } else {
                self.owed_promise = Some(owed);
            }
        }
        self.answer_accept(began, header, &mut answers);
        Ok(answers)
    }

    fn answer_accept(&mut self, began: bool, header: &ReplyHeader, answers: &mut Answers) {
        let to = self.run_ballot.replica;
        if to == header.id || self.run_ballot == Ballot::ZERO {
            return;
        }
        // A batch that extends the durable part of the run is always reported.
        let news = |writing: &PendingBatch| writing.run_ballot == self.run_ballot && writing.upto > self.upto_durable;
        let pending = self.promised_durable < self.run_ballot;
        if began && (self.writing.as_ref().is_some_and(news) || pending) {
            answers.after.push((to, self.accepted(self.upto, header)));
        }
        if pending {
            if began {
                self.owed_accepted = OwedAccepted::Nothing;
            }
            return;
        }
        let caught_up = self.upto == self.upto_durable;
        let upto = if mutant!(AckBeforeDurable) { self.upto } else { self.upto_durable };
        match self.owed_accepted {
            OwedAccepted::Nothing => return,
            OwedAccepted::Entries if caught_up => answers.now.push((to, self.accepted(upto, header))),
            OwedAccepted::Entries => {}
            OwedAccepted::Round => answers.now.push((to, self.accepted(upto, header))),
        }
        self.owed_accepted = OwedAccepted::Nothing;
    }

    fn accepted(&self, upto: Slot, header: &ReplyHeader) -> Message {
        let clock_ms = header.clock_ms;
        let applied = header.applied;
        Message::Accepted { ballot: self.run_ballot, upto, round: self.round, clock_ms, applied }
    }

    fn promise_chunk(&self, owed: &OwedPromise, header: &ReplyHeader) -> Result<Message, StorageError> {
        let from = owed.from.max(self.base);
        let records = self.read(from, self.last, header.bytes_max)?;
        let next = records.last().map(|record| record.slot.next()).filter(|next| *next <= self.last);
        Ok(Message::Promise {
            ballot: owed.ballot,
            commit: self.commit,
            log_start: self.base,
            from,
            records,
            next,
            clock_ms: header.clock_ms,
        })
    }

    // Reading.

    fn pending(&self, slot: Slot) -> Option<&Record> {
        let writing = || self.writing.as_ref().and_then(|writing| writing.records.get(&slot));
        self.unwritten.get(&slot).or_else(writing)
    }

    /// The current records of `from..=upto`, durable or not: as many as fit into `bytes_max`, but at least one.
    pub(crate) fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError> {
        let upto = upto.min(self.last);
        let mut records: Vec<Record> = Vec::new();
        let mut durable = Vec::new().into_iter().peekable();
        let mut bytes = 0;
        let mut slot = from;
        let mut asked = false;
        while slot <= upto {
            let record = match self.pending(slot) {
                Some(record) => record.clone(),
                None => {
                    if !asked {
                        asked = true;
                        durable =
                            self.storage.read(slot, upto, bytes_max.saturating_sub(bytes))?.into_iter().peekable();
                    }
                    while durable.next_if(|record: &Record| record.slot < slot).is_some() {}
                    match durable.next_if(|record| record.slot == slot) {
                        Some(record) => record,
                        None if records.is_empty() => return Err(missing(slot)),
                        None => break,
                    }
                }
            };
            bytes += record.entry.size();
            if !records.is_empty() && bytes > bytes_max {
                break;
            }
            records.push(record);
            slot = slot.next();
        }
        Ok(records)
    }

    /// The record of a slot. `None` outside the log.
    pub(crate) fn record(&self, slot: Slot) -> Result<Option<Record>, StorageError> {
        if slot < self.base || slot > self.last {
            return Ok(None);
        }
        Ok(self.read(slot, slot, 0)?.into_iter().next())
    }
}

fn missing(slot: Slot) -> StorageError {
    StorageError { message: format!("the log has no record for slot {slot}, which it was said to hold") }
}
