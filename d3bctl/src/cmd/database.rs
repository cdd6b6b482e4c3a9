//! The `upload`, `download`, `delete`, `list`, `info` and `schema` commands.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use clap::ValueEnum as _;
use clap::builder::PossibleValue;
use d3b::Code;
use d3b::api::{
    DatabaseChange, DatabaseInfo, DatabaseList, DatabaseSettings, IntegrityWarning, Schema, SchemaObject,
    SettingsRequest,
};
use d3b::client::{Body, ClientError, Method, Request, Response, shell_quoted};
use d3b::marker::Marker;
use rustix::fs::FlockOperation;

use super::{ask, can_ask, confirm};
use crate::cli::{self, Download, Format, Upload};
use crate::error::{CliError, Exit, Result, at};
use crate::output::{Column, Listing, Output, cell, columns, escaped, fields, json, progress, text};
use crate::session::Session;
use crate::transfer::{
    Expected, InputFile, OutputFile, default_target, find_user, is_standard_stream, journals, resolve, try_lock,
    with_suffix,
};

/// The magic bytes at the start of every SQLite 3 database.
pub(super) const HEADER: &[u8] = b"SQLite format 3\0";
/// How long a confirmation prompt waits for a database's long-running writes. Its drop or replacement may be meant to end them.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Base timeout for validating an upload and replicating it to a majority. One second is added per 4 MiB.
const UPLOAD_WAIT: Duration = Duration::from_secs(10);
const UPLOAD_BYTES_PER_SECOND: u64 = 4 << 20;
/// Timeout for a replica to copy a database. Matches d3bd's default.
pub(super) const EXPORT_WAIT: Duration = Duration::from_secs(1800);
/// Page size for listing databases.
const LIST_PAGE: u32 = 500;

/// Hashes a file before upload. Returns the `Repr-Digest` value and the timeout that applies after the last byte.
pub(super) fn prepare_upload(source: &InputFile, file: &Path, session: &Session) -> Result<(String, Duration)> {
    let progress = progress::bytes(&session.settings, format!("reading {}", file.display()), Some(source.length));
    let digest = source.digest(&progress).map_err(at(file))?;
    Ok((digest.to_repr_digest(), UPLOAD_WAIT + Duration::from_secs(source.length / UPLOAD_BYTES_PER_SECOND)))
}

pub(super) fn upload(arguments: &Upload, session: &Session, output: &mut Output) -> Result<()> {
    let Upload { db, file, replace, owner } = arguments;
    if let Ok(Some(marker)) = Marker::read(file) {
        let cause = format!("{} is a marker for database {}, not an SQLite file", file.display(), marker.database);
        return Err(Exit::Rejected.with_hint(cause, "to get the data, run d3bctl download or d3bctl unlink"));
    }
    let source = InputFile::open(file)?;
    check_complete(file, &source)?;
    let magic = source.prefix(HEADER.len()).map_err(at(file))?;
    if !magic.is_empty() && magic != HEADER {
        let cause = format!("{} is not an SQLite 3 database", file.display());
        let hint = "to load a dump or other SQL, run d3bctl create DB, then d3bctl shell DB <FILE";
        return Err(Exit::Rejected.with_hint(cause, hint));
    }
    // With --idempotency-key, this may be a retry, for which the server returns the original response.
    if session.settings.flags.idempotency_key.is_none() && !session.settings.flags.dry_run {
        match describe(session, db)? {
            None => {}
            Some(_) if !replace => {
                return Err(Exit::Conflict.with_hint(format!("database {db} already exists"), REPLACE));
            }
            Some(what) => confirm_replacement(session, &what, "kept")?,
        }
    }
    let (digest, wait) = prepare_upload(&source, file, session)?;
    // A writer may have started in the meantime. From here on, the digest reveals any change.
    check_complete(file, &source)?;
    let request = put_file(db, source.into_body(), *replace).header("repr-digest", digest);
    let request = session.change(request.optional("owner", owner.as_ref()), db);
    let curl = ["-T", &file.to_string_lossy()];
    let sent = session.upload(request, &format!("uploading {}", file.display()), wait, &curl);
    report(sent.map_err(suggest_replace)?, "replaced", output)
}

/// Fails unless the file holds all committed changes and no others.
fn check_complete(path: &Path, source: &InputFile) -> Result<()> {
    let path = &resolve(if is_standard_stream(path) { Path::new("/dev/stdin") } else { path })?;
    let cause = if has_writer(path) {
        format!("another program is writing to {}", path.display())
    } else if let Some(journal) = journals::pending(path, Some(&source.file))?.first() {
        format!("{} is incomplete without {}", path.display(), journal.display())
    } else {
        return Ok(());
    };
    let quoted = shell_quoted(&path.to_string_lossy());
    let hint = format!("make a complete copy with sqlite3 {quoted} '.backup COPY', and upload that");
    Err(Exit::Rejected.with_hint(cause, &hint))
}

/// Whether a write transaction is open, other than in WAL mode. Its journal may not be valid yet, or may be in memory.
fn has_writer(path: &Path) -> bool {
    let is_locked = |file| matches!(try_lock(&file, FlockOperation::NonBlockingLockShared), Ok(false));
    path.is_file() && File::open(path).is_ok_and(is_locked)
}

pub(super) fn create(db: &str, session: &Session, output: &mut Output) -> Result<()> {
    let sent = session.write(&session.change(put_file(db, Body::default(), false), db));
    report(sent.map_err(suggest_replace)?, "replaced", output)
}

const REPLACE: &str = "use d3bctl upload --replace to replace it";

/// The server's hint for an existing database refers to HTTP.
fn suggest_replace(mut error: CliError) -> CliError {
    if let Some(error) = error.api_error_mut().filter(|error| error.code == Code::Exists) {
        error.hint = Some(REPLACE.to_owned());
    }
    error
}

/// Builds the request that creates a database from a file.
pub(super) fn put_file(db: &str, file: Body, replace: bool) -> Request {
    let request = Request::new(Method::PUT, &["v1", "db", db, "file"]).body("application/vnd.sqlite3", file);
    if replace { request } else { request.header("if-none-match", "*") }
}

/// Confirms replacing a database. Without a terminal, `--replace` is sufficient and only a notice is printed.
pub(super) fn confirm_replacement(session: &Session, what: &str, media: &str) -> Result<()> {
    if session.settings.flags.yes || !can_ask(session) {
        session.note(&format!("replacing {what}"));
        return Ok(());
    }
    ask(&format!("Really replace {what}? Its media files are {media}."))
}

/// Describes a database for a confirmation prompt, or returns `None` if it does not exist.
pub(super) fn describe(session: &Session, db: &str) -> Result<Option<String>> {
    let wait = session.settings.wait();
    let is_unavailable = |error: &CliError| {
        [Exit::Unreachable, Exit::NoQuorum, Exit::Unhealthy].map(|it| it as u8).contains(&error.exit_code())
    };
    match describe_within(session, db, wait.min(DESCRIBE_TIMEOUT)) {
        Err(error) if wait > DESCRIBE_TIMEOUT && is_unavailable(&error) => {
            describe_within(session, db, wait - DESCRIBE_TIMEOUT)
        }
        described => described,
    }
}

fn describe_within(session: &Session, db: &str, wait: Duration) -> Result<Option<String>> {
    match session.client.send(&Request::get(&["v1", "db", db]).waiting(wait, true)).map_err(CliError::from) {
        Ok(response) => {
            let DatabaseInfo { size, media, .. } = response.json()?;
            let files = if media == 1 { "file" } else { "files" };
            Ok(Some(format!("database {db} ({size} bytes, {media} media {files})")))
        }
        Err(error) if error.is(Code::DatabaseNotFound) => Ok(None),
        Err(error) if error.is(Code::DatabaseFenced) => Ok(Some(format!("corrupt database {db}"))),
        Err(error) if error.is(Code::RequestTimeout) => Ok(Some(format!("busy database {db}"))),
        Err(error) => Err(error),
    }
}

/// Prints a change. `removal` is the verb to use if an existing database was removed.
fn report(response: Option<Response>, removal: &str, output: &mut Output) -> Result<()> {
    let Some(response) = response else { return Ok(()) };
    let (change, body): (DatabaseChange, _) = response.json_and_bytes()?;
    for notice in &change.notices {
        crate::session::print_error(&format!("notice: {}", escaped(notice, false)));
    }
    let what = if change.replaced { removal } else { "created" };
    let fields = fields(&change, columns![name, id, "replaced" = |it| cell(u8::from(it.replaced)), slot]);
    output.change(&body, &format!("{} {what} at slot {}", change.name, change.slot), fields)
}

pub(super) fn download(arguments: &Download, session: &Session) -> Result<()> {
    let Download { db, file } = arguments;
    let default = || default_target(format!("{}.sqlite3", crate::transfer::names::file_name(db)).into());
    let path = file.clone().map_or_else(default, Ok)?;
    check_replaceable(&path)?;
    download_into(db, OutputFile::create(&path)?, session, || check_replaceable(&path))
}

/// Fails if SQLite would apply changes of the old database at `path` to a new one.
fn check_replaceable(path: &Path) -> Result<()> {
    if let Some(journal) = journals::pending(path, None)?.first() {
        let cause = format!("{} exists, and SQLite would apply it to the new file", journal.display());
        let hint = "download to a different file, or remove the old database and its journal";
        return Err(Exit::Rejected.with_hint(cause, hint));
    }
    let wal = with_suffix(&resolve(path)?, journals::WAL);
    let cause = if let Some(user) = wal.metadata().ok().and_then(|wal| find_user(&wal)) {
        format!("{user} has {} open, and SQLite would apply its next write to the new file", wal.display())
    } else if !is_standard_stream(path) && has_writer(path) {
        format!("another program is writing to {}, and SQLite would apply its journal to the new file", path.display())
    } else {
        return Ok(());
    };
    Err(Exit::Rejected.with_hint(cause, "stop that program, or download to a different file"))
}

/// Downloads a database. `confirm` runs after the transfer, and prevents the target from being replaced if it fails.
pub(super) fn download_into(
    db: &str,
    mut target: OutputFile,
    session: &Session,
    confirm: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let path = target.path().to_owned();
    let mut session = session.clone();
    let mut others = session.client.endpoints().len() - 1;
    let response = loop {
        match fetch(db, &session, &mut target) {
            // Copies from different replicas need not be byte-identical, so restart the download on the next one.
            Err(CliError::Client(ClientError::Interrupted { endpoint, .. })) if others > 0 && target.can_restart() => {
                others -= 1;
                target.restart()?;
                session.client = session.client.avoiding(&endpoint);
            }
            response => break response?,
        }
    };
    confirm()?;
    let length = target.finish(&Expected::of(&response))?;
    let slot = response.number("d3b-slot").map(|slot| format!(" as of slot {slot}")).unwrap_or_default();
    session.note(&format!("{db}: {length} bytes{slot} in {}", path.display()));
    if let Some(count) = response.number("d3b-suspended-indexes") {
        crate::session::print_error(&format!(
            "notice: indexes that depend on the SQLite build are empty in this file and do not enforce UNIQUE \
             ({count} in total, marked in the schema); uploading the file rebuilds them"
        ));
    }
    Ok(())
}

fn fetch(db: &str, session: &Session, target: &mut OutputFile) -> Result<Response> {
    let progress = progress::waiting(&session.settings, format!("waiting for a copy of {db}"));
    let request = session.long_read(Request::get(&["v1", "db", db, "file"]), EXPORT_WAIT);
    let mut response = session.send(&request)?;
    drop(progress);
    let progress = progress::bytes(&session.settings, format!("downloading {db}"), Expected::of(&response).size);
    target.receive(&mut response, &progress)?;
    Ok(response)
}

pub(super) fn delete(db: &str, session: &Session, output: &mut Output) -> Result<()> {
    if !session.settings.flags.dry_run
        && let Some(what) = describe(session, db)?
    {
        confirm(session, &format!("delete {what}"))?;
        session.note(&format!("deleting {what}"));
    }
    report(session.delete(&["v1", "db", db], db)?, "deleted", output)
}

const COLUMNS: &[Column<DatabaseInfo>] = columns![name, size, media, slot, created, owner,];

const USAGE_COLUMNS: &[Column<DatabaseInfo>] =
    columns![usage.bytes, usage.media_bytes, usage.quota, usage.reads, usage.writes, usage.cpu_us];

pub(super) fn list(arguments: &cli::List, session: &Session, output: &mut Output) -> Result<()> {
    let sort = arguments.sort.and_then(|key| key.to_possible_value());
    let columns = if sort.is_some() { [&COLUMNS[..2], USAGE_COLUMNS].concat() } else { COLUMNS.to_vec() };
    let mut listing = Listing::new(output, Some("databases"), &columns);
    if sort.is_none() && arguments.limit.is_none() {
        for_each(session, None, |info| listing.add(&info))?;
    } else {
        let request = session.read(&["v1", "db"]).optional("sort", sort.as_ref().map(PossibleValue::get_name));
        let list: DatabaseList = session.fetch(&request.optional("limit", arguments.limit))?;
        list.databases.iter().try_for_each(|info| listing.add(info))?;
    }
    listing.end()
}

/// Calls `visit` with each database in name order, or only with those whose names contain `search`.
pub(super) fn for_each(
    session: &Session,
    search: Option<&str>,
    mut visit: impl FnMut(DatabaseInfo) -> Result<()>,
) -> Result<()> {
    let mut after = None;
    loop {
        let request = session.read(&["v1", "db"]).parameter("limit", LIST_PAGE).optional("search", search);
        let page: DatabaseList = session.fetch(&request.optional("after", after))?;
        page.databases.into_iter().try_for_each(&mut visit)?;
        let Some(next) = page.next else { return Ok(()) };
        after = Some(next);
    }
}

pub(super) fn info(db: &str, session: &Session, output: &mut Output) -> Result<()> {
    let (info, body): (DatabaseInfo, _) = session.send(&session.read(&["v1", "db", db]))?.json_and_bytes()?;
    let details: &[Column<DatabaseInfo>] = columns![token_generation, id, fingerprint];
    let mut fields = fields(&info, &[COLUMNS, USAGE_COLUMNS, details].concat());
    if let Some(IntegrityWarning { problem, hint }) = &info.integrity_warning {
        fields.extend([("integrity_warning", text(problem)), ("hint", text(hint))]);
    }
    if !info.missing.is_empty() {
        fields.push(("missing", text(info.missing.join(", "))));
    }
    output.object(&body, fields)
}

pub(super) fn settings(arguments: &cli::DatabaseSettings, session: &Session, output: &mut Output) -> Result<()> {
    const NO_TIME_ZONE: &str = "none";
    let path = ["v1", "db", &arguments.db, "settings"];
    let time_zone = arguments.time_zone.clone().map(|name| Some(name).filter(|name| name != NO_TIME_ZONE));
    let change = SettingsRequest { begin_concurrent: arguments.begin_concurrent, time_zone };
    let response = if change == SettingsRequest::default() {
        Some(session.send(&session.read(&path))?)
    } else {
        session.write(&session.change(Request::new(Method::PUT, &path).json(&change), &arguments.db))?
    };
    let Some(response) = response else { return Ok(()) };
    let (settings, body): (DatabaseSettings, _) = response.json_and_bytes()?;
    let begin_concurrent = text(settings.begin_concurrent.to_string());
    let time_zone = text(settings.time_zone.as_deref().unwrap_or(NO_TIME_ZONE));
    output.object(&body, vec![("begin_concurrent", begin_concurrent), ("time_zone", time_zone)])
}

const SCHEMA_COLUMNS: &[Column<SchemaObject>] = columns!["type" = |object| text(&object.r#type), name, table, sql,];

/// Prints a schema. In table format, prints the SQL that creates it.
pub(super) fn schema(arguments: &cli::TableArguments, session: &Session, output: &mut Output) -> Result<()> {
    let cli::TableArguments { db, table } = arguments;
    let mut schema: Schema = session.fetch(&session.read(&["v1", "db", db, "schema"]))?;
    if let Some(table) = table {
        // SQLite identifiers are case-insensitive for ASCII letters.
        schema.objects.retain(|object| object.table.eq_ignore_ascii_case(table));
        if schema.objects.is_empty() {
            return Err(CliError::no_such_table(db, table));
        }
    }
    if output.format() != Format::Table {
        return output.list(&json(&schema), SCHEMA_COLUMNS, &schema.objects);
    }
    for sql in schema.objects.iter().filter_map(|object| object.sql.as_deref()) {
        output.line(format!("{};", escaped(sql, true)).as_bytes())?;
    }
    Ok(())
}
