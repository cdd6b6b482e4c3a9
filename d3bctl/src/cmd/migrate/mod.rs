//! The `migrate` command: applies the pending SQL files in a directory.
//!
//! Each file is applied atomically together with its row in `d3b_migrations`. That row takes the next number after the
//! history that the run has read, and the number is the primary key. A run with an outdated history therefore changes
//! nothing, and plans again.

mod baseline;
mod directory;
mod file;
mod history;
mod many;
mod statements;

use d3b::api::SlotResponse;
use d3b::client::Body;
use d3b::{Code, Reason, sql};
use itertools::Itertools as _;
use serde::Serialize;

use super::script;
use crate::cli::Migrate;
use crate::error::{CliError, Exit, Result, rejected};
use crate::output::{Column, Output, columns, json};
use crate::session::{Session, print_error};
use crate::sql::results::{select, select_strings};
use baseline::Reference;
use directory::{Directory, Migration};
use history::{Plan, Record, State};
use statements::{Enforcement, Script};

const CREATE: &str = "CREATE TABLE IF NOT EXISTS d3b_migrations(number INTEGER PRIMARY KEY, name TEXT NOT NULL, \
    sha256 TEXT NOT NULL, applied TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, replaced_by INTEGER)";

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
    let Directory { migrations, skipped } = Directory::read(&arguments.directory)?;
    for (path, reason) in skipped {
        print_error(&format!("warning: skipped {}, because {reason}", path.display()));
    }
    if migrations.is_empty() {
        return Err(rejected(format!("{} contains no migrations", arguments.directory.display())));
    }
    let baseline = arguments.baseline.as_ref().map(|name| position(name, &migrations, arguments)).transpose()?;
    let job =
        Job { arguments, session, migrations: migrations.iter().collect(), baseline, reference: Reference::default() };
    if arguments.db.contains(many::WILDCARDS) {
        return many::run(job, output);
    }
    let mut run = MigrationRun::new(&job, &arguments.db);
    let result = run.finish();
    // List the files even after an error.
    if !run.lines.is_empty() && (arguments.status || !session.settings.flags.dry_run) {
        output.list(&json(&run.lines), COLUMNS, &run.lines)?;
    }
    result?;
    job.report_pending(run.pending(), run.lines.len(), "migrations")
}

/// What one command does to each of its databases.
struct Job<'a> {
    arguments: &'a Migrate,
    session: &'a Session,
    migrations: Vec<&'a Migration>,
    /// The index of the migration that `--baseline` names.
    baseline: Option<usize>,
    reference: Reference,
}

impl Job<'_> {
    fn plan(&self, db: &str) -> Result<Plan> {
        Plan::read(self.session, db, &self.migrations)
    }

    /// Gives `--status` its exit code.
    fn report_pending(&self, pending: usize, total: usize, what: &str) -> Result<()> {
        if !self.arguments.status || pending == 0 {
            return Ok(());
        }
        Err(Exit::Pending.with_hint(format!("{pending} of {total} {what} pending"), "run the command without --status"))
    }
}

struct MigrationRun<'a> {
    job: &'a Job<'a>,
    db: &'a str,
    /// One line per migration, followed by the applied migrations that have no file.
    lines: Vec<MigrationStatus>,
}

impl<'a> MigrationRun<'a> {
    fn new(job: &'a Job<'a>, db: &'a str) -> MigrationRun<'a> {
        MigrationRun { job, db, lines: Vec::new() }
    }

    fn pending(&self) -> usize {
        self.lines.iter().filter(|line| line.state == "pending").count()
    }

    fn finish(&mut self) -> Result<()> {
        let mut conflict = None;
        loop {
            let mut plan = self.job.plan(self.db)?;
            self.show(&plan);
            // Retry only if another run has made progress.
            if let Some((number, error)) = conflict
                && plan.next <= number
            {
                return Err(error);
            }
            let result = match self.job.baseline {
                Some(last) => self.baseline(&mut plan, last),
                None => self.migrate(&mut plan),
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
        for (migration, state) in self.job.migrations.iter().zip(&plan.states) {
            let (state, note) = match state {
                State::Pending => ("pending", None),
                State::Present => ("present", None),
                State::Renamed(name) => ("present", Some(format!("applied as {name}"))),
                State::Foreign(table) => ("present", Some(format!("found in {table}"))),
                State::Changed(_) => ("changed", None),
                State::Superseded => ("superseded", None),
            };
            let line = MigrationStatus { file: migration.name.clone(), state, slot: None, note };
            self.lines.push(earlier.next().filter(|line| line.slot.is_some()).unwrap_or(line));
        }
        let missing = |it: &Record| MigrationStatus { file: it.name.clone(), state: "missing", slot: None, note: None };
        self.lines.extend(plan.missing.iter().map(missing));
    }

    fn migrate(&mut self, plan: &mut Plan) -> Result<()> {
        plan.check(&self.job.migrations, self.job.arguments.ignore_missing)?;
        if self.job.arguments.status {
            return Ok(());
        }
        let foreign = plan.indexes(|state| matches!(state, State::Foreign(_)));
        self.record(plan, &foreign, &[])?;
        plan.indexes(|state| *state == State::Pending).into_iter().try_for_each(|index| self.apply(plan, index))
    }

    fn baseline(&mut self, plan: &mut Plan, last: usize) -> Result<()> {
        let mut claimed = plan.indexes(|state| !state.is_applied());
        claimed.retain(|index| *index <= last);
        match plan.states[last] {
            // An earlier file that is pending was added later, and still has to run.
            State::Changed(_) => claimed = vec![last],
            // A squashed file equals an old one if the others only changed rows. A database that is behind would seem to have it.
            // Not even `--force` helps, because there is nothing to record.
            State::Present | State::Renamed(_) if claimed.is_empty() && !plan.missing.is_empty() => {
                let name = &self.job.migrations[last].name;
                let cause =
                    format!("{name} equals an applied migration, so it cannot also replace {}", plan.missing[0].name);
                let hint = "if it is a squashed file, add a comment to it; otherwise omit --baseline";
                return Err(Exit::Rejected.with_hint(cause, hint));
            }
            _ => {}
        }
        if self.job.arguments.status {
            claimed.iter().for_each(|index| self.lines[*index].state = "pending");
        }
        // Another tool's history is read only until this one has a row.
        let mut foreign = plan.indexes(|state| matches!(state, State::Foreign(_)));
        // A tool that records only versions cannot distinguish a new file from a squashed one with the same number.
        let reused =
            foreign.extract_if(.., |index| *index > last && plan.lacks_version_from(self.job.migrations[*index]));
        if let Some(index) = reused.min().filter(|_| !self.job.arguments.force) {
            let cause = format!("{} has the number of a migration that was squashed", self.job.migrations[index].name);
            let hint = "if it is new, renumber it, or pass --force to leave it pending";
            return Err(Exit::Rejected.with_hint(cause, hint));
        }
        let indexes = claimed.into_iter().chain(foreign).sorted_by_key(|index| (*index == last, *index)).collect_vec();
        if !indexes.is_empty() && !self.job.arguments.force {
            baseline::check(self.job, self.db, plan, last)?;
        }
        if self.job.arguments.status || indexes.is_empty() {
            return Ok(());
        }
        self.record(plan, &indexes, &baseline::replaceable(plan, &self.job.migrations, last))?;
        self.lines[plan.states.len()..].iter_mut().for_each(|line| line.state = "replaced");
        Ok(())
    }

    /// Records migrations as applied without running them. The last one takes the place of `replaced`.
    fn record(&mut self, plan: &mut Plan, indexes: &[usize], replaced: &[Record]) -> Result<()> {
        if indexes.is_empty() {
            return Ok(());
        }
        let mut statements = self.bookkeeping(plan, indexes).to_vec();
        let last = plan.next + indexes.len() as i64 - 1;
        statements.extend(replaced.iter().map(|Record { number, name, sha256, .. }| {
            // The records of other tools have no number yet.
            format!(
                "INSERT INTO d3b_migrations(number, name, sha256, replaced_by) VALUES(nullif({number}, 0), {}, {}, {last}) \
                 ON CONFLICT DO UPDATE SET replaced_by = {last}",
                sql::quoted_text(name),
                sql::quoted_text(sha256)
            )
        }));
        let slot = self.send(Body::bytes(statements.join(";\n")))?;
        plan.next = last + 1;
        for index in indexes {
            self.lines[*index].state = "recorded";
            self.lines[*index].slot = slot;
        }
        Ok(())
    }

    /// Returns the statements that add migrations to the history.
    fn bookkeeping(&self, plan: &Plan, indexes: &[usize]) -> [String; 2] {
        let mut rows = (plan.next..).zip(indexes).map(|(number, index)| {
            let Migration { name, checksums, .. } = self.job.migrations[*index];
            format!("({number}, {}, '{}')", sql::quoted_text(name), checksums.sha256)
        });
        [CREATE.to_owned(), format!("INSERT INTO d3b_migrations(number, name, sha256) VALUES {}", rows.join(","))]
    }

    /// Returns a table whose rows the file seems to restore, because its author expects a `DROP TABLE` to delete them.
    fn find_restored_child(&self, script: &Script<'_>) -> Result<Option<String>> {
        if script.restored.is_empty() {
            return Ok(None);
        }
        let dropped = script.dropped.iter().map(|table| format!("({})", sql::quoted_text(table))).join(", ");
        let query = format!(
            "WITH RECURSIVE affected(root, name, is_child) AS (SELECT column1, column1, false FROM (VALUES {dropped}) UNION \
             SELECT a.root, lower(s.name), true FROM affected a, sqlite_schema s, temp.pragma_foreign_key_list(s.name, 'main') k \
             WHERE s.type = 'table' AND lower(k.\"table\") = a.name AND k.on_delete = 'CASCADE') \
             SELECT root, name FROM affected WHERE is_child"
        );
        for [root, child] in select_strings(self.job.session, self.db, &query)? {
            let any_row = format!("SELECT 1 FROM {} LIMIT 1", sql::quoted_name(&child));
            if script.restored.get(&child).is_some_and(|roots| roots.contains(&root))
                && !select(self.job.session, self.db, &any_row)?.is_empty()
            {
                return Ok(Some(child));
            }
        }
        Ok(None)
    }

    fn apply(&mut self, plan: &mut Plan, index: usize) -> Result<()> {
        let migration = self.job.migrations[index];
        let enforcement = match self.job.arguments.foreign_keys.or(migration.foreign_keys()).or(plan.foreign_keys()) {
            Some(true) => Enforcement::On,
            Some(false) => Enforcement::Off,
            None => Enforcement::Checked,
        };
        let bookkeeping = self.bookkeeping(plan, &[index]);
        let mut script = Script::new(migration, enforcement, &bookkeeping)?;
        if enforcement != Enforcement::Off
            && let Some(child) = self.find_restored_child(&script)?
        {
            // One guess would duplicate rows, and the other could delete those of other tables.
            if self.job.arguments.foreign_keys.is_none() {
                let cause = format!("{} drops a table that {child} refers to, and fills {child} again", migration.name);
                let hint = "pass --foreign-keys on if the DROP must delete all rows that refer to the table, or --foreign-keys off to keep them";
                return Err(Exit::Rejected.with_hint(cause, hint));
            }
            script = Script::new(migration, Enforcement::Cascading, &bookkeeping)?;
        }
        let mut used = script.enforcement;
        // The file may rebuild a table that others refer to.
        let may_rebuild = used == Enforcement::On && !script.dropped.is_empty();
        let slot = match self.send(script.body()?) {
            Err(error) if is_conflict(&error) => return Err(error),
            Err(error) if error.is(Code::Constraint) && may_rebuild => {
                let checked = Script::new(migration, Enforcement::Checked, &bookkeeping)?;
                used = Enforcement::Checked;
                self.send(checked.body()?).map_err(|second| match second {
                    _ if is_conflict(&second) => second,
                    _ if checked.has_failed_check(&second) => script.locate(error),
                    _ => checked.locate(second),
                })?
            }
            Err(error) if script.has_failed_check(&error) => return Err(failed_check(migration, enforcement, &error)),
            Err(error) if plan.next == 1 && error.reason() == Some(Reason::ObjectExists) => {
                let hint = "if the database already has this schema, pass its last applied migration to --baseline";
                return Err(Exit::Rejected.with_hint(script.locate(error), hint));
            }
            result => result.map_err(|error| script.locate(error))?,
        };
        plan.next += 1;
        let skipped = migration.annotations.down_line.map(|line| format!("skipped the down migration at line {line}"));
        let kept = (used == Enforcement::Checked && enforcement != used)
            .then(|| "ran with foreign keys off, so that DROP TABLE deletes no other rows".to_owned());
        let note = skipped.into_iter().chain(kept).reduce(|first, second| format!("{first}; {second}"));
        self.lines[index] = MigrationStatus { file: migration.name.clone(), state: "applied", slot, note };
        Ok(())
    }

    /// Runs a script. Returns its slot, or `None` in a dry run.
    fn send(&self, text: Body) -> Result<Option<u64>> {
        let request = script::request(self.db, text, self.job.session).parameter("overdraft", true);
        let response = script::send(request, self.job.session)?;
        response.map(|response| Ok(response.json::<SlotResponse>()?.slot)).transpose()
    }
}

/// Explains why a file has failed with [`Enforcement::Checked`]. `intended` is what its tool would use.
fn failed_check(migration: &Migration, intended: Enforcement, error: &CliError) -> CliError {
    if !error.is(Code::Constraint) {
        let cause = format!("{}: cannot check the foreign keys: {error}", migration.name);
        return Exit::Rejected.with_hint(cause, "correct that key, or pass --foreign-keys off");
    }
    let cause = format!("{} would leave rows whose foreign key has no parent", migration.name);
    let hint = match intended {
        Enforcement::Checked => {
            "tools differ in this; pass --foreign-keys on to run ON DELETE actions, or --foreign-keys off to keep the rows"
        }
        _ => "the file drops a table, so it ran with foreign keys off; move its other changes to a file of their own",
    };
    Exit::Rejected.with_hint(cause, hint)
}

/// Finds the migration that `--baseline` names.
fn position(name: &str, migrations: &[Migration], arguments: &Migrate) -> Result<usize> {
    migrations.iter().position(|migration| migration.name == name).ok_or_else(|| {
        let cause = format!("{} has no migration named {name}", arguments.directory.display());
        Exit::NotFound.with_hint(cause, "pass a name from the file column of --status")
    })
}

/// Returns true if the INSERT that follows [`CREATE`] found its number taken.
fn is_conflict(error: &CliError) -> bool {
    error.is(Code::Constraint) && error.statement() == Some(1)
}

/// Whether every other database would fail too, possibly after a timeout each.
fn affects_all(error: &CliError) -> bool {
    error.exit_code() == Exit::Unreachable as u8 || error.is(Code::NoQuorum) || error.is(Code::Unauthorized)
}
