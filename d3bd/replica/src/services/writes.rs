//! The write path: admits an operation, hands it to the driver and waits for its outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::WaitState;
use d3b::command::{Command, GENERATED_KEY_PREFIX};
use d3b::entry::WriteLimits;
use d3b::operation::KeyedOperation;
use d3b::script::{ScriptReader, ScriptText};
use d3b::sql::{Sql, StatementInfo};
use d3b::{
    AccessChange, ApiError, Author, BlobReference, CatalogueOperation, Code, DatabaseName, DatabaseOperation, Effect,
    IdempotencyKey, MediaChange, Operation, OperationResult, Slot,
};
use d3b_driver::{DriverStatus, Event, WriteFailure, WriteRequest, precedes_key_lookup};
use d3b_engine::Readers;
use d3b_engine::reader::CancelToken;
use d3b_paxos::types::Ticks;
use futures_util::future::Either;
use scopeguard::ScopeGuard;

use super::driver::DriverClient;
use super::files::upload::Uploads;
use super::limiter::Limiter;
use super::reads::Reads;
use super::request::client;
use super::request::describe::excerpt;
use super::request::errors::{EXPIRY_RETRY_AFTER, about, busy, throttled, unavailable};
use super::request::options::{ReadOptions, WriteOptions};
use super::request::statements::{StatementKind, TEXT_BYTES_MAX};
use crate::error::stopping;
use crate::event_loop::replies::HeldForWrite;
use crate::storage::blobs::BlobStore;
use crate::tasks::fair_share::PermitPool;

/// Commands up to this size, in bytes, are exempt from [`Writes::memory`] and from their database's window.
const SMALL_WRITE: usize = 16 << 10;

/// A batch with more statements waits for the write lock without asking whether it needs to.
const INSPECTED_MAX: usize = 256;

/// How long an access change waits for the other replicas to apply it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A refused write has at least this long to find the outcome of its idempotency key.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a successful write.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteResponse {
    pub result: OperationResult,
    /// The slot of the log entry that executed the write.
    pub slot: Slot,
    /// The idempotency key under which the outcome is stored. SQL sent without a key has no stored outcome.
    pub key: Option<IdempotencyKey>,
}

/// The size of a write, in bytes.
#[derive(Debug, Clone, Copy)]
struct WriteSize {
    /// The size of its command in the log.
    command: usize,
    /// See [`Operation::statement_bytes`].
    statements: usize,
}

/// Returns the statements of a short batch or script that may write, if they are all [conditional](Sql::is_conditional).
fn conditional_writes(operation: &Operation) -> Option<Vec<Sql>> {
    let conditional = |sql: &Sql| sql.info().may_write().then(|| sql.is_conditional().then(|| sql.clone()));
    match operation {
        Operation::Database(_, DatabaseOperation::Script(ScriptText::Inline(text))) if text.len() <= SMALL_WRITE => {
            // An invalid script is rejected as a whole.
            ScriptReader::new(&text[..]).map_while(Result::ok).filter_map(|it| conditional(&it.sql)).collect()
        }
        _ => {
            let batch = operation.batch().filter(|it| it.media.is_none() && it.statements.len() <= INSPECTED_MAX)?;
            batch.statements.iter().filter_map(|it| conditional(&it.sql)).collect()
        }
    }
}

/// Whether an operation is a batch or a transaction that writes nothing but deletions. An abort is an empty transaction.
fn only_deletes(operation: &Operation) -> bool {
    let has_no_upload = match operation {
        Operation::Database(_, DatabaseOperation::Sql(batch)) => {
            !matches!(batch.media, Some(MediaChange::Upload { .. }))
        }
        Operation::Database(_, DatabaseOperation::Transaction(_)) => true,
        _ => false,
    };
    has_no_upload
        && operation.statements().all(|statement| {
            let info = statement.sql.info();
            !info.may_write() || matches!(*info, StatementInfo::Delete | StatementInfo::Drop { .. })
        })
}

/// The size of an operation in the log, in bytes.
fn encoded_size(operation: &Operation) -> usize {
    let size = postcard::serialized_size(operation);
    size.expect("every operation is serializable")
}

/// Limits an operation on the catalogue. Only a restored database's list of media files may be longer.
fn check_catalogue_size(operation: &Operation, size: usize) -> Result<(), ApiError> {
    let is_for_catalogue = match operation {
        Operation::Database(db, _) => db.is_catalogue(),
        Operation::Catalogue(_) => operation.restore_origin().is_none(),
    };
    if !is_for_catalogue || size <= Operation::CATALOGUE_BYTES_MAX {
        return Ok(());
    }
    let kib = Operation::CATALOGUE_BYTES_MAX >> 10;
    let detail = format!("a change to accounts, sinks or the catalogue may have at most {kib} KiB");
    Err(ApiError::new(Code::TooLarge, detail).with_hint("shorten its lists and values"))
}

/// Replicates operations.
pub struct Writes {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) uploads: Arc<Uploads>,
    pub(crate) blobs: BlobStore,
    /// Size of in-flight commands, in KiB. The driver also rejects commands beyond its own capacity.
    pub(crate) memory: PermitPool,
    pub(crate) limiter: Arc<Limiter>,
    pub(crate) limits: WriteLimits,
}

impl Writes {
    /// Replicates an operation and waits for its outcome.
    ///
    /// If the operation references a blob, the blob must already be in the local store. The driver proposes the
    /// operation only once a majority has the blob.
    ///
    /// # Errors
    ///
    /// Fails if the replicated outcome is a rejection or if no outcome arrives. An `outcome-unknown` error carries the
    /// key that the client can use to look up the outcome later.
    pub fn write(
        &self,
        operation: Operation,
        options: WriteOptions,
    ) -> impl Future<Output = Result<WriteResponse, ApiError>> + Send {
        match options.key {
            None => Either::Left(self.propose(operation, options)),
            Some(_) => Either::Right(Box::pin(self.write_with_key(operation, options))),
        }
    }

    /// Any write with a key may be a retry. If it is refused, the outcome of an earlier attempt takes precedence.
    async fn write_with_key(&self, operation: Operation, options: WriteOptions) -> Result<WriteResponse, ApiError> {
        let db = operation.database();
        let scope = operation.key_scope();
        let refusal = match self.propose(operation, options.clone()).await {
            // An unavailable replica cannot look anything up.
            Err(error) if may_look_up(&error) && error.code.status() != 503 => error,
            outcome => return outcome,
        };
        let lookup = self.stored(db, scope, &options, Instant::now() + LOOKUP_TIMEOUT);
        match client::despite_cancellation(lookup).await {
            Ok(stored) => stored.unwrap_or(Err(refusal)),
            // These codes never claim that a write with a key had no effect.
            Err(_) if refusal.code.retry() != d3b::Retry::Never => Err(refusal),
            Err(_) => Err(refusal.in_doubt()),
        }
    }

    /// Returns the outcome that `db` has stored for an identical request with the same idempotency key and [scope](Operation::key_scope).
    pub(crate) async fn stored(
        &self,
        db: DatabaseName,
        scope: DatabaseName,
        options: &WriteOptions,
        deadline: Instant,
    ) -> Result<Option<Result<WriteResponse, ApiError>>, ApiError> {
        let Some(key) = options.key.clone() else { return Ok(None) };
        let read = ReadOptions::linearizable(deadline);
        let driver = Arc::clone(&self.driver);
        let account = options.author.as_ref().ok().and_then(|author| author.identity.account().cloned());
        let stored = self.reads.on_database(db.clone(), read, move |readers, db, token| {
            let time_ms = driver.log_time_ms()?;
            if readers.catalogue.origin(db)?.is_none() {
                readers.catalogue.check_has_keys(db, time_ms)?;
            }
            // Loading the schema may outlast the deadline. If it finishes, a retry finds the key in time.
            let token = CancelToken::detached().charged_to(token.account.clone());
            let stored = readers.metadata.scoped_request(db, &scope, account.as_ref(), &key, &token)?;
            Ok(stored.filter(|stored| !stored.has_expired(time_ms)))
        });
        Ok(stored.await?.filter(|stored| stored.request == options.request).map(|stored| match stored.outcome {
            Ok(result) => Ok(WriteResponse { result, slot: stored.slot, key: options.key.clone() }),
            Err(rejection) => Err(ApiError { settled: true, ..about(&stored.subject.unwrap_or(db), rejection) }),
        }))
    }

    /// Ends a catalogue request that has failed a check outside the log. The log decides between that error and any other
    /// attempt with the same idempotency key and [scope](Operation::key_scope).
    pub(crate) async fn refuse(
        &self,
        scope: DatabaseName,
        error: ApiError,
        options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        if options.key.is_none() || !may_look_up(&error) || error.is_transient() || error.code == Code::Cancelled {
            return Err(error);
        }
        let db = error.db.clone();
        let refusal =
            Operation::Catalogue(CatalogueOperation::Refusal { db: scope, rejection: Box::new(error.into()) });
        let deadline = options.deadline.max(Instant::now() + LOOKUP_TIMEOUT);
        self.write(refusal, WriteOptions { deadline, ..options }).await.map_err(|error| ApiError { db, ..error })
    }

    /// Like [`Writes::write`], for a write that has no earlier attempt.
    pub(crate) async fn propose(
        &self,
        mut operation: Operation,
        mut options: WriteOptions,
    ) -> Result<WriteResponse, ApiError> {
        self.driver.check_quarantine()?;
        let request = client::current();
        client::check(request.as_deref())?;
        let throttle = &self.reads.readers.activity.throttle;
        let is_latency_bound = request.is_some_and(|request| throttle.is_latency_bound(request.cpu.client()));
        let author = Author { is_latency_bound, ..options.author.map_err(|error| *error)? };
        let db = operation.subject();
        let executor = operation.database();
        self.reads.check_served(&executor, options.deadline).await?;
        if operation.is_erasure() {
            Box::pin(self.reads.check_may_erase(&db, &author, options.deadline)).await?;
        }
        let is_exempt = author.is_exempt;
        let stores_key = options.key.is_some() || !operation.may_have_serial();
        if stores_key && !is_exempt && self.may_lack_key_space(&executor) {
            Box::pin(self.check_key_space(&operation)).await?;
        }
        let size = encoded_size(&operation);
        check_catalogue_size(&operation, size)?;
        let is_large = size.max(operation.statement_bytes()) > Operation::INLINE_BYTES_MAX;
        if is_large && operation.batch().is_some_and(|batch| batch.media.is_some()) {
            let mib = Operation::INLINE_BYTES_MAX >> 20;
            let detail = format!("a write with a media file may have {mib} MiB of SQL and arguments");
            return Err(ApiError::new(Code::TooLarge, detail).with_hint("send the other rows in a write of their own"));
        }
        if is_large && operation.has_only_statements() {
            // Like receiving the request body, this does not count against the deadline.
            let started_at = Instant::now();
            operation = Box::pin(self.uploads.store_large(operation, is_exempt)).await?;
            options.deadline += started_at.elapsed();
        }
        let statement_bytes = operation.statement_bytes();
        let _pin = match operation.blob() {
            Some(_) => Box::pin(self.uploads.send_to_bucket(&operation, &mut options.deadline)).await?,
            None => None,
        };
        let blob = operation.blob();
        let retained = blob.filter(|_| !is_exempt && operation.needs_blob_to_apply());
        let need = d3b_driver::need(&operation);
        let busy_until = options.busy_timeout.map_or(options.deadline, |timeout| Instant::now() + timeout);
        let waits_for_lock = operation.waits_for_lock()
            && match conditional_writes(&operation) {
                Some(statements) => !Box::pin(self.are_no_ops(&db, statements, options.deadline)).await,
                None => true,
            };
        let ticket = self.driver.ticket();
        let origin = self.driver.origin(ticket);
        let unsent = self.driver.replies.unsent(ticket);
        // A write with a file can wait minutes to be proposed. A serial number would keep all later ones from being
        // discarded for that long.
        let has_serial = options.key.is_none() && operation.may_have_serial();
        debug_assert!(!has_serial || blob.is_none(), "a write with a file has no serial number");
        let serial = has_serial.then(|| self.driver.replies.number_write(ticket));
        let has_key = options.key.is_some();
        let key = match options.key {
            Some(key) => key,
            None if has_serial => origin.key(),
            None => secret_key()?,
        };
        let scope = operation.key_scope();
        let stored = (!has_serial).then(|| key.clone());
        let text = excerpt(&operation, TEXT_BYTES_MAX);
        // The writes in the window may be waiting for the lock, so a commit does not wait for them.
        let may_queue =
            waits_for_lock && !matches!(operation, Operation::Database(_, DatabaseOperation::Transaction(_)));
        let keyed = KeyedOperation { key, request: options.request, operation };
        let limits = self.limits.stamp();
        let counters = options.counters;
        let author = Some(author);
        let command = Bytes::from(d3b::command::encode(&Command { origin, author, serial, counters, limits, keyed }));
        assert!(!command.is_empty(), "the driver acknowledges an empty command without proposing it");
        let running = self.reads.statements.begin(&db, StatementKind::Write(ticket), text);
        let request = running.request.as_deref();
        let size = WriteSize { command: command.len(), statements: statement_bytes };
        let admit = self.admit_write(&db, &executor, size, may_queue.then_some(busy_until), options.deadline);
        let admitted = tokio::select! {
            biased;
            admitted = admit => admitted,
            () = client::gone(request) => Err(about(&db, client::check(request).err().unwrap_or_else(client::stopped_waiting))),
        };
        let admission = admitted.inspect_err(|_| running.is_withdrawn.store(true, Ordering::Relaxed))?;
        running.set_state(WaitState::Committing);
        self.driver.check_disk_space(need, command.len())?;
        let pin = blob.map(|blob| self.blobs.pin_uploaded(&blob)).transpose()?;
        let busy_until = waits_for_lock.then(|| self.driver.clock.ticks(busy_until));
        let reply = self.driver.replies.expect_write(ticket, HeldForWrite { _pin: pin, ..admission });
        self.driver.send(Event::Write(WriteRequest {
            ticket,
            command,
            need,
            blob,
            busy_until,
            deadline: self.driver.clock.ticks(options.deadline),
            extension: Ticks(options.extension.as_secs().saturating_mul(1_000)),
        }))?;
        ScopeGuard::into_inner(unsent);
        if let Some(blob) = retained {
            self.uploads.charge_while_retained(db.clone(), blob);
        }
        let started_at = Instant::now();
        // Without a reply, the process is shutting down. The write may have been proposed.
        let outcome = reply.await.unwrap_or(Err(WriteFailure::OutcomeUnknown));
        crate::metrics::PROPOSALS.add_since(started_at);
        if matches!(outcome, Err(WriteFailure::Busy)) {
            running.is_withdrawn.store(true, Ordering::Relaxed);
            client::check(request).map_err(|cancelled| about(&db, cancelled))?;
        }
        let (slot, outcome) = outcome.map_err(|failure| {
            crate::metrics::PROPOSALS_FAILED.fetch_add(1, Ordering::Relaxed);
            write_failure(failure, &scope, stored.as_ref()).with_db(db.as_str())
        })?;
        running.set_outcome(slot, &outcome);
        let result = outcome
            .map_err(|rejection| ApiError { settled: has_key && is_final(&rejection), ..about(&db, rejection) })?;
        Ok(WriteResponse { result, slot, key: stored })
    }

    /// Whether [`Writes::check_key_space`] may fail for an operation that `executor` executes. Does not block.
    fn may_lack_key_space(&self, executor: &DatabaseName) -> bool {
        let readers = &self.reads.readers;
        executor.is_catalogue()
            || readers.catalogue.known_id(executor).is_none()
            || readers.metadata.has_many_keys(executor)
    }

    /// Checks that a quota leaves space for an operation's idempotency key, as of this replica's last applied entry. The catalogue
    /// stores the keys of its own operations, and those for a name without a database.
    async fn check_key_space(&self, operation: &Operation) -> Result<(), ApiError> {
        let executor = operation.database();
        let scope = operation.key_scope();
        let is_deletion = only_deletes(operation);
        let driver = Arc::clone(&self.driver);
        let limiter = Arc::clone(&self.limiter);
        let token = CancelToken::detached().charged_to(client::current().map(|it| it.cpu.clone()).unwrap_or_default());
        let check = move |readers: &Readers| {
            if executor.is_catalogue() || readers.catalogue.resolve(&executor)?.is_none() {
                let (quota, _) = readers.catalogue.quota(&scope)?;
                Ok(quota.map_or(Ok(()), |_| limiter.admit_catalogue_key(&scope)))
            } else if readers.metadata.has_many_keys(&executor) {
                let checked = readers.metadata.check_key_space(&executor, is_deletion, driver.log_time_ms()?, &token);
                Ok(checked.map_err(|rejection| throttled(rejection.into(), EXPIRY_RETRY_AFTER)))
            } else {
                Ok(Ok(()))
            }
        };
        self.reads.look_up(check).await?
    }

    /// Changes accounts or tokens, and returns the slot of the change and the number of tokens it revoked.
    ///
    /// Waits until every reachable member except read replicas has applied the change, so that a deleted account is
    /// rejected everywhere.
    ///
    /// # Errors
    ///
    /// Fails if the author is not authorized, the change conflicts with existing accounts, or the cluster is
    /// unavailable.
    pub async fn change_access(&self, change: AccessChange, options: WriteOptions) -> Result<(Slot, u64), ApiError> {
        let response = self.write(Operation::from(change), options).await?;
        let slot = response.slot;
        let revoked = match response.result {
            OperationResult::Results(results) => results.iter().map(|result| result.rows_affected).sum(),
            OperationResult::Catalogue { .. } => 0,
        };
        let applied_everywhere = |status: &DriverStatus| {
            status.members.iter().all(|member| {
                let is_here = member.id == self.driver.replica;
                is_here
                    || member.is_reader
                    || !member.reachable
                    || member.accounts_changed >= slot
                    || member.applied.is_some_and(|applied| applied >= slot)
            })
        };
        // A lagging replica must not delay the response.
        let _ = self.driver.wait_for(Instant::now() + PROPAGATION_TIMEOUT, applied_everywhere).await;
        Ok((slot, revoked))
    }

    /// Ensures that a majority has a blob. Each replica keeps it for the grace period.
    pub(crate) async fn hold(&self, blob: BlobReference, deadline: Instant) -> Result<(), ApiError> {
        let ticket = self.driver.ticket();
        let held = HeldForWrite { _pin: Some(self.blobs.pin_uploaded(&blob)?), ..HeldForWrite::default() };
        let reply = self.driver.replies.expect_write(ticket, held);
        let deadline = self.driver.clock.ticks(deadline);
        let request = WriteRequest {
            ticket,
            command: Bytes::new(),
            need: d3b_driver::Need::Little,
            blob: Some(blob),
            busy_until: None,
            deadline,
            extension: Ticks(0),
        };
        let unsent = self.driver.replies.unsent(ticket);
        self.driver.send(Event::Write(request))?;
        ScopeGuard::into_inner(unsent);
        match reply.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(failure)) => Err(ApiError::new(Code::NoQuorum, failure.to_string())),
            Err(_) => Err(stopping()),
        }
    }

    /// Asks SQLite whether conditional statements have nothing to do. If that changes before their slot, the lock holder's commit
    /// is validated as usual.
    pub(crate) async fn are_no_ops(&self, db: &DatabaseName, statements: Vec<Sql>, deadline: Instant) -> bool {
        // Most of the time is left for the write.
        let options =
            ReadOptions::linearizable(Instant::now() + deadline.saturating_duration_since(Instant::now()) / 4);
        let inspected = self.reads.on_database(db.clone(), options, move |readers, db, token| {
            Ok(statements.iter().all(|sql| readers.queries.inspect(db, sql, token).is_ok_and(|it| it.is_no_op)))
        });
        inspected.await.unwrap_or(false)
    }

    /// Applies backpressure to a write. Small writes need no permit, because the connection limit bounds their total
    /// size. With `paced_until`, a large write first waits for its database's window, until then at most.
    async fn admit_write(
        &self,
        db: &DatabaseName,
        executor: &DatabaseName,
        size: WriteSize,
        paced_until: Option<Instant>,
        deadline: Instant,
    ) -> Result<HeldForWrite, ApiError> {
        let window = match paced_until {
            Some(until) if size.command > SMALL_WRITE => {
                // Half of the time is left for the write.
                let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
                Box::pin(self.limiter.enter_window(db, size.command, until.min(halfway))).await
            }
            _ => None,
        };
        let bytes = size.command.max(size.statements);
        let is_large = bytes > SMALL_WRITE;
        let has_room = || !self.reads.readers.progress.is_crowded(db, executor, is_large);
        loop {
            if !has_room() {
                self.reads.wait_for_engine(deadline, has_room).await.map_err(crowded)?;
            }
            if !is_large {
                return Ok(HeldForWrite::default());
            }
            let kib = bytes.div_ceil(1 << 10) as u64;
            let permit = self.memory.wait(&client::current_client(), kib, deadline).await?;
            // The writes that held the permits may have filled the queues.
            if has_room() {
                return Ok(HeldForWrite { _pin: None, _memory: Some(permit), _window: window });
            }
        }
    }
}

/// Whether the log's rejection of an entry also holds for every other attempt with its idempotency key.
fn is_final(rejection: &d3b::Rejection) -> bool {
    // Only the lookup of the key can find an effect. Without one, `key-expired` means that the key is not valid yet.
    rejection.effect != Effect::None || !precedes_key_lookup(rejection.code) && rejection.code != Code::KeyExpired
}

/// Whether an error leaves open what earlier attempts have done, and the client is allowed to learn that.
fn may_look_up(error: &ApiError) -> bool {
    error.is_refusal() && error.effect == Effect::None && !matches!(error.code, Code::Unauthorized | Code::Forbidden)
}

/// Refuses a write that has timed out while it was waiting for capacity in the engine's queues.
fn crowded(error: ApiError) -> ApiError {
    if error.code != Code::RequestTimeout {
        return error;
    }
    ApiError::new(Code::Overloaded, "too many earlier writes are waiting behind long-running ones")
        .with_hint("retry later with the same idempotency key, or increase the timeout")
}

/// Generates an idempotency key for a write that has none. Must be unguessable: it grants access to the stored result.
fn secret_key() -> Result<IdempotencyKey, ApiError> {
    Ok(IdempotencyKey::new(format!("{GENERATED_KEY_PREFIX}{:032x}", u128::from_be_bytes(d3b::random_bytes())))?)
}

/// Builds the error for a write that has no outcome. `key` is the key under which the outcome will be stored.
fn write_failure(failure: WriteFailure, db: &DatabaseName, key: Option<&IdempotencyKey>) -> ApiError {
    let detail = failure.to_string();
    match failure {
        WriteFailure::Unavailable(reason) => unavailable(reason),
        WriteFailure::Overloaded => ApiError::new(Code::Overloaded, detail),
        WriteFailure::Busy => busy(),
        WriteFailure::BlobNotHeld => ApiError::new(Code::NoQuorum, detail),
        WriteFailure::OutcomeUnknown => {
            let key = key.map(|key| key.as_str().to_owned());
            let hint = match &key {
                Some(key) => {
                    format!("check whether the write took effect with GET /v1/db/{}/requests/{key}", db.in_path())
                }
                None => "read the data to check whether the write took effect; a write with an Idempotency-Key is \
                     safe to retry"
                    .to_owned(),
            };
            ApiError { idempotency_key: key, ..ApiError::new(Code::OutcomeUnknown, detail).with_hint(hint) }
        }
    }
}
