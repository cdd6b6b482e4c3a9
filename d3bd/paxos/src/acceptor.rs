//! The acceptor: tracks the promise, the accepted records and the run at the leader's ballot. The protocol's safety
//! depends on this module; the other modules only decide when to call it.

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
    /// The leader's commit index.
    pub(crate) commit: Slot,
    /// The leader's heartbeat round.
    pub(crate) round: u64,
}

/// A batch that was returned in [`crate::Ready`] and awaits [`crate::Input::Persisted`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct PendingBatch {
    /// Excluded from comparisons, so that replicas that wrote the same data in different batches are equal.
    id: Uncompared<PersistId>,
    /// The promise that becomes durable with this batch.
    promised: Ballot,
    /// Kept in memory because storage cannot return them yet.
    records: BTreeMap<Slot, Record>,
    /// The run's ballot when the batch was started.
    run_ballot: Ballot,
    upto: Slot,
    /// The configuration that is adopted with this batch.
    configuration: Option<Configuration>,
}

/// The contents of a batch that became durable.
#[derive(Debug)]
pub(crate) enum Persisted {
    /// The ID does not match the batch in progress.
    Nothing,
    /// The batch persisted a promise or records.
    Records,
    /// A configuration to adopt, and possibly a promise or records.
    Adopted(Configuration),
}

/// A response to Prepare that is deferred until the promise is durable.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct PendingPromise {
    to: ReplicaId,
    ballot: Ballot,
    from: Slot,
}

/// A pending response to Accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum PendingAccepted {
    Nothing,
    /// Acknowledges entries. Sent once they are durable.
    Entries,
    /// Acknowledges a heartbeat round. Sent immediately, because the leader is waiting to confirm its leadership.
    Round,
}

/// Responses, grouped by when they may be sent.
pub(crate) struct Responses {
    /// May be sent immediately: they report only durable state.
    pub(crate) now: Vec<(ReplicaId, Message)>,
    /// May be sent once the batch that was just started is durable.
    pub(crate) after: Vec<(ReplicaId, Message)>,
}

/// Replica state to include in responses, and the response size limit.
pub(crate) struct ReplyHeader {
    pub(crate) id: ReplicaId,
    pub(crate) clock_ms: u64,
    pub(crate) applied: Slot,
    pub(crate) bytes_max: usize,
}

/// Acceptor state. `check` asserts the invariants between fields. In addition, every slot in `base..=last` has a
/// record, and records up to `commit` are chosen.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Acceptor<S> {
    pub(crate) storage: S,
    /// The first slot in the log.
    base: Slot,
    /// Binding as soon as a message raises it, even before it is durable.
    promised: Ballot,
    /// The promise that survives a crash.
    promised_durable: Ballot,
    /// The last slot in the log, durable or not.
    last: Slot,
    /// The last slot that can be read from storage.
    last_durable: Slot,
    /// The ballot of the most recent accepted Accept message.
    run_ballot: Ballot,
    /// The end of the run: every slot up to here is accepted at `run_ballot`, or committed.
    upto: Slot,
    /// The end of the durable part of the run.
    upto_durable: Slot,
    /// The highest heartbeat round seen at `run_ballot`.
    round: u64,
    /// The highest commit index announced by any leader. This replica may not have those entries.
    leader_commit: Slot,
    /// The slot just before the `start` of the last Accept, which the leader assumed this replica to have.
    accept_previous: Uncompared<Slot>,
    /// Every slot up to this one is chosen, and its chosen value is durable locally.
    commit: Slot,
    /// Records accepted since the last batch was started.
    unwritten: BTreeMap<Slot, Record>,
    /// The total size of `unwritten`.
    unwritten_bytes: usize,
    /// The total size of the batches since the last one that had a commit index.
    bytes_since_commit: Uncompared<usize>,
    /// The batch in progress.
    writing: Option<PendingBatch>,
    persist_id: Uncompared<PersistId>,
    pending_promise: Option<PendingPromise>,
    pending_accepted: PendingAccepted,
    /// Configurations accepted at `run_ballot` but not yet adopted. The commit index stops at the first one until it is
    /// adopted, because it governs the following slots.
    proposed: BTreeMap<Slot, Configuration>,
    /// The epoch of the adopted configuration. Configuration entries at or below this epoch have no effect.
    epoch: Epoch,
}

impl<S: Storage> Acceptor<S> {
    pub(crate) fn new(restored: &Restored, storage: S) -> Acceptor<S> {
        // The log stores the ballot of each record, but not whether the record is chosen. The next run starts after
        // the slots that are known to be.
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
            bytes_since_commit: Uncompared(0),
            writing: None,
            persist_id: Uncompared(PersistId(0)),
            pending_promise: None,
            pending_accepted: PendingAccepted::Nothing,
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

    /// Returns whether the promise is not yet durable, and therefore unknown to other replicas.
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

    /// The highest commit index announced by any leader.
    pub(crate) fn leader_commit(&self) -> Slot {
        self.leader_commit
    }

    /// The last slot that this replica should have, according to its leader.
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

    /// The last slot that may be applied. Every slot up to it is chosen, and is durable locally at the ballot of the
    /// leader that announced the commit.
    pub(crate) fn applicable(&self) -> Slot {
        if mutant!(ApplyBeyondDurableUpto) {
            return self.commit.max(self.leader_commit.min(self.last_durable));
        }
        // A configuration entry is considered applied once it is adopted. If the replica crashes first, it adopts the
        // configuration after the restart.
        self.adoptable().map_or(self.commit, |configuration| self.commit.min(configuration.slot.previous()))
    }

    /// Records that the log was compacted below `base`.
    pub(crate) fn compact(&mut self, base: Slot) {
        self.base = self.base.max(base.min(self.commit));
    }

    // Configurations.

    /// Returns whether a configuration is accepted but not yet adopted.
    pub(crate) fn is_changing(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// Returns the configuration that is chosen but not yet adopted. The replica must not campaign until it has adopted
    /// it: it would query the old members about slots that the new configuration governs.
    pub(crate) fn adoptable(&self) -> Option<&Configuration> {
        let unchosen = mutant!(ConfigurationAdoptedUnchosen);
        let first = self.proposed.first_key_value();
        first.filter(|(slot, _)| unchosen || **slot <= self.commit).map(|(_, configuration)| configuration)
    }

    // Phase 1.

    /// Promises `ballot`, which must not be lower than the current promise. The promise is binding immediately, before
    /// it is durable.
    pub(crate) fn promise(&mut self, ballot: Ballot) {
        assert!(ballot >= self.promised, "the promised ballot must not decrease");
        self.promised = ballot;
        if self.pending_promise.as_ref().is_some_and(|request| request.ballot < ballot) {
            self.pending_promise = None;
        }
    }

    /// Queues a response to a Prepare or PromiseMore for the promised ballot. Once an Accept for that ballot has
    /// arrived, phase 1 is over and late requests are ignored.
    pub(crate) fn queue_promise(&mut self, to: ReplicaId, ballot: Ballot, from: Slot) {
        if self.run_ballot != ballot {
            self.pending_promise = Some(PendingPromise { to, ballot, from });
        }
    }

    // Phase 2.

    /// Returns whether Accepts at `ballot` are permanently rejected.
    pub(crate) fn rejects(&self, ballot: Ballot) -> bool {
        ballot < self.promised && !mutant!(NoPromiseCheck)
    }

    /// Starts a run for `ballot` at the commit index, unless it is already the current run.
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
        self.pending_accepted = PendingAccepted::Nothing;
        self.pending_promise = None;
        self.check();
    }

    /// Processes an Accept whose ballot is not rejected. Once `unwritten_bytes_max` bytes are waiting for the disk, the
    /// remaining entries are dropped as if they were lost. A correct leader never has that much in flight; the limit
    /// stops a faulty one from exhausting memory.
    ///
    /// Returns false if there is a gap between the last contiguously accepted slot and the entries.
    #[must_use]
    pub(crate) fn accept(&mut self, request: AcceptRequest, unwritten_bytes_max: usize) -> bool {
        self.begin_run(request.ballot);
        let new_round = request.round > self.round;
        self.round = self.round.max(request.round);
        let has_gap = request.start > self.upto.next();
        self.accept_previous = Uncompared(request.start.previous());
        if !has_gap {
            if new_round {
                self.pending_accepted = PendingAccepted::Round;
            } else if !request.entries.is_empty() && self.pending_accepted == PendingAccepted::Nothing {
                self.pending_accepted = PendingAccepted::Entries;
            }
            for (slot, entry) in (request.start.0..).map(Slot).zip(request.entries) {
                // Entries within the run are already present: a ballot has only one value per slot.
                if slot > self.upto {
                    if self.unwritten_bytes >= unwritten_bytes_max {
                        break;
                    }
                    self.append(entry);
                }
            }
        }
        self.learn_commit(request.commit);
        !has_gap
    }

    /// Accepts `entry` in the first slot after the run.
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

    /// Learns from the leader of `run_ballot`, or an earlier leader, that every slot up to `commit` is chosen. Only
    /// records in the run are known to hold the chosen values.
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

    /// Asserts the invariants. They hold for any peer input and any initial disk state.
    fn check(&self) {
        if mutant!(any PAXOS) {
            return;
        }
        let Acceptor { promised, promised_durable, run_ballot, commit, upto_durable, upto, last, .. } = *self;
        assert!(promised_durable <= promised && run_ballot <= promised, "a ballot exceeds the promise");
        assert!(commit <= upto_durable, "committed entries must be durable at the run's ballot");
        assert!(upto_durable <= upto && upto <= last, "the run extends past the end of the log");
        debug_assert!(commit <= self.leader_commit, "the commit index exceeds the leader's");
        debug_assert!(self.last_durable <= last, "storage extends past the end of the log");
        debug_assert!(
            self.proposed.keys().all(|slot| (commit..=upto).contains(slot)),
            "the commit index passed a configuration that is not yet adopted"
        );
    }

    // Persistence.

    /// Starts the next batch. Returns `None` if there is nothing to write or a batch is in progress.
    ///
    /// The commit index is included once per `commit_interval` bytes. The applied slot can be far behind it, and after a restart of
    /// all replicas, phase 1 must collect and re-propose everything that none of them knows to be chosen.
    pub(crate) fn begin_batch(&mut self, commit_interval: usize) -> Option<PersistBatch> {
        let promise_raised = self.promised > self.promised_durable;
        let configuration = self.adoptable().cloned();
        if self.writing.is_some() || (!promise_raised && self.unwritten.is_empty() && configuration.is_none()) {
            return None;
        }
        self.persist_id.0.0 += 1;
        let records = std::mem::take(&mut self.unwritten);
        debug_assert_eq!(self.unwritten_bytes, records.values().map(|record| record.entry.size()).sum::<usize>());
        debug_assert!(
            mutant!(any PAXOS)
                || (records.values().filter(|record| self.commit < record.slot && record.slot <= self.upto))
                    .all(|record| record.ballot == self.run_ballot),
            "records in the run must have the run's ballot"
        );
        self.bytes_since_commit.0 += std::mem::take(&mut self.unwritten_bytes);
        let commit = (self.bytes_since_commit.0 >= commit_interval).then(|| {
            self.bytes_since_commit.0 = 0;
            self.applicable()
        });
        let batch = PersistBatch {
            id: self.persist_id.0,
            promised: promise_raised.then_some(self.promised),
            records: records.values().cloned().collect(),
            configuration: configuration.clone().map(Box::new),
            commit,
        };
        let Acceptor { promised, run_ballot, upto, .. } = *self;
        self.writing = Some(PendingBatch { id: self.persist_id, promised, records, run_ballot, upto, configuration });
        Some(batch)
    }

    /// Marks a batch as durable.
    pub(crate) fn persisted(&mut self, id: PersistId) -> Persisted {
        let Some(writing) = self.writing.take_if(|writing| writing.id.0 == id) else { return Persisted::Nothing };
        self.promised_durable = self.promised_durable.max(writing.promised);
        if let Some((slot, _)) = writing.records.last_key_value() {
            self.last_durable = self.last_durable.max(*slot);
        }
        if writing.run_ballot == self.run_ballot {
            self.upto_durable = self.upto_durable.max(writing.upto);
        }
        if let Some(configuration) = &writing.configuration {
            self.epoch = configuration.epoch;
            // Competing configurations with the same epoch, left in later slots by another leader, no longer have any
            // effect.
            self.proposed.retain(|_, other| other.epoch > configuration.epoch);
        }
        self.learn_commit(self.leader_commit);
        writing.configuration.map_or(Persisted::Records, Persisted::Adopted)
    }

    /// Returns the responses that are due. `started` indicates that [`Acceptor::begin_batch`] has just started a batch.
    pub(crate) fn responses(&mut self, started: bool, header: &ReplyHeader) -> Result<Responses, StorageError> {
        let mut responses = Responses { now: Vec::new(), after: Vec::new() };
        if let Some(request) = self.pending_promise.take() {
            if request.ballot <= self.promised_durable {
                responses.now.push((request.to, self.promise_chunk(&request, header)?));
            } else if started {
                responses.after.push((request.to, self.promise_chunk(&request, header)?));
            } else {
                self.pending_promise = Some(request);
            }
        }
        self.respond_to_accept(started, header, &mut responses);
        Ok(responses)
    }

    fn respond_to_accept(&mut self, started: bool, header: &ReplyHeader, responses: &mut Responses) {
        let to = self.run_ballot.replica;
        if to == header.id || self.run_ballot == Ballot::ZERO {
            return;
        }
        // A batch that extends the durable part of the run is always reported.
        let extends_run =
            |writing: &PendingBatch| writing.run_ballot == self.run_ballot && writing.upto > self.upto_durable;
        let pending = self.promised_durable < self.run_ballot;
        if started && (self.writing.as_ref().is_some_and(extends_run) || pending) {
            responses.after.push((to, self.accepted(self.upto, header)));
        }
        if pending {
            if started {
                self.pending_accepted = PendingAccepted::Nothing;
            }
            return;
        }
        let caught_up = self.upto == self.upto_durable;
        let upto = if mutant!(AckBeforeDurable) { self.upto } else { self.upto_durable };
        match self.pending_accepted {
            PendingAccepted::Nothing => return,
            PendingAccepted::Entries if caught_up => responses.now.push((to, self.accepted(upto, header))),
            PendingAccepted::Entries => {}
            PendingAccepted::Round => responses.now.push((to, self.accepted(upto, header))),
        }
        self.pending_accepted = PendingAccepted::Nothing;
    }

    fn accepted(&self, upto: Slot, header: &ReplyHeader) -> Message {
        let ReplyHeader { clock_ms, applied, .. } = *header;
        Message::Accepted { ballot: self.run_ballot, upto, round: self.round, clock_ms, applied }
    }

    fn promise_chunk(&self, request: &PendingPromise, header: &ReplyHeader) -> Result<Message, StorageError> {
        let from = request.from.max(self.base);
        let records = self.read(from, self.last, header.bytes_max)?;
        let next = records.last().map(|record| record.slot.next()).filter(|next| *next <= self.last);
        Ok(Message::Promise {
            ballot: request.ballot,
            commit: self.commit,
            log_start: self.base,
            from,
            records,
            next,
            clock_ms: header.clock_ms,
        })
    }

    // Reads.

    fn pending(&self, slot: Slot) -> Option<&Record> {
        let writing = || self.writing.as_ref().and_then(|writing| writing.records.get(&slot));
        self.unwritten.get(&slot).or_else(writing)
    }

    /// Reads the current records in `from..=upto`, durable or not. Returns as many as fit in `bytes_max`, but at least
    /// one.
    pub(crate) fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError> {
        let upto = upto.min(self.last);
        let mut records: Vec<Record> = Vec::new();
        let mut durable = Vec::new().into_iter().peekable();
        let mut bytes = 0;
        let mut slot = from;
        let mut queried_storage = false;
        while slot <= upto {
            let record = match self.pending(slot) {
                Some(record) => record.clone(),
                None => {
                    if !queried_storage {
                        queried_storage = true;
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

    /// Returns the record in `slot`, or `None` if the slot is outside the log.
    pub(crate) fn record(&self, slot: Slot) -> Result<Option<Record>, StorageError> {
        if slot < self.base || slot > self.last {
            return Ok(None);
        }
        Ok(self.read(slot, slot, 0)?.into_iter().next())
    }
}

fn missing(slot: Slot) -> StorageError {
    StorageError { message: format!("the log record for slot {slot} is missing") }
}
