//! A Hrana stream, which runs statements in order like a single SQLite connection.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use d3b::api::TransactionMode;
use d3b::functions::{Functions, StepFunctions, row_size};
use d3b::sql::pragma::{PRAGMAS, Pragma, is_true};
use d3b::sql::{Sql, StatementInfo};
use d3b::{
    ApiError, Arguments, Author, Client, Code, Counters, DatabaseName, Digest, Effect, IdempotencyKey, Operation,
    OperationResult, Reason, ResultParts, Statement, StatementResult, Value, sql,
};
use d3b_replica::{BeginOptions, Executed, Handle, Inspection, StatementRequest, WriteOptions};

use super::baton::{Baton, BatonTransaction};
use super::control::{Control, row};
use super::error::is_rejection;
use super::protocol::{NamedArgument, Stmt};
use crate::Result;
use crate::api::context::{RequestContext, Shared, request_digest};
use crate::api::parameters::{Options, TIMEOUT_MAX};
use crate::api::results::{Run, StreamedResult};
use crate::api::statement::check_size;
use crate::encode::dialect::Dialect;
use crate::encode::{self, BufferSink, Form, RowCounts};
use crate::server::error::bad_request;
use crate::server::memory::Memory;

/// The stream only holds this PRAGMA until its next transaction starts.
const DEFER: &str = "defer_foreign_keys";

/// Maximum size of a request's encoded results. The largest BLOB must fit as base64.
const ENCODED_BYTES_MAX: usize = 96 << 20;

/// The result encoding.
#[derive(Debug, Clone, Copy)]
pub(super) enum Encoding {
    Results(Dialect),
    /// Cursor entries.
    Entries(Dialect),
    /// libsql's pre-Hrana format.
    Plain,
}

impl Encoding {
    pub fn form(self, step: usize, shown: ResultParts) -> Form {
        match self {
            Encoding::Results(dialect) => Form::Hrana { shown, dialect },
            Encoding::Entries(dialect) => Form::HranaEntries { shown, step, dialect },
            Encoding::Plain => Form::Plain,
        }
    }
}

pub(super) struct Stream {
    shared: Arc<Shared>,
    db: DatabaseName,
    /// The author of writes, or the error to return if the caller may not write.
    author: Result<Author, Box<ApiError>>,
    client: Client,
    /// The options of the request, without `level`: Hrana reads are always linearizable.
    options: Options,
    state: Baton,
    /// Whether the stream is closed right after the steps that it is running.
    pub is_ending: bool,
    /// The idempotency key and digest of a request that the client may retry. It has a single statement.
    pub request: Option<(IdempotencyKey, Digest)>,
    /// Total size of this request's results, covered by `memory`.
    result_bytes: usize,
    memory: Memory,
    /// Total size of copied stored SQL, covered by `copies`.
    copied_bytes: usize,
    copies: Memory,
}

impl Stream {
    /// Resumes the stream described by `baton`, or opens a new one.
    ///
    /// # Errors
    ///
    /// Fails if `baton` is not valid for this database.
    pub fn open(ctx: &RequestContext, db: DatabaseName, baton: Option<&str>) -> Result<Stream> {
        let shared = Arc::clone(&ctx.shared);
        let state = baton.map_or_else(|| Ok(Baton::new(&db)), |baton| Baton::open(baton, &db))?;
        let memory = ctx.result_memory();
        let client = ctx.caller.client();
        let author = ctx.caller.author_for(&db);
        let copies = Memory::new(&shared.body_memory, client.clone());
        Ok(Stream {
            shared,
            db,
            author,
            client,
            options: Options { level: None, ..ctx.options },
            state,
            is_ending: false,
            request: None,
            result_bytes: 0,
            memory,
            copied_bytes: 0,
            copies,
        })
    }

    fn handle(&self) -> &Handle {
        &self.shared.handle
    }

    fn deadline(&self) -> Instant {
        self.options.timeout.deadline()
    }

    fn extension(&self) -> Duration {
        self.options.timeout.extension()
    }

    fn busy_timeout(&self) -> Option<Duration> {
        self.state.busy_timeout_ms.map(|ms| Duration::from_millis(ms.into()).min(TIMEOUT_MAX))
    }

    /// Returns the baton for the next request.
    pub fn baton(&self) -> String {
        self.state.to_baton()
    }

    /// Returns what `changes()` and similar functions would report.
    pub fn counters(&self) -> Counters {
        self.state.counters
    }

    /// Returns the memory reservation for this request's results.
    pub fn into_memory(self) -> Memory {
        self.memory
    }

    /// Closes the stream and rolls back its transaction.
    pub async fn close(&mut self) {
        if let Some(transaction) = self.state.transaction.take().or(self.state.suspended.take())
            && !transaction.committing
        {
            // Errors are ignored: the idle timeout eventually rolls the transaction back.
            let transactions = self.handle().transactions();
            let _ = Box::pin(transactions.roll_back(self.db.clone(), &transaction.id, self.deadline())).await;
        }
    }

    /// Whether no transaction is open. One whose COMMIT has failed stays open until it is rolled back.
    pub fn is_autocommit(&self) -> bool {
        self.state.transaction.is_none()
    }

    /// Whether a statement must run in an interactive transaction, the only place where the stream's PRAGMAs and temporary
    /// objects exist.
    fn needs_transaction(&self, sql: &Sql, has_functions: bool) -> bool {
        let has_pragmas = !self.state.foreign_keys || !self.state.switches.is_empty();
        let has_functions = has_functions || self.state.case_sensitive_like && !sql.info().involves_pragma();
        (has_pragmas && sql.info().may_write() || (has_functions || self.uses_temporary(sql)) && !is_local(sql))
            && !sql.info().is_vacuum()
    }

    /// Whether the stream has no state that a write would depend on.
    pub fn is_plain(&self) -> bool {
        self.state.foreign_keys
            && self.state.switches.is_empty()
            && self.state.temporary.is_empty()
            && !self.state.case_sensitive_like
    }

    fn uses_temporary(&self, sql: &Sql) -> bool {
        !self.state.temporary.is_empty() || sql.info().creates_temporary()
    }

    /// # Errors
    ///
    /// Fails if `id` is already in use or the stream's stored SQL limit would be exceeded.
    pub fn store_sql(&mut self, id: i32, text: String) -> Result<()> {
        self.state.check_capacity(&text)?;
        if self.state.stored.contains_key(&id) {
            return Err(bad_request(format!("stored SQL ID {id} is already in use")));
        }
        self.state.stored.insert(id, text);
        Ok(())
    }

    pub fn close_sql(&mut self, id: i32) {
        self.state.stored.remove(&id);
    }

    /// Resolves a request's SQL, given either inline or by ID.
    ///
    /// # Errors
    ///
    /// Fails unless exactly one of `sql` and `id` is given. Also fails if `id` is unknown or the memory limit is
    /// exceeded.
    pub fn text(&mut self, sql: Option<String>, id: Option<i32>) -> Result<String> {
        match (sql, id) {
            (Some(sql), None) => Ok(sql),
            (None, Some(id)) => {
                let stored = self.state.stored.get(&id);
                let stored = stored.ok_or_else(|| bad_request(format!("no stored SQL with ID {id}")))?;
                // A small request can reference a long statement many times.
                self.copied_bytes += stored.len();
                self.copies.grow(self.copied_bytes)?;
                Ok(stored.clone())
            }
            (None, None) | (Some(_), Some(_)) => Err(bad_request("a statement requires exactly one of sql and sql_id")),
        }
    }

    /// # Errors
    ///
    /// Fails if the SQL cannot be resolved, the named arguments are invalid, or the statement is too large.
    pub fn statement(&mut self, stmt: Stmt) -> Result<Statement> {
        let sql = self.text(stmt.sql, stmt.sql_id)?;
        let positional = stmt.args.unwrap_or_default().into_iter().map(|argument| argument.0).collect();
        let named = stmt.named_args.unwrap_or_default();
        let values = if named.is_empty() { positional } else { in_order(&sql, positional, named)? };
        let statement = Statement { sql: sql.into(), arguments: Arguments::Positional(values), expect: None };
        check_size(&statement)?;
        Ok(statement)
    }

    /// Describes a statement without running it.
    ///
    /// # Errors
    ///
    /// Fails if the statement cannot be prepared, or if the database or transaction is unavailable.
    pub async fn describe(&mut self, sql: Sql) -> Result<Inspection> {
        let is_readonly = Control::of(sql.info()).is_some_and(|control| !matches!(control, Control::Tuning(_)));
        // SQLite cannot prepare libsql's ALTER COLUMN. None of these statements has parameters or result columns.
        if is_readonly || matches!(sql.info(), StatementInfo::Alter | StatementInfo::Vacuum(_)) {
            return Ok(Inspection { parameters: Vec::new(), columns: Vec::new(), is_explain: false, is_readonly });
        }
        if sql.info().creates_temporary() {
            let parameters = sql::parameters(&sql).into_iter().map(|name| name.map(str::to_owned)).collect();
            return Ok(Inspection { parameters, columns: Vec::new(), is_explain: false, is_readonly: false });
        }
        let begins = self.is_autocommit() && !self.state.temporary.is_empty();
        let switches = self.state.switches.clone();
        if begins {
            Box::pin(self.begin(TransactionMode::Deferred, None)).await?;
        }
        let db = self.db.clone();
        let options = self.options.read();
        let inspection = match self.state.transaction.as_ref().filter(|transaction| !transaction.committing) {
            Some(transaction) => self.handle().transactions().inspect(db, &transaction.id, sql, options).await,
            None => self.handle().inspect(db, sql, options).await,
        };
        if begins {
            self.close().await;
            self.state.switches = switches;
        }
        inspection
    }

    /// Whether a statement's rows can be streamed. It must not change the stream state, because the baton is sent
    /// before the rows.
    pub fn can_stream(&self, sql: &Sql) -> bool {
        self.state.transaction.is_none()
            && self.state.temporary.is_empty()
            && !self.state.case_sensitive_like
            && sql.info().is_query()
            && !sql.info().involves_pragma()
            && !self.needs_counters(sql)
    }

    /// Starts a statement for which [`Stream::can_stream`] is true.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails before streaming starts.
    pub async fn streamed(&self, statement: Statement, form: Form) -> Result<StreamedResult> {
        let options = self.write_options();
        let run =
            Run { db: self.db.clone(), statement, options: self.options, write: Some(Box::new(move || options)), form };
        run.begin(self.handle().clone(), Memory::new(&self.shared.result_memory, self.client.clone())).await
    }

    /// Runs a statement and encodes its result.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails, is not allowed in the stream's current state, or the results exceed their limit.
    pub async fn run(
        &mut self,
        statement: Statement,
        control: Option<&Control>,
        functions: Option<&Functions>,
        form: Form,
    ) -> Result<Vec<u8>> {
        self.check_results()?;
        if self.state.suspended.is_some() && functions.is_none() && statement.sql.info().may_write() {
            self.close().await;
        }
        let result = match control {
            Some(control) => Box::pin(self.control(control, statement)).await?,
            None if self.state.switches.contains("query_only") && statement.sql.info().may_write() => {
                const SQLITE_READONLY: i32 = 8;
                let error = state_error("attempt to write a readonly database").with_hint("PRAGMA query_only is on");
                return Err(ApiError { sqlite_code: Some(SQLITE_READONLY), ..error });
            }
            None if !self.is_autocommit() => Box::pin(self.run_round(statement, functions, form.shown())).await?,
            None if defers(&statement.sql).is_some() => {
                self.state.switches.remove(DEFER);
                self.state.switches.extend(defers(&statement.sql).filter(|on| *on).map(|_| DEFER.to_owned()));
                StatementResult::default()
            }
            None if self.needs_transaction(&statement.sql, functions.is_some()) => {
                Box::pin(self.run_in_own_transaction(statement, functions, form.shown())).await?
            }
            // Run reads as writes too, because read connections do not have the counters.
            None if self.needs_counters(&statement.sql) => {
                Box::pin(self.write(vec![statement], true)).await?.into_iter().next().unwrap_or_default()
            }
            None => return self.execute(statement, form).await,
        };
        Ok(self.encode(&result, form))
    }

    /// Whether the statement reads counters set by earlier statements, such as `last_insert_rowid()`.
    fn needs_counters(&self, sql: &Sql) -> bool {
        self.state.counters != Counters::default() && sql::asks_for_counters(sql)
    }

    pub fn encode(&mut self, result: &StatementResult, form: Form) -> Vec<u8> {
        let mut out = Vec::new();
        encode::write_result(&mut out, result, form, None);
        self.count(out)
    }

    /// Charges an encoded result to the request's total.
    fn count(&mut self, result: Vec<u8>) -> Vec<u8> {
        self.result_bytes += result.len();
        // The result already exists, and its size was limited while it was produced.
        let _ = self.memory.grow(self.result_bytes);
        result
    }

    /// Fails if earlier results have used up the request's size limit.
    fn check_results(&self) -> Result<()> {
        if self.result_bytes >= ENCODED_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }

    /// Runs a statement in autocommit mode.
    async fn execute(&mut self, statement: Statement, form: Form) -> Result<Vec<u8>> {
        let bytes_max = ENCODED_BYTES_MAX.saturating_sub(self.result_bytes);
        let sink = BufferSink::new(form, bytes_max, Memory::new(&self.shared.result_memory, self.client.clone()));
        let overflow = sink.overflow();
        let read = self.options.read();
        let write = self.write_options();
        match self.handle().execute(self.db.clone(), statement, read, || write, sink).await {
            Ok(Executed::Read { sink, .. }) => {
                let last_insert_rowid = self.state.counters.last_insert_rowid;
                let end = RowCounts { last_insert_rowid, ..RowCounts::default() };
                Ok(self.count(sink.finish(end).0))
            }
            Ok(Executed::Write(reply)) => {
                let result = self.results(reply.result).into_iter().next().unwrap_or_default();
                Ok(self.encode(&result, form))
            }
            Err(error) => Err(overflow.explain(error, too_large)),
        }
    }

    /// Runs statements as one atomic write or, with `autocommit`, a single statement as SQLite would outside a transaction.
    ///
    /// # Errors
    ///
    /// Fails if the write fails, or if earlier results already exceed their limit.
    pub async fn write(&mut self, statements: Vec<Statement>, autocommit: bool) -> Result<Vec<StatementResult>> {
        self.check_results()?;
        if self.state.suspended.is_some() {
            self.close().await;
        }
        let operation =
            Operation::Sql { db: self.db.clone(), statements, deferred_foreign_keys: false, media: None, autocommit };
        let reply = self.handle().write(operation, self.write_options()).await?;
        Ok(self.results(reply.result))
    }

    fn write_options(&self) -> WriteOptions {
        // The digest can be constant: without an idempotency key, requests are never deduplicated.
        static REQUEST: LazyLock<Digest> = LazyLock::new(|| request_digest(&[b"hrana"]));
        let (key, request) = self.request.clone().unzip();
        let author = self.author.clone();
        WriteOptions {
            key,
            request: request.unwrap_or(*REQUEST),
            author,
            busy_timeout: self.busy_timeout(),
            deadline: self.deadline(),
            extension: self.extension(),
            counters: self.state.counters,
        }
    }

    fn results(&mut self, reply: OperationResult) -> Vec<StatementResult> {
        let OperationResult::Results(results) = reply else { return Vec::new() };
        if let Some(last) = results.last() {
            self.state.counters = last.counters;
        }
        results
    }

    async fn control(&mut self, control: &Control, statement: Statement) -> Result<StatementResult> {
        let is_open = !self.is_autocommit();
        match control {
            Control::Begin(_) if is_open => {
                return Err(state_error("cannot start a transaction within a transaction"));
            }
            Control::Begin(mode) => self.begin(*mode, None).await?,
            Control::Commit => self.commit().await?,
            Control::Rollback => self.roll_back().await?,
            Control::Savepoint(name) => self.savepoint(name, statement).await?,
            Control::Release(_) | Control::RollbackTo(_) if !is_open => {
                return Err(state_error("no such savepoint: there is no transaction"));
            }
            Control::Release(name) => self.release(name, statement).await?,
            Control::RollbackTo(name) => {
                self.run_in_transaction(statement, ResultParts::NOTHING).await?;
                if let Some((savepoints, at)) = self.savepoint_named(name) {
                    savepoints.truncate(at + 1);
                }
            }
            // As in SQLite, this PRAGMA is a no-op inside a transaction.
            Control::ForeignKeys(Some(_)) if is_open => {}
            Control::ForeignKeys(Some(on)) => self.state.foreign_keys = *on,
            Control::ForeignKeys(None) => {
                return Ok(row("foreign_keys", Value::Integer(self.state.foreign_keys.into())));
            }
            Control::CaseSensitiveLike(on) => self.state.case_sensitive_like = *on,
            Control::BusyTimeout(ms) => {
                self.state.busy_timeout_ms = ms.or(self.state.busy_timeout_ms);
                let timeout = self.busy_timeout().unwrap_or(self.options.timeout.duration());
                return Ok(row("timeout", Value::Integer(timeout.as_millis() as i64)));
            }
            Control::Tuning(pragma) => {
                let value = self.state.tuning.apply(pragma);
                return Ok(value.map(|value| row(&pragma.name, value)).unwrap_or_default());
            }
            Control::Switch(name, None) => {
                return Ok(row(name, Value::Integer(self.state.switches.contains(name).into())));
            }
            Control::Switch(name, Some(on)) => {
                if is_open && name != "query_only" {
                    self.run_in_transaction(statement, ResultParts::NOTHING).await?;
                }
                self.state.switches.remove(name);
                self.state.switches.extend(on.then(|| name.clone()));
            }
        }
        Ok(StatementResult::default())
    }

    async fn begin(&mut self, mode: TransactionMode, savepoints: Option<Vec<String>>) -> Result<()> {
        if self.state.suspended.is_some() {
            self.close().await;
        }
        let options = BeginOptions {
            mode,
            foreign_keys: self.state.foreign_keys,
            counters: self.state.counters,
            author: self.author.as_ref().ok().cloned(),
            busy_timeout: self.busy_timeout(),
            client: self.client.clone(),
            deadline: self.deadline(),
            extension: self.extension(),
        };
        let id = self.handle().transactions().begin(self.db.clone(), options).await?;
        self.state.transaction =
            Some(BatonTransaction { id, statements: 0, committing: false, savepoints, temporary: None });
        let is_on = |name: &&str| self.state.switches.contains(*name) && *name != "query_only";
        let pragmas = PRAGMAS.iter().map(|(name, _)| *name).filter(is_on);
        let mut setup: Vec<_> = pragmas.map(|name| internal(format!("PRAGMA {name}=ON"), &[])).collect();
        if !self.state.temporary.is_empty() {
            setup.push(internal(sql::RESTORE_TEMPORARY.to_owned(), &self.state.temporary));
        }
        for statement in setup {
            if let Err(error) = self.run_in_transaction(statement, ResultParts::NOTHING).await {
                self.close().await;
                return Err(error);
            }
        }
        self.state.switches.remove(DEFER);
        Ok(())
    }

    /// Reads the temporary objects if the transaction may have changed them. The commit verifies them like any other read.
    async fn save_temporary(&mut self) -> Result<()> {
        if !self.state.transaction.as_ref().is_some_and(|it| it.temporary.is_some() && !it.committing) {
            return Ok(());
        }
        let saved = self.run_in_transaction(internal(sql::SAVE_TEMPORARY.to_owned(), &[]), ResultParts::ALL).await?;
        let text = |value| if let Value::Text(sql) = value { Some(sql) } else { None };
        if let Some(transaction) = &mut self.state.transaction {
            transaction.temporary = Some(saved.rows.into_iter().flatten().filter_map(text).collect());
        }
        Ok(())
    }

    fn note_committed(&mut self) {
        if let Some(temporary) = self.state.transaction.take().and_then(|transaction| transaction.temporary) {
            self.state.temporary = temporary;
        }
    }

    async fn commit(&mut self) -> Result<()> {
        Box::pin(self.save_temporary()).await?;
        let db = self.db.clone();
        let author = self.author.clone();
        let deadline = self.deadline();
        let busy_timeout = self.busy_timeout();
        let extension = self.extension();
        let Some(transaction) = &mut self.state.transaction else {
            return Err(state_error("cannot commit - no transaction is active"));
        };
        let result = self
            .shared
            .handle
            .transactions()
            .commit(db, &transaction.id, author, busy_timeout, deadline, extension)
            .await;
        // After any error the transaction stays open. Otherwise a client that retries its commit would see no error.
        match &result {
            Ok(_) => self.note_committed(),
            // This attempt was never proposed, which says nothing about an earlier one.
            Err(error) if matches!(error.code, Code::Busy | Code::Overloaded | Code::NoQuorum) => {}
            Err(error) => transaction.committing = !is_rejection(error),
        }
        result.map(drop)
    }

    async fn roll_back(&mut self) -> Result<()> {
        let Some(BatonTransaction { id, committing, .. }) = self.state.transaction else {
            return Err(state_error("cannot rollback - no transaction is active"));
        };
        // Other errors are ignored: nothing takes effect without COMMIT, even if the owning replica is unreachable.
        let rolled_back = self.handle().transactions().roll_back(self.db.clone(), &id, self.deadline()).await;
        // The baton does not know of a COMMIT whose response was lost.
        let committing = committing || matches!(rolled_back, Ok(true));
        if committing || rolled_back.is_err_and(|error| error.code == Code::TransactionNotFound) {
            // An earlier COMMIT may have succeeded. If it has not, retrying it after the rollback ensures that it never
            // will.
            match self
                .handle()
                .transactions()
                .commit(self.db.clone(), &id, self.author.clone(), None, self.deadline(), self.extension())
                .await
            {
                Ok(_) => {
                    self.note_committed();
                    return Err(state_error("cannot rollback - the transaction was committed"));
                }
                Err(error) if committing && (!is_rejection(&error) || error.code == Code::Busy) => {
                    self.state.transaction.iter_mut().for_each(|transaction| transaction.committing = true);
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        self.state.transaction = None;
        Ok(())
    }

    /// Runs a statement in the open transaction. If the transaction is lost, every statement fails until the client
    /// ends it. Otherwise they would be autocommitted one by one.
    async fn run_in_transaction(&mut self, statement: Statement, shown: ResultParts) -> Result<StatementResult> {
        self.run_round(statement, None, shown).await
    }

    /// Like [`Stream::run_in_transaction`], with the client's functions.
    async fn run_round(
        &mut self,
        statement: Statement,
        functions: Option<&Functions>,
        shown: ResultParts,
    ) -> Result<StatementResult> {
        let Some(BatonTransaction { id, statements, committing, .. }) = self.state.transaction else {
            return Err(state_error("no transaction is active"));
        };
        if committing {
            return Err(state_error("the outcome of COMMIT is unknown").with_hint("repeat COMMIT, or send ROLLBACK"));
        }
        if self.uses_temporary(&statement.sql)
            && (statement.sql.info().may_write() || statement.sql.info().is_savepoint())
            && let Some(transaction) = &mut self.state.transaction
        {
            transaction.temporary = Some(Vec::new());
        }
        let db = self.db.clone();
        let Functions { declared, results, context } = functions.cloned().unwrap_or_default();
        let case_sensitive_like = self.state.case_sensitive_like;
        let functions = (functions.is_some() || case_sensitive_like)
            .then(|| Box::new(StepFunctions { declared, results, case_sensitive_like }));
        let request = StatementRequest {
            statement,
            functions,
            context,
            shown,
            may_write: self.author.is_ok(),
            after: Some(statements),
            busy_timeout: self.busy_timeout(),
            extension: self.extension(),
        };
        let reply = self.handle().transactions().run(db, &id, request, self.deadline()).await;
        if let Err(ApiError { missing_results: Some(missing), .. }) = &reply {
            self.result_bytes +=
                missing.calls.iter().flat_map(|call| &call.rows).map(|row| row_size(row)).sum::<usize>();
            let _ = self.memory.grow(self.result_bytes);
        }
        let reply = reply?;
        match &mut self.state.transaction {
            Some(transaction) if reply.open => transaction.statements += 1,
            transaction => *transaction = None,
        }
        let result = reply.result.map_err(|rejection| ApiError::from(rejection).with_db(self.db.as_str()))?;
        self.state.counters = result.counters;
        Ok(result)
    }

    /// Runs an autocommit statement for which [`Stream::needs_transaction`] is true.
    ///
    /// If the client may retry the request, a write stays uncommitted and the client sends COMMIT. Only then does it know the
    /// transaction ID, which makes the retry safe.
    async fn run_in_own_transaction(
        &mut self,
        statement: Statement,
        functions: Option<&Functions>,
        shown: ResultParts,
    ) -> Result<StatementResult> {
        let counters = self.state.counters;
        let writes = statement.sql.info().may_write();
        self.state.transaction = self.state.suspended.take_if(|_| functions.is_some_and(|it| it.context.is_some()));
        if self.is_autocommit() {
            self.begin(if writes { TransactionMode::Immediate } else { TransactionMode::Deferred }, None).await?;
        }
        let result = match self.run_round(statement, functions, shown).await {
            Err(error) if error.missing_results.is_some() => {
                self.state.suspended = self.state.transaction.take();
                return Err(error);
            }
            Ok(result) if !writes => Ok(result),
            Ok(result) if self.request.is_some() => return Ok(result),
            Err(error) if self.request.is_some() && error.effect == Effect::Kept => {
                return Err(error);
            }
            Ok(result) => self.commit().await.map(|()| result),
            Err(error) if error.effect == Effect::Kept => self.commit().await.and(Err(error)),
            Err(error) => Err(error),
        };
        self.close().await;
        if result.is_err() {
            self.state.counters = counters;
        }
        result
    }

    /// Outside a transaction, SAVEPOINT starts one.
    async fn savepoint(&mut self, name: &str, statement: Statement) -> Result<()> {
        self.state.check_capacity(name)?;
        if self.is_autocommit() {
            self.begin(TransactionMode::Deferred, Some(Vec::new())).await?;
        }
        let result = self.run_in_transaction(statement, ResultParts::NOTHING).await;
        let savepoints = self.state.transaction.as_mut().and_then(|transaction| transaction.savepoints.as_mut());
        match (savepoints, &result) {
            (Some(savepoints), Ok(_)) => savepoints.push(name.to_owned()),
            (Some(savepoints), Err(_)) if savepoints.is_empty() => self.close().await,
            _ => {}
        }
        result.map(drop)
    }

    /// Releasing the savepoint that started the transaction commits it.
    async fn release(&mut self, name: &str, statement: Statement) -> Result<()> {
        if let Some((_, 0)) = self.savepoint_named(name) {
            return self.commit().await;
        }
        self.run_in_transaction(statement, ResultParts::NOTHING).await?;
        if let Some((savepoints, at)) = self.savepoint_named(name) {
            savepoints.truncate(at);
        }
        Ok(())
    }

    /// Finds the innermost savepoint with this name, if the transaction was started by SAVEPOINT.
    fn savepoint_named(&mut self, name: &str) -> Option<(&mut Vec<String>, usize)> {
        let savepoints = self.state.transaction.as_mut()?.savepoints.as_mut()?;
        let at = savepoints.iter().rposition(|savepoint| savepoint.eq_ignore_ascii_case(name))?;
        Some((savepoints, at))
    }
}

/// Builds a statement that the stream runs on its client's behalf.
fn internal(sql: String, arguments: &[String]) -> Statement {
    let arguments = Arguments::Positional(arguments.iter().cloned().map(Value::Text).collect());
    Statement { sql: sql.into(), arguments, expect: None }
}

/// Builds a SQLITE_ERROR about the connection state.
fn state_error(detail: &str) -> ApiError {
    const SQLITE_ERROR: i32 = 1;
    ApiError { sqlite_code: Some(SQLITE_ERROR), ..ApiError::new(Code::SqlError, detail) }
}

fn too_large() -> ApiError {
    let detail = format!("the results of this request exceed {} MiB", ENCODED_BYTES_MAX >> 20);
    ApiError::new(Code::TooLarge, detail)
        .with_reason(Reason::ResultTooLarge)
        .with_hint("use LIMIT to return fewer rows")
}

/// Returns the value that a statement assigns to [`DEFER`], if any.
fn defers(sql: &Sql) -> Option<bool> {
    sql.info().pragma().filter(|pragma| pragma.name == DEFER)?.value.as_deref().map(is_true)
}

/// Whether a statement is a PRAGMA that cannot be part of a replicated write.
pub(super) fn is_local(sql: &Sql) -> bool {
    sql.info().pragma().is_some_and(Pragma::is_local)
}

/// Resolves all arguments to positional ones. A name may omit its prefix character (`:`, `@`, `$` or `?`). Named
/// arguments override positional ones.
fn in_order(sql: &str, positional: Vec<Value>, named: Vec<NamedArgument>) -> Result<Vec<Value>> {
    let invalid = |detail: String| bad_request(detail).with_reason(Reason::Arguments);
    let parameters = sql::parameters(sql);
    let mut values: Vec<Option<Value>> = positional.into_iter().map(Some).collect();
    if values.len() > parameters.len() {
        let detail =
            format!("the statement has {} parameters, but {} arguments were given", parameters.len(), values.len());
        return Err(invalid(detail));
    }
    values.resize(parameters.len(), None);
    let mut named: HashMap<String, (Value, bool)> =
        named.into_iter().map(|argument| (argument.name, (argument.value.0, false))).collect();
    for (argument, parameter) in values.iter_mut().zip(&parameters) {
        let Some(parameter) = parameter else { continue };
        let name = if named.contains_key(*parameter) { parameter } else { &parameter[1..] };
        if let Some((value, is_used)) = named.get_mut(name) {
            *argument = Some(value.clone());
            *is_used = true;
        }
    }
    if let Some((name, _)) = named.iter().find(|(_, (_, is_used))| !is_used) {
        return Err(invalid(format!("the statement has no parameter {name:?}")));
    }
    let values = values.into_iter().zip(&parameters).enumerate().map(|(index, (value, name))| {
        let label = || name.map_or_else(|| (index + 1).to_string(), str::to_owned);
        value.ok_or_else(|| invalid(format!("missing argument for parameter {}", label())))
    });
    values.collect()
}

#[cfg(test)]
mod tests {
    use super::super::protocol::Argument;
    use super::*;

    #[track_caller]
    fn check(sql: &str, positional: &[i64], named: &[(&str, i64)], expected: Result<&[i64], &str>) {
        let integers = |integers: &[i64]| integers.iter().copied().map(Value::Integer).collect::<Vec<_>>();
        let named = named
            .iter()
            .map(|(name, value)| NamedArgument { name: (*name).to_owned(), value: Argument(Value::Integer(*value)) });
        match (in_order(sql, integers(positional), named.collect()), expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, integers(expected), "{sql}"),
            (Err(found), Err(expected)) => assert!(found.detail.contains(expected), "{sql}: {found}"),
            (found, expected) => panic!("{sql}: expected {expected:?}, got {found:?}"),
        }
    }

    #[test]
    fn binds_named_and_positional_arguments() {
        check("SELECT :a, @b, $c", &[], &[("c", 3), ("@b", 2), ("a", 1)], Ok(&[1, 2, 3]));
        check("SELECT :a, :a, ?", &[9, 8], &[("a", 1)], Ok(&[1, 8]));
        check("SELECT :b, :a, ?1", &[], &[("a", 1), ("b", 2)], Ok(&[2, 1]));
        check("SELECT ?2, ?1", &[], &[("1", 1), ("?2", 2)], Ok(&[1, 2]));
        check("SELECT :a", &[], &[("a", 1), ("b", 2)], Err("no parameter \"b\""));
        check("SELECT :a, :b", &[], &[("a", 1)], Err("for parameter :b"));
        check("SELECT :a, ?", &[], &[("a", 1)], Err("for parameter 2"));
        check("SELECT :a", &[1, 2], &[("a", 1)], Err("1 parameters, but 2 arguments"));
    }
}
