//! `backup check`, `list` and `verify`, and `restore` from a URL.
//!
//! With a URL, d3bctl reads the store itself, with the credentials of its user. So it needs no cluster to list and verify, and the
//! cluster that it restores into needs no credentials. Without a URL it asks the cluster.

use std::io::Write as _;
use std::sync::Arc;

use d3b::api::backup::{BackupSpan, BackupVerified, StoreCheck};
use d3b::api::{ByteSize, LeftOut, LogEntryInfo, LogPage};
use d3b::client::{Body, HttpClient, Method, Request};
use d3b::restore::RestorePoint;
use d3b::time::{now_ms, rfc3339};
use d3b::{ApiError, Code, Digest};
use d3b_backup::archive::{self, LogRange, StagedRestore};
use d3b_backup::cipher::Cipher;
use d3b_backup::repository::Repository;
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_backup::store::{self, StoreSettings};
use serde::de::DeserializeOwned;

use crate::cli::{BackupCommand, RestoreArguments, StoreOptions, TIMEOUT_MAX};
use crate::error::{CliError, Exit, at, usage};
use crate::output::progress::Indicator;
use crate::output::{Column, Output, columns, fields, json};
use crate::session::{CATALOGUE, Session, print_error};

/// A larger file goes through a temporary file on its way to the cluster.
const MEMORY_BYTES_MAX: u64 = 32 << 20;
/// About how many bytes of the log the cluster gets in one file.
const LOG_BYTES: usize = 8 << 20;

impl From<ApiError> for CliError {
    fn from(problem: ApiError) -> CliError {
        let exit = match problem.code {
            Code::NotFound => Exit::NotFound,
            Code::NotReady => Exit::Unreachable,
            Code::DigestMismatch | Code::Precondition => Exit::Integrity,
            _ => Exit::Rejected,
        };
        CliError::Failed { code: exit as u8, cause: problem.detail, hint: problem.hint }
    }
}

fn store_settings(url: &str, options: &StoreOptions) -> StoreSettings {
    let StoreOptions { s3_endpoint, s3_region, s3_credentials_file, .. } = options.clone();
    StoreSettings {
        url: url.to_owned(),
        endpoint: s3_endpoint,
        region: s3_region,
        credentials_file: s3_credentials_file,
    }
}

/// The clusters that have backups at a URL; at least one.
fn repositories(url: &str, options: &StoreOptions) -> Result<Vec<Repository>, CliError> {
    let store = store::open(&store_settings(url, options))?;
    let cipher = options.key_file.as_deref().map(Cipher::read).transpose()?.map(Arc::new);
    let mut clusters = store.list("")?.folders;
    clusters
        .retain(|id| id.parse::<d3b::ClusterId>().is_ok() && id.starts_with(options.cluster.as_deref().unwrap_or("")));
    clusters.sort();
    if clusters.is_empty() {
        let of = options.cluster.as_ref().map(|id| format!(" of the cluster {id}")).unwrap_or_default();
        return Err(Exit::NotFound.with_hint(format!("{url} has no backup{of}"), "give the URL that backup.url has"));
    }
    let repository = |cluster| Repository { store: Arc::clone(&store), cluster, cipher: cipher.clone(), threads: 6 };
    Ok(clusters.into_iter().map(repository).collect())
}

fn only_one(mut repositories: Vec<Repository>) -> Result<Repository, CliError> {
    if repositories.len() == 1 {
        return Ok(repositories.remove(0));
    }
    let ids: Vec<&str> = repositories.iter().map(|repository| &*repository.cluster).collect();
    let hint = "choose one with --cluster ID; d3bctl backup list URL shows their times";
    Err(Exit::Usage.with_hint(format!("there are backups of several clusters: {}", ids.join(", ")), hint))
}

fn ask<T: DeserializeOwned>(session: &Session, request: Request) -> Result<T, CliError> {
    let _progress = Indicator::waiting(&session.settings, "the cluster reads its store");
    let request = request.waiting(session.settings.timeout.unwrap_or(TIMEOUT_MAX), false).probing("livez").once();
    Ok(session.send(&request)?.json()?)
}

const CHECK_COLUMNS: &[Column<StoreCheck>] = columns![tried, ok, result];
const SPAN_COLUMNS: &[Column<BackupSpan>] = columns![cluster, first_time, last_time, first_slot, last_slot, snapshots];

pub(super) fn run(command: &BackupCommand, session: &Session, output: &mut Output) -> Result<(), CliError> {
    let (BackupCommand::Check(place) | BackupCommand::List(place) | BackupCommand::Verify { place, .. }) = command;
    if place.url.is_none() && place.options != StoreOptions::default() {
        let cause = "without a URL, the cluster uses its own store, credentials and key";
        return Err(Exit::Usage.with_hint(cause, "to use these options, give the URL that backup.url has"));
    }
    match command {
        BackupCommand::Check(_) => {
            let checks: Vec<StoreCheck> = match &place.url {
                Some(url) => store::check(&*store::open(&store_settings(url, &place.options))?),
                None => ask(session, Request::post(&["v1", "backup", "check"]))?,
            };
            output.list(&json(&checks), CHECK_COLUMNS, &checks)?;
            output.flush()?;
            let failed = checks.iter().find(|check| !check.ok);
            failed.map_or(Ok(()), |it| {
                Err(Exit::Unhealthy.error(format!("backups cannot use this store: {}", it.result)))
            })
        }
        BackupCommand::List(_) => {
            let mut spans: Vec<BackupSpan> = Vec::new();
            match &place.url {
                Some(url) => repositories(url, &place.options)?
                    .iter()
                    .try_for_each(|repository| Inventory::read(repository).map(|it| spans.extend(it.spans())))?,
                None => spans = ask(session, Request::get(&["v1", "backup", "list"]))?,
            }
            spans.sort_by(|one, other| one.first_time.cmp(&other.first_time));
            output.list(&json(&spans), SPAN_COLUMNS, &spans)
        }
        BackupCommand::Verify { all, .. } => {
            let verified: BackupVerified = match &place.url {
                Some(url) => {
                    let progress = Indicator::bytes(&session.settings, "verifying", None);
                    let inventory = Inventory::read(&only_one(repositories(url, &place.options)?)?)?;
                    inventory.verify(*all, now_ms(), &|bytes| progress.add(bytes))?
                }
                None => ask(session, Request::post(&["v1", "backup", "verify"]).parameter("all", all))?,
            };
            let BackupVerified { first_slot, last_slot, entries, files, bytes, left_out } = &verified;
            let sentence = format!(
                "the slots {first_slot} to {last_slot} can be restored: {entries} entries and {files} files with {} are right",
                ByteSize(*bytes)
            );
            let fields = fields(&verified, columns![first_slot, last_slot, entries, files, bytes]);
            output.change(&json(&verified), &sentence, fields)?;
            output.flush()?;
            report_left_out(left_out)
        }
    }
}

/// Sends the files of a moment to one replica. Returns that replica and the request that restores them; `None` with `--dry-run`.
pub(super) fn stage(
    url: &str,
    arguments: &RestoreArguments,
    session: &Session,
) -> Result<Option<(HttpClient, Request)>, CliError> {
    let RestoreArguments { to_slot, to_time, db, name, options, .. } = arguments;
    let time =
        |text| d3b::time::parse(text).ok_or_else(|| usage("--to-time takes a moment such as 2026-11-24T08:15:00Z"));
    let point = to_time.as_deref().map(time).transpose()?.map(RestorePoint::Time);
    let point = point.or(to_slot.map(RestorePoint::Slot)).unwrap_or(RestorePoint::End);
    let answer = session.send(&session.local(&["v1", "cluster"]))?;
    let client = session.client.only(answer.endpoint());
    let d3b::api::ClusterInfo { cluster: target, commit, backup, .. } = answer.json()?;
    let say = |line: String| (!session.settings.flags.quiet).then(|| print_error(&line));
    let mut all = repositories(url, options)?;
    if all.len() > 1 && all.iter().any(|it| it.cluster == target) {
        // A new cluster with the old settings has begun a backup of its own. One database usually comes from the cluster itself.
        if is_new(session)? {
            all.retain(|it| it.cluster != target);
        } else if db.is_some() {
            say("the URL also has backups of other clusters; --cluster ID chooses one".to_owned());
            all.retain(|it| it.cluster == target);
        }
    }
    let repository = only_one(all)?;
    let inventory = Inventory::read(&repository)?;
    for BackupSpan { cluster, first_time, first_slot, last_time, last_slot, .. } in inventory.spans() {
        say(format!(
            "cluster {cluster:.8} can be restored from {first_time} (slot {first_slot}) to {last_time} (slot {last_slot})"
        ));
    }
    // With --idempotency-key, this may be a repetition.
    if session.settings.key.is_none() {
        check_free(session, name.as_ref().or(db.as_ref()))?;
    }
    let plan = inventory.plan(point, db.as_deref(), now_ms())?;
    let is_own = repository.cluster == target;
    if let Some(late) = backup.filter(|backup| is_own && backup.is_late()) {
        say(late.to_string());
    }
    if matches!(point, RestorePoint::Time(time_ms) if inventory.ends_before(time_ms)) {
        let cause = format!("the backup ends before that time, at slot {}", plan.slot);
        if is_own && commit > plan.slot {
            let hint = format!("d3bctl cluster status says why it is late; --to-slot {} restores its end", plan.slot);
            return Err(Exit::NotFound.with_hint(format!("{cause}, and the cluster is at slot {commit}"), &hint));
        }
        say(format!("{cause}: if there were later writes, they are not restored"));
    }
    let header = &plan.snapshot.header;
    say(format!(
        "slot {} comes from the snapshot of {} and {} entries",
        plan.slot,
        rfc3339(header.time_ms),
        plan.slot - header.from
    ));
    report_corrupt_copies(header);
    if session.settings.flags.dry_run {
        return Ok(None);
    }
    let staged = Stager { session, client: &client, repository: &repository }.send(&plan)?;
    let request = Request::post(&["v1", "restore"]).parameter("staged", staged);
    let request = session.change(request.optional("db", db.as_ref()).optional("as", name.as_ref()), CATALOGUE);
    Ok(Some((client, request.waiting(session.settings.timeout.unwrap_or(TIMEOUT_MAX), true).probing("livez"))))
}

/// Whether the log shows that the cluster has never had a database.
fn is_new(session: &Session) -> Result<bool, CliError> {
    let request = session.local(&["v1", "log"]).parameter("from", 1).parameter("limit", 1_000);
    let LogPage { entries, base, next, .. } = session.send(&request)?.json()?;
    let made_one =
        |entry: &LogEntryInfo| entry.kind == "catalogue" && entry.outcome.as_ref().is_none_or(|it| it == "ok");
    Ok(base <= 1 && next.is_none() && !entries.iter().any(made_one))
}

/// Refuses early what the cluster would refuse after the download.
fn check_free(session: &Session, name: Option<&String>) -> Result<(), CliError> {
    let Some(name) = name else {
        let list: d3b::api::DatabaseList = session.send(&session.read(&["v1", "db"]).parameter("limit", 1))?.json()?;
        let hint = "restore into a new cluster, or one database with --db NAME --as NEW";
        return if list.databases.is_empty() {
            Ok(())
        } else {
            Err(Exit::Conflict.with_hint("this cluster is not empty", hint))
        };
    };
    match session.send(&session.read(&["v1", "db", name])) {
        Err(error) if error.is(Code::DatabaseNotFound) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(Exit::Conflict.with_hint(format!("the database {name} exists"), "choose another name with --as")),
    }
}

/// Copies files from the store to one replica, which keeps them for a day. So a second attempt only copies the rest.
struct Stager<'a> {
    session: &'a Session,
    client: &'a HttpClient,
    repository: &'a Repository,
}

impl Stager<'_> {
    /// Returns the digest of the [`StagedRestore`].
    fn send(&self, plan: &RestorePlan) -> Result<Digest, CliError> {
        let mut header = plan.snapshot.header.clone();
        let progress = Indicator::items(&self.session.settings, "copying the log", plan.slot - header.from);
        let mut log = Vec::new();
        let mut records = Vec::new();
        let mut first = header.from + 1;
        let files = plan.read_log(|last, entry| {
            records.extend_from_slice(&entry.bytes);
            progress.add(1);
            if records.len() >= LOG_BYTES || last == plan.slot {
                log.push((LogRange { first, last }, self.put_bytes(archive::log_part(last + 1 - first, &records))?));
                first = last + 1;
                records = Vec::new();
            }
            Ok::<(), CliError>(())
        })?;
        drop(progress);
        let bytes = files.iter().map(|file| file.blob.size).sum();
        let progress = Indicator::bytes(&self.session.settings, "copying the files", Some(bytes));
        self.repository.each(&files, |file| {
            let content = || {
                let mut bytes = Vec::new();
                let directory = std::env::temp_dir();
                let mut spool =
                    (file.blob.size > MEMORY_BYTES_MAX).then(tempfile::tempfile).transpose().map_err(at(&directory))?;
                plan.read_file(file, |part| {
                    progress.add(part.len() as u64);
                    let written =
                        if let Some(spool) = &mut spool { spool.write_all(&part) } else { bytes.write_all(&part) };
                    written.map_err(at(&directory))
                })?;
                Ok(spool.map_or_else(|| Body::bytes(bytes), |spool| Body::file(spool, file.blob.size)))
            };
            self.put(file.blob.digest, content).map(|is_new| progress.add(if is_new { 0 } else { file.blob.size }))
        })?;
        header.slot = plan.slot;
        header.blobs = files.iter().map(|file| file.blob.into()).collect();
        self.put_bytes(json(&StagedRestore { header, log, voided: plan.voided.clone() }))
    }

    fn put_bytes(&self, bytes: Vec<u8>) -> Result<Digest, CliError> {
        let digest = Digest::of(&bytes);
        self.put(digest, || Ok(Body::bytes(bytes))).map(|_| digest)
    }

    /// Returns false if the replica has the file already.
    fn put(&self, digest: Digest, content: impl FnOnce() -> Result<Body, CliError>) -> Result<bool, CliError> {
        let request = |method| {
            let request = Request::new(method, &["v1", "restore", "files", &digest.to_string()]);
            request.waiting(self.session.settings.wait().max(std::time::Duration::from_secs(120)), false)
        };
        match self.session.send_with(self.client, &request(Method::POST)) {
            Err(error) if error.is(Code::NotFound) => {}
            kept => return kept.map(|_| false),
        }
        self.session
            .send_with(self.client, &request(Method::PUT).body("application/octet-stream", content()?))
            .map(|_| true)
    }
}

pub(super) fn report_corrupt_copies(header: &archive::Header) {
    for database in &header.databases {
        if let Some(damage) = &database.damage {
            print_error(&format!("database {} is damaged, and was copied as it is: {damage}", database.name));
        }
    }
}

pub(super) fn report_left_out(databases: &[LeftOut]) -> Result<(), CliError> {
    for LeftOut { name, problem, .. } in databases {
        print_error(&format!("database {name} is left out: {problem}"));
    }
    let cause = format!("damaged databases are left out: {}; everything else is there", databases.len());
    let hint = "see A DATABASE IS DAMAGED in d3b-recovery(7)";
    if databases.is_empty() { Ok(()) } else { Err(Exit::Integrity.with_hint(cause, hint)) }
}
