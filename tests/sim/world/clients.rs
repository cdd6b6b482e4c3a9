//! Simulated client state and the recorded history of all requests.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{Code, IdempotencyKey, Outcome, ReplicaId, Slot, Ticket};
use d3b_driver::WriteFailure;

use super::machine::file_value;
use super::scenario::Scenario;
use super::shapes::SimCopy;
use super::tenants::TenantRequest;
use super::transactions::SimTransaction;
use super::transfers::{BankTransfer, Program};
use super::workload::{self, Register};
use crate::serializability::ObservedTransaction;
use d3b_tests::linearizability::{Observed, RegisterAction, RegisterOperation};
use d3b_tests::rng::Random;

/// Maximum number of attempts per request.
const ATTEMPTS_MAX: u32 = 6;

/// A client request.
#[derive(Debug, Clone)]
pub struct SimRequest {
    pub register: Register,
    pub action: RegisterAction,
    /// Identifies the request. A write also stores its token, so that duplicate execution can be detected.
    pub token: u64,
    /// The idempotency key. A write without one is not retried if it may have been executed.
    pub key: Option<IdempotencyKey>,
    /// When the request was first sent.
    pub called: u64,
    /// For a transfer, what it has read and written, once its statements have run.
    pub transfer: Option<BankTransfer>,
    /// For a transfer, its transaction.
    pub transaction: Option<SimTransaction>,
    /// Number of attempts so far.
    pub attempts: u32,
    /// Whether an earlier attempt may have taken effect, or still might.
    pub may_have_executed: bool,
    /// The minimum slot that a read must observe: the highest slot visible to any client when the request was first
    /// sent.
    pub floor: Slot,
}

impl SimRequest {
    /// Creates a request that has not been sent yet.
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
            transaction: None,
            attempts: 0,
            may_have_executed: false,
            floor,
        }
    }
}

#[derive(Debug, Clone)]
pub enum ClientStage {
    /// Idle until the next request.
    Idle,
    /// About to send or retry this request.
    Sending(SimRequest),
    /// Waiting for a response.
    Waiting { request: SimRequest, replica: ReplicaId, ticket: Ticket },
    /// Finished.
    Done,
}

#[derive(Debug)]
pub struct SimClient {
    pub random: Random,
    pub stage: ClientStage,
    /// For a scripted client, its replica and the requests to send in order.
    pub script: Option<(ReplicaId, Vec<(Register, RegisterAction)>)>,
    /// Incremented at each step, so that timeouts from earlier steps can be ignored.
    pub step: u64,
}

/// The outcome of a request that stores a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// Took effect exactly once.
    Acknowledged,
    /// Did not take effect and never will.
    Refused,
    /// May have taken effect.
    Unknown,
}

/// All clients' requests and responses.
#[derive(Debug, Default)]
pub struct ClientHistory {
    /// The operations on each register, for the linearizability checker.
    pub operations: BTreeMap<Register, Vec<RegisterOperation>>,
    /// The outcome of each request, by its token.
    pub fates: BTreeMap<u64, Fate>,
    /// Every value that a client has attempted to write. A stale read must return one of them.
    pub written: BTreeMap<Register, BTreeSet<u64>>,
    /// Committed and possibly committed transfers, with their tokens, and reads of all accounts.
    pub transfers: Vec<(Option<u64>, ObservedTransaction)>,
    /// Number of transfers acknowledged as committed.
    pub committed: u32,
    /// Number of transfers whose commit was rejected.
    pub conflicts: u32,
    /// A shape subscriber's local copy.
    pub live: SimCopy,
    next_token: u64,
}

impl ClientHistory {
    /// Allocates a new token.
    pub fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    /// Records a request before its first attempt.
    pub fn begin(&mut self, request: &SimRequest) {
        if let RegisterAction::Write(value) | RegisterAction::Swap { to: value, .. } =
            seen(request.register, request.action)
        {
            self.written.entry(request.register).or_default().insert(value);
        }
    }

    /// Records a request's result.
    pub fn end(&mut self, request: &SimRequest, observed: Option<Observed>, now: u64) {
        let fate = match observed {
            Some(Observed::Done(true)) => Fate::Acknowledged,
            Some(Observed::Done(false)) | None => Fate::Refused,
            Some(Observed::Unknown) => Fate::Unknown,
            Some(Observed::Value(_)) => Fate::Refused,
        };
        if let Register::Tenant(_) = request.register {
            self.fates.insert(request.token, fate);
        }
        if let Register::SetUp(_) | Register::Tenant(_) = request.register {
            return;
        }
        let is_read_only = request.transfer.as_ref().is_some_and(|transfer| transfer.program == Program::Read);
        if request.action != RegisterAction::Read && request.register != Register::Database && !is_read_only {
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
            // Even a transaction that fails has only read committed data.
            let seen = ObservedTransaction { read: read.clone(), written: Vec::new(), called: 0, returned: now };
            self.transfers.extend((!took_effect).then_some((None, seen)));
            if took_effect || !is_read_only {
                let token = (!is_read_only).then_some(request.token);
                self.transfers.push((token, ObservedTransaction { read, written, called, returned }));
            }
            return;
        }
        if let Some(observed) = observed.filter(|_| request.register != Register::Accounts) {
            let action = seen(request.register, request.action);
            let operation = RegisterOperation { action, observed, called: request.called, returned: now };
            self.operations.entry(request.register).or_default().push(operation);
        }
    }

    /// The last value observed in a register, from which a compare-and-swap can succeed.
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

    /// Number of operations with a known outcome.
    #[must_use]
    pub fn completed(&self) -> usize {
        let known = |operation: &&RegisterOperation| operation.observed != Observed::Unknown;
        let transfers = self.transfers.iter().filter(|(_, transaction)| transaction.returned != u64::MAX);
        self.operations.values().flatten().filter(known).count() + transfers.count()
    }
}

/// Translates an action's value to what reads will return. For a file, that is a prefix of its digest.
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
        SimClient { random, stage: ClientStage::Idle, script: None, step: 0 }
    }

    /// Generates the next request.
    pub fn draw(&mut self, scenario: &Scenario, history: &mut ClientHistory, now: u64) -> SimRequest {
        let random = &mut self.random;
        let transfers = scenario.transfers_percent;
        let register = if scenario.has_tenants && random.percent(70) {
            Register::Tenant(TenantRequest::draw(random))
        } else if transfers > 0 && random.percent(transfers) {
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
        let action = if !matches!(register, Register::Tenant(_)) && random.percent(scenario.reads_percent) {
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

/// Generates an idempotency key. Half are UUIDv7 and half are arbitrary strings, as with real clients.
fn key(token: u64, now: u64, random: &mut Random) -> IdempotencyKey {
    let text = if random.percent(50) {
        let millis = super::node::EPOCH_MS + now / 1_000;
        let mut noise = [0; 10];
        noise[..8].copy_from_slice(&token.to_be_bytes());
        uuid::Builder::from_unix_timestamp_millis(millis, &noise).into_uuid().to_string()
    } else {
        format!("request {token}")
    };
    IdempotencyKey::new(text).expect("invalid idempotency key")
}

/// Maps a write's outcome to a history observation, or `None` if the write had no effect.
#[must_use]
pub fn observe(request: &SimRequest, outcome: &Outcome) -> Option<Observed> {
    match outcome {
        Ok(_) => Some(Observed::Done(true)),
        Err(rejection) => match (request.action, rejection.code) {
            (RegisterAction::Swap { .. } | RegisterAction::Delete, Code::ExpectationFailed)
            | (RegisterAction::Delete, Code::MediaNotFound | Code::DatabaseNotFound)
            | (_, Code::Conflict | Code::TransactionNotFound) => Some(Observed::Done(false)),
            // For example, the key's timestamp was too far ahead. An earlier attempt may still be executed.
            _ if request.may_have_executed || request.attempts > 1 => Some(Observed::Unknown),
            _ => None,
        },
    }
}

/// Whether a failed attempt may still take effect.
#[must_use]
pub fn may_take_effect(failure: &WriteFailure) -> bool {
    match failure {
        WriteFailure::OutcomeUnknown => true,
        WriteFailure::Unavailable(_) | WriteFailure::Overloaded | WriteFailure::BlobNotHeld | WriteFailure::Busy => {
            false
        }
    }
}

/// Whether a request may be retried after a failed attempt.
#[must_use]
pub fn may_retry(request: &SimRequest) -> bool {
    let keyed = request.key.is_some() || request.action == RegisterAction::Read;
    request.attempts < ATTEMPTS_MAX && (keyed || !request.may_have_executed)
}
