//! Continuous backup commands: `backup check`, `list` and `verify`, and `restore` from a URL.
//!
//! Given a URL, d3bctl reads the store directly with the user's credentials. Listing and verifying then need no
//! cluster, and the target of a restore needs no store credentials. Without a URL, the cluster does the work.

use std::io::Write;
use std::sync::Arc;

use d3b::api::backup::{BackupSpan, BackupVerified, StoreCheck};
use d3b::api::{ByteSize, ClusterInfo, CorruptDatabase, DatabaseList, LogEntryInfo, LogPage};
use d3b::client::{Body, Method, Request};
use d3b::restore::RestorePoint;
use d3b::time::{now_ms, rfc3339};
use d3b::{ApiError, Code, Digest};
use d3b_backup::archive;
use d3b_backup::cipher::Cipher;
use d3b_backup::repository::{LoggedEntry, Repository};
use d3b_backup::restore::{Inventory, RestorePlan};
use d3b_backup::store::{self, Bucket, StoreSettings};
use serde::de::DeserializeOwned;

use crate::cli::{BackupCommand, RestoreArguments, StoreOptions, TIMEOUT_MAX};
use crate::error::{CliError, Exit, Result, temporary, usage};
use crate::output::{Column, Output, columns, fields, json, progress};
use crate::session::{Session, print_error};

/// Larger files are spooled to a temporary file on their way to the cluster.
const MEMORY_BYTES_MAX: u64 = 32 << 20;

impl From<ApiError> for CliError {
    fn from(error: ApiError) -> CliError {
        let exit = match error.code {
            Code::NotFound => Exit::NotFound,
            Code::NotReady => Exit::Unreachable,
            Code::DigestMismatch | Code::Precondition => Exit::Integrity,
            _ => Exit::Rejected,
        };
        CliError::Failed { code: exit as u8, cause: error.detail, hint: error.hint }
    }
}

fn open_store(url: &str, options: &StoreOptions) -> Result<Arc<dyn Bucket>> {
    let StoreOptions { s3_endpoint: endpoint, s3_region: region, s3_credentials_file, .. } = options.clone();
    Ok(store::open(&StoreSettings { url: url.to_owned(), endpoint, region, credentials_file: s3_credentials_file })?)
}

/// Returns a repository for each cluster with backups at `url`. Fails if there is none.
fn repositories(url: &str, options: &StoreOptions) -> Result<Vec<Repository>> {
    let store = open_store(url, options)?;
    let cipher = options.key_file.as_deref().map(Cipher::read).transpose()?.map(Arc::new);
    let mut clusters = store.list("")?.folders;
    clusters
        .retain(|id| id.parse::<d3b::ClusterId>().is_ok() && id.starts_with(options.cluster.as_deref().unwrap_or("")));
    clusters.sort();
    if clusters.is_empty() {
        let of = options.cluster.as_ref().map(|id| format!(" for cluster {id}")).unwrap_or_default();
        return Err(Exit::NotFound.with_hint(format!("no backup found in {url}{of}"), "use the same URL as backup.url"));
    }
    let repository = |cluster| Repository { store: Arc::clone(&store), cluster, cipher: cipher.clone(), threads: 6 };
    Ok(clusters.into_iter().map(repository).collect())
}

fn only_one(mut repositories: Vec<Repository>) -> Result<Repository> {
    if repositories.len() == 1 {
        return Ok(repositories.remove(0));
    }
    let ids: Vec<&str> = repositories.iter().map(|repository| &*repository.cluster).collect();
    let hint = "select one with --cluster ID; d3bctl backup list URL shows their time ranges";
    Err(Exit::Usage.with_hint(format!("found backups of several clusters: {}", ids.join(", ")), hint))
}

fn query_cluster<T: DeserializeOwned>(session: &Session, request: Request) -> Result<T> {
    let _progress = progress::waiting(&session.settings, "waiting for the cluster to read its store");
    let request = request.waiting(session.settings.wait_or(TIMEOUT_MAX), false).probing("livez").once();
    session.fetch(&request)
}

const CHECK_COLUMNS: &[Column<StoreCheck>] = columns![operation, ok, result];
const SPAN_COLUMNS: &[Column<BackupSpan>] = columns![cluster, first_time, last_time, first_slot, last_slot, snapshots];

pub(super) fn run(command: &BackupCommand, session: &Session, output: &mut Output) -> Result<()> {
    let (BackupCommand::Check(location)
    | BackupCommand::List(location)
    | BackupCommand::Verify { store: location, .. }) = command;
    if location.url.is_none() && location.options != StoreOptions::default() {
        let cause = "store options require a URL; without one, the cluster uses its own settings";
        return Err(Exit::Usage.with_hint(cause, "pass the same URL as backup.url"));
    }
    match command {
        BackupCommand::Check(_) => {
            let checks: Vec<StoreCheck> = match &location.url {
                Some(url) => store::check(&*open_store(url, &location.options)?),
                None => query_cluster(session, Request::post(&["v1", "backup", "check"]))?,
            };
            output.list(&json(&checks), CHECK_COLUMNS, &checks)?;
            let Some(failed) = checks.iter().find(|check| !check.ok) else { return Ok(()) };
            Err(Exit::Unhealthy.error(format!("this store is unsuitable for backups: {}", failed.result)))
        }
        BackupCommand::List(_) => {
            let mut spans: Vec<BackupSpan> = Vec::new();
            match &location.url {
                Some(url) => repositories(url, &location.options)?
                    .iter()
                    .try_for_each(|repository| Inventory::read(repository).map(|it| spans.extend(it.spans())))?,
                None => spans = query_cluster(session, Request::get(&["v1", "backup", "list"]))?,
            }
            spans.sort_by(|one, other| one.first_time.cmp(&other.first_time));
            output.list(&json(&spans), SPAN_COLUMNS, &spans)
        }
        BackupCommand::Verify { all, .. } => {
            let verified: BackupVerified = match &location.url {
                Some(url) => {
                    let progress = progress::bytes(&session.settings, "verifying", None);
                    let inventory = Inventory::read(&only_one(repositories(url, &location.options)?)?)?;
                    inventory.verify(*all, now_ms(), &|bytes| progress.inc(bytes))?
                }
                None => query_cluster(session, Request::post(&["v1", "backup", "verify"]).parameter("all", all))?,
            };
            let BackupVerified { first_slot, last_slot, entries, files, bytes, omitted } = &verified;
            let message = format!(
                "slots {first_slot} to {last_slot} can be restored: verified {entries} entries and {files} \
                 files ({})",
                ByteSize(*bytes)
            );
            let fields = fields(&verified, columns![first_slot, last_slot, entries, files, bytes]);
            output.change(&json(&verified), &message, fields)?;
            report_omitted(omitted)
        }
    }
}

/// Uploads the files for a restore point to one replica. Returns a session for that replica and the restore request, or
/// `None` with `--dry-run`.
pub(super) fn stage(url: &str, arguments: &RestoreArguments, session: &Session) -> Result<Option<(Session, Request)>> {
    let RestoreArguments { to_slot, to_time, db, name, options, .. } = arguments;
    let time = |text| {
        d3b::time::parse(text).ok_or_else(|| usage("invalid --to-time; expected a time such as 2026-11-24T08:15:00Z"))
    };
    let point = to_time.as_deref().map(time).transpose()?.map(RestorePoint::Time);
    let point = point.or(to_slot.map(RestorePoint::Slot)).unwrap_or(RestorePoint::End);
    let (replica, cluster) = session.fetch_pinned(&session.local(&["v1", "cluster"]))?;
    let ClusterInfo { cluster: target, commit, backup, .. } = cluster;
    let note = |line: String| (!session.settings.flags.quiet).then(|| print_error(&line));
    let mut all = repositories(url, options)?;
    if all.len() > 1 && all.iter().any(|it| it.cluster == target) {
        // A new cluster that reuses the old settings has started its own backup, so skip that one. A single database is
        // usually restored from the target cluster's own backup.
        if is_new(session)? {
            all.retain(|it| it.cluster != target);
        } else if db.is_some() {
            note("the URL also contains backups of other clusters; select one with --cluster ID".to_owned());
            all.retain(|it| it.cluster == target);
        }
    }
    let repository = only_one(all)?;
    let inventory = Inventory::read(&repository)?;
    for BackupSpan { cluster, first_time, first_slot, last_time, last_slot, .. } in inventory.spans() {
        note(format!(
            "cluster {cluster:.8} can be restored from {first_time} (slot {first_slot}) to {last_time} (slot {last_slot})"
        ));
    }
    // With --idempotency-key, this may be a retry.
    if session.settings.flags.idempotency_key.is_none() {
        check_target_is_free(session, name.as_ref().or(db.as_ref()))?;
    }
    let plan = inventory.plan(point, db.as_deref(), now_ms())?;
    let is_own = repository.cluster == target;
    let is_readable_by_cluster =
        is_own && db.is_some() && backup.as_ref().is_some_and(|backup| backup.url == url && !backup.is_late());
    if let Some(lagging) = backup.filter(|backup| is_own && backup.is_late()) {
        note(lagging.to_string());
    }
    if matches!(point, RestorePoint::Time(time_ms) if inventory.ends_before(time_ms)) {
        let cause = format!("the backup ends before that time, at slot {}", plan.slot);
        if is_own && commit > plan.slot {
            let hint = format!(
                "d3bctl cluster status shows why the backup is lagging; --to-slot {} restores the latest \
                 backed-up state",
                plan.slot
            );
            return Err(Exit::NotFound.with_hint(format!("{cause}, but the cluster is at slot {commit}"), &hint));
        }
        note(format!("{cause}; any later writes will not be restored"));
    }
    let header = &plan.snapshot.header;
    let time = rfc3339(header.time_ms);
    let entries = plan.slot - header.from;
    note(format!("restoring slot {} from the snapshot taken at {time} plus {entries} log entries", plan.slot));
    report_corrupt_copies(header);
    if session.settings.flags.dry_run {
        return Ok(None);
    }
    let request = Request::post(&["v1", "restore"]);
    // The cluster can skip the entries of other databases, because it knows which writes were duplicates.
    let request = if is_readable_by_cluster {
        request.parameter("continuous", true).parameter("slot", plan.slot)
    } else {
        request.parameter("staged", Stager { session: &replica, repository: &repository }.send(&plan)?)
    };
    let request = super::with_target(request, arguments, session);
    Ok(Some((replica, request.waiting(session.settings.wait_or(TIMEOUT_MAX), true).probing("livez"))))
}

/// Returns true if the log shows that the cluster has never had a database.
fn is_new(session: &Session) -> Result<bool> {
    let request = session.local(&["v1", "log"]).parameter("from", 1).parameter("limit", 1_000);
    let LogPage { entries, base, next, .. } = session.fetch(&request)?;
    let creates_database =
        |entry: &LogEntryInfo| entry.kind == "catalogue" && entry.outcome.as_ref().is_none_or(|it| it == "ok");
    Ok(base <= 1 && next.is_none() && !entries.iter().any(creates_database))
}

/// Fails early if the cluster would reject the restore after the download.
fn check_target_is_free(session: &Session, name: Option<&String>) -> Result<()> {
    if let Some(name) = name {
        if session.find(&session.read(&["v1", "db", name]), Code::DatabaseNotFound)?.is_some() {
            let cause = format!("database {name} already exists");
            return Err(Exit::Conflict.with_hint(cause, "choose another name with --as"));
        }
    } else if !session.fetch::<DatabaseList>(&session.read(&["v1", "db"]).parameter("limit", 1))?.databases.is_empty() {
        let hint = "restore into a new cluster, or one database with --db NAME --as NEW";
        return Err(Exit::Conflict.with_hint("this cluster is not empty", hint));
    }
    Ok(())
}

/// Copies files from the store to one replica. The replica keeps them for a day, so a retry copies only what is
/// missing.
struct Stager<'a> {
    session: &'a Session,
    repository: &'a Repository,
}

impl Stager<'_> {
    /// Returns the digest of the [`archive::StagedRestore`].
    fn send(&self, plan: &RestorePlan) -> Result<Digest> {
        let progress =
            progress::items(&self.session.settings, "copying the log", plan.slot - plan.snapshot.header.from);
        let encode = |_, entry: &LoggedEntry| {
            progress.inc(1);
            Ok(Some(entry.encode()))
        };
        let (list, files) = plan.stage_log(false, encode, |part| self.put_bytes(part))?;
        drop(progress);
        let bytes = files.iter().map(|file| file.blob.size).sum();
        let progress = progress::bytes(&self.session.settings, "copying files", Some(bytes));
        self.repository.each(&files, |file| {
            let content = || {
                let mut bytes = Vec::new();
                let is_large = file.blob.size > MEMORY_BYTES_MAX;
                let mut spool = is_large.then(tempfile::tempfile).transpose().map_err(temporary)?;
                plan.read_file(file, |part| {
                    progress.inc(part.len() as u64);
                    let out: &mut dyn Write = if let Some(spool) = &mut spool { spool } else { &mut bytes };
                    out.write_all(&part).map_err(temporary)
                })?;
                Ok(spool.map_or_else(|| Body::bytes(bytes), |spool| Body::file(spool, file.blob.size)))
            };
            self.put(file.blob.digest, content).map(|is_new| progress.inc(if is_new { 0 } else { file.blob.size }))
        })?;
        self.put_bytes(json(&list))
    }

    fn put_bytes(&self, bytes: Vec<u8>) -> Result<Digest> {
        let digest = Digest::of(&bytes);
        self.put(digest, || Ok(Body::bytes(bytes))).map(|_| digest)
    }

    /// Returns false if the replica already has the file.
    fn put(&self, digest: Digest, content: impl FnOnce() -> Result<Body>) -> Result<bool> {
        let request = |method| {
            let request = Request::new(method, &["v1", "restore", "files", &digest.to_string()]);
            request.waiting(self.session.settings.wait().max(std::time::Duration::from_secs(120)), false)
        };
        if self.session.find(&request(Method::POST), Code::NotFound)?.is_some() {
            return Ok(false);
        }
        self.session.send(&request(Method::PUT).body("application/octet-stream", content()?)).map(|_| true)
    }
}

pub(super) fn report_corrupt_copies(header: &archive::Header) {
    for database in &header.databases {
        if let Some(corruption) = &database.corruption {
            print_error(&format!("database {} is corrupt and was copied unchanged: {corruption}", database.name));
        }
    }
}

pub(super) fn report_omitted(databases: &[CorruptDatabase]) -> Result<()> {
    for CorruptDatabase { name, problem, .. } in databases {
        print_error(&format!("database {name} was omitted: {problem}"));
    }
    let cause = format!("databases omitted: {}; everything else is complete", databases.len());
    let hint = "see DATABASE CORRUPTION in d3b-recovery(7)";
    if databases.is_empty() { Ok(()) } else { Err(Exit::Integrity.with_hint(cause, hint)) }
}
