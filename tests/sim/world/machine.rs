//! The state machine of a simulated replica: the real engine, or a small stand-in, with which thousands of runs fit
//! into the time of one.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use d3b::command;
use d3b::entry::Applied;
use d3b::entry::{ChainRead, ChosenEntry};
use d3b::{
    Answer, AnswerDigest, Arguments, BlobReference, CatalogueChange, Code, Counters, DatabaseId, Digest, Expectation,
    FileId, IdempotencyKey, MediaChange, Operation, Outcome, Rejection, ReplicaId, Shown, Slot, Statement,
    StatementResult, Transaction, TransactionStep, Value,
};
use d3b_engine::branch::StepStamp;
use d3b_engine::{ApplyResult, Blobs};

use super::SimBug;
use super::transfers::{BankAccount, BankBranch};
use super::workload::{
    self, ACCOUNT, ACCOUNTS, CHANGE, DATABASE, DELETE, POISON, Register, SWAP, TOKEN, TOTAL, TRANSFERRED, WRITE,
};
use crate::rng::Random;

/// What the checks at the end of a run read from a state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// How often each request took effect.
    pub tokens: BTreeMap<u64, u32>,
    /// All data as text. It is equal on replicas that have applied the same entries.
    pub contents: String,
}

/// The digest of a whole database, as a scrubber reads it.
#[derive(Debug, Clone, Copy)]
pub struct ScrubbedContent {
    pub database: DatabaseId,
    /// The last slot that concerned the database.
    pub slot: Slot,
    /// The chain of the database after that slot.
    pub chain: [u8; 16],
    pub digest: [u8; 16],
}

/// A state machine with its own files.
pub trait Machine: Sized {
    /// The files, which outlive the process.
    type Image;

    /// A snapshot that is being taken.
    type Taking;

    /// The files of a snapshot.
    type Copy;

    /// A private copy of the data for an interactive transaction.
    type Branch: BankBranch;

    /// An empty disk.
    fn blank() -> Self::Image;

    /// A copy of the files, if that is cheap to make.
    fn copy_of(image: &Self::Image) -> Option<Self::Image>;

    /// Starts on the files of the last process. `seed` decides in which order the machine works on different
    /// databases, which must make no difference.
    ///
    /// # Errors
    /// The files cannot be read.
    fn open(
        image: &mut Self::Image,
        here: ReplicaId,
        execution: u32,
        seed: u64,
        planted: Option<SimBug>,
    ) -> Result<Self, String>;

    /// Whether this is the shipped engine. Then databases need a schema, uploads of whole databases carry no file, and
    /// no entry kills the process.
    const REAL: bool;

    /// Every entry up to this slot is durable.
    fn resume_after(&self) -> Slot;

    /// The last slot that was applied.
    fn applied(&self) -> Slot;

    /// Every database has applied every entry up to this slot. Entries wait for one that is being repaired.
    fn settled(&self) -> Slot {
        self.applied()
    }

    /// See [`d3b_engine::Engine::committed`].
    fn committed(&self) -> Slot {
        self.applied()
    }

    /// The databases that are not served because they are damaged. The stand-in has only the catalogue, which is not repaired
    /// alone.
    fn corrupt(&self) -> BTreeSet<DatabaseId> {
        BTreeSet::new()
    }

    /// Stops serving a damaged database.
    ///
    /// # Errors
    /// The replica must stop.
    fn stop_serving(&mut self, database: DatabaseId) -> Result<(), String> {
        Err(format!("{database} cannot leave service alone"))
    }

    /// See [`d3b_engine::Engine::begin_repair`].
    ///
    /// # Errors
    /// The replica must stop.
    fn begin_repair(&mut self, _database: DatabaseId) -> Result<Option<Slot>, String> {
        Ok(None)
    }

    /// Copies a database that has applied everything up to a slot.
    ///
    /// # Errors
    /// It is not copied, for example because it is damaged here.
    fn copy_database(&self, database: DatabaseId, _after: Slot) -> Result<Self::Copy, String> {
        Err(format!("{database} is not copied alone"))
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

    /// Applies entries. It may stop before the end.
    ///
    /// # Errors
    /// The replica must stop.
    fn apply(&mut self, entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, String>;

    /// Whether the files hold the effects of an entry already, because an earlier process applied it.
    fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> bool;

    /// Whether an entry kills the process of this replica that applies it ([`workload::POISON`]).
    fn is_deadly(&self, entry: &ChosenEntry<'_>, replica: ReplicaId) -> bool;

    /// Makes everything that was applied durable.
    ///
    /// # Errors
    /// The replica must stop.
    fn checkpoint(&mut self) -> Result<(), String>;

    /// Begins a snapshot, and returns its slot. Every entry up to that slot is durable and will be in the snapshot.
    /// Entries that are applied before [`Machine::copy`] may be in it, too.
    ///
    /// # Errors
    /// The replica must stop.
    fn begin_snapshot(&mut self) -> Result<(Slot, Self::Taking), String>;

    /// Copies the files of the snapshot; `None` if a database is damaged here.
    ///
    /// # Errors
    /// They cannot be made.
    fn copy(&self, taking: Self::Taking) -> Result<Option<Self::Copy>, String>;

    /// Replaces all files by a snapshot of this slot.
    fn install(image: &mut Self::Image, slot: Slot, copy: &Self::Copy);

    /// Corrupts the data durably. Returns false if there is nothing to corrupt.
    ///
    /// # Errors
    /// It cannot be changed.
    fn rot(&mut self, registers: u64, random: &mut Random) -> Result<bool, String>;

    /// Reads every database completely.
    fn scrub(&self) -> Vec<ScrubbedContent>;

    /// See [`d3b_engine::Readers::chains`].
    fn chains(&self, databases: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, ChainRead)>>;

    /// The random values that entries have stored, by the numbers of their rows.
    fn random_values(&self) -> Vec<(u64, u64)>;

    /// Gives a live copy its next page. Only the real engine has shapes.
    fn follow(&self, _copy: &mut super::live::SimCopy) -> Result<(), String> {
        Ok(())
    }

    /// Ends the process. A power cut can undo what was not synced.
    fn crash(self, image: &mut Self::Image, power_cut: bool, random: &mut Random);

    /// The value of a register. For a file, that is a part of its digest ([`file_value`]).
    ///
    /// # Errors
    /// It cannot be read.
    fn look(&self, register: Register) -> Result<u64, String>;

    /// All accounts, in order.
    ///
    /// # Errors
    /// They cannot be read.
    fn accounts(&self) -> Result<Vec<BankAccount>, String>;

    /// Begins an interactive transaction on the data as it is now, which is to be applied by this execution version.
    ///
    /// # Errors
    /// The database cannot be read.
    fn branch(&self, execution: u32) -> Result<Self::Branch, String>;

    /// The blobs that the data refers to.
    ///
    /// # Errors
    /// It cannot be read.
    fn referenced(&self) -> Result<Vec<Digest>, String>;

    ///
    /// # Errors
    /// It cannot be read.
    fn audit(&self) -> Result<Audit, String>;
}

/// The value of a file register, as far as the digest shows it.
#[must_use]
pub fn file_value(digest: &Digest) -> u64 {
    u64::from_le_bytes(digest.0[..8].try_into().expect("a digest has more than eight bytes"))
}

/// The data of the stand-in: just what the operations of [`workload`] need.
#[derive(Debug, Clone, Default)]
pub struct StandInData {
    applied: Slot,
    rows: BTreeMap<i64, i64>,
    files: BTreeMap<FileId, Digest>,
    tokens: BTreeMap<i64, u32>,
    accounts: [BankAccount; ACCOUNTS as usize],
    /// The value of the database that clients upload and delete.
    database: Option<u64>,
    requests: BTreeMap<IdempotencyKey, (Digest, Slot, Outcome)>,
    fingerprint: u64,
    /// The slots and seeds of all commands.
    seeds: Vec<(u64, u64)>,
    /// The last slot that held a command.
    changed: Slot,
}

/// The disk of a stand-in while no process runs.
#[derive(Debug, Clone, Default)]
pub struct StandInImage {
    state: Rc<StandInData>,
    durable: Slot,
}

/// A state machine of a few maps, which takes the same commands as the engine. As with the engine's databases, its data
/// may be ahead of its durable slot after a crash. Entries that the data contains already are not applied again.
#[derive(Debug)]
pub struct StandIn {
    state: Rc<StandInData>,
    synced: Rc<StandInData>,
    applied: Slot,
    execution: u32,
    planted: Option<SimBug>,
    replica: u64,
}

/// An interactive transaction on the stand-in.
#[derive(Debug)]
pub struct StandInBranch {
    /// Just the accounts.
    state: StandInData,
    transaction: Transaction,
}

impl BankBranch for StandInBranch {
    fn run(
        &mut self,
        statement: Statement,
        StepStamp { time_ms, seed }: StepStamp,
    ) -> Result<StatementResult, Rejection> {
        let result = self.state.run(&statement, &mut Vec::new());
        let reads = statement.sql.starts_with("SELECT");
        let answer = digest(&result);
        self.transaction.steps.push(TransactionStep { statement, time_ms, seed, reads, shown: Shown::ALL, answer });
        result
    }

    fn into_transaction(self) -> Transaction {
        self.transaction
    }
}

fn digest(answer: &Result<StatementResult, Rejection>) -> AnswerDigest {
    let mut digest = [0; 16];
    digest.copy_from_slice(&Digest::of(format!("{answer:?}").as_bytes()).0[..16]);
    AnswerDigest(digest)
}

/// How to undo a change.
enum Undo {
    Token(i64),
    Row(i64, Option<i64>),
    Account(usize, BankAccount),
}

impl StandInData {
    fn run(&mut self, statement: &Statement, undo: &mut Vec<Undo>) -> Result<StatementResult, Rejection> {
        let mut result = StatementResult::default();
        let Arguments::Positional(values) = &statement.arguments else { return Ok(result) };
        let integer = |index: usize| match values.get(index) {
            Some(Value::Integer(integer)) => *integer,
            Some(Value::Null | Value::Real(_) | Value::Text(_) | Value::Blob(_)) | None => 0,
        };
        let account = usize::try_from(integer(0)).unwrap_or(0) % self.accounts.len();
        result.rows_affected = match statement.sql.as_str() {
            TOKEN | TRANSFERRED => {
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
                Err(Rejection::new(Code::ExpectationFailed, "another number of rows"))
            }
            Some(Expectation::RowsAffected(_) | Expectation::RowsReturned(_)) | None => Ok(result),
        }
    }

    /// Runs the statements of a transaction again, as the engine does.
    fn replay(
        &mut self,
        transaction: &Transaction,
        undo: &mut Vec<Undo>,
        planted: Option<SimBug>,
    ) -> Result<(), Rejection> {
        let skips_reads = planted == Some(SimBug::ReadsNotReplayed);
        for step in transaction.steps.iter().filter(|step| !(skips_reads && step.reads)) {
            let answer = digest(&self.run(&step.statement, undo));
            if answer != step.answer && planted != Some(SimBug::AnswersNotCompared) {
                return Err(Rejection::new(Code::Conflict, "another answer"));
            }
        }
        Ok(())
    }

    fn take_back(&mut self, step: Undo) {
        match step {
            Undo::Token(token) => match self.tokens.get_mut(&token) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => drop(self.tokens.remove(&token)),
            },
            Undo::Row(row, Some(value)) => drop(self.rows.insert(row, value)),
            Undo::Row(row, None) => drop(self.rows.remove(&row)),
            Undo::Account(index, account) => self.accounts[index] = account,
        }
    }

    /// Executes an operation completely, or changes nothing.
    fn execute(&mut self, operation: &Operation, planted: Option<SimBug>) -> Outcome {
        match operation {
            Operation::Sql { statements, media, .. } => {
                let mut undo = Vec::new();
                let mut result = Ok(());
                for statement in statements {
                    result = result.and_then(|()| self.run(statement, &mut undo).map(|_| ()));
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
                    Ok(()) => Ok(Answer::Results(Vec::new())),
                    Err(rejection) => {
                        undo.into_iter().rev().for_each(|step| self.take_back(step));
                        Err(rejection)
                    }
                }
            }
            Operation::Catalogue(CatalogueChange::Upload { name, owner, .. }) => {
                let replaced = self.database.replace(owner.parse().unwrap_or(0)).is_some();
                Ok(Answer::Catalogue { id: DatabaseId::derive(name, ""), name: name.clone(), replaced })
            }
            Operation::Catalogue(CatalogueChange::Delete { name, .. }) => match self.database.take() {
                Some(_) => {
                    Ok(Answer::Catalogue { id: DatabaseId::derive(name, ""), name: name.clone(), replaced: false })
                }
                None => Err(Rejection::new(Code::DatabaseNotFound, "no such database")),
            },
            Operation::Transaction(transaction) => {
                let mut undo = Vec::new();
                let result = self.replay(transaction, &mut undo, planted);
                if result.is_err() {
                    undo.into_iter().rev().for_each(|step| self.take_back(step));
                }
                result.map(|()| Answer::Results(Vec::new()))
            }
            Operation::Access(_)
            | Operation::KeepChanges { .. }
            | Operation::Compare { .. }
            | Operation::Sink(_)
            | Operation::Script { .. }
            | Operation::Catalogue(
                CatalogueChange::RawUpload { .. }
                | CatalogueChange::RawDelete { .. }
                | CatalogueChange::Restore { .. }
                | CatalogueChange::RestoreDatabase { .. },
            ) => Err(Rejection::new(Code::BadRequest, "no client here asks for that")),
        }
    }

    /// The file without which an entry cannot be applied.
    fn file_needed_by(&self, entry: &ChosenEntry<'_>) -> Option<BlobReference> {
        let command = entry.command.filter(|_| !entry.voided).map(command::decode)?.ok()?;
        let is_repeated = self.requests.contains_key(&command.keyed.key);
        match command.keyed.operation {
            Operation::Catalogue(CatalogueChange::Upload { blob, .. }) if !is_repeated => blob,
            _ => None,
        }
    }

    fn chain(&self) -> [u8; 16] {
        let mut chain = [0; 16];
        chain[..8].copy_from_slice(&self.fingerprint.to_le_bytes());
        chain
    }

    fn apply(&mut self, entry: &ChosenEntry<'_>, planted: Option<SimBug>, replica: u64) -> Applied {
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
        let is_forgotten =
            planted == Some(SimBug::CommitRepeated) && matches!(keyed.operation, Operation::Transaction(_));
        let outcome = match self.requests.get(&keyed.key).filter(|_| !is_forgotten) {
            Some((request, slot, outcome)) if *request == keyed.request => {
                applied.executed_at = *slot;
                outcome.clone()
            }
            Some(_) => Err(Rejection::new(Code::KeyReused, "another request")),
            None => {
                let voided = || Err(Rejection::new(Code::Voided, "the cluster has voided it"));
                let careless = planted == Some(SimBug::OwnRoomDecides) && replica.is_multiple_of(2);
                let room = entry.budget.filter(|_| !careless).map_or(u64::MAX, |budget| budget.bytes);
                let outcome = match &keyed.operation {
                    _ if entry.voided => voided(),
                    operation if bytes_of(operation) > room => Err(Rejection::new(Code::DiskFull, "no room")),
                    operation => self.execute(operation, planted),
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

/// How much room an operation needs in the stand-in.
fn bytes_of(operation: &Operation) -> u64 {
    match operation {
        Operation::Sql { statements, .. } => 100 * statements.iter().filter(|it| it.sql != DELETE).count() as u64,
        Operation::Transaction(transaction) => 100 * transaction.steps.len() as u64,
        Operation::Access(_)
        | Operation::KeepChanges { .. }
        | Operation::Compare { .. }
        | Operation::Script { .. }
        | Operation::Catalogue(_)
        | Operation::Sink(_) => 0,
    }
}

impl Machine for StandIn {
    type Image = StandInImage;
    type Taking = ();
    type Copy = Rc<StandInData>;
    type Branch = StandInBranch;
    const REAL: bool = false;

    fn blank() -> StandInImage {
        StandInImage::default()
    }

    fn copy_of(image: &StandInImage) -> Option<StandInImage> {
        Some(image.clone())
    }

    fn open(
        image: &mut StandInImage,
        _: ReplicaId,
        execution: u32,
        seed: u64,
        planted: Option<SimBug>,
    ) -> Result<StandIn, String> {
        let StandInImage { state, durable } = image.clone();
        let replica = seed >> 32;
        Ok(StandIn { synced: state.clone(), state, applied: durable, execution, planted, replica })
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
                return Err(format!("slot {} after slot {}", entry.slot, self.applied));
            }
            if entry.command.is_some() && entry.execution > self.execution {
                return Err(format!("slot {} wants execution version {}", entry.slot, entry.execution));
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
                progress.applied.push(Rc::make_mut(&mut self.state).apply(entry, self.planted, self.replica));
            }
        }
        Ok(progress)
    }

    fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> bool {
        entry.slot <= self.state.applied
    }

    fn is_deadly(&self, entry: &ChosenEntry<'_>, replica: ReplicaId) -> bool {
        let Some(Ok(command)) = entry.command.map(command::decode) else { return false };
        let Operation::Sql { statements, .. } = command.keyed.operation else { return false };
        let kills = |statement: &Statement| {
            let kills_all = workload::statement(POISON, &[0], None);
            *statement == kills_all || *statement == workload::statement(POISON, &[u64::from(replica.0)], None)
        };
        !entry.voided && entry.slot > self.state.applied && statements.iter().any(kills)
    }

    fn checkpoint(&mut self) -> Result<(), String> {
        self.synced = Rc::clone(&self.state);
        Ok(())
    }

    fn begin_snapshot(&mut self) -> Result<(Slot, ()), String> {
        self.checkpoint()?;
        Ok((self.applied, ()))
    }

    fn copy(&self, (): ()) -> Result<Option<Rc<StandInData>>, String> {
        Ok(Some(Rc::clone(&self.state)))
    }

    fn install(image: &mut StandInImage, slot: Slot, copy: &Rc<StandInData>) {
        *image = StandInImage { state: Rc::clone(copy), durable: slot };
    }

    fn rot(&mut self, registers: u64, random: &mut Random) -> Result<bool, String> {
        let value = i64::try_from(random.between(1 << 40, 1 << 50)).map_err(|error| error.to_string())?;
        let row = i64::try_from(random.below(registers)).map_err(|error| error.to_string())?;
        let seen = random.percent(70);
        let chain = random.percent(50);
        for state in [&mut self.state, &mut self.synced] {
            let state = Rc::make_mut(state);
            // No client writes to this row, so nothing corrects it later.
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
        let StandInData { rows, files, tokens, accounts, database, changed, .. } = &*self.state;
        if *changed == Slot::ZERO {
            return Vec::new();
        }
        let mut digest = [0; 16];
        let data = format!("{rows:?} {files:?} {tokens:?} {accounts:?} {database:?}");
        digest.copy_from_slice(&Digest::of(data.as_bytes()).0[..16]);
        vec![ScrubbedContent { database: DatabaseId::catalogue(), slot: *changed, chain: self.state.chain(), digest }]
    }

    fn chains(&self, _: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, ChainRead)>> {
        Some(vec![(DatabaseId::catalogue(), ChainRead::After(self.state.changed, self.state.chain()))])
    }

    fn random_values(&self) -> Vec<(u64, u64)> {
        self.state.seeds.clone()
    }

    fn crash(self, image: &mut StandInImage, power_cut: bool, random: &mut Random) {
        let durable = self.resume_after();
        let state = if power_cut && random.percent(50) { self.synced } else { self.state };
        *image = StandInImage { state, durable };
    }

    fn look(&self, register: Register) -> Result<u64, String> {
        Ok(match register {
            Register::Row(row) => {
                let row = i64::try_from(row).map_err(|error| error.to_string())?;
                self.state.rows.get(&row).map_or(0, |value| value.unsigned_abs())
            }
            Register::File(file) => self.state.files.get(&workload::file_id(file)).map_or(0, file_value),
            Register::Database => self.state.database.unwrap_or(0),
            Register::Accounts | Register::SetUp(_) => 0,
        })
    }

    fn accounts(&self) -> Result<Vec<BankAccount>, String> {
        Ok(self.state.accounts.to_vec())
    }

    fn branch(&self, _execution: u32) -> Result<StandInBranch, String> {
        let StandInData { accounts, changed, .. } = *self.state;
        let transaction = Transaction {
            db: workload::name(DATABASE),
            began: changed,
            foreign_keys: true,
            counters: Counters::default(),
            steps: Vec::new(),
        };
        Ok(StandInBranch { state: StandInData { accounts, ..StandInData::default() }, transaction })
    }

    fn referenced(&self) -> Result<Vec<Digest>, String> {
        Ok(self.state.files.values().copied().collect())
    }

    fn audit(&self) -> Result<Audit, String> {
        let StandInData { rows, files, tokens, accounts, database, fingerprint, .. } = &*self.state;
        let tokens = tokens.iter().map(|(token, count)| (token.unsigned_abs(), *count)).collect();
        Ok(Audit { tokens, contents: format!("{rows:?} {files:?} {accounts:?} {database:?} {fingerprint:x}") })
    }
}
