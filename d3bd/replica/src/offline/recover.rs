//! `d3bd recover`: turns a surviving replica into a new cluster after the permanent loss of a majority.

use std::io::{BufRead, Write};
use std::path::Path;

use d3b::api::Vacancy;
use d3b::command::{self, Command, Origin};
use d3b::time::rfc3339;
use d3b::{Batch, ClusterId, Digest, DiskId, IdempotencyKey, KeyedOperation, MediaChange, ReplicaId, Slot, Ticket};
use d3b_engine::Engine;
use d3b_paxos::types::{Change, Configuration, Payload};
use itertools::Itertools as _;

use super::losses::{Losses, LostMedia};
use crate::apply::crash_marker;
use crate::error::with_causes;
use crate::settings::ReplicaSettings;
use crate::storage::blobs::{BlobStore, MediaBucket};
use crate::storage::log::{self, LogError, LogMeta, Survivor};
use crate::storage::vacancies::Vacancies;
use crate::storage::{markers, snapshot};

/// An error from [`recover`].
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Log(LogError),
    #[error("cannot install the snapshot that this replica has fetched")]
    Snapshot(#[from] snapshot::SnapshotInstallError),
    /// A database has applied entries that are missing from the log, which new replicas would replay from its start.
    #[error(
        "a database has applied slot {newest}, but the log ends at slot {last} (hint: use another surviving \
         replica, or restore a backup)"
    )]
    Ahead {
        /// The highest slot applied by any database.
        newest: Slot,
        /// The last slot in the log.
        last: Slot,
    },
    /// The log or the catalogue is corrupt or cannot be read.
    #[error(
        "cannot recover from this replica: {0} (hint: use another surviving replica, or restore a backup; SQLite may \
         still read the files in its databases directory)"
    )]
    Unusable(String),
    /// A problem of this machine, or any failure once the log belongs to the new cluster.
    #[error(
        "the recovery is incomplete: {0} (hint: fix the cause, and run d3bd recover again before you start the replica)"
    )]
    Incomplete(String),
    /// Confirmation is required, but stdin is not a terminal.
    #[error(
        "recovery discards data that only the lost replicas have, and stdin is not a terminal (hint: pass --yes \
         to confirm)"
    )]
    NeedsYes,
    /// The operator did not confirm.
    #[error("recovery cancelled; this replica still belongs to its cluster")]
    Declined,
    /// An I/O error on the terminal or in the data directory.
    #[error("I/O error")]
    Io(#[from] std::io::Error),
}

impl From<LogError> for RecoverError {
    fn from(error: LogError) -> RecoverError {
        match error {
            // Their own hints are for a replica that has a cluster to return to.
            LogError::Corrupt { reason } => RecoverError::Unusable(format!("the log is corrupt: {reason}")),
            LogError::InvalidRecord { location, reason } => {
                RecoverError::Unusable(format!("the log is corrupt {location}: {reason}"))
            }
            error => RecoverError::Log(error),
        }
    }
}

impl From<d3b_engine::Fatal> for RecoverError {
    fn from(error: d3b_engine::Fatal) -> RecoverError {
        if error.is_full() || matches!(error, d3b_engine::Fatal::Io { .. }) {
            RecoverError::Incomplete(with_causes(&error))
        } else {
            RecoverError::Unusable(with_causes(&error))
        }
    }
}

/// How the operator confirms the recovery.
pub struct Confirmation<'a> {
    /// Whether `--yes` was passed.
    pub yes: bool,
    /// Terminal input, or `None` if there is no terminal.
    pub input: Option<&'a mut dyn BufRead>,
    /// Output for the summary and the prompt.
    pub out: &'a mut dyn Write,
}

/// Turns the replica with these settings into a new single-replica cluster. The replica must not be running.
///
/// # Errors
///
/// Fails if the data directory is unusable for recovery or the operator does not confirm. See [`RecoverError`].
pub fn recover(settings: &ReplicaSettings, mut prompt: Confirmation<'_>) -> Result<(), RecoverError> {
    let data_dir = &settings.data_dir;
    finish_install(data_dir, &mut prompt)?;
    let survivor = Survivor::open(data_dir)?;
    let mut engine = Engine::open(&data_dir.join("databases"), d3b_engine::Options::default())?;
    let applied = engine.resume_after();
    if let Some(reason) = markers::catalogue_regression(applied, survivor.meta.base) {
        return Err(RecoverError::Unusable(reason));
    }
    let newest = engine.newest_slot()?;
    // A database skips the slots that it has applied, so the new cluster must not use them. New replicas get its state from a
    // snapshot, unless the log is complete.
    let newest = newest.max(survivor.meta.snapshot_applied_max);
    if newest > survivor.last && survivor.meta.base <= Slot(1) {
        return Err(RecoverError::Ahead { newest, last: survivor.last });
    }
    let blobs = open_blobs(settings, &survivor)?;
    let losses = Losses::find(&survivor, &mut engine, &blobs, markers::BUCKET.read(data_dir)?.is_some())?;
    let quarantined = markers::QUARANTINED.read(data_dir)?;
    let reached = crash_marker::reached(data_dir)?.max(newest);
    print_summary(&survivor, applied, reached, quarantined.as_deref(), prompt.out)?;
    losses.print(prompt.out)?;
    confirm(&mut prompt)?;
    let configuration = with_voids(survivor.alone(ClusterId(d3b::random_bytes()), applied)?, &losses);
    let vacancies = record_vacancies(settings, &survivor)?;
    // A repeated recovery replaces a cluster that no other disk knows.
    if survivor.configuration.members.len() > 1 || markers::RECOVERED.read(data_dir)?.is_none() {
        markers::RECOVERED.write(data_dir, &survivor.configuration.cluster.to_string())?;
    }
    let padding = (survivor.last.0..newest.0).map(|_| Payload::Noop);
    let deleted = losses.media.iter().filter(|lost| !lost.may_change);
    survivor.adopt(&configuration, padding.chain(deleted.map(|lost| deletion(&survivor, lost))).collect())?;
    forget_old_cluster(data_dir, &mut engine, survivor.last)
        .map_err(|error| RecoverError::Incomplete(with_causes(&*error)))?;
    let change = if survivor.configuration.is_reader(survivor.meta.replica) { ", but without --reader" } else { "" };
    writeln!(
        prompt.out,
        "Replica {} is now the only member of cluster {}. Start it as before{change}.",
        survivor.meta.replica, configuration.cluster
    )?;
    if vacancies > 0 {
        writeln!(
            prompt.out,
            "Then start {vacancies} more with empty data directories. d3bctl status shows what is left to do."
        )?;
    }
    Ok(())
}

/// Discards what refers to the old cluster, or to the slots after `last`.
fn forget_old_cluster(data_dir: &Path, engine: &mut Engine, last: Slot) -> Result<(), Box<dyn std::error::Error>> {
    markers::LOG_CORRUPT.remove(data_dir)?;
    engine.end_log_at(last)?;
    crash_marker::forget(data_dir)?;
    // The majority that this replica diverged from, or was to rejoin, no longer exists.
    let markers = [markers::QUARANTINED, markers::REMOVED, markers::REJOIN, markers::SEEDS];
    Ok(markers.into_iter().try_for_each(|marker| marker.remove(data_dir))?)
}

/// Installs a fetched snapshot, as the next start would. It must not replace the new cluster's state then.
fn finish_install(data_dir: &Path, prompt: &mut Confirmation<'_>) -> Result<(), RecoverError> {
    let Some((replica, _)) = log::membership_of(data_dir)?.filter(|_| snapshot::is_scheduled(data_dir)) else {
        return Ok(());
    };
    writeln!(
        prompt.out,
        "This replica has fetched a snapshot, which must be installed first. That deletes the outdated files in
{}, even of databases that the snapshot had no space for. Copy them if you may need them.",
        data_dir.join("databases").display()
    )?;
    confirm(prompt)?;
    if let Some(slot) = snapshot::install(&mut log::lock(data_dir, replica, DiskId(d3b::random_bytes()))?)? {
        writeln!(prompt.out, "Installed the snapshot of slot {slot}.\n")?;
    }
    Ok(())
}

fn open_blobs(settings: &ReplicaSettings, survivor: &Survivor) -> Result<BlobStore, RecoverError> {
    let blobs = BlobStore::open(&settings.data_dir.join("blobs"))?;
    let (_, cluster) = tokio::sync::watch::channel(Some(survivor.configuration.cluster));
    if let Some(media) = settings.media.clone() {
        blobs.set_bucket(MediaBucket::new(media, settings.blob_grace, cluster));
    }
    Ok(blobs)
}

/// Voids the first lost entries. If a configuration cannot hold all of them, the running cluster reports the others.
fn with_voids(configuration: Configuration, losses: &Losses) -> Configuration {
    losses.entries.keys().take(configuration.voided.capacity(Slot::ZERO)).fold(configuration, |configuration, slot| {
        // An entry in the log may have voided it already.
        configuration.changed(&Change::void(*slot, Vec::new()), configuration.slot).unwrap_or(configuration)
    })
}

/// Remembers the other voters, and returns their number.
fn record_vacancies(settings: &ReplicaSettings, survivor: &Survivor) -> std::io::Result<usize> {
    let vacancies = Vacancies::open(&settings.data_dir)?;
    let Survivor { configuration, meta, .. } = survivor;
    let vacancy = |id: ReplicaId| {
        let peer = settings.given_addresses.get(&id).unwrap_or(&configuration.members[&id].peer);
        Vacancy { id: id.0, peer: peer.clone() }
    };
    let others: Vec<Vacancy> = configuration.voters().filter(|id| *id != meta.replica).map(vacancy).collect();
    let count = configuration.voters().count() - 1;
    // An earlier recovery may not be complete.
    if count > vacancies.list().len() {
        vacancies.set(others.into_iter().take(count).collect())?;
    }
    Ok(vacancies.list().len())
}

/// Returns the entry that deletes a lost media file.
fn deletion(survivor: &Survivor, LostMedia { db, file, .. }: &LostMedia) -> Payload {
    let operation =
        Batch { media: Some(MediaChange::Delete { file_id: file.clone() }), ..Batch::default() }.on(db.clone());
    let request = Digest::of(&d3b::random_bytes::<16>());
    let key = IdempotencyKey::new(request.to_string()).expect("a digest is a valid key");
    let command = Command {
        origin: Origin { replica: survivor.meta.replica, incarnation: 0, ticket: Ticket(0) },
        author: None,
        serial: None,
        counters: d3b::Counters::default(),
        limits: None,
        keyed: KeyedOperation { key, request, operation },
    };
    Payload::Command(command::encode(&command).into())
}

fn print_summary(
    survivor: &Survivor,
    applied: Slot,
    reached: Slot,
    quarantined: Option<&str>,
    out: &mut dyn Write,
) -> Result<(), RecoverError> {
    let Survivor { meta: LogMeta { replica, base, .. }, configuration, last, .. } = survivor;
    let others = configuration.members.keys().filter(|id| *id != replica).join(", ");
    let others = if others.is_empty() { "none".to_owned() } else { others };
    let time =
        survivor.last_time_ms()?.map_or_else(String::new, |time_ms| format!(", last written at {}", rfc3339(time_ms)));
    writeln!(out, "cluster   {} (epoch {})", configuration.cluster, configuration.epoch.0)?;
    writeln!(out, "replica   {replica}; other replicas: {others}")?;
    writeln!(out, "log       slots {base} to {last}{time}")?;
    writeln!(out, "applied   durably up to slot {applied}")?;
    if let Some(reason) = quarantined {
        writeln!(out, "\nTHIS REPLICA IS QUARANTINED: {reason}\nIf another replica has survived, use that one.")?;
    }
    if reached > survivor.last {
        writeln!(
            out,
            "\nTHE LOG IS TRUNCATED: this replica had applied entries up to slot {reached}, so some databases may \
             have writes that others lack.\nIf another replica \
             has survived, use that one."
        )?;
    }
    writeln!(
        out,
        "
This creates a new cluster with this replica as its only member. Proceed only if a majority of the replicas is
permanently lost. If they can be brought back, wait for them instead, and no data will be lost.

Consequences:
  * Acknowledged writes that did not reach this replica are lost. If several replicas have survived, use the one whose
    log has the highest last slot.
  * Writes in this log that were never acknowledged will take effect. Only slots above {applied} can hold such writes.

The other replicas ({others}) still belong to the old cluster. A majority of them would continue it. Make sure that
they are never started again with their data. If a disk turns up, d3bd rejoin lets it join this cluster."
    )?;
    Ok(())
}

fn confirm(prompt: &mut Confirmation<'_>) -> Result<(), RecoverError> {
    if prompt.yes {
        return Ok(());
    }
    let Some(input) = &mut prompt.input else { return Err(RecoverError::NeedsYes) };
    write!(prompt.out, "\nType yes to continue: ")?;
    prompt.out.flush()?;
    let mut line = String::new();
    input.read_line(&mut line)?;
    if line.trim() == "yes" { Ok(()) } else { Err(RecoverError::Declined) }
}
