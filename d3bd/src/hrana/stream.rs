//! A Hrana stream, which runs statements in order like a single SQLite connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::TransactionMode;
use d3b::functions::{CallValue, Functions, Round, StepFunctions, row_size};
use d3b::position::HistoryId;
use d3b::session::{ASSIGNMENTS_BYTES_MAX, Action, Flag, Setting, StreamState, StreamTransaction};
use d3b::sql::{Sql, StatementInfo};
use d3b::{
    ApiError, Arguments, Author, Batch, Client, Code, Counters, DatabaseId, DatabaseName, Digest, Effect,
    IdempotencyKey, OperationResult, Reason, ResultParts, Slot, Statement, StatementResult, TimeZone, Value, sql,
};
use d3b_replica::{
    BeginOptions, Executed, Inspection, Level, Services, StatementReply, StatementRequest, WriteOptions,
};

use super::baton::{Baton, BatonTransaction};
use super::protocol::{NamedArgument, Stmt};
use crate::api::context::{RequestContext, Shared};
use crate::api::parameters::{Options, TIMEOUT_MAX};
use crate::api::results::{Run, StreamedResult};
use crate::api::statement::check_size;
use crate::encode::dialect::Dialect;
use crate::encode::{self, BufferSink, Form, RowCounts};
use crate::server::memory::Memory;
use crate::{Result, bad_request};

/// Maximum size of a request's encoded results. The largest BLOB must fit as base64.
const ENCODED_BYTES_MAX: usize = 96 << 20;

/// How long a request may keep an async thread, which all clients share.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// A request's time slice starts after this many items, so that one with a single statement never reads the clock or yields.
const UNTIMED_ITEMS: u8 = 4;

/// Approximate size of a described parameter or column without its name, in bytes.
const DESCRIPTION_OVERHEAD: usize = 32;

/// Length of an error's message once the request's results have reached their limit, in bytes.
const SHORT_ERROR_BYTES: usize = 256;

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
    limits: d3b::api::limits::Limits,
    /// Whether the request's admission has paid for its next statement.
    is_prepaid: bool,
    /// Whether the request was admitted. A forged baton must not use up the rate.
    is_admitted: bool,
    /// The options of the request, without `level`: Hrana reads are always linearizable.
    options: Options,
    state: Baton,
    /// Whether the stream is closed right after the steps that it is running.
    pub is_ending: bool,
    /// The error for this request's remaining statements, once it has lost its database, its access or its client.
    failure: Option<Box<ApiError>>,
    /// The idempotency key and digest of a request that the client may retry. It has a single statement.
    pub request: Option<(IdempotencyKey, Digest)>,
    /// The time zone of this request's statements, in place of the database's.
    pub time_zone: Option<TimeZone>,
    /// Covers this request's results.
    memory: Memory,
    /// Covers the copies of stored SQL.
    copies: Memory,
    /// Covers the longest list of steps.
    pub step_memory: Memory,
    slice: TimeSlice,
}

/// A request's turn on an async thread.
enum TimeSlice {
    /// It starts after this many more items.
    Pending(u8),
    Started(Instant),
}

impl Stream {
    /// Resumes the stream described by `baton`, or opens a new one.
    ///
    /// # Errors
    ///
    /// Fails if `baton` is not valid for this database, or if the request is not admitted.
    pub fn open(ctx: &RequestContext, db: DatabaseName, baton: Option<&str>) -> Result<Stream> {
        let mut state = baton.map_or_else(|| Ok(Baton::new(&db)), |baton| Baton::open(baton, &db))?;
        state.session.settings.default_busy_timeout = ctx.options.timeout.duration();
        let is_continued = state.transaction.is_some() || state.suspended.is_some();
        let mut stream = Stream {
            shared: Arc::clone(&ctx.shared),
            author: ctx.caller.author_for(&db),
            db,
            client: ctx.caller.client(),
            limits: ctx.caller.limits().map(|(_, limits)| *limits).unwrap_or_default(),
            is_prepaid: !is_continued,
            is_admitted: false,
            options: Options { level: None, ..ctx.options },
            state,
            is_ending: false,
            failure: None,
            request: None,
            time_zone: None,
            memory: ctx.result_memory(),
            copies: Memory::new(&ctx.shared.body_memory, ctx.caller.client()),
            step_memory: ctx.result_memory(),
            slice: TimeSlice::Pending(UNTIMED_ITEMS),
        };
        // This only lets the refusal be an HTTP status, with `Retry-After`.
        if !is_continued {
            stream.admit()?;
        }
        Ok(stream)
    }

    /// Applies PRAGMAs that assign session settings, and are separated by semicolons.
    ///
    /// # Errors
    ///
    /// Fails on any other SQL, and inside a transaction, whose host would not get the settings.
    pub fn configure(&mut self, assignments: &str) -> Result<()> {
        let is_allowed = self.is_autocommit() && assignments.len() <= ASSIGNMENTS_BYTES_MAX;
        let settings = &mut self.state.session.settings;
        if is_allowed && sql::statements(assignments).all(|sql| settings.follow(&StatementInfo::of(sql))) {
            return Ok(());
        }
        let hint = format!(
            "send at most {ASSIGNMENTS_BYTES_MAX} bytes of PRAGMAs that assign session settings, outside a transaction"
        );
        Err(bad_request("invalid settings").with_hint(hint))
    }

    /// Lets other tasks run if the request has used its time slice. Every loop over a request's items must call this: an item may
    /// take far longer than its size suggests, without ever waiting.
    pub async fn cooperate(&mut self) {
        self.slice = match self.slice {
            TimeSlice::Pending(0) => TimeSlice::Started(Instant::now()),
            TimeSlice::Pending(items) => TimeSlice::Pending(items - 1),
            TimeSlice::Started(at) if at.elapsed() < TIME_SLICE => return,
            TimeSlice::Started(_) => {
                tokio::task::yield_now().await;
                TimeSlice::Started(Instant::now())
            }
        };
    }

    /// Returns the services for lookups, and for the stream's transaction, whose host knows whether it exists. All other work must get
    /// them from [`Stream::admit`].
    fn services(&self) -> &Arc<Services> {
        &self.shared.services
    }

    /// Returns the services for work outside a transaction, if the request is admitted. The baton plays no part, because a client
    /// can forge it. After a refused `BEGIN`, no later statement may run.
    fn admit(&mut self) -> Result<Arc<Services>> {
        if let Err(refusal) = self.services().limiter.admit(&self.db, self.limits) {
            self.failure = Some(Box::new(refusal));
        }
        self.check_failure()?;
        self.is_admitted = true;
        Ok(Arc::clone(&self.shared.services))
    }

    /// Waits until the database's rate limit allows the request's next statement. In a transaction, its host does that.
    pub async fn pace(&mut self) {
        let is_due = !std::mem::take(&mut self.is_prepaid) && self.is_admitted && self.failure.is_none();
        if is_due && self.state.transaction.as_ref().is_none_or(|transaction| transaction.committing) {
            self.services().limiter.pace(&self.db, self.limits).await;
        }
    }

    fn deadline(&self) -> Instant {
        self.options.timeout.deadline()
    }

    fn extension(&self) -> Duration {
        self.options.timeout.extension()
    }

    fn busy_timeout(&self) -> Option<Duration> {
        self.state.session.settings.busy_timeout().map(|timeout| self.options.timeout.limit(timeout.min(TIMEOUT_MAX)))
    }

    /// Returns the baton for the next request.
    pub fn baton(&self) -> String {
        self.state.to_baton()
    }

    /// Returns the baton, with the parts of it that the drop-in library needs to see.
    pub fn extended_state(&self) -> StreamState {
        let transaction = self.state.transaction.as_ref().or(self.state.suspended.as_ref());
        StreamState {
            baton: Some(self.baton()),
            is_autocommit: self.is_autocommit(),
            has_failed_to_begin: false,
            counters: self.counters(),
            transaction: transaction.map(|transaction| StreamTransaction {
                id: transaction.id.to_string(),
                heartbeat_ms: self.services().transactions.heartbeat_interval().as_millis() as u64,
                is_concurrent: transaction.is_concurrent,
            }),
        }
    }

    /// Returns what `changes()` and similar functions would report.
    pub fn counters(&self) -> Counters {
        self.state.session.counters
    }

    /// Updates the stream after an error that the client receives.
    pub fn follow_error(&mut self, error: &ApiError) {
        if let Some(counters) = &error.counters {
            self.state.session.counters = **counters;
        }
        // Otherwise a disconnect would commit the rest of a transaction without this statement, or without its BEGIN.
        if error.code == Code::Cancelled {
            let detail = "an earlier statement of this request was cancelled";
            self.failure = Some(Box::new(ApiError::new(Code::Cancelled, detail)));
        }
    }

    /// Takes the memory reservation for this request's results so far.
    pub fn take_memory(&mut self) -> Memory {
        std::mem::replace(&mut self.memory, Memory::new(&self.shared.result_memory, self.client.clone()))
    }

    /// Closes the stream and rolls back its transaction.
    pub async fn close(&mut self) {
        if let Some(transaction) = self.state.transaction.take().or(self.state.suspended.take())
            && !transaction.committing
        {
            Box::pin(self.services().transactions.discard(&self.db, &transaction.id, self.deadline())).await;
        }
    }

    /// Identifies the log that slots refer to. A restore or recovery of the cluster starts a new one.
    fn cluster_history(&self) -> Option<HistoryId> {
        Some(HistoryId::new(self.services().driver.cluster_id()?, DatabaseId::catalogue()))
    }

    /// The slot in which the stream's name was taken, if a database has it on this replica.
    async fn named(&self) -> Result<Option<Slot>> {
        let history = self.services().reads.history(&self.db).await?;
        Ok(history.id.map(|_| history.start))
    }

    /// Binds a new stream to the database that had its name at `slot`.
    fn bind(&mut self, slot: Slot) {
        self.state.origin = self.state.origin.or_else(|| Some((self.cluster_history()?, slot)));
    }

    /// Like [`Stream::bind`], where no result has a slot. Call it once the database was used: before that, this replica may be
    /// lagging.
    pub async fn bind_to_current(&mut self) {
        if self.state.origin.is_none()
            && let Ok(Some(named)) = self.named().await
        {
            self.bind(named);
        }
    }

    /// Whether a database that got the name at `named` is a successor of the stream's. An unused name gives `db-not-found` later.
    fn is_successor(&self, named: Option<Slot>) -> bool {
        self.state.origin.is_some_and(|(history, slot)| self.cluster_history() != Some(history) || named > Some(slot))
    }

    /// Fails if another database has the stream's name on this replica. Statements call it before they run.
    ///
    /// # Errors
    ///
    /// Returns `conflict`, or fails if the leader cannot confirm the change.
    pub async fn check_database(&mut self) -> Result<()> {
        self.check_current(None).await
    }

    /// Fails if a successful read outside a transaction may have seen another database than the stream's.
    ///
    /// # Errors
    ///
    /// Same as [`Stream::check_database`].
    pub async fn check_read(&mut self) -> Result<()> {
        // If the name is unused by now, any database may have had it during the read.
        self.check_current(Some(Slot(u64::MAX))).await
    }

    /// Calls [`Stream::check_named`] for the database that has the name now, or with `if_unused` if there is none.
    async fn check_current(&mut self, if_unused: Option<Slot>) -> Result<()> {
        let named = if self.state.origin.is_some() { self.named().await? } else { None };
        self.check_named(named.or(if_unused)).await
    }

    /// Fails if the database that got the name at `named` is a successor of the stream's, even if it has lost the name since.
    async fn check_named(&mut self, named: Option<Slot>) -> Result<()> {
        if self.is_successor(named) {
            Box::pin(self.end_if_replaced(named)).await?;
        }
        self.check_failure()
    }

    fn check_failure(&self) -> Result<()> {
        self.failure.as_deref().cloned().map_or(Ok(()), Err)
    }

    /// Discards the state that came from the stream's database, unless this replica has only missed the start of the stream's log.
    /// The caller aborts an open transaction.
    ///
    /// The baton then starts a new stream, because some clients never replace a rejected one. PRAGMAs and stored SQL
    /// remain: clients send them once per connection, and losing `foreign_keys = OFF` would enable cascades.
    async fn end_if_replaced(&mut self, named: Option<Slot>) -> Result<()> {
        let options = self.options.read();
        self.services().reads.wait_until_fresh(options, Some(&self.db)).await?;
        if !self.is_successor(self.named().await?.max(named)) {
            return Ok(());
        }
        if let Some((key, _)) = &self.request {
            match self.services().databases.request_outcome(self.db.clone(), key.clone(), options).await {
                Err(error) if error.code == Code::NotFound => {}
                // A retry of an executed write gets the stored outcome.
                outcome => return outcome.map(drop),
            }
        }
        self.abandon_rounds().await;
        self.state.origin = None;
        self.state.temporary.clear();
        self.state.session.counters = Counters::default();
        let detail = format!("database {} was replaced, renamed or dropped while this connection was open", self.db);
        let hint = "its temporary objects are gone; roll back any transaction, then retry to use the new database";
        self.failure = Some(Box::new(ApiError::new(Code::Conflict, detail).with_hint(hint)));
        Ok(())
    }

    /// Rolls back the transaction on its host. As with any lost transaction, statements fail until the client ends it.
    async fn abort(&mut self) {
        let transaction = self.state.transaction.clone();
        self.close().await;
        self.state.transaction = transaction;
    }

    /// Rolls back an autocommit statement that is between rounds. Its write lock would block the stream's next write.
    async fn abandon_rounds(&mut self) {
        if self.state.suspended.is_some() {
            self.close().await;
        }
    }

    /// Whether no transaction is open. One whose COMMIT has failed stays open until it is rolled back.
    pub fn is_autocommit(&self) -> bool {
        self.state.transaction.is_none()
    }

    /// Whether a statement must run in an interactive transaction, the only place where the stream's PRAGMAs and temporary
    /// objects exist.
    fn needs_transaction(&self, sql: &Sql, has_functions: bool) -> bool {
        let info = sql.info();
        let has_functions = has_functions || self.is_like_case_sensitive() && !info.involves_pragma();
        let settings = &self.state.session.settings;
        let needs_flags = !settings.has_default_flags() && (info.may_write() || settings.are_read_by(sql));
        let needs_state = needs_flags || (has_functions || self.uses_temporary(sql)) && !info.is_local();
        needs_state && !info.is_vacuum() && !info.optimizes()
    }

    /// Whether the stream has no state that a write would depend on.
    pub fn is_plain(&self) -> bool {
        self.state.session.settings.has_default_flags() && self.state.temporary.is_empty()
    }

    pub fn may_write(&self) -> bool {
        self.author.is_ok()
    }

    fn is_like_case_sensitive(&self) -> bool {
        self.state.session.settings.is_on(Flag::CaseSensitiveLike)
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
                self.copies.add(stored.len())?;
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
        let time_zone = self.time_zone.clone();
        let statement = Statement { arguments: Arguments::Positional(values), time_zone, ..Statement::new(sql) };
        check_size(&statement)?;
        Ok(statement)
    }

    /// Describes a statement without running it.
    ///
    /// # Errors
    ///
    /// Fails if the statement cannot be prepared, or if the database or transaction is unavailable. Descriptions count toward
    /// the memory limit of results.
    pub async fn describe(&mut self, sql: Sql) -> Result<Inspection> {
        self.check_results()?;
        self.pace().await;
        let inspection = self.inspect(sql).await?;
        let length = |text: &Option<String>| DESCRIPTION_OVERHEAD + text.as_ref().map_or(0, String::len);
        let columns = inspection.columns.iter().map(|(name, kind)| name.len() + length(kind));
        let bytes = inspection.parameters.iter().map(length).chain(columns).sum::<usize>();
        if crate::encode::ESCAPE_BYTES_MAX * bytes > ENCODED_BYTES_MAX {
            return Err(too_large());
        }
        self.memory.add(bytes)?;
        Ok(inspection)
    }

    async fn inspect(&mut self, sql: Sql) -> Result<Inspection> {
        let is_setting = matches!(Setting::of(sql.info()), Some(Setting::Flag(_) | Setting::BusyTimeout));
        // The session handles these.
        if is_setting || sql.info().control().is_some() {
            return Ok(Inspection { is_readonly: true, ..Inspection::default() });
        }
        if sql.info().creates_temporary() {
            let parameters = sql::parameters(&sql).into_iter().map(|name| name.map(str::to_owned)).collect();
            return Ok(Inspection { parameters, ..Inspection::default() });
        }
        let begins = self.is_autocommit() && !self.state.temporary.is_empty();
        if begins {
            Box::pin(self.begin(TransactionMode::Deferred)).await?;
        }
        let db = self.db.clone();
        let options = self.options.read();
        let inspection = match self.state.transaction.as_ref().filter(|transaction| !transaction.committing) {
            Some(transaction) => self.services().transactions.inspect(db, &transaction.id, sql, options).await,
            None => self.admit()?.reads.inspect(db, sql, options).await,
        };
        if begins {
            self.close().await;
        }
        inspection
    }

    /// Whether a statement's rows can be streamed. It must not change the stream state, because the baton is sent
    /// before the rows.
    pub fn can_stream(&self, sql: &Sql) -> bool {
        self.state.transaction.is_none()
            && self.state.temporary.is_empty()
            && !self.is_like_case_sensitive()
            && !self.state.session.settings.is_on(Flag::DeferForeignKeys)
            && sql.info().is_query()
            && !sql.info().involves_pragma()
            && !self.needs_counters(sql)
            && !self.state.session.settings.are_read_by(sql)
    }

    /// Waits until streamed statements can read the database, and returns the level for [`Stream::streamed`].
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable, or if another database has taken the stream's name.
    pub async fn prepare_streaming(&mut self) -> Result<Level> {
        let level = self.admit()?.reads.wait_until_fresh(self.options.read(), Some(&self.db)).await?;
        self.check_database().await?;
        self.bind_to_current().await;
        Ok(level)
    }

    /// Starts a statement for which [`Stream::can_stream`] is true.
    ///
    /// # Errors
    ///
    /// Fails if the request has lost its database or its client.
    pub fn streamed(&self, statement: Statement, form: Form, level: Level) -> Result<StreamedResult> {
        self.check_failure()?;
        let options = self.write_options();
        let run =
            Run { db: self.db.clone(), statement, options: self.options, write: Some(Box::new(move || options)), form };
        Ok(run.begin(Arc::clone(self.services()), level, Memory::new(&self.shared.result_memory, self.client.clone())))
    }

    /// Runs a statement and encodes its result.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails, is not allowed in the stream's current state, or the results exceed their limit.
    pub async fn run(
        &mut self,
        statement: Statement,
        functions: Option<&Functions>,
        form: Form,
    ) -> Result<Round<Vec<u8>>> {
        self.check_results()?;
        // An open transaction is bound to its database by its host.
        if self.is_autocommit() {
            self.check_database().await?;
        }
        let info = statement.sql.info().clone();
        let action = self.state.session.route(&info)?;
        if !matches!(action, Action::Rollback) {
            self.check_failure()?;
        }
        if functions.is_none() && info.may_write() {
            self.abandon_rounds().await;
        }
        let result = match action {
            Action::Execute if !info.is_savepoint() => self.run_on_database(statement, functions, form).await,
            Action::Reply(result) => Ok(Round::Complete(self.encode(result, form).await)),
            action => {
                Box::pin(self.control(action, statement)).await.map(|()| Round::Complete(self.encode_empty(form)))
            }
        };
        match &result {
            // SQLite has started such a statement when it finds the lock taken. The host of an open transaction keeps its own count.
            Err(error) if error.code == Code::Busy && info.is_dml() => self.state.session.counters.changes = 0,
            Err(error) => self.follow_error(error),
            Ok(_) => {}
        }
        self.state.session.follow_outcome(
            &info,
            matches!(result, Ok(Round::Complete(_))),
            self.state.transaction.is_some(),
        );
        result
    }

    /// Runs a statement in the cheapest way that gives it the state it needs.
    async fn run_on_database(
        &mut self,
        statement: Statement,
        functions: Option<&Functions>,
        form: Form,
    ) -> Result<Round<Vec<u8>>> {
        let result = if !self.is_autocommit() {
            Box::pin(self.run_round(statement, functions, form.shown())).await?
        } else if self.needs_transaction(&statement.sql, functions.is_some()) {
            Box::pin(self.run_in_own_transaction(statement, functions, form.shown())).await?
        } else if self.needs_counters(&statement.sql) {
            // Run reads as writes too, because read connections do not have the counters.
            Round::Complete(Box::pin(self.write(vec![statement], true)).await?.into_iter().next().unwrap_or_default())
        } else {
            return self.execute(statement, form).await.map(Round::Complete);
        };
        Ok(match result {
            Round::Complete(result) => Round::Complete(self.encode(result, form).await),
            Round::Incomplete(missing) => Round::Incomplete(missing),
        })
    }

    /// Whether the statement reads counters set by earlier statements, such as `last_insert_rowid()`.
    fn needs_counters(&self, sql: &Sql) -> bool {
        self.state.session.counters != Counters::default() && sql::asks_for_counters(sql)
    }

    pub async fn encode(&mut self, result: StatementResult, form: Form) -> Vec<u8> {
        let encoded = encode::result(result, form, None).await;
        self.count(encoded)
    }

    pub fn encode_empty(&mut self, form: Form) -> Vec<u8> {
        self.count(encode::empty_result(form))
    }

    /// Charges an encoded result to the request's total.
    fn count(&mut self, result: Vec<u8>) -> Vec<u8> {
        // The result already exists, and its size was limited while it was produced.
        let _ = self.memory.add(result.len());
        result
    }

    /// Charges an error to the request's total. If that is used up, a long error keeps only its codes and the start of its message.
    pub fn count_error(&mut self, error: ApiError) -> ApiError {
        let text = || error.name.iter().chain(&error.hint).chain([&error.detail]).flat_map(|part| part.bytes());
        // The text exists once as it is and once in JSON, where a control character takes six bytes.
        let size = text().map(|byte| if byte.is_ascii_control() { 7 } else { 2 }).sum();
        if self.check_results().and_then(|()| self.memory.add(size)).is_ok() || text().count() <= SHORT_ERROR_BYTES {
            return error;
        }
        let detail = d3b::truncate_bytes(&error.detail, SHORT_ERROR_BYTES).to_owned();
        ApiError { detail, name: None, hint: None, ..error }
    }

    /// Fails if earlier results have used up the request's size limit.
    fn check_results(&self) -> Result<()> {
        if self.memory.added >= ENCODED_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }

    /// Runs a statement in autocommit mode.
    async fn execute(&mut self, statement: Statement, form: Form) -> Result<Vec<u8>> {
        let bytes_max = ENCODED_BYTES_MAX.saturating_sub(self.memory.added);
        let memory = Memory::new(&self.shared.result_memory, self.client.clone());
        let sink = BufferSink::new(form, bytes_max, too_large, memory);
        let overflow = Arc::clone(&sink.overflow);
        let read = self.options.read();
        let write = self.write_options();
        match self.admit()?.queries.execute(self.db.clone(), statement, read, || write, sink).await {
            Ok(Executed::Read { sink, slot }) => {
                self.check_read().await?;
                self.bind(slot);
                let last_insert_rowid = self.state.session.counters.last_insert_rowid;
                let end = RowCounts { last_insert_rowid, ..RowCounts::default() };
                Ok(self.count(sink.finish(end).0))
            }
            Ok(Executed::Write(reply)) => {
                self.bind(reply.slot);
                let result = self.results(reply.result).into_iter().next().unwrap_or_default();
                Ok(self.encode(result, form).await)
            }
            Err(error) => Err(Box::pin(self.after_failure(overflow.get().cloned().unwrap_or(error))).await),
        }
    }

    /// Runs statements as one atomic write or, with `autocommit`, a single statement as SQLite would outside a transaction.
    ///
    /// # Errors
    ///
    /// Fails if the write fails, or if earlier results already exceed their limit.
    pub async fn write(&mut self, statements: Vec<Statement>, autocommit: bool) -> Result<Vec<StatementResult>> {
        self.check_results()?;
        self.check_database().await?;
        self.abandon_rounds().await;
        let options = self.write_options();
        let operation = Batch { statements, autocommit, named: options.named, ..Batch::default() }.on(self.db.clone());
        match self.admit()?.writes.write(operation, options).await {
            Ok(reply) => {
                self.bind(reply.slot);
                Ok(self.results(reply.result))
            }
            Err(error) => Err(self.after_failure(error).await),
        }
    }

    /// Returns the error to report for a statement outside a transaction. It is `conflict` if the statement had no effect, and may
    /// have failed because another database had taken the name.
    pub async fn after_failure(&mut self, error: ApiError) -> ApiError {
        if error.effect == Effect::Kept {
            self.bind_to_current().await;
        }
        if matches!(error.effect, Effect::Kept | Effect::Unknown) {
            return error;
        }
        self.check_database().await.err().filter(|ended| ended.code == Code::Conflict).unwrap_or(error)
    }

    fn write_options(&self) -> WriteOptions {
        // The digest can be constant: without an idempotency key, requests are never deduplicated.
        let (key, request) = self.request.clone().unzip();
        let author = self.author.clone();
        WriteOptions {
            key,
            request: request.unwrap_or(Digest([0; 32])),
            author,
            busy_timeout: self.busy_timeout(),
            deadline: self.deadline(),
            extension: self.extension(),
            counters: self.state.session.counters,
            named: self.state.origin.map(|(_, slot)| slot),
        }
    }

    fn results(&mut self, reply: OperationResult) -> Vec<StatementResult> {
        let OperationResult::Results(results) = reply else { return Vec::new() };
        if let Some(last) = results.last() {
            self.state.session.counters = last.counters;
        }
        results
    }

    /// Performs an action that changes the state of the session, and has no result.
    async fn control(&mut self, action: Action, statement: Statement) -> Result<()> {
        match action {
            Action::Begin(mode) => self.begin(mode).await,
            Action::BeginWithSavepoint => {
                self.begin(TransactionMode::Deferred).await?;
                self.set_up(vec![statement]).await
            }
            Action::Commit => self.commit().await,
            Action::Rollback => self.roll_back().await,
            // The next transaction gets it when it starts.
            Action::Set(flag, _) if self.is_autocommit() || !Flag::SWITCHES.contains(&flag) => Ok(()),
            Action::Set(..) | Action::Execute => {
                self.run_in_transaction(statement, ResultParts::NOTHING).await.map(drop)
            }
            Action::Ignore | Action::Reply(_) => Ok(()),
        }
    }

    async fn begin(&mut self, mode: TransactionMode) -> Result<()> {
        self.abandon_rounds().await;
        let options = BeginOptions {
            mode,
            foreign_keys: self.state.session.settings.is_on(Flag::ForeignKeys),
            counters: self.state.session.counters,
            author: self.author.as_ref().ok().cloned(),
            busy_timeout: self.busy_timeout(),
            client: self.client.clone(),
            deadline: self.deadline(),
            extension: self.extension(),
        };
        let begun = self.admit()?.transactions.begin(self.db.clone(), options).await;
        let id = begun.inspect_err(|error| self.follow_failed_start(error))?;
        self.state.transaction =
            Some(BatonTransaction { id, statements: 0, committing: false, is_concurrent: false, temporary: None });
        let mut setup: Vec<_> =
            self.state.session.settings.transaction_setup().into_iter().map(Statement::new).collect();
        if !self.state.temporary.is_empty() {
            let arguments = Arguments::Positional(self.state.temporary.iter().cloned().map(Value::Text).collect());
            setup.push(Statement { arguments, ..Statement::new(sql::RESTORE_TEMPORARY) });
        }
        self.set_up(setup).await
    }

    /// Runs the first statements of a new transaction, and ends it if one fails.
    async fn set_up(&mut self, statements: Vec<Statement>) -> Result<()> {
        for statement in statements {
            // The later statements then need not repeat it.
            let statement = Statement { time_zone: self.time_zone.clone(), ..statement };
            if let Err(error) = self.run_in_transaction(statement, ResultParts::NOTHING).await {
                self.close().await;
                self.follow_failed_start(&error);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Ends the request if the server has stopped its transaction from starting. If access returned, the remaining statements would
    /// otherwise commit without their `BEGIN`.
    fn follow_failed_start(&mut self, error: &ApiError) {
        if matches!(error.code, Code::Unauthorized | Code::Forbidden | Code::TransactionNotFound) {
            self.failure = Some(Box::new(error.clone()));
        }
    }

    /// Reads the temporary objects if the transaction may have changed them. The commit verifies them like any other read.
    async fn save_temporary(&mut self) -> Result<()> {
        if !self.state.transaction.as_ref().is_some_and(|it| it.temporary.is_some() && !it.committing) {
            return Ok(());
        }
        let before = self.state.transaction.as_ref().map(|transaction| transaction.statements);
        let saved = match self.run_in_transaction(Statement::new(sql::SAVE_TEMPORARY), ResultParts::ALL).await {
            Ok(saved) => saved,
            Err(error) => return Err(self.after_failed_save(before, error).await),
        };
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

    /// Returns the error for a COMMIT that could not read the temporary objects. If the host has not run that statement, an
    /// earlier COMMIT with a lost response may have.
    async fn after_failed_save(&mut self, statements: Option<u64>, error: ApiError) -> ApiError {
        let unchanged = self.state.transaction.clone().filter(|it| Some(it.statements) == statements);
        let Some(transaction) = unchanged else { return error };
        match self.roll_back().await {
            Ok(()) => {
                self.state.transaction = Some(transaction);
                let code = if error.code == Code::Conflict { Code::Conflict } else { Code::TransactionNotFound };
                ApiError { settled: true, ..ApiError::new(code, error.detail) }
                    .with_hint("nothing was changed; roll back and retry the transaction")
            }
            Err(committed) if committed.effect == Effect::Kept => {
                let detail = "the transaction was committed, but the connection has lost its temporary objects";
                ApiError { effect: Effect::Kept, settled: true, ..ApiError::new(Code::Precondition, detail) }
            }
            Err(unknown) => {
                // A repeated COMMIT must come here again.
                self.state.transaction.iter_mut().for_each(|transaction| transaction.committing = false);
                unknown
            }
        }
    }

    async fn commit(&mut self) -> Result<()> {
        Box::pin(self.save_temporary()).await?;
        let options = self.write_options();
        let transaction = self.state.transaction.as_mut().ok_or_else(no_transaction)?;
        let after = Some(transaction.statements);
        let result = self.shared.services.transactions.commit(self.db.clone(), &transaction.id, after, options).await;
        // After any error the transaction stays open. Otherwise a client that retries its commit would see no error.
        match &result {
            Ok(_) => self.note_committed(),
            Err(error) => transaction.committing = error.effect == Effect::Unknown,
        }
        result.map(drop)
    }

    async fn roll_back(&mut self) -> Result<()> {
        let options = self.write_options();
        let transaction = self.state.transaction.as_mut().ok_or_else(no_transaction)?;
        match self.shared.services.transactions.roll_back(self.db.clone(), &transaction.id, options).await {
            Err(error) if error.effect == Effect::Kept => {
                self.note_committed();
                Err(ApiError { effect: Effect::Kept, ..state_error("cannot rollback - the transaction was committed") })
            }
            Err(error) if !error.settled => {
                transaction.committing = true;
                Err(error)
            }
            ended => {
                self.state.transaction = None;
                ended.map(drop)
            }
        }
    }

    /// Runs a statement in the open transaction. If the transaction is lost, every statement fails until the client
    /// ends it. Otherwise they would be autocommitted one by one.
    async fn run_in_transaction(&mut self, statement: Statement, shown: ResultParts) -> Result<StatementResult> {
        self.run_round(statement, None, shown).await?.complete()
    }

    /// Like [`Stream::run_in_transaction`], with the client's functions.
    async fn run_round(
        &mut self,
        statement: Statement,
        functions: Option<&Functions>,
        shown: ResultParts,
    ) -> Result<Round<StatementResult>> {
        let BatonTransaction { id, statements, committing, .. } =
            *self.state.transaction.as_ref().ok_or_else(no_transaction)?;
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
        let case_sensitive_like = self.is_like_case_sensitive();
        let functions = (functions.is_some() || case_sensitive_like)
            .then(|| Box::new(StepFunctions { declared, results, case_sensitive_like }));
        let request = StatementRequest {
            statement,
            functions,
            context,
            shown,
            may_write: self.author.is_ok(),
            after: Some(statements),
            key: self.request.clone(),
            busy_timeout: self.busy_timeout(),
            extension: self.extension(),
        };
        let StatementReply { round, named, is_concurrent } =
            self.services().transactions.run(db, &id, request, self.deadline()).await?;
        match (&round, &mut self.state.transaction) {
            (Round::Incomplete(_), _) => {}
            (Round::Complete(reply), Some(transaction)) if reply.open => {
                transaction.statements += 1;
                transaction.is_concurrent = is_concurrent;
            }
            (Round::Complete(_), transaction) => *transaction = None,
        }
        // The first statement takes the snapshot.
        if statements == 0 {
            if let Err(error) = self.check_named(Some(named)).await {
                Box::pin(self.abort()).await;
                return Err(error);
            }
            self.bind(named);
        }
        let reply = match round {
            Round::Complete(reply) => reply,
            Round::Incomplete(missing) => {
                let rows = missing.calls.iter().flat_map(|call| &call.rows);
                let escapes = |row: &[CallValue]| -> usize {
                    row.iter()
                        .map(|value| value.0.as_ref())
                        .map(|it| encode::size_bound(&it).saturating_sub(it.size()))
                        .sum()
                };
                self.memory.add(rows.map(|row| row_size(row) + escapes(row)).sum())?;
                return Ok(Round::Incomplete(missing));
            }
        };
        let result = reply.result.map_err(|rejection| ApiError::from(rejection).with_db(self.db.as_str()))?;
        self.state.session.counters = result.counters;
        Ok(Round::Complete(result))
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
    ) -> Result<Round<StatementResult>> {
        let writes = statement.sql.info().may_write();
        self.state.transaction = self.state.suspended.take_if(|_| functions.is_some_and(|it| it.context.is_some()));
        if self.is_autocommit() {
            let needs_lock = statement.sql.needs_lock();
            self.begin(if needs_lock { TransactionMode::Immediate } else { TransactionMode::Deferred }).await?;
        }
        let result = match self.run_round(statement, functions, shown).await {
            Ok(incomplete @ Round::Incomplete(_)) => {
                self.state.suspended = self.state.transaction.take();
                return Ok(incomplete);
            }
            Ok(result) if !writes => Ok(result),
            Ok(result) if self.request.is_some() => return Ok(result),
            Err(error) if self.request.is_some() && error.effect == Effect::Kept => {
                return Err(error);
            }
            Ok(result) => self.commit().await.map(|()| result).inspect_err(|_| {
                self.state.session.counters = self.state.session.counters.uncommitted();
            }),
            Err(error) if error.effect == Effect::Kept => self.commit().await.and(Err(error)),
            Err(error) => Err(error),
        };
        self.close().await;
        result
    }
}

/// Builds a SQLITE_ERROR about the connection state.
fn state_error(detail: &str) -> ApiError {
    const SQLITE_ERROR: i32 = 1;
    ApiError { sqlite_code: Some(SQLITE_ERROR), ..ApiError::new(Code::SqlError, detail) }
}

/// The session and the stream disagree, which takes a forged baton.
fn no_transaction() -> ApiError {
    state_error("no transaction is active")
}

fn too_large() -> ApiError {
    let detail = format!("the results of this request exceed {} MiB", ENCODED_BYTES_MAX >> 20);
    ApiError::new(Code::TooLarge, detail)
        .with_reason(Reason::ResultTooLarge)
        .with_hint("use LIMIT to return fewer rows")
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
    use super::*;

    #[track_caller]
    fn check(sql: &str, positional: &[i64], named: &[(&str, i64)], expected: Result<&[i64], &str>) {
        let integers = |integers: &[i64]| integers.iter().copied().map(Value::Integer).collect::<Vec<_>>();
        let named = named
            .iter()
            .map(|(name, value)| NamedArgument { name: (*name).to_owned(), value: CallValue(Value::Integer(*value)) });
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
