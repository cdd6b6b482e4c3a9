//! A stream: statements in order, as on one connection of SQLite.

use std::collections::HashMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use d3b::pragma::{PRAGMAS, Pragma, is_true};
use d3b::sql::{SqlToken, TokenKind};
use d3b::{
    Answer, ApiError, Arguments, Author, Client, Code, Counters, DatabaseName, Digest, Operation, Shown, Statement,
    StatementResult, Value, sql,
};
use d3b_replica::{BeginOptions, Executed, Handle, Inspection, Level, WriteOptions};

use super::baton::{Baton, BatonTransaction};
use super::control::{Control, row};
use super::problem::is_refusal;
use super::protocol::{NamedArgument, Stmt};
use crate::api::context::{Call, Shared, request_digest};
use crate::api::parameters::{RESULT_BYTES_MAX, ReadParameters, Timeout};
use crate::api::results::{Run, StreamedResult};
use crate::api::statement::check_size;
use crate::encode::dialect::Dialect;
use crate::encode::{self, BufferSink, Form, RowCounts};
use crate::server::error::bad_request;
use crate::server::memory::Memory;

/// After how many conflicts a statement that is a transaction of its own is not run again.
const CONFLICTS_MAX: u32 = 10;

/// The PRAGMA that a stream keeps only until its next transaction begins.
const DEFER: &str = "defer_foreign_keys";

/// How results are written.
#[derive(Debug, Clone, Copy)]
pub(super) enum Encoding {
    Results(Dialect),
    /// As the entries of a cursor.
    Entries(Dialect),
    /// As libsql did before Hrana.
    Plain,
}

impl Encoding {
    pub fn form(self, step: usize, shown: Shown) -> Form {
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
    /// Who writes, or why they may not.
    author: Result<Author, Box<ApiError>>,
    client: Client,
    timeout: Timeout,
    state: Baton,
    /// The bytes of all results of this request, and their memory.
    result_bytes: usize,
    memory: Memory,
    /// The same for the copies of stored texts.
    copied_bytes: usize,
    copies: Memory,
}

impl Stream {
    /// Goes on with the stream of a baton, or opens a new one.
    pub fn open(call: &Call, db: DatabaseName, baton: Option<&str>) -> Result<Stream, ApiError> {
        let shared = Arc::clone(&call.shared);
        let state = baton.map_or_else(|| Ok(Baton::new(&db)), |baton| Baton::open(baton, &db))?;
        let memory = call.result_memory();
        let client = call.caller.client();
        let author = call.caller.author_for(&db);
        let copies = Memory::new(&shared.body_memory, client.clone());
        Ok(Stream {
            shared,
            db,
            author,
            client,
            timeout: call.timeout,
            state,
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
        self.timeout.deadline()
    }

    /// The baton of the next request.
    pub fn baton(&self) -> String {
        self.state.to_baton()
    }

    /// The memory that the results of this request have reserved.
    pub fn into_memory(self) -> Memory {
        self.memory
    }

    /// Ends the stream, and its transaction.
    pub async fn close(&mut self) {
        if let Some(transaction) = self.state.transaction.take()
            && !transaction.committing
        {
            // A transaction that is not rolled back here ends by itself when it was idle for too long.
            let transactions = self.handle().transactions();
            let _ = Box::pin(transactions.roll_back(self.db.clone(), &transaction.id, self.deadline())).await;
        }
    }

    /// Whether no transaction is open.
    pub fn is_autocommit(&self) -> bool {
        self.state.transaction.as_ref().is_none_or(|transaction| transaction.committing)
    }

    pub fn has_usual_pragmas(&self) -> bool {
        self.state.foreign_keys && self.state.switches.is_empty()
    }

    pub fn store_sql(&mut self, id: i32, text: String) -> Result<(), ApiError> {
        self.state.check_room(&text)?;
        match self.state.stored.entry(id) {
            Entry::Vacant(entry) => {
                entry.insert(text);
                Ok(())
            }
            Entry::Occupied(_) => Err(bad_request(format!("the stream has a stored text with the id {id} already"))),
        }
    }

    pub fn close_sql(&mut self, id: i32) {
        self.state.stored.remove(&id);
    }

    /// The text that a request gives itself, or by an id.
    pub fn text(&mut self, sql: Option<String>, id: Option<i32>) -> Result<String, ApiError> {
        match (sql, id) {
            (Some(sql), None) => Ok(sql),
            (None, Some(id)) => {
                let stored = self.state.stored.get(&id);
                let stored =
                    stored.ok_or_else(|| bad_request(format!("the stream has no stored text with the id {id}")))?;
                // A small request can name a long text many times.
                self.copied_bytes += stored.len();
                self.copies.grow(self.copied_bytes)?;
                Ok(stored.clone())
            }
            (None, None) | (Some(_), Some(_)) => Err(bad_request("a statement has either sql or sql_id")),
        }
    }

    pub fn statement(&mut self, stmt: Stmt) -> Result<Statement, ApiError> {
        let sql = self.text(stmt.sql, stmt.sql_id)?;
        let positional = stmt.args.unwrap_or_default().into_iter().map(|argument| argument.0).collect();
        let named = stmt.named_args.unwrap_or_default();
        let values = if named.is_empty() { positional } else { in_order(&sql, positional, named)? };
        let statement = Statement { sql, arguments: Arguments::Positional(values), expect: None };
        check_size(&statement)?;
        Ok(statement)
    }

    /// Describes a statement without running it.
    pub async fn describe(&self, sql: String) -> Result<Inspection, ApiError> {
        let is_readonly = Control::of(&sql).is_some();
        // SQLite cannot prepare the ALTER COLUMN of libsql. No statement of these kinds has parameters or columns.
        let first = sql::tokens(&sql).find(|token| token.kind == TokenKind::Word);
        if is_readonly || first.is_some_and(|word| word.is("ALTER") || word.is("VACUUM")) {
            return Ok(Inspection { parameters: Vec::new(), columns: Vec::new(), is_explain: false, is_readonly });
        }
        let db = self.db.clone();
        let options = self.read().options();
        match self.state.transaction.as_ref().filter(|transaction| !transaction.committing) {
            Some(transaction) => self.handle().transactions().inspect(db, &transaction.id, sql, options).await,
            None => self.handle().inspect(db, sql, options).await,
        }
    }

    /// Whether the rows of a statement can be sent as they come. It must leave the stream as it is, because the baton is sent
    /// before them.
    pub fn can_stream(&self, sql: &str) -> bool {
        self.state.transaction.is_none() && only_reads(sql) && !sql::is_pragma(sql) && !self.needs_counters(sql)
    }

    /// Begins such a statement.
    pub async fn streamed(&self, statement: Statement, form: Form) -> Result<StreamedResult, ApiError> {
        let options = self.write_options();
        let run =
            Run { db: self.db.clone(), statement, read: self.read(), write: Some(Box::new(move || options)), form };
        run.begin(self.handle().clone(), Memory::new(&self.shared.result_memory, self.client.clone())).await
    }

    /// Runs a statement, and encodes its result.
    pub async fn run(
        &mut self,
        statement: Statement,
        control: Option<&Control>,
        form: Form,
    ) -> Result<Vec<u8>, ApiError> {
        self.check_results()?;
        if control != Some(&Control::Commit) && control != Some(&Control::Rollback) && self.is_autocommit() {
            // The client does not ask again what has become of an earlier COMMIT.
            self.state.transaction = None;
        }
        let result = match control {
            Some(control) => Box::pin(self.control(control, statement)).await?,
            None if self.state.switches.contains("query_only") && writes(&statement.sql) => {
                const SQLITE_READONLY: i32 = 8;
                let problem =
                    state_problem("attempt to write a readonly database").with_hint("PRAGMA query_only is on");
                return Err(ApiError { sqlite_code: Some(SQLITE_READONLY), ..problem });
            }
            None if !self.is_autocommit() => Box::pin(self.run_in_transaction(statement, form.shown())).await?,
            None if defers(&statement.sql).is_some() => {
                self.state.switches.remove(DEFER);
                self.state.switches.extend(defers(&statement.sql).filter(|on| *on).map(|_| DEFER.to_owned()));
                StatementResult::default()
            }
            None if !self.has_usual_pragmas() && !only_reads(&statement.sql) && !sql::is_vacuum(&statement.sql) => {
                Box::pin(self.run_with_pragmas(statement, form.shown())).await?
            }
            // Also if it only reads: a read has no connection that knows the counters.
            None if self.needs_counters(&statement.sql) => {
                Box::pin(self.write(vec![statement])).await?.into_iter().next().unwrap_or_default()
            }
            None => return self.execute(statement, form).await,
        };
        Ok(self.encode(&result, form))
    }

    /// Whether a statement asks what earlier ones have inserted or changed.
    fn needs_counters(&self, sql: &str) -> bool {
        self.state.counters != Counters::default() && sql::asks_for_counters(sql)
    }

    pub fn encode(&mut self, result: &StatementResult, form: Form) -> Vec<u8> {
        let mut out = Vec::new();
        encode::write_result(&mut out, result, form, None);
        self.count(out)
    }

    /// Counts an encoded result.
    fn count(&mut self, result: Vec<u8>) -> Vec<u8> {
        self.result_bytes += result.len();
        // The result is there, and was bounded while it grew.
        let _ = self.memory.grow(self.result_bytes);
        result
    }

    /// Refuses a statement if the results before it are as large as allowed.
    fn check_results(&self) -> Result<(), ApiError> {
        if self.result_bytes as u64 >= RESULT_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }

    /// Runs a statement that is a transaction of its own.
    async fn execute(&mut self, statement: Statement, form: Form) -> Result<Vec<u8>, ApiError> {
        let bytes_max = usize::try_from(RESULT_BYTES_MAX).expect("64 MiB fit").saturating_sub(self.result_bytes);
        let sink = BufferSink::new(form, bytes_max, Memory::new(&self.shared.result_memory, self.client.clone()));
        let overflow = sink.overflow();
        let read = self.read().options();
        let write = self.write_options();
        match self.handle().execute(self.db.clone(), statement, read, || write, sink).await {
            Ok(Executed::Read { sink, .. }) => {
                let last_insert_rowid = self.state.counters.last_insert_rowid;
                let end = RowCounts { last_insert_rowid, ..RowCounts::default() };
                Ok(self.count(sink.finish(end).0))
            }
            Ok(Executed::Write(answer)) => {
                let result = self.results(answer.answer).into_iter().next().unwrap_or_default();
                Ok(self.encode(&result, form))
            }
            Err(problem) => Err(overflow.explain(problem, too_large)),
        }
    }

    /// Runs an operation of several statements.
    pub async fn write(&mut self, statements: Vec<Statement>) -> Result<Vec<StatementResult>, ApiError> {
        self.check_results()?;
        self.state.transaction = None;
        let operation = Operation::Sql { db: self.db.clone(), statements, deferred_foreign_keys: false, media: None };
        let answer = self.handle().write(operation, self.write_options()).await?;
        Ok(self.results(answer.answer))
    }

    fn read(&self) -> ReadParameters {
        ReadParameters { level: Level::Linearizable, timeout: self.timeout }
    }

    fn write_options(&self) -> WriteOptions {
        // Without a client's key, no other request can be taken for this one.
        static REQUEST: LazyLock<Digest> = LazyLock::new(|| request_digest(&[b"hrana"]));
        let request = *REQUEST;
        let author = self.author.clone();
        WriteOptions { key: None, request, author, deadline: self.deadline(), counters: self.state.counters }
    }

    fn results(&mut self, answer: Answer) -> Vec<StatementResult> {
        let Answer::Results(results) = answer else { return Vec::new() };
        if let Some(last) = results.last() {
            self.state.counters = last.counters;
        }
        results
    }

    async fn control(&mut self, control: &Control, statement: Statement) -> Result<StatementResult, ApiError> {
        let is_open = !self.is_autocommit();
        match control {
            Control::Begin { .. } if is_open => {
                return Err(state_problem("cannot start a transaction within a transaction"));
            }
            Control::Begin { immediate } => self.begin(*immediate, None).await?,
            Control::Commit => self.commit().await?,
            Control::Rollback => self.roll_back().await?,
            Control::Savepoint(name) => self.savepoint(name, statement).await?,
            Control::Release(_) | Control::RollbackTo(_) if !is_open => {
                return Err(state_problem("no such savepoint: there is no transaction"));
            }
            Control::Release(name) => self.release(name, statement).await?,
            Control::RollbackTo(name) => {
                self.run_in_transaction(statement, Shown::NOTHING).await?;
                if let Some((savepoints, at)) = self.savepoint_named(name) {
                    savepoints.truncate(at + 1);
                }
            }
            // As in SQLite, foreign keys cannot be switched within a transaction.
            Control::ForeignKeys(Some(_)) if is_open => {}
            Control::ForeignKeys(Some(on)) => self.state.foreign_keys = *on,
            Control::ForeignKeys(None) => {
                return Ok(row("foreign_keys", Value::Integer(self.state.foreign_keys.into())));
            }
            Control::Switch(name, None) => {
                return Ok(row(name, Value::Integer(self.state.switches.contains(name).into())));
            }
            Control::Switch(name, Some(on)) => {
                if is_open && name != "query_only" {
                    self.run_in_transaction(statement, Shown::NOTHING).await?;
                }
                self.state.switches.remove(name);
                self.state.switches.extend(on.then(|| name.clone()));
            }
        }
        Ok(StatementResult::default())
    }

    async fn begin(&mut self, immediate: bool, savepoints: Option<Vec<String>>) -> Result<(), ApiError> {
        let options = BeginOptions {
            immediate,
            foreign_keys: self.state.foreign_keys,
            counters: self.state.counters,
            may_write: self.author.is_ok(),
            client: self.client.clone(),
            deadline: self.deadline(),
        };
        let id = self.handle().transactions().begin(self.db.clone(), options).await?;
        self.state.transaction = Some(BatonTransaction::new(id, savepoints));
        for (name, _) in PRAGMAS {
            if self.state.switches.contains(*name) && *name != "query_only" {
                let pragma =
                    Statement { sql: format!("PRAGMA {name}=ON"), arguments: Arguments::default(), expect: None };
                if let Err(problem) = self.run_in_transaction(pragma, Shown::NOTHING).await {
                    self.close().await;
                    return Err(problem);
                }
            }
        }
        self.state.switches.remove(DEFER);
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), ApiError> {
        let db = self.db.clone();
        let author = self.author.clone();
        let deadline = self.deadline();
        let Some(transaction) = &mut self.state.transaction else {
            return Err(state_problem("cannot commit - no transaction is active"));
        };
        let result = self.shared.handle.transactions().commit(db, &transaction.id, author, deadline).await;
        match &result {
            // A deferred foreign key is violated. The client can mend that.
            Err(problem) if problem.code == Code::Constraint => {}
            Err(problem) if !is_refusal(problem) => transaction.committing = true,
            Ok(_) | Err(_) => self.state.transaction = None,
        }
        result.map(drop)
    }

    async fn roll_back(&mut self) -> Result<(), ApiError> {
        let Some(BatonTransaction { id, committing, .. }) = self.state.transaction else {
            return Err(state_problem("cannot rollback - no transaction is active"));
        };
        // Without a COMMIT nothing takes effect, even if the replica that holds the transaction cannot be reached.
        let _ = self.handle().transactions().roll_back(self.db.clone(), &id, self.deadline()).await;
        if committing {
            // An earlier COMMIT may have succeeded. If not, this one makes sure that it never will.
            match self.handle().transactions().commit(self.db.clone(), &id, self.author.clone(), self.deadline()).await
            {
                Ok(_) => {
                    self.state.transaction = None;
                    return Err(state_problem("cannot rollback - the transaction was committed"));
                }
                Err(problem) if !is_refusal(&problem) => return Err(problem),
                Err(_) => {}
            }
        }
        self.state.transaction = None;
        Ok(())
    }

    /// Runs a statement in the open transaction. If the transaction is lost, this and all later statements fail until
    /// the client ends it. Otherwise they would take effect one by one.
    async fn run_in_transaction(&mut self, statement: Statement, shown: Shown) -> Result<StatementResult, ApiError> {
        let Some(BatonTransaction { id, statements, .. }) = self.state.transaction else {
            return Err(state_problem("no transaction is active"));
        };
        let db = self.db.clone();
        let after = Some(statements);
        let answer = self.handle().transactions().run(db, &id, (statement, shown), after, self.deadline()).await?;
        match &mut self.state.transaction {
            Some(transaction) if answer.open => transaction.statements += 1,
            transaction => *transaction = None,
        }
        let result = answer.result.map_err(|rejection| ApiError::from(rejection).with_db(self.db.as_str()))?;
        self.state.counters = result.counters;
        Ok(result)
    }

    /// Runs a statement in a transaction of its own, because only transactions get the PRAGMAs of the stream. The client gets the
    /// answer after the commit, so the statement can be run again after a conflict.
    async fn run_with_pragmas(&mut self, statement: Statement, shown: Shown) -> Result<StatementResult, ApiError> {
        let counters = self.state.counters;
        let mut conflicts = 0;
        loop {
            self.begin(conflicts > 0, None).await?;
            let result = match self.run_in_transaction(statement.clone(), shown).await {
                Ok(result) => self.commit().await.map(|()| result),
                Err(problem) => Err(problem),
            };
            if result.is_err() {
                self.close().await;
                self.state.counters = counters;
            }
            match result {
                Err(problem) if problem.code == Code::Conflict && conflicts < CONFLICTS_MAX => conflicts += 1,
                result => return result,
            }
        }
    }

    /// Outside of a transaction, a savepoint begins one.
    async fn savepoint(&mut self, name: &str, statement: Statement) -> Result<(), ApiError> {
        self.state.check_room(name)?;
        if self.is_autocommit() {
            self.begin(false, Some(Vec::new())).await?;
        }
        let result = self.run_in_transaction(statement, Shown::NOTHING).await;
        let savepoints = self.state.transaction.as_mut().and_then(|transaction| transaction.savepoints.as_mut());
        match (savepoints, &result) {
            (Some(savepoints), Ok(_)) => savepoints.push(name.to_owned()),
            (Some(savepoints), Err(_)) if savepoints.is_empty() => self.close().await,
            _ => {}
        }
        result.map(drop)
    }

    /// The release of the savepoint that began a transaction commits it.
    async fn release(&mut self, name: &str, statement: Statement) -> Result<(), ApiError> {
        if let Some((_, 0)) = self.savepoint_named(name) {
            return self.commit().await;
        }
        self.run_in_transaction(statement, Shown::NOTHING).await?;
        if let Some((savepoints, at)) = self.savepoint_named(name) {
            savepoints.truncate(at);
        }
        Ok(())
    }

    /// The newest savepoint with a name, if the transaction began with a savepoint.
    fn savepoint_named(&mut self, name: &str) -> Option<(&mut Vec<String>, usize)> {
        let savepoints = self.state.transaction.as_mut()?.savepoints.as_mut()?;
        let at = savepoints.iter().rposition(|savepoint| savepoint.eq_ignore_ascii_case(name))?;
        Some((savepoints, at))
    }
}

/// An error of SQLite that concerns the state of the connection.
fn state_problem(detail: &str) -> ApiError {
    const SQLITE_ERROR: i32 = 1;
    ApiError { sqlite_code: Some(SQLITE_ERROR), ..ApiError::new(Code::SqlError, detail) }
}

fn too_large() -> ApiError {
    let detail = format!("the results of the request are larger than {} MiB", RESULT_BYTES_MAX >> 20);
    ApiError::new(Code::TooLarge, detail).with_hint("ask for less with LIMIT")
}

/// The value that a statement gives to [`DEFER`].
fn defers(sql: &str) -> Option<bool> {
    Pragma::parse(sql).filter(|pragma| pragma.name == DEFER)?.value.as_deref().map(is_true)
}

fn writes(sql: &str) -> bool {
    !only_reads(sql) || Pragma::parse(sql).is_some_and(|pragma| pragma.writes())
}

/// Whether a statement certainly changes no rows.
fn only_reads(sql: &str) -> bool {
    let is_one_of = |token: SqlToken<'_>, keywords: &[&str]| keywords.iter().any(|keyword| token.is(keyword));
    let mut words = sql::tokens(sql).filter(|token| token.kind == TokenKind::Word);
    words.next().is_some_and(|first| {
        is_one_of(first, &["SELECT", "VALUES", "EXPLAIN", "PRAGMA"])
            || first.is("WITH") && !words.any(|word| is_one_of(word, &["INTO", "UPDATE", "DELETE"]))
    })
}

/// The values of all parameters. A name may lack the sign that it has in the statement. An argument with a name comes
/// before one with a position.
fn in_order(sql: &str, positional: Vec<Value>, named: Vec<NamedArgument>) -> Result<Vec<Value>, ApiError> {
    let parameters = sql::parameters(sql);
    let mut values: Vec<Option<Value>> = positional.into_iter().map(Some).collect();
    if values.len() > parameters.len() {
        let detail = format!("the statement has {} parameters, and {} arguments", parameters.len(), values.len());
        return Err(bad_request(detail));
    }
    values.resize(parameters.len(), None);
    let mut named: HashMap<String, (Value, bool)> =
        named.into_iter().map(|argument| (argument.name, (argument.value.0, false))).collect();
    for (place, parameter) in values.iter_mut().zip(&parameters) {
        let Some(parameter) = parameter else { continue };
        let name = if named.contains_key(*parameter) { parameter } else { &parameter[1..] };
        if let Some((value, is_used)) = named.get_mut(name) {
            *place = Some(value.clone());
            *is_used = true;
        }
    }
    if let Some((name, _)) = named.iter().find(|(_, (_, is_used))| !is_used) {
        return Err(bad_request(format!("the statement has no parameter {name:?}")));
    }
    let values = values.into_iter().zip(&parameters).enumerate().map(|(index, (value, name))| {
        let place = || name.map_or_else(|| (index + 1).to_string(), str::to_owned);
        value.ok_or_else(|| bad_request(format!("no argument was given for the parameter {}", place())))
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
            (found, expected) => panic!("{sql}: {found:?} instead of {expected:?}"),
        }
    }

    #[test]
    fn arguments_find_their_parameters() {
        check("SELECT :a, @b, $c", &[], &[("c", 3), ("@b", 2), ("a", 1)], Ok(&[1, 2, 3]));
        check("SELECT :a, :a, ?", &[9, 8], &[("a", 1)], Ok(&[1, 8]));
        check("SELECT :b, :a, ?1", &[], &[("a", 1), ("b", 2)], Ok(&[2, 1]));
        check("SELECT ?2, ?1", &[], &[("1", 1), ("?2", 2)], Ok(&[1, 2]));
        check("SELECT :a", &[], &[("a", 1), ("b", 2)], Err("no parameter \"b\""));
        check("SELECT :a, :b", &[], &[("a", 1)], Err("for the parameter :b"));
        check("SELECT :a, ?", &[], &[("a", 1)], Err("for the parameter 2"));
        check("SELECT :a", &[1, 2], &[("a", 1)], Err("1 parameters, and 2 arguments"));
    }
}
