//! The `link` and `unlink` commands, which replace a database file with a [`Marker`] and back, and keep the user's [`Records`].
//!
//! Each replaces the file with a single rename, so after a crash the path holds either a complete database or a marker,
//! and the command can be repeated.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use d3b::api::DatabaseInfo;
use d3b::client::Request;
use d3b::fs::{if_exists, parent_directory, sync_directory};
use d3b::links::{self, Records};
use d3b::marker::{Header, Marker, MarkerError};
use d3b::{Code, DatabaseName, Value, first_fingerprint, time};
use rustix::fs::FlockOperation;

use super::database::{EXPORT_WAIT, HEADER, download_into};
use crate::cli::{Globals, Link, Unlink};
use crate::config::settings::Settings;
use crate::error::{CliError, Exit, Result, at, rejected, usage};
use crate::output::{Output, progress};
use crate::session::{Session, print_error};
use crate::sql::results::select;
use crate::transfer::journals::{self, JOURNAL, WAL, WAL_INDEX};
use crate::transfer::{
    Expected, InputFile, OutputFile, digest_rest, find_user, identity, resolve, try_lock, with_suffix,
};

/// Appended to the name of the file that a marker replaces.
const KEPT_SUFFIX: &str = ".before-d3b";
/// Maximum number of kept files per path.
const KEPT_MAX: u32 = 1000;

pub(super) fn link(arguments: &Link, session: &Session, output: &mut Output) -> Result<()> {
    let Link { db, path, force } = arguments;
    let info = describe(db, session).map_err(|error| {
        let hint = format!("upload it first: d3bctl upload {db} {}", path.display());
        if error.is(Code::DatabaseNotFound) { Exit::NotFound.with_hint(error, &hint) } else { error }
    })?;
    let ca_file = session.settings.flags.ca.clone().map(|ca| std::path::absolute(&ca).map_err(at(ca))).transpose()?;
    let database = DatabaseName::new(db.as_str()).map_err(usage)?;
    let marker = Marker { database, endpoints: session.failover_endpoints(), ca_file };

    let target = resolve(path)?;
    let old = Marker::read(&target).map_err(rejected)?;
    let records = Records::of_user().map_err(cannot_record)?;
    let mut linked = records.database(path).into_iter().chain(old.as_ref().map(|old| old.database.to_string()));
    if let Some(other) = linked.find(|other| other != db && !force) {
        let cause = format!("{} is already linked to database {other}", path.display());
        return Err(Exit::Conflict.with_hint(cause, &format!("pass --force to link it to {db} instead")));
    }
    let original = if old.is_some() { None } else { Original::lock(&target)? };
    if let Some(original) = original.as_ref().filter(|_| !force) {
        original.check_uploaded(&info, session)?;
    }
    if session.settings.flags.dry_run {
        return output.print(format!("would link {} to database {db}", path.display()));
    }

    let header = read_header(db, session)?;
    records.create().map_err(cannot_record)?;
    let kept = original.as_ref().filter(|original| original.file.length > 0).map(Original::keep).transpose()?;
    if *force || !old.is_some_and(|old| is_usable(&old, &marker, path)) {
        marker.write(&target, header).map_err(rejected)?;
    }
    // Without the permission or the file system's support, one way of overwriting the marker goes unnoticed.
    #[cfg(target_os = "linux")]
    let _ = allocate(&target);
    records.add(path, &marker.database).map_err(cannot_record)?;
    remove_journals(&target)?;
    if let (Some(original), Some(kept)) = (&original, &kept)
        && let Some(process) = find_user(&original.metadata)
    {
        let cause = format!("{} is linked, but {process} has just opened the old file", path.display());
        let hint = format!("restart it with d3bctl run; anything that it writes goes to {}", kept.display());
        return Err(Exit::Conflict.with_hint(cause, &hint));
    }

    let path = path.display().to_string();
    let kept = kept.map(|kept| kept.display().to_string());
    let suffix = kept.as_ref().map(|kept| format!("; the old file is {kept}")).unwrap_or_default();
    let fields = [("path", Some(&path)), ("database", Some(db)), ("kept", kept.as_ref())];
    output.summary(&format!("{path} linked to database {db}{suffix}"), &fields)
}

pub(super) fn unlink(arguments: &Unlink, session: &Session, output: &mut Output) -> Result<()> {
    let Unlink { path, force } = arguments;
    let records = Records::of_user().map_err(cannot_record)?;
    let Some(marker) = Marker::read(path).map_err(rejected)? else { return forget(path, &records, session, output) };
    let target = resolve(path)?;
    let metadata = fs::metadata(&target).map_err(at(path))?;
    let db = marker.database.as_str();
    let session = &session_for(&marker, session)?;
    let before = describe(db, session)?;
    if session.settings.flags.dry_run {
        return output.print(format!("would replace {} with a copy of database {db}", path.display()));
    }

    remove_journals(&target)?;
    let file = OutputFile::create(&target)?;
    file.copy_access(&metadata)?;
    download_into(db, file, session, || {
        let after = describe(db, session)?;
        if *force || (&after.id, &after.fingerprint) == (&before.id, &before.fingerprint) {
            return Ok(());
        }
        let hint = "stop the programs that write to it and try again, or pass --force to accept an outdated copy";
        Err(Exit::Conflict.with_hint(format!("database {db} changed during the download"), hint))
    })?;
    records.remove(path).map_err(cannot_record)?;

    let path = path.display().to_string();
    let message = format!("{path} is an ordinary SQLite file again; database {db} remains in the cluster");
    output.summary(&message, &[("path", path.as_str()), ("database", db)])
}

/// Unlinks a path whose marker was deleted or replaced. Leaves any file there as it is.
fn forget(path: &Path, records: &Records, session: &Session, output: &mut Output) -> Result<()> {
    let Some(db) = records.database(path) else {
        fs::metadata(path).map_err(at(path))?;
        return Err(rejected(format!("{} is not a d3b marker, so there is nothing to unlink", path.display())));
    };
    if session.settings.flags.dry_run {
        return output.print(format!("would remove the link of {} to database {db}", path.display()));
    }
    records.remove(path).map_err(cannot_record)?;
    let path = path.display().to_string();
    let message = format!("{path} is no longer linked to database {db}; it had no marker, and was left as it is");
    output.summary(&message, &[("path", path.as_str()), ("database", db.as_str())])
}

/// Gives a marker its [`d3b::marker::ALLOCATED_BYTES`]. That may change its modification time, which other users have recorded.
#[cfg(target_os = "linux")]
fn allocate(path: &Path) -> io::Result<()> {
    if !d3b::marker::is_allocated(&path.metadata()?) {
        let file = File::options().write(true).open(path)?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, d3b::marker::ALLOCATED_BYTES)?;
        file.sync_all()?;
    }
    Ok(())
}

fn cannot_record(error: io::Error) -> CliError {
    let hint = format!("set {} to a directory that you can write to", links::DIRECTORY);
    Exit::Rejected.with_hint(format!("cannot update the list of linked paths: {error}"), &hint)
}

/// Whether the marker at `path` can stay. A new one would invalidate the records of other users, who may have other settings. So a
/// user without a valid record keeps any marker for the same cluster.
fn is_usable(old: &Marker, new: &Marker, path: &Path) -> bool {
    let [old_endpoints, new_endpoints] = [old, new].map(|marker| BTreeSet::from_iter(&marker.endpoints));
    let is_current = old_endpoints == new_endpoints && old.ca_file == new.ca_file;
    is_current || links::resolve(path).is_err() && !old_endpoints.is_disjoint(&new_endpoints)
}

fn read_header(db: &str, session: &Session) -> Result<Header> {
    let read = |pragma| match select(session, db, pragma)?.concat()[..] {
        [Value::Integer(value)] => Ok(value as i32),
        _ => Err(rejected(format!("{pragma} has an unexpected result"))),
    };
    Ok(Header { user_version: read("PRAGMA user_version")?, application_id: read("PRAGMA application_id")? })
}

fn describe(db: &str, session: &Session) -> Result<DatabaseInfo> {
    session.fetch(&session.read(&["v1", "db", db]))
}

/// Returns a session for the marker's cluster. As in [`Marker::access`], a marker cannot redirect credentials.
fn session_for(marker: &Marker, session: &Session) -> Result<Session> {
    let Settings { flags, endpoints, credentials, .. } = &session.settings;
    if marker.endpoints.is_empty() {
        return Err(rejected(MarkerError::NoEndpoints));
    }
    if credentials.is_none() && flags.cert.is_none() {
        let ca = flags.ca.clone().or_else(|| marker.ca_file.clone());
        let flags = Globals { endpoints: marker.endpoints.clone(), ca, ..flags.clone() };
        return Session::new(Settings::anonymous(&flags)?);
    }
    if endpoints.iter().any(|endpoint| marker.endpoints.iter().any(|listed| listed == endpoint.as_str())) {
        return Ok(session.clone());
    }
    Err(usage(MarkerError::UntrustedEndpoints(marker.endpoints.join(","))))
}

/// The database file that a marker will replace. SQLite programs cannot read or write it while this value exists.
struct Original<'a> {
    path: &'a Path,
    /// Holds a POSIX lock, which closing any other descriptor of this file would release.
    file: InputFile,
    metadata: Metadata,
}

impl Original<'_> {
    /// Locks a database that no other program has open. Returns `None` if the file does not exist.
    fn lock(path: &Path) -> Result<Option<Original<'_>>> {
        let opened = if_exists(File::options().read(true).write(true).open(path));
        let Some(file) = opened.map_err(at(path))? else { return Ok(None) };
        let is_locked = !try_lock(&file, FlockOperation::NonBlockingLockExclusive).map_err(at(path))?;
        let metadata = file.metadata().map_err(at(path))?;
        // An idle connection holds a lock only in WAL mode.
        if let Some(user) = find_user(&metadata).or_else(|| is_locked.then(|| "another program".to_owned())) {
            let hint = "stop it first, because it would keep using the old file";
            return Err(Exit::Conflict.with_hint(format!("{user} has {} open", path.display()), hint));
        }
        let file = InputFile { file, length: metadata.len() };
        let magic = file.prefix(HEADER.len()).map_err(at(path))?;
        if !metadata.is_file() || !(magic.is_empty() || magic == HEADER) {
            return Err(rejected(format!("{} is not an SQLite 3 database", path.display())));
        }
        Ok(Some(Original { path, file, metadata }))
    }

    /// Fails if the file has changes that are missing from the database.
    fn check_uploaded(&self, info: &DatabaseInfo, session: &Session) -> Result<()> {
        let db = &info.name;
        let path = self.path.display();
        let hint = format!(
            "run d3bctl upload --replace {db} {path} to replace the database, or pass --force to use it as it is"
        );
        let outdated = |cause: String| Exit::Conflict.with_hint(cause, &hint);
        if self.file.length == 0 {
            return Ok(());
        }
        if let Some(journal) = journals::pending(self.path, Some(&self.file.file))?.first() {
            return Err(outdated(format!("{} contains changes that are not in database {db}", journal.display())));
        }
        let progress = progress::bytes(&session.settings, format!("reading {path}"), Some(self.file.length));
        let digest = self.file.digest(&progress).map_err(at(self.path))?;
        drop(progress);
        let is_unchanged_since =
            |upload| info.fingerprint == data_encoding::HEXLOWER.encode(&first_fingerprint(upload));
        if is_unchanged_since(Some(digest)) {
            return Ok(());
        }
        if is_unchanged_since(None) {
            return Err(outdated(format!("database {db} is empty, but {path} is not")));
        }
        // Either side may have changed since the upload. Only the timestamps show which.
        let modified_ms = time::milliseconds(self.metadata.modified().map_err(at(self.path))?);
        if time::parse(&info.created).is_some_and(|created_ms| modified_ms < created_ms) {
            print_error(&format!("notice: database {db} differs from {path}, and is newer"));
            return Ok(());
        }
        // The file may be the result of an earlier unlink.
        let mut copy = session.send(&session.long_read(Request::get(&["v1", "db", db, "file"]), EXPORT_WAIT))?;
        let progress = progress::bytes(&session.settings, format!("comparing {db}"), Some(self.file.length));
        if Expected::of(&copy).size == Some(self.file.length)
            && digest_rest(&mut copy, &progress).map_err(|error| copy.interrupted(&error))?.finish() == digest
        {
            return Ok(());
        }
        Err(outdated(format!("{path} was modified after database {db} was uploaded")))
    }

    /// Gives the file and its journal a second, unused name, and returns it.
    fn keep(&self) -> Result<PathBuf> {
        let first = with_suffix(self.path, KEPT_SUFFIX);
        let others = (2..=KEPT_MAX).map(|number| with_suffix(&first, &format!(".{number}")));
        let is_usable = |kept: &PathBuf| {
            ["", WAL, JOURNAL].into_iter().all(|suffix| {
                let kept = with_suffix(kept, suffix);
                kept.symlink_metadata().is_err() || is_same_file(&with_suffix(self.path, suffix), &kept)
            })
        };
        let kept = std::iter::once(first.clone()).chain(others).find(is_usable);
        let kept = kept.ok_or_else(|| at(&first)(io::ErrorKind::AlreadyExists.into()))?;
        for suffix in ["", WAL, JOURNAL] {
            let from = with_suffix(self.path, suffix);
            let to = with_suffix(&kept, suffix);
            // An interrupted run may have linked it already.
            if !is_same_file(&from, &to) {
                if_exists(fs::hard_link(&from, &to)).map_err(at(&to))?;
            }
        }
        sync_directory(parent_directory(&kept)).map_err(at(&kept))?;
        Ok(kept)
    }
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    matches!((a.symlink_metadata(), b.symlink_metadata()), (Ok(a), Ok(b)) if identity(&a) == identity(&b))
}

/// Removes the journal files next to a marker, which SQLite would apply to whatever file has the marker's name. Fails
/// instead of removing the only copy of any changes.
fn remove_journals(marker: &Path) -> Result<()> {
    let pending = journals::pending(marker, None)?;
    for suffix in [WAL, JOURNAL, WAL_INDEX] {
        let path = with_suffix(marker, suffix);
        let Some(metadata) = if_exists(fs::metadata(&path)).map_err(at(&path))? else { continue };
        if pending.contains(&path) && metadata.nlink() == 1 {
            let cause = format!("{} belongs to an earlier database at this path", path.display());
            return Err(Exit::Conflict.with_hint(cause, "move it away, and run this command again"));
        }
        fs::remove_file(&path).map_err(at(&path))?;
    }
    sync_directory(parent_directory(marker)).map_err(at(marker))
}
