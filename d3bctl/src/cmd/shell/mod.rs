//! The `shell` command: runs SQL and shell commands interactively, or from a file or pipe.

mod commands;
mod describe;
mod draft;
mod editor;
mod input;
mod names;
mod pager;
mod pending;
mod repl;
mod screen;
mod transaction;
mod words;

use std::io::{self, BufReader, IsTerminal as _};

use d3b::client::Response;
use d3b::sql::{Sql, TransactionMode};

use super::query;
use crate::cli;
use crate::error::{Result, rejected};
use crate::session::{Session, print_error};
use crate::sql::results;
use crate::transfer::BUFFER_BYTES;
use input::Pausing;
use pending::PendingStatements;
use repl::Repl;
use screen::ShellScreen;
use transaction::ShellTransaction;

const UNTERMINATED_TRANSACTION: &str = "input ended inside a transaction, which was rolled back";

struct Shell {
    session: Session,
    /// The current database.
    db: Option<String>,
    transaction: Option<ShellTransaction>,
    pending: PendingStatements,
    /// The state of the connection after the last statement sent.
    state: d3b::session::Session,
    screen: ShellScreen,
    timer: bool,
    /// The nesting depth of `.read`.
    depth: u32,
    /// Whether the editor's completion names need refreshing.
    is_stale: bool,
    quit: bool,
}

pub(super) fn run(arguments: &cli::ShellArguments, session: &Session) -> Result<()> {
    let mut shell = Shell {
        session: session.clone(),
        db: None,
        transaction: None,
        pending: PendingStatements::default(),
        state: d3b::session::Session::default(),
        screen: ShellScreen::new(&session.settings.flags),
        timer: false,
        depth: 0,
        is_stale: true,
        quit: false,
    };
    if let Some(db) = &arguments.db {
        shell.open(db)?;
    }
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        return Repl::new(shell)?.run();
    }
    let input = BufReader::with_capacity(BUFFER_BYTES, Pausing { input: io::stdin().lock(), has_paused: false });
    let result = shell.run_input(input, Some("line"));
    let open = shell.abandon();
    result?;
    if open { Err(rejected(UNTERMINATED_TRANSACTION)) } else { Ok(()) }
}

impl Shell {
    fn db(&self) -> Result<&str> {
        self.db.as_deref().ok_or_else(|| rejected("no database is open; use .open DB"))
    }

    fn open(&mut self, db: &str) -> Result<()> {
        if self.transaction.is_some() || self.pending.nesting.is_open() {
            return Err(rejected("a transaction is open; COMMIT or ROLLBACK first"));
        }
        let response = self.session.send(&self.session.read(&["v1", "db", db]));
        self.follow(&response?);
        self.db = Some(db.to_owned());
        self.state = d3b::session::Session::default();
        self.is_stale = true;
        Ok(())
    }

    /// Runs a statement in its own transaction, because only a transaction carries the connection's counters and flags.
    fn query_with_state(&mut self, sql: &Sql) -> Result<()> {
        self.begin(if sql.needs_lock() { TransactionMode::Immediate } else { TransactionMode::Deferred })?;
        let result = self.query(sql);
        let result = result.and_then(|()| if self.transaction.is_some() { self.commit() } else { Ok(()) });
        self.abandon();
        result
    }

    /// Sends a statement. Returns `None` in a dry run.
    fn send_query(&mut self, sql: &str) -> Result<Option<Response>> {
        let db = self.db()?.to_owned();
        let request = results::request(&db, sql, b"[]", &self.session).header("accept", results::NDJSON);
        let sent = match &self.transaction {
            // Send it once, and only to the replica that holds the transaction, because it has no idempotency key.
            Some(open) => self.session.only(&open.holder).write(&request.parameter("transaction", &open.id).once()),
            None => self.session.write(&results::with_key(request, &db, sql, &self.session)),
        };
        sent.inspect_err(|error| self.check_transaction(error))
    }

    /// Sends a statement and prints its result.
    fn query(&mut self, sql: &Sql) -> Result<()> {
        let Some(response) = self.send_query(sql)? else { return Ok(()) };
        self.follow(&response);
        self.is_stale |= sql.info().is_ddl();
        let (summary, end) = query::show(response, &self.session, &mut self.screen.output())?;
        // Outside a transaction, 0 means that this statement inserted nothing.
        if end.last_insert_rowid != 0 {
            self.state.counters.last_insert_rowid = end.last_insert_rowid;
        }
        if end.rows_affected > 0 || sql.info().is_dml() {
            self.state.counters.changes = end.rows_affected.cast_signed();
        }
        // A transaction starts with the session's total, and a single statement with 0.
        let total = &mut self.state.counters.total_changes;
        *total = if self.transaction.is_some() { end.total_changes.max(*total) } else { *total + end.total_changes };
        self.session.note(&summary);
        Ok(())
    }

    /// After a failover, tries the responding replica first from now on.
    fn follow(&mut self, response: &Response) {
        if self.transaction.is_some() || response.endpoint() == &self.session.client.endpoints()[0] {
            return;
        }
        let failed = self.session.client.endpoints()[0].clone();
        print_error(&format!("notice: {failed} is not responding; switched to {}", response.endpoint()));
        self.session.client.prefer(response.endpoint());
    }
}
