//! The state of each client, and the history of all their requests.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{Code, IdempotencyKey, Outcome, ReplicaId, Slot, Ticket};
use d3b_driver::{Turn, WriteFailure};

use super::live::SimCopy;
use super::machine::file_value;
use super::scenario::Scenario;
use super::transfers::BankTransfer;
use super::workload::{self, Register};
use crate::linearizability::{Observed, RegisterAction, RegisterOperation};
use crate::rng::Random;
use crate::serializability::ObservedTransaction;

/// How often a client sends the same request.
const ATTEMPTS_MAX: u32 = 6;

/// A request of a client.
#[derive(Debug, Clone)]
pub struct SimRequest {
    pub register: Register,
    pub action: RegisterAction,
    /// Identifies the request. A write also stores its token, so that its effects can be counted.
    pub token: u64,
    /// The idempotency key. A write without one is not sent again if it may have been executed.
    pub key: Option<IdempotencyKey>,
    /// When the request was first sent.
    pub called: u64,
    /// The transaction that a transfer commits, when the client has run it.
    pub transfer: Option<BankTransfer>,
    /// The turn of the transaction, and the replica that asked for it.
    pub turn: Option<(ReplicaId, Turn)>,
    /// How often the request was sent.
    pub attempts: u32,
    /// Whether an earlier attempt may have had an effect, or may still have one.
    pub in_doubt: bool,
    /// The slot that a read must see at least: the highest one that any client had been told when the request was first
    /// sent.
    pub floor: Slot,
}

impl SimRequest {
    /// A request that was not sent yet.
    #[must_use]
    pub fn new(
        register: Register,
        action: RegisterAction,
        token: u64,
        key: Option<IdempotencyKey>,
        called: u64,
    ) -> SimRequest {
        let floor = Slot::ZERO;
        SimRequest {
            register,
            action,
            token,
            key,
            called,
            transfer: None,
            turn: None,
            attempts: 0,
            in_doubt: false,
            floor,
        }
    }
}

/// The state of a client.
#[derive(Debug, Clone)]
pub enum ClientStage {
    /// It rests before its next request.
    Resting,
    /// It will send this request, perhaps again.
    Sending(SimRequest),
    /// It waits for an answer.
    Waiting { request: SimRequest, replica: ReplicaId, ticket: Ticket },
    /// It sends no more requests.
    Done,
}

#[derive(Debug)]
pub struct SimClient {
    pub random: Random,
    pub stage: ClientStage,
    /// For a scripted client: the one replica that it talks to, and the requests that it sends one after another.
    pub script: Option<(ReplicaId, Vec<(Register, RegisterAction)>)>,
    /// Counts the client's steps, so that a time-out of an earlier step is ignored.
    pub turn: u64,
}

/// The outcome of a request that stores a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It took effect once.
    Acknowledged,
    /// It has no effect, and never will.
    Refused,
    /// It may have taken effect.
    Unknown,
}

/// The requests of all clients, with their answers.
#[derive(Debug, Default)]
pub struct ClientHistory {
    /// The operations on each register, for the linearizability checker.
    pub operations: BTreeMap<Register, Vec<RegisterOperation>>,
    /// The outcome of each request, by its token.
    pub fates: BTreeMap<u64, Fate>,
    /// Every value that a client has tried to write. A stale read must return one of them.
    pub written: BTreeMap<Register, BTreeSet<u64>>,
    /// The transfers that were committed or may have been, by token, and the reads of all accounts.
    pub transfers: Vec<(Option<u64>, ObservedTransaction)>,
    /// How many transfers were committed, as far as their clients know.
    pub committed: u32,
    /// How many transfers had no effect because of a conflict.
    pub conflicts: u32,
    /// The copy of a client that follows a shape.
    pub live: SimCopy,
    next_token: u64,
}

impl ClientHistory {
    /// A new token.
    pub fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    /// Notes a request that is about to be sent for the first time.
    pub fn begin(&mut self, request: &SimRequest) {
        if let RegisterAction::Write(value) | RegisterAction::Swap { to: value, .. } =
            seen(request.register, request.action)
        {
            self.written.entry(request.register).or_default().insert(value);
        }
    }

    /// Notes the result of a request.
    pub fn end(&mut self, request: &SimRequest, observed: Option<Observed>, now: u64) {
        let fate = match observed {
            Some(Observed::Done(true)) => Fate::Acknowledged,
            Some(Observed::Done(false)) | None => Fate::Refused,
            Some(Observed::Unknown) => Fate::Unknown,
            Some(Observed::Value(_)) => Fate::Refused,
        };
        if let Register::SetUp(_) = request.register {
            return;
        }
        if request.action != RegisterAction::Read && request.register != Register::Database {
            self.fates.insert(request.token, fate);
        }
        if let Some(BankTransfer { read, written, .. }) = &request.transfer {
            let took_effect = observed == Some(Observed::Done(true));
            self.committed += u32::from(took_effect);
            self.conflicts += u32::from(observed == Some(Observed::Done(false)));
            let returned = if took_effect { now } else { u64::MAX };
            let read = read.clone();
            let written = written.clone();
            let called = request.called;
            self.transfers.push((Some(request.token), ObservedTransaction { read, written, called, returned }));
            return;
        }
        if let Some(observed) = observed {
            let action = seen(request.register, request.action);
            let operation = RegisterOperation { action, observed, called: request.called, returned: now };
            self.operations.entry(request.register).or_default().push(operation);
        }
    }

    /// The last value that a client saw in a register. A compare-and-swap from this value can succeed.
    #[must_use]
    pub fn last_value(&self, register: Register) -> Option<u64> {
        let operations = self.operations.get(&register)?;
        operations.iter().rev().find_map(|operation| match (operation.action, operation.observed) {
            (_, Observed::Value(value)) if value != 0 => Some(value),
            (RegisterAction::Write(value), Observed::Done(true)) => Some(value),
            (RegisterAction::Swap { to, .. }, Observed::Done(true)) => Some(to),
            _ => None,
        })
    }

    /// How many operations have an answer.
    #[must_use]
    pub fn answered(&self) -> usize {
        let known = |operation: &&RegisterOperation| operation.observed != Observed::Unknown;
        let transfers = self.transfers.iter().filter(|(_, transaction)| transaction.returned != u64::MAX);
        self.operations.values().flatten().filter(known).count() + transfers.count()
    }
}

/// An action with the value that reads will show: for a file, that is a part of its digest.
fn seen(register: Register, action: RegisterAction) -> RegisterAction {
    match (register, action) {
        (Register::File(_), RegisterAction::Write(value)) => {
            RegisterAction::Write(file_value(&workload::blob(value).digest))
        }
        (_, action) => action,
    }
}

impl SimClient {
    #[must_use]
    pub fn new(random: Random) -> SimClient {
        SimClient { random, stage: ClientStage::Resting, script: None, turn: 0 }
    }

    /// Draws the next request.
    pub fn draw(&mut self, scenario: &Scenario, history: &mut ClientHistory, now: u64) -> SimRequest {
        let random = &mut self.random;
        let transfers = scenario.transfers_percent;
        let register = if transfers > 0 && random.percent(transfers) {
            Register::Accounts
        } else if random.percent(scenario.database_percent) {
            Register::Database
        } else if random.percent(scenario.media_percent) {
            Register::File(random.below(scenario.registers))
        } else {
            Register::Row(random.below(scenario.registers))
        };
        let token = history.token();
        let last = history.last_value(register);
        let action = if random.percent(scenario.reads_percent) {
            RegisterAction::Read
        } else {
            match (random.below(10), register, last) {
                (0..2, Register::Row(_), Some(from)) => RegisterAction::Swap { from, to: token },
                (2..4, _, Some(_)) => RegisterAction::Delete,
                _ => RegisterAction::Write(token),
            }
        };
        let keyless = random.percent(scenario.keyless_percent) && register != Register::Accounts;
        let key = (!keyless).then(|| key(token, now, random));
        SimRequest::new(register, action, token, key, now)
    }
}

/// An idempotency key as real clients make them: half are UUIDs of version 7, half are other text.
fn key(token: u64, now: u64, random: &mut Random) -> IdempotencyKey {
    let text = if random.percent(50) {
        let millis = super::node::EPOCH_MS + now / 1_000;
        let mut noise = [0; 10];
        noise[..8].copy_from_slice(&token.to_be_bytes());
        uuid::Builder::from_unix_timestamp_millis(millis, &noise).into_uuid().to_string()
    } else {
        format!("request {token}")
    };
    IdempotencyKey::new(text).expect("a key that is well formed")
}

/// What the outcome of a write means for the history; `None` if the write had no effect at all.
#[must_use]
pub fn observe(request: &SimRequest, outcome: &Outcome) -> Option<Observed> {
    match outcome {
        Ok(_) => Some(Observed::Done(true)),
        Err(rejection) => match (request.action, rejection.code) {
            (RegisterAction::Swap { .. } | RegisterAction::Delete, Code::ExpectationFailed)
            | (RegisterAction::Delete, Code::MediaNotFound | Code::DatabaseNotFound)
            | (_, Code::Conflict) => Some(Observed::Done(false)),
            // For example, the key's date was too far ahead. An earlier attempt may still be executed.
            _ if request.in_doubt || request.attempts > 1 => Some(Observed::Unknown),
            _ => None,
        },
    }
}

/// Whether a failed attempt may have an effect.
#[must_use]
pub fn leaves_doubt(failure: &WriteFailure) -> bool {
    match failure {
        WriteFailure::OutcomeUnknown => true,
        WriteFailure::Unavailable(_) | WriteFailure::Overloaded | WriteFailure::BlobNotHeld => false,
    }
}

/// Whether a client sends a request again after an attempt that gave nothing.
#[must_use]
pub fn may_repeat(request: &SimRequest) -> bool {
    let keyed = request.key.is_some() || request.action == RegisterAction::Read;
    request.attempts < ATTEMPTS_MAX && (keyed || !request.in_doubt)
}
