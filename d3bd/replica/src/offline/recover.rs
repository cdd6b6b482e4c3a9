//! `d3bd recover`: turns a surviving replica into a new cluster after the permanent loss of a majority.

use std::io::{BufRead, Write};
use std::path::Path;

use d3b::{ClusterId, ReplicaId, Slot};
use d3b_engine::Engine;

use crate::apply::crash_marker;
use crate::storage::log::{LogError, LogMeta, Survivor};
use crate::storage::markers;
use d3b::time::rfc3339;

/// An error from [`recover`].
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("cannot open the databases")]
    Engine(#[from] d3b_engine::Fatal),
    /// A database has applied entries that are missing from the log.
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
    /// The catalogue needs entries that the log no longer has.
    #[error("cannot recover from this replica: {0} (hint: use another surviving replica, or restore a backup)")]
    Regressed(String),
    /// Confirmation is required, but stdin is not a terminal.
    #[error(
        "recovery discards data that only the lost replicas have, and stdin is not a terminal (hint: pass --yes \
         to confirm)"
    )]
    NeedsYes,
    /// The operator did not confirm.
    #[error("recovery cancelled; nothing was changed")]
    Declined,
    /// An I/O error on the terminal or in the data directory.
    #[error("I/O error")]
    Io(#[from] std::io::Error),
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

/// Turns the replica in `data_dir` into a new single-replica cluster. The replica must not be running.
///
/// # Errors
///
/// Fails if the data directory is unusable for recovery or the operator does not confirm. See [`RecoverError`].
pub fn recover(data_dir: &Path, mut prompt: Confirmation<'_>) -> Result<(), RecoverError> {
    let survivor = Survivor::open(data_dir)?;
    let mut engine = Engine::open(&data_dir.join("databases"), d3b_engine::Options::default())?;
    let applied = engine.resume_after();
    if let Some(reason) = markers::catalogue_regression(applied, survivor.meta.base) {
        return Err(RecoverError::Regressed(reason));
    }
    let newest = engine.newest_slot()?;
    // The new cluster will choose different entries for the slots past the end of the log. A database that is already
    // beyond those slots would skip them.
    let newest = newest.max(survivor.meta.snapshot_applied_max);
    if newest > survivor.last {
        return Err(RecoverError::Ahead { newest, last: survivor.last });
    }
    let quarantined = markers::QUARANTINED.read(data_dir)?;
    let reached = crash_marker::reached(data_dir)?;
    print_summary(&survivor, applied, reached, quarantined.as_deref(), prompt.out)?;
    confirm(&mut prompt)?;
    let configuration = survivor.alone(ClusterId(d3b::random_bytes()), applied)?;
    survivor.adopt(&configuration)?;
    markers::LOG_CORRUPT.remove(data_dir)?;
    engine.end_log_at(survivor.last)?;
    crash_marker::forget(data_dir)?;
    // The majority that this replica diverged from no longer exists.
    markers::QUARANTINED.remove(data_dir)?;
    markers::REMOVED.remove(data_dir)?;
    let change = if survivor.configuration.is_reader(survivor.meta.replica) { ", but without --reader" } else { "" };
    writeln!(
        prompt.out,
        "Replica {} is now the only member of cluster {}. Start it as before{change}, then start the other \
         replicas with empty data directories.",
        survivor.meta.replica, configuration.cluster
    )?;
    Ok(())
}

fn print_summary(
    survivor: &Survivor,
    applied: Slot,
    reached: Slot,
    quarantined: Option<&str>,
    out: &mut dyn Write,
) -> Result<(), RecoverError> {
    let Survivor { meta: LogMeta { replica, base, .. }, configuration, last, .. } = survivor;
    let others: Vec<ReplicaId> = configuration.members.keys().copied().filter(|id| id != replica).collect();
    let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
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
            "\nTHE LOG IS TRUNCATED: this replica had applied entries up to slot {reached}.\nIf another replica \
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
  * Files that only the lost replicas have are lost.

The other replicas ({others}) still belong to the old cluster. A majority of them would continue it. Make sure that
they are never started again, and wipe their data directories before they join this cluster."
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
