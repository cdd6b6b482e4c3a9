//! Migrates all databases that match a pattern, in parallel.
//!
//! Each database records its own history, so running the command again resumes an interrupted or partly failed run.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use d3b::Code;
use d3b::sync::parallel_map;
use serde::Serialize;

use super::baseline::Reference;
use super::{Job, MigrationRun, affects_all};
use crate::cmd::{NAMES_MAX, database, some_names};
use crate::error::{CliError, ErrorLocation, Exit, Result, usage};
use crate::output::report::report;
use crate::output::{Column, Output, columns, json, progress};
use crate::session::Session;
use crate::sql::location::explain;

/// The characters that make a name a pattern.
pub(super) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// One line of output.
#[derive(Serialize)]
struct DatabaseStatus {
    database: String,
    state: &'static str,
    /// Number of migrations that this run applied or recorded.
    applied: usize,
    /// Number of migrations that are still pending, if the history could be read.
    pending: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

const COLUMNS: &[Column<DatabaseStatus>] = columns![database, state, applied, pending, error,];

pub(super) fn run(job: Job<'_>, output: &mut Output) -> Result<()> {
    let Job { arguments, session, .. } = job;
    let names = matching(&arguments.db, session)?;
    // Hides the progress bars of single files.
    let mut quiet = session.clone();
    quiet.settings.interactive = false;
    let mut job = Job { session: &quiet, ..job };
    if let Some(last) = job.baseline.filter(|_| !arguments.force) {
        job.reference = compare_histories(&job, &names, last)?;
    }
    let progress = progress::items(&session.settings, "migrating", names.len() as u64);
    let failures = AtomicUsize::new(0);
    let is_hopeless = AtomicBool::new(false);
    let results = parallel_map(arguments.jobs.into(), &names, |db| {
        let mut run = MigrationRun::new(&job, db);
        let result = (!is_hopeless.load(Relaxed)).then(|| run.finish());
        let status = summarize(&run, result.as_ref());
        let error = result.and_then(Result::err).filter(|_| status.error.is_some());
        if let Some(error) = &error {
            is_hopeless.fetch_or(affects_all(error), Relaxed);
            progress.set_message(format!("migrating ({} failed)", failures.fetch_add(1, Relaxed) + 1));
        }
        progress.inc(1);
        (status, error)
    });
    drop(progress);
    let (lines, errors): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    if arguments.status || !session.settings.flags.dry_run {
        output.list(&json(&lines), COLUMNS, &lines)?;
    }
    conclude(&lines, errors, session)?;
    job.report_pending(lines.iter().filter(|line| line.state == "pending").count(), lines.len(), "databases")
}

/// Reads every history before a baseline. Any of them could show that the other databases are behind.
fn compare_histories(job: &Job<'_>, names: &[String], last: usize) -> Result<Reference> {
    let mut reference = Reference::default();
    // A failure ends the command after one chunk, not after a timeout for each database.
    for names in names.chunks(job.arguments.jobs.into()) {
        for (db, plan) in names.iter().zip(parallel_map(names.len(), names, |db| job.plan(db))) {
            match plan {
                Err(error) if error.is(Code::DatabaseNotFound) => {}
                plan => reference.add(db, &plan.map_err(|it| ErrorLocation::named(db).of(it))?, &job.migrations, last),
            }
        }
    }
    Ok(reference)
}

/// Returns the names of the databases that match a pattern.
fn matching(text: &str, session: &Session) -> Result<Vec<String>> {
    let pattern = glob::Pattern::new(text).map_err(|error| usage(format!("invalid pattern {text}: {}", error.msg)))?;
    let prefix = text.split(WILDCARDS).next().filter(|prefix| !prefix.is_empty());
    let mut names = Vec::new();
    database::for_each(session, prefix, |info| {
        names.extend(pattern.matches(&info.name).then_some(info.name));
        Ok(())
    })?;
    if names.is_empty() {
        return Err(Exit::NotFound.with_hint(format!("no database matches {text}"), "d3bctl list shows the names"));
    }
    Ok(names)
}

/// `result` is `None` if the database was skipped.
fn summarize(run: &MigrationRun<'_>, result: Option<&Result<()>>) -> DatabaseStatus {
    let applied = run.lines.iter().filter(|line| line.slot.is_some()).count();
    let pending = run.pending();
    let (state, error) = match result {
        None => ("skipped", None),
        Some(Err(error)) if error.is(Code::DatabaseNotFound) => ("dropped", None),
        Some(Err(error)) => ("failed", Some(error.to_string())),
        Some(Ok(())) if applied > 0 && run.job.baseline.is_some() => ("recorded", None),
        Some(Ok(())) if applied > 0 => ("migrated", None),
        Some(Ok(())) if pending > 0 => ("pending", None),
        Some(Ok(())) => ("current", None),
    };
    let pending = (!run.lines.is_empty()).then_some(pending);
    DatabaseStatus { database: run.db.to_owned(), state, applied, pending, error }
}

/// Prints the first errors in full, and fails if there are any. `errors` has one element per line.
fn conclude(lines: &[DatabaseStatus], errors: Vec<Option<CliError>>, session: &Session) -> Result<()> {
    let mut failed = Vec::new();
    let mut code = Exit::Rejected as u8;
    for (line, error) in lines.iter().zip(errors) {
        let Some(error) = error else { continue };
        if affects_all(&error) {
            code = error.exit_code();
        }
        if failed.len() < NAMES_MAX {
            let error = ErrorLocation::named(&line.database).of(explain(error, session));
            report(&error, &session.settings.flags);
        }
        failed.push(line.database.clone());
    }
    if failed.is_empty() {
        return Ok(());
    }
    let skipped = match lines.iter().filter(|line| line.state == "skipped").count() {
        0 => String::new(),
        count => format!("; {count} others were skipped"),
    };
    let cause = format!("{} of {} databases failed: {}{skipped}", failed.len(), lines.len(), some_names(&failed));
    let hint = "fix the cause and run the command again; applied migrations are not repeated";
    Err(CliError::Failed { code, cause, hint: Some(hint.to_owned()) })
}
