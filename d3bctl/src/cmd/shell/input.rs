//! Runs the shell's input up to the first error, using as few requests as possible.
//!
//! Statements from files and pipes are batched into scripts. A script contains only whole transactions, however long.
//! If a statement fails, the whole script is rolled back, so the shell resends everything before the failing
//! transaction. This leaves the database as `sqlite3 -bail` would.

use std::io::{self, BufRead, Read};
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Instant;

use d3b::api::TransactionMode;
use d3b::client::Body;
use d3b::script::{ExportPart, ReservedWrite, ScriptError, ScriptReader};
use d3b::session::{Action, Flag, Setting};
use d3b::sql::pragma::{Pragma, is_true};
use d3b::sql::{Sql, StatementInfo, TransactionControl};
use d3b::{Code, Counters, sql};

use super::Shell;
use super::names::{self, is_command};
use super::pending::{GROUP_BYTES, InputStatement, Spool, committed};
use crate::cmd::{query, script};
use crate::error::{CliError, ErrorLocation, Result, rejected, temporary};
use crate::session::{CATALOGUE, print_error};

/// Up to this many statements are sent individually, so that each appears in the log.
const SINGLES_MAX: usize = 16;
/// Results of longer transactions are deferred until the transaction ends.
const INTERACTIVE_MAX: usize = 100;
/// After this many idle milliseconds, assume that the program writing the input is waiting for results.
const PAUSE_MS: i32 = 100;

/// A reader that returns `WouldBlock` once each time its input goes idle.
pub(super) struct Pausing<R> {
    pub input: R,
    pub has_paused: bool,
}

impl<R: Read + AsRawFd> Read for Pausing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut wanted = libc::pollfd { fd: self.input.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: poll receives a pointer to exactly one valid element.
        self.has_paused = unsafe { libc::poll(&raw mut wanted, 1, if self.has_paused { -1 } else { PAUSE_MS }) } == 0;
        if self.has_paused { Err(io::ErrorKind::WouldBlock.into()) } else { self.input.read(buffer) }
    }
}

impl Shell {
    /// Runs an input, including any files it reads. `source` labels line numbers in errors, and is `None` for
    /// interactive input.
    pub(super) fn run_input(&mut self, input: impl BufRead, source: Option<&str>) -> Result<()> {
        let read = self.read(input, source);
        self.end_input(read)
    }

    /// Runs an interactive command, including any files it reads.
    pub(super) fn run_command(&mut self, line: &str) -> Result<()> {
        let done = self.command(line);
        self.end_input(done)
    }

    /// Sends any remaining statements. `read` is the result of reading the input.
    fn end_input(&mut self, read: Result<()>) -> Result<()> {
        let sent = self.send_committed();
        let is_open = std::mem::take(&mut self.pending).nesting.is_open();
        sent.and(read)?;
        if is_open { Err(rejected(super::UNTERMINATED_TRANSACTION)) } else { Ok(()) }
    }

    pub(super) fn read(&mut self, input: impl BufRead, source: Option<&str>) -> Result<()> {
        let name = source.unwrap_or("line");
        let source = source.map(Rc::<str>::from);
        for statement in ScriptReader::new(input) {
            match statement {
                Ok(command) if is_command(command.sql.trim()) => {
                    self.end_export()?;
                    if names::split(&command.sql).0 == ".read" { self.send_committed() } else { self.catch_up() }?;
                    let done = self.command(&command.sql);
                    done.map_err(|error| script::locate(error, &command, source.as_deref()))?;
                }
                Ok(statement) => {
                    self.take(InputStatement { statement, source: source.clone(), is_committed: true })?;
                }
                Err(ScriptError::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => self.catch_up()?,
                Err(ScriptError::Io(error)) => return Err(rejected(format!("cannot read input: {error}"))),
                Err(ScriptError::Malformed { line, reason }) => {
                    return Err(rejected(format!("{name} {line}: {reason}")));
                }
            }
            if self.quit {
                break;
            }
        }
        self.end_export()
    }

    /// Completes the pending export, if there is one.
    fn end_export(&mut self) -> Result<()> {
        if self.pending.export.take().is_none() {
            return Ok(());
        }
        if let Some(last) = self.pending.statements.last_mut() {
            last.is_committed = true;
        }
        self.pending.spool.take().map_or(Ok(()), |spool| self.send_spool(spool))
    }

    /// Runs a statement or adds it to the pending batch.
    fn take(&mut self, mut input: InputStatement) -> Result<()> {
        // The program that writes the input may wait for a statement's rows.
        let export = self.pending.export.and_then(|part| part.next(&input.statement.sql)).filter(|_| !input.has_rows());
        if export.is_none() {
            self.end_export()?;
        }
        let was_open = self.pending.nesting.is_open();
        let takes_scripts = self.transaction.is_none() && self.db.as_ref().is_some_and(|db| db != CATALOGUE);
        // The server rejects a temporary object on its own. In a script, its lifetime would depend on the batching.
        let is_single = input.is_query() || input.info().creates_temporary();
        if input.info().creates_temporary() && (was_open || self.transaction.is_some()) {
            print_error("notice: in the shell, a temporary object cannot be used after its transaction ends");
        }
        if !was_open && (!takes_scripts || input.source.is_none() || is_single) {
            self.send_committed()?;
            return self.run_single(input);
        }
        if let Some(control) = input.info().control() {
            self.pending.nesting.route(control).map_err(|rejection| locate(rejection.into(), &input))?;
            self.pending.nesting.follow(control);
        }
        self.pending.export = export.or_else(|| ExportPart::first(input.info()).filter(|_| !was_open));
        input.is_committed = !self.pending.nesting.is_open() && self.pending.export.is_none();
        let ends_transaction = was_open && input.is_committed;
        if let Some(spool) = &mut self.pending.spool {
            spool.push(&input).map_err(temporary)?;
            return self.pending.spool.take_if(|_| ends_transaction).map_or(Ok(()), |spool| self.send_spool(spool));
        }
        // Scripts require write access, so run a read-only transaction interactively.
        if ends_transaction && self.after_begin().is_some_and(|open| open.iter().all(InputStatement::is_query)) {
            self.begin_pending()?;
            return self.run_single(input);
        }
        self.pending.bytes += input.statement.sql.len();
        let is_timed = self.timer && input.is_committed;
        self.pending.statements.push(input);
        if self.pending.bytes >= GROUP_BYTES || is_timed {
            self.send_committed()?;
        }
        if self.pending.bytes >= GROUP_BYTES {
            let spool = self.pending.spool.insert(Spool::new(self.state.clone()).map_err(temporary)?);
            self.pending.bytes = 0;
            self.pending.statements.drain(..).try_for_each(|input| spool.push(&input)).map_err(temporary)?;
        }
        Ok(())
    }

    /// Returns the pending transaction's statements after BEGIN, if they are in memory.
    fn after_begin(&self) -> Option<&[InputStatement]> {
        let (first, rest) = self.pending.statements[committed(&self.pending.statements)..].split_first()?;
        matches!(first.info().control(), Some(TransactionControl::Begin(_))).then_some(rest)
    }

    /// Converts the pending transaction into an interactive one.
    fn begin_pending(&mut self) -> Result<()> {
        self.send_committed()?;
        std::mem::take(&mut self.pending).statements.into_iter().try_for_each(|input| self.run_single(input))
    }

    /// Runs the pending statements whose effects or results could be observed.
    fn catch_up(&mut self) -> Result<()> {
        let is_awaited = |open: &[InputStatement]| {
            open.len() <= INTERACTIVE_MAX && open.iter().any(InputStatement::has_rows) && !open.iter().any(needs_script)
        };
        if self.after_begin().is_some_and(is_awaited) { self.begin_pending() } else { self.send_committed() }
    }

    /// Sends the statements that precede the open transaction.
    pub(super) fn send_committed(&mut self) -> Result<()> {
        let inputs = self.pending.take_committed();
        if inputs.len() <= SINGLES_MAX && inputs.iter().all(|input| input.is_committed && !needs_script(input)) {
            return inputs.into_iter().try_for_each(|input| self.run_single(input));
        }
        self.timed(|shell| shell.send_group(&inputs))
    }

    /// Sends complete transactions and standalone statements.
    fn send_group(&mut self, mut inputs: &[InputStatement]) -> Result<()> {
        while !inputs.is_empty() {
            let text: String = inputs.iter().flat_map(|input| [input.statement.sql.as_str(), ";\n"]).collect();
            let Err(error) = self.send_script(Body::bytes(text)) else {
                inputs.iter().for_each(|input| self.state.follow(input.info()));
                break;
            };
            let Some(index) = self.failed(&error).filter(|index| *index < inputs.len()) else {
                let first = inputs[0].statement.line;
                let last = inputs[inputs.len() - 1].statement.line;
                print_error(&format!(
                    "notice: the statements on lines {first} to {last} were sent as one atomic operation"
                ));
                return Err(locate(error, &inputs[0]));
            };
            let (before, rest) = inputs.split_at(committed(&inputs[..index]));
            self.send_group(before)?;
            // A batch may exceed a limit that none of its statements exceeds alone.
            if before.is_empty() || !error.is(Code::TooLarge) {
                return Err(locate(error, &inputs[index]));
            }
            inputs = rest;
        }
        Ok(())
    }

    fn send_spool(&mut self, mut spool: Spool) -> Result<()> {
        let body = spool.body().map_err(temporary)?;
        self.timed(|shell| shell.send_script(body)).map_err(|error| {
            let Some((statement, source)) = spool.find(self.failed(&error).unwrap_or(0)) else { return error };
            script::locate(error, &statement, Some(&source))
        })?;
        self.state.settings = spool.state.settings;
        Ok(())
    }

    /// Sends a script and prints its results.
    fn send_script(&mut self, text: Body) -> Result<()> {
        let setup: String = self.state.settings.script_setup().iter().flat_map(|sql| [sql, ";\n"]).collect();
        let request = script::request(self.db()?, Body::bytes(setup).then(text), &self.session);
        let Counters { last_insert_rowid, changes, total_changes } = self.state.counters;
        let request = request.parameter("last_insert_rowid", last_insert_rowid).parameter("changes", changes);
        let request = request.parameter("total_changes", total_changes);
        let Some(response) = script::send(request, &self.session)? else { return Ok(()) };
        self.follow(&response);
        self.is_stale = true;
        self.state.counters = query::show_results(response, &self.session, &mut self.screen.output())?;
        Ok(())
    }

    /// Returns the index of the statement at which [`Shell::send_script`] failed.
    fn failed(&self, error: &CliError) -> Option<usize> {
        error.statement()?.checked_sub(self.state.settings.script_setup().len())
    }

    /// Runs a statement on its own, or in the interactive transaction.
    fn run_single(&mut self, input: InputStatement) -> Result<()> {
        let action = self.state.route(input.info()).map_err(CliError::from);
        let result = action.and_then(|action| self.timed(|shell| shell.perform(action, &input)));
        self.state.follow_outcome(input.info(), result.is_ok(), self.transaction.is_some());
        result.map_err(|error| locate(error, &input))
    }

    fn perform(&mut self, action: Action, input: &InputStatement) -> Result<()> {
        let sql = &Sql::from(input.statement.sql.trim_end());
        let is_alone = self.transaction.is_none();
        let has_state = !self.state.settings.script_setup().is_empty() || needs_script(input);
        let reads_state = sql::asks_for_counters(sql) || self.state.settings.are_read_by(sql);
        match action {
            Action::Begin(mode) => self.begin(mode),
            Action::BeginWithSavepoint => {
                self.begin(TransactionMode::Deferred)?;
                self.query(sql).inspect_err(|_| _ = self.abandon())
            }
            Action::Commit => self.commit(),
            Action::Rollback => self.roll_back(),
            // The server refuses to turn it on.
            Action::Set(Flag::CaseSensitiveLike, _) => self.query(sql),
            Action::Set(flag, _) if !is_alone && Flag::SWITCHES.contains(&flag) => self.query(sql),
            // The next script or transaction gets it when it starts.
            Action::Set(..) => Ok(()),
            Action::Ignore => {
                print_error("notice: PRAGMA foreign_keys has no effect within a transaction");
                Ok(())
            }
            Action::Reply(result) if result.columns.is_empty() => Ok(()),
            Action::Reply(result) => {
                let mut output = self.screen.output();
                output.rows(output.sheet(result.columns), result.rows.into_iter().map(Ok))
            }
            Action::Execute if is_alone && has_state && !input.is_query() => {
                self.send_script(Body::bytes(sql.as_str()))
            }
            Action::Execute if is_alone && reads_state => self.query_with_state(sql),
            Action::Execute if input.source.is_some() => self.check_drop(sql).and_then(|()| self.query(sql)),
            Action::Execute => self.query(sql),
        }
    }

    fn timed<T>(&mut self, work: impl FnOnce(&mut Shell) -> T) -> T {
        let start = Instant::now();
        let result = work(self);
        if self.timer {
            print_error(&format!("({:.3} s)", start.elapsed().as_secs_f64()));
        }
        result
    }
}

/// Returns true if a statement behaves as in sqlite3 only when sent in a script.
fn needs_script(input: &InputStatement) -> bool {
    let turns_off = |pragma: &Pragma| pragma.value.as_deref().is_some_and(|value| !is_true(value));
    let is_ignored = !input.is_committed
        && Setting::of(input.info()) == Some(Setting::Flag(Flag::ForeignKeys))
        && input.info().pragma().is_some_and(turns_off);
    let drops = input.source.is_some() && matches!(input.info(), StatementInfo::Drop { .. });
    is_ignored || drops || input.statement.sql.len() >= GROUP_BYTES || ReservedWrite::of(&input.statement.sql).is_some()
}

fn locate(error: CliError, input: &InputStatement) -> CliError {
    let error = script::locate(error, &input.statement, input.source.as_deref());
    ErrorLocation { suggestion: names::instead_of(&input.statement.sql), ..ErrorLocation::default() }.of(error)
}
