//! The `migrate` command: applies the pending SQL files in a directory.
//!
//! Each file is applied atomically together with its row in `d3b_migrations`. That row takes the next number after the
//! history that the run has read, and the number is the primary key. A run with an outdated history therefore changes
//! nothing, and plans again.

mod directory;
mod file;
mod history;
mod many;

use d3b::api::SlotResponse;
use d3b::client::Body;
use d3b::{Code, Reason, sql};
use serde::Serialize;

use super::script;
use crate::cli::Migrate;
use crate::error::{CliError, ErrorLocation, Exit, Result, at, rejected};
use crate::output::{Column, Output, columns, json};
use crate::session::Session;
use crate::sql::results::select;
use directory::Migration;
use file::MigrationFile;
use history::{Plan, State};

const CREATE: &str = "CREATE TABLE IF NOT EXISTS d3b_migrations(number INTEGER PRIMARY KEY, name TEXT NOT NULL, \
    sha256 TEXT NOT NULL, applied TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP);\n";
const INSERT: &str = "INSERT INTO d3b_migrations(number, name, sha256) VALUES";

/// One line of output.
#[derive(Serialize)]
struct MigrationStatus {
    file: String,
    state: &'static str,
    /// Set only if this run applied or recorded the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

const COLUMNS: &[Column<MigrationStatus>] = columns![file, state, slot, note,];

pub(super) fn run(arguments: &Migrate, session: &Session, output: &mut Output) -> Result<()> {
    session.reject_key()?;
    let migrations = directory::read(&arguments.directory)?;
    if let Some(last) = &arguments.baseline {
        position(last, &migrations, arguments)?;
    }
    if arguments.db.contains(many::WILDCARDS) {
        return many::run(arguments, &migrations, session, output);
    }
    let mut run = MigrationRun { db: &arguments.db, arguments, session, migrations: &migrations, lines: Vec::new() };
    let result = run.finish();
    // List the files even after an error.
    if !run.lines.is_empty() && (arguments.status || !session.settings.flags.dry_run) {
        output.list(&json(&run.lines), COLUMNS, &run.lines)?;
    }
    result
}

struct MigrationRun<'a> {
    db: &'a str,
    arguments: &'a Migrate,
    session: &'a Session,
    migrations: &'a [Migration],
    /// One line per migration, followed by the applied migrations that have no file.
    lines: Vec<MigrationStatus>,
}

impl MigrationRun<'_> {
    fn finish(&mut self) -> Result<()> {
        let Migrate { baseline, status, ignore_missing, .. } = self.arguments;
        let mut conflict = None;
        loop {
            let mut plan = Plan::read(&|sql| select(self.session, self.db, sql), self.migrations, baseline.is_none())?;
            self.show(&plan);
            // Retry only if another run has made progress.
            if let Some((number, error)) = conflict
                && plan.next <= number
            {
                return Err(error);
            }
            let result = match baseline {
                Some(last) => self.baseline(&mut plan, last),
                None => {
                    plan.check(self.migrations, *ignore_missing)?;
                    if *status { Ok(()) } else { self.migrate(&mut plan) }
                }
            };
            match result {
                Err(error) if is_conflict(&error) => conflict = Some((plan.next, error)),
                result => return result,
            }
        }
    }

    /// Rebuilds the output from a plan, keeping the lines of the files that this run has applied.
    fn show(&mut self, plan: &Plan) {
        let mut earlier = std::mem::take(&mut self.lines).into_iter();
        for (migration, state) in self.migrations.iter().zip(&plan.states) {
            let (state, note) = match state {
                State::Pending => ("pending", None),
                State::Present => ("present", None),
                State::Renamed(name) => ("present", Some(format!("applied as {name}"))),
                State::Foreign(table) => ("present", Some(format!("found in {table}"))),
                State::Changed(_) => ("changed", None),
            };
            let line = MigrationStatus { file: migration.name.clone(), state, slot: None, note };
            self.lines.push(earlier.next().filter(|line| line.slot.is_some()).unwrap_or(line));
        }
        let missing = |name: &String| MigrationStatus { file: name.clone(), state: "missing", slot: None, note: None };
        self.lines.extend(plan.missing.iter().map(missing));
    }

    fn migrate(&mut self, plan: &mut Plan) -> Result<()> {
        let foreign = plan.indexes(|state| matches!(state, State::Foreign(_)));
        self.record(plan, &foreign)?;
        let pending = plan.indexes(|state| *state == State::Pending);
        // Reject malformed files before applying any.
        for index in &pending {
            self.open(*index)?;
        }
        pending.into_iter().try_for_each(|index| self.apply(plan, index))
    }

    fn baseline(&mut self, plan: &mut Plan, last: &str) -> Result<()> {
        let last = position(last, self.migrations, self.arguments)?;
        if let State::Changed(number) = plan.states[last] {
            let sha256 = &self.migrations[last].sha256;
            let update = format!("UPDATE d3b_migrations SET sha256 = '{sha256}' WHERE number = {number}");
            self.lines[last].slot = self.send(Body::bytes(update))?;
            self.lines[last].state = "recorded";
            return Ok(());
        }
        let mut indexes = plan.indexes(|state| *state == State::Pending);
        indexes.retain(|index| *index <= last);
        self.record(plan, &indexes)
    }

    /// Records migrations as applied, in one write and without running them.
    fn record(&mut self, plan: &mut Plan, indexes: &[usize]) -> Result<()> {
        if indexes.is_empty() {
            return Ok(());
        }
        let rows: Vec<String> =
            (plan.next..).zip(indexes).map(|(number, index)| row(number, &self.migrations[*index])).collect();
        let slot = self.send(Body::bytes(format!("{CREATE}{INSERT} {}", rows.join(","))))?;
        plan.next += rows.len() as i64;
        for index in indexes {
            self.lines[*index].state = "recorded";
            self.lines[*index].slot = slot;
        }
        Ok(())
    }

    fn open(&self, index: usize) -> Result<MigrationFile> {
        let Migration { name, path, sha256, .. } = &self.migrations[index];
        let file = MigrationFile::open(path)?;
        if file.sha256 == *sha256 { Ok(file) } else { Err(rejected(format!("{name} changed during this run"))) }
    }

    fn apply(&mut self, plan: &mut Plan, index: usize) -> Result<()> {
        let migration = &self.migrations[index];
        let file = self.open(index)?;
        let (begin, commit, preamble_statements) = if file.needs_transaction().map_err(at(&migration.path))? {
            ("BEGIN;\n", "\n;COMMIT;", 3)
        } else {
            ("", "", 2)
        };
        let preamble = format!("{CREATE}{INSERT} {};\n{begin}", row(plan.next, migration));
        let text = Body::bytes(preamble).then(file.up.body().map_err(at(&migration.path))?).then(Body::bytes(commit));
        let slot = self.send(text).map_err(|error| {
            let Some(statement) = error.statement().and_then(|index| index.checked_sub(preamble_statements)) else {
                return error;
            };
            let suggests_baseline = plan.next == 1 && error.reason() == Some(Reason::ObjectExists);
            let name = format!("{} line", migration.name);
            match script::locate_in_file(error, &file.up, statement, &name) {
                error if suggests_baseline => Exit::Rejected.with_hint(
                    error,
                    "if the database already has this schema, pass its last applied migration to --baseline",
                ),
                error @ CliError::At { .. } => error,
                error => ErrorLocation::named(&migration.name).of(error),
            }
        })?;
        plan.next += 1;
        let note = file.down_line.map(|line| format!("skipped the down migration at line {line}"));
        self.lines[index] = MigrationStatus { file: migration.name.clone(), state: "applied", slot, note };
        Ok(())
    }

    /// Runs a script. Returns its slot, or `None` in a dry run.
    fn send(&self, text: Body) -> Result<Option<u64>> {
        let request = script::request(self.db, text, self.session).parameter("overdraft", true);
        let response = script::send(request, self.session)?;
        response.map(|response| Ok(response.json::<SlotResponse>()?.slot)).transpose()
    }
}

/// Finds the migration that `--baseline` names.
fn position(name: &str, migrations: &[Migration], arguments: &Migrate) -> Result<usize> {
    migrations.iter().position(|migration| migration.name == name).ok_or_else(|| {
        let cause = format!("{} has no migration named {name}", arguments.directory.display());
        Exit::NotFound.with_hint(cause, "pass a name from the file column of --status")
    })
}

fn row(number: i64, migration: &Migration) -> String {
    format!("({number}, {}, '{}')", sql::quoted_text(&migration.name), migration.sha256)
}

/// Returns true if the INSERT that follows [`CREATE`] found its number taken.
fn is_conflict(error: &CliError) -> bool {
    error.is(Code::Constraint) && error.statement() == Some(1)
}
