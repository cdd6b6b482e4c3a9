//! `d3bd recover`: turns one surviving replica into a new cluster, after the majority of its old cluster is lost for
//! good.

use std::io::{BufRead, Write};
use std::path::Path;

use d3b::{ClusterId, ReplicaId, Slot};
use d3b_engine::Engine;

use crate::apply::crash_marker;
use crate::storage::log::{LogError, Survivor};
use crate::storage::quarantine;
use d3b::time::rfc3339;

/// Why no new cluster was made.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("the databases cannot be opened")]
    Engine(#[from] d3b_engine::Fatal),
    /// A database has applied entries that the log does not have.
    #[error(
        "a database here has applied slot {newest}, and the log ends at slot {last} (hint: take another survivor, or restore a backup)"
    )]
    Ahead {
        /// The last slot that a database has applied.
        newest: Slot,
        /// The last slot of the log.
        last: Slot,
    },
    /// The catalogue needs entries that the log no longer has.
    #[error("this replica cannot be used: {0} (hint: use another survivor, or restore a backup)")]
    Regressed(String),
    /// There is no terminal to ask the operator.
    #[error(
        "this gives up the data that only the lost replicas have, and no terminal can confirm that (hint: --yes does)"
    )]
    NeedsYes,
    /// The operator did not answer yes.
    #[error("nothing was changed")]
    Declined,
    /// The terminal or the data directory failed.
    #[error("cannot read or write")]
    Io(#[from] std::io::Error),
    #[error("the system refused random bytes: {0}")]
    Random(String),
}

/// How the operator confirms the recovery.
pub struct Asking<'a> {
    /// Whether the operator has already confirmed it on the command line.
    pub yes: bool,
    /// The operator's answers; `None` without a terminal.
    pub answers: Option<&'a mut dyn BufRead>,
    /// Receives facts and questions.
    pub out: &'a mut dyn Write,
}

/// Turns the replica of a data directory into a cluster of its own. The replica must not run.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover(data_dir: &Path, mut asking: Asking<'_>) -> Result<(), RecoverError> {
    let mut survivor = Survivor::open(data_dir)?;
    let mut engine = Engine::open(&data_dir.join("databases"), d3b_engine::Options::default())?;
    let applied = engine.resume_after();
    if let Some(reason) = quarantine::catalogue_regression(applied, survivor.base) {
        return Err(RecoverError::Regressed(reason));
    }
    let newest = engine.newest_slot()?;
    // The new cluster will choose other entries for the slots that the log does not have. A database that is already
    // beyond them would skip these entries.
    let newest = newest.max(survivor.snapshot_applied_max);
    if newest > survivor.last {
        return Err(RecoverError::Ahead { newest, last: survivor.last });
    }
    let quarantined = quarantine::read(data_dir)?;
    let reached = crash_marker::reached(data_dir)?;
    tell(&survivor, applied, reached, quarantined.as_deref(), asking.out)?;
    ask(&mut asking)?;
    let mut cluster = [0; 16];
    getrandom::fill(&mut cluster).map_err(|error| RecoverError::Random(error.to_string()))?;
    let configuration = survivor.alone(ClusterId(cluster), applied)?;
    survivor.adopt(&configuration)?;
    engine.end_log_at(survivor.last)?;
    crash_marker::forget(data_dir)?;
    // The replica was quarantined because it differs from the majority, and that majority no longer exists.
    quarantine::remove(data_dir)?;
    crate::storage::removal::clear(data_dir)?;
    let change = if survivor.configuration.is_reader(survivor.replica) { ", but without --reader" } else { "" };
    writeln!(
        asking.out,
        "Replica {} is the cluster {} now. Start it as before{change}; add replicas with fresh directories and ids from {} up.",
        survivor.replica, configuration.cluster, configuration.next_id
    )?;
    Ok(())
}

fn tell(
    survivor: &Survivor,
    applied: Slot,
    reached: Slot,
    quarantined: Option<&str>,
    out: &mut dyn Write,
) -> Result<(), RecoverError> {
    let Survivor { replica, configuration, base, last, .. } = survivor;
    let others: Vec<ReplicaId> = configuration.members.keys().copied().filter(|id| id != replica).collect();
    let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let others = if others.is_empty() { "none".to_owned() } else { others };
    let time =
        survivor.last_time_ms()?.map_or_else(String::new, |time_ms| format!(", the last of {}", rfc3339(time_ms)));
    writeln!(out, "cluster   {} (epoch {})", configuration.cluster, configuration.epoch.0)?;
    writeln!(out, "replica   {replica}; the others are {others}")?;
    writeln!(out, "log       slots {base} to {last}{time}")?;
    writeln!(out, "applied   durably up to slot {applied}")?;
    if let Some(reason) = quarantined {
        writeln!(out, "\nTHIS REPLICA IS QUARANTINED: {reason}\nIf another replica has survived, use that one.")?;
    }
    if reached > survivor.last {
        writeln!(
            out,
            "\nTHE LOG HAS LOST ITS END: this replica had applied entries up to slot {reached}.\nIf another replica has survived, use that one."
        )?;
    }
    writeln!(
        out,
        "
This makes a new cluster that consists of this replica alone. Use it only if a majority of the replicas is lost for
good. If they can come back, wait for them: then nothing is lost.

What may be lost or differ:
  * Acknowledged writes that did not reach this replica are lost. If several replicas have survived, use the one whose
    log ends last.
  * Writes in this log that were never acknowledged will take effect. Only slots above {applied} can hold such writes.
  * Files that only the lost replicas have are lost.

The other replicas ({others}) still belong to the old cluster. A majority of them would continue it. Make sure that
they are never started again, and wipe their data directories before they join this cluster."
    )?;
    Ok(())
}

fn ask(asking: &mut Asking<'_>) -> Result<(), RecoverError> {
    if asking.yes {
        return Ok(());
    }
    let Some(answers) = &mut asking.answers else { return Err(RecoverError::NeedsYes) };
    write!(asking.out, "\nType yes to go on: ")?;
    asking.out.flush()?;
    let mut answer = String::new();
    answers.read_line(&mut answer)?;
    if answer.trim() == "yes" { Ok(()) } else { Err(RecoverError::Declined) }
}
