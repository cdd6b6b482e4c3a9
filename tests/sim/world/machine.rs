//! The state machine interface of a simulated replica, and a fake implementation that is far faster than the real
//! engine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use d3b::command;
use d3b::entry::Applied;
use d3b::entry::{ChosenEntry, FingerprintRead};
use d3b::{
    Arguments, Batch, BlobReference, CatalogueChange, CatalogueOperation, Code, Counters, DatabaseId,
    DatabaseOperation, Digest, Expectation, FileId, IdempotencyKey, MediaChange, Operation, OperationResult, Outcome,
    Rejection, ReplicaId, ResultDigest, ResultParts, RowidRule, Slot, Statement, StatementResult, Transaction,
    TransactionStep, Value, mutant,
};
use d3b_driver::transactions::Snapshot;
use d3b_engine::overlay::StepStamp;
use d3b_engine::{ApplyResult, Blobs};

use super::SimMutant;
use super::tenants::{TenantCopy, TenantRows};
use super::transfers::{BankAccount, BankOverlay};
use super::workload::{
    self, ACCOUNT, ACCOUNTS, CHANGE, DELETE, POISON, Register, SWAP, TOKEN, TOTAL, TRANSFERRED, WRITE,
};
use d3b_tests::rng::Random;

/// State machine contents, as read by the final checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// Number of times each request took effect.
    pub tokens: BTreeMap<u64, u32>,
    pub tenants: TenantRows,
    /// All data as text. Identical on replicas that have applied the same entries.
    pub contents: String,
}

/// A database's content digest, as computed by the scrubber.
#[derive(Debug, Clone, Copy)]
pub struct ScrubbedContent {
    pub database: DatabaseId,
    /// The last slot that affected the database.
    pub slot: Slot,
    /// The database's fingerprint chain at that slot.
    pub chain: [u8; 16],
    pub digest: [u8; 16],
}

/// A state machine with its own files.
pub trait Machine: Sized {
    /// The on-disk state, which outlives the process.
    type Image;

    /// A snapshot in progress.
    type Taking;

    /// A snapshot's files.
    type Copy;

    /// A private overlay for an interactive transaction.
    type Overlay: BankOverlay;

    /// Creates an empty disk image.
    fn blank() -> Self::Image;

    /// Copies the image, if that is cheap.
    fn copy_of(image: &Self::Image) -> Option<Self::Image>;

    /// Opens the files left by the previous process. `seed` determines the order of work across databases, which must
    /// not affect the result.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be read.
    fn open(
        image: &mut Self::Image,
        here: ReplicaId,
        execution: u32,
        seed: u64,
        mutant: Option<SimMutant>,
    ) -> Result<Self, String>;

    /// Whether this is the real engine. If so, databases need a schema, database uploads carry no blob, and there are
    /// no poison entries.
    const REAL: bool;

    /// Every entry up to this slot is durable.
    fn resume_after(&self) -> Slot;

    /// The last applied slot.
    fn applied(&self) -> Slot;

    /// The slot up to which every database has applied all entries. A database under repair holds this back.
    fn settled(&self) -> Slot {
        self.applied()
    }

    /// See [`d3b_engine::Engine::committed`].
    fn committed(&self) -> Slot {
        self.applied()
    }

    /// The databases that are out of service due to corruption. The fake has only a catalogue, which cannot be repaired
    /// individually.
    fn corrupt(&self) -> BTreeSet<DatabaseId> {
        BTreeSet::new()
    }

    /// Takes a corrupt database out of service.
    ///
    /// # Errors
    ///
    /// An error is fatal to the replica.
    fn stop_serving(&mut self, database: DatabaseId) -> Result<(), String> {
        Err(format!("{database} cannot be taken out of service individually"))
    }

    /// See [`d3b_engine::Engine::begin_repair`].
    ///
    /// # Errors
    /// The replica must stop.
    fn begin_repair(&mut self, _database: DatabaseId) -> Result<Option<Slot>, String> {
        Ok(None)
    }

    /// Copies a database once it has applied all entries up to the given slot.
    ///
    /// # Errors
    ///
    /// Fails if no copy can be made, for example because the database is corrupt here.
    fn copy_database(&self, database: DatabaseId, _after: Slot) -> Result<Self::Copy, String> {
        Err(format!("{database} cannot be copied individually"))
    }

    /// The slot in which a tenant got its name, if it exists.
    fn tenant_named(&self, _name: &str) -> Option<Slot> {
        None
    }

    /// Copies a tenant, if it exists and can be read. Only the real engine has tenants.
    fn copy_tenant(&self, _name: &'static str) -> Option<TenantCopy> {
        None
    }

    /// See [`d3b_engine::Engine::end_repair`].
    ///
    /// # Errors
    /// The replica must stop.
    fn end_repair(
        &mut self,
        _database: DatabaseId,
        _after: Slot,
        _copy: Option<&Self::Copy>,
    ) -> Result<Option<(Slot, [u8; 16])>, String> {
        Ok(None)
    }

    /// Applies entries, possibly stopping early.
    ///
    /// # Errors
    ///
    /// An error is fatal to the replica.
    fn apply(&mut self, entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, String>;

    /// Whether an earlier process has already applied this entry to the files.
    fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> bool;

    /// Whether applying this entry crashes the given replica ([`workload::POISON`]).
    fn is_poison(&self, entry: &ChosenEntry<'_>, replica: ReplicaId) -> bool;

    /// Makes all applied entries durable. Returns the dropped databases that have been deleted.
    ///
    /// # Errors
    ///
    /// An error is fatal to the replica.
    fn checkpoint(&mut self) -> Result<Vec<DatabaseId>, String>;

    /// Starts a snapshot and returns its slot. The snapshot contains every entry up to that slot, all durable, and
    /// possibly later entries applied before [`Machine::copy`].
    ///
    /// # Errors
    ///
    /// An error is fatal to the replica.
    fn begin_snapshot(&mut self) -> Result<(Slot, Self::Taking), String>;

    /// Copies the snapshot's files. Returns `None` if a database is corrupt.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be copied.
    fn copy(&self, taking: Self::Taking) -> Result<Option<Self::Copy>, String>;

    /// Replaces all files with a snapshot taken at `slot`.
    fn install(image: &mut Self::Image, slot: Slot, copy: &Self::Copy);

    /// Durably corrupts the data. Returns false if there is nothing to corrupt.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be modified.
    fn corrupt_data(&mut self, registers: u64, random: &mut Random) -> Result<bool, String>;

    /// Computes every database's content digest.
    fn scrub(&self) -> Vec<ScrubbedContent>;

    /// See [`d3b_engine::scrub::Scrubber::chains`].
    fn chains(&self, databases: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, FingerprintRead)>>;

    /// The random values stored by entries, keyed by row.
    fn random_values(&self) -> Vec<(u64, u64)>;

    /// Sends a subscriber its next page. Only the real engine supports shapes.
    fn follow(&self, _copy: &mut super::shapes::SimCopy) -> Result<(), String> {
        Ok(())
    }

    /// Crashes the process. A power failure may also lose unsynced data.
    fn crash(self, image: &mut Self::Image, power_cut: bool, random: &mut Random);

    /// Reads a register. For a file, the value is a prefix of its digest ([`file_value`]).
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be read.
    fn read_register(&self, register: Register) -> Result<u64, String>;

    /// Reads all accounts, in order.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be read.
    fn accounts(&self) -> Result<Vec<BankAccount>, String>;

    /// Starts an interactive transaction on the current data, for the given execution version.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    fn overlay(&self, execution: u32) -> Result<Self::Overlay, String>;

    /// The blobs referenced by the data.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be read.
    fn referenced(&self) -> Result<Vec<Digest>, String>;

    /// Reads the state for the final checks.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be read.
    fn audit(&self) -> Result<Audit, String>;
}

/// The register value that represents a file: a prefix of its digest.
#[must_use]
pub fn file_value(digest: &Digest) -> u64 {
    u64::from_le_bytes(digest.0[..8].try_into().expect("slice has eight bytes"))
}

/// The fake's data: only what the operations in [`workload`] need.
#[derive(Debug, Clone, Default)]
pub struct FakeData {
    applied: Slot,
    rows: BTreeMap<i64, i64>,
    files: BTreeMap<FileId, Digest>,
    tokens: BTreeMap<i64, u32>,
    accounts: [BankAccount; ACCOUNTS as usize],
    /// The tokens of transactions, by rowid.
    transferred: BTreeMap<i64, i64>,
    /// The first unreserved rowid.
    unreserved: i64,
    /// The value of the database register.
    database: Option<u64>,
    requests: BTreeMap<IdempotencyKey, (Digest, Slot, Outcome)>,
    fingerprint: u64,
    /// The slot and seed of every command.
    seeds: Vec<(u64, u64)>,
    /// The last slot that contained a command.
    changed: Slot,
}

/// The fake's on-disk state.
#[derive(Debug, Clone, Default)]
pub struct FakeImage {
    state: Rc<FakeData>,
    durable: Slot,
}

/// A map-based state machine that accepts the same commands as the engine. Like the engine's databases, its data may be
/// ahead of its durable slot after a crash; entries already reflected in the data are skipped.
#[derive(Debug)]
pub struct Fake {
    state: Rc<FakeData>,
    synced: Rc<FakeData>,
    applied: Slot,
    execution: u32,
    mutant: Option<SimMutant>,
    replica: u64,
}

/// An interactive transaction on the fake.
#[derive(Debug)]
pub struct FakeOverlay {
    /// Only the data that transactions use is populated.
    state: FakeData,
    transaction: Transaction,
    /// Set in a concurrent transaction.
    reserved: Option<Range<i64>>,
}

impl BankOverlay for FakeOverlay {
    fn reserve_rowids(&mut self, rowids: Range<i64>) {
        self.reserved = Some(rowids);
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { began: self.transaction.began, is_concurrent_by_default: false }
    }

    fn take_over(&mut self, earlier: &Transaction) -> Result<(), Rejection> {
        self.transaction.steps.clone_from(&earlier.steps);
        self.state.replay(earlier, &mut Vec::new(), None)
    }

    fn needs_commit(&self) -> bool {
        self.transaction.steps.iter().any(|step| !step.reads)
    }

    fn run(&mut self, statement: Statement, stamp: StepStamp) -> Result<StatementResult, Rejection> {
        let StepStamp { time_ms, seed } = stamp;
        let table = String::new();
        let first = self.state.unreserved;
        let rowids = match &mut self.reserved {
            _ if statement.sql.as_str() != TRANSFERRED => Vec::new(),
            None => vec![RowidRule::AtLeast { table, first }],
            Some(reserved) => {
                let rowid = reserved.find(|rowid| !self.state.transferred.contains_key(rowid));
                let rowid = rowid.unwrap_or(self.state.next_rowid().max(first));
                vec![RowidRule::Pinned { table, rowids: rowid..rowid + 1 }]
            }
        };
        let result = self.state.run(&statement, &rowids, &mut Vec::new());
        self.transaction.steps.push(TransactionStep {
            reads: statement.sql.starts_with("SELECT"),
            statement,
            time_ms,
            seed,
            failed: result.is_err(),
            rowids,
            shown: ResultParts::ALL,
            result_digest: digest(&result),
            functions: None,
        });
        result
    }

    fn transaction(&self) -> &Transaction {
        &self.transaction
    }
}

fn digest(result: &Result<StatementResult, Rejection>) -> ResultDigest {
    let mut digest = [0; 16];
    digest.copy_from_slice(&Digest::of(format!("{result:?}").as_bytes()).0[..16]);
    ResultDigest(digest)
}

/// An undo log record.
enum Undo {
    Token(i64),
    Transferred(i64, Option<i64>),
    Row(i64, Option<i64>),
    Account(usize, BankAccount),
}

impl FakeData {
    fn next_rowid(&self) -> i64 {
        self.transferred.last_key_value().map_or(1, |(rowid, _)| rowid + 1)
    }

    fn run(
        &mut self,
        statement: &Statement,
        rowids: &[RowidRule],
        undo: &mut Vec<Undo>,
    ) -> Result<StatementResult, Rejection> {
        let mut result = StatementResult::default();
        let Arguments::Positional(values) = &statement.arguments else { return Ok(result) };
        let integer = |index: usize| match values.get(index) {
            Some(Value::Integer(integer)) => *integer,
            Some(Value::Null | Value::Real(_) | Value::Text(_) | Value::RawText(_) | Value::Blob(_)) | None => 0,
        };
        let account = usize::try_from(integer(0)).unwrap_or(0) % self.accounts.len();
        result.rows_affected = match statement.sql.as_str() {
            TRANSFERRED => {
                let rowid = match rowids.first() {
                    Some(RowidRule::Pinned { rowids, .. }) => rowids.start,
                    Some(RowidRule::AtLeast { first, .. }) => self.next_rowid().max(*first),
                    None => self.next_rowid(),
                };
                if self.transferred.contains_key(&rowid) && !mutant!(PinnedRowidOverwrites) {
                    return Err(Rejection::new(Code::Conflict, "the pinned rowid is in use"));
                }
                undo.push(Undo::Transferred(rowid, self.transferred.insert(rowid, integer(0))));
                result.counters.last_insert_rowid = rowid;
                1
            }
            TOKEN => {
                *self.tokens.entry(integer(0)).or_default() += 1;
                undo.push(Undo::Token(integer(0)));
                1
            }
            WRITE => {
                undo.push(Undo::Row(integer(0), self.rows.insert(integer(0), integer(1))));
                1
            }
            SWAP if self.rows.get(&integer(0)) == Some(&integer(1)) => {
                undo.push(Undo::Row(integer(0), self.rows.insert(integer(0), integer(2))));
                1
            }
            DELETE => {
                let before = self.rows.remove(&integer(0));
                undo.push(Undo::Row(integer(0), before));
                u64::from(before.is_some())
            }
            ACCOUNT => {
                let BankAccount { amount, version } = self.accounts[account];
                result.rows = vec![vec![workload::integer(amount), workload::integer(version)]];
                0
            }
            TOTAL => {
                result.rows = vec![vec![workload::integer(self.accounts.iter().map(|account| account.amount).sum())]];
                0
            }
            CHANGE => {
                undo.push(Undo::Account(account, self.accounts[account]));
                let amount = integer(1).unsigned_abs();
                let version = integer(2).unsigned_abs();
                self.accounts[account] = BankAccount { amount, version };
                1
            }
            _ => 0,
        };
        match statement.expect {
            Some(Expectation::RowsAffected(rows)) if rows != result.rows_affected => {
                Err(Rejection::new(Code::ExpectationFailed, "unexpected row count"))
            }
            Some(Expectation::RowsAffected(_) | Expectation::RowsReturned(_)) | None => Ok(result),
        }
    }

    /// Re-executes a transaction's statements, as the engine does.
    fn replay(
        &mut self,
        transaction: &Transaction,
        undo: &mut Vec<Undo>,
        mutant: Option<SimMutant>,
    ) -> Result<(), Rejection> {
        let skips_reads = mutant == Some(SimMutant::ReadsNotReplayed);
        for (index, step) in (0..).zip(&transaction.steps).filter(|(_, step)| !(skips_reads && step.reads)) {
            let result = digest(&self.run(&step.statement, &step.rowids, undo));
            if result != step.result_digest && step.shown.rows && mutant != Some(SimMutant::ResultsNotCompared) {
                let conflict = Rejection::new(Code::Conflict, "a statement returned a different result");
                return Err(Rejection { statement: Some(index), ..conflict });
            }
        }
        Ok(())
    }

    fn undo_step(&mut self, step: Undo) {
        match step {
            Undo::Token(token) => match self.tokens.get_mut(&token) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => drop(self.tokens.remove(&token)),
            },
            Undo::Transferred(rowid, Some(token)) => drop(self.transferred.insert(rowid, token)),
            Undo::Transferred(rowid, None) => drop(self.transferred.remove(&rowid)),
            Undo::Row(row, Some(value)) => drop(self.rows.insert(row, value)),
            Undo::Row(row, None) => drop(self.rows.remove(&row)),
            Undo::Account(index, account) => self.accounts[index] = account,
        }
    }

    /// Executes an operation atomically.
    fn execute(&mut self, operation: &Operation, mutant: Option<SimMutant>) -> Outcome {
        match operation {
            Operation::Database(_, DatabaseOperation::Sql(Batch { statements, media, .. })) => {
                let mut undo = Vec::new();
                let mut result = Ok(());
                for statement in statements {
                    result = result.and_then(|()| self.run(statement, &[], &mut undo).map(|_| ()));
                }
                let result = result.and_then(|()| match media {
                    Some(MediaChange::Upload { file_id, blob, .. }) => {
                        self.files.insert(file_id.clone(), blob.digest);
                        Ok(())
                    }
                    Some(MediaChange::Delete { file_id }) => match self.files.remove(file_id) {
                        Some(_) => Ok(()),
                        None => Err(Rejection::new(Code::MediaNotFound, "no such file")),
                    },
                    None => Ok(()),
                });
                match result {
                    Ok(()) => Ok(OperationResult::Results(Vec::new())),
                    Err(rejection) => {
                        undo.into_iter().rev().for_each(|step| self.undo_step(step));
                        Err(rejection)
                    }
                }
            }
            Operation::Catalogue(CatalogueOperation::Databases(CatalogueChange::Upload { name, owner, .. })) => {
                let replaced = self.database.replace(owner.parse().unwrap_or(0)).is_some();
                Ok(OperationResult::Catalogue { id: DatabaseId::derive(name, ""), name: name.clone(), replaced })
            }
            Operation::Catalogue(CatalogueOperation::Databases(CatalogueChange::Delete { name, .. })) => {
                match self.database.take() {
                    Some(_) => Ok(OperationResult::Catalogue {
                        id: DatabaseId::derive(name, ""),
                        name: name.clone(),
                        replaced: false,
                    }),
                    None => Err(Rejection::new(Code::DatabaseNotFound, "no such database")),
                }
            }
            Operation::Database(_, DatabaseOperation::Transaction(transaction)) if transaction.steps.is_empty() => {
                Err(Rejection::new(Code::TransactionNotFound, "the transaction was aborted"))
            }
            Operation::Database(_, DatabaseOperation::Transaction(transaction)) => {
                let mut undo = Vec::new();
                let result = self.replay(transaction, &mut undo, mutant);
                if result.is_err() {
                    undo.into_iter().rev().for_each(|step| self.undo_step(step));
                }
                result.map(|()| OperationResult::Results(Vec::new()))
            }
            Operation::Database(_, DatabaseOperation::ReserveRowids { count, gap, .. }) => {
                let unreserved = if mutant!(RowidReservedTwice) { 0 } else { self.unreserved };
                let first = unreserved.max(self.next_rowid() + i64::from(*gap));
                self.unreserved = first + i64::from(*count);
                let rows = vec![vec![Value::Integer(first)]];
                Ok(OperationResult::Results(vec![StatementResult { rows, ..StatementResult::default() }]))
            }
            _ => Err(Rejection::new(Code::BadRequest, "not supported by the fake")),
        }
    }

    /// The blob required to apply an entry, if any.
    fn file_needed_by(&self, entry: &ChosenEntry<'_>) -> Option<BlobReference> {
        let command = entry.command.filter(|_| !entry.voided).map(command::decode)?.ok()?;
        let is_repeated = self.requests.contains_key(&command.keyed.key);
        match command.keyed.operation {
            Operation::Catalogue(CatalogueOperation::Databases(CatalogueChange::Upload { blob, .. }))
                if !is_repeated =>
            {
                blob
            }
            _ => None,
        }
    }

    fn chain(&self) -> [u8; 16] {
        let mut chain = [0; 16];
        chain[..8].copy_from_slice(&self.fingerprint.to_le_bytes());
        chain
    }

    fn apply(&mut self, entry: &ChosenEntry<'_>, mutant: Option<SimMutant>, replica: u64) -> Applied {
        self.applied = entry.slot;
        let mut applied = Applied {
            slot: entry.slot,
            origin: None,
            database: None,
            outcome: None,
            executed_at: entry.slot,
            fingerprint: None,
        };
        let Some(Ok(command)) = entry.command.map(command::decode) else { return applied };
        let keyed = command.keyed;
        let is_forgotten = mutant == Some(SimMutant::CommitRepeated)
            && matches!(keyed.operation, Operation::Database(_, DatabaseOperation::Transaction(_)));
        let outcome = match self.requests.get(&keyed.key).filter(|_| !is_forgotten) {
            Some((request, slot, outcome)) if *request == keyed.request => {
                applied.executed_at = *slot;
                outcome.clone()
            }
            Some(_) => Err(Rejection::new(Code::KeyReused, "key was used for a different request")),
            None => {
                let voided = || Err(Rejection::new(Code::Voided, "the entry was voided"));
                let careless = mutant == Some(SimMutant::LocalSpaceDecides) && replica.is_multiple_of(2);
                let free_space = entry.budget.filter(|_| !careless).map_or(u64::MAX, |budget| budget.bytes);
                let outcome = match &keyed.operation {
                    _ if entry.voided => voided(),
                    operation if bytes_of(operation) > free_space => {
                        Err(Rejection::new(Code::DiskFull, "not enough disk space"))
                    }
                    operation => self.execute(operation, mutant),
                };
                self.requests.insert(keyed.key.clone(), (keyed.request, entry.slot, outcome.clone()));
                outcome
            }
        };
        self.changed = entry.slot;
        self.seeds.push((entry.slot.0, entry.seed));
        let mut mixed = Random::new(self.fingerprint ^ entry.slot.0 ^ entry.seed ^ entry.time_ms.rotate_left(20));
        self.fingerprint = mixed.word() ^ u64::from(outcome.is_ok());
        applied.fingerprint = Some(self.chain());
        applied.database = Some(DatabaseId::catalogue());
        applied.origin = Some(command.origin);
        applied.outcome = Some(outcome);
        applied
    }
}

/// The disk space an operation needs in the fake.
fn bytes_of(operation: &Operation) -> u64 {
    match operation {
        Operation::Database(_, DatabaseOperation::Sql(Batch { statements, .. })) => {
            100 * statements.iter().filter(|it| it.sql.as_str() != DELETE).count() as u64
        }
        Operation::Database(_, DatabaseOperation::Transaction(transaction)) => 100 * transaction.steps.len() as u64,
        _ => 0,
    }
}

impl Machine for Fake {
    type Image = FakeImage;
    type Taking = ();
    type Copy = Rc<FakeData>;
    type Overlay = FakeOverlay;
    const REAL: bool = false;

    fn blank() -> FakeImage {
        FakeImage::default()
    }

    fn copy_of(image: &FakeImage) -> Option<FakeImage> {
        Some(image.clone())
    }

    fn open(
        image: &mut FakeImage,
        _: ReplicaId,
        execution: u32,
        seed: u64,
        mutant: Option<SimMutant>,
    ) -> Result<Fake, String> {
        let FakeImage { state, durable } = image.clone();
        let replica = seed >> 32;
        Ok(Fake { synced: state.clone(), state, applied: durable, execution, mutant, replica })
    }

    fn resume_after(&self) -> Slot {
        self.synced.applied.min(self.applied)
    }

    fn applied(&self) -> Slot {
        self.applied
    }

    fn apply(&mut self, entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, String> {
        let mut progress = ApplyResult { applied: Vec::new(), needs_blob: None };
        for entry in entries {
            if entry.slot != self.applied.next() {
                return Err(format!("slot {} does not follow slot {}", entry.slot, self.applied));
            }
            if entry.command.is_some() && entry.execution > self.execution {
                return Err(format!("slot {} requires execution version {}", entry.slot, entry.execution));
            }
            if entry.slot > self.state.applied
                && let Some(file) = self.state.file_needed_by(entry)
                && blobs.path(&file.digest).is_none()
            {
                progress.needs_blob = Some((entry.slot, file));
                break;
            }
            self.applied = entry.slot;
            if entry.slot > self.state.applied {
                progress.applied.push(Rc::make_mut(&mut self.state).apply(entry, self.mutant, self.replica));
            }
        }
        Ok(progress)
    }

    fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> bool {
        entry.slot <= self.state.applied
    }

    fn is_poison(&self, entry: &ChosenEntry<'_>, replica: ReplicaId) -> bool {
        let Some(Ok(command)) = entry.command.map(command::decode) else { return false };
        let Operation::Database(_, DatabaseOperation::Sql(Batch { statements, .. })) = command.keyed.operation else {
            return false;
        };
        let kills = |statement: &Statement| {
            let kills_all = workload::statement(POISON, &[0], None);
            *statement == kills_all || *statement == workload::statement(POISON, &[u64::from(replica.0)], None)
        };
        !entry.voided && entry.slot > self.state.applied && statements.iter().any(kills)
    }

    fn checkpoint(&mut self) -> Result<Vec<DatabaseId>, String> {
        self.synced = Rc::clone(&self.state);
        Ok(Vec::new())
    }

    fn begin_snapshot(&mut self) -> Result<(Slot, ()), String> {
        self.checkpoint()?;
        Ok((self.applied, ()))
    }

    fn copy(&self, (): ()) -> Result<Option<Rc<FakeData>>, String> {
        Ok(Some(Rc::clone(&self.state)))
    }

    fn install(image: &mut FakeImage, slot: Slot, copy: &Rc<FakeData>) {
        *image = FakeImage { state: Rc::clone(copy), durable: slot };
    }

    fn corrupt_data(&mut self, registers: u64, random: &mut Random) -> Result<bool, String> {
        let value = i64::try_from(random.between(1 << 40, 1 << 50)).map_err(|error| error.to_string())?;
        let row = i64::try_from(random.below(registers)).map_err(|error| error.to_string())?;
        let seen = random.percent(70);
        let chain = random.percent(50);
        for state in [&mut self.state, &mut self.synced] {
            let state = Rc::make_mut(state);
            // Clients never write this row, so the corruption persists.
            state.rows.insert(-1, value);
            if seen {
                state.rows.insert(row, value);
            }
            if chain {
                state.fingerprint ^= value.unsigned_abs();
            }
        }
        Ok(true)
    }

    fn scrub(&self) -> Vec<ScrubbedContent> {
        let FakeData { rows, files, tokens, accounts, transferred, database, changed, .. } = &*self.state;
        if *changed == Slot::ZERO {
            return Vec::new();
        }
        let mut digest = [0; 16];
        let data = format!("{rows:?} {files:?} {tokens:?} {accounts:?} {transferred:?} {database:?}");
        digest.copy_from_slice(&Digest::of(data.as_bytes()).0[..16]);
        vec![ScrubbedContent { database: DatabaseId::catalogue(), slot: *changed, chain: self.state.chain(), digest }]
    }

    fn chains(&self, _: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, FingerprintRead)>> {
        Some(vec![(DatabaseId::catalogue(), FingerprintRead::After(self.state.changed, self.state.chain()))])
    }

    fn random_values(&self) -> Vec<(u64, u64)> {
        self.state.seeds.clone()
    }

    fn crash(self, image: &mut FakeImage, power_cut: bool, random: &mut Random) {
        let durable = self.resume_after();
        let state = if power_cut && random.percent(50) { self.synced } else { self.state };
        *image = FakeImage { state, durable };
    }

    fn read_register(&self, register: Register) -> Result<u64, String> {
        Ok(match register {
            Register::Row(row) => {
                let row = i64::try_from(row).map_err(|error| error.to_string())?;
                self.state.rows.get(&row).map_or(0, |value| value.unsigned_abs())
            }
            Register::File(file) => self.state.files.get(&workload::file_id(file)).map_or(0, file_value),
            Register::Database => self.state.database.unwrap_or(0),
            Register::Accounts | Register::SetUp(_) | Register::Tenant(_) => 0,
        })
    }

    fn accounts(&self) -> Result<Vec<BankAccount>, String> {
        Ok(self.state.accounts.to_vec())
    }

    fn overlay(&self, _execution: u32) -> Result<FakeOverlay, String> {
        let FakeData { accounts, unreserved, changed, .. } = *self.state;
        let transaction =
            Transaction { began: changed, foreign_keys: true, counters: Counters::default(), steps: Vec::new() };
        let state =
            FakeData { accounts, transferred: self.state.transferred.clone(), unreserved, ..FakeData::default() };
        Ok(FakeOverlay { state, transaction, reserved: None })
    }

    fn referenced(&self) -> Result<Vec<Digest>, String> {
        Ok(self.state.files.values().copied().collect())
    }

    fn audit(&self) -> Result<Audit, String> {
        let FakeData { rows, files, tokens, accounts, transferred, database, fingerprint, .. } = &*self.state;
        let mut tokens: BTreeMap<_, _> = tokens.iter().map(|(token, count)| (token.unsigned_abs(), *count)).collect();
        for token in transferred.values() {
            *tokens.entry(token.unsigned_abs()).or_default() += 1;
        }
        Ok(Audit {
            tenants: TenantRows::new(),
            tokens,
            contents: format!("{rows:?} {files:?} {accounts:?} {transferred:?} {database:?} {fingerprint:x}"),
        })
    }
}
