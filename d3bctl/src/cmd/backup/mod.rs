//! The `backup` and `restore` commands.

mod bucket;

use std::io::{self, BufReader, IsTerminal as _, Read};
use std::path::Path;
use std::time::Duration;

use d3b::Code;
use d3b::api;
use d3b::api::access::{CredentialList, TokenInfo};
use d3b::client::{Request, Response};
use d3b::fs::Observed;
use d3b_backup::archive::{self, ArchiveError, Header};

use crate::cli::{Backup, RestoreArguments, TIMEOUT_MAX};
use crate::error::{CliError, Exit, Result, at};
use crate::output::{Output, columns, fields, progress};
use crate::session::{CATALOGUE, Session, print_error};
use crate::transfer::{BUFFER_BYTES, Expected, InputFile, OutputFile, default_target, is_standard_stream};
use bucket::{report_corrupt_copies, report_omitted};

/// Base timeout for a restore. One second is added per MiB.
const RESTORE_WAIT: Duration = Duration::from_secs(60);
const RESTORE_BYTES_PER_SECOND: u64 = 1 << 20;

pub(super) fn backup(arguments: &Backup, session: &Session, output: &mut Output) -> Result<()> {
    if let Some(command) = &arguments.command {
        return bucket::run(command, session, output);
    }
    arguments.file.iter().chain(&arguments.verify).try_for_each(|file| check_is_file(file))?;
    if let Some(file) = &arguments.verify {
        return verify(file, session);
    }
    if arguments.file.as_deref().is_some_and(is_standard_stream) && io::stdout().is_terminal() {
        let hint = "specify a file, or redirect the output";
        return Err(Exit::Usage.with_hint("cannot write a backup to a terminal", hint));
    }
    let progress = progress::waiting(&session.settings, "waiting for the replica to check its databases");
    let request = session.slow(Request::get(&["v1", "backup"]), TIMEOUT_MAX).probing("readyz");
    // A database that is corrupt on one replica may be intact on the next.
    let whole = session.find(&request.clone().parameter("strict", "true"), Code::DatabaseFenced)?;
    let mut response = whole.map_or_else(|| session.send(&request), Ok)?;
    drop(progress);
    let slot = response.number("d3b-slot").unwrap_or_default();
    let path = arguments.file.clone().map_or_else(|| default_target(format!("d3b-{slot}.d3b").into()), Ok)?;
    let mut target = OutputFile::create(&path)?;
    let observe = |bytes: &[u8]| target.write(bytes).map_err(io::Error::other);
    let header = read_archive(&mut Observed { input: &mut response, observe }, "backing up", session);
    let header = header.map_err(|error| archive_error(error, |error| response.interrupted(&error).into()))?;
    let length = target.finish(&Expected::default())?;
    session.note(&format!("{} in {} bytes: {}", summary(&header), length, path.display()));
    report_corruption(&header)
}

/// Rejects arguments that were meant for the continuous backup. Otherwise `backup status` would write a full backup to
/// a file named "status".
fn check_is_file(file: &Path) -> Result<()> {
    let (cause, hint) = match file.to_str().unwrap_or_default() {
        word @ ("status" | "info" | "show" | "ls") => (
            format!("unknown command backup {word}; to use a file with that name, write ./{word}"),
            "to inspect the continuous backup, use d3bctl cluster status or d3bctl backup list",
        ),
        url if url.contains("://") => (
            "this command takes a file, not a URL".to_owned(),
            "set backup.url on the replicas to back up to a store, and check it with d3bctl backup verify URL",
        ),
        _ => return Ok(()),
    };
    Err(Exit::Usage.with_hint(cause, hint))
}

/// Reports the corrupt databases in a backup.
fn report_corruption(header: &Header) -> Result<()> {
    report_corrupt_copies(header);
    report_omitted(&header.omitted)?;
    check_no_corrupt_copies(header.databases.iter().filter(|database| database.corruption.is_some()).count())
}

fn summary(header: &Header) -> String {
    let databases = header.databases.len().saturating_sub(1);
    format!("slot {}, {databases} databases, {} files", header.slot, header.blobs.len())
}

fn verify(file: &Path, session: &Session) -> Result<()> {
    let from: &mut dyn Read =
        if is_standard_stream(file) { &mut io::stdin() } else { &mut std::fs::File::open(file).map_err(at(file))? };
    let header = read_archive(from, "verifying", session).map_err(|error| archive_error(error, at(file)))?;
    let summary = summary(&header);
    let first = header.slot_min();
    session.note(&format!("{}: intact; {summary}; can be restored to slot {first} or later", file.display()));
    report_corruption(&header)
}

/// Verifies an archive and shows progress.
fn read_archive(from: &mut dyn Read, message: &str, session: &Session) -> Result<Header, ArchiveError> {
    let mut progress = None;
    let mut show = |bytes: u64, total: u64| {
        let new = || progress::bytes(&session.settings, message, Some(total));
        progress.get_or_insert_with(new).set_position(bytes.min(total));
    };
    archive::verify(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut show)
}

/// `unreadable` converts an I/O error, unless that wraps a [`CliError`].
fn archive_error(error: ArchiveError, unreadable: impl FnOnce(io::Error) -> CliError) -> CliError {
    let corrupt = "take a new backup or use an older one; d3b does not restore any part of a corrupt backup";
    match error {
        ArchiveError::Source(error) => error.downcast().unwrap_or_else(unreadable),
        ArchiveError::Truncated(_) | ArchiveError::Corrupt(_) => Exit::Integrity.with_hint(error, corrupt),
        _ => Exit::Rejected.with_hint(error, "use a file written by d3bctl backup"),
    }
}

/// Adds the parameters that do not depend on the kind of backup.
fn with_target(request: Request, arguments: &RestoreArguments, session: &Session) -> Request {
    let RestoreArguments { db, name, accept_mismatch, .. } = arguments;
    let request = request.optional("db", db.as_ref()).optional("as", name.as_ref());
    let request = request.optional("accept_mismatch", accept_mismatch.then_some(true));
    session.change(request, name.as_deref().or(db.as_deref()).unwrap_or(CATALOGUE))
}

fn send_archives(arguments: &RestoreArguments, session: &Session) -> Result<Option<Response>> {
    let RestoreArguments { file, to_slot, to_time, log, .. } = arguments;
    let mut body = InputFile::open(file)?.into_body();
    for later in log {
        body = body.then(InputFile::open(later)?.into_body());
    }
    let request = Request::post(&["v1", "restore"]).optional("slot", *to_slot).optional("time", to_time.as_ref());
    let request = with_target(request, arguments, session).optional("log", (!log.is_empty()).then_some(true));
    let data = format!("@{}", file.display());
    let curl = if log.is_empty() { ["--data-binary", &data] } else { ["-T", "-"] };
    let wait = RESTORE_WAIT + Duration::from_secs(body.length() / RESTORE_BYTES_PER_SECOND);
    let request = request.body(archive::MEDIA_TYPE, body);
    session.upload(request, &format!("restoring {}", file.display()), wait, &curl)
}

pub(super) fn restore(arguments: &RestoreArguments, session: &Session, output: &mut Output) -> Result<()> {
    // A full restore also restores accounts.
    let session = &if arguments.db.is_none() { super::accounts::reauthenticate(session)? } else { session.clone() };
    let sent = match arguments.file.to_str().filter(|text| text.contains("://")) {
        None => send_archives(arguments, session),
        Some(_) if !arguments.log.is_empty() => {
            Err(Exit::Usage.error("--log applies only to files; a continuous backup already contains the whole log"))
        }
        Some(url) => bucket::stage(url, arguments, session)?.map_or(Ok(None), |(replica, request)| {
            let _progress =
                progress::waiting(&session.settings, "waiting for the cluster to replay the log and install the files");
            replica.write(&request)
        }),
    };
    let hint = "nothing was changed; restore into a new cluster, or use --db NAME --as NEW";
    let sent = sent.map_err(|error| if error.is(Code::Exists) { Exit::Conflict.with_hint(error, hint) } else { error });
    let Some(response) = sent? else { return Ok(()) };
    let (restored, body): (api::Restore, _) = response.json_and_bytes()?;
    let api::Restore { restored_slot: slot, restored_time: time, databases, media, .. } = &restored;
    let what = match arguments.name.as_ref().or(arguments.db.as_ref()) {
        Some(name) => format!("database {name}"),
        None => format!("{databases} database{}", if *databases == 1 { "" } else { "s" }),
    };
    let files = if *media == 1 { "file" } else { "files" };
    let message = format!("restored {what} and {media} media {files} as of slot {slot} ({time})");
    let fields = fields(&restored, columns![slot, cluster, restored_slot, restored_time, databases, media]);
    output.change(&body, &message, fields)?;
    let advice = "delete any that were revoked after the restored slot";
    report_credentials("restored", &restored.restored_credentials, advice);
    let advice = "accounts whose names already exist in this cluster were not restored, nor were tokens that depend on \
         them";
    report_credentials("skipped", &restored.skipped_credentials, advice);
    for api::CorruptDatabase { name, problem, .. } in &restored.unverified {
        print_error(&format!("database {name} was restored, but its rows may be wrong: {problem}"));
    }
    report_omitted(&restored.omitted)?;
    check_no_corrupt_copies(restored.unverified.len())
}

fn check_no_corrupt_copies(count: usize) -> Result<()> {
    if count == 0 {
        return Ok(());
    }
    let cause = format!("databases that may be wrong or incomplete: {count}");
    Err(Exit::Integrity.with_hint(cause, "see DATABASE CORRUPTION in d3b-recovery(7)"))
}

fn report_credentials(verb: &str, credentials: &CredentialList, advice: &str) {
    for account in &credentials.accounts {
        print_error(&format!("{verb} account {} ({})", account.account, account.rights));
    }
    for TokenInfo { id, account, note, expires, .. } in &credentials.tokens {
        let expires = expires.as_deref().unwrap_or("never");
        print_error(&format!("{verb} token {} of {account} (note {note:?}, expires {expires})", id.escape_debug()));
    }
    if *credentials != CredentialList::default() {
        print_error(&format!("notice: {advice}"));
    }
}
